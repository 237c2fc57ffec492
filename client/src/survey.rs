//! The status of all members, from one node: a client that reaches any node sees all of them.
//!
//! Invariants: one node answers for all, and its own map says who they are. Another node is asked if the first gives no
//! answer, or reports that node as silent although this client reaches it: the first may be the one that is cut off. A
//! member counts as silent only if it has answered none of them. Called through [`crate::Client`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId},
    message::{Member, MemberReport, Survey, Surveyed},
};
use tokio::time::{Instant, timeout_at};

use crate::{
    connection::{Connection, RequestError},
    core::Core,
    error::Error,
};

/// Bytes of an answer at most: of many nodes with many shards.
const MAX_ANSWER: usize = 256 << 20;
/// How much longer than its members the node that was asked may take.
const GRACE: Duration = Duration::from_secs(1);

/// The answer of every member, or the reason why there is none.
#[derive(Clone, Debug)]
pub struct ClusterReport {
    /// The node that asked the others.
    pub node: NodeId,
    /// The index of its map.
    pub meta_index: MetaIndex,
    /// The members in that map, by id.
    pub members: Vec<(NodeId, Result<MemberReport, String>)>,
}

/// Asks one node after the other, until one answers; each gives the members `timeout` to answer.
pub(crate) async fn survey(core: &Core, timeout: Duration) -> Result<ClusterReport, Error> {
    let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    let request = Survey { deadline_ms, forwarded: false };
    let mut changes = core.pool.changes();
    if core.pool.up().is_empty() {
        let up = async { while core.pool.up().is_empty() && changes.changed().await.is_ok() {} };
        // Without one, the loop below has nobody to ask.
        let _ = timeout_at(Instant::now() + timeout, up).await;
    }
    let (mut asked, mut failed) = (Vec::new(), None);
    let mut known: Option<ClusterReport> = None;
    loop {
        let may_add = |connection: &Arc<Connection>| {
            let node = connection.node();
            !asked.contains(&node) && known.as_ref().is_none_or(|known| known.said(node).is_none())
        };
        let Some(connection) = core.pool.up().into_iter().find(may_add) else { break };
        asked.push(connection.node());
        match ask(core, &connection, request, Instant::now() + timeout + GRACE).await {
            Ok(report) => known = known.into_iter().chain([report]).reduce(ClusterReport::merge),
            Err(error) => failed = Some(error),
        }
    }
    known.ok_or_else(|| {
        failed.unwrap_or_else(|| {
            let why = core.last_failure().unwrap_or_else(|| "no node is up".to_owned());
            unreachable("all nodes".to_owned(), why)
        })
    })
}

async fn ask(
    core: &Core,
    connection: &Arc<Connection>,
    request: Survey,
    deadline: Instant,
) -> Result<ClusterReport, Error> {
    let answer = connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER).await;
    let asked = core.name_of(connection.node());
    let (surveyed, payload) = answer.map_err(|error| match error {
        RequestError::Failure(failure) => {
            Error::refused(failure.code, format!("node {asked}: {}", failure.detail))
        }
        other => unreachable(format!("node {asked}"), other.to_string()),
    })?;
    let members = postcard::from_bytes(&payload).map_err(|why| {
        let detail = format!("node {asked} sent a list that cannot be read: {why}");
        Error::refused(Code::Malformed, detail)
    })?;
    let report = report(surveyed, members);
    // The client may be following the map of a node that is cut off.
    core.topology.want(report.meta_index);
    // A member that has answered another node is alive.
    for (node, _) in report.members.iter().filter(|(_, said)| said.is_ok()) {
        core.pool.nudge(*node);
    }
    Ok(report)
}

impl ClusterReport {
    fn said(&self, node: NodeId) -> Option<&MemberReport> {
        self.members.iter().find(|(member, _)| *member == node)?.1.as_ref().ok()
    }

    /// The report with the newer map, or else with more answers, completed by the answers of the other.
    fn merge(self, other: Self) -> Self {
        let worth = |report: &Self| {
            (report.meta_index, report.members.iter().filter(|(_, said)| said.is_ok()).count())
        };
        let (mut better, worse) =
            if worth(&other) > worth(&self) { (other, self) } else { (self, other) };
        for (node, said) in better.members.iter_mut().filter(|(_, said)| said.is_err()) {
            if let Some(answer) = worse.said(*node) {
                *said = Ok(answer.clone());
            }
        }
        better
    }
}

fn report(Surveyed { node, meta_index }: Surveyed, members: Vec<Member>) -> ClusterReport {
    let members = members.into_iter().map(|member| (member.node, member.report())).collect();
    ClusterReport { node, meta_index, members }
}

fn unreachable(seeds: String, reason: String) -> Error {
    Error::Unreachable { seeds, reason }
}
