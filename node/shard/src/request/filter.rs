//! The public filter that selects the rows of a scan. A read turns it into a
//! [`super::scope::ScanScope`].
//!
//! Invariant: these types keep their fields, because programs build them with struct literals.

use bytes::Bytes;
use quorate_protocol::{hash::Slice, select::Matcher};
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
    pub(crate) fn into_matcher(self) -> Matcher {
        match self.test {
            TagTest::In(mut values) => {
                values.sort_unstable();
                Matcher::TagIn(self.key, values)
            }
            TagTest::Matches(pattern) => Matcher::TagMatches(self.key, pattern),
        }
    }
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
    /// The size of a page, in bytes; the store's `scan_bytes` is the upper limit. A small page
    /// returns sooner.
    pub page_bytes: usize,
    /// Whether sparse rows may come as bundles: items with different fields whose times overlap.
    #[doc(hidden)]
    pub takes_bundles: bool,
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
            takes_bundles: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::scope::ScanScope;

    fn tag(key: &'static str, test: TagTest) -> ScanScope {
        let tag = TagFilter { key: key.into(), test };
        ScanFilter { tags: vec![tag], ..ScanFilter::default() }.into()
    }

    #[test]
    fn measurements_and_tags_are_compared_unescaped() {
        let key = br"my\ disk,host=a\,b,path=/x\=y";
        let filter = ScanFilter { measurement: Some("my disk".into()), ..ScanFilter::default() };
        let scope = ScanScope::from(filter);
        assert!(scope.wants(key));
        assert!(!scope.wants(br"my\ disk2,host=a"));
        assert!(scope.wants(br"my\ disk"));

        let one_of = |values: &[&'static str]| {
            TagTest::In(values.iter().map(|value| Bytes::from_static(value.as_bytes())).collect())
        };
        assert!(tag("host", one_of(&["z", "a,b"])).wants(key));
        assert!(!tag("host", one_of(&[r"a\,b"])).wants(key));
        assert!(tag("path", TagTest::Matches(Regex::new("^/x=").unwrap())).wants(key));
        assert!(!tag("path", TagTest::Matches(Regex::new("^x").unwrap())).wants(key));
        assert!(tag("rack", one_of(&[""])).wants(key));
        assert!(!tag("rack", one_of(&["a,b"])).wants(key));
    }
}
