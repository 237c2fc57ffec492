//! Renames the databases, policies, measurements, tags and fields of an InfluxDB import, if Quorate
//! does not allow their names.
//!
//! Invariants: an allowed name stays unchanged. The new name of a database, policy, measurement or
//! field differs from all other names in the same scope, such as the other fields of the
//! measurement. So the data of two names is never merged.

use std::collections::HashSet;

use bytes::Bytes;
use quorate_protocol::{name, restore::RESTORING};

/// The database of InfluxDB's own statistics.
pub(crate) const INTERNAL_DATABASE: &str = "_internal";

/// The length in bytes to which an overlong name of a database or policy is cut. It leaves room for
/// a suffix that makes the name unique.
const TRUNCATED_NAME_BYTES: usize = name::MAX_BYTES - 8;

/// The names that are already in use in one scope, such as the fields of one measurement.
pub(crate) struct TakenNames(HashSet<Vec<u8>>);

impl TakenNames {
    pub(crate) fn new<'a>(taken: impl Iterator<Item = &'a [u8]>) -> Self {
        Self(taken.map(<[u8]>::to_vec).collect())
    }

    /// Appends `_` to `name` until it is unique, and then records and returns it.
    pub(crate) fn claim_unique_name(&mut self, mut name: String) -> String {
        while !self.0.insert(name.clone().into_bytes()) {
            name.push('_');
        }
        name
    }
}

/// Turns the name of a database or retention policy into one that Quorate allows. Forbidden
/// characters become `_`, and an overlong name is shortened.
pub(crate) fn fix_label(name: &str) -> String {
    let fix = |c: char| if name::is_printable(c) && !"/\\".contains(c) { c } else { '_' };
    let mut fixed =
        name.chars().map(fix).collect::<String>().replace(RESTORING, &RESTORING.replace('@', "_"));
    if fixed.len() > name::MAX_BYTES {
        fixed.truncate(fixed.floor_char_boundary(TRUNCATED_NAME_BYTES));
    }
    if fixed.is_empty() { "_".to_owned() } else { fixed }
}

pub(crate) fn fix_measurement(name: &str) -> String {
    // Only ASCII is replaced, so the result is UTF-8.
    String::from_utf8_lossy_owned(fix_measurement_bytes(name.as_bytes()))
}

pub(crate) fn fix_measurement_bytes(name: &[u8]) -> Vec<u8> {
    fix(name, b"#\t\0", b"")
}

pub(crate) fn fix_field(name: &str) -> String {
    String::from_utf8_lossy_owned(fix(name.as_bytes(), b"\t\0", b",= "))
}

/// Turns a tag key or tag value into one that Quorate allows. It need not be UTF-8.
pub(crate) fn fix_tag(name: &[u8]) -> Vec<u8> {
    fix(name, b"", b"")
}

/// Puts the bytes of `original` that are not UTF-8 back into a name that was planned for its lossy
/// text. Planning only replaces ASCII characters and appends a suffix, so the replacement
/// characters are still in their places.
pub(crate) fn with_bytes_of(original: &[u8], planned: &str) -> Bytes {
    let mut name = Vec::new();
    let mut rest = planned.as_bytes();
    for chunk in original.utf8_chunks().filter(|chunk| !chunk.invalid().is_empty()) {
        let (valid, after) = rest.split_at(chunk.valid().len());
        name.extend_from_slice(valid);
        name.extend_from_slice(chunk.invalid());
        rest = &after[char::REPLACEMENT_CHARACTER.len_utf8()..];
    }
    name.extend_from_slice(rest);
    name.into()
}

/// Replaces these bytes of `name` with `_`:
///
/// - every newline,
/// - the first byte, if it is in `leading`,
/// - a backslash that ends the name, or that precedes a byte in `escaped`.
fn fix(name: &[u8], leading: &[u8], escaped: &[u8]) -> Vec<u8> {
    let fixed = name.iter().enumerate().map(|(at, &byte)| match byte {
        b'\n' => b'_',
        b'\\' if name.get(at + 1).is_none_or(|next| escaped.contains(next)) => b'_',
        _ if at == 0 && leading.contains(&byte) => b'_',
        _ => byte,
    });
    fixed.collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::point::Point;

    use super::*;

    #[test]
    fn a_name_keeps_its_bytes_that_are_not_utf8() {
        let original = b"#K\xfcche \xb0C";
        let planned = fix_measurement(&String::from_utf8_lossy(original)) + "_";

        assert_eq!(&with_bytes_of(original, &planned)[..], b"_K\xfcche \xb0C_");
        assert_eq!(with_bytes_of("Küche".as_bytes(), "Küche_string"), "Küche_string");
    }

    #[test]
    fn exactly_the_names_that_points_refuse_are_fixed() {
        type Fix = fn(&str) -> String;
        let fixes: [Fix; 3] =
            [fix_measurement, |tag| String::from_utf8(fix_tag(tag.as_bytes())).unwrap(), fix_field];
        let is_allowed = |position: usize, name: &str| {
            let mut names = ["m", "t", "f"];
            names[position] = name;
            Point::builder(names[0]).tag(names[1], names[1]).field(names[2], 1.0).at(0).is_ok()
        };
        let alphabet = ["", "ä", "#", "\t", "\0", "\n", "\\", ",", "=", " ", "\""];
        let pairs = alphabet.map(|a| alphabet.map(|b| format!("{a}{b}")));
        let names = pairs.iter().flatten().flat_map(|two| alphabet.map(|c| format!("{two}{c}")));
        for name in names.filter(|name| !name.is_empty()) {
            for (position, fix) in fixes.iter().enumerate() {
                assert!(is_allowed(position, &fix(&name)), "{position} {name:?}");
                assert_eq!(fix(&name) == name, is_allowed(position, &name), "{position} {name:?}");
            }
        }
    }
}
