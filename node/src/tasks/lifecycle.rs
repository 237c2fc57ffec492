//! Deletes expired shard groups, creates the next groups in advance, and forgets deleted groups
//! later.
//!
//! The leader deletes. Owners create groups in advance, because only they know that clients write
//! to a policy. The first owner of a shard with data asks first, and the others ask only if the
//! group is still missing.
//!
//! Invariants: these tasks only propose. The metadata command decides which groups have expired and
//! which are missing. Retention and the creation of groups have their own timers, so no other work
//! delays them. After a long jump of the clocks, [`proposals`] leaves the earlier groups out.
//!
//! A *tombstone* is the map's record of a deleted group.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_protocol::{
    change::Change,
    id::{NodeId, PolicyId, ShardId},
    map::{ClusterMap, Policy},
    message::RaftRole,
};

use crate::{clock::ExpiryTime, context::NodeContext, proposals, shard::ShardStore};

/// The timeout of one command, in ms.
const TIMEOUT_MS: u32 = 10_000;
/// Continuous queries learn from the tombstones of the last day which data their source has lost,
/// and when.
const MIN_TOMBSTONE_AGE_FOR_QUERIES_NS: u64 = 86_400_000_000_000;

/// Proposes the deletion of expired groups and old tombstones.
pub(crate) async fn expire(cx: Arc<NodeContext>) {
    let mut timer = cx.ticks().every(cx.config.retention_check());

    // The longest grace counts, so one member can pause the retention of the whole cluster.
    let grace_ns = || cx.config.retention_grace_ns().max(cx.clocks.longest_grace_ns());
    loop {
        timer.tick().await;
        let is_over = |time| is_due(&cx.meta.map(), time, grace_ns());
        if cx.meta.role() == RaftRole::Leader
            && cx.clocks.expiry_time_of_leader().is_some_and(is_over)
        {
            // The clocks are read again, so that a clock that was corrected since deletes nothing.
            cx.read_clocks(Duration::ZERO).await;
            if cx.clocks.expiry_time_of_leader().is_some_and(is_over) {
                propose_change(&cx, Change::ExpireGroups { grace_ns: grace_ns() }).await;
            }
        }

        let has_queries =
            cx.meta.map().definitions.iter().any(|definition| definition.as_query().is_some());
        let least_ns = if has_queries { MIN_TOMBSTONE_AGE_FOR_QUERIES_NS } else { 0 };
        let keep_ns = cx.config.tombstone_keep_ns().max(least_ns);
        let is_old = |now| has_old_tombstones(&cx.meta.map(), now, keep_ns);
        if cx.meta.role() == RaftRole::Leader && cx.clocks.trusted().is_some_and(is_old) {
            propose_change(&cx, Change::PruneTombstones { keep_ns }).await;
        }
    }
}

/// Proposes the groups that will be needed soon.
pub(crate) async fn precreate(cx: Arc<NodeContext>, shards: ShardStore) {
    let mut timer = cx.ticks().every(cx.config.precreate_check());
    loop {
        timer.tick().await;
        let now = i64::try_from(cx.clocks.now()).unwrap_or(i64::MAX);
        let written: BTreeSet<ShardId> = shards.shards().into_iter().collect();
        let lead = cx.config.precreate_lead_ns();
        let wanted = groups_to_precreate(&cx.meta.map(), cx.node, &written, now, lead);
        if !wanted.is_empty() {
            propose_change(&cx, Change::PrecreateGroups { wanted }).await;
        }
    }
}

/// Proposes a change. The next tick retries after a failure.
async fn propose_change(cx: &NodeContext, change: Change) {
    if let Err(failure) = proposals::propose(cx, change, TIMEOUT_MS).await {
        let code = failure.code;
        let detail = failure.detail;
        tracing::warn!(%code, detail, "cannot create or delete shard groups; will retry");
    }
}

/// Whether any tombstone is old.
fn has_old_tombstones(map: &ClusterMap, now: u64, keep_ns: u64) -> bool {
    map.policies().any(|policy| policy.deleted.iter().any(|stone| stone.is_old(now, keep_ns)))
}

/// Whether any group has expired that does not wait for the time to be confirmed.
fn is_due(map: &ClusterMap, time: ExpiryTime, grace_ns: u64) -> bool {
    time.expired(map, grace_ns).any(|group| !time.spares(group))
}

/// The policies that clients write to and whose present group ends soon without a successor, each
/// with that end.
fn groups_to_precreate(
    map: &ClusterMap,
    node: NodeId,
    written: &BTreeSet<ShardId>,
    now: i64,
    lead: u64,
) -> Vec<(PolicyId, i64)> {
    let next = |policy: &Policy| {
        let group = policy.group_at(now)?;
        if group.end == i64::MAX || policy.group_at(group.end).is_some() {
            return None;
        }

        // The first owner asks at the full lead, the second at half of it, and so on.
        let shards = group.shards.iter().filter(|shard| written.contains(&shard.id));
        let rank = |owners: &Vec<NodeId>| owners.iter().position(|owner| *owner == node);
        let rank = shards.filter_map(|shard| rank(&shard.owners)).min()? as u64;
        let half = group.end.abs_diff(group.start) / 2;
        (group.end.abs_diff(now) <= lead.min(half) / (rank + 1)).then_some((policy.id, group.end))
    };
    map.policies().filter_map(next).collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{Epoch, GroupId},
        map::{Group, Shard},
    };

    use super::*;
    use crate::routing::testing::map_of_policy;

    const HOUR: i64 = 3_600_000_000_000;

    fn map(groups: &[(i64, i64)], duration: u64) -> ClusterMap {
        let groups = groups.iter().zip(1..).map(|((start, end), id)| Group {
            id: GroupId(id),
            start: *start,
            end: *end,
            shards: vec![Shard {
                id: ShardId(id),
                epoch: Epoch(1),
                owners: vec![NodeId(1), NodeId(2)],
            }],
            truncation: None,
        });

        map_of_policy(Policy {
            id: PolicyId(7),
            name: "p".to_owned(),
            duration,
            group_duration: HOUR as u64,
            replication: 2,
            groups: groups.map(Into::into).collect(),
            deleted: Vec::new(),
        })
    }

    #[test]
    fn the_next_group_is_asked_for_in_time_by_one_owner_and_later_by_another() {
        let lead = HOUR as u64;
        let written = BTreeSet::from([ShardId(1)]);
        let at = |map: &ClusterMap, node, minute: i64| {
            groups_to_precreate(map, NodeId(node), &written, minute * HOUR / 60, lead)
        };
        let one = map(&[(0, HOUR)], 0);
        // Not before half of the group is over, however long the lead.
        assert_eq!(at(&one, 1, 29), []);
        assert_eq!(at(&one, 1, 31), [(PolicyId(7), HOUR)]);
        assert_eq!(at(&one, 2, 31), []);
        assert_eq!(at(&one, 2, 46), [(PolicyId(7), HOUR)]);
        assert_eq!(at(&one, 3, 59), [], "it owns nothing of it");
        assert_eq!(at(&map(&[(0, HOUR), (HOUR, 2 * HOUR)], 0), 1, 59), [], "it is there");
        assert_eq!(at(&one, 1, 61), [], "nobody writes now");
        let unwritten = groups_to_precreate(&one, NodeId(1), &BTreeSet::new(), HOUR - 1, lead);
        assert_eq!(unwritten, []);
    }

    #[test]
    fn nothing_is_asked_before_a_group_is_over_and_a_grace_has_passed() {
        let kept = map(&[(0, HOUR)], 2 * HOUR as u64);
        let over = 3 * HOUR as u64;
        let grace = 60;
        let at = |trusted_ns| ExpiryTime { trusted_ns, long_jump: None };
        assert!(!is_due(&kept, at(over + grace - 1), grace));
        assert!(is_due(&kept, at(over + grace), grace));
        assert!(!is_due(&map(&[(0, HOUR)], 0), at(u64::MAX), grace), "for ever");
    }
}
