//! Verification: checks every checksum and every invariant of a shard's stored data.
//!
//! It works in steps, each of which checks a *page* of about 1 MiB, not to be confused with a page
//! of LMDB. It begins with an *audit*, which checks the structure of the LMDB file.
//!
//! Invariants: each page of the file is read with `read(2)`, so that every bad sector is found. The
//! audit reads the tables, the check of the runs reads the blocks, and the rest is read between the
//! two. Verification changes no file, except that it repairs the header of a block's pages. Read
//! transactions last for one page, except for the audit and the checksum, which need one snapshot
//! of all keys and read no blocks. Folds and compactions may continue: a run that is merged away is
//! not counted, and the verification begins again if a dense pass rewrites the shard.
//!
//! The checks themselves are in [`crate::check`]. [`open_shard`] runs them on a file that is in
//! use, [`unchecked_files`] handles shards without a checksum, and [`background`] verifies all
//! shards regularly. [`remaining_copy`] checks a copy of a shard before another copy is deleted.

use std::{ops::Range, path::Path, sync::Arc};

use quorate_protocol::{boxed, id::ShardId};
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    ShardStore,
    build::work::WriteJob,
    check::{
        VerifyProgress, precheck,
        report::{ProblemKind, VerifyReport},
    },
    error::ShardError,
    executor::Stopped,
    format::{directory, tables::new_page_checksums},
    lmdb::{EnvError, read_through},
    store::handle::OpenShard,
};

pub(super) mod background;
mod open_shard;
pub(super) mod remaining_copy;
mod unchecked_files;

/// The most bytes outside of tables and blocks that one step reads.
const FILE_BYTES: u64 = 4 << 20;

/// A verification in progress; see [`ShardStore::verify_begin`].
pub struct Verification {
    shard: ShardId,
    /// The offset at which reading the file continues, or `None` once it was read to its end.
    next_read_offset: Option<u64>,
    /// The ranges of the file that are neither tables nor blocks, ascending.
    unread: Vec<Range<u64>>,
    /// The number of bytes that audits have read, and that were read of those ranges.
    read_bytes: u64,
    /// The `OpenShard::opening` number for which `progress` is valid.
    opening: Option<u64>,
    progress: VerifyProgress,
}

impl Verification {
    /// Checks one more page. Returns the report after the last page.
    fn step(&mut self, store: &ShardStore) -> Result<Option<VerifyReport>, ShardError> {
        self.advance(store).map_err(|error| match store.inner.slot(self.shard) {
            Some(slot) if error.is_unreadable() => store.inner.stop_damaged(&slot, &error),
            _ => error,
        })
    }

    fn advance(&mut self, store: &ShardStore) -> Result<Option<VerifyReport>, ShardError> {
        if store.inner.is_dropped(self.shard) {
            return Err(ShardError::Gone(self.shard));
        }
        let Some(shard) = store.inner.open.pin(self.shard)? else {
            return Ok(Some(VerifyReport::default()));
        };
        let opening = shard.opening();

        // Begin again if the file may have been replaced since the last step. A failed audit is
        // repeated by the next step.
        if self.opening.replace(opening) != Some(opening) {
            let evicts = store.inner.evicts_after_last_pass();
            self.progress = VerifyProgress { evicts, ..VerifyProgress::default() };
            let coverage = shard.audit().inspect_err(|_| self.opening = None)?;
            self.read_bytes += coverage.read_bytes;
            self.unread = coverage.unread;
        }
        if let Some(at) = self.next_read_offset {
            self.next_read_offset = self.read_file(&shard, at)?;
            return Ok(None);
        }

        let done = match self.progress.step(&shard.env, &|run| shard.is_building(run)) {
            // A page that has changed is a finding, after which the tables cannot be searched.
            Err(ShardError::Env(EnvError::Damaged { why, .. })) => {
                self.progress.report.problem(ProblemKind::Checksum, || why);
                true
            }
            done => done?,
        };
        Ok(done.then(|| std::mem::take(&mut self.progress.report)))
    }

    /// As [`Self::step`], and starts the repair of the damage that it finds.
    fn step_and_act(&mut self, store: &ShardStore) -> Result<Option<VerifyReport>, ShardError> {
        let done = self.step(store);
        let inner = &store.inner;
        let Some(slot) = inner.slot(self.shard) else { return done };
        let done = done.map_err(|error| inner.stop_if_damaged(&slot, error))?;
        if done.as_ref().is_some_and(|report| report.oversized > 0) {
            inner.note_oversized(&slot);
        }

        // Damaged tables stop the whole shard, while damaged blocks are only marked for removal.
        let problems = done.as_ref().map_or(&[][..], |report| &report.problems);
        if problems.iter().any(|problem| problem.kind.is_of_tables()) {
            let path = inner.open.path(self.shard);
            inner.stop_if_damaged(&slot, precheck::damaged(&path, precheck::TABLES_DISAGREE));
        } else if !problems.is_empty() {
            inner.note_damaged_blocks(self.shard);
        }
        Ok(done)
    }

    /// Reads some of the ranges that are neither tables nor blocks, from the offset `at` on.
    /// Returns the offset at which to continue, or `None` after the last range.
    fn read_file(&mut self, shard: &OpenShard, at: u64) -> Result<Option<u64>, ShardError> {
        let mut ranges = Vec::new();
        let mut left = FILE_BYTES;
        let mut next = None;
        for range in &self.unread[self.unread.partition_point(|range| range.end <= at)..] {
            let start = range.start.max(at);
            let end = range.end.min(start + left);
            ranges.push(start..end);
            left -= end - start;
            if left == 0 {
                next = Some(end);
                break;
            }
        }

        let mut file = shard.env.file_reader()?;
        file.read_ranges(&ranges)?;
        if self.progress.evicts {
            file.evict();
        }
        self.read_bytes += FILE_BYTES - left;
        Ok(next)
    }
}

impl ShardStore {
    /// Verifies the stored data of a shard. This call blocks.
    ///
    /// # Errors
    /// The shard was dropped, or cannot be opened or read at all.
    pub fn verify(&self, shard: ShardId) -> Result<VerifyReport, ShardError> {
        let mut verification = self.verifying(shard);
        loop {
            if let Some(report) = verification.step(self)? {
                return Ok(report);
            }
        }
    }

    /// Runs a verification, or a step of one, on a thread of repairs. Only a few run at once,
    /// because each decodes blocks. They have the priority of folds, because a fold that must grow
    /// the map waits for their long transactions.
    pub(crate) async fn run_verification<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let permit = self.verification_permit().await;
        self.run_as_fold(move || {
            let _permit = permit;
            work()
        })
        .await
    }

    /// Waits for a permit to verify. The work must own its permit, because it continues if the
    /// caller goes away. The semaphore is never closed.
    async fn verification_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.inner.verification_permits).acquire_owned().await.ok()
    }

    fn verifying(&self, shard: ShardId) -> Verification {
        Verification {
            shard,
            next_read_offset: Some(0),
            unread: Vec::new(),
            read_bytes: 0,
            opening: None,
            progress: VerifyProgress::default(),
        }
    }

    /// Begins the asynchronous form of [`Self::verify`].
    #[must_use]
    pub fn verify_begin(&self, shard: ShardId) -> Verification {
        self.verifying(shard)
    }

    /// Verifies about one page. The last call returns the report. Damage gets a repair mark, and a
    /// shard whose tables are damaged is stopped.
    ///
    /// # Errors
    /// As [`Self::verify`], or the runtime is stopping.
    #[boxed]
    pub async fn verify_page(
        &self,
        mut verification: Verification,
    ) -> Result<(Verification, Option<VerifyReport>), ShardError> {
        let store = self.clone();
        let permit = self.verification_permit().await;
        let next = self.inner.executor.run(move || {
            let _permit = permit;
            let done = verification.step_and_act(&store);
            (verification, done)
        });
        let (verification, done) = next.await?;
        Ok((verification, done?))
    }
}

/// Verifies the shard that a compaction is working on. No other compaction can change its runs
/// meanwhile.
pub(crate) fn is_intact(work: WriteJob<'_>) -> Result<bool, ShardError> {
    read_through(&work.shard.path, 0, u64::MAX)?;
    work.shard.audit()?;
    let mut progress = VerifyProgress::default();
    while !progress.step(&work.shard.env, &|run| work.shard.is_building(run))? {
        work.check_cancelled()?;
        work.yield_cpu();
    }
    Ok(progress.report.is_good())
}

/// Verifies the directory of a shard that no process has open, and changes nothing in it. This call
/// blocks.
///
/// # Errors
/// The directory does not belong to a shard, has a newer format, or cannot be read at all.
pub fn verify_dir(path: &Path) -> Result<VerifyReport, ShardError> {
    // A crash may have interrupted the creation of the directory. It has no data then.
    if !directory::check(path)? {
        return if directory::is_unfinished(path)? {
            Ok(VerifyReport::default())
        } else {
            Err(precheck::damaged(path, "its format marker is missing"))
        };
    }
    let Some((env, audit)) = precheck::open_closed(path, false, |_, _| true, new_page_checksums())?
    else {
        return Ok(VerifyReport::default());
    };
    read_through(path, 0, u64::MAX)?;
    audit.check_large(|_| true)?;
    let mut progress = VerifyProgress::default();
    while !progress.step(&env, &|_| false)? {}
    Ok(progress.report)
}

#[cfg(test)]
mod tests;
