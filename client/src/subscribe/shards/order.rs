//! Orders the batches that a gateway forwards to other systems. It holds each batch back for a
//! short time, and releases the batches in the order of their versions.
//!
//! For each shard, one owner sends the batches, and the others announce which batches they have
//! stored. The sending owner may store write A after a later write B, because a quorum can
//! acknowledge A without it. But a majority of the owners has then stored A before B. So once half
//! of the owners have announced B, at least one of them has announced A, and the subscription knows
//! that it must wait for A.
//!
//! Invariants: a held batch still counts as not delivered, so the position from which a later
//! subscription resumes never moves past it. The wait is bounded in time and in bytes. This module
//! does no I/O.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::id::{ShardId, Version};
use tokio::time::{Duration, Instant};

use super::{FollowedReplica, SubscribedShards};
use crate::subscribe::{StoredBatch, deduplicate::ReceivedBatchName, events::cost};

/// The minimum time for which every batch is held back before it is forwarded. A large write
/// request is split into batches that travel concurrently, so the order in which an owner stores
/// them says nothing about their versions.
const MIN_HOLD_TIME: Duration = Duration::from_millis(250);
/// How many of an owner's pending announcements are searched for a given batch, oldest first. If
/// the batch comes later in that queue, the owner counts as not having announced it.
const MAX_SEARCHED_NAMES: usize = 1_024;

type ReorderKey = (Version, ReceivedBatchName);

#[derive(Default)]
pub(super) struct ReorderBuffer {
    batches: BTreeMap<ReorderKey, StoredBatch>,
    /// The held batches in order of arrival. Some entries are stale: releasing a batch also
    /// releases all batches with lower versions, and their entries stay here.
    arrivals: VecDeque<(Instant, ShardId, ReorderKey)>,
    bytes: usize,
}

impl SubscribedShards {
    /// Holds back a new batch, so that it can be delivered in the order of versions. Only a
    /// forwarding subscription does that. Any other subscription gets the batch back, to deliver it
    /// at once.
    pub(in crate::subscribe) fn hold(
        &mut self,
        batch: StoredBatch,
        now: Instant,
    ) -> Option<StoredBatch> {
        let Some(reorder_buffer) = &mut self.reorder_buffer else { return Some(batch) };
        let key = (batch.version(), batch.name().into());
        let shard = batch.shard();
        let bytes = cost(&batch);
        if reorder_buffer.batches.insert(key, batch).is_none() {
            reorder_buffer.arrivals.push_back((now, shard, key));
            reorder_buffer.bytes += bytes;
        }
        None
    }

    pub(in crate::subscribe) fn held_bytes(&self) -> usize {
        self.reorder_buffer.as_ref().map_or(0, |reorder_buffer| reorder_buffer.bytes)
    }

    /// The earliest time at which a batch is released, if any is held.
    pub(in crate::subscribe) fn next_release(&self) -> Option<Instant> {
        Some(self.reorder_buffer.as_ref()?.arrivals.front()?.0 + MIN_HOLD_TIME)
    }

    /// Returns the held batches whose wait is over, in the order of their versions. It releases
    /// further batches early until at most `most` bytes remain held.
    pub(in crate::subscribe) fn release(&mut self, now: Instant, most: usize) -> Vec<StoredBatch> {
        let Some(mut reorder_buffer) = self.reorder_buffer.take() else { return Vec::new() };
        let mut released = Vec::new();
        while let Some(&(at, shard, key)) = reorder_buffer.arrivals.front() {
            if reorder_buffer.batches.contains_key(&key) {
                // Wait at most twice `lag_timeout` for missing earlier batches. After one such
                // timeout, the subscription switches to an owner that has a missing batch, so the
                // batch would have arrived by now.
                let is_due = reorder_buffer.bytes > most || at + 2 * self.lag_timeout <= now;
                if !(is_due
                    || (at + MIN_HOLD_TIME <= now
                        && self.has_all_before(shard, key, &reorder_buffer)))
                {
                    break;
                }

                while let Some(first) =
                    reorder_buffer.batches.first_entry().filter(|entry| entry.key().0 <= key.0)
                {
                    let ((_, name), batch) = first.remove_entry();
                    reorder_buffer.bytes -= cost(&batch);
                    self.seen.insert(name);
                    let owners =
                        self.shards.get_mut(&batch.shard()).map(|shard| shard.owners.values_mut());
                    owners.into_iter().flatten().for_each(|owner| owner.drop_seen(&self.seen));
                    released.push(batch);
                }
            }
            reorder_buffer.arrivals.pop_front();
        }

        self.reorder_buffer = Some(reorder_buffer);
        // The parts of one write have the same version, so order them by their first timestamp.
        released.sort_by_key(|batch| (batch.version(), batch.header().min_time));
        released
    }

    /// Whether all batches that must be delivered before the batch `batch_key` have arrived. Those
    /// are the batches that were acknowledged at quorum before its write began. The subscription
    /// learns of them from the live owners, which announce each batch that they store.
    fn has_all_before(
        &self,
        shard: ShardId,
        batch_key: ReorderKey,
        reorder_buffer: &ReorderBuffer,
    ) -> bool {
        let (version, name) = batch_key;
        let Some(shard) = self.shards.get(&shard) else { return true };
        let is_missing = |key: ReorderKey| {
            key.0 < version
                && !reorder_buffer.batches.contains_key(&key)
                && !self.seen.contains(&key.1)
        };
        let live = shard.owners.values().filter(|owner| owner.usable);
        let mut naming = 0;
        for FollowedReplica { pending, .. } in live.clone() {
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
