//! Collects the rows of fresh batches that a read wants, by series.
//!
//! Invariant: each distinct key and each value is kept once, and values stay in the columns into which they were
//! decoded. The rows of a series are copied together only when the read reaches them. With separate rows for every
//! series of every batch, 100,000 series would take fifteen times the memory.
//!
//! What the shard's index cannot hold takes at most `scan_fresh_bytes` in each read. If the wanted rows are more, the read
//! gets only those of the smallest keys, and comes back for the others. It never waits for a fold, unless a single series
//! has that many rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, DecodedKeys, Outline, Values},
    id::{Sequence, Version},
    rows::Rows,
};

use super::{
    fold_first::{fold_towards, is_much},
    fresh_index::{Found, FreshIndex, Series, Shared, rows_of},
    fresh_pieces::{Piece, Pieces, of, time_range, within},
    scope::Scope,
};
use crate::shard::{
    Inner, ShardDeletions, build::source::make_contiguous, error::ShardError, store::slot::Slot,
    write::fresh::Entry,
};

/// The times and the wanted columns of one measurement of one batch.
struct Source {
    version: Version,
    times: Arc<Shared<Vec<i64>>>,
    columns: Vec<Arc<Shared<Column>>>,
}

/// A series that may have fresh rows.
pub(super) struct FreshSeries {
    pub(super) key: Bytes,
    /// Its wanted rows lie between these two times, which are included.
    pub(super) times: (i64, i64),
    pieces: Arc<Pieces>,
}

/// The fresh rows of a read.
#[derive(Default)]
pub(super) struct FreshRows {
    /// By the numbers in the pieces. A batch that the read does not need has no source.
    sources: Vec<Option<Source>>,
    /// The series that the read has not finished, descending by key.
    series: Vec<FreshSeries>,
    /// If there is a ceiling, the series after this key were left out.
    pub(super) ceiling: Option<Bytes>,
    /// The deletions, if they may cover a value of the sources.
    deletions: Option<ShardDeletions>,
}

impl FreshRows {
    /// Collects the wanted rows of all records up to `last`.
    pub(super) fn collect(
        store: &Inner,
        slot: &Slot,
        scope: &Scope,
        last: Sequence,
    ) -> Result<Self, ShardError> {
        let (mut ceiling, mut most) = (None, store.config.scan_fresh_bytes);
        loop {
            let (entries, index) = entries(slot, &scope.times, last)?;
            let found = match &scope.measurement {
                _ if entries.is_empty() => return Ok(Self::default()),
                Some(name) => index.find(name, scope, entries, &store.indexed),
                // Reads of all measurements are repairs and exports, which seldom come back to a batch.
                None => Found { others: entries, ..Found::default() },
            };
            let (collector, others) = Collector::new(store, scope, found, ceiling.take());
            // Later pages and rounds would decode the same batches again.
            if (scope.after.is_some() || !scope.series.is_empty()) && is_much(store, &others) {
                slot.fresh().want_fold(last);
                store.work_wanted.notify_one();
            }
            match collector.collect(store, &others, most) {
                Ok(rows) => return Ok(rows),
                Err(Some(lower)) => ceiling = Some(lower),
                Err(None) => {
                    while fold_towards(store, slot, &scope.times, last) {}
                    most = usize::MAX;
                }
            }
        }
    }

    /// Leaves the values that deletions cover out of all rows. Ordinary new batches are ruled out here, and cost no more.
    pub(super) fn hide(&mut self, deletions: Option<&ShardDeletions>) {
        let may_cover = |deletions: &&ShardDeletions| {
            self.sources.iter().flatten().any(|source| {
                deletions.set.may_cover(source.version, source.columns.iter().map(|it| it.field))
            })
        };
        self.deletions = deletions.filter(may_cover).cloned();
    }

    /// Removes the series with the smallest key, if that key is wanted.
    pub(super) fn pop_if(&mut self, is_wanted: impl FnOnce(&[u8]) -> bool) -> Option<FreshSeries> {
        self.series.pop_if(|first| is_wanted(&first.key))
    }

    /// The rows of a series within some times, in parts that the caller must merge.
    pub(super) fn rows(&self, series: &FreshSeries, times: &Range<i64>) -> Vec<Rows> {
        let piece = |piece: &Piece| {
            let source = self.sources.get(piece.source as usize)?.as_ref()?;
            let rows = within(&source.times, piece.rows.clone(), times);
            Some((time_range(&source.times, &rows)?, source, rows))
        };
        let near = series.pieces.near(times);
        let mut pieces = Vec::with_capacity(near.len());
        pieces.extend(near.iter().filter_map(piece));
        // Usually the pieces do not overlap, so there is one part.
        let apart = pieces.chunk_by(|((_, last), ..), ((first, _), ..)| last < first);
        let cover = self.deletions.as_ref().map(|it| it.cover(&series.key)).unwrap_or_default();
        let part = |pieces: &[(_, &Source, Range<u32>)]| {
            let mut rows = join(pieces.iter().map(|(_, source, rows)| (*source, rows)));
            cover.apply(&mut rows);
            rows
        };
        apart.map(part).collect()
    }
}

/// The fresh batches of a shard up to the record `last` that overlap some times, and the index for them.
fn entries(
    slot: &Slot,
    times: &Range<i64>,
    last: Sequence,
) -> Result<(Vec<Arc<Entry>>, Arc<FreshIndex>), ShardError> {
    let fresh = slot.fresh();
    if fresh.is_gone() {
        return Err(ShardError::Gone(slot.id));
    }
    let mut entries = fresh.within(times.start, times.end, last);
    entries.retain(|entry| entry.batch.header().part.shard == slot.id);
    Ok((entries, fresh.index()))
}

/// Calls `each` with the key of every wanted series that has fresh rows, perhaps several times. With
/// `only_measurements`, it passes the escaped names of measurements instead, as if they were series without tags.
pub(super) fn keys(
    store: &Inner,
    slot: &Slot,
    scope: &Scope,
    only_measurements: bool,
    mut each: impl FnMut(&[u8]),
) -> Result<(), ShardError> {
    let (entries, index) = entries(slot, &scope.times, Sequence(u64::MAX))?;
    let names =
        entries.iter().flat_map(|entry| entry.batch.measurement_names().unwrap_or_default());
    let names = names.filter(|name| scope.measurement.as_ref().is_none_or(|wanted| wanted == name));
    for name in names.collect::<BTreeSet<_>>() {
        if only_measurements {
            if scope.wants(name) {
                each(name);
            }
            continue;
        }
        let found = index.find(name, scope, entries.clone(), &store.indexed);
        found.series.iter().for_each(|series| each(&series.key));
        let mut lists = DecodedKeys::new(store.config.scan_cache_bytes);
        for entry in found.others {
            if let Ok(Some(Outline { series, .. })) = entry.batch.outline(name, &mut lists) {
                series
                    .keys
                    .iter()
                    .filter(|(key, _)| scope.wants(key))
                    .for_each(|(key, _)| each(key));
            }
        }
    }
    Ok(())
}

/// Sorts the wanted rows of batches by series.
struct Collector<'a> {
    scope: &'a Scope,
    ceiling: Option<Bytes>,
    sources: Vec<Option<Source>>,
    series: Vec<Series>,
    /// The positions in `series`, by hash and key. Only batches outside the index need them.
    positions: BTreeMap<(u64, Bytes), usize>,
    /// The series that have rows in such batches, and the memory of those rows.
    own: BTreeSet<usize>,
    bytes: usize,
}

impl<'a> Collector<'a> {
    /// Takes what the index has for the series up to `ceiling`, and returns the batches that remain to be collected.
    fn new(
        store: &Inner,
        scope: &'a Scope,
        found: Found,
        ceiling: Option<Bytes>,
    ) -> (Self, Vec<Arc<Entry>>) {
        let Found { mut series, parts, numbers, mut others } = found;
        series.retain(|series| ceiling.as_ref().is_none_or(|ceiling| series.key <= *ceiling));
        let mut unseen = vec![None; numbers];
        parts.iter().for_each(|part| unseen[part.number as usize] = Some(part));
        let mut sources: Vec<_> = unseen.iter().map(|_| None).collect();
        let pieces = series.iter().flat_map(|series| series.pieces.near(&scope.times));
        for part in
            pieces.filter_map(|it| unseen.get_mut(it.source as usize)?.take()).take(parts.len())
        {
            let (version, times) =
                (part.entry.batch.header().part.version, Arc::clone(&part.times));
            match part.columns(scope, &store.indexed) {
                Some(columns) => {
                    sources[part.number as usize] = Some(Source { version, times, columns })
                }
                None => others.push(Arc::clone(&part.entry)),
            }
        }
        let (positions, own) = Default::default();
        (Self { scope, ceiling, sources, series, positions, own, bytes: 0 }, others)
    }

    /// Adds the batches outside the index. If their rows take more than `most` bytes, it returns a lower ceiling to try, or
    /// `None` if all those rows belong to one series.
    fn collect(
        mut self,
        store: &Inner,
        others: &[Arc<Entry>],
        most: usize,
    ) -> Result<FreshRows, Option<Bytes>> {
        if !others.is_empty() {
            self.positions =
                self.series.iter().map(|it| (it.hash, it.key.clone())).zip(0..).collect();
        }
        // The decoded keys may use the memory of the block cache, which is still empty.
        let mut keys = DecodedKeys::new(store.config.scan_cache_bytes);
        for Entry { batch, .. } in others.iter().map(AsRef::as_ref) {
            let outlines = match &self.scope.measurement {
                Some(name) => batch.outline(name, &mut keys).map(Vec::from_iter),
                None => batch.outlines(&mut keys),
            };
            // An invalid batch is skipped. The fold will put it into quarantine.
            for outline in outlines.unwrap_or_default() {
                self.add_outline(batch.header().part.version, outline);
            }
            if self.bytes > most {
                let mut keys: Vec<_> = self.own.iter().map(|at| &self.series[*at].key).collect();
                let half = (keys.len() / 2).checked_sub(1);
                return Err(half.map(|half| Bytes::clone(keys.select_nth_unstable(half).1)));
            }
        }
        let wanted = |Series { key, pieces, .. }| {
            Some(FreshSeries { key, times: pieces.bounds(&self.scope.times)?, pieces })
        };
        let mut series: Vec<_> = self.series.into_iter().filter_map(wanted).collect();
        series.sort_by(|a, b| b.key.cmp(&a.key));
        Ok(FreshRows { sources: self.sources, series, ceiling: self.ceiling, deletions: None })
    }

    /// Adds the wanted rows of a batch that the index does not have.
    fn add_outline(&mut self, version: Version, outline: Outline) {
        let mut wanted = Vec::new();
        for ((key, hash), rows) in outline.series.keys.iter().zip(rows_of(&outline.counts)) {
            let rows = within(&outline.times, rows, &self.scope.times);
            let is_below = self.ceiling.as_ref().is_none_or(|ceiling| key <= ceiling);
            if !rows.is_empty() && is_below && self.scope.wants_hashed(key, || *hash) {
                wanted.push((self.position(*hash, key), rows));
            }
        }
        if wanted.is_empty() {
            return;
        }
        let columns = outline.columns.iter().filter(|column| self.scope.has_field(column.name()));
        // The outline has checked the columns.
        let columns = columns.filter_map(|column| column.decode().ok());
        self.add(Source::new(version, outline.times, columns), wanted);
    }

    fn position(&mut self, hash: u64, key: &Bytes) -> usize {
        if let Some(position) = self.positions.get(&(hash, key.clone())) {
            return *position;
        }
        // Copy the key, because the original keeps the buffer with all keys of its batch alive.
        let key = Bytes::copy_from_slice(key);
        self.bytes += key.len() + size_of::<Series>() + size_of::<Pieces>();
        self.positions.insert((hash, key.clone()), self.series.len());
        self.series.push(Series { hash, key, pieces: Arc::default() });
        self.series.len() - 1
    }

    fn add(&mut self, mut source: Source, mut wanted: Vec<(usize, Range<u32>)>) {
        let rows: usize = wanted.iter().map(|(_, rows)| rows.len()).sum();
        // Copy a few wanted rows out of the source, so that the rest can be freed.
        if rows * 4 <= source.times.len() {
            let Rows { times, columns, .. } = join(wanted.iter().map(|(_, rows)| (&source, rows)));
            source = Source::new(source.version, times, columns.into_iter());
            make_contiguous(wanted.iter_mut().map(|(_, rows)| rows));
        }
        self.bytes += source.bytes() + wanted.len() * Pieces::BYTES;
        let number = u32::try_from(self.sources.len()).unwrap_or(u32::MAX);
        for (position, rows) in wanted {
            self.own.insert(position);
            Arc::make_mut(&mut self.series[position].pieces).add(number, &source.times, rows);
        }
        self.sources.push(Some(source));
    }
}

impl Source {
    /// A source that only one read holds.
    fn new(version: Version, times: Vec<i64>, columns: impl Iterator<Item = Column>) -> Self {
        let columns = columns.map(|column| Shared::column(column, None)).collect();
        Self { version, times: Shared::times(times, None), columns }
    }

    fn bytes(&self) -> usize {
        self.times.bytes + self.columns.iter().map(|column| column.bytes).sum::<usize>()
    }
}

/// Concatenates rows of some sources. The result may have rows and columns without values.
fn join<'a>(pieces: impl Iterator<Item = (&'a Source, &'a Range<u32>)> + Clone) -> Rows {
    let pad = |column: &mut Column, rows| {
        (column.present.len()..rows).for_each(|_| column.push_absent());
    };
    let len = pieces.clone().map(|(_, rows)| rows.len()).sum();
    let (times, versions) = (Vec::with_capacity(len), Vec::with_capacity(len));
    let mut out = Rows { times, versions, columns: Vec::new() };
    for (source, rows) in pieces {
        for (guess, from) in source.columns.iter().enumerate() {
            let order = |column: &Column| (column.field, column.kind());
            let found = match out.columns.get(guess).map(order) == Some(order(from)) {
                true => Ok(guess),
                false => out.columns.binary_search_by_key(&order(from), order),
            };
            let at = found.unwrap_or_else(|at| {
                let values = Values::with_capacity(from.kind(), len);
                out.columns.insert(
                    at,
                    Column { values, ..Column::new(from.field, from.name.clone(), from.kind()) },
                );
                at
            });
            pad(&mut out.columns[at], out.times.len());
            out.columns[at].extend(from, rows.start as usize..rows.end as usize);
        }
        out.times.extend_from_slice(of(&source.times, rows));
        out.versions.resize(out.times.len(), source.version);
    }
    out.columns.iter_mut().for_each(|column| pad(column, out.times.len()));
    out
}
