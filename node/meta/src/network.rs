//! Sends Raft's messages to peers, over any transport for bytes.
//!
//! This is the client half, and [`super::serve`] is the server half. The node implements
//! [`RaftTransport`] over its connections.
//!
//! Invariants: each call is one request and one answer, both encoded with postcard. Only an append
//! with entries may outlive openraft's time to live ([`super::append`]). A peer that cannot be
//! reached at all gets a [`PeerBackoff`]. After any other failure, openraft tries again soon.

use std::{collections::BTreeSet, future::Future, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::{
    BasicNode, CommittedLeaderId, OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot,
    error::{
        Fatal, NetworkError, RPCError, RaftError, RemoteError, ReplicationClosed, StreamingError,
    },
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
};
use quorate_protocol::{
    encoding::{self, EncodingError},
    id::NodeId,
    map::ClusterMap,
};
use quorate_transport::{backoff::Backoff, env::BoxFuture};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::watch, task::JoinSet, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::{
    append::{self, InFlightAppend},
    command::{LogId, SnapshotMeta, TermVote, Types},
};

/// An index that no log reaches. An append that names it as its previous entry always conflicts,
/// and so changes no log.
const UNREACHABLE_INDEX: u64 = u64::MAX / 2;
/// The first and the longest pause after a peer was unreachable.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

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

/// A snapshot on the wire.
#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotMessage {
    pub(super) vote: TermVote,
    pub(super) meta: SnapshotMeta,
    pub(super) data: Bytes,
}

/// The factory from which openraft gets its connections to peers.
pub(super) struct RaftConnector {
    transport: Arc<dyn RaftTransport>,
    map: watch::Receiver<Arc<ClusterMap>>,
    append_timeout: Duration,
}

impl RaftConnector {
    /// `append_timeout` limits how long an append with entries may be in flight.
    pub(super) fn new(
        transport: Arc<dyn RaftTransport>,
        map: watch::Receiver<Arc<ClusterMap>>,
        append_timeout: Duration,
    ) -> Self {
        Self { transport, map, append_timeout }
    }

    fn choose_route(&self, target: u64, node: &BasicNode) -> PeerRoute {
        PeerRoute {
            transport: Arc::clone(&self.transport),
            map: self.map.clone(),
            target: NodeId(target),
            known_addr: node.addr.clone(),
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
                let answer: Result<append::AppendResult, CallError> = answer.await;
                matches!(answer, Ok(Ok(AppendEntriesResponse::Conflict))).then_some(id)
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

/// An append that carries a vote and nothing else. It fits no log, so it changes none.
pub(super) fn announcement(vote: TermVote) -> append::AppendRequest {
    let leader = CommittedLeaderId::new(vote.leader_id.term, vote.leader_id.node_id);
    let prev_log_id = Some(LogId::new(leader, UNREACHABLE_INDEX));
    append::AppendRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None }
}

impl RaftNetworkFactory<Types> for RaftConnector {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> RaftConnection {
        let route = self.choose_route(target, node);
        let pause =
            PeerBackoff { lengths: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE), running: None };
        RaftConnection {
            route,
            append_timeout: self.append_timeout,
            in_flight: InFlightAppend::default(),
            pause,
        }
    }
}

/// The library's connection to one peer.
pub(super) struct RaftConnection {
    route: PeerRoute,
    /// How long an append with entries may be in flight.
    append_timeout: Duration,
    in_flight: InFlightAppend,
    pause: PeerBackoff,
}

/// Exponential backoff for an unreachable peer. It replaces the library's, which a new connection
/// cannot end.
struct PeerBackoff {
    lengths: Backoff,
    /// The task that sleeps for the current pause. It ends early if the peer reconnects.
    running: Option<AbortOnDropHandle<()>>,
}

impl PeerBackoff {
    /// Waits for the end of the pause. The library cancels this after each heartbeat, and then
    /// calls again.
    async fn end(&mut self) {
        if let Some(running) = &mut self.running {
            let _ = running.await;
        }
        self.running = None;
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
}

type RpcError = RPCError<u64, BasicNode, RaftError<u64>>;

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
        async move {
            let call = transport.call(op, peer, payload?.into(), ttl);
            let answer = tokio::time::timeout(ttl, call)
                .await
                .map_err(|_| CallError::TimedOut)?
                .map_err(CallError::Transport)?;
            encoding::from_bytes(&answer).map_err(CallError::Codec)
        }
    }

    /// Wraps an error of the peer's Raft as openraft expects it.
    fn remote<T, E: std::error::Error>(
        &self,
        answer: Result<T, E>,
    ) -> Result<T, RemoteError<u64, BasicNode, E>> {
        answer.map_err(|error| RemoteError::new(self.target.0, error))
    }
}

/// Why a call brought no answer of the peer's Raft.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(transparent)]
    Transport(TransportError),
    #[error("no answer in time")]
    TimedOut,
    #[error("malformed: {0}")]
    Codec(EncodingError),
}

impl From<CallError> for RpcError {
    fn from(error: CallError) -> Self {
        Self::Network(NetworkError::new(&error))
    }
}

impl RaftNetwork<Types> for RaftConnection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let Self { route, append_timeout, in_flight, pause } = self;
        pause.end().await;
        let send = |request: &append::AppendRequest| {
            AbortOnDropHandle::new(tokio::spawn(route.call(
                RaftOp::Append,
                request,
                *append_timeout,
            )))
        };
        let answer = in_flight.append(rpc, option.hard_ttl(), send).await;
        pause.follow(route, &answer);
        Ok(route.remote(answer?)?)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        let answer = self.route.call(RaftOp::Vote, &rpc, option.hard_ttl()).await?;
        Ok(self.route.remote(answer)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: TermVote,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal<u64>>> {
        let message =
            SnapshotMessage { vote, meta: snapshot.meta, data: Bytes::from(*snapshot.snapshot) };
        let call = async {
            self.pause.end().await;
            self.route.call(RaftOp::Snapshot, &message, option.hard_ttl()).await
        };
        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            answer = call => answer,
        };
        self.pause.follow(&self.route, &answer);
        let answer = answer.map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        Ok(self.route.remote(answer)?)
    }
}
