//! Decides how long the fresh batches of a shard wait for their fold, unless they reach
//! `fold_bytes` or the end of a load first.
//!
//! A fold costs CPU time for each series and writes many pages, however few rows it stores. So a
//! shard collects rows for [`LONG_TICKS`], unless waiting has a cost of its own.
//!
//! Waiting has such a cost at the end of a large load, because the first read would pay for the
//! fold. It also has one after a list of all measurements has decoded the fresh batches, because a
//! dashboard will ask again, and near the limit on series, which fresh series do not count towards.
//!
//! Invariant: an unfolded record keeps all later records in the journal, so a wait is long only
//! while the whole node gets little data.

use std::{collections::BTreeMap, sync::Arc};

use quorate_protocol::id::{DatabaseId, Sequence, ShardId};

use crate::{config::Config, memtable::Memtable, store::slot::ShardStateSlot};

/// For how many ticks of the compaction scheduler a fold is delayed. `SHORT_TICKS` applies if the
/// node is busy, or if the shard's time range is over, because its dense pass needs the fold.
const LONG_TICKS: u32 = 60;
const SHORT_TICKS: u32 = 6;
/// A node counts as busy once other shards have folded this many times `fold_bytes` during a wait.
/// The journal must keep those bytes until the delayed fold runs, and a restart would read them
/// again. With a factor near 1, two shards would keep cutting each other's waits short.
const BUSY_FOLDS: u64 = 2;
/// Even the smallest fold writes about this much to the disk, so no fold of less is brought
/// forward. That would wear out flash storage such as an SD card.
const MIN_EARLY_BYTES: u64 = 256 << 10;

/// A read pays for every fresh batch, so this many are folded early. They come from many small
/// senders, whose folds cost little beside their requests.
const MANY_BATCHES: usize = 256;

/// The delays of the shards that were folded before. A shard's first fold is not delayed, because
/// it follows a restart or stores the shard's series.
#[derive(Default)]
pub(super) struct FoldDelays(BTreeMap<ShardId, FoldDelay>);

#[derive(Default)]
struct FoldDelay {
    /// For how many scheduler ticks the shard's oldest unfolded batch has waited.
    ticks_waited: u32,
    /// The total bytes that the node had folded when this delay began.
    folded_before: u64,
    /// The journal sequence number of the shard's newest batch at the previous scheduler tick. If
    /// it is the same at the next tick, the writes to the shard have paused.
    last: Sequence,
    has_ended: bool,
}

impl FoldDelays {
    /// Begins a new delay after a fold.
    pub(super) fn restart(&mut self, shard: ShardId) {
        self.0.insert(shard, FoldDelay::default());
    }

    /// Advances the delay of each shard by one scheduler tick. `slots` must be sorted by shard id.
    /// `folded` is the total bytes that the node has folded since its start.
    pub(super) fn tick(&mut self, slots: &[Arc<ShardStateSlot>], folded: u64, config: &Config) {
        let series = possible_series(slots);
        self.0.retain(|shard, delay| {
            let Ok(at) = slots.binary_search_by_key(shard, |slot| slot.id) else { return false };
            delay.tick(&slots[at], folded, config);
            delay.has_ended |= is_wanted_early(&slots[at].fresh(), &series, config);
            true
        });
    }

    /// Whether the fold of a shard still waits for more rows.
    pub(super) fn is_delayed(&self, shard: ShardId) -> bool {
        self.0.get(&shard).is_some_and(|delay| !delay.has_ended)
    }
}

impl FoldDelay {
    fn tick(&mut self, slot: &ShardStateSlot, folded: u64, config: &Config) {
        if slot.fresh().first().is_none() {
            *self = Self::default();
            return;
        }
        if self.ticks_waited == 0 {
            self.folded_before = folded;
        }
        self.ticks_waited = self.ticks_waited.saturating_add(1);

        let last = slot.fresh().last();
        let has_paused = std::mem::replace(&mut self.last, last) == last;
        let is_busy = folded - self.folded_before >= config.fold_bytes.saturating_mul(BUSY_FOLDS);
        let is_short = slot.backlog.is_over() || is_busy;
        self.has_ended |= self.ticks_waited >= LONG_TICKS
            || (is_short && (has_paused || self.ticks_waited >= SHORT_TICKS));
    }
}

/// The most series that each database can have in the shards that are being written. The limit on
/// series applies to the sum of a group's shards. The store knows no groups, but the shards of a
/// group get their writes together.
fn possible_series(slots: &[Arc<ShardStateSlot>]) -> BTreeMap<DatabaseId, u64> {
    let mut series = BTreeMap::new();
    for slot in slots {
        let stored_series = slot.stored().series;
        let fresh = slot.fresh();
        if let Some(database) = fresh.database() {
            *series.entry(database).or_default() += stored_series + fresh.rows();
        }
    }
    series
}

/// Whether fresh batches are folded after one tick, without a delay.
fn is_wanted_early(
    fresh: &Memtable,
    possible_series: &BTreeMap<DatabaseId, u64>,
    config: &Config,
) -> bool {
    let has_chosen_age = config.fold_age_ms > 0;

    // Series count towards their limit only once they are folded.
    let series = fresh.database().and_then(|database| possible_series.get(&database));
    let may_pass_limit = series.is_some_and(|series| *series > config.max_series_per_database);

    // A list of all measurements decodes every batch, and a dashboard will ask for it again.
    let slows_reads = fresh.was_listed() || fresh.batches() >= MANY_BATCHES;

    fresh.bytes() >= MIN_EARLY_BYTES && (slows_reads || has_chosen_age || may_pass_limit)
}
