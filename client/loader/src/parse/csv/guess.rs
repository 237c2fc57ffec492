//! Infers column types and the decimal mark from the first rows of a table, unless they are
//! declared.
//!
//! Invariant: numbers are floats, because a column of whole numbers may have decimals later. If the
//! first rows are ambiguous, nothing is guessed: the load ends before them and names the option
//! that decides it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{line::Precision, schema::FieldType, shell};

use super::{
    cells::cells,
    header::{ColumnRole, CsvColumn, TIME_COLUMN_NAMES},
    number::{
        DecimalMark, ParsedNumber, has_leading_zero, is_decorated, is_too_long, number, shows_comma,
    },
    rows::{ColumnEntry, CsvRowError, CsvRowFormat, CsvTable},
    settings::{CsvSettings, declare},
    stored::CellMeaning,
    time::is_plain_date,
    value::{ambiguity, is_boolean},
};
use crate::parse::{chunk::LineChunk, precision::YEAR};

/// The first cells of each kind in a column, with their lines.
#[derive(Debug, Default)]
struct ColumnSamples {
    number: Option<(String, usize)>,
    boolean: Option<(String, usize)>,
    text: Option<(String, usize)>,
    /// A cell that can be read as two different numbers.
    ambiguous: Option<(String, usize)>,
    /// A cell with digits that a float would lose.
    too_long_for_float: Option<(String, usize)>,
    /// The first number that counts as text because of a symbol such as `$`. The next two fields
    /// count such cells, and the cells with other text.
    number_with_symbol: Option<String>,
    decorated_cells: usize,
    word_cells: usize,
    /// Whether some number is not a valid signed integer, and whether some number is not a valid
    /// unsigned integer.
    not_integer: bool,
    not_unsigned: bool,
    /// The type that the field has in the database, for the measurement of some row.
    stored_type: Option<FieldType>,
}

/// Returns the table with the types and the decimal mark that the rows of `chunk` show, or `None`
/// if there is nothing to infer.
///
/// If `warning` is empty, it is set to a warning about any columns of numbers that become strings.
pub(super) fn complete(
    rows: &CsvRowFormat,
    chunk: &LineChunk,
    warning: &mut Option<String>,
) -> Result<Option<CsvTable>, String> {
    let CsvRowFormat { table, settings, .. } = rows;

    // The positions of the columns whose type is still unknown.
    let open: Vec<usize> = table
        .columns
        .iter()
        .enumerate()
        .filter(|(_, column)| needs_type(column, settings))
        .map(|(at, _)| at)
        .collect();
    if open.is_empty() && table.comma.is_some() {
        return Ok(None);
    }

    let is_row = |row: &str| {
        !table.is_blank(row) && (!row.contains('"') || cells(row, table.separator).is_some())
    };
    let all: Vec<(&str, usize)> = chunk.rows().filter(|(row, _)| is_row(row)).collect();
    if all.is_empty() {
        return Ok(None);
    }

    let mut table = CsvTable::clone(table);
    if table.comma.is_none() {
        check_numeric_times(rows, &all)?;
        check_times(rows, &all)?;
        table.comma = Some(settings.comma.unwrap_or_else(|| has_comma(&table, &all)));
        if table.separator == b';' && table.comma == Some(false) && settings.comma.is_none() {
            check_thousands_points(&table, &all)?;
        }
    }

    let mut seen: Vec<ColumnSamples> = open.iter().map(|_| ColumnSamples::default()).collect();
    let marks = settings.decimal_mark(table.comma);
    for (row, line) in all {
        // A row that cannot be split into cells is skipped here, and rejected later.
        let _ = rows.with_entries(row, |entries| {
            let measurement = rows.measurement(entries).unwrap_or_default();
            for (entry, seen) in open.iter().filter_map(|at| entries.get(*at)).zip(&mut seen) {
                match rows.stored(measurement, entries, entry) {
                    CellMeaning::Field(kind) => seen.stored_type = Some(kind),
                    CellMeaning::New => seen.record_cell(entry, line, marks),
                    CellMeaning::Tag(_) | CellMeaning::RepeatedTag => {}
                }
            }
            Ok(())
        });
    }

    let mut decorated = Vec::new();
    for (at, seen) in open.into_iter().zip(seen) {
        if let Some(column) = table.columns.get_mut(at) {
            column.guess =
                seen.kind(&column.name, marks, table.is_query_output)?.or(seen.stored_type);
            if let Some(example) =
                seen.number_with_symbol.filter(|_| seen.decorated_cells >= seen.word_cells)
            {
                decorated.push((column.name.clone(), example));
            }
        }
    }

    if warning.is_none() && !table.is_query_output {
        *warning = describe_decorated(&decorated);
    }
    Ok(Some(table))
}

/// Builds the warning about columns of numbers that become strings. `columns` has the name and an
/// example of each.
fn describe_decorated(columns: &[(String, String)]) -> Option<String> {
    let ((name, example), others) = columns.split_first()?;
    let others: Vec<String> = others.iter().map(|(name, _)| format!("{name:?}")).collect();
    let also = if others.is_empty() {
        String::new()
    } else {
        format!(" (likewise {})", others.join(", "))
    };
    Some(format!(
        "warning: column {name:?} has numbers such as {example:?}, and is stored as text{also}. \
         To compute with them, write them as plain numbers such as -87.5 (in Grafana, turn off \
         \"Formatted data\" before the download), or confirm text with {}",
        declare(name, "string")
    ))
}

/// Whether the type of a field column is still unknown.
fn needs_type(column: &CsvColumn, settings: &CsvSettings) -> bool {
    let known = || {
        settings.measurement().and_then(|name| settings.type_of_field(name, &column.name)).is_some()
    };
    column.role == ColumnRole::Field(None) && column.guess.is_none() && !known()
}

/// Fails if no row has a readable time, so that the rows are not rejected one by one.
fn check_times(rows: &CsvRowFormat, all: &[(&str, usize)]) -> Result<(), String> {
    let mut first = None;
    for (row, line) in all {
        match rows.check_time(row) {
            Ok(()) => return Ok(()),
            Err(CsvRowError { reason, .. }) => {
                first = first.or(Some(format!("line {line}: {reason}")))
            }
        }
    }
    let times: Vec<&CsvColumn> =
        rows.table.columns.iter().filter(|c| c.role == ColumnRole::Time).collect();
    let hint = match times[..] {
        [a, b] if rows.settings.times().is_empty() => {
            Some(format!("; it joins {:?} and {:?}, and --time takes one of them", a.name, b.name))
        }
        _ => other_time_column(rows, all)
            .map(|name| format!("; or {} takes that column", shell::option("--time", name))),
    };
    first.map_or(Ok(()), |message| Err(message + &hint.unwrap_or_default()))
}

/// Refuses a time column whose numbers would all lie in 1970, if the table shows that they mean
/// something else. Without such evidence, the load only warns at its end.
fn check_numeric_times(rows: &CsvRowFormat, all: &[(&str, usize)]) -> Result<(), String> {
    let CsvRowFormat { table, settings, .. } = rows;
    let mut times = table.columns.iter().enumerate().filter(|(_, c)| c.role == ColumnRole::Time);
    let Some((at, column)) = times.next() else { return Ok(()) };
    let has_several_time_columns = times.next().is_some();
    if has_several_time_columns
        || table.is_query_output
        || table.is_influxql
        || settings.times.has_format()
        || !column.format.is_empty()
    {
        return Ok(());
    }

    let read =
        |row: &str| cells(row, table.separator)?.get(at)?.text.replace(',', ".").parse().ok();
    let numbers: Vec<f64> = all.iter().filter_map(|(row, _)| read(row)).collect();
    let are = |from: f64, to: f64| numbers.iter().all(|number| (from..to).contains(number));
    let year = (YEAR / settings.precision.nanoseconds()) as f64;
    let Some(first) = numbers.first().filter(|_| are(-year, year)) else { return Ok(()) };

    let advice = match other_time_column(rows, all) {
        Some(name) => format!("{} takes the time from that column", shell::option("--time", name)),
        None if settings.precision != Precision::Nanoseconds => return Ok(()),
        // These ranges are years, months written as YYYYMM, and a spreadsheet's days.
        None if are(1678.0, 2262.0) => "--time-format '%Y' reads years".to_owned(),
        None if are(190_001.0, 210_013.0) => "--time-format '%Y%m' reads months".to_owned(),
        None if are(20_000.0, 80_000.0) => {
            "--time-format spreadsheet reads days as spreadsheets count them".to_owned()
        }
        None if numbers.iter().all(|number| number.fract() == 0.0) => return Ok(()),
        None => "nanoseconds have no decimals".to_owned(),
    };

    Err(format!(
        "column {:?} has numbers such as {first}, which would be times in 1970; {advice}, and \
         --time-format s, ms, us or ns gives the unit of a count since 1970",
        column.name
    ))
}

/// Another column whose name or first cell suggests a time; none if `--time` has chosen the column.
fn other_time_column<'r>(rows: &'r CsvRowFormat, all: &[(&str, usize)]) -> Option<&'r str> {
    let (row, _) = all.first().filter(|_| rows.settings.times().is_empty())?;
    let cells = cells(row, rows.table.separator)?;
    let mut others = rows.table.columns.iter().zip(&cells);
    let other_time_column = others.find(|(column, cell)| {
        let is_usual = TIME_COLUMN_NAMES.iter().any(|name| column.name.eq_ignore_ascii_case(name));
        column.role == ColumnRole::Field(None) && (is_usual || is_plain_date(&cell.text))
    });
    other_time_column.map(|(column, _)| column.name.as_str())
}

/// Whether a column may contain numbers whose format no annotation gives.
fn is_number(column: &CsvColumn) -> bool {
    match column.role {
        ColumnRole::Field(kind) | ColumnRole::Value(kind) => {
            kind != Some(FieldType::String) && column.format.is_empty()
        }
        _ => false,
    }
}

/// Refuses a column with both `1.250` and `980` in a table with semicolons, unless another number
/// shows a decimal point. Spreadsheets use semicolons in the locales where a point separates
/// thousands.
fn check_thousands_points(table: &CsvTable, all: &[(&str, usize)]) -> Result<(), String> {
    // `grouped` has the columns with a number such as `1.250`, and `small` those with a short
    // number without a point.
    let mut grouped = BTreeMap::new();
    let mut small = BTreeSet::new();
    let reads = |text, comma| {
        matches!(number(text, DecimalMark { comma, is_given: true }), ParsedNumber::Is(_))
    };
    let rows: Vec<_> = all.iter().filter_map(|(row, _)| cells(row, table.separator)).collect();
    for (column, cell) in rows.iter().flat_map(|cells| table.columns.iter().zip(cells)) {
        match &*cell.text {
            text if !is_number(column) || !reads(text, false) => {}
            text if !text.contains('.') => {
                if text.len() <= 3 {
                    small.insert(&column.name);
                }
            }
            text if reads(text, true) => {
                grouped.entry(&column.name).or_insert(text);
            }
            _ => return Ok(()),
        }
    }
    match grouped.iter().find(|(name, _)| small.contains(*name)) {
        Some((name, text)) => Err(format!(
            "column {name:?} has {text:?}, which {}",
            ambiguity(DecimalMark::default())
        )),
        None => Ok(()),
    }
}

/// Whether a cell shows that the decimal mark is a comma. That is never inferred if commas also
/// separate the cells, because such tables are too rare.
fn has_comma(table: &CsvTable, all: &[(&str, usize)]) -> bool {
    table.separator != b','
        && all.iter().any(|(row, _)| {
            let cells = cells(row, table.separator).unwrap_or_default();
            let mut numbers =
                table.columns.iter().zip(&cells).filter(|(column, _)| is_number(column));
            numbers.any(|(_, cell)| shows_comma(&cell.text))
        })
}

impl ColumnSamples {
    /// Classifies one cell, and keeps it if it is the first of its kind.
    fn record_cell(&mut self, entry: &ColumnEntry<'_>, line: usize, marks: DecimalMark) {
        let text = entry.text;
        // Digits with spaces may be a telephone number, so they count as text unless they have a
        // decimal mark or `--decimal` was given.
        let is_spaced = || text.contains(' ') && !text.contains(marks.chars().0) && !marks.is_given;
        let number = if entry.is_text { ParsedNumber::Not } else { number(text, marks) };

        if let ParsedNumber::Is(_) = number {
            self.not_integer |= has_leading_zero(text) || text.parse::<i64>().is_err();
            self.not_unsigned |= has_leading_zero(text) || text.parse::<u64>().is_err();
        }

        if number == ParsedNumber::Not && is_decorated(text, marks) {
            self.number_with_symbol.get_or_insert_with(|| text.to_owned());
            self.decorated_cells += 1;
        } else if number == ParsedNumber::Not {
            self.word_cells += 1;
        }

        let sample = match number {
            ParsedNumber::Missing => return,
            ParsedNumber::Is(_) if is_spaced() => &mut self.text,
            ParsedNumber::Is(value)
                if has_leading_zero(text) || is_too_long(text, value, marks) =>
            {
                &mut self.too_long_for_float
            }
            ParsedNumber::Is(_) => &mut self.number,
            ParsedNumber::Ambiguous => &mut self.ambiguous,
            ParsedNumber::Not if is_boolean(text) && !entry.is_text => &mut self.boolean,
            ParsedNumber::Not => &mut self.text,
        };
        if sample.is_none() {
            *sample = Some((text.to_owned(), line));
        }
    }

    /// The type that fits all sampled cells; none if no cell had a value.
    fn kind(
        &self,
        name: &str,
        marks: DecimalMark,
        is_query_output: bool,
    ) -> Result<Option<FieldType>, String> {
        let numbers =
            self.number.as_ref().or(self.ambiguous.as_ref()).or(self.too_long_for_float.as_ref());
        let others = self.text.as_ref().or(self.boolean.as_ref());

        match (numbers, others) {
            (Some((number, line)), Some((text, other))) => Err(format!(
                "column {name:?} has {number:?} in line {line} and {text:?} in line {other}; \
                 {} takes both as text, {} refuses rows without a number",
                declare(name, "string"),
                declare(name, "float")
            )),
            (None, Some(_)) if self.text.is_some() => Ok(Some(FieldType::String)),
            (None, Some(_)) => Ok(Some(FieldType::Boolean)),
            (None, None) => Ok(None),
            (Some(_), None) => match (&self.ambiguous, &self.too_long_for_float) {
                (Some((text, line)), _) => Err(format!(
                    "column {name:?} has {text:?} in line {line}, which {}",
                    ambiguity(marks)
                )),
                // `quorate query` writes no float with digits that a float would lose.
                (None, Some(_)) if is_query_output && !self.not_integer => {
                    Ok(Some(FieldType::Integer))
                }
                (None, Some(_)) if is_query_output && !self.not_unsigned => {
                    Ok(Some(FieldType::Unsigned))
                }
                (None, Some((text, line))) => Err(format!(
                    "column {name:?} has {text:?} in line {line}, and as a float it would lose \
                     digits; {} or {} keeps them",
                    declare(name, "string"),
                    declare(name, "integer")
                )),
                (None, None) => Ok(Some(FieldType::Float)),
            },
        }
    }
}
