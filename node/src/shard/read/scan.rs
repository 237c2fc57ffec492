//! Scans: the rows of a shard in the order of (series key, time), with fresh and stored rows merged.
//!
//! Invariants: a scan copies the fresh batches first, and reads the stored state afterwards, again for every page. A
//! concurrent fold moves rows from the first to the second, so the scan misses none, and it merges rows that it finds
//! twice. A read transaction lasts for one page, which takes some milliseconds. A scan keeps in memory only the wanted
//! fresh rows ([`super::fold_first`] bounds them), one page, and a cache of packed blocks.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    path::Path,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use quorate_protocol::{
    aggregate::Windows,
    batch::DecodedKeys,
    id::{Sequence, ShardId},
    rows::Rows,
};

use super::{
    block_cache::{Cache, Damaged},
    filter::ScanFilter,
    fresh_rows::{Collector, FreshSeries, Pieces},
    stored::{DecodedBlocks, FieldSummary, Part, Projection, Reader},
    walk::{Position, Visit, Walk},
};
use crate::shard::{
    Inner,
    damage::quarantine,
    error::{ScanError, ShardError},
    fault::Step,
    format::run::{BlockKey, cuts},
    store::{handle::OpenShard, slot::Slot},
};

/// Some rows of a series. A large series comes in several of these, in the order of time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeriesRows {
    /// The canonical key.
    pub key: Bytes,
    /// The rows. Rows with the same time are never split over two items.
    pub rows: Rows,
}

impl SeriesRows {
    /// The approximate memory that the key and the rows take, in bytes.
    #[must_use]
    pub fn approximate_bytes(&self) -> usize {
        self.key.len() + self.rows.approximate_bytes()
    }
}

/// An item of a scan. After [`ScanError::Damaged`] the scan continues. Any other error ends it.
pub type ScanItem = Result<SeriesRows, ScanError>;

/// The next part of a series, which is later in time than the previous part.
pub(crate) enum Content {
    Rows(Rows),
    /// The start of an aggregation window, and a summary of each field for some rows in that window.
    Summary(i64, Vec<FieldSummary>),
}

/// The stored rows of a series in one time window, before they are merged with fresh rows.
struct StoredWindow {
    key: Bytes,
    parts: Vec<Part>,
    /// The parts have all stored rows before this time. It is `None` in the last window of the series.
    end: Option<i64>,
}

/// A scan of one shard; see [`ShardStore::scan`](crate::shard::ShardStore::scan). Iterating blocks, so asynchronous
/// callers use [`ShardStore::scan_page`](crate::shard::ShardStore::scan_page).
pub struct Scan {
    store: Arc<Inner>,
    slot: Option<Arc<Slot>>,
    filter: ScanFilter,
    windows: Option<Windows>,
    /// The series with fresh rows, each with the time from which its rows are still to be returned.
    fresh: BTreeMap<Bytes, (FreshSeries, i64)>,
    pieces: Pieces,
    walk: Walk,
    cache: Cache,
    kept: DecodedBlocks,
    /// The opening of the shard for which `cache` and `kept` are valid.
    environment: Option<u64>,
    /// The windows that were loaded and are not merged yet.
    found: VecDeque<StoredWindow>,
    ready: VecDeque<Result<(Bytes, Content), ScanError>>,
    /// The fresh rows of the current series.
    merged: Option<(Bytes, Rows)>,
    /// The remaining items of rows that were too many for one item.
    cut: VecDeque<SeriesRows>,
    /// The number of stored bytes to read in the next transaction.
    read_bytes: usize,
    /// Alive while a caller waits for the page.
    awaited: Option<Weak<()>>,
    /// How often the shard had lost data when the scan began.
    losses: u64,
}

impl Scan {
    /// Creates a scan, which [`Self::add_fresh`] must then begin. With `windows`, the scan returns the statistics of a
    /// block instead of its rows where it can.
    pub(in crate::shard) fn new(
        store: Arc<Inner>,
        slot: Option<Arc<Slot>>,
        filter: ScanFilter,
        windows: Option<Windows>,
    ) -> Self {
        let config = store.config;
        Self {
            walk: Walk::new(&filter, config.scan_series),
            cache: Cache::new(config.scan_cache_bytes),
            kept: DecodedBlocks::new(),
            losses: slot.as_ref().map_or(0, |slot| slot.losses()),
            store,
            slot,
            filter,
            windows,
            fresh: BTreeMap::new(),
            pieces: Pieces::default(),
            environment: None,
            found: VecDeque::new(),
            ready: VecDeque::new(),
            merged: None,
            cut: VecDeque::new(),
            read_bytes: config.scan_bytes,
            awaited: None,
        }
    }

    /// Copies the wanted fresh rows, so that the scan sees all records up to `last`. If they take more than `most`
    /// bytes, it copies none and returns false.
    pub(in crate::shard) fn add_fresh(
        &mut self,
        last: Sequence,
        most: usize,
    ) -> Result<bool, ShardError> {
        let fits = self.copy_fresh(last, most)?;
        if fits {
            self.store.probe.at(Step::ScanBegins)?;
        }
        Ok(fits)
    }

    fn copy_fresh(&mut self, last: Sequence, most: usize) -> Result<bool, ShardError> {
        let Some(slot) = &self.slot else {
            self.walk.at = Position::End;
            return Ok(true);
        };
        let entries = {
            let fresh = slot.fresh();
            if fresh.is_gone() {
                return Err(ShardError::Gone(slot.id));
            }
            fresh.within(self.filter.from, self.filter.to, last)
        };
        let (escaped, mut taken) = (self.filter.escaped_measurement(), Collector::default());
        // The decoded keys may use the memory of the block cache, which is still empty.
        let mut keys = DecodedKeys::new(self.store.config.scan_cache_bytes);
        for entry in entries.iter().filter(|entry| entry.batch.header().part.shard == slot.id) {
            // An invalid batch is skipped. The fold will put it into quarantine.
            if let Ok(batch) = entry.batch.decode_with(&mut keys) {
                taken.add_wanted(batch, &self.filter, escaped.as_deref());
            }
            if taken.bytes() > most {
                return Ok(false);
            }
        }
        let (series, pieces) = taken.finish();
        let from = self.filter.from;
        let after = self.filter.after.as_ref();
        self.fresh = series
            .into_iter()
            .filter(|one| after.is_none_or(|after| one.key > *after))
            .map(|one| (one.key.clone(), (one, from)))
            .collect();
        self.pieces = pieces;
        Ok(true)
    }

    /// Reads until an item is ready or the scan is over.
    fn fill(&mut self) -> Result<(), ScanError> {
        while self.ready.is_empty() {
            let first = self.fresh.first_key_value().map(|(key, _)| key);
            let found = self.found.front().map(|found| &found.key);
            match (first, found) {
                (Some(fresh), Some(found)) if fresh < found => self.emit_fresh(),
                (_, Some(_)) => self.emit_found()?,
                (Some(_), None) if self.walk.at == Position::End => self.emit_fresh(),
                (None, None) if self.walk.at == Position::End => return Ok(()),
                _ => self.load()?,
            }
        }
        Ok(())
    }

    /// Loads the next page of stored rows.
    fn load(&mut self) -> Result<(), ScanError> {
        if self.awaited.as_ref().is_some_and(|awaited| awaited.strong_count() == 0) {
            return Err(ShardError::Closed.into());
        }
        self.store.probe.at(Step::ScanPage).map_err(ShardError::from)?;
        let Some(slot) = self.slot.clone() else {
            self.walk.at = Position::End;
            return Ok(());
        };
        if slot.fresh().is_gone() {
            return Err(ShardError::Gone(slot.id).into());
        }
        let store = Arc::clone(&self.store);
        let stop = |error| store.stop_if_damaged(&slot, error);
        match store.open.pin(slot.id).map_err(stop)? {
            Some(shard) => {
                if self.environment.is_none() {
                    shard.check_for_scan(&slot).map_err(stop)?;
                }
                self.page(&shard).map_err(stop)?;
            }
            // The shard was never folded, so `fresh` has all rows that existed when the scan began.
            None => self.walk.at = Position::End,
        }
        if slot.losses() != self.losses {
            return Err(ShardError::LostRows(slot.id).into());
        }
        Ok(())
    }

    /// Reads some windows, in one read transaction.
    fn page(&mut self, shard: &OpenShard) -> Result<(), ShardError> {
        let max = self.read_bytes;
        // Transactions grow, because a scan with a small page may have to read far before it finds a row.
        self.read_bytes = max.saturating_mul(2).min(shard.config.scan_bytes);
        let environment = shard.opening();
        if self.environment.replace(environment) != Some(environment) {
            self.cache.clear();
            self.kept.clear();
        }
        let Self { filter, windows, walk, cache, kept, fresh, pieces, found, .. } = self;
        let decoded = shard.env.read(|txn, tables| {
            let mut runs = shard.state_in(txn, tables)?.runs;
            runs.retain(|run| run.min_time < filter.to && run.max_time >= filter.from);
            let wanted = Projection { filter, windows: *windows };
            let mut reader = Reader::new(shard, txn, tables, runs, wanted, cache, kept);
            let page = walk.page(txn, tables, environment, filter, |key, id, mut from| {
                reader.enter(id);
                let touched = match windows {
                    Some(_) => fresh.get(key).and_then(|(series, _)| pieces.time_range(series)),
                    // A plain scan always merges its rows with the fresh ones, so it needs no time range.
                    None => None,
                };
                let key = Bytes::copy_from_slice(key);
                loop {
                    let (parts, end) = reader.window(id, from, touched)?;
                    if !parts.is_empty() || fresh.contains_key(&key) {
                        found.push_back(StoredWindow { key: key.clone(), parts, end });
                    }
                    match end {
                        Some(next) if reader.bytes < max => from = next,
                        Some(next) => {
                            reader.keep();
                            return Ok(Visit::Full(Some(next)));
                        }
                        None if reader.bytes >= max => return Ok(Visit::Full(None)),
                        None => return Ok::<_, heed::Error>(Visit::Done),
                    }
                }
            });
            let page = page.map(|()| reader.decoded);
            page.map_err(|error| ShardError::from(shard.env.wrap(error)))
        })?;
        metrics::counter!("quorate_shard_decoded_blocks_total").increment(decoded);
        Ok(())
    }

    fn emit_fresh(&mut self) {
        if let Some((key, (series, from))) = self.fresh.pop_first() {
            let rows = self.pieces.rows(&series);
            self.emit(key, vec![rows.slice(from, i64::MAX)]);
        }
    }

    fn emit_found(&mut self) -> Result<(), ScanError> {
        let Some(found) = self.found.pop_front() else {
            return Ok(());
        };
        let mut fresh = None;
        if let Entry::Occupied(mut entry) = self.fresh.entry(found.key.clone()) {
            let (series, from) = entry.get();
            let rows = match &self.merged {
                Some((key, rows)) if *key == found.key => rows,
                _ => {
                    let rows = self.pieces.rows(series);
                    &self.merged.insert((found.key.clone(), rows)).1
                }
            };
            let rows = rows.slice(*from, found.end.unwrap_or(i64::MAX));
            fresh = (!rows.is_empty()).then_some(rows);
            match found.end {
                Some(end) => entry.get_mut().1 = end,
                None => drop(entry.remove()),
            }
        }
        for part in found.parts {
            match part {
                Part::Damaged(block) => self.report(&found.key, &block)?,
                Part::Summary(start, known) => {
                    self.ready.push_back(Ok((found.key.clone(), Content::Summary(start, known))));
                }
                Part::Rows(mut rows) => {
                    // A window that overlaps fresh rows has only one such part.
                    rows.extend(fresh.take());
                    self.emit(found.key.clone(), rows);
                }
            }
        }
        if let Some(fresh) = fresh {
            self.emit(found.key, vec![fresh]);
        }
        Ok(())
    }

    fn report(&mut self, key: &Bytes, block: &Damaged) -> Result<(), ScanError> {
        let Some(slot) = &self.slot else {
            return Ok(());
        };
        // Pin the shard, so that the quarantine cannot recreate the directory of a shard that is being dropped.
        if let Some(shard) = self.store.open.pin(slot.id)? {
            report_damage(&self.store, slot.id, &shard.path, block.key, &block.bytes)?;
        }
        self.ready.push_back(Err(ScanError::Damaged {
            shard: slot.id,
            key: key.clone(),
            from: block.key.start,
            to: block.end.unwrap_or(i64::MAX),
        }));
        Ok(())
    }

    fn emit(&mut self, key: Bytes, parts: Vec<Rows>) {
        let rows = self.filter.apply(Rows::merge(parts));
        if !rows.is_empty() {
            self.ready.push_back(Ok((key, Content::Rows(rows))));
        }
    }

    /// The next rows or summaries, with the key of their series.
    pub(in crate::shard) fn next_content(&mut self) -> Option<Result<(Bytes, Content), ScanError>> {
        if self.ready.is_empty()
            && let Err(error) = self.fill()
        {
            self.walk.at = Position::End;
            self.fresh.clear();
            self.found.clear();
            self.ready.clear();
            return Some(Err(error));
        }
        self.ready.pop_front()
    }
}

impl Scan {
    /// Begins a page of results, and returns its size in bytes. The first transaction reads no more than that.
    pub(in crate::shard) fn begin_page(&mut self) -> usize {
        self.read_bytes = self.store.config.scan_bytes.min(self.filter.page_bytes);
        self.read_bytes
    }

    /// Returns a guard for the caller that waits for a page. Once the guard is dropped, the read stops with an error.
    pub(in crate::shard) fn awaited(&mut self) -> Arc<()> {
        let awaited = Arc::new(());
        self.awaited = Some(Arc::downgrade(&awaited));
        awaited
    }

    /// Reads about one page of items. The page is empty at the end.
    pub(in crate::shard) fn next_page(&mut self) -> Vec<ScanItem> {
        let (mut page, mut bytes, most) = (Vec::new(), 0, self.begin_page());
        while bytes < most
            && let Some(item) = self.next()
        {
            bytes += item.as_ref().map_or(0, SeriesRows::approximate_bytes);
            page.push(item);
        }
        page
    }
}

impl Iterator for Scan {
    type Item = ScanItem;

    fn next(&mut self) -> Option<ScanItem> {
        loop {
            if let Some(piece) = self.cut.pop_front() {
                return Some(Ok(piece));
            }
            match self.next_content()? {
                Err(error) => return Some(Err(error)),
                // Only aggregations ask for summaries.
                Ok((_, Content::Summary(..))) => {}
                Ok((key, Content::Rows(rows))) => {
                    let config = &self.store.config;
                    let cuts = cuts(&rows, config.block_rows, config.block_bytes);
                    if cuts.len() == 1 {
                        return Some(Ok(SeriesRows { key, rows }));
                    }
                    let piece = |range| SeriesRows { key: key.clone(), rows: rows.range(range) };
                    self.cut.extend(cuts.into_iter().map(piece));
                }
            }
        }
    }
}

/// Reports a damaged block. The first report of a block also copies it to quarantine and counts it.
pub(crate) fn report_damage(
    store: &Inner,
    id: ShardId,
    shard: &Path,
    key: BlockKey,
    bytes: &[u8],
) -> Result<(), ShardError> {
    // Report the loss every time, because an earlier repair mark may have been lost in a crash.
    store.note_damaged_blocks(id);
    let name = format!("{:010}-{:020}-{}.block", key.run, key.series, key.start);
    if quarantine::keep(shard, &name, bytes, "its checksum or its form is wrong")? {
        tracing::error!(shard = %shard.display(), name, "a stored block is damaged");
        store.counters.bad_block();
    }
    Ok(())
}
