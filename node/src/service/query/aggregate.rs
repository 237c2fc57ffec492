//! Answers aggregates: partial results for the windows of a shard, computed where its blocks are.
//!
//! A *seat* is a read's admission to the node's memory for reads; see `stream.rs`.

use bytes::Bytes;
use quorate_protocol::{
    aggregate::{FieldWindows, Windows},
    message::{Aggregate, Aggregated},
};

use super::{
    EncodedCondition,
    page::{PageBuilder, PageEntry, read_chunk_bytes},
    stream::PageSource,
    tag_filters,
};
use crate::{
    service::NodeServices,
    session::ReplySink,
    shard::{AggregateFilter, AggregateItem, Aggregation, Class, ScanFilter, TimeSlice},
};

impl PageEntry for FieldWindows {
    type Answer = Aggregated;

    fn key(&self) -> &Bytes {
        &self.key
    }

    fn put(&self, page: &mut PageBuilder) {
        page.encoded(|bytes| self.encode(bytes));
        page.end_entry();
    }

    fn answer(entries: u32, complete: bool) -> Aggregated {
        Aggregated { entries, complete }
    }
}

impl PageSource for Aggregation {
    type Entry = FieldWindows;

    /// The entries of a series come in rounds, whose boundaries depend on how its rows are stored.
    /// So a restarted read could not find its place.
    const CAN_CONTINUE: bool = false;

    fn next(&mut self, time_slice: TimeSlice) -> Vec<AggregateItem> {
        self.page(time_slice)
    }

    fn is_over(&self) -> bool {
        self.is_over()
    }
}

impl NodeServices {
    /// Streams the answer to an aggregate.
    pub(crate) async fn aggregate(&self, request: Aggregate, reply: ReplySink) {
        let Aggregate {
            shard,
            meta_index,
            measurement,
            tags,
            fields,
            from,
            to,
            every,
            after,
            limit,
        } = request;

        let access = match self.readable(shard, meta_index).await.and_then(|()| self.access(shard))
        {
            Ok(access) => access,
            Err(failure) => return reply.fail(failure).await,
        };

        let page_bytes = read_chunk_bytes(limit, 0);
        let windows = Windows::new(every);
        // The read cannot give up its seat and continue later, so it takes a seat of the long
        // class, which quick reads do not need.
        let bytes = EncodedCondition::of_tags(&tags).compiled_bytes + 4 * self.shards.cut(None);
        let seat = self.shards.seat(Class::Long, page_bytes, bytes);
        let filter =
            ScanFilter { measurement, fields, from, to, page_bytes, ..ScanFilter::default() };

        let begin = move |after| {
            let scan = ScanFilter { tags: tag_filters(&tags)?, after, ..filter.clone() };
            Ok(Aggregation::begin(access.clone(), AggregateFilter { scan, windows }))
        };
        self.stream(seat, PageBuilder::new(after, limit, 0), begin, reply).await;
    }
}
