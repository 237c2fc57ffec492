//! Reads and writes frames on the two halves of a stream.
//!
//! Invariants: a stream that ends inside a frame is an error. A writer that is dropped inside a
//! frame resets its stream, because a dropped `SendStream` otherwise looks like a clean end. Large
//! payloads are handed to QUIC without copying. Lanes, dedicated streams and the node's sessions
//! use this module.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};
use quorate_protocol::{
    code::Code,
    frame::{Frame, FrameCodec, FrameError, MAX_FRAME},
};
use tokio::time::{Instant, timeout_at};
use tokio_util::codec::Decoder;

use crate::direct::half::{RecvHalf, SendHalf};

/// Maximum number of chunks read from a stream at once.
const MAX_READ_CHUNKS: usize = 32;
/// Payloads up to this size are copied next to their header; larger ones are sent in place.
const MAX_INLINE_BYTES: usize = 4096;
/// How often in a period of its [`Pace`] a writer that has to wait looks at what its connection has
/// delivered.
const CHECKS_PER_PERIOD: u32 = 4;
/// A stream whose peer reads it takes more bytes before its connection has delivered so many. A
/// peer renews the window of a stream in steps of 128 KiB, and up to 64 streams share a connection.
const MAX_DELIVERED: u64 = 8 << 20;

/// The application error code of an abandoned stream.
#[must_use]
pub fn cancelled() -> VarInt {
    VarInt::from_u32(u32::from(Code::Cancelled.number()))
}

/// Why a stream of frames failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The peer sent an invalid frame, or a frame that is not allowed here.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The peer answered a request that was never sent or was already answered.
    #[error("the peer answered request {0}, which is not in flight")]
    UnexpectedId(u64),
    /// The peer ended a stream that this side still needs.
    #[error("the peer ended the stream")]
    Ended,
    /// The peer reset the stream or stopped reading it.
    #[error("the peer aborted the stream with code {0}")]
    GivenUp(VarInt),
    /// The peer fell below the minimum [`Pace`] in the middle of a transfer.
    #[error("the transfer has stalled: less than {bytes} bytes in {within:?}")]
    Stalled {
        /// See [`Pace`].
        bytes: usize,
        /// See [`Pace`].
        within: Duration,
    },
    /// The connection is gone.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
}

impl StreamError {
    /// Whether the peer broke the protocol, so that its connection must be closed.
    #[must_use]
    pub const fn is_violation(&self) -> bool {
        matches!(self, Self::Frame(_) | Self::UnexpectedId(_))
    }
}

impl From<ReadError> for StreamError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::GivenUp(code),
            ReadError::ConnectionLost(error) => Self::Connection(error),
            // Stopped by this side; ordered reads and no 0-RTT leave nothing else.
            _ => Self::Ended,
        }
    }
}

impl From<WriteError> for StreamError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => Self::GivenUp(code),
            WriteError::ConnectionLost(error) => Self::Connection(error),
            _ => Self::Ended,
        }
    }
}

/// A minimum transfer rate: in each period of `within`, the peer must move `bytes` bytes or finish
/// the transfer.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Minimum number of bytes per period.
    pub bytes: usize,
    /// Length of the period.
    pub within: Duration,
}

/// Tracks one transfer against a [`Pace`].
#[derive(Debug)]
pub struct Progress {
    pace: Pace,
    moved_bytes: usize,
    until: Instant,
}

impl Pace {
    /// Starts to track a transfer.
    #[must_use]
    pub fn begin(self) -> Progress {
        Progress { pace: self, moved_bytes: 0, until: Instant::now() + self.within }
    }
}

impl Progress {
    /// The deadline of the current period.
    #[must_use]
    pub const fn until(&self) -> Instant {
        self.until
    }

    /// Records transferred bytes, and starts a new period once the minimum is reached.
    pub fn moved(&mut self, bytes: usize) {
        self.moved_bytes += bytes;
        if self.moved_bytes >= self.pace.bytes {
            *self = self.pace.begin();
        }
    }

    /// The error for a transfer that missed the deadline.
    #[must_use]
    pub const fn stalled(&self) -> StreamError {
        StreamError::Stalled { bytes: self.pace.bytes, within: self.pace.within }
    }
}

/// Counts the bytes that a connection delivers while one of its streams takes none.
#[derive(Debug, Default)]
struct DeliveredByteCounter {
    /// The connection's numbers of bytes and of stream frames at the last look.
    last: Option<(u64, u64)>,
    /// The bytes that have counted since the stream last took any.
    counted_bytes: u64,
}

impl DeliveredByteCounter {
    /// The bytes that count since the last look. quinn does not report acknowledged bytes. They are
    /// those that were sent and not lost, apart from at most one congestion window.
    fn newly_delivered_bytes(&mut self, quic: &quinn::Connection) -> usize {
        let stats = quic.stats();
        let bytes = stats.udp_tx.bytes.saturating_sub(stats.path.lost_bytes);
        let new = match self.last.replace((bytes, stats.frame_tx.stream)) {
            // Signs of life and acknowledgements alone are no progress.
            Some((before, frames)) if stats.frame_tx.stream > frames => {
                bytes.saturating_sub(before)
            }
            _ => 0,
        };
        self.counted_bytes = self.counted_bytes.saturating_add(new);
        if self.counted_bytes <= MAX_DELIVERED { new as usize } else { 0 }
    }
}

/// The receiving half.
#[derive(Debug)]
pub struct FrameReader {
    stream: RecvHalf,
    codec: FrameCodec,
    buffer: BytesMut,
    /// The bytes that have arrived behind the frame that `buffer` ends with. Appending them would
    /// double its allocation.
    following_bytes: BytesMut,
    ended: bool,
}

impl FrameReader {
    /// Reads frames of up to the protocol's limit.
    #[must_use]
    pub fn new(stream: RecvStream) -> Self {
        Self::over(RecvHalf::Quic(stream))
    }

    pub(crate) fn over(stream: RecvHalf) -> Self {
        let buffer = BytesMut::new();
        let behind = BytesMut::new();
        Self { stream, codec: FrameCodec::default(), buffer, following_bytes: behind, ended: false }
    }

    /// Returns the next frame, or `None` at a clean end of the stream. This method is cancel safe.
    ///
    /// # Errors
    /// If a frame is invalid, the stream ends inside a frame, or the stream fails.
    pub async fn next(&mut self) -> Result<Option<Frame>, StreamError> {
        loop {
            if let Some(frame) = self.decode()? {
                return Ok(Some(frame));
            }
            if self.ended {
                return Ok(None);
            }
            self.fill().await?;
        }
    }

    /// Returns the next frame if it is completely buffered.
    ///
    /// # Errors
    /// If a frame is invalid, or the stream has ended inside a frame.
    pub fn decode(&mut self) -> Result<Option<Frame>, FrameError> {
        let frame = if self.ended {
            self.codec.decode_eof(&mut self.buffer)?
        } else {
            self.codec.decode(&mut self.buffer)?
        };
        if frame.is_some() && self.buffer.is_empty() {
            // An idle stream must not keep the allocation of its largest frame.
            self.buffer = std::mem::take(&mut self.following_bytes);
        }
        Ok(frame)
    }

    /// Waits for more bytes or for the end of the stream, and returns the number of new bytes. This
    /// method is cancel safe.
    ///
    /// # Errors
    /// If the stream fails.
    pub async fn fill(&mut self) -> Result<usize, StreamError> {
        let mut chunks: [Bytes; MAX_READ_CHUNKS] = Default::default();
        let Some(count) = self.stream.read_chunks(&mut chunks).await? else {
            self.ended = true;
            return Ok(0);
        };
        let mut missing = match self.begun() {
            Some(total) => total - self.buffer.len(),
            None if self.following_bytes.is_empty() => usize::MAX,
            None => 0,
        };
        for chunk in chunks.iter().take(count) {
            let (own, behind) = chunk.split_at(missing.min(chunk.len()));
            missing -= own.len();
            self.buffer.extend_from_slice(own);
            self.following_bytes.extend_from_slice(behind);
        }
        Ok(chunks.iter().take(count).map(Bytes::len).sum())
    }

    /// Whether the peer has ended the stream.
    #[must_use]
    pub const fn ended(&self) -> bool {
        self.ended
    }

    /// Whether the buffer holds an incomplete frame. Call this after [`Self::decode`].
    #[must_use]
    pub fn is_partial(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// The total length of the incomplete frame in the buffer, if its length prefix has arrived and
    /// is within the limit.
    #[must_use]
    pub fn begun(&self) -> Option<usize> {
        let mut length = self.buffer.get(..4)?;
        let total = length.get_u32_le() as usize + 4;
        (total > self.buffer.len() && total <= MAX_FRAME as usize + 4).then_some(total)
    }

    /// Tells the peer that nothing more will be read.
    pub fn stop(&mut self) {
        self.stream.stop();
    }
}

/// The sending half.
#[derive(Debug)]
pub struct FrameWriter {
    stream: SendHalf,
    scratch: BytesMut,
    /// False while a frame may be half-written.
    at_frame_boundary: bool,
}

impl FrameWriter {
    /// Writes frames to this stream.
    #[must_use]
    pub fn new(stream: SendStream) -> Self {
        Self::over(SendHalf::Quic(stream))
    }

    pub(crate) fn over(stream: SendHalf) -> Self {
        Self { stream, scratch: BytesMut::new(), at_frame_boundary: true }
    }

    /// Sets the priority of subsequent frames; see [`super::Class::priority`].
    pub fn set_priority(&self, priority: i32) {
        self.stream.set_priority(priority);
    }

    /// Writes the frames. This method is not cancel safe: if its future is dropped early, the
    /// stream must be abandoned.
    ///
    /// # Errors
    /// If a frame is too large or the stream fails.
    pub async fn write(&mut self, frames: &[Frame]) -> Result<(), StreamError> {
        let mut chunks = self.chunks(frames)?;
        let mut left = &mut chunks[..];
        self.at_frame_boundary = false;
        while !left.is_empty() {
            let written = self.stream.write_chunks(left).await?;
            left = &mut left[written.chunks..];
        }
        self.at_frame_boundary = true;
        Ok(())
    }

    /// Like [`Self::write`], but the peer must read at least at this pace.
    ///
    /// # Errors
    /// As [`Self::write`], and [`StreamError::Stalled`].
    pub async fn write_at(&mut self, frames: &[Frame], pace: Pace) -> Result<(), StreamError> {
        self.write_over(frames, pace, None).await
    }

    /// Like [`Self::write_at`], but what the stream's connection `quic` delivers counts too. On a
    /// slow link, a peer that reads all it gets may not renew the stream's window for many periods.
    ///
    /// # Errors
    /// As [`Self::write_at`].
    #[doc(hidden)]
    pub async fn write_over(
        &mut self,
        frames: &[Frame],
        pace: Pace,
        quic: Option<&quinn::Connection>,
    ) -> Result<(), StreamError> {
        let mut chunks = self.chunks(frames)?;
        let mut left = &mut chunks[..];
        let mut progress = pace.begin();
        let mut delivered = DeliveredByteCounter::default();
        let mut look = Instant::now() + pace.within / CHECKS_PER_PERIOD;

        self.at_frame_boundary = false;
        while !left.is_empty() {
            let written =
                timeout_at(look.min(progress.until()), self.stream.write_chunks(left)).await;
            if let Ok(written) = written {
                let written = written?;
                progress.moved(written.bytes);
                delivered.counted_bytes = 0;
                left = &mut left[written.chunks..];
                continue;
            }

            progress.moved(quic.map_or(0, |quic| delivered.newly_delivered_bytes(quic)));
            let now = Instant::now();
            if now >= progress.until() {
                return Err(progress.stalled());
            }
            look = now + pace.within / CHECKS_PER_PERIOD;
        }

        self.at_frame_boundary = true;
        Ok(())
    }

    fn chunks(&mut self, frames: &[Frame]) -> Result<Vec<Bytes>, FrameError> {
        let mut chunks = Vec::with_capacity(1 + frames.len() * 2);
        for frame in frames {
            self.scratch.put(frame.head()?);
            if frame.payload.len() <= MAX_INLINE_BYTES {
                self.scratch.put_slice(&frame.payload);
            } else {
                chunks.push(self.scratch.split().freeze());
                chunks.push(frame.payload.clone());
            }
        }
        if self.scratch.has_remaining() {
            chunks.push(self.scratch.split().freeze());
        }
        Ok(chunks)
    }

    /// Ends the stream. Frames already written are still delivered.
    pub fn finish(&mut self) {
        self.stream.finish();
    }

    /// Abandons the stream. Frames already written may be lost.
    pub fn reset(&mut self) {
        self.stream.reset();
    }

    /// Waits until the peer has acknowledged all data or stopped the stream. Call `finish` first.
    pub async fn delivered(&mut self) {
        self.stream.stopped().await;
    }

    /// Waits until the peer wants nothing more from this stream, or the connection is gone.
    pub fn unwanted(&self) -> impl Future<Output = ()> + Send + Sync + 'static + use<> {
        self.stream.stopped()
    }
}

impl Drop for FrameWriter {
    fn drop(&mut self) {
        if !self.at_frame_boundary {
            self.reset();
        }
    }
}
