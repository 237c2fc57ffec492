//! Refuses a table whose first rows show that it cannot be stored as it is meant.
//!
//! Invariant: these checks run before any of those rows is written. A single bad row passes them,
//! and is rejected later.

use quorate_protocol::{line::Precision, shell};

use super::{
    assumptions::likely_unit,
    cells::cells,
    header::{ColumnRole, CsvColumn, TIME_COLUMN_NAMES},
    rows::{CsvRowError, CsvRowFormat},
    time::is_plain_date,
    zone::{offset_in_name, offset_text},
};
use crate::parse::{chunk::LineChunk, precision::YEAR};

/// The dates and clock times of the patterns that errors suggest. Each date is also tried with
/// dashes and dots instead of its slashes.
#[rustfmt::skip]
const DATE_PATTERNS: [&str; 10] = [
    "%d/%m/%Y", "%m/%d/%Y", "%Y/%m/%d", "%d/%m/%y", "%m/%d/%y", "%y/%m/%d", "%d/%b/%Y", "%d %b %Y",
    "%b %d %Y", "%b %d, %Y",
];
const CLOCK_PATTERNS: [&str; 5] = ["", " %H:%M", " %H:%M:%S%.f", " %I:%M %p", " %I:%M:%S %p"];

/// Fails if the first rows of a load have a stray quote, values in a column without a name, or
/// times whose zone is unknown. Later rows with these faults are rejected one by one.
pub(super) fn check_losses(rows: &CsvRowFormat, chunk: &LineChunk) -> Result<(), String> {
    let time_columns = rows.table.columns.iter().filter(|column| column.role == ColumnRole::Time);
    let mut offsets = time_columns.filter_map(|column| offset_in_name(&column.name));
    let named_offset = offsets.next().filter(|_| !rows.settings.has_timezone());

    for (row, line) in chunk.rows() {
        let describe = |error: CsvRowError| format!("line {line}: {}", error.reason);
        rows.check_quotes(row).map_err(describe)?;

        // A row without a time is rejected in any case, and shows nothing about the table.
        if rows.check_time(row).is_ok() {
            rows.with_entries(row, |entries| rows.check_unnamed(entries)).map_err(describe)?;
            if let Some(offset) = named_offset.filter(|_| rows.lacks_zone(row)) {
                return Err(format!(
                    "line {line}: the time has no zone, but the name of its column has one; {} \
                     reads the times in that zone",
                    shell::option("--timezone", &offset_text(offset))
                ));
            }
            rows.check_time_with(&rows.settings.times, row).map_err(describe)?;
        }
    }
    Ok(())
}

/// Fails if no row has a readable time, so that the rows are not rejected one by one.
pub(super) fn check_times(rows: &CsvRowFormat, all: &[(&str, usize)]) -> Result<(), String> {
    let mut first = None;
    for (row, line) in all {
        match rows.check_time(row) {
            Ok(()) => return Ok(()),
            Err(CsvRowError { reason, .. }) => {
                first = first.or(Some(format!("line {line}: {reason}")))
            }
        }
    }

    // The reason of a single row has general advice, which the patterns that fit replace.
    if let Some((row, line)) = all.first()
        && let Some(advice) = pattern_advice(rows, all)
        && let Some(fault) = rows.time_fault(row)
    {
        return Err(format!("line {line}: {fault}; {advice}"));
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
pub(super) fn check_numeric_times(
    rows: &CsvRowFormat,
    all: &[(&str, usize)],
) -> Result<(), String> {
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
        None if likely_unit(&first.to_string()).is_some() => {
            return Ok(());
        }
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

/// The options with those usual patterns that read the first of these rows, and the most of the
/// others. There are several if the rows do not show the order of day and month.
pub(super) fn pattern_advice(rows: &CsvRowFormat, all: &[(&str, usize)]) -> Option<String> {
    let (first, _) = all.first()?;
    let mut dates: Vec<String> = DATE_PATTERNS
        .iter()
        .flat_map(|date| ["/", "-", "."].map(|separator| date.replace('/', separator)))
        .collect();
    dates.dedup();

    let mut fitting = Vec::new();
    for pattern in dates.iter().flat_map(|date| CLOCK_PATTERNS.map(|clock| date.clone() + clock)) {
        let parser = rows.settings.times.assuming_utc().with_pattern(&pattern);
        let reads = |row: &str| rows.check_time_with(&parser, row).is_ok();
        if reads(first) {
            fitting.push((all.iter().filter(|(row, _)| reads(row)).count(), pattern));
        }
    }

    let most = fitting.iter().map(|(count, _)| *count).max()?;
    let best = fitting.iter().filter(|(count, _)| *count == most);
    let options: Vec<String> =
        best.map(|(_, pattern)| shell::option("--time-format", pattern)).collect();
    Some(format!("{} reads such times", options.join(" or ")))
}
