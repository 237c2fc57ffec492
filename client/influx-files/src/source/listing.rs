//! What each kind of source finds when it lists its files.
//!
//! Invariant: the digest covers only the metadata and the live shards, because callers compare it
//! with digests that earlier versions have stored.

use std::{
    collections::BTreeMap,
    fmt,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::files;
use crate::{
    Error, Meta, PolicyName, Reason, Unread,
    digest::StableHasher,
    report::{DamageReport, DisplayTimeRange},
    set::ShardFiles,
    store::ListedFile,
};

/// The database in which InfluxDB keeps statistics about itself.
pub(super) const INTERNAL_DATABASE: &str = "_internal";

/// What becomes of the shards that no metadata knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnknownShards {
    /// They are named, and not read. A source without sound metadata cannot be opened.
    #[default]
    LeaveOut,
    /// They are read, with the database and policy of their paths. The metadata may be lost.
    Recover,
}

/// The files of a source.
#[derive(Default)]
pub(super) struct SourceListing {
    pub(super) meta: Meta,
    /// The files of the metadata and the manifests.
    pub(super) meta_files: Vec<Arc<ListedFile>>,
    /// The files of live shards, by id.
    pub(super) shards: BTreeMap<u64, ShardFiles>,
    pub(super) unknown: Vec<UnknownShard>,
    pub(super) unread: Vec<Unread>,
    pub(super) report: DamageReport,
    /// How to read a single run of a backup.
    pub(super) way_to_one_run: String,
}

/// Files that may have values which the metadata does not account for.
#[derive(Clone, Debug)]
pub(super) struct UnknownShard {
    pub(super) id: u64,
    /// Its directory, or one of its archives.
    pub(super) path: PathBuf,
    /// The names in its path.
    pub(super) owner: PolicyName,
    pub(super) files: ShardFiles,
    /// If a live shard has the same files, the times of its group. Only the values at other times
    /// are unknown then.
    pub(super) live_times: Option<RangeInclusive<i64>>,
}

impl SourceListing {
    pub(super) fn files(&self) -> impl Iterator<Item = &Arc<ListedFile>> {
        let unknown = self.unknown.iter().map(|shard| &shard.files);
        self.meta_files.iter().chain(self.shards.values().chain(unknown).flat_map(ShardFiles::all))
    }

    pub(super) fn digest(&self) -> u64 {
        let mut digest = StableHasher::default();
        for file in &self.meta_files {
            digest.add_file(file);
        }

        // The id stands for the shard's directory.
        for (id, files) in &self.shards {
            for file in files.all() {
                digest.add_number(*id);
                digest.add_file(file);
            }
        }

        digest.finish()
    }

    /// Reads a file of metadata. Returns `None` if it is lost or damaged, and the shards are
    /// recovered without it.
    pub(super) fn read_metadata<T>(
        &mut self,
        path: &Path,
        decode: fn(&[u8]) -> Result<T, String>,
        unknown: UnknownShards,
    ) -> Result<Option<T>, Error> {
        let read = files::read_metadata(path).and_then(|(file, bytes)| {
            self.meta_files.push(file);
            decode(&bytes).map_err(|reason| Error::metadata(path, reason))
        });

        let error = match read {
            Ok(decoded) => return Ok(Some(decoded)),
            Err(error) if error.is_not_found() => Error::NoMetadata { path: path.to_owned() },
            Err(error @ Error::Metadata { .. }) => error,
            Err(error) => return Err(error),
        };
        if unknown == UnknownShards::LeaveOut {
            return Err(error);
        }

        self.report.remark(format_args!(
            "{} is missing or damaged, so its users, retentions and continuous queries are not copied",
            path.display()
        ));
        Ok(None)
    }

    /// Adds the files of a live shard. `path` and `named` say where they were found.
    ///
    /// After the loss of `meta.db`, InfluxDB uses the ids of its shards again, and writes into the
    /// old directories. These then also have values that belong to the database of their path.
    pub(super) fn add_live(
        &mut self,
        shard: &LiveShard,
        files: ShardFiles,
        path: &Path,
        named: PolicyName,
        unknown: UnknownShards,
    ) {
        let is_misplaced = named != shard.owner;
        if is_misplaced || unknown == UnknownShards::Recover {
            // `_internal` is not imported, so its group must not claim the values of another one.
            let is_claimed = !(is_misplaced && shard.is_internal());
            self.unknown.push(UnknownShard {
                id: shard.id,
                path: path.to_owned(),
                owner: named,
                files: files.clone(),
                live_times: is_claimed.then(|| shard.times.clone()),
            });
        }
        self.shards.insert(shard.id, files);
    }

    /// Adds a directory or archive of a shard that InfluxDB has dropped.
    pub(super) fn add_dropped(&mut self, path: &Path, owner: &PolicyName) {
        let text =
            format!("{} is left out, because InfluxDB has dropped its shard", path.display());
        self.unread.push(Unread::new(Reason::Dropped, text).of(owner));
    }
}

/// A shard of a group that is not deleted. It displays with its policy and times.
pub(super) struct LiveShard {
    pub(super) id: u64,
    pub(super) owner: PolicyName,
    pub(super) times: RangeInclusive<i64>,
}

impl LiveShard {
    pub(super) fn all(meta: &Meta) -> Vec<Self> {
        let mut shards = Vec::new();

        for database in &meta.databases {
            for policy in &database.policies {
                for group in &policy.groups {
                    shards.extend(group.shards.iter().map(|&id| Self {
                        id,
                        owner: PolicyName::new(&database.name, &policy.name),
                        times: group.times.clone(),
                    }));
                }
            }
        }

        shards
    }

    pub(super) fn is_internal(&self) -> bool {
        self.owner.database == INTERNAL_DATABASE
    }

    /// Gives an entry the policy and the times of this shard.
    pub(super) fn claim(&self, unread: Unread) -> Unread {
        unread.of(&self.owner).within(&self.times)
    }
}

impl fmt::Display for LiveShard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PolicyName { database, policy } = &self.owner;
        let period = DisplayTimeRange(self.times.clone());
        write!(formatter, "shard {} of {database:?}.{policy:?} ({period})", self.id)
    }
}

/// The shards of the groups that are marked as deleted, by id.
pub(super) fn dropped_shards(meta: &Meta) -> BTreeMap<u64, PolicyName> {
    let mut shards = BTreeMap::new();

    for database in &meta.databases {
        for policy in &database.policies {
            let owner = PolicyName::new(&database.name, &policy.name);
            shards.extend(policy.dropped_shards.iter().map(|&id| (id, owner.clone())));
        }
    }

    shards
}
