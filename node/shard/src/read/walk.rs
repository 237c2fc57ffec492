//! Decides which stored series a scan reads next, in the order of their keys.
//!
//! By default, the walk visits all keys of the wanted measurements. If the read names its series,
//! tests tags or wants a range of series hashes, the walk first *selects* series ids from an index.
//! Ids are valid only within one *opening* of the shard's file, because the file may be rewritten
//! while it is closed.
//!
//! Invariants: every wanted series that has an id when the walk passes its key is visited once,
//! unless [`ActiveSeriesSearch`] has shown that it has no stored row in the time range of the read.
//! The position of the walk is a key, never an id, because a rewritten shard has other ids.
//! Selected ids are used only within one opening of the shard.

use std::{borrow::Cow, ops::Bound, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{hash::series_hash, point::key::measurement_of};

use super::{
    access::ShardSnapshot,
    active_series::{ActiveSearchStep, ActiveSeriesSearch},
    memory::{CACHE_BYTES, Lease},
    selections::{CandidateSeries, KEY_BYTES, SelectionKey, SeriesSelection},
    slicing::HashRangeSearch,
};
use crate::{
    format::{
        index::{
            measurement_search::{MeasurementSearch, SearchStep},
            set::IdSet,
        },
        series::{self, InOrder, SeriesId, SeriesLookup},
    },
    request::scope::ScanScope,
};

/// The number of series, wanted or not, that one read transaction visits. This takes some
/// milliseconds.
const SERIES_PER_TXN: usize = 8192;
/// The number of times that one read transaction advances the search in the tag index.
const ADVANCES_PER_TXN: usize = 32;
/// A selection is worth caching if it has more series than this, or if the index was slow to find
/// them.
const FEW_SERIES: usize = 64;
/// After this many unwanted keys in a row, the walk seeks the next measurement of its set. A seek
/// costs more than a step, because it may have to decompress a page.
const STEPS_BEFORE_SEEK: usize = 16;

/// The position of the walk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WalkPosition {
    /// Before the first series.
    Start,
    /// After the series with this key.
    After(Vec<u8>),
    /// At the series with this key, which is not finished.
    At(Vec<u8>),
    /// After the last series.
    End,
}

/// The source of the series.
enum WalkSource {
    /// All keys of the measurement, or of the shard.
    Keys,
    /// The tag index is being read.
    Selecting(Box<MeasurementSearch>),
    /// The table of hashes is being read, to select the series in a range of hashes.
    Slicing(HashRangeSearch),
    /// The keys of the selected ids are being read.
    Listing { ids: Vec<SeriesId>, done: usize, list: Vec<(Bytes, SeriesId)>, lease: Lease },
    /// The series are selected.
    Selected(Arc<SeriesSelection>),
}

/// A walk over the stored series that a read wants.
pub(super) struct SeriesWalk {
    pub(super) at: WalkPosition,
    source: WalkSource,
    /// The maximum number of series in a [`CandidateSeries::List`].
    max_list: usize,
    /// The opening of the shard for which the ids are valid.
    opening: Option<u64>,
    /// The cache key of the selection from the tag index, if later pages may use it.
    selection_key: Option<SelectionKey>,
    /// Whether the selection is worth caching.
    was_costly: bool,
    /// The search for the series that have rows in the time range, which lets the walk skip the
    /// others.
    active: Option<ActiveSeriesSearch>,
    /// Whether `source` was narrowed to the result of that search.
    is_narrowed: bool,
}

/// The result of visiting a series.
pub(super) enum VisitOutcome {
    /// The series is finished.
    Done,
    /// The series is finished, and the page is full.
    Full,
    /// The series has no rows in the times of the read. The page may be full too.
    Idle { is_full: bool },
    /// The page is full, and the next one must visit the series again.
    Unfinished,
    /// Neither this series nor a later one is wanted.
    End,
}

impl SeriesWalk {
    pub(super) fn new(scope: &ScanScope, max_list: usize) -> Self {
        Self {
            at: scope
                .after
                .as_ref()
                .map_or(WalkPosition::Start, |key| WalkPosition::After(key.to_vec())),
            source: WalkSource::Keys,
            max_list,
            opening: None,
            selection_key: None,
            was_costly: false,
            active: None,
            is_narrowed: false,
        }
    }

    /// Visits the series of one page, until `visit` says that the page is full, or the time slice
    /// is over.
    pub(super) fn page(
        &mut self,
        at: ShardSnapshot<'_>,
        scope: &ScanScope,
        mut visit: impl FnMut(&[u8], SeriesId) -> heed::Result<VisitOutcome>,
    ) -> heed::Result<()> {
        if !self.select(at, scope)? {
            return Ok(());
        }

        let ShardSnapshot { txn, tables, time_slice, .. } = at;
        let at = std::mem::replace(&mut self.at, WalkPosition::End);
        let set = scope.condition.measurements();
        let first = scope.measurement.as_ref().or_else(|| set?.first());
        let first = first.map_or(&[][..], Vec::as_slice);
        let bound = match &at {
            WalkPosition::After(key) if **key >= *first => Bound::Excluded(key.as_slice()),
            WalkPosition::Start | WalkPosition::After(_) => Bound::Included(first),
            WalkPosition::At(key) => Bound::Included(key.as_slice()),
            WalkPosition::End => return Ok(()),
        };

        let source = self.source.selected();
        let mut cursor = match source {
            Some(CandidateSeries::List(list)) => {
                let before = |(key, _): &(Bytes, SeriesId)| match bound {
                    Bound::Included(from) => &key[..] < from,
                    Bound::Excluded(from) => &key[..] <= from,
                    Bound::Unbounded => false,
                };
                SeriesKeyIter::List(
                    list.get(list.partition_point(before)..).unwrap_or_default().iter(),
                )
            }
            _ => SeriesKeyIter::Keys(InOrder::new(txn, tables, bound)?.into()),
        };

        // Setting `visits` to `SERIES_PER_TXN` ends the page after the current series.
        let mut visits = 0;
        let mut unwanted = 0;
        while let Some((key, id)) = cursor.next()? {
            // The keys of a list were checked when it was made.
            let is_listed = matches!(source, Some(CandidateSeries::List(_)));
            let may_want = !matches!(source, Some(CandidateSeries::Set(ids)) if !ids.contains(id));

            if is_after_measurement(scope, &key) {
                return Ok(());
            }

            visits += 1;
            if is_listed || (may_want && scope.wants(&key)) {
                unwanted = 0;
                match visit(&key, id)? {
                    VisitOutcome::Done => {}
                    VisitOutcome::Full => visits = SERIES_PER_TXN,
                    VisitOutcome::Idle { is_full } => {
                        let is_due =
                            self.active.as_mut().is_some_and(ActiveSeriesSearch::count_idle);
                        if is_due || is_full {
                            visits = SERIES_PER_TXN;
                        }
                    }
                    VisitOutcome::Unfinished => {
                        self.at = WalkPosition::At(key.into_owned());
                        return Ok(());
                    }
                    VisitOutcome::End => return Ok(()),
                }
            } else {
                unwanted += 1;
            }

            if visits >= SERIES_PER_TXN || (may_want && time_slice.is_over()) {
                self.at = WalkPosition::After(key.into_owned());
                return Ok(());
            }

            if unwanted == STEPS_BEFORE_SEEK {
                unwanted = 0;
                match set.and_then(|names| measurements_after(names, &key)) {
                    Some([]) => return Ok(()),
                    Some([next, ..]) => {
                        let keys = InOrder::new(txn, tables, Bound::Included(next.as_slice()))?;
                        cursor = SeriesKeyIter::Keys(keys.into());
                    }
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Whether the walk visits only the few wanted series. The selection must be complete.
    pub(super) fn is_short(&self) -> bool {
        matches!(self.source.selected(), Some(CandidateSeries::List(_)))
    }

    /// The ascending ids of the series that the walk visits, if they are few. The selection must be
    /// complete.
    pub(super) fn ids(&self) -> Option<Arc<[SeriesId]>> {
        let Some(CandidateSeries::List(list)) = self.source.selected() else { return None };
        (list.len() <= FEW_SERIES).then(|| {
            let mut ids: Vec<_> = list.iter().map(|(_, id)| *id).collect();
            ids.sort_unstable();
            ids.into()
        })
    }

    /// Whether a series may be wanted, as far as the selection shows.
    pub(super) fn may_want(&self, at: ShardSnapshot<'_>, id: SeriesId) -> bool {
        self.opening != Some(at.shard.opening())
            || !matches!(self.source.selected(), Some(CandidateSeries::Set(ids)) if !ids.contains(id))
    }

    /// Continues to select series through the tag index, the table of hashes or the blocks. Returns
    /// whether the selection is complete.
    pub(super) fn select(
        &mut self,
        at: ShardSnapshot<'_>,
        scope: &ScanScope,
    ) -> heed::Result<bool> {
        let ShardSnapshot { txn, tables, time_slice, memory, .. } = at;

        // On the first call, and after the file was reopened, the selection starts from scratch.
        if self.opening.replace(at.shard.opening()) != Some(at.shard.opening()) {
            (self.source, self.selection_key) = WalkSource::new(at, scope)?;
            self.active = ActiveSeriesSearch::new(at.runs, &scope.times);
            self.is_narrowed = false;
        }

        // Switch to the series that have rows in the time range, once that search has ended.
        if let Some(active) = &mut self.active {
            match active.advance(at)? {
                ActiveSearchStep::NotDue => {}
                ActiveSearchStep::Paused => return Ok(false),
                ActiveSearchStep::Found(ids) => self.narrow(ids, at, scope),
                ActiveSearchStep::Abandoned => self.active = None,
            }
        }

        // Continue the search in the index, for a bounded time in this transaction.
        for advances in 1.. {
            let selected = match &mut self.source {
                WalkSource::Selecting(search) => {
                    match search.advance(txn, tables, &scope.condition)? {
                        SearchStep::Paused => None,
                        SearchStep::Found(ids) => Some(ids),
                        SearchStep::Abandoned => {
                            self.source = WalkSource::Keys;
                            self.selection_key = None;
                            break;
                        }
                    }
                }
                WalkSource::Slicing(slicing) => slicing.advance(txn, tables)?,
                _ => break,
            };
            if let Some(ids) = selected {
                self.take(ids, at, scope);
                break;
            }
            self.was_costly = true;
            let is_slicing = matches!(self.source, WalkSource::Slicing(_));
            if is_slicing || advances == ADVANCES_PER_TXN || time_slice.is_over_now() {
                return Ok(false);
            }
        }

        // A short selection becomes a sorted list of keys.
        let WalkSource::Listing { ids, done, list, lease } = &mut self.source else {
            return Ok(true);
        };

        let some = ids.get(*done..).unwrap_or_default();
        for id in some.iter().take(SERIES_PER_TXN) {
            *done += 1;
            let Some(key) = series::key_of(txn, tables, *id)? else {
                if std::mem::take(&mut self.is_narrowed) {
                    // A block had this id, so a purge or damage has removed its key. Return to the
                    // full walk, which tells those cases apart.
                    (self.source, self.selection_key) = WalkSource::new(at, scope)?;
                    return Ok(false);
                }
                // An interrupted fold may have reserved an id that no series has.
                continue;
            };

            if scope.wants(&key) {
                list.push((Bytes::copy_from_slice(&key), *id));
            }
            if time_slice.is_over() {
                break;
            }
        }

        if *done < ids.len() {
            return Ok(false);
        }

        let mut list = std::mem::take(list);
        list.sort_unstable();
        list.dedup();
        let lease = std::mem::replace(lease, memory.lease());
        self.finish(
            SeriesSelection::new(CandidateSeries::List(list), lease),
            at,
            scope.after.clone(),
        );
        Ok(true)
    }

    /// Keeps only some of the selected series for the rest of the walk. The result depends on the
    /// read's time range, so it is not cached.
    fn narrow(&mut self, mut ids: IdSet, at: ShardSnapshot<'_>, scope: &ScanScope) {
        self.active = None;
        self.is_narrowed = true;
        match self.source.selected() {
            Some(CandidateSeries::List(list)) => {
                let list = list.iter().filter(|(_, id)| ids.contains(*id)).cloned().collect();
                self.source = WalkSource::Selected(SeriesSelection::new(
                    CandidateSeries::List(list),
                    at.memory.lease(),
                ));
            }
            Some(CandidateSeries::Set(selected)) => {
                ids.intersect(selected);
                self.take(ids, at, scope);
            }
            None => self.take(ids, at, scope),
        }
    }

    /// Lists the keys of the selected ids, unless they are too many or there is no memory for them.
    fn take(&mut self, ids: IdSet, at: ShardSnapshot<'_>, scope: &ScanScope) {
        let count = ids.len();
        let mut lease = at.memory.lease();
        self.was_costly |= count > FEW_SERIES;
        // A list that cannot be cached would be built again for every page.
        let bytes = count.saturating_mul(KEY_BYTES + 64);
        let is_kept = scope.after.is_none() || bytes <= at.memory.selections.max_bytes();
        if count <= self.max_list && (bytes <= CACHE_BYTES || (is_kept && lease.cover(bytes))) {
            let ids = ids.iter().collect();
            self.source = WalkSource::Listing { ids, done: 0, list: Vec::new(), lease };
        } else {
            self.finish(SeriesSelection::new(CandidateSeries::Set(ids), lease), at, None);
        }
    }

    /// Makes `selected` the source of the walk, and caches it if it was costly to find.
    fn finish(
        &mut self,
        selected: Arc<SeriesSelection>,
        at: ShardSnapshot<'_>,
        after: Option<Bytes>,
    ) {
        if let Some(selection_key) = self.selection_key.take().filter(|_| self.was_costly) {
            at.memory.selections.insert(selection_key, after, Arc::clone(&selected));
        }
        self.source = WalkSource::Selected(selected);
    }
}

impl WalkSource {
    /// The selected series, once the selection is complete. `None` stands for all.
    fn selected(&self) -> Option<&CandidateSeries> {
        match self {
            Self::Selected(selected) => Some(&selected.series),
            _ => None,
        }
    }

    /// Chooses the source for a scope. Also returns the cache key if the source searches the tag
    /// index.
    fn new(at: ShardSnapshot<'_>, scope: &ScanScope) -> heed::Result<(Self, Option<SelectionKey>)> {
        let ShardSnapshot { txn, tables, memory, .. } = at;
        if !scope.series.is_empty() {
            let keys = scope.series.iter();
            let mut lookups: Vec<_> =
                keys.map(|key| SeriesLookup { hash: series_hash(key), key, id: 0 }).collect();
            at.shard
                .env
                .scattered_lookups(lookups.len(), || series::find(txn, tables, &mut lookups))?;

            // An id of 0 means that the series was not found.
            let ids = lookups.iter().map(|lookup| lookup.id).filter(|id| *id != 0).collect();
            let lease = memory.lease();
            return Ok((Self::Listing { ids, done: 0, list: Vec::new(), lease }, None));
        }
        let name = scope.measurement.as_deref();
        let Some(selection) = MeasurementSearch::new(txn, tables, name, &scope.condition)? else {
            return Ok((HashRangeSearch::new(scope.slice).map_or(Self::Keys, Self::Slicing), None));
        };
        let selection_key = SelectionKey::new(at, scope);
        let known = selection_key
            .as_ref()
            .and_then(|selection_key| memory.selections.get(selection_key, scope.after.as_ref()));
        if let Some(known) = known {
            return Ok((Self::Selected(known), None));
        }
        metrics::counter!("quorate_shard_index_selections_total").increment(1);
        Ok((Self::Selecting(Box::new(selection)), selection_key))
    }
}

/// Whether this key and all later ones belong to other measurements than the wanted one.
fn is_after_measurement(scope: &ScanScope, key: &[u8]) -> bool {
    scope.measurement.as_ref().is_some_and(|measurement| {
        // The keys of the measurement continue with a comma or end here. Keys that continue with a
        // lower byte belong to other measurements, but sort among them.
        let rest = key.strip_prefix(measurement.as_slice());
        rest.is_none_or(|rest| rest.first().is_some_and(|byte| *byte > b','))
    })
}

/// The measurements among the ascending, escaped `names` whose keys all sort after `key`. Returns
/// `None` if one of the others may have a later key too.
fn measurements_after<'a>(names: &'a [Vec<u8>], key: &[u8]) -> Option<&'a [Vec<u8>]> {
    // A name that continues with a byte below the comma sorts among the keys of a shorter name.
    let measurement = measurement_of(key);
    let may_interleave = measurement.iter().any(|byte| *byte < b',');
    if may_interleave || names.binary_search_by(|name| name[..].cmp(measurement)).is_ok() {
        return None;
    }
    Some(&names[names.partition_point(|name| name[..] <= *key)..])
}

/// Iterates over series in the order of their keys, from the table or from a selected list.
enum SeriesKeyIter<'a> {
    Keys(Box<InOrder<'a>>),
    List(std::slice::Iter<'a, (Bytes, SeriesId)>),
}

impl<'a> SeriesKeyIter<'a> {
    fn next(&mut self) -> heed::Result<Option<(Cow<'a, [u8]>, SeriesId)>> {
        match self {
            Self::Keys(keys) => keys.next(),
            Self::List(list) => Ok(list.next().map(|(key, id)| (Cow::Borrowed(&key[..]), *id))),
        }
    }
}
