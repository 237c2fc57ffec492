//! Answers the ops about moves: records operators' wishes, such as a drain, shows their plans, and
//! reports this node's load.
//!
//! Invariants: a dry run applies the wish to a copy of the map by the state machine's own rules, so
//! it is refused exactly when the wish would be. The number of copies that each group requires is
//! recorded before any change that would make it unknown, but never by an upgrade alone.
//! [`crate::tasks::moves`] carries the plans out.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    change::Change,
    code::Code,
    map::{ClusterMap, Draining, ShardPlace, Wish},
    message::{Failure, ListMoves, MakeWish, MoveList, WishMade},
};
use tokio::time::Instant;

use super::NodeServices;
use crate::{context::audit::describe, meta, planner::Plan, repair::rebuild};

impl NodeServices {
    /// Plans with the wish applied to a copy of the map, and refuses it if it can never be
    /// fulfilled. Otherwise records it, unless this is a dry run, and returns the plan.
    pub(crate) async fn make_wish(&self, request: MakeWish) -> Result<(WishMade, Bytes), Failure> {
        let MakeWish { meta_index, deadline_ms, wish, dry_run } = request;
        let deadline = half_of(deadline_ms);
        // An older map could lack the node that was added for this wish.
        self.membership.catch_up(deadline).await?;
        let known = self.cx.map_at(self.cx.meta.map().index.max(meta_index)).await?;
        let map =
            meta::with_wish(&known, wish).map_err(|(code, why)| self.cx.failure(code, why))?;
        let loads = self.moves.loads(&map, deadline).await;
        let judge = move |plan: Plan<'_>| plan.refusal(wish).map_or_else(|| Ok(plan.report()), Err);
        let plan = self.moves.with_plan(Arc::new(map), loads, judge).await?;
        let plan = plan.map_err(|why| self.cx.failure(Code::Invalid, why))?;

        let mut index = known.index;
        if !dry_run {
            index = rebuild::propose(&self.cx, Change::Wish { wish }).await?;
            tracing::info!(
                request = describe::wish(&known, wish),
                moves = plan.count,
                plan.bytes,
                "an operator has requested shard moves"
            );
        }
        Ok((WishMade { index }, self.cx.encoded(&plan)?))
    }

    pub(crate) async fn move_list(&self, request: ListMoves) -> Result<(MoveList, Bytes), Failure> {
        let mut map = self.cx.map_at(request.meta_index).await?;
        // Without the inherited drains, the plan would look finished for a moment after a drained
        // node has got a new id.
        for wish in self.cx.meta.inherited_drains(&map) {
            map = meta::with_wish(&map, wish).map_or(map, Arc::new);
        }
        let index = map.index;

        // An operator may stop a node once the plan is settled, so it counts as leaving for as long
        // as it may have a vote.
        let mut departing = self.cx.meta.members();
        departing.retain(|node| map.node(*node).is_some_and(|node| !node.is_member()));

        let loads = self.moves.loads(&map, half_of(request.deadline_ms)).await;
        let mut plan = self.moves.with_plan(map, loads, |plan| plan.report()).await?;
        plan.draining.extend(departing.into_iter().map(|node| Draining { node, leave: true }));
        Ok((MoveList { index }, self.cx.encoded(&plan)?))
    }

    /// Records how many copies each group requires, if a change would make that unknown.
    pub(super) async fn keep_copies_before(&self, change: &Change) -> Result<(), Failure> {
        let map = self.cx.meta.map();
        // A first write can create its group between this check and the join. So record the copies
        // in that case too.
        let members = map.active_nodes().count();
        let may_race = matches!(change, Change::AddNode { .. })
            && map.policies().any(|policy| policy.replication as usize > members);
        if map.wishes.copies.is_some() || !(may_race || hides_copies(&map, change)) {
            return Ok(());
        }
        rebuild::propose(&self.cx, Change::Wish { wish: Wish::KeepCopies }).await.map(drop)
    }
}

/// Until the first wish, the required copies of a group are inferred: they are the number of its
/// owners, or the policy's replication if all members are owners. Returns whether that inference
/// would be wrong after this change.
fn hides_copies(map: &ClusterMap, change: &Change) -> bool {
    let members = map.active_nodes().count();
    let on_all = || map.shards().filter(|place| place.shard.owners.len() >= members);
    match change {
        Change::AddNode { .. } => {
            on_all().any(|place| place.policy.missing_copies(place.shard) > 0)
        }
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

/// The deadline for asking other nodes. The other half of the time is for the proposal and the
/// answer.
fn half_of(deadline_ms: u32) -> Instant {
    Instant::now() + Duration::from_millis(u64::from(deadline_ms / 2))
}
