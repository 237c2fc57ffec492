//! Executes a *gathered step* of a continuous query's backfill: a batch of short steps over sparse
//! data, which `stride` has combined. Each run has its own statement, but the runs share their
//! reads and their writes, which saves round trips.
//!
//! Invariant: to deletions and other writers, the whole step looks like one run. It takes its
//! cluster map and its version before its first read.

use std::{
    collections::BTreeMap,
    mem::take,
    ops::Range,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate_client::{Batch, Level};
use quorate_memory::MutexExt;
use quorate_protocol::select::Listed;

use super::{
    ComputePass, Executor, ReadThroughCache,
    running::{COMPARISON_MEMORY_FACTOR, ContinuousRunSource, UncheckedResults},
};
use crate::{
    Budget, Held,
    continuous::{stored::ResultCells, stride::Step},
    error::Error,
    into::BATCH_BYTES,
    source::{self, Items, Source, forward},
};

/// Results that are yet to be compared with the target.
#[derive(Default)]
struct PendingResults {
    /// The results, by floor and then by series. The floor is the time at which a run's look-back
    /// was cut short, if it was.
    results: BTreeMap<Option<i64>, BTreeMap<Bytes, ResultCells>>,
    /// The total size of the batches that the results came in.
    bytes: usize,
    /// The memory that is reserved for comparing the results.
    held: Vec<Held>,
}

/// The `Source` for one run of a gathered step. It reads through the cache, and buffers the
/// results.
#[derive(Clone)]
struct BufferingRunSource {
    run_source: ContinuousRunSource,
    /// The windows of the substep that the run belongs to.
    kept: Range<i64>,
    cache: ReadThroughCache,
    budget: Budget,
    pending_results: Arc<Mutex<PendingResults>>,
}

/// Computes the substeps of a gathered step. `has_floors` says whether any of them may have to cut
/// its look-back.
pub(super) async fn run(
    pass: &Arc<ComputePass>,
    substeps: &[Step],
    has_floors: bool,
) -> Result<(), Error> {
    let Some(first) = substeps.iter().flat_map(|substep| &substep.runs).next() else {
        return Ok(());
    };
    let executor @ Executor { query, computer, .. } = &*pass.executor;

    // Begin once and confirm the map once, for all runs.
    let run_source = ContinuousRunSource::begin(pass, first, None).await?;
    Source::confirm(&computer.client, Level::Quorum).await?;

    let budget = computer.engine.governor().budget();
    let cache = ReadThroughCache::new(
        Arc::new(computer.client.clone()),
        &query.schedule,
        substeps,
        &budget,
    );
    let mut source = BufferingRunSource {
        run_source,
        kept: 0..0,
        cache,
        budget,
        pending_results: Arc::default(),
    };

    for Step { windows, runs, .. } in substeps {
        source.kept = windows.start.max(pass.kept.start)..windows.end.min(pass.kept.end);
        if source.kept.is_empty() {
            continue;
        }

        let floors = if has_floors {
            executor.floors(pass.purpose, &source.kept).await?
        } else {
            Vec::new()
        };
        for (run, floor, statement) in executor.statements(runs, &floors) {
            source.run_source.run = run.clone();
            source.run_source.floor = floor;
            executor
                .execute(Arc::new(source.clone()), &statement, query.schedule.now_for_run(run))
                .await?;

            // Yield here, because a statement that finds all its points in the cache never does.
            tokio::task::yield_now().await;
        }
    }

    source.flush().await
}

impl BufferingRunSource {
    /// Buffers a run's results. It flushes first if the buffer would grow too large.
    async fn add(&self, batch: &Batch) -> Result<(), Error> {
        let bytes = batch.approximate_bytes();
        if self.pending_results.locked().bytes + bytes
            > BATCH_BYTES.min(self.budget.most_bytes() / 64)
        {
            self.flush().await?;
        }
        let held = self.budget.reserve(COMPARISON_MEMORY_FACTOR * bytes).await?;
        let undecided =
            self.run_source.pass.unchecked_results(batch, &self.run_source.run, &self.kept)?;
        let pending_results = &mut *self.pending_results.locked();
        for (key, cells) in undecided {
            pending_results
                .results
                .entry(self.run_source.floor)
                .or_default()
                .entry(key)
                .or_default()
                .extend(cells);
        }
        pending_results.bytes += bytes;
        pending_results.held.push(held);
        Ok(())
    }

    /// Checks the buffered results against the write rule, and writes those that it allows.
    async fn flush(&self) -> Result<(), Error> {
        let PendingResults { results, held: _held, .. } = take(&mut *self.pending_results.locked());
        for (floor, results) in results {
            let run_source = ContinuousRunSource { floor, ..self.run_source.clone() };
            Box::pin(run_source.store(Level::Quorum, UncheckedResults::Gathered(results))).await?;
        }
        Ok(())
    }
}

impl Source for BufferingRunSource {
    forward!(|wrapper| &wrapper.cache => map, confirm, read, list, within, listing_after);
    forward!(|wrapper| &wrapper.run_source => look_back_floor, copies, skip_failed);

    fn write<'a>(
        &'a self,
        _: &'a str,
        _: &'a str,
        _: Level,
        batch: &'a Batch,
    ) -> source::CompletionFuture<'a> {
        Box::pin(self.add(batch))
    }
}
