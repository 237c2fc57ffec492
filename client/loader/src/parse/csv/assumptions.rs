//! Checks what the first rows of a table have left open against all of its later rows: the decimal
//! mark, the order of day and month, and the unit of numeric times.
//!
//! Invariants: an assumption is checked until a row proves it, and costs nothing after that. A row
//! that contradicts an open assumption stops the load, because earlier rows may have been misread.
//! A row that contradicts a proven one is only a bad row. Checkpoints store the assumptions, whose
//! size depends only on the number of columns.

use std::collections::BTreeMap;

use memchr::memchr2;
use quorate_protocol::line::Precision;
use serde::{Deserialize, Serialize};

use super::{
    cells::{CsvCell, cells},
    first_rows::pattern_advice,
    header::ColumnRole,
    number::{DecimalMark, ParsedNumber, SIGNS, number, shows_comma},
    rows::{CsvRowFormat, CsvTable},
    settings::CsvSettings,
    value::ambiguity,
};
use crate::parse::precision::{YEAR, suggest};

/// The beginning of 1990, in nanoseconds since the Unix epoch.
const RECENT_NANOSECONDS: i64 = 631_152_000_000_000_000;

/// The assumptions that no row has proven yet. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Assumptions {
    /// While a point is assumed to be the decimal mark: the numbers of each column that bear on it,
    /// by the column's position.
    decimal_point: Option<BTreeMap<usize, ThousandsSamples>>,
    /// Whether dates such as `01.02.2024` are assumed to have the day first.
    day_first: bool,
    pub(super) unit: TimeUnit,
}

/// What is known about the unit of numeric times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TimeUnit {
    /// The unit was given, or the table may really have times in January 1970.
    #[default]
    Certain,
    /// Nanoseconds are assumed, but all times so far lie in 1970.
    Assumed,
    /// The times so far are recent, so a row that seems to have another unit is rejected.
    Recent,
}

/// The first numbers of a column that together suggest a point between thousands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ThousandsSamples {
    /// A number such as `1.250`.
    grouped: Option<String>,
    /// A number such as `980` or `1.250.000`, which lacks the three decimals of `grouped`.
    whole: Option<String>,
}

/// What a number says about the decimal mark.
enum MarkEvidence {
    Point,
    Comma,
    /// See [`ThousandsSamples::grouped`].
    Grouped,
    /// See [`ThousandsSamples::whole`].
    Whole,
}

/// What the rows of one chunk show. Each sample has its text and its line.
#[derive(Default)]
struct Evidence {
    has_point: bool,
    comma: Option<(String, usize)>,
    /// The column and the line at which [`ThousandsSamples`] first had both numbers.
    thousands: Option<(usize, usize)>,
    /// Whether a date can only have the day first, and whether any date has dots.
    has_certain_date: bool,
    has_dotted_date: bool,
    month_first: Option<(String, usize)>,
    has_numeric_time: bool,
    /// Whether a number of nanoseconds lies after 1990, or before 1990 but not near 1970.
    has_recent_time: bool,
    has_historic_time: bool,
    /// The first number that is a plausible time in another unit.
    other_unit: Option<(String, usize, Precision)>,
    has_several_units: bool,
}

impl Assumptions {
    /// The assumptions with which a table is read, unless the options make them unnecessary.
    pub(super) fn new(table: &CsvTable, settings: &CsvSettings) -> Self {
        let is_result = table.is_query_output || table.is_influxql;
        let assumes_point = table.comma == Some(false) && settings.comma.is_none() && !is_result;

        let times = table.columns.iter().filter(|column| column.role == ColumnRole::Time);
        let infers_times = !settings.times.has_format()
            && !table.is_query_output
            && times.clone().all(|column| column.format.is_empty());
        let assumes_unit = infers_times && times.count() == 1 && settings.assumes_nanoseconds();

        Self {
            decimal_point: assumes_point.then(BTreeMap::new),
            day_first: infers_times,
            unit: if assumes_unit { TimeUnit::Assumed } else { TimeUnit::Certain },
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether [`check`] still needs to see rows.
    pub(super) fn are_open(&self) -> bool {
        self.decimal_point.is_some() || self.concern_times()
    }

    fn concern_times(&self) -> bool {
        self.day_first || self.unit == TimeUnit::Assumed
    }
}

/// Checks the open assumptions of `table` against the next rows, and drops those that they prove.
///
/// # Errors
/// If a row contradicts an assumption that none proves.
pub(super) fn check(
    rows: &CsvRowFormat,
    table: &mut CsvTable,
    all: &[(&str, usize)],
) -> Result<(), String> {
    let mut evidence = Evidence::default();
    let needs_whole_numbers = needs_whole_numbers(table);
    let comma = if table.separator == b',' { b'"' } else { b',' };
    for (row, line) in all {
        // Most rows of whole numbers need not be split. Between commas, a decimal comma has quotes.
        let checks_numbers = table.assumptions.decimal_point.is_some()
            && !evidence.has_point
            && (needs_whole_numbers || memchr2(b'.', comma, row.as_bytes()).is_some());
        if !checks_numbers && !table.assumptions.concern_times() {
            continue;
        }

        let Some(cells) = cells(row, table.separator) else { continue };
        evidence.add_times(table, &cells, *line);
        if checks_numbers {
            evidence.add_numbers(rows, table, row, &cells, *line);
        }
    }

    check_decimal_point(table, &evidence)?;
    check_day_first(rows, table, &evidence, all)?;
    check_unit(table, &evidence)
}

/// Whether the table may have points between thousands, and some column has had no number such as
/// `980` yet.
fn needs_whole_numbers(table: &CsvTable) -> bool {
    let Some(samples) = &table.assumptions.decimal_point else { return false };
    let has_whole = |at: usize| samples.get(&at).is_some_and(|sample| sample.whole.is_some());
    let mut columns = table.columns.iter().enumerate();
    matches!(table.separator, b';' | b'\t')
        && columns.any(|(at, column)| column.may_have_numbers() && !has_whole(at))
}

impl Evidence {
    fn add_times(&mut self, table: &CsvTable, cells: &[CsvCell<'_>], line: usize) {
        let Assumptions { day_first, unit, .. } = table.assumptions;
        let pairs = table.columns.iter().zip(cells);
        for (_, cell) in pairs.filter(|(column, _)| column.role == ColumnRole::Time) {
            if day_first {
                self.add_date(&cell.text, line);
            }
            if unit == TimeUnit::Assumed {
                self.add_count(&cell.text, line);
            }
        }
    }

    fn add_date(&mut self, text: &str, line: usize) {
        let Some((first, second)) = dotted_date(text) else { return };
        self.has_dotted_date = true;
        match (first, second) {
            (13..=31, 1..=12) => self.has_certain_date = true,
            (1..=12, 13..=31) => {
                self.month_first.get_or_insert_with(|| (text.to_owned(), line));
            }
            _ => {}
        }
    }

    fn add_count(&mut self, text: &str, line: usize) {
        let Some(count) = whole_count(text) else { return };
        self.has_numeric_time = true;
        if count >= RECENT_NANOSECONDS {
            self.has_recent_time = true;
        } else if !(-YEAR..YEAR).contains(&count) {
            self.has_historic_time = true;
        } else if let Some(unit) = likely_unit(text) {
            let first = self.other_unit.get_or_insert_with(|| (text.to_owned(), line, unit));
            self.has_several_units |= first.2 != unit;
        }
    }

    fn add_numbers(
        &mut self,
        rows: &CsvRowFormat,
        table: &mut CsvTable,
        row: &str,
        cells: &[CsvCell<'_>],
        line: usize,
    ) {
        let Some(samples) = &mut table.assumptions.decimal_point else { return };
        for (at, (column, cell)) in table.columns.iter().zip(cells).enumerate() {
            if !column.may_have_numbers() || rows.settings.is_placeholder(&cell.text, table.comma) {
                continue;
            }

            let text = || cell.text.to_string();
            let sample = match mark_evidence(&cell.text) {
                None => continue,
                Some(MarkEvidence::Point) => {
                    self.has_point = true;
                    return;
                }
                Some(MarkEvidence::Comma) => {
                    if self.comma.is_none() && !rows.stores_as_text(row, at) {
                        self.comma = Some((text(), line));
                    }
                    continue;
                }
                Some(MarkEvidence::Grouped) => {
                    let sample = samples.entry(at).or_default();
                    sample.grouped.get_or_insert_with(text);
                    sample
                }
                Some(MarkEvidence::Whole) => {
                    let sample = samples.entry(at).or_default();
                    sample.whole.get_or_insert_with(text);
                    sample
                }
            };
            if sample.grouped.is_some() && sample.whole.is_some() {
                self.thousands.get_or_insert((at, line));
            }
        }
    }
}

/// Spreadsheets write semicolons or tabs in the locales where a point separates thousands. So there
/// a column with both `1.250` and `980` is refused, unless another number shows a decimal point.
fn check_decimal_point(table: &mut CsvTable, evidence: &Evidence) -> Result<(), String> {
    let Some(samples) = &table.assumptions.decimal_point else { return Ok(()) };
    if evidence.has_point {
        table.assumptions.decimal_point = None;
        return Ok(());
    }

    if let Some((text, line)) = &evidence.comma {
        if let Some(grouped) = samples.values().find_map(|sample| sample.grouped.as_ref()) {
            return Err(format!(
                "line {line}: {text:?} has a decimal comma, so the point in {grouped:?} separates \
                 thousands; --decimal ',' reads both"
            ));
        }

        // All numbers so far are whole, so they mean the same with either mark. A decimal comma
        // is never inferred if commas also separate the cells.
        if table.separator != b',' {
            table.comma = Some(true);
            table.assumptions.decimal_point = None;
        }
        return Ok(());
    }

    let conflict = evidence.thousands.filter(|_| matches!(table.separator, b';' | b'\t'));
    let Some((at, line)) = conflict else { return Ok(()) };
    let name = table.columns.get(at).map_or("", |column| &column.name);
    let ThousandsSamples { grouped, whole } = samples.get(&at).cloned().unwrap_or_default();
    let grouped = grouped.unwrap_or_default();
    let whole = whole.unwrap_or_default();
    Err(format!(
        "line {line}: column {name:?} has both {whole:?} and {grouped:?}, which {}",
        ambiguity([whole.as_str(), grouped.as_str()].into_iter(), false)
    ))
}

fn check_day_first(
    rows: &CsvRowFormat,
    table: &mut CsvTable,
    evidence: &Evidence,
    all: &[(&str, usize)],
) -> Result<(), String> {
    let is_first_chunk = rows.table.comma.is_none();
    if evidence.has_certain_date || (is_first_chunk && !evidence.has_dotted_date) {
        table.assumptions.day_first = false;
        return Ok(());
    }

    let Some((text, line)) = &evidence.month_first else { return Ok(()) };
    let from_there: Vec<_> = all.iter().copied().filter(|(_, other)| other >= line).collect();
    let advice = pattern_advice(rows, &from_there)
        .unwrap_or_else(|| "--time-format PATTERN says how the times are written".to_owned());
    Err(format!(
        "line {line}: the time {text:?} has the month first, but dates with dots are read with \
         the day first; {advice}"
    ))
}

fn check_unit(table: &mut CsvTable, evidence: &Evidence) -> Result<(), String> {
    if table.assumptions.unit != TimeUnit::Assumed {
        return Ok(());
    }

    // A series that begins before 1990 may pass through January 1970. The result of a query has
    // one unit for all of its times, so a single recent time proves nanoseconds.
    if evidence.has_historic_time || (table.is_influxql && evidence.has_recent_time) {
        table.assumptions.unit = TimeUnit::Certain;
        return Ok(());
    }

    if let Some((text, line, unit)) = &evidence.other_unit {
        let is_mixed = evidence.has_recent_time || evidence.has_several_units;
        return Err(format!("line {line}: {}", describe_unit(text, *unit, is_mixed)));
    }

    if evidence.has_recent_time || !evidence.has_numeric_time {
        table.assumptions.unit =
            if table.is_influxql { TimeUnit::Certain } else { TimeUnit::Recent };
    }
    Ok(())
}

/// The unit in which a number is a plausible time, unless that unit is nanoseconds.
pub(super) fn likely_unit(text: &str) -> Option<Precision> {
    let count = whole_count(text)?;
    suggest(Some((count, count)), Precision::Nanoseconds)
}

/// Explains that a time seems to have `unit`. `is_mixed` says that other rows have another unit.
pub(super) fn describe_unit(text: &str, unit: Precision, is_mixed: bool) -> String {
    let (name, flag) = match unit {
        Precision::Seconds => ("seconds", "s"),
        Precision::Milliseconds => ("milliseconds", "ms"),
        _ => ("microseconds", "us"),
    };
    let remedy = if is_mixed {
        "other rows have another unit, so load each unit by itself".to_owned()
    } else {
        format!("--precision {flag} reads {name}")
    };
    format!(
        "the time {text} looks like {name}, and as nanoseconds it lies in 1970; {remedy}, and \
         --precision ns confirms nanoseconds"
    )
}

/// The whole part of a time that is a number.
fn whole_count(text: &str) -> Option<i64> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    whole.parse().ok().filter(|_| decimals.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The first two numbers of a time that begins like `31.01.2024`.
fn dotted_date(text: &str) -> Option<(u8, u8)> {
    let (first, rest) = text.split_once('.')?;
    let (second, _) = rest.split_once('.')?;
    Some((first.parse().ok()?, second.parse().ok()?))
}

/// Classifies a cell. The usual numbers are recognised without parsing them, because a table of
/// whole numbers is checked to its end.
fn mark_evidence(text: &str) -> Option<MarkEvidence> {
    let digits = text.trim_start_matches(SIGNS);
    let length = digits.bytes().take_while(u8::is_ascii_digit).count();
    let is_short = (1..=3).contains(&length);
    match &digits.as_bytes()[length..] {
        [] => return is_short.then_some(MarkEvidence::Whole),
        [b'.', b'0'..=b'9', b'0'..=b'9', b'0'..=b'9'] if is_short && !digits.starts_with('0') => {
            return Some(MarkEvidence::Grouped);
        }
        _ if shows_comma(text) => return Some(MarkEvidence::Comma),
        _ if !text.contains('.') => return None,
        _ => {}
    }

    let reads =
        |comma| matches!(number(text, DecimalMark { comma, is_given: true }), ParsedNumber::Is(_));
    match (reads(false), reads(true)) {
        (true, false) => Some(MarkEvidence::Point),
        (false, true) if text.contains(',') => Some(MarkEvidence::Comma),
        (false, true) => Some(MarkEvidence::Whole),
        _ => None,
    }
}
