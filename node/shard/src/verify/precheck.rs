//! The checks that a shard's file must pass before the node relies on it. An *audit* checks the
//! structure of the LMDB file with `read(2)`, because LMDB may crash on a damaged page.
//!
//! Invariants: LMDB maps a file only after an audit of its pages. The node reads or writes a shard
//! only after its tables have matched their checksum or, without one, each other. These checks read
//! no blocks, because each read of a block checks it. Tables get a new checksum, by a migration or
//! in a dense pass, only from data that has passed. While the node runs, scans compare the tables
//! with their checksum again.

use std::{collections::BTreeMap, path::Path};

use heed::RoTxn;

use super::{ShardEnv, VerifyPhase, VerifyProgress, tables::IdsCheck};
use crate::{
    build::work::WriteJob,
    compact::merge::may_merge,
    error::ShardError,
    format::{
        checksum, directory,
        run::BlockKey,
        state::{self, StateRecord},
    },
    lmdb::{Audit, EnvError, Environment, ReadOnly, is_uninitialized},
    store::{
        handle::{FILE_GONE_REASON, OpenShard, ShardTables, TABLE_NAMES},
        slot::ShardStateSlot,
    },
};

/// The credit that each scan adds towards a check of the tables, in table entries. Hashing that
/// many takes some tens of microseconds.
const ENTRIES_PER_SCAN: u64 = 1024;

pub(super) const CHECKSUM_MISMATCH: &str = "its tables do not match their checksum";
pub(super) const TABLES_DISAGREE: &str = "its tables contradict each other";

pub(super) fn damaged(path: &Path, why: &'static str) -> ShardError {
    ShardError::BadDirectory { path: path.to_owned(), why }
}

/// Audits the file of a closed shard, and opens it for reading. Returns `None` if nothing was ever
/// committed to it. With `is_stored`, the shard is known to have rows, so that is an error.
pub(super) fn open_closed(
    path: &Path,
    is_stored: bool,
) -> Result<Option<(ShardEnv, Audit)>, ShardError> {
    let data = path.join("data.mdb");
    if data.exists() && !is_uninitialized(&data) {
        let audit = Audit::begin(path)?.run(&[])?;
        match Environment::open_read_only(path, TABLE_NAMES)? {
            ReadOnly::Whole(env) => return Ok(Some((ShardEnv::new(env), audit))),
            ReadOnly::Incomplete => return Err(damaged(path, "a table is missing")),
            ReadOnly::Unwritten => {}
        }
    }
    if is_stored || directory::is_filled(path) {
        Err(damaged(path, FILE_GONE_REASON))
    } else {
        Ok(None)
    }
}

/// Checks the directory of a shard before the node opens it, and changes nothing. Runs of more than
/// `merge_limit` bytes are never merged.
pub(crate) fn check_closed(
    path: &Path,
    is_stored: bool,
    merge_limit: u64,
) -> Result<(), ShardError> {
    if !directory::check(path)? {
        return Ok(());
    }
    let Some((env, audit)) = open_closed(path, is_stored)? else { return Ok(()) };
    let state = read_tables(&env, state::read)?;
    let state = state.ok_or_else(|| damaged(path, "its state record is damaged"))?;
    audit.check_large(may_delete(&state, merge_limit))?;
    // Series and blocks of an interrupted fold are checked too, because the next fold builds on
    // them.
    check_tables(&env, path, VerifyPhase::Ids(IdsCheck::default()))?;
    if !read_tables(&env, |txn, tables| has_all_blocks(txn, tables, &state))? {
        return Err(damaged(path, TABLES_DISAGREE));
    }
    Ok(())
}

impl OpenShard {
    /// Audits the pages of the open file.
    pub(super) fn audit(&self) -> Result<(), ShardError> {
        let state = read_tables(&self.env, state::read)?.unwrap_or_default();
        Ok(self.env.audit(may_delete(&state, self.config.merge_limit_bytes))?)
    }

    /// Compares the tables with their checksum at the start of a scan, once scans have collected
    /// enough credit ([`ENTRIES_PER_SCAN`]).
    ///
    /// A scan confirms each key that it returns, but it cannot see an entry that a flipped bit
    /// hides from its lookups. Only the checksum shows that. A shard of some hundred series is
    /// checked before every scan. A larger shard is checked less often, in proportion to its size,
    /// so the average cost of a scan stays the same.
    pub(crate) fn check_for_scan(&self, slot: &ShardStateSlot) -> Result<(), ShardError> {
        self.check_if(|entries| slot.pay_for_check(ENTRIES_PER_SCAN, entries))
    }

    /// Compares the tables with their checksum if they are so small that every scan would do so.
    pub(crate) fn check_if_small(&self) -> Result<(), ShardError> {
        self.check_if(|entries| entries <= ENTRIES_PER_SCAN)
    }

    /// Compares the tables with their checksum if `is_due` accepts the number of their entries.
    fn check_if(&self, is_due: impl FnOnce(u64) -> bool) -> Result<(), ShardError> {
        let matches = read_tables(&self.env, |txn, tables| {
            let entries =
                tables.all().iter().map(|table| table.len(txn)).sum::<heed::Result<u64>>()?;
            if is_due(entries) { checksum::matches(txn, tables) } else { Ok(None) }
        })?;
        if matches == Some(false) { Err(damaged(&self.path, CHECKSUM_MISMATCH)) } else { Ok(()) }
    }

    /// Whether the tables of series agree with each other, whatever their checksum says.
    pub(crate) fn tables_agree(&self, job: WriteJob<'_>) -> Result<bool, ShardError> {
        tables_agree(&self.env, &self.path, VerifyPhase::Ids(IdsCheck::default()), &|| {
            job.yield_cpu();
            job.check_cancelled()
        })
    }

    /// Checks the tables again before they are rewritten, because the rewrite would give their
    /// damage a checksum.
    pub(crate) fn check_again(&self) -> Result<(), ShardError> {
        self.env.audit(|_| false)?;
        check_tables(&self.env, &self.path, VerifyPhase::default())
    }
}

/// Compares the tables with their checksum. Without one, it verifies them from the phase `from` on.
pub(super) fn check_tables(
    env: &ShardEnv,
    path: &Path,
    from: VerifyPhase,
) -> Result<(), ShardError> {
    let compared =
        env.read_long(|txn, tables| checksum::matches(txn, tables).map_err(|e| env.wrap(e)));
    if let Some(matches) = compared? {
        return if matches { Ok(()) } else { Err(damaged(path, CHECKSUM_MISMATCH)) };
    }
    if tables_agree(env, path, from, &|| Ok(()))? {
        Ok(())
    } else {
        Err(damaged(path, TABLES_DISAGREE))
    }
}

/// Verifies the tables against each other from the phase `from` on, and logs the first problem.
fn tables_agree(
    env: &ShardEnv,
    path: &Path,
    from: VerifyPhase,
    between_steps: &dyn Fn() -> Result<(), ShardError>,
) -> Result<bool, ShardError> {
    let mut progress = VerifyProgress { phase: from, ..VerifyProgress::default() };
    while !progress.step(env, &|_| false)? {
        between_steps()?;
    }
    let problem = progress.report.problems.iter().find(|problem| problem.kind.is_of_tables());
    if let Some(problem) = problem {
        tracing::error!(shard = %path.display(), %problem, "{TABLES_DISAGREE}");
    }
    Ok(problem.is_none())
}

/// Whether each live run has as many blocks and bytes as the state record says.
fn has_all_blocks(
    txn: &RoTxn<'_>,
    tables: &ShardTables,
    state: &StateRecord,
) -> heed::Result<bool> {
    let mut found: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
    for entry in tables.runs.iter(txn)? {
        let (key, block) = entry?;
        let Some(key) = BlockKey::decode(key) else { return Ok(false) };
        if key.series > 0 {
            let (blocks, bytes) = found.entry(key.run).or_default();
            *blocks += 1;
            *bytes += block.len() as u64;
        }
    }
    Ok(state.runs.iter().all(|run| found.get(&run.id) == Some(&(run.blocks, run.bytes))))
}

/// Returns a test of whether the value of a key may ever be deleted or replaced. The audit checks
/// the pages of such values, because LMDB trusts the pages that it frees. The blocks of runs that
/// are too large to merge are left out, because pruning audits them itself.
fn may_delete(state: &StateRecord, merge_limit: u64) -> impl Fn(&[u8]) -> bool {
    move |key| {
        let run = BlockKey::decode(key).and_then(|key| state.run(key.run));
        run.is_none_or(|run| may_merge(run, merge_limit))
    }
}

fn read_tables<T>(
    env: &ShardEnv,
    read: impl FnOnce(&RoTxn<'_>, &ShardTables) -> heed::Result<T>,
) -> Result<T, EnvError> {
    env.read(|txn, tables| read(txn, tables).map_err(|error| env.wrap(error)))
}
