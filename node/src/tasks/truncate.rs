//! This node's role in the truncation of shard groups, which ends a group early. The node reports
//! the latest time that it has accepted for the group.
//!
//! Invariant: the answer is computed after the map with the truncation is installed. It covers
//! everything that this node stores, keeps as hints, or may just be accepting by an older map. From
//! then on [`crate::replica::store`] refuses later points. If the node cannot determine that time,
//! it reports the group's end. The node repeats its answer until the map has it; repeated and late
//! answers change nothing. The leader answers for a silent node if the group can end without it,
//! and gives up otherwise. Section 12 of `docs/spec/metadata.md` has the format and the rules.
//!
//! Such an answer is called a *consent*.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_protocol::{
    batch::EncodedBatch,
    change::{Change, Consent},
    id::{MetaIndex, NodeId, ShardId},
    map::{ClusterMap, Group},
    message::RaftRole,
};
use tokio::time::sleep;

use super::held_groups::fold_deleted;
use crate::{
    context::NodeContext,
    handoff::{Handoff, HandoffError, Seen},
    proposals::{self, group_end},
    replica::LocalReplicas,
};

/// The timeout of one command, in ms.
const TIMEOUT_MS: u32 = 5_000;
/// The pause before the node repeats an answer that the map does not have yet.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How often the leader looks for truncations that a member does not answer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of groups in one command.
const GROUPS_PER_COMMAND: usize = 1_000;

/// Answers for every group that is being truncated.
pub(crate) async fn answer(
    cx: Arc<NodeContext>,
    replicas: Arc<LocalReplicas>,
    handoff: Arc<Handoff>,
) {
    let mut maps = cx.routing.layout_changes();
    loop {
        maps.borrow_and_update();
        // This must be the map that writes are checked against. The metadata may have a newer one.
        let map = Arc::clone(&cx.routing.current().map);
        let due = unanswered(&map, cx.node);
        if due.is_empty() {
            if maps.changed().await.is_err() {
                return;
            }
            continue;
        }
        let groups = consents(&replicas, &handoff, &due).await;
        for chunk in groups.chunks(GROUPS_PER_COMMAND) {
            let change = Change::ConsentGroups { node: cx.node, groups: chunk.to_vec() };
            match propose(&cx, change, "agree to truncate shard groups").await {
                // Until this node's own map has the answer, the loop would propose it again.
                Some(index) => drop(cx.routing.reach(index, RETRY_PAUSE).await),
                None => sleep(RETRY_PAUSE).await,
            }
        }
    }
}

/// Finishes or cancels the truncations that some member does not answer.
pub(crate) async fn reopen(cx: Arc<NodeContext>) {
    let mut timer = cx.ticks().every(POLL_INTERVAL);
    let older_ns = cx.config.truncate_patience_ns();
    loop {
        timer.tick().await;
        if cx.meta.role() != RaftRole::Leader {
            continue;
        }
        answer_for_silent(&cx, older_ns).await;

        let map = cx.meta.map();
        let now = cx.clocks.now();
        let is_old = |group: &&Arc<Group>| {
            group
                .closing()
                .is_some_and(|truncation| truncation.since_ns.saturating_add(older_ns) <= now)
        };
        let mut silent: BTreeSet<NodeId> = BTreeSet::new();
        let mut groups = 0;
        for group in map.policies().flat_map(|policy| &policy.groups).filter(is_old) {
            groups += 1;
            silent.extend(group.unanswered(&map));
        }

        if groups > 0 {
            let what = "reopen shard groups whose truncation was abandoned";
            if propose(&cx, Change::ReopenGroups { older_ns }, what).await.is_some() {
                let names: Vec<String> = silent.iter().map(|node| map.name_of(*node)).collect();
                tracing::warn!(
                    groups,
                    nodes = names.join(", "),
                    help = "check these nodes, then repeat any 'quorate rp truncate'",
                    "gave up truncating shard groups, because some nodes did not answer, so the \
                     groups stay open"
                );
            }
        }
    }
}

/// Answers on behalf of the members that a group can end without, if they are down or half of the
/// timeout has passed.
async fn answer_for_silent(cx: &NodeContext, patience_ns: u64) {
    let map = cx.meta.map();
    let now = cx.clocks.now();
    let mut answers: BTreeMap<NodeId, Vec<Consent>> = BTreeMap::new();
    for group in map.policies().flat_map(|policy| &policy.groups) {
        let Some(closing) = group.closing() else { continue };
        let silent = group.unanswered(&map);
        let is_due = closing.since_ns.saturating_add(patience_ns / 2) <= now
            || silent.iter().all(|node| !cx.is_up(*node));
        if is_due && group_end::needed_to_end(&map, group, &silent).is_none() {
            // Report a point at the start, because an empty group would be deleted, and the points
            // of the silent member with it.
            let highest = Some(group.start);
            let answer = Consent { group: group.id, truncation: closing.index, highest };
            for node in silent {
                answers.entry(node).or_default().push(answer);
            }
        }
    }

    for (node, groups) in answers {
        for chunk in groups.chunks(GROUPS_PER_COMMAND) {
            let change = Change::ConsentGroups { node, groups: chunk.to_vec() };
            if propose(cx, change, "end shard groups without a node that does not answer")
                .await
                .is_some()
            {
                let groups = chunk.len();
                let node = map.name_of(node);
                tracing::info!(
                    groups,
                    node,
                    "disk nearly full: truncated shard groups without waiting for an unresponsive \
                     node"
                );
            }
        }
    }
}

/// Proposes a change. Returns its index if it was applied.
async fn propose(cx: &NodeContext, change: Change, what: &'static str) -> Option<MetaIndex> {
    match proposals::propose(cx, change, TIMEOUT_MS).await {
        Ok(proposed) => Some(proposed.index),
        Err(failure) => {
            let code = failure.code;
            let detail = failure.detail;
            tracing::warn!(%code, detail, what, "a proposed change of the shard groups failed");
            None
        }
    }
}

/// The groups that wait for this node's answer.
fn unanswered(map: &ClusterMap, node: NodeId) -> Vec<Arc<Group>> {
    if !map.node(node).is_some_and(|node| node.is_member()) {
        return Vec::new();
    }
    let groups = map.policies().flat_map(|policy| &policy.groups);
    let open = groups.filter(|group| {
        group.closing().is_some_and(|truncation| !truncation.consents.contains(&node))
    });
    open.map(Arc::clone).collect()
}

/// This node's answers for these groups: the latest time that it has accepted for each.
async fn consents(
    replicas: &LocalReplicas,
    handoff: &Handoff,
    groups: &[Arc<Group>],
) -> Vec<Consent> {
    let shards = groups.iter().flat_map(|group| group.shards.iter().map(|shard| shard.id));
    let shards: BTreeSet<ShardId> = shards.collect();
    for shard in &shards {
        replicas.accepted.forget_ended(*shard);
    }

    let hinted = match hinted(handoff, &shards).await {
        Ok(hinted) => Some(hinted),
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot read the queued hints, so the shard groups are not truncated"
            );
            None
        }
    };

    let mut consents = Vec::with_capacity(groups.len());
    for group in groups {
        let Some(closing) = group.closing() else { continue };
        let end = group.end.saturating_sub(1);
        let mut highest = hinted.is_none().then_some(end);
        for shard in &group.shards {
            fold_deleted(&replicas.cx, &replicas.shards, shard.id, closing.at).await;
            let stored = replicas.shards.latest(shard.id).await.unwrap_or_else(|error| {
                tracing::warn!(
                    shard = %shard.id,
                    %error,
                    "cannot read the shard's latest timestamp, so its shard group is not truncated"
                );
                Some(end)
            });
            let hint = hinted.as_ref().and_then(|hinted| hinted.get(&shard.id).copied());
            // A hint that is outside of the group already will never be stored in it.
            let hint = hint.filter(|time| *time <= end);
            // This is read last, because a hint that moves to the journal or to another queue is
            // noted in between.
            let noted = replicas.accepted.latest(shard.id);
            highest = highest.max(stored).max(hint).max(noted);
        }

        // A time before the proposed end does not move that end, and so is not reported.
        let highest = highest.map(|time| time.min(end)).filter(|time| *time >= closing.at);
        consents.push(Consent { group: group.id, truncation: closing.index, highest });
    }
    consents
}

/// The latest times of the hints that this node keeps for these shards. Hints move in both
/// directions between a queue and its quarantine, so the quarantines are read before and after the
/// queues.
async fn hinted(
    handoff: &Handoff,
    shards: &BTreeSet<ShardId>,
) -> Result<BTreeMap<ShardId, i64>, HandoffError> {
    let wanted = Arc::new(shards.clone());
    let mut latest: BTreeMap<ShardId, i64> = BTreeMap::new();
    for quarantined in [true, false, true] {
        for target in handoff.targets() {
            let Some(mut look) = handoff.look(target, quarantined) else { continue };
            loop {
                let wanted = Arc::clone(&wanted);
                let page = look.next(move |seen| time(seen, &wanted)).await?;
                if page.is_empty() {
                    break;
                }
                for (shard, time) in page.into_iter().flatten() {
                    let known = latest.entry(shard).or_insert(time);
                    *known = time.max(*known);
                }
            }
        }
    }
    Ok(latest)
}

/// The shard and the latest time of a hint for a wanted shard. A damaged hint does not count,
/// because it is never delivered.
fn time(seen: Seen, wanted: &BTreeSet<ShardId>) -> Option<(ShardId, i64)> {
    if seen.damaged || !wanted.contains(&seen.shard) {
        return None;
    }
    let batch = EncodedBatch::parse(seen.bytes).ok()?;
    Some((seen.shard, batch.header().max_time))
}
