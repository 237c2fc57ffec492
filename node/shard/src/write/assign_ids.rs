//! Assigns ids to the series of a new run: it looks up known series and adds new ones.
//!
//! A new series is written to three places: its hash to the table that finds ids, its tags to the
//! tag index, and its key to the tables of keys. Many new series take several transactions, and a
//! crash may come between any two. The first transactions reserve the ids and write the hashes. The
//! next ones write the tags, and the last ones the keys with their ids. Each table is written in
//! its own order, so that neighbouring pages are written together. The last transaction of the fold
//! commits the rest.
//!
//! Invariants: a hash is committed no later than its key, so no key ever gets a second id. An id is
//! reserved before the index lists it, so an id in the index never belongs to another series. Tags
//! are committed no later than the key, so the index misses no series.

use bytes::Bytes;
use heed::RwTxn;

use crate::{
    build::work::WriteJob,
    error::ShardError,
    format::{
        index::NewPostings,
        series::{self, NewSeries, SeriesId, SeriesLookup},
        tables::ShardTables,
    },
};

/// The number of series that one read transaction looks up. This takes some milliseconds.
pub(crate) const LOOKUPS_PER_TXN: usize = 8192;
/// The bytes that a series adds to a transaction in addition to its key, which is stored twice.
pub(crate) const KEY_BYTES: usize = 128;

/// The maximum number of entries in one transaction, if `new` series are added to a table that then
/// has `all` series. LMDB keeps the changed pages in memory, and a few entries in a large table
/// each change a page of their own. This limit keeps those pages near 2 MiB.
pub(crate) fn scattered_entries(new: usize, all: u64) -> usize {
    const PAGES: u64 = 512;
    const ENTRIES_IN_PAGE: u64 = 50;
    (PAGES * ENTRIES_IN_PAGE * new as u64 / all.max(1)).max(PAGES) as usize
}

/// New series that are not committed yet.
#[derive(Default)]
pub(crate) struct IdAssignment {
    /// The series, ascending by both key and id.
    new: Vec<NewSeries>,
    /// Indices into `new`, ascending by hash. The list is empty once the hashes are committed.
    by_hash: Vec<u32>,
    /// The tags of the series. They are empty once they are committed.
    tags: NewPostings,
    is_format_2: bool,
}

/// Returns the ids of series that are given by hash and key. New series get the next ids in the
/// order of their keys. With `all_new`, the caller knows that all series are new, and the lookup is
/// skipped.
pub(crate) fn resolve<'a>(
    job: WriteJob<'_>,
    series: impl Iterator<Item = (u64, &'a Bytes)>,
    all_new: bool,
) -> Result<(Vec<SeriesId>, IdAssignment), ShardError> {
    let shard = job.shard;
    let is_format_2 = job.raise_format()?;
    let series: Vec<(u64, &Bytes)> = series.collect();

    // `unknown` gets the positions of the series without an id. `order` has the hash and the
    // position of each series that must be looked up.
    let mut ids = vec![0; series.len()];
    let mut unknown = Vec::new();
    let mut order = Vec::new();
    if all_new {
        unknown.extend(0..series.len() as u32);
    } else {
        order.extend(series.iter().map(|(hash, _)| *hash).zip(0_u32..));
        order.sort_unstable();
    }

    // Look the series up in the order of their hashes, which is the order of the table.
    for some in order.chunks(LOOKUPS_PER_TXN) {
        let lookup = |(hash, at): &(u64, u32)| {
            let key = series.get(*at as usize).map_or(&[][..], |(_, key)| key);
            SeriesLookup { hash: *hash, key, id: 0 }
        };
        let mut lookups: Vec<SeriesLookup<'_>> = some.iter().map(lookup).collect();
        shard.env.read(|txn, tables| {
            series::find(txn, tables, &mut lookups).map_err(|error| shard.env.wrap(error))
        })?;
        for (lookup, (_, at)) in lookups.iter().zip(some) {
            match lookup.id {
                0 => unknown.push(*at),
                id => ids[*at as usize] = id,
            }
        }
    }

    // New series get their ids in the order of their keys.
    unknown.sort_unstable_by_key(|at| series[*at as usize].1);
    let next = shard
        .env
        .read(|txn, tables| series::next_id(txn, tables).map_err(|error| shard.env.wrap(error)))?;
    let mut new = Vec::with_capacity(unknown.len());
    for (id, at) in (next..).zip(unknown) {
        let (hash, key) = series[at as usize];
        ids[at as usize] = id;
        new.push(NewSeries { hash, key: key.clone(), id });
    }

    let mut by_hash: Vec<u32> = (0_u32..).take(new.len()).collect();
    by_hash.sort_unstable_by_key(|at| new[*at as usize].hash);
    let tags = NewPostings::of(new.iter().map(|new| (new.id, &new.key[..])));

    Ok((ids, IdAssignment { new, by_hash, tags, is_format_2 }))
}

impl IdAssignment {
    /// Commits new series until the rest fits into a transaction of `max` bytes that also has
    /// `with` bytes of other data.
    pub(crate) fn shrink(
        &mut self,
        with: usize,
        max: usize,
        mut commit: impl FnMut(
            &mut dyn FnMut(&mut RwTxn<'_>, &ShardTables) -> heed::Result<()>,
        ) -> Result<(), ShardError>,
    ) -> Result<(), ShardError> {
        let cost = |new: &NewSeries| 2 * new.key.len() + KEY_BYTES;
        let mut left = self.new.iter().map(cost).sum::<usize>() + with;
        if left + self.by_hash.len() * series::HASH_BYTES + self.tags.bytes() <= max {
            return Ok(());
        }

        // The order of the commits is that of the invariants: ids and hashes, then tags, then keys.
        let last = self.new.last().map_or(0, |new| new.id);
        let entries = scattered_entries(self.new.len(), last);
        for some in self.by_hash.chunks((max / series::HASH_BYTES).clamp(1, entries)) {
            commit(&mut |txn, tables| {
                series::take_ids(txn, tables, last)?;
                series::insert_hashes(txn, tables, self.hashes(some))
            })?;
        }
        self.by_hash.clear();

        let mut from = 0;
        while from < self.tags.len() {
            let to = self.tags.fitting_range_end(from, max).min(from + entries);
            commit(&mut |txn, tables| self.tags.enter(txn, tables, from..to))?;
            from = to;
        }
        self.tags = NewPostings::default();

        // Commit keys, a full transaction at a time, until the rest fits into the last transaction.
        let mut done = 0;
        while left > max && done < self.new.len() {
            let mut count = 0;
            let mut bytes = 0;
            for new in &self.new[done..] {
                if count > 0 && bytes + cost(new) > max {
                    break;
                }
                count += 1;
                bytes += cost(new);
            }
            let some = &self.new[done..done + count];
            commit(&mut |txn, tables| series::insert_keys(txn, tables, some, self.is_format_2))?;
            done += count;
            left -= bytes;
        }

        self.new.drain(..done);
        Ok(())
    }

    fn hashes<'a>(&'a self, of: &'a [u32]) -> impl Iterator<Item = (u64, SeriesId)> {
        of.iter().filter_map(|at| self.new.get(*at as usize)).map(|new| (new.hash, new.id))
    }

    /// Writes all series that are not committed yet.
    pub(crate) fn finish(&self, txn: &mut RwTxn<'_>, tables: &ShardTables) -> heed::Result<()> {
        if let Some(last) = self.new.last() {
            series::take_ids(txn, tables, last.id)?;
        }
        series::insert_hashes(txn, tables, self.hashes(&self.by_hash))?;
        self.tags.enter(txn, tables, 0..self.tags.len())?;
        series::insert_keys(txn, tables, &self.new, self.is_format_2)
    }
}
