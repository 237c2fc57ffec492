//! Caches which series the tag index has selected for a condition. Each page of a read is a request
//! of its own, and would otherwise repeat the search.
//!
//! Invariant: a selection is used again only while the shard has exactly the runs that it had when
//! the selection began. All series with rows in those runs were in the index by then, so a read
//! returns the same with and without this cache.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::id::ShardId;

use super::{access::ShardSnapshot, memory::Lease};
use crate::{
    format::{index::set::IdSet, series::SeriesId, state::SortedRun},
    request::scope::ScanScope,
};

/// The maximum number of cached selections, which bounds the time of a lookup.
const MAX_ENTRIES: usize = 256;
/// The memory of a key in a list, apart from its text.
pub(super) const KEY_BYTES: usize = 96;

/// The series that a read may want.
pub(super) enum CandidateSeries {
    /// The few wanted series, ascending by key.
    List(Vec<(Bytes, SeriesId)>),
    /// Many series. The walk visits all keys, and skips those of other ids without parsing their
    /// tags.
    Set(IdSet),
}

/// Selected series, and their memory.
pub(super) struct SeriesSelection {
    pub(super) series: CandidateSeries,
    bytes: usize,
    _lease: Lease,
}

impl SeriesSelection {
    pub(super) fn new(series: CandidateSeries, mut lease: Lease) -> Arc<Self> {
        let bytes = match &series {
            CandidateSeries::List(list) => list.iter().map(|(key, _)| KEY_BYTES + key.len()).sum(),
            CandidateSeries::Set(ids) => ids.iter().last().map_or(0, |last| last as usize / 4),
        };
        lease.hold(bytes);
        Arc::new(Self { series, bytes, _lease: lease })
    }
}

/// The key of a cached selection: the condition, and the state of the shard that it was evaluated
/// on.
#[derive(PartialEq, Eq)]
pub(super) struct SelectionKey {
    /// The shard, and the opening of its file for which the series ids are valid.
    shard: (ShardId, u64),
    measurement: Option<Vec<u8>>,
    condition: Bytes,
    runs: Vec<SortedRun>,
}

impl SelectionKey {
    /// Returns `None` if the scope has no encoded condition, so that its selection cannot be
    /// cached.
    pub(super) fn new(at: ShardSnapshot<'_>, scope: &ScanScope) -> Option<Self> {
        let condition = scope.encoded_condition.clone()?;
        let shard = (at.id, at.shard.opening());
        let measurement = scope.measurement.clone();
        Some(Self { shard, measurement, condition, runs: at.runs.to_vec() })
    }
}

struct SelectionCacheEntry {
    selection_key: SelectionKey,
    /// If the selection is a list, it lacks the keys up to this one.
    after: Option<Bytes>,
    selected: Arc<SeriesSelection>,
    bytes: usize,
}

/// The recent selections of all shards.
pub(super) struct SelectionCache {
    /// The entry that was used last comes last.
    entries: Mutex<VecDeque<SelectionCacheEntry>>,
    max_bytes: usize,
}

impl SelectionCache {
    pub(super) const fn new(max_bytes: usize) -> Self {
        Self { entries: Mutex::new(VecDeque::new()), max_bytes }
    }

    /// The selection for a read of the series after `after`.
    pub(super) fn get(
        &self,
        selection_key: &SelectionKey,
        after: Option<&Bytes>,
    ) -> Option<Arc<SeriesSelection>> {
        let mut entries = self.entries.locked();
        let answers = |entry: &SelectionCacheEntry| {
            entry.selection_key == *selection_key && entry.after.as_ref() <= after
        };
        let at = entries.iter().rposition(answers)?;
        let entry = entries.remove(at)?;
        let selected = Arc::clone(&entry.selected);
        entries.push_back(entry);
        Some(selected)
    }

    pub(super) fn insert(
        &self,
        selection_key: SelectionKey,
        after: Option<Bytes>,
        selected: Arc<SeriesSelection>,
    ) {
        let bytes =
            selected.bytes + selection_key.condition.len() + size_of_val(&selection_key.runs[..]);
        if bytes > self.max_bytes {
            return;
        }
        let mut entries = self.entries.locked();

        // Drop this shard's selections for other runs, because they are outdated.
        entries.retain(|entry| {
            entry.selection_key.shard.0 != selection_key.shard.0
                || entry.selection_key.runs == selection_key.runs
        });
        let mut total = bytes + entries.iter().map(|entry| entry.bytes).sum::<usize>();
        while (total > self.max_bytes || entries.len() >= MAX_ENTRIES)
            && let Some(oldest) = entries.pop_front()
        {
            total -= oldest.bytes;
        }
        entries.push_back(SelectionCacheEntry { selection_key, after, selected, bytes });
    }

    /// The size of the largest selection that is cached, in bytes.
    pub(super) const fn max_bytes(&self) -> usize {
        self.max_bytes
    }
}
