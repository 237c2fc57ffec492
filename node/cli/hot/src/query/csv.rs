//! Writes rows as CSV, in the form that `quorate write` loads back.
//!
//! Invariants: a float has a decimal point, because other programs guess a column's type from its
//! first rows. Text is changed only with `--spreadsheet`. Without it, text that a spreadsheet would
//! run as a formula is noticed, so that the command can warn of it.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_loader::query_output;
use quorate_protocol::point::{
    ValueRef, digits,
    key::{measurement_of, unescape_measurement},
};

use super::{format::plain, zone::Zone};
use crate::piece::Series;

/// The writer of one table.
pub struct Csv {
    /// The names of the fields that a row has, sorted.
    fields: Vec<Bytes>,
    /// Whether formulas are guarded.
    guards_formulas: bool,
    /// The zone in which times are written as dates. Without one, they are nanoseconds.
    pub dates: Option<Zone>,
    /// The first text that was written as it is, although it looks like a formula.
    pub formula: Option<String>,
}

impl Csv {
    pub const fn new(fields: Vec<Bytes>, guards_formulas: bool) -> Self {
        Self { fields, guards_formulas, dates: None, formula: None }
    }

    /// The header, with its newline.
    pub fn header(&mut self) -> String {
        let names = self.fields.clone().into_iter();
        let names: String =
            names.map(|name| format!(",{}", self.cell(&name, query_output::name_cell))).collect();
        format!("{}{names}\n", query_output::HEADER)
    }

    /// The rows of a part of a series, each with its newline.
    pub fn rows(&mut self, series: &Series) -> Vec<u8> {
        let escaped = measurement_of(&series.key);
        let measurement = self.cell(&unescape_measurement(escaped), query_output::key_cell);
        let tags = series.key.get(escaped.len() + 1..).unwrap_or_default();
        let tags = self.cell(tags, query_output::key_cell);
        let name = format!(",{measurement},{tags}");
        let column = |field| series.columns.iter().find(|column| column.name == field);
        let columns: Vec<_> = self.fields.iter().map(column).collect();

        let mut out = Vec::new();
        for (row, time) in series.times.iter().enumerate() {
            match self.dates {
                Some(zone) => out.extend_from_slice(zone.date(*time).as_bytes()),
                None => digits::write_integer(&mut out, *time),
            }
            out.extend_from_slice(name.as_bytes());
            for column in &columns {
                out.push(b',');
                if let Some(value) = column.and_then(|column| column.get(row)) {
                    self.write_value(&mut out, value);
                }
            }
            out.push(b'\n');
        }
        out
    }

    fn write_value(&mut self, out: &mut Vec<u8>, value: ValueRef<'_>) {
        match value {
            ValueRef::String(text) => {
                out.extend_from_slice(self.cell(text, query_output::text_cell).as_bytes());
            }
            ValueRef::Float(value) => {
                digits::write_float(out, value);
                if value.fract() == 0.0 {
                    out.extend_from_slice(b".0");
                }
            }
            ValueRef::Integer(value) => digits::write_integer(out, value),
            ValueRef::Unsigned(value) => digits::write_unsigned(out, value),
            ValueRef::Boolean(_) => out.extend_from_slice(plain(value).as_bytes()),
        }
    }

    fn cell(&mut self, text: &[u8], write: fn(&str) -> String) -> String {
        let text = String::from_utf8_lossy(text);
        let text =
            if self.guards_formulas { query_output::guard(&text) } else { Cow::Borrowed(&*text) };
        if self.formula.is_none() && query_output::is_formula(&text) {
            self.formula = Some(text.to_string());
        }
        write(&text)
    }
}
