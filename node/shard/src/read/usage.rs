//! Measures the disk space of each measurement in a shard, from its series keys and the headers of
//! its blocks.
//!
//! The calculation passes over the [`blocks`], the stored keys and the fresh batches, and counts
//! them in a [`tally`].
//!
//! Invariants: no stored value is decoded, and each transaction takes some milliseconds. A batch
//! that is folded meanwhile counts once: the fresh batches are taken before the runs are chosen,
//! and those that the chosen runs have are skipped.

mod blocks;
mod sets;
mod tally;

use std::sync::Arc;

use quorate_protocol::{
    batch::{EncodedBatch, EncodedMeasurement},
    boxed,
    id::{Sequence, ShardId},
    usage::{Footprint, scale},
};

use self::{blocks::BlockUsagePass, tally::FootprintTally};
use super::{
    access::{Access, ShardSnapshot},
    fresh_keys::VisitedSeriesLists,
    memory::{CACHE_BYTES, Lease},
    walk::{SeriesWalk, VisitOutcome, WalkPosition},
};
use crate::{
    ShardStore,
    deletions::Unpurged,
    error::ShardError,
    memtable::FreshBatch,
    request::{filter::ScanFilter, scope::ScanScope},
};

/// The most bytes by which the tally grows in one step.
const STEP_BYTES: usize = 4 << 20;

impl ShardStore {
    /// The footprint of a shard. Dropping the future ends the work.
    #[boxed]
    pub async fn footprint(&self, shard: ShardId) -> Result<Footprint, ShardError> {
        let access = Access::new(&self.inner, shard)?;
        let mut job = Box::new(FootprintJob::new(access, self.unpurged(shard)));
        loop {
            let step = move || {
                let found = job.step();
                (job, found)
            };
            match self.inner.run_read(step).await? {
                (_, Ok(Some(footprint))) => return Ok(footprint),
                (rest, Ok(None)) => job = rest,
                (_, Err(error)) => return Err(error),
            }
        }
    }
}

/// The passes of the calculation, in their order.
enum FootprintPass {
    Blocks,
    Keys,
    Fresh,
}

/// The calculation of one shard's footprint, in progress.
struct FootprintJob {
    access: Access,
    pass: FootprintPass,
    tally: FootprintTally,
    blocks: BlockUsagePass,
    scope: ScanScope,
    walk: SeriesWalk,
    /// The bytes of the tables of series and of the tag index.
    index_bytes: u64,
    /// The deleted data that was not purged when the calculation began. A purge may end after its
    /// series were counted.
    unpurged: Option<Unpurged>,
    /// The fresh batches that are still to be counted.
    fresh: Vec<Arc<FreshBatch>>,
    visited: VisitedSeriesLists,
    /// The memory of the tally.
    lease: Lease,
}

impl FootprintJob {
    fn new(access: Access, unpurged: Option<Unpurged>) -> Self {
        let scope = ScanFilter::default().into();
        let config = &access.store.config;
        let fresh = access.slot.as_ref().map(|slot| slot.fresh().behind(Sequence(0)));
        Self {
            pass: FootprintPass::Blocks,
            tally: FootprintTally::default(),
            blocks: BlockUsagePass::default(),
            walk: SeriesWalk::new(&scope, config.scan_series),
            scope,
            index_bytes: 0,
            unpurged,
            fresh: fresh.unwrap_or_default(),
            visited: VisitedSeriesLists::default(),
            lease: access.store.reads().lease(),
            access,
        }
    }

    /// Does a bounded piece of work, and returns the footprint after the last one. This call
    /// blocks.
    fn step(&mut self) -> Result<Option<Footprint>, ShardError> {
        // With less memory, more counts are estimates.
        let wanted = 2 * self.tally.bytes() + STEP_BYTES;
        self.tally.allow(CACHE_BYTES + self.lease.grow_towards(wanted));

        let Self { access, tally, blocks, scope, walk, index_bytes, .. } = self;
        match self.pass {
            FootprintPass::Blocks => {
                // `None` means that the shard has no file yet, which also ends the pass.
                if access.read(|at| blocks.advance(at, tally))? != Some(false) {
                    self.fresh.retain(|entry| entry.sequence > blocks.applied);
                    self.pass = FootprintPass::Keys;
                }
            }
            FootprintPass::Keys => {
                let has_ended = access.read(|at| {
                    *index_bytes = size_of_index(at)?;
                    walk.page(at, scope, |key, _| {
                        tally.add_stored_series(key);
                        Ok(VisitOutcome::Done)
                    })?;
                    Ok(walk.at == WalkPosition::End)
                })?;
                if has_ended != Some(false) {
                    self.pass = FootprintPass::Fresh;
                }
            }
            FootprintPass::Fresh if self.fresh.is_empty() => return Ok(Some(self.finish())),
            FootprintPass::Fresh => self.count_fresh(),
        }

        Ok(None)
    }

    fn count_fresh(&mut self) {
        let mut allowance = self.access.store.config.scan_bytes.max(1);
        while allowance > 0
            && let Some(entry) = self.fresh.pop()
        {
            allowance = allowance.saturating_sub(entry.batch.bytes().len());
            if let Some(batch) = self.without_deleted(entry.batch.clone()) {
                self.count_batch(&batch);
            }
        }
    }

    /// Returns the values of a fresh batch that a fold will keep. The deleted values never reach
    /// the file, so they must not count.
    fn without_deleted(&self, batch: EncodedBatch) -> Option<EncodedBatch> {
        match &self.access.deletions {
            Some(deletions) => deletions.set.strip(batch).ok()?.kept,
            None => Some(batch),
        }
    }

    /// Counts a fresh batch. Its bytes are divided among its measurements in proportion to their
    /// values.
    fn count_batch(&mut self, batch: &EncodedBatch) {
        // An invalid measurement is skipped. The fold will put its batch into quarantine.
        let read = |(name, block)| {
            Some((name, EncodedMeasurement::new(batch.bytes().slice_ref(block)).ok()?))
        };
        let names = batch.measurement_names().unwrap_or_default();
        let measurements: Vec<_> = names.into_iter().zip(batch.blocks()).filter_map(read).collect();
        let values: Vec<u64> =
            measurements.iter().map(|(_, measurement)| values_of(measurement)).collect();
        let total = values.iter().sum();
        for ((name, measurement), values) in measurements.iter().zip(values) {
            self.tally.add_fresh(name, values, scale(batch.bytes().len() as u64, values, total));
            self.visited.keys(measurement).iter().for_each(|(key, _)| self.tally.add_series(key));
        }
    }

    fn finish(&mut self) -> Footprint {
        let Access { store, slot, .. } = &self.access;
        let disk_bytes = slot.as_ref().map_or(0, |slot| store.disk_bytes(slot));
        let files = tally::ShardFileTotals {
            disk_bytes,
            index_bytes: self.index_bytes,
            unpurged: self.unpurged.take(),
            rows: self.blocks.rows,
            is_sampled: self.blocks.is_sampled,
        };
        std::mem::take(&mut self.tally).into_footprint(&files)
    }
}

fn values_of(measurement: &EncodedMeasurement) -> u64 {
    let columns = measurement.columns(|_| true).filter_map(|(_, column)| column.decode().ok());
    columns.map(|column| column.present.count() as u64).sum()
}

fn size_of_index(at: ShardSnapshot<'_>) -> heed::Result<u64> {
    let tables = [&at.tables.series, &at.tables.ids, &at.tables.keys, &at.tables.index].into_iter();
    tables.map(|table| table.stat(at.txn).map(|stat| stat.non_free_page_size() as u64)).sum()
}
