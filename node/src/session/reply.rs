//! The sink through which a service sends its answer to a request.
//!
//! Invariants: each request gets exactly one final frame. If the service forgets it, panics or is
//! cancelled, a failure is sent instead. The flow-control credit of the request is returned with
//! the final frame, not before. Answers wait in a bounded channel for the only writer of the
//! stream.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    frame::{Frame, FrameError, MAX_PAYLOAD, Message, flags},
    id::MetaIndex,
    message::Failure,
};
use serde::Serialize;

use super::open::OpenRequest;
use crate::feed::{FeedFlowControl, FollowerSlot};

/// The requester has disconnected or cancelled the request, so no more work is needed for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the requester cancelled the request")]
pub struct Gone;

/// The handle through which a request is answered.
#[derive(Debug)]
pub struct ReplySink {
    request: Arc<OpenRequest>,
}

/// A failure with this code and text, and nothing else.
#[must_use]
pub fn failure(code: Code, detail: impl Into<String>) -> Failure {
    Failure { code, retry_after_ms: 0, meta_index: MetaIndex(0), detail: detail.into() }
}

impl ReplySink {
    pub(super) const fn new(request: Arc<OpenRequest>) -> Self {
        Self { request }
    }

    /// Sends one frame of an answer that has more frames. It waits while the requester does not
    /// read.
    ///
    /// # Errors
    /// [`Gone`] if the requester no longer wants the answer.
    pub async fn more<M: Message>(&mut self, message: &M, payload: Bytes) -> Result<(), Gone> {
        self.more_with(message, &(), payload).await
    }

    /// Like [`Self::more`], with data appended to the message.
    pub(crate) async fn more_with<M: Message, T: Serialize>(
        &mut self,
        message: &M,
        appendix: &T,
        payload: Bytes,
    ) -> Result<(), Gone> {
        let frame =
            self.request.frame(message, payload).and_then(|frame| frame.with_more(appendix));
        self.more_frame(frame).await
    }

    async fn more_frame(&self, frame: Result<Frame, FrameError>) -> Result<(), Gone> {
        match frame {
            Ok(frame) => self.request.send(frame.with_flags(flags::MORE)).await,
            Err(error) => {
                self.fail_unencodable(&error).await;
                Err(Gone)
            }
        }
    }

    /// Sends the answer, or its last frame. A payload that is larger than a frame is split, which
    /// is allowed only for requests on streams of their own.
    pub async fn send<M: Message>(self, message: &M, payload: Bytes) {
        self.send_frame(Frame::new(0, message, payload)).await;
    }

    /// As [`Self::send`], for an encoded message. The frame gets the id of the request.
    pub(crate) async fn send_frame(self, frame: Result<Frame, FrameError>) {
        let sent = async {
            let mut frame = frame?;
            while frame.payload.len() > MAX_PAYLOAD {
                let piece = Frame { payload: frame.payload.split_to(MAX_PAYLOAD), ..frame.clone() };
                if self
                    .request
                    .send(self.request.addressed(piece)?.with_flags(flags::MORE))
                    .await
                    .is_err()
                {
                    return Ok(());
                }
            }
            self.request.finish(self.request.addressed(frame)?).await;
            Ok(())
        };
        if let Err(error) = sent.await {
            self.fail_unencodable(&error).await;
        }
    }

    /// Waits until the node takes no more requests. An endless answer should end then.
    pub(crate) fn stopping(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.request.stopping()
    }

    /// Lets the peer's next query begin, although this one continues. The caller must limit such
    /// queries itself.
    pub(crate) fn release_permit(&self) {
        self.request.set_permit(None);
    }

    /// Exchanges the request's quota for the slot of a follower, which is held until the last
    /// frame.
    pub(crate) fn stay_open(&self, slot: FollowerSlot) {
        self.request.stay_open(slot);
    }

    /// The state that this answer shares with the other endless answers on its stream.
    pub(crate) fn outlet(&self) -> Arc<FeedFlowControl> {
        self.request.flow_control.clone().unwrap_or_default()
    }

    /// Whether the requester is a client, and not a node.
    pub(crate) fn is_for_client(&self) -> bool {
        self.request.is_for_client()
    }

    /// Sends a failure.
    pub async fn fail(self, failure: Failure) {
        self.request.fail(&failure).await;
    }

    /// Ends the request with a failure, because its answer cannot be encoded.
    async fn fail_unencodable(&self, error: &FrameError) {
        let failure = failure(Code::Internal, format!("answer cannot be encoded: {error}"));
        self.request.fail(&failure).await;
    }
}
