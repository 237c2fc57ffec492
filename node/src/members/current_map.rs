//! Brings this node's map up to date, by asking the other members how far their logs reach.
//!
//! Invariants: only answers that were given after the request began count. A data directory that is
//! known to be an old copy does not count as a witness, because it has forgotten entries.
//! [`crate::meta`] evaluates the answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::NodeId,
    message::{Failure, MetaLog, MetaLogEnd},
};
use quorate_transport::{connection::Connection, pool::PeerState};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::ClusterMembership;

/// The pause before a member is asked again. A new leader may have replaced the end of its log
/// meanwhile.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

impl ClusterMembership {
    /// The end of this node's metadata log. Fails if other nodes may not rely on it.
    pub(crate) async fn meta_log(&self) -> Result<MetaLogEnd, Failure> {
        self.await_freshness().await;
        if self.has_forgotten() || self.replaced().is_some() {
            let detail = "the data directory of this node is an old copy, or has lost its metadata";
            return Err(self.cx.failure(Code::NotReady, detail));
        }
        self.cx.meta.durable_end().map_err(|error| self.cx.failure(error.code(), error.to_string()))
    }

    /// Waits until this node's map is current. Fails with `NoLeader` if no majority of the voters
    /// answers, and does so at once if they are known to be down. Fails with `DeadlineExceeded` if
    /// they have entries that do not arrive in time.
    pub(crate) async fn catch_up(&self, deadline: Instant) -> Result<(), Failure> {
        let mut ends = BTreeMap::new();
        if timeout_at(deadline, self.collect(&mut ends, deadline)).await == Ok(true) {
            return Ok(());
        }
        let position = self.cx.meta.position();
        if position.is_ok_and(|position| position.is_majority(ends.keys().copied())) {
            let detail = "it has not received the newest metadata yet";
            return Err(self.cx.failure(Code::DeadlineExceeded, detail));
        }
        Err(self.cx.failure(Code::NoLeader, "it reaches no majority of the voting nodes"))
    }

    /// Collects the ends of the members' logs until they prove that the map is current. Returns
    /// false if too few voters can be asked, or if this node is behind and its disk keeps it from
    /// catching up.
    async fn collect(&self, ends: &mut BTreeMap<NodeId, MetaLogEnd>, deadline: Instant) -> bool {
        // `asked` has the members with a request under way. Each is asked again after it has
        // answered.
        let mut connections = self.cx.pool.changes();
        let mut asked = BTreeSet::new();
        let mut answers = JoinSet::new();
        let mut own = std::pin::pin!(self.meta_log());
        asked.insert(self.cx.node);
        let mut has_own = false;

        loop {
            connections.mark_unchanged();
            let Ok(position) = self.cx.meta.position() else { return false };
            if position.is_current(ends) {
                return true;
            }
            if self.cx.meta.is_stuck()
                && ends
                    .values()
                    .any(|end| end.applied > position.applied.max(self.cx.meta.map().index.0))
            {
                return false;
            }

            let members = position.members.iter().copied();
            let may_answer = |node: &NodeId| ends.contains_key(node) || self.may_answer(*node);
            if !position.is_majority(members.clone().filter(may_answer)) {
                return false;
            }

            for node in members {
                let connection = self.cx.pool.peer(node).and_then(|peer| peer.connection());
                if let Some(connection) = connection.filter(|_| asked.insert(node)) {
                    answers.spawn(request_log_end(node, connection, Duration::ZERO, deadline));
                }
            }

            tokio::select! {
                biased;
                end = &mut own, if !has_own => {
                    has_own = true;
                    ends.extend(end.ok().map(|end| (self.cx.node, end)));
                }
                Some(Ok((node, end))) = answers.join_next() => {
                    // Keep a member's first answer, unless its log has become shorter since.
                    let is_better = |end: &MetaLogEnd| ends.get(&node).is_none_or(|old| end.last < old.last);
                    let better = end.filter(is_better);
                    ends.extend(better.map(|end| (node, end)));
                    match self.cx.pool.peer(node).and_then(|peer| peer.connection()) {
                        Some(connection) => drop(answers.spawn(request_log_end(node, connection, RETRY_PAUSE, deadline))),
                        None => drop(asked.remove(&node)),
                    }
                }
                () = self.cx.meta.applies_beyond(position.applied) => {
                    // This node's own log may have become shorter, too.
                    if let Some((old, new)) = ends.get_mut(&self.cx.node).zip(self.cx.meta.durable_end().ok()) {
                        old.last = old.last.min(new.last);
                    }
                }
                Ok(()) = connections.changed() => {}
            }
        }
    }

    /// Whether a member is connected, or its first dial has not ended yet.
    fn may_answer(&self, node: NodeId) -> bool {
        let state = self.cx.pool.peer(node).map(|peer| peer.state());
        node == self.cx.node
            || matches!(state, Some(PeerState::Connecting | PeerState::Up(_) | PeerState::Trial(_)))
    }
}

/// Asks a member for the end of its log, after a pause.
async fn request_log_end(
    node: NodeId,
    connection: Arc<Connection>,
    pause: Duration,
    deadline: Instant,
) -> (NodeId, Option<MetaLogEnd>) {
    if !pause.is_zero() {
        sleep(pause).await;
    }
    let answer = connection.request(&MetaLog {}, Bytes::new(), deadline).await;
    (node, answer.ok().map(|(end, _)| end))
}
