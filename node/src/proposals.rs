//! Proposes changes of the metadata: through Raft on the leader, and through the leader on every
//! other node.
//!
//! The submodules have the rules that depend on the cluster's live state, and so cannot be part of
//! the state machine: how long a new group is, whether a group can end, and when the limits on
//! names rise.
//!
//! Invariants: a forwarded request is never forwarded again. While leadership is being handed over,
//! a proposal waits for the successor. The caller has checked that the change is allowed. The
//! leader ends no group early while a member is silent, unless the group can end without it.
//! Without a median of the members' clocks, nothing expires.

pub(crate) mod group_end;
pub(crate) mod group_length;
pub(crate) mod name_limits;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{
    change::Change,
    code::Code,
    id::{GroupId, NodeId},
    message::{Failure, Propose, Proposed, Request, Vitals},
};
use tokio::time::{Instant, sleep};

use crate::context::{NodeContext, audit, author::ForwardedRequest};
use crate::{disk_watch::SUSPECT, meta::MetaError};

/// How long a member may take to answer before a group is ended.
const VITALS_TIMEOUT: Duration = Duration::from_secs(1);

/// Proposes a change on behalf of this node itself.
pub(crate) async fn propose(
    cx: &NodeContext,
    change: Change,
    deadline_ms: u32,
) -> Result<Proposed, Failure> {
    let request = Propose { deadline_ms, forwarded: false, after: cx.routing.index() };
    let deadline = Instant::now() + Duration::from_millis(deadline_ms.into());
    let action = audit::describe::change(&cx.meta.map(), &change);
    name_limits::raise_before(cx, request, &change, deadline).await?;
    let (proposed, _) = submit(cx, request, change, deadline).await?;
    if let Some(action) = action.filter(|_| audit::is_accepted(&proposed)) {
        let own = cx.pool.dialer().introduction();
        audit::write(&action, &cx.name_of(cx.node), &own.addr, audit::DONE);
    }
    Ok(proposed)
}

/// Proposes a change, or forwards it. A forwarded change also returns the leader's map updates
/// since `request.after`.
pub(crate) async fn submit(
    cx: &NodeContext,
    request: Propose,
    change: Change,
    deadline: Instant,
) -> Result<(Proposed, Option<Bytes>), Failure> {
    loop {
        cx.check_author()?;
        if let Change::EndGroup { group, .. } = change
            && cx.meta.leads().is_some()
        {
            check_all_answer(cx, group).await?;
        }
        if cx.meta.leads().is_some() {
            Box::pin(group_length::grow_before(cx, &change, deadline)).await;
        }

        let (at_ns, command) = command_for(cx, &change)?;
        // A known leader may still be unusable: it may be this node, whose disk is full, or this
        // node's log may not have its address yet.
        let known = cx.meta.known_leader();
        let asked = cx.meta.propose_at(at_ns, command, deadline).await;
        let (failure, leader) = match asked {
            Ok(proposed) => {
                let map = cx.meta.wait_for(proposed.index, deadline).await;
                map.map_err(|error| cx.meta_failure(&error))?;
                return Ok((proposed, None));
            }
            Err(MetaError::Forward { leader }) if !request.forwarded => {
                match forward(cx, request, &change, leader.id, deadline).await {
                    Ok((proposed, updates)) => return Ok((proposed, Some(updates))),
                    Err(failure) if failure.code == Code::NoLeader => (failure, Some(leader.id)),
                    Err(failure) => return Err(failure),
                }
            }
            Err(error @ MetaError::NoLeader) => (cx.meta_failure(&error), known),
            Err(error) => return Err(cx.meta_failure(&error)),
        };

        // After a handover, the next leader is known at once, so retry. An election takes longer,
        // so the caller decides whether to wait for it.
        if Instant::now() >= deadline || !cx.meta.follows_other(leader, deadline).await {
            return Err(failure);
        }
    }
}

/// Fails unless the members that a truncation needs answer now. Otherwise the truncation would
/// block writes until it is abandoned.
async fn check_all_answer(cx: &NodeContext, group: GroupId) -> Result<(), Failure> {
    let map = cx.meta.map();
    let deadline = Instant::now() + VITALS_TIMEOUT;
    let members: Vec<_> = map
        .nodes
        .iter()
        .filter(|node| node.is_member() && node.id != cx.node)
        .map(|node| node.id)
        .collect();
    // A member whose disk hangs answers here, but could not answer the truncation.
    let is_sick = |vitals: Vitals| {
        vitals.is_withdrawn
            || Duration::from_millis(vitals.sync_ms.max(vitals.blocked_read_ms).into())
                >= 4 * SUSPECT
    };
    let ask = |node| async move {
        cx.read_vitals(node, deadline).await.is_none_or(is_sick).then_some(node)
    };
    let silent: Vec<_> =
        join_all(members.into_iter().map(ask)).await.into_iter().flatten().collect();
    let needed =
        map.group(group).and_then(|(_, group)| group_end::needed_to_end(&map, group, &silent));
    needed.map(|node| map.name_of(node)).map_or(Ok(()), |silent| {
        let detail = format!("node {silent} does not answer");
        Err(cx.failure(Code::NotReady, detail))
    })
}

/// Asks the leader to propose a change.
async fn forward(
    cx: &NodeContext,
    request: Propose,
    change: &Change,
    leader: NodeId,
    deadline: Instant,
) -> Result<(Proposed, Bytes), Failure> {
    if cx
        .connection(leader)
        .is_some_and(|connection| connection.welcome().minor < change.required_minor())
    {
        let nodes = cx.name_of(leader);
        return Err(cx.meta_failure(&MetaError::Earlier { nodes }));
    }

    let left = deadline.saturating_duration_since(Instant::now()).as_millis();
    let deadline_ms = u32::try_from(left).unwrap_or(u32::MAX);
    let request = Propose { deadline_ms, forwarded: true, ..request };
    let change = change.encode();
    let change = change.map_err(|why| cx.failure(Code::Internal, why.to_string()))?;
    ask_leader(cx, leader, &request, change, deadline).await
}

/// The time at which a change is applied, and the command for it. A change that deletes by age gets
/// the trusted time, and leaves out the groups that wait for that time to be confirmed.
fn command_for(cx: &NodeContext, change: &Change) -> Result<(u64, Change), Failure> {
    if !matches!(
        change,
        Change::ExpireGroups { .. }
            | Change::ExpireListedGroups { .. }
            | Change::PruneTombstones { .. }
    ) {
        return Ok((cx.clocks.now(), change.clone()));
    }
    let detail = "too few members have reported their clocks to decide which data has expired";
    let time = cx.clocks.expiry_time_of_leader();
    let time = time.ok_or_else(|| cx.failure(Code::NotReady, detail))?;

    let map = cx.meta.map();
    if let Change::ExpireGroups { grace_ns } = *change
        && time.expired(&map, grace_ns).any(|group| time.spares(group))
    {
        let due = time.expired(&map, grace_ns).filter(|group| !time.spares(group));
        let groups = due.map(|group| group.id).collect();
        return Ok((time.trusted_ns, Change::ExpireListedGroups { grace_ns, groups }));
    }
    Ok((time.trusted_ns, change.clone()))
}

/// Forwards a request to the leader, with its author. Fails with `NoLeader` once another node
/// leads.
pub(crate) async fn ask_leader<R: Request + Clone>(
    cx: &NodeContext,
    leader: NodeId,
    request: &R,
    payload: Bytes,
    deadline: Instant,
) -> Result<(R::Reply, Bytes), Failure> {
    let deposed = async {
        // The second wait ends at once, unless the news of another leader was out of date.
        cx.meta.succeeded(leader).await;
        // A leader answers before it hands over, and that answer may still be in flight.
        sleep(Duration::from_millis(2 * cx.config.meta.heartbeat_ms)).await;
        cx.meta.succeeded(leader).await;
        cx.failure(Code::NoLeader, format!("{} is no longer the leader", cx.name_of(leader)))
    };
    tokio::select! {
        biased;
        answer = send_to_leader(cx, leader, request, payload, deadline) => answer,
        failure = deposed => Err(failure),
    }
}

async fn send_to_leader<R: Request + Clone>(
    cx: &NodeContext,
    leader: NodeId,
    request: &R,
    payload: Bytes,
    deadline: Instant,
) -> Result<(R::Reply, Bytes), Failure> {
    use quorate_transport::connection::RequestError;
    let connection = cx.connection(leader);
    let leader = cx.name_of(leader);
    let Some(connection) = connection else {
        return Err(cx.failure(Code::NoLeader, format!("leader {leader} is unreachable")));
    };
    let max_bytes = cx.config.transport.max_message as usize;
    let request = ForwardedRequest::new(request.clone());
    match connection.exchange(&request, payload, deadline, max_bytes).await {
        Ok(reply) => Ok(reply),
        Err(RequestError::Failure(failure)) => Err(failure),
        Err(error) => {
            let detail = format!("leader {leader}, op {:#06x}: {error}", R::OP);
            Err(cx.failure(Code::NoLeader, detail))
        }
    }
}
