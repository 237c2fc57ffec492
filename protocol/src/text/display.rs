//! Makes text from users safe for logs and spreadsheets, and formats counts for messages.
//!
//! Invariant: text that needs no change is borrowed.

use std::borrow::Cow;

/// The maximum number of characters of a text in a log line. The journal of systemd splits lines of
/// more than 48 KiB.
const MAX_LOGGED: usize = 4_000;

/// The text, or its beginning and an ellipsis if it is too long for a log line.
#[must_use]
pub fn abridged(text: &str) -> Cow<'_, str> {
    match text.char_indices().nth(MAX_LOGGED) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}

/// Whether a spreadsheet may run a cell with this text as a formula.
#[must_use]
pub fn is_formula(text: &str) -> bool {
    text.trim_start_matches(' ').starts_with(['=', '+', '-', '@', '\t', '\r'])
}

/// Guards a CSV cell against formula injection by putting an apostrophe before it. A text that
/// begins with apostrophes and then a formula, such as `'=1`, also gets one more apostrophe.
#[must_use]
pub fn guard(text: &str) -> Cow<'_, str> {
    if is_formula(text.trim_start_matches('\'')) { format!("'{text}").into() } else { text.into() }
}

/// A number with a noun whose plural ends in "s", such as "1 hint" or "2 more shards".
#[doc(hidden)]
pub fn counted(number: impl ToString, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}
