//! Writes answers as comma-separated values.
//!
//! Invariant: a failed statement also produces a table, with the single column `error`, so that a
//! failure never looks like an empty or a complete answer.

use std::{mem::replace, sync::Arc};

use quorate_protocol::{point::ValueRef, text::guard};

use super::{
    FormatWriter,
    scalar::{Epoch, write_decimal, write_integer, write_time, write_unsigned},
};
use crate::{
    result::{Chunk, Series},
    zone::Tz,
};

#[derive(Debug)]
pub(super) struct CsvAnswerWriter {
    /// The unit of times, or `None` for dates in the zone of the present series.
    epoch: Option<Epoch>,
    zone: Option<Tz>,
    /// Whether a text that a spreadsheet would run as a formula gets a leading apostrophe.
    escapes_formulas: bool,
    /// The columns of the present table, if the present statement has one.
    columns: Option<Arc<[String]>>,
    /// The name and the tags of the present series, with which each of its rows begins.
    prefix: Vec<u8>,
    /// Whether any table has begun, so that the next one needs an empty line before it.
    has_table: bool,
}

impl CsvAnswerWriter {
    pub(super) const fn new(epoch: Option<Epoch>, escapes_formulas: bool) -> Self {
        Self {
            epoch,
            zone: None,
            escapes_formulas,
            columns: None,
            prefix: Vec::new(),
            has_table: false,
        }
    }

    fn begin_table(&mut self, out: &mut Vec<u8>) {
        if replace(&mut self.has_table, true) {
            out.push(b'\n');
        }
    }
}

impl FormatWriter for CsvAnswerWriter {
    fn begin_series(&mut self, out: &mut Vec<u8>, series: &Series) {
        if self.columns.as_ref() != Some(&series.columns) {
            self.columns = Some(Arc::clone(&series.columns));
            self.begin_table(out);
            out.extend_from_slice(b"name,tags");
            for name in series.columns.iter() {
                out.push(b',');
                write_text(out, name, self.escapes_formulas);
            }
            out.push(b'\n');
        }
        self.zone = series.zone;
        self.prefix.clear();
        write_text(
            &mut self.prefix,
            series.name.as_deref().unwrap_or_default(),
            self.escapes_formulas,
        );
        self.prefix.push(b',');
        write_text(&mut self.prefix, &tags(series), self.escapes_formulas);
    }

    fn row(&mut self, out: &mut Vec<u8>, chunk: &Chunk, row: usize) {
        out.extend_from_slice(&self.prefix);
        if let Some(time) = chunk.times.as_ref().and_then(|times| times.get(row)) {
            out.push(b',');
            match self.epoch {
                Some(epoch) => write_integer(out, epoch.count(*time)),
                None => write_time(out, *time, self.zone),
            }
        }
        for column in &chunk.columns {
            out.push(b',');
            match column.get(row) {
                Some(ValueRef::Float(value)) => write_decimal(out, value),
                Some(ValueRef::Integer(value)) => write_integer(out, value),
                Some(ValueRef::Unsigned(value)) => write_unsigned(out, value),
                Some(ValueRef::Boolean(true)) => out.extend_from_slice(b"true"),
                Some(ValueRef::Boolean(false)) => out.extend_from_slice(b"false"),
                Some(ValueRef::String(bytes)) => {
                    write_text(out, &String::from_utf8_lossy(bytes), self.escapes_formulas)
                }
                None => {}
            }
        }
        out.push(b'\n');
    }

    fn end_statement(&mut self, out: &mut Vec<u8>, _: Option<&str>, error: Option<&str>) {
        self.columns = None;
        if let Some(error) = error {
            self.begin_table(out);
            out.extend_from_slice(b"error\n");
            write_text(out, error, self.escapes_formulas);
            out.push(b'\n');
        }
    }

    fn finish(&mut self, _: &mut Vec<u8>) {}
}

/// The tags that have a value, as line protocol writes them.
fn tags(series: &Series) -> String {
    let escaped = |text: &str| text.replace(',', "\\,").replace(' ', "\\ ").replace('=', "\\=");
    let present = series.tags.iter().filter(|(_, value)| !value.is_empty());
    let pairs = present.map(|(key, value)| format!("{}={}", escaped(key), escaped(value)));
    pairs.collect::<Vec<_>>().join(",")
}

/// Writes a field, in quotes if it needs them.
fn write_text(out: &mut Vec<u8>, text: &str, escapes_formulas: bool) {
    let text = if escapes_formulas { guard(text) } else { text.into() };
    // Readers such as `quorate write` trim a field that has no quotes.
    if text.trim().len() < text.len() || text.contains([',', '"', '\n', '\r']) {
        out.push(b'"');
        out.extend_from_slice(text.replace('"', "\"\"").as_bytes());
        out.push(b'"');
    } else {
        out.extend_from_slice(text.as_bytes());
    }
}
