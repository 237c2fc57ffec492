//! What the columns of a table are, as its header, its annotations and the command line say.
//!
//! Invariant: the command line counts more than the header, and the header more than a usual name. A row without a
//! column for the time is no header.

use std::collections::BTreeSet;

use quorate_protocol::schema::FieldType;
use serde::{Deserialize, Serialize};

use super::{
    annotations::{Annotations, Head, Kind},
    cells::{cells, quote},
    own,
    settings::Settings,
    time::is_plain_date,
};

/// Names of a column with the time, if nobody says which it is; the first that is there.
pub(super) const TIMES: [&str; 6] = ["_time", "time", "timestamp", "datetime", "date", "ts"];

/// What a column has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    Ignored,
    /// Or a part of it: date and clock time may have columns of their own.
    Time,
    Measurement,
    Tag,
    /// All tags, as `quorate query --format csv` writes them.
    Tags,
    /// Values of one field, of this type if somebody said so.
    Field(Option<FieldType>),
    /// Names of the fields whose values [`Role::Value`] has.
    Name,
    Value(Option<FieldType>),
}

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) role: Role,
    /// The type that its first values have, where nobody said one.
    pub(super) guess: Option<FieldType>,
    /// What an empty cell stands for.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) default: String,
    /// How its cells are written, if an annotation says so: the pattern of a time, the marks of a number, or the words
    /// of a boolean.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) format: String,
    /// Its place among the columns of the time.
    #[serde(default)]
    pub(super) part: usize,
}

/// The columns that a row names; none if it is no header.
pub(super) fn columns(
    row: &str,
    separator: u8,
    annotations: &Annotations,
    settings: &Settings,
) -> Result<Option<Vec<Column>>, String> {
    let heads = heads(row, separator, annotations, settings);
    let is_own = own::is_header(row);
    let times = times(&heads, is_own, settings);
    if times.is_empty() {
        return Ok(None);
    }
    let has = |name: &str| heads.iter().any(|head| head.name == name);
    let long = has("_field") && has("_value");
    let influx = !is_own && has("_time") && (long || has("_measurement") || has("_start"));
    let mut columns = Vec::with_capacity(heads.len());
    for (at, Head { name, kind, default }) in heads.iter().enumerate() {
        let annotated = annotations.types.get(at).filter(|text| !text.is_empty());
        if let (None, Some(text)) = (kind, annotated) {
            return Err(format!(
                "#datatype gives column {name:?} the unknown type {text:?}; --columns {name}=KIND \
                 says what it is"
            ));
        }
        let part = times.iter().position(|time| *time == at);
        let said = kind.as_ref().map(|kind| kind.role);
        let is_group = annotations.groups.get(at).is_some_and(|group| group == "true");
        let role = match said {
            _ if part.is_some() => Role::Time,
            Some(role) if role != Role::Time && settings.kind(name).is_some() && !long => role,
            _ if influx => influx_role(name, said, long, is_group),
            None | Some(Role::Field(_)) if is_group => Role::Tag,
            Some(role) => role,
            None if is_own && at > 2 && !name.is_empty() => Role::Field(None),
            None => usual_role(name, at, &heads, settings),
        };
        // A further time is no part of the time of the point, and is kept as it is written.
        let is_further = role == Role::Time && part.is_none();
        let role = if is_further { Role::Field(Some(FieldType::String)) } else { role };
        let fits = |kind: &&Kind| (kind.role == Role::Time) == (role == Role::Time);
        columns.push(Column {
            name: name.clone(),
            role,
            guess: None,
            default: default.clone().unwrap_or_default(),
            format: kind.as_ref().filter(fits).map(|kind| kind.format.clone()).unwrap_or_default(),
            part: part.unwrap_or_default(),
        });
    }
    check(&columns, settings)?;
    Ok(Some(columns))
}

/// The cells of a header, with what the command line and the annotations add to them.
fn heads(row: &str, separator: u8, annotations: &Annotations, settings: &Settings) -> Vec<Head> {
    let cells = cells(row, separator).unwrap_or_default();
    let heads = cells.iter().enumerate().map(|(at, cell)| {
        // Some programs write a number sign before the first name.
        let text = if at == 0 { cell.text.trim_start_matches(['#', ' ']) } else { &cell.text };
        let Head { name, kind, default } = Head::read(text);
        let name = settings.unguarded(&name).to_owned();
        let written = kind.or_else(|| Kind::read(annotations.types.get(at)?));
        let asked = settings.kind(&name).filter(|asked| {
            // Saying the same type again must not take the format away.
            !asked.format.is_empty() || written.as_ref().is_none_or(|kind| kind.role != asked.role)
        });
        let default = default.or_else(|| annotations.defaults.get(at).cloned());
        Head { kind: asked.cloned().or(written), name, default }
    });
    heads.collect()
}

/// The places of the columns that have the time, in the order of its parts.
fn times(heads: &[Head], is_own: bool, settings: &Settings) -> Vec<usize> {
    let named = |wanted: &str| heads.iter().position(|head| head.name.eq_ignore_ascii_case(wanted));
    let asked = settings.times();
    if !asked.is_empty() {
        return asked.iter().map(|name| named(name)).collect::<Option<_>>().unwrap_or_default();
    }
    let is_time = |at: &usize| heads[*at].kind.as_ref().is_some_and(|kind| kind.role == Role::Time);
    let said: Vec<usize> = (0..heads.len()).filter(is_time).collect();
    let usual = TIMES.iter().find_map(|name| named(name));
    match usual {
        _ if is_own && said.is_empty() => vec![0],
        // InfluxDB says of _start and _stop as well that they are times.
        Some(at) if heads[at].name == "_time" => vec![at],
        _ if !said.is_empty() => said,
        _ => match (named("date"), named("time")) {
            (Some(date), Some(time)) => vec![date.min(time), date.max(time)],
            _ => usual.into_iter().collect(),
        },
    }
}

/// The role of a column in a table from a query of InfluxDB 2. `long`: each row has one field.
fn influx_role(name: &str, said: Option<Role>, long: bool, is_group: bool) -> Role {
    let kind = match said {
        Some(Role::Field(kind)) => kind,
        _ => None,
    };
    match name {
        "" | "result" | "table" | "_start" | "_stop" => Role::Ignored,
        "_measurement" => Role::Measurement,
        "_field" if long => Role::Name,
        "_value" if long => Role::Value(kind),
        _ if said == Some(Role::Ignored) => Role::Ignored,
        _ if long || is_group => Role::Tag,
        _ => said.unwrap_or(Role::Field(None)),
    }
}

fn usual_role(name: &str, at: usize, heads: &[Head], settings: &Settings) -> Role {
    let is = |at: usize, wanted: &str| {
        heads.get(at).is_some_and(|head| head.name.eq_ignore_ascii_case(wanted))
    };
    // What the client of InfluxDB 1 and `quorate query` write.
    let from_query = is(0, "name") && (is(1, "tags") || is(1, "time"));
    let has_measurement = (0..heads.len()).any(|at| is(at, "measurement"));
    let named = settings.measurement().is_some();
    match name.to_ascii_lowercase().as_str() {
        "" => Role::Ignored,
        "measurement" if !named => Role::Measurement,
        "name" if !named && at == 0 && from_query && !has_measurement => Role::Measurement,
        "tags" if !named && (from_query || has_measurement) => Role::Tags,
        _ => Role::Field(None),
    }
}

/// Refuses columns that make no points, or other ones than somebody means.
fn check(columns: &[Column], settings: &Settings) -> Result<(), String> {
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
            || name.len() > 4
                && name.starts_with(|c: char| c.is_ascii_digit())
                && !name.contains(char::is_alphabetic)
    };
    if let Some(time) = columns.iter().find(|c| c.role == Role::Time && is_value(&c.name)) {
        return Err(format!(
            "{:?} is a time and not the name of a column, so the table has no header; --header \
             time,NAME,... names its columns",
            time.name
        ));
    }
    if let Some(name) = settings.unknown(columns) {
        return Err(format!("there is no column {name:?}; the columns are {}", names()));
    }
    let has = |role: fn(Role) -> bool| columns.iter().any(|column| role(column.role));
    if settings.measurement().is_none() && !has(|role| role == Role::Measurement) {
        let told =
            "the measurement is missing; --measurement NAME gives it, or a column 'measurement'";
        return Err(told.to_owned());
    }
    if !has(|role| matches!(role, Role::Field(_) | Role::Value(_))) {
        return Err(format!("no column is a field; the columns are {}", names()));
    }
    let mut seen = BTreeSet::new();
    let named = columns.iter().filter(|column| matches!(column.role, Role::Tag | Role::Field(_)));
    match named.map(|column| &column.name).find(|name| !seen.insert(*name)) {
        Some(name) => Err(format!("two columns have the name {name:?}")),
        None => Ok(()),
    }
}

/// A header that says all this again, also without the annotations and the command line.
pub(super) fn describe(columns: &[Column], separator: u8) -> String {
    let cell = |column: &Column| {
        let kind = |kind: Option<FieldType>| kind.or(column.guess).map_or("field", FieldType::name);
        let role = match column.role {
            Role::Ignored => "ignore",
            Role::Time => "time",
            Role::Measurement => "measurement",
            Role::Tag => "tag",
            Role::Field(said) | Role::Value(said) => kind(said),
            Role::Tags | Role::Name => return quote(&column.name, separator),
        };
        let before = |mark: char, text: &str| match text {
            "" => String::new(),
            text => format!("{mark}{text}"),
        };
        let (format, default) = (before(':', &column.format), before('|', &column.default));
        quote(&format!("{}|{role}{format}{default}", column.name), separator)
    };
    let cells: Vec<String> = columns.iter().map(cell).collect();
    cells.join(&char::from(separator).to_string())
}
