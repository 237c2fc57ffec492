//! Describes a plan for operators: its moves, their bytes, and their time.
//!
//! Invariant: the sums count all moves, although only the first ones are listed.

use std::collections::BTreeMap;

use quorate_protocol::{
    id::NodeId,
    message::{Load, MovePlan, PlannedMove},
};

use super::{Plan, ShardMove, admit::ProgressByShard};

/// The rate at which a node is assumed to receive shards until a move has measured it, in bytes per
/// second.
const ASSUMED_RATE: u64 = 50 << 20;
/// A move's rate counts only once it has copied this much. Before that, the rate mostly reflects
/// its start-up time.
const MEASURED_BYTES: u64 = 16 << 20;

impl Plan<'_> {
    /// The plan as clients get it.
    #[must_use]
    pub fn report(&self) -> MovePlan {
        let progress = self.progress();
        let running = self.running.iter().map(|running| self.describe_running(running, &progress));
        let running: Vec<PlannedMove> = running.collect();

        // Sum the bytes that each node has yet to receive.
        let mut incoming: BTreeMap<NodeId, u64> = BTreeMap::new();
        let left = running.iter().map(|running| (running.to, running.bytes - running.copied_bytes));
        for (to, bytes) in
            left.chain(self.planned.iter().map(|planned| (planned.to, planned.bytes)))
        {
            if let Some(to) = to {
                *incoming.entry(to).or_default() += bytes;
            }
        }

        // A node's rate is the sum over its moves that are copying, and at least that of its
        // fastest move.
        let rate_of = |load: &Load| {
            let measured =
                load.moves.iter().filter(|progress| progress.copied_bytes >= MEASURED_BYTES);
            let fastest =
                measured.clone().map(|progress| progress.bytes_per_second).max().unwrap_or(0);
            // A move that has stopped copying still reports its rate, but other moves use its
            // bandwidth by now.
            let copying = measured.filter(|progress| {
                progress.waits_for.is_none() && self.map.filling(progress.shard).is_some()
            });
            copying
                .map(|progress| progress.bytes_per_second)
                .fold(0, u64::saturating_add)
                .max(fastest)
        };
        let rate = self.loads.values().map(rate_of).max().filter(|rate| *rate > 0);

        let wait = |planned: &ShardMove<'_>| {
            self.delay(planned).or_else(|| self.hold_up(planned, &progress))
        };
        let planned = self.planned.iter().map(|planned| describe(planned, wait(planned)));
        MovePlan {
            draining: self.map.wishes.draining.clone(),
            rebalance: self.map.wishes.rebalance,
            count: (running.len() + self.planned.len()) as u64,
            moves: running.into_iter().chain(planned).take(MovePlan::MAX_LISTED).collect(),
            bytes: incoming.values().sum(),
            // The nodes receive in parallel.
            seconds: incoming
                .values()
                .max()
                .map_or(0, |bytes| bytes.div_ceil(rate.unwrap_or(ASSUMED_RATE))),
            nodes: self.nodes.clone(),
            obstacles: self.obstacle_lines(),
        }
    }

    fn describe_running(
        &self,
        running: &ShardMove<'_>,
        progress: &ProgressByShard<'_>,
    ) -> PlannedMove {
        let step = self.map.move_of(running.place.shard.id).map(|known| known.step);
        PlannedMove { step, ..describe(running, self.hold_up(running, progress)) }
    }
}

fn describe(planned: &ShardMove<'_>, waits_for: Option<String>) -> PlannedMove {
    let ShardMove { place, from, to, reason, bytes, copied_bytes } = *planned;
    let shard = place.shard.id;
    PlannedMove { shard, from, to, reason, step: None, bytes, copied_bytes, waits_for }
}
