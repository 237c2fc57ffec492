//! Writes answers as JSON, either as one object or as one object per chunk.
//!
//! Invariants: every statement has a result, and the list of results is never empty, because
//! Grafana reads the first one without checking. Empty parts are left out. A series or a result is
//! marked `partial` if it is not complete within its object. That marker follows the rows, so it
//! can be written once the next row or the end is known.

use std::num::NonZeroUsize;

use quorate_protocol::point::ValueRef;

use super::{
    FormatWriter, Style,
    scalar::{Epoch, write_integer, write_json_float, write_time, write_unsigned},
};
use crate::result::{Chunk, DESTINATIONS, Series};

const PARTIAL_MEMBER: &[u8] = br#","partial":true"#;

#[derive(Debug)]
pub(super) struct JsonAnswerWriter {
    epoch: Option<Epoch>,
    marks_floats: bool,
    /// The most rows in an object, if the answer is chunked.
    chunk_rows: Option<NonZeroUsize>,
    /// The number of the current statement, counted from 0.
    statement: u64,
    /// How many rows the open series has in this object. None if no series is open.
    rows: Option<usize>,
}

impl JsonAnswerWriter {
    pub(super) const fn new(style: Style, chunk_rows: Option<NonZeroUsize>) -> Self {
        let Style { epoch, marks_floats, .. } = style;
        Self { epoch, marks_floats, chunk_rows, statement: 0, rows: None }
    }

    fn open_result(&self, out: &mut Vec<u8>) {
        let is_first = self.statement == 0 || self.chunk_rows.is_some();
        out.extend_from_slice(if is_first { br#"{"results":["# } else { b"," });
        out.extend_from_slice(br#"{"statement_id":"#);
        write_unsigned(out, self.statement);
    }

    fn close_result(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(if self.chunk_rows.is_some() { b"}]}\n" } else { b"}" });
    }

    /// Closes the open series, and returns whether there was one.
    fn close_series(&mut self, out: &mut Vec<u8>, is_partial: bool) -> bool {
        let Some(rows) = self.rows.take() else { return false };
        if rows > 0 {
            out.push(b']');
        }
        if is_partial {
            out.extend_from_slice(PARTIAL_MEMBER);
        }
        out.push(b'}');
        true
    }

    /// Closes the open series, if any, and opens the next. With `continues`, the new one is the
    /// continuation of the same series.
    fn open_series(&mut self, out: &mut Vec<u8>, series: &Series, continues: bool) {
        // In chunked JSON, each series begins a new object, so the previous one is closed as
        // partial.
        let follows = self.close_series(out, continues);
        if follows && self.chunk_rows.is_none() {
            out.push(b',');
        } else {
            if follows {
                out.push(b']');
                out.extend_from_slice(PARTIAL_MEMBER);
                self.close_result(out);
            }
            self.open_result(out);
            out.extend_from_slice(br#","series":["#);
        }
        write_head(out, series);
        self.rows = Some(0);
    }
}

impl FormatWriter for JsonAnswerWriter {
    fn begin_series(&mut self, out: &mut Vec<u8>, series: &Series) {
        self.open_series(out, series, false);
    }

    fn row(&mut self, out: &mut Vec<u8>, chunk: &Chunk, row: usize) {
        let time = chunk.times.as_ref().and_then(|times| times.get(row));
        if time.is_some() && self.chunk_rows.is_some_and(|most| self.rows == Some(most.get())) {
            self.open_series(out, &chunk.series, true);
        }

        let before = self.rows.unwrap_or(0);
        match before {
            0 => out.extend_from_slice(br#","values":[["#),
            _ => out.extend_from_slice(b",["),
        }
        self.rows = Some(before + 1);

        match (time, self.epoch) {
            (Some(time), Some(epoch)) => write_integer(out, epoch.count(*time)),
            (Some(time), None) => {
                out.push(b'"');
                write_time(out, *time, chunk.series.zone);
                out.push(b'"');
            }
            (None, _) => {}
        }

        let is_list =
            |index| chunk.series.columns.get(index).is_some_and(|name| name == DESTINATIONS);
        for (index, column) in chunk.columns.iter().enumerate() {
            if index > 0 || time.is_some() {
                out.push(b',');
            }
            match column.get(row) {
                // InfluxDB has a JSON list in this one cell, which Kapacitor reads. The engine has
                // already encoded it.
                Some(ValueRef::String(list)) if time.is_none() && is_list(index) => {
                    out.extend_from_slice(list);
                }
                // From 1e21 on, a float has an exponent.
                Some(ValueRef::Float(value))
                    if self.marks_floats && value.fract() == 0.0 && value.abs() < 1e21 =>
                {
                    write_json_float(out, value);
                    out.extend_from_slice(b".0");
                }
                value => write_value(out, value),
            }
        }

        out.push(b']');
    }

    fn end_statement(&mut self, out: &mut Vec<u8>, warning: Option<&str>, error: Option<&str>) {
        if self.close_series(out, error.is_some()) {
            out.push(b']');
        } else {
            self.open_result(out);
        }
        if let Some(warning) = warning {
            out.extend_from_slice(br#","messages":[{"level":"warning","text":"#);
            write_text(out, warning);
            out.extend_from_slice(b"}]");
        }
        if let Some(error) = error {
            out.extend_from_slice(br#","error":"#);
            write_text(out, error);
        }
        self.close_result(out);
        self.statement += 1;
    }

    fn break_off(&mut self, out: &mut Vec<u8>, error: &str) {
        if self.chunk_rows.is_some() {
            out.extend_from_slice(br#"{"error":"#);
            write_text(out, error);
            out.extend_from_slice(b"}\n");
        }
    }

    fn finish(&mut self, out: &mut Vec<u8>) {
        if self.statement == 0 {
            self.end_statement(out, None, None);
        }
        if self.chunk_rows.is_none() {
            out.extend_from_slice(b"]}\n");
        }
    }
}

/// Writes the beginning of a series, up to the end of its column names.
fn write_head(out: &mut Vec<u8>, series: &Series) {
    out.push(b'{');
    if let Some(name) = &series.name {
        out.extend_from_slice(br#""name":"#);
        write_text(out, name);
        out.push(b',');
    }
    for (index, (key, value)) in series.tags.iter().enumerate() {
        out.extend_from_slice(if index == 0 { br#""tags":{"# } else { b"," });
        write_text(out, key);
        out.push(b':');
        write_text(out, value);
    }
    if !series.tags.is_empty() {
        out.extend_from_slice(b"},");
    }
    out.extend_from_slice(br#""columns":["#);
    for (index, name) in series.columns.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_text(out, name);
    }
    out.push(b']');
}

fn write_value(out: &mut Vec<u8>, value: Option<ValueRef<'_>>) {
    match value {
        Some(ValueRef::Float(value)) if value.is_finite() => write_json_float(out, value),
        Some(ValueRef::Integer(value)) => write_integer(out, value),
        Some(ValueRef::Unsigned(value)) => write_unsigned(out, value),
        Some(ValueRef::Boolean(true)) => out.extend_from_slice(b"true"),
        Some(ValueRef::Boolean(false)) => out.extend_from_slice(b"false"),
        Some(ValueRef::String(bytes)) => write_text(out, &String::from_utf8_lossy(bytes)),
        Some(ValueRef::Float(_)) | None => out.extend_from_slice(b"null"),
    }
}

fn write_text(out: &mut Vec<u8>, text: &str) {
    // Most texts need no escapes, and a loop without branches detects that faster.
    if text.bytes().fold(false, |found, byte| found | matches!(byte, ..b' ' | b'"' | b'\\')) {
        // Writing into a `Vec` cannot fail.
        let _ = serde_json::to_writer(out, text);
    } else {
        out.push(b'"');
        out.extend_from_slice(text.as_bytes());
        out.push(b'"');
    }
}
