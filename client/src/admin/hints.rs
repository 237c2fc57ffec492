//! Lists, verifies, retries, drops and transfers the hints and repair marks of one node.
//!
//! Invariants: a list of hints is streamed in constant memory, one frame and one hint at a time. No
//! memory is allocated for a length prefix before its bytes have arrived.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use futures_core::Stream;
use quorate_protocol::{
    boxed,
    code::Code,
    encoding,
    id::{NodeId, Sequence},
    message::{
        Fate, HandOn, HandedOn, HintFate, HintInfo, Hints, HintsDo, HintsDone, HintsVerified,
        HintsVerify, MarkInfo, MarkList, Marks, QueueVerified,
    },
};
use quorate_transport::connection::{ReplyStream, RequestError};
use tokio_util::sync::ReusableBoxFuture;

use super::{Admin, node_error};
use crate::{config::deadline_in, error::Error};

/// The maximum size, in bytes, of a hint's description or batch in a node's list of hints. The
/// files of a hint queue hold no larger record.
const MAX_ENTRY: usize = 1 << 30;
/// Extra time for a node that transfers hints, beyond the deadline that it was given.
const ANSWER_GRACE: Duration = Duration::from_secs(5);

#[doc(hidden)]
impl Admin<'_> {
    /// Lists the hints that one node keeps for another.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node is down. Later failures come through the stream.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn hints(
        self,
        node: NodeId,
        request: Hints,
        timeout: Duration,
    ) -> Result<HintStream, Error> {
        let deadline = deadline_in(timeout);
        let connection = self.core.dialled_connection(node, deadline).await?;
        let reply = connection.open_stream(&request, Bytes::new(), deadline).await;
        let node = self.core.name_of(node);
        let frame =
            ReusableBoxFuture::new(next_frame(reply.map_err(|error| node_error(&node, error))?));
        Ok(HintStream { node, frame, buffer: BytesMut::new(), done: false })
    }

    /// Asks one node to retry or to drop hints, durably. After a failure, call this again, and the
    /// node does the rest.
    ///
    /// # Errors
    /// [`Error::Refused`] with the node's code; the work before the failure stays done.
    /// [`Error::Unreachable`] if the node is down or does not answer in time; it may then still do
    /// the work.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may have done all, some or none of the work. It is safe
    /// to ask again.
    #[boxed]
    pub async fn retry_or_drop_hints(
        self,
        node: NodeId,
        request: HintsDo,
        timeout: Duration,
    ) -> Result<HintsDone, Error> {
        self.exchange(node, &request, timeout).await.map(|(done, _)| done)
    }

    /// Asks one node to read and check all its hint queues and repair marks. This may take a long
    /// time.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node is down. Damage is not an error, but part of the report.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may have done all, some or none of the work. It is safe
    /// to ask again.
    #[boxed]
    pub async fn verify_hints(
        self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Vec<QueueVerified>, Error> {
        let (HintsVerified {}, payload) = self.exchange(node, &HintsVerify {}, timeout).await?;
        self.decode(node, &payload)
    }

    /// Asks `holder`, the node that keeps a hint, whether it has delivered that hint to `target`.
    /// [`CopyState::Hinted`](crate::write::CopyState::Hinted) in a receipt names the holder and the
    /// sequence.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the holder is down.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn hint_fate(
        self,
        holder: NodeId,
        target: NodeId,
        sequence: Sequence,
        timeout: Duration,
    ) -> Result<Fate, Error> {
        self.request(holder, &HintFate { target, sequence }, timeout)
            .await
            .map(|answer| answer.fate)
    }

    /// Asks a node that is about to leave to transfer its hints to other live nodes. The answer
    /// says how many hints it has transferred within `timeout`, and how many are left.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node is down.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may have done all, some or none of the work. It is safe
    /// to ask again.
    #[boxed]
    pub async fn transfer_hints(self, node: NodeId, timeout: Duration) -> Result<HandedOn, Error> {
        let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        self.request(node, &HandOn { deadline_ms }, timeout.saturating_add(ANSWER_GRACE)).await
    }

    /// Lists the repair marks of one node.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node is down.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn repair_marks(
        self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Vec<MarkInfo>, Error> {
        let (MarkList {}, payload) = self.exchange(node, &Marks {}, timeout).await?;
        self.decode(node, &payload)
    }
}

/// The reply stream, and the payload of its next frame.
type NextFrame = (ReplyStream<Hints>, Result<Option<Bytes>, RequestError>);

async fn next_frame(mut reply: ReplyStream<Hints>) -> NextFrame {
    let payload = reply.next().await.map(|frame| frame.map(|(_, payload)| payload));
    (reply, payload)
}

/// The hints of one node, as they arrive. It is a [`Stream`].
///
/// # Cancel safety
/// Cancel safe. No item is lost or repeated if a wait for it is cancelled. Dropping the stream
/// stops the read.
#[derive(Debug)]
pub struct HintStream {
    /// The name of the node.
    node: String,
    frame: ReusableBoxFuture<'static, NextFrame>,
    buffer: BytesMut,
    done: bool,
}

/// Why no entry can be parsed from the front of the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryError {
    Incomplete,
    Malformed,
}

impl HintStream {
    /// Returns the next hint, or `None` after the last. The bytes are the hint's batch, if the
    /// request asked for it and the node can read it.
    ///
    /// # Errors
    /// The node's refusal, or the loss of the connection. An error ends the stream.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would
    /// have returned.
    pub async fn next(&mut self) -> Option<Result<(HintInfo, Bytes), Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    fn unreadable(&mut self) -> Error {
        self.done = true;
        let detail = format!("node {} sent a list that cannot be read", self.node);
        Error::refused(Code::Malformed, detail)
    }
}

impl Stream for HintStream {
    type Item = Result<(HintInfo, Bytes), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.done {
            match take(&mut self.buffer) {
                Ok(entry) => return Poll::Ready(Some(Ok(entry))),
                Err(EntryError::Malformed) => return Poll::Ready(Some(Err(self.unreadable()))),
                Err(EntryError::Incomplete) => {}
            }
            let (reply, payload) = ready!(self.frame.poll(context));
            self.frame.set(next_frame(reply));
            match payload {
                Ok(Some(payload)) => self.buffer.extend_from_slice(&payload),
                Ok(None) if self.buffer.is_empty() => self.done = true,
                Ok(None) => return Poll::Ready(Some(Err(self.unreadable()))),
                Err(error) => {
                    self.done = true;
                    return Poll::Ready(Some(Err(node_error(&self.node, error))));
                }
            }
        }
        Poll::Ready(None)
    }
}

/// Takes the first entry off the buffer, if it is complete.
fn take(buffer: &mut BytesMut) -> Result<(HintInfo, Bytes), EntryError> {
    let (info, rest) = split_length_prefixed(buffer)?;
    let (batch, _) = split_length_prefixed(rest)?;
    let decoded = encoding::from_bytes(info).map_err(|_| EntryError::Malformed)?;
    let info = info.len();
    let batch = batch.len();
    buffer.advance(4 + info + 4);
    Ok((decoded, buffer.split_to(batch).freeze()))
}

/// Splits a length-prefixed piece from the bytes that follow it.
fn split_length_prefixed(bytes: &[u8]) -> Result<(&[u8], &[u8]), EntryError> {
    let (length, rest) = bytes.split_first_chunk().ok_or(EntryError::Incomplete)?;
    let length = u32::from_le_bytes(*length) as usize;
    if length > MAX_ENTRY {
        return Err(EntryError::Malformed);
    }
    rest.split_at_checked(length).ok_or(EntryError::Incomplete)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::id::ShardId;

    use super::*;

    fn entry(sequence: u64, batch: &[u8]) -> (HintInfo, Vec<u8>) {
        let info = HintInfo {
            sequence: Sequence(sequence),
            count: 1,
            shard: ShardId(7),
            appended_at: 5,
            any: false,
            reason: 0,
            bytes: batch.len() as u64,
            batch: None,
        };
        let head = encoding::to_vec(&info).unwrap();
        let mut bytes = Vec::new();
        for part in [&head[..], batch] {
            bytes.extend_from_slice(&(part.len() as u32).to_le_bytes());
            bytes.extend_from_slice(part);
        }
        (info, bytes)
    }

    #[test]
    fn entries_come_whole_however_their_bytes_are_cut() {
        let entries = [entry(1, b"one"), entry(2, b""), entry(300, &[9; 500])];
        let whole: Vec<u8> = entries.iter().flat_map(|(_, bytes)| bytes.clone()).collect();
        for step in [1, 2, 7, 100, whole.len()] {
            let mut buffer = BytesMut::new();
            let mut found = Vec::new();
            for chunk in whole.chunks(step) {
                buffer.extend_from_slice(chunk);
                while let Ok((info, batch)) = take(&mut buffer) {
                    found.push((info, batch.len()));
                }
            }
            let expected: Vec<_> =
                entries.iter().map(|(info, _)| (info.clone(), info.bytes as usize)).collect();
            assert_eq!(found, expected, "{step}");
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn an_absurd_length_or_no_entry_at_all_is_refused() {
        let (_, mut bytes) = entry(1, b"one");
        let behind = bytes.len() - 3 - 4;
        bytes[behind..behind + 4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(take(&mut BytesMut::from(&bytes[..])), Err(EntryError::Malformed));
        let mut nothing = BytesMut::from(&[1, 0, 0, 0, 0xff, 0, 0, 0, 0][..]);
        assert_eq!(take(&mut nothing), Err(EntryError::Malformed));
        let mut head = BytesMut::from(&[0xff; 8][..]);
        assert_eq!(take(&mut head), Err(EntryError::Malformed));
    }
}
