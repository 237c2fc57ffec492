//! Searches fresh batches for the series that a read names, without the [index](super::fresh_index).
//!
//! The index costs work for every series of a batch. Under a flood of writes, a panel of one host would pay that for the whole
//! backlog. A search reads one tag of each distinct list of series instead, and the read then decodes only the rows that it has found.
//!
//! Invariant: a search finds every series of a batch that the read wants. It may find others too.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    batch::EncodedMeasurement,
    point::key::{escape_tag, tags_of},
    select::Matcher,
};

use super::{access::Access, scope::Scope};
use crate::write::fresh::Entry;

/// With more series in a batch, a read is likely to have many pages, and those share their work through the index.
const FEW: usize = 32;

/// A test that all wanted series pass. Tags and values are escaped.
pub(super) enum Search {
    TagIn(Vec<u8>, Vec<Vec<u8>>),
    All(Vec<Self>),
    Any(Vec<Self>),
}

impl Search {
    /// The search for a read, unless the read does not name its series, or has too many conditions.
    pub(super) fn new(scope: &Scope) -> Option<Self> {
        let keys = Some(&scope.series[..]).filter(|keys| keys.len() <= FEW).and_then(Self::of_keys);
        keys.or_else(|| Self::of(&scope.condition)).filter(|search| search.cost() <= FEW)
    }

    /// Returns `None` if the condition names no values that its series must have.
    fn of(condition: &Matcher) -> Option<Self> {
        let escaped = |text: &[u8]| {
            let mut out = Vec::with_capacity(text.len());
            escape_tag(&mut out, text);
            out
        };
        match condition {
            Matcher::All(parts) => Self::all(parts.iter().filter_map(Self::of)),
            Matcher::Any(parts) => parts.iter().map(Self::of).collect::<Option<_>>().map(Self::Any),
            Matcher::TagIn(tag, values) => {
                Self::tag_in(escaped(tag), values.iter().map(|value| escaped(value)))
            }
            _ => None,
        }
    }

    /// The test for a list of keys: each tag that they all have must have the value of one of them.
    fn of_keys(keys: &[Bytes]) -> Option<Self> {
        Self::all(tags_of(keys.first()?).filter_map(|(tag, _)| {
            let value = |key: &[u8]| {
                tags_of(key).find(|&(name, _)| name == tag).map(|(_, value)| value.to_vec())
            };
            Self::tag_in(tag.to_vec(), keys.iter().map(|key| value(key).unwrap_or_default()))
        }))
    }

    fn all(parts: impl Iterator<Item = Self>) -> Option<Self> {
        Some(parts.collect::<Vec<_>>()).filter(|parts| !parts.is_empty()).map(Self::All)
    }

    /// The empty value stands for series without the tag, which no dictionary lists.
    fn tag_in(tag: Vec<u8>, values: impl Iterator<Item = Vec<u8>>) -> Option<Self> {
        let mut values: Vec<_> = values.collect();
        values.sort_unstable();
        values.iter().all(|value| !value.is_empty()).then_some(Self::TagIn(tag, values))
    }

    /// The ascending positions of all series that pass, and of at most [`FEW`] others. Returns `None` if the series are invalid.
    pub(super) fn positions(&self, measurement: &EncodedMeasurement) -> Option<Vec<usize>> {
        match self {
            Self::TagIn(tag, values) => measurement.having(tag, values).ok(),
            Self::All(parts) => {
                let mut found = parts.first()?.positions(measurement)?;
                for part in &parts[1..] {
                    if found.len() > FEW {
                        let also = part.positions(measurement)?;
                        found.retain(|at| also.binary_search(at).is_ok());
                    }
                }
                Some(found)
            }
            Self::Any(parts) => {
                let each = parts.iter().map(|part| part.positions(measurement));
                let mut found = each.collect::<Option<Vec<_>>>()?.concat();
                found.sort_unstable();
                found.dedup();
                Some(found)
            }
        }
    }

    /// The number of dictionaries that a search reads.
    fn cost(&self) -> usize {
        match self {
            Self::TagIn(..) => 1,
            Self::All(parts) | Self::Any(parts) => parts.iter().map(Self::cost).sum(),
        }
    }

    /// Takes the large batches with few wanted series out of `entries`, and returns those that have any.
    pub(super) fn take(
        &self,
        access: &Access,
        name: &[u8],
        entries: &mut Vec<Arc<Entry>>,
    ) -> Vec<Arc<Entry>> {
        let large = Entry::large(&access.store.config);
        let mut counts = HashMap::new();
        let mut taken = Vec::new();
        let mut is_wide = false;
        entries.retain(|entry| {
            if is_wide || entry.batch.bytes().len() < large || access.time_slice.is_abandoned() {
                return true;
            }
            let block = entry.batch.block(name).filter(|block| block.len() >= large);
            let measurement = block.and_then(|block| entry.measurement(block, large));
            // The index takes a few series as quickly as a search, and knows which batches have their newest rows.
            let Some(measurement) =
                measurement.filter(|measurement| measurement.series_count() > FEW)
            else {
                return true;
            };
            let count = || self.positions(&measurement).map_or(0, |found| found.len());
            let count = *counts.entry(measurement.list()).or_insert_with(count);
            is_wide = count > FEW;
            if !is_wide && count > 0 {
                taken.push(Arc::clone(entry));
            }
            is_wide
        });
        taken
    }
}
