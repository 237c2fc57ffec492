//! Checks whether the directories of a node are suitable.
//!
//! Invariant: a new node refuses unsuitable directories at its first start; a node that already has
//! data there starts with a warning. LMDB needs memory and locks that all users of a file share,
//! and network file systems do not have these.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use quorate_certs::files::LEAF_KEY;
use quorate_protocol::message::Notice;

use crate::fail::Fail;

/// The types of network file systems.
const NETWORK_FILE_SYSTEMS: [&str; 14] = [
    "afs",
    "beegfs",
    "ceph",
    "cifs",
    "fuse.ceph",
    "fuse.glusterfs",
    "fuse.juicefs",
    "fuse.rclone",
    "fuse.s3fs",
    "fuse.sshfs",
    "lustre",
    "nfs",
    "nfs4",
    "smb3",
];

/// The file that says which node a data directory belongs to.
pub(crate) const IDENTITY: &str = "identity.json";

/// Whether a node has used this data directory before.
pub(crate) fn has_identity(data: &Path) -> bool {
    data.join(IDENTITY).exists()
}

/// Checks that the data directory is on a local disk, and that other users cannot read the private
/// key. Returns the notice of [`check_disk`].
pub(super) fn check(data: &Path, certs: &Path) -> Result<Option<Notice>, Fail> {
    let notice = check_disk(data, "choose a --data directory on a local disk")?;
    let key = certs.join(LEAF_KEY);
    if fs::metadata(&key).is_ok_and(|found| found.permissions().mode() & 0o007 != 0) {
        let key = key.display();
        let why = format!("everybody on this machine can use the key {key}; run 'chmod o= {key}'");
        if !has_identity(data) {
            return Err(Fail::failed(why));
        }
        tracing::warn!("{why}");
    }
    Ok(notice)
}

/// Refuses a new data directory on a network file system, with this advice. A node that has data
/// there gets a notice.
pub(crate) fn check_disk(data: &Path, advice: &str) -> Result<Option<Notice>, Fail> {
    let mounts = mounts();
    let Some(kind) = network_file_system(&existing(data), &mounts) else { return Ok(None) };
    let why = format!(
        "{} is on a network file system ({kind}), which can corrupt a database",
        data.display()
    );
    if !has_identity(data) {
        return Err(Fail::failed(why).help(advice));
    }
    let detail = format!("{why}: stop the node, and move its files to a local disk");
    Ok(Some(Notice { kind: "network_disk".to_owned(), detail, stops: false }))
}

/// The canonical path of the directory, or of its nearest ancestor that exists.
pub(crate) fn existing(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_default();
    absolute.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default()
}

/// The mounts that this process sees, as the text of `mountinfo`.
pub(crate) fn mounts() -> String {
    fs::read_to_string("/proc/self/mountinfo").unwrap_or_default()
}

/// A line of `mountinfo`.
pub(crate) struct MountEntry<'m> {
    /// The directory of the file system that is mounted.
    pub(super) root: &'m str,
    /// The type of the file system.
    kind: &'m str,
    /// Whether the mount is read-only although its file system is not.
    pub(super) is_protected: bool,
}

impl<'m> MountEntry<'m> {
    /// The mount that `path` is on.
    pub(crate) fn of(path: &Path, mounts: &'m str) -> Option<Self> {
        let is_read_only = |options: &str| options.split(',').next() == Some("ro");
        let mount = |line: &'m str| {
            let (own, system) = line.split_once(" - ")?;
            let mut own = own.split(' ');
            let mut system = system.split(' ');
            // Spaces and the like are written as octal numbers.
            let root = own.nth(3)?;
            let at = own.next()?.replace("\\040", " ");
            let kind = system.next()?;
            let is_protected = is_read_only(own.next()?) && !is_read_only(system.nth(1)?);
            path.starts_with(&at).then_some((at.len(), Self { root, kind, is_protected }))
        };
        // The longest mount point wins; among equal ones, the last mount hides the earlier ones.
        mounts.lines().filter_map(mount).max_by_key(|(length, _)| *length).map(|(_, mount)| mount)
    }

    /// Whether the files on this mount outlive a container. Those of its own layer, of an
    /// anonymous volume and in memory do not.
    pub(crate) fn is_kept(&self) -> bool {
        let volume = self.root.strip_suffix("/_data").and_then(|path| path.rsplit('/').next());
        let is_anonymous = volume.is_some_and(|name| {
            name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
        });
        let is_layer = self.kind == "overlay" && self.root == "/";
        !is_anonymous && !is_layer && !matches!(self.kind, "tmpfs" | "ramfs")
    }
}

/// The type of the file system that `path` is on, if that is a network file system.
fn network_file_system<'m>(path: &Path, mounts: &'m str) -> Option<&'m str> {
    MountEntry::of(path, mounts)
        .map(|mount| mount.kind)
        .filter(|kind| NETWORK_FILE_SYSTEMS.contains(kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_says_what_a_directory_is_on() {
        let mounts = "\
22 1 8:1 / / rw - ext4 /dev/sda1 rw
23 22 0:40 / /mnt rw,relatime shared:7 - nfs4 server:/home rw
24 23 8:2 / /mnt/local\\040disk rw - xfs /dev/sdb rw
25 22 0:41 / /srv rw - fuse.sshfs ops@host: rw";
        let on = |path: &str| network_file_system(Path::new(path), mounts);
        assert_eq!(on("/var/lib/quorate"), None);
        assert_eq!(on("/mnt/quorate"), Some("nfs4"));
        assert_eq!(on("/mnt/local disk/quorate"), None);
        assert_eq!(on("/srv"), Some("fuse.sshfs"));
        assert_eq!(on("/srvother"), None);
    }

    #[test]
    fn a_key_that_others_can_use_is_refused_for_new_nodes_only() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let key = root.path().join(LEAF_KEY);
        fs::write(&key, "key").unwrap();
        let set = |mode| fs::set_permissions(&key, fs::Permissions::from_mode(mode)).unwrap();
        set(0o640);
        assert!(check(&data, root.path()).is_ok());
        set(0o644);
        let Err(Fail::Failed(why)) = check(&data, root.path()) else { panic!("it was taken") };
        let why = why.to_string();
        assert!(why.contains("chmod o="), "{why}");
        fs::create_dir(&data).unwrap();
        fs::write(data.join("identity.json"), "{}").unwrap();
        assert!(check(&data, root.path()).is_ok());
    }
}
