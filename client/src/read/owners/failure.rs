//! Records why an owner has failed during a read, and decides when it is tried again.
//!
//! Invariant: a read waits for a failed owner only when it has tried all other owners of the shard,
//! and only for a bounded time.

use std::{collections::VecDeque, fmt, time::Duration};

use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId},
    message::Failure,
};
use quorate_transport::connection::{NotSent, RequestError};
use tokio::time::Instant;

use crate::{core::ClientCore, error::Explanation};

/// Why a read stopped using an owner. If no other owner is left, this becomes the error of the
/// query.
pub(crate) struct OwnerFailure {
    pub(crate) code: Code,
    /// The map index of the node that refused; 0 if no node answered.
    pub(crate) index: MetaIndex,
    pub(crate) reason: Explanation,
    pub(super) outlook: RetryOutlook,
    /// Whether the reason says no more than that the owner has no connection.
    is_only_down: bool,
}

/// Whether an owner that has failed may still answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryOutlook {
    Hopeless,
    /// The connection was lost. The owner may answer on a new one.
    Lost,
    /// The owner has asked the client to retry after this pause.
    Deferred(Duration),
    /// The owner has not failed, but is so slow that the read has switched to healthy owners.
    Stalled,
}

/// The longest time that a read waits for owners that have asked it to retry later. An owner does
/// that while its copy is being compared or repaired, or while it is slow to store the map.
const MAX_DEFERRAL: Duration = Duration::from_secs(30);

/// Failed owners that are worth another attempt. For example, a restarted node answers only on a
/// new connection. When the read has no untried owner left, it asks each failed owner once more,
/// from the series at which it stopped.
#[derive(Default)]
pub(crate) struct OwnerRetries {
    /// Owners whose connection was lost, each with the deadline for a new connection.
    disconnected: Vec<(NodeId, Instant)>,
    /// The number of entries in `disconnected` that have been retried.
    retried_count: usize,
    /// Owners that are not ready to answer yet, and when each may be asked again.
    deferred: VecDeque<(NodeId, Instant)>,
    /// When the read stops waiting for the deferred owners.
    deadline: Option<Instant>,
}

impl OwnerRetries {
    /// Records a failed owner.
    pub(crate) fn note(&mut self, core: &ClientCore, node: NodeId, why: &OwnerFailure) {
        match why.outlook {
            RetryOutlook::Deferred(pause) => {
                self.deferred.push_back((node, Instant::now() + pause))
            }
            RetryOutlook::Lost if self.disconnected.iter().all(|(known, _)| *known != node) => {
                self.disconnected.push((node, Instant::now() + core.config.connect_timeout));
            }
            _ => {}
        }
    }

    /// Records that a series has arrived. A long read may lose the same owner again later, and then
    /// retries it again.
    pub(crate) fn progressed(&mut self) {
        self.disconnected.drain(..std::mem::take(&mut self.retried_count));
        self.deadline = None;
    }

    /// Waits for the next owner whose pause is over, or that has a connection again.
    pub(crate) async fn next(&mut self, core: &ClientCore) -> Option<NodeId> {
        if let Some((node, at)) = self.deferred.pop_front()
            && at < *self.deadline.get_or_insert_with(|| Instant::now() + MAX_DEFERRAL)
        {
            tokio::time::sleep_until(at).await;
            return Some(node);
        }
        while let Some((node, deadline)) = self.disconnected.get(self.retried_count).copied() {
            self.retried_count += 1;
            if core.reconnects(node, deadline).await {
                return Some(node);
            }
        }
        None
    }
}

impl OwnerFailure {
    const fn new(code: Code, reason: Explanation, outlook: RetryOutlook) -> Self {
        Self { code, index: MetaIndex(0), reason, outlook, is_only_down: false }
    }

    /// The initial failure, before any owner was asked.
    pub(crate) fn no_owner() -> Self {
        Self::new(Code::Unavailable, "no replica is up".into(), RetryOutlook::Hopeless)
    }

    pub(crate) fn stalled(core: &ClientCore, node: NodeId) -> Self {
        let reason = format!("node {} has stalled", core.name_of(node));
        Self::new(Code::Unavailable, reason.into(), RetryOutlook::Stalled)
    }

    pub(crate) fn down(core: &ClientCore, node: NodeId) -> Self {
        let name = core.name_of(node);
        let refusal = core.refusal(&[node]);
        let is_only_down = refusal.is_none();
        let reason = match refusal {
            // Report the refusal instead of "down", because the node may be up for other clients.
            Some(why) => why.map_facts(|why| format!("node {name}: {why}")),
            None => format!("node {name} is down").into(),
        };
        let outlook =
            if core.may_reconnect(node) { RetryOutlook::Lost } else { RetryOutlook::Hopeless };
        Self { is_only_down, ..Self::new(Code::Unavailable, reason, outlook) }
    }

    /// Adds the reason of an `earlier` failure to this one, so that an owner that is down does not
    /// hide why another owner has refused.
    pub(crate) fn after(mut self, earlier: &Self) -> Self {
        if self.code == Code::Unavailable
            && matches!(earlier.code, Code::Io | Code::NotReady | Code::StaleMeta)
        {
            self.reason = earlier.reason.clone().join(self.reason);
            self.is_only_down = false;
        }
        self
    }

    /// The reason for the error of a read that this failure has ended. It also names the other
    /// nodes that do not answer.
    pub(super) fn explain(self, core: &ClientCore, owners: &[NodeId]) -> Explanation {
        if self.code != Code::Unavailable {
            return self.reason;
        }
        match core.absent_among(owners) {
            Some(absent) if self.is_only_down => absent,
            _ => core.with_silent_nodes(self.reason),
        }
    }

    /// Counts the failure in a metric.
    pub(crate) fn count(&self) {
        metrics::counter!("quorate_client_query_owners_given_up_total", "code" => self.code.name())
            .increment(1);
    }

    pub(crate) fn failed(core: &ClientCore, node: NodeId, error: &RequestError) -> Self {
        let index = match error {
            RequestError::Failure(failure) => failure.meta_index,
            _ => MetaIndex(0),
        };
        let outlook = match error {
            RequestError::Lost(_) | RequestError::NotSent(NotSent::Disconnected(_)) => {
                RetryOutlook::Lost
            }
            _ if error.code() == Code::ShuttingDown => RetryOutlook::Lost,
            RequestError::Failure(Failure {
                code: Code::NotReady | Code::Io | Code::StaleMeta,
                retry_after_ms: pause @ 1..,
                ..
            }) => RetryOutlook::Deferred(Duration::from_millis((*pause).into())),
            _ => RetryOutlook::Hopeless,
        };
        let reason = Explanation::from_node(&error.describe(&core.name_of(node)));
        Self { code: error.code(), index, reason, outlook, is_only_down: false }
    }

    /// The owner sent an answer that cannot be decoded.
    pub(crate) fn unreadable(core: &ClientCore, node: NodeId, what: impl fmt::Display) -> Self {
        let reason = format!("node {} sent {what}", core.name_of(node));
        Self::new(Code::Internal, reason.into(), RetryOutlook::Hopeless)
    }
}
