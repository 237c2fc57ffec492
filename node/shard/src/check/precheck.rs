//! The checks that a shard's file must pass before the node relies on it. An *audit* checks the
//! structure of the LMDB file with `read(2)`, because LMDB may crash on a damaged page.
//!
//! Invariants: LMDB maps a file only after an audit of its pages. The node reads or writes a shard
//! only after its tables have matched their checksum or, without one, each other. These checks read
//! no blocks, because each read of a block checks it. Tables get a new checksum, by a migration or
//! in a dense pass, only from data that has passed. From the first check on, the
//! [`PageChecksums`] of the file reveal any page of a table that changes. The header of a block's
//! pages is checked when the block is verified, and before it is deleted.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use heed::RoTxn;

use super::{VerifyPhase, VerifyProgress, tables::IdsCheck};
use crate::{
    error::ShardError,
    format::{
        checksum, directory,
        run::BlockKey,
        state::{self, StateRecord},
        tables::{FILE_GONE_REASON, ShardEnv, ShardTables, TABLE_NAMES, new_page_checksums},
    },
    lmdb::{
        AccessPattern, Audit, EnvError, Environment, PageChecksums, ReadOnly, is_uninitialized,
    },
};

/// The name of the table of runs.
const RUNS_TABLE: &[u8] = TABLE_NAMES[0].as_bytes();

pub(crate) const CHECKSUM_MISMATCH: &str = "its tables do not match their checksum";
pub(crate) const TABLES_DISAGREE: &str = "its tables contradict each other";

pub(crate) fn damaged(path: &Path, why: &'static str) -> ShardError {
    ShardError::BadDirectory { path: path.to_owned(), why }
}

/// Audits the file of a closed shard, and opens it for reading. Returns `None` if nothing was ever
/// committed to it. With `is_stored`, the shard is known to have rows, so that is an error. The
/// audit lists the large values that `is_listed` accepts; see [`Audit::listing`].
pub(crate) fn open_closed(
    path: &Path,
    is_stored: bool,
    is_listed: fn(&[u8], &[u8]) -> bool,
    checksums: Arc<PageChecksums>,
) -> Result<Option<(ShardEnv, Audit)>, ShardError> {
    let data = path.join("data.mdb");
    if data.exists() && !is_uninitialized(&data) {
        let audit = Audit::begin(path)?.listing(is_listed).run(&[])?;
        match Environment::open_read_only(path, TABLE_NAMES, checksums)? {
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

/// Checks the directory of a shard before the node opens it, and changes nothing. Returns the
/// checksums of the pages that have passed.
pub(crate) fn check_closed(path: &Path, is_stored: bool) -> Result<Arc<PageChecksums>, ShardError> {
    let checksums = new_page_checksums();
    if !directory::check(path)? {
        return Ok(checksums);
    }

    // LMDB trusts the pages that it frees. Those of runs are checked only then, because they are
    // most of the file.
    let is_listed = |table: &[u8], _: &[u8]| table != RUNS_TABLE;
    let Some((env, audit)) = open_closed(path, is_stored, is_listed, Arc::clone(&checksums))?
    else {
        return Ok(checksums);
    };
    let state = read_tables(&env, state::read)?;
    let state = state.ok_or_else(|| damaged(path, "its state record is damaged"))?;
    audit.check_large(|_| true)?;

    // Series and blocks of an interrupted fold are checked too, because the next fold builds on
    // them.
    check_tables(&env, path, VerifyPhase::Ids(IdsCheck::default()))?;
    let is_whole = env
        .read(|txn, tables| has_all_blocks(txn, tables, &state).map_err(|error| env.wrap(error)));
    if !is_whole? {
        return Err(damaged(path, TABLES_DISAGREE));
    }
    Ok(checksums)
}

/// Compares the tables with their checksum. Without one, it verifies them from the phase `from` on.
pub(crate) fn check_tables(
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
pub(crate) fn tables_agree(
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

/// Whether an entry of a table is anything but a block of a run.
pub(crate) fn is_no_block(table: &[u8], key: &[u8]) -> bool {
    table != RUNS_TABLE || BlockKey::decode(key).is_none_or(|key| key.series == 0)
}

fn read_tables<T>(
    env: &ShardEnv,
    read: impl FnOnce(&RoTxn<'_>, &ShardTables) -> heed::Result<T>,
) -> Result<T, EnvError> {
    env.read_as(AccessPattern::Lookup, |txn, tables| {
        read(txn, tables).map_err(|error| env.wrap(error))
    })
}
