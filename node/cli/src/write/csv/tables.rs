//! Finds the headers in a stream of rows, and gives every row its table.
//!
//! Invariant: the header is the first row with a column for the time, and whatever stands above it is no data. A new
//! table begins at annotations, or where a row repeats the header, as in files that were joined.

use std::{ops::Range, sync::Arc};

use memchr::memmem;
use quorate_protocol::{line::Precision, map::Database};
use serde::{Deserialize, Serialize};

use super::{
    annotations::{Annotations, Head},
    cells::{cells, quote},
    guess::complete,
    header::{Role, columns},
    order::Order,
    own,
    rows::{Rows, Table},
    settings::{Pass, Settings},
    time::is_plain_date,
};
use crate::write::{
    chunk::{Chunk, Form},
    content::{Sorted, Stop},
};

/// Rows above a header: a title, and what a program says of itself.
const MOST_ABOVE: usize = 100;
/// Characters that are found between cells without being named.
const SEPARATORS: [u8; 3] = [b',', b';', b'\t'];
/// How a line with a reason begins in a file of rejected rows.
const REASON: &str = "# line ";

/// What the rows before a place say about those behind it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heading {
    table: Option<Arc<Table>>,
    annotations: Annotations,
    /// As a first row `sep=;` says it.
    separator: Option<u8>,
    #[serde(default)]
    order: Order,
}

/// Rows of one table that stand together in a chunk.
struct Part {
    range: Range<usize>,
    /// The number of the first.
    line: usize,
    table: Arc<Table>,
}

/// The tables of one input.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tables {
    settings: Arc<Settings>,
    heading: Heading,
    /// Rows that came before any header, and the first of them.
    above: usize,
    first: Option<String>,
    /// The first of those rows that begins with a date, until a note has named it.
    dated: Option<String>,
}

impl Tables {
    pub(crate) fn new(settings: Settings) -> Self {
        Self { settings: Arc::new(settings), ..Self::default() }
    }

    /// Fields that the database has keep their types.
    pub(crate) fn set_database(&mut self, database: Option<&Arc<Database>>) {
        Arc::make_mut(&mut self.settings).database = database.cloned();
    }

    /// The unit of times that are numbers.
    pub(crate) fn set_precision(&mut self, precision: Precision) {
        Arc::make_mut(&mut self.settings).precision = precision;
    }

    /// For rows that have not been looked at.
    pub(crate) fn form(&self) -> Form {
        Form::Rows(Rows::new(Arc::default(), &self.settings))
    }

    pub(crate) fn resume(&mut self, heading: &Heading) {
        self.heading = heading.clone();
    }

    /// None at the beginning.
    pub(crate) fn heading(&self) -> Option<&Heading> {
        (self.heading != Heading::default()).then_some(&self.heading)
    }

    /// At the end of the input: why no row was read.
    pub(crate) fn missing(&self) -> Option<String> {
        let first = self.first.as_ref().filter(|_| self.heading.table.is_none())?;
        Some(format!(
            "no row is a header with a column for the time; --time COLUMN names that column, and \
             --header time,NAME,... names the columns of a table without a header; the first row \
             is {first:?}"
        ))
    }

    /// The data of a chunk. If something is in doubt, nothing of the chunk is read.
    pub(crate) fn sort(&mut self, chunk: Chunk) -> Sorted {
        let before = self.clone();
        let line = chunk.first_line;
        match self.divide(chunk) {
            Ok(mut chunks) => {
                if self.settings.repeated_hour() == Some(Pass::Order) {
                    chunks.iter_mut().for_each(|chunk| self.heading.order.follow(chunk));
                }
                let dated = self.dated.take_if(|_| self.heading.table.is_some());
                let note =
                    |row| format!("warning: {row:?} stands above the header, and is left out");
                Sorted { chunks, notes: dated.into_iter().map(note).collect(), stop: None }
            }
            Err(reason) => {
                *self = before;
                Sorted {
                    stop: Some(Stop { before: Vec::new(), line, reason }),
                    ..Sorted::default()
                }
            }
        }
    }

    fn divide(&mut self, mut chunk: Chunk) -> Result<Vec<Chunk>, String> {
        let only = self.heading.table.clone().filter(|table| has_only_data(&chunk.text, table));
        if let Some(table) = only {
            self.heading.table = Some(self.complete(table, &mut chunk)?);
            return Ok(vec![chunk]);
        }
        let mut chunks = Vec::new();
        // A table as its header says it, and with what its rows have shown.
        let mut last: Option<(Arc<Table>, Arc<Table>)> = None;
        for Part { range, line, table } in self.parts(&chunk)? {
            let same = last.filter(|(said, _)| Arc::ptr_eq(said, &table));
            let known = same.map_or_else(|| Arc::clone(&table), |(_, known)| known);
            let mut part = chunk.part(range, line);
            last = Some((table, self.complete(known, &mut part)?));
            chunks.push(part);
        }
        if let Some((said, known)) = last
            && self.heading.table.as_ref().is_some_and(|table| Arc::ptr_eq(table, &said))
        {
            self.heading.table = Some(known);
        }
        Ok(chunks)
    }

    /// Goes through a chunk row by row, and finds what is data.
    fn parts(&mut self, chunk: &Chunk) -> Result<Vec<Part>, String> {
        let mut parts: Vec<Part> = Vec::new();
        for (range, line) in chunk.lines() {
            let row = String::from_utf8_lossy(chunk.text.get(range.clone()).unwrap_or_default());
            let is_data = self.is_data(row.trim_end_matches('\n'));
            if !is_data.map_err(|reason| format!("line {line}: {reason}"))? {
                continue;
            }
            let Some(table) = self.heading.table.clone() else { continue };
            match parts.last_mut() {
                Some(last) if last.range.end == range.start && Arc::ptr_eq(&last.table, &table) => {
                    last.range.end = range.end;
                }
                _ => parts.push(Part { range, line, table }),
            }
        }
        Ok(parts)
    }

    /// Says of a chunk that it has rows of this table, and learns from them what is open.
    fn complete(&self, table: Arc<Table>, chunk: &mut Chunk) -> Result<Arc<Table>, String> {
        let mut rows = Rows::new(table, &self.settings);
        chunk.form = Form::Rows(rows.clone());
        if let Some(table) = complete(&rows, chunk)? {
            rows.table = Arc::new(table);
            chunk.form = Form::Rows(rows.clone());
        }
        Ok(rows.table)
    }

    /// Whether a row is data; otherwise takes note of what it says.
    fn is_data(&mut self, row: &str) -> Result<bool, String> {
        if row.starts_with(REASON) {
            return Ok(false);
        }
        if Annotations::is_one(row)? {
            if self.heading.table.take().is_some() {
                self.heading.annotations = Annotations::default();
            }
            self.heading.annotations.read(row, self.settings.separator.or(self.heading.separator));
            return Ok(false);
        }
        if self.heading.table.is_none() && !self.settings.header().is_empty() {
            self.take_given_header(row)?;
        }
        if let Some(table) = &self.heading.table
            && !repeats_header(row, table)
        {
            return Ok(true);
        }
        self.read_header(row)?;
        Ok(false)
    }

    /// The characters that may stand between cells.
    fn separators(&self) -> Vec<u8> {
        let given = self.settings.separator.or(self.heading.separator);
        given.map_or_else(|| SEPARATORS.to_vec(), |separator| vec![separator])
    }

    /// Begins the table that `--header` describes, if this is its first row, which shows the separator.
    fn take_given_header(&mut self, row: &str) -> Result<(), String> {
        let names = self.settings.header();
        let widths = self.separators().into_iter().filter_map(|separator| {
            let width = cells(row, separator)?.len();
            (width > 1 && !row.starts_with("sep=")).then_some((width == names.len(), separator))
        });
        let Some((_, separator)) = widths.max_by_key(|(fits, _)| *fits) else { return Ok(()) };
        let names: Vec<String> = names.iter().map(|name| quote(name, separator)).collect();
        self.read_header(&names.join(&char::from(separator).to_string()))?;
        match self.heading.table {
            Some(_) => Ok(()),
            None => Err("--header has no column for the time; --time COLUMN names it".to_owned()),
        }
    }

    /// Takes a row for a header if it can be one.
    fn read_header(&mut self, row: &str) -> Result<(), String> {
        if let Some(separator) = row.strip_prefix("sep=").and_then(|rest| rest.bytes().next()) {
            self.heading.separator = Some(separator);
            return Ok(());
        }
        let headers = self.separators().into_iter().filter_map(|separator| {
            let width = cells(row, separator)?.len();
            let annotations = &self.heading.annotations;
            let columns = columns(row, separator, annotations, &self.settings).transpose()?;
            (width > 1).then_some((width, separator, columns))
        });
        let Some((_, separator, columns)) = headers.max_by_key(|(width, ..)| *width) else {
            return self.pass_above(row);
        };
        let columns = columns?;
        self.heading.annotations = Annotations::default();
        // What was found out about the same columns stays.
        if !self.heading.table.as_ref().is_some_and(|table| table.has_same(separator, &columns)) {
            let table = Table { separator, columns, comma: None, is_own: own::is_header(row) };
            self.heading.table = Some(Arc::new(table));
        }
        Ok(())
    }

    fn pass_above(&mut self, row: &str) -> Result<(), String> {
        if !row.trim().is_empty() {
            self.above += 1;
            let beginning = || row.trim_end().chars().take(100).collect();
            self.first.get_or_insert_with(beginning);
            let cell = row.split_once(SEPARATORS.map(char::from)).map(|(cell, _)| cell);
            if cell.is_some_and(|cell| is_plain_date(cell.trim_matches('"'))) {
                self.dated.get_or_insert_with(beginning);
            }
        }
        match self.missing().filter(|_| self.above > MOST_ABOVE) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }
}

/// Places and names of the columns for the time.
fn times(table: &Table) -> impl Iterator<Item = (usize, &str)> + Clone {
    let columns = table.columns.iter().enumerate();
    let times = columns.filter(|(_, column)| column.role == Role::Time && !column.name.is_empty());
    times.map(|(at, column)| (at, column.name.as_str()))
}

/// Whether no row can be an annotation or a header, which is quick to see.
fn has_only_data(text: &[u8], table: &Table) -> bool {
    !text.starts_with(b"#")
        && memmem::find(text, b"\n#").is_none()
        && times(table).all(|(_, name)| memmem::find(text, name.as_bytes()).is_none())
}

/// Whether the columns for the time have their own names in a row. Tables of InfluxDB may change their columns with
/// that.
fn repeats_header(row: &str, table: &Table) -> bool {
    let mut times = times(table);
    if times.clone().next().is_none() || times.clone().any(|(_, name)| !row.contains(name)) {
        return false;
    }
    let cells = cells(row, table.separator).unwrap_or_default();
    let says = |at: usize, wanted: &str| {
        cells.get(at).is_some_and(|cell| Head::read(&cell.text).name == wanted)
    };
    times.all(|(at, time)| {
        says(at, time) || time == "_time" && (0..cells.len()).any(|at| says(at, "_time"))
    })
}

#[cfg(test)]
mod tests;
