//! Gives what root creates in a container to the node's user.
//!
//! Under `user: root`, `docker exec` runs every command as root. Such a command stays root, because
//! it may have to read InfluxDB's files.
//!
//! Invariants: outside the node's directory and a backup, only entries that have appeared during
//! the command change their owner. No link is followed. A failure is a warning, because the command
//! has done its work.

use std::{
    collections::BTreeSet,
    env,
    ffi::OsString,
    fs::{self, Metadata},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use clap::ArgMatches;
use rustix::process::geteuid;

use super::{
    HostDirectory,
    container::volume::{UID_VARIABLE, give, walk},
};
use crate::tell_with_help;

/// The node's user and group.
#[derive(Clone, Copy)]
pub(crate) struct NodeUser {
    pub(crate) uid: u32,
    gid: u32,
}

impl NodeUser {
    /// The owner of the node's directory, if this process runs in a container.
    pub(crate) fn of_container() -> Option<Self> {
        let uid = env::var(UID_VARIABLE).ok()?.parse().ok()?;
        let directory = HostDirectory::from_env().ok().and_then(|host| fs::metadata(host.dir).ok());
        let owner = directory.filter(|directory| directory.uid() != 0);
        Some(
            owner.map_or(Self { uid, gid: uid }, |owner| Self {
                uid: owner.uid(),
                gid: owner.gid(),
            }),
        )
    }

    /// Like [`Self::of_container`], but only for root.
    pub(crate) fn for_root() -> Option<Self> {
        geteuid().is_root().then(Self::of_container).flatten()
    }

    /// Gives a file, or a directory with all that is in it, to this user.
    pub(crate) fn take(self, path: &Path) {
        self.take_if(path, |_| true);
    }

    fn take_if(self, path: &Path, is_wanted: impl Fn(&Metadata) -> bool) {
        let visit = |path: &Path, found: &Metadata| {
            if is_wanted(found) { give(path, found, self.uid, self.gid) } else { Ok(()) }
        };
        if let Err((path, error)) = walk(path, &visit) {
            tell_with_help(
                &format!(
                    "warning: root cannot give {} to the node's user {}: {error}",
                    path.display(),
                    self.uid
                ),
                &["change the owner from outside the container"],
            );
        }
    }
}

/// An entry of a directory. A file that is replaced gets another inode or owner.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DirEntryIdentity {
    path: PathBuf,
    inode: u64,
    uid: u32,
}

/// The place in which a command may create files for one of its arguments.
struct OutputPlace {
    directory: PathBuf,
    /// The beginning of their names. A state file has a lock beside it, for example.
    prefix: OsString,
    before: BTreeSet<DirEntryIdentity>,
}

impl OutputPlace {
    fn of(argument: &Path) -> Option<Self> {
        let path = std::path::absolute(argument).ok()?;
        let directory = path.ancestors().find(|ancestor| ancestor.is_dir())?;
        let prefix = path.strip_prefix(directory).ok()?.iter().next().unwrap_or_default();

        let mut place = Self {
            directory: directory.to_owned(),
            prefix: prefix.to_owned(),
            before: BTreeSet::new(),
        };
        place.before = place.entries();
        Some(place)
    }

    fn entries(&self) -> BTreeSet<DirEntryIdentity> {
        let prefix = self.prefix.as_encoded_bytes();
        let all = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        all.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix))
            .filter_map(|entry| {
                let found = entry.metadata().ok()?;
                Some(DirEntryIdentity { path: entry.path(), inode: found.ino(), uid: found.uid() })
            })
            .collect()
    }
}

/// What root must look at when its command has ended.
pub(crate) struct OwnershipHandover {
    user: NodeUser,
    places: Vec<OutputPlace>,
}

impl OwnershipHandover {
    /// Notes what exists at each path of the command line. Returns `None` unless root runs the
    /// command in a container.
    pub(crate) fn prepare(matches: &ArgMatches) -> Option<Self> {
        let user = NodeUser::for_root()?;
        let mut places = Vec::new();
        let mut level = Some(matches);
        while let Some(matches) = level {
            for id in matches.ids() {
                let paths = matches.try_get_many::<PathBuf>(id.as_str()).ok().flatten();
                places.extend(paths.into_iter().flatten().filter_map(|path| OutputPlace::of(path)));
            }
            level = matches.subcommand().map(|(_, inner)| inner);
        }
        Some(Self { user, places })
    }

    pub(crate) fn finish(self) {
        let is_of_root = |found: &Metadata| found.uid() == 0;
        for place in &self.places {
            for entry in place.entries().difference(&place.before) {
                self.user.take_if(&entry.path, is_of_root);
            }
        }

        // A node that runs as root keeps its files.
        let host = HostDirectory::from_env().ok().filter(|host| host.is_named && host.is_set_up());
        if let Some(dir) = host.and_then(|host| host.dir.canonicalize().ok())
            && fs::metadata(&dir).is_ok_and(|found| !is_of_root(&found))
        {
            self.user.take_if(&dir, is_of_root);
        }
    }
}
