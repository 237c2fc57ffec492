//! The checks of a shard's file: its checksums, and the invariants of its runs and tables. The pool
//! runs the cheap ones before it opens a file, and [`crate::verify`] runs all of them.
//!
//! Invariant: a check needs only the file, and knows nothing of the store that may have it open.
//!
//! [`runs`] and [`tables`] have the checks, and [`report`] their result. [`precheck`] selects the
//! cheap ones, and [`image`] those for a file that is sent to another node or a backup.

pub(super) mod image;
pub(super) mod precheck;
pub(super) mod report;
pub(super) mod runs;
pub(super) mod tables;

use self::{
    report::{ProblemKind, VerifyReport},
    runs::{GarbageCheck, RunsCheck, RunsSnapshot},
    tables::{IdsCheck, IndexCheck, SeriesCheck},
};
use crate::{
    error::ShardError,
    format::{checksum, index::set::IdSet, state, tables::ShardEnv},
};

/// The number of stored bytes that one read transaction checks.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// The current phase of a verification, and its findings so far.
#[derive(Default)]
pub(crate) struct VerifyProgress {
    pub(crate) report: VerifyReport,
    pub(crate) phase: VerifyPhase,
    /// Whether the blocks leave the page cache after their check.
    pub(crate) evicts: bool,
    /// The end of the furthest block that was read, as an offset in the file.
    pub(crate) furthest_offset: u64,
}

/// The phases of a verification, in their order.
pub(crate) enum VerifyPhase {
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
    pub(crate) fn step(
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
