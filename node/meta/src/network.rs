//! Sends Raft's messages to peers, over any transport for bytes.
//!
//! This is the client half, and [`super::serve`] is the server half. The node implements
//! [`RaftTransport`] over its connections.
//!
//! Invariants: each call is one request and one answer ([`super::message`]). openraft waits for a
//! call as long as it takes, so each has a time limit here, and all end when the node stops. A
//! peer that cannot be reached at all gets a [`PeerBackoff`]. After any other failure, openraft
//! tries again soon.

use std::{collections::BTreeSet, future::Future, iter, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::{
    BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
};
use quorate_protocol::{
    encoding::{self, EncodingError},
    id::NodeId,
    map::ClusterMap,
};
use quorate_transport::{backoff::Backoff, env::BoxFuture};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::watch, task::JoinSet, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    MetaConfig,
    command::{Snapshot, TermVote, Types},
    message::{
        AppendAnswer, AppendRequest, PeerError, SnapshotMessage, StopCause, VoteMessage,
        announcement,
    },
};

/// The first and the longest pause after a peer was unreachable.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// openraft's own pause after repeated failures. It only keeps a retry from spinning.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A member and where to dial it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its id.
    pub id: NodeId,
    /// `HOST:PORT`.
    pub addr: String,
}

/// The kind of a Raft message. These are the ops `0x0040` to `0x0042` of the wire protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftOp {
    /// Log entries or a heartbeat. These are small and frequent, and useless when late.
    Append,
    /// A candidate's request for a vote.
    Vote,
    /// A whole snapshot; may be large.
    Snapshot,
}

/// Why a message brought no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// There is no connection and none could be made.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The connection failed, the peer answered with a failure, or the time was up.
    #[error("{0}")]
    Network(String),
}

/// The future that [`RaftTransport::call`] returns.
pub type TransportFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Bytes, TransportError>> + Send + 'a>>;

/// Carries Raft's messages. Dropping the future gives up on the call.
pub trait RaftTransport: Send + Sync + 'static {
    /// Sends `payload` to `peer`, whose node hands it to [`super::Meta::serve`], and returns the
    /// answer's payload. It should give up after `ttl`, a dial included.
    fn call(&self, op: RaftOp, peer: Peer, payload: Bytes, ttl: Duration) -> TransportFuture<'_>;

    /// Whether a message to this node could be sent now. A transport that cannot tell says yes.
    fn is_connected(&self, _node: NodeId) -> bool {
        true
    }

    /// Returns when there is another connection to this node than at the call. A transport that
    /// cannot tell never returns.
    #[doc(hidden)]
    fn reconnected(&self, _node: NodeId) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Whether a node says within `ttl` that it has no leader. A transport that cannot ask says
    /// yes.
    fn lacks_leader(&self, _node: NodeId, _ttl: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    /// Asks `peer` to stand for election at once, which hands it to [`super::Meta::stand`], on
    /// behalf of the leader of `term`. The answer is empty.
    fn stand(&self, peer: Peer, _term: u64, _ttl: Duration) -> TransportFuture<'_> {
        let unknown = format!("node {} cannot be asked to become the leader", peer.id);
        Box::pin(async { Err(TransportError::Unreachable(unknown)) })
    }
}

/// The factory from which openraft gets its connections to peers.
pub(super) struct RaftConnector {
    pub(super) transport: Arc<dyn RaftTransport>,
    pub(super) map: watch::Receiver<Arc<ClusterMap>>,
    pub(super) config: Arc<MetaConfig>,
    /// Ends all calls.
    pub(super) stop: CancellationToken,
}

impl RaftConnector {
    fn choose_route(&self, target: u64, node: &BasicNode) -> PeerRoute {
        PeerRoute {
            transport: Arc::clone(&self.transport),
            map: self.map.clone(),
            target: NodeId(target),
            known_addr: node.addr.clone(),
            stop: self.stop.clone(),
        }
    }

    /// Sends `peers` a vote and nothing else, and returns the peers that accept it. Returns as soon
    /// as they are `enough`, all have answered, or `limit` has passed. A leader sends its own vote
    /// to find out which peers are up.
    pub(super) async fn announce_vote(
        &self,
        vote: TermVote,
        peers: impl IntoIterator<Item = (u64, BasicNode)>,
        limit: Duration,
        enough: impl Fn(&BTreeSet<u64>) -> bool,
    ) -> BTreeSet<u64> {
        let message = announcement(vote);
        let mut asked = JoinSet::new();
        for (id, node) in peers {
            let answer = self.choose_route(id, &node).call(RaftOp::Append, &message, limit);
            asked.spawn(async move {
                // The append continues no log, so a peer that accepts the vote answers with a
                // conflict.
                let answer: Result<Result<AppendAnswer, PeerError>, CallError> = answer.await;
                matches!(answer, Ok(Ok(AppendAnswer::Conflict))).then_some(id)
            });
        }
        let until = Instant::now() + limit;
        let mut taken = BTreeSet::new();
        while !enough(&taken)
            && let Ok(Some(answer)) = tokio::time::timeout_at(until, asked.join_next()).await
        {
            taken.extend(answer.ok().flatten());
        }
        taken
    }
}

impl RaftNetworkFactory<Types> for RaftConnector {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> RaftConnection {
        let route = self.choose_route(target, node);
        let pause =
            PeerBackoff { lengths: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE), running: None };
        RaftConnection { route, config: Arc::clone(&self.config), pause }
    }
}

/// A connection to one peer. openraft has one for entries, one for heartbeats and one for a
/// snapshot, so a follower hears its leader while a large message is on its way.
pub(super) struct RaftConnection {
    route: PeerRoute,
    config: Arc<MetaConfig>,
    pause: PeerBackoff,
}

impl RaftConnection {
    /// Sends a request, after the pause that an earlier one has caused.
    async fn call_after_pause<Q: Serialize + Sync, A: DeserializeOwned>(
        &mut self,
        op: RaftOp,
        request: &Q,
        ttl: Duration,
    ) -> Result<A, CallError> {
        self.route.stop.run_until_cancelled(self.pause.end()).await;
        let answer = self.route.call(op, request, ttl).await;
        self.pause.follow(&self.route, &answer);
        answer
    }
}

/// Exponential backoff for an unreachable peer. It replaces the library's, which a new connection
/// cannot end, and which heartbeats ignore.
struct PeerBackoff {
    lengths: Backoff,
    /// The task that sleeps for the current pause. It ends early if the peer reconnects.
    running: Option<AbortOnDropHandle<()>>,
}

impl PeerBackoff {
    /// Waits for the end of the pause.
    async fn end(&mut self) {
        if let Some(running) = self.running.take() {
            let _ = running.await;
        }
    }

    /// Begins a pause if a call has found its peer unreachable.
    fn follow<T>(&mut self, route: &PeerRoute, ended: &Result<T, CallError>) {
        if !matches!(ended, Err(CallError::Transport(TransportError::Unreachable(_)))) {
            self.lengths.reset();
            return;
        }
        let over =
            tokio::time::timeout(self.lengths.step(), route.transport.reconnected(route.target));
        self.running = Some(AbortOnDropHandle::new(tokio::spawn(async { _ = over.await })));
    }
}

/// The transport and the address by which one peer is reached.
struct PeerRoute {
    transport: Arc<dyn RaftTransport>,
    map: watch::Receiver<Arc<ClusterMap>>,
    target: NodeId,
    /// The peer's address when it became a member. It is used only while the map lacks the node.
    known_addr: String,
    stop: CancellationToken,
}

impl PeerRoute {
    /// Sends a request; the answer comes if the future is not dropped.
    fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        op: RaftOp,
        request: &Q,
        ttl: Duration,
    ) -> impl Future<Output = Result<A, CallError>> + Send + 'static + use<Q, A> {
        let payload = encoding::to_vec(request).map_err(CallError::Codec);
        let peer = Peer {
            id: self.target,
            addr: match self.map.borrow().node(self.target) {
                Some(node) => node.addr.clone(),
                None => self.known_addr.clone(),
            },
        };
        let transport = Arc::clone(&self.transport);
        let stop = self.stop.clone();
        async move {
            let call = tokio::time::timeout(ttl, transport.call(op, peer, payload?.into(), ttl));
            let answer = stop
                .run_until_cancelled(call)
                .await
                .ok_or(CallError::Stopping)?
                .map_err(|_| CallError::TimedOut)?
                .map_err(CallError::Transport)?;
            encoding::from_bytes(&answer).map_err(CallError::Codec)
        }
    }
}

/// Why a call brought no answer of the peer's Raft.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    Transport(TransportError),
    #[error("no answer in time")]
    TimedOut,
    #[error("malformed: {0}")]
    Codec(EncodingError),
    #[error("this node is stopping")]
    Stopping,
}

impl From<CallError> for RPCError<Types> {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Stopping => unreachable(error),
            _ => Self::Network(NetworkError::new(&error)),
        }
    }
}

/// A failure that an immediate retry would meet again.
fn unreachable(error: impl std::error::Error + 'static) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&error))
}

/// `pre_vote` and `transfer_leader` keep their defaults, which send nothing. The protocol has no
/// such messages, and [`super::pre_vote`] and [`super::handover`] do those jobs.
impl RaftNetworkV2<Types> for RaftConnection {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        // Entries may take as long as a snapshot, or they would never cross a slow link. A lost
        // heartbeat holds up the next one, which must come before the follower campaigns.
        let ttl = Duration::from_millis(if request.entries.is_empty() {
            self.config.election_timeout_ms
        } else {
            self.config.snapshot_timeout_ms
        });
        let answer: Result<AppendAnswer, PeerError> =
            self.call_after_pause(RaftOp::Append, &request, ttl).await?;

        let result = answer.map_err(unreachable)?.result_of(&request);
        Ok(result.ok_or(CallError::Codec(EncodingError::Invalid))?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let message = VoteMessage { vote: request.vote, last_log_id: request.last_log_id };
        let answer: Result<VoteResponse<Types>, PeerError> =
            self.route.call(RaftOp::Vote, &message, option.hard_ttl()).await?;
        answer.map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: TermVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let message = SnapshotMessage { vote, meta: snapshot.meta, data: snapshot.snapshot.into() };
        let call = self.call_after_pause(RaftOp::Snapshot, &message, option.hard_ttl());
        let answer: Result<SnapshotResponse<Types>, StopCause> = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            answer = call => answer.map_err(RPCError::from)?,
        };
        Ok(answer.map_err(unreachable)?)
    }

    fn backoff(&self) -> Option<openraft::network::Backoff> {
        Some(openraft::network::Backoff::new(iter::repeat(RETRY_PAUSE)))
    }
}
