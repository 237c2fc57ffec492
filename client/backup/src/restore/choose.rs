//! Chooses the snapshot to restore, and reads its indexes.
//!
//! Invariant: a restore never silently falls back from a damaged snapshot to an older one, and
//! takes an incomplete one only if it is named.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use quorate_protocol::{id::ShardId, map::Database, restore::Metadata};
use xxhash_rust::xxh3::xxh3_64;

use super::access::{self, SnapshotRights};
use crate::{
    directory::BackupDirectory,
    error::{Error, or_damage},
    format::{ShardFileIndex, SnapshotManifest, shards},
    snapshot::Snapshot,
};

/// The databases of a snapshot that are restored, with the indexes of their shards.
#[derive(Debug)]
pub(super) struct RestoreSelection {
    pub(super) directory: Arc<BackupDirectory>,
    pub(super) snapshot: Snapshot,
    /// The metadata, without the databases that are not wanted, and without the access that newer
    /// snapshots have revoked.
    pub(super) metadata: Metadata,
    /// Each shard of that metadata.
    pub(super) shards: BTreeMap<ShardId, StoredShard>,
}

/// The stored copy of a shard in a snapshot.
#[derive(Debug)]
pub(super) struct StoredShard {
    pub(super) index: ShardFileIndex,
    /// See [`ShardEntry::is_exact`](crate::format::ShardEntry::is_exact).
    pub(super) is_exact: bool,
}

impl RestoreSelection {
    /// Identifies a database of this snapshot, also in a copy of the directory.
    pub(super) fn origin(&self, database: &Database) -> u64 {
        let began = self.snapshot.began_ns.to_le_bytes();
        let id = database.id.0.to_le_bytes();
        xxh3_64(&[&self.metadata.cluster.0.to_le_bytes()[..], &began, &id].concat())
    }
}

/// Reads the snapshot with this number, or the default one, for one database or all. This call
/// blocks.
pub(super) fn choose(
    root: &Path,
    number: Option<u64>,
    database: Option<&str>,
) -> Result<RestoreSelection, Error> {
    let directory = BackupDirectory::for_reading(root)?;
    let numbers = directory.snapshots()?;
    let Some((found, manifest)) = find(&directory, &numbers, number, database)? else {
        let number = number.map(|number| format!(" {number}")).unwrap_or_default();
        let with = database.map(|name| format!(" with database {name:?}")).unwrap_or_default();
        return Err(Error::NoSnapshot {
            path: root.to_owned(),
            wanted: format!("snapshot{number}{with}"),
        });
    };

    let snapshot = Snapshot::of(found, &manifest);
    if number.is_none() && !is_complete(&snapshot, database) {
        let complete = newest_complete(&directory, &numbers, database);
        return Err(Error::NewestIncomplete { number: found, complete });
    }

    let SnapshotManifest { mut metadata, shards: entries, .. } = manifest;
    metadata.databases.retain(|candidate| database.is_none_or(|name| candidate.name == name));

    // Newer snapshots show which rights were revoked since. They are read from the newest
    // backwards, until one has all restored databases.
    let mut newer = Vec::new();
    for number in numbers.iter().rev().take_while(|number| **number > found) {
        if let Ok(manifest) = or_damage(directory.manifest(*number))? {
            let rights = SnapshotRights::of(&manifest.metadata, manifest.only);
            let is_enough = rights.has_all(&metadata.databases);
            newer.push(rights);
            if is_enough {
                break;
            }
        }
    }
    newer.reverse();
    access::limit(&mut metadata, &newer);

    let read = |shard: ShardId| {
        let entry = entries
            .binary_search_by_key(&shard, |entry| entry.shard)
            .ok()
            .and_then(|at| entries.get(at));
        let entry =
            entry.ok_or_else(|| Error::damaged(root, format!("has no index of shard {shard}")))?;
        let index = directory.index(entry.index())?;
        directory.check_lengths(shard, &index)?;
        Ok((shard, StoredShard { index, is_exact: entry.is_exact }))
    };
    let shards =
        shards(&metadata, |_, _, _| true).into_iter().map(read).collect::<Result<_, Error>>()?;
    Ok(RestoreSelection { directory, snapshot, metadata, shards })
}

/// Whether a snapshot lacks no value of one database, or of any.
fn is_complete(snapshot: &Snapshot, database: Option<&str>) -> bool {
    !snapshot.lost.iter().any(|lost| database.is_none_or(|name| lost.database == name))
}

/// The newest readable snapshot that has all values of one database, or of the whole cluster.
fn newest_complete(
    directory: &BackupDirectory,
    numbers: &[u64],
    database: Option<&str>,
) -> Option<u64> {
    numbers.iter().rev().copied().find(|number| {
        let Ok(manifest) = directory.manifest(*number) else { return false };
        let snapshot = Snapshot::of(*number, &manifest);
        let has = |name: &str| snapshot.databases.iter().any(|own| own == name);
        database.map_or(snapshot.is_whole_cluster, has) && is_complete(&snapshot, database)
    })
}

/// See [`RestoreOptions::snapshot`](super::RestoreOptions::snapshot).
fn find(
    directory: &BackupDirectory,
    numbers: &[u64],
    wanted: Option<u64>,
    database: Option<&str>,
) -> Result<Option<(u64, SnapshotManifest)>, Error> {
    let mut newest = None;
    for number in
        numbers.iter().rev().filter(|number| wanted.is_none_or(|wanted| wanted == **number))
    {
        let manifest = directory.manifest(*number)?;
        let has =
            |name: &str| manifest.metadata.databases.iter().any(|database| database.name == name);
        if database.map_or(manifest.only.is_none(), has) {
            return Ok(Some((*number, manifest)));
        }
        newest = newest.or(Some((*number, manifest)));
    }
    Ok(newest.filter(|_| database.is_none()))
}
