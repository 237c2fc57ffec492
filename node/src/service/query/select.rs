//! Answers selections: what the evaluator makes of each series of one shard.
//!
//! Invariant: a selection passes the same checks as a scan of its times, so it counts towards a quorum like one.

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    frame::{Frame, FrameError},
    id::Epoch,
    message::{Failure, Select, Selected},
    select::{ANSWER_BYTES, Evaluator},
};

use super::page::{Next, Page, PageEntry, Reading, at_a_time};
use crate::{
    service::Core,
    session::ReplySink,
    shard::{Selecting, ShardError, ShardStore},
};

/// Decodes a request, with the epoch and the cut that may stand behind its fields.
pub(crate) fn decode(frame: &Frame) -> Result<(Select, Option<Epoch>, Option<u32>), FrameError> {
    if let Ok((request, more)) = frame.message_with_more::<Select, (Epoch, u32)>() {
        let (epoch, cut) = more.unzip();
        return Ok((request, epoch.filter(|epoch| *epoch != Select::ANY_EPOCH), cut));
    }
    frame.message_with_more().map(|(request, epoch)| (request, epoch, None))
}

/// The encoded answer for one series.
pub(super) struct Answer(Bytes);

impl PageEntry for Answer {
    type Answer = Selected;

    const IS_JOINED: bool = true;

    /// An answer begins with the key of its series, so it tells the series apart as well as the key does.
    fn key(&self) -> &Bytes {
        &self.0
    }

    fn put(&self, page: &mut Page) {
        page.piece(&self.0);
    }

    fn answer(_: u32, complete: bool) -> Selected {
        Selected { complete }
    }
}

impl Reading for Selecting {
    type Entry = Answer;

    async fn next(self, _: &ShardStore) -> Result<Next<Self>, ShardError> {
        let (rest, page) = self.page().await?;
        Ok(((!rest.is_over()).then_some(rest), page.into_iter().map(|it| it.map(Answer)).collect()))
    }
}

impl Core {
    /// Streams the answer to a selection. If the reader names an epoch, the shard must be in that epoch.
    pub(crate) async fn select(
        &self,
        request: Select,
        (epoch, cut): (Option<Epoch>, Option<u32>),
        minor: u16,
        reply: ReplySink,
    ) {
        let limit = (request.limit, 0);
        match self.begin_select(request, (epoch, cut), minor).await {
            Ok(selecting) => self.stream(selecting, limit, reply).await,
            Err(failure) => reply.fail(failure).await,
        }
    }

    async fn begin_select(
        &self,
        request: Select,
        (epoch, cut): (Option<Epoch>, Option<u32>),
        minor: u16,
    ) -> Result<Selecting, Failure> {
        let Select { shard, meta_index, selection, digest, after, limit } = request;
        let wanted = (selection.measurement.as_deref(), selection.from, selection.to);
        self.readable_in(shard, meta_index, wanted, epoch, minor).await?;
        let evaluator = Evaluator::new(selection);
        let evaluator = evaluator.map_err(|why| self.cx.failure(Code::Invalid, why.to_string()))?;
        let evaluator =
            evaluator.cut_after(cut.map_or(ANSWER_BYTES, |cut| ANSWER_BYTES.min(cut as usize)));
        let (evaluator, bytes) = (evaluator.with_digest(digest), at_a_time(limit, 0));
        let selecting = self.shards.select_begin(shard, evaluator, after, bytes);
        selecting.map_err(|error| self.replicas.shard_failure(&error))
    }
}
