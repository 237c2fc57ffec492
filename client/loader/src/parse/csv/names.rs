//! Restores the names of columns in a list that was split at every comma, as the flags of
//! `quorate write` are. A name such as `Date Time, GMT+02:00` arrives in two pieces.
//!
//! Invariant: if every piece names a column by itself, the list stays as it is. Double quotes
//! around a name with a comma keep it together in any case.

use super::annotations::ColumnType;

/// Joins the pieces of each name that is in double quotes, and removes the quotes.
pub(super) fn unquoted(pieces: &[String]) -> Vec<String> {
    let mut names = Vec::new();
    let mut rest = pieces;
    while let Some((first, later)) = rest.split_first() {
        let opens = first.starts_with('"') && first.matches('"').count() == 1;
        let closing = later.iter().position(|piece| piece.contains('"')).filter(|_| opens);
        let (name, behind) = rest.split_at(closing.map_or(1, |at| at + 2));
        let name = name.join(",");
        names.push(if closing.is_some() { name.replacen('"', "", 2) } else { name });
        rest = behind;
    }
    names
}

/// Joins consecutive pieces that spell the name of a column. The longest name wins.
pub(super) fn of_columns(pieces: &[String], is_column: impl Fn(&str) -> bool) -> Vec<String> {
    if pieces.iter().all(|piece| is_column(piece)) {
        return pieces.to_vec();
    }

    let mut names = Vec::new();
    let mut rest = pieces;
    while !rest.is_empty() {
        let length = (2..=rest.len()).rfind(|length| is_column(&rest[..*length].join(",")));
        let (name, behind) = rest.split_at(length.unwrap_or(1));
        names.push(name.join(","));
        rest = behind;
    }
    names
}

/// Reads a list of `COLUMN=KIND`. A piece without a kind is the beginning of the next name.
///
/// # Errors
/// If the list does not end with a kind.
pub(super) fn with_kinds(pieces: &[String]) -> Result<Vec<(String, ColumnType)>, String> {
    let mut declared = Vec::new();
    let mut pending = Vec::new();
    for piece in unquoted(pieces) {
        pending.push(piece);
        let text = pending.join(",");
        let Some((name, kind)) = text.rsplit_once('=') else { continue };
        if let Some(kind) = ColumnType::read(kind) {
            declared.push((name.to_owned(), kind));
            pending.clear();
        }
    }

    if pending.is_empty() {
        return Ok(declared);
    }
    Err(format!(
        "--columns {:?} is not COLUMN=KIND, where KIND is float, integer, unsigned, boolean, \
         string, tag, measurement, time or ignore",
        pending.join(",")
    ))
}
