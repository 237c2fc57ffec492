//! Lists the files of a server's directories. A shard has `DATABASE/POLICY/ID` below both `data`
//! and `wal`, and InfluxDB creates the two together.
//!
//! Only files with InfluxDB's final names are read. Its temporary files can be valid too, but may
//! lack their tombstones.
//!
//! Invariant: the listing begins with what is on the disk, and the metadata only classifies it. So
//! every directory of a shard ends as live, dropped or unknown, and every other file is examined as
//! a stray.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    files::{self, DirectoryChild},
    listing::{
        INTERNAL_DATABASE, LiveShard, SourceListing, UnknownShard, UnknownShards, dropped_shards,
    },
    strays,
};
use crate::{
    Directories, Error, Meta, PolicyName, Reason, Unread,
    set::{ListedTsm, ShardFiles},
    store::ListedFile,
    tsm::FileNumber,
    wal,
};

/// The directories of shards below `data` or `wal` that are not classified yet.
type UnclassifiedShards = BTreeMap<u64, Vec<ShardDirectory>>;

/// The directory of a shard below `data` or `wal`.
struct ShardDirectory {
    path: PathBuf,
    /// The names in its path.
    owner: PolicyName,
}

/// Both directories of a shard, as far as they exist.
struct DirectoryPair {
    data: Option<ShardDirectory>,
    wal: Option<ShardDirectory>,
}

struct DataDirectoryLister<'a> {
    directories: &'a Directories,
    unknown: UnknownShards,
    listing: SourceListing,
    /// The resolved paths of `meta`, `data` and `wal`. One of them may lie inside another.
    roots: [PathBuf; 3],
    /// How many shards outside `_internal` are read from a directory below `data`, and below `wal`.
    data_directories: usize,
    wal_directories: usize,
}

pub(super) fn list(
    directories: &Directories,
    unknown: UnknownShards,
) -> Result<SourceListing, Error> {
    let mut listing = SourceListing::default();
    let meta_path = directories.meta.join("meta.db");
    let is_engine = files::resolve(&directories.data).ends_with("engine/data");
    let meta = if is_engine && unknown == UnknownShards::Recover && !directories.meta.exists() {
        listing.report.remark(format_args!(
            "the directory engine of InfluxDB 2 has only points, so users, tokens, retentions and tasks are not copied"
        ));
        None
    } else {
        listing.read_metadata(&meta_path, decode_meta, unknown)?
    };
    let has_meta = meta.is_some();
    listing.meta = meta.unwrap_or_default();

    let live = LiveShard::all(&listing.meta);
    let roots = [&directories.meta, &directories.data, &directories.wal];
    let roots = roots.map(|root| files::resolve(root));
    let mut lister = DataDirectoryLister {
        directories,
        unknown,
        listing,
        roots,
        data_directories: 0,
        wal_directories: 0,
    };

    let mut data = lister.walk(&directories.data);
    let mut wal = lister.walk(&directories.wal);
    lister.search_meta_directory();

    let mut absent = Vec::new();
    let mut present_policies = BTreeSet::new();
    for shard in &live {
        let pair = DirectoryPair {
            data: take_live(&mut data, &directories.data, shard)?,
            wal: take_live(&mut wal, &directories.wal, shard)?,
        };
        if lister.add_live(shard, &pair)? {
            present_policies.insert(&shard.owner);
        } else if !shard.is_internal() {
            absent.push(shard);
        }
    }
    lister.add_others(data, wal)?;

    let expects_shards = !has_meta || live.iter().any(|shard| !shard.is_internal());
    lister.check_roots(expects_shards)?;

    // A shard without directories is normally idle, because InfluxDB creates groups ahead of time.
    // But the first group of a policy comes with a write, which creates the policy's directory.
    for shard in absent {
        let PolicyName { database, policy } = &shard.owner;
        let has_policy = present_policies.contains(&shard.owner)
            || directories.data.join(database).join(policy).exists();
        if !has_policy || lister.data_directories == 0 {
            let path = shard_path(&directories.data, &shard.owner, shard.id);
            lister.listing.unread.push(shard.claim(missing_directory(shard, &path, "its values")));
        }
    }

    Ok(lister.listing)
}

/// Decodes `meta.db`, and checks that it names a directory of its own for each live shard.
fn decode_meta(bytes: &[u8]) -> Result<Meta, String> {
    let meta = Meta::decode(bytes)?;
    let mut ids = BTreeSet::new();

    for LiveShard { id, owner, .. } in LiveShard::all(&meta) {
        let names = [owner.database, owner.policy];
        if let Some(name) = names.iter().find(|name| !files::is_plain_name(name)) {
            return Err(format!("the name {name:?} would lead to another directory"));
        }
        if !ids.insert(id) {
            return Err(format!("it lists the shard {id} twice"));
        }
    }
    Ok(meta)
}

/// Whether a directory has a subdirectory `DATABASE/POLICY/ID`.
pub(super) fn has_shards(root: &Path) -> bool {
    let children = |path: &Path| files::children(path).ok().flatten().unwrap_or_default();

    let databases = children(root).into_iter();
    let policies = databases.flat_map(|database| children(&database.path));
    let mut shards = policies.flat_map(|policy| children(&policy.path));
    shards.any(|shard| shard_id(&shard).is_some() && has_values(&shard.path))
}

fn shard_path(root: &Path, owner: &PolicyName, id: u64) -> PathBuf {
    root.join(&owner.database).join(&owner.policy).join(id.to_string())
}

fn shard_id(child: &DirectoryChild) -> Option<u64> {
    let id: u64 = child.name.parse().ok()?;
    (id.to_string() == child.name && child.path.is_dir()).then_some(id)
}

/// Takes the directory of a live shard. Like InfluxDB, this finds it by its id if it is not where
/// the metadata says.
fn take_live(
    unclassified: &mut UnclassifiedShards,
    root: &Path,
    shard: &LiveShard,
) -> Result<Option<ShardDirectory>, Error> {
    let path = shard_path(root, &shard.owner, shard.id);
    let exists = match files::children(&path) {
        Err(_) if shard.is_internal() => false,
        children => children?.is_some(),
    };

    let candidates = unclassified.entry(shard.id).or_default();
    if exists {
        candidates.retain(|candidate| candidate.owner != shard.owner);
        return Ok(Some(ShardDirectory { path, owner: shard.owner.clone() }));
    }

    // Of several directories with the id, none is known to be the right one.
    Ok(if candidates.len() == 1 { candidates.pop() } else { None })
}

impl DataDirectoryLister<'_> {
    /// Returns the directories of shards below `data` or `wal`, and records the strays beside them.
    fn walk(&mut self, root: &Path) -> UnclassifiedShards {
        let mut found = UnclassifiedShards::new();

        for database in self.subdirectories(root, false) {
            let is_internal = database.name == INTERNAL_DATABASE;
            for policy in self.subdirectories(&database.path, is_internal) {
                for child in self.subdirectories(&policy.path, is_internal) {
                    if let Some(id) = shard_id(&child) {
                        let owner = PolicyName::new(&database.name, &policy.name);
                        found
                            .entry(id)
                            .or_default()
                            .push(ShardDirectory { path: child.path, owner });
                    } else if !is_internal {
                        self.listing.unread.extend(strays::strays_outside_shards(&child));
                    }
                }
            }
        }

        found
    }

    /// Returns the directories that may lead to shards, and examines all else as strays. The files
    /// of `_internal` are not imported, so they need no account.
    fn subdirectories(&mut self, directory: &Path, is_internal: bool) -> Vec<DirectoryChild> {
        let mut strays = Vec::new();
        let children = files::children(directory).unwrap_or_else(|error| {
            strays.push(strays::unreadable_entry(&error));
            None
        });

        let mut subdirectories = Vec::new();
        for child in children.into_iter().flatten() {
            // Only root may list `lost+found`, which the root of a file system always has.
            let is_special = ["_series", "lost+found"].contains(&child.name.as_str());
            if is_special || strays::is_clutter(&child.name) || child.path.is_file() {
                strays.extend(strays::strays_outside_shards(&child));
            } else if !self.is_root(&child.path) {
                subdirectories.push(child);
            }
        }

        if !is_internal {
            self.listing.unread.extend(strays);
        }
        subdirectories
    }

    fn is_root(&self, path: &Path) -> bool {
        self.roots.iter().any(|root| root.file_name() == path.file_name())
            && self.roots.contains(&files::resolve(path))
    }

    /// Examines what lies beside `meta.db`, except the ways to `data` and `wal`.
    fn search_meta_directory(&mut self) {
        let children = files::children(&self.directories.meta).ok().flatten().unwrap_or_default();
        for child in children {
            let path = files::resolve(&child.path);
            if !self.roots.iter().any(|root| root.starts_with(&path)) {
                self.listing.unread.extend(strays::strays_outside_shards(&child));
            }
        }
    }

    /// Lists a live shard, and returns whether it has a directory.
    fn add_live(&mut self, shard: &LiveShard, pair: &DirectoryPair) -> Result<bool, Error> {
        let misplaced = pair.both().find(|directory| directory.owner != shard.owner);
        let Some(place) = misplaced.or(pair.both().next()) else { return Ok(false) };

        // The files of `_internal` only show whether InfluxDB writes, so they may be unreadable.
        if shard.is_internal() && misplaced.is_none() {
            let files = self.list_files(pair, &mut Vec::new()).unwrap_or_default();
            self.listing.shards.insert(shard.id, files);
            return Ok(true);
        }

        let mut unread = Vec::new();
        let files = self.list_files(pair, &mut unread)?;
        unread.extend(self.check_pair(shard, shard.id, pair));
        for entry in unread {
            let entry =
                if shard.is_internal() { entry.of(&place.owner) } else { shard.claim(entry) };
            self.listing.unread.push(entry);
        }

        self.listing.add_live(shard, files, &place.path, place.owner.clone(), self.unknown);
        Ok(true)
    }

    /// Classifies the directories that belong to no live shard.
    fn add_others(
        &mut self,
        data: UnclassifiedShards,
        wal: UnclassifiedShards,
    ) -> Result<(), Error> {
        let mut pairs = BTreeMap::new();
        for (is_data, unclassified) in [(true, data), (false, wal)] {
            for (id, directories) in unclassified {
                for directory in directories {
                    let pair = pairs
                        .entry((directory.owner.clone(), id))
                        .or_insert(DirectoryPair { data: None, wal: None });
                    *(if is_data { &mut pair.data } else { &mut pair.wal }) = Some(directory);
                }
            }
        }

        let dropped = dropped_shards(&self.listing.meta);
        for ((owner, id), pair) in pairs {
            if owner.database == INTERNAL_DATABASE {
                continue;
            }

            if dropped.get(&id) != Some(&owner) {
                self.add_unknown(id, owner, &pair)?;
            } else if let Some(place) = pair.both().find(|place| has_values(&place.path)) {
                self.listing.add_dropped(&place.path, &owner);
            }
        }
        Ok(())
    }

    fn add_unknown(
        &mut self,
        id: u64,
        owner: PolicyName,
        pair: &DirectoryPair,
    ) -> Result<(), Error> {
        let Some(place) = pair.both().next() else { return Ok(()) };
        let is_recovered = self.unknown == UnknownShards::Recover;

        let mut unread = Vec::new();
        match self.list_files(pair, &mut unread) {
            Ok(files) => self.listing.unknown.push(UnknownShard {
                id,
                path: place.path.clone(),
                owner: owner.clone(),
                files,
                live_times: None,
            }),
            Err(error) if is_recovered => return Err(error),
            Err(error) => unread.push(strays::unreadable_entry(&error)),
        }

        if is_recovered {
            let name = format!("shard {id} of {:?}.{:?}", owner.database, owner.policy);
            unread.extend(self.check_pair(&name, id, pair));
        } else {
            // A shard that nobody asks for lacks nothing.
            unread.retain(|entry| entry.reason != Reason::Missing);
        }
        self.listing.unread.extend(unread.into_iter().map(|entry| entry.of(&owner)));
        Ok(())
    }

    /// Counts the directories of a shard that is read, and returns an entry if it has only one.
    fn check_pair(
        &mut self,
        name: &dyn fmt::Display,
        id: u64,
        pair: &DirectoryPair,
    ) -> Option<Unread> {
        self.data_directories += usize::from(pair.data.is_some());
        self.wal_directories += usize::from(pair.wal.is_some());

        let (root, present, lost) = match (&pair.data, &pair.wal) {
            (Some(data), None) => (&self.directories.wal, data, "its newest values"),
            (None, Some(wal)) => (&self.directories.data, wal, "its values"),
            _ => return None,
        };
        let mut entry = missing_directory(name, &shard_path(root, &present.owner, id), lost);
        entry.lacks_only_wal = pair.wal.is_none();
        Some(entry)
    }

    /// Lists the files that are read, and adds entries for all others to `unread`.
    fn list_files(
        &self,
        pair: &DirectoryPair,
        unread: &mut Vec<Unread>,
    ) -> Result<ShardFiles, Error> {
        let children = |directory: &Option<ShardDirectory>| match directory {
            Some(directory) => files::children(&directory.path).map(Option::unwrap_or_default),
            None => Ok(Vec::new()),
        };
        let data = children(&pair.data)?;
        let wal = children(&pair.wal)?;

        let has_tsm = |children: &[DirectoryChild]| children.iter().any(is_tsm);
        let has_segment = |children: &[DirectoryChild]| children.iter().any(is_segment);
        if (has_tsm(&wal) && !has_tsm(&data)) || (has_segment(&data) && !has_segment(&wal)) {
            let Directories { data, wal, .. } = self.directories.clone();
            return Err(Error::SwappedDirectories { data, wal });
        }

        // `data` and `wal` may be configured as one directory.
        let [_, data_root, wal_root] = &self.roots;
        let is_shared = data_root == wal_root;
        for child in &data {
            let is_tombstone = FileNumber::parse(&child.name, ".tombstone").is_some();
            let is_read = is_tsm(child) || is_tombstone || (is_shared && is_segment(child));
            if !is_read {
                unread.extend(strays::in_shard(child));
            }
        }
        for child in wal.iter().filter(|child| !is_shared && !is_segment(child)) {
            unread.extend(strays::in_shard(child));
        }
        unread.extend(lost_tsm_files(&data));

        Ok(ShardFiles { tsm: list_tsm(&data)?, wal: list_wal(&wal)?, archives: Vec::new() })
    }

    /// A directory that is mounted elsewhere must not look like a server without those values.
    fn check_roots(&mut self, expects_shards: bool) -> Result<(), Error> {
        let Directories { data, wal, .. } = self.directories;
        let (role, path) = if expects_shards && self.data_directories == 0 {
            ("data", data)
        } else if self.data_directories > 0 && self.wal_directories == 0 {
            ("wal", wal)
        } else {
            return Ok(());
        };

        if !path.exists() {
            return Err(Error::MissingDirectory { role, path: path.clone() });
        }
        self.listing.report.warn(format_args!(
            "{} has none of InfluxDB's shards; if its {role} directory is elsewhere, name that place",
            path.display()
        ));
        Ok(())
    }
}

impl DirectoryPair {
    fn both(&self) -> impl Iterator<Item = &ShardDirectory> {
        self.data.iter().chain(&self.wal)
    }
}

fn missing_directory(shard: &dyn fmt::Display, path: &Path, lost: &str) -> Unread {
    let text = format!(
        "{shard} lacks the directory {}, so {lost} may be missing; copy that directory too, or create it if it was empty or \
         is lost for good",
        path.display()
    );
    Unread::new(Reason::Missing, text)
}

fn is_tsm(child: &DirectoryChild) -> bool {
    FileNumber::parse(&child.name, ".tsm").is_some()
}

fn is_segment(child: &DirectoryChild) -> bool {
    wal::segment_number(&child.name).is_some()
}

/// Whether a directory has a TSM file or a WAL.
fn has_values(directory: &Path) -> bool {
    let children = files::children(directory).ok().flatten().unwrap_or_default();
    children.iter().any(|child| is_tsm(child) || is_segment(child))
}

/// The TSM files of which only the tombstone is left, although no compaction has replaced them.
fn lost_tsm_files(children: &[DirectoryChild]) -> Vec<Unread> {
    let numbers =
        |suffix| children.iter().filter_map(move |file| FileNumber::parse(&file.name, suffix));
    let present: BTreeSet<_> = numbers(".tsm").chain(numbers(".tsm.bad")).collect();
    let last_compacted = present.iter().rfind(|number| number.is_compacted());

    let mut lost = Vec::new();
    for child in children {
        let Some(number) = FileNumber::parse(&child.name, ".tombstone") else { continue };
        if !present.contains(&number) && last_compacted.is_none_or(|last| *last < number) {
            let text = format!(
                "{} is missing, as its tombstone shows; copy that file too, or leave the tombstone out of the copy if the \
                 file is lost for good",
                child.path.with_extension("tsm").display()
            );
            lost.push(Unread::new(Reason::Missing, text));
        }
    }
    lost
}

fn list_tsm(children: &[DirectoryChild]) -> Result<Vec<ListedTsm>, Error> {
    let mut numbered = Vec::new();

    for child in children {
        let Some(number) = FileNumber::parse(&child.name, ".tsm") else { continue };
        let tombstone_name = child.name.replace(".tsm", ".tombstone");
        let tombstone = children.binary_search_by(|other| other.name.cmp(&tombstone_name)).ok();

        let values = files::list_readable(&child.path)?;
        let tombstone =
            tombstone.map(|position| files::list_readable(&children[position].path)).transpose()?;
        numbered.push((number, ListedTsm { values, tombstone }));
    }

    numbered.sort_by_key(|(number, _)| *number);
    Ok(numbered.into_iter().map(|(_, file)| file).collect())
}

fn list_wal(children: &[DirectoryChild]) -> Result<Vec<Arc<ListedFile>>, Error> {
    // The numbers can outgrow their five digits, so the order of names is not enough.
    let mut numbered: Vec<_> = children
        .iter()
        .filter_map(|child| Some((wal::segment_number(&child.name)?, &child.path)))
        .collect();
    numbered.sort_unstable();

    numbered.into_iter().map(|(_, path)| files::list_readable(path)).collect()
}
