//! Standard output, for people and for programs.
//!
//! Invariant: everything goes through one buffered writer whose errors reach the caller. Nothing is printed
//! after a failed write.

use std::io::{self, BufWriter, Stdout, Write};

use serde_json::Value;

use super::{fail::Fail, table::printable_lines};

/// Tells whoever has started this process that it serves. They need not read it.
pub(crate) fn announce(ready: &Value) -> Result<(), Fail> {
    let mut out = Output::new();
    match out.json(ready).and_then(|()| out.flush()) {
        Ok(()) | Err(Fail::Closed) => Ok(()),
        Err(other) => Err(other),
    }
}

/// Buffered standard output.
pub(crate) struct Output {
    out: BufWriter<Stdout>,
}

impl Output {
    pub(crate) fn new() -> Self {
        Self { out: BufWriter::with_capacity(64 << 10, io::stdout()) }
    }

    /// Writes bytes as they are.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), Fail> {
        self.out.write_all(bytes).map_err(Fail::output)
    }

    /// Writes a line for people, with control characters shown as text.
    pub(crate) fn line(&mut self, text: &str) -> Result<(), Fail> {
        self.bytes(printable_lines(text).as_bytes())?;
        self.bytes(b"\n")
    }

    /// Writes one JSON document on one line.
    pub(crate) fn json(&mut self, value: &Value) -> Result<(), Fail> {
        self.bytes(value.to_string().as_bytes())?;
        self.bytes(b"\n")
    }

    /// Hands what is buffered to the reader.
    pub(crate) fn flush(&mut self) -> Result<(), Fail> {
        self.out.flush().map_err(Fail::output)
    }
}
