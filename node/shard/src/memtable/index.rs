//! An index of a shard's *fresh* batches, which are those still in memory, by measurement, tag and
//! series. All reads of the shard share it. For each series, it lists the *pieces*: the ranges of
//! its rows in each batch.
//!
//! Writes never touch the index. The first read that needs a batch adds it, and the first read that
//! needs a column decodes it. A fold removes its batches. Reads of few series
//! [search](crate::read::fresh_search) large batches instead.
//!
//! Invariants: the index is a cache, so a read returns the same with and without it. Everything in
//! it is charged to one memory budget of the node, for as long as the index or a read holds it. A
//! read decodes for itself the data that does not fit into the budget. A read takes the series in
//! [`SeriesKeyRange`]s, so that the cost of a page depends only on its own series.

use std::{
    collections::{BTreeMap, HashMap},
    ops::{Bound, Deref, Range},
    sync::{Arc, Mutex, OnceLock},
};

use bytes::Bytes;
use quorate_memory::{Counter, MutexExt, Purpose, Share, can_allocate};
use quorate_protocol::{
    batch::{Column, EncodedMeasurement, Values},
    hash::series_hash,
    id::Sequence,
    point::key::{tags_of, unescaped_tag},
    select::Matcher,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{FreshBatch, pieces::FreshPieceList};
use crate::request::{scope::ScanScope, time_slice::TimeSlice};

/// The approximate memory of a series in the index, without its key.
const SERIES_BYTES: usize = 360;
/// The approximate memory of an [`IndexedBatch`], apart from its pieces and its columns.
const INDEXED_BATCH_BYTES: usize = 480;
/// The number of series in a read's first round.
const FIRST_ROUND_SERIES: usize = 2048;
/// A round tests at least this many series, even if its time slice is over.
const MIN_ROUND_SERIES: usize = 64;
/// The factor by which a round may be larger than the one before.
const ROUND_GROWTH: usize = 4;

/// A range of series, in the order of their keys, that a read takes from the index at once.
#[derive(Clone, Debug)]
pub(crate) struct SeriesKeyRange {
    /// The round has the series after this key.
    pub(crate) after: Option<Bytes>,
    /// The maximum number of series that are tested.
    pub(crate) limit: usize,
}

impl SeriesKeyRange {
    pub(crate) fn first(scope: &ScanScope) -> Self {
        Self { after: scope.after.clone(), limit: FIRST_ROUND_SERIES }
    }

    /// The same round, but no larger than a first round, which needs no spare memory.
    pub(crate) fn small(self) -> Self {
        Self { limit: self.limit.min(FIRST_ROUND_SERIES), ..self }
    }
}

/// Takes bytes from the budget. Its upper half is used only while the process has free memory.
fn charge(budget: &Counter, bytes: usize) -> Option<Share> {
    let has_room = |then| then <= budget.limit() / 2 || can_allocate(Purpose::Write, bytes as u64);
    budget.take_if(bytes, |then| then <= budget.limit() && has_room(then))
}

/// A decoded value that reads may share, with its size and its charge to the index's memory budget.
#[derive(Debug)]
pub(crate) struct ChargedValue<T> {
    value: T,
    pub(crate) bytes: usize,
    /// `None` if the value is not charged to the budget, and so counts for the read that holds it.
    charge: Option<Share>,
}

impl<T> ChargedValue<T> {
    fn new(value: T, bytes: usize, budget: Option<&Counter>) -> Arc<Self> {
        let charge = budget.and_then(|budget| charge(budget, bytes));
        Arc::new(Self { value, bytes, charge })
    }
}

impl ChargedValue<Vec<i64>> {
    pub(crate) fn times(times: Vec<i64>, budget: Option<&Counter>) -> Arc<Self> {
        let bytes = size_of_val(&times[..]);
        Self::new(times, bytes, budget)
    }
}

impl ChargedValue<Column> {
    pub(crate) fn column(column: Column, budget: Option<&Counter>) -> Arc<Self> {
        // Strings point into their batch, so only their slots take memory.
        let slot = if matches!(column.values, Values::String(_)) { size_of::<Bytes>() } else { 8 };
        // A batch of one wide row has hundreds of columns, which are far larger than their values.
        let bytes = size_of::<Self>() + slot * column.values.len();
        Self::new(column, bytes, budget)
    }
}

impl<T> Deref for ChargedValue<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// The rows that one batch has of one measurement, in the index.
#[derive(Debug)]
pub(crate) struct IndexedBatch {
    pub(crate) entry: Arc<FreshBatch>,
    pub(crate) times: Arc<ChargedValue<Vec<i64>>>,
    measurement: Arc<EncodedMeasurement>,
    /// The columns, each decoded by the first read that needs it.
    columns: Box<[OnceLock<Arc<ChargedValue<Column>>>]>,
    /// The numbers of its series. This reference keeps the list in `FreshMeasurement::lists`.
    _list: Arc<ChargedValue<Vec<u32>>>,
    _charge: Share,
}

impl IndexedBatch {
    /// The wanted columns, each of which is decoded only once. Returns `None` if they do not fit
    /// into the budget.
    pub(crate) fn columns(
        &self,
        scope: &ScanScope,
        budget: &Counter,
    ) -> Option<Vec<Arc<ChargedValue<Column>>>> {
        let wanted = self.measurement.columns(|name| scope.has_field(name));
        let decoded = wanted.map(|(at, encoded)| {
            let known = &self.columns[at];
            if let Some(column) = known.get() {
                return Some(Arc::clone(column));
            }
            let column = ChargedValue::column(encoded.decode().ok()?, Some(budget));
            column.charge.as_ref()?;
            Some(Arc::clone(known.get_or_init(|| column)))
        });
        decoded.collect()
    }
}

/// A series with fresh rows.
#[derive(Clone, Debug)]
pub(crate) struct IndexedSeries {
    pub(crate) hash: u64,
    pub(crate) key: Bytes,
    /// The list is copied if it has to grow while a read holds it.
    pub(crate) pieces: Arc<FreshPieceList>,
}

/// The result of a lookup in the index.
#[derive(Default)]
pub(crate) struct IndexMatches {
    /// The wanted series, ascending by key. They may also have pieces in batches that the read does
    /// not want.
    pub(crate) series: Vec<IndexedSeries>,
    /// The indexed batches that the read wants, at the numbers by which pieces refer to them.
    pub(crate) batches: Vec<Option<Arc<IndexedBatch>>>,
    /// The batches that do not fit into the index.
    pub(crate) others: Vec<Arc<FreshBatch>>,
    /// The next round, if some series were left out.
    pub(crate) next: Option<SeriesKeyRange>,
}

/// The limits of the read that uses the index.
#[derive(Clone, Copy)]
pub(crate) struct IndexLimits<'a> {
    /// The node's memory budget for all indexes.
    pub(crate) budget: &'a Counter,
    /// See [`FreshBatch::large`].
    pub(crate) large: usize,
    pub(crate) time_slice: &'a TimeSlice,
}

/// The index of one shard.
#[derive(Debug, Default)]
pub(crate) struct FreshIndex(Mutex<FreshIndexState>);

#[derive(Debug, Default)]
struct FreshIndexState {
    /// The measurements, by escaped name.
    measurements: BTreeMap<Vec<u8>, FreshMeasurement>,
    /// The last journal record that a fold has written to the shard's file. A read that began
    /// earlier may still hold older batches, which must not enter the index again.
    folded: Sequence,
}

impl FreshIndex {
    /// Removes the batches up to a record, which a fold has stored.
    pub(crate) fn forget(&self, through: Sequence) {
        let mut index = self.0.locked();
        index.folded = index.folded.max(through);
        index.measurements.retain(|_, measurement| measurement.forget(through));
    }

    /// Adds the batches that the index lacks, and finds the wanted series of the escaped
    /// measurement `name`.
    pub(crate) fn find(
        &self,
        limits: IndexLimits<'_>,
        name: &[u8],
        scope: &ScanScope,
        entries: Vec<Arc<FreshBatch>>,
        round: &SeriesKeyRange,
    ) -> IndexMatches {
        let IndexLimits { budget, large, time_slice } = limits;
        let mut index = self.0.locked();
        let mut measurement = index.measurements.remove(name).unwrap_or_default();
        let mut found = IndexMatches {
            batches: vec![None; measurement.batches.len()],
            ..IndexMatches::default()
        };

        // Index the batches that are new. Once one does not fit, the later ones stay outside too.
        for entry in entries {
            if let Some((number, indexed)) = measurement.batches.get(&entry.sequence) {
                found.batches[*number as usize] = Some(Arc::clone(indexed));
            } else if !found.others.is_empty() || time_slice.is_abandoned() {
                found.others.push(entry);
            } else if let Some(block) = entry.block(name) {
                let encoded =
                    entry.measurement(block, large).filter(|_| entry.sequence > index.folded);
                match encoded.and_then(|encoded| measurement.add(&entry, encoded, budget)) {
                    Some(indexed) => found.batches.push(Some(indexed)),
                    None => found.others.push(entry),
                }
            }
        }

        let mut candidates = measurement.select(scope, round);
        if !measurement.batches.is_empty() {
            index.measurements.insert(name.to_vec(), measurement);
        }

        // A condition may be slow to test, and must not delay other reads.
        drop(index);

        // Test the candidates until the round is full or the time slice is over. If any remain, the
        // next round begins after the last tested key.
        let count = candidates.len();
        let mut tested = 0;
        candidates.truncate(round.limit);
        for series in candidates {
            tested += 1;
            let is_last =
                tested == round.limit || (tested >= MIN_ROUND_SERIES && time_slice.is_over());
            if is_last && tested < count {
                let limit = tested.saturating_mul(ROUND_GROWTH);
                found.next = Some(SeriesKeyRange { after: Some(series.key.clone()), limit });
            }
            if !series.pieces.is_empty() && scope.wants_hashed(&series.key, || series.hash) {
                found.series.push(series);
            }
            if is_last {
                break;
            }
        }

        found
    }
}

/// The fresh series and batches of one measurement.
#[derive(Debug, Default)]
struct FreshMeasurement {
    /// The series, by number.
    series: Vec<IndexedSeries>,
    /// The number of each series, by hash.
    numbers_by_hash: HashMap<u64, u32>,
    /// The number of each series, by key.
    numbers_by_key: BTreeMap<Bytes, u32>,
    /// The ascending numbers of the series that have a tag value, by [`posting`].
    postings: HashMap<u64, Vec<u32>>,
    /// The series numbers for each distinct encoded list of series, by its hash. Most batches
    /// repeat a list, and their keys then need not be decoded.
    lists: HashMap<u128, Arc<ChargedValue<Vec<u32>>>>,
    /// The indexed batches, each with the number by which pieces refer to it. The numbers count
    /// from 0.
    batches: BTreeMap<Sequence, (u32, Arc<IndexedBatch>)>,
    /// The memory of the series.
    charges: Vec<Share>,
}

impl FreshMeasurement {
    /// Adds the rows of a batch. Returns `None` if they do not fit into the budget, two keys have
    /// the same hash, or the batch is invalid.
    fn add(
        &mut self,
        entry: &Arc<FreshBatch>,
        measurement: Arc<EncodedMeasurement>,
        budget: &Counter,
    ) -> Option<Arc<IndexedBatch>> {
        let (counts, times) = measurement.times().ok()?;
        let times = ChargedValue::times(times, Some(budget));
        times.charge.as_ref()?;
        let columns: Box<[_]> = (0..measurement.width()).map(|_| OnceLock::new()).collect();
        let bytes =
            INDEXED_BATCH_BYTES + size_of_val(&*columns) + counts.len() * FreshPieceList::BYTES;
        let _charge = charge(budget, bytes)?;
        let _list = self.list(&measurement, budget)?;
        let number = u32::try_from(self.batches.len()).ok()?;
        for (series, rows) in _list.iter().zip(rows_of(&counts)) {
            Arc::make_mut(&mut self.series[*series as usize].pieces).add(number, &times, rows);
        }
        let indexed =
            IndexedBatch { entry: Arc::clone(entry), times, measurement, columns, _list, _charge };
        let indexed = Arc::new(indexed);
        self.batches.insert(entry.sequence, (number, Arc::clone(&indexed)));
        Some(indexed)
    }

    /// The numbers of the series of a batch.
    fn list(
        &mut self,
        measurement: &EncodedMeasurement,
        budget: &Counter,
    ) -> Option<Arc<ChargedValue<Vec<u32>>>> {
        if let Some(known) = self.lists.get(&measurement.list()) {
            return Some(Arc::clone(known));
        }
        let keys = measurement.series().decode().ok()?.keys();
        let new = keys.iter().filter(|(_, hash)| !self.numbers_by_hash.contains_key(hash));
        let bytes = new.map(|(key, _)| key.len() + SERIES_BYTES).sum();
        if bytes > 0 {
            self.charges.push(charge(budget, bytes)?);
        }
        let numbers = keys.iter().map(|(key, hash)| self.number(key, *hash));
        let list =
            ChargedValue::new(numbers.collect::<Option<_>>()?, 4 * keys.len() + 128, Some(budget));
        list.charge.as_ref()?;
        self.lists.insert(measurement.list(), Arc::clone(&list));
        Some(list)
    }

    /// Removes the batches up to a journal record. Returns whether at least half of the series
    /// still have rows, so that the rest is worth keeping.
    fn forget(&mut self, through: Sequence) -> bool {
        let mut numbers = vec![None; self.batches.len()];
        self.batches.retain(|sequence, _| *sequence > through);
        if self.batches.len() == numbers.len() || self.batches.is_empty() {
            return !self.batches.is_empty();
        }
        for (new, (number, _)) in (0..).zip(self.batches.values_mut()) {
            numbers[std::mem::replace(number, new) as usize] = Some(new);
        }

        // Drop the lists of series that no batch refers to.
        self.lists.retain(|_, list| Arc::strong_count(list) > 1);
        for series in &mut self.series {
            Arc::make_mut(&mut series.pieces).renumber(&numbers);
        }
        2 * self.series.iter().filter(|series| series.pieces.is_empty()).count()
            <= self.series.len()
    }

    /// The number of a series, which is added if it is new. Returns `None` if another key has its
    /// hash.
    fn number(&mut self, key: &[u8], hash: u64) -> Option<u32> {
        if let Some(&number) = self.numbers_by_hash.get(&hash) {
            return (self.series.get(number as usize)?.key == key).then_some(number);
        }
        let number = u32::try_from(self.series.len()).ok()?;
        self.numbers_by_hash.insert(hash, number);
        // Copy the key, because the original keeps the buffer with all keys of its batch alive.
        let copy = Bytes::copy_from_slice(key);
        self.numbers_by_key.insert(copy.clone(), number);
        self.series.push(IndexedSeries { hash, key: copy, pieces: Arc::default() });
        for (tag, value) in tags_of(key) {
            let list = posting(&unescaped_tag(tag), &unescaped_tag(value));
            self.postings.entry(list).or_default().push(number);
        }
        Some(number)
    }

    /// The first series that a round may want, ascending by key. If more series remain than the
    /// round takes, the result has one extra series to show that.
    fn select(&self, scope: &ScanScope, round: &SeriesKeyRange) -> Vec<IndexedSeries> {
        let series = |number: &u32| self.series.get(*number as usize);
        let limit = round.limit.saturating_add(1);
        let mut numbers: Vec<u32> = if scope.series.is_empty() {
            // With `count` candidates there are about `count / limit` rounds, and each would sort
            // all of them again. So if there are many, it is cheaper to walk over all series in
            // order.
            let is_few =
                |(count, _): &(usize, _)| count.saturating_mul(*count) / limit <= self.series.len();
            let Some((_, lists)) = self.candidates(&scope.condition).filter(is_few) else {
                let after = round.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
                let later = self.numbers_by_key.range::<Bytes, _>((after, Bound::Unbounded));
                return later
                    .filter_map(|(_, number)| series(number))
                    .take(limit)
                    .cloned()
                    .collect();
            };
            lists.concat()
        } else {
            let number = |key: &Bytes| self.numbers_by_hash.get(&series_hash(key)).copied();
            scope.series.iter().filter_map(number).collect()
        };
        numbers.sort_unstable();
        numbers.dedup();
        let is_later = |series: &&IndexedSeries| Some(&series.key) > round.after.as_ref();
        let mut found: Vec<_> = numbers.iter().filter_map(series).filter(is_later).collect();
        found.sort_by_key(|series| &series.key[..]);
        found.into_iter().take(limit).cloned().collect()
    }

    /// Posting lists that together have every series that may meet a condition, and their total
    /// length. Returns `None` if the condition does not require any tag to have specific values.
    fn candidates(&self, condition: &Matcher) -> Option<(usize, Vec<&[u32]>)> {
        let lists: Vec<&[u32]> = match condition {
            Matcher::All(operands) => {
                return operands
                    .iter()
                    .filter_map(|operand| self.candidates(operand))
                    .min_by_key(|(length, _)| *length);
            }
            Matcher::Any(operands) => {
                operands.iter().try_fold(Vec::new(), |mut lists, operand| {
                    lists.extend(self.candidates(operand)?.1);
                    Some(lists)
                })?
            }
            Matcher::TagIn(tag, values) if !values.iter().any(Bytes::is_empty) => {
                let list = |value: &Bytes| self.postings.get(&posting(tag, value));
                values.iter().filter_map(list).map(Vec::as_slice).collect()
            }
            _ => return None,
        };
        Some((lists.iter().map(|list| list.len()).sum(), lists))
    }
}

/// The hash of an unescaped tag and its value. Collisions are harmless, because the key of each
/// candidate is checked.
fn posting(tag: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(tag))
}

/// Turns the row counts of consecutive series into the range of rows of each series.
pub(crate) fn rows_of(counts: &[usize]) -> impl Iterator<Item = Range<u32>> {
    counts.iter().scan(0, |end, count| {
        // A batch has at most 2^20 rows, so the positions fit into u32.
        let start = std::mem::replace(end, *end + *count as u32);
        Some(start..*end)
    })
}
