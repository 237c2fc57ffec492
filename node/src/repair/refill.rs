//! Tracks the progress of refills, for notices.
//!
//! Invariant: the notice follows the map, so it ends when the map says that the shards are whole,
//! whichever node did the work. Whether it names nodes that are down, or advises giving up data,
//! depends only on the current map and connections, never on an earlier attempt.
//!
//! A *refill* fetches the data of shards that an owner lacks, for example after its disk was
//! replaced. `rebuild.rs` does that work.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{NodeId, ShardId},
    map::{ClusterMap, Move, Shard},
    message::{Notice, Repaired},
};
use tokio::{sync::watch, time::Instant};

use super::{RepairService, rebuild};
use crate::notice::notice;

/// Most refills end before an operator could read a notice, and a node that has just started is
/// still dialling the others.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// How long attempts may fail before the notice says so.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// The share of a shard's work that is done once its rows have arrived. The final comparison is the
/// rest.
const FETCH_SHARE: f64 = 0.8;

/// The progress of the present refill.
#[derive(Debug)]
pub(crate) struct RefillTracker {
    progress: watch::Sender<Repaired>,
    state: Mutex<Option<RefillState>>,
}

#[derive(Clone, Debug)]
struct RefillState {
    since: Instant,
    /// The number of shards to refill, and the number that are done.
    shards: usize,
    done: usize,
    /// For the shard that is being fetched: the rows fetched before it, and an estimate of the rows
    /// that it needs.
    fetching: Option<(u64, f64)>,
    stuck: Option<StuckShard>,
}

/// A shard for which the last attempt could not compare an owner that was up.
#[derive(Clone, Debug)]
struct StuckShard {
    shard: ShardId,
    why: String,
    /// When the first and the latest of the consecutive attempts failed.
    since: Instant,
    until: Instant,
}

impl StuckShard {
    /// The notice for the operator, if the failure has lasted and the shard still needs its refill.
    fn notice(&self, map: &ClusterMap) -> Option<Notice> {
        let Self { shard, why, since, until } = self;
        map.not_whole_of(*shard)?;

        let minutes = since.elapsed().as_secs().div_ceil(60);
        let detail = format!(
            "shard {shard} cannot be rebuilt, because for {minutes} min {why}: see the log of \
             that node, and stop it if its replica is beyond repair"
        );
        (*until - *since >= STUCK_AFTER).then(|| notice("refill_failing", false, detail))
    }
}

/// A shard that cannot be refilled from the nodes that are up.
struct BlockedShard<'a> {
    shard: &'a Shard,
    /// The nodes that are down, and whose copies count.
    down: Vec<NodeId>,
    /// Whether too few intact copies are left, even if all nodes are up.
    is_lost: bool,
}

impl<'a> BlockedShard<'a> {
    fn of(map: &ClusterMap, shard: &'a Shard, is_up: impl Fn(NodeId) -> bool) -> Option<Self> {
        // A node that a move has just added or removed counts only together with a quorum of the
        // owners, whether these are intact or not.
        let mut sources: Vec<NodeId> = match map.move_of(shard.id).and_then(Move::voucher) {
            Some(voucher) => shard.owners.iter().copied().chain([voucher]).collect(),
            None => map.trusted(shard).collect(),
        };
        let is_lost = !map.is_enough(shard, &sources);

        let down = sources.extract_if(.., |node| !is_up(*node)).collect();
        (!map.is_enough(shard, &sources)).then_some(Self { shard, down, is_lost })
    }

    fn loss_notice(&self, map: &ClusterMap) -> Notice {
        let shard = self.shard.id;
        let sound = map.trusted(self.shard).count();
        let needed = map.may_lack(self.shard) + 1;
        let down = names(map, self.down.iter().copied());
        let first = if down.is_empty() { String::new() } else { format!("start {down}, then ") };

        let detail = format!(
            "shard {shard} has lost copies: {sound} of the {needed} required intact copies \
             are left; {first}'quorate repair {shard} --accept-loss' continues with the \
             remaining data"
        );
        notice("copies_lost", false, detail)
    }
}

/// Names all the nodes that these shards wait for.
fn waiting_notice(map: &ClusterMap, blocked: &[BlockedShard<'_>]) -> Option<Notice> {
    let first = blocked.first()?.shard.id;
    let shards = match blocked.len() - 1 {
        0 => format!("shard {first}"),
        more => format!("shard {first} and {more} more"),
    };
    let down = names(map, blocked.iter().flat_map(|shard| shard.down.iter().copied()));

    let detail = format!(
        "the rebuild of {shards} waits for {down}: start {down}. If a node's disk is lost, start \
         it with an empty data directory, or use 'quorate node-ctl replace NAME --with NEW'"
    );
    Some(notice("refill_waiting", false, detail))
}

fn names(map: &ClusterMap, nodes: impl Iterator<Item = NodeId>) -> String {
    let nodes: BTreeSet<NodeId> = nodes.collect();
    nodes.into_iter().map(|node| map.name_of(node)).collect::<Vec<_>>().join(" and ")
}

impl RepairService {
    /// Reports a refill, its progress, and what blocks it.
    pub(crate) fn refill_notice(&self) -> Option<Notice> {
        let map = &self.cx.routing.current().map;
        self.refill.notice(map, &rebuild::pending_shards(self, map), |node| self.cx.is_up(node))
    }
}

impl Default for RefillTracker {
    fn default() -> Self {
        Self { progress: watch::channel(Repaired::default()).0, state: Mutex::new(None) }
    }
}

impl RefillTracker {
    pub(super) const fn progress(&self) -> &watch::Sender<Repaired> {
        &self.progress
    }

    /// Sets the number of remaining shards. Earlier progress keeps counting, unless no shard
    /// remained in between.
    pub(super) fn left(&self, left: usize) {
        let mut state = self.state.locked();
        if left == 0 {
            *state = None;
            return;
        }
        match state.as_mut() {
            Some(state) => state.shards = state.done + left,
            None => {
                self.progress.send_replace(Repaired::default());
                let since = Instant::now();
                *state =
                    Some(RefillState { since, shards: left, done: 0, fetching: None, stuck: None });
            }
        }
    }

    /// Records that about `rows` rows of a shard are being fetched.
    pub(super) fn expect(&self, rows: f64) {
        let before = self.progress.borrow().rows;
        self.change(|state| state.fetching = (rows >= 1.0).then_some((before, rows)));
    }

    pub(super) fn done(&self) {
        self.change(|state| {
            state.done += 1;
            state.fetching = None;
        });
    }

    /// Records the shard whose owners are up and cannot be compared, if there is one, and why.
    pub(super) fn stuck(&self, why: Option<(ShardId, String)>) {
        self.change(|state| {
            let until = Instant::now();
            let since = state.stuck.take().map_or(until, |stuck| stuck.since);
            state.stuck = why.map(|(shard, why)| StuckShard { shard, why, since, until });
        });
    }

    fn change(&self, change: impl FnOnce(&mut RefillState)) {
        let mut state = self.state.locked();
        if let Some(state) = state.as_mut() {
            change(state);
        }
    }

    /// `pending` has the shards that this node still has to refill.
    fn notice(
        &self,
        map: &ClusterMap,
        pending: &[Shard],
        is_up: impl Fn(NodeId) -> bool,
    ) -> Option<Notice> {
        let state = self.state.locked().clone()?;
        let RefillState { since, shards, done, fetching, stuck } = state;

        let blocked: Vec<_> =
            pending.iter().filter_map(|shard| BlockedShard::of(map, shard, &is_up)).collect();
        if let Some(lost) = blocked.iter().find(|shard| shard.is_lost) {
            return Some(lost.loss_notice(map));
        }

        let took = since.elapsed();
        if took < REPORT_AFTER {
            return None;
        }
        if let Some(notice) = waiting_notice(map, &blocked).or_else(|| stuck?.notice(map)) {
            return Some(notice);
        }

        // Extrapolate the time left from the finished shards and the fetched part of the present
        // one.
        let Repaired { bytes, rows, .. } = *self.progress.borrow();
        let megabytes = bytes as f64 / 1e6;
        let rate = megabytes / took.as_secs_f64().max(1.0);
        let fetched_share =
            fetching.map_or(0.0, |(before, all)| rows.saturating_sub(before) as f64 / all);
        let done_share = (done as f64 + FETCH_SHARE * fetched_share.min(1.0)) / shards as f64;
        let left = match took.as_secs_f64() * (1.0 - done_share) / done_share {
            left if left.is_finite() => format!("about {:.0} s left", left.max(1.0)),
            _ => "the time left is not known yet".to_owned(),
        };
        let detail = format!(
            "this node is rebuilding from the other replicas: {:.0} % done, {done} of {shards} \
             shards in sync, {megabytes:.0} MB fetched at {rate:.0} MB/s, {left}; no action is \
             needed, and 'quorate status --wait healthy' waits for the end",
            100.0 * done_share
        );
        Some(notice("refilling", false, detail))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_protocol::{
        id::Epoch,
        map::{Node, NodeState, NotWhole},
    };
    use tokio::time::advance;

    use super::*;
    use crate::routing::testing::map_of_shards;

    /// A map whose shard 7 is on the nodes a, b and c, of which these ids lack their data.
    fn map(lacking: &[u64]) -> ClusterMap {
        let node = |(id, name): (u64, &str)| Node {
            id: NodeId(id),
            name: name.to_owned(),
            addr: String::new(),
            zone: None,
            state: NodeState::Active,
            instance: 0,
        };

        let shard = Shard { id: ShardId(7), epoch: Epoch(1), owners: [1, 2, 3].map(NodeId).into() };
        let lacking = lacking.iter().copied().map(NodeId).collect();
        ClusterMap {
            nodes: (1..).zip(["a", "b", "c"]).map(node).collect(),
            not_whole: vec![Arc::new(NotWhole { shard: ShardId(7), lacking, gone: 0 })],
            ..map_of_shards(vec![shard], 3)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn accepting_a_loss_is_advised_only_if_too_few_copies_are_left() {
        let refill = RefillTracker::default();
        let told = |lacking, down| {
            let map = map(lacking);
            let pending = [map.shard(ShardId(7)).unwrap().shard.clone()];
            refill.notice(&map, &pending, |node| node != NodeId(down)).unwrap()
        };
        refill.left(1);
        assert_eq!(told(&[2, 3], 0).kind, "copies_lost", "waiting cannot help");

        // No attempt has ended yet.
        advance(REPORT_AFTER).await;
        assert_eq!(told(&[3], 0).kind, "refilling", "the owners are up");
        let waits = told(&[3], 2).detail;
        assert!(waits.contains("start b") && !waits.contains("--accept-loss"), "{waits}");
        let lost = told(&[2, 3], 0).detail;
        assert!(lost.contains("'quorate repair 7 --accept-loss'"), "{lost}");

        let fail = || refill.stuck(Some((ShardId(7), "b is damaged".to_owned())));
        fail();
        advance(2 * STUCK_AFTER).await;
        assert_eq!(told(&[3], 0).kind, "refilling", "one attempt long ago proves nothing");
        fail();
        let fails = told(&[3], 0).detail;
        assert!(fails.contains("b is damaged") && !fails.contains("--accept-loss"), "{fails}");
    }

    #[tokio::test(start_paused = true)]
    async fn it_tells_how_much_is_back_the_rate_and_the_time_left() {
        let refill = RefillTracker::default();
        let tells = |words: &[&str]| {
            let detail = refill.notice(&ClusterMap::default(), &[], |_| true).unwrap().detail;
            assert!(words.iter().all(|word| detail.contains(word)), "{detail}");
        };
        let come = |rows| {
            refill.progress().send_modify(|so_far| {
                so_far.rows += rows;
                so_far.bytes += 100_000 * rows;
            });
        };

        refill.left(2);
        assert!(
            refill.notice(&ClusterMap::default(), &[], |_| true).is_none(),
            "it may be over in a moment"
        );
        advance(Duration::from_secs(10)).await;
        tells(&[" 0 % done, 0 of 2 shards", "not known yet"]);

        refill.expect(1_000.0);
        come(500);
        tells(&["20 % done", "50 MB fetched at 5 MB/s", "about 40 s left"]);
        // Live writes bring more than was expected.
        come(1_500);
        tells(&["40 % done"]);

        refill.done();
        refill.expect(100.0);
        come(50);
        tells(&["70 % done, 1 of 2 shards"]);
        refill.left(0);
        assert!(refill.notice(&ClusterMap::default(), &[], |_| true).is_none());
    }
}
