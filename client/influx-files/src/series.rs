//! InfluxDB's keys: the series as line protocol writes it, a separator, and the raw name of the
//! field.
//!
//! A backslash escapes only the few bytes that need it, and never another backslash.

pub(crate) const FIELD_SEPARATOR: &[u8] = b"#!~#";

/// The position of the first separator. The name of a field may contain further ones.
pub(crate) fn find_separator(key: &[u8]) -> Option<usize> {
    key.windows(FIELD_SEPARATOR.len()).position(|window| window == FIELD_SEPARATOR)
}

/// Whether bytes can be a key. The search begins at the end, because the name of the field is
/// short.
pub(crate) fn is_key(bytes: &[u8]) -> bool {
    bytes.windows(FIELD_SEPARATOR.len()).rev().any(|window| window == FIELD_SEPARATOR)
}

/// Splits a key into its series and its field.
pub(crate) fn split(key: &[u8]) -> (&[u8], &[u8]) {
    match find_separator(key) {
        Some(position) => (&key[..position], &key[position + FIELD_SEPARATOR.len()..]),
        None => (key, &[]),
    }
}

/// The names in a series, without escapes. They need not be UTF-8.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeriesName {
    /// The measurement.
    pub measurement: Vec<u8>,
    /// The key and value of each tag that has a value. InfluxDB sorts them by their escaped form,
    /// so they may not be sorted here.
    pub tags: Vec<(Vec<u8>, Vec<u8>)>,
}

impl SeriesName {
    /// Parses the part of a key before its field. Different bytes can give the same name.
    #[must_use]
    pub fn parse(series: &[u8]) -> Self {
        let (measurement, mut rest) = split_unescaped(series, b',');
        let mut tags = Vec::new();

        while let Some(text) = rest {
            let (tag, later) = split_unescaped(text, b',');
            let (key, value) = split_unescaped(tag, b'=');
            let value = value.unwrap_or_default();
            if !value.is_empty() {
                tags.push((unescape(key, b", ="), unescape(value, b", =")));
            }
            rest = later;
        }

        Self { measurement: unescape(measurement, b", =\""), tags }
    }
}

/// Returns the bytes before and after the first `delimiter` that follows no backslash.
#[doc(hidden)]
#[must_use]
pub fn split_unescaped(text: &[u8], delimiter: u8) -> (&[u8], Option<&[u8]>) {
    let mut previous = 0;

    for (position, &byte) in text.iter().enumerate() {
        if byte == delimiter && previous != b'\\' {
            return (&text[..position], Some(&text[position + 1..]));
        }
        previous = byte;
    }

    (text, None)
}

fn unescape(text: &[u8], escaped: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());

    for (position, &byte) in text.iter().enumerate() {
        let is_escape =
            byte == b'\\' && text.get(position + 1).is_some_and(|next| escaped.contains(next));
        if !is_escape {
            plain.push(byte);
        }
    }

    plain
}
