//! Spaces out the folds of shards that get little data. A fold writes many pages, however little it stores, and this
//! write amplification wears out flash storage such as an SD card.
//!
//! Invariants: only a shard whose last fold was small waits, so the end of a load is folded soon. Unfolded records keep
//! all later ones in the journal, so a wait is long only while the whole node gets little data.

use std::{collections::BTreeMap, sync::Arc};

use quorate_protocol::id::{Sequence, ShardId};

use crate::store::slot::Slot;

/// Fewer fresh bytes than this are a trickle. Each fold writes about that much.
const TRICKLE_BYTES: u64 = 256 << 10;
/// The ticks for which a trickle waits. The short wait is for a busy node, and for a shard whose dense pass needs the fold.
const LONG_TICKS: u32 = 60;
const SHORT_TICKS: u32 = 6;
/// A node is busy once it has folded this many bytes during a wait. A start reads them again.
const BUSY_BYTES: u64 = 8 << 20;

/// The shards whose last fold was small.
#[derive(Default)]
pub(super) struct Trickles(BTreeMap<ShardId, Wait>);

#[derive(Default)]
struct Wait {
    /// The ticks that the oldest fresh batch has seen.
    ticks: u32,
    /// The node's folded bytes at the first of them.
    folded_before: u64,
    /// The shard's last record at the last tick.
    last: Sequence,
    has_ended: bool,
}

impl Trickles {
    /// Records a fold of this many bytes.
    pub(super) fn folded(&mut self, shard: ShardId, bytes: u64) {
        // A trickle that has just outgrown the limit goes on.
        if bytes < 2 * TRICKLE_BYTES {
            self.0.insert(shard, Wait::default());
        } else {
            self.0.remove(&shard);
        }
    }

    /// Counts a tick. The slots ascend by id, and the node has `folded` this many bytes since its start.
    pub(super) fn tick(&mut self, slots: &[Arc<Slot>], folded: u64) {
        self.0.retain(|shard, wait| {
            let found = slots.binary_search_by_key(shard, |slot| slot.id);
            found.map(|at| wait.tick(&slots[at], folded)).is_ok()
        });
    }

    /// Whether this many fresh bytes of a shard wait for more, although they are old enough for a fold.
    pub(super) fn holds(&self, shard: ShardId, bytes: u64) -> bool {
        bytes < TRICKLE_BYTES && self.0.get(&shard).is_some_and(|wait| !wait.has_ended)
    }
}

impl Wait {
    fn tick(&mut self, slot: &Slot, folded: u64) {
        if slot.fresh().first().is_none() {
            *self = Self::default();
            return;
        }
        if self.ticks == 0 {
            self.folded_before = folded;
        }
        let last = slot.fresh().last();
        let has_paused = std::mem::replace(&mut self.last, last) == last;
        let is_short = slot.is_over() || folded - self.folded_before >= BUSY_BYTES;
        self.ticks = self.ticks.saturating_add(1);
        self.has_ended |=
            self.ticks >= LONG_TICKS || is_short && (has_paused || self.ticks >= SHORT_TICKS);
    }
}
