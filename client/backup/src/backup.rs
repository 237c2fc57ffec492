//! Adds an incremental snapshot to a backup directory: the metadata, and one copy of each shard.
//!
//! The list of shards comes from the metadata at the start of the backup, because later groups hold
//! only later writes. The fields, deletions and tokens come from the metadata at the end, because
//! the copies may include later writes. The progress of continuous queries is taken from the start.
//!
//! Invariants: the manifest has an index for each shard of its metadata. This run has brought each
//! index up to date, unless the manifest lists the shard as lost. A shard that cannot be read
//! counts as lost.

mod owners;
mod plan;
mod shard;

use std::{cell::LazyCell, collections::BTreeMap, path::Path, sync::Arc};

use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::Client;
use quorate_protocol::{
    boxed,
    definition::{ContinuousQuery, Definition},
    deletion::Deletion,
    id::{DatabaseId, MetaIndex, ShardId, Version},
    restore::Metadata,
};

use self::shard::{BackupTarget, CopiedShard};
use crate::{
    directory::{BackupDirectory, blocking},
    error::Error,
    format::{ShardEntry, SnapshotManifest, shards},
    restore::guard::revoked_in,
    snapshot::Snapshot,
    transfer::{CALL_TIMEOUT, Phase, SHARDS_AT_ONCE, Transfer, TransferRun},
};

/// The most passes over the shards. After a deletion during the run, the affected shards are copied
/// again. The limit lets a run end while deletions continue.
const MAX_PASSES: usize = 2;

/// The options of [`backup`].
#[derive(Clone, Debug, Default)]
pub struct BackupOptions {
    /// The only database to back up. By default the snapshot has all.
    pub database: Option<String>,
    /// The rate, the retries and the progress.
    pub transfer: Transfer,
}

/// Adds a snapshot of the cluster to a directory, which is created if it is missing. The snapshot
/// has every write that was acknowledged at quorum before this call. Only data that the directory
/// does not have yet is copied.
///
/// # Errors
/// The directory has other files, is in use, or cannot be written. Or the cluster has been
/// unavailable for longer than [`Transfer::patience`], so that no shard could be read. The next
/// call reuses what this one has copied.
///
/// [`Error::Incomplete`] if the cluster knows that it has lost values, or if only some shards could
/// not be read. The snapshot exists then, and has all other shards.
#[boxed]
pub async fn backup(
    client: &Client,
    dir: &Path,
    options: &BackupOptions,
) -> Result<Snapshot, Error> {
    let run = TransferRun::new(client, &options.transfer);
    let only = options.database.as_deref();
    let began_ns = run.now_ns();
    let mut metadata = export(&run, only).await?;
    let root = dir.to_owned();
    let cluster = metadata.cluster;
    let target =
        blocking(move || BackupTarget::new(BackupDirectory::for_backup(&root, cluster)?)).await?;

    // `due` has the shards to copy: at first all, and then those that a deletion has affected
    // during the last pass.
    let mut copies = BTreeMap::new();
    let mut due = shards(&metadata, |_, _, _| true);
    let mut dropped_databases = Vec::new();
    for _ in 0..MAX_PASSES {
        if !due.is_empty() {
            copy_all(&run, &target, &due, &mut copies).await?;

            let earlier = std::mem::replace(&mut metadata, export(&run, only).await?);
            keep_earlier_databases(&mut metadata, &earlier);
            keep_earlier_progress(&mut metadata, &earlier);
            let gone = earlier.databases.iter().filter(|database| !has(&metadata, database.id));
            dropped_databases.extend(gone.map(|database| database.name.clone()));
            if let Some(name) = only.filter(|_| metadata.databases.is_empty()) {
                return Err(Error::NoDatabase(name.to_owned()));
            }

            keep_copied_groups(&mut metadata, &copies);
            due = deleted_from(earlier.index, &metadata);
        }
    }

    // A complete outage leaves no snapshot, because that snapshot would only displace a better one
    // in a prune.
    if copies.values().all(|copy| copy.read_failure.is_some())
        && let Some(error) = copies.values_mut().find_map(|copy| copy.read_failure.take())
    {
        return Err(error.into());
    }

    let manifest = manifest(metadata, &copies, &due);
    let only = options.database.clone();
    let revoked = Some(run.retry(|| revoked_in(client)).await?);
    let copied_bytes = run.bytes();
    let manifest = SnapshotManifest { began_ns, only, copied_bytes, revoked, ..manifest };
    let number = target.number;
    let mut snapshot = Snapshot { dropped_databases, ..Snapshot::of(number, &manifest) };
    for lost in &mut snapshot.lost {
        let unread = copies.get(&lost.shard).and_then(|copy| copy.read_failure.as_ref());
        lost.unread = unread.map(ToString::to_string);
    }

    target.directory.run(move |directory| directory.write_manifest(number, &manifest)).await?;
    if snapshot.lost.is_empty() { Ok(snapshot) } else { Err(Error::Incomplete(snapshot.into())) }
}

/// The current metadata, without the databases that are not wanted.
async fn export(run: &TransferRun, only: Option<&str>) -> Result<Metadata, Error> {
    let mut metadata = run.retry(|| run.client.admin().export_metadata(CALL_TIMEOUT)).await?;
    // From here on, a shard that the client's map lacks is gone, and the owners are asked with
    // these deletions.
    if run.client.map().index < metadata.index {
        run.retry(|| run.client.current_map(CALL_TIMEOUT)).await?;
    }

    if let Some(name) = only {
        metadata.databases.retain(|database| database.name == name);
        let id = metadata.databases.first().ok_or_else(|| Error::NoDatabase(name.to_owned()))?.id;
        metadata.deletions.retain(|deletion| deletion.request.database == id);
    }

    let kept = Metadata { databases: metadata.databases.clone(), ..Metadata::default() };
    metadata.schemas.retain(|schema| has(&kept, schema.database));
    metadata.definitions.retain(|definition| definition.database().is_none_or(|id| has(&kept, id)));
    let queries: Vec<_> = metadata
        .definitions
        .iter()
        .filter_map(|definition| Some(definition.as_query()?.id))
        .collect();
    metadata.query_states.retain(|state| queries.binary_search(&state.id).is_ok());
    Ok(metadata)
}

/// Brings the copies of these shards up to date. A shard that no longer exists gets no copy.
async fn copy_all(
    run: &TransferRun,
    target: &BackupTarget,
    due: &[ShardId],
    copies: &mut BTreeMap<ShardId, CopiedShard>,
) -> Result<(), Error> {
    run.report_progress(Phase::Copying, 0, due.len());
    let earlier: Vec<_> = due.iter().map(|id| (*id, copies.remove(id))).collect();
    let work = stream::iter(earlier).map(|(id, earlier)| shard::copy(run, target, id, earlier));
    let mut work = work.buffer_unordered(SHARDS_AT_ONCE);
    while let Some(copy) = work.try_next().await? {
        copies.extend(copy.map(|copy| (copy.entry.shard, copy)));
        run.shard_done();
    }
    Ok(())
}

/// Leaves out the databases that appeared after the run began. One that a restore has just finished
/// has old data, which the run has not copied.
fn keep_earlier_databases(metadata: &mut Metadata, earlier: &Metadata) {
    metadata.databases.retain(|database| has(earlier, database.id));
    metadata.deletions.retain(|deletion| has(earlier, deletion.request.database));
}

fn has(metadata: &Metadata, database: DatabaseId) -> bool {
    metadata.databases.binary_search_by_key(&database, |candidate| candidate.id).is_ok()
}

/// Leaves out the groups that were created after the run began.
fn keep_copied_groups(metadata: &mut Metadata, copies: &BTreeMap<ShardId, CopiedShard>) {
    for database in &mut metadata.databases {
        for policy in &mut Arc::make_mut(database).policies {
            let groups = &mut Arc::make_mut(policy).groups;
            groups.retain(|group| group.shards.iter().all(|shard| copies.contains_key(&shard.id)));
        }
    }
}

/// The shards that may have lost values to a deletion after this index, ascending.
fn deleted_from(after: MetaIndex, later: &Metadata) -> Vec<ShardId> {
    let mut new = BTreeMap::<DatabaseId, Vec<&Deletion>>::new();
    for deletion in later.deletions.iter().filter(|deletion| deletion.index > after) {
        new.entry(deletion.request.database).or_default().push(deletion);
    }
    shards(later, |database, policy, group| {
        let mut own = new.get(&database.id).into_iter().flatten();
        own.any(|deletion| deletion.request.predicate.overlaps(policy.id, group.start, group.end))
    })
}

/// The manifest for this metadata. The `inexact` shards were copied before a deletion that may
/// concern them.
fn manifest(
    metadata: Metadata,
    copies: &BTreeMap<ShardId, CopiedShard>,
    inexact: &[ShardId],
) -> SnapshotManifest {
    let mut manifest = SnapshotManifest::default();
    // A lost shard may have kept files that are older than any deletion.
    let ever_deleted = LazyCell::new(|| deleted_from(MetaIndex(0), &metadata));
    for copy in shards(&metadata, |_, _, _| true).iter().filter_map(|id| copies.get(id)) {
        let inexact = if copy.is_lost { &ever_deleted[..] } else { inexact };
        let is_exact = inexact.binary_search(&copy.entry.shard).is_err();
        manifest.shards.push(ShardEntry { is_exact, ..copy.entry });
        if copy.is_lost {
            manifest.lost.push(copy.entry.shard);
        }
        manifest.values += copy.values;
        manifest.bytes += copy.bytes;
    }
    drop(ever_deleted);
    SnapshotManifest { metadata, ..manifest }
}

/// Resets the continuous queries to the progress that they had when the backup began. They keep the
/// losses that they have recorded since.
///
/// A source and its target are copied at different times, so either may lack what was written
/// during the backup. A restored query repeats every run of that time, and replaces no result of
/// it.
fn keep_earlier_progress(metadata: &mut Metadata, earlier: &Metadata) {
    for definition in &mut metadata.definitions {
        let Some(query) = definition.as_query() else { continue };
        let mut known = earlier.definitions.iter().filter_map(|definition| definition.as_query());
        let due = known
            .find(|before| before.id == query.id)
            .map_or(query.from, |before| before.due)
            .min(query.due);
        *definition = Arc::new(Definition::Query(ContinuousQuery { due, ..query.clone() }));
    }
    for state in &mut metadata.query_states {
        let Some(before) = earlier.query_states.iter().find(|before| before.id == state.id) else {
            // This query was created during the backup.
            state.history.back_up(Version(0));
            continue;
        };
        state.history.add_restores_of(&before.history);
        state.candidates.clone_from(&before.candidates);
        state.failed.clone_from(&before.failed);
    }
}
