//! A lane multiplexes many requests on one long-lived bidirectional stream.
//!
//! Invariants: every sent request gets exactly one answer, or the whole lane fails. An abandoned
//! request stays open until it is answered, so its credit is never released early. Errors
//! distinguish requests that were sent from requests that were not.
//!
//! `table` holds the state and does no I/O, [`framed`] moves frames over a stream, and the tasks
//! here join the two. [`crate::connection`] opens one lane per traffic class, which avoids
//! head-of-line blocking between classes. One pipelined stream carries small requests two to four
//! times as fast as one stream per request.

pub mod framed;
mod table;

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex},
    task::Poll,
};

use quorate_memory::MutexExt;
pub use quorate_protocol::message::nature::Class;
use quorate_protocol::{frame::Frame, message::Cancel};
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};

use crate::connection::{Lost, RequestError};
use framed::{FrameReader, FrameWriter, StreamError};
pub(crate) use table::AbandonedStage;
use table::LaneRequestTable;

/// A write of at most this many bytes is small.
pub const SMALL_BYTES: usize = 4 << 10;
/// Up to this size, a write is also small if the open writes are [`BULK_RATIO`] times as large on
/// average.
const MEDIUM_BYTES: usize = 64 << 10;
const BULK_RATIO: usize = 4;
/// A lane carries a bulk load if its open requests have more bytes than this.
const BULK_BYTES: usize = 32 << 10;
/// Small writes use the control lane only while it has fewer open requests and bytes than this, so
/// that they cannot fill it.
const FEW_REQUESTS: usize = 64;
pub(crate) const FEW_BYTES: usize = 128 << 10;

/// Whether a write of this size may pass a bulk load. The order of writes on the wire does not
/// matter, because their versions decide between them.
pub(crate) fn passes_bulk(lanes: &[Arc<MultiplexedLane>; LANES.len()], bytes: usize) -> bool {
    let [control, write, _] = lanes;
    let load = |lane: &MultiplexedLane| lane.with(|table| (table.open(), table.open_bytes()));
    let is_small_beside_bulk = || {
        let (requests, bulk) = load(write);
        bulk > BULK_BYTES && bytes <= SMALL_BYTES.max(bulk / requests.max(1) / BULK_RATIO)
    };
    let has_room = || {
        let (requests, open) = load(control);
        requests < FEW_REQUESTS && open + bytes <= FEW_BYTES
    };
    bytes <= MEDIUM_BYTES && is_small_beside_bulk() && has_room()
}

/// The lane for a request of this class and size. A small write passes a bulk load on the control
/// lane.
pub(crate) fn lane_for(
    lanes: &[Arc<MultiplexedLane>; LANES.len()],
    class: Class,
    bytes: usize,
) -> &Arc<MultiplexedLane> {
    let [control, write, drain] = lanes;
    match class {
        Class::Control | Class::Read => control,
        Class::Write if passes_bulk(lanes, bytes) => control,
        Class::Write => write,
        Class::Drain | Class::Repair => drain,
    }
}

/// Lanes of a connection, by the class that names them: control, write, drain.
pub(crate) const LANES: [Class; 3] = [Class::Control, Class::Write, Class::Drain];

/// Bytes that the writer hands to QUIC at once. This fills packets, but leaves most requests in the
/// queue, where an abandoned request still counts as never sent.
const WRITE_BATCH_BYTES: usize = 128 << 10;

/// The permits that a request holds until it is answered.
#[derive(Debug, Default)]
pub(crate) struct HeldPermits {
    /// Its share of the connection's credit, if it has a payload.
    pub(crate) _bytes: Option<OwnedSemaphorePermit>,
    /// Its slot among the open requests.
    pub(crate) _request: Option<OwnedSemaphorePermit>,
}

/// One lane; shared by its callers and its two tasks.
#[derive(Debug)]
pub(crate) struct MultiplexedLane {
    table: Mutex<LaneRequestTable>,
    wake: Notify,
}

impl MultiplexedLane {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { table: Mutex::new(LaneRequestTable::default()), wake: Notify::new() })
    }

    fn with<T>(&self, act: impl FnOnce(&mut LaneRequestTable) -> T) -> T {
        // The table stays valid if the lock is poisoned: only a failed allocation can panic under
        // it.
        act(&mut self.table.locked())
    }

    /// Assigns the frame an id, queues it, and returns the call that receives the answer. Requests
    /// leave in call order.
    pub(crate) fn submit(
        self: &Arc<Self>,
        frame: Frame,
        held: HeldPermits,
    ) -> Result<LaneCall, RequestError> {
        let (to, answer) = oneshot::channel();
        let id = self.with(|table| table.submit(frame, held, to))?;
        self.wake.notify_one();
        Ok(LaneCall { lane: Arc::clone(self), id, answer, open: true })
    }

    /// Number of unanswered requests.
    pub(crate) fn open(&self) -> usize {
        self.with(|table| table.open())
    }

    /// Fails all open requests and all future requests of this lane.
    pub(crate) fn fail(&self, lost: &Lost) {
        // Dropping the guard wakes the callers, outside the lock.
        drop(self.with(|table| table.fail(lost)));
        self.wake.notify_one();
    }

    /// Writes queued frames until the lane fails.
    pub(crate) async fn write(
        self: Arc<Self>,
        class: Class,
        mut writer: FrameWriter,
    ) -> Result<(), StreamError> {
        loop {
            let out = self.with(|table| table.take(WRITE_BATCH_BYTES));
            let Some(mut frames) = out.frames else {
                return Ok(());
            };
            for id in out.cancels {
                frames.push(Frame::new(0, &Cancel { id }, bytes::Bytes::new())?);
            }
            if frames.is_empty() {
                self.wake.notified().await;
            } else if matches!(class, Class::Control) {
                writer.write(&frames).await?;
            } else {
                after_others(writer.write(&frames)).await?;
            }
        }
    }

    /// Hands answers to their callers until the stream ends, which is always a failure.
    pub(crate) async fn read(self: Arc<Self>, mut reader: FrameReader) -> Result<(), StreamError> {
        while let Some(frame) = reader.next().await? {
            // The answer's receiver wakes outside the lock.
            let (to, frame) = self.with(|table| table.answered(frame))?;
            let _ = to.send(Ok(frame));
        }
        Err(StreamError::Ended)
    }
}

/// Runs a write that lets other tasks go first whenever it is woken. When the window of the whole
/// connection opens, QUIC gives it to the first stream that asks, whatever its priority.
async fn after_others<T>(write: impl Future<Output = T>) -> T {
    let mut write = pin!(write);
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::take(&mut has_waited) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        has_waited = true;
        write.as_mut().poll(context)
    })
    .await
}

/// An open request. Dropping it abandons the request: a sent request is cancelled, and a queued
/// request is never sent.
#[derive(Debug)]
pub(crate) struct LaneCall {
    lane: Arc<MultiplexedLane>,
    id: u64,
    /// Receives the answer.
    pub(crate) answer: oneshot::Receiver<Result<Frame, RequestError>>,
    open: bool,
}

impl LaneCall {
    /// Abandons the request and reports whether it had been sent.
    pub(crate) fn abandon(&mut self) -> AbandonedStage {
        if !self.open {
            return AbandonedStage::Answered;
        }
        self.open = false;
        let abandoned = self.lane.with(|table| table.abandon(self.id));
        if matches!(abandoned, AbandonedStage::Sent) {
            self.lane.wake.notify_one();
        }
        abandoned
    }
}

impl Drop for LaneCall {
    fn drop(&mut self) {
        self.abandon();
    }
}
