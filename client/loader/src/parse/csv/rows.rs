//! Turns rows of CSV into points.
//!
//! Invariants: a value has the type that the options or the header declare, otherwise the type of
//! its field in the database, otherwise the type that the first rows show. The type never depends
//! on the row alone, so a column causes no type conflicts. A row is rejected if one of its
//! values would end up in no point, unless the column is declared as ignored.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_protocol::{
    batch::Batch,
    line::{Options, Precision},
    point::{Point, PointBuilder, Value, key::unescape_tag},
    schema::FieldType,
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    assumptions::{Assumptions, TimeUnit, describe_unit, likely_unit},
    cells::cells,
    header::{ColumnRole, CsvColumn, describe},
    number::{
        DecimalMark, ParsedNumber, has_leading_zero, is_dashes, is_missing, is_too_long, number,
    },
    options::RepeatedHour,
    order::MAX_SERIES,
    query_output::unguard,
    replacing::{REPLACES_VALUES, TAGS_ADVICE},
    settings::{CsvSettings, declare, missing_option},
    stored::CellMeaning,
    time::{CsvTimeParser, TimeError},
    value::{by_format, type_of, value},
    zone::names_utc,
};
use crate::parse::{
    chunk::LineChunk,
    lines::{BadLine, ParseOutcome},
    precision::YEAR,
    scan::LineEndScanner,
};

/// The layout of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CsvTable {
    pub(super) separator: u8,
    pub(super) columns: Vec<CsvColumn>,
    /// Whether the decimal mark is a comma; none before the first row.
    pub(super) comma: Option<bool>,
    /// Whether the table has the header that `quorate query` writes.
    #[serde(default, rename = "is_own")]
    pub(super) is_query_output: bool,
    /// Whether the table has the header of a result of InfluxQL.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_influxql: bool,
    #[serde(default, skip_serializing_if = "Assumptions::is_empty")]
    pub(super) assumptions: Assumptions,
    /// Whether `assumptions` reflects the rows so far.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_checked: bool,
}

/// Describes how the rows of a chunk are parsed. The table has no columns until `CsvTables` has
/// seen the chunk.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CsvRowFormat {
    pub(super) table: Arc<CsvTable>,
    pub(super) settings: Arc<CsvSettings>,
    /// For `--repeated-hour order`: the times of the rows in that hour, by the numbers of their
    /// lines.
    pub(super) repeated_hour_times: Arc<BTreeMap<usize, i64>>,
    /// The lines of the rows that would replace values of an earlier row.
    pub(super) replacing_lines: Arc<BTreeSet<usize>>,
    /// Whether the load has no rows before the batch of this chunk, so that nothing is written yet.
    pub(super) is_first: bool,
}

/// The reason why a row is rejected, and the byte offset of the fault.
#[derive(Clone, Debug)]
pub(super) struct CsvRowError {
    pub(super) at: usize,
    pub(super) reason: String,
}

/// The content of one column in one row. An empty cell is replaced by the column's default.
#[derive(Clone, Copy)]
pub(super) struct ColumnEntry<'r> {
    pub(super) column: &'r CsvColumn,
    pub(super) text: &'r str,
    /// Whether a query's result marks the cell as text, even if it is empty or looks like a number.
    pub(super) is_text: bool,
    at: usize,
}

/// Collects the irregularities of a chunk that cause a warning but reject no row.
#[derive(Default)]
struct RowWarnings {
    /// Whether a row has no value in any field.
    has_empty_row: bool,
    /// The first column of text in which dashes were taken for a missing value.
    dashed_column: Option<String>,
    /// The columns that have had only placeholders which no option names.
    valueless_columns: BTreeSet<String>,
    /// Whether a query result seems to have been escaped for a spreadsheet, although
    /// `--spreadsheet` was not given.
    has_spreadsheet_escapes: bool,
    /// A column that `--measurement` replaces, although it may hold values.
    replaced_column: Option<String>,
}

impl RowWarnings {
    fn notes(self) -> impl Iterator<Item = String> {
        let empty =
            self.has_empty_row.then(|| "rows without a value in any field are skipped".to_owned());
        let dashed = self.dashed_column.map(|name| {
            format!(
                "cells of only dashes in column {name:?} count as missing; {} stores them as text",
                declare(&name, "string")
            )
        });
        let valueless = self.valueless_columns.first().map(|first| {
            let names: Vec<_> =
                self.valueless_columns.iter().map(|name| format!("{name:?}")).collect();
            format!(
                "these columns have had only placeholders such as NA or --, which count as \
                 missing: {}; an option such as {} stores them as text",
                names.join(", "),
                declare(first, "string")
            )
        });
        let guarded = self.has_spreadsheet_escapes.then(|| {
            "warning: some text has an apostrophe before =, +, - or @, which is stored with it; \
             CSV from the web page or for a spreadsheet needs --spreadsheet"
                .to_owned()
        });
        let replaced = self.replaced_column.map(|name| {
            format!(
                "--measurement replaces column {name:?}; if that column has values, {} stores them",
                declare(&name, "field")
            )
        });
        empty.into_iter().chain(dashed).chain(valueless).chain(guarded).chain(replaced)
    }
}

impl CsvTable {
    /// Whether a header describes the same table, apart from inferred types.
    pub(super) fn has_same(&self, separator: u8, columns: &[CsvColumn]) -> bool {
        let declared = |column: &CsvColumn| CsvColumn { guess: None, ..column.clone() };
        self.separator == separator
            && self.columns.iter().map(declared).eq(columns.iter().map(declared))
    }

    /// Whether all cells of a row are empty.
    pub(super) fn is_blank(&self, row: &str) -> bool {
        let separator = char::from(self.separator);
        row.chars().all(|c| c == separator || c == '"' || c.is_whitespace())
    }
}

impl CsvRowFormat {
    pub(super) fn new(table: Arc<CsvTable>, settings: &Arc<CsvSettings>) -> Self {
        Self {
            table,
            settings: Arc::clone(settings),
            repeated_hour_times: Arc::default(),
            replacing_lines: Arc::default(),
            is_first: false,
        }
    }

    /// A scanner that finds the same row ends as the scanner that cut the input.
    pub(crate) fn scan(&self) -> LineEndScanner {
        LineEndScanner::rows(self.settings.separator)
    }

    pub(crate) fn has_table_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.table, &other.table)
    }

    /// The header for the rejects file.
    pub(crate) fn header(&self) -> String {
        describe(&self.table.columns, self.table.separator)
    }

    /// Whether the table is the result of a query, which has neither stray quotes nor placeholders.
    fn is_result(&self) -> bool {
        let is_of_flux =
            |column: &CsvColumn| column.role == ColumnRole::Name || column.name == "_measurement";
        self.table.is_query_output
            || self.table.is_influxql
            || self.is_from_influx_shell()
            || self.table.columns.iter().any(is_of_flux)
    }

    /// Adds the points of a chunk to a batch.
    pub(crate) fn read(
        &self,
        chunk: &LineChunk,
        batch: &mut Batch,
        options: Options,
        found: &mut ParseOutcome,
    ) {
        let mut warnings = RowWarnings::default();
        for (range, line) in chunk.lines() {
            let range = chunk.without_newline(range);
            let row = match std::str::from_utf8(chunk.text.get(range.clone()).unwrap_or_default()) {
                Ok(row) => row,
                Err(error) => {
                    found.errors.push(chunk.not_utf8(range, line, error.valid_up_to()));
                    continue;
                }
            };

            match self.point(row, line, options.precision, &mut warnings) {
                Ok(None) => {}
                Ok(Some(point)) => {
                    batch.push(&point);
                    found.points += 1;
                }
                Err(CsvRowError { at, reason }) => {
                    found.errors.push(BadLine { line, column: at + 1, range, reason });
                }
            }
        }

        found.notes.extend(warnings.notes());
    }

    /// Fails if a later line of a row looks like a row itself. Two stray quotes cause that, and the
    /// result is valid CSV.
    pub(super) fn check_quotes(&self, row: &str) -> Result<(), CsvRowError> {
        let Some((_, later)) = row.split_once('\n') else { return Ok(()) };
        let is_row = |line: &str| {
            let width = line.split(char::from(self.table.separator)).count();
            width == self.table.columns.len() && self.check_time(&line.replace('"', "")).is_ok()
        };
        if self.settings.allows_multiline() || self.is_result() || !later.split('\n').any(is_row) {
            return Ok(());
        }

        let reason = "a quote makes one cell of several lines that look like rows; if they are \
                      rows, remove the quote, and otherwise --multiline accepts the cell";
        Err(CsvRowError { at: row.find('"').unwrap_or(0), reason: reason.to_owned() })
    }

    /// Fails if a column without a name has a value, and nothing says that it is to be ignored.
    pub(super) fn check_unnamed(&self, entries: &[ColumnEntry<'_>]) -> Result<(), CsvRowError> {
        let has_lost_value = |ColumnEntry { column, text, .. }: &ColumnEntry<'_>| {
            column.role == ColumnRole::Ignored
                && column.is_undeclared
                && !is_missing(text)
                && !self.settings.is_placeholder(text, self.table.comma)
        };
        let Some((position, entry)) = (1..).zip(entries).find(|(_, entry)| has_lost_value(entry))
        else {
            return Ok(());
        };

        let reason = format!(
            "column {position} has the value {:?}, but no name; give it a name in the header, or \
             {} leaves it out",
            entry.text,
            declare("", "ignore")
        );
        Err(CsvRowError { at: entry.at, reason })
    }

    /// Whether a row of a query result keeps an apostrophe that `--spreadsheet` would remove.
    fn has_guards(&self, entries: &[ColumnEntry<'_>]) -> bool {
        let is_kept = |text: &str| unguard(text).len() < self.settings.unguarded(text).len();
        self.table.is_influxql
            && entries.iter().any(|entry| is_kept(entry.text) || is_kept(&entry.column.name))
    }

    /// The point of a row; none if it has no value or is rejected.
    pub(super) fn point_of(&self, row: &str, line: usize, unit: Precision) -> Option<Point> {
        self.point(row, line, unit, &mut RowWarnings::default()).ok()?
    }

    /// The point of a row; none if it has no value.
    fn point(
        &self,
        row: &str,
        line: usize,
        unit: Precision,
        warnings: &mut RowWarnings,
    ) -> Result<Option<Point>, CsvRowError> {
        if self.table.is_blank(row) {
            return Ok(None);
        }

        if self.replacing_lines.contains(&line) {
            return Err(CsvRowError { at: 0, reason: format!("{REPLACES_VALUES}; {TAGS_ADVICE}") });
        }
        self.check_quotes(row)?;

        self.with_entries(row, |entries| {
            // A fault in the time comes first, because no option for a cell would save such a row.
            let time = self.time(entries, line, unit);
            let first_fault = |error| time.clone().err().unwrap_or(error);
            self.check_unnamed(entries).map_err(first_fault)?;

            let measurement = self.measurement(entries)?;
            let mut builder = Point::builder(measurement);
            let mut fields = 0;
            warnings.has_spreadsheet_escapes |= self.has_guards(entries);

            for entry in entries {
                // Only the arms for fields give a name and types. All other roles continue the
                // loop.
                let (name, declared, known) = match entry.column.role {
                    _ if entry.text.is_empty() && !entry.is_text => continue,
                    ColumnRole::Field(None) => match self.stored(measurement, entries, entry) {
                        CellMeaning::Field(kind) => (entry.column.name.as_str(), None, Some(kind)),
                        CellMeaning::New => (entry.column.name.as_str(), None, None),
                        CellMeaning::Tag(key) if !entry.text.is_empty() => {
                            builder = builder.tag(key, entry.text);
                            continue;
                        }
                        CellMeaning::Tag(_) | CellMeaning::RepeatedTag => continue,
                    },
                    ColumnRole::Field(declared) => (entry.column.name.as_str(), declared, None),
                    ColumnRole::Value(declared) => {
                        let name = named(entries, ColumnRole::Name, "field")?;
                        (name, declared, self.settings.type_of_field(measurement, name))
                    }
                    ColumnRole::Measurement
                        if entry.text != measurement
                            && self.settings.lacks_measurement(entry.text) =>
                    {
                        warnings.replaced_column.get_or_insert_with(|| entry.column.name.clone());
                        continue;
                    }
                    ColumnRole::Tag => {
                        builder = builder.tag(&entry.column.name, entry.text);
                        continue;
                    }
                    ColumnRole::Tags => {
                        builder = with_tags(builder, entry)?;
                        continue;
                    }
                    ColumnRole::Ignored
                    | ColumnRole::Time
                    | ColumnRole::Measurement
                    | ColumnRole::Name => continue,
                };

                match self.value(entry, declared, declared.or(known)).map_err(first_fault)? {
                    None if declared.or(known).or(entry.column.guess).is_none()
                        && matches!(entry.column.role, ColumnRole::Field(_))
                        && !warnings.valueless_columns.contains(name)
                        && !self.settings.is_placeholder(entry.text, self.table.comma) =>
                    {
                        warnings.valueless_columns.insert(name.to_owned());
                    }
                    None => {}
                    Some(Value::String(_))
                        if is_dashes(entry.text)
                            && entry.column.is_undeclared
                            && !self.is_result() =>
                    {
                        warnings.dashed_column.get_or_insert_with(|| name.to_owned());
                    }
                    Some(value) => {
                        builder = builder.field(name, value);
                        fields += 1;
                    }
                }
            }

            if fields == 0 {
                warnings.has_empty_row = true;
                return Ok(None);
            }
            builder
                .at(time?)
                .map(Some)
                .map_err(|error| CsvRowError { at: 0, reason: error.to_string() })
        })
    }

    pub(super) fn measurement<'r>(
        &'r self,
        entries: &[ColumnEntry<'r>],
    ) -> Result<&'r str, CsvRowError> {
        match self.settings.measurement() {
            Some(name) => Ok(name),
            None => named(entries, ColumnRole::Measurement, "measurement"),
        }
    }

    /// Reads a value. `declared` is the type from the options or the header; `known` falls back to
    /// the database's type.
    fn value(
        &self,
        entry: &ColumnEntry<'_>,
        declared: Option<FieldType>,
        known: Option<FieldType>,
    ) -> Result<Option<Value>, CsvRowError> {
        let ColumnEntry { column, text, .. } = *entry;
        if !entry.is_text && self.settings.is_placeholder(text, self.table.comma) {
            return Ok(None);
        }

        let marks = self.settings.decimal_mark(self.table.comma);
        let infer = || if entry.is_text { FieldType::String } else { type_of(text, marks) };
        let kind = known.or(column.guess).unwrap_or_else(infer);
        let read = match column.format.as_str() {
            "" => value(text, kind, marks),
            format => value(&by_format(text, kind, format), kind, DecimalMark::default()),
        };

        // A float is refused if it would drop digits or leading zeros, unless the user has asked
        // for a float. For leading zeros, a float field in the database suffices.
        let loses_digits = |value| {
            (declared.is_none() && is_too_long(text, value, marks))
                || (known.is_none() && has_leading_zero(text))
        };
        let name = &column.name;
        let reason = match read {
            Ok(Some(Value::Float(value))) if loses_digits(value) => format!(
                "would lose digits as a float; {} accepts that, and in a new field {} keeps them",
                declare(name, "float"),
                declare(name, "string")
            ),
            Ok(value) => return Ok(value),
            Err(reason) => reason + &type_advice(entry, marks),
        };
        Err(CsvRowError { at: entry.at, reason: format!("{text:?} in column {name:?} {reason}") })
    }

    /// Whether the time of a row can be read, apart from its unit and a missing zone.
    pub(super) fn check_time(&self, row: &str) -> Result<(), CsvRowError> {
        self.check_time_with(&self.settings.times.assuming_utc(), row)
    }

    /// Whether `parser` can read the time of a row, apart from its unit.
    pub(super) fn check_time_with(
        &self,
        parser: &CsvTimeParser,
        row: &str,
    ) -> Result<(), CsvRowError> {
        self.with_entries(row, |entries| {
            instants(entries, parser, Precision::Nanoseconds).map(drop)
        })
    }

    /// The fault that [`Self::check_time`] finds in the time of a row, without its general advice.
    pub(super) fn time_fault(&self, row: &str) -> Option<String> {
        let parser = self.settings.times.assuming_utc();
        let fault = self.with_entries(row, |entries| {
            Ok(read_time(entries, &parser, Precision::Nanoseconds).err())
        });
        Some(fault.ok()??.reason)
    }

    /// Whether the time of a valid row names no zone.
    pub(super) fn lacks_zone(&self, row: &str) -> bool {
        self.check_time_with(&self.settings.times.needing_zone(), row).is_err()
    }

    /// A hash of the cells that identify a row's series, and the two instants that its time may
    /// mean.
    pub(super) fn series_and_time(&self, row: &str) -> Option<(u64, [i64; 2])> {
        let read = self.with_entries(row, |entries| {
            let measurement = self.measurement(entries).unwrap_or_default();
            let key = entries.iter().filter(|entry| match entry.column.role {
                ColumnRole::Field(None) => {
                    matches!(self.stored(measurement, entries, entry), CellMeaning::Tag(_))
                }
                role => matches!(
                    role,
                    ColumnRole::Measurement | ColumnRole::Tag | ColumnRole::Tags | ColumnRole::Name
                ),
            });
            let hash = key.fold(0, |hash, entry| xxh3_64_with_seed(entry.text.as_bytes(), hash));
            Ok((hash, instants(entries, &self.settings.times, self.settings.precision)?))
        });
        read.ok()
    }

    /// Splits a row into one entry for each column, and passes the entries to `read`.
    pub(super) fn with_entries<T>(
        &self,
        row: &str,
        read: impl FnOnce(&[ColumnEntry<'_>]) -> Result<T, CsvRowError>,
    ) -> Result<T, CsvRowError> {
        let CsvTable { separator, columns, is_query_output, is_influxql, .. } = &*self.table;
        let unclosed = || {
            let reason = "a quote is never closed, or text follows the closing quote; a quote \
                          within a quoted cell is written twice";
            CsvRowError { at: 0, reason: reason.to_owned() }
        };
        let cells = cells(row, *separator).ok_or_else(unclosed)?;

        if let Some(more) = cells.iter().skip(columns.len()).find(|cell| !cell.text.is_empty()) {
            let reason = format!(
                "{} cells, but the table has {} columns; a cell with a {:?} in it needs double quotes",
                cells.len(),
                columns.len(),
                char::from(*separator)
            );
            return Err(CsvRowError { at: more.at, reason });
        }

        // Spreadsheets leave out empty cells at the end.
        let entries = columns.iter().enumerate().map(|(at, column)| {
            let is_quoted = cells.get(at).is_some_and(|cell| cell.is_quoted);
            let cell = cells.get(at).filter(|cell| !cell.text.is_empty());
            let text = cell.map_or(&*column.default, |cell| self.settings.unguarded(&cell.text));

            // A query writes dashes only as text, but people who edit its result type a single one.
            let is_stored_dashes = (*is_query_output || *is_influxql)
                && is_dashes(text)
                && cell.is_some_and(|cell| cell.text != "-");
            let is_text = matches!(column.role, ColumnRole::Field(_))
                && ((*is_query_output && is_quoted) || is_stored_dashes);
            ColumnEntry { column, text, is_text, at: cell.map_or(row.len(), |cell| cell.at) }
        });
        read(&entries.collect::<Vec<_>>())
    }

    /// Returns the time of a row. `--repeated-hour` decides if it may mean two instants.
    fn time(
        &self,
        entries: &[ColumnEntry<'_>],
        line: usize,
        unit: Precision,
    ) -> Result<i64, CsvRowError> {
        let [first, second] = instants(entries, &self.settings.times, unit)?;
        let time_entry = || entries.iter().find(|entry| entry.column.role == ColumnRole::Time);
        if self.table.assumptions.unit == TimeUnit::Recent
            && first < YEAR
            && let Some(entry) = time_entry()
            && let Some(likely) = likely_unit(entry.text)
        {
            return Err(CsvRowError {
                at: entry.at,
                reason: describe_unit(entry.text, likely, true),
            });
        }

        let advice = match (self.settings.repeated_hour(), &*self.repeated_hour_times) {
            _ if first == second => return Ok(first),
            (Some(RepeatedHour::First), _) => return Ok(first),
            (Some(RepeatedHour::Second), _) => return Ok(second),
            (Some(RepeatedHour::Order), chosen) => match chosen.get(&line) {
                Some(time) => return Ok(*time),
                None => format!(
                    "the rows of its series are not in the order of time, or there are more than \
                     {MAX_SERIES} series; --tags names the columns that tell series apart"
                ),
            },
            (None, _) => "--repeated-hour order tells the two apart by the order of the rows; if \
                          the input has only one of the two passes, give first or second instead"
                .to_owned(),
        };
        Err(CsvRowError {
            at: time_entry().map_or(0, |entry| entry.at),
            reason: format!(
                "this local time occurred twice that day, because of a clock change; {advice}"
            ),
        })
    }
}

/// The earlier and the later instant that a row's time may mean.
fn instants(
    entries: &[ColumnEntry<'_>],
    parser: &CsvTimeParser,
    unit: Precision,
) -> Result<[i64; 2], CsvRowError> {
    read_time(entries, parser, unit).map_err(|error| {
        let time_entry = entries.iter().find(|entry| entry.column.role == ColumnRole::Time);
        CsvRowError { at: time_entry.map_or(0, |entry| entry.at), reason: error.to_string() }
    })
}

/// Like [`instants`], with the parser's own error.
fn read_time(
    entries: &[ColumnEntry<'_>],
    parser: &CsvTimeParser,
    unit: Precision,
) -> Result<[i64; 2], TimeError> {
    let all = entries.iter().filter(|entry| entry.column.role == ColumnRole::Time);
    let mut time_cells: Vec<&ColumnEntry<'_>> =
        all.filter(|entry| !entry.text.is_empty()).collect();
    if time_cells.is_empty() {
        return Err("the row has no time".to_owned().into());
    }

    let is_utc = parser.needs_zone() && time_cells.iter().any(|cell| names_utc(&cell.column.name));
    let in_utc = is_utc.then(|| parser.assuming_utc());
    let parser = in_utc.as_ref().unwrap_or(parser);
    let read = |time_cells: &[&ColumnEntry<'_>]| {
        let layout = join_time_columns(time_cells, |entry| &entry.column.format);
        parser.read(&join_time_columns(time_cells, |entry| entry.text), layout.trim(), unit)
    };
    // The clock time may come before the date in the row, and a pattern may expect either
    // order.
    let is_clock = |entry: &ColumnEntry<'_>| entry.text.bytes().take(3).any(|byte| byte == b':');
    let has_format = parser.has_format();
    time_cells.sort_by_key(|entry| (!has_format && is_clock(entry), entry.column.part));
    read(&time_cells).or_else(|error| {
        time_cells.sort_by_key(|entry| is_clock(entry));
        read(&time_cells).map_err(|_| error)
    })
}

/// The options for a cell that does not fit the type of its column, in words that follow the
/// reason.
fn type_advice(entry: &ColumnEntry<'_>, marks: DecimalMark) -> String {
    let ColumnEntry { column, text, .. } = *entry;
    let is_wide = matches!(column.role, ColumnRole::Field(_));
    let retype =
        |kind| is_wide.then(|| format!("in a new field {} stores it", declare(&column.name, kind)));

    let remedies = match number(text, marks) {
        ParsedNumber::Ambiguous | ParsedNumber::Missing => [None, None],
        ParsedNumber::Is(_) if column.guess != Some(FieldType::Boolean) => [None, retype("float")],
        ParsedNumber::Is(_) | ParsedNumber::Not => {
            let omit = missing_option(text).map(|option| format!("{option} leaves the cell out"));
            [omit, retype("string")]
        }
    };
    remedies.into_iter().flatten().map(|remedy| format!("; {remedy}")).collect()
}

/// Joins one text from each time column, with spaces between them.
fn join_time_columns<'r>(
    time_cells: &[&ColumnEntry<'r>],
    text: impl Fn(&ColumnEntry<'r>) -> &'r str,
) -> Cow<'r, str> {
    match time_cells {
        [only] => text(only).into(),
        _ => time_cells.iter().map(|entry| text(entry)).collect::<Vec<_>>().join(" ").into(),
    }
}

/// The text of the first non-empty column with this role.
fn named<'r>(
    entries: &[ColumnEntry<'r>],
    role: ColumnRole,
    what: &str,
) -> Result<&'r str, CsvRowError> {
    let entry = entries.iter().find(|entry| entry.column.role == role && !entry.text.is_empty());
    entry
        .map(|entry| entry.text)
        .ok_or_else(|| CsvRowError { at: 0, reason: format!("the row names no {what}") })
}

/// Adds the tags of a cell that is written like a series key. InfluxDB writes absent tags with an
/// empty value.
fn with_tags(
    mut builder: PointBuilder,
    entry: &ColumnEntry<'_>,
) -> Result<PointBuilder, CsvRowError> {
    for pair in tag_pairs(entry.text) {
        let (key, value) = split_unescaped(pair, '=').ok_or_else(|| {
            let name = &entry.column.name;
            let reason = format!(
                "{pair:?} in column {name:?} is not KEY=VALUE; {} takes the column as text",
                declare(name, "string")
            );
            CsvRowError { at: entry.at, reason }
        })?;
        if !value.is_empty() {
            builder = builder.tag(unescape_tag(key.as_bytes()), unescape_tag(value.as_bytes()));
        }
    }
    Ok(builder)
}

/// Splits a cell that is written like a series key into its tags.
pub(super) fn tag_pairs(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (pair, behind) = split_unescaped(rest, ',').unwrap_or((rest, ""));
        rest = behind;
        Some(pair).filter(|pair| !pair.is_empty())
    })
}

/// Splits at the first `mark` that is neither the first character nor escaped by a backslash.
pub(super) fn split_unescaped(text: &str, mark: char) -> Option<(&str, &str)> {
    let mut marks = text.match_indices(mark).map(|(at, _)| (&text[..at], &text[at + 1..]));
    marks.find(|(before, _)| !before.is_empty() && !before.ends_with('\\'))
}
