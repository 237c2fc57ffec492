//! The options that decide how an input is read: format, encoding, context and CSV.
//!
//! Invariant: a resumed load reads its input in the same way as before. So the state file stores
//! these options, by their field names.

use std::path::Path;

use quorate_influxql::mixed_types::MixedTypes;
use quorate_protocol::text::Encoding;
use serde::{Deserialize, Serialize};

use crate::{
    error::Error,
    parse::{
        chunk::ChunkFormat,
        content::LineSelector,
        contexts::ExportContexts,
        csv::{CsvOptions, CsvSettings, CsvTables},
    },
};

/// The format of an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Format {
    /// InfluxDB's line protocol, including exports by `influx_inspect`.
    #[serde(rename = "lp")]
    LineProtocol,
    /// A table with a header, including InfluxDB's annotated CSV.
    #[serde(rename = "csv")]
    Csv,
}

/// How an input is read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReadOptions {
    pub(crate) format: Option<Format>,
    pub(crate) encoding: Encoding,
    /// The only database, or `DB:POLICY`, to load from an export by `influx_inspect`.
    pub(crate) context: Option<String>,
    /// Whether the head of an export is run. It decides which lines are loaded, and into which
    /// policies.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) create: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mixed_types: Option<MixedTypes>,
    pub(crate) csv: CsvOptions,
}

impl ReadOptions {
    /// Decides the format by the name of the file, unless it was given. Line protocol is
    /// represented as `None`, so that a state file matches whether that format was given or not.
    pub(crate) fn for_file(&self, file: Option<&Path>) -> Self {
        let format = self.format.or_else(|| file.is_some_and(is_csv).then_some(Format::Csv));
        Self { format: format.filter(|format| *format == Format::Csv), ..self.clone() }
    }

    fn is_csv(&self) -> bool {
        self.format == Some(Format::Csv)
    }

    /// Whether these options read UTF-8 correctly only if it begins with a byte-order mark.
    pub(crate) fn needs_bom(&self) -> bool {
        matches!(self.encoding, Encoding::Latin1 | Encoding::Utf16)
    }

    /// Whether the input is CSV and no time format was given.
    pub(crate) fn guesses_times(&self) -> bool {
        self.is_csv() && self.csv.time_format.is_none()
    }

    /// Checks the options, and returns the selector for their format.
    pub(crate) fn content(&self) -> Result<LineSelector, Error> {
        if !self.is_csv() {
            if self.csv != CsvOptions::default() {
                return Err(Error::Options(
                    "the flags for CSV need --format csv, or a FILE whose name ends in .csv"
                        .to_owned(),
                ));
            }
            let mut contexts = ExportContexts::new(self.context.clone());
            if self.encoding == Encoding::Bytes {
                contexts.format = ChunkFormat::Bytes;
            }
            return Ok(LineSelector::Lines(contexts));
        }
        if self.context.is_some() {
            return Err(Error::Options(
                "--context is for exports in line protocol, not for CSV".to_owned(),
            ));
        }
        let settings = CsvSettings::new(self.csv.clone()).map_err(Error::Options)?;
        Ok(LineSelector::Rows(CsvTables::new(settings)))
    }
}

/// Whether the name of a file ends in `.csv` or `.tsv`, before any extension of a compressed file.
fn is_csv(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let name = [".gz", ".zst"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(&name);
    name.ends_with(".csv") || name.ends_with(".tsv")
}

#[cfg(test)]
impl ReadOptions {
    /// The options that these flags of `quorate write` stand for. Flags keep tables of test cases
    /// short.
    pub(crate) fn by(words: &[&str]) -> Self {
        let mut reading = Self::default();
        for pair in words.chunks(2) {
            let csv = reading.csv.clone();
            let value = pair[1];
            let list = value.split(',');
            match pair[0] {
                "--format" => reading.format = serde_json::from_value(value.into()).unwrap(),
                "--encoding" => reading.encoding = value.parse().unwrap(),
                "--context" => reading.context = Some(value.to_owned()),
                "--measurement" => reading.csv = csv.measurement(value),
                "--tags" => reading.csv = csv.tags(list),
                "--time" => reading.csv = csv.time(list),
                "--time-format" => reading.csv = csv.time_format(value),
                "--timezone" => reading.csv = csv.timezone(value),
                "--repeated-hour" => {
                    reading.csv = csv.repeated_hour(serde_json::from_value(value.into()).unwrap());
                }
                "--header" => reading.csv = csv.header(list),
                "--columns" => reading.csv = csv.columns(list),
                "--delimiter" => reading.csv = csv.delimiter(value),
                "--decimal" => reading.csv = csv.decimal(value),
                other => panic!("unknown flag {other}"),
            }
        }
        reading
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_file_says_its_format_unless_a_flag_does() {
        for (name, csv) in [
            ("a.csv", true),
            ("dir/A.CSV.gz", true),
            ("a.tsv.zst", true),
            ("a.lp", false),
            ("csv", false),
        ] {
            assert_eq!(
                ReadOptions::default().for_file(Some(Path::new(name))).is_csv(),
                csv,
                "{name}"
            );
        }
        let lp = ReadOptions { format: Some(Format::LineProtocol), ..ReadOptions::default() };
        assert_eq!(lp.for_file(Some(Path::new("a.csv"))), ReadOptions::default());
        let csv = ReadOptions { format: Some(Format::Csv), ..ReadOptions::default() };
        assert!(csv.for_file(None).is_csv());
    }

    #[test]
    fn flags_of_another_format_are_refused() {
        let context = Some("a:b".to_owned());
        let csv = ReadOptions { format: Some(Format::Csv), context, ..ReadOptions::default() };
        assert!(matches!(csv.content(), Err(Error::Options(_))));
    }
}
