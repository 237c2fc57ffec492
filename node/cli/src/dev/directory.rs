//! The directory of `quorate dev`: its default location, its lock, and how other commands find the
//! running cluster.
//!
//! `dev.lock` is the first file to be created, so it also marks the directory as ours. While the
//! cluster is ready, the file contains the addresses of its nodes. `dev.json` remembers the nodes
//! and their ports between starts.
//!
//! Invariants: one process at a time uses a directory. A directory with foreign files is left
//! untouched. The default directory never depends on the working directory, and is trusted only if
//! it belongs to this user and has mode 0700: otherwise another user could redirect commands to a
//! cluster of theirs.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read},
    net::SocketAddr,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use quorate_segment::disk::{self, SystemDisk};
use rustix::{
    fs::{FlockOperation, fcntl_lock},
    io::Errno,
    process::{Flock, FlockType, fcntl_getlk, geteuid},
};
use serde::{Deserialize, Serialize};

use super::certificates::ADMIN;
use crate::{children::PKI, fail::Fail, user_directories};

const LOCK_FILE: &str = "dev.lock";
const NODES_FILE: &str = "dev.json";

/// The content of `dev.json`.
#[derive(Deserialize, Serialize)]
struct SavedNodes {
    /// The addresses of n1, n2 and so on. Port 0 stands for a node that has not started yet.
    nodes: Vec<SocketAddr>,
}

/// A directory that this process has locked.
pub(super) struct DevDir {
    path: PathBuf,
    is_default: bool,
    /// Holds a POSIX record lock, which children do not inherit and which other commands can test
    /// without taking it. Closing any descriptor of the file releases such a lock, so this process
    /// must not open the file again.
    lock: File,
}

impl DevDir {
    /// Creates the chosen or the default directory if it is missing, and locks it.
    pub(super) fn lock(chosen: Option<&Path>) -> Result<Self, Fail> {
        let default = default_path();
        let Some(path) = chosen.or(default.as_deref()) else {
            return Err(Fail::usage(
                "there is no default directory, because neither HOME nor XDG_DATA_HOME is an \
                 absolute path",
            )
            .help("choose a directory with --dir"));
        };

        let unusable = |error: io::Error| {
            Fail::failed(format!("cannot use {}: {error}", path.display()))
                .help("choose another --dir")
        };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(unusable)?;
        let real = path.canonicalize().map_err(unusable)?;

        let is_default =
            default.iter().any(|path| path.canonicalize().is_ok_and(|resolved| resolved == real));
        if is_default {
            check_private(path)?;
        }
        if let Some(name) = foreign_file(&real).map_err(unusable)? {
            return Err(Fail::usage(format!(
                "{} contains files that 'quorate dev' did not create, such as {name:?}",
                path.display()
            ))
            .help("choose a new or empty directory with --dir"));
        }

        let mut options = File::options();
        let lock = options.write(true).create(true).truncate(false).open(real.join(LOCK_FILE));
        let lock = lock.map_err(unusable)?;
        match fcntl_lock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => lock.set_len(0).map_err(unusable)?,
            Err(Errno::AGAIN | Errno::ACCESS) => return Err(already_running(path, &lock)),
            Err(error) => return Err(unusable(error.into())),
        }

        Ok(Self { path: real, is_default, lock })
    }

    /// The absolute path.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether other commands find this directory by themselves.
    pub(super) const fn is_default(&self) -> bool {
        self.is_default
    }

    /// The directory of the CA.
    pub(super) fn pki(&self) -> PathBuf {
        self.path.join(PKI)
    }

    /// The directory of the client certificate.
    pub(super) fn admin_certs(&self) -> PathBuf {
        self.pki().join(ADMIN)
    }

    /// The addresses that the nodes had last time; empty at the first start.
    pub(super) fn saved_nodes(&self) -> Result<Vec<SocketAddr>, Fail> {
        let file = self.path.join(NODES_FILE);
        let saved = fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        match saved {
            Ok(SavedNodes { nodes }) => Ok(nodes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(Fail::failed(format!("cannot read {}: {error}", file.display()))
                .help("delete that file, which only records the nodes' ports")),
        }
    }

    /// Replaces the saved addresses atomically.
    pub(super) fn save_nodes(&self, nodes: &[SocketAddr]) -> Result<(), Fail> {
        let path = self.path.join(NODES_FILE);
        let save = || {
            let text = serde_json::to_vec(&SavedNodes { nodes: nodes.to_vec() })?;
            disk::replace(&SystemDisk, &path, &text)
        };
        save().map_err(|error| Fail::failed(format!("cannot write {}: {error}", path.display())))
    }

    /// Tells other commands that the cluster is ready at these addresses.
    pub(super) fn publish(&self, seeds: &[String]) -> Result<(), Fail> {
        let line = seeds.join(",") + "\n";
        self.lock.write_all_at(line.as_bytes(), 0).map_err(|error| {
            Fail::failed(format!("cannot write {}: {error}", self.path.join(LOCK_FILE).display()))
        })
    }
}

/// The cluster of a `quorate dev` that runs in the default directory.
pub(crate) struct RunningCluster {
    pub(crate) dir: PathBuf,
    pub(crate) seeds: Vec<String>,
    pub(crate) certs: PathBuf,
}

/// Looks for a running `quorate dev` in the default directory. Fails if it is still starting.
pub(crate) fn find_running() -> Result<Option<RunningCluster>, Fail> {
    let Some(dir) = default_path() else { return Ok(None) };
    let Ok(mut lock) = File::open(dir.join(LOCK_FILE)) else { return Ok(None) };
    check_private(&dir)?;
    if lock_holder(&lock).is_none() {
        return Ok(None);
    }
    let mut text = String::new();
    let Some(seeds) = lock.read_to_string(&mut text).ok().and_then(|_| text.strip_suffix('\n'))
    else {
        return Err(Fail::failed("'quorate dev' is still starting")
            .help("'quorate status --wait healthy' waits until it is ready"));
    };
    let seeds = seeds.split(',').map(str::to_owned).collect();
    Ok(Some(RunningCluster { seeds, certs: dir.join(PKI).join(ADMIN), dir }))
}

/// Whether this directory of certificates lies in the CA of a `quorate dev`, in any directory.
pub(crate) fn owns_certificates(certs: &Path) -> bool {
    certs.join("../..").join(LOCK_FILE).exists()
}

fn default_path() -> Option<PathBuf> {
    Some(user_directories::data()?.join("dev"))
}

/// Refuses a default directory to which another user has access.
fn check_private(dir: &Path) -> Result<(), Fail> {
    let shown = dir.display();
    let found =
        fs::metadata(dir).map_err(|error| Fail::failed(format!("cannot use {shown}: {error}")))?;
    if found.uid() != geteuid().as_raw() {
        return Err(Fail::usage(format!(
            "{shown} belongs to another user (uid {}), so it is not used",
            found.uid()
        ))
        .help("run the command as that user")
        .help("or set XDG_DATA_HOME to a directory of your own"));
    }
    if found.mode() & 0o077 != 0 {
        return Err(Fail::usage(format!(
            "other users have access to {shown} (mode {:04o}), so it is not used",
            found.mode() & 0o777
        ))
        .help(format!("run 'chmod 700 {shown}'")));
    }
    Ok(())
}

/// The name of some file in a directory that `quorate dev` has never used.
fn foreign_file(dir: &Path) -> io::Result<Option<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into()));
    let names: Vec<String> = names.collect::<io::Result<_>>()?;
    if names.iter().any(|name| name == LOCK_FILE || name == NODES_FILE) {
        return Ok(None);
    }
    // A freshly mounted volume has this directory.
    Ok(names.into_iter().filter(|name| name != "lost+found").min())
}

/// The lock that another process holds on the file, if any.
fn lock_holder(file: &File) -> Option<Flock> {
    fcntl_getlk(file, &Flock::from(FlockType::WriteLock)).ok().flatten()
}

fn already_running(dir: &Path, lock: &File) -> Fail {
    let pid = lock_holder(lock).and_then(|lock| lock.pid);
    let process =
        pid.map_or_else(String::new, |pid| format!(" (process {})", pid.as_raw_nonzero()));
    Fail::failed(format!("'quorate dev' is already running in {}{process}", dir.display()))
        .help("use the running cluster, or stop it")
        .help("or start a second cluster with another --dir and --listen")
}
