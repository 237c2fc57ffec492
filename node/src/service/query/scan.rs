//! Answers scans: the rows of one shard, as they come from the store.

use bytes::Bytes;
use quorate_protocol::{
    id::Epoch,
    message::{Rows, Scan},
};

use super::{
    Encoded,
    page::{Page, PageEntry, at_a_time},
    stream::{Reading, class_of},
    tag_filters,
};
use crate::{
    service::Core,
    session::ReplySink,
    shard::{self, ScanFilter, ScanItem, SeriesRows, TimeSlice},
};

impl PageEntry for SeriesRows {
    type Answer = Rows;

    fn key(&self) -> &Bytes {
        &self.key
    }

    fn last_time(&self) -> Option<i64> {
        self.rows.times.last().copied()
    }

    fn skip(&mut self, through: i64) -> bool {
        let first = self.rows.times.partition_point(|time| *time <= through);
        if first > 0 {
            self.rows = self.rows.range(first..self.rows.len());
        }
        !self.rows.is_empty()
    }

    fn put(&self, page: &mut Page) {
        page.piece(&self.key);
        page.encoded(|block| self.rows.encode(block));
    }

    fn cut(&mut self, most: usize) -> usize {
        let mut times = 0;
        let first = |row: &usize| *row == 0 || self.rows.times[*row] != self.rows.times[row - 1];
        let end = (0..self.rows.len()).find(|row| {
            times += usize::from(first(row));
            times > most
        });
        if let Some(end) = end {
            self.rows = self.rows.range(0..end);
        }
        times.min(most)
    }

    fn answer(entries: u32, complete: bool) -> Rows {
        Rows { entries, complete }
    }
}

impl Reading for shard::Scan {
    type Entry = SeriesRows;

    fn next(&mut self, time_slice: TimeSlice) -> Vec<ScanItem> {
        self.page(time_slice)
    }

    fn is_over(&self) -> bool {
        self.is_over()
    }
}

impl Core {
    /// Streams the answer to a scan. If the reader names an epoch, the shard must be in that epoch.
    pub(crate) async fn scan(
        &self,
        request: Scan,
        epoch: Option<Epoch>,
        minor: u16,
        reply: ReplySink,
    ) {
        let Scan { shard, meta_index, measurement, tags, fields, from, to, after, limit, rows } =
            request;
        let wanted = (measurement.as_deref(), from, to);
        let checked = self.readable_in(shard, meta_index, wanted, epoch, minor).await;
        let access = match checked.and_then(|()| self.access(shard)) {
            Ok(access) => access,
            Err(failure) => return reply.fail(failure).await,
        };
        let (condition, page_bytes) = (Encoded::of_tags(&tags), at_a_time(limit, rows));
        let seat = self.shards.seat(class_of(after.as_ref()), page_bytes, condition.compiled_bytes);
        let filter =
            ScanFilter { measurement, fields, from, to, page_bytes, ..ScanFilter::default() };
        let begin = move |after| {
            let filter = ScanFilter { tags: tag_filters(&tags)?, after, ..filter.clone() };
            Ok(shard::Scan::begin(access.clone(), filter, condition.bytes.clone()))
        };
        self.stream((seat, Page::new(after, limit, rows)), begin, reply).await;
    }
}
