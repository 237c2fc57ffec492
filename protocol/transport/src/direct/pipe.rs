//! A bounded pipe in memory, which behaves like one direction of a QUIC stream.
//!
//! Invariants: the unread bytes never exceed the window. After its connection has closed, an end
//! neither finishes nor resets the stream, so the other end learns the reason from the connection's
//! close. Bytes that were written stay readable until the stream is reset or stopped.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use quinn::Written;
use quorate_memory::MutexExt;

use crate::lane::framed::{StreamError, cancelled};

/// The most bytes of one read. A reader thus sees the length of a large frame, and makes room,
/// before it takes the rest.
const READ_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct MemoryPipe {
    state: Mutex<PipeState>,
    /// Counts the bytes that are written.
    written_bytes: Arc<AtomicU64>,
}

/// Why nothing more is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PipeEndReason {
    Finished,
    /// The writer has reset the stream, or the reader has stopped it.
    GivenUp,
}

#[derive(Debug, Default)]
struct PipeState {
    chunks: VecDeque<Bytes>,
    /// The part of the window that is free.
    free_bytes: usize,
    end: Option<PipeEndReason>,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// Waits in [`PipeWriter::ended`].
    watcher: Option<Waker>,
}

/// Wakes a task after the lock is released.
fn wake(waker: Option<Waker>, state: MutexGuard<'_, PipeState>) {
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl MemoryPipe {
    pub(super) fn new(window: usize, carried: Arc<AtomicU64>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(PipeState { free_bytes: window, ..PipeState::default() }),
            written_bytes: carried,
        })
    }

    /// Ends the stream from the side that has `quic`. A finished stream can still be given up.
    fn end(&self, quic: &quinn::Connection, end: PipeEndReason) {
        if quic.close_reason().is_some() {
            return;
        }
        let mut state = self.state.locked();
        if end == PipeEndReason::GivenUp {
            state.chunks.clear();
        } else if state.end.is_some() {
            return;
        }
        state.end = Some(end);
        let wakers = [state.reader.take(), state.writer.take(), state.watcher.take()];
        drop(state);
        wakers.into_iter().flatten().for_each(Waker::wake);
    }

    fn poll_write(
        &self,
        context: &Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<Written, StreamError>> {
        let mut state = self.state.locked();
        match state.end {
            Some(PipeEndReason::GivenUp) => {
                return Poll::Ready(Err(StreamError::GivenUp(cancelled())));
            }
            Some(PipeEndReason::Finished) => return Poll::Ready(Err(StreamError::Ended)),
            None if state.free_bytes == 0 => {
                state.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            None => {}
        }

        let mut written = Written::default();
        for chunk in chunks {
            let length = chunk.len().min(state.free_bytes);
            if length > 0 {
                state.chunks.push_back(chunk.split_to(length));
            }
            state.free_bytes -= length;
            written.bytes += length;
            if !chunk.is_empty() {
                break;
            }
            written.chunks += 1;
        }

        self.written_bytes.fetch_add(written.bytes as u64, Ordering::Relaxed);
        wake(state.reader.take(), state);
        Poll::Ready(Ok(written))
    }

    fn poll_read(
        &self,
        context: &Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<Option<usize>, StreamError>> {
        let mut state = self.state.locked();
        if state.chunks.is_empty() {
            return match state.end {
                Some(PipeEndReason::GivenUp) => Poll::Ready(Err(StreamError::GivenUp(cancelled()))),
                Some(PipeEndReason::Finished) => Poll::Ready(Ok(None)),
                None => {
                    state.reader = Some(context.waker().clone());
                    Poll::Pending
                }
            };
        }

        let mut count = 0;
        let mut bytes = 0;
        while count < chunks.len() && bytes < READ_BYTES {
            let Some(mut chunk) = state.chunks.pop_front() else { break };
            if chunk.len() > READ_BYTES - bytes {
                state.chunks.push_front(chunk.split_off(READ_BYTES - bytes));
            }
            bytes += chunk.len();
            chunks[count] = chunk;
            count += 1;
        }

        state.free_bytes += bytes;
        wake(state.writer.take(), state);
        Poll::Ready(Ok(Some(count)))
    }

    fn poll_ended(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state.locked();
        if state.end.is_some() {
            return Poll::Ready(());
        }
        state.watcher = Some(context.waker().clone());
        Poll::Pending
    }
}

/// Waits for the pipe, unless the connection is closed first.
async fn unless_closed<T>(
    quic: &quinn::Connection,
    ready: impl Future<Output = Result<T, StreamError>>,
) -> Result<T, StreamError> {
    tokio::select! {
        biased;
        result = ready => result,
        error = quic.closed() => Err(StreamError::Connection(error)),
    }
}

/// The sending end. Dropping it finishes the stream.
#[derive(Debug)]
pub(crate) struct PipeWriter {
    quic: quinn::Connection,
    pipe: Arc<MemoryPipe>,
}

impl PipeWriter {
    pub(super) const fn new(quic: quinn::Connection, pipe: Arc<MemoryPipe>) -> Self {
        Self { quic, pipe }
    }

    pub(super) async fn write_chunks(&self, chunks: &mut [Bytes]) -> Result<Written, StreamError> {
        if let Some(error) = self.quic.close_reason() {
            return Err(StreamError::Connection(error));
        }
        unless_closed(&self.quic, poll_fn(|context| self.pipe.poll_write(context, chunks))).await
    }

    pub(super) fn finish(&self) {
        self.pipe.end(&self.quic, PipeEndReason::Finished);
    }

    pub(super) fn reset(&self) {
        self.pipe.end(&self.quic, PipeEndReason::GivenUp);
    }

    /// Waits until the stream has ended, or the connection is gone. Only one task may wait at a
    /// time.
    pub(super) fn ended(&self) -> impl Future<Output = ()> + Send + Sync + 'static + use<> {
        let quic = self.quic.clone();
        let pipe = Arc::clone(&self.pipe);
        async move {
            let _ = unless_closed(&quic, poll_fn(|context| pipe.poll_ended(context).map(Ok))).await;
        }
    }
}

impl Drop for PipeWriter {
    fn drop(&mut self) {
        self.finish();
    }
}

/// The receiving end. Dropping it stops the stream.
#[derive(Debug)]
pub(crate) struct PipeReader {
    quic: quinn::Connection,
    pipe: Arc<MemoryPipe>,
}

impl PipeReader {
    pub(super) const fn new(quic: quinn::Connection, pipe: Arc<MemoryPipe>) -> Self {
        Self { quic, pipe }
    }

    /// Returns the number of chunks that it has filled, or `None` at the end. This method is cancel
    /// safe.
    pub(super) async fn read_chunks(
        &self,
        chunks: &mut [Bytes],
    ) -> Result<Option<usize>, StreamError> {
        unless_closed(&self.quic, poll_fn(|context| self.pipe.poll_read(context, chunks))).await
    }

    pub(super) fn stop(&self) {
        self.pipe.end(&self.quic, PipeEndReason::GivenUp);
    }
}

impl Drop for PipeReader {
    fn drop(&mut self) {
        self.stop();
    }
}
