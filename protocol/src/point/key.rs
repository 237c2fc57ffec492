//! Builds, checks and splits series keys, such as `cpu,host=a,region=eu`, which identify a series.
//! A key is the escaped measurement followed by `,key=value` for each tag. The tags are sorted
//! bytewise by their escaped keys.
//!
//! Invariant: a series has exactly one key, whether it came from a line, a [`super::PointBuilder`]
//! or a decoded batch. Names in a key are *escaped*: a comma, a space and (in tags) an equals sign
//! are literal exactly if a backslash precedes them. Every other backslash is literal too. The
//! builder, the parser, the batch codec and queries use this module.

use std::{borrow::Cow, ops::Range};

use super::{MAX_KEY_LEN, Part, PointError};
use crate::find::find;

/// Appends a measurement name, escaped.
pub fn escape_measurement(out: &mut Vec<u8>, name: &[u8]) {
    escape(out, name, |byte| matches!(byte, b',' | b' '));
}

/// Appends a tag's key or value, escaped.
pub fn escape_tag(out: &mut Vec<u8>, name: &[u8]) {
    escape(out, name, |byte| matches!(byte, b',' | b' ' | b'='));
}

fn escape(out: &mut Vec<u8>, name: &[u8], special: impl Fn(u8) -> bool) {
    if !name.iter().any(|byte| special(*byte)) {
        out.extend_from_slice(name);
        return;
    }
    for &byte in name {
        if special(byte) {
            out.push(b'\\');
        }
        out.push(byte);
    }
}

/// Removes the escapes from a measurement name.
#[must_use]
pub fn unescape_measurement(name: &[u8]) -> Vec<u8> {
    unescape(name, |byte| matches!(byte, b',' | b' '))
}

/// Removes the escapes from a measurement name. Unlike [`unescape_measurement`], it borrows a name
/// that has no escapes.
pub(crate) fn unescaped_measurement(name: &[u8]) -> Cow<'_, [u8]> {
    if find(name, b'\\', b'\\').is_some() { unescape_measurement(name).into() } else { name.into() }
}

/// Removes the escapes from a tag key or value.
#[must_use]
pub fn unescape_tag(name: &[u8]) -> Vec<u8> {
    unescape(name, |byte| matches!(byte, b',' | b' ' | b'='))
}

/// Removes the escapes from a tag key or value. Unlike [`unescape_tag`], it borrows a name that has
/// no escapes, which is the usual case.
#[must_use]
pub fn unescaped_tag(name: &[u8]) -> Cow<'_, [u8]> {
    if find(name, b'\\', b'\\').is_some() { unescape_tag(name).into() } else { name.into() }
}

/// Removes the escapes from a field name of a line. Unlike in tags, quotes may be escaped too.
#[must_use]
pub(crate) fn unescape_field(name: &[u8]) -> Vec<u8> {
    unescape(name, |byte| matches!(byte, b',' | b' ' | b'=' | b'"'))
}

fn unescape(name: &[u8], special: impl Fn(u8) -> bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(name.len());
    for (at, &byte) in name.iter().enumerate() {
        if byte == b'\\' && name.get(at + 1).is_some_and(|next| special(*next)) {
            continue;
        }
        out.push(byte);
    }
    out
}

/// The canonical key of a series, from unescaped names in any order.
///
/// # Errors
/// Fails if a name is empty or cannot be expressed in a key, if a tag is given twice, or if the key
/// is too long.
pub fn series_key<K, V>(measurement: &[u8], tags: &[(K, V)]) -> Result<Vec<u8>, PointError>
where
    K: AsRef<[u8]>,
    V: AsRef<[u8]>,
{
    check_measurement(measurement)?;
    let mut key = Vec::with_capacity(measurement.len() + 32 * tags.len());
    escape_measurement(&mut key, measurement);
    append_tags(&mut key, tags)?;
    if key.len() > MAX_KEY_LEN {
        return Err(PointError::KeyTooLong { len: key.len() });
    }
    Ok(key)
}

/// Appends the tags of a series to its escaped measurement, sorted.
pub(crate) fn append_tags<K, V>(out: &mut Vec<u8>, tags: &[(K, V)]) -> Result<(), PointError>
where
    K: AsRef<[u8]>,
    V: AsRef<[u8]>,
{
    let start = out.len();
    // For each tag: its byte range relative to `start`, including its comma, and the length of its
    // key.
    let mut pairs: Vec<(Range<usize>, usize)> = Vec::with_capacity(tags.len());
    for (key, value) in tags {
        check_tag(key.as_ref(), Part::TagKey)?;
        check_tag(value.as_ref(), Part::TagValue)?;
        let from = out.len();
        out.push(b',');
        escape_tag(out, key.as_ref());
        let len = out.len() - from - 1;
        out.push(b'=');
        escape_tag(out, value.as_ref());
        pairs.push((from - start..out.len() - start, len));
    }

    let given = &out[start..];
    let name = |pair: &(Range<usize>, usize)| &given[pair.0.start + 1..][..pair.1];
    let sorted = pairs.is_sorted_by(|a, b| name(a) < name(b));
    if sorted {
        return Ok(());
    }

    pairs.sort_by(|a, b| name(a).cmp(name(b)));
    for two in pairs.windows(2) {
        if name(&two[0]) == name(&two[1]) {
            return Err(PointError::DuplicateTag(unescape_tag(name(&two[0])).into()));
        }
    }

    let given = out.split_off(start);
    for (range, _) in pairs {
        out.extend_from_slice(&given[range]);
    }
    Ok(())
}

/// Refuses measurement names (unescaped) that line protocol cannot express.
pub(crate) fn check_measurement(name: &[u8]) -> Result<(), PointError> {
    if matches!(name.first(), Some(b'#' | b'\t' | 0)) {
        return Err(PointError::Leading(Part::Measurement));
    }
    check_tag(name, Part::Measurement)
}

/// Refuses tag keys and values (unescaped) that line protocol cannot express.
pub(crate) fn check_tag(name: &[u8], part: Part) -> Result<(), PointError> {
    if name.is_empty() {
        return Err(PointError::Empty(part));
    }
    if name.ends_with(b"\\") {
        return Err(PointError::TrailingBackslash(part));
    }
    if find(name, b'\n', b'\n').is_some() {
        return Err(PointError::Newline(part));
    }
    Ok(())
}

/// Refuses field names (unescaped) that line protocol cannot express.
pub(crate) fn check_field_name(name: &[u8]) -> Result<(), PointError> {
    check_tag(name, Part::Field)?;
    if matches!(name.first(), Some(b'\t' | 0)) {
        return Err(PointError::Leading(Part::Field));
    }
    let ambiguous = |two: &[u8]| two[0] == b'\\' && matches!(two[1], b',' | b'=' | b' ');
    if name.contains(&b'\\') && name.windows(2).any(ambiguous) {
        return Err(PointError::AmbiguousBackslash(Part::Field));
    }
    Ok(())
}

/// Checks that line protocol can express the unescaped measurement name and field name of a new
/// field. Otherwise the field's data could be exported as line protocol, but not imported again.
/// This is more lenient than the checks for points. For example, it allows a newline after a
/// backslash.
///
/// # Errors
/// The first rule that a name breaks.
pub fn check_new_field(measurement: &[u8], field: &[u8]) -> Result<(), PointError> {
    if matches!(measurement.first(), Some(b'#' | b'\t' | 0)) {
        return Err(PointError::Leading(Part::Measurement));
    }
    for (name, part) in [(measurement, Part::Measurement), (field, Part::Field)] {
        if name.ends_with(b"\\") {
            return Err(PointError::TrailingBackslash(part));
        }
        if has_bare_newline(name) {
            return Err(PointError::Newline(part));
        }
    }
    Ok(())
}

/// Whether a name has a newline without a backslash before it, which would end the line.
pub(crate) fn has_bare_newline(name: &[u8]) -> bool {
    name.first() == Some(&b'\n') || name.windows(2).any(|two| two[1] == b'\n' && two[0] != b'\\')
}

/// The escaped measurement of a key.
#[must_use]
pub fn measurement_of(key: &[u8]) -> &[u8] {
    &key[..end_of(key, 0, b',')]
}

/// The tags of a key, escaped, in key order.
pub fn tags_of(key: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut at = measurement_of(key).len();
    std::iter::from_fn(move || {
        if at >= key.len() {
            return None;
        }
        let start = at + 1;
        let equals = end_of(key, start, b'=');
        let value = (equals + 1).min(key.len());
        at = end_of(key, value, b',');
        Some((&key[start.min(equals)..equals], &key[value..at]))
    })
}

/// Measurement and tags of a series, unescaped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeriesName {
    /// The measurement.
    pub measurement: Vec<u8>,
    /// The tags, in key order.
    pub tags: Vec<(Vec<u8>, Vec<u8>)>,
}

impl SeriesName {
    /// Takes a canonical key apart.
    #[must_use]
    pub fn parse(key: &[u8]) -> Self {
        Self {
            measurement: unescape_measurement(measurement_of(key)),
            tags: tags_of(key).map(|(k, v)| (unescape_tag(k), unescape_tag(v))).collect(),
        }
    }

    /// The value of a tag.
    #[must_use]
    pub fn tag(&self, key: &[u8]) -> Option<&[u8]> {
        self.tags.iter().find(|(k, _)| k == key).map(|(_, v)| &v[..])
    }
}

/// The position of the first unescaped `stop` after `from`, or the end of the key. The byte at
/// `from` is skipped, because the first byte of a name is always literal.
fn end_of(key: &[u8], from: usize, stop: u8) -> usize {
    let mut at = from + 1;
    while let Some(ahead) = key.get(at..).and_then(|rest| find(rest, stop, stop)) {
        at += ahead;
        if key[at - 1] != b'\\' {
            return at;
        }
        at += 1;
    }
    key.len()
}

/// Whether this is the canonical key of a series.
#[must_use]
pub fn is_series_key(key: &[u8]) -> bool {
    let mut last = None;
    key.len() <= MAX_KEY_LEN
        && is_escaped_measurement(measurement_of(key))
        && tags_of(key).all(|(name, value)| {
            let ascends = last.replace(name).is_none_or(|last| last < name);
            ascends && is_escaped_tag_key(name) && is_escaped_tag_value(value)
        })
}

/// Whether this is a validly escaped measurement name for a series key.
pub(crate) fn is_escaped_measurement(name: &[u8]) -> bool {
    !matches!(name.first(), None | Some(b',' | b' ')) && no_bare(name, |b| matches!(b, b',' | b' '))
}

/// Whether this is a validly escaped tag key for a series key.
pub(crate) fn is_escaped_tag_key(name: &[u8]) -> bool {
    let special = |byte| matches!(byte, b',' | b' ' | b'=');
    !name.first().is_none_or(|byte| special(*byte)) && no_bare(name, special)
}

/// Whether this is a validly escaped tag value for a series key. Its first byte may be an equals
/// sign.
pub(crate) fn is_escaped_tag_value(name: &[u8]) -> bool {
    let special = |byte| matches!(byte, b',' | b' ' | b'=');
    !matches!(name.first(), None | Some(b',' | b' ')) && no_bare(name, special)
}

/// Whether a name has any byte that matters for escaping. Most names have none, and this loop has
/// no branch.
fn may_be_special(name: &[u8]) -> bool {
    const IS_SPECIAL_BYTE: [bool; 256] = {
        let mut table = [false; 256];
        let mut byte = 0;
        while byte < table.len() {
            table[byte] = matches!(byte as u8, b',' | b' ' | b'=' | b'\\' | b'\n');
            byte += 1;
        }
        table
    };
    name.iter().fold(false, |found, byte| found | IS_SPECIAL_BYTE[usize::from(*byte)])
}

fn no_bare(name: &[u8], special: impl Fn(u8) -> bool) -> bool {
    if !may_be_special(name) {
        return true;
    }
    let mut previous = 0;
    for (at, &byte) in name.iter().enumerate() {
        if byte == b'\n' && previous != b'\\' {
            return false;
        }
        if at > 0 && previous != b'\\' && special(byte) {
            return false;
        }
        previous = byte;
    }
    previous != b'\\'
}
