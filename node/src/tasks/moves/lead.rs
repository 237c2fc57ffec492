//! The leader's role in moves: it begins them, cancels them, and ends the wishes that are
//! fulfilled.
//!
//! Invariants: the leader's [`PlanCarryover`] only limits how long it waits, so a new leader
//! continues from the map. A new owner counts towards quorums immediately only after so many of the
//! present owners have answered a fence that no majority of an earlier epoch is left. Otherwise a
//! node that has left and an owner with an old map could answer a read at quorum, and miss a write
//! that only the other owner and the new one have.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use quorate_protocol::{
    change::Change,
    id::{NodeId, ShardId},
    map::{ClusterMap, NewMove, Wish},
    message::{Failure, RaftRole},
};
use tokio::time::{Instant, sleep, timeout};

use super::{ANSWER_TIMEOUT, MoveCoordinator};
use crate::{
    planner::{self, Plan, admit},
    repair::rebuild::{fence, propose},
};

/// How long the leader waits for a move to advance before it plans again anyway.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a plan for each shard of the map, so that planning takes a small share of the
/// leader's time.
const PAUSE_PER_SHARD: Duration = Duration::from_micros(30);
/// The pause after moves have begun. Moves that become due meanwhile then begin together, and share
/// their later commands too.
const PAUSE_AFTER_BEGIN: Duration = Duration::from_millis(400);
/// How long a move may be stuck before it is cancelled.
const CANCEL_STUCK_AFTER: Duration = Duration::from_secs(60);
/// The number of moves in one command.
const MOVES_PER_COMMAND: usize = 1_000;

/// The state that the leader keeps from one plan to the next.
#[derive(Default)]
struct PlanCarryover {
    stuck_since: BTreeMap<ShardId, Instant>,
    /// See [`Plan::limit_rebalance`].
    rebalance_limit: Option<usize>,
}

/// Runs for as long as the node does.
pub(crate) async fn run(shared: Arc<MoveCoordinator>) {
    let mut maps = shared.cx.routing.layout_changes();
    let mut carryover = PlanCarryover::default();
    loop {
        maps.borrow_and_update();
        let map = Arc::clone(&shared.cx.routing.current().map);
        let is_due = planner::is_due(&map);
        if !is_due || shared.cx.meta.role() != RaftRole::Leader {
            carryover = PlanCarryover::default();
        } else if let Err(failure) = lead(&shared, &map, &mut carryover).await {
            tracing::debug!(why = failure.detail, "cannot update the shard moves");
        }
        if is_due {
            sleep(PAUSE_PER_SHARD * u32::try_from(map.shards().count()).unwrap_or(u32::MAX)).await;
            // A command without effect changes the index too, so not every new map is a reason to
            // plan again.
            let has_news = |_: &_| differs(&map, &shared.cx.routing.current().map);
            let _ = timeout(RETRY_PAUSE, maps.wait_for(has_news)).await;
        } else if maps.changed().await.is_err() {
            return;
        }
    }
}

/// Whether two maps differ in their wishes, nodes, moves or incomplete shards.
fn differs(a: &ClusterMap, b: &ClusterMap) -> bool {
    (&a.wishes, &a.nodes, &a.moves, &a.not_whole) != (&b.wishes, &b.nodes, &b.moves, &b.not_whole)
}

/// Plans once and acts on the plan: cancels stuck and unwanted moves, begins the next ones, ends a
/// finished rebalance, and lets one drained node leave.
async fn lead(
    shared: &MoveCoordinator,
    map: &Arc<ClusterMap>,
    carryover: &mut PlanCarryover,
) -> Result<(), Failure> {
    let loads = shared.loads(map, Instant::now() + ANSWER_TIMEOUT).await;
    let left = carryover.rebalance_limit;
    let decide = move |mut plan: Plan<'_>| {
        (plan.limit_rebalance(left), plan.next_moves(), plan.stuck_moves(), plan.has_balanced())
    };
    let (left, next, stuck, has_balanced) =
        shared.with_plan(Arc::clone(map), loads, decide).await?;
    let PlanCarryover { stuck_since, rebalance_limit } = carryover;
    *rebalance_limit = left;

    // A move keeps its time only while it stays stuck.
    let since = |shard| (shard, stuck_since.get(&shard).copied().unwrap_or_else(Instant::now));
    *stuck_since = stuck.into_iter().map(since).collect();
    let mut cancelled = admit::unwanted_moves(map);
    stuck_since.retain(|shard, since| {
        let is_overdue = since.elapsed() >= CANCEL_STUCK_AFTER;
        if is_overdue {
            cancelled.push(*shard);
        }
        !is_overdue
    });

    for shards in cancelled.chunks(MOVES_PER_COMMAND) {
        propose(&shared.cx, Change::CancelMoves { shards: shards.to_vec() }).await?;
        tracing::info!(
            moves = shards.len(),
            "cancelled shard moves that were stuck or no longer wanted"
        );
    }

    let next = shared.repairs.after_verification(map, next).await;
    let next = after_fence(shared, map, next).await;
    for moves in next.chunks(MOVES_PER_COMMAND) {
        propose(&shared.cx, Change::BeginMoves { moves: moves.to_vec() }).await?;
        *rebalance_limit = rebalance_limit.map(|left| left.saturating_sub(moves.len()));
        tracing::debug!(moves = moves.len(), "shards begin to move");
    }

    if has_balanced {
        propose(&shared.cx, Change::Wish { wish: Wish::StopRebalance }).await?;
        tracing::info!("the rebalance is complete");
    }

    // A node whose vote is still needed must not keep the others from leaving.
    let mut result = Ok(());
    let emptied: Vec<_> = admit::emptied_nodes(map).collect();
    for node in emptied {
        result = propose(&shared.cx, Change::Leave { node }).await.map(drop);
        if result.is_ok() {
            tracing::info!(node = map.name_of(node), "a drained node leaves the cluster");
            break;
        }
    }

    if !next.is_empty() {
        sleep(PAUSE_AFTER_BEGIN).await;
    }
    result
}

/// Leaves out the moves that would count at once although too few owners have answered a fence.
async fn after_fence(
    shared: &MoveCoordinator,
    map: &ClusterMap,
    mut moves: Vec<NewMove>,
) -> Vec<NewMove> {
    if !moves.iter().any(|new| new.counts_at_once) {
        return moves;
    }
    let answers = map.active_nodes().map(|node| async move {
        let answer = timeout(ANSWER_TIMEOUT, fence(&shared.repairs, node.id, map.index)).await;
        matches!(answer, Ok(Ok(()))).then_some(node.id)
    });
    let fenced: BTreeSet<NodeId> = join_all(answers).await.into_iter().flatten().collect();
    let safe = map.shards().map(|place| place.shard).filter(|shard| {
        shard.owners.iter().filter(|owner| fenced.contains(owner)).count() > map.may_lack(shard)
    });
    let safe: BTreeSet<ShardId> = safe.map(|shard| shard.id).collect();
    moves.retain(|new| !new.counts_at_once || safe.contains(&new.shard));
    moves
}
