//! Describes the snapshots of a backup.
//!
//! Invariant: a damaged manifest is listed as such, and hides no other snapshot.

use std::{collections::BTreeMap, ops::Range, path::Path};

use quorate_protocol::id::ShardId;

use crate::{
    directory::Directory,
    error::{Damage, Error, or_damage},
    format::Manifest,
};

/// A summary of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Snapshot {
    /// Its number, counted from 1.
    pub number: u64,
    /// When its backup began, in ns since the Unix epoch. It has every write that was acknowledged at quorum before that,
    /// except in the [lost](Self::lost) shards.
    pub began_ns: u64,
    /// The name of the cluster.
    pub cluster: String,
    /// Whether it has all databases of the cluster, and not a chosen one.
    pub is_whole_cluster: bool,
    /// The names of its databases.
    pub databases: Vec<String>,
    /// The number of its shards.
    pub shards: usize,
    /// The number of its values.
    pub values: u64,
    /// The bytes of the files with its values, including those that it shares with other snapshots.
    pub bytes: u64,
    /// The bytes that the run which completed it has copied.
    pub copied_bytes: u64,
    /// The shards of which the cluster had lost values, or which could not be read. If there are any, the snapshot is
    /// incomplete.
    pub lost: Vec<LostShard>,
    /// The databases that are left out because they were dropped during the run. Only [`backup`](crate::backup) knows
    /// them; they are not stored.
    pub dropped_databases: Vec<String>,
}

/// A shard of which a snapshot may lack acknowledged values.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostShard {
    /// Its id in the cluster that was backed up.
    pub shard: ShardId,
    /// Its database.
    pub database: String,
    /// Its retention policy.
    pub policy: String,
    /// Its times, in ns since the Unix epoch.
    pub times: Range<i64>,
    /// Why it could not be read, unless the cluster is known to have lost values of it. Only [`backup`](crate::backup) knows
    /// this; it is not stored.
    pub unread: Option<String>,
}

impl Snapshot {
    pub(crate) fn of(number: u64, manifest: &Manifest) -> Self {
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

fn lost_shards(manifest: &Manifest) -> Vec<LostShard> {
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
/// The directory is no backup, cannot be read, or is being pruned.
pub fn list(dir: &Path) -> Result<BTreeMap<u64, Result<Snapshot, Damage>>, Error> {
    let directory = Directory::for_reading(dir)?;
    let describe = |number| {
        let manifest = or_damage(directory.manifest(number))?;
        Ok((number, manifest.map(|manifest| Snapshot::of(number, &manifest))))
    };
    directory.snapshots()?.into_iter().map(describe).collect()
}
