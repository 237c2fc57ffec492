//! The series, times and fields that a read wants, and the order in which it wants them.
//!
//! Invariant: a scope matches a series by its canonical key alone, so it decides the same for a
//! fresh batch and for a run.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    hash::{Slice, series_hash},
    point::key::{escape_measurement, measurement_of},
    select::{Grid, Matcher, Reduction},
};

use super::filter::{ScanFilter, TagFilter};
use crate::format::block::{SeriesEnd, WantedRows};

/// The series, times and fields that a read wants from a shard.
#[derive(Clone, Debug)]
pub(crate) struct ScanScope {
    /// The escaped name of one measurement, or `None` for all.
    pub(crate) measurement: Option<Vec<u8>>,
    /// The keys of the wanted series, ascending; empty for all.
    pub(crate) series: Vec<Bytes>,
    /// A series is wanted unless its tags make this condition false.
    pub(crate) condition: Matcher,
    /// The condition in encoded form, as a cache key. With it, the pages of a read share the series
    /// that the tag index has selected.
    pub(crate) encoded_condition: Option<Bytes>,
    /// Only series whose hashes lie in this range.
    pub(crate) slice: Slice,
    /// Only series whose key sorts after this one.
    pub(crate) after: Option<Bytes>,
    /// The unescaped names of fields, ascending; empty for all.
    pub(crate) fields: Vec<Bytes>,
    pub(crate) times: Range<i64>,
    /// Whether the rows of a series are read from the newest to the oldest.
    pub(crate) newest_first: bool,
    /// Whether the first rows of a series are likely to be enough.
    pub(crate) may_stop: bool,
    /// Whether the very first row of a series is likely to be enough.
    pub(crate) wants_one_row: bool,
    /// Whether that row is certain to be enough if it has a value in every wanted column.
    pub(crate) takes_first_value: bool,
    /// If set, this many of the newest rows of a series are certain to be enough, unless a deletion
    /// hides them.
    pub(crate) newest_rows: Option<usize>,
    /// Whether every row needs its version. Otherwise only rows that share a time do.
    pub(crate) needs_versions: bool,
    /// Whether a scan may return sparse rows as bundles, each with only some of the fields.
    pub(crate) takes_bundles: bool,
    /// The windows of an aggregation. The statistics of a block that lies within one may replace
    /// its rows.
    pub(crate) grid: Option<Grid>,
    /// The aggregates that are computed in each window, if the read may use the cache of windows.
    pub(crate) reduction: Option<Arc<Reduction>>,
    /// The size of a page, in bytes.
    pub(crate) page_bytes: usize,
}

impl From<ScanFilter> for ScanScope {
    fn from(mut filter: ScanFilter) -> Self {
        let escaped = |name: Bytes| {
            let mut out = Vec::with_capacity(name.len());
            escape_measurement(&mut out, &name);
            out
        };
        filter.fields.sort_unstable();
        Self {
            measurement: filter.measurement.map(escaped),
            series: Vec::new(),
            condition: Matcher::All(filter.tags.into_iter().map(TagFilter::into_matcher).collect()),
            encoded_condition: None,
            slice: filter.slice,
            after: filter.after,
            fields: filter.fields,
            times: filter.from..filter.to,
            newest_first: false,
            may_stop: false,
            wants_one_row: false,
            takes_first_value: false,
            newest_rows: None,
            needs_versions: true,
            takes_bundles: filter.takes_bundles,
            grid: None,
            reduction: None,
            page_bytes: filter.page_bytes,
        }
    }
}

impl ScanScope {
    /// Whether the series with this canonical key is wanted.
    pub(crate) fn wants(&self, key: &[u8]) -> bool {
        self.wants_hashed(key, || series_hash(key))
    }

    /// Like [`Self::wants`], for a caller that knows the hash of the key.
    pub(crate) fn wants_hashed(&self, key: &[u8], hash: impl FnOnce() -> u64) -> bool {
        self.after.as_ref().is_none_or(|after| key > &after[..])
            && self.measurement.as_ref().is_none_or(|name| name == measurement_of(key))
            && (self.slice == Slice::ALL || self.slice.contains(hash()))
            && is_among(&self.series, key)
            && self.condition.decide(key) != Some(false)
    }

    /// The rows of each series that the read needs, unless it has to compare versions.
    pub(crate) fn rows(&self) -> WantedRows {
        let end = if self.newest_first { SeriesEnd::Newest } else { SeriesEnd::Oldest };
        let only = self.takes_first_value.then_some(end);
        WantedRows { series: None, times: self.times.clone(), only }
    }

    /// Whether the field with this unescaped name is wanted.
    pub(crate) fn has_field(&self, name: &[u8]) -> bool {
        is_among(&self.fields, name)
    }
}

/// Whether a sorted list has a name. The empty list has all names.
pub(crate) fn is_among(names: &[Bytes], name: &[u8]) -> bool {
    names.is_empty() || names.binary_search_by(|known| known[..].cmp(name)).is_ok()
}
