//! Checks a shard's file that is sent to another node or a backup. The sender and the receiver run
//! the same checks.
//!
//! Invariant: every byte that a read can reach is checked. The LMDB pages pass an *audit* of their
//! structure, the tables match their checksum, and each block matches its own checksum, its key and
//! the list of live runs. Only the decoding of values is left out: it would take several times as
//! long as the transfer, and every read checks the values that it decodes.

use std::path::Path;

use super::{
    VerifyPhase, VerifyProgress,
    precheck::{check_tables, damaged, is_no_block, open_closed},
    report::VerifyReport,
    runs::RunsCheck,
    tables::IdsCheck,
};
use crate::{
    error::ShardError,
    format::{
        state::{self, StateRecord},
        tables::{ShardEnv, new_page_checksums},
    },
};

/// Checks the blocks of all live runs, one *page* of about 1 MiB at a time.
pub(crate) struct BlockCheck(VerifyProgress);

impl BlockCheck {
    pub(crate) fn new() -> Self {
        Self(VerifyProgress {
            phase: VerifyPhase::Runs(RunsCheck::without_values()),
            ..VerifyProgress::default()
        })
    }

    /// Checks one more page. Returns the report after the last page.
    pub(crate) fn step(&mut self, env: &ShardEnv) -> Result<Option<VerifyReport>, ShardError> {
        self.0.step(env, &|_| false)?;
        let is_done = !matches!(self.0.phase, VerifyPhase::Runs(_));
        Ok(is_done.then(|| std::mem::take(&mut self.0.report)))
    }

    /// The end of the furthest block that was checked, as an offset in the file.
    pub(crate) const fn furthest_offset(&self) -> u64 {
        self.0.furthest_offset
    }
}

/// Checks the file in a directory that no shard uses, and opens it for reading.
pub(crate) fn open_received(
    path: &Path,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(ShardEnv, StateRecord), ShardError> {
    let (env, audit) = open_closed(path, false, is_no_block, new_page_checksums())?
        .ok_or_else(|| damaged(path, "it is empty"))?;
    audit.check_large(|_| true)?;
    let state =
        env.read(|txn, tables| state::read(txn, tables).map_err(|error| env.wrap(error)))?;
    let state = state.ok_or_else(|| damaged(path, "its state record is damaged"))?;
    check_tables(&env, path, VerifyPhase::Ids(IdsCheck::default()))?;
    let mut blocks = BlockCheck::new();
    while !is_cancelled() {
        let Some(report) = blocks.step(&env)? else { continue };
        if !report.is_good() || state.runs.iter().any(|run| run.damaged) {
            return Err(damaged(path, "a block is damaged"));
        }
        return Ok((env, state));
    }
    Err(ShardError::Closed)
}
