//! Numbers the series of a dense pass, and writes their tables into the draft.
//!
//! Invariant: the keys are committed as they come. The tag index and the table of hashes have other orders, so they are
//! made at the end from the committed keys, in as few rounds as the memory of the pass allows.

use std::ops::Bound;

use bytes::Bytes;
use heed::RwTxn;
use quorate_protocol::hash::series_hash;

use crate::shard::{
    build::work::Work,
    error::ShardError,
    fault::Step,
    format::{
        index::Postings,
        series::{self, NewSeries, SeriesId},
    },
    store::handle::Tables,
    write::{
        assign_ids::{KEY_BYTES, scattered_entries},
        identify::new_series_bytes,
    },
};

/// The number of keys that one read transaction visits.
const KEYS: usize = 8192;

/// The series of a draft.
pub(super) struct DraftSeries<'a> {
    work: Work<'a>,
    count: u64,
    /// The series that are not committed yet.
    new: Vec<NewSeries>,
    bytes: usize,
}

impl<'a> DraftSeries<'a> {
    pub(super) const fn new(work: Work<'a>) -> Self {
        Self { work, count: 0, new: Vec::new(), bytes: 0 }
    }

    /// The id of the next series.
    pub(super) const fn next(&self) -> SeriesId {
        self.count + 1
    }

    pub(super) fn add(&mut self, key: &[u8]) -> Result<(), ShardError> {
        self.count += 1;
        self.bytes += 2 * key.len() + KEY_BYTES;
        self.new.push(NewSeries {
            hash: series_hash(key),
            key: Bytes::copy_from_slice(key),
            id: self.count,
        });
        if self.bytes >= self.work.shard.config.txn_bytes {
            self.commit_keys()?;
        }
        Ok(())
    }

    /// Writes the rest of all tables, with about `memory` bytes.
    pub(super) fn finish(mut self, memory: usize) -> Result<(), ShardError> {
        self.commit_keys()?;
        self.write_index(memory / 2)?;
        self.write_hashes(memory / 2)
    }

    fn commit_keys(&mut self) -> Result<(), ShardError> {
        let new = std::mem::take(&mut self.new);
        self.bytes = 0;
        self.commit(|txn, tables| series::insert_keys(txn, tables, &new))
    }

    fn commit(
        &self,
        body: impl FnMut(&mut RwTxn<'_>, &Tables) -> heed::Result<()>,
    ) -> Result<(), ShardError> {
        self.work.check_cancelled()?;
        self.work.commit(Step::Commit, body)?;
        self.work.at(Step::Committed)
    }

    /// Passes the series after an id to `visit`, until it returns false. Returns the id of the last one.
    fn visit(
        &self,
        mut after: SeriesId,
        mut visit: impl FnMut(SeriesId, &[u8]) -> bool,
    ) -> Result<SeriesId, ShardError> {
        let (env, mut goes_on) = (&self.work.shard.env, true);
        while goes_on && after < self.count {
            self.work.check_cancelled()?;
            self.work.yield_cpu();
            env.read(|txn, [_, _, ids, ..]| {
                let (from, wrap) = (after.to_be_bytes(), |error| env.wrap(error));
                let range = (Bound::Excluded(&from[..]), Bound::Unbounded);
                let mut entries = ids.range(txn, &range).map_err(wrap)?;
                // Ids have no gaps.
                let last = self.count.min(after + KEYS as u64);
                while goes_on && after < last {
                    let entry = entries.next().unwrap_or(Err(heed::MdbError::Corrupted.into()));
                    after += 1;
                    goes_on = visit(after, entry.map_err(wrap)?.1);
                }
                Ok::<_, ShardError>(())
            })?;
        }
        Ok(after)
    }

    /// Adds many series to the index at once, so that each page of the index is written only a few times.
    fn write_index(&self, memory: usize) -> Result<(), ShardError> {
        let mut done = 0;
        while done < self.count {
            let (mut keys, mut bytes) = (Vec::new(), 0);
            done = self.visit(done, |id, key| {
                keys.push((id, key.to_vec()));
                bytes += new_series_bytes(key);
                bytes < memory
            })?;
            let tags = Postings::of(keys.iter().map(|(id, key)| (*id, &key[..])));
            let (mut from, entries) = (0, scattered_entries(keys.len(), done));
            while from < tags.len() {
                let to = tags.fitting(from, self.work.shard.config.txn_bytes).min(from + entries);
                self.commit(|txn, tables| tags.enter(txn, tables, from..to))?;
                from = to;
            }
        }
        Ok(())
    }

    /// Writes the hashes in ascending order. Each round takes an equal range of them.
    fn write_hashes(&self, memory: usize) -> Result<(), ShardError> {
        let fitting = (memory / size_of::<(u64, SeriesId)>()).max(1) as u64;
        let rounds = self.count.div_ceil(fitting);
        let in_txn = (self.work.shard.config.txn_bytes / series::HASH_BYTES).max(1);
        for round in 0..rounds {
            let expected = (self.count / rounds) as usize;
            let mut hashes = Vec::with_capacity(expected + expected / 8);
            self.visit(0, |id, key| {
                let hash = series_hash(key);
                if (u128::from(hash) * u128::from(rounds)) >> 64 == u128::from(round) {
                    hashes.push((hash, id));
                }
                true
            })?;
            hashes.sort_unstable();
            for some in hashes.chunks(in_txn) {
                self.commit(|txn, tables| {
                    series::insert_hashes(txn, tables, some.iter().copied())
                })?;
            }
        }
        Ok(())
    }
}
