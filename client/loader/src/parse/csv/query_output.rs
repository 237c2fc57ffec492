//! The CSV dialect that `quorate query` writes and the loader reads back.
//!
//! Invariants: every text loads back unchanged, because it is quoted if it would otherwise be
//! trimmed or read as another type. [`CsvOptions::spreadsheet`](crate::CsvOptions::spreadsheet)
//! undoes [`guard`] for every text.

pub use quorate_protocol::text::{guard, is_formula};

use super::{
    annotations::HeaderCell,
    cells::{quote, quoted},
    number::{DecimalMark, ParsedNumber, number},
    value::is_boolean,
};

/// The start of the header. The names of the fields follow it.
pub const HEADER: &str = "time,measurement,tags";

/// Whether a row is a header of this dialect, in which quoted cells are strings and all further
/// columns are fields.
pub(super) fn is_header(row: &str) -> bool {
    row.strip_prefix(HEADER).is_some_and(|rest| rest.starts_with(','))
}

/// The cell for a measurement, or for the tags of a series.
#[must_use]
pub fn key_cell(text: &str) -> String {
    quote(text, b',')
}

/// The cell for the name of a field.
#[must_use]
pub fn name_cell(name: &str) -> String {
    if HeaderCell::read(name).name == name {
        key_cell(name)
    } else {
        key_cell(&format!("{name}|field"))
    }
}

/// The cell for the value of a string field.
#[must_use]
pub fn text_cell(text: &str) -> String {
    let is_text = number(text, DecimalMark::default()) == ParsedNumber::Not && !is_boolean(text);
    if is_text { key_cell(text) } else { quoted(text) }
}

/// Takes away the apostrophe that [`guard`] has added.
pub(super) fn unguard(text: &str) -> &str {
    text.strip_prefix('\'').filter(|rest| is_formula(rest.trim_start_matches('\''))).unwrap_or(text)
}
