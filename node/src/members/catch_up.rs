//! Brings the metadata log of a node that has just started up to the leader's.
//!
//! A leader sends only the entries that it believes a follower to lack. So a node whose log was
//! lost, or restored from a copy, proposes a no-op command. Replicating that command shows the
//! leader the gap.
//!
//! Invariant: a node that has lost its metadata neither votes nor leads until two conditions hold.
//! It has the log of a leader, and enough other voters follow that leader that every majority which
//! included this node also includes one of them. By then the node again has every log entry and
//! every vote that the cluster relied on.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use quorate_protocol::{
    change::Change,
    id::NodeId,
    message::{Notice, Propose, Standing},
};
use quorate_transport::connection::Connection;
use tokio::time::{Instant, sleep};

use super::{ClusterMembership, log_order::RaftLogReport};
use crate::{context::NodeContext, members::recovery::standing_of, notice::notice};

/// How often the node checks the leader's log.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member may take to answer, in ms.
const ANSWER_TIMEOUT_MS: u32 = 2_000;

fn deadline() -> Instant {
    Instant::now() + Duration::from_millis(ANSWER_TIMEOUT_MS.into())
}

/// Runs until the node leads or has caught up.
pub(crate) async fn run(membership: Arc<ClusterMembership>) {
    // Each holds the leader and this node's last log index at that moment. A log that is behind,
    // and has not moved between two checks, is stuck. It gets one no-op for that position.
    let mut last_check = None;
    let mut last_proposal = None;
    while membership.cx.meta.leads().is_none() {
        sleep(POLL_INTERVAL).await;
        let Some(leader) = membership.cx.meta.known_leader() else { continue };

        // Ask the leader where its log ends. A node that has lost its metadata ("has forgotten")
        // also asks the other members, because they must confirm that leader.
        let mut members: BTreeMap<NodeId, Arc<Connection>> =
            membership.cx.pool.up().into_iter().map(|member| (member.node(), member)).collect();
        members.retain(|node, _| *node == leader || membership.cx.meta.has_forgotten());
        let standings =
            join_all(members.values().map(|member| standing_of(member, deadline()))).await;
        let lead =
            standings.iter().find(|standing| standing.node == leader && standing.failure.is_none());
        let own = membership.cx.meta.end();
        let Some(lead) = lead else { continue };
        let Some(own) = own else { continue };

        if (own.term, Some(own.author), own.last) < lead.rank() {
            let now = Some((leader, own.last));
            let is_stuck = std::mem::replace(&mut last_check, now) == now && last_proposal != now;
            if is_stuck && propose_noop(&membership.cx, &members[&leader]).await {
                last_proposal = now;
            }
        } else if !membership.cx.meta.has_forgotten() {
            return;
        } else if is_confirmed(membership.cx.node, lead, &standings) {
            match membership.cx.meta.set_forgotten(false).await {
                Ok(()) => {
                    tracing::info!("this node's metadata is restored, and the node votes again");
                    return membership.hold_elections();
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot record that the metadata is restored; this node does not vote yet"
                    )
                }
            }
        }
    }
}

/// Asks the leader to append a no-op command. Returns whether it did.
async fn propose_noop(cx: &NodeContext, leader: &Arc<Connection>) -> bool {
    let Ok(change) = Change::PrecreateGroups { wanted: Vec::new() }.encode() else { return false };
    let request =
        Propose { deadline_ms: ANSWER_TIMEOUT_MS, forwarded: false, after: cx.routing.index() };
    let max_bytes = cx.config.transport.max_message as usize;
    leader.exchange(&request, change, deadline(), max_bytes).await.is_ok()
}

/// Whether the node `own` may vote again: its lost vote cannot have elected another leader or
/// committed other entries. In each list of voters, the other voters that follow the leader must be
/// at least half of the list. It is also enough that each other voter follows the leader or reports
/// a failure, such as a lost log, because then no better log exists.
fn is_confirmed(own: NodeId, lead: &Standing, standings: &[RaftLogReport]) -> bool {
    let report_of = |voter: &NodeId| {
        standings.iter().find(|standing| standing.node == *voter && standing.alive)
    };
    let follows = |voter: &NodeId| {
        report_of(voter).is_some_and(|standing| standing.leader == Some(lead.node))
    };
    let reports_failure =
        |voter: &NodeId| report_of(voter).is_some_and(|standing| standing.failure.is_some());
    let confirms = |voters: &Vec<NodeId>| {
        let mut others = voters.iter().filter(|voter| **voter != own);
        2 * others.clone().filter(|voter| follows(voter)).count() >= voters.len()
            || others.all(|voter| follows(voter) || reports_failure(voter))
    };
    follows(&lead.node) && lead.voters.iter().all(confirms)
}

impl ClusterMembership {
    /// Reports that the metadata was lost, and what the node waits for.
    pub(crate) fn forgotten_notice(&self) -> Option<Notice> {
        let detail = "the metadata of this node was damaged or missing, so it keeps its data, but \
                      does not vote until other members restore it. Start those that are down, or \
                      name one with --join HOST:PORT. If there are none, restore the data \
                      directory from a backup, or move it away to start a new cluster";
        let has_no_map = self.cx.meta.map().node(self.cx.node).is_none();
        self.cx.meta.has_forgotten().then(|| notice("metadata_lost", has_no_map, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether node 1, one of so many voters, may vote again when node 2 leads.
    fn confirmed(voters: u64, following: &[u64], without_a_log: &[u64]) -> bool {
        let up = |node: &u64| Standing { node: NodeId(*node), alive: true, ..Standing::default() };
        let follower = |node| Standing { leader: Some(NodeId(2)), ..up(node) };
        let lost = |node| Standing { failure: Some("lost".to_owned()), ..up(node) };
        let all = following.iter().map(follower).chain(without_a_log.iter().map(lost));
        let lead = Standing { voters: vec![(1..=voters).map(NodeId).collect()], ..up(&2) };
        is_confirmed(NodeId(1), &lead, &all.map(RaftLogReport::from).collect::<Vec<_>>())
    }

    #[test]
    fn a_node_votes_again_once_every_majority_has_a_witness() {
        assert!(confirmed(2, &[2], &[]));
        assert!(!confirmed(3, &[2], &[]), "nodes 1 and 3 may have elected node 3");
        assert!(confirmed(3, &[2, 3], &[]));
        assert!(!confirmed(5, &[2, 3], &[]));
        assert!(confirmed(5, &[2, 3, 4], &[]));
        assert!(!confirmed(5, &[3, 4, 5], &[]), "the leader has no majority any more");
        assert!(confirmed(3, &[2], &[3]), "nobody has another log");
        assert!(!confirmed(5, &[2, 3], &[4]));
    }
}
