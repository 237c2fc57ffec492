//! Stops hyper before it parses a URL whose query string has an unencoded `"`, `<`, `>` or `#`.
//!
//! Scripts and small devices send these bytes, and InfluxDB accepts them. Hyper rejects the first
//! three after it has consumed the head, and truncates the URL at the fourth. So a read ends at a
//! *pause*: the end of anything that looks like such a URL. If hyper continues reading during a
//! request, the bytes were part of a body. Otherwise they are part of the next head, which hyper
//! then hands back so that `head` can remove the query string.
//!
//! Invariant: no byte is changed or skipped, and only hyper decides where a request ends. A
//! needless pause costs only time.

use std::{
    io,
    pin::Pin,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use memchr::memchr;
use tokio::io::{AsyncRead, ReadBuf};

use super::timeouts::PhaseTracker;

/// What follows the URL in a request line.
const AFTER_URL: &[u8] = b" HTTP/1.";

/// The reading half of a connection, for hyper.
pub(crate) struct PausingReader<'a, R> {
    reader: R,
    phase_tracker: &'a PhaseTracker,
    /// Set once hyper waits at a pause outside a body. Nothing wakes that read, so the caller must
    /// take the connection back.
    is_stopped: &'a AtomicBool,
    search: UnencodedUrlSearch,
    /// Bytes that were read beyond a pause.
    read_ahead: Bytes,
    /// Whether `read_ahead` begins at a pause.
    is_at_pause: bool,
}

impl<'a, R> PausingReader<'a, R> {
    /// The first `checked` bytes are a head without its query string, and get no pause.
    pub(crate) const fn new(
        reader: R,
        phase_tracker: &'a PhaseTracker,
        is_stopped: &'a AtomicBool,
        checked: usize,
    ) -> Self {
        let search = UnencodedUrlSearch { bytes_to_skip: checked, state: UrlScanState::Outside };
        Self {
            reader,
            phase_tracker,
            is_stopped,
            search,
            read_ahead: Bytes::new(),
            is_at_pause: false,
        }
    }

    /// The bytes that were read, but not passed on.
    pub(crate) fn into_held(self) -> Bytes {
        self.read_ahead
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for PausingReader<'_, R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buffer.filled().len();
        if this.read_ahead.is_empty() {
            // An exhausted `Bytes` would keep its allocation.
            this.read_ahead = Bytes::new();
            ready!(Pin::new(&mut this.reader).poll_read(context, buffer))?;
            let read = &buffer.filled()[start..];
            let Some(pause) = this.search.find_pause(read) else { return Poll::Ready(Ok(())) };
            this.read_ahead = Bytes::copy_from_slice(&read[pause..]);
            this.is_at_pause = true;
            buffer.set_filled(start + pause);
        }

        // A read without bytes would mean the end of the stream.
        while buffer.filled().len() == start && buffer.remaining() > 0 {
            if this.is_at_pause && !this.phase_tracker.may_read_body() {
                this.is_stopped.store(true, Relaxed);
                return Poll::Pending;
            }

            let available = this.read_ahead.len().min(buffer.remaining());
            let pause = this.search.find_pause(&this.read_ahead[..available]);
            let length = pause.unwrap_or(available);
            buffer.put_slice(&this.read_ahead[..length]);
            this.read_ahead.advance(length);
            this.is_at_pause = pause.is_some();
        }
        Poll::Ready(Ok(()))
    }
}

/// Where the search is. A *word* is a sequence of bytes without a space or control character.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UrlScanState {
    /// The present word has no question mark so far.
    Outside,
    /// The present word has a question mark.
    InQuery,
    /// An unencoded byte has followed that question mark.
    InUnencodedQuery,
}

/// The search for pauses, which continues from one read to the next.
struct UnencodedUrlSearch {
    /// The number of bytes that pass before the search begins.
    bytes_to_skip: usize,
    state: UrlScanState,
}

impl UnencodedUrlSearch {
    /// Returns the position of the first pause in the next bytes. The following call must begin at
    /// that position.
    fn find_pause(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut at = self.bytes_to_skip.min(bytes.len());
        self.bytes_to_skip -= at;
        loop {
            if self.state == UrlScanState::Outside {
                at += memchr(b'?', &bytes[at..])?;
                self.state = UrlScanState::InQuery;
            }
            match bytes.get(at)? {
                b'"' | b'<' | b'>' | b'#' => self.state = UrlScanState::InUnencodedQuery,
                ..=b' ' => {
                    let is_unencoded = self.state == UrlScanState::InUnencodedQuery;
                    self.state = UrlScanState::Outside;
                    // The rest of the request line may not have arrived yet.
                    let next = &bytes[at..bytes.len().min(at + AFTER_URL.len())];
                    if is_unencoded && AFTER_URL.starts_with(next) {
                        return Some(at);
                    }
                }
                _ => {}
            }
            at += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    use super::*;

    /// Reads a text that arrives in steps, until it ends or the reader stops. Returns the bytes,
    /// and whether it has stopped.
    fn read(
        text: &str,
        phase_tracker: &PhaseTracker,
        step: usize,
        buffer_size: usize,
    ) -> (Vec<u8>, bool) {
        let stream = phase_tracker.clone().watch(text.as_bytes()).in_steps(step);
        let is_stopped = AtomicBool::new(false);
        let mut reader = PausingReader::new(stream, phase_tracker, &is_stopped, 0);
        let mut all = Vec::new();
        let mut buffer = vec![0; buffer_size];
        while let Some(Ok(length @ 1..)) = reader.read(&mut buffer).now_or_never() {
            all.extend_from_slice(&buffer[..length]);
        }
        (all, is_stopped.load(Relaxed))
    }

    proptest! {
        #[test]
        fn a_body_passes_unchanged(
            body in "([?\"#a \n]| HTTP/1\\.1){0,40}",
            step in 1..60_usize,
            buffer_size in 1..60_usize,
        ) {
            let phase_tracker = PhaseTracker::new();
            let _answering = phase_tracker.begin_request();
            prop_assert_eq!(read(&body, &phase_tracker, step, buffer_size), (body.clone().into_bytes(), false));
        }

        #[test]
        fn a_head_stops_behind_its_url_only_for_an_unencoded_byte(
            query in "[!-~]{0,30}",
            step in 1..60_usize,
        ) {
            let url = format!("GET /query?{query}");
            let head = format!("{url} HTTP/1.1\r\nIf-Match: \"a\"\r\n\r\n");
            let found = read(&head, &PhaseTracker::new(), step, 100);
            let stops = query.contains(['"', '<', '>', '#']);
            let passed = if stops { url } else { head };
            prop_assert_eq!(found, (passed.into_bytes(), stops));
        }
    }
}
