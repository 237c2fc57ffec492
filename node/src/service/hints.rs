//! Answers operators' requests about hint queues and repair marks, and carries out their commands.
//!
//! Invariants: a listing holds only one page and one frame in memory, and the stream's flow control
//! slows it down for a slow reader. Nothing here takes part in the delivery of hints. The command
//! line also uses [`info_of`], for the hints of a stopped node.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::{
    batch::EncodedBatch,
    code::Code,
    encoding::{self, EncodingError},
    message::{
        Failure, HintAction, HintBatch, HintInfo, HintList, Hints, HintsDo, HintsDone, MarkInfo,
    },
};
use serde::Serialize;

use super::NodeServices;
use crate::{
    handoff::{Choice, HandoffError, Seen},
    marks::Mark,
    session::ReplySink,
};

/// Payload bytes after which a frame is sent.
const FRAME_BYTES: usize = 256 << 10;
/// The most measurements that are named for one hint.
const MAX_NAMES: usize = 8;

/// A hint in its encoded form.
struct HintEntry {
    info: Vec<u8>,
    batch: Bytes,
}

impl NodeServices {
    /// Lists hints.
    pub(crate) async fn hints(&self, request: Hints, mut reply: ReplySink) {
        let Some(mut cursor) = self.handoff.look(request.target, request.quarantined) else {
            return reply.send(&HintList {}, Bytes::new()).await;
        };

        let mut left = if request.limit == 0 { u64::MAX } else { request.limit };
        let mut payload = BytesMut::new();
        loop {
            let content = request.content;
            let page = match cursor.next(move |seen| HintEntry::new(seen, content)).await {
                Ok(page) => page,
                Err(error) => return reply.fail(self.hint_failure(&error)).await,
            };
            if page.is_empty() || left == 0 {
                return reply.send(&HintList {}, payload.freeze()).await;
            }

            for entry in page.into_iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
                left -= 1;
                match entry {
                    Ok(entry) => entry.put(&mut payload),
                    Err(error) => {
                        let failure = self.cx.failure(Code::Internal, error.to_string());
                        return reply.fail(failure).await;
                    }
                }
                while payload.len() >= FRAME_BYTES {
                    let frame = payload.split_to(FRAME_BYTES).freeze();
                    if reply.more(&HintList {}, frame).await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Retries or drops hints. If it fails or the node stops, the work that was already done is not
    /// undone.
    pub(crate) async fn hints_do(&self, request: HintsDo) -> Result<HintsDone, Failure> {
        let HintsDo { target, action, shard, force_any } = request;
        let choice = Choice { shard, force_any };
        let work = async {
            match action {
                HintAction::Retry => self.handoff.retry(target, choice, self.cx.clocks.now()).await,
                HintAction::Drop => self.handoff.discard(target, choice).await,
                HintAction::DropQuarantined => {
                    self.handoff.discard_quarantined(target, choice).await
                }
            }
        };
        let taken = tokio::select! {
            biased;
            () = self.cx.cancel.cancelled() => Err(HandoffError::Closed),
            taken = work => taken,
        };
        let taken = taken.map_err(|error| self.hint_failure(&error))?;

        let verb = match action {
            HintAction::Retry => "retried",
            HintAction::Drop => "dropped",
            HintAction::DropQuarantined => "dropped quarantined",
        };
        tracing::info!(target_node = %target, taken.done, "an operator has {verb} hints");
        Ok(HintsDone { done: taken.done, any: taken.any, damaged: taken.damaged })
    }

    /// Encodes the list of all repair marks.
    pub(crate) fn mark_list(&self) -> Result<Bytes, Failure> {
        let marks = self.marks.list();
        let info = |mark: &Mark| MarkInfo {
            shard: mark.shard,
            owner: mark.owner,
            // The codes of reasons are small.
            reason: mark.reason.code() as u32,
            from: mark.from,
            to: mark.to,
        };
        self.list(&marks.iter().map(info).collect::<Vec<_>>())
    }

    /// Verifies all queues and the marks.
    pub(crate) async fn hints_verify(&self) -> Result<Bytes, Failure> {
        let reports = self.handoff.verify().await.map_err(|error| self.hint_failure(&error))?;
        self.list(&reports)
    }

    fn list<T: Serialize>(&self, list: &[T]) -> Result<Bytes, Failure> {
        let encoded = encoding::to_vec(list);
        encoded.map(Bytes::from).map_err(|why| self.cx.failure(Code::Internal, why.to_string()))
    }

    fn hint_failure(&self, error: &HandoffError) -> Failure {
        self.cx.failure(error.code(), error.to_string())
    }
}

impl HintEntry {
    fn new(seen: Seen, content: bool) -> Result<Self, EncodingError> {
        let info = info_of(&seen);
        let batch = if content && info.batch.is_some() { seen.bytes } else { Bytes::new() };
        Ok(Self { info: encoding::to_vec(&info)?, batch })
    }

    fn put(&self, payload: &mut BytesMut) {
        for piece in [&self.info[..], &self.batch] {
            // The cast is safe, because a record is smaller than 1 GiB.
            payload.put_u32_le(piece.len() as u32);
            payload.put_slice(piece);
        }
    }
}

/// Describes a hint for operators.
pub fn info_of(seen: &Seen) -> HintInfo {
    HintInfo {
        sequence: seen.sequence,
        count: seen.count,
        shard: seen.shard,
        appended_at: seen.appended_at,
        any: seen.any_ack,
        reason: seen.reason.map_or(0, |reason| reason.code()),
        bytes: seen.bytes.len() as u64,
        batch: batch_of(&seen.bytes),
    }
}

/// Summarises the batch in a hint. Returns `None` if it cannot be decoded.
fn batch_of(bytes: &Bytes) -> Option<HintBatch> {
    let decoded = EncodedBatch::parse(bytes.clone()).ok()?.decode().ok()?;
    let header = decoded.header;
    let names = decoded.measurements.iter().take(MAX_NAMES);
    Some(HintBatch {
        database: header.part.database,
        policy: header.part.policy,
        version: header.part.version,
        rows: header.rows,
        from: header.min_time,
        to: header.max_time,
        measurements: header.measurements,
        names: names.map(|measurement| measurement.name.clone()).collect(),
    })
}
