//! The *ledger* of anti-entropy: for each shard, a log of the writes that have arrived on this
//! node, and this node's cursors into the logs of the other owners. One file stores both.
//!
//! Invariants: the logs cover everything in the shards. Entries that the file lacks are replayed
//! from the journal. If that is not possible, or the file is gone or damaged, every shard that may
//! have changed gets an entry for all of its times. A cursor is saved only once the shard has
//! folded all data that it had when the cursor was advanced. At a start, the cursor is dropped if
//! the shard has lost folded data since then. Losing the file never loses data: it only makes the
//! next comparisons longer.

mod log;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Mutex,
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    batch::{EncodedBatch, HEADER_LEN},
    id::{ClusterId, NodeId, Sequence, ShardId, Version},
    message::Arrival,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use self::log::{History, Log};
use crate::{
    data::{DataDir, DataError},
    shard::{Progress, ShardStore},
};

pub(crate) use self::log::Extent;

/// The file in the data directory.
const FILE: &str = "compared";
const FORMAT: u32 = 1;
/// A start skips this many positions, because peers may have seen positions that were not saved.
const POSITIONS_SKIPPED_AT_START: u64 = 1 << 30;
/// The number of positions that a cursor keeps while they wait for a fold.
const MAX_UNFOLDED_POSITIONS: usize = 8;

/// The arrivals of each shard that has some.
pub(crate) type ShardArrivals = Vec<(ShardId, Vec<Arrival>)>;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Saved {
    format: u32,
    cluster: u128,
    position: u64,
    /// The logs cover the journal up to this record.
    through: Sequence,
    /// Repairs may have written rows that the logs do not cover.
    repairing: bool,
    shards: Vec<(ShardId, SavedShard)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedShard {
    stamp: Stamp,
    due_ms: u64,
    history: History,
    cursors: Vec<(NodeId, u64)>,
}

/// The last folded record of a shard, and its stored bytes. Every fold and every repair changes one of them.
type Stamp = (Sequence, u64);

const fn stamp(progress: Progress) -> Stamp {
    (progress.folded, progress.bytes)
}

#[derive(Debug, Default)]
struct Cursor {
    /// This position holds even if the journal is lost.
    folded: u64,
    /// Later positions, each with the journal record that must be folded first.
    waiting: VecDeque<(u64, Sequence)>,
}

#[derive(Debug, Default)]
struct Shard {
    log: Log,
    cursors: BTreeMap<NodeId, Cursor>,
    /// When the whole shard is compared next, in ms since the Unix epoch; 0 if that is not planned yet.
    due_ms: u64,
    /// The stamp in the file that this start has read.
    found: Stamp,
}

#[derive(Debug, Default)]
struct LedgerState {
    position: u64,
    through: Sequence,
    /// The journal has records behind the file's last one that were not replayed.
    has_gap: bool,
    /// The number of repairs that are writing rows.
    repairs: usize,
    /// Whether the file lacks something that the journal does not have.
    is_urgent: bool,
    shards: BTreeMap<ShardId, Shard>,
}

impl LedgerState {
    fn note(&mut self, shard: ShardId, extent: Extent, hash: Option<u64>) {
        self.position += 1;
        let log = &mut self.shards.entry(shard).or_default().log;
        log.note(self.position, extent, hash, Instant::now());
    }
}

/// What the file has now.
#[derive(Debug, Default)]
struct Written {
    hash: u64,
    repairing: bool,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Ledger {
    cluster: ClusterId,
    state: Mutex<LedgerState>,
    /// Held from the snapshot until the file is written, so that files replace each other in order.
    written: Mutex<Written>,
}

/// Notes the rows of a repair when it is dropped, whether they were stored or not.
pub(crate) struct Repairing<'a> {
    ledger: &'a Ledger,
    shard: ShardId,
    extent: Extent,
}

impl Drop for Repairing<'_> {
    fn drop(&mut self) {
        let mut state = self.ledger.state.locked();
        state.note(self.shard, self.extent, None);
        state.repairs -= 1;
        state.is_urgent = true;
    }
}

impl Ledger {
    /// Reads the file. The journal is replayed into [`Self::note`] next, and [`Self::replayed`] follows.
    pub(crate) fn open(data: &DataDir, cluster: ClusterId, wall_ns: u64) -> Self {
        let bytes = data.read(&data.join(FILE)).ok().flatten();
        let saved = bytes.and_then(|bytes| decode(&bytes));
        let saved = saved.filter(|saved| saved.format == FORMAT && saved.cluster == cluster.0);
        let has_gap = saved.as_ref().is_none_or(|saved| saved.repairing);
        let Saved { position, through, shards, .. } = saved.unwrap_or_default();
        let shard = |SavedShard { stamp, due_ms, history, cursors }| {
            let cursor = |(node, folded)| (node, Cursor { folded, ..Cursor::default() });
            let cursors = Vec::into_iter(cursors).map(cursor).collect();
            Shard { log: Log::of(history), cursors, due_ms, found: stamp }
        };
        let state = LedgerState {
            // The clock keeps the positions of a restored directory ahead of those that it has forgotten.
            position: wall_ns.max(position + POSITIONS_SKIPPED_AT_START),
            through,
            has_gap,
            repairs: 0,
            is_urgent: false,
            shards: shards.into_iter().map(|(id, saved)| (id, shard(saved))).collect(),
        };
        Self { cluster, state: Mutex::new(state), written: Mutex::default() }
    }

    /// Notes a record of the journal after the shard has taken it. Records come in the order of their sequences.
    pub(crate) fn note(&self, shard: ShardId, sequence: Sequence, batch: &EncodedBatch) {
        let header = batch.header();
        let to = header.max_time.saturating_add(1);
        let extent = Extent { from: header.min_time, to, highest: header.part.version };
        // The header has the batch's id and the checksum of its rows.
        let hash = batch.bytes().get(..HEADER_LEN).map(xxh3_64);
        let mut state = self.state.locked();
        if sequence > state.through {
            state.has_gap |= sequence.0 > state.through.0 + 1;
            state.through = sequence;
            state.note(shard, extent, hash);
        }
    }

    /// Drops the cursors of the shards that have folded less than the file says.
    pub(crate) fn drop_outdated_cursors(&self, store: &ShardStore) {
        for (id, shard) in &mut self.state.locked().shards {
            if store.progress(*id).folded < shard.found.0 {
                shard.cursors.clear();
            }
        }
    }

    /// Holds the file against what the shards really have. `highest` is the journal's last sequence.
    pub(crate) fn replayed(&self, store: &ShardStore, highest: Sequence) {
        self.drop_outdated_cursors(store);
        let mut state = self.state.locked();
        let has_gap = state.has_gap || state.through < highest;
        state.through = highest;
        for id in store.shards() {
            state.shards.entry(id).or_default();
        }
        let mut unknown = Vec::new();
        for (id, shard) in &state.shards {
            if has_gap && stamp(store.progress(*id)) != shard.found {
                unknown.push(*id);
            }
        }
        unknown.into_iter().for_each(|id| state.note(id, Extent::ALL, None));
    }

    /// Announces rows that a repair is about to write. The second value says whether [`Self::save`] must come first.
    pub(crate) fn repairing(
        &self,
        shard: ShardId,
        from: i64,
        last: i64,
        highest: Version,
    ) -> (Repairing<'_>, bool) {
        self.state.locked().repairs += 1;
        let extent = Extent { from, to: last.saturating_add(1), highest };
        // A save that is under way may have missed this repair.
        let is_known = self.written.try_lock().is_ok_and(|written| written.repairing);
        (Repairing { ledger: self, shard, extent }, !is_known)
    }

    /// The latest position, and the arrivals behind the cursors in the wanted shards.
    pub(crate) fn since(
        &self,
        cursors: &BTreeMap<ShardId, u64>,
        is_wanted: impl Fn(ShardId) -> bool,
    ) -> (u64, ShardArrivals) {
        let state = self.state.locked();
        let now = Instant::now();
        let wanted = state.shards.iter().filter(|(id, _)| is_wanted(**id));
        let arrivals = wanted.map(|(id, shard)| {
            // A cursor that is ahead belongs to a log that this node has lost.
            let cursor = cursors.get(id).copied().filter(|cursor| *cursor <= state.position);
            (*id, shard.log.since(cursor.unwrap_or(0), now))
        });
        (state.position, arrivals.filter(|(_, arrivals)| !arrivals.is_empty()).collect())
    }

    /// The latest position, and the times of what has arrived behind a position, each with its least age in ms.
    pub(crate) fn times_after(&self, after: Option<u64>) -> (u64, Vec<(ShardId, Range<i64>, u32)>) {
        let state = self.state.locked();
        let now = Instant::now();
        let times = state.shards.iter().flat_map(|(id, shard)| {
            let times = shard.log.times_after(after.unwrap_or(u64::MAX), now);
            times.map(|(times, age_ms)| (*id, times, age_ms))
        });
        (state.position, times.collect())
    }

    /// Takes out the arrivals of a co-owner whose batches this node has taken too.
    pub(crate) fn keep_unmatched(&self, list: &mut ShardArrivals) {
        for (id, arrivals) in list {
            if let Some(shard) = self.state.locked().shards.get(id) {
                arrivals.retain(|arrival| !shard.log.has(arrival));
            }
        }
    }

    /// The cursors into the log of a node.
    pub(crate) fn cursors(&self, node: NodeId) -> BTreeMap<ShardId, u64> {
        let state = self.state.locked();
        let latest = |(id, shard): (&ShardId, &Shard)| {
            let cursor = shard.cursors.get(&node)?;
            Some((*id, cursor.waiting.back().map_or(cursor.folded, |(position, _)| *position)))
        };
        state.shards.iter().filter_map(latest).collect()
    }

    /// Notes that a shard has everything up to a position in the log of a node.
    pub(crate) fn advance(&self, shard: ShardId, node: NodeId, position: u64, own: Progress) {
        let mut state = self.state.locked();
        let cursor = state.shards.entry(shard).or_default().cursors.entry(node).or_default();
        cursor.folded = cursor.folded.min(position);
        cursor.waiting.retain(|(earlier, _)| *earlier < position);
        // Of the positions that wait no longer, the next save needs only the latest.
        while cursor.waiting.get(1).is_some_and(|(_, needs)| *needs <= own.folded) {
            cursor.waiting.pop_front();
        }
        cursor.waiting.truncate(MAX_UNFOLDED_POSITIONS - 1);
        cursor.waiting.push_back((position, own.last));
    }

    /// At most `most` shards whose comparison as a whole is due. A shard without a date gets one, `period` from now.
    pub(crate) fn due(&self, now_ms: u64, period: Duration, most: usize) -> Vec<ShardId> {
        let mut due = Vec::new();
        let latest = now_ms + period.as_millis() as u64;
        for (id, shard) in &mut self.state.locked().shards {
            // A date that is too far ahead comes from a wrong clock.
            if shard.due_ms == 0 || shard.due_ms > latest + period.as_millis() as u64 {
                shard.due_ms = latest;
            } else if shard.due_ms <= now_ms && due.len() < most {
                due.push(*id);
            }
        }
        due
    }

    /// Plans the next comparison of a whole shard.
    pub(crate) fn plan(&self, shard: ShardId, due_ms: u64) {
        let mut state = self.state.locked();
        state.shards.entry(shard).or_default().due_ms = due_ms;
        state.is_urgent = true;
    }

    /// Shortens the log of a shard whose dense pass is over.
    pub(crate) fn finish(&self, shard: ShardId) {
        self.state.locked().shards.entry(shard).or_default().log.collapse();
    }

    /// Forgets dropped shards, and the cursors for nodes that have left.
    pub(crate) fn forget(
        &self,
        is_dropped: impl Fn(ShardId) -> bool,
        has_left: impl Fn(NodeId) -> bool,
    ) {
        self.state.locked().shards.retain(|id, shard| {
            shard.cursors.retain(|node, _| !has_left(*node));
            !is_dropped(*id)
        });
    }

    /// Whether the ledger has changed in a way that a start could not recover from the journal.
    pub(crate) fn is_urgent(&self) -> bool {
        self.state.locked().is_urgent
    }

    /// Writes the file unless it would stay the same. Blocks.
    pub(crate) fn save(&self, data: &DataDir, store: &ShardStore) -> Result<(), DataError> {
        let mut written = self.written.locked();
        let saved = self.snapshot(store);
        let body = postcard::to_stdvec(&saved);
        let body = body.map_err(|error| data.failed(std::io::Error::other(error)))?;
        let hash = xxh3_64(&body);
        if hash != written.hash {
            // After a failure either file may be on the disk.
            *written = Written::default();
            data.replace(&data.join(FILE), &[&hash.to_le_bytes()[..], &body].concat())
                .inspect_err(|_| self.state.locked().is_urgent = true)?;
            *written = Written { hash, repairing: saved.repairing };
        }
        Ok(())
    }

    fn snapshot(&self, store: &ShardStore) -> Saved {
        // The stamps come first, so that the logs cover at least what they stand for.
        let stamps: BTreeMap<ShardId, Stamp> =
            store.shards().into_iter().map(|id| (id, stamp(store.progress(id)))).collect();
        let mut state = self.state.locked();
        state.is_urgent = false;
        let saved = |(id, shard): (&ShardId, &mut Shard)| {
            let stamp = stamps.get(id).copied().unwrap_or_default();
            let cursors = shard.cursors.iter_mut().map(|(node, cursor)| {
                while let Some((position, _)) =
                    cursor.waiting.front().filter(|(_, sequence)| *sequence <= stamp.0)
                {
                    cursor.folded = *position;
                    cursor.waiting.pop_front();
                }
                (*node, cursor.folded)
            });
            let cursors = cursors.collect();
            let history = shard.log.history();
            (*id, SavedShard { stamp, due_ms: shard.due_ms, history, cursors })
        };
        Saved {
            format: FORMAT,
            cluster: self.cluster.0,
            position: state.position,
            through: state.through,
            repairing: state.repairs > 0,
            shards: state.shards.iter_mut().map(saved).collect(),
        }
    }
}

fn decode(bytes: &[u8]) -> Option<Saved> {
    let (hash, body) = bytes.split_first_chunk()?;
    (u64::from_le_bytes(*hash) == xxh3_64(body)).then(|| postcard::from_bytes(body).ok())?
}
