//! Answers scans: the rows of one shard, as they come from the store.

use bytes::Bytes;
use quorate_protocol::{
    id::Epoch,
    message::{Failure, Rows, Scan},
};

use super::page::{Next, Page, PageEntry, Reading, at_a_time};
use crate::{
    service::Core,
    session::ReplySink,
    shard::{self, ScanFilter, SeriesRows, ShardError, ShardStore},
};

impl PageEntry for SeriesRows {
    type Answer = Rows;

    fn key(&self) -> &Bytes {
        &self.key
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

    async fn next(self, store: &ShardStore) -> Result<Next<Self>, ShardError> {
        let (rest, page) = store.scan_page(self).await?;
        Ok(((!page.is_empty()).then_some(rest), page))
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
        let limit = (request.limit, request.rows);
        match self.begin_scan(request, epoch, minor).await {
            Ok(scan) => self.stream(scan, limit, reply).await,
            Err(failure) => reply.fail(failure).await,
        }
    }

    async fn begin_scan(
        &self,
        request: Scan,
        epoch: Option<Epoch>,
        minor: u16,
    ) -> Result<shard::Scan, Failure> {
        let wanted = (request.measurement.as_deref(), request.from, request.to);
        self.readable_in(request.shard, request.meta_index, wanted, epoch, minor).await?;
        let filter = ScanFilter {
            measurement: request.measurement,
            tags: self.tag_filters(request.tags)?,
            fields: request.fields,
            from: request.from,
            to: request.to,
            after: request.after,
            page_bytes: at_a_time(request.limit, request.rows),
            ..ScanFilter::default()
        };
        let scan = self.shards.scan_begin(request.shard, filter).await;
        scan.map_err(|error| self.replicas.shard_failure(&error))
    }
}
