//! `--format`, `--encoding` and `--context`: how the input is read.
//!
//! Invariant: all of a load is read in the same way. So this is part of its state.

use std::path::Path;

use clap::{Args, ValueEnum};
use quorate_protocol::text::{Decoder, Encoding};
use serde::{Deserialize, Serialize};

use super::{
    chunk::Form,
    content::Content,
    contexts::Contexts,
    csv::{Flags, Settings, Tables},
    decoded::Returns,
};
use crate::fail::Fail;

/// What an input is written in. The values have no texts of their own, which would make all of `--help` twice as
/// long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Format {
    Lp,
    Csv,
}

/// The flags that say how the input is read.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Reading {
    /// Format of the input: line protocol or CSV [default: csv if FILE is named so, otherwise lp]
    #[arg(long, value_name = "F", value_enum)]
    format: Option<Format>,
    /// Encoding of the input: auto (UTF-8 or UTF-16), utf-8, utf-16, latin1, or bytes for any
    #[arg(long, value_name = "E", default_value = "auto")]
    encoding: Encoding,
    /// Load only this part of an export of several databases
    #[arg(long, value_name = "DB[:POLICY]")]
    context: Option<String>,
    #[command(flatten)]
    csv: Flags,
}

impl Reading {
    /// The same for a file, with the format that it has. Line protocol is what it is unless something else is said.
    pub(super) fn of(&self, file: Option<&Path>) -> Self {
        let format = self.format.or_else(|| file.is_some_and(is_csv).then_some(Format::Csv));
        Self { format: format.filter(|format| *format == Format::Csv), ..self.clone() }
    }

    fn is_csv(&self) -> bool {
        self.format == Some(Format::Csv)
    }

    /// Whether clean text would be read as something else, if it did not begin with a mark.
    pub(super) fn needs_mark(&self) -> bool {
        matches!(self.encoding, Encoding::Latin1 | Encoding::Utf16)
    }

    pub(super) fn decoder(&self) -> Decoder {
        Decoder::new(self.encoding)
    }

    /// What a carriage return without a newline may mean.
    pub(super) fn returns(&self) -> Returns {
        match self.encoding {
            _ if self.is_csv() => Returns::MayEndRows,
            Encoding::Bytes => Returns::AreText,
            _ => Returns::MayEndLines,
        }
    }

    /// Whether this is a table, and nothing says how its times are written.
    pub(super) fn guesses_times(&self) -> bool {
        self.is_csv() && !self.csv.has_time_format()
    }

    /// # Errors
    /// Flags that make no sense, or not together.
    pub(super) fn content(&self) -> Result<Content, Fail> {
        if !self.is_csv() {
            if self.csv != Flags::default() {
                return Err(Fail::usage(
                    "the flags for CSV need --format csv, or a FILE whose name ends in .csv",
                ));
            }
            let mut contexts = Contexts::new(self.context.clone());
            if self.encoding == Encoding::Bytes {
                contexts.form = Form::Bytes;
            }
            return Ok(Content::Lines(contexts));
        }
        if self.context.is_some() {
            return Err(Fail::usage("--context is for exports in line protocol, not for CSV"));
        }
        let settings = Settings::new(self.csv.clone()).map_err(Fail::usage)?;
        Ok(Content::Rows(Tables::new(settings)))
    }
}

/// Whether a file has the name of a table, compressed or not.
fn is_csv(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let name = [".gz", ".zst"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(&name);
    name.ends_with(".csv") || name.ends_with(".tsv")
}

#[cfg(test)]
impl Reading {
    /// As if these words were on the command line.
    pub(super) fn by(words: &[&str]) -> Self {
        use clap::Parser;
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            reading: Reading,
        }
        Line::try_parse_from([&["write"], words].concat()).unwrap().reading.of(None)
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
            assert_eq!(Reading::default().of(Some(Path::new(name))).is_csv(), csv, "{name}");
        }
        let lp = Reading { format: Some(Format::Lp), ..Reading::default() };
        assert_eq!(lp.of(Some(Path::new("a.csv"))), Reading::default());
        let csv = Reading { format: Some(Format::Csv), ..Reading::default() };
        assert!(csv.of(None).is_csv());
    }

    #[test]
    fn flags_of_another_format_are_refused() {
        let context = Some("a:b".to_owned());
        let csv = Reading { format: Some(Format::Csv), context, ..Reading::default() };
        assert!(matches!(csv.content(), Err(Fail::Usage(_))));
    }
}
