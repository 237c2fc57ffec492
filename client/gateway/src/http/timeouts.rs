//! Closes a connection whose client is too slow, or has abandoned its query.
//!
//! Invariants:
//!
//! - An idle connection may stay open for long, because senders reuse connections.
//! - Once the first byte of a request has arrived, the rest of its head must follow soon. Bodies
//!   have their own limit, in `body`.
//! - A write is completed even if its sender disconnects. A query ends when its client disconnects
//!   or stops reading.
//! - Nothing is sent between two requests. This suppresses hyper's own error responses, which have
//!   no body, so that `connection` can replace them.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use quorate_memory::MutexExt;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, sleep},
};

use crate::config::GatewayConfig;

/// How long a query continues after its client has closed its sending side. Tools such as `nc` do
/// that and still read.
const HALF_CLOSE_GRACE: Duration = Duration::from_millis(250);
/// The most bytes of one read that happens outside hyper, to see whether the client has sent
/// anything.
const FIRST_BYTES: usize = 8 << 10;

/// The state of a connection, which decides its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionPhase {
    /// The connection waits for the first byte of a request.
    Idle,
    /// Some bytes of a request head have arrived.
    Head,
    /// The request is being answered.
    Request,
    /// A query is running, under its own time limit.
    Query,
    /// A query waits until its client reads.
    Unread,
    /// The answer is complete, and the client has not taken all of it.
    Sending,
    /// The response has been sent. The rest of its request may not have been skipped yet.
    Sent,
}

/// The current phase of a connection, and when it began.
#[derive(Clone, Debug)]
pub(crate) struct PhaseTracker {
    phase: Arc<Mutex<(ConnectionPhase, Instant)>>,
    /// Whether the client of the present request may read its answer late.
    reads_late: Arc<AtomicBool>,
}

/// A guard that marks the response as complete when it is dropped.
pub(crate) struct ResponseGuard(PhaseTracker);

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        self.0.set(ConnectionPhase::Sending);
    }
}

impl PhaseTracker {
    pub(crate) fn new() -> Self {
        Self {
            phase: Arc::new(Mutex::new((ConnectionPhase::Idle, Instant::now()))),
            reads_late: Arc::default(),
        }
    }

    /// Records that a request head is complete. The guard must be kept until the whole response has
    /// been produced.
    pub(crate) fn begin_request(&self) -> ResponseGuard {
        self.reads_late.store(false, Relaxed);
        self.set(ConnectionPhase::Request);
        ResponseGuard(self.clone())
    }

    /// Records that the request, whose body has been read, is a query.
    pub(crate) fn begin_query(&self) {
        self.set(ConnectionPhase::Query);
    }

    /// Lets the answer stay unread for as long as a query may take, because its client may first
    /// wait for other answers, or pass each piece on to a slow target.
    pub(crate) fn allow_late_reading(&self) {
        self.reads_late.store(true, Relaxed);
    }

    fn set(&self, phase: ConnectionPhase) {
        *self.phase.locked() = (phase, Instant::now());
    }

    fn get(&self) -> (ConnectionPhase, Instant) {
        *self.phase.locked()
    }

    /// Enters the phase that `next` returns for the present one, if it returns any.
    fn change(&self, next: impl FnOnce(ConnectionPhase) -> Option<ConnectionPhase>) {
        let mut state = self.phase.locked();
        if let Some(phase) = next(state.0) {
            *state = (phase, Instant::now());
        }
    }

    /// Whether the last request is over, and nothing has been read since.
    pub(crate) fn is_idle(&self) -> bool {
        self.get().0 == ConnectionPhase::Idle
    }

    /// Since when the connection has been idle, if it is.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        let (phase, since) = self.get();
        (phase == ConnectionPhase::Idle).then_some(since)
    }

    /// Runs a TLS handshake, during which the connection is not idle.
    pub(crate) async fn shake_hands<T>(&self, handshake: impl Future<Output = T>) -> T {
        self.set(ConnectionPhase::Head);
        let ended = handshake.await;
        self.set(ConnectionPhase::Idle);
        ended
    }

    /// Whether a request is under way whose body may still be read.
    pub(crate) fn may_read_body(&self) -> bool {
        self.get().0 == ConnectionPhase::Request
    }

    /// Whether a query waits until its client reads.
    pub(crate) fn is_unread(&self) -> bool {
        self.get().0 == ConnectionPhase::Unread
    }

    /// Whether the last answer has left, and no further head is complete.
    pub(crate) fn is_between_requests(&self) -> bool {
        matches!(
            self.get().0,
            ConnectionPhase::Sent | ConnectionPhase::Idle | ConnectionPhase::Head
        )
    }

    /// Returns when the connection has been idle for `time`, or for up to twice as long.
    pub(crate) async fn idle_for(&self, time: Duration) {
        loop {
            sleep(time).await;
            if matches!(self.get(), (ConnectionPhase::Idle, since) if since.elapsed() >= time) {
                return;
            }
        }
    }

    fn is_query(&self) -> bool {
        matches!(self.get().0, ConnectionPhase::Query | ConnectionPhase::Unread)
    }

    /// Notes whether the client has taken bytes.
    fn record_write<T>(&self, written: Poll<T>) -> Poll<T> {
        self.change(|phase| match (phase, &written) {
            (ConnectionPhase::Unread, Poll::Ready(_)) => Some(ConnectionPhase::Query),
            (ConnectionPhase::Query, Poll::Pending) => Some(ConnectionPhase::Unread),
            // Entering the same phase again restarts its timeout.
            (ConnectionPhase::Sending, Poll::Ready(_)) => Some(ConnectionPhase::Sending),
            _ => None,
        });
        written
    }

    /// Returns when the connection has exceeded the time limit of its phase.
    pub(crate) async fn overdue(&self, config: &GatewayConfig) {
        loop {
            let (phase, since) = self.get();
            let time_limit = match phase {
                ConnectionPhase::Idle | ConnectionPhase::Sent => config.idle_timeout(),
                ConnectionPhase::Head => config.head_timeout(),
                // Reading the body, writing and responding have their own limits. This limit
                // catches a sender that does not read.
                ConnectionPhase::Request => {
                    config.body_timeout() + config.timeout() + config.head_timeout()
                }
                ConnectionPhase::Query => Duration::MAX,
                ConnectionPhase::Unread | ConnectionPhase::Sending
                    if self.reads_late.load(Relaxed) =>
                {
                    config.body_timeout().max(Duration::from_millis(config.query.timeout_ms))
                }
                ConnectionPhase::Unread | ConnectionPhase::Sending => config.body_timeout(),
            };

            let left = time_limit.saturating_sub(since.elapsed());
            if left.is_zero() {
                return;
            }
            // A shorter limit may begin meanwhile.
            let shortest = config.head_timeout().min(config.body_timeout());
            sleep(left.min(shortest)).await;
        }
    }

    /// Watches the bytes that pass through a stream.
    pub(crate) fn watch<S>(self, stream: S) -> PhaseTrackingStream<S> {
        let shared = Arc::new(Mutex::new(SharedStream { stream, read_ahead: VecDeque::new() }));
        PhaseTrackingStream { shared, phase_tracker: self, max_read_bytes: usize::MAX }
    }
}

/// A stream whose reads and writes update the connection's [`PhaseTracker`]. Clones share the
/// stream.
#[derive(Debug)]
pub(crate) struct PhaseTrackingStream<S> {
    shared: Arc<Mutex<SharedStream<S>>>,
    phase_tracker: PhaseTracker,
    /// The most bytes of one read.
    max_read_bytes: usize,
}

#[derive(Debug)]
struct SharedStream<S> {
    stream: S,
    /// Bytes that were read from the stream, and that the next reads return. No piece is empty.
    read_ahead: VecDeque<Bytes>,
}

impl<S> Clone for PhaseTrackingStream<S> {
    fn clone(&self) -> Self {
        self.in_steps(self.max_read_bytes)
    }
}

impl<S> PhaseTrackingStream<S> {
    /// A clone whose reads return at most `max_read_bytes` bytes.
    pub(crate) fn in_steps(&self, max_read_bytes: usize) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            phase_tracker: self.phase_tracker.clone(),
            max_read_bytes,
        }
    }

    /// Puts bytes back in front of those that have not been read.
    pub(crate) fn unread(&self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.shared.locked().read_ahead.push_front(bytes);
        }
    }
}

impl<S: AsyncRead + Unpin> SharedStream<S> {
    /// Returns true when bytes have arrived, and false when the stream has ended. It allocates
    /// nothing while it waits.
    fn poll_more(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if self.read_ahead.is_empty() {
            let mut bytes = [MaybeUninit::uninit(); FIRST_BYTES];
            let mut buffer = ReadBuf::uninit(&mut bytes);
            // An error leaves the buffer empty, as the end does.
            let _ = ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer));
            if buffer.filled().is_empty() {
                return Poll::Ready(false);
            }
            self.read_ahead.push_back(Bytes::copy_from_slice(buffer.filled()));
        }
        Poll::Ready(true)
    }

    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(read_ahead) = self.read_ahead.front_mut() else {
            return Pin::new(&mut self.stream).poll_read(context, to);
        };
        let length = read_ahead.len().min(to.remaining());
        to.put_slice(&read_ahead[..length]);
        read_ahead.advance(length);
        if read_ahead.is_empty() {
            self.read_ahead.pop_front();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> PhaseTrackingStream<S> {
    /// Waits for the next byte. Returns false if the stream has ended instead.
    pub(crate) async fn has_more(&self) -> bool {
        poll_fn(|context| self.shared.locked().poll_more(context)).await
    }

    /// Returns when the client has hung up during a query. Hyper does not notice that, because it
    /// reads nothing while it waits for an answer. The task of the connection must poll this each
    /// time after it has polled the connection.
    pub(crate) async fn abandoned(self) {
        loop {
            poll_fn(|context| self.poll_hangup(context)).await;
            sleep(HALF_CLOSE_GRACE).await;
            if self.phase_tracker.is_query() {
                return;
            }
        }
    }

    /// Is ready if the stream has ended during a query. Bytes that arrive instead are kept for the
    /// next request.
    fn poll_hangup(&self, context: &mut Context<'_>) -> Poll<()> {
        if !self.phase_tracker.is_query() || ready!(self.shared.locked().poll_more(context)) {
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PhaseTrackingStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut shared = self.shared.locked();
        let before = buffer.filled().len();
        let read = if buffer.remaining() > self.max_read_bytes {
            let mut limited = ReadBuf::new(buffer.initialize_unfilled_to(self.max_read_bytes));
            let read = shared.poll_read(context, &mut limited);
            let length = limited.filled().len();
            buffer.advance(length);
            read
        } else {
            shared.poll_read(context, buffer)
        };

        let has_read = buffer.filled().len() > before;
        self.phase_tracker.change(|phase| match phase {
            ConnectionPhase::Sent | ConnectionPhase::Idle if has_read => {
                Some(ConnectionPhase::Head)
            }
            ConnectionPhase::Sent if read.is_pending() => Some(ConnectionPhase::Idle),
            _ => None,
        });
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PhaseTrackingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(
            self.phase_tracker
                .record_write(Pin::new(&mut self.shared.locked().stream).poll_flush(context))
        )?;
        self.phase_tracker
            .change(|phase| (phase == ConnectionPhase::Sending).then_some(ConnectionPhase::Sent));
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.shared.locked().stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Only hyper's own error response is written between requests. Discard it, so that
        // `connection` can send a response with a body.
        if self.phase_tracker.is_between_requests() {
            return Poll::Ready(Ok(pieces.iter().map(|piece| piece.len()).sum()));
        }
        self.phase_tracker.record_write(
            Pin::new(&mut self.shared.locked().stream).poll_write_vectored(context, pieces),
        )
    }

    fn is_write_vectored(&self) -> bool {
        self.shared.locked().stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::timeout,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_connections_may_stay_but_a_slow_head_ends_one() {
        let config = GatewayConfig::default();
        let phase_tracker = PhaseTracker::new();
        let (mut sender, stream) = tokio::io::duplex(64);
        let mut stream = phase_tracker.clone().watch(stream);
        let begun = Instant::now();
        phase_tracker.overdue(&config).await;
        assert_eq!(begun.elapsed(), config.idle_timeout());

        drop(phase_tracker.begin_request());
        stream.flush().await.unwrap();
        let slow = async {
            // A byte every second does not help.
            loop {
                sender.write_all(b"G").await.unwrap();
                stream.read_u8().await.unwrap();
                sleep(Duration::from_secs(1)).await;
            }
        };
        let begun = Instant::now();
        tokio::select! {
            () = slow => {}
            () = phase_tracker.overdue(&config) => {}
        }
        assert!(begun.elapsed() <= 2 * config.head_timeout(), "{:?}", begun.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_may_run_for_long_but_ends_when_its_client_stops_reading() {
        let config = GatewayConfig::default();
        let phase_tracker = PhaseTracker::new();
        let (_client, stream) = tokio::io::duplex(64);
        let mut stream = phase_tracker.clone().watch(stream);
        phase_tracker.begin_query();
        assert!(timeout(2 * config.idle_timeout(), phase_tracker.overdue(&config)).await.is_err());
        let begun = Instant::now();
        tokio::select! {
            _ = stream.write_all(&[0; 65]) => panic!("nobody reads"),
            () = phase_tracker.overdue(&config) => assert_eq!(begun.elapsed(), config.body_timeout()),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_may_be_read_late_waits_as_long_as_a_query_may_take() {
        let config = GatewayConfig::default();
        let phase_tracker = PhaseTracker::new();
        let late = Duration::from_millis(config.query.timeout_ms);
        for (is_allowed, patience) in [(true, late), (false, config.body_timeout())] {
            let answering = phase_tracker.begin_request();
            let begun = Instant::now();
            if is_allowed {
                phase_tracker.allow_late_reading();
            }
            drop(answering);
            phase_tracker.overdue(&config).await;
            assert_eq!(begun.elapsed(), patience);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hangup_ends_a_query_but_not_a_write_and_a_pipelined_request_is_kept() {
        let phase_tracker = PhaseTracker::new();
        let (mut client, stream) = tokio::io::duplex(64);
        let mut stream = phase_tracker.clone().watch(stream);
        let watched = stream.clone();
        let is_abandoned =
            async || timeout(2 * HALF_CLOSE_GRACE, watched.clone().abandoned()).await.is_ok();
        phase_tracker.begin_query();
        client.write_all(b"GET").await.unwrap();
        drop(client);
        assert!(!is_abandoned().await);
        let mut next = String::new();
        stream.read_to_string(&mut next).await.unwrap();
        assert_eq!(next, "GET");
        assert!(is_abandoned().await);
        let _write = phase_tracker.begin_request();
        assert!(!is_abandoned().await);
    }
}
