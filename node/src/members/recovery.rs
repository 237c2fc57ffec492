//! Recovers from a lost majority: decides which node continues, and whether it may.
//!
//! Invariants: the node that continues has the newest metadata of all reachable nodes, and has
//! asked them itself. Recovery is refused while a leader is known, or a majority of the voters is
//! up. It is also refused while a running node cannot report its log, because that log may be
//! newer. This node's map may be an old copy, so it also asks every node that answers at a known
//! address. The decision is saved before it is announced, and a restart carries it out
//! ([`super::succession`]). [`judge`] is pure.
//!
//! A *standing* is a member's report of the end of its metadata log, its voters and its leader.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{
    code::Code,
    id::{ClusterId, NodeId},
    map::ClusterMap,
    message::{Failure, Notice, RaftVoters, Recover, RecoverStep, Recovery, Standing},
};
use quorate_transport::{
    connection::Connection,
    pool::{PeerHandle, PeerState},
};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::{
    ClusterMembership,
    log_order::{self, RaftLogReport},
};
use crate::{
    context::{NodeContext, reach},
    notice::notice,
};

/// The longest deadline, in milliseconds.
const MAX_DEADLINE_MS: u32 = 60_000;
/// How long a candidate may take to report the voters.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);

impl ClusterMembership {
    /// Answers `Recover`: reports the logs of the members, and begins a recovery if that is
    /// requested and allowed.
    pub(crate) async fn recover(
        self: &Arc<Self>,
        request: Recover,
    ) -> Result<(Recovery, Bytes), Failure> {
        let timeout = Duration::from_millis(request.deadline_ms.min(MAX_DEADLINE_MS).into());
        let deadline = Instant::now() + timeout;
        let map = Arc::clone(&self.cx.routing.current().map);

        let mut standings = vec![self.standing()];
        let mut unlisted_nodes = Vec::new();
        // `Tell` asks only for this node's own standing. The other steps collect those of all
        // members.
        if request.step != RecoverStep::Tell {
            let mut asked = JoinSet::new();
            for node in map.active_nodes().filter(|node| node.id != self.cx.node) {
                asked.spawn(ask(self.cx.pool.peer(node.id), node.id, deadline));
            }
            unlisted_nodes = self.unlisted_nodes(&map, deadline).await;
            standings.extend(asked.join_all().await);
            standings.sort_by_key(|standing| standing.node);
        }

        let (newest, refused) = judge(&standings, &map);
        let mut refused = refusal_by_unlisted(&standings, &unlisted_nodes).or(refused);
        let mut cluster = ClusterId(0);
        if request.step == RecoverStep::Begin && refused.is_none() {
            if newest == self.cx.node {
                cluster = self.begin_recovery().await?;
            } else {
                refused =
                    Some(format!("{} has newer metadata; help: ask that node", name(&map, newest)));
            }
        }

        let list = log_order::encode(&standings);
        let list = list.map_err(|why| self.cx.failure(Code::Internal, why.to_string()))?;
        Ok((Recovery { newest, refused, cluster }, list.into()))
    }

    /// Finds the nodes of this cluster that answer at a known address but are not members in `map`.
    /// Returns their names and the state of their logs.
    async fn unlisted_nodes(
        &self,
        map: &ClusterMap,
        deadline: Instant,
    ) -> Vec<(String, RaftLogReport)> {
        let mut addresses: BTreeSet<String> =
            self.freshness.places(Vec::new()).into_iter().collect();
        addresses.extend(
            map.nodes.iter().map(|node| &node.addr).chain(self.second_cluster.addresses()).cloned(),
        );
        addresses.extend(
            self.cx.pool.up().iter().map(|connection| connection.remote_addr().to_string()),
        );
        let dialer = self.cx.pool.dialer();
        addresses.remove(&dialer.introduction().addr);

        // Dialling gets half of the remaining time, which leaves the rest for the question.
        let dialled_by = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let ask = |addr| async move {
            let connection =
                timeout_at(dialled_by, dialer.dial(addr, NodeId(0))).await.ok()?.ok()?;
            if map.active_nodes().any(|member| member.id == connection.node()) {
                return None;
            }
            let who = format!("{} at {addr}", connection.identity().name());
            Some((who, standing_of(&connection, deadline).await))
        };
        join_all(addresses.iter().map(String::as_str).map(ask))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// The state of this node's own metadata log.
    fn standing(&self) -> RaftLogReport {
        if self.cx.meta.has_forgotten() {
            return cannot_report(
                self.cx.node,
                "it has lost its metadata, and does not vote; help: stop it and try again",
            );
        }
        if self.freshness.is_old() && !self.cx.pool.up().is_empty() {
            let why = "its data directory is an old copy, which does not vote; help: stop it and try \
                 again";
            return cannot_report(self.cx.node, why);
        }

        let leader = self.cx.meta.leader().filter(|_| self.cx.meta.leaderless().is_none());
        let leader = leader.map(|peer| peer.id);
        match self.cx.meta.end() {
            Some(end) => RaftLogReport {
                author: Some(end.author),
                standing: Standing {
                    node: self.cx.node,
                    alive: true,
                    failure: None,
                    term: end.term,
                    last: end.last,
                    applied: end.applied,
                    voters: end.voters,
                    leader,
                },
            },
            None => cannot_report(
                self.cx.node,
                "its metadata store is not running; help: see 'quorate status', and restart it",
            ),
        }
    }

    /// Reports that a majority of the voters has been down for a long time, and names the remedy.
    pub(crate) fn majority_notice(&self) -> Option<Notice> {
        self.cx.meta.leaderless()?;
        let lost_after = Duration::from_millis(self.cx.config.meta.lost_after_ms);
        let is_lost = |node: &NodeId| match self.cx.pool.peer(*node).map(|peer| peer.state()) {
            Some(PeerState::Down { since, .. }) => since.elapsed() >= lost_after,
            _ => false,
        };

        // During a change of members there are two lists of voters, and each needs a majority.
        let configs = self.cx.meta.electorate();
        let decides = |voters: &&Vec<NodeId>| {
            2 * voters.iter().filter(|voter| !is_lost(voter)).count() > voters.len()
        };
        let voters = configs.iter().find(|voters| !decides(voters))?;

        let map = &self.cx.routing.current().map;
        let lost: Vec<String> =
            voters.iter().filter(|voter| is_lost(voter)).map(|node| name(map, *node)).collect();
        let detail = format!(
            "{} have been down for a long time, so the cluster cannot create databases, shard \
             groups or fields: start them, or, if they are lost for good, run 'quorate node-ctl \
             recover'",
            lost.join(", ")
        );
        Some(notice("majority_lost", false, detail))
    }

    /// Saves the irrevocable decision that this node founds a successor cluster. The next start
    /// carries it out.
    async fn begin_recovery(&self) -> Result<ClusterId, Failure> {
        let seconds = self.cx.env.clock.wall_ns() / 1_000_000_000;
        let since = u32::try_from(seconds).unwrap_or(u32::MAX);
        let tail = self.cx.cluster.successor(since, 0).founder_tail(self.cx.node);
        let cluster = self.cx.cluster.successor(since, tail);
        let begun = self.found_successor(cluster).await;
        begun.map_err(|error| self.cx.failure(Code::Io, error.to_string()))?;
        tracing::warn!(
            "recovering from the lost majority: this node continues as cluster {:032x}, which \
             the lost nodes may join later",
            cluster.0
        );
        Ok(cluster)
    }
}

/// The state of a member's log, or the reason why it is unknown.
async fn ask(peer: Option<PeerHandle>, node: NodeId, deadline: Instant) -> RaftLogReport {
    let Some(peer) = peer else {
        return unanswered(node, "no connection to the node has been attempted yet".to_owned());
    };
    match reach(&peer, deadline).await {
        Ok(connection) => standing_of(&connection, deadline).await,
        Err(why) => unanswered(node, why),
    }
}

/// The state of the log at the other end of a connection, or the reason why it is unknown.
pub(super) async fn standing_of(connection: &Arc<Connection>, deadline: Instant) -> RaftLogReport {
    let node = connection.node();
    let left = deadline.saturating_duration_since(Instant::now());
    let deadline_ms = u32::try_from(left.as_millis()).unwrap_or(MAX_DEADLINE_MS);
    let request = Recover { deadline_ms, step: RecoverStep::Tell };
    let max_bytes = connection.welcome().max_frame as usize;
    match connection.exchange(&request, Bytes::new(), deadline, max_bytes).await {
        Ok((_, list)) => log_order::decode(&list, node)
            .unwrap_or_else(|| cannot_report(node, "its answer cannot be read")),
        // The node accepted the connection, but may have failed since.
        Err(error) => unanswered(node, error.to_string()),
    }
}

/// Whether `other` and this node are the only voters, both by the newest configuration that `other`
/// has and by the newest that it knows to be committed.
pub(super) async fn are_all_voters(cx: &NodeContext, other: NodeId) -> bool {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let two = if other < cx.node { [other, cx.node] } else { [cx.node, other] };
    // A node without a map has connections, but no peers.
    let connection = match cx.pool.peer(other) {
        Some(peer) => reach(&peer, deadline).await.ok(),
        None => cx.pool.up().into_iter().find(|connection| connection.node() == other),
    };
    let Some(connection) = connection else { return false };
    if standing_of(&connection, deadline).await.voters != [two] {
        return false;
    }
    let answer = connection.request(&RaftVoters {}, Bytes::new(), deadline).await;
    answer.is_ok_and(|(committed, _)| committed.voters.is_some_and(|voters| voters == two))
}

/// The report for a member that is up but cannot report its log.
fn cannot_report(node: NodeId, why: &str) -> RaftLogReport {
    Standing { node, alive: true, failure: Some(why.to_owned()), ..Standing::default() }.into()
}

/// The report for a member that does not answer.
fn unanswered(node: NodeId, why: String) -> RaftLogReport {
    Standing { node, failure: Some(why), ..Standing::default() }.into()
}

fn name(map: &ClusterMap, node: NodeId) -> String {
    map.node(node).map_or_else(|| format!("node {node}"), |node| node.name.clone())
}

/// Returns the reason for a refusal if a node outside this node's map has a leader or newer
/// metadata.
fn refusal_by_unlisted(
    members: &[RaftLogReport],
    unlisted_nodes: &[(String, RaftLogReport)],
) -> Option<String> {
    let newest = members.iter().map(RaftLogReport::rank).max();
    let (who, stranger) = unlisted_nodes
        .iter()
        .find(|(_, report)| report.leader.is_some() || Some(report.rank()) > newest)?;
    let has = if stranger.leader.is_some() { "a working majority" } else { "newer metadata" };
    Some(format!(
        "the data directory of the node that was asked is an old copy: it does not know {who}, \
         which has {has}; help: run 'quorate status' with --connect and that address"
    ))
}

/// Returns the node with the newest metadata, and the reason for refusing a recovery if there is
/// one.
fn judge(standings: &[RaftLogReport], map: &ClusterMap) -> (NodeId, Option<String>) {
    let names = |nodes: &[NodeId]| {
        let names: Vec<String> = nodes.iter().map(|node| name(map, *node)).collect();
        names.join(", ")
    };

    let reported = standings.iter().filter(|standing| standing.failure.is_none());
    // Of equal logs, prefer the one that is applied further, and then the lowest node id.
    let newest = reported
        .clone()
        .max_by_key(|report| (report.rank(), report.applied, u64::MAX - report.node.0));
    let Some(newest) = newest else {
        return (NodeId(0), Some("no node has reported the state of its metadata log".to_owned()));
    };

    let refuse = |why: String| (newest.node, Some(why));
    if let Some((node, leader)) =
        reported.clone().find_map(|report| Some((report.node, report.leader?)))
    {
        return refuse(format!(
            "no recovery is needed: {} is the leader, as {} reports",
            name(map, leader),
            name(map, node)
        ));
    }

    let alive: BTreeSet<NodeId> =
        standings.iter().filter(|standing| standing.alive).map(|standing| standing.node).collect();
    if let Some(cannot_report) =
        standings.iter().find(|standing| standing.alive && standing.failure.is_some())
    {
        let why = cannot_report.failure.as_deref().unwrap_or_default();
        return refuse(format!("{} is up, but {why}", name(map, cannot_report.node)));
    }

    let majority = |voters: &Vec<NodeId>| {
        2 * voters.iter().filter(|voter| alive.contains(voter)).count() > voters.len()
    };
    if newest.voters.iter().all(majority) {
        let up: Vec<NodeId> = alive.iter().copied().collect();
        return refuse(format!(
            "{} are up, which is a majority of the voting nodes, so they will elect a leader \
             within seconds",
            names(&up)
        ));
    }

    (newest.node, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standing(node: u64, term: u64, last: u64, voters: &[&[u64]]) -> RaftLogReport {
        let of = |ids: &&[u64]| ids.iter().copied().map(NodeId).collect();
        Standing {
            node: NodeId(node),
            alive: true,
            term,
            last,
            applied: last,
            voters: voters.iter().map(of).collect(),
            ..Standing::default()
        }
        .into()
    }

    fn down(node: u64) -> RaftLogReport {
        unanswered(NodeId(node), "no answer".to_owned())
    }

    fn judged(standings: &[RaftLogReport]) -> (u64, Option<String>) {
        let (newest, refused) = judge(standings, &ClusterMap::default());
        (newest.0, refused)
    }

    #[test]
    fn the_newest_survivor_goes_on_and_only_without_a_majority() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(judged(&[down(1), down(2), standing(3, 4, 9, three)]), (3, None));
        let (newest, why) = judged(&[down(1), standing(2, 4, 9, three), standing(3, 4, 8, three)]);
        assert_eq!(newest, 2);
        assert!(why.unwrap().contains("will elect a leader"));
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let survivors = [standing(4, 3, 90, five), standing(5, 4, 8, five)];
        let all = [&[down(1), down(2), down(3)][..], &survivors].concat();
        assert_eq!(judged(&all), (5, None), "a later term outweighs a longer log");
    }

    #[test]
    fn the_second_leader_of_a_term_outweighs_a_longer_log_of_the_first() {
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let by = |author, report| RaftLogReport { author: Some(NodeId(author)), ..report };
        let first = by(1, standing(1, 4, 90, five));
        let second = by(2, standing(5, 4, 8, five));
        let all = [first.clone(), down(2), down(3), down(4), second.clone()];
        assert_eq!(judged(&all), (5, None));
        let stranger = |report: &RaftLogReport| [("n9".to_owned(), report.clone())];
        assert!(
            refusal_by_unlisted(&all[..1], &stranger(&second)).unwrap().contains("newer metadata")
        );
        assert_eq!(refusal_by_unlisted(&all[4..], &stranger(&first)), None);
    }

    #[test]
    fn both_sides_of_a_change_of_voters_need_a_majority() {
        let joint: &[&[u64]] = &[&[1, 2, 3], &[2, 3]];
        let up = [down(1), down(2), standing(3, 1, 5, joint)];
        assert_eq!(judged(&up), (3, None));
        let stuck = [standing(1, 1, 5, joint), down(2), standing(3, 1, 5, joint)];
        assert_eq!(judged(&stuck), (1, None), "n2 alone keeps the second side from deciding");
        let whole = [down(1), standing(2, 1, 5, joint), standing(3, 1, 5, joint)];
        assert!(judged(&whole).1.is_some());
    }

    #[test]
    fn a_leader_or_a_member_that_cannot_tell_holds_it_up() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let led = Standing { leader: Some(NodeId(1)), ..standing(3, 1, 5, three).standing }.into();
        assert!(judged(&[down(1), down(2), led]).1.unwrap().contains("node 1 is the leader"));
        let all = [down(1), cannot_report(NodeId(2), "it is old"), standing(3, 1, 5, three)];
        assert_eq!(judged(&all), (3, Some("node 2 is up, but it is old".to_owned())));
        assert!(judged(&[down(1), cannot_report(NodeId(2), "it is old")]).1.is_some());
    }
}
