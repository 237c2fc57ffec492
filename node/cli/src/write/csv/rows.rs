//! Makes points of rows.
//!
//! Invariant: a value has the type that the command line or the header says, otherwise the one that its field has in
//! the database, otherwise the one that the first rows show. It never depends on the row alone, so a column causes no
//! type conflicts.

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
    cells::cells,
    header::{Column, Role, describe},
    number::{Marks, has_leading_zero, is_too_long},
    order::MOST_SERIES,
    settings::{Pass, Settings},
    value::{by_format, type_of, value},
};
use crate::write::{
    chunk::Chunk,
    parse::{Bad, Found},
    scan::Scan,
};

/// What the rows of a table have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    pub(super) separator: u8,
    pub(super) columns: Vec<Column>,
    /// Whether the decimal mark is a comma; none before the first row.
    pub(super) comma: Option<bool>,
    /// Whether it has the header that `quorate query` writes.
    #[serde(default)]
    pub(super) is_own: bool,
}

/// How the rows of a chunk are read. Before they were looked at, their table has no columns.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Rows {
    pub(super) table: Arc<Table>,
    pub(super) settings: Arc<Settings>,
    /// For `--repeated-hour order`: the times of the rows in that hour, by the numbers of their lines.
    pub(super) chosen: Arc<BTreeMap<usize, i64>>,
}

/// What is wrong with a row, and where in it.
#[derive(Debug)]
pub(super) struct Wrong {
    pub(super) at: usize,
    pub(super) reason: String,
}

/// What a row has in a column; an empty cell may stand for something.
#[derive(Clone, Copy)]
pub(super) struct Place<'r> {
    pub(super) column: &'r Column,
    pub(super) text: &'r str,
    /// Whether quotes say that the cell is text, even if it is empty or looks like a number.
    pub(super) is_text: bool,
    at: usize,
}

/// What the rows of a chunk have that is in no point, although no row is refused for it.
#[derive(Default)]
struct Left {
    /// The places of columns that have values and no name.
    unnamed: BTreeSet<usize>,
    /// Whether a row has no value in any field.
    empty: bool,
    /// The first row with a quoted cell whose lines look like rows.
    swallowing: Option<usize>,
}

impl Left {
    fn notes(self) -> impl Iterator<Item = String> {
        let unnamed = self.unnamed.into_iter().map(|at| {
            format!(
                "warning: column {} has no name in the header, so its values are left out",
                at + 1
            )
        });
        let empty =
            self.empty.then(|| "rows without a value in any field give no point".to_owned());
        let swallowing = self.swallowing.map(|line| {
            format!(
                "warning: a quote in line {line} makes one cell of several lines that look like \
                 rows; if they are rows, remove the quote and load the file again"
            )
        });
        unnamed.chain(empty).chain(swallowing)
    }
}

impl Table {
    /// Whether a header says the same as that of this table.
    pub(super) fn has_same(&self, separator: u8, columns: &[Column]) -> bool {
        let said = |column: &Column| Column { guess: None, ..column.clone() };
        self.separator == separator && self.columns.iter().map(said).eq(columns.iter().map(said))
    }

    /// Whether a row has no cell with something in it.
    pub(super) fn is_blank(&self, row: &str) -> bool {
        let separator = char::from(self.separator);
        row.chars().all(|c| c == separator || c == '"' || c.is_whitespace())
    }
}

impl Rows {
    pub(super) fn new(table: Arc<Table>, settings: &Arc<Settings>) -> Self {
        Self { table, settings: Arc::clone(settings), chosen: Arc::default() }
    }

    /// Finds the ends of rows, as they were found in the input.
    pub(crate) fn scan(&self) -> Scan {
        Scan::rows(self.settings.separator)
    }

    pub(crate) fn has_table_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.table, &other.table)
    }

    /// The header, for a file with some of the rows.
    pub(crate) fn header(&self) -> String {
        describe(&self.table.columns, self.table.separator)
    }

    /// Whether each row has one field of a point, so that several rows make a whole one.
    pub(crate) fn is_long(&self) -> bool {
        self.table.columns.iter().any(|column| column.role == Role::Name)
    }

    /// Adds the points of a chunk to a batch.
    pub(crate) fn read(
        &self,
        chunk: &Chunk,
        batch: &mut Batch,
        options: Options,
        found: &mut Found,
    ) {
        let mut left = Left::default();
        for (range, line) in chunk.lines() {
            let range = chunk.without_newline(range);
            let row = match std::str::from_utf8(chunk.text.get(range.clone()).unwrap_or_default()) {
                Ok(row) => row,
                Err(error) => {
                    found.errors.push(chunk.not_utf8(range, line, error.valid_up_to()));
                    continue;
                }
            };
            match self.point(row, line, options.precision, &mut left) {
                Ok(None) => {}
                Ok(Some(point)) => {
                    batch.push(&point);
                    found.points += 1;
                    if left.swallowing.is_none() && self.swallows_rows(row) {
                        left.swallowing = Some(line);
                    }
                }
                Err(Wrong { at, reason }) => {
                    found.errors.push(Bad { line, column: at + 1, range, reason });
                }
            }
        }
        found.notes.extend(left.notes());
    }

    /// Whether a later line of a row could be a row itself. Two stray quotes make such a row, and it is valid CSV.
    fn swallows_rows(&self, row: &str) -> bool {
        let is_row = |line: &str| {
            let width = line.split(char::from(self.table.separator)).count();
            width == self.table.columns.len() && self.check_time(&line.replace('"', "")).is_ok()
        };
        !self.table.is_own
            && row.split_once('\n').is_some_and(|(_, later)| later.split('\n').any(is_row))
    }

    /// The point of a row; none if it has no value.
    fn point(
        &self,
        row: &str,
        line: usize,
        unit: Precision,
        left: &mut Left,
    ) -> Result<Option<Point>, Wrong> {
        if self.table.is_blank(row) {
            return Ok(None);
        }
        self.with_places(row, |places| {
            let measurement = self.measurement(places)?;
            let mut builder = Point::builder(measurement);
            let mut fields = 0;
            for (at, place) in places.iter().enumerate() {
                let (name, said) = match place.column.role {
                    _ if place.text.is_empty() && !place.is_text => continue,
                    Role::Field(said) => (place.column.name.as_str(), said),
                    Role::Value(said) => (named(places, Role::Name, "field")?, said),
                    Role::Tag => {
                        builder = builder.tag(&place.column.name, place.text);
                        continue;
                    }
                    Role::Tags => {
                        builder = with_tags(builder, place)?;
                        continue;
                    }
                    Role::Ignored if place.column.name.is_empty() => {
                        left.unnamed.insert(at);
                        continue;
                    }
                    Role::Ignored | Role::Time | Role::Measurement | Role::Name => continue,
                };
                let known = || self.settings.type_of_field(measurement, name);
                if let Some(value) = self.value(place, said, said.or_else(known))? {
                    builder = builder.field(name, value);
                    fields += 1;
                }
            }
            if fields == 0 {
                left.empty = true;
                return Ok(None);
            }
            let time = self.time(places, line, unit)?;
            builder.at(time).map(Some).map_err(|error| Wrong { at: 0, reason: error.to_string() })
        })
    }

    pub(super) fn measurement<'r>(&'r self, places: &[Place<'r>]) -> Result<&'r str, Wrong> {
        match self.settings.measurement() {
            Some(name) => Ok(name),
            None => named(places, Role::Measurement, "measurement"),
        }
    }

    /// `said` is the type that the command line or the header gives, and `known` that one or else the database's.
    fn value(
        &self,
        place: &Place<'_>,
        said: Option<FieldType>,
        known: Option<FieldType>,
    ) -> Result<Option<Value>, Wrong> {
        let Place { column, text, .. } = *place;
        let marks = self.settings.marks(self.table.comma);
        let by_itself = || if place.is_text { FieldType::String } else { type_of(text, marks) };
        let kind = known.or(column.guess).unwrap_or_else(by_itself);
        let read = match column.format.as_str() {
            "" => value(text, kind, marks),
            format => value(&by_format(text, kind, format), kind, Marks::default()),
        };
        let loses_digits = |value| {
            said.is_none() && is_too_long(text, value, marks)
                || known.is_none() && has_leading_zero(text)
        };
        let name = &column.name;
        let reason = match read {
            Ok(Some(Value::Float(value))) if loses_digits(value) => format!(
                "would lose digits as a float; --columns {name}=float accepts that, and in a new \
                 field --columns {name}=string or --columns {name}=integer keeps them"
            ),
            Ok(value) => return Ok(value),
            Err(reason) => reason,
        };
        Err(Wrong { at: place.at, reason: format!("{text:?} in column {name:?} {reason}") })
    }

    /// Whether the time of a row can be read.
    pub(super) fn check_time(&self, row: &str) -> Result<(), Wrong> {
        self.with_places(row, |places| self.meanings(places, Precision::Nanoseconds).map(drop))
    }

    /// A hash of the cells that tell the series of a row, and the meanings of its time.
    pub(super) fn series_and_time(&self, row: &str) -> Option<(u64, [i64; 2])> {
        let read = self.with_places(row, |places| {
            let key = places.iter().filter(|place| {
                matches!(place.column.role, Role::Measurement | Role::Tag | Role::Tags | Role::Name)
            });
            let hash = key.fold(0, |hash, place| xxh3_64_with_seed(place.text.as_bytes(), hash));
            Ok((hash, self.meanings(places, self.settings.precision)?))
        });
        read.ok()
    }

    /// Takes a row apart, into as many places as there are columns.
    pub(super) fn with_places<T>(
        &self,
        row: &str,
        read: impl FnOnce(&[Place<'_>]) -> Result<T, Wrong>,
    ) -> Result<T, Wrong> {
        let Table { separator, columns, is_own, .. } = &*self.table;
        let unclosed = || {
            let reason = "a quote is never closed, or text stands behind the closing one; a quote \
                          within a quoted cell is written twice";
            Wrong { at: 0, reason: reason.to_owned() }
        };
        let cells = cells(row, *separator).ok_or_else(unclosed)?;
        if let Some(more) = cells.iter().skip(columns.len()).find(|cell| !cell.text.is_empty()) {
            let reason = format!(
                "{} cells, but the table has {} columns; a cell with a {:?} in it needs double quotes",
                cells.len(),
                columns.len(),
                char::from(*separator)
            );
            return Err(Wrong { at: more.at, reason });
        }
        // Spreadsheets leave out empty cells at the end.
        let places = columns.iter().enumerate().map(|(at, column)| {
            let is_string = *is_own && matches!(column.role, Role::Field(_));
            let is_text = is_string && cells.get(at).is_some_and(|cell| cell.is_quoted);
            let cell = cells.get(at).filter(|cell| !cell.text.is_empty());
            let text = cell.map_or(&*column.default, |cell| self.settings.unguarded(&cell.text));
            Place { column, text, is_text, at: cell.map_or(row.len(), |cell| cell.at) }
        });
        read(&places.collect::<Vec<_>>())
    }

    fn time(&self, places: &[Place<'_>], line: usize, unit: Precision) -> Result<i64, Wrong> {
        let [first, second] = self.meanings(places, unit)?;
        let way = match (self.settings.repeated_hour(), &*self.chosen) {
            _ if first == second => return Ok(first),
            (Some(Pass::First), _) => return Ok(first),
            (Some(Pass::Second), _) => return Ok(second),
            (Some(Pass::Order), chosen) => match chosen.get(&line) {
                Some(time) => return Ok(*time),
                None => format!(
                    "the rows of its series are not in the order of time, or there are more than \
                     {MOST_SERIES} series; --tags names the columns that tell series apart"
                ),
            },
            (None, _) => "--repeated-hour order tells the two apart by the order of the rows, and \
                          --repeated-hour first or second takes one of them"
                .to_owned(),
        };
        let at = places.iter().find(|place| place.column.role == Role::Time).map_or(0, |p| p.at);
        Err(Wrong { at, reason: format!("clocks showed this time twice that day; {way}") })
    }

    /// The earlier and the later meaning of the time of a row.
    fn meanings(&self, places: &[Place<'_>], unit: Precision) -> Result<[i64; 2], Wrong> {
        let all = places.iter().filter(|place| place.column.role == Role::Time);
        let at = all.clone().next().map_or(0, |place| place.at);
        let mut parts: Vec<&Place<'_>> = all.filter(|place| !place.text.is_empty()).collect();
        if parts.is_empty() {
            return Err(Wrong { at, reason: "the row has no time".to_owned() });
        }
        let read = |parts: &[&Place<'_>]| {
            let layout = joined(parts, |place| &place.column.format);
            self.settings.times.read(&joined(parts, |place| place.text), layout.trim(), unit)
        };
        // The clock time may have the first column, and its date the second. A pattern may expect either order.
        let is_clock = |place: &Place<'_>| place.text.bytes().take(3).any(|byte| byte == b':');
        let has_format = self.settings.times.has_format();
        parts.sort_by_key(|place| (!has_format && is_clock(place), place.column.part));
        let time = read(&parts).or_else(|reason| {
            parts.sort_by_key(|place| is_clock(place));
            read(&parts).map_err(|_| reason)
        });
        time.map_err(|reason| Wrong { at, reason })
    }
}

/// A text of each part of a time, with spaces between them.
fn joined<'r>(parts: &[&Place<'r>], text: impl Fn(&Place<'r>) -> &'r str) -> Cow<'r, str> {
    match parts {
        [only] => text(only).into(),
        _ => parts.iter().map(|place| text(place)).collect::<Vec<_>>().join(" ").into(),
    }
}

/// What the row has in the column with a role.
fn named<'r>(places: &[Place<'r>], role: Role, what: &str) -> Result<&'r str, Wrong> {
    let place = places.iter().find(|place| place.column.role == role && !place.text.is_empty());
    place
        .map(|place| place.text)
        .ok_or_else(|| Wrong { at: 0, reason: format!("the row names no {what}") })
}

/// Adds tags that stand in one cell as in a series key. InfluxDB gives a tag that a series lacks an empty value.
fn with_tags(mut builder: PointBuilder, place: &Place<'_>) -> Result<PointBuilder, Wrong> {
    let mut rest = place.text;
    while !rest.is_empty() {
        let (pair, behind) = split_unescaped(rest, ',').unwrap_or((rest, ""));
        let (key, value) = split_unescaped(pair, '=').ok_or_else(|| {
            let name = &place.column.name;
            let reason = format!(
                "{pair:?} in column {name:?} is not KEY=VALUE; --columns {name}=string takes the \
                 column as text"
            );
            Wrong { at: place.at, reason }
        })?;
        if !value.is_empty() {
            builder = builder.tag(unescape_tag(key.as_bytes()), unescape_tag(value.as_bytes()));
        }
        rest = behind;
    }
    Ok(builder)
}

/// Splits at the first `mark` that is neither the first character nor behind a backslash.
fn split_unescaped(text: &str, mark: char) -> Option<(&str, &str)> {
    let mut marks = text.match_indices(mark).map(|(at, _)| (&text[..at], &text[at + 1..]));
    marks.find(|(before, _)| !before.is_empty() && !before.ends_with('\\'))
}
