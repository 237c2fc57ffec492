//! Checks that the container's user can use its volume, and makes it so if the container starts as
//! root.
//!
//! Invariants: root follows no link inside the directory. Outside of it, root only lets the user
//! pass through the volume, and changes no file. No message advises a start as root after such a
//! start.

use std::{
    env,
    fs::{self, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, lchown},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{Access, access},
    io::Errno,
    process::geteuid,
};

use super::LAST_START;
use crate::{
    fail::Fail,
    host::{ADMIN, HostDirectory, RECORD_FILE},
    node::directories::{self, MountEntry},
    tell,
};

/// The variable by which root tells the process that follows it that the files were handed over.
pub(super) const WAS_ROOT: &str = "QUORATE_WAS_ROOT";

/// The variable that names the node's user. The image sets it.
pub(in crate::host) const UID_VARIABLE: &str = "QUORATE_UID";

/// Calls `visit` with an entry and all that is in it, a directory before its content. An entry that
/// is gone is skipped.
pub(in crate::host) fn walk(
    path: &Path,
    visit: &impl Fn(&Path, &Metadata) -> io::Result<()>,
) -> Result<(), (PathBuf, io::Error)> {
    let inside = fs::symlink_metadata(path).and_then(|found| {
        visit(path, &found)?;
        found.is_dir().then(|| fs::read_dir(path)).transpose()
    });
    match inside {
        Ok(inside) => inside
            .into_iter()
            .flatten()
            .flatten()
            .filter(|entry| entry.file_name() != "lost+found")
            .try_for_each(|entry| walk(&entry.path(), visit)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err((path.to_owned(), error)),
    }
}

/// Gives an entry to this user and group. This follows no link.
pub(in crate::host) fn give(path: &Path, found: &Metadata, uid: u32, gid: u32) -> io::Result<()> {
    if (found.uid(), found.gid()) == (uid, gid) {
        return Ok(());
    }
    match lchown(path, Some(uid), Some(gid)) {
        // A file may be mounted there, and `check` says whether that matters.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(()),
        given => given,
    }
}

/// Gives the directory and everything in it to this user and group.
pub(super) fn hand_over(dir: &Path, uid: u32) -> Result<(), Fail> {
    let give = |path: &Path, found: &Metadata| give(path, found, uid, uid);
    let top = || {
        fs::create_dir_all(dir)?;
        let real = dir.canonicalize()?;
        give(&real, &fs::metadata(&real)?).map(|()| real)
    };
    // The content of a directory without the record is not Quorate's.
    let content =
        |real: PathBuf| if real.join(RECORD_FILE).exists() { walk(&real, &give) } else { Ok(()) };

    let given = top().map_err(|error| (dir.to_owned(), error)).and_then(content);
    let volume = dir.parent().unwrap_or(dir);
    let opened = || let_pass(volume, uid).map_err(|error| (volume.to_owned(), error));
    given.and_then(|()| opened()).map_err(|(path, error)| {
        Fail::failed(format!("root cannot give {} to the user {uid}: {error}", path.display()))
            .help(
                "mount the volume for writing, and give it to that user from outside the container",
            )
    })
}

/// Lets the user reach what is in the volume, without letting it list or change the volume.
fn let_pass(volume: &Path, uid: u32) -> io::Result<()> {
    let found = fs::metadata(volume)?;
    let bit = match (found.uid() == uid, found.gid() == uid) {
        (true, _) => 0o100,
        (false, true) => 0o010,
        (false, false) => 0o001,
    };
    if found.mode() & bit == 0 {
        let mode = found.mode() & 0o7777 | bit;
        fs::set_permissions(volume, Permissions::from_mode(mode))?;
        let volume = volume.display();
        tell(&format!(
            "note: {volume} has the mode {mode:o} now, so that the user {uid} can enter it"
        ));
    }
    Ok(())
}

/// Whether the container has started as root.
pub(super) fn has_had_root() -> bool {
    geteuid().is_root() || env::var_os(WAS_ROOT).is_some()
}

/// A file of the node that this user cannot use.
pub(super) struct VolumeObstacle {
    pub(super) what: String,
    /// The remedy, unless that is a start as root.
    pub(super) advice: Option<&'static str>,
}

/// Checks that this user can use the node's files.
pub(super) fn check(host: &HostDirectory) -> Result<(), Fail> {
    let Some(VolumeObstacle { what, advice }) = obstacle(host) else { return Ok(()) };

    let as_root = format!(
        "start the container once as root ('--user 0', or 'user: root' in a Compose file) with QUORATE_UID={}, and it \
         gives {} to that user and drops root privileges",
        geteuid().as_raw(),
        host.dir.display()
    );
    Err(Fail::failed(what).help(advice.unwrap_or(&as_root)))
}

/// Checks that a new node's data is on a local disk.
pub(super) fn check_disk(host: &HostDirectory) -> Result<(), Fail> {
    directories::check_disk(&host.data(), "mount a volume of a local disk or a block device")
        .map(drop)
}

pub(super) fn obstacle(host: &HostDirectory) -> Option<VolumeObstacle> {
    let dir = &host.dir;
    let me = geteuid();
    let needs = |rights: Access| {
        move |path: &Path, found: &Metadata| {
            let rights = if found.is_dir() { rights | Access::EXEC_OK } else { rights };
            // The node reports the faults of its own files, and goes on without a shard that it
            // cannot read.
            match access(path, rights) {
                Err(Errno::ACCESS) if found.uid() != me.as_raw() => Err(Errno::ACCESS.into()),
                _ => Ok(()),
            }
        }
    };
    let nearest = dir.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(dir);
    let all = Access::READ_OK | Access::WRITE_OK;
    let read = |name: &&str| walk(&dir.join(name), &needs(Access::READ_OK));
    let checked = access(nearest, all | Access::EXEC_OK)
        .map_err(|error| (nearest.to_owned(), error.into()))
        .and_then(|()| {
            [RECORD_FILE, LAST_START, "node.toml", "cluster.json", "certs", ADMIN]
                .iter()
                .try_for_each(read)
        })
        .and_then(|()| walk(&host.data(), &needs(all)));
    let (path, error) = checked.err()?;

    let is_within_reach = path.starts_with(dir) || dir.starts_with(&path);
    let advice = if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
        Some("mount the volume for writing")
    } else if has_had_root() || !is_within_reach {
        Some("give it to that user from outside the container")
    } else {
        None
    };
    let what = format!("the user {} cannot use {}: {error}", me.as_raw(), path.display());
    Some(VolumeObstacle { what, advice })
}

/// Warns of mounts that would keep InfluxDB's data but do not keep Quorate's. A node that has data
/// must start anyway, so that the data can be saved.
pub(super) fn warn_of_mounts(dir: &Path) {
    let volume = dir.parent().unwrap_or(dir);
    let mounts = directories::mounts();
    let points: Vec<_> =
        mounts.lines().filter_map(|line| line.split(' ').nth(4)).map(Path::new).collect();
    let is_mounted = |path: &Path| points.contains(&path);
    if ["data", "meta", "wal"].iter().any(|name| is_mounted(&volume.join(name))) && !is_mounted(dir)
    {
        tell(&format!(
            "warning: InfluxDB's directories are mounted one by one, but {}",
            place(dir)
        ));
    }
}

/// Whether the files at a path, which need not exist, outlive the container.
pub(super) fn is_kept(path: &Path) -> bool {
    let mounts = directories::mounts();
    MountEntry::of(&directories::existing(path), &mounts).is_none_or(|mount| mount.is_kept())
}

/// Says where the data goes, and what to do if it would not stay there.
pub(super) fn place(dir: &Path) -> String {
    let place = format!("Quorate keeps all its data in {}", dir.display());
    if is_kept(dir) {
        return place;
    }
    format!("{place}. Mount a volume there or above it, or the data is lost with this container")
}
