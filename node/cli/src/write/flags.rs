//! The flags of `quorate write` that say how the input is read, and the parser of `--rate`.
//!
//! Invariant: each flag is passed to the loader's option of the same name, which checks its value.

use clap::{Args, ValueEnum};
use quorate_loader::{CsvOptions, Encoding, Format, LoadOptions, MixedTypes, RepeatedHour};

/// Applies a flag to a builder if the flag was given.
pub(crate) trait WithFlag: Sized {
    fn with<T>(self, flag: Option<T>, set: fn(Self, T) -> Self) -> Self {
        flag.into_iter().fold(self, set)
    }
}

impl WithFlag for LoadOptions {}
impl WithFlag for CsvOptions {}

/// The values of `--format`. They have no help texts, which would make all of `--help` twice as
/// long.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum FormatFlag {
    Lp,
    Csv,
}

/// The values of `--mixed-types`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum MixedTypesFlag {
    Split,
    Float,
}

impl From<MixedTypesFlag> for MixedTypes {
    fn from(flag: MixedTypesFlag) -> Self {
        match flag {
            MixedTypesFlag::Split => Self::Split,
            MixedTypesFlag::Float => Self::Float,
        }
    }
}

/// The values of `--repeated-hour`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum RepeatedHourFlag {
    Order,
    First,
    Second,
}

/// The flags that say how the input is read.
#[derive(Args, Debug)]
pub(super) struct ReadFlags {
    /// Format of the input: line protocol or CSV [default: csv if FILE is named so, otherwise lp]
    #[arg(long, value_name = "F", value_enum)]
    format: Option<FormatFlag>,
    /// Encoding of the input: auto (UTF-8 or UTF-16), utf-8, utf-16, latin1, or bytes for any
    #[arg(long, value_name = "E", default_value = "auto")]
    encoding: Encoding,
    /// Load only this part of an export of several databases
    #[arg(long, value_name = "DB[:POLICY]")]
    context: Option<String>,
    /// Load fields that have several types: split puts each older type into a field of its own, and
    /// float also turns integers into floats
    #[arg(long, value_name = "WAY", value_enum)]
    mixed_types: Option<MixedTypesFlag>,
    #[command(flatten)]
    csv: CsvFlags,
}

/// The flags for CSV.
#[derive(Args, Debug)]
struct CsvFlags {
    /// Measurement of all rows [default: the column 'measurement']
    #[arg(long, value_name = "NAME", help_heading = "CSV")]
    measurement: Option<String>,
    /// Columns that are tags, besides those that the measurement already has as tags
    #[arg(long, value_name = "COLUMN,...", value_delimiter = ',', help_heading = "CSV")]
    tags: Vec<String>,
    /// Column with the time, or several with its parts, in the order of --time-format [default:
    /// time, timestamp, date or alike]
    #[arg(long, value_name = "COLUMN", value_delimiter = ',', help_heading = "CSV")]
    time: Vec<String>,
    /// How times are written: s, ms, us, ns, spreadsheet, or a pattern such as '%d/%m/%Y %H:%M'
    /// [default: as in RFC 3339, or numbers in the unit of --precision]
    #[arg(long, value_name = "FORMAT", help_heading = "CSV")]
    time_format: Option<String>,
    /// Zone of times without an offset: Europe/Berlin, +02:00 [default: UTC, on a machine in UTC]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true, help_heading = "CSV")]
    timezone: Option<String>,
    /// Which pass a local time belongs to in the hour that clocks repeat; order: as the order of
    /// the rows shows
    #[arg(long, value_name = "WHICH", value_enum, help_heading = "CSV")]
    repeated_hour: Option<RepeatedHourFlag>,
    /// Names of the columns, for a table without a header
    #[arg(long, value_name = "COLUMN,...", value_delimiter = ',', help_heading = "CSV")]
    header: Vec<String>,
    /// What columns are: float, integer, unsigned, boolean, string, field, tag, measurement or
    /// ignore
    #[arg(long, value_name = "COLUMN=KIND,...", value_delimiter = ',', help_heading = "CSV")]
    columns: Vec<String>,
    /// Character between cells [default: comma, semicolon or tab, as the header shows]
    #[arg(long, value_name = "CHAR", help_heading = "CSV")]
    delimiter: Option<String>,
    /// Decimal mark: '.' or ','; the other one may stand between thousands [default: '.', or ','
    /// where the numbers show it]
    #[arg(long, value_name = "CHAR", help_heading = "CSV")]
    decimal: Option<String>,
    /// Text that stands for a missing value, such as MM or -9999; may be repeated [always: dashes]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, help_heading = "CSV")]
    missing: Vec<String>,
    /// Accept quoted cells with lines that look like rows, which otherwise count as a stray quote
    #[arg(long, help_heading = "CSV")]
    multiline: bool,
    /// Remove the apostrophe that the web page and 'quorate query --spreadsheet' put before
    /// formulas
    #[arg(long, help_heading = "CSV")]
    spreadsheet: bool,
}

impl ReadFlags {
    pub(super) fn apply(&self, options: LoadOptions) -> LoadOptions {
        let format = self.format.map(|format| match format {
            FormatFlag::Lp => Format::LineProtocol,
            FormatFlag::Csv => Format::Csv,
        });
        options
            .with(self.mixed_types.map(MixedTypes::from), LoadOptions::mixed_types)
            .with(format, LoadOptions::format)
            .encoding(self.encoding)
            .with(self.context.as_ref(), LoadOptions::context)
            .csv(self.csv.options())
    }
}

impl CsvFlags {
    fn options(&self) -> CsvOptions {
        let repeated_hour = self.repeated_hour.map(|choice| match choice {
            RepeatedHourFlag::Order => RepeatedHour::Order,
            RepeatedHourFlag::First => RepeatedHour::First,
            RepeatedHourFlag::Second => RepeatedHour::Second,
        });
        CsvOptions::new()
            .with(self.measurement.as_ref(), CsvOptions::measurement)
            .tags(&self.tags)
            .time(&self.time)
            .with(self.time_format.as_ref(), CsvOptions::time_format)
            .with(self.timezone.as_ref(), CsvOptions::timezone)
            .with(repeated_hour, CsvOptions::repeated_hour)
            .header(&self.header)
            .columns(&self.columns)
            .with(self.delimiter.as_ref(), CsvOptions::delimiter)
            .with(self.decimal.as_ref(), CsvOptions::decimal)
            .missing(&self.missing)
            .multiline(self.multiline)
            .spreadsheet(self.spreadsheet)
    }
}

/// Reads `500`, `20k` or `1.5M`: points per second.
pub(crate) fn parse_rate(text: &str) -> Result<u64, String> {
    let wrong =
        || format!("{text:?} is not a rate: use points per second, such as 500, 20k or 1.5M");
    let (number, unit) = match text.strip_suffix(['k', 'M']) {
        Some(number) => (number, if text.ends_with('k') { 1e3 } else { 1e6 }),
        None => (text, 1.0),
    };
    if !number.starts_with(|first: char| first.is_ascii_digit()) {
        return Err(wrong());
    }
    let rate = number.parse::<f64>().map_err(|_| wrong())? * unit;
    if (1.0..=1e12).contains(&rate) { Ok(rate as u64) } else { Err(wrong()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_read() {
        let good = [("1", 1), ("500", 500), ("20k", 20_000), ("1.5M", 1_500_000)];
        for (text, rate) in good {
            assert_eq!(parse_rate(text), Ok(rate));
        }
        for bad in ["", "0", "k", "-1", "+5", "5G", "5 k", "inf", "nan", "1e99", "0.5", "5K"] {
            assert!(parse_rate(bad).is_err(), "{bad}");
        }
    }
}
