//! Multiplexes any number of calls with endless answers, such as subscriptions, on one shared
//! stream.
//!
//! Invariants: the stream is always read, because listeners must not block. A listener is not
//! called after its call was dropped. A call holds a request slot for as long as the peer counts it
//! as a request, and only a few calls hold one at a time.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    frame::Frame,
    message::{Cancel, Request},
};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::task::TaskTracker;

use super::{Connection, ConnectionState, Lost, NotSent, Reply, RequestError, reply};
use crate::{
    direct::StreamOpener,
    lane::{
        Class,
        framed::{FrameReader, FrameWriter, StreamError},
    },
};

type StreamingCallResult = Result<(), RequestError>;
type FrameListener = Box<dyn FnMut(&Frame) -> ControlFlow<StreamingCallResult> + Send>;

/// The calls of a connection.
pub(super) struct StreamingCalls {
    table: Mutex<StreamingCallTable>,
    /// Wakes the writer of the stream.
    queued: Notify,
    /// The places of the calls that the peer counts as requests.
    request_slots: Arc<Semaphore>,
    tasks: TaskTracker,
}

#[derive(Default)]
struct StreamingCallTable {
    last_id: u64,
    /// The calls whose last frame has not arrived.
    open: BTreeMap<u64, OpenStreamingCall>,
    unsent: Vec<Frame>,
    has_stream: bool,
}

struct OpenStreamingCall {
    /// `None` once the call is cancelled.
    caller: Option<(FrameListener, oneshot::Sender<StreamingCallResult>)>,
    slots: Option<[OwnedSemaphorePermit; 2]>,
}

/// Cancels a call when it is dropped.
struct CancelCallOnDrop<'a>(&'a StreamingCalls, u64);

impl Drop for CancelCallOnDrop<'_> {
    fn drop(&mut self) {
        let caller = self.0.cancel(&mut self.0.table.locked(), self.1);
        drop(caller);
    }
}

impl Connection {
    /// Makes a call whose answer has no end, and hands each frame to `listener` until that breaks
    /// off or the answer ends. Dropping the future cancels the call. All such calls share one
    /// stream, so `listener` must not block.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn listen<R: Request>(
        &self,
        request: &R,
        mut listener: impl FnMut(Reply<R>) -> ControlFlow<()> + Send + 'static,
    ) -> Result<(), RequestError> {
        let mut frame = Frame::new(0, request, Bytes::new())
            .and_then(|frame| frame.head().map(|_| frame))
            .map_err(|error| RequestError::NotSent(NotSent::Invalid(error.to_string())))?;
        let slots = Some(self.slots_of_call().await?);
        let listener: FrameListener = Box::new(move |frame| match reply::<R>(frame) {
            Ok(reply) => listener(reply).map_break(Ok),
            Err(error) => ControlFlow::Break(Err(error)),
        });

        let calls = &self.streaming_calls;
        let (end, ended) = oneshot::channel();
        let (_guard, had_stream) = {
            let mut table = calls.table.locked();
            table.last_id += 1;
            frame.id = table.last_id;
            table.open.insert(frame.id, OpenStreamingCall { caller: Some((listener, end)), slots });
            table.unsent.push(frame);
            (CancelCallOnDrop(calls, table.last_id), std::mem::replace(&mut table.has_stream, true))
        };

        if !had_stream {
            calls.tasks.spawn(Arc::clone(calls).run(self.opener.clone(), Arc::clone(&self.state)));
        }
        calls.queued.notify_one();
        ended.await.unwrap_or(Err(RequestError::Lost(Lost::Local)))
    }

    /// Waits until the peer has room for one more call. Losing the connection frees all slots.
    async fn slots_of_call(&self) -> Result<[OwnedSemaphorePermit; 2], RequestError> {
        let full = || RequestError::NotSent(NotSent::Full);
        let counted = Arc::clone(&self.streaming_calls.request_slots).acquire_owned().await;
        let request = Arc::clone(&self.request_slots).acquire_owned().await;
        // The semaphores are never closed.
        Ok([counted.map_err(|_| full())?, request.map_err(|_| full())?])
    }
}

impl StreamingCalls {
    /// The calls to a peer that takes so many requests. It counts a call as a request until its
    /// first answer.
    pub(super) fn new(requests: usize, tasks: &TaskTracker) -> Arc<Self> {
        let counted = (requests / 16).max(1);
        Arc::new(Self {
            table: Mutex::default(),
            queued: Notify::new(),
            request_slots: Arc::new(Semaphore::new(counted)),
            tasks: tasks.clone(),
        })
    }

    /// Tells the peer to end a call, and returns its caller, unless that has happened before.
    fn cancel(
        &self,
        table: &mut StreamingCallTable,
        id: u64,
    ) -> Option<(FrameListener, oneshot::Sender<StreamingCallResult>)> {
        let caller = table.open.get_mut(&id)?.caller.take()?;
        table.unsent.extend(Frame::new(0, &Cancel { id }, Bytes::new()));
        self.queued.notify_one();
        Some(caller)
    }

    /// Carries the calls until the stream fails, and then ends them all. The next call opens
    /// another stream.
    async fn run(self: Arc<Self>, opener: StreamOpener, state: Arc<ConnectionState>) {
        let error = match opener.open().await {
            Ok((writer, reader)) => tokio::select! {
                biased;
                error = self.write(writer) => error,
                error = self.read(reader) => error,
            },
            Err(error) => StreamError::Connection(error),
        };
        let lost = match &error {
            StreamError::Connection(error) => state.lost(error),
            other if other.is_violation() => Lost::Protocol(other.to_string()),
            other => Lost::Transport(other.to_string()),
        };
        let open = {
            let mut table = self.table.locked();
            table.has_stream = false;
            table.unsent = Vec::new();
            std::mem::take(&mut table.open)
        };
        for (_, end) in open.into_values().filter_map(|open| open.caller) {
            let _ = end.send(Err(RequestError::Lost(lost.clone())));
        }
    }

    async fn write(&self, mut writer: FrameWriter) -> StreamError {
        writer.set_priority(Class::Read.priority());
        loop {
            let frames = std::mem::take(&mut self.table.locked().unsent);
            if frames.is_empty() {
                self.queued.notified().await;
            } else if let Err(error) = writer.write(&frames).await {
                return error;
            }
        }
    }

    async fn read(&self, mut reader: FrameReader) -> StreamError {
        loop {
            match reader.next().await {
                Ok(Some(frame)) => self.hand_over(&frame),
                Ok(None) => return StreamError::Ended,
                Err(error) => return error,
            }
            // Many frames may have arrived at once, and the tasks that the listeners have woken
            // must run meanwhile.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Calls the listener of a frame. That happens under the lock, so it cannot overlap with the
    /// drop of the call.
    fn hand_over(&self, frame: &Frame) {
        let mut table = self.table.locked();
        let Some(open) = table.open.get_mut(&frame.id) else { return };
        open.slots = None;
        let flow = open.caller.as_mut().map(|(listener, _)| listener(frame));
        let outcome = flow.and_then(ControlFlow::break_value);
        let caller = match (frame.more(), &outcome) {
            (false, _) => table.open.remove(&frame.id).and_then(|open| open.caller),
            (true, Some(_)) => self.cancel(&mut table, frame.id),
            (true, None) => None,
        };
        drop(table);
        if let Some((_, end)) = caller {
            let _ = end.send(outcome.unwrap_or(Ok(())));
        }
    }
}
