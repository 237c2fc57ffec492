//! Answers `Gather`, a batched read of many shards. It returns either the first page of each shard,
//! or its outline: its time range and first series.
//!
//! Invariant: a shard passes the same checks as for a read of its own, before any of its data is
//! read. If it does not pass them at once, or cannot be read, it is skipped. The reader then asks
//! for it alone, and learns the reason.
//!
//! The answer has one *section* for each shard, in the order of the request.

use std::{ops::Range, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt, stream};
use quorate_protocol::{
    code::Code,
    frame::MAX_PAYLOAD,
    id::{Epoch, MetaIndex, ShardId},
    message::{Failure, Gather, Gathered, Question},
    select::{Condition, Evaluator, Matcher, SelectionError},
};
use tokio::task::coop::unconstrained;

use super::{EncodedCondition, page::read_chunk_bytes};
use crate::{
    service::NodeServices,
    session::ReplySink,
    shard::{Class, FirstPage, FirstPages, Lease, Selecting, Wanted},
};

/// The shards that one thread reads in one go, and that share a frame.
const SHARDS_PER_FRAME: usize = 32;
/// The threads that read for one request.
const THREADS_PER_REQUEST: usize = 2;
/// A compiled condition of up to this size needs no memory lease.
const UNLEASED_BYTES: usize = 16 << 10;

/// A request that has been checked.
struct CheckedRequest {
    meta_index: MetaIndex,
    measurement: Option<Bytes>,
    times: Range<i64>,
    mode: GatherMode,
    /// The memory of the compiled condition.
    _lease: Lease,
}

enum GatherMode {
    Pages(Arc<FirstPages>),
    Outlines { digest: bool },
}

impl CheckedRequest {
    /// Compiles the question. This call blocks.
    fn new(
        request: Gather,
        encoded: EncodedCondition,
        lease: Lease,
        cut: usize,
    ) -> Result<Self, SelectionError> {
        let page_bytes = read_chunk_bytes(request.limit, 0).min(Gather::MAX_LIMIT as usize);
        let pages = |wanted, answer_bytes| {
            let encoded_condition = encoded.bytes;
            let time_slices = 0.into();
            GatherMode::Pages(Arc::new(FirstPages {
                wanted,
                encoded_condition,
                page_bytes,
                answer_bytes,
                time_slices,
            }))
        };

        let (measurement, times, mode) = match request.question {
            Question::Select { selection, digest } => {
                let name = selection.measurement.clone();
                let times = selection.from..selection.to;
                let answer_bytes = Selecting::answer_bytes(&selection, cut);
                let evaluator = Evaluator::new(selection)?.with_digest(digest).cut_after(cut);
                (name, times, pages(Wanted::Answers(evaluator), answer_bytes))
            }
            Question::List { measurement, condition, listed } => {
                let name = measurement.clone();
                let condition = Matcher::new(&condition)?;
                (
                    name,
                    i64::MIN..i64::MAX,
                    pages(Wanted::Names { measurement, condition, listed }, 0),
                )
            }
            Question::Outline { measurement, from, to, digest } => {
                (measurement, from..to, GatherMode::Outlines { digest })
            }
        };
        Ok(Self { meta_index: request.meta_index, measurement, times, mode, _lease: lease })
    }
}

impl NodeServices {
    /// Streams a section for each shard of the request.
    pub(crate) async fn gather(&self, mut request: Gather, cut: Option<u32>, mut reply: ReplySink) {
        let shards = std::mem::take(&mut request.shards);
        let checked = match self.begin_gather(request, cut, shards.len()).await {
            Ok(Some(checked)) => checked,
            Ok(None) => {
                let mut skipped = BytesMut::new();
                for _ in &shards {
                    put_section(&mut skipped, None);
                }
                return reply.send(&Gathered {}, skipped.freeze()).await;
            }
            Err(failure) => return reply.fail(failure).await,
        };

        // Outlines come from memory, so they are not worth splitting into frames.
        let shards_per_frame =
            if let GatherMode::Pages(_) = checked.mode { SHARDS_PER_FRAME } else { usize::MAX };
        let frames: Vec<_> =
            shards.chunks(shards_per_frame).map(|chunk| self.sections(&checked, chunk)).collect();
        let mut left = frames.len();
        let mut frames = stream::iter(frames).buffered(THREADS_PER_REQUEST);
        while let Some((mut payload, _lease)) = frames.next().await {
            left -= 1;
            if left == 0 {
                return reply.send(&Gathered {}, payload).await;
            }
            while !payload.is_empty() {
                let some = payload.split_to(payload.len().min(MAX_PAYLOAD));
                if reply.more(&Gathered {}, some).await.is_err() {
                    return;
                }
            }
        }
        reply.send(&Gathered {}, Bytes::new()).await;
    }

    /// Checks and compiles a request. Returns `None` if there is no memory for the condition now.
    /// The client then reads each shard separately, and those reads can wait for memory.
    async fn begin_gather(
        &self,
        request: Gather,
        cut: Option<u32>,
        shards: usize,
    ) -> Result<Option<CheckedRequest>, Failure> {
        if shards > Gather::MAX_SHARDS {
            let detail = format!("a request may name at most {} shards", Gather::MAX_SHARDS);
            return Err(self.cx.failure(Code::TooLarge, detail));
        }
        self.await_map(request.meta_index).await?;

        let encoded = match &request.question {
            Question::Select { selection, .. } => EncodedCondition::new(&selection.condition),
            Question::List { condition, .. } => EncodedCondition::new(condition),
            Question::Outline { .. } => EncodedCondition::new(&Condition::default()),
        };
        let mut lease = self.shards.lease();
        let bytes = encoded.compiled_bytes.saturating_sub(UNLEASED_BYTES);
        if !lease.cover(bytes) {
            return Ok(None);
        }

        let cut = self.shards.cut(match &request.question {
            Question::Select { selection, .. } if !Selecting::heeds_cut(selection) => None,
            _ => cut,
        });
        let compile = move || CheckedRequest::new(request, encoded, lease, cut);
        let checked = if bytes == 0 {
            compile()
        } else {
            let mut seat = self.shards.seat(Class::Quick, 0, 0);
            let Ok(()) = seat.take().await else { return Ok(None) };
            seat.run(|_| compile()).await.map_err(|error| self.replicas.shard_failure(&error))?
        };
        checked.map(Some).map_err(|why| self.cx.failure(Code::Invalid, why.to_string()))
    }

    /// Encodes the sections of some shards. Also returns the lease for their memory.
    async fn sections(
        &self,
        checked: &CheckedRequest,
        shards: &[(ShardId, Option<Epoch>)],
    ) -> (Bytes, Option<Lease>) {
        let firsts = self.first_keys(checked, shards).await;
        let with_rows =
            shards.iter().zip(&firsts).filter(|(_, first)| matches!(first, Some(Some(_))));
        let with_rows: Vec<_> = with_rows.map(|((shard, _), _)| *shard).collect();

        // `pages` and `digests` have one item for each shard with rows, and are consumed in that
        // order below.
        let mut pages = Vec::new().into_iter();
        let mut digests = Vec::new().into_iter();
        let mut lease = None;
        match &checked.mode {
            _ if with_rows.is_empty() => {}
            GatherMode::Pages(request) => {
                let found = self.shards.first_pages(&with_rows, request).await;
                pages = found.0.into_iter();
                lease = Some(found.1);
            }
            GatherMode::Outlines { digest: true } => {
                digests =
                    self.shards.stored_digests(with_rows).await.unwrap_or_default().into_iter();
            }
            GatherMode::Outlines { digest: false } => {}
        }

        // A shard may have moved away while its read waited for a thread, and would then look
        // empty.
        let mut out = BytesMut::new();
        let newest = self.cx.routing.current();
        for ((shard, _), first) in shards.iter().zip(firsts) {
            let is_owned =
                newest.shard(*shard).is_some_and(|place| place.owners.contains(&self.cx.node));
            let whole = |entries| FirstPage { entries, is_complete: true };
            let page = first.and_then(|first| match (first, &checked.mode) {
                (None, _) => Some(whole(Vec::new())),
                (Some(_), GatherMode::Pages(_)) => pages.next().flatten(),
                (Some(key), GatherMode::Outlines { .. }) => {
                    let digest =
                        digests.next().flatten().map(|digest| digest.to_le_bytes().to_vec().into());
                    Some(whole([key].into_iter().chain(digest).collect()))
                }
            });
            put_section(&mut out, page.as_ref().filter(|_| is_owned));
        }
        (out.freeze(), lease)
    }

    /// For each shard: `None` if it may not be read, and otherwise the key at which its requested
    /// rows begin, if it has any.
    async fn first_keys(
        &self,
        checked: &CheckedRequest,
        shards: &[(ShardId, Option<Epoch>)],
    ) -> Vec<Option<Option<Bytes>>> {
        let CheckedRequest { meta_index, measurement, times, .. } = checked;
        let passes = |&(shard, epoch): &(ShardId, Option<Epoch>)| {
            let wanted = (measurement.as_deref(), times.start, times.end);
            // Poll the checks only once. `unconstrained` keeps tokio's task budget from making them
            // look pending.
            let checks = self.readable_in(shard, *meta_index, wanted, epoch);
            matches!(unconstrained(checks).now_or_never(), Some(Ok(()))).then_some(shard)
        };
        let readable: Vec<_> = shards.iter().map(passes).collect();
        let ids = readable.iter().flatten().copied().collect();
        let firsts = self.shards.first_keys(ids, measurement.clone(), times.clone()).await;
        let mut firsts = firsts.unwrap_or_default().into_iter();
        readable.into_iter().map(|shard| shard.and_then(|_| firsts.next()?.ok())).collect()
    }
}

/// Appends the section of a shard, which is skipped if it has no page.
fn put_section(out: &mut BytesMut, page: Option<&FirstPage>) {
    let (kind, entries) = match page {
        None => (Gathered::SKIPPED, &[][..]),
        Some(FirstPage { entries, is_complete: false }) => (Gathered::PARTIAL, &entries[..]),
        Some(FirstPage { entries, is_complete: true }) => (Gathered::COMPLETE, &entries[..]),
    };
    let bytes = 1 + entries.iter().map(|entry| size_of::<u32>() + entry.len()).sum::<usize>();
    out.reserve(size_of::<u32>() + bytes);
    // The cast is safe, because a page ends with the entry that fills it, and an entry is far
    // smaller than 4 GiB.
    out.put_u32_le(bytes as u32);
    out.put_u8(kind);
    for entry in entries {
        out.put_u32_le(entry.len() as u32);
        out.put_slice(entry);
    }
}
