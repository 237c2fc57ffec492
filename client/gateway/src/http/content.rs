//! The body of a response: either a complete buffer, or a stream with backpressure, which is
//! computed only as fast as the client reads it.
//!
//! Invariants: a stream is polled for its next piece only when the connection has taken the
//! previous ones. A stream that fails breaks the connection before the end of the body, so that no
//! client mistakes the body for a complete one. Bytes that the client has not taken yet count as
//! query memory.

use std::{
    io::Write,
    mem::take,
    pin::Pin,
    sync::Mutex,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use flate2::{Compress, Compression, FlushCompress, Status, write::GzEncoder};
use futures_util::{Stream, StreamExt, TryStreamExt, stream, stream::BoxStream};
use hyper::body::{Body, Frame, SizeHint};
use quorate_influxql::{Governor, Held};
use tokio::{task::yield_now, time::sleep};

use super::{refusal::HttpRefusal, timeouts::ResponseGuard};

/// An answer is held back until it has this many bytes, so that a failure until then still decides
/// its status.
pub(crate) const HELD_BYTES: usize = 256 << 10;
/// Smaller pieces are joined, because each piece costs a system call and a block of gzip.
const PIECE_BYTES: usize = 64 << 10;
/// The memory of a body up to this size is counted with its connection.
const SMALL_BYTES: usize = 8 << 10;
/// The state of a gzip encoder.
const GZIP_BYTES: usize = 384 << 10;
/// Cached encoders for whole bodies, because creating an encoder takes as long as compressing the
/// response for a small dashboard panel.
static ENCODERS: [Mutex<Option<Compress>>; 4] = [const { Mutex::new(None) }; 4];
/// How often, and how many times, a failed stream checks whether its last piece has been sent.
const SENT_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_SENT_POLLS: usize = 500;

/// The pieces of a body. An error is the last item.
pub(crate) type BodyPieceStream = BoxStream<'static, Result<Bytes, HttpRefusal>>;

/// The body of an answer.
pub(crate) enum ResponseBody {
    Whole(Bytes),
    Stream(BodyPieceStream),
}

/// Counts the bytes of a response that its client has not read yet. They are allocated already, so
/// counting never fails, and only leaves less memory for later queries.
pub(crate) struct UnsentBytes {
    governor: Governor,
    held: Option<Held>,
}

impl UnsentBytes {
    pub(crate) fn new(governor: &Governor) -> Self {
        Self { governor: governor.clone(), held: None }
    }

    fn set(&mut self, bytes: usize) {
        if bytes > SMALL_BYTES || self.held.is_some() {
            self.held.get_or_insert_with(|| self.governor.budget().hold()).force(bytes);
        }
    }
}

/// A whole body, which is counted until the connection has sent it.
struct CountedBody {
    bytes: Bytes,
    _unsent: UnsentBytes,
}

impl AsRef<[u8]> for CountedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A body as hyper gets it. Hyper drops it once it has all pieces.
pub(crate) struct OutgoingBody {
    content: ResponseBody,
    /// Tells the connection's timeouts that the response is complete when this body is dropped.
    _answering: ResponseGuard,
}

impl ResponseBody {
    /// Computes the beginning of a body. A body of less than [`HELD_BYTES`] is returned whole, or
    /// fails here.
    pub(crate) async fn begin(
        pieces: BodyPieceStream,
        unsent: &mut UnsentBytes,
    ) -> Result<Self, HttpRefusal> {
        let mut pieces = pieces.map_ok(split_large_piece).try_flatten().boxed();
        match join_pieces(&mut pieces, HELD_BYTES, |bytes| unsent.set(bytes)).await {
            (whole, Some(end)) => end.map(|()| Self::Whole(whole)),
            (first, None) => {
                let rest = stream::unfold(Some(pieces), |pieces| async {
                    let mut pieces = pieces?;
                    let (piece, end) = join_pieces(&mut pieces, PIECE_BYTES, |_| ()).await;
                    let rest = end.is_none().then_some(pieces);
                    let failure = end.and_then(Result::err).map(Err);
                    Some((stream::iter([Ok(piece)].into_iter().chain(failure)), rest))
                });
                Ok(Self::Stream(stream::iter([Ok(first)]).chain(rest.flatten()).boxed()))
            }
        }
    }

    /// Compresses the body with gzip. Each piece is flushed, so the client can read everything
    /// before a failure.
    pub(crate) fn packed(self) -> Self {
        let pieces = match self {
            Self::Whole(plain) => return Self::Whole(gzip(&plain).into()),
            Self::Stream(pieces) => pieces,
        };

        // Writing into a `Vec` cannot fail.
        let encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let packed = stream::unfold(Some((pieces, encoder)), |state| async {
            let (mut pieces, mut encoder) = state?;
            Some(match pieces.next().await {
                Some(Ok(plain)) => {
                    let _ = encoder.write_all(&plain).and_then(|()| encoder.flush());
                    (Ok(Bytes::from(take(encoder.get_mut()))), Some((pieces, encoder)))
                }
                Some(Err(refusal)) => (Err(refusal), None),
                None => (Ok(Bytes::from(encoder.finish().unwrap_or_default())), None),
            })
        });
        Self::Stream(packed.boxed())
    }

    /// Changes the stream, if the body is one.
    pub(crate) fn map_stream<S>(self, change: impl FnOnce(BodyPieceStream) -> S) -> Self
    where
        S: Stream<Item = Result<Bytes, HttpRefusal>> + Send + 'static,
    {
        match self {
            Self::Stream(pieces) => Self::Stream(change(pieces).boxed()),
            whole @ Self::Whole(_) => whole,
        }
    }

    /// Counts the body as query memory while it is being sent. `is_packed` says whether the body is
    /// compressed, in which case a stream also holds a gzip encoder.
    pub(crate) fn counted(self, mut unsent: UnsentBytes, is_packed: bool) -> Self {
        let pieces = match self {
            Self::Whole(bytes) if bytes.len() <= SMALL_BYTES => return Self::Whole(bytes),
            Self::Whole(bytes) => {
                unsent.set(bytes.len());
                return Self::Whole(Bytes::from_owner(CountedBody { bytes, _unsent: unsent }));
            }
            Self::Stream(pieces) => pieces,
        };

        // Hyper asks for a piece when it has less than a piece left to send, so it holds the last
        // two.
        let fixed = usize::from(is_packed) * GZIP_BYTES;
        let mut last = 0;
        let counted = pieces.inspect_ok(move |piece| {
            unsent.set(fixed + (last + piece.len()).max(2 * PIECE_BYTES));
            last = piece.len();
        });
        Self::Stream(counted.boxed())
    }

    /// Prepares the body for hyper. At a failure hyper discards what it has not sent yet, which
    /// would be the text that explains the failure. So a failure waits for the piece before it.
    pub(crate) fn for_sending(self, answering: ResponseGuard) -> OutgoingBody {
        let content = self.map_stream(|pieces| {
            stream::unfold((pieces, None), |(mut pieces, last)| async move {
                let next = pieces.next().await?;
                let last = match &next {
                    Ok(piece) if piece.is_empty() => last,
                    Ok(piece) => Some(piece.clone()),
                    Err(_) => {
                        wait_until_sent(last).await;
                        None
                    }
                };
                Some((next, (pieces, last)))
            })
        });
        OutgoingBody { content, _answering: answering }
    }

    /// The bytes of a body that is not a stream.
    #[cfg(test)]
    pub(crate) fn into_inner(self) -> Option<Bytes> {
        match self {
            Self::Whole(bytes) => Some(bytes),
            Self::Stream(_) => None,
        }
    }
}

/// Compresses a whole body.
fn gzip(plain: &[u8]) -> Vec<u8> {
    // Use a cached encoder if one is free, and otherwise a temporary encoder.
    let mut kept = ENCODERS.iter().find_map(|encoder| encoder.try_lock().ok());
    let mut own = None;
    let slot = kept.as_deref_mut().unwrap_or(&mut own);
    let encoder = slot.get_or_insert_with(|| Compress::new_gzip(Compression::fast(), 15));
    encoder.reset();

    let mut packed = Vec::new();
    loop {
        packed.reserve_exact(plain.len() / 8 + SMALL_BYTES);
        let rest = &plain[encoder.total_in() as usize..];
        if !matches!(encoder.compress_vec(rest, &mut packed, FlushCompress::Finish), Ok(Status::Ok))
        {
            return packed;
        }
    }
}

/// Cuts a large piece, so that no copy of all of it is made.
fn split_large_piece(mut piece: Bytes) -> impl Stream<Item = Result<Bytes, HttpRefusal>> {
    stream::iter(std::iter::from_fn(move || match piece.len() {
        0 => None,
        length if length < 2 * PIECE_BYTES => Some(Ok(take(&mut piece))),
        _ => Some(Ok(piece.split_to(PIECE_BYTES))),
    }))
}

/// Joins pieces until they have `bytes` bytes, and reports their memory to `count` meanwhile. The
/// second value says how the stream has ended, if it has.
async fn join_pieces(
    pieces: &mut BodyPieceStream,
    bytes: usize,
    mut count: impl FnMut(usize),
) -> (Bytes, Option<Result<(), HttpRefusal>>) {
    let mut joined = Vec::new();
    let mut end = None;
    while joined.len() < bytes && end.is_none() {
        match pieces.next().await {
            Some(Ok(piece)) if joined.is_empty() => joined = piece.into(),
            Some(Ok(piece)) => joined.extend_from_slice(&piece),
            Some(Err(refusal)) => end = Some(Err(refusal)),
            None => end = Some(Ok(())),
        }
        count(joined.capacity());
    }

    if end.is_none() {
        // A stream that is always ready would otherwise monopolise its thread.
        yield_now().await;
    }

    // From here on, a piece is counted by its length, so it must not have much spare capacity.
    let is_tight = joined.capacity() - joined.len() <= joined.len() / 8 + SMALL_BYTES;
    (if is_tight { joined.into() } else { Bytes::copy_from_slice(&joined) }, end)
}

/// Waits until hyper has dropped its handle on a piece, which it does when the piece is sent.
async fn wait_until_sent(piece: Option<Bytes>) {
    for _ in 0..MAX_SENT_POLLS {
        sleep(SENT_POLL_INTERVAL).await;
        if piece.as_ref().is_none_or(Bytes::is_unique) {
            return;
        }
    }
}

impl Default for ResponseBody {
    fn default() -> Self {
        Self::Whole(Bytes::new())
    }
}

impl std::fmt::Debug for ResponseBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content").finish_non_exhaustive()
    }
}

impl Body for OutgoingBody {
    type Data = Bytes;
    type Error = HttpRefusal;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpRefusal>>> {
        match &mut self.get_mut().content {
            ResponseBody::Whole(bytes) => {
                Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(take(bytes)))))
            }
            ResponseBody::Stream(pieces) => pieces.poll_next_unpin(context).map_ok(Frame::data),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.content, ResponseBody::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            ResponseBody::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            ResponseBody::Stream(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering::Relaxed},
        },
    };

    use flate2::read::GzDecoder;
    use http_body_util::BodyExt;

    use quorate_influxql::Limits;

    use super::*;
    use crate::http::timeouts::PhaseTracker;

    async fn begin(pieces: BodyPieceStream) -> Result<ResponseBody, HttpRefusal> {
        ResponseBody::begin(pieces, &mut UnsentBytes::new(&Governor::new(Limits::default()))).await
    }

    fn sending(content: ResponseBody) -> OutgoingBody {
        content.for_sending(PhaseTracker::new().begin_request())
    }

    /// So many pieces of 1 KiB, and then a failure if `fails`.
    fn pieces(count: usize, fails: bool) -> BodyPieceStream {
        let pieces = (0..count).map(|piece| Ok(Bytes::from(vec![piece as u8; 1_024])));
        stream::iter(pieces.chain(fails.then(|| Err(HttpRefusal::temporary("gone"))))).boxed()
    }

    /// The bytes that a client gets, and whether the body was complete.
    async fn sent(content: ResponseBody) -> (Vec<u8>, bool) {
        let mut content = sending(content);
        let mut bytes = Vec::new();
        while let Some(frame) = content.frame().await {
            let Ok(frame) = frame else { return (bytes, false) };
            bytes.extend_from_slice(frame.data_ref().unwrap());
        }
        (bytes, true)
    }

    #[test]
    fn a_kept_encoder_packs_each_body_alone_even_if_it_grows() {
        let noise = |at: u64| (at.wrapping_mul(at).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
        for plain in [(0..200_000).map(noise).collect::<Vec<_>>(), Vec::new(), vec![7; 50_000]] {
            let mut unpacked = Vec::new();
            GzDecoder::new(&gzip(&plain)[..]).read_to_end(&mut unpacked).unwrap();
            assert!(unpacked == plain, "{} bytes", plain.len());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_body_fails_with_a_status_and_a_large_one_breaks_off() {
        let small = begin(pieces(255, false)).await.unwrap();
        assert_eq!(sending(small).size_hint().exact(), Some(255 << 10));
        assert_eq!(begin(pieces(255, true)).await.unwrap_err().status, 503);
        for (count, fails) in [(256, true), (700, true), (700, false)] {
            let (plain, complete) = sent(begin(pieces(count, fails)).await.unwrap()).await;
            assert_eq!((plain.len(), complete), (count << 10, !fails));
            let packed = begin(pieces(count, fails)).await.unwrap().packed();
            let (packed, complete) = sent(packed).await;
            let mut unpacked = Vec::new();
            let ended = GzDecoder::new(&packed[..]).read_to_end(&mut unpacked).is_ok();
            assert!(unpacked == plain && complete != fails && ended != fails, "{count}");
        }
    }

    #[tokio::test]
    async fn an_answer_that_nobody_reads_counts_as_memory_of_queries() {
        let governor = Governor::new(Limits { total_memory_bytes: 8 << 20, ..Limits::default() });
        let has_room = || governor.budget().hold().set(2 << 20).is_ok();
        for (count, is_packed) in [(200, false), (1_000, false), (1_000, true)] {
            let mut unread = Vec::new();
            while has_room() {
                let mut unsent = UnsentBytes::new(&governor);
                let content = ResponseBody::begin(pieces(count, false), &mut unsent).await.unwrap();
                let content = if is_packed { content.packed() } else { content };
                let mut body = sending(content.counted(unsent, is_packed));
                unread.push((body.frame().await, body));
                assert!(unread.len() < 40, "{count}");
            }
            assert!(unread.len() > 4, "{count}");
        }
    }

    #[tokio::test]
    async fn a_stream_is_computed_only_as_far_as_it_is_read() {
        let made = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&made);
        let counted = pieces(100_000, false).inspect(move |_| {
            counter.fetch_add(1_024, Relaxed);
        });
        let mut content = sending(begin(counted.boxed()).await.unwrap().packed());
        for _ in 0..3 {
            content.frame().await.unwrap().unwrap();
        }
        assert_eq!(made.load(Relaxed), HELD_BYTES + 2 * PIECE_BYTES);
    }
}
