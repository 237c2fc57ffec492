//! Holds the *turn*, a lease that lets one gateway run the continuous queries and subscriptions.
//! Renewals are kept in memory, so that they cost no disk write.
//!
//! The metadata says which gateway has the turn. That gateway renews it on every node, and
//! continues while a majority answers. Another gateway takes it when at least half of the nodes say
//! that it has ended. Each renewal also carries a *handover*, which says how far this node's writes
//! were forwarded. Only a clean stop writes the handover to a file.
//!
//! Invariants: a node says that a turn has ended only a whole lease after the last renewal that it
//! has answered. It may have answered one just before it started, so its start counts as a renewal.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    definition::{Progress, Runs},
    encoding,
    id::Sequence,
    map::ClusterMap,
    message::{
        ArrivedTimes, ArrivedTimesList, CheckpointRead, Failure, HandoverRead, KeepTurn,
        ListArrivedTimes, ReadCheckpoint, TurnKept,
    },
};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::NodeServices;
use crate::data::DataDir;

/// The most ranges of one policy in an answer to [`ListArrivedTimes`].
const MAX_RANGES: usize = 64;
/// The file that keeps the handover from a clean stop to the next start.
const HANDOVER_FILE: &str = "handover";

/// The renewals that this node has received from gateways since it started.
pub(crate) struct LeaseRenewals(Mutex<RenewalState>);

struct RenewalState {
    /// The gateway that has renewed its turn last, or 0.
    runner: u128,
    /// When it did so, or when this node started.
    at: Instant,
    /// That gateway's progress records that were newer than the stored ones.
    progress: Vec<Progress>,
    /// That gateway's handover, and the last synced record when it arrived.
    handover: (Bytes, Sequence),
}

impl LeaseRenewals {
    /// Loads the handover of a clean stop. The file is deleted, because it would be outdated after
    /// a crash. If it cannot be read, the next gateway reports a gap.
    pub(crate) fn open(data: &DataDir) -> Self {
        let file = data.read(&data.join(HANDOVER_FILE)).ok().flatten();
        if let Some(Err(error)) = file.as_ref().map(|_| data.remove(HANDOVER_FILE)) {
            tracing::warn!(
                %error,
                "cannot delete the file with the subscriptions' forwarding position"
            );
        }

        // The file begins with a checksum of the rest.
        let parts = file.as_ref().and_then(|bytes| bytes.split_first_chunk());
        let saved = parts.filter(|(sum, rest)| u64::from_le_bytes(**sum) == xxh3_64(rest));
        let saved = saved.map(|(_, rest)| Bytes::copy_from_slice(rest)).unwrap_or_default();

        let at = Instant::now();
        let handover = (saved, Sequence(0));
        Self(Mutex::new(RenewalState { runner: 0, at, progress: Vec::new(), handover }))
    }
}

impl RenewalState {
    /// The time of the last renewal, converted to the cluster's clock, which now shows `now_ns`.
    fn at_ns(&self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(u64::try_from(self.at.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// The end of the latest turn, with its renewals.
    fn until_ns(&self, map: &ClusterMap, now_ns: u64) -> u64 {
        let stored = map.runs.turn.as_ref().filter(|turn| turn.is_credible(now_ns));
        let renewed = renewing(map).map(|_| self.at_ns(now_ns).saturating_add(KeepTurn::LEASE_NS));
        // If a turn was stored under a wrong clock, its gateway may have run until now.
        let unknown = map.runs.turn.as_ref().map(|_| now_ns);
        stored.map(|turn| turn.until_ns).max(renewed).or(unknown).unwrap_or(0)
    }
}

/// The gateway that has the latest turn, if it renews that turn in memory.
fn renewing(map: &ClusterMap) -> Option<u128> {
    let runner = map.runs.turn.as_ref()?.runner;
    (runner != 0 && runner == map.checkpoint.runner).then_some(runner)
}

impl NodeServices {
    /// The newest map, with the turn and the progress as this node has last heard of them.
    pub(super) fn map_with_renewals(&self) -> ClusterMap {
        let mut map = ClusterMap::clone(&self.cx.meta.map());
        let heard = self.renewals.0.locked();
        let mut runs = Runs::clone(&map.runs);
        if let Some(turn) = &mut runs.turn {
            turn.until_ns = heard.until_ns(&map, self.cx.clocks.now());
        }
        for record in heard.progress.iter().filter(|_| renewing(&map) == Some(heard.runner)) {
            // A backfill counts as done only once that is stored in the metadata.
            let backfilled = map.runs.of(record.id).and_then(|stored| stored.backfilled);
            runs.put(Progress { backfilled, ..record.clone() });
        }
        map.runs = Arc::new(runs);
        map
    }

    /// Renews the turn if the asking gateway has it, and keeps its progress and handover. Any
    /// gateway learns when the turn ends.
    pub(super) fn keep_turn(&self, request: KeepTurn, payload: &[u8]) -> Result<TurnKept, Failure> {
        let (progress, handover) = encoding::take_from_bytes(payload)
            .map_err(|why| self.cx.failure(Code::Malformed, why.to_string()))?;
        let map = self.cx.meta.map();
        let now_ns = self.cx.clocks.now();
        let mut heard = self.renewals.0.locked();

        let is_renewed = renewing(&map) == Some(request.runner);
        if is_renewed {
            heard.runner = request.runner;
            heard.at = Instant::now();
            heard.progress = progress;
            heard.handover = (Bytes::copy_from_slice(handover), self.feeds.durable());
        }

        let until_ns = heard.until_ns(&map, now_ns);
        let heard_ns = match renewing(&map) {
            Some(runner) if runner == heard.runner => heard.at_ns(now_ns),
            Some(_) => map.checkpoint.at_ns,
            None => until_ns,
        };
        Ok(TurnKept {
            is_in_use: true,
            is_renewed,
            has_ended: until_ns <= now_ns,
            until_ns,
            heard_ns,
        })
    }

    pub(super) fn read_handover(&self) -> (HandoverRead, Bytes) {
        let (handover, sequence) = self.renewals.0.locked().handover.clone();
        (HandoverRead { sequence }, handover)
    }

    /// Keeps the handover for the next start. Without it, a restart of all nodes would look like a
    /// gap in forwarding.
    pub(crate) async fn save_handover(&self) {
        let handover = self.read_handover().1;
        let map = self.cx.meta.map();
        if handover.is_empty()
            || !map.definitions.iter().any(|definition| definition.as_subscription().is_some())
        {
            return;
        }
        let file = [&xxh3_64(&handover).to_le_bytes(), &handover[..]].concat();
        if let Err(error) =
            self.data.run(move |data| data.replace(&data.join(HANDOVER_FILE), &file)).await
        {
            tracing::warn!(%error, "cannot save the subscriptions' forwarding position");
        }
    }

    pub(super) async fn read_checkpoint(
        &self,
        request: ReadCheckpoint,
    ) -> Result<(CheckpointRead, Bytes), Failure> {
        self.cx.snapshot_for(request.meta_index).await.map_err(|code| self.cx.failure(code, ""))?;
        let map = self.cx.meta.map();
        Ok((CheckpointRead {}, self.cx.encoded(&(&map.runs, &map.checkpoint))?))
    }

    /// Lists, by policy, the time ranges that have received rows after a position in this node's
    /// log of arrivals.
    pub(super) fn arrived_times(
        &self,
        request: ListArrivedTimes,
    ) -> Result<(ArrivedTimesList, Bytes), Failure> {
        let (position, arrived) = self.replicas.ledger.times_after(request.after);
        // A shard is in the routing table before it accepts rows, so this snapshot has every shard
        // that is not dropped.
        let snapshot = self.cx.routing.current();
        let of_policy = arrived.into_iter().filter_map(|(shard, times, age_ms)| {
            let route = snapshot.shard(shard)?;
            let to = times.end.min(route.end);
            Some(ArrivedTimes { policy: route.policy, from: times.start, to, age_ms })
        });
        let is_complete = request.after.is_some_and(|after| after <= position);
        Ok((
            ArrivedTimesList { position, is_complete },
            self.cx.encoded(&joined(of_policy.collect()))?,
        ))
    }
}

/// Joins the ranges that overlap, and then the closest ones of each policy that has too many.
fn joined(mut all: Vec<ArrivedTimes>) -> Vec<ArrivedTimes> {
    let join_within = |list: &mut Vec<ArrivedTimes>, gap: i64| {
        list.dedup_by(|next, known| {
            let is_near = next.from.saturating_sub(known.to) <= gap;
            if is_near {
                known.to = known.to.max(next.to);
                known.age_ms = known.age_ms.min(next.age_ms);
            }
            is_near
        });
    };
    all.sort_unstable();
    let policies = all.chunk_by(|one, other| one.policy == other.policy).flat_map(|list| {
        let mut list = list.to_vec();
        join_within(&mut list, 0);
        let mut gaps: Vec<_> =
            list.windows(2).map(|pair| pair[1].from.saturating_sub(pair[0].to)).collect();
        gaps.sort_unstable();
        // Closing the `surplus + 1` smallest gaps leaves at most `MAX_RANGES` ranges.
        if let Some(surplus) = gaps.len().checked_sub(MAX_RANGES) {
            join_within(&mut list, gaps[surplus]);
        }
        list
    });
    policies.collect()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use quorate_protocol::id::PolicyId;

    use super::*;

    proptest! {
        #[test]
        fn joined_ranges_are_few_and_cover_every_arrival(
            arrivals in vec((1..3_u32, -9_000..9_000_i64, 1..9_i64, 0..99_u32), 0..400),
        ) {
            let all: Vec<_> = arrivals.into_iter().map(|(policy, from, length, age_ms)| {
                ArrivedTimes { policy: PolicyId(policy), from, to: from + length, age_ms }
            }).collect();
            let list = joined(all.clone());
            prop_assert!(list.chunk_by(|a, b| a.policy == b.policy).all(|ranges| ranges.len() <= MAX_RANGES));
            for one in all {
                let covers = |range: &ArrivedTimes| {
                    range.policy == one.policy && range.from <= one.from && one.to <= range.to && range.age_ms <= one.age_ms
                };
                prop_assert!(list.iter().any(covers));
            }
        }
    }
}
