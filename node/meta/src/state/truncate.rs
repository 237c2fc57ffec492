//! Truncates shard groups: moves the end of a group earlier, in two phases, with the consent of all
//! members.
//!
//! Invariant: the end never moves before a point that some member has accepted.
//!
//! After [`begin`], members that have the new map refuse points at or after the requested end. Each
//! member then reports the latest time that it had already accepted, in its shards and in its
//! hints. The new end is known only when every member has answered. A member that has answered
//! accepts nothing later than its answer until the map shows the outcome. A member that leaves
//! without answering may have hints in flight to other nodes, so the truncation is then abandoned.
//!
//! Each answer carries the index of the command that it answers. A late answer must not count for a
//! later truncation, because more points may have been accepted in between.

use std::sync::Arc;

use quorate_protocol::{
    change::{Consent, Outcome},
    id::{GroupId, MetaIndex, NodeId, PolicyId},
    map::{ClusterMap, DeleteReason, Group, Policy, Truncation, TruncationState},
    restore::Unfinished,
};

use super::{ChangeRefusal, groups, policies};

/// Begins a truncation of each group of a policy that ends after `at`. A truncation that is under
/// way continues unchanged, because it may have answers already.
pub(super) fn begin(
    map: &mut ClusterMap,
    index: u64,
    now_ns: u64,
    database: &str,
    name: &str,
    at: i64,
) -> Result<Outcome, ChangeRefusal> {
    let database = policies::find(map, database)?;
    let id = policies::policy(database, name)?.id;
    let policy = database.policy_mut(id).ok_or_else(policies::no_policy)?;
    for group in &mut policy.groups {
        close(group, index, now_ns, at);
    }
    Ok(Outcome::Done)
}

/// Begins the truncation of one group. It does nothing if the group is gone or is being restored.
pub(super) fn begin_one(
    map: &mut ClusterMap,
    index: u64,
    now_ns: u64,
    id: GroupId,
    at: i64,
) -> Outcome {
    let place = map.shards().find(|place| place.group.id == id);
    let policy =
        place.filter(|place| Unfinished::of(place.database).is_none()).map(|place| place.policy.id);
    if let Some(policy) = policy.and_then(|policy| map.policy_mut(policy))
        && let Some(group) = policy.groups.iter_mut().find(|group| group.id == id)
    {
        close(group, index, now_ns, at);
    }
    Outcome::Done
}

/// Puts a group into the state `Closing`, unless it is in that state already or ends by `at`.
fn close(group: &mut Arc<Group>, index: u64, now_ns: u64, at: i64) {
    if group.end <= at || group.closing().is_some() {
        return;
    }
    let group = Arc::make_mut(group);
    group.truncation = Some(Truncation {
        index: MetaIndex(index),
        at: at.max(group.start),
        since_ns: now_ns,
        highest: None,
        consents: Vec::new(),
        state: TruncationState::Closing,
    });
}

/// Records a member's answers. Answers to truncations that are not under way are ignored.
pub(super) fn consent(
    map: &mut ClusterMap,
    now_ns: u64,
    node: NodeId,
    answers: &[Consent],
) -> Result<Outcome, ChangeRefusal> {
    let members: Vec<NodeId> = map.active_nodes().map(|node| node.id).collect();
    if !members.contains(&node) {
        return Ok(Outcome::Done);
    }

    let answered = |policy: &Policy, group: &Group| {
        let answer = answers.iter().find(|answer| answer.group == group.id)?;
        let open = group.closing().is_some_and(|closing| closing.index == answer.truncation);
        open.then_some((policy.id, answer))
    };
    let of = |policy: &'_ Policy| -> Vec<(PolicyId, Consent)> {
        let groups = policy.groups.iter().filter(|group| group.closing().is_some());
        groups
            .filter_map(|group| answered(policy, group))
            .map(|(id, answer)| (id, *answer))
            .collect()
    };
    let due: Vec<(PolicyId, Consent)> = map.policies().flat_map(of).collect();

    for (id, answer) in due {
        if let Some(policy) = map.policy_mut(id) {
            record_consent(policy, node, &answer, &members, now_ns);
        }
    }
    Ok(Outcome::Done)
}

/// Records one answer. The answer of the last member decides the group's new end.
fn record_consent(
    policy: &mut Policy,
    node: NodeId,
    answer: &Consent,
    members: &[NodeId],
    now_ns: u64,
) {
    let Some(group) = policy.groups.iter_mut().find(|group| group.id == answer.group) else {
        return;
    };
    let group = Arc::make_mut(group);
    let Some(truncation) = &mut group.truncation else { return };
    if let Err(place) = truncation.consents.binary_search(&node) {
        truncation.consents.insert(place, node);
        truncation.highest = truncation.highest.max(answer.highest);
    }
    if !members.iter().all(|member| truncation.consents.contains(member)) {
        return;
    }

    // The new end must lie after every point that a member has accepted. That may leave the group
    // empty, shorter or unchanged.
    let behind = truncation.highest.map_or(i64::MIN, |highest| highest.saturating_add(1));
    let cut = truncation.at.max(behind);
    if cut <= group.start {
        let id = group.id;
        groups::replace_with_tombstone(policy, id, now_ns, DeleteReason::Emptied);
    } else if cut < group.end {
        group.end = cut;
        group.truncation = None;
    } else {
        truncation.state = TruncationState::Kept;
        truncation.consents.clear();
    }
}

/// Abandons the truncations that have been under way for `older_ns` or longer.
pub(super) fn reopen(
    map: &mut ClusterMap,
    now_ns: u64,
    older_ns: u64,
) -> Result<Outcome, ChangeRefusal> {
    give_up(map, |closing| closing.since_ns.saturating_add(older_ns) <= now_ns);
    Ok(Outcome::Done)
}

/// Abandons the truncations that a node has not answered, because it has left the cluster.
pub(super) fn gone(map: &mut ClusterMap, node: NodeId) {
    give_up(map, |closing| !closing.consents.contains(&node));
}

/// Abandons the truncations under way that `is_over` selects. Their groups keep their bounds.
fn give_up(map: &mut ClusterMap, is_over: impl Fn(&Truncation) -> bool) {
    let due = |group: &Group| group.closing().is_some_and(&is_over);
    let has_due = |policy: &Policy| policy.groups.iter().any(|group| due(group));
    let due: Vec<(PolicyId, Vec<GroupId>)> = map
        .policies()
        .filter(|policy| has_due(policy))
        .map(|policy| {
            let groups = policy.groups.iter().filter(|group| due(group));
            (policy.id, groups.map(|group| group.id).collect())
        })
        .collect();
    for (policy, groups) in due {
        let Some(policy) = map.policy_mut(policy) else { continue };
        for group in policy.groups.iter_mut().filter(|group| groups.contains(&group.id)) {
            if let Some(truncation) = &mut Arc::make_mut(group).truncation {
                truncation.state = TruncationState::Reopened;
            }
        }
    }
}
