//! Requests on dedicated streams, for requests and answers that span several frames.
//!
//! Invariants: a message consists of all frames up to the first frame without the MORE flag, and
//! its body is the body of its first frame. The stream's window provides back-pressure. A stream
//! that is dropped early is reset and stopped, so the peer stops working on it. Endless answers
//! never use up the streams of other requests. Scans, watches of the map and snapshots use such
//! streams.

use std::{
    marker::PhantomData,
    sync::{Arc, atomic::Ordering},
};

use bytes::{Bytes, BytesMut};
use quorate_protocol::message::nature::is_credited;
use quorate_protocol::{
    boxed,
    frame::{Frame, MAX_PAYLOAD, Message, flags},
    message::{
        Failure, Request,
        nature::{is_endless, is_query},
    },
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, timeout_at},
};

use super::{Connection, ConnectionState, Lost, NotSent, Reply, RequestError, reply};
use crate::lane::{
    Class,
    framed::{FrameReader, FrameWriter, StreamError},
};

/// The frames that answer one request, in order of arrival.
#[derive(Debug)]
pub struct ReplyStream<R> {
    frames: UntypedReplyStream,
    _request: PhantomData<fn() -> R>,
}

/// The part of a [`ReplyStream`] that is the same for all requests, and so is compiled once.
#[derive(Debug)]
struct UntypedReplyStream {
    op: u16,
    connection: Arc<Connection>,
    writer: FrameWriter,
    reader: FrameReader,
    done: bool,
    _slots: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
}

impl Connection {
    /// Sends a request on a dedicated stream. Its payload may be larger than a frame.
    ///
    /// # Errors
    /// See [`RequestError`]; `deadline` is for sending only.
    pub async fn open_stream<R: Request>(
        self: &Arc<Self>,
        request: &R,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<ReplyStream<R>, RequestError> {
        self.send_frames(R::OP, split(request, payload)?, deadline).await.map(ReplyStream::new)
    }

    /// Like [`Self::open_stream`], for a request without a payload. `more` is appended to the
    /// request's fields: peers of a later minor version read it, and older peers skip it.
    ///
    /// # Errors
    /// As [`Self::open_stream`].
    pub async fn open_stream_with<R: Request, T: Serialize + Sync>(
        self: &Arc<Self>,
        request: &R,
        more: &T,
        deadline: Instant,
    ) -> Result<ReplyStream<R>, RequestError> {
        let frames = split(request, Bytes::new())?;
        let frames = frames.into_iter().map(|frame| frame.with_more(more));
        let frames = frames.collect::<Result<Vec<Frame>, _>>();
        let frames = frames.map_err(|error| NotSent::Invalid(error.to_string()));
        let frames = frames.map_err(RequestError::NotSent)?;
        self.send_frames(R::OP, frames, deadline).await.map(ReplyStream::new)
    }

    #[boxed]
    async fn send_frames(
        self: &Arc<Self>,
        op: u16,
        frames: Vec<Frame>,
        deadline: Instant,
    ) -> Result<UntypedReplyStream, RequestError> {
        if is_credited(op) {
            return Err(RequestError::NotSent(NotSent::Invalid(
                "a request that needs flow-control credit must be sent with `request`".into(),
            )));
        }

        let late = |_| RequestError::NotSent(NotSent::Deadline);
        let opened = timeout_at(deadline, async {
            // The semaphores are never closed. If the connection is lost, the opener reports it.
            let (share, slots) = match (is_query(op), is_endless(op)) {
                (true, _) => (Some(&self.query_slots), &self.stream_slots),
                (_, true) => (None, &self.subscription_slots),
                _ => (None, &self.stream_slots),
            };
            let share = match share {
                Some(share) => Arc::clone(share).acquire_owned().await.ok(),
                None => None,
            };
            let slot = Arc::clone(slots).acquire_owned().await.ok();
            (slot.map(|slot| (slot, share)), self.opener.open().await)
        });

        let (slot, (writer, reader)) = match opened.await.map_err(late)? {
            (Some(slot), Ok(halves)) => (slot, halves),
            (_, Err(error)) => {
                let lost = self.state.lost(&error);
                return Err(RequestError::NotSent(NotSent::Disconnected(lost)));
            }
            (None, Ok(_)) => {
                return Err(RequestError::NotSent(NotSent::Disconnected(Lost::Local)));
            }
        };

        let mut stream = UntypedReplyStream {
            op,
            connection: Arc::clone(self),
            writer,
            reader,
            done: false,
            _slots: slot,
        };
        stream.writer.set_priority(Class::of(op).priority());
        let owed = AwaitingPeerGuard::new(&self.state);
        let written = timeout_at(deadline, stream.writer.write(&frames)).await;
        drop(owed);
        match written {
            Ok(Ok(())) => {
                stream.writer.finish();
                Ok(stream)
            }
            Ok(Err(error)) => Err(stream.failed(error)),
            Err(_) => Err(RequestError::Deadline),
        }
    }

    /// Sends a request on a dedicated stream and waits for the whole answer; both may span many
    /// frames. Use this for slow or large requests, which must not hold up a lane.
    ///
    /// # Errors
    /// See [`RequestError`]. An answer with more than `limit` bytes of payload fails with
    /// [`RequestError::Protocol`].
    pub async fn exchange<R: Request>(
        self: &Arc<Self>,
        request: &R,
        payload: Bytes,
        deadline: Instant,
        limit: usize,
    ) -> Result<Reply<R>, RequestError> {
        let mut stream = self.open_stream(request, payload, deadline).await?;
        match timeout_at(deadline, stream.join(limit)).await {
            Ok(joined) => joined,
            Err(_) => Err(RequestError::Deadline),
        }
    }

    /// Like [`Self::exchange`], for a request with further fields; see [`Self::open_stream_with`].
    ///
    /// # Errors
    /// As [`Self::exchange`].
    pub async fn exchange_with<R: Request, T: Serialize + Sync>(
        self: &Arc<Self>,
        request: &R,
        more: &T,
        deadline: Instant,
        limit: usize,
    ) -> Result<Reply<R>, RequestError> {
        let mut stream = self.open_stream_with(request, more, deadline).await?;
        timeout_at(deadline, stream.join(limit)).await.unwrap_or(Err(RequestError::Deadline))
    }
}

impl<R: Request> ReplyStream<R> {
    fn new(frames: UntypedReplyStream) -> Self {
        Self { frames, _request: PhantomData }
    }

    /// Returns the next frame of the answer, or `None` after the last frame. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// See [`RequestError`]. The stream ends after an error.
    pub async fn next(&mut self) -> Result<Option<Reply<R>>, RequestError> {
        match self.frames.next().await? {
            Some(frame) => reply::<R>(&frame).map(Some),
            None => Ok(None),
        }
    }

    /// Like [`Self::next`], and also returns what [`Frame::with_more`] has put behind the message,
    /// if anything.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub async fn next_with_more<T: DeserializeOwned>(
        &mut self,
    ) -> Result<Option<(Reply<R>, Option<T>)>, RequestError> {
        let Some(frame) = self.frames.next().await? else { return Ok(None) };
        let reply = reply::<R>(&frame)?;
        Ok(Some((reply, frame.message_with_more::<R::Reply, T>()?.1)))
    }

    async fn join(&mut self, limit: usize) -> Result<Reply<R>, RequestError> {
        let Some(first) = self.frames.next().await? else {
            return Err(RequestError::Lost(Lost::Local));
        };
        let (body, payload) = reply::<R>(&first)?;
        if self.frames.done {
            return Ok((body, payload));
        }
        Ok((body, self.frames.join(payload, limit).await?))
    }
}

impl UntypedReplyStream {
    async fn next(&mut self) -> Result<Option<Frame>, RequestError> {
        if self.done {
            return Ok(None);
        }
        let state = Arc::clone(&self.connection.state);
        // A watch may be silent indefinitely. On every other stream, silence counts towards
        // `mute_after`.
        let owed = (!is_endless(self.op)).then(|| AwaitingPeerGuard::new(&state));
        let frame = self.reader.next().await;
        drop(owed);
        match frame {
            Ok(Some(frame)) => {
                self.done = !frame.more();
                Ok(Some(frame))
            }
            Ok(None) => Err(self.failed(StreamError::Ended)),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Appends the payloads of the remaining frames to that of the first.
    #[boxed]
    async fn join(&mut self, payload: Bytes, limit: usize) -> Result<Bytes, RequestError> {
        let mut whole = BytesMut::from(payload);
        while let Some(frame) = self.next().await? {
            if frame.op == Failure::OP {
                return Err(RequestError::Failure(frame.message()?));
            }
            if whole.len() + frame.payload.len() > limit {
                return Err(RequestError::Protocol(
                    quorate_protocol::frame::FrameError::TooLarge {
                        length: u32::try_from(whole.len() + frame.payload.len())
                            .unwrap_or(u32::MAX),
                        limit: u32::try_from(limit).unwrap_or(u32::MAX),
                    },
                ));
            }
            whole.extend_from_slice(&frame.payload);
        }
        Ok(whole.freeze())
    }

    fn failed(&mut self, error: StreamError) -> RequestError {
        self.done = true;
        match error {
            StreamError::Frame(error) => RequestError::Protocol(error),
            StreamError::Connection(error) => {
                RequestError::Lost(self.connection.state.lost(&error))
            }
            other => RequestError::Lost(Lost::Transport(other.to_string())),
        }
    }
}

impl Drop for UntypedReplyStream {
    fn drop(&mut self) {
        if !self.done {
            self.reader.stop();
            self.writer.reset();
        }
    }
}

/// Cuts a request into frames; all but the last carry MORE.
fn split<R: Request>(request: &R, mut payload: Bytes) -> Result<Vec<Frame>, RequestError> {
    let invalid = |error: quorate_protocol::frame::FrameError| {
        RequestError::NotSent(NotSent::Invalid(error.to_string()))
    };
    let mut frames = Vec::new();
    while payload.len() > MAX_PAYLOAD {
        let part = payload.split_to(MAX_PAYLOAD);
        let frame = Frame::new(1, request, part).map_err(invalid)?;
        frames.push(frame.with_flags(flags::MORE));
    }
    frames.push(Frame::new(1, request, payload).map_err(invalid)?);
    Ok(frames)
}

/// Tells the silence detector, until it is dropped, that a stream is waiting for the peer.
struct AwaitingPeerGuard<'a>(&'a ConnectionState);

impl<'a> AwaitingPeerGuard<'a> {
    fn new(state: &'a ConnectionState) -> Self {
        state.streams_awaiting_frame.fetch_add(1, Ordering::Relaxed);
        state.request_started.notify_one();
        Self(state)
    }
}

impl Drop for AwaitingPeerGuard<'_> {
    fn drop(&mut self) {
        self.0.streams_awaiting_frame.fetch_sub(1, Ordering::Relaxed);
    }
}
