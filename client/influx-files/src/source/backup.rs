//! What both kinds of backup share: the newest metadata decides which shards are live, and each of
//! those gets the archives of all runs.
//!
//! Invariant: a backup answers only for the archives that its runs name, because a run may have
//! saved a single database or shard.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, mem,
    path::{Path, PathBuf},
};

use super::{
    files::{self, DirectoryChild},
    legacy,
    listing::{LiveShard, SourceListing, UnknownShard, UnknownShards, dropped_shards},
    strays,
};
use crate::{Error, Meta, PolicyName, Reason, Unread, archive::ShardArchive, set::ShardFiles};

/// An archive, and the shard that it claims to have.
pub(super) struct ArchiveClaim {
    pub(super) path: PathBuf,
    pub(super) shard: u64,
    /// Whether its run has saved only this shard, without naming a database.
    pub(super) is_single: bool,
}

/// Collects the runs of a backup, from old to new.
pub(super) struct BackupRuns {
    pub(super) listing: SourceListing,
    pub(super) claims: Vec<ArchiveClaim>,
    /// The files that a run was still writing when it ended.
    unfinished: Vec<PathBuf>,
    unknown: UnknownShards,
    is_gzip: bool,
    /// The file of the metadata in the listing.
    newest: Option<PathBuf>,
    /// The shards that the metadata of any run lists as live.
    ever_live: BTreeMap<u64, PolicyName>,
}

impl BackupRuns {
    pub(super) fn new(unknown: UnknownShards, is_gzip: bool) -> Self {
        Self {
            listing: SourceListing::default(),
            claims: Vec::new(),
            unfinished: Vec::new(),
            unknown,
            is_gzip,
            newest: None,
            ever_live: BTreeMap::new(),
        }
    }

    /// Reads the metadata of a run. `decode` knows how its file wraps `meta.db`.
    pub(super) fn add_meta(
        &mut self,
        path: &Path,
        decode: fn(&[u8]) -> Result<Meta, String>,
    ) -> Result<(), Error> {
        let Some(meta) = self.listing.read_metadata(path, decode, self.unknown)? else {
            return Ok(());
        };
        if let Some(first) = self.newest.take_if(|_| self.listing.meta.id != meta.id) {
            return Err(Error::MixedBackups { first, second: path.to_owned() });
        }
        self.ever_live
            .extend(LiveShard::all(&meta).into_iter().map(|shard| (shard.id, shard.owner)));

        // The counter decides, and not the name. Older metadata under a newer name would make all
        // later shards look dropped.
        if meta.changes >= self.listing.meta.changes {
            self.listing.meta = meta;
            self.newest = Some(path.to_owned());
        }
        Ok(())
    }

    /// Examines a file or directory that is no archive of a run.
    pub(super) fn add_other_file(&mut self, child: &DirectoryChild) {
        if child.name.ends_with(".pending") && !strays::is_clutter(&child.name) {
            self.unfinished.push(child.path.clone());
        } else {
            self.listing.unread.extend(strays::beside_backup(child));
        }
    }

    /// `way_out` says how to read a single run.
    pub(super) fn finish(
        mut self,
        directory: &Path,
        way_out: &str,
    ) -> Result<SourceListing, Error> {
        if self.newest.is_none() && self.unknown == UnknownShards::LeaveOut {
            return Err(Error::metadata(directory, "the backup has no file with metadata"));
        }

        let mut claims = BTreeMap::<u64, Vec<ArchiveClaim>>::new();
        for claim in mem::take(&mut self.claims) {
            claims.entry(claim.shard).or_default().push(claim);
        }

        self.add_unfinished(&claims);

        let mut with_single_shards = BTreeSet::new();
        let mut with_absent_shards = BTreeSet::new();
        for shard in LiveShard::all(&self.listing.meta) {
            let Some(own) = claims.remove(&shard.id) else {
                with_absent_shards.insert(shard.owner.database);
                continue;
            };

            self.add_live(&shard, &own)?;
            if own.iter().any(|claim| claim.is_single) {
                with_single_shards.insert(shard.owner.database);
            }
        }

        let mut dropped = mem::take(&mut self.ever_live);
        dropped.extend(dropped_shards(&self.listing.meta));
        for (id, own) in claims {
            self.add_other(id, &own, dropped.get(&id))?;
        }

        let report = &mut self.listing.report;
        for database in with_single_shards.intersection(&with_absent_shards) {
            report.remark(format_args!(
                "this backup has the policies of database {database:?}, but only some of its shards"
            ));
        }

        way_out.clone_into(&mut self.listing.way_to_one_run);
        Ok(self.listing)
    }

    /// An unfinished archive is only a temporary file if another run has saved its shard. Otherwise
    /// it proves that the backup lacks that shard.
    fn add_unfinished(&mut self, claims: &BTreeMap<u64, Vec<ArchiveClaim>>) {
        let live = LiveShard::all(&self.listing.meta);

        for path in mem::take(&mut self.unfinished) {
            let text = format!(
                "{} is left out, because its run of the backup has not finished",
                path.display()
            );
            let name = path.file_stem().and_then(|stem| stem.to_str());
            let unsaved =
                name.and_then(legacy::archive_shard).filter(|id| !claims.contains_key(id));
            let shard = live.iter().find(|shard| Some(shard.id) == unsaved);

            let left_out = |shard: &dyn fmt::Display| {
                let way_out = "make the backup again, because it may lack further shards";
                let text = format!("{text}, and no other run has {shard}; {way_out}");
                Unread::new(Reason::Remains, text)
            };
            if let Some(shard) = shard {
                self.listing.unread.push(shard.claim(left_out(shard)));
            } else if unsaved.is_some() && self.newest.is_none() {
                self.listing.unread.push(left_out(&"its shard"));
            } else {
                self.listing.report.remark(format_args!("{text}"));
            }
        }
    }

    fn add_live(&mut self, shard: &LiveShard, claims: &[ArchiveClaim]) -> Result<(), Error> {
        let mut files = ShardFiles::default();
        for claim in claims {
            match self.list_archive(claim) {
                Ok(archive) => files.archives.push(archive),
                Err(_) if shard.is_internal() => {}
                Err(error) if error.is_not_found() => {
                    let missing = missing_archive(&claim.path, shard);
                    self.listing.unread.push(shard.claim(missing));
                }
                Err(error) => return Err(error),
            }
        }

        match files.archives.iter().find_map(|archive| Some((archive, archive.owner()?))) {
            Some((archive, named)) => {
                let path = archive.file.path.clone();
                self.listing.add_live(shard, files, &path, named, self.unknown);
            }
            None => {
                self.listing.shards.insert(shard.id, files);
            }
        }
        Ok(())
    }

    /// Classifies the archives of a shard that is not live. `dropped_from` is the policy in which a
    /// shard with this id was dropped.
    fn add_other(
        &mut self,
        id: u64,
        claims: &[ArchiveClaim],
        dropped_from: Option<&PolicyName>,
    ) -> Result<(), Error> {
        let is_recovered = self.unknown == UnknownShards::Recover;
        let mut by_owner = BTreeMap::<PolicyName, Vec<ShardArchive>>::new();

        for claim in claims {
            let archive = self.list_archive(claim);
            let named = archive.as_ref().ok().and_then(ShardArchive::owner);
            if let Some(owner) = dropped_from
                && named.as_ref().is_none_or(|named| named == owner)
            {
                self.listing.add_dropped(&claim.path, owner);
                continue;
            }

            match (archive, named) {
                (Ok(archive), Some(named)) => by_owner.entry(named).or_default().push(archive),
                (Ok(archive), None) if archive.is_empty() => {}
                (Ok(_), None) => {
                    let text = format!(
                        "{} is left out, because it is damaged, and no metadata lists its shard; use another copy of it",
                        claim.path.display()
                    );
                    self.listing.unread.push(Unread::new(Reason::Remains, text));
                }
                (Err(error), _) if error.is_not_found() => {
                    self.listing.unread.push(missing_archive(&claim.path, &format!("shard {id}")));
                }
                (Err(error), _) if is_recovered => return Err(error),
                (Err(error), _) => self.listing.unread.push(strays::unreadable_entry(&error)),
            }
        }

        for (owner, archives) in by_owner {
            let Some(path) = archives.first().map(|archive| archive.file.path.clone()) else {
                continue;
            };

            let files = ShardFiles { archives, ..ShardFiles::default() };
            self.listing.unknown.push(UnknownShard { id, path, owner, files, live_times: None });
        }
        Ok(())
    }

    fn list_archive(&self, claim: &ArchiveClaim) -> Result<ShardArchive, Error> {
        let file = files::list_readable(&claim.path)?;
        Ok(ShardArchive { file, is_gzip: self.is_gzip, shard: claim.shard })
    }
}

fn missing_archive(path: &Path, shard: &dyn fmt::Display) -> Unread {
    let text = format!(
        "{} is missing, although a run of the backup names it for {shard}; copy that archive too",
        path.display()
    );
    Unread::new(Reason::Missing, text)
}
