//! Answers *pulls*. In a repair, another owner of a shard pulls all rows of some series, because it
//! may lack them. The answer is one page of limited size, which is sent as one or more frames.
//!
//! Invariant: a node that lacks points itself answers too, because its rows can only add to those
//! of the requesting node. Damaged data ends the answer, as in a scan.

use bytes::Bytes;
use quorate_protocol::{
    message::{Failure, Pull, Pulled},
    rows::cut::Size,
};

use super::page::{PageBuilder, PageEntry};
use crate::{
    service::NodeServices,
    session::ReplySink,
    shard::{RepairScan, ScanFilter, SeriesRows},
};

/// Some rows of a series, encoded as blocks that fit into frames.
pub(super) struct PulledBlocks {
    key: Bytes,
    blocks: Vec<Vec<u8>>,
}

impl PulledBlocks {
    fn of(SeriesRows { key, rows }: SeriesRows) -> Self {
        let mut blocks = Vec::new();
        rows.for_each_piece(Size::FRAME, |rows| {
            let mut block = Vec::new();
            rows.encode(&mut block);
            blocks.push(block);
        });
        Self { key, blocks }
    }
}

impl PageEntry for PulledBlocks {
    type Answer = Pulled;

    fn key(&self) -> &Bytes {
        &self.key
    }

    fn put(&self, page: &mut PageBuilder) {
        // Each block becomes an entry of its own, which repeats the series key.
        for block in &self.blocks {
            page.piece(&self.key);
            page.piece(block);
            page.end_entry();
        }
    }

    fn answer(entries: u32, complete: bool) -> Pulled {
        Pulled { entries, complete }
    }
}

impl NodeServices {
    /// Streams the answer to a pull. Unlike a client's read, it does not wait for a *seat*, which
    /// is a reservation of memory.
    pub(crate) async fn pull(&self, request: Pull, compresses: bool, mut reply: ReplySink) {
        // The page has a limit in bytes, and none in rows.
        let mut page = PageBuilder::new(None, request.limit, 0).compressed(compresses);
        let mut scan = match self.begin_pull(request).await {
            Ok(scan) => scan,
            Err(failure) => return reply.fail(failure).await,
        };

        let complete = loop {
            let pieces;
            (scan, pieces) = match scan.page(|item| item.map(PulledBlocks::of)).await {
                Ok(next) => next,
                Err(error) => return reply.fail(self.replicas.shard_failure(&error)).await,
            };
            let is_over = pieces.is_empty();
            // `end` holds `None` while the page can take more. After that, it says whether the page
            // has reached the end of the scan. Only full frames are sent inside the loop.
            let end = page.add(pieces, is_over);
            for (answer, payload) in page.frames::<PulledBlocks>(false) {
                if reply.more(&answer, payload).await.is_err() {
                    return;
                }
            }
            match end {
                Ok(Some(complete)) => break complete,
                Ok(None) => {}
                Err(error) => return reply.fail(self.replicas.scan_failure(&error)).await,
            }
        };

        let (last, payload) = page.last::<PulledBlocks>(complete);
        reply.send(&last, payload).await;
    }

    /// Checks that this node holds the shard, and starts the scan. It yields *bundles*: some fields
    /// of a sparse series, with only their rows.
    async fn begin_pull(&self, request: Pull) -> Result<RepairScan, Failure> {
        let Pull { shard, meta_index, from, to, slice, after, .. } = request;
        self.cx.held(shard, meta_index).await?;
        let filter =
            ScanFilter { from, to, slice, after, takes_bundles: true, ..ScanFilter::default() };
        let scan = self.shards.repair_scan(shard, filter).await;
        scan.map_err(|error| self.replicas.shard_failure(&error))
    }
}
