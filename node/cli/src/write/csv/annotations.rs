//! What the annotated CSV of InfluxDB says about columns: in rows above the header, or as `NAME|TYPE|DEFAULT` in it.
//!
//! Invariant: an annotation is followed or refused, and never ignored.

use quorate_protocol::schema::FieldType;
use serde::{Deserialize, Serialize};

use super::{cells::cells, header::Role, pattern::of_layout};

const KNOWN: [&str; 3] = ["#datatype", "#group", "#default"];
/// Annotations that are refused, and what says the same.
const REFUSED: [(&str, &str); 3] = [
    ("#constant", "--measurement gives a measurement, and NAME|TYPE|DEFAULT in the header a value"),
    ("#concat", "--time joins columns for the time"),
    ("#timezone", "--timezone says the same"),
];

/// The type of a column, as `#datatype`, `NAME|TYPE` and `--columns` give it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Kind {
    pub(super) role: Role,
    /// How its cells are written; see [`super::header::Column::format`].
    pub(super) format: String,
}

/// A cell of a header.
#[derive(Clone, Debug)]
pub(super) struct Head {
    pub(super) name: String,
    pub(super) kind: Option<Kind>,
    pub(super) default: Option<String>,
}

/// The rows above a header, cell by cell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Annotations {
    pub(super) types: Vec<String>,
    pub(super) groups: Vec<String>,
    pub(super) defaults: Vec<String>,
}

impl Kind {
    /// Reads `TYPE` or `TYPE:FORMAT`.
    pub(super) fn read(text: &str) -> Option<Self> {
        let (name, format) = text.split_once(':').unwrap_or((text, ""));
        let field = |kind| (Role::Field(Some(kind)), format.to_owned());
        // Fractions are refused for integers in any case, which is all that `strict` asks for.
        let whole = |kind| (Role::Field(Some(kind)), format.replacen("strict", "", 1));
        let (role, format) = match name {
            "time" | "dateTime" => (Role::Time, of_layout(format)),
            "float" | "double" => field(FieldType::Float),
            "integer" | "long" => whole(FieldType::Integer),
            "unsigned" | "unsignedLong" => whole(FieldType::Unsigned),
            "boolean" if format.is_empty() || format.contains(':') => field(FieldType::Boolean),
            _ if !format.is_empty() => return None,
            "string" => field(FieldType::String),
            "ignore" | "ignored" => (Role::Ignored, String::new()),
            "measurement" => (Role::Measurement, String::new()),
            "tag" => (Role::Tag, String::new()),
            "field" | "duration" | "base64Binary" => (Role::Field(None), String::new()),
            _ => return None,
        };
        Some(Self { role, format })
    }
}

impl Head {
    /// Reads `NAME`, `NAME|TYPE` or `NAME|TYPE|DEFAULT`. Other bars belong to the name, and `NAME|field` keeps any
    /// name as it is.
    pub(super) fn read(text: &str) -> Self {
        if let Some(name) = text.strip_suffix("|field") {
            return Self { name: name.to_owned(), kind: Kind::read("field"), default: None };
        }
        let typed = text.match_indices('|').find_map(|(bar, _)| {
            let (name, rest) = (text.get(..bar)?, text.get(bar + 1..)?);
            let (kind, default) = rest.split_once('|').map_or((rest, None), |(k, d)| (k, Some(d)));
            let (kind, default) = (Kind::read(kind.trim()), default.map(str::to_owned));
            (kind.is_some() || rest.starts_with('|')).then_some((name, kind, default))
        });
        let (name, kind, default) = typed.unwrap_or((text, None, None));
        Self { name: name.trim().to_owned(), kind, default }
    }
}

impl Annotations {
    /// Whether a row is an annotation.
    ///
    /// # Errors
    /// It is one that the loader cannot follow.
    pub(super) fn is_one(row: &str) -> Result<bool, String> {
        let row = row.trim_start_matches('"');
        match REFUSED.iter().find(|(name, _)| row.starts_with(name)) {
            Some((name, instead)) => {
                Err(format!("the annotation {name} is not supported, so remove it; {instead}"))
            }
            None => Ok(KNOWN.iter().any(|name| row.starts_with(name))),
        }
    }

    /// Takes note of an annotation. `separator` is that of the table, if it was given.
    pub(super) fn read(&mut self, row: &str, separator: Option<u8>) {
        let behind_name = row.trim_start_matches(|c: char| c.is_alphabetic() || "#\"".contains(c));
        // Commas come last, because formats such as `double:,.` have them too.
        let shown = behind_name.bytes().next().filter(|byte| *byte != b' ');
        let separators = shown.into_iter().chain(separator).chain(*b";\t,");
        let cells = separators.filter_map(|each| cells(row, each)).find(|cells| cells.len() > 1);
        let mut texts: Vec<String> = match cells {
            Some(cells) => cells.into_iter().map(|cell| cell.text.into_owned()).collect(),
            None => vec![row.trim().to_owned()],
        };
        // Behind its name, an annotation may say something of the first column: "#datatype measurement,tag,double".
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
