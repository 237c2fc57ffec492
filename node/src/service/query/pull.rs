//! Answers pulls: all rows of some series, for another owner that may lack them.
//!
//! Invariant: a node that lacks points itself answers too, because its rows can only add to those of the asker.
//! Damaged data ends the answer, as in a scan.

use bytes::Bytes;
use quorate_protocol::message::{Failure, Pull, Pulled};

use super::page::{Next, Page, PageEntry, Reading};
use crate::{
    service::Core,
    session::ReplySink,
    shard::{RepairScan, ScanFilter, SeriesRows, ShardError, ShardStore},
};

/// Some rows of a series, encoded.
pub(super) struct Piece {
    key: Bytes,
    block: Vec<u8>,
}

impl Piece {
    fn of(SeriesRows { key, rows }: SeriesRows) -> Self {
        let mut block = Vec::new();
        rows.encode(&mut block);
        Self { key, block }
    }
}

impl PageEntry for Piece {
    type Answer = Pulled;

    fn key(&self) -> &Bytes {
        &self.key
    }

    fn put(&self, page: &mut Page) {
        page.piece(&self.key);
        page.piece(&self.block);
    }

    fn answer(entries: u32, complete: bool) -> Pulled {
        Pulled { entries, complete }
    }
}

struct Pulling {
    scan: RepairScan,
    compresses: bool,
}

impl Reading for Pulling {
    type Entry = Piece;

    async fn next(self, _: &ShardStore) -> Result<Next<Self>, ShardError> {
        let (scan, pieces) = self.scan.page(|item| item.map(Piece::of)).await?;
        Ok(((!pieces.is_empty()).then_some(Self { scan, ..self }), pieces))
    }

    fn compresses(&self) -> bool {
        self.compresses
    }
}

impl Core {
    /// Streams the answer to a pull.
    pub(crate) async fn pull(&self, request: Pull, compresses: bool, reply: ReplySink) {
        let limit = (request.limit, 0);
        match self.begin_pull(request).await {
            Ok(scan) => self.stream(Pulling { scan, compresses }, limit, reply).await,
            Err(failure) => reply.fail(failure).await,
        }
    }

    async fn begin_pull(&self, request: Pull) -> Result<RepairScan, Failure> {
        let Pull { shard, meta_index, from, to, slice, after, .. } = request;
        self.cx.held(shard, meta_index).await?;
        let filter = ScanFilter { from, to, slice, after, ..ScanFilter::default() };
        let scan = self.shards.repair_scan(shard, filter).await;
        scan.map_err(|error| self.replicas.shard_failure(&error))
    }
}
