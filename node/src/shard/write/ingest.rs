//! Writes rows that another owner has as a run of their own, without the journal.
//!
//! Invariants: when it returns, all rows are durable and visible. If it fails, or the process ends, either all
//! or none are. The journal replays as before, because `applied` does not change. Rows that the shard already
//! has change neither reads nor digests, because of equal values one wins. So a caller that does not know the
//! result repeats the ingest. [`crate::service::take_in`] checks beforehand which rows may enter.

use std::sync::atomic::Ordering;

use quorate_protocol::id::ShardId;

use super::{
    gather::Gathered,
    publish::{begin, make_live},
};
use crate::shard::{
    Inner, SeriesRows, ShardStore, build::work::Work, error::ShardError, fault::Step,
};

/// What the rows of one ingest count at most, by [`SeriesRows::ingest_bytes`]. With less, runs would be small and
/// merged more often; with more, an ingest would take more memory than a fold with the usual settings, and keep
/// folds of the shard waiting for longer.
pub const MAX_INGEST_BYTES: usize = 32 << 20;

/// What a series takes until it is written, beside its rows: its source, its piece, its place in the tables.
const SERIES_BYTES: usize = 512;

impl SeriesRows {
    /// What they count in an ingest: roughly what they take in memory until they are written.
    #[must_use]
    pub fn ingest_bytes(&self) -> usize {
        self.approximate_bytes() + SERIES_BYTES
    }
}

impl ShardStore {
    /// Takes in rows of a shard, in any order; a series may stand there several times. Series that are new get
    /// their ids.
    ///
    /// # Errors
    /// They are more than [`MAX_INGEST_BYTES`], the shard was dropped, takes no writes or has too many runs
    /// already, or the disk has failed. All rows are in or none.
    pub async fn ingest(&self, shard: ShardId, rows: Vec<SeriesRows>) -> Result<(), ShardError> {
        let store = self.clone();
        self.repair_worker().run(move || store.ingest_now(shard, rows)).await?
    }

    /// [`Self::ingest`] in the calling thread. Blocks.
    ///
    /// # Errors
    /// As [`Self::ingest`].
    pub fn ingest_now(&self, shard: ShardId, rows: Vec<SeriesRows>) -> Result<(), ShardError> {
        self.inner.ingest(shard, rows)
    }
}

impl ShardStore {
    /// Whether a shard takes in rows now, or merges of its runs have to catch up first.
    #[must_use]
    pub fn has_room(&self, shard: ShardId) -> bool {
        let slot = self.inner.slot(shard);
        slot.is_none_or(|slot| slot.mergeable() < self.inner.config.max_runs)
    }
}

impl Inner {
    fn ingest(&self, shard: ShardId, rows: Vec<SeriesRows>) -> Result<(), ShardError> {
        let bytes = rows.iter().map(SeriesRows::ingest_bytes).sum();
        if bytes > MAX_INGEST_BYTES {
            return Err(ShardError::TooManyRows { bytes, limit: MAX_INGEST_BYTES });
        }
        if rows.iter().all(|one| one.rows.is_empty()) {
            return Ok(());
        }
        let slot = self.slot_or_new(shard).ok_or(ShardError::Gone(shard))?;
        if self.recover_unread(&slot)? {
            self.publish_released();
        }
        // As folds do: else merges might fall behind for ever, and reads with them.
        if slot.mergeable() >= self.config.max_runs {
            self.work_wanted.notify_one();
            return Err(ShardError::TooManyRuns(shard));
        }
        let highest = {
            let _writer = slot.lock_writes()?;
            self.probe.at(Step::IngestBegins)?;
            let open = self.open.pin_or_create(shard)?;
            self.open.note_fold(&open);
            // Folds of the shard wait for it.
            let work = Work::new(self, &slot, &open).urgently();
            let mut series = begin(work)?;
            let mut gathered = Gathered::default();
            for one in rows {
                work.check_cancelled()?;
                gathered.add_rows(&one.key, one.rows, &series);
            }
            let Some(highest) = gathered.highest() else {
                return Ok(());
            };
            make_live(work, gathered, &mut series, None)?;
            highest
        };
        self.highest_version.fetch_max(highest.0, Ordering::Relaxed);
        metrics::counter!("quorate_shard_ingests_total").increment(1);
        self.note_run(&slot)?;
        self.work_wanted.notify_one();
        Ok(())
    }
}
