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
//! [`runs`] and [`tables`] have the checks, and [`report`] their result. [`precheck`] runs the
//! cheap checks before a shard is used, [`unchecked_files`] handles shards without a checksum, and
//! [`background`] verifies all shards regularly. [`image`] checks a file that is sent to another
//! node or a backup, and [`remaining_copy`] checks a copy of a shard before another copy is
//! deleted.

use std::{ops::Range, path::Path, sync::Arc};

use quorate_protocol::{boxed, id::ShardId};
use tokio::sync::OwnedSemaphorePermit;

use self::{
    runs::{GarbageCheck, RunsCheck, RunsSnapshot},
    tables::{IdsCheck, IndexCheck, SeriesCheck},
};
use super::{
    ShardStore,
    build::work::WriteJob,
    error::ShardError,
    format::{checksum, directory, index::set::IdSet, state},
    store::handle::{OpenShard, ShardEnv, new_page_checksums},
};
use crate::{
    executor::Stopped,
    lmdb::{EnvError, read_through},
};

pub(super) mod background;
pub(super) mod image;
mod precheck;
pub(super) mod remaining_copy;
pub(super) mod report;
mod runs;
mod tables;
mod unchecked_files;

pub(super) use self::precheck::check_closed;
pub use self::report::{MAX_PROBLEMS, Problem, ProblemKind, VerifyReport};

/// The number of stored bytes that one read transaction checks.
const PAGE_BYTES: usize = 1 << 20;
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

/// The current phase of a verification, and its findings so far.
#[derive(Default)]
struct VerifyProgress {
    report: VerifyReport,
    phase: VerifyPhase,
    /// Whether the blocks leave the page cache after their check.
    evicts: bool,
    /// The end of the furthest block that was read, as an offset in the file.
    furthest_offset: u64,
}

/// The phases of a verification, in their order.
enum VerifyPhase {
    /// Checks the blocks of the live runs.
    Runs(RunsCheck),
    /// Counts the blocks of other runs.
    Garbage(GarbageCheck),
    /// Checks that each series is in all tables of series.
    Ids(IdsCheck),
    /// Checks the table of hashes. It carries the results of `Ids` on to `Index`.
    Series(SeriesCheck, IdSet, tables::PostingsDigest),
    /// Checks the tag index.
    Index(IndexCheck),
    /// Compares the tables with their checksum.
    Checksum,
    Done,
}

impl Default for VerifyPhase {
    fn default() -> Self {
        Self::Runs(RunsCheck::default())
    }
}

impl VerifyProgress {
    /// Checks one more page, and returns whether the verification is over. `is_building` recognises
    /// runs that are being written.
    fn step(
        &mut self,
        env: &ShardEnv,
        is_building: &dyn Fn(u32) -> bool,
    ) -> Result<bool, ShardError> {
        let Self { report, phase, .. } = self;
        let mut file = env.file_reader()?;

        let next = env.read_long(|txn, tables| -> Result<_, ShardError> {
            let wrap = |error| env.wrap(error);
            Ok(match phase {
                VerifyPhase::Runs(check) => match state::read(txn, tables).map_err(wrap)? {
                    Some(state) => {
                        let snapshot =
                            RunsSnapshot { env, txn, tables, state: &state, file: &mut file };
                        let done = check.page(snapshot, report)?;
                        done.then(|| VerifyPhase::Garbage(GarbageCheck::default()))
                    }
                    None => {
                        report.problem(ProblemKind::State, || "it cannot be read".into());
                        Some(VerifyPhase::Ids(IdsCheck::default()))
                    }
                },
                VerifyPhase::Garbage(check) => {
                    let state = state::read(txn, tables).map_err(wrap)?.unwrap_or_default();
                    let is_kept = |run| state.is_live(run) || is_building(run);
                    let done = check.page(txn, tables, &is_kept, report).map_err(wrap)?;
                    done.then(|| VerifyPhase::Ids(IdsCheck::default()))
                }
                VerifyPhase::Ids(check) => {
                    let done = check.page(txn, tables, report).map_err(wrap)?;
                    done.map(|(ids, postings)| {
                        VerifyPhase::Series(SeriesCheck::default(), ids, postings)
                    })
                }
                VerifyPhase::Series(check, ids, postings) => {
                    let done = check.page(txn, tables, report).map_err(wrap)?;
                    let ids = std::mem::take(ids);
                    let postings = *postings;
                    if done {
                        Some(VerifyPhase::Index(IndexCheck::new(ids, postings)))
                    } else {
                        let check = std::mem::take(check);
                        Some(VerifyPhase::Series(check, ids, postings))
                    }
                }
                VerifyPhase::Index(check) => {
                    check.page(txn, tables, report).map_err(wrap)?.then_some(VerifyPhase::Checksum)
                }
                VerifyPhase::Checksum => {
                    if checksum::matches(txn, tables).map_err(wrap)? == Some(false) {
                        report
                            .problem(ProblemKind::Checksum, || precheck::CHECKSUM_MISMATCH.into());
                    }
                    Some(VerifyPhase::Done)
                }
                VerifyPhase::Done => None,
            })
        })?;

        self.furthest_offset = self.furthest_offset.max(file.furthest_offset());
        if self.evicts {
            file.evict();
        }

        if let Some(next) = next {
            self.phase = next;
        }
        Ok(matches!(self.phase, VerifyPhase::Done))
    }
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
