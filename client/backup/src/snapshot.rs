//! Lists and summarises the snapshots in a backup directory. Each completed backup run adds one
//! snapshot, which a manifest file describes.
//!
//! Invariant: a snapshot with a damaged manifest is listed as damaged, and the other snapshots are
//! still listed.

use std::{collections::BTreeMap, ops::Range, path::Path};

use quorate_protocol::id::ShardId;

use crate::{
    directory::BackupDirectory,
    error::{Damage, Error, or_damage},
    format::SnapshotManifest,
};

/// A summary of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Snapshot {
    /// The snapshot's number, counted from 1.
    pub number: u64,
    /// When the backup began, in ns since the Unix epoch. The snapshot has every write that was
    /// acknowledged at quorum before that time, except in the [lost](Self::lost) shards.
    pub began_ns: u64,
    /// The name of the cluster.
    pub cluster: String,
    /// Whether the snapshot has all databases of the cluster, rather than one chosen database.
    pub is_whole_cluster: bool,
    /// The names of the databases in the snapshot.
    pub databases: Vec<String>,
    /// The number of shards in the snapshot.
    pub shards: usize,
    /// The number of values in the snapshot.
    pub values: u64,
    /// The size in bytes of the snapshot's data files, including the files that it shares with
    /// other snapshots.
    pub bytes: u64,
    /// The number of bytes copied by the backup run that completed the snapshot.
    pub copied_bytes: u64,
    /// The shards that the backup could not read, or in which the cluster itself had lost values.
    /// If there are any, the snapshot is incomplete.
    pub lost: Vec<LostShard>,
    /// The databases that are left out because they were dropped while the backup ran. This list is
    /// not stored, so only the snapshot that [`backup`](crate::backup) returns has it.
    pub dropped_databases: Vec<String>,
}

/// A shard whose copy in a snapshot may lack acknowledged values.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostShard {
    /// The shard's id in the cluster that was backed up.
    pub shard: ShardId,
    /// The name of the shard's database.
    pub database: String,
    /// The name of the shard's retention policy.
    pub policy: String,
    /// The shard's time range, in ns since the Unix epoch.
    pub times: Range<i64>,
    /// The error that kept the backup from reading the shard. `None` if the shard is listed because
    /// the cluster itself has lost some of its values. The error is not stored, so it is set only
    /// in the snapshot that [`backup`](crate::backup) returns.
    pub unread: Option<String>,
}

impl Snapshot {
    pub(crate) fn of(number: u64, manifest: &SnapshotManifest) -> Self {
        Self {
            number,
            began_ns: manifest.began_ns,
            cluster: manifest.metadata.name.clone(),
            is_whole_cluster: manifest.only.is_none(),
            databases: manifest
                .metadata
                .databases
                .iter()
                .map(|database| database.name.clone())
                .collect(),
            shards: manifest.shards.len(),
            values: manifest.values,
            bytes: manifest.bytes,
            copied_bytes: manifest.copied_bytes,
            lost: lost_shards(manifest),
            dropped_databases: Vec::new(),
        }
    }
}

fn lost_shards(manifest: &SnapshotManifest) -> Vec<LostShard> {
    let mut lost = Vec::new();
    for database in &manifest.metadata.databases {
        for policy in &database.policies {
            for group in &policy.groups {
                let shards = group.shards.iter().filter(|shard| manifest.is_lost(shard.id));
                lost.extend(shards.map(|shard| LostShard {
                    shard: shard.id,
                    database: database.name.clone(),
                    policy: policy.name.clone(),
                    times: group.start..group.end,
                    unread: None,
                }));
            }
        }
    }
    lost
}

/// Returns the snapshots of a backup by their numbers. It reads only their manifests.
///
/// # Errors
/// Fails if the directory is not a backup, cannot be read, or is being pruned.
pub fn list(dir: &Path) -> Result<BTreeMap<u64, Result<Snapshot, Damage>>, Error> {
    let directory = BackupDirectory::for_reading(dir)?;
    let describe = |number| {
        let manifest = or_damage(directory.manifest(number))?;
        Ok((number, manifest.map(|manifest| Snapshot::of(number, &manifest))))
    };
    directory.snapshots()?.into_iter().map(describe).collect()
}
