//! Describes a plan for operators, and finds the wishes that can never be fulfilled.
//!
//! Invariant: a wish is refused only for what time does not mend. A node that is down only makes the moves wait.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    id::{NodeId, ShardId},
    map::Wish,
    message::{Load, MovePlan, PlannedMove},
};

use super::{Obstacle, Plan, Planned, admit::Progress};

/// The rate at which a node is assumed to receive shards until a move has measured it, in bytes per second.
const ASSUMED_RATE: u64 = 50 << 20;
/// The rate of a move that has copied less shows only how long it takes to begin.
const MEASURED_BYTES: u64 = 16 << 20;
/// The number of shards that a message names.
const NAMED: usize = 5;

impl Plan<'_> {
    /// The plan as clients get it.
    #[must_use]
    pub fn report(&self) -> MovePlan {
        let progress = self.progress();
        let running = self.running.iter().map(|running| self.describe_running(running, &progress));
        let running: Vec<PlannedMove> = running.collect();
        let mut incoming: BTreeMap<NodeId, u64> = BTreeMap::new();
        let left = running.iter().map(|it| (it.to, it.bytes - it.copied_bytes));
        for (to, bytes) in left.chain(self.planned.iter().map(|it| (it.to, it.bytes))) {
            to.into_iter().for_each(|to| *incoming.entry(to).or_default() += bytes);
        }
        let rate_of = |load: &Load| {
            let measured = load.moves.iter().filter(|it| it.copied_bytes >= MEASURED_BYTES);
            let fastest = measured.clone().map(|it| it.bytes_per_second).max().unwrap_or(0);
            // A move that has stopped copying still reports its rate, but others have its bandwidth by now.
            let copying = measured
                .filter(|it| it.waits_for.is_none() && self.map.filling(it.shard).is_some());
            copying.map(|it| it.bytes_per_second).fold(0, u64::saturating_add).max(fastest)
        };
        let rate = self.loads.values().map(rate_of).max().filter(|rate| *rate > 0);
        let wait = |it: &Planned<'_>| self.delay(it).or_else(|| self.hold_up(it, &progress));
        let planned = self.planned.iter().map(|planned| describe(planned, wait(planned)));
        MovePlan {
            draining: self.map.wishes.draining.clone(),
            rebalance: self.map.wishes.rebalance,
            count: (running.len() + self.planned.len()) as u64,
            moves: running.into_iter().chain(planned).take(MovePlan::MAX_LISTED).collect(),
            bytes: incoming.values().sum(),
            // The nodes receive side by side.
            seconds: incoming
                .values()
                .max()
                .map_or(0, |it| it.div_ceil(rate.unwrap_or(ASSUMED_RATE))),
            nodes: self.nodes.clone(),
            obstacles: self.obstacle_lines(),
        }
    }

    fn describe_running(&self, running: &Planned<'_>, progress: &Progress<'_>) -> PlannedMove {
        let step = self.map.move_of(running.place.shard.id).map(|known| known.step);
        PlannedMove { step, ..describe(running, self.hold_up(running, progress)) }
    }

    fn obstacle_lines(&self) -> Vec<String> {
        let silent = self.silent_members().filter(|_| self.map.wishes.rebalance).map(|node| {
            let name = self.map.name_of(node);
            format!("the rebalance waits for node {name}, which does not answer: start it, or remove it if it is lost")
        });
        let lines = self.obstacles.iter().map(|(obstacle, shards)| self.explain(*obstacle, shards));
        lines.chain(silent).collect()
    }

    fn explain(&self, obstacle: Obstacle, shards: &[ShardId]) -> String {
        let shards = name(shards);
        match obstacle {
            Obstacle::TooFewNodes(node) => format!(
                "node {} cannot be drained, because too few other nodes are left for the copies of {shards}: add a \
                 node, or keep fewer copies with 'quorate rp alter DB POLICY --replication N --existing'",
                self.map.name_of(node)
            ),
            Obstacle::NoRoomForDrain(node) => format!(
                "node {} cannot be drained, because no node in a suitable zone has room for {shards}: add a node, or \
                 free some space",
                self.map.name_of(node)
            ),
            Obstacle::NoRoomForCopy => {
                format!(
                    "no node has room for another copy of {shards}: add a node, or free some space"
                )
            }
        }
    }

    /// Why a wish, which the map of this plan includes, can never be fulfilled by the present members.
    pub(crate) fn refusal(&self, wish: Wish) -> Option<String> {
        let is_cause = |obstacle: Obstacle, shards: &[ShardId]| match (wish, obstacle) {
            // A further drain may also take away the node that an earlier one counts on.
            (Wish::Drain { .. }, Obstacle::TooFewNodes(_) | Obstacle::NoRoomForDrain(_)) => true,
            (Wish::Copies { policy, .. }, Obstacle::NoRoomForCopy) => {
                let shards: BTreeSet<&ShardId> = shards.iter().collect();
                self.map.shards().any(|it| it.policy.id == policy && shards.contains(&it.shard.id))
            }
            _ => false,
        };
        let (obstacle, shards) =
            self.obstacles.iter().find(|(it, shards)| is_cause(**it, shards))?;
        Some(self.explain(*obstacle, shards))
    }
}

fn describe(planned: &Planned<'_>, waits_for: Option<String>) -> PlannedMove {
    let Planned { place, from, to, reason, bytes, copied_bytes } = *planned;
    let shard = place.shard.id;
    PlannedMove { shard, from, to, reason, step: None, bytes, copied_bytes, waits_for }
}

fn name(shards: &[ShardId]) -> String {
    let named: Vec<String> = shards.iter().take(NAMED).map(ShardId::to_string).collect();
    match shards.len() {
        1 => format!("shard {}", named.concat()),
        count if count <= NAMED => format!("shards {}", named.join(", ")),
        count => format!("shards {} and {} more", named.join(", "), count - NAMED),
    }
}
