//! Sorts the rows of a new run by series. They come from fresh batches or from another owner.
//!
//! A *piece* is a range of rows of one series. It refers to the columns of a decoded batch or of a [`super::stack`], so
//! no value is copied while pieces are sorted. A list of series that repeats is looked up once. A series that has the
//! same position as in the previous batch costs one comparison of keys.
//!
//! Invariant: a piece names its series by its id, or by a temporary number if the series has no id yet. Each distinct
//! key without an id is copied once, and numbered in the order of arrival.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasherDefault, Hasher},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{ListedMeasurement, SeriesList},
    hash::series_hash,
    id::Version,
    rows::Rows,
};

use super::{
    series_cache::{Fingerprint, SeriesCache},
    stack::{DEPTH, Spans, Stack, spans},
};
use crate::shard::{
    build::{
        assemble::{Assembler, Sink},
        source::{Source, Sources, make_contiguous},
    },
    error::ShardError,
    format::series::SeriesId,
};

/// Ends a chain of series with the same hash.
const NONE: u32 = u32::MAX;

/// The memory that a piece takes, including the space for sorting it.
const PIECE_BYTES: usize = 48;
/// Values from here on are temporary numbers, not ids.
const FIRST_TEMPORARY: u64 = 1 << 63;

/// The decoded rows of a new run.
#[derive(Default)]
pub(crate) struct Gathered {
    sources: Sources,
    pieces: Vec<Piece>,
    /// The stacks, by the number of their list of series.
    stacks: BTreeMap<usize, Stack>,
    /// For each measurement of the previous batch, its series and their ids or temporary numbers.
    previous: Vec<(SeriesList, Arc<[u64]>)>,
    /// Buffers of [`Self::find`].
    wanted: Vec<usize>,
    prints: Vec<Fingerprint>,
    unknown: Vec<UnknownSeries>,
    /// The keys of the series in `unknown`, concatenated.
    keys: Vec<u8>,
    /// The first series in `unknown` with each hash.
    by_hash: HashMap<u64, u32, BuildHasherDefault<HashMixer>>,
    versions: Vec<Version>,
    cells: u64,
    bytes: u64,
}

struct Piece {
    /// An id, or a temporary number from [`FIRST_TEMPORARY`] on.
    series: u64,
    source: u32,
    rows: Range<u32>,
}

/// A series without an id.
struct UnknownSeries {
    hash: u64,
    key: Range<usize>,
    /// The next series of the same hash, or [`NONE`].
    next: u32,
}

/// Hashes series hashes for a hash map. It only has to spread them over all bits.
#[derive(Default)]
struct HashMixer(u64);

impl Hasher for HashMixer {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, hash: u64) {
        let mixed = (self.0 ^ hash).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ mixed >> 32;
    }
}

impl Gathered {
    /// The number of decoded cells (rows times fields).
    pub(crate) const fn cells(&self) -> u64 {
        self.cells
    }

    /// The approximate memory in use, in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The versions of all rows, possibly with duplicates.
    pub(crate) fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// The highest version, or `None` if there are no rows.
    pub(crate) fn highest(&self) -> Option<Version> {
        self.versions.iter().max().copied()
    }

    /// Adds all rows of a batch. All batches were decoded with the same [`quorate_protocol::batch::DecodedKeys`].
    pub(crate) fn add(
        &mut self,
        version: Version,
        batch: Vec<ListedMeasurement>,
        ids: &SeriesCache,
    ) {
        if self.versions.last() != Some(&version) {
            self.versions.push(version);
        }
        self.previous.resize_with(batch.len(), Default::default);
        for (at, measurement) in batch.into_iter().enumerate() {
            let ListedMeasurement { series: list, counts, times, columns, .. } = measurement;
            let source = Source::of_batch(times, columns, version);
            self.weigh(&source, counts.len());
            let known = list.number.and_then(|number| self.stacks.get(&number));
            let series = match known {
                Some(stack) => Arc::clone(stack.series()),
                None => self.find(&list.keys, at, ids),
            };
            let new = || Stack::new(Arc::clone(&series));
            match list.number.map(|number| self.stacks.entry(number).or_insert_with(new)) {
                Some(stack) if source.times.len() == counts.len() => {
                    for (source, rows) in stack.push(source) {
                        self.add_pieces(source, rows);
                    }
                }
                _ => {
                    let mut rows = spans(series.iter().copied().zip(counts));
                    self.add_pieces(in_order(source, &mut rows), rows);
                }
            }
            self.previous[at] = (list, series);
        }
    }

    fn add_pieces(&mut self, source: Source, rows: Spans) {
        let source = self.sources.add(source);
        self.pieces.extend(rows.into_iter().map(|(series, rows)| Piece { series, source, rows }));
    }

    /// Adds rows of one series. They may repeat rows that were added before.
    pub(crate) fn add_rows(&mut self, key: &Bytes, rows: Rows, ids: &SeriesCache) {
        // The sender may have kept values that a newer version has replaced.
        let rows = Rows::merge(vec![rows]);
        if rows.is_empty() {
            return;
        }
        let series = match ids.get(ids.fingerprint(key)) {
            0 => FIRST_TEMPORARY | u64::from(self.number(series_hash(key), key)),
            found => found,
        };
        for version in &rows.versions {
            if self.versions.last() != Some(version) {
                self.versions.push(*version);
            }
        }
        // The rows of one ingest are limited in size, so their number fits into u32.
        let len = rows.len() as u32;
        let source = Source::of_rows(rows);
        self.weigh(&source, 1);
        let source = self.sources.add(source);
        self.pieces.push(Piece { series, source, rows: 0..len });
    }

    /// Counts the cells and the memory of a source that has pieces of `series` series.
    fn weigh(&mut self, source: &Source, series: usize) {
        let rows = source.times.len();
        self.cells += (rows * source.columns.len()) as u64;
        self.bytes += (rows * source.row_bytes + PIECE_BYTES * series) as u64;
    }

    /// Returns the id or temporary number of each series. `position` is the index of their measurement in its batch.
    /// All keys are hashed before the first lookup, so that the memory accesses of the lookups overlap.
    fn find(&mut self, keys: &[(Bytes, u64)], position: usize, ids: &SeriesCache) -> Arc<[u64]> {
        let Self { previous, wanted, prints, .. } = self;
        let (list, before) = &previous[position];
        let mut found = vec![0; keys.len()];
        wanted.clear();
        prints.clear();
        for (at, (key, _)) in keys.iter().enumerate() {
            if list.keys.get(at).is_some_and(|(other, _)| other == key) {
                found[at] = before[at];
            } else {
                wanted.push(at);
                prints.push(ids.fingerprint(key));
            }
        }
        for (at, print) in wanted.iter().zip(prints) {
            found[*at] = ids.get(*print);
        }
        for (series, (key, hash)) in found.iter_mut().zip(keys).filter(|(it, _)| **it == 0) {
            *series = FIRST_TEMPORARY | u64::from(self.number(*hash, key));
        }
        found.into()
    }

    /// The temporary number of a series without an id.
    fn number(&mut self, hash: u64, key: &[u8]) -> u32 {
        let new = u32::try_from(self.unknown.len()).unwrap_or(NONE);
        let mut at = *self.by_hash.entry(hash).or_insert(new);
        while at != new {
            if self.is(at, hash, key) {
                return at;
            }
            let named = &mut self.unknown[at as usize];
            if named.next == NONE {
                named.next = new;
            }
            at = named.next;
        }
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.unknown.push(UnknownSeries { hash, key: start..self.keys.len(), next: NONE });
        self.bytes += key.len() as u64 + 64;
        new
    }

    fn is(&self, number: u32, hash: u64, key: &[u8]) -> bool {
        self.unknown.get(number as usize).is_some_and(|named| {
            named.hash == hash && self.keys.get(named.key.clone()) == Some(key)
        })
    }

    /// Takes the hash and key of each series without an id, in the order of their temporary numbers.
    pub(crate) fn take_unknown(&mut self) -> Vec<(u64, Bytes)> {
        let keys = Bytes::from(std::mem::take(&mut self.keys));
        self.unknown.iter().map(|named| (named.hash, keys.slice(named.key.clone()))).collect()
    }

    /// Passes all rows to the assembler in the order of (series, time), with conflicts resolved. `ids` has the new id
    /// for each temporary number.
    pub(crate) fn assemble<S: Sink>(
        mut self,
        ids: &[SeriesId],
        mut assembler: Assembler<S>,
    ) -> Result<S, ShardError> {
        self.previous.clear();
        for mut stack in std::mem::take(&mut self.stacks).into_values() {
            for (source, rows) in stack.join() {
                self.add_pieces(source, rows);
            }
        }
        let mut pieces = std::mem::take(&mut self.pieces);
        for piece in &mut pieces {
            if piece.series >= FIRST_TEMPORARY {
                // `ids` has an entry for each series in `unknown`.
                piece.series = ids[(piece.series - FIRST_TEMPORARY) as usize];
            }
        }
        // The stable sort keeps the pieces of a series in their order of arrival. It is fast, because ids ascend within
        // most batches.
        pieces.sort_by_key(|piece| piece.series);
        for of_series in pieces.chunk_by_mut(|a, b| a.series == b.series) {
            if let Some(first) = of_series.first() {
                assembler.begin(&mut self.sources, first.series)?;
            }
            add(&mut self.sources, &mut assembler, of_series)?;
        }
        assembler.finish(&mut self.sources)
    }
}

/// Sorts the rows of a source by series, if it has many series with few rows each. The assembler reads many sources in
/// the order of series, and each row at a random position would be a cache miss.
fn in_order(source: Source, rows: &mut [(u64, Range<u32>)]) -> Source {
    const SHORT: usize = 4;
    let few = source.times.len() >= SHORT * rows.len() || rows.len() < 2 * SHORT;
    if few || rows.is_sorted_by_key(|(series, _)| *series) {
        return source;
    }
    rows.sort_unstable_by_key(|(series, _)| *series);
    let order: Vec<Range<u32>> = rows.iter().map(|(_, rows)| rows.clone()).collect();
    let ordered = source.select(&order);
    make_contiguous(rows.iter_mut().map(|(_, rows)| rows));
    ordered
}

/// Adds the pieces of one series.
fn add<S: Sink>(
    sources: &mut Sources,
    assembler: &mut Assembler<S>,
    pieces: &mut [Piece],
) -> Result<(), ShardError> {
    let times =
        |sources: &Sources, piece: &Piece| sources.get(piece.source).time_range(&piece.rows);
    let apart = |two: &[Piece]| times(sources, &two[0]).1 < times(sources, &two[1]).0;
    if !pieces.windows(2).all(apart) {
        pieces.sort_by_key(|piece| times(sources, piece));
    }
    let mut at = 0;
    while let Some(first) = pieces.get(at) {
        // Take all pieces whose time ranges form a chain of overlaps.
        let mut end = at + 1;
        if end < pieces.len() {
            let mut last = times(sources, first).1;
            while let Some(next) = pieces.get(end)
                && times(sources, next).0 <= last
            {
                last = last.max(times(sources, next).1);
                end += 1;
            }
        }
        if let [piece] = &pieces[at..end] {
            assembler.add(sources, piece.source, piece.rows.clone())?;
        } else if let Some(rows) = interleaved(sources, &pieces[at..end]) {
            for (_, source, row) in rows {
                assembler.add(sources, source, row..row + 1)?;
            }
        } else {
            let rows = |piece: &Piece| sources.get(piece.source).rows(piece.rows.clone());
            let merged = Rows::merge(pieces[at..end].iter().map(rows).collect());
            add_merged(sources, assembler, merged)?;
        }
        at = end;
    }
    Ok(())
}

/// Returns the time, source and position of all rows of short pieces, in the order of time. Returns `None` if a piece
/// is long or a time occurs twice. Pieces often overlap without a conflict, because the piece of a stack spans rows of
/// other batches.
fn interleaved(sources: &Sources, pieces: &[Piece]) -> Option<Vec<(i64, u32, u32)>> {
    let mut rows = Vec::new();
    for Piece { source, rows: range, .. } in pieces {
        if range.len() > DEPTH {
            return None;
        }
        let times = &sources.get(*source).times;
        rows.extend(range.clone().map(|row| (times[row as usize], *source, row)));
    }
    rows.sort_unstable();
    rows.is_sorted_by(|a, b| a.0 < b.0).then_some(rows)
}

/// Adds merged rows to the current series.
pub(crate) fn add_merged<S: Sink>(
    sources: &mut Sources,
    assembler: &mut Assembler<S>,
    rows: Rows,
) -> Result<(), ShardError> {
    // Merging never adds rows, and the rows that were read are counted in u32.
    let len = rows.len() as u32;
    let source = sources.add(Source::of_rows(rows));
    assembler.add(sources, source, 0..len)?;
    sources.retire(source);
    Ok(())
}
