//! Records the files of a server's shards, to find out later whether InfluxDB has written points.
//!
//! Invariants: only `_internal` is ignored. A comparison with an inventory uses no time or owner of
//! a file, and a missing file is no change, so the files may be copied or removed. A compaction of
//! known files, and a WAL that has moved into a TSM file, are no change either.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::atomic::AtomicBool,
    time::{Duration, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Source, listing::INTERNAL_DATABASE};
use crate::{Block, Error, ShardSet, set::SourceShard, store::ListedFile, tsm::FileNumber};

/// The files that the shards of a server had at one moment.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Inventory {
    /// Another installation uses the same ids for other shards.
    installation: u64,
    shards: BTreeMap<u64, ShardInventory>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct ShardInventory {
    /// The size of each file, by its name.
    files: BTreeMap<String, u64>,
    /// The fingerprint of the values in the WAL.
    wal_fingerprint: u64,
}

/// A summary of the values in some files.
#[derive(Default)]
struct ValueSummary {
    fingerprint: u64,
    first_time: Option<i64>,
}

impl Source {
    /// Records the present files. This reads each WAL, which may need the directory `scratch`.
    ///
    /// # Errors
    ///
    /// As for [`ShardSet::open`].
    pub fn inventory(&self, scratch: &Path) -> Result<Inventory, Error> {
        let mut shards = BTreeMap::new();
        for shard in self.user_shards() {
            let files = shard.files.all().map(|file| (name_of(file), file.size)).collect();

            let mut only_wal = shard.clone();
            only_wal.files.tsm.clear();
            let wal_fingerprint = summarise(only_wal, scratch)?.fingerprint;
            shards.insert(shard.id, ShardInventory { files, wal_fingerprint });
        }
        Ok(Inventory { installation: self.meta.id, shards })
    }

    /// If InfluxDB has written points since an inventory, returns a time that none of them
    /// precedes.
    ///
    /// # Errors
    ///
    /// As for [`ShardSet::open`].
    pub fn first_time_since(
        &self,
        inventory: &Inventory,
        scratch: &Path,
    ) -> Result<Option<i64>, Error> {
        let is_same_server = inventory.installation == self.meta.id;
        let mut times = Vec::new();
        for shard in self.user_shards() {
            match inventory.shards.get(&shard.id) {
                Some(known) if is_same_server => {
                    times.extend(known.first_new_time(shard, scratch)?)
                }
                _ => times.push(*shard.times.start()),
            }
        }
        Ok(times.into_iter().min())
    }

    /// Like [`Self::first_time_since`], for a caller that has no inventory. It relies on the
    /// modification times of the files, so it also finds copies and compactions.
    #[must_use]
    pub fn first_time_modified_after(&self, unix_s: u64) -> Option<i64> {
        let next_second = UNIX_EPOCH.checked_add(Duration::from_secs(unix_s.saturating_add(1)))?;
        let is_modified = |shard: &&SourceShard| {
            shard.files.all().any(|file| file.size > 0 && file.modified >= Some(next_second))
        };
        self.user_shards().filter(is_modified).map(|shard| *shard.times.start()).min()
    }

    /// The live shards that have files with content, except those of `_internal`.
    fn user_shards(&self) -> impl Iterator<Item = &SourceShard> {
        let databases = self.sets.iter().filter(|(name, _)| *name != INTERNAL_DATABASE);
        let sets = databases.flat_map(|(_, policies)| policies.values().flatten());
        sets.flat_map(ShardSet::shards)
    }
}

impl ShardInventory {
    fn first_new_time(&self, shard: &SourceShard, scratch: &Path) -> Result<Option<i64>, Error> {
        let mut recent = shard.clone();
        recent.files.tsm.retain(|tsm| !self.has(&tsm.values) && !self.has_inputs_of(&tsm.values));

        let has_new_wal = shard.files.wal.iter().any(|file| file.size > 0 && !self.has(file));
        if recent.files.tsm.is_empty() && !has_new_wal {
            return Ok(None);
        }

        // Without a write, the new files and the WAL together have what the WAL had before.
        let summary = summarise(recent, scratch)?;
        Ok(summary.first_time.filter(|_| summary.fingerprint != self.wal_fingerprint))
    }

    fn has(&self, file: &ListedFile) -> bool {
        self.files.get(&name_of(file)) == Some(&file.size)
    }

    /// Whether a compaction has made this TSM file from known ones.
    fn has_inputs_of(&self, file: &ListedFile) -> bool {
        let Some(output) = FileNumber::parse(&name_of(file), ".tsm") else { return false };
        let mut known = self.files.keys().filter_map(|name| FileNumber::parse(name, ".tsm"));
        known.any(|input| output.is_compaction_up_to(input))
    }
}

fn name_of(file: &ListedFile) -> String {
    file.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn summarise(shard: SourceShard, scratch: &Path) -> Result<ValueSummary, Error> {
    let mut summary = ValueSummary::default();
    if shard.files.is_empty() {
        return Ok(summary);
    }

    let mut keys = ShardSet::of(shard).open(scratch, &AtomicBool::new(false))?.keys(b"")?;
    let mut block = Block::default();
    while let Some(mut column) = keys.next_column()? {
        let seed = xxh3_64(column.key());
        while column.next_block(&mut block)? {
            summary.fingerprint = summary.fingerprint.wrapping_add(block.fingerprint(seed));
            summary.first_time =
                summary.first_time.iter().chain(block.times.first()).min().copied();
        }
    }
    Ok(summary)
}
