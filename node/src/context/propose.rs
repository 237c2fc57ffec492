//! Proposes changes of the metadata: through Raft on the leader, and through the leader on every other node.
//!
//! Invariants: a forwarded request is never forwarded again. While the lead is being handed over, a proposal waits for
//! the successor. The caller has checked that the change is allowed. The leader ends no group early while a member is
//! silent, unless the group can end without it.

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

use super::{Context, audit};
use crate::{disk_watch::SUSPECT, meta::MetaError};

/// How long a member may take to answer before a group is ended.
const ROLL_CALL: Duration = Duration::from_secs(1);

impl Context {
    /// Proposes a change on behalf of this node itself.
    pub(crate) async fn propose(
        &self,
        change: Change,
        deadline_ms: u32,
    ) -> Result<Proposed, Failure> {
        let request = Propose { deadline_ms, forwarded: false, after: self.routing.index() };
        let deadline = Instant::now() + Duration::from_millis(deadline_ms.into());
        let action = audit::describe::change(&self.meta.map(), &change);
        let (proposed, _) = self.submit_with_room(request, change, deadline).await?;
        if let Some(action) = action.filter(|_| audit::is_accepted(&proposed)) {
            let own = self.pool.dialer().introduction();
            audit::write(&action, &self.name_of(self.node), &own.addr, audit::DONE);
        }
        Ok(proposed)
    }

    /// Proposes a change, or forwards it. A forwarded change also returns the leader's map updates since `request.after`.
    pub(crate) async fn submit(
        &self,
        request: Propose,
        change: Change,
        deadline: Instant,
    ) -> Result<(Proposed, Option<Bytes>), Failure> {
        loop {
            self.check_author()?;
            if let Change::EndGroup { group, .. } = change
                && self.meta.leads().is_some()
            {
                self.check_all_answer(group).await?;
            }
            if self.meta.leads().is_some() {
                Box::pin(self.grow_before(&change, deadline)).await;
            }
            let at_ns = self.time_for(&change)?;
            // A known leader may still be unusable: it may be this node, whose disk is full, or this node's log may not
            // have its address yet.
            let known = self.meta.known_leader();
            let asked = self.meta.propose_at(at_ns, change.clone(), deadline).await;
            let (failure, leader) = match asked {
                Ok(proposed) => {
                    let map = self.meta.wait_for(proposed.index, deadline).await;
                    map.map_err(|error| self.meta_failure(&error))?;
                    return Ok((proposed, None));
                }
                Err(MetaError::Forward { leader }) if !request.forwarded => {
                    match self.forward(request, &change, leader.id, deadline).await {
                        Ok((proposed, updates)) => return Ok((proposed, Some(updates))),
                        Err(failure) if failure.code == Code::NoLeader => {
                            (failure, Some(leader.id))
                        }
                        Err(failure) => return Err(failure),
                    }
                }
                Err(error @ MetaError::NoLeader) => (self.meta_failure(&error), known),
                Err(error) => return Err(self.meta_failure(&error)),
            };
            // A leader that hands over has a successor at once. An election takes longer, so the caller decides
            // whether to wait for it.
            if Instant::now() >= deadline || !self.meta.follows_other(leader, deadline).await {
                return Err(failure);
            }
        }
    }

    /// Fails unless the members that a truncation needs answer now. Otherwise it would hold up writes until it is given up.
    async fn check_all_answer(&self, group: GroupId) -> Result<(), Failure> {
        let (map, deadline) = (self.meta.map(), Instant::now() + ROLL_CALL);
        let members = Vec::from_iter(
            map.nodes.iter().filter(|it| it.is_member() && it.id != self.node).map(|it| it.id),
        );
        // A member whose disk hangs answers here, but could not answer the truncation.
        let is_sick = |it: Vitals| {
            it.is_withdrawn
                || Duration::from_millis(it.sync_ms.max(it.blocked_read_ms).into()) >= 4 * SUSPECT
        };
        let ask = |node| async move {
            self.read_vitals(node, deadline).await.is_none_or(is_sick).then_some(node)
        };
        let silent =
            Vec::from_iter(join_all(members.into_iter().map(ask)).await.into_iter().flatten());
        let needed = map.group(group).and_then(|(_, it)| self.needed_to_end(&map, it, &silent));
        needed.map(|node| map.name_of(node)).map_or(Ok(()), |silent| {
            let detail = format!("node {silent} does not answer; see 'quorate status'");
            Err(self.failure(Code::NotReady, detail))
        })
    }

    /// Asks the leader to propose a change.
    async fn forward(
        &self,
        request: Propose,
        change: &Change,
        leader: NodeId,
        deadline: Instant,
    ) -> Result<(Proposed, Bytes), Failure> {
        if self.connection(leader).is_some_and(|it| it.welcome().minor < change.required_minor()) {
            let nodes = self.name_of(leader);
            return Err(self.meta_failure(&MetaError::Earlier { nodes }));
        }
        let left = deadline.saturating_duration_since(Instant::now()).as_millis();
        let deadline_ms = u32::try_from(left).unwrap_or(u32::MAX);
        let request = Propose { deadline_ms, forwarded: true, ..request };
        let change = change.encode();
        let change = change.map_err(|why| self.failure(Code::Internal, why.to_string()))?;
        self.ask_leader(leader, &request, change, deadline).await
    }

    /// The time at which a change is applied. A change that deletes by age gets the trusted time.
    fn time_for(&self, change: &Change) -> Result<u64, Failure> {
        match change {
            Change::ExpireGroups { .. } | Change::PruneTombstones { .. } => {
                let detail = "too few members' clocks are known to tell what is over";
                self.clocks.trusted().ok_or_else(|| self.failure(Code::NotReady, detail))
            }
            _ => Ok(self.clocks.now()),
        }
    }

    /// Passes a request on to the leader, with its author. Once another node leads, the former one counts as lost.
    pub(crate) async fn ask_leader<R: Request + Clone>(
        &self,
        leader: NodeId,
        request: &R,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(R::Reply, Bytes), Failure> {
        let deposed = async {
            // The second wait ends at once, unless the news of another leader was out of date.
            self.meta.succeeded(leader).await;
            // A leader that has handed over has answered first, and that answer may still be on its way.
            sleep(Duration::from_millis(2 * self.config.meta.heartbeat_ms)).await;
            self.meta.succeeded(leader).await;
            self.failure(Code::NoLeader, format!("{} no longer leads", self.name_of(leader)))
        };
        tokio::select! {
            biased;
            answer = self.pass_on(leader, request, payload, deadline) => answer,
            failure = deposed => Err(failure),
        }
    }

    async fn pass_on<R: Request + Clone>(
        &self,
        leader: NodeId,
        request: &R,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(R::Reply, Bytes), Failure> {
        use quorate_transport::connection::RequestError;
        let connection = self.connection(leader);
        let leader = self.name_of(leader);
        let Some(connection) = connection else {
            return Err(self.failure(Code::NoLeader, format!("leader {leader} is unreachable")));
        };
        let most = self.config.transport.max_message as usize;
        let request = self.for_leader(&connection, request.clone(), deadline).await?;
        match connection.exchange(&request, payload, deadline, most).await {
            Ok(reply) => Ok(reply),
            Err(RequestError::Failure(failure)) => Err(failure),
            Err(error) => {
                let detail = format!("leader {leader}, op {:#06x}: {error}", R::OP);
                Err(self.failure(Code::NoLeader, detail))
            }
        }
    }
}
