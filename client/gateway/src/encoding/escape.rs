//! Escapes the Prometheus labels and OTLP attributes that are not valid as tags.
//!
//! A tag cannot contain a newline or end with a backslash, and its key cannot be `time`. Such a
//! label is stored with its name and its value percent-encoded, and the tag `__escaped__` lists the
//! stored names of these labels, sorted and separated by commas. [`labels`] undoes this for remote
//! read.
//!
//! Invariants: all other labels stay unchanged, even in a series that has an escaped label.
//! Different sets of labels never become the same series. To ensure that, a label that is itself
//! called `__escaped__` is escaped too.

use std::{borrow::Cow, collections::HashSet};

use quorate_protocol::{
    batch::{MeasurementBuilder, SeriesRef},
    point::PointError,
};

/// The tag that lists the escaped labels of a series.
pub(crate) const MARKER: &[u8] = b"__escaped__";

/// The key and the value of a tag or of a label.
pub(crate) type EscapedTag<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// The series of a measurement that has these labels.
#[inline]
pub(crate) fn series(
    measurement: &mut MeasurementBuilder,
    labels: &[(&[u8], &[u8])],
) -> Result<SeriesRef, PointError> {
    // The batch checks every tag anyway, so usual labels are not searched twice.
    if !labels.iter().any(|(name, _)| is_reserved(name)) {
        match measurement.series(labels) {
            Err(PointError::Newline(_) | PointError::TrailingBackslash(_)) => {}
            found => return found,
        }
    }
    measurement.series(&tags(labels))
}

fn is_reserved(name: &[u8]) -> bool {
    name == b"time" || name == MARKER
}

/// Whether a label is stored as it is.
pub(crate) fn is_plain(name: &[u8], value: &[u8]) -> bool {
    let fits = |text: &[u8]| !text.ends_with(b"\\") && !text.contains(&b'\n');
    fits(name) && fits(value) && !is_reserved(name)
}

/// The tags for labels of which at least one must be escaped.
#[cold]
fn tags<'a>(labels: &[(&'a [u8], &'a [u8])]) -> Vec<EscapedTag<'a>> {
    let mut tags = Vec::<EscapedTag<'a>>::new();
    let mut escaped = Vec::new();
    for &(name, value) in labels {
        if is_plain(name, value) {
            tags.push((name.into(), value.into()));
            continue;
        }
        let key = encode(name, |at, byte| byte == b',' || (at == 0 && is_reserved(name)));
        escaped.push(key.clone());
        tags.push((key.into(), encode(value, |_, _| false).into()));
    }
    escaped.sort_unstable();
    tags.push((MARKER.into(), escaped.join(&b',').into()));
    tags
}

/// Percent-encodes percent signs, backslashes, newlines, and the bytes that `also` chooses by their
/// position and value.
fn encode(text: &[u8], also: impl Fn(usize, u8) -> bool) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(text.len() + 2);
    for (at, &byte) in text.iter().enumerate() {
        if matches!(byte, b'%' | b'\\' | b'\n') || also(at, byte) {
            encoded.extend(format!("%{byte:02X}").as_bytes());
        } else {
            encoded.push(byte);
        }
    }
    encoded
}

/// The labels that were stored as these tags.
pub(crate) fn labels(mut tags: Vec<EscapedTag<'_>>) -> Vec<EscapedTag<'_>> {
    let Some(marker) = tags.iter().position(|(key, _)| **key == *MARKER) else { return tags };
    let (_, list) = tags.remove(marker);
    let escaped: HashSet<&[u8]> = list.split(|byte| *byte == b',').collect();
    for (key, value) in tags.iter_mut().filter(|(key, _)| escaped.contains(&key[..])) {
        *key = decode(key).into();
        *value = decode(value).into();
    }
    tags
}

/// Undoes [`encode`]. A percent sign without two hexadecimal digits stays, because a line can carry
/// any text.
fn decode(text: &[u8]) -> Vec<u8> {
    percent_encoding::percent_decode(text).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use quorate_client::Batch;
    use quorate_protocol::point::key::{SeriesName, series_key};

    use super::*;

    fn key(labels: &[(&str, &str)]) -> Result<String, PointError> {
        let labels: Vec<_> = labels.iter().map(|(a, b)| (a.as_bytes(), b.as_bytes())).collect();
        let mut batch = Batch::new();
        let measurement = batch.measurement("m").unwrap();
        let series = series(measurement, &labels)?;
        Ok(String::from_utf8(measurement.series_key(series).to_vec()).unwrap())
    }

    fn restore(key: &str) -> BTreeMap<String, String> {
        let text = |bytes: Cow<'_, [u8]>| String::from_utf8(bytes.into_owned()).unwrap();
        let tags = SeriesName::parse(key.as_bytes()).tags.into_iter();
        let restored = labels(tags.map(|(key, value)| (key.into(), value.into())).collect());
        restored.into_iter().map(|(name, value)| (text(name), text(value))).collect()
    }

    #[test]
    fn a_marker_that_a_line_has_set_cannot_fail_a_read() {
        let restored = restore(r"m,__escaped__=a\,gone,a=%zz%41%4,b=%41");
        assert_eq!(restored, [("a".into(), "%zzA%4".into()), ("b".into(), "%41".into())].into());
    }

    #[test]
    fn only_labels_that_cannot_be_tags_are_escaped() {
        let cases: [(&[(&str, &str)], &str); 5] = [
            (&[("p", "C:%5C"), ("q", "a\\b")], r"m,p=C:%5C,q=a\b"),
            (&[("p", "C:\\"), ("q", "5%")], "m,__escaped__=p,p=C:%5C,q=5%"),
            (&[("b", "5%\n"), ("a", "\\a\\")], r"m,__escaped__=a\,b,a=%5Ca%5C,b=5%25%0A"),
            (&[("time", "noon")], "m,%74ime=noon,__escaped__=%74ime"),
            (&[("__escaped__", "p")], "m,%5F_escaped__=p,__escaped__=%5F_escaped__"),
        ];
        for (labels, expected) in cases {
            assert_eq!(key(labels).unwrap(), expected);
        }
    }

    proptest! {
        #[test]
        fn reading_can_undo_the_mapping(
            labels in prop::collection::btree_map(
                "time|__escaped__|[ab,= %\\\\\n]{1,3}",
                "[a5C,= %é\\\\\n]{1,5}",
                0..4,
            ),
        ) {
            let pairs: Vec<_> = labels.iter().map(|(a, b)| (a.as_str(), b.as_str())).collect();
            let stored = key(&pairs).unwrap();
            prop_assert_eq!(&restore(&stored), &labels);
            if let Ok(plain) = series_key(b"m", &pairs)
                && !labels.keys().any(|name| is_reserved(name.as_bytes()))
            {
                prop_assert_eq!(stored.as_bytes(), plain);
            }
        }
    }
}
