//! Answers `Delete`: chooses the version, records the deletion, and waits until enough owners know
//! it. A deletion is a range tombstone in the map. This module also lists the recorded deletions.
//!
//! Invariants: the version is at least that of every write that a quorum acknowledged before the
//! request came. The answer comes only when every quorum of every affected shard includes an owner
//! that knows the deletion. That owner refuses covered rows ([`crate::replica::check`]) and readers
//! with an older map ([`super::query`]). `tests/deletions/model.rs` checks these rules
//! exhaustively.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use quorate_protocol::{
    change::Change,
    code::Code,
    deletion::{Deletion, DeletionRequest, Reach},
    encoding,
    grant::Access,
    id::{MetaIndex, NodeId, Version},
    map::ClusterMap,
    message::{
        Delete, Deleted, DeletionList, DropList, Failure, ListDeletions, ListDrops,
        ListNewDeletions, NewDeletions, ReadVersion,
    },
};
use tokio::time::{Instant, sleep, timeout_at};

use super::{NodeServices, grants::allows};
use crate::{repair::rebuild, routing::quorums::meets_every_quorum, session::Peer};

/// The longest time that a deletion may take.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member may take to report its highest version.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a deletion that has reached a quorum waits for the other members that are up.
const STRAGGLER_GRACE: Duration = Duration::from_millis(200);
/// The pause before a member that has failed a fence is asked again.
const FENCE_RETRY_PAUSE: Duration = Duration::from_millis(100);

impl NodeServices {
    /// Deletes values. A request that is recorded already only waits for the owners again.
    pub(crate) async fn delete(&self, body: Delete, payload: &[u8]) -> Result<Deleted, Failure> {
        // The last tenth of the time is reserved for the answer, which says how far the deletion
        // has got.
        let timeout = Duration::from_millis(body.deadline_ms.into()).min(MAX_TIMEOUT);
        let deadline = Instant::now() + timeout * 9 / 10;
        let request: DeletionRequest = encoding::from_bytes(payload)
            .map_err(|error| self.cx.failure(Code::Malformed, error.to_string()))?;
        request.check().map_err(|error| self.cx.failure(Code::Invalid, error.to_string()))?;
        // An older map could lack a member that has accepted values.
        self.membership.catch_up(deadline).await?;
        let mut map = self.cx.map_at(self.cx.meta.map().index.max(body.meta_index)).await?;
        if recorded(&map, &request).is_none() {
            let version = self.choose_version(&map, &request, deadline).await?;
            let change = Change::Delete { request: request.clone(), version };
            map = self.cx.map_at(rebuild::propose(&self.cx, change).await?).await?;
        }

        // A later record that includes this one may have replaced it already.
        let newest = map.deletions_in(request.database).next_back();
        let Some(deletion) = recorded(&map, &request).or(newest) else {
            return Err(self.cx.failure(Code::DatabaseNotFound, "the database was dropped"));
        };
        self.fence_owners(&map, &request, deadline).await?;
        Ok(Deleted { id: deletion.id, version: deletion.version, index: map.index })
    }

    /// Chooses the lowest version that covers the highest versions of the members. Fails if the
    /// deletion could not be completed now.
    async fn choose_version(
        &self,
        map: &ClusterMap,
        request: &DeletionRequest,
        deadline: Instant,
    ) -> Result<Version, Failure> {
        // A client's spool may hold batches of any version up to now, which no node has seen.
        let now = self.cx.version_now();
        let limit = deadline.min(Instant::now() + ANSWER_TIMEOUT);
        let members: Vec<NodeId> = map.active_nodes().map(|node| node.id).collect();
        let ask = |node| async move { Some((node, self.highest_of(node, limit).await?)) };
        let mut answers: FuturesUnordered<_> = members.into_iter().map(ask).collect();

        let mut heard = BTreeSet::new();
        let mut highest = now;
        let mut until = limit;
        while let Ok(Some(answer)) = timeout_at(until, answers.next()).await {
            let Some((node, version)) = answer else { continue };
            heard.insert(node);
            highest = highest.max(version);
            // The others can add only versions that no quorum has acknowledged.
            if shard_without_quorum(map, request, &heard).is_none() {
                until = until.min(Instant::now() + 2 * STRAGGLER_GRACE);
            }
        }

        if let Some(why) = shard_without_quorum(map, request, &heard) {
            let detail = format!("nothing was deleted, because {why}");
            return Err(self.cx.failure(Code::Unavailable, detail));
        }
        Ok(highest)
    }

    /// The highest version that a member has accepted, or `None` if it is silent or that version is
    /// not credible.
    async fn highest_of(&self, node: NodeId, deadline: Instant) -> Option<Version> {
        let highest = if node == self.cx.node {
            self.replicas.highest_version()
        } else {
            let connection = self.cx.connection(node)?;
            connection.request(&ReadVersion {}, Bytes::new(), deadline).await.ok()?.0.highest
        };
        self.cx.learn_floor_for(highest).await;
        (highest <= self.cx.highest_credible_elsewhere()).then_some(highest)
    }

    /// Waits until enough owners have this map, and have finished the writes that they checked
    /// against an older one.
    async fn fence_owners(
        &self,
        map: &ClusterMap,
        request: &DeletionRequest,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let members: Vec<NodeId> = map.active_nodes().map(|node| node.id).collect();
        let mut fences: FuturesUnordered<_> =
            members.iter().map(|node| self.fence_member(*node, map.index)).collect();
        let mut fenced = BTreeSet::new();
        while let Some(why) = shard_without_quorum(map, request, &fenced) {
            let Ok(Some(node)) = timeout_at(deadline, fences.next()).await else {
                let detail = format!(
                    "the deletion is recorded, but reads may still show its values, because \
                     {why}; help: repeat it when these nodes are up"
                );
                return Err(self.cx.failure(Code::DeadlineExceeded, detail));
            };
            fenced.insert(node);
        }
        // Wait briefly for the other members, so that reads at level one also see the deletion,
        // unless a node is slow.
        let deadline = deadline.min(Instant::now() + STRAGGLER_GRACE);
        while members.iter().any(|node| !fenced.contains(node) && self.cx.is_up(*node))
            && let Ok(Some(node)) = timeout_at(deadline, fences.next()).await
        {
            fenced.insert(node);
        }
        Ok(())
    }

    /// Retries the fence of one member until it succeeds, and returns that member.
    async fn fence_member(&self, node: NodeId, index: MetaIndex) -> NodeId {
        while rebuild::fence(&self.repairs, node, index).await.is_err() {
            sleep(FENCE_RETRY_PAUSE).await;
        }
        node
    }

    /// Lists the deletions of a database.
    pub(crate) async fn deletion_list(
        &self,
        request: ListDeletions,
    ) -> Result<(DeletionList, Bytes), Failure> {
        let map = self.cx.map_at(request.meta_index).await?;
        if map.database(request.database).is_none() {
            return Err(self.cx.failure(Code::DatabaseNotFound, "the database was dropped"));
        }
        let list: Vec<&Deletion> = map.deletions_in(request.database).collect();
        Ok((DeletionList { index: map.index }, self.cx.encoded(&list)?))
    }

    /// Lists the deletions of a database that follow one which the client already has.
    pub(crate) async fn new_deletions(
        &self,
        request: ListNewDeletions,
    ) -> Result<(NewDeletions, Bytes), Failure> {
        let map = self.cx.map_at(request.meta_index).await?;
        let set = map.deletions_of(request.database);
        let new = set.into_iter().flat_map(|set| set.after(request.after));
        let list: Vec<_> = new.map(|(deletion, _)| deletion).collect();
        Ok((NewDeletions { kept: set.map_or(0, |set| set.len() as u64) }, self.cx.encoded(&list)?))
    }

    /// Lists the measurements and fields of which every value up to a version is covered: first
    /// those of all policies, and then those that one policy has dropped.
    pub(crate) async fn drop_list(
        &self,
        peer: &Peer,
        request: ListDrops,
    ) -> Result<(DropList, Bytes), Failure> {
        let map = self.cx.map_at(request.meta_index).await?;
        if !allows(&map, &peer.identity, request.database, Access::WRITE) {
            let detail =
                format!("the client has no grant to write to database {}", request.database);
            return Err(self.cx.failure(Code::Unauthorised, detail));
        }

        let reach = Reach { lowest: request.version, ..Reach::ALL };
        let near = map.deletions_of(request.database).into_iter().flat_map(|set| set.within(reach));
        let newer = near
            .map(|(deletion, _)| deletion)
            .filter(|deletion| request.version <= deletion.version);

        let mut names: Vec<(Option<&Bytes>, &Option<Bytes>)> = Vec::new();
        let mut in_policies = Vec::new();
        for Deletion { request, .. } in newer {
            let predicate = &request.predicate;
            if let Some(policy) = request.dropped_in() {
                let listed = predicate.measurements_in_policy().into_iter().flatten();
                in_policies
                    .extend(listed.map(|measurement| (policy, measurement, &predicate.field)));
            }
            match predicate.whole_measurements() {
                Some(listed) => names
                    .extend(listed.iter().map(|measurement| (Some(measurement), &predicate.field))),
                None if predicate.is_by_names_alone() => names.push((None, &predicate.field)),
                None => {}
            }
        }

        Ok((DropList {}, self.cx.encoded(&(names, in_policies))?))
    }
}

/// The map's record of this very request, which its nonce identifies.
fn recorded<'m>(map: &'m ClusterMap, request: &DeletionRequest) -> Option<&'m Deletion> {
    map.deletions_of(request.database)?.of_nonce(request.nonce)
}

/// Finds a shard that the deletion affects and for which these nodes are not a quorum. Returns a
/// message that names it and its other owners.
fn shard_without_quorum(
    map: &ClusterMap,
    request: &DeletionRequest,
    nodes: &BTreeSet<NodeId>,
) -> Option<String> {
    let groups = map.database(request.database)?.policies.iter().flat_map(|policy| {
        policy
            .groups
            .iter()
            .filter(|group| request.predicate.overlaps(policy.id, group.start, group.end))
    });
    let mut affected = groups.flat_map(|group| &group.shards);
    let shard = affected.find(|shard| !meets_every_quorum(map, shard, nodes))?;
    let others = shard.owners.iter().filter(|owner| !nodes.contains(owner));
    let others: Vec<String> = others.map(|owner| map.name_of(*owner)).collect();
    Some(format!(
        "too few replicas of shard {} answer (no answer from {})",
        shard.id,
        others.join(", ")
    ))
}
