//! An established QUIC connection to one node, from the arrival of `Welcome` on.
//!
//! The connection uses credit-based flow control: each request needs a permit, which reserves a
//! request slot and credit for its payload.
//!
//! Invariants: permits bound the credit in use and the number of open requests, and only an answer
//! releases the permit of a sent request. The connection is closed if the peer owes answers and
//! stays silent for `mute_after`. Every request ends in exactly one of three ways: an answer, a
//! typed failure, or a lost connection. A cancelled request holds nothing once it has ended,
//! wherever it was waiting. No lock is held across an await.
//!
//! [`Dialer::dial`] creates connections and [`crate::pool`] keeps them. Writes, hint delivery, Raft
//! and queries use them.

mod close;
mod dial;
mod error;
mod listen;
mod slow;
mod stream;
mod trust;
mod unresponsive;

use std::{
    fmt,
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use quinn::VarInt;
use quorate_certs::Identity;
use quorate_protocol::message::nature::is_credited;
use quorate_protocol::{
    code::Close,
    frame::{Frame, MAX_PAYLOAD, Message},
    hello::{Introduction, Welcome},
    id::NodeId,
    message::{Failure, Request},
};
use rustls_pki_types::CertificateDer;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, TryAcquireError, watch},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

pub use dial::{Dialer, Greeter, Local, client_config, peer_chain};
pub use error::{ConnectError, Lost, NotSent, RequestError, alert, alert_text};
pub use slow::{SlowPlace, Slowness};
pub use stream::ReplyStream;

use self::{dial::DialerTls, listen::StreamingCalls};
use crate::{
    direct::{PipeByteCounts, StreamOpener},
    lane::{
        AbandonedStage, Class, FEW_BYTES, HeldPermits, LANES, MultiplexedLane,
        framed::{FrameReader, FrameWriter, StreamError},
        lane_for, passes_bulk,
    },
    usage::{ConnectionUsage, NodeTraffic},
};

/// The answer to a request: its body and its payload.
pub type Reply<R> = (<R as Request>::Reply, Bytes);

/// A reservation for one request: a request slot and credit for its payload. The reservation is
/// released when the request is answered, or when the permit is dropped unused.
#[derive(Debug)]
pub struct Permit {
    held: HeldPermits,
    bytes: usize,
    connection_id: u64,
}

/// An open connection. Dropping the last handle closes it.
pub struct Connection {
    quic: quinn::Connection,
    opener: StreamOpener,
    welcome: Welcome,
    introduction: Option<Introduction>,
    identity: Identity,
    /// The certificate that this side presented.
    own_certificate: CertificateDer<'static>,
    /// The identity in that certificate.
    own_identity: Identity,
    lanes: [Arc<MultiplexedLane>; LANES.len()],
    /// Payload bytes that the peer still accepts. Together with `small_write_credit` they are at
    /// most `credit_limit`.
    credit: Arc<Semaphore>,
    /// The part of the credit that is kept for small writes beside a bulk load.
    small_write_credit: Arc<Semaphore>,
    credit_limit: usize,
    /// Slots for open requests.
    request_slots: Arc<Semaphore>,
    /// Slots for dedicated streams.
    stream_slots: Arc<Semaphore>,
    /// The share of the stream slots that queries may use. The rest is reserved for metadata, which
    /// writes wait for.
    query_slots: Arc<Semaphore>,
    /// The places of slow queries, by [`Slowness`].
    slow_query_slots: [Arc<Semaphore>; 2],
    /// Slots for dedicated streams whose answers have no end.
    subscription_slots: Arc<Semaphore>,
    /// The endless answers that share a stream.
    streaming_calls: Arc<StreamingCalls>,
    /// Total number of request slots, of stream slots, and of slots for endless streams.
    slot_totals: (usize, usize, usize),
    state: Arc<ConnectionState>,
    id: u64,
}

/// The facts about the peer that the handshake has established.
struct HandshakeOutcome {
    /// The peer's answer to `Hello`.
    welcome: Welcome,
    /// The introduction that followed the `Welcome`, if the peer sent one.
    introduction: Option<Introduction>,
    /// The identity in the peer's certificate.
    identity: Identity,
}

/// The id of the next connection. quinn's own ids are addresses in memory, so a new connection
/// could pass for the one before it.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// State that a connection shares with its tasks.
#[derive(Debug, Default)]
struct ConnectionState {
    /// Why this side closed the connection, if it did.
    given_up: OnceLock<Lost>,
    /// Number of dedicated streams that are waiting for a frame from the peer.
    streams_awaiting_frame: AtomicUsize,
    /// Wakes the silence detector when a request starts to wait for the peer.
    request_started: Notify,
    /// Cancelled when the CA of the peer's certificate is no longer trusted.
    ca_distrusted: CancellationToken,
    /// The traffic of a direct connection, which QUIC does not see.
    byte_counts: PipeByteCounts,
}

impl ConnectionState {
    fn lost(&self, error: &quinn::ConnectionError) -> Lost {
        match self.given_up.get() {
            Some(lost) => lost.clone(),
            None => Lost::from(error),
        }
    }

    /// Closes the connection from this side. If it is closed twice, the first reason is kept.
    fn give_up(
        &self,
        quic: &quinn::Connection,
        lanes: &[Arc<MultiplexedLane>],
        why: Lost,
        code: Close,
        reason: &str,
    ) {
        let lost = self.given_up.get_or_init(|| why);
        for lane in lanes {
            lane.fail(lost);
        }
        quic.close(close_code(code), reason.as_bytes());
    }
}

impl Connection {
    /// Takes over a connection whose `Welcome` has arrived, with a stream for each lane.
    fn start(
        opener: StreamOpener,
        handshake: HandshakeOutcome,
        lanes: Vec<(FrameWriter, FrameReader)>,
        tls: watch::Receiver<Arc<DialerTls>>,
        own_certificate: CertificateDer<'static>,
        own_identity: Identity,
        dialer: &Dialer,
    ) -> Arc<Self> {
        let HandshakeOutcome { welcome, introduction, identity } = handshake;
        let config = dialer.config();
        let tasks = dialer.tasks();

        let limit = usize::try_from(welcome.credit)
            .unwrap_or(usize::MAX)
            // Semaphores take at most u32 at once, and one frame is far less.
            .min(Semaphore::MAX_PERMITS.min(u32::MAX as usize));
        let spare = limit.saturating_sub(MAX_PAYLOAD).min(FEW_BYTES);
        let is_quiet = dial::is_quiet(&own_identity);
        let requests = config.max_requests.max(1) as usize;

        let dedicated = (config.max_streams() as usize).saturating_sub(LANES.len()).max(1);
        let streams = Arc::new(Semaphore::new(dedicated));
        let calls = StreamingCalls::new(requests, tasks);
        let endless = config.max_streams() as usize - 1;
        let slots = (requests, dedicated, endless);
        let query_streams = (dedicated * 3 / 4).max(1);

        let state =
            ConnectionState { byte_counts: opener.byte_counts.clone(), ..Default::default() };
        let connection = Self {
            quic: opener.quic.clone(),
            opener,
            welcome,
            introduction,
            identity,
            own_certificate,
            own_identity,
            lanes: LANES.map(|_| MultiplexedLane::new()),
            credit: Arc::new(Semaphore::new(limit - spare)),
            small_write_credit: Arc::new(Semaphore::new(spare)),
            credit_limit: limit,
            request_slots: Arc::new(Semaphore::new(requests)),
            stream_slots: streams,
            subscription_slots: Arc::new(Semaphore::new(endless)),
            streaming_calls: calls,
            query_slots: Arc::new(Semaphore::new(query_streams)),
            slow_query_slots: slow::slow_query_semaphores(query_streams),
            slot_totals: slots,
            state: Arc::new(state),
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
        };

        for ((class, lane), (writer, reader)) in LANES.iter().zip(&connection.lanes).zip(lanes) {
            writer.set_priority(class.priority());
            tasks.spawn(connection.run_lane_half(Arc::clone(lane).write(*class, writer)));
            tasks.spawn(connection.run_lane_half(Arc::clone(lane).read(reader)));
        }
        tasks.spawn(unresponsive::watch(
            connection.quic.clone(),
            Arc::clone(&connection.state),
            connection.lanes.clone(),
            config.clone(),
            is_quiet,
            dialer.stop().clone(),
        ));
        tasks.spawn(trust::watch(
            connection.quic.clone(),
            Arc::clone(&connection.state),
            connection.lanes.clone(),
            tls,
            config.connect_timeout,
        ));

        Arc::new(connection)
    }

    /// Runs the reading or writing half of a lane. When the half ends, the whole connection ends.
    fn run_lane_half(
        &self,
        half: impl Future<Output = Result<(), StreamError>> + Send + 'static,
    ) -> impl Future<Output = ()> + Send + 'static {
        let quic = self.quic.clone();
        let state = Arc::clone(&self.state);
        let lanes = self.lanes.clone();
        async move {
            match half.await {
                Ok(()) => {}
                Err(StreamError::Connection(error)) => {
                    let lost = state.lost(&error);
                    for lane in &lanes {
                        lane.fail(&lost);
                    }
                }
                Err(error) if error.is_violation() => {
                    let reason = error.to_string();
                    let why = Lost::Protocol(reason.clone());
                    state.give_up(&quic, &lanes, why, Close::Protocol, &reason);
                }
                Err(error) => {
                    // The peer ends its lanes, after the last answer, when it is about to leave.
                    let why = Lost::Closed { code: Close::Shutdown, reason: error.to_string() };
                    state.give_up(&quic, &lanes, why, Close::Done, "lane ended");
                }
            }
        }
    }

    /// The node that answered; 0 while it has not joined a cluster.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.welcome.node
    }

    /// The `Welcome` message that the peer sent during the handshake.
    #[must_use]
    pub fn welcome(&self) -> &Welcome {
        &self.welcome
    }

    /// The peer's introduction, or `None` if it has sent none.
    #[must_use]
    pub const fn introduction(&self) -> Option<&Introduction> {
        self.introduction.as_ref()
    }

    /// The identity in the peer's certificate.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The certificate that this side presented.
    #[must_use]
    pub fn own(&self) -> &CertificateDer<'static> {
        &self.own_certificate
    }

    /// The identity in the certificate that this side presented.
    #[must_use]
    pub fn own_identity(&self) -> &Identity {
        &self.own_identity
    }

    /// Waits until the peer's CA is no longer trusted. This connection then ends soon; a new
    /// connection succeeds if the peer has a new certificate.
    pub(crate) async fn outdated(&self) {
        self.state.ca_distrusted.cancelled().await;
    }

    /// The address of the peer.
    #[must_use]
    pub fn remote_addr(&self) -> SocketAddr {
        canonical(self.quic.remote_address())
    }

    /// An id that no other connection of this process has, or has had.
    #[must_use]
    pub fn stable_id(&self) -> u64 {
        self.id
    }

    /// Traffic since the connection was established.
    #[must_use]
    pub fn traffic(&self) -> NodeTraffic {
        let stats = self.quic.stats();
        NodeTraffic {
            node: self.node(),
            connection: self.stable_id(),
            sent_bytes: stats.udp_tx.bytes + self.state.byte_counts.sent(),
            received_bytes: stats.udp_rx.bytes + self.state.byte_counts.received(),
            lost_packets: stats.path.lost_packets,
            mtu: stats.path.current_mtu,
            rtt: self.rtt(),
            mtu_probes: stats.path.sent_plpmtud_probes,
        }
    }

    /// The smoothed round trip time.
    #[must_use]
    pub fn rtt(&self) -> std::time::Duration {
        self.quic.rtt()
    }

    /// The shortest round trip time that the connection has seen on its present path.
    #[doc(hidden)]
    #[must_use]
    pub fn min_rtt(&self) -> std::time::Duration {
        self.quic.min_rtt()
    }

    /// Whether the node is in this process, so that requests reach it through memory.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_direct(&self) -> bool {
        self.opener.is_direct()
    }

    /// Payload bytes that can be sent now without waiting for credit.
    #[must_use]
    pub fn credit_left(&self) -> usize {
        self.credit.available_permits() + self.small_write_credit.available_permits()
    }

    /// Number of unanswered requests, including abandoned requests.
    #[must_use]
    pub fn open_requests(&self) -> usize {
        self.lanes.iter().map(|lane| lane.open()).sum()
    }

    /// Resources that the connection holds for unanswered requests.
    #[must_use]
    pub fn usage(&self) -> ConnectionUsage {
        let taken = |of: usize, left: &Semaphore| of.saturating_sub(left.available_permits());
        ConnectionUsage {
            requests: self.open_requests(),
            places: taken(self.slot_totals.0, &self.request_slots),
            credit_bytes: self.credit_limit.saturating_sub(self.credit_left()),
            streams: taken(self.slot_totals.1, &self.stream_slots)
                + taken(self.slot_totals.2, &self.subscription_slots),
            owed: self.state.streams_awaiting_frame.load(Ordering::Relaxed),
        }
    }

    /// Why the connection is gone, if it is.
    #[must_use]
    pub fn lost(&self) -> Option<Lost> {
        Some(self.state.lost(&self.quic.close_reason()?))
    }

    /// Waits until the connection is gone.
    pub async fn closed(&self) -> Lost {
        let error = self.quic.closed().await;
        self.state.lost(&error)
    }

    /// Closes the connection at once; unanswered requests are lost.
    pub fn close(&self, code: Close, reason: &str) {
        self.state.give_up(&self.quic, &self.lanes, Lost::Local, code, reason);
    }

    /// Reserves a slot and credit for a request with `bytes` of payload. Waits for them until
    /// `deadline`.
    ///
    /// # Errors
    /// [`RequestError::NotSent`] if the payload is too large for the peer, the deadline passes, or
    /// the connection is lost.
    pub async fn reserve(&self, bytes: usize, deadline: Instant) -> Result<Permit, RequestError> {
        match self.try_reserve(bytes) {
            // Box the wait, which is rare, so that the future of every request stays small.
            Err(RequestError::NotSent(NotSent::Full)) => {
                Box::pin(self.wait_for_permit(bytes, deadline)).await
            }
            result => result,
        }
    }

    async fn wait_for_permit(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Permit, RequestError> {
        metrics::counter!("quorate_client_credit_waits_total").increment(1);
        let need = self.need(bytes)?;
        let acquire = async {
            let request = Arc::clone(&self.request_slots).acquire_owned().await;
            let credit = match need {
                0 => None,
                need => Some(match self.credit_at_once(need) {
                    Ok(credit) => Ok(credit),
                    Err(_) => Arc::clone(&self.credit).acquire_many_owned(need).await,
                }),
            };
            (request, credit.transpose())
        };
        tokio::select! {
            biased;
            lost = self.closed() => Err(RequestError::NotSent(NotSent::Disconnected(lost))),
            got = timeout_at(deadline, acquire) => match got {
                Ok((Ok(request), Ok(credit))) => Ok(self.permit(request, credit, bytes)),
                // The semaphores are never closed.
                Ok(_) => Err(RequestError::NotSent(NotSent::Disconnected(Lost::Local))),
                Err(_) => Err(RequestError::NotSent(NotSent::Deadline)),
            },
        }
    }

    /// Like [`Self::reserve`], but does not wait.
    ///
    /// # Errors
    /// [`NotSent::Full`] if no slot or too little credit is free; otherwise as [`Self::reserve`].
    pub fn try_reserve(&self, bytes: usize) -> Result<Permit, RequestError> {
        let need = self.need(bytes)?;
        if let Some(lost) = self.lost() {
            return Err(RequestError::NotSent(NotSent::Disconnected(lost)));
        }
        let full = |_: TryAcquireError| RequestError::NotSent(NotSent::Full);
        let request = Arc::clone(&self.request_slots).try_acquire_owned().map_err(full)?;
        let credit = match need {
            0 => None,
            need => Some(self.credit_at_once(need).map_err(full)?),
        };
        Ok(self.permit(request, credit, bytes))
    }

    /// Takes credit that is free now. A small write does not wait behind a bulk load for it.
    fn credit_at_once(&self, bytes: u32) -> Result<OwnedSemaphorePermit, TryAcquireError> {
        match Arc::clone(&self.credit).try_acquire_many_owned(bytes) {
            Err(_) if passes_bulk(&self.lanes, bytes as usize) => {
                Arc::clone(&self.small_write_credit).try_acquire_many_owned(bytes)
            }
            taken => taken,
        }
    }

    fn need(&self, bytes: usize) -> Result<u32, RequestError> {
        let limit = self.credit_limit.min(MAX_PAYLOAD);
        match u32::try_from(bytes) {
            Ok(need) if bytes <= limit => Ok(need),
            _ => Err(RequestError::NotSent(NotSent::TooLarge { bytes, limit })),
        }
    }

    fn permit(
        &self,
        request: OwnedSemaphorePermit,
        credit: Option<OwnedSemaphorePermit>,
        bytes: usize,
    ) -> Permit {
        Permit {
            held: HeldPermits { _bytes: credit, _request: Some(request) },
            bytes,
            connection_id: self.stable_id(),
        }
    }

    /// As [`Self::reserve`] for payloads that do not count against the credit.
    async fn reserve_slot(&self, deadline: Instant) -> Result<Permit, RequestError> {
        let permit = self.reserve(0, deadline).await?;
        Ok(Permit { bytes: MAX_PAYLOAD, ..permit })
    }

    /// Queues a request on the lane of its class and returns a future for the answer. The request
    /// is queued before this call returns, so requests leave in call order, except that a small
    /// write may pass large ones. Dropping the future abandons the request.
    ///
    /// # Errors
    /// The future fails with a [`RequestError`]. It fails with [`NotSent::Full`] if the permit
    /// belongs to another connection or covers fewer bytes than `payload` has.
    pub fn send<R: Request>(
        &self,
        permit: Permit,
        request: &R,
        payload: Bytes,
        deadline: Instant,
    ) -> impl Future<Output = Result<Reply<R>, RequestError>> + Send + 'static + use<R> {
        let fits = permit.connection_id == self.stable_id() && payload.len() <= permit.bytes;
        let call = Frame::new(0, request, payload)
            .and_then(|frame| frame.head().map(|_| frame))
            .map_err(|error| RequestError::NotSent(NotSent::Invalid(error.to_string())))
            .and_then(|frame| {
                if fits {
                    lane_for(&self.lanes, Class::of(R::OP), frame.payload.len())
                        .submit(frame, permit.held)
                } else {
                    Err(RequestError::NotSent(NotSent::Full))
                }
            });
        self.state.request_started.notify_one();

        async move {
            let mut call = call?;
            let answer = match timeout_at(deadline, &mut call.answer).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) => Err(RequestError::Lost(Lost::Local)),
                Err(_) => match call.abandon() {
                    AbandonedStage::Unsent => Err(RequestError::NotSent(NotSent::Deadline)),
                    AbandonedStage::Sent => Err(RequestError::Deadline),
                    // The answer came in the same instant.
                    AbandonedStage::Answered => {
                        call.answer.try_recv().unwrap_or(Err(RequestError::Deadline))
                    }
                },
            };
            reply::<R>(&answer?)
        }
    }

    /// Sends a request on the lane of its class and waits for the answer: [`Self::reserve`], then
    /// [`Self::send`].
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn request<R: Request>(
        &self,
        request: &R,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Reply<R>, RequestError> {
        let permit = if is_credited(R::OP) {
            self.reserve(payload.len(), deadline).await?
        } else {
            self.reserve_slot(deadline).await?
        };
        self.send(permit, request, payload, deadline).await
    }
}

/// Decodes an answer, and turns a `Failure` frame into an error.
fn reply<R: Request>(frame: &Frame) -> Result<Reply<R>, RequestError> {
    if frame.op == Failure::OP {
        return Err(RequestError::Failure(frame.message()?));
    }
    Ok((frame.message()?, frame.payload.clone()))
}

/// The QUIC application error code of a close.
#[must_use]
pub fn close_code(code: Close) -> VarInt {
    VarInt::from_u32(code as u32)
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4, and returns other addresses unchanged.
#[must_use]
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close(Close::Done, "");
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("node", &self.node())
            .field("remote", &self.remote_addr())
            .field("id", &self.stable_id())
            .finish_non_exhaustive()
    }
}
