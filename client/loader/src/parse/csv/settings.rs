//! The options for CSV, validated and combined with the field types of the database.
//!
//! Invariant: names of columns are compared without regard to case, because people type them.

use std::sync::Arc;

use quorate_protocol::{line::Precision, map::Database, schema::FieldType, shell};

use super::{
    annotations::ColumnType,
    header::{ColumnRole, CsvColumn},
    names,
    number::{DecimalMark, MAX_EXACT_FLOAT, ParsedNumber, has_leading_zero, number},
    options::{CsvOptions, RepeatedHour},
    query_output::unguard,
    stored::TagLookup,
    time::CsvTimeParser,
};

/// The parsed form of [`CsvOptions`], and the schema of the database.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CsvSettings {
    options: CsvOptions,
    /// The columns that `--columns` declares.
    declared: Vec<(String, ColumnType)>,
    /// The names in `--tags`, `--time` and `--header`; see [`Self::for_header`].
    tag_names: Vec<String>,
    time_names: Vec<String>,
    header_names: Vec<String>,
    /// The unit of numeric times, unless `times` has its own unit.
    pub(super) precision: Precision,
    /// Whether the user has chosen `precision`.
    pub(super) is_precision_given: bool,
    pub(super) times: CsvTimeParser,
    pub(super) separator: Option<u8>,
    /// Whether a comma is the decimal mark.
    pub(super) comma: Option<bool>,
    /// The target database, whose existing fields keep their types.
    pub(super) database: Option<Arc<Database>>,
    pub(super) tags: TagLookup,
}

impl CsvSettings {
    /// # Errors
    /// A message that names the invalid option.
    pub(crate) fn new(options: CsvOptions) -> Result<Self, String> {
        let times =
            CsvTimeParser::new(options.time_format.as_deref(), options.timezone.as_deref())?;
        let separator = options.delimiter.as_deref().map(separator).transpose()?;
        let comma = options.decimal.as_deref().map(is_comma).transpose()?;
        Ok(Self {
            declared: names::with_kinds(&options.columns)?,
            tag_names: names::unquoted(&options.tags),
            time_names: names::unquoted(&options.time),
            header_names: names::unquoted(&options.header),
            options,
            times,
            separator,
            comma,
            ..Self::default()
        })
    }

    /// The settings for a header with these names. Only the header shows whether a comma in
    /// `--tags` or `--time` separates two names or belongs to one.
    pub(super) fn for_header(&self, columns: &[&str]) -> Self {
        let is_column = |name: &str| columns.iter().any(|column| column.eq_ignore_ascii_case(name));
        Self {
            tag_names: names::of_columns(&self.tag_names, is_column),
            time_names: names::of_columns(&self.time_names, is_column),
            ..self.clone()
        }
    }

    pub(super) fn measurement(&self) -> Option<&str> {
        self.options.measurement.as_deref()
    }

    /// The columns that were named for the time.
    pub(super) fn times(&self) -> &[String] {
        &self.time_names
    }

    /// The names of the columns, if the table has no header.
    pub(super) fn header(&self) -> &[String] {
        &self.header_names
    }

    pub(super) fn given_tags(&self) -> &[String] {
        &self.options.tags
    }

    pub(super) const fn repeated_hour(&self) -> Option<RepeatedHour> {
        self.options.repeated_hour
    }

    pub(super) const fn has_timezone(&self) -> bool {
        self.options.timezone.is_some()
    }

    pub(super) const fn allows_multiline(&self) -> bool {
        self.options.multiline
    }

    /// Whether numeric times are nanoseconds only because that is the default.
    pub(super) fn assumes_nanoseconds(&self) -> bool {
        !self.is_precision_given && self.precision == Precision::Nanoseconds
    }

    /// Whether `--missing` names this text, or the number that it has with the table's decimal
    /// mark.
    pub(super) fn is_placeholder(&self, text: &str, comma: Option<bool>) -> bool {
        let has_value = |value: f64| {
            value.abs() < MAX_EXACT_FLOAT
                && !has_leading_zero(text)
                && number(text, self.decimal_mark(comma)) == ParsedNumber::Is(value)
        };
        let mut placeholders = self.options.missing.iter();
        placeholders.any(|other| other == text || other.parse().is_ok_and(has_value))
    }

    /// The decimal mark of a table. `comma` is what its rows have shown, if they have been read.
    pub(super) fn decimal_mark(&self, comma: Option<bool>) -> DecimalMark {
        DecimalMark { comma: comma.unwrap_or_default(), is_given: self.comma.is_some() }
    }

    /// The text of a cell, without the guard of `--spreadsheet`.
    pub(super) fn unguarded<'t>(&self, text: &'t str) -> &'t str {
        if self.options.spreadsheet { unguard(text) } else { text }
    }

    /// The type that the options declare for a column. The last declaration wins, so that an option
    /// which an error advises can be appended to the command.
    pub(super) fn kind(&self, name: &str) -> Option<&ColumnType> {
        static TAG: ColumnType = ColumnType { role: ColumnRole::Tag, format: String::new() };

        let declared = self.declared.iter().rfind(|(other, _)| other.eq_ignore_ascii_case(name));
        let is_tag = || self.tag_names.iter().any(|other| other.eq_ignore_ascii_case(name));
        declared.map(|(_, kind)| kind).or_else(|| is_tag().then_some(&TAG))
    }

    /// The type that a field has in the database.
    pub(super) fn type_of_field(&self, measurement: &str, field: &str) -> Option<FieldType> {
        let field = self.database.as_ref()?.field(measurement.as_bytes(), field.as_bytes());
        field.map(|field| field.kind)
    }

    /// Whether the database is known to have no measurement with this name.
    pub(super) fn lacks_measurement(&self, name: &str) -> bool {
        self.database
            .as_ref()
            .is_some_and(|database| database.measurement(name.as_bytes()).is_none())
    }

    /// Whether any measurement of the database has a field with this name.
    pub(super) fn has_field(&self, name: &str) -> bool {
        let mut measurements = self.database.iter().flat_map(|database| &database.measurements);
        measurements.any(|measurement| measurement.field(name.as_bytes()).is_some())
    }

    /// The name of a column that the options mention and the table lacks.
    pub(super) fn unknown_column(&self, columns: &[CsvColumn]) -> Option<&str> {
        let is_there =
            |name: &str| columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
        let names = self.declared.iter().map(|(name, _)| name).chain(&self.tag_names);
        names.map(String::as_str).find(|name| !is_there(name))
    }
}

/// The option that declares a column, for a message.
pub(super) fn declare(column: &str, kind: &str) -> String {
    // zsh takes `=word` for the path of a program, even after a pair of empty quotes.
    if column.is_empty() {
        return shell::option("--columns", &format!("={kind}"));
    }

    shell::option("--columns", column) + "=" + kind
}

/// The option that makes a text a placeholder, for a message; none if the text is too long to be
/// one, or cannot be pasted.
pub(super) fn missing_option(text: &str) -> Option<String> {
    const MAX_PLACEHOLDER_BYTES: usize = 20;
    let text = shell::pasteable(text.as_bytes())?;
    (text.len() <= MAX_PLACEHOLDER_BYTES).then(|| shell::option("--missing", text))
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
impl CsvSettings {
    /// The settings that these flags of `quorate write` stand for.
    pub(crate) fn of(words: &[&str]) -> Result<Self, String> {
        Self::new(crate::input::ReadOptions::by(words).csv)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_say_what_columns_are() {
        let words =
            ["--tags", "host,az", "--columns", "n=integer,a=b=ignore", "--delimiter", "tab"];
        let settings = CsvSettings::of(&words).unwrap();
        let role = |name| settings.kind(name).map(|kind| kind.role);
        assert_eq!(role("HOST"), Some(ColumnRole::Tag));
        assert_eq!(role("a=b"), Some(ColumnRole::Ignored));
        assert_eq!((role("x"), settings.separator), (None, Some(b'\t')));
        for wrong in [
            ["--columns", "n"],
            ["--columns", "n=number"],
            ["--delimiter", "ab"],
            ["--decimal", ";"],
            ["--timezone", "Mars"],
            ["--time-format", "european"],
        ] {
            let message = CsvSettings::of(&wrong).unwrap_err();
            assert!(message.contains(wrong[1]), "{message}");
        }
    }
}
