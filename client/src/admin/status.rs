//! Reads the status of one node, or of all members through any node that the client reaches.
//!
//! Invariant: a member is reported as silent only if it has answered none of the nodes that were
//! asked.
//!
//! The client asks one node, which queries all members in its own map. It asks further nodes in
//! these cases:
//!
//! - The first node does not answer.
//! - A member is reported as silent although the client is connected to it. The client asks that
//!   member too, because the first node may be the one that is cut off.
//! - A member is silent, and only one node was asked so far. The client asks one more, because the
//!   network may separate that member from both the client and the first node.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    id::{MetaIndex, NodeId},
    message::{Member, MemberReport, NodeStatus, Status, Survey, Surveyed},
};
use quorate_transport::connection::Connection;
use tokio::time::Instant;

use super::{Admin, node_error};
use crate::{config::deadline_in, error::Error};

/// The largest answer, in bytes. It suffices for many nodes with many shards.
const MAX_ANSWER: usize = 256 << 20;
/// The client asks one node to query all members within a timeout. It waits this much longer for
/// that node's answer.
const ANSWER_GRACE: Duration = Duration::from_secs(1);

/// The status of a cluster. For every member it has the member's own report, or the reason why the
/// member gave none.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterReport {
    /// The node that asked the others.
    pub node: NodeId,
    /// The index of that node's map.
    pub meta_index: MetaIndex,
    /// The members in that map, by id.
    pub members: Vec<(NodeId, Result<MemberReport, String>)>,
}

impl Admin<'_> {
    /// Returns the status of all members. One node asks the others, and gives them `timeout` to
    /// answer. For a member that does not answer, the report has the reason.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node answers at all. [`Error::Refused`] if the last node that
    /// was asked refuses.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn cluster_status(self, timeout: Duration) -> Result<ClusterReport, Error> {
        let begun = Instant::now();
        self.core.reached(deadline_in(timeout)).await?;
        survey(self, timeout.saturating_sub(begun.elapsed())).await
    }

    /// The minor version of the protocol that a node speaks. `None` while the client has no
    /// connection to the node.
    #[doc(hidden)]
    #[must_use]
    pub fn minor_version(self, node: NodeId) -> Option<u16> {
        self.core
            .pool
            .up()
            .iter()
            .find(|connection| connection.node() == node)
            .map(|connection| connection.welcome().minor)
    }

    /// Returns the status of one node.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node is down.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn node_status(self, node: NodeId, timeout: Duration) -> Result<NodeStatus, Error> {
        self.request(node, &Status {}, timeout).await
    }
}

/// Asks the connected nodes in turn. Each gives the members `timeout` to answer.
async fn survey(admin: Admin<'_>, timeout: Duration) -> Result<ClusterReport, Error> {
    let core = admin.core;
    let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    let request = Survey { deadline_ms, forwarded: false };
    core.any_up(deadline_in(timeout)).await;

    let mut asked = Vec::new();
    let mut failed = None;
    let end = deadline_in(timeout);
    let mut known: Option<ClusterReport> = None;
    loop {
        let unasked =
            || core.ranked().into_iter().filter(|connection| !asked.contains(&connection.node()));
        let may_add = |connection: &Arc<Connection>| {
            known.as_ref().is_none_or(|known| known.status_of(connection.node()).is_none())
        };
        let mut next = unasked().find(may_add);
        let has_gap = known
            .as_ref()
            .is_some_and(|known| known.members.iter().any(|(_, status)| status.is_err()));
        if next.is_none() && has_gap && asked.len() == 1 {
            core.first_dials(end).await;
            next = unasked().next();
        }
        let Some(connection) = next else { break };

        asked.push(connection.node());
        match ask(admin, &connection, request, deadline_in(timeout) + ANSWER_GRACE).await {
            Ok(report) => known = known.into_iter().chain([report]).reduce(ClusterReport::merge),
            Err(error) => failed = Some(error),
        }
    }

    known.ok_or_else(|| {
        failed.unwrap_or_else(|| {
            let why = core.last_failure().unwrap_or_else(|| "no node is up".into());
            Error::unreachable("all nodes", why)
        })
    })
}

async fn ask(
    admin: Admin<'_>,
    connection: &Arc<Connection>,
    request: Survey,
    deadline: Instant,
) -> Result<ClusterReport, Error> {
    let answer = connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER).await;
    let core = admin.core;
    let asked = connection.node();
    let (surveyed, payload) = answer.map_err(|error| node_error(&core.name_of(asked), error))?;
    let report = report(surveyed, admin.decode(asked, &payload)?);
    // Tell the client that a map with this index exists. The client may be getting its map from a
    // node that is cut off, and would then not learn of the newer map.
    core.topology.want(report.meta_index);
    // A member that has answered another node is alive, so redial it now if it is disconnected.
    for (node, _) in report.members.iter().filter(|(_, status)| status.is_ok()) {
        core.pool.nudge(*node);
    }
    Ok(report)
}

impl ClusterReport {
    pub(super) fn status_of(&self, node: NodeId) -> Option<&MemberReport> {
        self.members.iter().find(|(member, _)| *member == node)?.1.as_ref().ok()
    }

    /// Merges the status reports of two nodes. It keeps the report with the newer map or, if the
    /// maps are equal, the one in which more members answered. Members that did not answer there
    /// get their status from the other report.
    fn merge(self, other: Self) -> Self {
        let worth = |report: &Self| {
            (report.meta_index, report.members.iter().filter(|(_, status)| status.is_ok()).count())
        };
        let (mut better, worse) =
            if worth(&other) > worth(&self) { (other, self) } else { (self, other) };
        for (node, status) in better.members.iter_mut().filter(|(_, status)| status.is_err()) {
            if let Some(answer) = worse.status_of(*node) {
                *status = Ok(answer.clone());
            }
        }
        better
    }
}

fn report(Surveyed { node, meta_index }: Surveyed, members: Vec<Member>) -> ClusterReport {
    let members = members.into_iter().map(|member| (member.node, member.report())).collect();
    ClusterReport { node, meta_index, members }
}
