//! Stores the rows that a restore or a former owner pushes to this node, in the same way as the
//! rows that a repair pulls.
//!
//! Invariant: these requests share the permits of the repairs, so all of them together hold a
//! bounded number of decoded runs.

use bytes::Bytes;
use quorate_protocol::{code::Code, id::ShardId, message::Failure};

use super::{
    RepairService,
    fetch::{FetchedPage, IngestRun},
    reconcile::ReconcileError,
};
use crate::shard::SeriesRows;

impl RepairService {
    /// Ingests the entries of a frame, run by run. Some of them may be stored after a failure.
    pub(crate) async fn ingest(&self, shard: ShardId, payload: Bytes) -> Result<(), Failure> {
        let _permit = self.take_permit().await;
        let page = FetchedPage::from_iter(Some(payload).filter(|payload| !payload.is_empty()));
        self.ingest_page(shard, page).await.map_err(|error| match error {
            ReconcileError::Here(failure) => failure,
            ReconcileError::Full => {
                self.cx.failure(Code::Busy, "the shard has a compaction backlog")
            }
            ReconcileError::Stopped(_) => self.cx.failure(Code::ShuttingDown, ""),
            _ => self.cx.failure(Code::Corrupt, format!("rows for shard {shard} cannot be read")),
        })
    }

    async fn ingest_page(
        &self,
        shard: ShardId,
        mut page: FetchedPage,
    ) -> Result<(), ReconcileError> {
        let mut run = IngestRun::new(self.cx.config.shard.repair_run_bytes());
        while !page.is_empty() {
            let full;
            (full, run, page) =
                self.shards.run_repair(move || (run.fill(&mut page), run, page)).await?;
            self.ingest_run(shard, full?).await?;
        }
        self.ingest_run(shard, run.rows).await
    }

    async fn ingest_run(
        &self,
        shard: ShardId,
        mut rows: Vec<SeriesRows>,
    ) -> Result<(), ReconcileError> {
        if rows.is_empty() {
            return Ok(());
        }
        self.wait_for_merges(shard).await?;
        self.replicas
            .replace_forgotten_ids(shard, &mut rows)
            .await
            .map_err(ReconcileError::Here)?;
        self.replicas.ingest_rows(shard, rows).await.map(drop).map_err(ReconcileError::Here)
    }
}
