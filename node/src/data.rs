//! The data directory: records which node it belongs to, and locks it for one process.
//!
//! The node writes `identity.json` before it first contacts another node, and never changes its
//! name or instance afterwards. It holds `LOCK` while it runs. The file `version` holds the highest
//! accepted version as of the last time that the journal released records.
//!
//! Invariants: once a node has become a member with a directory, only this node can open it. Before
//! that, any node may use it. All of these files have a checksum ([`checksummed_json`]). Each store
//! syncs the names of its files and directories before it answers, up to a data directory that the
//! node has created. `tests/storage/real_syncs.rs` follows the system calls.

mod background;
pub(crate) mod checksummed_json;
mod lock_file;
mod overwrite;
pub(crate) mod place;
mod presence;
mod succession;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Mutex,
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{ClusterId, NodeId, Version},
    map::{ClusterMap, Node},
};
use quorate_segment::lock::Lock;
use rustix::{
    fs::{Access, access},
    io::Errno,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(crate) use self::succession::PendingSuccession;
use crate::{
    disk::{Disk, Open, directory_of},
    disk_watch::DiskWatch,
};

/// Format of the data directory as a whole.
const FORMAT: u32 = 1;
const LOCK: &str = "LOCK";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataError {
    /// The operating system returned an error.
    #[error("cannot use data directory {path}: {source}")]
    Io {
        /// The directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Another process has the directory open.
    #[error("data directory {0} is in use by another process")]
    Locked(PathBuf),
    /// The process lacks the permission to read and write a file in the directory.
    #[error("not allowed to read and write {0}")]
    Denied(PathBuf),
    /// The directory belongs to another node.
    #[error(
        "data directory {path} belongs to node {found:?}, but the certificate is for node \
         {expected:?}"
    )]
    OtherNode {
        /// The directory.
        path: PathBuf,
        /// The name of the node that owns the directory.
        found: String,
        /// The name of the node that tried to open it.
        expected: String,
    },
    /// The directory belongs to another cluster.
    #[error(
        "data directory {path} belongs to cluster {found:?}, but the node's certificate is for \
         cluster {expected:?}"
    )]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// The directory's cluster.
        found: String,
        /// The certificate's cluster.
        expected: String,
    },
    /// The directory is a copy that would write into its original.
    #[error("data directory {path} is a copy of {original}, and both would use {store}")]
    Shared {
        /// The directory.
        path: PathBuf,
        /// The directory from which it was copied.
        original: PathBuf,
        /// A file or directory that both have.
        store: PathBuf,
    },
    /// A later version has written the directory.
    #[error("data directory {path} has format {found}, but this version supports format {FORMAT}")]
    NewerFormat {
        /// The directory.
        path: PathBuf,
        /// The directory's format.
        found: u32,
    },
    /// A small file cannot be read.
    #[error("{path} cannot be read: {reason}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
}

impl DataError {
    /// What the operator can do about the error, one remedy in each item.
    #[must_use]
    pub const fn advice(&self) -> &'static [&'static str] {
        match self {
            Self::Io { .. } => &[],
            Self::Locked(_) => &["stop that process, or choose another --data"],
            Self::Denied(_) => {
                &["the user who runs the node must own all of the data directory: run 'chown -R \
                 USER DIR'"]
            }
            Self::OtherNode { .. } => &["use that node's certificate or an empty directory"],
            Self::OtherCluster { .. } => {
                &["use a certificate of that cluster or an empty directory"]
            }
            Self::Shared { .. } => &[
                "put a copy of that store in its place, or rename the original if this directory \
                 replaces it",
            ],
            Self::NewerFormat { .. } => &["upgrade quorate"],
            Self::Damaged { .. } => &["restart the node, which writes the file again"],
        }
    }
}

/// The node that a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeIdentity {
    format: u32,
    pub(crate) cluster_name: String,
    pub(crate) name: String,
    /// A random number for this directory. It is hexadecimal, because JSON has no integers of this
    /// size.
    instance: String,
    /// 0 until the node has bootstrapped or joined.
    pub(crate) node: NodeId,
    cluster: String,
    /// Whether this node founded the cluster.
    pub(crate) founder: bool,
    /// The succession that the next start must carry out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) succession: Option<PendingSuccession>,
    /// The addresses of the other members at the node's last succession.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<String>,
    /// The node's first id, if it has another one now. The journal's segments still carry the
    /// first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first: Option<NodeId>,
    /// The instance for the node's next id, once the node has asked for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next_instance: Option<String>,
    /// Whether the node has left the cluster, or was removed from it.
    #[serde(default)]
    pub(crate) left: bool,
    /// Whether the node has not stored any metadata under this id yet. If this is false, empty
    /// metadata means that it was lost.
    #[serde(default)]
    pub(crate) fresh: bool,
    /// Whether the directory has data of a cluster, but has lost its node id. It must not found
    /// another cluster.
    #[serde(default)]
    pub(crate) rejoins: bool,
}

impl NodeIdentity {
    pub(crate) fn new(cluster_name: String, name: String, instance: u128) -> Self {
        Self {
            format: FORMAT,
            cluster_name,
            name,
            instance: format!("{instance:032x}"),
            node: NodeId(0),
            cluster: format!("{:032x}", 0),
            founder: false,
            succession: None,
            members: Vec::new(),
            first: None,
            next_instance: None,
            left: false,
            fresh: false,
            rejoins: false,
        }
    }

    /// The identity of a member, rebuilt from its map. `journal` is the node id in the files of its
    /// journal.
    pub(crate) fn of_member(map: &ClusterMap, own: &Node, journal: Option<NodeId>) -> Self {
        Self {
            node: own.id,
            cluster: format!("{:032x}", map.cluster.0),
            first: journal.filter(|first| *first != own.id),
            ..Self::new(map.name.clone(), own.name.clone(), own.instance)
        }
    }

    /// Adapts a new identity to a directory that already has data. `journal` is the node id in the
    /// files of its journal.
    pub(crate) fn rejoining(self, journal: Option<NodeId>) -> Self {
        Self { first: journal, rejoins: true, ..self }
    }

    pub(crate) fn instance(&self) -> u128 {
        u128::from_str_radix(&self.instance, 16).unwrap_or(0)
    }

    /// Switches to the instance that was drawn for the next id.
    pub(crate) fn take_next_instance(&mut self) {
        if let Some(next) = self.next_instance.take() {
            self.instance = next;
        }
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId(u128::from_str_radix(&self.cluster, 16).unwrap_or(0))
    }

    /// The node's id in the files of its journal.
    pub(crate) fn owner(&self) -> NodeId {
        self.first.unwrap_or(self.node)
    }

    /// Gives the identity a new id in a cluster. The first id is remembered, because the journal's
    /// files keep it.
    pub(crate) fn set_member(&mut self, cluster: ClusterId, node: NodeId) {
        self.cluster = format!("{:032x}", cluster.0);
        if self.node != node && self.node != NodeId(0) {
            self.first.get_or_insert(self.node);
        }
        self.node = node;
        self.fresh = true;
        self.rejoins = false;
    }
}

/// The file `version`.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VersionRecord {
    /// The highest version that was accepted before the journal last released records.
    pub(crate) version: Version,
    /// The highest stored version that neither the clocks nor the floor allowed, or 0.
    pub(crate) disputed: Version,
    pub(crate) floor_ns: u64,
    /// The version that this node contributes when a majority raises the floor.
    pub(crate) reached: Version,
}

/// A locked data directory.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    disk: std::sync::Arc<dyn Disk>,
    watch: DiskWatch,
    /// Held while the identity is read and replaced.
    identity_guard: Mutex<()>,
    background: background::BackgroundIo,
    settled: overwrite::DurableFileNames,
    presence: Option<std::sync::Arc<presence::DirectoryPresence>>,
    lock: Lock,
}

impl DataDir {
    /// Locks the directory, and creates it if it is missing.
    pub fn open(path: &Path, disk: std::sync::Arc<dyn Disk>) -> Result<Self, DataError> {
        let failed = |source| DataError::Io { path: path.to_owned(), source };
        let watch = DiskWatch::default();
        let disk = watch.around(disk);

        // A power cut could otherwise take a new directory away with all that was synced in it. A
        // parent that cannot be opened for a sync does not stop the start.
        let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
        disk.create_directory(path).map_err(failed)?;
        for created in missing {
            let _ = disk.sync_directory(directory_of(created));
        }

        let lock = lock_file::take(path)?;
        Ok(Self {
            path: path.to_owned(),
            disk,
            identity_guard: Mutex::default(),
            background: Default::default(),
            settled: Mutex::default(),
            watch,
            presence: None,
            lock,
        })
    }

    /// Refuses a directory with files of another user, such as root, and names the first of them.
    /// It does not look into the shards, because there may be many, and each unreadable shard is
    /// reported by itself.
    pub(crate) fn check_rights(&self) -> Result<(), DataError> {
        const OWN_ENTRIES: [&str; 9] = [
            LOCK,
            "identity.json",
            "version",
            "reset.key",
            "meta",
            "meta.copy",
            "journal",
            "handoff",
            "stored",
        ];
        check_rights(&self.join("shards"), false)?;
        OWN_ENTRIES.iter().try_for_each(|name| check_rights(&self.join(name), true))
    }

    /// Keeps other users out of the journal and the hints that an earlier release has created. The
    /// two directories may be the operator's, such as a mount point, so only their entries change.
    pub(crate) fn make_queues_private(&self) {
        let is_numbered = |name: &str| name.trim_start_matches("spare-").parse::<u64>().is_ok();
        for queues in ["journal", "handoff"] {
            crate::disk::make_entries_private(&self.join(queues), |name| {
                is_numbered(name) || ["quarantine", crate::marks::FILE].contains(&name)
            });
        }
    }

    /// The watch that times all calls of [`Self::disk`].
    pub(crate) const fn watch(&self) -> &DiskWatch {
        &self.watch
    }

    pub(crate) fn disk(&self) -> std::sync::Arc<dyn Disk> {
        self.disk.clone()
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Reads the identity, if the directory has one. It is refused unless it has this name and
    /// cluster.
    pub(crate) fn identity(
        &self,
        cluster: &str,
        name: &str,
    ) -> Result<Option<NodeIdentity>, DataError> {
        let path = self.join("identity.json");
        let Some(bytes) = self.read(&path)? else { return Ok(None) };
        let damaged = |reason: String| DataError::Damaged { path: path.clone(), reason };

        #[derive(Deserialize)]
        struct IdentityFormat {
            format: u32,
        }
        let IdentityFormat { format } =
            serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        // A later format may have another checksum. So the checksum is checked only if one flipped
        // bit could explain the number.
        let may_be_flipped = (format ^ FORMAT).is_power_of_two();
        if format > FORMAT
            && (!may_be_flipped || checksummed_json::decode::<IdentityFormat>(&bytes).is_ok())
        {
            return Err(DataError::NewerFormat { path: self.path.clone(), found: format });
        }

        let mut identity: NodeIdentity =
            checksummed_json::decode(&bytes).map_err(|error| damaged(error.to_string()))?;

        // An identity without an id was left by a node that no cluster admitted, so any node may
        // reuse it.
        if identity.node == NodeId(0) {
            cluster.clone_into(&mut identity.cluster_name);
            name.clone_into(&mut identity.name);
        }
        self.check_owner(&identity, cluster, name)?;
        Ok(Some(identity))
    }

    /// Refuses an identity that has another node name or cluster name.
    pub(crate) fn check_owner(
        &self,
        identity: &NodeIdentity,
        cluster: &str,
        name: &str,
    ) -> Result<(), DataError> {
        if identity.cluster_name != cluster {
            return Err(DataError::OtherCluster {
                path: self.path.clone(),
                found: identity.cluster_name.clone(),
                expected: cluster.to_owned(),
            });
        }
        if identity.name != name {
            return Err(DataError::OtherNode {
                path: self.path.clone(),
                found: identity.name.clone(),
                expected: name.to_owned(),
            });
        }
        Ok(())
    }

    pub(crate) fn save_identity(&self, identity: &NodeIdentity) -> Result<(), DataError> {
        self.write_json("identity.json", identity)
    }

    /// Adds the checksum to an identity that an earlier release wrote without one.
    pub(crate) fn add_identity_checksum(&self) -> Result<(), DataError> {
        match self.read(&self.join("identity.json"))? {
            Some(bytes) if !checksummed_json::has_checksum(&bytes) => self.update_identity(|_| {}),
            _ => Ok(()),
        }
    }

    /// Records permanently that this node has left its cluster.
    pub(crate) fn save_left(&self) -> Result<(), DataError> {
        self.update_identity(|identity| identity.left = true)
    }

    /// The instance for the node's next id, which is drawn once and saved. It is drawn again if
    /// `map` shows that it was used and replaced since, as happens with a backup.
    pub(crate) fn next_instance(
        &self,
        map: &ClusterMap,
        draw: impl FnOnce() -> u128,
    ) -> Result<u128, DataError> {
        let is_spent = |next: &mut String| {
            let has_it = |node: &Node| format!("{:032x}", node.instance) == *next;
            map.nodes.iter().any(|node| !node.is_member() && has_it(node))
        };
        let mut next = 0;
        self.update_identity(|identity| {
            identity.next_instance.take_if(is_spent);
            let drawn = identity.next_instance.get_or_insert_with(|| format!("{:032x}", draw()));
            next = u128::from_str_radix(drawn, 16).unwrap_or(0);
        })?;
        Ok(next)
    }

    /// The instance for the node's next id, if one was drawn.
    pub(crate) fn wanted_instance(&self) -> Result<Option<u128>, DataError> {
        let identity: Option<NodeIdentity> = self.read_json("identity.json")?;
        let next = identity.and_then(|identity| identity.next_instance);
        Ok(next.and_then(|next| u128::from_str_radix(&next, 16).ok()))
    }

    /// Changes the stored identity.
    pub(crate) fn update_identity(
        &self,
        change: impl FnOnce(&mut NodeIdentity),
    ) -> Result<(), DataError> {
        let _guard = self.identity_guard.locked();
        let path = self.join("identity.json");
        let damaged = |reason: String| DataError::Damaged { path: path.clone(), reason };
        let bytes = self.read(&path)?.unwrap_or_default();
        let identity = checksummed_json::decode(&bytes);
        let mut identity: NodeIdentity = identity.map_err(|error| damaged(error.to_string()))?;
        change(&mut identity);
        self.save_identity(&identity)
    }

    /// The saved versions, which are 0 in a new directory.
    pub(crate) fn versions(&self) -> Result<VersionRecord, DataError> {
        let bytes = self.read(&self.join("version"))?.unwrap_or_default();
        // If the file is damaged, the node knows only a lower version, and the clients' clocks make
        // up for that.
        let text = std::str::from_utf8(&bytes).unwrap_or_default();
        // Released versions wrote the bare number.
        let version = Version(text.trim().parse().unwrap_or(0));
        let bare = VersionRecord { version, ..VersionRecord::default() };
        Ok(checksummed_json::decode(&bytes).unwrap_or(bare))
    }

    pub(crate) fn save_versions(&self, record: &VersionRecord) -> Result<(), DataError> {
        self.update_json("version", record)
    }

    /// Removes a small file durably. The first sync ensures that the file stays if the disk's syncs
    /// already hang or fail.
    pub(crate) fn remove(&self, name: &str) -> Result<(), DataError> {
        self.disk.sync_directory(&self.path).map_err(|error| self.failed(error))?;
        let removed = self.disk.remove(&self.join(name));
        let removed = removed.and_then(|()| self.disk.sync_directory(&self.path));
        removed.map_err(|error| self.failed(error))
    }

    /// Reads a small JSON file of this directory. Returns `None` if it is missing.
    pub(crate) fn read_json<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<Option<T>, DataError> {
        let path = self.join(name);
        let Some(bytes) = self.read(&path)? else { return Ok(None) };
        let read = checksummed_json::decode(&bytes);
        read.map(Some).map_err(|error| DataError::Damaged { path, reason: error.to_string() })
    }

    /// Writes a small file so that a crash leaves the old or the new one.
    pub(crate) fn write_json<T: Serialize>(&self, name: &str, value: &T) -> Result<(), DataError> {
        let text = checksummed_json::encode(value);
        self.replace(&self.join(name), &text.map_err(|e| self.failed(io::Error::other(e)))?)
    }

    pub(crate) fn failed(&self, source: io::Error) -> DataError {
        DataError::Io { path: self.path.clone(), source }
    }

    /// Reads a small file, up to 256 MiB. Returns `None` if it is missing.
    pub(crate) fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, DataError> {
        let file = match self.disk.open(path, Open::Read) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.failed(error)),
        };
        let read = || {
            let mut bytes = vec![0; usize::try_from(file.length()?).unwrap_or(0).min(1 << 28)];
            let length = file.read_at(0, &mut bytes)?;
            bytes.truncate(length);
            Ok(bytes)
        };
        read().map(Some).map_err(|error| self.failed(error))
    }

    /// Replaces a small file so that a crash leaves the old or the new one.
    pub(crate) fn replace(&self, path: &Path, bytes: &[u8]) -> Result<(), DataError> {
        crate::disk::replace(&*self.disk, path, bytes).map_err(|error| self.failed(error))
    }
}

/// Fails if the process may not read and write `path`. With `inside`, everything below it is
/// checked too.
fn check_rights(path: &Path, inside: bool) -> Result<(), DataError> {
    let is_directory = path.is_dir();
    let needed = Access::READ_OK | Access::WRITE_OK;
    let needed = if is_directory { needed | Access::EXEC_OK } else { needed };
    if access(path, needed) == Err(Errno::ACCESS) {
        return Err(DataError::Denied(path.to_owned()));
    }
    if !inside || !is_directory {
        return Ok(());
    }
    // Other errors are reported when the file is opened.
    let Ok(entries) = std::fs::read_dir(path) else { return Ok(()) };
    entries.flatten().try_for_each(|entry| check_rights(&entry.path(), true))
}
