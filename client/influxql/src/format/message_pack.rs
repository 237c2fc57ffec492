//! Writes answers as MessagePack, byte for byte as InfluxDB does.
//!
//! Invariants: every list begins with its length, so a writer must buffer either the complete
//! answer or one chunk of it. The result of a failed statement contains only its error. This file
//! ignores the `Result`s of write calls, because writing into a `Vec` cannot fail.

use std::{collections::VecDeque, mem::replace, num::NonZeroUsize};

use quorate_protocol::point::ValueRef;
use rmp::encode as pack;

use super::{FormatWriter, Style, backlog::AnswerItem, write_time};
use crate::result::{Chunk, DESTINATIONS, Series};

/// InfluxDB's extension for times, which has 8 bytes of seconds and 4 of nanoseconds.
const TIME_EXTENSION: i8 = 5;
const SECOND_NANOS: i64 = 1_000_000_000;
/// A chunk ends with the first row that makes it this long, however many rows the client has
/// allowed.
const CHUNK_BYTES: usize = 256 << 10;

/// The answer to a request that has failed as a whole, in MessagePack.
#[must_use]
pub fn message_pack_error(error: &str) -> Vec<u8> {
    let mut out = Vec::new();
    write_pairs(&mut out, [("error", error)].into_iter());
    out
}

#[derive(Debug)]
pub(super) struct MessagePack {
    style: Style,
    /// For each statement that has not begun, the encoded bytes that precede its first series.
    statement_headers: VecDeque<Vec<u8>>,
    /// For each series that has not begun, the number of its rows.
    series_row_counts: VecDeque<usize>,
    /// Whether the head of the present statement has been written.
    has_begun: bool,
}

impl MessagePack {
    /// Creates a writer that must then be given exactly these items. A failed statement among them
    /// must have no chunks.
    pub(super) fn new(style: Style, items: &VecDeque<AnswerItem>) -> Self {
        let mut statement_headers = VecDeque::new();
        let mut series_row_counts = VecDeque::new();
        let mut earlier_series = 0;
        for item in items {
            match item {
                AnswerItem::Chunk(chunk) => count_series_rows(chunk, &mut series_row_counts),
                AnswerItem::End { error: Some(error), .. } => {
                    statement_headers.push_back(message_pack_error(error))
                }
                AnswerItem::End { warning, error: None } => {
                    let series = series_row_counts.len()
                        - replace(&mut earlier_series, series_row_counts.len());
                    statement_headers.push_back(head(
                        statement_headers.len(),
                        warning.as_deref(),
                        series,
                        false,
                    ));
                }
            }
        }
        let mut start = Vec::new();
        write_results(&mut start, statement_headers.len());
        if let Some(first) = statement_headers.front_mut() {
            first.splice(..0, start);
        }
        Self { style, statement_headers, series_row_counts, has_begun: false }
    }

    fn begin_statement(&mut self, out: &mut Vec<u8>) {
        if !replace(&mut self.has_begun, true) {
            out.extend(self.statement_headers.pop_front().unwrap_or_default());
        }
    }
}

/// Adds the rows of a chunk to the lengths of the series.
fn count_series_rows(chunk: &Chunk, series_row_counts: &mut VecDeque<usize>) {
    let ends = (0..).map_while(|number| chunk.later.start(number)).chain([chunk.len()]);
    let mut start = 0;
    let mut continues = chunk.continues;
    for end in ends {
        let rows = end - replace(&mut start, end);
        match series_row_counts.back_mut() {
            Some(length) if continues => *length += rows,
            _ => series_row_counts.push_back(rows),
        }
        continues = false;
    }
}

/// Encodes the result of a successful statement, up to its first series. A partial result must end
/// with [`write_partial`].
fn head(statement: usize, warning: Option<&str>, series: usize, is_partial: bool) -> Vec<u8> {
    let mut out = Vec::new();
    write_map(&mut out, 2 + usize::from(warning.is_some()) + usize::from(is_partial));
    write_text(&mut out, "statement_id");
    write_integer(&mut out, statement as i64);
    if let Some(warning) = warning {
        write_text(&mut out, "messages");
        write_list(&mut out, 1);
        write_pairs(&mut out, [("level", "warning"), ("text", warning)].into_iter());
    }
    write_text(&mut out, "series");
    write_list(&mut out, series);
    out
}

impl FormatWriter for MessagePack {
    fn begin_series(&mut self, out: &mut Vec<u8>, series: &Series) {
        self.begin_statement(out);
        write_series(out, series, self.series_row_counts.pop_front().unwrap_or(0), false);
    }

    fn row(&mut self, out: &mut Vec<u8>, chunk: &Chunk, row: usize) {
        write_row(out, chunk, row, self.style);
    }

    fn end_statement(&mut self, out: &mut Vec<u8>, _: Option<&str>, _: Option<&str>) {
        self.begin_statement(out);
        self.has_begun = false;
    }

    fn finish(&mut self, _: &mut Vec<u8>) {}
}

/// Writes each chunk as an answer of its own, once it is known whether more follows.
#[derive(Debug)]
pub(super) struct PackedChunks {
    style: Style,
    most_rows: usize,
    statement: usize,
    /// The series of the open chunk.
    series: Option<Series>,
    /// The number of rows in the open chunk.
    rows: usize,
    /// The encoded rows of the open chunk.
    bytes: Vec<u8>,
}

impl PackedChunks {
    pub(super) const fn new(style: Style, rows: NonZeroUsize) -> Self {
        Self {
            style,
            most_rows: rows.get(),
            statement: 0,
            series: None,
            rows: 0,
            bytes: Vec::new(),
        }
    }

    /// Writes the open chunk. The flags say whether its series and its statement continue in a
    /// later chunk.
    fn flush(
        &mut self,
        out: &mut Vec<u8>,
        warning: Option<&str>,
        series_goes_on: bool,
        goes_on: bool,
    ) {
        write_results(out, 1);
        out.extend(head(self.statement, warning, self.series.iter().len(), goes_on));
        if let Some(series) = &self.series {
            write_series(out, series, replace(&mut self.rows, 0), series_goes_on);
            out.append(&mut self.bytes);
            write_partial(out, series_goes_on);
        }
        write_partial(out, goes_on);
    }
}

impl FormatWriter for PackedChunks {
    fn begin_series(&mut self, out: &mut Vec<u8>, series: &Series) {
        if self.series.is_some() {
            self.flush(out, None, false, true);
        }
        self.series = Some(series.clone());
    }

    fn row(&mut self, out: &mut Vec<u8>, chunk: &Chunk, row: usize) {
        if (chunk.times.is_some() && self.rows >= self.most_rows) || self.bytes.len() >= CHUNK_BYTES
        {
            self.flush(out, None, true, true);
        }
        write_row(&mut self.bytes, chunk, row, self.style);
        self.rows += 1;
    }

    fn end_statement(&mut self, out: &mut Vec<u8>, warning: Option<&str>, error: Option<&str>) {
        if self.series.is_some() || error.is_none() {
            let goes_on = error.is_some();
            self.flush(out, warning, goes_on, goes_on);
        }
        if let Some(error) = error {
            write_results(out, 1);
            out.extend(message_pack_error(error));
        }
        self.series = None;
        self.statement += 1;
    }

    fn break_off(&mut self, out: &mut Vec<u8>, error: &str) {
        out.extend(message_pack_error(error));
    }

    fn finish(&mut self, out: &mut Vec<u8>) {
        if self.statement == 0 {
            self.end_statement(out, None, None);
        }
    }
}

/// Writes an answer up to its first result.
fn write_results(out: &mut Vec<u8>, results: usize) {
    write_map(out, 1);
    write_text(out, "results");
    write_list(out, results);
}

fn write_partial(out: &mut Vec<u8>, is_partial: bool) {
    if is_partial {
        write_text(out, "partial");
        let _ = pack::write_bool(out, true);
    }
}

/// Writes a series up to its first row. A partial one ends with [`write_partial`].
fn write_series(out: &mut Vec<u8>, series: &Series, rows: usize, is_partial: bool) {
    let has_tags = !series.tags.is_empty();
    write_map(
        out,
        2 + usize::from(series.name.is_some()) + usize::from(has_tags) + usize::from(is_partial),
    );
    if let Some(name) = &series.name {
        write_text(out, "name");
        write_text(out, name);
    }
    if has_tags {
        write_text(out, "tags");
        write_pairs(out, series.tags.iter().map(|(key, value)| (&key[..], &value[..])));
    }
    write_text(out, "columns");
    write_texts(out, &series.columns);
    write_text(out, "values");
    write_list(out, rows);
}

fn write_row(out: &mut Vec<u8>, chunk: &Chunk, row: usize, style: Style) {
    let time = chunk.times.as_ref().and_then(|times| times.get(row));
    write_list(out, usize::from(time.is_some()) + chunk.columns.len());
    match (time, style.epoch) {
        (Some(time), _) if style.text_times => {
            let mut text = Vec::new();
            write_time(&mut text, *time, chunk.series.zone);
            write_text(out, &String::from_utf8_lossy(&text));
        }
        (Some(time), Some(epoch)) => write_integer(out, epoch.count(*time)),
        (Some(time), None) => {
            let _ = pack::write_ext_meta(out, 12, TIME_EXTENSION);
            out.extend(time.div_euclid(SECOND_NANOS).to_be_bytes());
            out.extend((time.rem_euclid(SECOND_NANOS) as u32).to_be_bytes());
        }
        (None, _) => {}
    }
    let is_list = |index| chunk.series.columns.get(index).is_some_and(|name| name == DESTINATIONS);
    for (index, column) in chunk.columns.iter().enumerate() {
        match column.get(row) {
            Some(ValueRef::String(list)) if time.is_none() && is_list(index) => {
                let urls: Vec<String> = serde_json::from_slice(list).unwrap_or_default();
                write_texts(out, &urls);
            }
            value => write_value(out, value),
        }
    }
}

fn write_value(out: &mut Vec<u8>, value: Option<ValueRef<'_>>) {
    match value {
        Some(ValueRef::Float(value)) if value.is_finite() => _ = pack::write_f64(out, value),
        Some(ValueRef::Integer(value)) => write_integer(out, value),
        Some(ValueRef::Unsigned(value)) => _ = pack::write_uint(out, value),
        Some(ValueRef::Boolean(value)) => _ = pack::write_bool(out, value),
        // Replace invalid UTF-8, because readers reject a whole answer for one such text.
        Some(ValueRef::String(bytes)) => write_text(out, &String::from_utf8_lossy(bytes)),
        Some(ValueRef::Float(_)) | None => _ = pack::write_nil(out),
    }
}

/// Writes an integer in a signed encoding even if it is positive, because readers in Go choose the
/// type by the encoding.
fn write_integer(out: &mut Vec<u8>, value: i64) {
    if value < 128 {
        let _ = pack::write_sint(out, value);
    } else if let Ok(value) = i16::try_from(value) {
        let _ = pack::write_i16(out, value);
    } else if let Ok(value) = i32::try_from(value) {
        let _ = pack::write_i32(out, value);
    } else {
        let _ = pack::write_i64(out, value);
    }
}

fn write_pairs<'a>(out: &mut Vec<u8>, pairs: impl ExactSizeIterator<Item = (&'a str, &'a str)>) {
    write_map(out, pairs.len());
    for (key, value) in pairs {
        write_text(out, key);
        write_text(out, value);
    }
}

fn write_texts(out: &mut Vec<u8>, texts: &[String]) {
    write_list(out, texts.len());
    for text in texts {
        write_text(out, text);
    }
}

fn write_text(out: &mut Vec<u8>, text: &str) {
    let _ = pack::write_str(out, text);
}

fn write_list(out: &mut Vec<u8>, length: usize) {
    let _ = pack::write_array_len(out, length as u32);
}

fn write_map(out: &mut Vec<u8>, pairs: usize) {
    let _ = pack::write_map_len(out, pairs as u32);
}
