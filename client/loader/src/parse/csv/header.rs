//! Gives each column of a CSV table its role, such as time, tag or field, from the header, the
//! annotations and the options.
//!
//! Invariant: the options override the header, and the header overrides the convention for a
//! column's name. A row without a time column is not a header.

use std::collections::BTreeSet;

use quorate_protocol::schema::FieldType;
use serde::{Deserialize, Serialize};

use super::{
    annotations::{ColumnType, CsvAnnotations, HeaderCell},
    cells::{cells, quote},
    query_output,
    settings::{CsvSettings, declare},
    time::is_plain_date,
};

/// The usual names of a time column. Unless a column is chosen, the first of these names that the
/// header has is used.
pub(super) const TIME_COLUMN_NAMES: [&str; 6] =
    ["_time", "time", "timestamp", "datetime", "date", "ts"];

/// What a column contributes to a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ColumnRole {
    Ignored,
    /// The time or a part of it: date and clock time may have columns of their own.
    Time,
    Measurement,
    Tag,
    /// All tags, as `quorate query --format csv` writes them.
    Tags,
    /// Values of one field, with their type if it was declared.
    Field(Option<FieldType>),
    /// Names of the fields whose values [`ColumnRole::Value`] has.
    Name,
    /// The values of the fields that the `Name` column names, with their type if it was declared.
    Value(Option<FieldType>),
}

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CsvColumn {
    pub(super) name: String,
    pub(super) role: ColumnRole,
    /// The type inferred from the first values, if none was declared.
    pub(super) guess: Option<FieldType>,
    /// The text that replaces an empty cell.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) default: String,
    /// The format from an annotation, or empty: the pattern of a time, the separators of a number,
    /// or the words of a boolean.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) format: String,
    /// The index of this column among the time columns.
    #[serde(default)]
    pub(super) part: usize,
    /// Whether the column is a field only by default, because nothing declares its role. If the
    /// database has a tag of that name, the column becomes a tag. A column without a name is
    /// ignored instead, and must have no values.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_undeclared: bool,
}

impl CsvColumn {
    /// Whether the column may contain numbers whose format no annotation gives.
    pub(super) fn may_have_numbers(&self) -> bool {
        match self.role {
            ColumnRole::Field(kind) | ColumnRole::Value(kind) => {
                kind.or(self.guess) != Some(FieldType::String) && self.format.is_empty()
            }
            _ => false,
        }
    }
}

/// Whether a header begins like a result of InfluxQL. Its further columns are tags and fields,
/// whatever their names are.
pub(super) fn is_influxql<'n>(names: impl Iterator<Item = &'n str>) -> bool {
    names.take(3).eq(["name", "tags", "time"])
}

/// The columns that a row names; none if the row is not a header.
pub(super) fn columns(
    row: &str,
    separator: u8,
    annotations: &CsvAnnotations,
    settings: &CsvSettings,
) -> Result<Option<Vec<CsvColumn>>, String> {
    let heads = header_cells(row, separator, annotations, settings);
    let names: Vec<&str> = heads.iter().map(|head| head.name.as_str()).collect();
    let settings = &settings.for_header(&names);
    let heads = header_cells(row, separator, annotations, settings);

    // The results of queries have their time at a fixed place among the first three columns.
    let fixed_time = if query_output::is_header(row) {
        Some(0)
    } else {
        is_influxql(heads.iter().map(|head| head.name.as_str())).then_some(2)
    };
    let is_result = fixed_time.is_some();
    let times = times(&heads, fixed_time, settings);
    if times.is_empty() {
        return Ok(None);
    }

    // `long` means one field in each row, and `influx` means a query result of InfluxDB 2.
    let has = |name: &str| heads.iter().any(|head| head.name == name);
    let long = !is_result && has("_field") && has("_value");
    let influx = !is_result && has("_time") && (long || has("_measurement") || has("_start"));

    let mut columns = Vec::with_capacity(heads.len());
    for (at, HeaderCell { name, kind, default }) in heads.iter().enumerate() {
        let annotated = annotations.types.get(at).filter(|text| !text.is_empty());
        if let (None, Some(text)) = (kind, annotated) {
            return Err(format!(
                "#datatype gives column {name:?} the unknown type {text:?}; {} says what it is",
                declare(name, "KIND")
            ));
        }

        let time_index = times.iter().position(|time| *time == at);
        let declared = kind.as_ref().map(|kind| kind.role);
        let is_group = annotations.groups.get(at).is_some_and(|group| group == "true");
        let role = match declared {
            _ if time_index.is_some() => ColumnRole::Time,
            Some(role) if role != ColumnRole::Time && settings.kind(name).is_some() && !long => {
                role
            }
            _ if influx => influx_role(name, declared, long, is_group),
            None | Some(ColumnRole::Field(_)) if is_group => ColumnRole::Tag,
            Some(role) => role,
            None if is_result && at > 2 && !name.is_empty() => ColumnRole::Field(None),
            None => usual_role(name, at, &heads, settings),
        };

        // A further time column is not part of the point's time, and is stored as a string.
        let is_further = role == ColumnRole::Time && time_index.is_none();
        let role = if is_further { ColumnRole::Field(Some(FieldType::String)) } else { role };
        let fits =
            |kind: &&ColumnType| (kind.role == ColumnRole::Time) == (role == ColumnRole::Time);
        columns.push(CsvColumn {
            name: name.clone(),
            role,
            guess: None,
            default: default.clone().unwrap_or_default(),
            format: kind.as_ref().filter(fits).map(|kind| kind.format.clone()).unwrap_or_default(),
            part: time_index.unwrap_or_default(),
            is_undeclared: declared.is_none()
                && (role == ColumnRole::Field(None)
                    || (role == ColumnRole::Ignored && name.is_empty())),
        });
    }

    check(&columns, settings)?;
    Ok(Some(columns))
}

/// The cells of a header, merged with the options and the annotations.
fn header_cells(
    row: &str,
    separator: u8,
    annotations: &CsvAnnotations,
    settings: &CsvSettings,
) -> Vec<HeaderCell> {
    let cells = cells(row, separator).unwrap_or_default();
    let is_influxql = is_influxql(cells.iter().map(|cell| &*cell.text));
    let heads = cells.iter().enumerate().map(|(at, cell)| {
        // Some programs write a number sign before the first name. Others call the column with the
        // numbers of the rows so.
        let has_sign = at == 0 && cell.text != "#";
        let text = if has_sign { cell.text.trim_start_matches(['#', ' ']) } else { &cell.text };
        let mut head = HeaderCell::read(text);
        // InfluxQL writes the name of a field as it is, even if it looks like a name with a type.
        if is_influxql && head.name != text && settings.has_field(settings.unguarded(text)) {
            head = HeaderCell { name: text.to_owned(), kind: None, default: None };
        }
        let HeaderCell { name, kind, default } = head;
        let name = settings.unguarded(&name).to_owned();
        let written = kind.or_else(|| ColumnType::read(annotations.types.get(at)?));
        let asked = settings.kind(&name).filter(|asked| {
            // An option that only repeats the header's type must not remove the header's format.
            !asked.format.is_empty() || written.as_ref().is_none_or(|kind| kind.role != asked.role)
        });
        let default = default.or_else(|| annotations.defaults.get(at).cloned());
        HeaderCell { kind: asked.cloned().or(written), name, default }
    });
    heads.collect()
}

/// The indexes of the time columns, in the order in which they are joined.
fn times(heads: &[HeaderCell], fixed_time: Option<usize>, settings: &CsvSettings) -> Vec<usize> {
    let named = |wanted: &str| heads.iter().position(|head| head.name.eq_ignore_ascii_case(wanted));
    let asked = settings.times();
    if !asked.is_empty() {
        return asked.iter().map(|name| named(name)).collect::<Option<_>>().unwrap_or_default();
    }
    let is_time =
        |at: &usize| heads[*at].kind.as_ref().is_some_and(|kind| kind.role == ColumnRole::Time);
    let declared: Vec<usize> = (0..heads.len()).filter(is_time).collect();
    if let Some(at) = fixed_time.filter(|at| declared.iter().all(|other| other == at)) {
        return vec![at];
    }
    let usual = TIME_COLUMN_NAMES.iter().find_map(|name| named(name));
    match usual {
        // InfluxDB also annotates `_start` and `_stop` as times.
        Some(at) if heads[at].name == "_time" => vec![at],
        _ if !declared.is_empty() => declared,
        _ => match (named("date"), named("time")) {
            (Some(date), Some(time)) => vec![date.min(time), date.max(time)],
            _ => usual.into_iter().collect(),
        },
    }
}

/// Returns the role of a column in a query result of InfluxDB 2. `long` says that each row has one
/// field, in the columns `_field` and `_value`.
fn influx_role(name: &str, declared: Option<ColumnRole>, long: bool, is_group: bool) -> ColumnRole {
    let kind = match declared {
        Some(ColumnRole::Field(kind)) => kind,
        _ => None,
    };
    match name {
        "result" | "table" if declared == Some(ColumnRole::Tag) => ColumnRole::Tag,
        "" | "result" | "table" | "_start" | "_stop" => ColumnRole::Ignored,
        "_measurement" => ColumnRole::Measurement,
        "_field" if long => ColumnRole::Name,
        "_value" if long => ColumnRole::Value(kind),
        _ if declared == Some(ColumnRole::Ignored) => ColumnRole::Ignored,
        _ if long || is_group => ColumnRole::Tag,
        _ => declared.unwrap_or(ColumnRole::Field(None)),
    }
}

/// Whether a header begins exactly like the result of a query, and nothing gives its column `tags`
/// another role.
fn begins_like_result(heads: &[HeaderCell]) -> bool {
    let first = heads.iter().take(3);
    let names = first.clone().map(|head| head.name.as_str());
    let declared = first.filter(|head| head.name == "tags").find_map(|head| head.kind.as_ref());
    (is_influxql(names.clone()) || names.eq(query_output::HEADER.split(',')))
        && declared.is_none_or(|kind| kind.role == ColumnRole::Tags)
}

/// Returns the role that a column has by convention, if nothing declares it.
fn usual_role(name: &str, at: usize, heads: &[HeaderCell], settings: &CsvSettings) -> ColumnRole {
    let is = |at: usize, wanted: &str| {
        heads.get(at).is_some_and(|head| head.name.eq_ignore_ascii_case(wanted))
    };
    // The client of InfluxDB 1 and `quorate query` write such headers.
    let from_query = is(0, "name") && (is(1, "tags") || is(1, "time"));
    let has_measurement = (0..heads.len()).any(|at| is(at, "measurement"));
    // With `--measurement`, these names are ordinary columns in any other table.
    let is_key = settings.measurement().is_none() || begins_like_result(heads);
    let has_name = from_query && (!has_measurement || (is(1, "tags") && is(2, "time")));
    match name.to_ascii_lowercase().as_str() {
        "" => ColumnRole::Ignored,
        "measurement" if is_key => ColumnRole::Measurement,
        "name" if is_key && at == 0 && has_name => ColumnRole::Measurement,
        "tags" if is_key && (from_query || has_measurement) => ColumnRole::Tags,
        _ => ColumnRole::Field(None),
    }
}

/// Refuses columns that would give no points, or other points than the user intends.
fn check(columns: &[CsvColumn], settings: &CsvSettings) -> Result<(), String> {
    let names = || {
        let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        names.join(", ")
    };

    if columns.iter().any(|column| column.name.contains(char::REPLACEMENT_CHARACTER)) {
        return Err(
            "the header is not UTF-8; if it is Latin-1, --encoding latin1 reads it".to_owned()
        );
    }

    let is_value = |name: &str| {
        is_plain_date(name)
            || (name.len() > 4
                && name.starts_with(|c: char| c.is_ascii_digit())
                && !name.contains(char::is_alphabetic))
    };
    if let Some(time) = columns.iter().find(|c| c.role == ColumnRole::Time && is_value(&c.name)) {
        return Err(format!(
            "{:?} is a time and not the name of a column, so the table has no header; --header \
             time,NAME,... names its columns",
            time.name
        ));
    }
    if let Some(name) = settings.unknown_column(columns) {
        return Err(format!("there is no column {name:?}; the columns are {}", names()));
    }

    let has = |role: fn(ColumnRole) -> bool| columns.iter().any(|column| role(column.role));
    if settings.measurement().is_none() && !has(|role| role == ColumnRole::Measurement) {
        let message =
            "the measurement is missing; --measurement NAME gives it, or a column 'measurement'";
        return Err(message.to_owned());
    }
    if !has(|role| matches!(role, ColumnRole::Field(_) | ColumnRole::Value(_))) {
        return Err(format!("no column is a field; the columns are {}", names()));
    }

    let mut seen = BTreeSet::new();
    let named = columns
        .iter()
        .filter(|column| matches!(column.role, ColumnRole::Tag | ColumnRole::Field(_)));
    match named.map(|column| &column.name).find(|name| !seen.insert(*name)) {
        Some(name) => Err(format!("two columns have the name {name:?}")),
        None => Ok(()),
    }
}

/// Writes a header that declares these columns by itself, without annotations or options.
pub(super) fn describe(columns: &[CsvColumn], separator: u8) -> String {
    let cell = |column: &CsvColumn| {
        let kind = |kind: Option<FieldType>| kind.or(column.guess).map_or("field", FieldType::name);
        let role = match column.role {
            ColumnRole::Ignored if column.is_undeclared => return String::new(),
            ColumnRole::Ignored => "ignore",
            ColumnRole::Time => "time",
            ColumnRole::Measurement => "measurement",
            ColumnRole::Tag => "tag",
            // The database decides again whether this column is a tag.
            ColumnRole::Field(_) if column.is_undeclared && column.guess.is_none() => {
                if column.default.is_empty() {
                    return quote(&column.name, separator);
                }
                ""
            }
            ColumnRole::Field(declared) | ColumnRole::Value(declared) => kind(declared),
            ColumnRole::Tags | ColumnRole::Name => return quote(&column.name, separator),
        };
        let before = |mark: char, text: &str| match text {
            "" => String::new(),
            text => format!("{mark}{text}"),
        };
        let format = before(':', &column.format);
        let default = before('|', &column.default);
        quote(&format!("{}|{role}{format}{default}", column.name), separator)
    };
    let cells: Vec<String> = columns.iter().map(cell).collect();
    cells.join(&char::from(separator).to_string())
}
