//! What operators ask of single nodes: how they are, what they store, what they keep for others.
//!
//! Invariant: the node that is asked answers for itself; only [`Client::survey`] asks any node, about all of them.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    id::{NodeId, Sequence, ShardId},
    message::{
        Fate, HandOn, HandedOn, HintFate, Hints, HintsDo, HintsDone, MarkInfo, NodeStatus,
        QueueVerified, Repaired, Request, ShardState, Status, Verified,
    },
};
use tokio::time::Instant;

use crate::{
    Client,
    connection::RequestError,
    error::Error,
    hints::{self, HintStream},
    repair::{self, RepairRange, RepairReport},
    shard::{self, BucketDigest, DigestRange},
    survey::{self, ClusterReport},
};

impl Client {
    /// Digests of one node's copy of a shard, one for each bucket of time that has values.
    ///
    /// # Errors
    /// [`Error::Refused`] with the node's code, such as `NotOwner`, or `Io` if something stored is
    /// damaged; [`Error::Unreachable`] if it is down or does not answer in time.
    pub async fn shard_digest(
        &self,
        shard: ShardId,
        node: NodeId,
        range: DigestRange,
        timeout: Duration,
    ) -> Result<Vec<BucketDigest>, Error> {
        shard::digest(&self.core, shard, node, range, timeout).await
    }

    /// How much one node has of each of its shards.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it is down.
    pub async fn shard_states(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Vec<ShardState>, Error> {
        shard::states(&self.core, node, timeout).await
    }

    /// Has one owner of a shard fetch what it lacks from the others, and returns when that is done. `told` gets the
    /// progress now and then. If the future is dropped, the node continues.
    ///
    /// # Errors
    /// As [`Client::shard_digest`]; `Unsupported` from nodes of the first release. Owners that are down are no error;
    /// the report names them.
    pub async fn repair(
        &self,
        shard: ShardId,
        node: NodeId,
        range: RepairRange,
        told: impl FnMut(&Repaired),
    ) -> Result<RepairReport, Error> {
        repair::repair(&self.core, shard, node, range, told).await
    }

    /// Has one node read and check its whole copy of a shard, which may take long.
    ///
    /// # Errors
    /// As [`Client::shard_digest`]; damage is no error, but part of the report.
    pub async fn shard_verify(
        &self,
        shard: ShardId,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Verified, Error> {
        shard::verify(&self.core, shard, node, timeout).await
    }

    /// The hints that one node keeps for another.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it is down. Failures to read come through the stream.
    pub async fn hints(
        &self,
        node: NodeId,
        request: Hints,
        timeout: Duration,
    ) -> Result<HintStream, Error> {
        hints::list(&self.core, node, request, timeout).await
    }

    /// Has one node retry or drop hints, durably. After a failure, ask again: the node does the rest.
    ///
    /// # Errors
    /// [`Error::Refused`] with the node's code; what was done before the failure stays done. [`Error::Unreachable`] if
    /// it is down or does not answer in time; then it may still do the work.
    pub async fn hints_do(
        &self,
        node: NodeId,
        request: HintsDo,
        timeout: Duration,
    ) -> Result<HintsDone, Error> {
        hints::act(&self.core, node, request, timeout).await
    }

    /// The repair marks of one node.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it is down.
    pub async fn marks(&self, node: NodeId, timeout: Duration) -> Result<Vec<MarkInfo>, Error> {
        hints::marks(&self.core, node, timeout).await
    }

    /// Has one node read and check all of its hint queues and repair marks, which may take long.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it is down; damage is no error, but part of the report.
    pub async fn hints_verify(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Vec<QueueVerified>, Error> {
        hints::verify(&self.core, node, timeout).await
    }

    /// The status of one node.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it is down.
    pub async fn node_status(&self, node: NodeId, timeout: Duration) -> Result<NodeStatus, Error> {
        self.ask(node, &Status {}, timeout).await
    }

    /// The status of all members. One node asks the others, and gives them `timeout` to answer. For a member that does
    /// not answer, the report has the reason.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node answers at all; [`Error::Refused`] with its code if the last
    /// that was asked refuses.
    pub async fn survey(&self, timeout: Duration) -> Result<ClusterReport, Error> {
        let begun = Instant::now();
        self.core.reached(begun + timeout).await?;
        survey::survey(&self.core, timeout.saturating_sub(begun.elapsed())).await
    }

    /// Asks a holder how a hint ended that [`CopyState::Hinted`](crate::receipt::CopyState::Hinted) names.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it is down.
    pub async fn hint_fate(
        &self,
        holder: NodeId,
        target: NodeId,
        sequence: Sequence,
        timeout: Duration,
    ) -> Result<Fate, Error> {
        let request = HintFate { target, sequence };
        self.ask(holder, &request, timeout).await.map(|answer| answer.fate)
    }

    /// Has a node give its hints to other nodes that are up, before it leaves. The answer says how many it gave away
    /// within `timeout`, and how many are left.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it is down.
    pub async fn hand_on(&self, node: NodeId, timeout: Duration) -> Result<HandedOn, Error> {
        let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        // The node's answer comes after its deadline at the latest.
        self.ask(node, &HandOn { deadline_ms }, timeout + Duration::from_secs(5)).await
    }

    /// One request to one node.
    async fn ask<R: Request>(
        &self,
        node: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, Error> {
        let deadline = Instant::now() + timeout;
        let down = |reason: String| Error::Unreachable {
            seeds: format!("node {}", self.core.name_of(node)),
            reason,
        };
        let connection = self.core.dialled_connection(node, deadline).await?;
        let reply = connection.request(request, Bytes::new(), deadline).await;
        reply.map(|(body, _)| body).map_err(|error| match error {
            RequestError::Failure(failure) => Error::refused(failure.code, failure.detail),
            other => down(other.to_string()),
        })
    }
}
