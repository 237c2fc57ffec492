//! Collects the rows that a read wants from the *fresh* batches, which are those still in memory,
//! and groups them by series.
//!
//! The rows come from the shard's shared index of fresh batches where possible, and the read
//! decodes the other batches for itself. A *source* is one decoded batch, and a *piece* is the
//! range of one series' rows in a source. A *round* covers one range of series keys. A *fold*
//! flushes fresh batches to the shard's file, from which a read can stream them.
//!
//! Invariant: each distinct key and each value is kept once, and values stay in the columns into
//! which they were decoded. The rows of a series are copied together only when the read reaches
//! them. With separate rows for every series of every batch, 100,000 series would take fifteen
//! times the memory.
//!
//! The rows that the shard's index cannot hold take at most `scan_fresh_bytes` in each read, and
//! less if the node has no spare memory. If the wanted rows exceed that limit, the read first
//! performs the folds that are worthwhile. If they still exceed it, the read takes only the series
//! with the smallest keys, and comes back for the others in another round. If a single series
//! exceeds it, its rows are always folded. A read also performs the worthwhile folds if reads have
//! decoded the batches outside the index too often.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{EncodedMeasurement, Excerpt},
    hash::series_hash,
    id::Sequence,
    rows::Rows,
};

use super::{
    access::Access,
    fold_first::{fold_for_read, fold_overdue, is_decoded_too_often},
    fresh_join::{FreshRowSource, bundles, is_sparse, join},
    fresh_search::TagPrefilter,
    memory::{CACHE_BYTES, Lease},
};
use crate::{
    deletions::ShardDeletions,
    error::ShardError,
    memtable::{
        FreshBatch,
        index::{FreshIndex, IndexMatches, IndexedSeries, SeriesKeyRange, rows_of},
        pieces::{FreshPiece, FreshPieceList, time_range, within},
    },
    request::scope::ScanScope,
    store::slot::ShardStateSlot,
};

/// The memory of a series that a read has taken from the index.
const SERIES_BYTES: usize = size_of::<IndexedSeries>() + size_of::<FreshSeries>();

/// Skipping this many rows of a batch costs about as much as decoding one.
const SKIPPED_ROWS: u64 = 16;

/// The most encoded lists of series that a read remembers. Batches repeat their lists, and a
/// remembered list is tested only once.
pub(super) const MAX_REMEMBERED_LISTS: usize = 2048;

/// A series that may have fresh rows.
pub(super) struct FreshSeries {
    pub(super) key: Bytes,
    /// Its wanted rows lie between these two times, which are included.
    pub(super) times: (i64, i64),
    pieces: Arc<FreshPieceList>,
}

/// The fresh rows of a read.
#[derive(Default)]
pub(super) struct FreshRows {
    /// The decoded batches, at the numbers by which pieces refer to them. A batch that the read
    /// does not need has no source.
    sources: Vec<Option<FreshRowSource>>,
    /// The series that the read has not finished, descending by key.
    series: Vec<FreshSeries>,
    /// The next round, if some series were left out.
    pub(super) next: Option<SeriesKeyRange>,
    /// The deletions, if they may cover a value of the sources.
    deletions: Option<ShardDeletions>,
    _lease: Option<Lease>,
}

impl FreshRows {
    /// The last key of this round, or `None` if no series was left for a later round.
    pub(super) fn ceiling(&self) -> Option<&Bytes> {
        self.next.as_ref()?.after.as_ref()
    }

    /// Makes the read leave out the values that deletions cover. If no deletion can cover these
    /// batches, as is usual for new ones, it costs nothing later.
    pub(super) fn apply_deletions(
        &mut self,
        deletions: Option<&ShardDeletions>,
        scope: &ScanScope,
    ) {
        self.deletions =
            deletions.filter(|deletions| may_cover(deletions, &self.sources, scope)).cloned();
    }

    /// Removes the series with the smallest key, if that key is wanted.
    pub(super) fn pop_if(&mut self, is_wanted: impl FnOnce(&[u8]) -> bool) -> Option<FreshSeries> {
        self.series.pop_if(|first| is_wanted(&first.key))
    }

    /// The rows of a series within `times`, in sets that the caller must merge.
    pub(super) fn rows(&self, series: &FreshSeries, times: &Range<i64>) -> Vec<Rows> {
        let piece = |piece: &FreshPiece| {
            let source = self.sources.get(piece.source as usize)?.as_ref()?;
            // Most pieces are wanted whole. Without a search in each, the CPU can fetch the times
            // of many at once.
            let (first, last) = time_range(&source.times, &piece.rows)?;
            if times.start <= first && last < times.end {
                return Some(((first, last), source, piece.rows.clone()));
            }
            let rows = within(&source.times, piece.rows.clone(), times);
            Some((time_range(&source.times, &rows)?, source, rows))
        };
        let near = series.pieces.near(times);
        let mut pieces = Vec::with_capacity(near.len());
        pieces.extend(near.iter().filter_map(piece));
        let all = pieces.iter().map(|(_, source, rows)| (*source, rows));
        let mut row_sets = if is_sparse(all.clone()) {
            bundles(all)
        } else {
            // Usually the pieces do not overlap, so the result is one set of rows.
            let apart = pieces.chunk_by(|((_, last), ..), ((first, _), ..)| last < first);
            apart.map(|some| join(some.iter().map(|(_, source, rows)| (*source, rows)))).collect()
        };
        if let Some(deletions) = &self.deletions {
            for rows in &mut row_sets {
                deletions.apply(&series.key, rows);
            }
        }
        row_sets
    }
}

/// Whether a deletion may cover a value in any of the sources.
fn may_cover(
    deletions: &ShardDeletions,
    sources: &[Option<FreshRowSource>],
    scope: &ScanScope,
) -> bool {
    sources.iter().flatten().any(|source| {
        let set = &deletions.set;
        let fields = source.columns.iter().map(|column| (column.field, &column.name[..]));
        match scope.measurement.as_deref() {
            Some(name) => set.may_cover_in((deletions.policy, name), source.version, fields),
            None => set.may_cover(source.version, fields.map(|(id, _)| id)),
        }
    })
}

/// Returns the fresh batches of a shard that overlap `times`, up to the journal record `last`, and
/// the shard's index of fresh batches.
pub(super) fn entries(
    slot: &ShardStateSlot,
    times: &Range<i64>,
    last: Sequence,
) -> Result<(Vec<Arc<FreshBatch>>, Arc<FreshIndex>), ShardError> {
    let fresh = slot.fresh();
    if fresh.is_gone() {
        return Err(ShardError::Gone(slot.id));
    }
    let mut entries = fresh.within(times.start, times.end, last);
    entries.retain(|entry| entry.batch.header().part.shard == slot.id);
    Ok((entries, fresh.index()))
}

/// Collects the fresh rows of one round.
pub(super) struct FreshRowCollector {
    round: SeriesKeyRange,
    /// The last record that is read.
    last: Sequence,
    /// The series after this key are left out, because the rows of all would not fit.
    ceiling: Option<Bytes>,
    /// The limit on the bytes of rows outside the index. It is `None` once a single series has
    /// exceeded it, and the read has tried to fold.
    limit: Option<usize>,
    /// Whether the read is folding, because the rows did not fit or were decoded too often.
    is_folding: bool,
    /// Whether the read has tried to fold batches that were decoded too often. After that, it
    /// decodes the batches that are still fresh.
    has_folded: bool,
    /// The attempt in progress, which the next call continues.
    attempt: Option<CollectAttempt>,
}

impl FreshRowCollector {
    pub(super) fn new(access: &Access, round: SeriesKeyRange, last: Sequence) -> Self {
        let limit = Some(access.store.config.scan_fresh_bytes);
        Self {
            round,
            last,
            ceiling: None,
            limit,
            is_folding: false,
            has_folded: false,
            attempt: None,
        }
    }

    /// Collects the wanted rows. Returns `None` if the time slice is over first.
    pub(super) fn advance(
        &mut self,
        access: &Access,
        scope: &ScanScope,
    ) -> Result<Option<FreshRows>, ShardError> {
        let Some(slot) = &access.slot else { return Ok(Some(FreshRows::default())) };
        let last = self.last;
        let fold = || fold_overdue(access, &scope.times, last);

        loop {
            if self.is_folding {
                self.is_folding = fold();
                if access.time_slice.is_over_now() {
                    return Ok(None);
                }
                continue;
            }

            let mut attempt = match self.attempt.take() {
                Some(attempt) => attempt,
                None => self.begin(access, slot, scope)?,
            };
            if attempt.wants_fold {
                self.is_folding = true;
                self.has_folded = true;
                continue;
            }

            if !attempt.add_batch(access, scope) {
                return Ok(Some(attempt.finish(scope)));
            }

            // If the rows do not fit, fold or take fewer series. If a single series is too large,
            // fold it.
            let leased = attempt.leased_bytes();
            if self.limit.is_none_or(|limit| attempt.bytes <= limit && attempt.lease.cover(leased))
            {
                attempt.lease.hold(leased);
                self.attempt = Some(attempt);
            } else if let Some(lower) = attempt.lower_ceiling() {
                drop(attempt);
                self.is_folding = fold();
                self.ceiling = (!self.is_folding).then_some(lower);
            } else {
                drop(attempt);
                while fold_for_read(access, &scope.times, last) {}
                self.limit = None;
                self.ceiling = None;
            }

            if access.time_slice.is_over_now() {
                return Ok(None);
            }
        }
    }

    /// Begins an attempt: looks the round's series up in the index, and lists the batches that the
    /// read has to decode for itself.
    fn begin(
        &self,
        access: &Access,
        slot: &ShardStateSlot,
        scope: &ScanScope,
    ) -> Result<CollectAttempt, ShardError> {
        let (mut entries, index) = entries(slot, &scope.times, self.last)?;

        // A read of few series searches large batches directly, which is cheaper than indexing.
        let prefilter = TagPrefilter::new(scope).filter(|_| !entries.is_empty());
        let named = prefilter.as_ref().zip(scope.measurement.as_deref());
        let searched = named.map(|(prefilter, name)| prefilter.take(access, name, &mut entries));

        // Reserve memory for the round's series, or else take a small round.
        let mut lease = access.store.reads().lease();
        let bytes = self.round.limit.saturating_mul(SERIES_BYTES).saturating_sub(CACHE_BYTES);
        let round =
            if lease.cover(bytes) { self.round.clone() } else { self.round.clone().small() };
        let mut found = match &scope.measurement {
            _ if entries.is_empty() => IndexMatches::default(),
            Some(name) => index.find(access.index_limits(), name, scope, entries, &round),
            // Reads of all measurements are repairs and exports, which seldom come back to a batch.
            None => IndexMatches { others: entries, ..IndexMatches::default() },
        };

        // If an earlier attempt did not fit, end the round no later than the ceiling that it set.
        if let Some(ceiling) = &self.ceiling
            && found.next.as_ref().is_none_or(|next| next.after.as_ref() > Some(ceiling))
        {
            found.next = Some(SeriesKeyRange { after: Some(ceiling.clone()), ..round });
        }
        let mut attempt = CollectAttempt::new(access, scope, found, prefilter, lease);
        attempt.wants_fold =
            !self.has_folded && is_decoded_too_often(&access.store, &attempt.others);
        attempt.others.extend(searched.into_iter().flatten().rev());
        Ok(attempt)
    }
}

/// One attempt to collect the wanted rows of a round by series. It is discarded if they do not fit
/// into memory.
struct CollectAttempt {
    /// The next round, if some series are left out.
    next: Option<SeriesKeyRange>,
    /// The batches outside the index that are still to be added, with the next one last.
    others: Vec<Arc<FreshBatch>>,
    /// Whether those batches are to be folded instead.
    wants_fold: bool,
    prefilter: Option<TagPrefilter>,
    /// Caches which series of a batch are wanted, by the hash of the batch's encoded list of
    /// series. Each pair has the position of a wanted series in that list, and in `series`.
    lists: HashMap<u128, Arc<[(usize, usize)]>>,
    lease: Lease,
    sources: Vec<Option<FreshRowSource>>,
    series: Vec<IndexedSeries>,
    /// The positions in `series`, by hash and key. Only batches outside the index need them.
    positions: BTreeMap<(u64, Bytes), usize>,
    /// The positions in `series` of the series that have rows in batches outside the index.
    unindexed_series: BTreeSet<usize>,
    /// The memory of the rows from batches outside the index.
    bytes: usize,
}

impl CollectAttempt {
    /// Begins with the series and the batches that the index has found.
    fn new(
        access: &Access,
        scope: &ScanScope,
        found: IndexMatches,
        prefilter: Option<TagPrefilter>,
        lease: Lease,
    ) -> Self {
        let IndexMatches { mut series, mut batches, mut others, next } = found;
        series.retain(|series| is_before(next.as_ref(), &series.key));
        let mut sources: Vec<_> = batches.iter().map(|_| None).collect();

        // A read of only the newest rows needs few batches, and the columns of the others need not
        // be decoded.
        let newest = scope.newest_rows.map(|count| {
            let times_of = |source: u32| Some(&batches.get(source as usize)?.as_ref()?.times[..]);
            series
                .iter()
                .map(|series| series.pieces.newest(count, &scope.times, times_of))
                .collect::<Vec<_>>()
        });

        // `left` counts the indexed batches that are not decoded yet, so that the loop over the
        // pieces can stop early.
        let outside = others.len();
        let mut left = batches.iter().flatten().count();

        // Decodes the batches of some pieces. Returns false if a deletion may hide some of their
        // rows, so that older rows may be needed too.
        let mut take = |pieces: &mut dyn Iterator<Item = &FreshPiece>| {
            let unseen = |piece: &FreshPiece| {
                Some((piece.source as usize, batches.get_mut(piece.source as usize)?.take()?))
            };
            for (number, indexed) in pieces.filter_map(unseen).take(left) {
                let version = indexed.entry.batch.header().part.version;
                let times = Arc::clone(&indexed.times);
                match indexed.columns(scope, &access.store.reads().indexed) {
                    Some(columns) => {
                        sources[number] = Some(FreshRowSource::shared(version, times, columns))
                    }
                    None => others.push(Arc::clone(&indexed.entry)),
                }
                left -= 1;
            }
            let deletions = access.deletions.as_ref();
            deletions.is_none_or(|deletions| {
                others.len() == outside && !may_cover(deletions, &sources, scope)
            })
        };

        // Take all pieces in the time range, unless the newest ones have proved to be enough.
        if !newest.is_some_and(|newest| take(&mut newest.into_iter().flatten())) {
            take(&mut series.iter().flat_map(|series| series.pieces.near(&scope.times)));
        }

        others.reverse();
        Self {
            next,
            others,
            wants_fold: false,
            prefilter,
            lists: HashMap::new(),
            lease,
            sources,
            series,
            positions: BTreeMap::new(),
            unindexed_series: BTreeSet::new(),
            bytes: 0,
        }
    }

    /// Adds the next batch outside the index, and returns whether there was one.
    fn add_batch(&mut self, access: &Access, scope: &ScanScope) -> bool {
        let Some(entry) = self.others.pop() else { return false };
        let large = FreshBatch::large(&access.store.config);
        entry.count_decoded(entry.rows() / SKIPPED_ROWS);
        for measurement in entry.measurements(scope.measurement.as_deref(), large) {
            self.add(access, scope, &entry, &measurement);
        }
        true
    }

    /// The memory of this attempt beyond the `CACHE_BYTES` that every read may use without a lease.
    fn leased_bytes(&self) -> usize {
        let series = self.series.len() * SERIES_BYTES + self.positions.len() * 96;
        (self.bytes + series + size_of_val(&self.sources[..])).saturating_sub(CACHE_BYTES)
    }

    /// A key that leaves out the later half of the series. Returns `None` if all rows outside the
    /// index belong to one series.
    fn lower_ceiling(&self) -> Option<Bytes> {
        let unindexed_series = self.unindexed_series.iter().map(|at| &self.series[*at].key);
        // If the memory is used up by many series from the index, leaving some of them out helps
        // too.
        let mut keys: Vec<_> = if self.bytes < self.leased_bytes() / 2 {
            self.series.iter().map(|series| &series.key).collect()
        } else {
            unindexed_series.collect()
        };
        let half = (keys.len() / 2).checked_sub(1)?;
        Some(Bytes::clone(keys.select_nth_unstable(half).1))
    }

    /// Drops the series without wanted rows, and sorts the others so that the smallest key is last.
    fn finish(mut self, scope: &ScanScope) -> FreshRows {
        self.positions.clear();
        self.lease.hold(self.leased_bytes());
        let wanted = |IndexedSeries { key, pieces, .. }| {
            Some(FreshSeries { key, times: pieces.bounds(&scope.times)?, pieces })
        };
        let mut series: Vec<_> = self.series.into_iter().filter_map(wanted).collect();
        series.sort_by(|a, b| b.key.cmp(&a.key));
        let Self { sources, next, lease, .. } = self;
        FreshRows { sources, series, next, deletions: None, _lease: Some(lease) }
    }

    /// Adds the wanted rows of a measurement. Returns `None` if there are none, or if the batch is
    /// invalid.
    fn add(
        &mut self,
        access: &Access,
        scope: &ScanScope,
        entry: &FreshBatch,
        measurement: &EncodedMeasurement,
    ) -> Option<()> {
        let wanted = match self.lists.get(&measurement.list()) {
            Some(known) => Arc::clone(known),
            None => self.wanted(access, scope, entry, measurement)?,
        };

        let positions: Vec<_> = wanted.iter().map(|(position, _)| *position).collect();
        let Excerpt { rows, times } = measurement.excerpt(&positions, &scope.times).ok()?;
        times.first()?;
        entry.count_decoded(times.len() as u64);

        let version = entry.batch.header().part.version;
        let columns = measurement.columns(|name| scope.has_field(name));
        let source = FreshRowSource::new(
            version,
            times,
            columns.filter_map(|(_, column)| column.decode_rows(&rows).ok()),
        );

        let number = self.sources.len();
        let counts: Vec<_> = rows.iter().map(Range::len).collect();
        let number = u32::try_from(number).unwrap_or(u32::MAX);
        for ((_, series), rows) in
            wanted.iter().zip(rows_of(&counts)).filter(|(_, rows)| !rows.is_empty())
        {
            Arc::make_mut(&mut self.series[*series].pieces).add(number, &source.times, rows);
            self.bytes += FreshPieceList::BYTES;
        }

        self.bytes += source.bytes();
        self.sources.push(Some(source));
        Some(())
    }

    /// Finds the wanted series in a batch's list of series that was not tested before.
    fn wanted(
        &mut self,
        access: &Access,
        scope: &ScanScope,
        entry: &FreshBatch,
        measurement: &EncodedMeasurement,
    ) -> Option<Arc<[(usize, usize)]>> {
        let among = self.prefilter.as_ref().and_then(|prefilter| prefilter.positions(measurement));
        let keys = match &among {
            Some(positions) => {
                let keys = measurement.keys(positions).ok()?.into_iter();
                keys.map(|key| (series_hash(&key), key))
                    .map(|(hash, key)| (key.into(), hash))
                    .collect()
            }
            None => measurement.series().decode().ok()?.keys(),
        };
        entry.count_decoded(keys.len() as u64);

        let wanted = keys.iter().enumerate().filter_map(|(at, (key, hash))| {
            let is_wanted = is_before(self.next.as_ref(), key)
                && !access.time_slice.is_abandoned()
                && scope.wants_hashed(key, || *hash);
            is_wanted.then(|| {
                (among.as_ref().map_or(at, |positions| positions[at]), self.position(*hash, key))
            })
        });
        let wanted: Arc<[_]> = wanted.collect();

        self.unindexed_series.extend(wanted.iter().map(|(_, series)| *series));
        if self.lists.len() < MAX_REMEMBERED_LISTS {
            self.bytes += size_of_val(&*wanted);
            self.lists.insert(measurement.list(), Arc::clone(&wanted));
        }
        Some(wanted)
    }

    /// The position of a series in `series`, to which it is added if it is new.
    fn position(&mut self, hash: u64, key: &Bytes) -> usize {
        if self.positions.is_empty() {
            self.positions = self
                .series
                .iter()
                .map(|series| (series.hash, series.key.clone()))
                .zip(0..)
                .collect();
        }
        if let Some(position) = self.positions.get(&(hash, key.clone())) {
            return *position;
        }
        // Copy the key, because the original keeps the buffer with all keys of its batch alive.
        let key = Bytes::copy_from_slice(key);
        self.bytes += key.len() + size_of::<IndexedSeries>() + size_of::<FreshPieceList>();
        self.positions.insert((hash, key.clone()), self.series.len());
        self.series.push(IndexedSeries { hash, key, pieces: Arc::default() });
        self.series.len() - 1
    }
}

/// Whether a series comes before the next round.
fn is_before(next: Option<&SeriesKeyRange>, key: &Bytes) -> bool {
    next.is_none_or(|next| Some(key) <= next.after.as_ref())
}
