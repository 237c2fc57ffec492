//! Finds the nodes that run on this machine, by the `node.toml` in their command lines, and keeps
//! the file `node.pid` of a host without systemd.
//!
//! Invariant: looking takes no lock and no port, so it never disturbs a node that is starting.

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process,
};

use quorate_certs::files::CA_CERT;

use super::{HostDirectory, moved::is_same};
use crate::node::directories::has_identity;

struct NodeProcessPaths {
    /// Its directory in `/proc`.
    process: PathBuf,
    /// The directory of its settings, as it names that.
    dir: PathBuf,
}

impl NodeProcessPaths {
    fn all() -> impl Iterator<Item = Self> {
        fs::read_dir("/proc")
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| Self::of(entry.path()))
    }

    fn of(process: PathBuf) -> Option<Self> {
        let line = fs::read(process.join("cmdline")).ok()?;
        let words = line.split(|byte| *byte == 0).skip_while(|word| *word != b"node");
        let words = words.map(|word| word.strip_prefix(b"--config=").unwrap_or(word));
        let mut paths = words.map(|word| Path::new(OsStr::from_bytes(word)));
        let dir = paths.find(|path| path.ends_with("node.toml"))?.parent()?.to_owned();
        Some(Self { process, dir })
    }

    /// Where this process finds that directory. Another container has other files under the same
    /// path, and a sandbox may have the same files.
    fn visible_directory(&self) -> PathBuf {
        match self.dir.strip_prefix("/") {
            Ok(dir) => self.process.join("root").join(dir),
            Err(_) => self.process.join("cwd").join(&self.dir),
        }
    }

    fn is_of(&self, host: &HostDirectory) -> bool {
        match fs::metadata(self.visible_directory()) {
            Ok(_) => is_same(&self.visible_directory(), &host.dir),
            Err(error) => error.kind() == io::ErrorKind::PermissionDenied && self.dir == host.dir,
        }
    }

    /// Whether a flag or a variable of the process overrides the data directory of its file.
    fn is_told_its_data(&self) -> bool {
        let has_word = |file: &str, start: &[u8]| {
            let words = fs::read(self.process.join(file)).unwrap_or_default();
            words.split(|byte| *byte == 0).any(|word| word.starts_with(start))
        };
        has_word("cmdline", b"--data") || has_word("environ", b"QUORATE__DATA=")
    }

    /// Whether the process is known not to have this file open.
    fn is_known_not_to_hold(&self, file: &Path) -> bool {
        let descriptors = fs::read_dir(self.process.join("fd"));
        descriptors.is_ok_and(|all| !all.flatten().any(|open| is_same(&open.path(), file)))
    }

    /// Whether the commands of a host would take this node for their own, although it has other
    /// data.
    fn stands_in_for(&self, host: &HostDirectory) -> bool {
        let other = HostDirectory { dir: self.visible_directory(), is_named: true };
        is_same(&self.process.join("ns/net"), Path::new("/proc/self/ns/net"))
            && other.has_authority_of(host)
            && other.setting("advertise") == host.setting("advertise")
            && has_identity(&host.data())
            && !is_same(&other.data(), &host.data())
    }
}

/// The file `node.pid` while it names this process. The printed command to stop a node reads it.
pub(crate) struct PidFile(PathBuf);

impl PidFile {
    /// Writes the file beside the node's settings, if the script `run` is there too. A second start
    /// is bound to fail, so it leaves the file to the running node.
    pub(crate) fn claim(config: Option<&Path>) -> Option<Self> {
        let host = HostDirectory::of_config(config)?;
        if !host.is_set_up() || host.script().is_empty() {
            return None;
        }

        let path = host.dir.join("node.pid");
        let other = read_pid(&path).filter(|pid| *pid != process::id());
        let other = other.and_then(|pid| NodeProcessPaths::of(format!("/proc/{pid}").into()));
        if other.is_some_and(|node| node.is_of(&host)) {
            return None;
        }

        // A node must start on a full disk. No file is better then than one with an old id.
        if super::write(&path, &format!("{}\n", process::id())).is_err() {
            let _ = fs::remove_file(&path);
        }
        Some(Self(path))
    }
}

impl Drop for PidFile {
    /// Another program may get this id, as after a reboot.
    fn drop(&mut self) {
        if read_pid(&self.0) == Some(process::id()) {
            let _ = fs::remove_file(&self.0);
        }
    }
}

fn read_pid(path: &Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

impl HostDirectory {
    /// Whether the nodes of both hosts trust the same CAs.
    pub(super) fn has_authority_of(&self, other: &Self) -> bool {
        let authority = |host: &Self| fs::read(host.certs().join(CA_CERT)).ok();
        authority(self) == authority(other)
    }

    /// Whether a node runs with the settings of this host.
    pub(super) fn has_process(&self) -> bool {
        NodeProcessPaths::all().any(|node| node.is_of(self))
    }

    /// Whether the node of this host runs with other data, which a flag or a variable has given it.
    pub(super) fn runs_without(&self, data: &Path) -> bool {
        NodeProcessPaths::all().any(|node| {
            node.is_of(self)
                && node.is_told_its_data()
                && node.is_known_not_to_hold(&data.join("LOCK"))
        })
    }

    /// The directory of a running node that has this host's address and other data, while this
    /// host's own node is down.
    pub(super) fn stand_in(&self) -> Option<PathBuf> {
        if !self.is_named || self.has_process() {
            return None;
        }

        NodeProcessPaths::all().find(|node| node.stands_in_for(self)).map(|node| node.dir)
    }
}
