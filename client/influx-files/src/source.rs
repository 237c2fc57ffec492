//! A data directory or backup, as it was when it was opened: its metadata, and the files of each
//! live shard.
//!
//! The metadata decides which shards are live. Every other file that can hold values is named as
//! [`Unread`], unless the caller recovers the shards that no metadata knows.

mod backup;
mod directory;
mod files;
mod inventory;
pub(crate) mod legacy;
mod listing;
pub(crate) mod portable;
mod recognise;
mod strays;
mod unknown;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
    time::SystemTime,
};

use self::listing::{INTERNAL_DATABASE, LiveShard, SourceListing, UnknownShard};
pub use self::{inventory::Inventory, listing::UnknownShards};
use crate::{
    Error, Meta, PolicyName, Remark, ShardSet, Unread, running, set::SourceShard, store::ListedFile,
};

/// The three directories of an InfluxDB, which can be configured apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directories {
    /// The directory of `meta.db`.
    pub meta: PathBuf,
    /// The directory of the TSM files.
    pub data: PathBuf,
    /// The directory of the write-ahead log.
    pub wal: PathBuf,
}

impl Directories {
    /// The usual places in a directory such as `/var/lib/influxdb`.
    #[must_use]
    pub fn below(root: &Path) -> Self {
        Self { meta: root.join("meta"), data: root.join("data"), wal: root.join("wal") }
    }

    /// Reads only the metadata, which other users than InfluxDB's own may read too.
    ///
    /// # Errors
    ///
    /// Fails if the metadata is damaged or cannot be read.
    pub fn read_meta(&self) -> Result<Meta, Error> {
        let path = self.meta.join("meta.db");
        let (_, bytes) = files::read_metadata(&path)?;
        Meta::decode(&bytes).map_err(|reason| Error::metadata(&path, reason))
    }
}

/// What a source is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The directories of a server.
    Directory,
    /// The result of `influxd backup -portable`.
    PortableBackup,
    /// The result of `influxd backup` without that flag.
    LegacyBackup,
}

/// Where a source is.
#[derive(Clone, Debug)]
enum SourceLocation {
    Directory(Directories),
    /// With a `manifest`, only that run is read.
    Portable {
        directory: PathBuf,
        manifest: Option<PathBuf>,
    },
    Legacy(PathBuf),
}

impl SourceLocation {
    fn list(&self, unknown: UnknownShards) -> Result<SourceListing, Error> {
        match self {
            Self::Directory(directories) => directory::list(directories, unknown),
            Self::Portable { directory, manifest } => {
                portable::list(directory, manifest.as_deref(), unknown)
            }
            Self::Legacy(directory) => legacy::list(directory, unknown),
        }
    }

    fn roots(&self) -> Vec<&Path> {
        match self {
            Self::Directory(directories) => {
                vec![&directories.meta, &directories.data, &directories.wal]
            }
            Self::Portable { directory, .. } | Self::Legacy(directory) => vec![directory],
        }
    }
}

/// The files of one InfluxDB 1.x. Nothing ever changes them.
#[derive(Debug)]
pub struct Source {
    location: SourceLocation,
    meta: Meta,
    /// The sets of each policy of each database.
    sets: HashMap<String, HashMap<String, Vec<ShardSet>>>,
    files: Vec<Arc<ListedFile>>,
    digest: u64,
    remarks: Vec<Remark>,
    unknown: UnknownShards,
    /// The unknown shards that are not examined yet.
    unexamined: Vec<UnknownShard>,
    unread: Vec<Unread>,
    way_to_one_run: String,
}

impl Source {
    /// Opens a data directory, the directory of a backup, or one manifest. It does not test whether
    /// InfluxDB is running.
    ///
    /// # Errors
    ///
    /// Fails if the path holds something else, and then names the right path if it is nearby. Also
    /// fails if the metadata is damaged, or if a needed file or directory cannot be read.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::open_with(path, UnknownShards::LeaveOut)
    }

    /// Like [`Self::open`], with a choice for the shards that no metadata knows. To recover them,
    /// the path may also be the directory `engine` of InfluxDB 2.
    ///
    /// # Errors
    ///
    /// As for [`Self::open`].
    pub fn open_with(path: &Path, unknown: UnknownShards) -> Result<Self, Error> {
        Self::open_location(recognise::recognise(path, unknown)?, unknown)
    }

    /// Opens directories that may lie apart.
    ///
    /// # Errors
    ///
    /// Fails if the metadata is damaged, or if a needed file or directory cannot be read.
    pub fn open_directories(directories: &Directories) -> Result<Self, Error> {
        Self::open_directories_with(directories, UnknownShards::LeaveOut)
    }

    /// Like [`Self::open_directories`], with a choice for the shards that no metadata knows.
    ///
    /// # Errors
    ///
    /// As for [`Self::open_directories`].
    pub fn open_directories_with(
        directories: &Directories,
        unknown: UnknownShards,
    ) -> Result<Self, Error> {
        Self::open_location(SourceLocation::Directory(directories.clone()), unknown)
    }

    fn open_location(location: SourceLocation, unknown: UnknownShards) -> Result<Self, Error> {
        let mut listing = location.list(unknown)?;
        let files = listing.files().cloned().collect();
        let digest = listing.digest();

        let shared = listing.unknown.iter().filter(|shard| shard.live_times.is_some());
        let shared: BTreeSet<_> = shared.map(|shard| shard.id).collect();
        let mut live = BTreeMap::<PolicyName, Vec<SourceShard>>::new();
        for LiveShard { id, owner, times } in LiveShard::all(&listing.meta) {
            if let Some(files) = listing.shards.remove(&id).filter(|files| !files.is_empty()) {
                let shard = SourceShard { id, times, files, has_other_times: shared.contains(&id) };
                live.entry(owner).or_default().push(shard);
            }
        }

        listing
            .unknown
            .retain(|shard| shard.owner.database != INTERNAL_DATABASE && !shard.files.is_empty());
        if unknown == UnknownShards::Recover {
            listing.report.warn(format_args!(
                "shards that no metadata lists are imported too, so data that was dropped in \
                 InfluxDB can return. A policy that the metadata lacks gets no retention"
            ));
        }

        let mut source = Self {
            location,
            meta: listing.meta,
            sets: HashMap::new(),
            files,
            digest,
            remarks: listing.report.into_remarks(),
            unknown,
            unexamined: listing.unknown,
            unread: listing.unread,
            way_to_one_run: listing.way_to_one_run,
        };
        source.add_shards(live);
        Ok(source)
    }

    /// Checks that no shard is read from several runs of a backup, in the databases that
    /// `is_wanted` accepts. This must follow [`Self::examine_unknown`].
    ///
    /// A backup does not record whether a run is full. A full run after a deletion can have the
    /// same files as a partial one, so only the user knows whether the earlier points still count.
    ///
    /// # Errors
    ///
    /// [`Error::SeveralRuns`] if a later run follows one that has files of the same shard.
    pub fn check_runs(&self, is_wanted: &dyn Fn(&str) -> bool) -> Result<(), Error> {
        let has_earlier_files = |shard: &SourceShard| {
            let mut earlier = shard.files.archives.iter().rev().skip(1);
            earlier.any(|archive| !archive.is_empty())
        };

        let wanted = self.sets.iter().filter(|(database, _)| is_wanted(database));
        let sets = wanted.flat_map(|(_, policies)| policies.values().flatten());
        if sets.flat_map(ShardSet::shards).any(has_earlier_files) {
            return Err(Error::SeveralRuns { way_out: self.way_to_one_run.clone() });
        }
        Ok(())
    }

    fn add_shards(&mut self, shards: BTreeMap<PolicyName, Vec<SourceShard>>) {
        for (PolicyName { database, policy }, mut shards) in shards {
            let sets = self.sets.entry(database).or_default().entry(policy).or_default();
            shards.extend(sets.iter().flat_map(ShardSet::shards).cloned());
            *sets = ShardSet::join(shards);
        }
    }

    /// Reads the shards that no metadata knows, in the databases that `is_wanted` accepts. Those
    /// without a value need no account. The others stay [unread](Self::unread), or join the sets if
    /// they are recovered. `advance` gets the bytes of each finished shard, and those of all.
    ///
    /// # Errors
    ///
    /// As for [`ShardSet::open`].
    pub fn examine_unknown(
        &mut self,
        is_wanted: &dyn Fn(&str) -> bool,
        advance: &mut dyn FnMut(u64, u64),
        scratch: &Path,
        stop: &AtomicBool,
    ) -> Result<(), Error> {
        let wanted = self.unexamined.iter().filter(|shard| is_wanted(&shard.owner.database));
        let total_bytes = wanted.map(|shard| shard.files.bytes()).fold(0, u64::saturating_add);
        let mut recovered = BTreeMap::<PolicyName, Vec<SourceShard>>::new();
        let mut unread = Vec::new();

        for shard in &self.unexamined {
            let is_recovered = self.unknown == UnknownShards::Recover;
            if !is_wanted(&shard.owner.database) {
                // The name must be known, so that a user who has mistyped it is told the right one.
                if is_recovered {
                    unknown::add_policy(&mut self.meta, &shard.owner);
                }
                unread.push(shard.unselected_entry());
                continue;
            }

            if is_recovered {
                let parts = shard.recover(&mut unread, scratch, stop)?;
                if !parts.is_empty() {
                    unknown::add_policy(&mut self.meta, &shard.owner);
                    recovered.entry(shard.owner.clone()).or_default().extend(parts);
                }
            } else if !shard.is_empty(scratch, stop)? {
                unread.push(shard.left_out());
            }
            advance(shard.files.bytes(), total_bytes);
        }

        self.unexamined.clear();
        self.unread.extend(unread);
        self.add_shards(recovered);
        Ok(())
    }

    /// The files and shards that are in no set. `_internal` needs no account, and has no entries.
    #[must_use]
    pub fn unread(&self) -> Vec<Unread> {
        let unexamined = self.unexamined.iter().map(UnknownShard::left_out);
        let mut all: Vec<_> = self.unread.iter().cloned().chain(unexamined).collect();

        all.retain(|entry| {
            entry.owner.as_ref().is_none_or(|owner| owner.database != INTERNAL_DATABASE)
        });
        all
    }

    /// Whether shards without metadata are read too. The metadata may then be lost or outdated.
    #[must_use]
    pub fn recovers_shards(&self) -> bool {
        self.unknown == UnknownShards::Recover
    }

    /// What the source is.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self.location {
            SourceLocation::Directory(_) => Kind::Directory,
            SourceLocation::Portable { .. } => Kind::PortableBackup,
            SourceLocation::Legacy(_) => Kind::LegacyBackup,
        }
    }

    /// The definitions and users. Those of a backup are the whole server's, even if it has the
    /// shards of only one database.
    #[must_use]
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Whether a path lies inside the meta, data or wal directory, or the backup. The path need not
    /// exist.
    #[must_use]
    pub fn contains(&self, path: &Path) -> bool {
        let path = files::resolve(path);
        self.location.roots().into_iter().any(|root| path.starts_with(files::resolve(root)))
    }

    /// The warnings, and then a bounded list of notes.
    #[must_use]
    pub fn remarks(&self) -> &[Remark] {
        &self.remarks
    }

    /// The shards of a policy that are read. The sets are disjoint, and in the order of
    /// time.
    #[must_use]
    pub fn shard_sets(&self, database: &str, policy: &str) -> &[ShardSet] {
        self.sets.get(database).and_then(|policies| policies.get(policy)).map_or(&[], Vec::as_slice)
    }

    /// The size of the files with values, without those of `_internal`.
    #[must_use]
    pub fn value_bytes(&self) -> u64 {
        let databases = self.sets.iter().filter(|(name, _)| *name != INTERNAL_DATABASE);
        databases
            .flat_map(|(_, policies)| policies.values().flatten())
            .map(ShardSet::bytes)
            .fold(0, u64::saturating_add)
    }

    /// The space that all files in InfluxDB's directories take, as far as they can be listed. Each
    /// call walks the directories.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        let mut roots: Vec<_> = self.location.roots().into_iter().map(files::resolve).collect();

        // One directory may be configured inside another.
        roots.sort_unstable();
        roots.dedup_by(|later, earlier| later.starts_with(earlier));

        roots.into_iter().map(files::disk_bytes).fold(0, u64::saturating_add)
    }

    /// A hash of the names and sizes of the metadata and of the files of all live shards. It stays
    /// the same if the source is moved or copied.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// When the newest of those files was modified.
    #[must_use]
    pub fn last_modified(&self) -> Option<SystemTime> {
        self.files.iter().filter_map(|file| file.modified).max()
    }

    /// Checks that no InfluxDB is using the directory, as far as the system tells.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Running`] if a process has one of its files open for writing.
    pub fn check_stopped(&self) -> Result<(), Error> {
        let SourceLocation::Directory(directories) = &self.location else { return Ok(()) };

        let shards =
            self.sets.values().flat_map(HashMap::values).flatten().flat_map(ShardSet::shards);
        let newest_segments: Vec<_> = shards
            .filter_map(|shard| shard.files.wal.last())
            .map(|segment| segment.path.as_path())
            .collect();

        match running::find_open_file(directories, &newest_segments) {
            Some(path) => Err(Error::Running { path }),
            None => Ok(()),
        }
    }

    /// Whether [`Self::check_stopped`] would notice a running InfluxDB. That takes the owner of the
    /// files, or root.
    #[must_use]
    pub fn can_see_server(&self) -> bool {
        match &self.location {
            SourceLocation::Directory(_) => {
                running::is_visible(self.files.first().map(|file| file.path.as_path()))
            }
            SourceLocation::Portable { .. } | SourceLocation::Legacy(_) => true,
        }
    }

    /// Lists the files again, including those of `_internal`, and compares their names, sizes and
    /// modification times.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Changed`] if they differ from when the source was opened.
    pub fn check_unchanged(&self) -> Result<(), Error> {
        // This comes first, because a file that has vanished could make the listing fail with
        // another error.
        for file in &self.files {
            if files::stat(&file.path).map_err(|source| Error::of_listed(&file.path, source))?
                != **file
            {
                return Err(Error::Changed { path: file.path.clone() });
            }
        }

        let listing = self.location.list(self.unknown)?;
        let mut known = self.files.iter().peekable();
        match listing.files().find(|file| known.next_if_eq(file).is_none()) {
            Some(file) => Err(Error::Changed { path: file.path.clone() }),
            None => Ok(()),
        }
    }
}
