//! The output formats of rows: table, CSV, JSON and line protocol.
//!
//! Invariant: rows are printed in their order, and memory does not grow with them.

use bytes::Bytes;
use clap::ValueEnum;
use quorate_protocol::{
    batch::Column,
    point::{ValueRef, digits, key::SeriesName},
};
use serde_json::{Map, Number, Value};

use super::{csv::Csv, series_table::SeriesTableLayout, zone::Zone};
use crate::{
    fail::Fail,
    logging::tell_with_help,
    output::Output,
    piece::Series,
    table::{cut, printable},
};

/// How to show rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One table per series
    Table,
    /// Comma-separated values with one header line
    Csv,
    /// One JSON object per line
    Json,
    /// Line protocol
    Lp,
}

/// Prints series, one part at a time.
pub struct Formatter {
    format: Format,
    out: Output,
    csv: Csv,
    zone: Zone,
    /// Whether the warning about formulas has been given.
    has_warned: bool,
    last_key: Bytes,
    table: SeriesTableLayout,
    buffer: Vec<u8>,
}

impl Formatter {
    /// `fields` lists all fields that can occur, sorted bytewise. `guards` says whether CSV guards
    /// formulas. Tables show times in `zone`.
    pub fn new(format: Format, fields: Vec<Bytes>, guards: bool, zone: Zone) -> Result<Self, Fail> {
        let mut out = Output::new();
        let mut csv = Csv::new(fields, guards);
        if format == Format::Csv {
            out.data(csv.header().as_bytes())?;
        }
        Ok(Self {
            format,
            out,
            csv,
            zone,
            has_warned: false,
            last_key: Bytes::new(),
            table: SeriesTableLayout::default(),
            buffer: Vec::new(),
        })
    }

    /// With `dates`, CSV has its times as dates in the zone.
    #[must_use]
    pub fn with_dates(mut self, dates: bool) -> Self {
        self.csv.dates = dates.then_some(self.zone);
        self
    }

    /// Prints one part of a series.
    pub fn show(&mut self, series: &Series) -> Result<(), Fail> {
        match self.format {
            Format::Lp => {
                self.buffer.clear();
                series.write_lines(&mut self.buffer);
                self.out.data(&self.buffer)
            }
            Format::Json => self.json(series),
            Format::Csv => {
                let rows = self.csv.rows(series);
                self.warn_of_formula();
                self.out.data(&rows)
            }
            Format::Table => self.add_to_table(series),
        }
    }

    /// Prints any buffered output. No rows may follow.
    pub fn finish(mut self) -> Result<(), Fail> {
        self.warn_of_formula();
        self.end_table()?;
        self.out.flush()
    }

    /// Warns of the first formula at once, because the query may still fail after it has written
    /// it.
    fn warn_of_formula(&mut self) {
        if let Some(text) = self.csv.formula.as_ref().filter(|_| !self.has_warned) {
            tell_with_help(
                &format!(
                    "warning: a spreadsheet may run text such as {:?} as a formula",
                    cut(text, 40)
                ),
                &["--spreadsheet prevents that, with an apostrophe before such text"],
            );
            self.has_warned = true;
        }
    }

    fn json(&mut self, series: &Series) -> Result<(), Fail> {
        // Everything but the times and the values is the same in all rows, so encode it once.
        let name = SeriesName::parse(&series.key);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let measurement = Value::from(text(&name.measurement));
        let tags: Map<String, Value> =
            name.tags.iter().map(|(key, value)| (text(key), text(value).into())).collect();
        let tags = Value::Object(tags);
        let middle = format!(r#","measurement":{measurement},"tags":{tags},"fields":{{"#);
        let member = |column: &Column| format!("{}:", Value::from(text(&column.name)));
        let members: Vec<_> = series.columns.iter().map(member).collect();

        for (row, time) in series.times.iter().enumerate() {
            let line = &mut self.buffer;
            line.clear();
            line.extend_from_slice(br#"{"time":"#);
            digits::write_integer(line, *time);
            line.extend_from_slice(middle.as_bytes());
            for (member, column) in members.iter().zip(&series.columns) {
                let Some(value) = column.get(row) else { continue };
                line.extend_from_slice(member.as_bytes());
                // Writing to a `Vec` cannot fail.
                let _ = serde_json::to_writer(&mut *line, &json_value(value));
                line.push(b',');
            }
            line.pop_if(|last| *last == b',');
            line.extend_from_slice(b"}}");

            self.out.json_text(line)?;
            self.out.bytes(b"\n")?;
        }
        Ok(())
    }

    /// Gathers the parts of a series, so that they share a header and the widths of their columns.
    fn add_to_table(&mut self, series: &Series) -> Result<(), Fail> {
        if series.key != self.last_key {
            self.end_table()?;
            if !self.last_key.is_empty() {
                self.out.line("")?;
            }
            self.out.line(&printable(&String::from_utf8_lossy(&series.key)))?;
            self.last_key = series.key.clone();
        }
        self.out.bytes(self.table.add(series, self.zone).as_bytes())
    }

    fn end_table(&mut self) -> Result<(), Fail> {
        self.out.bytes(std::mem::take(&mut self.table).flush().as_bytes())
    }
}

/// The rows of one part of a series, as a table.
pub fn table(series: &Series, zone: Zone) -> String {
    let mut table = SeriesTableLayout::default();
    table.add(series, zone) + &table.flush()
}

/// A value without type suffix or quotes.
pub fn plain(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Float(value) => value.to_string(),
        ValueRef::Integer(value) => value.to_string(),
        ValueRef::Unsigned(value) => value.to_string(),
        ValueRef::Boolean(value) => value.to_string(),
        ValueRef::String(value) => String::from_utf8_lossy(value).into_owned(),
    }
}

/// A value as JSON that keeps its type.
pub fn json_value(value: ValueRef<'_>) -> Value {
    match value {
        // Stored floats are finite.
        ValueRef::Float(value) => Number::from_f64(value).map_or(Value::Null, Value::Number),
        ValueRef::Integer(value) => value.into(),
        ValueRef::Unsigned(value) => value.into(),
        ValueRef::Boolean(value) => value.into(),
        ValueRef::String(value) => String::from_utf8_lossy(value).into_owned().into(),
    }
}
