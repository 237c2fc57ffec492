//! Serves one QUIC stream of a peer's connection. One task reads the requests and starts their
//! handlers, and another task writes the answers.
//!
//! Invariants: the reading task never waits for the handler of a request. An unknown or forbidden
//! op fails only its own request, but a malformed frame closes the connection. If the peer stops
//! reading, its requests on this stream are cancelled. The writing task finishes the stream when
//! the peer has sent its last request and all answers are written.

use std::{collections::BTreeMap, sync::Arc};

use bytes::{Bytes, BytesMut};
use quorate_protocol::{
    code::{Close, Code},
    frame::{Frame, FrameError, Message},
    message::{
        Cancel, Ping, Pong, ReadVitals,
        nature::{Class, is_long, is_query, keeps_payload},
    },
};
use quorate_transport::lane::framed::{FrameReader, FrameWriter, Pace, StreamError};
use tokio::{sync::mpsc, time::timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    PeerSession, ReplySink, access, count_denied,
    open::{OpenRequest, OutgoingFrame, OverloadReason},
    reply::failure,
    small_writes::{SmallWrites, is_small_write},
};
use crate::{
    context::author,
    feed::FeedFlowControl,
    limits::{self, PeerQuota, QuotaPermit},
};

/// The maximum number of answers that wait to be written to one stream.
const MAX_QUEUED_ANSWERS: usize = 64;
/// The size of `RequestStream::running` above which the requests that have ended are first removed
/// from it.
const SWEEP_THRESHOLD: usize = 64;
/// How long a peer that has too many unanswered requests is told to wait before it retries, in
/// milliseconds.
const BUSY_RETRY_MS: u32 = 20;

/// Spawns the two tasks that serve a stream. One reads its requests, and the other writes their
/// answers.
pub(super) fn spawn(session: &Arc<PeerSession>, writer: FrameWriter, reader: FrameReader) {
    let (answers, queued) = mpsc::channel(MAX_QUEUED_ANSWERS);
    let gone = session.end.child_token();
    let (class, chosen) = tokio::sync::oneshot::channel();
    session.streams.spawn(write(Arc::clone(session), writer, queued, gone.clone(), chosen));
    let mut stream = RequestStream {
        session: Arc::clone(session),
        answers,
        flow_control: Arc::default(),
        gone,
        running: BTreeMap::new(),
        sweep_at: SWEEP_THRESHOLD,
        partial: None,
        class: Some(class),
        small_writes: SmallWrites::default(),
    };

    session.streams.spawn(async move {
        if let Err(error) = stream.read(reader).await {
            stream.gone.cancel();
            if let Some((code, why)) = peer_fault(&error) {
                stream.session.close_for_violation(code, why, &error.to_string());
            }
        }
        // Dropping `stream` drops its sender of answers. If the peer has ended the stream normally,
        // the writing task then finishes after the last answer.
        let _finished = stream.session.finished.token();
        let gone = stream.gone.clone();
        drop(stream);
        gone.cancelled().await;
    });
}

/// The errors that make the node stop reading a stream.
#[derive(Debug, thiserror::Error)]
enum RequestStreamError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("request id {0} is already in use")]
    Reused(u64),
    #[error("a request of type {0:#06x} must fit in one frame")]
    Split(u16),
    #[error("request of several frames is over {0} bytes (max_message)")]
    Large(u32),
    #[error("the client has more unanswered bytes than its flow-control window of {0}")]
    Credit(u32),
    #[error("a frame arrived too slowly: {0} (stall_ms)")]
    Stalled(StreamError),
    #[error(
        "no memory became free for more requests within {0:?} (request_bytes, peer_request_bytes)"
    )]
    Overloaded(std::time::Duration),
}

/// If the error is the peer's fault, returns the code and the reason with which to close the
/// connection.
const fn peer_fault(error: &RequestStreamError) -> Option<(Close, &'static str)> {
    match error {
        RequestStreamError::Stream(stream) if !stream.is_violation() => None,
        RequestStreamError::Credit(_) => Some((Close::Overloaded, "credit")),
        RequestStreamError::Stalled(_) => Some((Close::Overloaded, "stalled")),
        RequestStreamError::Overloaded(_) => Some((Close::Overloaded, "request_bytes")),
        _ => Some((Close::Protocol, "protocol")),
    }
}

struct RequestStream {
    session: Arc<PeerSession>,
    answers: mpsc::Sender<OutgoingFrame>,
    flow_control: Arc<FeedFlowControl>,
    /// Cancelled when the peer no longer wants the answers.
    gone: CancellationToken,
    /// The requests of this stream by id, so that the peer can cancel them. Requests that have
    /// ended are removed only from time to time.
    running: BTreeMap<u64, (CancellationToken, std::sync::Weak<OpenRequest>)>,
    /// The size of `running` above which the requests that have ended are removed from it.
    sweep_at: usize,
    /// The request that is still arriving in several frames: its first frame, and its payload so
    /// far.
    partial: Option<(Frame, BytesMut)>,
    /// Sends the class of the stream's first request to the writing task, which sets the stream's
    /// priority from it.
    class: Option<tokio::sync::oneshot::Sender<Class>>,
    small_writes: SmallWrites,
}

impl RequestStream {
    /// Reads and admits requests until the peer ends the stream, or the session ends.
    async fn read(&mut self, mut reader: FrameReader) -> Result<(), RequestStreamError> {
        loop {
            let end = self.session.end.clone();
            let frame = tokio::select! {
                biased;
                () = end.cancelled() => return Ok(()),
                frame = self.next(&mut reader) => frame?,
            };
            let Some((frame, held)) = frame else {
                return match self.partial {
                    Some(_) => Err(StreamError::from(FrameError::Truncated).into()),
                    None => Ok(()),
                };
            };

            if let Some(class) = self.class.take() {
                let _ = class.send(Class::of(frame.op));
            }

            if frame.op == Cancel::OP {
                let cancel: Cancel = frame.message().map_err(StreamError::from)?;
                if let Some((token, _)) = self.running.remove(&cancel.id) {
                    token.cancel();
                }
            } else if let Some(request) = self.join(frame)? {
                self.admit(request, held).await?;
            }
        }
    }

    /// Reads the next frame. Also returns the memory that was reserved for it when it began to
    /// arrive, if any. This is not cancel safe, so the future may be dropped only when the session
    /// ends.
    async fn next(
        &self,
        reader: &mut FrameReader,
    ) -> Result<Option<(Frame, Option<QuotaPermit>)>, RequestStreamError> {
        let mut held = None;
        let pace = minimum_speed(&self.session);
        let mut progress = pace.begin();
        loop {
            if let Some(total) =
                reader.begun().filter(|_| held.is_none() && self.session.is_counted())
            {
                held = Some(self.reserve(total, pace.within).await?);
                progress = pace.begin();
            }

            if let Some(frame) = reader.decode().map_err(StreamError::from)? {
                // Many small frames may arrive at once, so the task yields to other streams.
                tokio::task::coop::consume_budget().await;
                return Ok(Some((frame, held)));
            }
            if reader.ended() {
                return Ok(None);
            }
            if !reader.is_partial() {
                // No frame has begun, and the stream may stay idle for as long as the connection
                // lives.
                reader.fill().await?;
                progress = pace.begin();
                continue;
            }
            match timeout_at(progress.until(), reader.fill()).await {
                Ok(came) => progress.moved(came?),
                Err(_) => return Err(RequestStreamError::Stalled(progress.stalled())),
            }
        }
    }

    /// Reserves `bytes` of the peer's memory quota for a frame. If the quota is used up, this waits
    /// up to `limit` for other requests to be answered, which frees their memory.
    async fn reserve(
        &self,
        bytes: usize,
        limit: std::time::Duration,
    ) -> Result<QuotaPermit, RequestStreamError> {
        let headroom = &self.session.quotas.requests;
        if let Some(held) = headroom.try_take(bytes) {
            return Ok(held);
        }
        limits::busy("request_bytes");
        let taken = tokio::time::timeout(limit, headroom.take(bytes)).await;
        taken.ok().flatten().ok_or(RequestStreamError::Overloaded(limit))
    }

    /// Reassembles a request that may span several frames. Returns the request once its last frame
    /// has arrived.
    fn join(&mut self, frame: Frame) -> Result<Option<Frame>, RequestStreamError> {
        let Some((first, whole)) = &mut self.partial else {
            if !frame.more() {
                return Ok(Some(frame));
            }
            if !is_long(frame.op) || !self.session.peer.identity.is_node() {
                return Err(RequestStreamError::Split(frame.op));
            }
            let whole = BytesMut::from(&frame.payload[..]);
            self.partial = Some((frame, whole));
            return Ok(None);
        };

        if frame.id != first.id || frame.op != first.op {
            return Err(RequestStreamError::Split(first.op));
        }
        let limit = self.session.shared.config.max_message;
        if whole.len() + frame.payload.len() > limit as usize {
            return Err(RequestStreamError::Large(limit));
        }
        whole.extend_from_slice(&frame.payload);
        if frame.more() {
            return Ok(None);
        }
        Ok(self.partial.take().map(|(first, whole)| Frame {
            flags: frame.flags,
            payload: whole.freeze(),
            ..first
        }))
    }

    /// Starts the work on a request, or sends the refusal.
    async fn admit(
        &mut self,
        mut request: Frame,
        held: Option<QuotaPermit>,
    ) -> Result<(), RequestStreamError> {
        self.session.asked();
        if self.session.is_counted() && self.session.quotas.asked.wait().await {
            limits::busy("peer_requests_per_s");
        }

        if !keeps_payload(request.op) {
            request.payload = Bytes::new();
        }
        let bytes = request.payload.len();
        let held = if bytes == 0 || !self.session.is_counted() {
            None
        } else if held.is_none() {
            // The frame arrived in one piece, so no memory was reserved for it yet.
            let taken = self.session.quotas.requests.try_take(bytes);
            if taken.is_none() {
                limits::busy("request_bytes");
                let why = "no memory is free for more requests (limits.peer_request_bytes, \
                           limits.request_bytes)";
                self.busy(request.id, why).await;
                return Ok(());
            }
            taken
        } else {
            held
        };

        // Finished requests are removed from `running` here, and not by their own tasks, so
        // `running` needs no lock. The limit on unanswered requests bounds its size.
        if self.running.len() > self.sweep_at {
            self.running.retain(|_, (_, open)| open.strong_count() > 0);
            // Doubling the threshold keeps the amortised cost of this cleanup constant for each
            // request.
            self.sweep_at = SWEEP_THRESHOLD.max(2 * self.running.len());
        }
        let reused = self.running.get(&request.id);
        if reused.is_some_and(|(_, open)| open.upgrade().is_some_and(|open| !open.is_answered())) {
            return Err(RequestStreamError::Reused(request.id));
        }

        // `ReadVitals` asks about this node's health, including whether its disk hangs. Answer it
        // before the limit on unanswered requests is applied, because requests that wait for a hung
        // disk may have used up that limit.
        if request.op == ReadVitals::OP
            && let Some(answer) = self.session.shared.service.vitals(self.session.peer.node)
        {
            self.answer_at_once(request.id, &answer).await;
            return Ok(());
        }

        let open = match OpenRequest::admit(
            &self.session,
            &request,
            held,
            self.answers.clone(),
            &self.flow_control,
        ) {
            Ok(open) => open,
            Err(OverloadReason::Credit) => {
                let granted = self.session.shared.config.granted_credit();
                return Err(RequestStreamError::Credit(granted));
            }
            Err(OverloadReason::Requests(why)) => {
                limits::busy("requests");
                self.busy(request.id, why).await;
                return Ok(());
            }
        };

        if request.op == Ping::OP {
            if let Ok(frame) = open.frame(&Pong {}, Bytes::new()) {
                open.finish(frame).await;
            }
            return Ok(());
        }

        let refused = if self.session.shared.stop.is_cancelled() {
            Some(failure(Code::ShuttingDown, ""))
        } else {
            access::allowed(&request, &self.session.peer.identity).err().map(|denied| {
                if denied.code() == Code::Unauthorised {
                    count_denied("role");
                }
                failure(denied.code(), denied.to_string())
            })
        };
        if let Some(mut refused) = refused {
            refused.meta_index = self.session.shared.service.greeting().meta_index;
            open.fail(&refused).await;
            return Ok(());
        }
        self.start(request, open);
        Ok(())
    }

    async fn busy(&self, id: u64, detail: &str) {
        let mut busy = failure(Code::Busy, detail);
        busy.retry_after_ms = BUSY_RETRY_MS;
        self.answer_at_once(id, &busy).await;
    }

    async fn answer_at_once(&self, id: u64, message: &(impl Message + Sync)) {
        if let Ok(frame) = Frame::new(id, message, Bytes::new()) {
            // A peer that does not read its answers delays only itself.
            let _ = self.answers.send(frame.into()).await;
        }
    }

    /// Starts the handler of an admitted request. A client's query first waits for a permit.
    fn start(&mut self, request: Frame, open: Arc<OpenRequest>) {
        let cancel = CancellationToken::new();
        let gone = self.gone.clone();
        self.running.insert(request.id, (cancel.clone(), Arc::downgrade(&open)));
        let session = &self.session;
        let sink = ReplySink::new(Arc::clone(&open));
        let permit = (is_query(request.op) && self.session.is_counted())
            .then(|| session.quotas.queries.clone());

        let is_small_write = is_small_write(&request);
        let author = author::of_request(&session.author, &request);
        let work = session.shared.service.call(Arc::clone(&session.peer), request, sink);
        let waiting = Arc::clone(&open);
        let work = async move {
            if let Some(queries) = permit {
                waiting.set_permit(permit_of(&queries).await);
            }
            author.scope(work).await;
        };

        let handler = async move {
            let last = tokio::select! {
                biased;
                // The stream is closing, so no answer is sent. The request may already have taken
                // effect, so the peer must see a lost connection and not a refusal.
                () = gone.cancelled() => return open.abandon(),
                () = cancel.cancelled() => failure(Code::Cancelled, ""),
                () = work => failure(Code::Internal, "the request got no answer"),
            };
            if !open.is_answered() {
                open.fail(&last).await;
            }
        };

        if is_small_write {
            // The task outlives its writes, and a stopping node must wait only for those.
            let handler = session.requests.track_future(handler);
            self.small_writes.start(&session.streams, Box::pin(handler));
        } else {
            session.requests.spawn(handler);
        }
    }
}

/// Waits for a permit from the quota that limits the number of concurrent queries.
async fn permit_of(queries: &PeerQuota) -> Option<QuotaPermit> {
    if let Some(permit) = queries.try_take(1) {
        return Some(permit);
    }
    limits::busy("queries");
    queries.take(1).await
}

/// The least speed at which a peer must send or read a frame, or else counts as stalled.
fn minimum_speed(session: &PeerSession) -> Pace {
    let limits = &session.shared.limits.config;
    Pace { bytes: limits.stall_bytes.max(1) as usize, within: limits.stall() }
}

/// Writes answers until the stream has no more, or the peer stops reading.
async fn write(
    session: Arc<PeerSession>,
    mut writer: FrameWriter,
    mut queued: mpsc::Receiver<OutgoingFrame>,
    gone: CancellationToken,
    class: tokio::sync::oneshot::Receiver<Class>,
) {
    let unwanted = writer.unwanted();
    let work = async {
        let mut class = Some(class);
        let pace = minimum_speed(&session);
        let mut answers = Vec::new();
        let mut frames = Vec::new();
        while queued.recv_many(&mut answers, MAX_QUEUED_ANSWERS).await > 0 {
            if let Some(Ok(class)) = class.take().map(|mut class| class.try_recv()) {
                writer.set_priority(class.priority());
            }
            frames.extend(answers.iter().map(|answer: &OutgoingFrame| answer.frame.clone()));
            if let Err(error) = writer.write_over(&frames, pace, Some(&session.quic)).await {
                if matches!(error, StreamError::Stalled { .. }) {
                    let reason = format!("answers are not being read: {error} (stall_ms)");
                    session.close_for_violation(Close::Overloaded, "stalled", &reason);
                }
                return;
            }
            // Dropping the answers frees the memory quota that they hold.
            answers.clear();
            frames.clear();
        }
        writer.finish();
        writer.delivered().await;
    };

    tokio::select! {
        biased;
        () = work => {}
        () = unwanted => {}
    }
    // The requests that still run on this stream can no longer be answered.
    gone.cancel();
}
