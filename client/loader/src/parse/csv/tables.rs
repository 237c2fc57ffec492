//! Finds the headers in a stream of CSV rows, and assigns every data row to its *table*, which is
//! the columns that the last header has declared.
//!
//! Invariant: the header is the first row with a time column, and the rows above it are not data. A
//! new table begins at annotations, or where a row repeats the header, as in concatenated files.
//! Rows of units directly under a header are not data either.

use std::{ops::Range, sync::Arc};

use memchr::memmem;
use quorate_protocol::{line::Precision, map::Database};
use serde::{Deserialize, Serialize};

use super::{
    annotations::{CsvAnnotations, HeaderCell},
    assumptions::Assumptions,
    cells::{cells, quote},
    first_rows::check_losses,
    guess::complete,
    header::{ColumnRole, columns, is_influxql},
    options::RepeatedHour,
    order::RepeatedHourOrder,
    query_output,
    rows::{CsvRowFormat, CsvTable},
    settings::CsvSettings,
    stored::TagLookup,
    time::is_plain_date,
    units::MAX_UNIT_ROWS,
};
use crate::parse::{
    advice::ZERO_BYTES,
    chunk::{ChunkFormat, LineChunk},
    content::{LoadStop, SelectedLines},
};

/// Maximum number of rows above a header, such as a title or a program's preamble.
const MAX_ABOVE_HEADER: usize = 100;
/// The delimiters that are detected if none is given.
const SEPARATORS: [u8; 3] = *b",;\t";
/// The start of a comment with a reason in a rejects file.
const REJECT_COMMENT_PREFIX: &str = "# line ";

/// The state that earlier rows have set for the following rows. Checkpoints store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableContext {
    table: Option<Arc<CsvTable>>,
    annotations: CsvAnnotations,
    /// The delimiter from a first row such as `sep=;`.
    separator: Option<u8>,
    #[serde(default)]
    order: RepeatedHourOrder,
    /// How many of the next rows may still be rows of units; zero after the first row of data.
    #[serde(default, skip_serializing_if = "is_zero")]
    unit_rows_left: u8,
    /// Whether times without a zone are refused. A load that has begun to read them as UTC
    /// continues so on any machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    needs_zone: bool,
}

impl TableContext {
    /// Whether version 0.1.11 or earlier has loaded rows of the table. Those versions recorded no
    /// assumptions, so further rows cannot be checked against them.
    pub(crate) fn has_unchecked_table(&self) -> bool {
        self.table.as_ref().is_some_and(|table| table.comma.is_some() && !table.is_checked)
    }
}

const fn is_zero(count: &u8) -> bool {
    *count == 0
}

/// Consecutive rows of one table within a chunk.
struct RowRun {
    range: Range<usize>,
    /// The line number of the first row.
    line: usize,
    table: Arc<CsvTable>,
}

/// The tables of one input.
#[derive(Clone, Debug, Default)]
pub(crate) struct CsvTables {
    settings: Arc<CsvSettings>,
    heading: TableContext,
    /// The number of rows before the first header, and the first of those rows.
    rows_before_header: usize,
    first: Option<String>,
    /// The first of those rows that begins with a date, until a warning has named it.
    dated_row_before_header: Option<String>,
    /// The warning about numbers that become text. An input gets only one.
    symbol_warning: Option<String>,
    /// The first row of units, until a note has named it.
    unit_row: Option<String>,
    /// Whether earlier chunks had rows of data.
    has_rows: bool,
}

impl CsvTables {
    pub(crate) fn new(settings: CsvSettings) -> Self {
        let needs_zone = settings.times.needs_zone();
        let heading = TableContext { needs_zone, ..TableContext::default() };
        Self { settings: Arc::new(settings), heading, ..Self::default() }
    }

    /// Sets the target database, whose existing fields keep their types.
    pub(crate) fn set_database(&mut self, database: Option<&Arc<Database>>) {
        Arc::make_mut(&mut self.settings).database = database.cloned();
    }

    /// Sets the lookup for the database's tags. A column with the name of such a tag is loaded as a
    /// tag.
    pub(crate) fn set_tags(&mut self, tags: TagLookup) {
        Arc::make_mut(&mut self.settings).tags = tags;
    }

    /// Sets the unit of numeric times.
    pub(crate) fn set_precision(&mut self, precision: Precision) {
        Arc::make_mut(&mut self.settings).precision = precision;
    }

    /// Records that the user has chosen the unit of numeric times, so that it is not checked.
    pub(crate) fn trust_precision(&mut self) {
        Arc::make_mut(&mut self.settings).is_precision_given = true;
    }

    /// The form of rows whose table is not known yet.
    pub(crate) fn form(&self) -> ChunkFormat {
        ChunkFormat::Rows(CsvRowFormat::new(Arc::default(), &self.settings))
    }

    pub(crate) fn resume(&mut self, heading: &TableContext) {
        self.heading = heading.clone();
        self.has_rows = heading.table.as_ref().is_some_and(|table| table.comma.is_some());
        if !heading.needs_zone {
            Arc::make_mut(&mut self.settings).times = self.settings.times.assuming_utc();
        }
    }

    /// The context for a checkpoint; none while no header or annotation has been read.
    pub(crate) fn checkpoint_context(&self) -> Option<&TableContext> {
        (self.heading != TableContext::default()).then_some(&self.heading)
    }

    /// At the end of the input: the error message if no header was found.
    pub(crate) fn missing(&self) -> Option<String> {
        let first = self.first.as_ref().filter(|_| self.heading.table.is_none())?;

        if first.contains('\0') {
            return Some(format!("no row is a header, and {ZERO_BYTES}"));
        }

        // pandas writes its index as a first column without a name.
        let is_separator = |byte: &u8| self.separators().contains(byte);
        if first.trim_start_matches("\"\"").as_bytes().first().is_some_and(is_separator) {
            return Some(format!(
                "no row is a header with a column for the time (the first row is {first:?}). If \
                 that is the first column, which has no name, add --time ''. Otherwise --time \
                 COLUMN names it"
            ));
        }

        Some(format!(
            "no row is a header with a column for the time (the first row is {first:?}). --time \
             COLUMN names that column, and --header time,NAME,... names the columns of a table \
             without a header"
        ))
    }

    /// Selects the data rows of a chunk. If anything is ambiguous, none of the chunk is loaded.
    pub(crate) fn select(&mut self, chunk: LineChunk) -> SelectedLines {
        let before = self.clone();
        let line = chunk.first_line;
        match self.divide(chunk) {
            Ok(mut chunks) => {
                if self.settings.repeated_hour() == Some(RepeatedHour::Order) {
                    for chunk in &mut chunks {
                        self.heading.order.follow(chunk);
                    }
                }
                let dated = self.dated_row_before_header.take_if(|_| self.heading.table.is_some());
                let note =
                    |row| format!("warning: {row:?} comes before the header, and is left out");
                let mut notes: Vec<String> = dated.into_iter().map(note).collect();
                if before.symbol_warning.is_none() {
                    notes.extend(self.symbol_warning.clone());
                }
                if let Some(row) = self.unit_row.take() {
                    notes.push(format!(
                        "rows of units under the header are skipped, such as {row:?}"
                    ));
                }
                self.has_rows |= chunks.iter().any(|chunk| {
                    matches!(&chunk.format, ChunkFormat::Rows(rows) if rows.table.comma.is_some())
                });
                SelectedLines { chunks, notes, stop: None }
            }
            Err(mut reason) => {
                *self = before;
                if self.has_rows {
                    reason = format!(
                        "{reason}. The rows before line {line} are loaded as they were read, and \
                         the others are not. A new load of the whole input replaces wrong values, \
                         but points with wrong times have to be deleted. If this load has a state \
                         file, the new one needs another"
                    );
                }
                SelectedLines {
                    stop: Some(LoadStop { before: Vec::new(), line, reason }),
                    ..SelectedLines::default()
                }
            }
        }
    }

    /// Splits a chunk into chunks of data rows, each of one table.
    fn divide(&mut self, mut chunk: LineChunk) -> Result<Vec<LineChunk>, String> {
        let is_past_units = self.heading.unit_rows_left == 0;
        let only = self
            .heading
            .table
            .clone()
            .filter(|table| is_past_units && has_only_data(&chunk.text, table));
        if let Some(table) = only {
            self.heading.table = Some(self.complete(table, &mut chunk)?);
            return Ok(vec![chunk]);
        }

        let mut chunks = Vec::new();
        // The previous table as its header declares it, and the same table with the types inferred
        // from its rows.
        let mut last: Option<(Arc<CsvTable>, Arc<CsvTable>)> = None;
        for RowRun { range, line, table } in self.row_runs(&chunk)? {
            let same = last.filter(|(declared, _)| Arc::ptr_eq(declared, &table));
            let known = same.map_or_else(|| Arc::clone(&table), |(_, known)| known);
            let mut slice = chunk.slice(range, line);
            last = Some((table, self.complete(known, &mut slice)?));
            chunks.push(slice);
        }

        // If the last table continues in the next chunk, it keeps its inferred types.
        if let Some((declared, known)) = last
            && self.heading.table.as_ref().is_some_and(|table| Arc::ptr_eq(table, &declared))
        {
            self.heading.table = Some(known);
        }
        Ok(chunks)
    }

    /// Finds the runs of data rows in a chunk, row by row.
    fn row_runs(&mut self, chunk: &LineChunk) -> Result<Vec<RowRun>, String> {
        let mut row_runs: Vec<RowRun> = Vec::new();
        for (range, line) in chunk.lines() {
            let row = String::from_utf8_lossy(chunk.text.get(range.clone()).unwrap_or_default());
            let row = row.trim_end_matches('\n');
            let is_data = self.is_data(row);
            if !is_data.map_err(|reason| format!("line {line}: {reason}"))? {
                continue;
            }
            let Some(table) = self.heading.table.clone() else { continue };
            if self.skips_units(&table, row, chunk.text.get(range.end..).unwrap_or_default()) {
                continue;
            }
            match row_runs.last_mut() {
                Some(last) if last.range.end == range.start && Arc::ptr_eq(&last.table, &table) => {
                    last.range.end = range.end;
                }
                _ => row_runs.push(RowRun { range, line, table }),
            }
        }
        Ok(row_runs)
    }

    /// Whether a row is skipped as a row of units. `later` is the text that follows it.
    fn skips_units(&mut self, table: &Arc<CsvTable>, row: &str, later: &[u8]) -> bool {
        if self.heading.unit_rows_left == 0 || table.is_blank(row) {
            return false;
        }
        let follows_units = self.heading.unit_rows_left < MAX_UNIT_ROWS;
        let rows = CsvRowFormat::new(Arc::clone(table), &self.settings);
        if !rows.is_unit_row(row, later, follows_units) {
            self.heading.unit_rows_left = 0;
            return false;
        }

        self.heading.unit_rows_left -= 1;
        self.unit_row.get_or_insert_with(|| row.chars().take(100).collect());
        true
    }

    /// Assigns a chunk to this table, and infers the table's unknown types from its rows.
    fn complete(
        &mut self,
        table: Arc<CsvTable>,
        chunk: &mut LineChunk,
    ) -> Result<Arc<CsvTable>, String> {
        let mut rows = CsvRowFormat::new(table, &self.settings);
        rows.is_first = !self.has_rows;
        chunk.format = ChunkFormat::Rows(rows.clone());
        if rows.is_first {
            check_losses(&rows, chunk)?;
        }

        if let Some(table) = complete(&rows, chunk, &mut self.symbol_warning)? {
            rows.table = Arc::new(table);
            chunk.format = ChunkFormat::Rows(rows.clone());
        }
        Ok(rows.table)
    }

    /// Whether a row is data. A header or an annotation is recorded instead.
    fn is_data(&mut self, row: &str) -> Result<bool, String> {
        if row.starts_with(REJECT_COMMENT_PREFIX) {
            return Ok(false);
        }
        if CsvAnnotations::is_annotation(row)? {
            if self.heading.table.take().is_some() {
                self.heading.annotations = CsvAnnotations::default();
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

    /// Returns the possible delimiters.
    fn separators(&self) -> Vec<u8> {
        let given = self.settings.separator.or(self.heading.separator);
        given.map_or_else(|| SEPARATORS.to_vec(), |separator| vec![separator])
    }

    /// Begins the table that `--header` describes, if `row` can be its first row. That row decides
    /// the delimiter.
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

    /// Reads a row as a header if it can be one, and otherwise skips it.
    fn read_header(&mut self, row: &str) -> Result<(), String> {
        if let Some(separator) = row.strip_prefix("sep=").and_then(|rest| rest.bytes().next()) {
            self.heading.separator = Some(separator);
            return Ok(());
        }

        // The delimiter that gives the widest header wins.
        let headers = self.separators().into_iter().filter_map(|separator| {
            let width = cells(row, separator)?.len();
            let annotations = &self.heading.annotations;
            let columns = columns(row, separator, annotations, &self.settings).transpose()?;
            (width > 1).then_some((width, separator, columns))
        });
        let Some((_, separator, columns)) = headers.max_by_key(|(width, ..)| *width) else {
            return self.skip_above_header(row);
        };
        let columns = columns?;
        self.heading.annotations = CsvAnnotations::default();
        self.heading.unit_rows_left = MAX_UNIT_ROWS;

        // If the columns are the same as before, their inferred types are kept.
        if !self.heading.table.as_ref().is_some_and(|table| table.has_same(separator, &columns)) {
            let table = CsvTable {
                separator,
                is_influxql: is_influxql(columns.iter().map(|column| column.name.as_str())),
                columns,
                comma: None,
                is_query_output: query_output::is_header(row),
                assumptions: Assumptions::default(),
                is_checked: false,
            };
            self.heading.table = Some(Arc::new(table));
        }
        Ok(())
    }

    /// Counts a row that is not a header, and fails if too many come before the first header.
    fn skip_above_header(&mut self, row: &str) -> Result<(), String> {
        if !row.trim().is_empty() {
            self.rows_before_header += 1;
            let beginning = || row.trim_end().chars().take(100).collect();
            self.first.get_or_insert_with(beginning);
            let cell = row.split_once(SEPARATORS.map(char::from)).map(|(cell, _)| cell);
            if cell.is_some_and(|cell| is_plain_date(cell.trim_matches('"'))) {
                self.dated_row_before_header.get_or_insert_with(beginning);
            }
        }
        match self.missing().filter(|_| self.rows_before_header > MAX_ABOVE_HEADER) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }
}

/// The indexes and names of the time columns.
fn times(table: &CsvTable) -> impl Iterator<Item = (usize, &str)> + Clone {
    let columns = table.columns.iter().enumerate();
    let times =
        columns.filter(|(_, column)| column.role == ColumnRole::Time && !column.name.is_empty());
    times.map(|(at, column)| (at, column.name.as_str()))
}

/// A fast check that no row can be an annotation or a header.
fn has_only_data(text: &[u8], table: &CsvTable) -> bool {
    !text.starts_with(b"#")
        && memmem::find(text, b"\n#").is_none()
        && times(table).all(|(_, name)| memmem::find(text, name.as_bytes()).is_none())
}

/// Whether a row has the names of the time columns in those columns. In InfluxDB's tables, a new
/// header may also move `_time` to another column.
fn repeats_header(row: &str, table: &CsvTable) -> bool {
    let mut times = times(table);
    if times.clone().next().is_none() || times.clone().any(|(_, name)| !row.contains(name)) {
        return false;
    }
    let cells = cells(row, table.separator).unwrap_or_default();
    let says = |at: usize, wanted: &str| {
        cells.get(at).is_some_and(|cell| HeaderCell::read(&cell.text).name == wanted)
    };
    times.all(|(at, time)| {
        says(at, time) || (time == "_time" && (0..cells.len()).any(|at| says(at, "_time")))
    })
}

#[cfg(test)]
mod tests;
