//! Reads the annotations of InfluxDB's CSV: rows above the header, and `NAME|TYPE|DEFAULT` within
//! the header.
//!
//! Invariant: an annotation is followed or refused, and never ignored.

use quorate_protocol::schema::FieldType;
use serde::{Deserialize, Serialize};

use super::{cells::cells, header::ColumnRole, pattern::of_layout};

const SUPPORTED_ANNOTATIONS: [&str; 3] = ["#datatype", "#group", "#default"];
/// Unsupported annotations, each with its alternative.
const UNSUPPORTED_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "#constant",
        "--measurement sets the measurement, and NAME|TYPE|DEFAULT in the header sets a value",
    ),
    ("#concat", "--time joins columns for the time"),
    ("#timezone", "--timezone sets the time zone"),
];

/// The type of a column, as `#datatype`, `NAME|TYPE` and `--columns` give it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ColumnType {
    pub(super) role: ColumnRole,
    /// The format of the column's cells; see [`super::header::CsvColumn::format`].
    pub(super) format: String,
}

/// A cell of a header.
#[derive(Clone, Debug)]
pub(super) struct HeaderCell {
    pub(super) name: String,
    pub(super) kind: Option<ColumnType>,
    pub(super) default: Option<String>,
}

/// The annotation rows above a header, with one entry for each column.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CsvAnnotations {
    pub(super) types: Vec<String>,
    pub(super) groups: Vec<String>,
    pub(super) defaults: Vec<String>,
}

impl ColumnType {
    /// Reads `TYPE` or `TYPE:FORMAT`.
    pub(super) fn read(text: &str) -> Option<Self> {
        let (name, format) = text.split_once(':').unwrap_or((text, ""));
        let field = |kind| (ColumnRole::Field(Some(kind)), format.to_owned());
        // `strict` only asks that fractions are refused, and integer columns always refuse them.
        let whole = |kind| (ColumnRole::Field(Some(kind)), format.replacen("strict", "", 1));
        let (role, format) = match name {
            "time" | "dateTime" => (ColumnRole::Time, of_layout(format)),
            "float" | "double" => field(FieldType::Float),
            "integer" | "long" => whole(FieldType::Integer),
            "unsigned" | "unsignedLong" => whole(FieldType::Unsigned),
            "boolean" if format.is_empty() || format.contains(':') => field(FieldType::Boolean),
            _ if !format.is_empty() => return None,
            "string" => field(FieldType::String),
            "ignore" | "ignored" => (ColumnRole::Ignored, String::new()),
            "measurement" => (ColumnRole::Measurement, String::new()),
            "tag" => (ColumnRole::Tag, String::new()),
            "field" | "duration" | "base64Binary" => (ColumnRole::Field(None), String::new()),
            _ => return None,
        };
        Some(Self { role, format })
    }
}

impl HeaderCell {
    /// Reads `NAME`, `NAME|TYPE` or `NAME|TYPE|DEFAULT`. Other vertical bars belong to the name,
    /// and `NAME|field` keeps any name as it is.
    pub(super) fn read(text: &str) -> Self {
        if let Some(name) = text.strip_suffix("|field") {
            return Self { name: name.to_owned(), kind: ColumnType::read("field"), default: None };
        }

        // The name ends at the first bar that a known type, or an empty one, follows.
        let typed = text.match_indices('|').find_map(|(bar, _)| {
            let name = text.get(..bar)?;
            let rest = text.get(bar + 1..)?;
            let (kind, default) = rest.split_once('|').map_or((rest, None), |(k, d)| (k, Some(d)));
            let kind = ColumnType::read(kind.trim());
            let default = default.map(str::to_owned);
            (kind.is_some() || rest.starts_with('|')).then_some((name, kind, default))
        });
        let (name, kind, default) = typed.unwrap_or((text, None, None));
        Self { name: name.trim().to_owned(), kind, default }
    }
}

impl CsvAnnotations {
    /// Whether a row is an annotation.
    ///
    /// # Errors
    /// If the row is an annotation that the loader does not support.
    pub(super) fn is_annotation(row: &str) -> Result<bool, String> {
        let row = row.trim_start_matches('"');
        match UNSUPPORTED_ANNOTATIONS.iter().find(|(name, _)| row.starts_with(name)) {
            Some((name, instead)) => {
                Err(format!("the annotation {name} is not supported, so remove it; {instead}"))
            }
            None => Ok(SUPPORTED_ANNOTATIONS.iter().any(|name| row.starts_with(name))),
        }
    }

    /// Records an annotation row. `separator` is the table's delimiter, if it was given.
    pub(super) fn read(&mut self, row: &str, separator: Option<u8>) {
        let behind_name = row.trim_start_matches(|c: char| c.is_alphabetic() || "#\"".contains(c));
        // Commas are tried last, because number formats such as `double:,.` contain them too.
        let shown = behind_name.bytes().next().filter(|byte| *byte != b' ');
        let separators = shown.into_iter().chain(separator).chain(*b";\t,");
        let cells = separators.filter_map(|each| cells(row, each)).find(|cells| cells.len() > 1);
        let mut texts: Vec<String> = match cells {
            Some(cells) => cells.into_iter().map(|cell| cell.text.into_owned()).collect(),
            None => vec![row.trim().to_owned()],
        };
        // The first cell may also describe the first column: "#datatype measurement,tag,double".
        let Some(first) = texts.first_mut() else { return };
        let (name, rest) = first.split_once(' ').unwrap_or((first, ""));
        let list = match name {
            "#datatype" => &mut self.types,
            "#group" => &mut self.groups,
            _ => &mut self.defaults,
        };
        *first = rest.trim().to_owned();
        *list = texts;
    }
}
