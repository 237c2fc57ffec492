//! The CSV that `quorate query` writes, as far as the writer and the loader have to agree on it.
//!
//! Invariants: every text loads back as it was, because it is quoted if it would otherwise be trimmed or taken for
//! something else. [`unguard`] undoes [`guard`] for every text.

use std::borrow::Cow;

use super::{
    annotations::Head,
    cells::{quote, quoted},
    number::{Marks, Number, number},
    value::is_boolean,
};

/// The header before the names of the fields.
pub(crate) const HEADER: &str = "time,measurement,tags";

/// Whether a row is such a header. In its table a quoted cell is text, and the columns behind these three are fields.
pub(super) fn is_header(row: &str) -> bool {
    row.strip_prefix(HEADER).is_some_and(|rest| rest.starts_with(','))
}

/// The cell for a measurement, or for the tags of a series.
pub(crate) fn key_cell(text: &str) -> String {
    quote(text, b',')
}

/// The cell for the name of a field.
pub(crate) fn name_cell(name: &str) -> String {
    if Head::read(name).name == name { key_cell(name) } else { key_cell(&format!("{name}|field")) }
}

/// The cell for the value of a string field.
pub(crate) fn text_cell(text: &str) -> String {
    let is_text = number(text, Marks::default()) == Number::Not && !is_boolean(text);
    if is_text { key_cell(text) } else { quoted(text) }
}

/// Whether a spreadsheet may run a cell with this text as a formula.
pub(crate) fn is_formula(text: &str) -> bool {
    text.trim_start_matches(' ').starts_with(['=', '+', '-', '@', '\t', '\r'])
}

/// Puts an apostrophe before a formula, and before a text that looks like a guarded one.
pub(crate) fn guard(text: &str) -> Cow<'_, str> {
    if is_formula(text.trim_start_matches('\'')) { format!("'{text}").into() } else { text.into() }
}

/// Takes away the apostrophe that [`guard`] has added.
pub(super) fn unguard(text: &str) -> &str {
    text.strip_prefix('\'').filter(|rest| is_formula(rest.trim_start_matches('\''))).unwrap_or(text)
}
