//! Answers `Select`, which is query pushdown: the node evaluates a part of a query on each series
//! of one shard.
//!
//! Invariant: a selection passes the same checks as a scan of its times, so it counts towards a
//! quorum like one.
//!
//! The *cut* is the size in bytes after which the answer for one series is truncated.

use bytes::Bytes;
use quorate_protocol::{
    frame::{Frame, FrameError},
    id::Epoch,
    message::{Select, Selected},
    select::{EncodedAnswer, Evaluator, Selection},
};

use super::{
    EncodedCondition,
    page::{Framing, PageBuilder, PageEntry, read_chunk_bytes},
    stream::{PageSource, class_of},
};
use crate::{
    service::NodeServices,
    session::ReplySink,
    shard::{ScanError, Selecting, TimeSlice},
};

/// Decodes a request, with the epoch and the cut that may be appended to its fields.
pub(crate) fn decode(frame: &Frame) -> Result<(Select, Option<Epoch>, Option<u32>), FrameError> {
    if let Ok((request, more)) = frame.message_with_more::<Select, (Epoch, u32)>() {
        let (epoch, cut) = more.unzip();
        return Ok((request, epoch.filter(|epoch| *epoch != Select::ANY_EPOCH), cut));
    }
    frame.message_with_more().map(|(request, epoch)| (request, epoch, None))
}

/// The encoded answer for one series, or for several consecutive ones.
pub(super) struct SelectEntry(Bytes);

impl PageEntry for SelectEntry {
    type Answer = Selected;

    const FRAMING: Framing = Framing::Joined;

    /// An answer begins with the key of its last series, so it distinguishes the series as well as
    /// the key does.
    fn key(&self) -> &Bytes {
        &self.0
    }

    fn series(answer: &Bytes) -> Bytes {
        // Parsing cannot fail, because this node has encoded the answer.
        EncodedAnswer::last_key(answer).map(Bytes::copy_from_slice).unwrap_or_default()
    }

    fn put(&self, page: &mut PageBuilder) {
        page.piece(&self.0);
        page.charge(EncodedAnswer::surcharge_of(&self.0));
        page.end_entry();
    }

    fn answer(_: u32, complete: bool) -> Selected {
        Selected { complete }
    }
}

impl PageSource for Selecting {
    type Entry = SelectEntry;

    fn next(&mut self, time_slice: TimeSlice) -> Vec<Result<SelectEntry, ScanError>> {
        self.page(time_slice).into_iter().map(|answer| answer.map(SelectEntry)).collect()
    }

    fn is_over(&self) -> bool {
        self.is_over()
    }
}

impl NodeServices {
    /// Streams the answer to a selection. If the reader names an epoch, the shard must be in that
    /// epoch.
    pub(crate) async fn select(
        &self,
        request: Select,
        epoch: Option<Epoch>,
        cut: Option<u32>,
        reply: ReplySink,
    ) {
        let Select { shard, meta_index, mut selection, digest, after, limit } = request;
        let encoded = EncodedCondition::new(&std::mem::take(&mut selection.condition));

        let wanted = (selection.measurement.as_deref(), selection.from, selection.to);
        let checked = self.readable_in(shard, meta_index, wanted, epoch).await;
        let access = match checked.and_then(|()| self.access(shard)) {
            Ok(access) => access,
            Err(failure) => return reply.fail(failure).await,
        };

        let cut = cut.filter(|_| Selecting::heeds_cut(&selection));
        let cut = self.shards.cut(cut);
        let bytes = Selecting::page_bytes(read_chunk_bytes(limit, 0));
        let more_bytes = encoded.compiled_bytes + Selecting::answer_bytes(&selection, cut);
        let seat = self.shards.seat(class_of(after.as_ref()), bytes, more_bytes);

        let begin = move |after| {
            let selection = Selection { condition: encoded.decode()?, ..selection.clone() };
            let evaluator = Evaluator::new(selection).map_err(|why| why.to_string())?;
            let evaluator = evaluator.with_digest(digest).cut_after(cut);
            let evaluator = (evaluator, Some(encoded.bytes.clone()));
            Ok(Selecting::begin(access.clone(), evaluator, after, bytes))
        };
        self.stream(seat, PageBuilder::new(after, limit, 0), begin, reply).await;
    }
}
