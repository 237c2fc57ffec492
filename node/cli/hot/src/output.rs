//! Standard output, for people and for programs.
//!
//! Invariants: everything goes through one buffered writer whose errors reach the caller. Nothing
//! is printed after a failed write. Stored text cannot control a terminal, and reaches a file or a
//! pipe unchanged.

use std::io::{self, BufWriter, IsTerminal, Stdout, Write};

use anstyle::Style;
use serde_json::Value;

use crate::{
    fail::Fail,
    style::{HEADING, has_colour, paint},
    table::{Table, printable_json, printable_lines},
};

/// Tells the parent process that this one is ready. It is no error if the parent does not read the
/// line.
pub fn announce(ready: &Value) -> Result<(), Fail> {
    let mut out = Output::new();
    match out.json(ready).and_then(|()| out.flush()) {
        Ok(()) | Err(Fail::Closed) => Ok(()),
        Err(other) => Err(other),
    }
}

/// Prints the whole result of a command: `object` with `--json`, and otherwise `text` as a line.
pub fn print_result(json: bool, object: &Value, text: &str) -> Result<(), Fail> {
    let mut out = Output::new();
    if json {
        out.json(object)?;
    } else {
        out.line(text)?;
    }
    out.flush()
}

/// Buffered standard output.
pub struct Output {
    out: BufWriter<Stdout>,
    has_colour: bool,
    is_terminal: bool,
}

impl Output {
    // A default value would hide that this looks at standard output.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        let stdout = io::stdout();
        let has_colour = has_colour(&stdout);
        let is_terminal = stdout.is_terminal();
        Self { has_colour, is_terminal, out: BufWriter::with_capacity(64 << 10, stdout) }
    }

    /// Writes bytes as they are.
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), Fail> {
        self.out.write_all(bytes).map_err(Fail::output)
    }

    /// Writes whole rows of CSV or line protocol. Only a terminal gets their control characters as
    /// text.
    pub fn data(&mut self, rows: &[u8]) -> Result<(), Fail> {
        if !self.is_terminal {
            return self.bytes(rows);
        }
        self.bytes(printable_lines(&String::from_utf8_lossy(rows)).as_bytes())
    }

    /// Writes a piece of JSON. A terminal gets escapes also for the control characters that JSON
    /// allows in strings.
    pub(crate) fn json_text(&mut self, text: &[u8]) -> Result<(), Fail> {
        if !self.is_terminal {
            return self.bytes(text);
        }
        self.bytes(printable_json(&String::from_utf8_lossy(text)).as_bytes())
    }

    /// Writes a line for people, with control characters shown as text.
    pub fn line(&mut self, text: &str) -> Result<(), Fail> {
        self.bytes(printable_lines(text).as_bytes())?;
        self.bytes(b"\n")
    }

    /// Writes a line like [`Self::line`], in this style if the reader gets colours.
    pub fn styled(&mut self, style: Style, text: &str) -> Result<(), Fail> {
        self.bytes(self.paint(style, text).as_bytes())?;
        self.bytes(b"\n")
    }

    /// The text with control characters shown as text, in this style if the reader gets colours.
    pub fn paint(&self, style: Style, text: &str) -> String {
        let text = printable_lines(text);
        if self.has_colour { paint(style, &text) } else { text.into_owned() }
    }

    /// Writes a table, with a bold header if the reader gets colours.
    pub fn table(&mut self, table: &Table) -> Result<(), Fail> {
        let text = table.render();
        let (header, rows) = text.split_once('\n').unwrap_or((&text, ""));
        self.styled(HEADING, header)?;
        self.bytes(rows.as_bytes())
    }

    /// Writes one JSON document on one line.
    pub fn json(&mut self, value: &Value) -> Result<(), Fail> {
        self.json_text(value.to_string().as_bytes())?;
        self.bytes(b"\n")
    }

    /// Writes the buffered bytes to standard output.
    pub fn flush(&mut self) -> Result<(), Fail> {
        self.out.flush().map_err(Fail::output)
    }
}
