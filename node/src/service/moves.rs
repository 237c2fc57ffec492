//! Answers the ops of moves: records wishes, shows their plans, and reports this node's load.
//!
//! Invariants: a dry run applies the wish to a copy of the map by the state machine's own rules, so it is refused exactly
//! when the wish would be. What the groups want is recorded before any change that would make it unknown, but never by an
//! upgrade alone, because a cluster cannot go back to a released version afterwards. [`lead`] carries the plans out.

pub(crate) mod inherit_drains;
pub(crate) mod lead;
pub(crate) mod low_space;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{
    change::Change,
    code::Code,
    id::NodeId,
    map::{ClusterMap, ShardPlace, Wish},
    message::{Failure, ListMoves, Load, MakeWish, MoveList, ReadLoad, WishMade},
};
use tokio::time::Instant;

use super::Core;
use crate::{
    meta,
    planner::{Loads, Plan},
    repair::rebuild,
};

/// A member that takes longer to report its load counts as silent.
const ANSWER: Duration = Duration::from_secs(3);
/// The largest load of a member, in bytes.
const MAX_LOAD: usize = 64 << 20;

impl Core {
    pub(crate) async fn make_wish(&self, request: MakeWish) -> Result<(WishMade, Bytes), Failure> {
        let MakeWish { meta_index, deadline_ms, wish, dry_run } = request;
        let deadline = half_of(deadline_ms);
        // An older map could lack the node that was added for this wish.
        self.catch_up(deadline).await?;
        let known = self.map_at(self.cx.meta.map().index.max(meta_index)).await?;
        self.check_all_speak(&known, MakeWish::MINOR)?;
        let map =
            meta::with_wish(&known, wish).map_err(|(code, why)| self.cx.failure(code, why))?;
        let loads = self.loads(&map, deadline).await;
        let judge = move |plan: Plan<'_>| plan.refusal(wish).map_or_else(|| Ok(plan.report()), Err);
        let plan = self.with_plan(Arc::new(map), loads, judge).await?;
        let plan = plan.map_err(|why| self.cx.failure(Code::Invalid, why))?;
        let mut index = known.index;
        if !dry_run {
            index = rebuild::propose(&self.cx, Change::Wish { wish }).await?;
            tracing::info!(
                ?wish,
                moves = plan.count,
                plan.bytes,
                "an operator has asked for moves"
            );
        }
        Ok((WishMade { index }, self.encoded(&plan)?))
    }

    pub(crate) async fn move_list(&self, request: ListMoves) -> Result<(MoveList, Bytes), Failure> {
        let mut map = self.map_at(request.meta_index).await?;
        // Without these, the plan would look settled for a moment after a drained node has got a new id.
        for wish in self.cx.meta.inherited_drains(&map) {
            map = meta::with_wish(&map, wish).map_or(map, Arc::new);
        }
        let (index, loads) = (map.index, self.loads(&map, half_of(request.deadline_ms)).await);
        let plan = self.with_plan(map, loads, |plan| plan.report()).await?;
        Ok((MoveList { index }, self.encoded(&plan)?))
    }

    /// Plans on a thread, because a large map takes too long for the runtime.
    async fn with_plan<T: Send + 'static>(
        &self,
        map: Arc<ClusterMap>,
        loads: Loads,
        read: impl FnOnce(Plan<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let done = self.replicas.executor.run(move || read(Plan::new(&map, &loads))).await;
        done.map_err(|error| self.cx.failure(Code::ShuttingDown, error.to_string()))
    }

    /// This node's load.
    pub(crate) async fn load(&self) -> Load {
        let sizes = self.shards.sizes_on_disk().await.into_iter();
        Load {
            free_bytes: self.data.measure_free_bytes().await,
            reserved_bytes: self.cx.config.low_space_bytes,
            shards: sizes.map(|(size, bytes)| (size.shard, bytes + size.fresh_bytes)).collect(),
            moves: self.repairs.move_progress(),
        }
    }

    /// The loads of the members that answer in time.
    async fn loads(&self, map: &ClusterMap, deadline: Instant) -> Loads {
        let deadline = deadline.min(Instant::now() + ANSWER);
        let answers = map.active_nodes().map(|node| self.load_of(node.id, deadline));
        join_all(answers).await.into_iter().flatten().collect()
    }

    async fn load_of(&self, node: NodeId, deadline: Instant) -> Option<(NodeId, Load)> {
        if node == self.cx.node {
            return Some((node, self.load().await));
        }
        let connection = self.cx.connection(node)?;
        if connection.welcome().minor < MakeWish::MINOR {
            return None;
        }
        let answer = connection.exchange(&ReadLoad {}, Bytes::new(), deadline, MAX_LOAD).await;
        Some((node, postcard::from_bytes(&answer.ok()?.1).ok()?))
    }

    /// Records how many copies the groups want, if a change would hide that and every member can record it.
    pub(super) async fn keep_copies_before(&self, change: &Change) -> Result<(), Failure> {
        let map = self.cx.meta.map();
        // A first write can create its group between this check and the join. The record anticipates that, unless it would be
        // the command that shuts earlier versions out.
        let members = map.active_nodes().count();
        let may_race = matches!(change, Change::AddNode { .. })
            && self.cx.meta.level() >= MakeWish::MINOR
            && map.policies().any(|policy| policy.replication as usize > members);
        if map.wishes.copies.is_some()
            || !(may_race || hides_copies(&map, change))
            || !self.cx.meta.all_speak(&map, MakeWish::MINOR)
        {
            return Ok(());
        }
        match rebuild::propose(&self.cx, Change::Wish { wish: Wish::KeepCopies }).await {
            Err(failure) if failure.code != Code::Unsupported => Err(failure),
            _ => Ok(()),
        }
    }
}

/// Until the first wish, the owners of a group show what it wants: their number, or the policy's number if all members are
/// owners. Returns whether that would be wrong after this change.
fn hides_copies(map: &ClusterMap, change: &Change) -> bool {
    let members = map.active_nodes().count();
    let on_all = || map.shards().filter(|place| place.shard.owners.len() >= members);
    match change {
        Change::AddNode { .. } => on_all().any(|it| it.policy.missing_copies(it.shard) > 0),
        Change::LeaveNode { .. } | Change::Leave { .. } => on_all().count() < map.shards().count(),
        Change::AlterPolicy { database, name, change } => {
            let is_altered = |place: ShardPlace<'_>| {
                (&place.database.name, &place.policy.name) == (database, name)
                    && change.replication.is_some_and(|copies| copies != place.policy.replication)
            };
            on_all().any(is_altered)
        }
        _ => false,
    }
}

/// The deadline for asking other nodes. The other half of the time is for the proposal and the answer.
fn half_of(deadline_ms: u32) -> Instant {
    Instant::now() + Duration::from_millis(u64::from(deadline_ms / 2))
}
