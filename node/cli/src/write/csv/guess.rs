//! Finds out, by the first rows of a table, what nobody has said about it.
//!
//! Invariant: numbers are floats, because a column of whole numbers may have decimals later. What the first rows
//! leave open is not guessed: the load ends before them, and says what to type.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{line::Precision, schema::FieldType};

use super::{
    cells::cells,
    header::{Column, Role, TIMES},
    number::{Marks, Number, has_leading_zero, is_too_long, number, shows_comma},
    rows::{Place, Rows, Table, Wrong},
    settings::Settings,
    time::is_plain_date,
    value::{doubt, is_boolean},
};
use crate::write::{chunk::Chunk, unit::YEAR};

/// The first cells of each kind in a column, with their lines.
#[derive(Debug, Default)]
struct Seen {
    number: Option<(String, usize)>,
    boolean: Option<(String, usize)>,
    text: Option<(String, usize)>,
    /// May be read as two numbers.
    doubtful: Option<(String, usize)>,
    /// Has digits that a float would lose.
    long: Option<(String, usize)>,
    /// Whether some number is not written as an integer, and not as an unsigned one.
    not_integer: bool,
    not_unsigned: bool,
    /// The type that the field has in the database, for the measurement of some row.
    known: Option<FieldType>,
}

/// Completes what is known of a table by its next rows; none if nothing is open.
pub(super) fn complete(rows: &Rows, chunk: &Chunk) -> Result<Option<Table>, String> {
    let Rows { table, settings, .. } = rows;
    let open: Vec<usize> = table
        .columns
        .iter()
        .enumerate()
        .filter(|(_, column)| is_open(column, settings))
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
    let mut table = Table::clone(table);
    if table.comma.is_none() {
        check_numbers(rows, &all)?;
        check_times(rows, &all)?;
        table.comma = Some(settings.comma.unwrap_or_else(|| has_comma(&table, &all)));
        if table.separator == b';' && table.comma == Some(false) && settings.comma.is_none() {
            check_points(&table, &all)?;
        }
    }
    let mut seen: Vec<Seen> = open.iter().map(|_| Seen::default()).collect();
    let marks = settings.marks(table.comma);
    for (row, line) in all {
        // A row that cannot be taken apart is refused later, and shows nothing here.
        let _ = rows.with_places(row, |places| {
            let measurement = rows.measurement(places).unwrap_or_default();
            for (place, seen) in open.iter().filter_map(|at| places.get(*at)).zip(&mut seen) {
                match settings.type_of_field(measurement, &place.column.name) {
                    Some(kind) => seen.known = Some(kind),
                    None => seen.note(place, line, marks),
                }
            }
            Ok(())
        });
    }
    for (at, seen) in open.into_iter().zip(seen) {
        if let Some(column) = table.columns.get_mut(at) {
            column.guess = seen.kind(&column.name, marks, table.is_own)?.or(seen.known);
        }
    }
    Ok(Some(table))
}

/// Whether nothing says yet which type the values of a column have.
fn is_open(column: &Column, settings: &Settings) -> bool {
    let known = || {
        settings.measurement().and_then(|name| settings.type_of_field(name, &column.name)).is_some()
    };
    column.role == Role::Field(None) && column.guess.is_none() && !known()
}

/// If no time can be read, the rows need not be refused one by one.
fn check_times(rows: &Rows, all: &[(&str, usize)]) -> Result<(), String> {
    let mut first = None;
    for (row, line) in all {
        match rows.check_time(row) {
            Ok(()) => return Ok(()),
            Err(Wrong { reason, .. }) => first = first.or(Some(format!("line {line}: {reason}"))),
        }
    }
    let times: Vec<&Column> = rows.table.columns.iter().filter(|c| c.role == Role::Time).collect();
    let hint = match times[..] {
        [a, b] if rows.settings.times().is_empty() => {
            Some(format!("; it joins {:?} and {:?}, and --time takes one of them", a.name, b.name))
        }
        _ => rival(rows, all).map(|name| format!("; or --time {name} takes that column")),
    };
    first.map_or(Ok(()), |told| Err(told + &hint.unwrap_or_default()))
}

/// Refuses numbers that would all become times of 1970, if the table shows that they are something else. Of other
/// such numbers the load warns at its end.
fn check_numbers(rows: &Rows, all: &[(&str, usize)]) -> Result<(), String> {
    let Rows { table, settings, .. } = rows;
    let mut times = table.columns.iter().enumerate().filter(|(_, c)| c.role == Role::Time);
    let (Some((at, column)), None) = (times.next(), times.next()) else { return Ok(()) };
    if table.is_own || settings.times.has_format() || !column.format.is_empty() {
        return Ok(());
    }
    let read =
        |row: &str| cells(row, table.separator)?.get(at)?.text.replace(',', ".").parse().ok();
    let numbers: Vec<f64> = all.iter().filter_map(|(row, _)| read(row)).collect();
    let are = |from: f64, to: f64| numbers.iter().all(|number| (from..to).contains(number));
    let year = (YEAR / settings.precision.nanoseconds()) as f64;
    let Some(first) = numbers.first().filter(|_| are(-year, year)) else { return Ok(()) };
    let way = match rival(rows, all) {
        Some(name) => format!("--time {name} takes the time from that column"),
        None if settings.precision != Precision::Nanoseconds => return Ok(()),
        None if are(1678.0, 2262.0) => "--time-format '%Y' reads years".to_owned(),
        None if are(190_001.0, 210_013.0) => "--time-format '%Y%m' reads months".to_owned(),
        None if are(20_000.0, 80_000.0) => {
            "--time-format spreadsheet reads days as spreadsheets count them".to_owned()
        }
        None if numbers.iter().all(|number| number.fract() == 0.0) => return Ok(()),
        None => "nanoseconds have no decimals".to_owned(),
    };
    Err(format!(
        "column {:?} has numbers such as {first}, which would be times in 1970; {way}, and \
         --time-format s, ms, us or ns gives the unit of a count since 1970",
        column.name
    ))
}

/// Another column that may have the time, by its name or by its first cell, unless `--time` has chosen.
fn rival<'r>(rows: &'r Rows, all: &[(&str, usize)]) -> Option<&'r str> {
    let (row, _) = all.first().filter(|_| rows.settings.times().is_empty())?;
    let cells = cells(row, rows.table.separator)?;
    let mut others = rows.table.columns.iter().zip(&cells);
    let rival = others.find(|(column, cell)| {
        let is_usual = TIMES.iter().any(|name| column.name.eq_ignore_ascii_case(name));
        column.role == Role::Field(None) && (is_usual || is_plain_date(&cell.text))
    });
    rival.map(|(column, _)| column.name.as_str())
}

/// Whether a column may have numbers whose marks no annotation gives.
fn is_number(column: &Column) -> bool {
    match column.role {
        Role::Field(kind) | Role::Value(kind) => {
            kind != Some(FieldType::String) && column.format.is_empty()
        }
        _ => false,
    }
}

/// Refuses a column such as `1.250` and `980` in a table with semicolons, unless another number shows a decimal point.
/// Spreadsheets write semicolons where the point stands between thousands.
fn check_points(table: &Table, all: &[(&str, usize)]) -> Result<(), String> {
    let (mut grouped, mut small) = (BTreeMap::new(), BTreeSet::new());
    let reads =
        |text, comma| matches!(number(text, Marks { comma, is_given: true }), Number::Is(_));
    let rows: Vec<_> = all.iter().filter_map(|(row, _)| cells(row, table.separator)).collect();
    for (column, cell) in rows.iter().flat_map(|cells| table.columns.iter().zip(cells)) {
        match &*cell.text {
            text if !is_number(column) || !reads(text, false) => {}
            text if !text.contains('.') => small.extend((text.len() <= 3).then_some(&column.name)),
            text if reads(text, true) => {
                grouped.entry(&column.name).or_insert(text);
            }
            _ => return Ok(()),
        }
    }
    match grouped.iter().find(|(name, _)| small.contains(*name)) {
        Some((name, text)) => {
            Err(format!("column {name:?} has {text:?}, which {}", doubt(Marks::default())))
        }
        None => Ok(()),
    }
}

/// Whether a cell shows that the decimal mark is a comma. Where commas separate cells, that would be too rare to
/// believe.
fn has_comma(table: &Table, all: &[(&str, usize)]) -> bool {
    table.separator != b','
        && all.iter().any(|(row, _)| {
            let cells = cells(row, table.separator).unwrap_or_default();
            let mut numbers =
                table.columns.iter().zip(&cells).filter(|(column, _)| is_number(column));
            numbers.any(|(_, cell)| shows_comma(&cell.text))
        })
}

impl Seen {
    fn note(&mut self, place: &Place<'_>, line: usize, marks: Marks) {
        let text = place.text;
        // Telephone numbers have spaces too.
        let is_spaced = || text.contains(' ') && !text.contains(marks.chars().0) && !marks.is_given;
        let number = if place.is_text { Number::Not } else { number(text, marks) };
        if let Number::Is(_) = number {
            self.not_integer |= has_leading_zero(text) || text.parse::<i64>().is_err();
            self.not_unsigned |= has_leading_zero(text) || text.parse::<u64>().is_err();
        }
        let place = match number {
            Number::Missing => return,
            Number::Is(_) if is_spaced() => &mut self.text,
            Number::Is(value) if has_leading_zero(text) || is_too_long(text, value, marks) => {
                &mut self.long
            }
            Number::Is(_) => &mut self.number,
            Number::Doubtful => &mut self.doubtful,
            Number::Not if is_boolean(text) && !place.is_text => &mut self.boolean,
            Number::Not => &mut self.text,
        };
        if place.is_none() {
            *place = Some((text.to_owned(), line));
        }
    }

    /// The type of all cells; none if there is no value.
    fn kind(&self, name: &str, marks: Marks, is_own: bool) -> Result<Option<FieldType>, String> {
        let numbers = self.number.as_ref().or(self.doubtful.as_ref()).or(self.long.as_ref());
        let others = self.text.as_ref().or(self.boolean.as_ref());
        match (numbers, others) {
            (Some((number, line)), Some((text, other))) => Err(format!(
                "column {name:?} has {number:?} in line {line} and {text:?} in line {other}; \
                 --columns {name}=string takes both as text, --columns {name}=float refuses rows \
                 without a number"
            )),
            (None, Some(_)) if self.text.is_some() => Ok(Some(FieldType::String)),
            (None, Some(_)) => Ok(Some(FieldType::Boolean)),
            (None, None) => Ok(None),
            (Some(_), None) => match (&self.doubtful, &self.long) {
                (Some((text, line)), _) => Err(format!(
                    "column {name:?} has {text:?} in line {line}, which {}",
                    doubt(marks)
                )),
                // `quorate query` writes no float with digits that a float would lose.
                (None, Some(_)) if is_own && !self.not_integer => Ok(Some(FieldType::Integer)),
                (None, Some(_)) if is_own && !self.not_unsigned => Ok(Some(FieldType::Unsigned)),
                (None, Some((text, line))) => Err(format!(
                    "column {name:?} has {text:?} in line {line}, and as a float it would lose \
                     digits; --columns {name}=string or --columns {name}=integer keeps them"
                )),
                (None, None) => Ok(Some(FieldType::Float)),
            },
        }
    }
}
