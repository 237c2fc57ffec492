//! Visits the keys of the series that have rows in *fresh* batches, which are those still in
//! memory. Lists of series, measurements and tags use it. It finds the keys through the shared
//! index of fresh batches where it can, and decodes the other batches one by one.
//!
//! Invariant: the pass covers the batches that were fresh when it began, even if they are folded
//! meanwhile. It leaves out only the batches whose fold it has triggered itself, so the caller must
//! read the stored keys afterwards. It can pause after every batch, fold, and round of the index.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{batch::EncodedMeasurement, id::Sequence, point::key::unescaped_tag};

use super::{
    access::Access,
    fold_first::{fold_overdue, is_decoded_too_often},
    fresh_rows::{MAX_REMEMBERED_LISTS, entries},
};
use crate::{
    error::ShardError,
    memtable::{
        FreshBatch,
        index::{FreshIndex, SeriesKeyRange},
    },
    request::scope::ScanScope,
};

/// How much of each series key a pass needs. The less it is, the less is decoded.
pub(super) enum KeyDetail {
    /// The escaped names of measurements, as if they were series without tags.
    Measurement,
    /// The tags with these unescaped keys, or all tags, as if each were a series of its own.
    Tags(Vec<Bytes>),
    Whole,
}

/// A pass over the fresh keys.
pub(super) struct FreshKeys {
    index: Arc<FreshIndex>,
    /// The batches that are read through the index, and the next range of series to take from it.
    indexed: Option<(Vec<Arc<FreshBatch>>, SeriesKeyRange)>,
    /// The batches that are left to read one by one.
    others: Vec<Arc<FreshBatch>>,
    visited: VisitedSeriesLists,
    detail: KeyDetail,
    /// Whether the pass may still flush (fold) batches to the shard's file instead of decoding
    /// them.
    may_fold: bool,
}

impl FreshKeys {
    /// With `only_measurements`, the pass has the escaped names of measurements, as if they were
    /// series without tags.
    pub(super) fn new(
        access: &Access,
        scope: &ScanScope,
        only_measurements: bool,
    ) -> Result<Self, ShardError> {
        let all = access.slot.as_ref().map(|slot| entries(slot, &scope.times, Sequence(u64::MAX)));
        let (entries, index) = all.transpose()?.unwrap_or_default();
        let (indexed, others) = if scope.measurement.is_some() && !only_measurements {
            (Some((entries, SeriesKeyRange::first(scope))), Vec::new())
        } else {
            (None, entries)
        };
        if let Some(slot) = &access.slot
            && !others.is_empty()
        {
            slot.fresh().note_listed();
        }

        let visited = VisitedSeriesLists::default();
        let may_fold = !only_measurements;
        let detail = if only_measurements { KeyDetail::Measurement } else { KeyDetail::Whole };
        Ok(Self { index, indexed, others, visited, detail, may_fold })
    }

    /// A pass over the batches after a journal record, and the record of the last of them. Returns
    /// `None` if they have more than `max_bytes`.
    pub(super) fn since(
        access: &Access,
        after: Sequence,
        max_bytes: u64,
        detail: KeyDetail,
    ) -> Option<(Self, Sequence)> {
        let all_times = i64::MIN..i64::MAX;
        let (mut others, index) =
            entries(access.slot.as_ref()?, &all_times, Sequence(u64::MAX)).ok()?;
        others.retain(|entry| entry.sequence > after);
        let last = others.last().map_or(after, |entry| entry.sequence);
        let bytes: u64 = others.iter().map(|entry| entry.bytes()).sum();

        let visited = VisitedSeriesLists::default();
        let keys = Self { index, indexed: None, others, visited, detail, may_fold: false };
        (bytes <= max_bytes).then_some((keys, last))
    }

    /// Calls `each` with the key of every wanted series, perhaps several times, until the time
    /// slice is over. `each` returns whether it wants keys that sort later. Returns whether the
    /// pass is complete.
    pub(super) fn advance(
        &mut self,
        access: &Access,
        scope: &ScanScope,
        mut each: impl FnMut(&[u8]) -> bool,
    ) -> bool {
        // Read the keys in the index first. Batches that do not fit into it move to `others`.
        while let (Some((mut entries, round)), Some(name)) =
            (self.indexed.take(), &scope.measurement)
        {
            let found =
                self.index.find(access.index_limits(), name, scope, entries.clone(), &round);
            let others: BTreeSet<_> = found.others.iter().map(|entry| entry.sequence).collect();
            entries.retain(|entry| !others.contains(&entry.sequence));
            self.others.extend(found.others);
            let wants_more = found.series.iter().all(|series| each(&series.key));
            let next = found.next.filter(|_| wants_more).map(SeriesKeyRange::small);
            self.indexed = next.map(|round| (entries, round));
            if self.indexed.is_some() && access.time_slice.is_over_now() {
                return false;
            }
        }

        while self.fold(access, scope) {
            if access.time_slice.is_over_now() {
                return false;
            }
        }

        while let Some(entry) = self.others.pop() {
            self.visit(&entry, access, scope, &mut each);
            if access.time_slice.is_over_now() {
                break;
            }
        }

        self.others.is_empty()
    }

    /// Folds some of the unindexed batches, if the pass has not begun to read them and reads have
    /// decoded them too often. Returns whether it has folded.
    fn fold(&mut self, access: &Access, scope: &ScanScope) -> bool {
        let last = || self.others.iter().map(|entry| entry.sequence).max().unwrap_or_default();
        self.may_fold = self.may_fold
            && is_decoded_too_often(&access.store, &self.others)
            && fold_overdue(access, &scope.times, last());
        if let Some(slot) = access.slot.as_ref().filter(|_| self.may_fold) {
            let applied = slot.fresh().applied();
            self.others.retain(|entry| entry.sequence > applied);
        }
        self.may_fold
    }

    /// Visits a batch without the index. An invalid batch is skipped; the fold will put it into
    /// quarantine.
    fn visit(
        &mut self,
        entry: &FreshBatch,
        access: &Access,
        scope: &ScanScope,
        each: &mut impl FnMut(&[u8]) -> bool,
    ) {
        let mut offer = |key: &[u8]| {
            if !access.time_slice.is_abandoned() && scope.wants(key) {
                each(key);
            }
        };
        let large = FreshBatch::large(&access.store.config);
        let wanted = scope.measurement.as_deref();
        match &self.detail {
            KeyDetail::Measurement => {
                entry.batch.measurement_names().unwrap_or_default().into_iter().for_each(offer);
            }
            KeyDetail::Tags(tags) => {
                let blocks: Vec<_> = match wanted {
                    Some(name) => entry.block(name).into_iter().collect(),
                    None => entry.batch.blocks().collect(),
                };
                for measurement in blocks.iter().filter_map(|block| entry.measurement(block, large))
                {
                    offer_tags(&measurement, tags, &mut offer);
                }
            }
            KeyDetail::Whole => {
                for measurement in entry.measurements(wanted, large) {
                    let keys = self.visited.keys(&measurement);
                    entry.count_decoded(keys.len() as u64);
                    for (key, _) in &keys {
                        offer(key);
                    }
                }
            }
        }
    }
}

/// Calls `offer` with a key for each value of these tags, or of all tags if there are none.
fn offer_tags(measurement: &EncodedMeasurement, tags: &[Bytes], offer: &mut impl FnMut(&[u8])) {
    let is_wanted =
        |key: &[u8]| tags.is_empty() || tags.iter().any(|tag| **tag == *unescaped_tag(key));
    let name = measurement.series().measurement();
    let _ = measurement.for_each_tag(is_wanted, |key, value| {
        offer(&[name, b",", key, b"=", value].concat());
    });
}

/// The hashes of some encoded lists of series that a pass has visited. Most batches repeat a list.
#[derive(Default)]
pub(super) struct VisitedSeriesLists(BTreeSet<u128>);

impl VisitedSeriesLists {
    /// The keys of a measurement with their hashes, unless its list is known to have been visited.
    pub(super) fn keys(&mut self, measurement: &EncodedMeasurement) -> Vec<(Bytes, u64)> {
        if self.0.len() == MAX_REMEMBERED_LISTS {
            self.0.pop_first();
        }
        let series = self.0.insert(measurement.list()).then(|| measurement.series().decode().ok());
        series.flatten().map(|series| series.keys()).unwrap_or_default()
    }
}
