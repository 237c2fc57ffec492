//! Recognises the rows of units that loggers and spreadsheets put under a header.
//!
//! Invariant: a row that has a time or a reading is never a row of units, and neither is a row that
//! has text only in columns of text. Such a row is data, so it is loaded or rejected.

use super::{
    header::ColumnRole,
    number::{DecimalMark, ParsedNumber, number},
    rows::{ColumnEntry, CsvRowFormat},
};

/// Maximum number of rows of units under one header.
pub(super) const MAX_UNIT_ROWS: u8 = 5;
/// The number of later rows that show which columns have numbers.
const LOOKAHEAD_ROWS: usize = 20;

impl CsvRowFormat {
    /// Whether a row under the header has units or other labels. `later` is the text that follows
    /// it, as far as it has been read.
    pub(super) fn is_unit_row(&self, row: &str, later: &[u8]) -> bool {
        let labelled = self.with_entries(row, |entries| Ok(labelled_columns(entries)));
        let labelled = labelled.unwrap_or_default();
        if labelled.is_empty() || self.check_time(row).is_ok() {
            return false;
        }

        let lines = later.split(|byte| *byte == b'\n').take(LOOKAHEAD_ROWS);
        let data: Vec<&str> = lines
            .filter_map(|line| std::str::from_utf8(line).ok())
            .filter(|line| self.check_time(line).is_ok())
            .collect();
        let has_reading_under_label = |row: &&str| {
            let found = self.with_entries(row, |entries| {
                let mut under = labelled.iter().filter_map(|at| entries.get(*at));
                Ok(under.any(|entry| !entry.text.is_empty() && !is_word(entry.text)))
            });
            found.unwrap_or_default()
        };
        data.is_empty() || data.iter().any(has_reading_under_label)
    }
}

/// The positions of the fields that have words; none if the row has a number. `1` is the unit of a
/// ratio.
fn labelled_columns(entries: &[ColumnEntry<'_>]) -> Vec<usize> {
    let mut labelled = Vec::new();
    for (at, ColumnEntry { column, text, .. }) in entries.iter().enumerate() {
        match column.role {
            ColumnRole::Time if text.starts_with(|c: char| c.is_ascii_digit()) => {
                return Vec::new();
            }
            ColumnRole::Field(_) if is_word(text) => labelled.push(at),
            ColumnRole::Field(_) if *text != "1" && text.contains(char::is_numeric) => {
                return Vec::new();
            }
            _ => {}
        }
    }
    labelled
}

/// Whether a cell is neither a placeholder nor a number with any decimal mark.
fn is_word(text: &str) -> bool {
    let is_not_number =
        |comma| number(text, DecimalMark { comma, is_given: true }) == ParsedNumber::Not;
    is_not_number(false) && is_not_number(true)
}
