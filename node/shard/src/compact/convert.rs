//! Checks the conversion of a shard from file format 1 to format 2.
//!
//! New runs have format 2, so a shard that is still written converts itself, at the latest in its
//! dense pass. A *finished* shard, which has had that pass, keeps format 1 until late rows cause
//! another one.
//!
//! Invariant: a file with runs of format 1 is removed only after the new file was read back and
//! found to hold the same values.

use std::io;

use quorate_protocol::rows::Rows;

use super::cursor::CursorError;
use crate::{
    build::work::WriteJob,
    format::{
        directory::io_error,
        run::{self, BlockKey, StoredBlock},
        series,
        state::{SortedRun, StateRecord},
    },
    read::digest::stored::DigestBuckets,
    store::handle::OpenShard,
};

/// Reads the new file (the draft of `work`) back. Fails unless its tables of series are consistent
/// and it holds the same values as the `old` file.
///
/// The values are compared by their digests. If the old file has a single run, that run is read
/// again. Several runs may overwrite each other's values, so their digests cannot be added up. The
/// new file is then compared with `merged_digests`, which the dense pass computed from the merged
/// rows as it wrote them.
pub(super) fn compare(
    job: WriteJob<'_>,
    old: &OpenShard,
    state: &StateRecord,
    merged_digests: Option<DigestBuckets>,
) -> Result<(), CursorError> {
    let expected = match &state.runs[..] {
        [only_run] => compute_digests(job, old, &[*only_run], state)?,
        _ => merged_digests,
    };
    let found = match compute_digests(job, job.shard, &job.shard.state()?.runs, state) {
        Err(CursorError::DamagedBlock(_)) => None,
        other => other?,
    };
    if found.is_some() && found == expected && job.shard.tables_agree(job)? {
        return Ok(());
    }

    // Report an I/O error and not damage, because the shard keeps its old file.
    let why = "the converted shard file does not have the same values as the original; check the \
        disk and the memory";
    Err(io_error("convert", &old.path)(io::Error::other(why)).into())
}

/// Computes the digests of all values in `runs`, which must not overwrite each other. The time
/// buckets of the digests cover the runs of `state`. Returns `None` if a series has no key, or a
/// time lies outside all buckets.
fn compute_digests(
    job: WriteJob<'_>,
    shard: &OpenShard,
    runs: &[SortedRun],
    state: &StateRecord,
) -> Result<Option<DigestBuckets>, CursorError> {
    let env = &shard.env;
    let mut buckets = DigestBuckets::over(state);

    for run in runs {
        let table = shard.versions(run.id)?;
        let mut after = BlockKey::before_blocks(run.id);
        while let Some((key, bytes)) = env.read(|txn, tables| {
            run::block_after(txn, &tables.runs, after).map_err(|error| env.wrap(error))
        })? {
            job.check_cancelled()?;
            job.yield_cpu();
            after = key;
            let Some(groups) = shard.decode(key, &bytes, table.as_ref())? else {
                return Err(CursorError::DamagedBlock(Box::new(StoredBlock { key, bytes })));
            };

            for (group, span) in
                groups.iter().flat_map(|group| group.spans.iter().map(move |span| (group, span)))
            {
                let series_key = env.read(|txn, tables| {
                    let key = series::key_of(txn, tables, span.series);
                    key.map(|key| key.map(|key| key.into_owned())).map_err(|error| env.wrap(error))
                })?;
                let rows = group.rows_of(span.range());
                if series_key
                    .and_then(|key| buckets.replace(&key, &Rows::default(), &rows))
                    .is_none()
                {
                    return Ok(None);
                }
            }
        }
    }

    Ok(Some(buckets))
}
