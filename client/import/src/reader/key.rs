//! Reads the series keys that InfluxDB lists, such as `cpu,host=a`.
//!
//! Invariant: a key gives the tags that InfluxDB's answers show for its series, because InfluxDB
//! reads them from the key in the same way.

use std::borrow::Cow;

use quorate_influx_files::split_unescaped;
use quorate_protocol::point::key::{unescape_measurement, unescaped_tag};

/// A name without its escapes.
pub(crate) type UnescapedName<'a> = Cow<'a, [u8]>;

/// The tags of a series.
pub(crate) struct ParsedTags<'a> {
    pub(crate) pairs: Vec<(UnescapedName<'a>, UnescapedName<'a>)>,
    /// Whether InfluxDB's index may have other tags. A backslash at the end of a name looks like an
    /// escape in the key.
    pub(super) is_ambiguous: bool,
}

impl<'a> ParsedTags<'a> {
    pub(crate) fn of(key: &'a [u8]) -> Self {
        let mut rest = split_unescaped(key, b',').1;
        let mut tags = Self { pairs: Vec::new(), is_ambiguous: false };
        while let Some(text) = rest {
            let (name, after) = split_unescaped(text, b'=');
            let (value, after) = split_unescaped(after.unwrap_or_default(), b',');

            // An empty value or a stray separator shows that a final backslash was read as an
            // escape.
            tags.is_ambiguous |= value.is_empty()
                || split_unescaped(name, b',').1.or(split_unescaped(value, b'=').1).is_some();
            if !value.is_empty() {
                tags.pairs.push((unescaped_tag(name), unescaped_tag(value)));
            }
            rest = after;
        }
        tags
    }

    /// The value of a tag. It is empty if the series lacks the tag.
    pub(super) fn value(&self, key: &[u8]) -> &[u8] {
        self.pairs.iter().find(|pair| *pair.0 == *key).map_or(&[], |pair| &pair.1)
    }
}

pub(crate) fn measurement(key: &[u8]) -> Vec<u8> {
    unescape_measurement(split_unescaped(key, b',').0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_separators_are_escaped() {
        let key = br#"a\ "b"\,c\d\=,k\ \=\,"=v\ \=\\,"\w,z=C:\"#;
        assert_eq!(*measurement(key), *br#"a "b",c\d\="#);
        let tags = ParsedTags::of(key);
        assert_eq!((tags.pairs.len(), tags.is_ambiguous), (2, false));
        assert_eq!(tags.value(br#"k =,""#), br#"v =\,"\w"#);
        assert_eq!((tags.value(b"z"), tags.value(b"y")), (&br"C:\"[..], &b""[..]));
    }

    #[test]
    fn a_backslash_before_a_separator_is_ambiguous() {
        for key in [r"m,disk=C:\,host=a", r"m,disk\=C", r"m,disk\=C,host=a"] {
            assert!(ParsedTags::of(key.as_bytes()).is_ambiguous, "{key}");
        }
    }
}
