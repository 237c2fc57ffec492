//! Finds the series that a read asks for in the fresh batches, which are those still in memory. It
//! searches the batches directly, without building the [index](crate::memtable::index) of their
//! series.
//!
//! Indexing a batch costs work for each of its series. Under a flood of writes, a dashboard panel
//! for a single host would pay that for all batches in memory. A search instead looks up one tag in
//! a batch's encoded list of series, and only once for batches with the same list. The read then
//! decodes only the rows that were found.
//!
//! Invariant: a search finds every series of a batch that the read wants. It may find others too.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    batch::EncodedMeasurement,
    point::key::{escape_tag, tags_of},
    select::Matcher,
};

use super::access::Access;
use crate::{memtable::FreshBatch, request::scope::ScanScope};

/// The most matching series in one batch for which a direct search is used instead of the index. A
/// read of more series probably takes many requests, and the index lets them share the work.
const MAX_MATCHES: usize = 32;

/// A filter on tag values that every series wanted by a read passes. Other series may pass it too.
/// Its tag keys and values are escaped, as in series keys.
pub(super) enum TagPrefilter {
    TagIn(Vec<u8>, Vec<Vec<u8>>),
    All(Vec<Self>),
    Any(Vec<Self>),
}

impl TagPrefilter {
    /// Builds the filter for a read. Returns `None` if the read is not limited to certain series
    /// keys or tag values, or if it has too many conditions.
    pub(super) fn new(scope: &ScanScope) -> Option<Self> {
        let keys = Some(&scope.series[..])
            .filter(|keys| keys.len() <= MAX_MATCHES)
            .and_then(Self::of_keys);
        keys.or_else(|| Self::of(&scope.condition)).filter(|search| search.cost() <= MAX_MATCHES)
    }

    /// Builds the filter for a read's condition. Returns `None` if the condition does not require
    /// any tag to have specific values.
    fn of(condition: &Matcher) -> Option<Self> {
        let escaped = |text: &[u8]| {
            let mut out = Vec::with_capacity(text.len());
            escape_tag(&mut out, text);
            out
        };
        match condition {
            Matcher::All(operands) => Self::all(operands.iter().filter_map(Self::of)),
            Matcher::Any(operands) => {
                operands.iter().map(Self::of).collect::<Option<_>>().map(Self::Any)
            }
            Matcher::TagIn(tag, values) => {
                Self::tag_in(escaped(tag), values.iter().map(|value| escaped(value)))
            }
            _ => None,
        }
    }

    /// Builds a filter that all the series in `keys` pass. It tests each tag that occurs in every
    /// key, and allows the values that the keys have for that tag. For example, `cpu,host=a` and
    /// `cpu,host=b,rack=1` give "`host` is `a` or `b`".
    fn of_keys(keys: &[Bytes]) -> Option<Self> {
        Self::all(tags_of(keys.first()?).filter_map(|(tag, _)| {
            let value = |key: &[u8]| {
                tags_of(key).find(|&(name, _)| name == tag).map(|(_, value)| value.to_vec())
            };
            Self::tag_in(tag.to_vec(), keys.iter().map(|key| value(key).unwrap_or_default()))
        }))
    }

    fn all(operands: impl Iterator<Item = Self>) -> Option<Self> {
        Some(operands.collect::<Vec<_>>()).filter(|operands| !operands.is_empty()).map(Self::All)
    }

    /// Builds the test that `tag` has one of `values`. Returns `None` if a value is empty. An empty
    /// value matches the series without the tag, which cannot be found in a batch's dictionary of
    /// tag values.
    fn tag_in(tag: Vec<u8>, values: impl Iterator<Item = Vec<u8>>) -> Option<Self> {
        let mut values: Vec<_> = values.collect();
        values.sort_unstable();
        values.iter().all(|value| !value.is_empty()).then_some(Self::TagIn(tag, values))
    }

    /// Returns the ascending indices of the series in `measurement` that pass the filter. Up to
    /// [`MAX_MATCHES`] other series may be included. Returns `None` if the encoded series are
    /// invalid.
    pub(super) fn positions(&self, measurement: &EncodedMeasurement) -> Option<Vec<usize>> {
        match self {
            Self::TagIn(tag, values) => measurement.having(tag, values).ok(),
            Self::All(operands) => {
                let mut found = operands.first()?.positions(measurement)?;
                for operand in &operands[1..] {
                    if found.len() > MAX_MATCHES {
                        let also = operand.positions(measurement)?;
                        found.retain(|at| also.binary_search(at).is_ok());
                    }
                }
                Some(found)
            }
            Self::Any(operands) => {
                let each = operands.iter().map(|operand| operand.positions(measurement));
                let mut found = each.collect::<Option<Vec<_>>>()?.concat();
                found.sort_unstable();
                found.dedup();
                Some(found)
            }
        }
    }

    /// The number of tag lookups that this search makes in a batch. Each reads the batch's
    /// dictionary of values for one tag.
    fn cost(&self) -> usize {
        match self {
            Self::TagIn(..) => 1,
            Self::All(operands) | Self::Any(operands) => operands.iter().map(Self::cost).sum(),
        }
    }

    /// Searches the large batches in `entries` for the wanted series of the measurement `name`. A
    /// batch with few matches or none is removed from `entries`, so that it need not be indexed.
    /// Returns the removed batches that have a match.
    pub(super) fn take(
        &self,
        access: &Access,
        name: &[u8],
        entries: &mut Vec<Arc<FreshBatch>>,
    ) -> Vec<Arc<FreshBatch>> {
        let large = FreshBatch::large(&access.store.config);
        let mut counts = HashMap::new();
        let mut taken = Vec::new();
        let mut is_wide = false;

        entries.retain(|entry| {
            if is_wide || entry.batch.bytes().len() < large || access.time_slice.is_abandoned() {
                return true;
            }
            let block = entry.block(name).filter(|block| block.len() >= large);
            let measurement = block.and_then(|block| entry.measurement(block, large));
            // Leave a batch with few series to the index. Indexing it is as quick as searching it,
            // and the index also knows which batches have the newest rows of a series.
            let Some(measurement) =
                measurement.filter(|measurement| measurement.series_count() > MAX_MATCHES)
            else {
                return true;
            };
            let count = || self.positions(&measurement).map_or(0, |found| found.len());
            let count = *counts.entry(measurement.list()).or_insert_with(count);
            is_wide = count > MAX_MATCHES;
            if !is_wide && count > 0 {
                taken.push(Arc::clone(entry));
            }
            is_wide
        });

        taken
    }
}
