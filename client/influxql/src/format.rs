//! Writes the answers to statements as InfluxDB's clients read them: JSON, chunked JSON and CSV.
//!
//! Invariants: the encoder holds one chunk and one piece of text at a time, so an answer of any size takes constant
//! memory. The text does not depend on where the engine has cut its chunks. A statement that fails says so in every
//! format, also after rows.
//!
//! ```
//! use quorate_influxql::format::{Encoder, Style};
//!
//! let mut encoder = Encoder::new(Style::default());
//! // For each chunk of a statement: `encoder.push(chunk)`, and then `encoder.pull()` until it returns `None`.
//! encoder.end_statement(None, Some("database not found: x"));
//! let text = br#"{"results":[{"statement_id":0,"error":"database not found: x"}]}"#;
//! assert_eq!(encoder.finish().trim_ascii_end(), text);
//! ```

use std::{mem::take, num::NonZeroUsize, sync::Arc};

mod csv;
mod json;
mod pretty;
mod scalar;

pub use self::scalar::{Epoch, write_decimal, write_time};
use self::{csv::Csv, json::Json, pretty::Indenter};
use crate::result::{Chunk, LaterSeries, Series};

/// A piece of text ends with the first row that makes it this long.
const PIECE_BYTES: usize = 64 << 10;

/// The form of an answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Format {
    /// One JSON object with the results of all statements.
    #[default]
    Json,
    /// A JSON object on each line, with at most this many rows of one series. Lists are not cut.
    Chunked(NonZeroUsize),
    /// Comma-separated values. Each table begins with its header, and an empty line separates tables.
    Csv,
    /// Like [`Self::Csv`], with an apostrophe before each text that a spreadsheet would run as a formula.
    Spreadsheet,
}

/// How an answer is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Style {
    /// The form.
    pub format: Format,
    /// Whether JSON is indented.
    pub pretty: bool,
    /// The unit in which times are counted. Without one, JSON has times as text, and CSV counts nanoseconds.
    pub epoch: Option<Epoch>,
}

/// What a format does with the parts of an answer, which come in their order.
trait Writer: Send + std::fmt::Debug {
    fn begin_series(&mut self, out: &mut Vec<u8>, series: &Series);
    fn row(&mut self, out: &mut Vec<u8>, chunk: &Chunk, row: usize);
    fn end_statement(&mut self, out: &mut Vec<u8>, warning: Option<&str>, error: Option<&str>);
    fn break_off(&mut self, _out: &mut Vec<u8>, _error: &str) {}
    fn finish(&mut self, out: &mut Vec<u8>);
}

/// Turns the chunks of any number of statements into the text of one answer.
#[derive(Debug)]
pub struct Encoder {
    writer: Box<dyn Writer>,
    indenter: Option<Indenter>,
    chunk: Chunk,
    /// The first row of `chunk` that has not been written.
    row: usize,
    /// How many of its later series have begun.
    begun: usize,
    out: Vec<u8>,
}

impl Encoder {
    /// An encoder at the beginning of the first statement.
    #[must_use]
    pub fn new(style: Style) -> Self {
        let writer: Box<dyn Writer> = match style.format {
            Format::Json => Box::new(Json::new(style.epoch, None)),
            Format::Chunked(rows) => Box::new(Json::new(style.epoch, Some(rows))),
            Format::Csv => Box::new(Csv::new(style.epoch.unwrap_or_default(), false)),
            Format::Spreadsheet => Box::new(Csv::new(style.epoch.unwrap_or_default(), true)),
        };
        let is_json = matches!(style.format, Format::Json | Format::Chunked(_));
        let indenter = (style.pretty && is_json).then(Indenter::default);
        Self { writer, indenter, chunk: Chunk::default(), row: 0, begun: 0, out: Vec::new() }
    }

    /// Adds a chunk to the present statement. Its rows are written as [`Self::pull`] asks for them.
    pub fn push(&mut self, chunk: Chunk) {
        self.write_rows(usize::MAX);
        if !chunk.continues {
            self.writer.begin_series(&mut self.out, &chunk.series);
        }
        (self.chunk, self.row, self.begun) = (chunk, 0, 0);
    }

    /// The next piece of text, or `None` if everything that was added has been returned.
    pub fn pull(&mut self) -> Option<Vec<u8>> {
        self.write_rows(PIECE_BYTES);
        (!self.out.is_empty()).then(|| self.take_text())
    }

    /// Like [`Self::pull`], but keeps text back until it fills a piece. Many small chunks then share one buffer.
    pub fn pull_full(&mut self) -> Option<Vec<u8>> {
        self.write_rows(PIECE_BYTES);
        let text = (self.out.len() >= PIECE_BYTES).then(|| self.take_text())?;
        self.out.reserve(PIECE_BYTES + PIECE_BYTES / 8);
        Some(text)
    }

    /// Ends the present statement, which has failed if there is an error. CSV has no place for the warning.
    pub fn end_statement(&mut self, warning: Option<&str>, error: Option<&str>) {
        self.write_rows(usize::MAX);
        self.writer.end_statement(&mut self.out, warning, error);
    }

    /// Ends the present statement with an error, behind which the connection will break. Chunked JSON repeats the error
    /// as that of the whole request. Only that makes InfluxDB's shell stop reading, and it takes a broken body for success.
    pub fn break_off(&mut self, error: &str) {
        self.end_statement(None, Some(error));
        self.writer.break_off(&mut self.out, error);
    }

    /// Ends the answer after its last statement has ended, and returns the remaining text.
    pub fn finish(&mut self) -> Vec<u8> {
        self.writer.finish(&mut self.out);
        self.take_text()
    }

    fn write_rows(&mut self, bytes: usize) {
        let rows = self.chunk.len();
        while self.row < rows && self.out.len() < bytes {
            if self.chunk.later.start(self.begun) == Some(self.row) {
                let series = Arc::make_mut(&mut self.chunk.series);
                self.chunk.later.describe(self.begun, series);
                self.writer.begin_series(&mut self.out, series);
                self.begun += 1;
            }
            self.writer.row(&mut self.out, &self.chunk, self.row);
            self.row += 1;
        }
        if self.row == rows {
            (self.chunk.times, self.chunk.columns, self.row) = (None, Vec::new(), 0);
            self.chunk.later = LaterSeries::default();
        }
    }

    fn take_text(&mut self) -> Vec<u8> {
        let text = take(&mut self.out);
        match &mut self.indenter {
            Some(indenter) => indenter.indent(&text),
            None => text,
        }
    }
}

#[cfg(test)]
mod tests;
