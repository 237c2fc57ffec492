//! The filter that selects the rows of a scan.
//!
//! Invariant: a filter sees only the canonical key of a series, so it decides the same for a fresh batch and for
//! a run.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_protocol::{
    hash::{Slice, series_hash},
    point::key::{escape_measurement, measurement_of, tags_of, unescape_tag},
    rows::Rows,
};
use regex::bytes::Regex;

/// A test of a tag's unescaped value. A series without the tag has the empty value.
#[derive(Clone, Debug)]
pub enum TagTest {
    /// The value is one of these.
    In(Vec<Bytes>),
    /// The expression matches somewhere in the value.
    Matches(Regex),
}

/// A condition on one tag.
#[derive(Clone, Debug)]
pub struct TagFilter {
    /// The tag's unescaped key.
    pub key: Bytes,
    /// The test that its value must pass.
    pub test: TagTest,
}

impl TagFilter {
    fn matches(&self, series: &[u8]) -> bool {
        let value = tags_of(series).find(|(key, _)| *unescaped(key) == *self.key);
        let value = value.map_or(Cow::Borrowed(&b""[..]), |(_, value)| unescaped(value));
        self.test.matches(&value)
    }
}

impl TagTest {
    /// Whether an unescaped value passes.
    pub(in crate::shard) fn matches(&self, value: &[u8]) -> bool {
        match self {
            Self::In(values) => values.iter().any(|wanted| **wanted == *value),
            Self::Matches(pattern) => pattern.is_match(value),
        }
    }
}

fn unescaped(name: &[u8]) -> Cow<'_, [u8]> {
    if name.contains(&b'\\') { unescape_tag(name).into() } else { name.into() }
}

/// Selects the rows of a scan. A row must meet all conditions.
#[derive(Clone, Debug)]
pub struct ScanFilter {
    /// The unescaped name of one measurement, or `None` for all.
    pub measurement: Option<Bytes>,
    /// Conditions on tags.
    pub tags: Vec<TagFilter>,
    /// The unescaped names of fields. An empty list selects all fields.
    pub fields: Vec<Bytes>,
    /// The first time, in ns.
    pub from: i64,
    /// The end of the time range, exclusive, in ns.
    pub to: i64,
    /// Selects only series whose key sorts after this one.
    pub after: Option<Bytes>,
    /// Only series with these hashes.
    pub slice: Slice,
    /// The size of a page, in bytes; the store's `scan_bytes` is the upper limit. A small page returns sooner.
    pub page_bytes: usize,
}

impl Default for ScanFilter {
    /// Selects all rows.
    fn default() -> Self {
        Self {
            measurement: None,
            tags: Vec::new(),
            fields: Vec::new(),
            from: i64::MIN,
            to: i64::MAX,
            after: None,
            slice: Slice::ALL,
            page_bytes: usize::MAX,
        }
    }
}

impl ScanFilter {
    /// The measurement, escaped as in series keys.
    pub(in crate::shard) fn escaped_measurement(&self) -> Option<Vec<u8>> {
        self.measurement.as_ref().map(|name| {
            let mut out = Vec::with_capacity(name.len() + 8);
            escape_measurement(&mut out, name);
            out
        })
    }

    /// Whether a series passes the slice and the tag conditions. The caller checks the measurement.
    pub(in crate::shard) fn wants(&self, hash: u64, key: &[u8]) -> bool {
        self.slice.contains(hash) && self.tags.iter().all(|tag| tag.matches(key))
    }

    /// Whether a series is wanted; `measurement` is [`Self::escaped_measurement`].
    pub(in crate::shard) fn key_matches(&self, measurement: Option<&[u8]>, key: &[u8]) -> bool {
        let hash = || if self.slice == Slice::ALL { 0 } else { series_hash(key) };
        measurement.is_none_or(|wanted| measurement_of(key) == wanted) && self.wants(hash(), key)
    }

    /// Reduces rows to the wanted times and fields.
    pub(in crate::shard) fn apply(&self, mut rows: Rows) -> Rows {
        if let Some((first, last)) = rows.time_range()
            && (first < self.from || last >= self.to)
        {
            rows = rows.slice(self.from, self.to);
        }
        if !self.fields.is_empty() && rows.columns.iter().any(|c| !self.fields.contains(&c.name)) {
            let wanted = rows.columns.iter().filter(|c| self.fields.contains(&c.name));
            let wanted: Vec<_> = wanted.map(|column| column.field).collect();
            rows = rows.select(&wanted);
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(key: &'static str, test: TagTest) -> ScanFilter {
        let tag = TagFilter { key: key.into(), test };
        ScanFilter { tags: vec![tag], ..ScanFilter::default() }
    }

    #[test]
    fn measurements_and_tags_are_compared_unescaped() {
        let key = br"my\ disk,host=a\,b,path=/x\=y";
        let filter = ScanFilter { measurement: Some("my disk".into()), ..ScanFilter::default() };
        let escaped = filter.escaped_measurement().unwrap();
        assert!(filter.key_matches(Some(&escaped), key));
        assert!(!filter.key_matches(Some(&escaped), br"my\ disk2,host=a"));
        assert!(filter.key_matches(Some(&escaped), br"my\ disk"));

        let one_of = |values: &[&'static str]| {
            TagTest::In(values.iter().map(|value| Bytes::from_static(value.as_bytes())).collect())
        };
        assert!(tag("host", one_of(&["z", "a,b"])).key_matches(None, key));
        assert!(!tag("host", one_of(&[r"a\,b"])).key_matches(None, key));
        assert!(tag("path", TagTest::Matches(Regex::new("^/x=").unwrap())).key_matches(None, key));
        assert!(!tag("path", TagTest::Matches(Regex::new("^x").unwrap())).key_matches(None, key));
        assert!(tag("rack", one_of(&[""])).key_matches(None, key));
        assert!(!tag("rack", one_of(&["a,b"])).key_matches(None, key));
    }
}
