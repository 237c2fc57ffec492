//! Answers scans: the rows of one shard, as they come from the store.

use bytes::Bytes;
use quorate_protocol::{
    id::Epoch,
    message::{Rows, Scan},
    rows::cut::Size,
};

use super::{
    EncodedCondition,
    page::{PageBuilder, PageEntry, read_chunk_bytes},
    stream::{PageSource, class_of},
    tag_filters,
};
use crate::{
    service::NodeServices,
    session::ReplySink,
    shard::{self, ScanError, ScanFilter, SeriesParts, TimeSlice},
};

impl PageEntry for SeriesParts {
    type Answer = Rows;

    fn key(&self) -> &Bytes {
        &self.key
    }

    fn last_time(&self) -> Option<i64> {
        self.parts.iter().filter_map(|part| part.times.last()).max().copied()
    }

    fn skip(&mut self, through: i64) -> bool {
        self.narrow(through.saturating_add(1), i64::MAX);
        !self.parts.is_empty()
    }

    fn put(&self, page: &mut PageBuilder) {
        for part in &self.parts {
            part.for_each_piece(Size::FRAME, |rows| {
                page.piece(&self.key);
                page.encoded(|block| rows.encode(block));
                page.end_entry();
            });
        }
    }

    fn cut(&mut self, max_rows: usize) -> usize {
        let mut times: Vec<_> =
            self.parts.iter().flat_map(|part| part.times.iter().copied()).collect();
        times.sort_unstable();
        times.dedup();
        if let Some(end) = times.get(max_rows) {
            self.narrow(i64::MIN, *end);
        }
        times.len().min(max_rows)
    }

    fn answer(entries: u32, complete: bool) -> Rows {
        Rows { entries, complete }
    }
}

impl PageSource for shard::Scan {
    type Entry = SeriesParts;

    fn next(&mut self, time_slice: TimeSlice) -> Vec<Result<SeriesParts, ScanError>> {
        self.page(time_slice)
    }

    fn is_over(&self) -> bool {
        self.is_over()
    }
}

impl NodeServices {
    /// Streams the answer to a scan. If the reader names an epoch, the shard must be in that epoch.
    pub(crate) async fn scan(&self, request: Scan, epoch: Option<Epoch>, reply: ReplySink) {
        let Scan { shard, meta_index, measurement, tags, fields, from, to, after, limit, rows } =
            request;

        let wanted = (measurement.as_deref(), from, to);
        let checked = self.readable_in(shard, meta_index, wanted, epoch).await;
        let access = match checked.and_then(|()| self.access(shard)) {
            Ok(access) => access,
            Err(failure) => return reply.fail(failure).await,
        };

        let condition = EncodedCondition::of_tags(&tags);
        let page_bytes = read_chunk_bytes(limit, rows);
        let seat = self.shards.seat(class_of(after.as_ref()), page_bytes, condition.compiled_bytes);
        let filter = ScanFilter {
            measurement,
            fields,
            from,
            to,
            page_bytes,
            takes_bundles: true,
            ..ScanFilter::default()
        };

        let begin = move |after| {
            let filter = ScanFilter { tags: tag_filters(&tags)?, after, ..filter.clone() };
            Ok(shard::Scan::begin(access.clone(), filter, condition.bytes.clone()))
        };
        self.stream(seat, PageBuilder::new(after, limit, rows), begin, reply).await;
    }
}
