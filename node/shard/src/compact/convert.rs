//! Converts shards from file format 1 to format 2.
//!
//! New runs are written in the newest format that the cluster allows, so a shard that is still
//! written converts itself. A *finished* shard, which has had its dense pass, gets no new runs. It
//! is converted only on request, by another dense pass.
//!
//! Invariant: a file with runs of format 1 is removed only after the new file was read back and
//! found to hold the same values.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

use quorate_protocol::{boxed, id::ShardId, rows::Rows};

use super::cursor::CursorError;
use crate::{
    ShardStore, StoreState,
    build::work::WriteJob,
    error::ShardError,
    format::{
        directory::{self, FORMAT, io_error},
        run::{self, BlockKey, StoredBlock},
        series,
        state::{SortedRun, StateRecord},
    },
    read::digest::stored::DigestBuckets,
    store::{handle::OpenShard, slot::ShardStateSlot},
};

/// The outcome of a request to convert a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// The shard was converted.
    Done {
        /// The size of its file before the conversion, in bytes.
        before: u64,
        /// The size of its file after the conversion, in bytes.
        after: u64,
    },
    /// The shard needs no conversion.
    NotNeeded,
    /// The shard has had no dense pass yet. That pass will convert it.
    Unfinished,
    /// The shard was not converted, because rows arrived meanwhile, or it is in use or damaged.
    Postponed,
}

impl ShardStore {
    /// Sets the format in which new runs are written, which is 1 until this is called. A shard that
    /// already has a later format keeps it.
    #[doc(hidden)]
    pub fn allow_format(&self, format: u32) {
        self.inner.format.store(format.clamp(1, FORMAT), Ordering::Relaxed);
    }

    /// The format that a reader of the shard's file must support. It never decreases. If the
    /// shard's format marker cannot be read, this returns the newest format.
    #[boxed]
    pub async fn format(&self, shard: ShardId) -> u32 {
        let path = self.inner.open.path(shard);
        let marked = self.inner.run_read(move || directory::format(&path)).await;
        marked.ok().and_then(Result::ok).map_or(FORMAT, |format| format.unwrap_or(1))
    }

    /// Rewrites a finished shard of format 1 in format 2. [`Self::allow_format`] must have allowed
    /// that format.
    ///
    /// # Errors
    /// The pass failed, and the shard has its old file.
    #[boxed]
    pub async fn convert(&self, shard: ShardId) -> Result<Conversion, ShardError> {
        let inner = Arc::clone(&self.inner);
        let Some(slot) = inner.slot(shard) else { return Ok(Conversion::NotNeeded) };
        let job = move || inner.convert(&slot).map_err(|error| inner.stop_if_damaged(&slot, error));
        self.inner.executor.run(job).await?
    }
}

impl StoreState {
    fn convert(&self, slot: &ShardStateSlot) -> Result<Conversion, ShardError> {
        let read_state =
            || self.open.pin(slot.id)?.map_or(Ok(StateRecord::default()), |shard| shard.state());
        let file = self.open.path(slot.id).join("data.mdb");

        // Only a dense run of format 1 needs a pass of its own. A shard without a dense run is
        // converted by its first regular pass.
        let old = read_state()?;
        if !is_due(&old) {
            let is_unfinished = old.runs.iter().any(|run| !run.is_format_2)
                && old.runs.iter().all(|run| !run.dense);
            return Ok(if is_unfinished { Conversion::Unfinished } else { Conversion::NotNeeded });
        }

        let file_bytes =
            || file.metadata().map(|metadata| metadata.len()).map_err(io_error("read", &file));
        let before = file_bytes()?;
        if self.densify_to_convert(slot)? && !is_due(&read_state()?) {
            Ok(Conversion::Done { before, after: file_bytes()? })
        } else {
            Ok(Conversion::Postponed)
        }
    }
}

/// Whether a shard needs a conversion: its dense pass has written a run of format 1.
pub(super) fn is_due(state: &StateRecord) -> bool {
    state.runs.iter().any(|run| run.dense && !run.is_format_2)
}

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
