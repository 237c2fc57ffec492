//! Removes old snapshots, and the files that no remaining snapshot uses (mark and sweep).
//!
//! Invariants: nothing is removed unless the remaining snapshots have all of their files. Manifests
//! are removed first, so an interrupted prune leaves only whole snapshots. The files of an
//! interrupted backup stay, so that the backup can continue. An incomplete snapshot never displaces
//! the last snapshot that has the missing data.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
    path::Path,
};

use quorate_protocol::id::{DatabaseId, ShardId};

use crate::{
    directory::BackupDirectory,
    error::{Error, or_damage},
    format::{DataFileKind, FileName, SnapshotManifest},
};

/// The result of [`prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    /// The snapshots that stay, ascending.
    pub kept: Vec<u64>,
    /// Those of [`Self::kept`] that stay only because the newest snapshot is incomplete, ascending.
    pub last_complete: Vec<u64>,
    /// The snapshots that were removed, ascending.
    pub removed: Vec<u64>,
    /// The bytes of the files that were removed with them.
    pub freed_bytes: u64,
}

/// Keeps the newest `keep` snapshots of the whole cluster, and as many of each database that was
/// backed up alone. With `dry_run`, it only reports what it would remove.
///
/// If the newest of them is incomplete, the last complete one stays too. So does the last one in
/// which each affected database, and each lost shard, is complete.
///
/// # Errors
/// A manifest is damaged, or a snapshot that would stay lacks a file; nothing is removed then. Or
/// the directory is not a backup, or is in use.
pub fn prune(dir: &Path, keep: NonZeroUsize, dry_run: bool) -> Result<Pruned, Error> {
    let directory = if dry_run {
        BackupDirectory::for_reading(dir)
    } else {
        BackupDirectory::for_pruning(dir)
    }?;
    let mut pruned = Pruned::default();

    // Snapshots are counted by kind: the whole cluster, or one database. Each kind also has the
    // scopes that are incomplete in its newest snapshot and in all that were seen since.
    let mut kinds = BTreeMap::new();
    let mut used = BTreeSet::new();

    for number in directory.snapshots()?.into_iter().rev() {
        let manifest = directory.manifest(number)?;
        let (count, lacking) = kinds
            .entry(manifest.only.clone())
            .or_insert_with(|| (0, CompletenessScope::lacking_in(&manifest)));
        *count += 1;
        let is_last_complete =
            lacking.extract_if(.., |scope| scope.is_complete_in(&manifest)).count() > 0;
        if *count > keep.get() {
            if !is_last_complete {
                pruned.removed.insert(0, number);
                continue;
            }
            pruned.last_complete.insert(0, number);
        }
        pruned.kept.insert(0, number);
        manifest
            .shards
            .iter()
            .try_for_each(|entry| mark_used(&directory, entry.index(), &mut used))?;
    }

    // An index with a higher number than the newest snapshot belongs to an interrupted backup.
    let files = directory.files()?;
    let newest = pruned.kept.last().copied().unwrap_or(0);
    for name in files
        .iter()
        .filter(|name| matches!(name.kind, DataFileKind::Index(number) if number > newest))
    {
        // No snapshot needs these files, so damaged ones may go.
        let _ = or_damage(mark_used(&directory, *name, &mut used))?;
    }

    if !dry_run {
        directory.remove_snapshots(&pruned.removed)?;
    }
    for name in files.difference(&used) {
        pruned.freed_bytes += directory.length(*name).unwrap_or(0);
        if !dry_run {
            directory.remove(*name)?;
        }
    }
    Ok(pruned)
}

/// A scope within which a snapshot can be incomplete.
enum CompletenessScope {
    All,
    Database(DatabaseId),
    Shard(ShardId),
}

impl CompletenessScope {
    /// The scopes in which this snapshot is incomplete.
    fn lacking_in(manifest: &SnapshotManifest) -> Vec<Self> {
        let databases =
            manifest.metadata.databases.iter().map(|database| Self::Database(database.id));
        let lost = manifest.lost.iter().copied().map(Self::Shard);
        databases
            .chain(lost)
            .chain([Self::All])
            .filter(|scope| !scope.is_complete_in(manifest))
            .collect()
    }

    fn is_complete_in(&self, manifest: &SnapshotManifest) -> bool {
        let SnapshotManifest { metadata, lost, shards: entries, .. } = manifest;
        match *self {
            Self::All => lost.is_empty(),
            Self::Database(id) => {
                let found = metadata.databases.binary_search_by_key(&id, |database| database.id);
                found.is_ok_and(|at| {
                    let groups =
                        metadata.databases[at].policies.iter().flat_map(|policy| &policy.groups);
                    !groups.flat_map(|group| &group.shards).any(|shard| manifest.is_lost(shard.id))
                })
            }
            Self::Shard(id) => {
                !manifest.is_lost(id)
                    && entries.binary_search_by_key(&id, |entry| entry.shard).is_ok()
            }
        }
    }
}

/// Adds an index and its files to `used`, if they are all there.
fn mark_used(
    directory: &BackupDirectory,
    name: FileName,
    used: &mut BTreeSet<FileName>,
) -> Result<(), Error> {
    if !used.contains(&name) {
        let index = directory.index(name)?;
        directory.check_lengths(name.shard, &index)?;
        used.extend(index.files(name.shard).into_iter().map(|(file, _)| file).chain([name]));
    }
    Ok(())
}
