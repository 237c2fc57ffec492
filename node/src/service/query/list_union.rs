//! Answers `ListUnion` and `Locate` with one merged list of names from many shards.
//!
//! Invariant: each shard passes the same checks as if it were listed alone, for every page and even
//! if the store has the result cached. If a shard does not pass them at once, the request fails, so
//! that the reader can turn to other owners.

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_protocol::{
    code::Code,
    message::{Failure, ListUnion, Locate, Located, LocatedName, UnionNames},
    select::Matcher,
};
use tokio::task::coop::unconstrained;

use super::{
    EncodedCondition,
    page::{Framing, PageBuilder, PageEntry, read_chunk_bytes},
    stream::{PageSource, class_of},
};
use crate::{
    service::NodeServices,
    session::ReplySink,
    shard::{Access, ListQuestion, ScanError, TimeSlice, UnionListing},
};

/// The most names in a block of the answer to [`Locate`].
const BLOCK_NAMES: usize = 32;

/// A name in the answer to [`ListUnion`].
pub(super) struct UnionName(Bytes);

impl PageEntry for UnionName {
    type Answer = UnionNames;

    const FRAMING: Framing = Framing::Joined;

    fn key(&self) -> &Bytes {
        &self.0
    }

    fn put(&self, page: &mut PageBuilder) {
        self.0.put(page);
    }

    fn answer(_: u32, complete: bool) -> UnionNames {
        UnionNames { complete }
    }
}

impl PageSource for UnionListing {
    type Entry = UnionName;

    fn next(&mut self, time_slice: TimeSlice) -> Vec<Result<UnionName, ScanError>> {
        let names = self.page(time_slice).into_iter();
        names.map(|found| found.map(|located| UnionName(located.name))).collect()
    }

    fn is_over(&self) -> bool {
        self.is_over()
    }
}

/// Consecutive names in the answer to [`Locate`].
pub(super) struct NameBlock {
    last: Bytes,
    encoded: Vec<u8>,
    /// The bytes that the names would take in the answer to [`ListUnion`].
    plain_bytes: usize,
}

impl NameBlock {
    /// Returns `None` if there are no names.
    fn of(names: &[LocatedName]) -> Option<Self> {
        let mut encoded = Vec::new();
        LocatedName::encode_block(names, &mut encoded);
        let plain_bytes = names.iter().map(|located| size_of::<u32>() + located.name.len()).sum();
        Some(Self { last: names.last()?.name.clone(), encoded, plain_bytes })
    }
}

impl PageEntry for NameBlock {
    type Answer = Located;

    const FRAMING: Framing = Framing::Joined;

    fn key(&self) -> &Bytes {
        &self.last
    }

    fn put(&self, page: &mut PageBuilder) {
        page.piece(&self.encoded);
        // The size of a page bounds the reader's memory, so the names count in full.
        page.spend(self.plain_bytes.saturating_sub(self.encoded.len()));
        page.end_entry();
    }

    fn answer(_: u32, complete: bool) -> Located {
        Located { complete }
    }
}

/// A list that is answered in blocks.
struct Locating(UnionListing);

impl PageSource for Locating {
    type Entry = NameBlock;

    fn next(&mut self, time_slice: TimeSlice) -> Vec<Result<NameBlock, ScanError>> {
        match self.0.page(time_slice).into_iter().collect::<Result<Vec<_>, _>>() {
            Ok(names) => names.chunks(BLOCK_NAMES).filter_map(NameBlock::of).map(Ok).collect(),
            Err(error) => vec![Err(error)],
        }
    }

    fn is_over(&self) -> bool {
        self.0.is_over()
    }
}

impl NodeServices {
    /// Streams a page of the union of the shards' names.
    pub(crate) async fn list_union(&self, request: ListUnion, reply: ReplySink) {
        self.stream_union(request, |listing| listing, reply).await;
    }

    /// Streams a page of the union of the shards' names, each with the first shard that has it.
    pub(crate) async fn locate(&self, request: Locate, reply: ReplySink) {
        self.stream_union(request.union, Locating, reply).await;
    }

    async fn stream_union<R: PageSource>(
        &self,
        request: ListUnion,
        answer_as: fn(UnionListing) -> R,
        reply: ReplySink,
    ) {
        let shards = match self.admit_union(&request).await {
            Ok(shards) => shards,
            Err(failure) => return reply.fail(failure).await,
        };

        let ListUnion { measurement, condition, listed, after, limit, .. } = request;
        let encoded = EncodedCondition::new(&condition);
        // The read may wait for memory, and keeps only the compact form meanwhile.
        drop(condition);
        let question =
            ListQuestion { measurement, encoded_condition: encoded.bytes.clone(), listed };

        let page_bytes = read_chunk_bytes(limit, 0);
        let seat = self.shards.seat(class_of(after.as_ref()), page_bytes, encoded.compiled_bytes);
        let begin = move |after| {
            let condition = Matcher::new(&encoded.decode()?).map_err(|why| why.to_string())?;
            UnionListing::begin(&shards, &question, condition, after, page_bytes)
                .map(answer_as)
                .ok_or_else(|| "a request must name at least one shard".to_owned())
        };
        self.stream(seat, PageBuilder::new(after, limit, 0), begin, reply).await;
    }

    /// Admits a read of each shard.
    async fn admit_union(&self, request: &ListUnion) -> Result<Vec<Access>, Failure> {
        if request.shards.len() > ListUnion::MAX_SHARDS {
            let detail = format!("a request may name at most {} shards", ListUnion::MAX_SHARDS);
            return Err(self.cx.failure(Code::TooLarge, detail));
        }
        self.await_map(request.meta_index).await?;

        let wanted = (request.measurement.as_deref(), i64::MIN, i64::MAX);
        let mut admitted = Vec::with_capacity(request.shards.len());
        for &(shard, epoch) in &request.shards {
            let checks = self.readable_in(shard, request.meta_index, wanted, epoch);
            // Poll the checks only once. `unconstrained` keeps tokio's task budget from making them
            // look pending.
            let Some(checked) = unconstrained(checks).now_or_never() else {
                let detail = format!(
                    "shard {shard} cannot be read together with others; help: ask for it alone"
                );
                return Err(self.cx.failure(Code::NotReady, detail));
            };
            checked?;
            admitted.push(self.access(shard)?);
        }
        Ok(admitted)
    }
}
