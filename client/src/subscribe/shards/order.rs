//! Holds back the batches of a forwarding subscription, and releases them in the order of their versions.
//!
//! A source may store an earlier batch after a later one, because a quorum can acknowledge a write without the source.
//! But a majority of the owners has then stored the earlier batch first, so among any half of the owners, at least one
//! announces it first.
//!
//! Invariants: a held batch stays in its owners' pending lists, so no owner's floor moves past it. The wait is bounded
//! in time and in bytes. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::id::{ShardId, Version};
use tokio::time::{Duration, Instant};

use super::{Owner, Shards};
use crate::subscribe::{StoredBatch, deduplicate::Name, events::cost};

/// The minimum time for which every batch is held. The batches of one large request travel concurrently, so no owner
/// knows their order.
const LINGER: Duration = Duration::from_millis(250);
/// How many of an owner's pending names are searched for a batch. An owner that has the name further back counts as not
/// having announced it.
const MAX_SEARCHED_NAMES: usize = 1_024;

type Key = (Version, Name);

#[derive(Default)]
pub(super) struct Held {
    batches: BTreeMap<Key, StoredBatch>,
    /// The held batches in order of arrival. Some entries are stale, because their batch was released early, ahead of a
    /// higher version.
    arrivals: VecDeque<(Instant, ShardId, Key)>,
    bytes: usize,
}

impl Shards {
    /// Holds a batch that [`Self::take`] has found to be new, or returns it if the subscription keeps no order.
    pub(in crate::subscribe) fn hold(
        &mut self,
        batch: StoredBatch,
        now: Instant,
    ) -> Option<StoredBatch> {
        let Some(held) = &mut self.held else { return Some(batch) };
        let key = (batch.version(), batch.name().into());
        let shard = batch.shard();
        let bytes = cost(&batch);
        if held.batches.insert(key, batch).is_none() {
            held.arrivals.push_back((now, shard, key));
            held.bytes += bytes;
        }
        None
    }

    pub(in crate::subscribe) fn held_bytes(&self) -> usize {
        self.held.as_ref().map_or(0, |held| held.bytes)
    }

    /// The earliest time at which a batch is released, if any is held.
    pub(in crate::subscribe) fn next_release(&self) -> Option<Instant> {
        Some(self.held.as_ref()?.arrivals.front()?.0 + LINGER)
    }

    /// Releases the batches that are due, and as many more as needed to hold at most `most` bytes.
    pub(in crate::subscribe) fn release(&mut self, now: Instant, most: usize) -> Vec<StoredBatch> {
        let Some(mut held) = self.held.take() else { return Vec::new() };
        let mut released = Vec::new();
        while let Some(&(at, shard, key)) = held.arrivals.front() {
            if held.batches.contains_key(&key) {
                // Stop waiting after twice the lag timeout. A change of the source would have delivered a missing batch
                // by then.
                let is_due = held.bytes > most || at + 2 * self.lag_timeout <= now;
                if !(is_due || at + LINGER <= now && self.has_all_before(shard, key, &held)) {
                    break;
                }
                while let Some(first) =
                    held.batches.first_entry().filter(|entry| entry.key().0 <= key.0)
                {
                    let ((_, name), batch) = first.remove_entry();
                    held.bytes -= cost(&batch);
                    self.seen.insert(name);
                    let owners =
                        self.shards.get_mut(&batch.shard()).map(|shard| shard.owners.values_mut());
                    owners.into_iter().flatten().for_each(|owner| owner.drop_seen(&self.seen));
                    released.push(batch);
                }
            }
            held.arrivals.pop_front();
        }
        self.held = Some(held);
        // The parts of one write have the same version, so order them by their first timestamp.
        released.sort_by_key(|batch| (batch.version(), batch.header().min_time));
        released
    }

    /// Whether all batches that were acknowledged at quorum before this one began have arrived, as far as the live
    /// owners' announcements show.
    fn has_all_before(&self, shard: ShardId, batch_key: Key, held: &Held) -> bool {
        let (version, name) = batch_key;
        let Some(shard) = self.shards.get(&shard) else { return true };
        let is_missing = |key: Key| {
            key.0 < version && !held.batches.contains_key(&key) && !self.seen.contains(&key.1)
        };
        let live = shard.owners.values().filter(|owner| owner.usable);
        let mut naming = 0;
        for Owner { pending, .. } in live.clone() {
            let Some(at) = pending
                .iter()
                .take(MAX_SEARCHED_NAMES)
                .position(|(_, announced, ..)| *announced == name)
            else {
                continue;
            };
            if pending.range(..at).any(|(_, name, _, version)| is_missing((*version, *name))) {
                return false;
            }
            naming += 1;
        }
        naming >= shard.owners.len().div_ceil(2).min(live.count())
    }
}
