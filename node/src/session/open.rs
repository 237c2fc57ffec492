//! One open request of a session: the quota that it holds, and whether it was answered.
//!
//! Invariants: a request gets exactly one final answer, unless its stream is gone. It keeps its
//! memory until there is memory for that answer. The request's slot and bytes are released exactly
//! once, before its final frame is queued. So a peer that sends its next request on seeing the
//! answer finds the quota free. An endless request holds a follower's slot instead, so it takes
//! none from ordinary requests. This state is shared with the request's [`super::ReplySink`].

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    frame::{Frame, FrameError, Message},
    message::{
        Failure,
        nature::{Class, Nature, Payload, is_endless},
    },
};
use tokio::sync::mpsc;

use super::{
    PeerSession,
    reply::{Gone, failure},
};
use crate::{
    feed::{FeedFlowControl, FollowerSlot},
    limits::{self, QuotaPermit},
};

/// Why a request is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OverloadReason {
    /// The peer has too many open requests, or too many bytes outside of its credit. It may retry.
    /// The text names the limit.
    Requests(&'static str),
    /// The peer has sent more bytes than its credit, which breaks the protocol.
    Credit,
}

/// A frame on its way to a stream's writer, with the quota that it holds.
pub(super) struct OutgoingFrame {
    pub(super) frame: Frame,
    pub(super) _held: Option<QuotaPermit>,
}

impl From<Frame> for OutgoingFrame {
    fn from(frame: Frame) -> Self {
        Self { frame, _held: None }
    }
}

/// A request from its admission to its final frame. Its *shares* are what it holds of the peer's
/// quotas.
pub(super) struct OpenRequest {
    session: Arc<PeerSession>,
    id: u64,
    /// The payload bytes that count against the connection's credit. The next field has those that
    /// are limited separately.
    bytes: u64,
    others: u64,
    answers: mpsc::Sender<OutgoingFrame>,
    /// Whether the answers count against the peer's limit. The frames of endless streams do not,
    /// because they are shared with other peers and bounded at their source. Of a node's requests,
    /// only reads count, because they come from its gateway.
    counted: bool,
    /// The shares of the limits that the request holds.
    held: Mutex<(Option<QuotaPermit>, Option<QuotaPermit>)>,
    /// The request's permit from its peer's quota of queries.
    permit: Mutex<Option<QuotaPermit>>,
    /// The slot that the request holds instead of its shares, once it has become a follower.
    follower: Mutex<Option<FollowerSlot>>,
    /// The outlet of its stream, if its answer is endless.
    pub(super) flow_control: Option<Arc<FeedFlowControl>>,
    closed: AtomicBool,
    answered: AtomicBool,
}

impl OpenRequest {
    /// Reserves quota for a request.
    pub(super) fn admit(
        session: &Arc<PeerSession>,
        request: &Frame,
        held: Option<QuotaPermit>,
        answers: mpsc::Sender<OutgoingFrame>,
        flow_control: &Arc<FeedFlowControl>,
    ) -> Result<Arc<Self>, OverloadReason> {
        let config = &session.shared.config;
        let length = request.payload.len() as u64;
        let (bytes, others) = match Nature::of(request.op).map(|nature| nature.payload) {
            Some(Payload::Credited) => (length, 0),
            Some(Payload::Counted) => (0, length),
            Some(Payload::Unused | Payload::Kept | Payload::Long) | None => (0, 0),
        };

        let counted = !session.peer.identity.is_node();
        let slot = if counted { session.quotas.open.try_take(1) } else { None };
        let is_over_quota = counted && slot.is_none();

        // Count the request first. If it is refused below, dropping `open` takes the counts back.
        let count = session.open.fetch_add(1, Ordering::Relaxed) + 1;
        let total = session.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let all_others = session.others.fetch_add(others, Ordering::Relaxed) + others;

        let open = Self {
            session: Arc::clone(session),
            id: request.id,
            bytes,
            others,
            counted: (counted || Class::of(request.op) == Class::Read) && !is_endless(request.op),
            held: Mutex::new((held, slot)),
            permit: Mutex::default(),
            follower: Mutex::default(),
            flow_control: is_endless(request.op).then(|| Arc::clone(flow_control)),
            answers,
            closed: AtomicBool::new(false),
            answered: AtomicBool::new(false),
        };

        let credit = u64::from(config.granted_credit());
        let refused = if total > credit {
            OverloadReason::Credit
        } else if all_others > credit {
            OverloadReason::Requests(
                "too many request bytes are in flight on this connection (transport.credit)",
            )
        } else if count > config.max_requests.max(1) as usize {
            OverloadReason::Requests(
                "too many requests are open on this connection (transport.max_requests)",
            )
        } else if is_over_quota {
            OverloadReason::Requests(
                "this certificate or all clients have too many open requests (limits.peer_requests, limits.requests)",
            )
        } else {
            return Ok(Arc::new(open));
        };

        // The request has not begun, so dropping it must send no failure.
        open.answered.store(true, Ordering::Relaxed);
        Err(refused)
    }

    pub(super) fn frame<M: Message>(
        &self,
        message: &M,
        payload: Bytes,
    ) -> Result<Frame, FrameError> {
        self.addressed(Frame::new(self.id, message, payload)?)
    }

    /// Makes a frame an answer to this request.
    pub(super) fn addressed(&self, frame: Frame) -> Result<Frame, FrameError> {
        let frame = Frame { id: self.id, ..frame };
        // Encoded here so that the writer cannot fail on one request's answer.
        frame.head()?;
        Ok(frame)
    }

    pub(super) async fn send(&self, frame: Frame) -> Result<(), Gone> {
        let held = self.reserve(&frame).await;
        self.answers.send(OutgoingFrame { frame, _held: held }).await.map_err(|_| Gone)
    }

    /// Reserves quota for an answer. Quota is freed when earlier answers are read, or when their
    /// peers are disconnected for not reading them.
    async fn reserve(&self, frame: &Frame) -> Option<QuotaPermit> {
        let bytes = frame.payload.len();
        if !self.counted || bytes == 0 {
            return None;
        }
        let headroom = &self.session.quotas.answers;
        if let Some(held) = headroom.try_take(bytes) {
            return Some(held);
        }
        limits::busy("answer_bytes");
        headroom.take(bytes).await
    }

    /// Releases the request's shares and sends its last frame.
    pub(super) async fn finish(&self, frame: Frame) {
        let held = self.reserve(&frame).await;
        // The request keeps its shares until its answer has a slot. Otherwise any number of answers
        // could wait for a peer that reads none.
        let slot = self.answers.reserve().await;
        self.close();
        // An error means that the stream is gone, so no requester is waiting.
        if let Ok(slot) = slot {
            slot.send(OutgoingFrame { frame, _held: held });
        }
        self.answered.store(true, Ordering::Relaxed);
    }

    pub(super) async fn fail(&self, failure: &Failure) {
        if let Ok(frame) = self.frame(failure, Bytes::new()) {
            self.finish(frame).await;
        }
    }

    /// Releases the request's shares without an answer, because its stream is gone.
    pub(super) fn abandon(&self) {
        self.close();
        self.answered.store(true, Ordering::Relaxed);
    }

    pub(super) fn stopping(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.session.shared.stop.clone().cancelled_owned()
    }

    /// Stores the request's permit from the quota of queries, or releases it with `None`.
    pub(super) fn set_permit(&self, permit: Option<QuotaPermit>) {
        *self.permit.locked() = permit;
    }

    pub(super) fn is_for_client(&self) -> bool {
        self.session.is_counted()
    }

    pub(super) fn is_answered(&self) -> bool {
        self.answered.load(Ordering::Relaxed)
    }

    /// Gives back the request's shares, and holds the slot of a follower instead.
    pub(super) fn stay_open(&self, slot: FollowerSlot) {
        self.session.followers.fetch_add(1, Ordering::Relaxed);
        self.close();
        *self.follower.locked() = Some(slot);
    }

    /// Releases the request's shares, or its follower's slot. A second call releases nothing twice.
    fn close(&self) {
        if self.follower.locked().take().is_some() {
            self.session.followers.fetch_sub(1, Ordering::Relaxed);
        }
        if !self.closed.swap(true, Ordering::Relaxed) {
            self.session.open.fetch_sub(1, Ordering::Relaxed);
            self.session.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
            self.session.others.fetch_sub(self.others, Ordering::Relaxed);
            drop(std::mem::take(&mut *self.held.locked()));
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.close();
        if self.is_answered() {
            return;
        }
        // Only a panic in the service leads here.
        let last = failure(Code::Internal, "the node failed while it processed this request");
        let sent = self
            .frame(&last, Bytes::new())
            .is_ok_and(|frame| self.answers.try_send(frame.into()).is_ok());
        if !sent && self.session.quic.close_reason().is_none() && !self.answers.is_closed() {
            // An answer that is never sent would hold the requester's credit for ever.
            let code = quorate_transport::connection::close_code(
                quorate_protocol::code::Close::Overloaded,
            );
            self.session.quic.close(code, b"an answer was lost");
        }
    }
}

impl std::fmt::Debug for OpenRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Open").field("id", &self.id).finish_non_exhaustive()
    }
}
