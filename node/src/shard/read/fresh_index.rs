//! An index of a shard's fresh batches by measurement, tag and series, which all reads of the shard share.
//!
//! Writes never touch the index. The first read that needs a batch adds it, and the first read that needs a column
//! decodes it. Each fold begins a new index.
//!
//! Invariants: the index is a cache, so a read returns the same with and without it. Everything in it is charged to one
//! budget of the node, for as long as the index or a read holds it. A read decodes for itself what the budget has no
//! room for. A read takes the series in [`Round`]s, so that a page costs what its own series cost.

use std::{
    collections::{BTreeMap, HashMap},
    ops::{Bound, Deref, Range},
    sync::{Arc, Mutex, OnceLock, PoisonError},
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, DecodedKeys, EncodedColumn, Outline, Values},
    hash::series_hash,
    id::Sequence,
    point::key::{tags_of, unescaped_tag},
    select::Matcher,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{access::Access, fresh_pieces::Pieces, scope::Scope};
use crate::shard::write::fresh::{Admission, Budget, Entry};

/// An index remembers the lists of series that batches repeat in at most the budget divided by this.
const LIST_SHARE: u64 = 32;
/// The approximate memory of a series in the index, without its key.
const SERIES_BYTES: usize = 360;
/// The series of a read's first round, and the fewest of any round.
const FIRST_ROUND: usize = 2048;
const LEAST_ROUND: usize = 64;
/// The factor by which a round may be larger than the one before.
const GROWTH: usize = 4;

/// The series that a read takes from the index at once.
#[derive(Clone, Debug)]
pub(super) struct Round {
    /// The round has the series after this key.
    pub(super) after: Option<Bytes>,
    /// The most series that are tested.
    pub(super) most: usize,
}

impl Round {
    pub(super) fn first(scope: &Scope) -> Self {
        Self { after: scope.after.clone(), most: FIRST_ROUND }
    }

    /// The same round, with no more series than every read has memory for.
    pub(super) fn small(self) -> Self {
        Self { most: self.most.min(FIRST_ROUND), ..self }
    }
}

/// A value that reads may share.
#[derive(Debug)]
pub(super) struct Shared<T> {
    value: T,
    pub(super) bytes: usize,
    /// `None` if the value is not charged to the budget, and so counts for the read that holds it.
    charge: Option<Admission>,
}

impl<T> Shared<T> {
    fn new(value: T, bytes: usize, budget: Option<&Arc<Budget>>) -> Arc<Self> {
        let charge = budget.and_then(|budget| budget.admit(bytes as u64, 100));
        Arc::new(Self { value, bytes, charge })
    }
}

impl Shared<Vec<i64>> {
    pub(super) fn times(times: Vec<i64>, budget: Option<&Arc<Budget>>) -> Arc<Self> {
        let bytes = size_of_val(&times[..]);
        Self::new(times, bytes, budget)
    }
}

impl Shared<Column> {
    pub(super) fn column(column: Column, budget: Option<&Arc<Budget>>) -> Arc<Self> {
        // Strings point into their batch, so only their slots take memory.
        let slot = if matches!(column.values, Values::String(_)) { size_of::<Bytes>() } else { 8 };
        let bytes = slot * column.values.len();
        Self::new(column, bytes, budget)
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// The rows of one measurement of one batch.
#[derive(Debug)]
pub(super) struct Part {
    /// The number by which pieces name the part. The parts of a measurement are counted from 0.
    pub(super) number: u32,
    pub(super) entry: Arc<Entry>,
    pub(super) times: Arc<Shared<Vec<i64>>>,
    columns: Vec<(EncodedColumn, OnceLock<Arc<Shared<Column>>>)>,
}

impl Part {
    /// The wanted columns, each of which is decoded only once. Returns `None` if the budget has no room for them.
    pub(super) fn columns(
        &self,
        scope: &Scope,
        budget: &Arc<Budget>,
    ) -> Option<Vec<Arc<Shared<Column>>>> {
        let wanted = self.columns.iter().filter(|(encoded, _)| scope.has_field(encoded.name()));
        let decoded = wanted.map(|(encoded, known)| {
            if let Some(column) = known.get() {
                return Some(Arc::clone(column));
            }
            let column = Shared::column(encoded.decode().ok()?, Some(budget));
            column.charge.as_ref()?;
            Some(Arc::clone(known.get_or_init(|| column)))
        });
        decoded.collect()
    }
}

/// A series with fresh rows.
#[derive(Clone, Debug)]
pub(super) struct Series {
    pub(super) hash: u64,
    pub(super) key: Bytes,
    /// The list is copied if it has to grow while a read holds it.
    pub(super) pieces: Arc<Pieces>,
}

/// What the index has for a read.
#[derive(Default)]
pub(super) struct Found {
    /// The wanted series, ascending by key. They may have pieces in other parts than those of the read.
    pub(super) series: Vec<Series>,
    pub(super) parts: Vec<Arc<Part>>,
    /// The number of all parts of the measurement.
    pub(super) numbers: usize,
    /// The batches for which the index has no room.
    pub(super) others: Vec<Arc<Entry>>,
    /// The round that has the series which were left out.
    pub(super) next: Option<Round>,
}

/// The index of one shard.
#[derive(Debug, Default)]
pub(crate) struct FreshIndex(Mutex<Indexed>);

#[derive(Debug, Default)]
struct Indexed {
    /// By escaped name.
    measurements: BTreeMap<Vec<u8>, Measurement>,
    lists: Lists,
}

/// The lists of series that later batches may repeat.
#[derive(Debug, Default)]
struct Lists {
    keys: DecodedKeys,
    /// The charge for each list in `keys`, by its number.
    charges: HashMap<usize, Admission>,
}

impl Lists {
    /// Outlines the escaped measurement `name` of a batch. Forgets all lists if the budget has no room for a new one.
    fn outline(&mut self, entry: &Entry, name: &[u8], budget: &Arc<Budget>) -> Option<Outline> {
        if self.charges.is_empty() {
            self.keys = DecodedKeys::new((budget.limit() / LIST_SHARE) as usize);
        }
        // An invalid batch is skipped. The fold will put it into quarantine.
        let outline = entry.batch.outline(name, &mut self.keys).ok()??;
        if let Some(number) = outline.series.number.filter(|it| !self.charges.contains_key(it)) {
            // A list is kept both encoded and decoded.
            let keys = &outline.series.keys[..];
            let bytes =
                size_of_val(keys) + keys.iter().map(|(key, _)| 2 * key.len()).sum::<usize>();
            match budget.admit(bytes as u64, 100) {
                Some(charge) => drop(self.charges.insert(number, charge)),
                None => *self = Self::default(),
            }
        }
        Some(outline)
    }
}

impl FreshIndex {
    /// Adds the batches that the index lacks, and finds the wanted series of the escaped measurement `name`.
    pub(super) fn find(
        &self,
        access: &Access,
        (name, scope): (&[u8], &Scope),
        entries: Vec<Arc<Entry>>,
        round: &Round,
    ) -> Found {
        let budget = &access.store.reads().indexed;
        let mut index = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut measurement = index.measurements.remove(name).unwrap_or_default();
        let mut found = Found::default();
        for entry in entries {
            if let Some(part) = measurement.parts.get(&entry.sequence) {
                found.parts.push(Arc::clone(part));
            } else if !found.others.is_empty() || access.turn.is_abandoned() {
                found.others.push(entry);
            } else if let Some(outline) = index.lists.outline(&entry, name, budget) {
                match measurement.add(&entry, outline, budget) {
                    Some(part) => found.parts.push(part),
                    None => found.others.push(entry),
                }
            }
        }
        let mut candidates = measurement.select(scope, round);
        found.numbers = measurement.parts.len();
        if !measurement.charges.is_empty() {
            index.measurements.insert(name.to_vec(), measurement);
        }
        // A condition may be slow to test, and must not delay other reads.
        drop(index);
        let (count, mut tested) = (candidates.len(), 0);
        candidates.truncate(round.most);
        for series in candidates {
            tested += 1;
            let is_last = tested == round.most || tested >= LEAST_ROUND && access.turn.is_over();
            if is_last && tested < count {
                let most = tested.saturating_mul(GROWTH);
                found.next = Some(Round { after: Some(series.key.clone()), most });
            }
            if scope.wants_hashed(&series.key, || series.hash) {
                found.series.push(series);
            }
            if is_last {
                break;
            }
        }
        found
    }
}

/// The fresh series and parts of one measurement.
#[derive(Debug, Default)]
struct Measurement {
    /// The series, by number.
    series: Vec<Series>,
    /// The number of each series, by hash.
    numbers: HashMap<u64, u32>,
    /// The number of each series, by key.
    order: BTreeMap<Bytes, u32>,
    /// The ascending numbers of the series that have a tag value, by [`posting`].
    postings: HashMap<u64, Vec<u32>>,
    parts: BTreeMap<Sequence, Arc<Part>>,
    charges: Vec<Admission>,
}

impl Measurement {
    /// Adds the rows of a batch. Returns `None` if the budget has no room, or if two keys have the same hash.
    fn add(
        &mut self,
        entry: &Arc<Entry>,
        outline: Outline,
        budget: &Arc<Budget>,
    ) -> Option<Arc<Part>> {
        let Outline { series, counts, times, columns } = outline;
        let new = series.keys.iter().filter(|(_, hash)| !self.numbers.contains_key(hash));
        let keys: usize = new.map(|(key, _)| key.len() + SERIES_BYTES).sum();
        let times = Shared::times(times, Some(budget));
        times.charge.as_ref()?;
        self.charges.push(budget.admit((keys + counts.len() * Pieces::BYTES) as u64, 100)?);
        let numbers = series.keys.iter().map(|(key, hash)| self.number(key, *hash));
        let numbers: Vec<u32> = numbers.collect::<Option<_>>()?;
        let number = u32::try_from(self.parts.len()).ok()?;
        for (series, rows) in numbers.into_iter().zip(rows_of(&counts)) {
            Arc::make_mut(&mut self.series[series as usize].pieces).add(number, &times, rows);
        }
        let columns = columns.into_iter().map(|column| (column, OnceLock::new())).collect();
        let part = Arc::new(Part { number, entry: Arc::clone(entry), times, columns });
        self.parts.insert(entry.sequence, Arc::clone(&part));
        Some(part)
    }

    /// The number of a series, which is added if it is new. Returns `None` if another key has its hash.
    fn number(&mut self, key: &[u8], hash: u64) -> Option<u32> {
        if let Some(&number) = self.numbers.get(&hash) {
            return (self.series.get(number as usize)?.key == key).then_some(number);
        }
        let number = u32::try_from(self.series.len()).ok()?;
        self.numbers.insert(hash, number);
        // Copy the key, because the original keeps the buffer with all keys of its batch alive.
        let copy = Bytes::copy_from_slice(key);
        self.order.insert(copy.clone(), number);
        self.series.push(Series { hash, key: copy, pieces: Arc::default() });
        for (tag, value) in tags_of(key) {
            let list = posting(&unescaped_tag(tag), &unescaped_tag(value));
            self.postings.entry(list).or_default().push(number);
        }
        Some(number)
    }

    /// The first series that a round may want, ascending by key. There is one more than the round takes, if it leaves some.
    fn select(&self, scope: &Scope, round: &Round) -> Vec<Series> {
        let series = |number: &u32| self.series.get(*number as usize);
        let most = round.most.saturating_add(1);
        let mut numbers: Vec<u32> = if scope.series.is_empty() {
            // Every round would sort all candidates again, so many of them are cheaper to find among all series.
            let is_few =
                |(count, _): &(usize, _)| count.saturating_mul(*count) / most <= self.series.len();
            let Some((_, lists)) = self.candidates(&scope.condition).filter(is_few) else {
                let after = round.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
                let later = self.order.range::<Bytes, _>((after, Bound::Unbounded));
                return later
                    .filter_map(|(_, number)| series(number))
                    .take(most)
                    .cloned()
                    .collect();
            };
            lists.concat()
        } else {
            let number = |key: &Bytes| self.numbers.get(&series_hash(key)).copied();
            scope.series.iter().filter_map(number).collect()
        };
        numbers.sort_unstable();
        numbers.dedup();
        let is_later = |series: &&Series| Some(&series.key) > round.after.as_ref();
        let mut found = Vec::from_iter(numbers.iter().filter_map(series).filter(is_later));
        found.sort_by_key(|series| &series.key[..]);
        found.into_iter().take(most).cloned().collect()
    }

    /// Lists that have all series which may meet a condition, and their total length. Returns `None` if the condition names
    /// no values that those series must have.
    fn candidates(&self, condition: &Matcher) -> Option<(usize, Vec<&[u32]>)> {
        let lists: Vec<&[u32]> = match condition {
            Matcher::All(parts) => {
                return parts.iter().filter_map(|part| self.candidates(part)).min_by_key(|it| it.0);
            }
            Matcher::Any(parts) => parts.iter().try_fold(Vec::new(), |mut lists, part| {
                lists.extend(self.candidates(part)?.1);
                Some(lists)
            })?,
            Matcher::TagIn(tag, values) if !values.iter().any(Bytes::is_empty) => {
                let list = |value: &Bytes| self.postings.get(&posting(tag, value));
                values.iter().filter_map(list).map(Vec::as_slice).collect()
            }
            _ => return None,
        };
        Some((lists.iter().map(|list| list.len()).sum(), lists))
    }
}

/// The hash of an unescaped tag and its value. Collisions are harmless, because the key of each candidate is checked.
fn posting(tag: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(tag))
}

/// The rows of each series of an outline, given their numbers of rows.
pub(super) fn rows_of(counts: &[usize]) -> impl Iterator<Item = Range<u32>> {
    counts.iter().scan(0, |end, count| {
        // A batch has at most 2^20 rows, so the positions fit into u32.
        let start = std::mem::replace(end, *end + *count as u32);
        Some(start..*end)
    })
}
