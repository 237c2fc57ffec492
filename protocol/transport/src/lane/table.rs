//! Tracks the requests of a *lane*, which is a long-lived QUIC stream that carries many requests at
//! once. The table knows which requests wait to be sent, and which wait for an answer. This module
//! does no I/O and reads no clock, and [`super::MultiplexedLane`] protects the table with a mutex.
//!
//! Invariants:
//!
//! - A request is in `queue` until the task that writes to the stream takes it. From then on it
//!   counts as sent.
//! - A request is in `open` until it is answered, or until its caller abandons it before it was
//!   sent.
//! - The table's size is bounded. Each open request holds semaphore permits that limit the number
//!   of requests, and at most one `Cancel` message is queued for it.
//! - Request ids increase, so `queue` is in the order of submission.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::frame::Frame;
use tokio::sync::oneshot;

use super::{HeldPermits, framed::StreamError};
use crate::connection::{Lost, NotSent, RequestError};

pub(super) type AnswerFrameSender = oneshot::Sender<Result<Frame, RequestError>>;

/// The state that a request was in when its caller stopped waiting for the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AbandonedStage {
    /// The request was still queued, and will never be sent.
    Unsent,
    /// The request was sent, so the peer gets a `Cancel`.
    Sent,
    /// The answer had already arrived, or the stream had failed.
    Answered,
}

#[derive(Debug)]
struct OpenLaneRequest {
    /// The channel that delivers the answer to the caller. `None` once the caller has stopped
    /// waiting.
    answer: Option<AnswerFrameSender>,
    payload_bytes: usize,
    _held: HeldPermits,
}

/// The frames that are to be written to the stream next.
#[derive(Debug)]
pub(super) struct OutgoingFrames {
    /// The requests to send, in order. `None` if the stream has failed.
    pub(super) frames: Option<Vec<Frame>>,
    /// The ids of the requests to cancel. All of these requests were sent earlier.
    pub(super) cancels: VecDeque<u64>,
}

#[derive(Debug, Default)]
pub(super) struct LaneRequestTable {
    last_request_id: u64,
    queue: BTreeMap<u64, Frame>,
    cancels: VecDeque<u64>,
    open: BTreeMap<u64, OpenLaneRequest>,
    /// The total payload size of all requests in `open`, in bytes.
    open_bytes: usize,
    failed: Option<Lost>,
}

impl LaneRequestTable {
    pub(super) fn submit(
        &mut self,
        mut frame: Frame,
        held: HeldPermits,
        answer: AnswerFrameSender,
    ) -> Result<u64, RequestError> {
        if let Some(lost) = &self.failed {
            return Err(RequestError::NotSent(NotSent::Disconnected(lost.clone())));
        }
        self.last_request_id += 1;
        frame.id = self.last_request_id;
        let open = OpenLaneRequest {
            answer: Some(answer),
            payload_bytes: frame.payload.len(),
            _held: held,
        };
        self.open_bytes += open.payload_bytes;
        self.queue.insert(self.last_request_id, frame);
        self.open.insert(self.last_request_id, open);
        Ok(self.last_request_id)
    }

    pub(super) fn take(&mut self, bytes: usize) -> OutgoingFrames {
        if self.failed.is_some() {
            return OutgoingFrames { frames: None, cancels: VecDeque::new() };
        }
        let mut frames = Vec::new();
        let mut total = 0;
        while total < bytes
            && let Some((_, frame)) = self.queue.pop_first()
        {
            total += frame.body.len() + frame.payload.len();
            frames.push(frame);
        }
        OutgoingFrames { frames: Some(frames), cancels: std::mem::take(&mut self.cancels) }
    }

    pub(super) fn answered(
        &mut self,
        frame: Frame,
    ) -> Result<(AnswerFrameSender, Frame), StreamError> {
        // On this kind of stream, a valid answer is a single frame, and belongs to a request that
        // was already sent.
        let expected = !frame.more() && !self.queue.contains_key(&frame.id);
        let open = expected.then(|| self.close(frame.id)).flatten();
        let open = open.ok_or(StreamError::UnexpectedId(frame.id))?;
        let answer = open.answer.unwrap_or_else(|| oneshot::channel().0);
        Ok((answer, frame))
    }

    pub(super) fn abandon(&mut self, id: u64) -> AbandonedStage {
        if self.queue.remove(&id).is_some() {
            self.close(id);
            return AbandonedStage::Unsent;
        }
        match self.open.get_mut(&id).and_then(|open| open.answer.take()) {
            Some(_) => {
                self.cancels.push_back(id);
                AbandonedStage::Sent
            }
            None => AbandonedStage::Answered,
        }
    }

    fn close(&mut self, id: u64) -> Option<OpenLaneRequest> {
        self.open.remove(&id).inspect(|open| self.open_bytes -= open.payload_bytes)
    }

    pub(super) fn open(&self) -> usize {
        self.open.len()
    }

    pub(super) const fn open_bytes(&self) -> usize {
        self.open_bytes
    }

    /// Fails all requests. Dropping the returned guard notifies their callers and releases their
    /// permits.
    pub(super) fn fail(&mut self, lost: &Lost) -> impl Drop + use<> {
        let first = self.failed.get_or_insert_with(|| lost.clone()).clone();
        let queue = std::mem::take(&mut self.queue);
        self.cancels.clear();
        self.open_bytes = 0;
        FailedLaneRequests { open: std::mem::take(&mut self.open), queue, lost: first }
    }
}

struct FailedLaneRequests {
    open: BTreeMap<u64, OpenLaneRequest>,
    queue: BTreeMap<u64, Frame>,
    lost: Lost,
}

impl Drop for FailedLaneRequests {
    fn drop(&mut self) {
        for (id, open) in std::mem::take(&mut self.open) {
            let Some(answer) = open.answer else { continue };
            let lost = self.lost.clone();
            let _ = answer.send(Err(if self.queue.contains_key(&id) {
                RequestError::NotSent(NotSent::Disconnected(lost))
            } else {
                RequestError::Lost(lost)
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use tokio::sync::Semaphore;

    use super::*;

    fn frame() -> Frame {
        Frame { op: 2, id: 0, flags: 0, body: Bytes::new(), payload: Bytes::from_static(&[0; 100]) }
    }

    type Reply = oneshot::Receiver<Result<Frame, RequestError>>;

    fn submit(table: &mut LaneRequestTable, requests: &Arc<Semaphore>) -> (u64, Reply) {
        let (to, reply) = oneshot::channel();
        let held =
            HeldPermits { _bytes: None, _request: Arc::clone(requests).try_acquire_owned().ok() };
        (table.submit(frame(), held, to).unwrap(), reply)
    }

    #[test]
    fn what_was_sent_stays_open_until_it_is_answered_and_what_was_not_does_not() {
        let requests = Arc::new(Semaphore::new(3));
        let mut table = LaneRequestTable::default();
        let (first, _r1) = submit(&mut table, &requests);
        let (second, mut r2) = submit(&mut table, &requests);
        assert_eq!(table.take(50).frames.unwrap().len(), 1);

        assert_eq!(table.abandon(second), AbandonedStage::Unsent);
        assert!(r2.try_recv().is_err());
        assert_eq!(requests.available_permits(), 2);

        assert_eq!(table.abandon(first), AbandonedStage::Sent);
        assert_eq!(table.abandon(first), AbandonedStage::Answered, "one Cancel only");
        assert_eq!(requests.available_permits(), 2, "credit waits for the answer");
        let out = table.take(50);
        assert_eq!(out.cancels, [first]);
        assert!(out.frames.unwrap().is_empty());

        let mut answer = frame();
        answer.id = first;
        drop(table.answered(answer.clone()).unwrap());
        assert_eq!(requests.available_permits(), 3);
        assert!(table.answered(answer).is_err(), "answered twice");
        assert_eq!(table.open(), 0);
    }

    #[test]
    fn a_failed_lane_tells_sent_from_unsent() {
        let requests = Arc::new(Semaphore::new(2));
        let mut table = LaneRequestTable::default();
        let (_, mut sent) = submit(&mut table, &requests);
        assert_eq!(table.take(1).frames.unwrap().len(), 1);
        let (unsent_id, mut unsent) = submit(&mut table, &requests);
        let mut early = frame();
        early.id = unsent_id;
        assert!(table.answered(early).is_err(), "answer to what was not sent");

        drop(table.fail(&Lost::Mute));
        drop(table.fail(&Lost::Local));
        let error = sent.try_recv().unwrap().unwrap_err();
        assert!(matches!(error, RequestError::Lost(Lost::Mute)));
        let error = unsent.try_recv().unwrap().unwrap_err();
        assert!(matches!(error, RequestError::NotSent(NotSent::Disconnected(Lost::Mute))));
        assert_eq!(requests.available_permits(), 2);
        assert!(table.take(1).frames.is_none());
    }
}
