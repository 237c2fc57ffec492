//! What the command line says about a table.
//!
//! Invariant: names of columns are compared without regard to case, because people type them.

use std::sync::Arc;

use clap::{Args, ValueEnum};
use quorate_protocol::{line::Precision, map::Database, schema::FieldType};
use serde::{Deserialize, Serialize};

use super::{
    annotations::Kind,
    header::{Column, Role},
    number::Marks,
    own::unguard,
    time::Times,
};

/// The flags for CSV.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Flags {
    /// Measurement of all rows [default: the column 'measurement']
    #[arg(long, value_name = "NAME", help_heading = "CSV")]
    measurement: Option<String>,
    /// Columns that are tags; others are fields
    #[arg(long, value_name = "COLUMN,...", value_delimiter = ',', help_heading = "CSV")]
    tags: Vec<String>,
    /// Column with the time, or several with its parts, in the order of --time-format [default: time, timestamp, date or alike]
    #[arg(long, value_name = "COLUMN", value_delimiter = ',', help_heading = "CSV")]
    time: Vec<String>,
    /// How times are written: s, ms, us, ns, spreadsheet, or a pattern such as '%d/%m/%Y %H:%M' [default: as in
    /// RFC 3339, or numbers in the unit of --precision]
    #[arg(long, value_name = "FORMAT", help_heading = "CSV")]
    time_format: Option<String>,
    /// Zone of times without an offset: Europe/Berlin, +02:00 [default: UTC]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true, help_heading = "CSV")]
    timezone: Option<String>,
    /// Which pass a local time belongs to in the hour that clocks repeat; order: as the order of the rows shows
    #[arg(long, value_name = "WHICH", value_enum, help_heading = "CSV")]
    repeated_hour: Option<Pass>,
    /// Names of the columns, for a table without a header
    #[arg(long, value_name = "COLUMN,...", value_delimiter = ',', help_heading = "CSV")]
    header: Vec<String>,
    /// What columns are: float, integer, unsigned, boolean, string, tag, measurement or ignore
    #[arg(long, value_name = "COLUMN=KIND,...", value_delimiter = ',', help_heading = "CSV")]
    columns: Vec<String>,
    /// Character between cells [default: comma, semicolon or tab, as the header shows]
    #[arg(long, value_name = "CHAR", help_heading = "CSV")]
    delimiter: Option<String>,
    /// Decimal mark: '.' or ','; the other one may stand between thousands [default: '.', or ',' where the numbers show it]
    #[arg(long, value_name = "CHAR", help_heading = "CSV")]
    decimal: Option<String>,
    /// Remove the apostrophe that 'quorate query --spreadsheet' puts before formulas
    #[arg(long, help_heading = "CSV")]
    spreadsheet: bool,
}

impl Flags {
    pub(crate) const fn has_time_format(&self) -> bool {
        self.time_format.is_some()
    }
}

/// The values of `--repeated-hour`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Pass {
    Order,
    First,
    Second,
}

/// The same, understood, and what the database knows.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Settings {
    flags: Flags,
    roles: Vec<(String, Kind)>,
    /// The unit of times that are numbers, unless `times` has one.
    pub(super) precision: Precision,
    pub(super) times: Times,
    pub(super) separator: Option<u8>,
    /// Whether a comma is the decimal mark.
    pub(super) comma: Option<bool>,
    /// Fields that are there keep their types.
    pub(super) database: Option<Arc<Database>>,
}

impl Settings {
    /// # Errors
    /// What cannot be understood, in words for people.
    pub(crate) fn new(flags: Flags) -> Result<Self, String> {
        let times = Times::new(flags.time_format.as_deref(), flags.timezone.as_deref())?;
        let separator = flags.delimiter.as_deref().map(separator).transpose()?;
        let comma = flags.decimal.as_deref().map(is_comma).transpose()?;
        let tags = flags
            .tags
            .iter()
            .map(|name| Ok((name.clone(), Kind { role: Role::Tag, format: String::new() })));
        let roles = flags.columns.iter().map(|text| column(text)).chain(tags);
        let roles = roles.collect::<Result<_, String>>()?;
        Ok(Self { flags, roles, times, separator, comma, ..Self::default() })
    }

    pub(super) fn measurement(&self) -> Option<&str> {
        self.flags.measurement.as_deref()
    }

    /// The columns that were named for the time.
    pub(super) fn times(&self) -> &[String] {
        &self.flags.time
    }

    /// The names of the columns, if the table has no header.
    pub(super) fn header(&self) -> &[String] {
        &self.flags.header
    }

    pub(super) const fn repeated_hour(&self) -> Option<Pass> {
        self.flags.repeated_hour
    }

    /// The marks of numbers in a table whose decimal mark is a comma, or is not.
    pub(super) fn marks(&self, comma: Option<bool>) -> Marks {
        Marks { comma: comma.unwrap_or_default(), is_given: self.comma.is_some() }
    }

    /// The text of a cell, without the guard of `--spreadsheet`.
    pub(super) fn unguarded<'t>(&self, text: &'t str) -> &'t str {
        if self.flags.spreadsheet { unguard(text) } else { text }
    }

    pub(super) fn kind(&self, name: &str) -> Option<&Kind> {
        let named = self.roles.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
        named.map(|(_, kind)| kind)
    }

    /// The type that a field has in the database.
    pub(super) fn type_of_field(&self, measurement: &str, field: &str) -> Option<FieldType> {
        let field = self.database.as_ref()?.field(measurement.as_bytes(), field.as_bytes());
        field.map(|field| field.kind)
    }

    /// A column that was named and is not there.
    pub(super) fn unknown(&self, columns: &[Column]) -> Option<&str> {
        let is_there =
            |name: &str| columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
        self.roles.iter().map(|(name, _)| name.as_str()).find(|name| !is_there(name))
    }
}

/// Reads `COLUMN=KIND`.
fn column(text: &str) -> Result<(String, Kind), String> {
    let pair = text.rsplit_once('=');
    pair.and_then(|(name, kind)| Some((name.to_owned(), Kind::read(kind)?))).ok_or_else(|| {
        format!(
            "--columns {text:?} is not COLUMN=KIND, where KIND is float, integer, unsigned, \
             boolean, string, tag, measurement, time or ignore"
        )
    })
}

fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if byte.is_ascii() && !matches!(byte, b'"' | b'\n' | b'\r') => Ok(*byte),
        _ => Err(format!("--delimiter {text:?} is not one character, or tab")),
    }
}

fn is_comma(text: &str) -> Result<bool, String> {
    match text {
        "," => Ok(true),
        "." => Ok(false),
        _ => Err(format!("--decimal {text:?} is neither '.' nor ','")),
    }
}

#[cfg(test)]
impl Settings {
    /// As if these words were on the command line.
    pub(crate) fn of(words: &[&str]) -> Result<Self, String> {
        use clap::Parser;
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            flags: Flags,
        }
        let line = Line::try_parse_from([&["write"], words].concat());
        Self::new(line.map_err(|error| error.to_string())?.flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_say_what_columns_are() {
        let words =
            ["--tags", "host,az", "--columns", "n=integer,a=b=ignore", "--delimiter", "tab"];
        let settings = Settings::of(&words).unwrap();
        let role = |name| settings.kind(name).map(|kind| kind.role);
        assert_eq!(role("HOST"), Some(Role::Tag));
        assert_eq!(role("a=b"), Some(Role::Ignored));
        assert_eq!((role("x"), settings.separator), (None, Some(b'\t')));
        for wrong in [
            ["--columns", "n"],
            ["--columns", "n=number"],
            ["--delimiter", "ab"],
            ["--decimal", ";"],
            ["--timezone", "Mars"],
            ["--time-format", "european"],
        ] {
            let told = Settings::of(&wrong).unwrap_err();
            assert!(told.contains(wrong[1]), "{told}");
        }
    }
}
