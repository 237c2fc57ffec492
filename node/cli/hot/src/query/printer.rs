//! Prints the answers to statements as tables, CSV or JSON.
//!
//! Invariants: memory does not grow with an answer. Tables show control characters as text, and so
//! do CSV and JSON on a terminal. Otherwise CSV changes text only with `--spreadsheet`.

use std::borrow::Cow;

use clap::ValueEnum;
use quorate_influxql::{
    Chunk, Error, Series,
    format::{self, Encoder, Epoch, Style, write_time},
};
use quorate_loader::query_output::is_formula;
use quorate_protocol::batch::Values;

use super::format::plain;
use crate::{
    fail::{Diagnostic, Fail},
    logging::tell_with_help,
    output::Output,
    table::{Table, cut, printable},
};

/// The rows after which a long series continues in a new table.
const TABLE_ROWS: usize = 10_000;

/// How to show rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One table per series
    Table,
    /// Comma-separated values
    Csv,
    /// One JSON object with the results of all statements
    Json,
}

/// How answers look.
#[derive(Clone, Copy, Debug)]
pub struct Look {
    pub format: Format,
    pub epoch: Option<Epoch>,
    /// Whether CSV guards formulas.
    pub guards: bool,
    /// Whether CSV has dates as its times.
    pub dates: bool,
}

/// Prints the answers to the statements of one text.
pub struct Printer {
    look: Look,
    out: Output,
    /// `None` for tables.
    encoder: Option<Encoder>,
    /// The table that is being filled, and its number of rows.
    table: Option<(Table, usize)>,
    /// Whether the current statement has had a chunk.
    has_rows: bool,
    has_table: bool,
    has_warned: bool,
}

impl Printer {
    pub fn new(look: Look) -> Self {
        let format = match look.format {
            Format::Table => None,
            Format::Csv if look.guards => Some(format::Format::Spreadsheet),
            Format::Csv => Some(format::Format::Csv),
            Format::Json => Some(format::Format::Json),
        };
        let encoder = format.map(|format| {
            Encoder::with_dates(Style { format, epoch: look.epoch, ..Style::default() }, look.dates)
        });
        Self {
            look,
            out: Output::new(),
            encoder,
            table: None,
            has_rows: false,
            has_table: false,
            has_warned: false,
        }
    }

    /// Prints a chunk of the current statement.
    pub fn show(&mut self, chunk: Chunk) -> Result<(), Fail> {
        self.has_rows = true;
        if self.look.format == Format::Csv && !self.look.guards && !self.has_warned {
            self.warn_of_formula(&chunk);
        }
        let Some(encoder) = &mut self.encoder else { return self.add_to_table(&chunk) };
        encoder.push(chunk);
        while let Some(text) = self.encoder.as_mut().and_then(Encoder::pull) {
            self.print_text(&text)?;
        }
        Ok(())
    }

    /// Ends the current statement, and returns whether anything of it was printed.
    pub fn end_statement(&mut self, error: Option<&Error>) -> Result<bool, Fail> {
        if let Some(encoder) = &mut self.encoder {
            let error =
                error.map(|error| Diagnostic::advised(error, &error.advice()).in_one_line());
            encoder.end_statement(None, error.as_deref());
        }
        self.print_table()?;
        self.out.flush()?;
        Ok(std::mem::take(&mut self.has_rows))
    }

    /// Ends the answer.
    pub fn finish(mut self) -> Result<(), Fail> {
        if let Some(text) = self.encoder.as_mut().map(Encoder::finish) {
            self.print_text(&text)?;
        }
        self.out.flush()
    }

    fn add_to_table(&mut self, chunk: &Chunk) -> Result<(), Fail> {
        if !chunk.continues || self.table.as_ref().is_some_and(|(_, rows)| *rows >= TABLE_ROWS) {
            self.print_table()?;
            if std::mem::replace(&mut self.has_table, true) {
                self.out.line("")?;
            }
            if let Some(title) = title(&chunk.series) {
                self.out.line(&printable(&title))?;
            }
        }
        let (table, rows) = self.table.get_or_insert_with(|| (empty_table(chunk), 0));
        for row in 0..chunk.len() {
            let time = chunk.times.as_ref().map(|times| match self.look.epoch {
                Some(epoch) => epoch.count(times[row]).to_string(),
                None => {
                    let mut text = Vec::new();
                    write_time(&mut text, times[row], chunk.series.zone);
                    String::from_utf8_lossy_owned(text)
                }
            });
            let values =
                chunk.columns.iter().map(|column| column.get(row).map(plain).unwrap_or_default());
            table.row(time.into_iter().chain(values));
        }
        *rows += chunk.len();
        Ok(())
    }

    fn print_table(&mut self) -> Result<(), Fail> {
        self.table.take().map_or(Ok(()), |(table, _)| self.out.table(&table))
    }

    fn print_text(&mut self, text: &[u8]) -> Result<(), Fail> {
        if self.look.format == Format::Json {
            self.out.json_text(text)
        } else {
            self.out.data(text)
        }
    }

    /// Warns of the first cell that begins with a formula.
    fn warn_of_formula(&mut self, chunk: &Chunk) {
        let series = &chunk.series;
        let first_tag = series.tags.iter().find(|(_, value)| !value.is_empty()).map(|(key, _)| key);
        let names = series.name.iter().chain(first_tag).chain(series.columns.iter());
        let values = chunk.columns.iter().flat_map(|column| match &column.values {
            Values::String(texts) => &texts[..],
            _ => &[],
        });
        let mut texts =
            names.map(Cow::from).chain(values.map(|bytes| String::from_utf8_lossy(bytes)));
        if let Some(text) = texts.find(|text| is_formula(text)) {
            self.has_warned = true;
            let text = cut(&text, 40);
            tell_with_help(
                &format!("warning: a spreadsheet may run text such as {text:?} as a formula"),
                &["--spreadsheet prevents that, with an apostrophe before such text"],
            );
        }
    }
}

/// The name and the tags of a series, if it has any.
fn title(series: &Series) -> Option<String> {
    let tags = series.tags.iter().map(|(key, value)| format!("{key}={value}"));
    let parts: Vec<String> = series.name.iter().cloned().chain(tags).collect();
    (!parts.is_empty()).then(|| parts.join(","))
}

/// A table with the columns of a chunk. Numbers are aligned to the right, and no value is
/// shortened.
fn empty_table(chunk: &Chunk) -> Table {
    let is_number = chunk.columns.iter().map(|column| !matches!(column.values, Values::String(_)));
    let is_number =
        chunk.times.iter().map(|_| false).chain(is_number).chain(std::iter::repeat(false));
    Table::aligned(chunk.series.columns.iter().zip(is_number)).with_max_width(usize::MAX)
}
