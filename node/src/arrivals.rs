//! The *ledger* records which writes this node has received, and how far it has compared them with
//! other owners, so that anti-entropy needs to compare only recent writes.
//!
//! For each shard, the ledger has a log of *arrivals*, which describe the writes that have entered
//! the shard. Each write gets a *position* from a counter that all logs of the node share. The
//! ledger also has a *cursor* for each shard and other owner: the position in that owner's log up
//! to which this node has everything. One file stores the logs and the cursors.
//!
//! Invariants:
//!
//! - The logs cover everything in the shards. Entries that the file lacks are replayed from the
//!   journal. If that is not possible, or the file is gone or damaged, every shard that may have
//!   changed gets an entry for its whole time range.
//! - A cursor is saved only once the shard has folded all data that it had when the cursor was
//!   advanced. At a start, the cursor is dropped if the shard has lost folded data since then.
//! - Losing the file never loses data. It only makes the next comparisons longer.
//! - The file has no sums of hashes, so after a start its entries are compared by their values.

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
    encoding,
    id::{ClusterId, NodeId, Sequence, ShardId, Version},
    message::Arrival,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use self::log::{ArrivalHistory, ArrivalLog};
use crate::{
    data::{DataDir, DataError},
    shard::{Progress, ShardStore},
};

pub(crate) use self::log::WriteExtent;

/// The name of the ledger's file in the data directory.
const LEDGER_FILE: &str = "compared";
const FORMAT: u32 = 1;
/// How far the counter that numbers the log entries jumps ahead at each start. Other nodes may have
/// seen numbers that were not saved before a crash, and those must not be used again.
const POSITIONS_SKIPPED_AT_START: u64 = 1 << 30;
/// The maximum length of `PeerLogCursor::waiting`, the list of a cursor's advances that cannot be
/// saved until the shard is folded.
const MAX_UNFOLDED_POSITIONS: usize = 8;

/// Entries from the logs of received writes, by shard. Shards without entries are left out.
pub(crate) type ShardArrivals = Vec<(ShardId, Vec<Arrival>)>;

#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedLedger {
    format: u32,
    cluster: u128,
    position: u64,
    /// The sequence number of the last journal record that is entered in the logs.
    through: Sequence,
    /// Whether a repair was running when the file was saved. It may have written rows that the logs
    /// do not cover.
    repairing: bool,
    shards: Vec<(ShardId, SavedShard)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedShard {
    stamp: ShardChangeStamp,
    due_ms: u64,
    history: ArrivalHistory,
    cursors: Vec<(NodeId, u64)>,
}

/// Shows whether a shard's file has changed. It consists of the sequence number of the last folded
/// journal record, and the shard's stored size in bytes. Every fold and every repair changes one of
/// the two.
type ShardChangeStamp = (Sequence, u64);

const fn stamp(progress: Progress) -> ShardChangeStamp {
    (progress.folded, progress.bytes)
}

#[derive(Debug, Default)]
struct PeerLogCursor {
    /// The position in the other owner's log up to which this node has all data in the shard's
    /// file. It stays valid even if the journal is lost.
    folded: u64,
    /// Later positions in the other owner's log. Each comes with the local journal record that must
    /// be folded before the position may be saved.
    waiting: VecDeque<(u64, Sequence)>,
}

#[derive(Debug, Default)]
struct ShardLedger {
    log: ArrivalLog,
    cursors: BTreeMap<NodeId, PeerLogCursor>,
    /// When the whole shard is next compared with the other owners, in ms since the Unix epoch. 0
    /// if that is not scheduled yet.
    due_ms: u64,
    /// The shard's last folded record and stored size, according to the ledger file that was read
    /// when the node started.
    stamp_at_start: ShardChangeStamp,
}

#[derive(Debug, Default)]
struct LedgerState {
    position: u64,
    through: Sequence,
    /// Whether the logs may lack some writes. For example, the journal may have records that are
    /// newer than the ledger file, but could not be replayed.
    has_gap: bool,
    /// The number of repairs that are writing rows.
    repairs: usize,
    /// Whether the ledger has unsaved changes that a restart could not recover from the journal, so
    /// that it should be saved soon.
    is_urgent: bool,
    shards: BTreeMap<ShardId, ShardLedger>,
}

impl LedgerState {
    fn note(&mut self, shard: ShardId, extent: WriteExtent, hash: Option<u64>) {
        self.position += 1;
        let log = &mut self.shards.entry(shard).or_default().log;
        log.note(self.position, extent, hash, Instant::now());
    }
}

/// Describes the current content of the ledger's file.
#[derive(Debug, Default)]
struct LedgerFileState {
    hash: u64,
    repairing: bool,
}

/// The logs of the writes that have entered each shard, and how far this node has compared the logs
/// of the other owners. Anti-entropy uses both to compare only recent writes.
#[derive(Debug)]
pub(crate) struct ArrivalLedger {
    cluster: ClusterId,
    state: Mutex<LedgerState>,
    /// This lock is held from taking a snapshot of `state` until that snapshot is written, so that
    /// an older snapshot never replaces a newer one.
    written: Mutex<LedgerFileState>,
}

/// A guard for a repair that is writing rows. Dropping it adds the time range of those rows to the
/// shard's log, whether they were stored or not.
pub(crate) struct RepairWriteGuard<'a> {
    ledger: &'a ArrivalLedger,
    shard: ShardId,
    extent: WriteExtent,
}

impl Drop for RepairWriteGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.ledger.state.locked();
        state.note(self.shard, self.extent, None);
        state.repairs -= 1;
        state.is_urgent = true;
    }
}

impl ArrivalLedger {
    /// Loads the ledger from its file. The caller must then pass each replayed journal record to
    /// [`Self::note`], and finally call [`Self::replayed`].
    pub(crate) fn open(data: &DataDir, cluster: ClusterId, wall_ns: u64) -> Self {
        let bytes = data.read(&data.join(LEDGER_FILE)).ok().flatten();
        let saved = bytes.and_then(|bytes| decode(&bytes));
        let saved = saved.filter(|saved| saved.format == FORMAT && saved.cluster == cluster.0);
        let has_gap = saved.as_ref().is_none_or(|saved| saved.repairing);
        let SavedLedger { position, through, shards, .. } = saved.unwrap_or_default();
        let shard = |SavedShard { stamp, due_ms, history, cursors }| {
            let cursor =
                |(node, folded)| (node, PeerLogCursor { folded, ..PeerLogCursor::default() });
            let cursors = Vec::into_iter(cursors).map(cursor).collect();
            ShardLedger { log: ArrivalLog::of(history), cursors, due_ms, stamp_at_start: stamp }
        };
        let state = LedgerState {
            // `position` numbers the log entries, and must never repeat a number that other nodes
            // have seen. A data directory that was restored from an old copy has forgotten its
            // later numbers, so start no lower than the current time in ns.
            position: wall_ns.max(position + POSITIONS_SKIPPED_AT_START),
            through,
            has_gap,
            repairs: 0,
            is_urgent: false,
            shards: shards.into_iter().map(|(id, saved)| (id, shard(saved))).collect(),
        };
        Self { cluster, state: Mutex::new(state), written: Mutex::default() }
    }

    /// Adds a journal record to its shard's log, after the shard store has accepted it. Records
    /// must come in the order of their sequence numbers.
    pub(crate) fn note(&self, shard: ShardId, sequence: Sequence, batch: &EncodedBatch) {
        let header = batch.header();
        let to = header.max_time.saturating_add(1);
        let extent = WriteExtent { from: header.min_time, to, highest: header.part.version };
        // Hashing only the header is enough, because it has the batch's id and the checksum of its
        // rows.
        let hash = batch.bytes().get(..HEADER_LEN).map(xxh3_64);
        let mut state = self.state.locked();
        if sequence > state.through {
            state.has_gap |= sequence.0 > state.through.0 + 1;
            state.through = sequence;
            state.note(shard, extent, hash);
        }
    }

    /// Forgets how far a shard was compared with other owners, if the shard has folded fewer
    /// journal records than the ledger file says. Such a shard has lost data.
    pub(crate) fn drop_outdated_cursors(&self, store: &ShardStore) {
        for (id, shard) in &mut self.state.locked().shards {
            if store.progress(*id).folded < shard.stamp_at_start.0 {
                shard.cursors.clear();
            }
        }
    }

    /// Completes the ledger after the journal was replayed. If the logs may lack some writes, each
    /// shard that has changed since the ledger file was saved gets a log entry for its whole time
    /// range. `highest` is the journal's last sequence number.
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
            if has_gap && stamp(store.progress(*id)) != shard.stamp_at_start {
                unknown.push(*id);
            }
        }
        for id in unknown {
            state.note(id, WriteExtent::ALL, None);
        }
    }

    /// Announces that a repair is about to write rows with the times `from..=last`. Returns a guard
    /// that logs them when it is dropped. The `bool` is true if the caller must call [`Self::save`]
    /// before it writes, so that a restart after a crash knows that a repair was running.
    pub(crate) fn repairing(
        &self,
        shard: ShardId,
        from: i64,
        last: i64,
        highest: Version,
    ) -> (RepairWriteGuard<'_>, bool) {
        self.state.locked().repairs += 1;
        let extent = WriteExtent { from, to: last.saturating_add(1), highest };
        // A save that is under way may have missed this repair.
        let is_known = self.written.try_lock().is_ok_and(|written| written.repairing);
        (RepairWriteGuard { ledger: self, shard, extent }, !is_known)
    }

    /// Returns the position of the newest log entry, and the entries that follow `cursors` in each
    /// shard that `is_wanted` accepts. `cursors` says how far the asking node has read the log of
    /// each shard.
    pub(crate) fn since(
        &self,
        cursors: &BTreeMap<ShardId, u64>,
        is_wanted: impl Fn(ShardId) -> bool,
    ) -> (u64, ShardArrivals) {
        let state = self.state.locked();
        let now = Instant::now();
        let wanted = state.shards.iter().filter(|(id, _)| is_wanted(**id));
        let arrivals = wanted.map(|(id, shard)| {
            // A cursor beyond the newest entry refers to an earlier log that this node has lost.
            // Ignore it, and list the log from its start.
            let cursor = cursors.get(id).copied().filter(|cursor| *cursor <= state.position);
            (*id, shard.log.since(cursor.unwrap_or(0), now))
        });
        (state.position, arrivals.filter(|(_, arrivals)| !arrivals.is_empty()).collect())
    }

    /// Returns the position of the newest log entry, and the time ranges of the writes that were
    /// logged after the position `after`. Each range comes with its shard, and the minimum time in
    /// ms since those writes arrived.
    pub(crate) fn times_after(&self, after: Option<u64>) -> (u64, Vec<(ShardId, Range<i64>, u32)>) {
        let state = self.state.locked();
        let now = Instant::now();
        let times = state.shards.iter().flat_map(|(id, shard)| {
            let times = shard.log.times_after(after.unwrap_or(u64::MAX), now);
            times.map(|(times, age_ms)| (*id, times, age_ms))
        });
        (state.position, times.collect())
    }

    /// Filters `list`, which has entries from another owner's log of writes. It removes the entries
    /// whose batches this node has stored too.
    pub(crate) fn keep_unmatched(&self, list: &mut ShardArrivals) {
        for (id, arrivals) in list {
            if let Some(shard) = self.state.locked().shards.get(id) {
                arrivals.retain(|arrival| !shard.log.has(arrival));
            }
        }
    }

    /// Returns, for each shard, the position in the log of `node` up to which this node has all
    /// writes.
    pub(crate) fn cursors(&self, node: NodeId) -> BTreeMap<ShardId, u64> {
        let state = self.state.locked();
        let latest = |(id, shard): (&ShardId, &ShardLedger)| {
            let cursor = shard.cursors.get(&node)?;
            Some((*id, cursor.waiting.back().map_or(cursor.folded, |(position, _)| *position)))
        };
        state.shards.iter().filter_map(latest).collect()
    }

    /// Records that this node's copy of a shard has all writes up to `position` in the log of
    /// `node`. `own` says how far the local copy is written and folded.
    pub(crate) fn advance(&self, shard: ShardId, node: NodeId, position: u64, own: Progress) {
        let mut state = self.state.locked();
        let cursor = state.shards.entry(shard).or_default().cursors.entry(node).or_default();
        cursor.folded = cursor.folded.min(position);
        cursor.waiting.retain(|(earlier, _)| *earlier < position);
        // A position may be saved once its journal record is folded. If that is true of several,
        // keep only the latest.
        while cursor.waiting.get(1).is_some_and(|(_, needs)| *needs <= own.folded) {
            cursor.waiting.pop_front();
        }
        cursor.waiting.truncate(MAX_UNFOLDED_POSITIONS - 1);
        cursor.waiting.push_back((position, own.last));
    }

    /// Returns up to `most` shards that are due for a full comparison with the other owners. A
    /// shard whose comparison is not scheduled yet is scheduled for `period` from now.
    pub(crate) fn due(&self, now_ms: u64, period: Duration, most: usize) -> Vec<ShardId> {
        let mut due = Vec::new();
        let latest = now_ms + period.as_millis() as u64;
        for (id, shard) in &mut self.state.locked().shards {
            // A due time that is too far ahead was set with a wrong clock, so it is replaced too.
            if shard.due_ms == 0 || shard.due_ms > latest + period.as_millis() as u64 {
                shard.due_ms = latest;
            } else if shard.due_ms <= now_ms && due.len() < most {
                due.push(*id);
            }
        }
        due
    }

    /// Schedules the next full comparison of a shard for `due_ms`, in ms since the Unix epoch.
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

    /// Saves the ledger to its file, unless the content is unchanged. This call blocks on disk I/O.
    pub(crate) fn save(&self, data: &DataDir, store: &ShardStore) -> Result<(), DataError> {
        let mut written = self.written.locked();
        let saved = self.snapshot(store);
        let body = encoding::to_vec(&saved);
        let body = body.map_err(|error| data.failed(std::io::Error::other(error)))?;
        let hash = xxh3_64(&body);
        if hash != written.hash {
            // If the write fails, the disk may have the old or the new content, so forget what is
            // known about the file.
            *written = LedgerFileState::default();
            data.replace(&data.join(LEDGER_FILE), &[&hash.to_le_bytes()[..], &body].concat())
                .inspect_err(|_| self.state.locked().is_urgent = true)?;
            *written = LedgerFileState { hash, repairing: saved.repairing };
        }
        Ok(())
    }

    /// Builds the content of the file. Each cursor first advances to the latest position whose data
    /// is folded.
    fn snapshot(&self, store: &ShardStore) -> SavedLedger {
        // Read the state of the shards' files before the logs. The saved logs then cover at least
        // all data in the saved state of each shard.
        let stamps: BTreeMap<ShardId, ShardChangeStamp> =
            store.shards().into_iter().map(|id| (id, stamp(store.progress(id)))).collect();

        let mut state = self.state.locked();
        state.is_urgent = false;
        let saved = |(id, shard): (&ShardId, &mut ShardLedger)| {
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

        SavedLedger {
            format: FORMAT,
            cluster: self.cluster.0,
            position: state.position,
            through: state.through,
            repairing: state.repairs > 0,
            shards: state.shards.iter_mut().map(saved).collect(),
        }
    }
}

fn decode(bytes: &[u8]) -> Option<SavedLedger> {
    let (hash, body) = bytes.split_first_chunk()?;
    (u64::from_le_bytes(*hash) == xxh3_64(body)).then(|| encoding::from_bytes(body).ok())?
}
