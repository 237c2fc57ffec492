//! Encodes the note that marks a record of a spool as refused, and gives the cluster's reason for
//! each of its points. `docs/spec/spools.md` describes the format.
//!
//! Invariant: the note stands before the record's lines, and is not valid line protocol. So a
//! release that does not know the note does not send the record either, but saves it in `refused/`.
//! This module does no I/O.

use std::{collections::BTreeMap, sync::Arc};

/// The first line of a note. No point has such a line, because it lacks fields.
const NOTE_HEADER: &str = "refused\n";

/// The reasons of a record may take this many bytes more than its lines. Beyond that, each is
/// truncated.
const SPARE_BYTES: usize = 4 << 10;

/// Encodes the note for lines of `line_bytes` bytes, with one reason for each point.
pub(super) fn encode(reasons: &[String], line_bytes: usize) -> Vec<u8> {
    let mut note = format!("{NOTE_HEADER}#");
    let mut numbers = BTreeMap::new();
    let mut different = Vec::new();
    for reason in reasons {
        let number = numbers.entry(reason).or_insert_with(|| {
            different.push(reason);
            different.len() - 1
        });
        note.push_str(&format!(" {number}"));
    }
    note.push('\n');

    let limit = (line_bytes + SPARE_BYTES) / different.len().max(1);
    for reason in different {
        note.push_str(&comment(reason, limit));
    }
    note.into_bytes()
}

/// Decodes the note at the start of `text`. Returns the reason for each point, and the length of
/// the note. Both are empty if there is no note, and the result is `None` if the note is malformed.
pub(super) fn decode(text: &[u8]) -> Option<(Vec<Arc<str>>, usize)> {
    let Some(rest) = text.strip_prefix(NOTE_HEADER.as_bytes()) else {
        return Some((Vec::new(), 0));
    };
    let mut lines = rest.split_inclusive(|byte| *byte == b'\n');
    let mut length = NOTE_HEADER.len();
    let mut next_comment = || {
        let line = lines.next()?;
        length += line.len();
        str::from_utf8(line).ok()?.strip_prefix("# ")?.strip_suffix('\n')
    };

    let numbers = next_comment()?;
    let mut different: Vec<Arc<str>> = Vec::new();
    let mut reasons = Vec::new();
    for number in numbers.split(' ') {
        let number: usize = number.parse().ok()?;
        if number == different.len() {
            different.push(next_comment()?.into());
        }
        reasons.push(Arc::clone(different.get(number)?));
    }
    Some((reasons, length))
}

/// Makes a comment of line protocol from at most `limit` bytes of a reason.
pub(super) fn comment(reason: &str, limit: usize) -> String {
    // An unbalanced quote could turn the following lines into part of a string.
    let reason = reason.replace('"', "'").replace(['\n', '\r', '\\'], " ");
    format!("# {}\n", &reason[..reason.floor_char_boundary(limit)])
}
