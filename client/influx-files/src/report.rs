//! What a reader tells about the files besides their values. Every list of such sentences has a
//! bounded length.

use std::{fmt, ops::RangeInclusive};

use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// A list keeps this many sentences, and counts the rest.
const MAX_LISTED: usize = 100;

/// A name in a sentence is cut after this many bytes.
const MAX_NAME_BYTES: usize = 300;

/// Values that InfluxDB once stored, and that cannot be read. It displays as one sentence.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Damage(String);

impl fmt::Display for Damage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// A fact about the files that is no damage. It displays as one sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remark {
    text: String,
    is_warning: bool,
}

impl Remark {
    const fn new(text: String) -> Self {
        Self { text, is_warning: false }
    }

    /// Whether the result may differ from what InfluxDB has shown.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        self.is_warning
    }
}

impl fmt::Display for Remark {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

/// Collects damage and remarks.
#[derive(Debug, Default)]
pub(crate) struct DamageReport {
    damage: Vec<Damage>,
    unlisted_damage: u64,
    remarks: Vec<Remark>,
    unlisted_remarks: u64,
}

impl DamageReport {
    pub(crate) fn damage(&mut self, text: fmt::Arguments<'_>) {
        if self.damage.len() < MAX_LISTED {
            self.damage.push(Damage(text.to_string()));
        } else {
            self.unlisted_damage += 1;
        }
    }

    pub(crate) fn remark(&mut self, text: fmt::Arguments<'_>) {
        if self.remarks.len() < MAX_LISTED {
            self.remarks.push(Remark::new(text.to_string()));
        } else {
            self.unlisted_remarks += 1;
        }
    }

    /// Adds a warning. It is always listed, so the caller must not add one for each file.
    pub(crate) fn warn(&mut self, text: fmt::Arguments<'_>) {
        self.remarks.insert(0, Remark { is_warning: true, ..Remark::new(text.to_string()) });
    }

    /// Takes the damage. `place` says where the damage lies that is only counted.
    pub(crate) fn take_damage(&mut self, place: impl fmt::Display) -> Vec<Damage> {
        let unlisted = std::mem::take(&mut self.unlisted_damage);
        if unlisted > 0 {
            self.damage.push(Damage(format!(
                "{unlisted} more parts of {place} are damaged, and are left out"
            )));
        }

        std::mem::take(&mut self.damage)
    }

    pub(crate) fn into_remarks(mut self) -> Vec<Remark> {
        if self.unlisted_remarks > 0 {
            let text =
                format!("{} more warnings of this kind are not listed", self.unlisted_remarks);
            self.remarks.push(Remark::new(text));
        }

        self.remarks
    }
}

/// Displays bytes from a file, without the control characters that would act on a terminal.
pub(crate) struct PrintableBytes<'a>(pub(crate) &'a [u8]);

impl fmt::Display for PrintableBytes<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self.0[..self.0.len().min(MAX_NAME_BYTES)];

        for chunk in shown.utf8_chunks() {
            for character in chunk.valid().chars() {
                if character.is_control() {
                    write!(formatter, "{}", character.escape_default())?;
                } else {
                    write!(formatter, "{character}")?;
                }
            }
            write!(formatter, "{}", chunk.invalid().escape_ascii())?;
        }

        if shown.len() < self.0.len() {
            formatter.write_str("…")?;
        }
        Ok(())
    }
}

/// Displays a key as its field and series.
pub(crate) struct KeyName<'a>(pub(crate) &'a [u8]);

impl fmt::Display for KeyName<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (series, field) = crate::series::split(self.0);
        write!(
            formatter,
            "the field \"{}\" of the series \"{}\"",
            PrintableBytes(field),
            PrintableBytes(series)
        )
    }
}

/// Displays a range of times in RFC 3339.
pub(crate) struct DisplayTimeRange(pub(crate) RangeInclusive<i64>);

impl fmt::Display for DisplayTimeRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "from {} to {}", rfc3339(*self.0.start()), rfc3339(*self.0.end()))
    }
}

pub(crate) fn rfc3339(nanoseconds: i64) -> String {
    let moment = OffsetDateTime::from_unix_timestamp_nanos(nanoseconds.into()).ok();
    moment
        .and_then(|moment| moment.format(&Rfc3339).ok())
        .unwrap_or_else(|| nanoseconds.to_string())
}
