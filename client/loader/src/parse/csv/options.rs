//! The options for CSV, as the user gave them.
//!
//! Invariant: state files store these options by their field names, so a field is never renamed.

use serde::{Deserialize, Serialize};

/// How CSV is read. Annotated CSV from InfluxDB and the output of `quorate query` need none of
/// these options.
///
/// Each method has the name of the flag of `quorate write` that sets it. Column names are compared
/// without regard to case. The values are checked when the input is opened, and a bad value gives
/// [`Error::Options`](crate::Error::Options).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[must_use]
pub struct CsvOptions {
    pub(super) measurement: Option<String>,
    pub(super) tags: Vec<String>,
    pub(super) time: Vec<String>,
    pub(crate) time_format: Option<String>,
    pub(super) timezone: Option<String>,
    pub(super) repeated_hour: Option<RepeatedHour>,
    pub(super) header: Vec<String>,
    pub(super) columns: Vec<String>,
    pub(super) delimiter: Option<String>,
    pub(super) decimal: Option<String>,
    pub(super) spreadsheet: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) missing: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) multiline: bool,
}

/// How to read a local time in the hour that clocks repeat in autumn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepeatedHour {
    /// The order of the rows decides: each series is in the first pass until its clock jumps back.
    Order,
    /// The time belongs to the first pass of the hour.
    First,
    /// The time belongs to the second pass of the hour.
    Second,
}

impl CsvOptions {
    /// The defaults, with which the header and the first rows decide everything.
    pub fn new() -> Self {
        Self::default()
    }

    /// The measurement of all rows. By default, the column `measurement` names it.
    pub fn measurement(mut self, name: impl Into<String>) -> Self {
        self.measurement = Some(name.into());
        self
    }

    /// The columns that are tags. Other columns are fields.
    pub fn tags(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.tags = columns.into_iter().map(Into::into).collect();
        self
    }

    /// The column with the time, or several columns with its parts in the order of
    /// [`Self::time_format`]. By default, it is the column with a name such as `time`, `timestamp`
    /// or `date`.
    pub fn time(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.time = columns.into_iter().map(Into::into).collect();
        self
    }

    /// How times are written: `s`, `ms`, `us`, `ns`, `spreadsheet`, or a pattern such as
    /// `%d/%m/%Y %H:%M`. By default, times follow RFC 3339, or are numbers in the unit of the
    /// load's precision.
    pub fn time_format(mut self, format: impl Into<String>) -> Self {
        self.time_format = Some(format.into());
        self
    }

    /// The zone of times without an offset, such as `Europe/Berlin` or `+02:00`. The default is
    /// UTC if that is the zone of the machine. On any other machine, such times need this option.
    pub fn timezone(mut self, zone: impl Into<String>) -> Self {
        self.timezone = Some(zone.into());
        self
    }

    /// How to read times in the hour that clocks repeat. By default, such rows are rejected.
    pub fn repeated_hour(mut self, choice: RepeatedHour) -> Self {
        self.repeated_hour = Some(choice);
        self
    }

    /// The names of the columns, for a table without a header.
    pub fn header(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.header = columns.into_iter().map(Into::into).collect();
        self
    }

    /// Declares columns, each as `COLUMN=KIND`. The kinds are `float`, `integer`, `unsigned`,
    /// `boolean`, `string`, `tag`, `measurement`, `time` and `ignore`.
    pub fn columns(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.columns = columns.into_iter().map(Into::into).collect();
        self
    }

    /// The ASCII character between cells, or `tab`. By default, the header shows whether it is a
    /// comma, a semicolon or a tab.
    pub fn delimiter(mut self, delimiter: impl Into<String>) -> Self {
        self.delimiter = Some(delimiter.into());
        self
    }

    /// The decimal mark, `.` or `,`. The other character may then separate thousands. By default,
    /// the mark is a point unless the numbers show that it is a comma.
    pub fn decimal(mut self, mark: impl Into<String>) -> Self {
        self.decimal = Some(mark.into());
        self
    }

    /// Further texts that stand for a missing value in any field, such as `MM` or `-9999`. Dashes
    /// need no option, and neither do `NaN`, `N/A` or `null` in a column of numbers.
    pub fn missing(mut self, placeholders: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.missing = placeholders.into_iter().map(Into::into).collect();
        self
    }

    /// Whether a quoted cell may have lines that look like rows of the table. By default, such a
    /// cell counts as the result of a stray quote, and is refused.
    pub fn multiline(mut self, accept: bool) -> Self {
        self.multiline = accept;
        self
    }

    /// Whether to remove the apostrophe that `quorate query --spreadsheet` puts before formulas.
    pub fn spreadsheet(mut self, unguard: bool) -> Self {
        self.spreadsheet = unguard;
        self
    }
}
