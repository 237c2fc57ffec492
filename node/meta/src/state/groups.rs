//! Creates, expires and deletes shard groups. Their bounds and owners are decided when the command
//! is applied.
//!
//! Invariants: the live groups of a policy never overlap, in whatever order they are requested and
//! however the policy's group duration changes in between. A time inside a live group gets that
//! group. Any other time gets a new group, clipped to the gap that it falls into. Afterwards only
//! [`super::truncate`] changes the bounds, by moving the end earlier. A deleted group leaves a
//! tombstone as a record for operators. The policy at the time of the command decides which groups
//! have expired.

use std::sync::Arc;

use quorate_protocol::{
    change::{MAX_NEW_GROUPS, Outcome},
    code::Code,
    id::{Epoch, GroupId, NodeId, PolicyId, ShardId},
    map::{ClusterMap, Database, DeleteReason, Group, NextIds, Policy, Shard, Tombstone},
    placement,
    restore::Unfinished,
};

use super::{ChangeRefusal, refuse, take_id};

/// The most tombstones of one policy. The oldest are removed first. The limit is low because every
/// change of a policy sends all of them to the map's watchers.
pub(super) const MAX_TOMBSTONES: usize = 200;

/// Epoch of a shard whose owners have never changed.
pub(super) const FIRST_EPOCH: Epoch = Epoch(1);

/// Makes sure that each of the times has a group in the policy.
pub(super) fn create(
    map: &mut ClusterMap,
    index: u64,
    policy: PolicyId,
    times: &[i64],
) -> Result<Outcome, ChangeRefusal> {
    let known = map.policies().find(|known| known.id == policy).ok_or_else(unknown)?;
    let ordinary = |time: &i64| (*time, placement::group_bounds(*time, known.group_duration));
    let asked: Vec<_> = times.iter().map(ordinary).collect();
    create_within(map, index, policy, &asked)
}

fn unknown() -> ChangeRefusal {
    refuse(Code::PolicyNotFound, "no such retention policy")
}

/// Makes sure that each time in `asked` has a group. A new group gets the start and end that come
/// with its time, clipped to its neighbours.
pub(super) fn create_within(
    map: &mut ClusterMap,
    index: u64,
    policy: PolicyId,
    asked: &[(i64, (i64, i64))],
) -> Result<Outcome, ChangeRefusal> {
    let known = map.policies().find(|known| known.id == policy).ok_or_else(unknown)?;
    let missing = missing_group_bounds(known, asked)?;
    if missing.is_empty() {
        return Ok(Outcome::Done);
    }

    let is_restored = |database: &Arc<Database>| {
        database.policy(policy).is_some() && Unfinished::of(database).is_some()
    };
    if map.databases.iter().any(is_restored) {
        return Err(refuse(Code::NotReady, "the database is being restored"));
    }
    let placed = placed_owners(map, known.replication, index);
    if placed.is_empty() {
        return Err(refuse(
            Code::NoNodes,
            "no data node is available to store a shard; help: add a node",
        ));
    }

    // Ids are taken from a copy, so that a refusal half-way changes nothing.
    let mut ids = map.next;
    let groups = missing
        .into_iter()
        .map(|(start, end)| group(&mut ids, start, end, &placed).map(Arc::new))
        .collect::<Result<Vec<Arc<Group>>, ChangeRefusal>>()?;
    map.next = ids;

    let policy = map.policy_mut(policy).ok_or_else(unknown)?;
    policy.groups.extend(groups);
    policy.groups.sort_by_key(|group| group.start);
    Ok(Outcome::Done)
}

/// Creates groups ahead of time. A group that cannot be created, for example because its policy was
/// dropped meanwhile, does not keep the others from being created.
pub(super) fn precreate(
    map: &mut ClusterMap,
    index: u64,
    wanted: &[(PolicyId, i64)],
) -> Result<Outcome, ChangeRefusal> {
    for (policy, time) in wanted {
        // A refusal changes nothing.
        let _ = create(map, index, *policy, &[*time]);
    }
    Ok(Outcome::Done)
}

/// Deletes the groups that `may_delete` allows and that have been beyond their policy's retention
/// for `grace_ns`. Then it forgets the deletion records that nothing needs any more.
pub(super) fn expire(
    map: &mut ClusterMap,
    now_ns: u64,
    grace_ns: u64,
    may_delete: &dyn Fn(GroupId) -> bool,
) -> Result<Outcome, ChangeRefusal> {
    let is_over = |policy: &Policy, group: &Group| {
        policy.is_over(group, now_ns, grace_ns) && may_delete(group.id)
    };
    let any_over = |policy: &&Policy| policy.groups.iter().any(|group| is_over(policy, group));
    let due: Vec<PolicyId> = map.policies().filter(any_over).map(|policy| policy.id).collect();
    for policy in due {
        let Some(policy) = map.policy_mut(policy) else { continue };
        let over = |group: &&Arc<Group>| is_over(policy, group);
        let over: Vec<GroupId> = policy.groups.iter().filter(over).map(|group| group.id).collect();
        for group in over {
            replace_with_tombstone(policy, group, now_ns, DeleteReason::Expired);
        }
    }

    super::deletions::forget_spent(map, now_ns.saturating_sub(grace_ns));
    Ok(Outcome::Done)
}

/// Deletes a group. A group that is gone already is no error.
pub(super) fn delete(
    map: &mut ClusterMap,
    group: GroupId,
    now_ns: u64,
) -> Result<Outcome, ChangeRefusal> {
    if group == GroupId(0) || group.0 >= map.next.group {
        return Err(refuse(Code::Invalid, format!("shard group {group} has never existed")));
    }
    let policy = map.group(group).map(|(policy, _)| policy.id);
    if let Some(policy) = policy.and_then(|id| map.policy_mut(id)) {
        replace_with_tombstone(policy, group, now_ns, DeleteReason::Asked);
    }
    Ok(Outcome::Done)
}

/// Takes a live group out of its policy and leaves a tombstone.
pub(super) fn replace_with_tombstone(
    policy: &mut Policy,
    group: GroupId,
    now_ns: u64,
    reason: DeleteReason,
) {
    let Some(at) = policy.groups.iter().position(|live| live.id == group) else { return };
    let gone = policy.groups.remove(at);
    policy.deleted.push(Tombstone {
        group,
        start: gone.start,
        end: gone.end,
        shards: gone.shards.iter().map(|shard| shard.id).collect(),
        at_ns: now_ns,
        reason,
    });
    let surplus = policy.deleted.len().saturating_sub(MAX_TOMBSTONES);
    policy.deleted.drain(..surplus);
}

/// Removes the tombstones that are older than `keep_ns`.
pub(super) fn prune(
    map: &mut ClusterMap,
    now_ns: u64,
    keep_ns: u64,
) -> Result<Outcome, ChangeRefusal> {
    let any_old =
        |policy: &&Policy| policy.deleted.iter().any(|stone| stone.is_old(now_ns, keep_ns));
    let due: Vec<PolicyId> = map.policies().filter(any_old).map(|policy| policy.id).collect();
    for policy in due {
        let Some(policy) = map.policy_mut(policy) else { continue };
        policy.deleted.retain(|stone| !stone.is_old(now_ns, keep_ns));
    }
    Ok(Outcome::Done)
}

/// Bounds of the groups that are needed so that each time has one, in the order of the times.
fn missing_group_bounds(
    policy: &Policy,
    asked: &[(i64, (i64, i64))],
) -> Result<Vec<(i64, i64)>, ChangeRefusal> {
    let mut wanted: Vec<(i64, i64)> = Vec::new();
    for (time, bounds) in asked {
        let inside = |(start, end): &(i64, i64)| start <= time && time < end;
        if policy.group_at(*time).is_some() || wanted.iter().any(inside) {
            continue;
        }
        let bounds = clip(policy, &wanted, *time, *bounds);
        if !inside(&bounds) {
            let (start, end) = bounds;
            return Err(refuse(
                Code::Invalid,
                format!(
                    "timestamp {time} ns is outside the range that its shard group can cover, \
                     {start} to {end} ns (exclusive)"
                ),
            ));
        }
        if wanted.len() == MAX_NEW_GROUPS {
            return Err(refuse(
                Code::LimitExceeded,
                format!(
                    "more than {MAX_NEW_GROUPS} new shard groups at once; help: split the write"
                ),
            ));
        }
        wanted.push(bounds);
    }
    Ok(wanted)
}

/// Bounds around `time`, clipped to the gap between existing and wanted groups.
fn clip(policy: &Policy, wanted: &[(i64, i64)], time: i64, bounds: (i64, i64)) -> (i64, i64) {
    let bounds = policy.clip_to_gap(time, bounds);
    wanted.iter().fold(bounds, |(start, end), (other_start, other_end)| {
        if *other_start > time {
            (start, end.min(*other_start))
        } else {
            (start.max(*other_end), end)
        }
    })
}

/// The owners of each shard of a group that the command at `index` makes. No node is drained or
/// nearly full before a command of minor 3, so replaying an old log gives the same owners.
#[doc(hidden)]
pub fn placed_owners(map: &ClusterMap, replication: u32, index: u64) -> Vec<Vec<NodeId>> {
    let takers = map.active_nodes().filter(|node| !map.is_draining(node.id));
    let takers = takers.map(|node| (node.id, node.zone.as_deref()));
    let (full, roomy): (Vec<_>, Vec<_>) = takers.partition(|(node, _)| map.is_nearly_full(*node));
    placement::owners_with_room(&roomy, &full, replication, index)
}

/// Builds a group with one shard for each list of owners in `placed`, and takes its ids from
/// `next`.
pub(super) fn group(
    next: &mut NextIds,
    start: i64,
    end: i64,
    placed: &[Vec<NodeId>],
) -> Result<Group, ChangeRefusal> {
    let id = GroupId(take_id!(next.group)?);
    let shards = placed.iter().map(|owners| {
        Ok(Shard { id: ShardId(take_id!(next.shard)?), epoch: FIRST_EPOCH, owners: owners.clone() })
    });
    let shards = shards.collect::<Result<_, ChangeRefusal>>()?;
    Ok(Group { id, start, end, shards, truncation: None })
}
