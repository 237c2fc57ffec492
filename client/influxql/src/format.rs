//! Encodes the answers to statements in the formats that InfluxDB's clients read: JSON, chunked
//! JSON, CSV and MessagePack.
//!
//! Invariants: the encoder holds one chunk and one piece of output at a time, so an answer of any
//! size takes constant memory. Unchunked MessagePack is the exception, and [`Encoder::held_bytes`]
//! reports its memory. The output does not depend on where the engine has split its chunks. Every
//! format reports a failed statement, even after some of its rows were written.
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

mod backlog;
mod csv;
mod json;
mod message_pack;
mod pretty;
mod scalar;

use self::{
    backlog::{AnswerItem, EncoderBacklog},
    csv::CsvAnswerWriter,
    json::JsonAnswerWriter,
    message_pack::{MessagePack, PackedChunks},
    pretty::JsonIndenter,
};
pub use self::{
    message_pack::message_pack_error,
    scalar::{Epoch, write_decimal, write_time},
};
use crate::result::{Chunk, LaterSeries, Series};

/// A piece of output ends with the first row that makes it at least this long.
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
    /// Comma-separated values. Each table begins with its header, and an empty line separates
    /// tables.
    Csv,
    /// Like [`Self::Csv`], with an apostrophe before each text that a spreadsheet would run as a
    /// formula.
    Spreadsheet,
    /// One MessagePack value with the results of all statements. Its lists begin with their
    /// lengths, so the encoder holds the whole answer until [`Encoder::release`] or
    /// [`Encoder::finish`].
    MessagePack,
    /// A MessagePack value for each chunk, which is cut as for [`Self::Chunked`], and also at 256
    /// KiB.
    PackedChunks(NonZeroUsize),
}

/// How an answer is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Style {
    /// The form.
    pub format: Format,
    /// Whether JSON is indented.
    pub pretty: bool,
    /// The unit in which times are counted. Without one, JSON has times as text, and CSV counts
    /// nanoseconds.
    pub epoch: Option<Epoch>,
    /// Whether JSON has `21.0` for a whole float. InfluxDB writes `21`, which readers take for an
    /// integer.
    pub marks_floats: bool,
    /// Whether every format has its times as text in the form of RFC 3339, whatever the epoch is.
    pub text_times: bool,
}

/// The encoder of one format. It receives the series, rows and ends of statements in the order of
/// the answer.
trait FormatWriter: Send + std::fmt::Debug {
    fn begin_series(&mut self, out: &mut Vec<u8>, series: &Series);
    fn row(&mut self, out: &mut Vec<u8>, chunk: &Chunk, row: usize);
    fn end_statement(&mut self, out: &mut Vec<u8>, warning: Option<&str>, error: Option<&str>);
    fn break_off(&mut self, _out: &mut Vec<u8>, _error: &str) {}
    fn finish(&mut self, out: &mut Vec<u8>);
}

/// Turns the chunks of any number of statements into the text of one answer.
#[derive(Debug)]
pub struct Encoder {
    style: Style,
    writer: Box<dyn FormatWriter>,
    /// Whether all input goes into the backlog, and no output is produced yet.
    is_holding: bool,
    backlog: EncoderBacklog,
    indenter: Option<JsonIndenter>,
    chunk: Chunk,
    /// The first row of `chunk` that has not been written.
    row: usize,
    /// A chunk may hold several series. This counts those after the first that have begun.
    series_begun: usize,
    out: Vec<u8>,
}

impl Encoder {
    /// An encoder at the beginning of the first statement.
    #[must_use]
    pub fn new(style: Style) -> Self {
        Self::with_dates(style, false)
    }

    /// Like [`Self::new`]. With `dates`, CSV has its times as in RFC 3339, in the zone of `tz()`,
    /// whatever the epoch is.
    #[must_use]
    pub fn with_dates(mut style: Style, dates: bool) -> Self {
        let dates = dates || style.text_times;
        if style.text_times {
            style.epoch = None;
        }

        let writer: Box<dyn FormatWriter> = match style.format {
            // The MessagePack writer can be created only when the answer is complete, so JSON
            // stands in until then.
            Format::Json | Format::MessagePack => Box::new(JsonAnswerWriter::new(style, None)),
            Format::Chunked(rows) => Box::new(JsonAnswerWriter::new(style, Some(rows))),
            Format::PackedChunks(rows) => Box::new(PackedChunks::new(style, rows)),
            Format::Csv | Format::Spreadsheet => {
                let epoch = (!dates).then(|| style.epoch.unwrap_or_default());
                Box::new(CsvAnswerWriter::new(epoch, style.format == Format::Spreadsheet))
            }
        };
        let is_json = matches!(style.format, Format::Json | Format::Chunked(_));
        let indenter = (style.pretty && is_json).then(JsonIndenter::default);
        Self {
            style,
            writer,
            is_holding: style.format == Format::MessagePack,
            backlog: EncoderBacklog::default(),
            indenter,
            chunk: Chunk::default(),
            row: 0,
            series_begun: 0,
            out: Vec::new(),
        }
    }

    /// The format of the text, which only [`Self::release_as_json`] changes.
    #[must_use]
    pub const fn format(&self) -> Format {
        self.style.format
    }

    /// Whether the encoder returns no text until the answer is complete.
    #[must_use]
    pub const fn is_holding(&self) -> bool {
        self.is_holding
    }

    /// Returns the memory of the buffered input that has not been written yet.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.backlog.bytes()
    }

    /// Signals that the last statement has ended, so that [`Self::pull`] returns the buffered
    /// answer piece by piece.
    pub fn release(&mut self) {
        if !self.is_holding {
            return;
        }
        if !matches!(self.backlog.items().back(), Some(AnswerItem::End { .. })) {
            self.end_statement(None, None);
        }
        self.backlog.drop_failed_rows();
        self.writer = Box::new(MessagePack::new(self.style, self.backlog.items()));
        self.is_holding = false;
    }

    /// Falls back from MessagePack to [`Format::Json`], for an answer that is too large to buffer.
    /// The whole answer is then JSON.
    pub const fn release_as_json(&mut self) {
        if self.is_holding {
            self.is_holding = false;
            self.style.format = Format::Json;
        }
    }

    /// Adds a chunk to the present statement. Its rows are written as [`Self::pull`] asks for them.
    pub fn push(&mut self, chunk: Chunk) {
        self.add(AnswerItem::Chunk(chunk));
    }

    /// The next piece of text, or `None` if everything that was added has been returned.
    pub fn pull(&mut self) -> Option<Vec<u8>> {
        self.write(PIECE_BYTES);
        (!self.out.is_empty()).then(|| self.take_text())
    }

    /// Like [`Self::pull`], but keeps text back until it fills a piece. Many small chunks then
    /// share one buffer.
    pub fn pull_full(&mut self) -> Option<Vec<u8>> {
        self.write(PIECE_BYTES);
        let text = (self.out.len() >= PIECE_BYTES).then(|| self.take_text())?;
        self.out.reserve(PIECE_BYTES + PIECE_BYTES / 8);
        Some(text)
    }

    /// Ends the present statement, which has failed if there is an error. CSV has no place for the
    /// warning.
    pub fn end_statement(&mut self, warning: Option<&str>, error: Option<&str>) {
        let [warning, error] = [warning, error].map(|text| text.map(str::to_owned));
        self.add(AnswerItem::End { warning, error });
    }

    /// Ends the current statement with an error, after which the connection will be broken. Chunked
    /// JSON repeats the error as that of the whole request. Only that makes InfluxDB's shell stop
    /// reading, and the shell mistakes a truncated body for success.
    pub fn break_off(&mut self, error: &str) {
        self.end_statement(None, Some(error));
        self.writer.break_off(&mut self.out, error);
    }

    /// Ends the answer after its last statement has ended, and returns the remaining text.
    pub fn finish(&mut self) -> Vec<u8> {
        self.release();
        self.write(usize::MAX);
        self.writer.finish(&mut self.out);
        self.take_text()
    }

    fn add(&mut self, item: AnswerItem) {
        if self.is_holding {
            return self.backlog.push(item);
        }
        self.write(usize::MAX);
        self.begin(item);
    }

    /// Starts on the next item. All rows before it must have been written.
    fn begin(&mut self, item: AnswerItem) {
        match item {
            AnswerItem::Chunk(chunk) => {
                if !chunk.continues {
                    self.writer.begin_series(&mut self.out, &chunk.series);
                }
                self.chunk = chunk;
                self.row = 0;
                self.series_begun = 0;
            }
            AnswerItem::End { warning, error } => {
                self.writer.end_statement(&mut self.out, warning.as_deref(), error.as_deref());
            }
        }
    }

    /// Writes until the output has `bytes` bytes, or no input is left.
    fn write(&mut self, bytes: usize) {
        self.write_rows(bytes);
        while !self.is_holding
            && self.out.len() < bytes
            && let Some(item) = self.backlog.pop()
        {
            self.begin(item);
            self.write_rows(bytes);
        }
    }

    /// Writes rows of the current chunk until the output has `bytes` bytes, and frees the chunk's
    /// rows after the last one.
    fn write_rows(&mut self, bytes: usize) {
        let rows = self.chunk.len();
        while self.row < rows && self.out.len() < bytes {
            if self.chunk.later.start(self.series_begun) == Some(self.row) {
                let series = Arc::make_mut(&mut self.chunk.series);
                self.chunk.later.describe(self.series_begun, series);
                self.writer.begin_series(&mut self.out, series);
                self.series_begun += 1;
            }
            self.writer.row(&mut self.out, &self.chunk, self.row);
            self.row += 1;
        }
        if self.row == rows {
            self.chunk.times = None;
            self.chunk.columns = Vec::new();
            self.row = 0;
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
