//! Recognises the rows of units that loggers and spreadsheets put under a header.
//!
//! Invariant: a row that has a time or a reading is never a row of units, and neither is a row that
//! has text only in columns of text. Nor is the first row if its time is empty and it has any text
//! in such a column. Such rows are data, so they are loaded or rejected.

use std::collections::BTreeSet;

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
    /// it, as far as it has been read. `follows_units` says that the row above has units.
    pub(super) fn is_unit_row(&self, row: &str, later: &[u8], follows_units: bool) -> bool {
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

        // The labelled columns in which later rows have readings, and those with text.
        let mut with_readings = BTreeSet::new();
        let mut with_text = BTreeSet::new();
        for row in &data {
            let _ = self.with_entries(row, |entries| {
                for (at, entry) in labelled.iter().filter_map(|at| Some((*at, entries.get(*at)?))) {
                    if !entry.text.is_empty() && !is_word(entry.text) {
                        with_readings.insert(at);
                    } else if is_word(entry.text) && !self.settings.is_placeholder(entry.text, None)
                    {
                        with_text.insert(at);
                    }
                }
                Ok(())
            });
        }

        let has_time_label = self.with_entries(row, |entries| {
            let mut times = entries.iter().filter(|entry| entry.column.role == ColumnRole::Time);
            Ok(times.any(|entry| !entry.text.is_empty()))
        });
        let may_label_text = follows_units || has_time_label.unwrap_or_default();
        data.is_empty()
            || (!with_readings.is_empty()
                && (may_label_text || with_text.is_subset(&with_readings)))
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
