//! An *ingest* is a bulk load: it writes rows from another owner as a separate run, without the
//! journal.
//!
//! Invariants: when an ingest returns, all of its rows that no deletion covers are durable and
//! visible. After an error or a crash, either all or none are. An ingest does not change the
//! shard's position in the journal (`applied`), so the journal replays as before. Rows that the
//! shard already has change neither reads nor digests, so a caller that does not know the result
//! can repeat the ingest. The caller must first check that the rows belong to the shard.

use std::sync::atomic::Ordering;

use quorate_protocol::{batch::Column, boxed, id::ShardId};

use super::{
    identify::{SeriesIdResolver, new_series_bytes},
    publish::{begin_run, make_live},
    sort_by_series::UnsortedRows,
};
use crate::{
    ShardStore, StoreState, build::work::WriteJob, config::MAX_INGEST_BYTES, error::ShardError,
    fault::Step, request::SeriesRows,
};

/// The memory that a series takes in addition to its rows, for the bookkeeping of the sort.
const SERIES_BYTES: usize = 256;
/// The memory that a column takes in addition to its values.
const COLUMN_BYTES: usize = size_of::<Column>();

impl SeriesRows {
    /// The size that these rows count for in an ingest, which is about the memory that they take
    /// until they are written.
    #[must_use]
    pub fn ingest_bytes(&self) -> usize {
        self.approximate_bytes()
            + SERIES_BYTES
            + COLUMN_BYTES * self.rows.columns.len()
            + new_series_bytes(&self.key)
    }
}

impl ShardStore {
    /// Writes rows into a shard. They may come in any order, and a series may occur several times.
    /// New series get ids.
    ///
    /// # Errors
    /// The rows exceed [`MAX_INGEST_BYTES`]; the shard was dropped, takes no writes or has too many
    /// runs; or the disk has failed. Either all rows are stored or none.
    #[boxed]
    pub async fn ingest(&self, shard: ShardId, rows: Vec<SeriesRows>) -> Result<(), ShardError> {
        let store = self.clone();
        self.run_as_fold(move || store.ingest_now(shard, rows)).await?
    }

    /// Runs [`Self::ingest`] in the calling thread, and blocks.
    ///
    /// # Errors
    /// As [`Self::ingest`].
    pub fn ingest_now(&self, shard: ShardId, rows: Vec<SeriesRows>) -> Result<(), ShardError> {
        self.inner.ingest(shard, rows)
    }
}

impl ShardStore {
    /// Whether a shard takes an ingest now. If not, merges have to catch up first.
    #[must_use]
    pub fn has_room(&self, shard: ShardId) -> bool {
        let slot = self.inner.slot(shard);
        slot.is_none_or(|slot| slot.backlog.mergeable() < self.inner.config.max_runs)
    }
}

impl StoreState {
    fn ingest(&self, shard: ShardId, rows: Vec<SeriesRows>) -> Result<(), ShardError> {
        let bytes = rows.iter().map(SeriesRows::ingest_bytes).sum();
        if bytes > MAX_INGEST_BYTES {
            return Err(ShardError::TooManyRows { bytes, limit: MAX_INGEST_BYTES });
        }
        if rows.iter().all(|one| one.rows.is_empty()) {
            return Ok(());
        }

        // A shard that could not be opened at the start must be recovered before it is written.
        let slot = self.slot_or_new(shard).ok_or(ShardError::Gone(shard))?;
        if self.recover_unread(&slot)? {
            self.publish_released();
        }

        // Folds have the same limit. Without it merges could fall behind for ever, and reads would
        // get ever slower.
        if slot.backlog.mergeable() >= self.config.max_runs {
            self.work_wanted.notify_one();
            return Err(ShardError::TooManyRuns(shard));
        }

        let highest = {
            let _writer = slot.lock_writes()?;
            self.probe.at(Step::IngestBegins)?;
            let open = self.open.pin_or_create(shard)?;
            self.open.note_fold(&open);
            // The work is urgent, because folds of the shard wait for it.
            let job = WriteJob::new(self, &slot, &open).urgently();
            let mut series = begin_run(job)?;

            // The caller has limited the size of the rows.
            let mut unsorted = UnsortedRows::default();
            let resolver = SeriesIdResolver::new(&series, u64::MAX);

            let latest =
                rows.iter().flat_map(|one| &one.rows.times).copied().fold(i64::MIN, i64::max);
            let deletions = self.deletions_for_run(&slot, latest);
            for mut one in rows {
                job.check_cancelled()?;
                if let Some(deletions) = &deletions {
                    deletions.apply(&one.key, &mut one.rows);
                }
                unsorted.add_rows(&one.key, one.rows, &resolver);
            }

            let Some(highest) = unsorted.highest() else {
                return Ok(());
            };
            let unknown = resolver.into_unknown();
            make_live(job, unsorted, unknown, &mut series, 1, None)?;
            highest
        };

        self.highest_version.fetch_max(highest.0, Ordering::Relaxed);
        metrics::counter!("quorate_shard_ingests_total").increment(1);
        self.record_new_run(&slot)?;
        self.work_wanted.notify_one();
        Ok(())
    }
}
