//! The directory of a host that `quorate init`, `join` or `container` has set up, and how other
//! commands find its cluster.
//!
//! `init` founds a cluster, `invite` makes an invitation, and `join` adds a host with one.
//! `addresses` chooses where a node listens, `reach` checks that it is reached there, `service`
//! starts it, and `container` does all of that as the entry point of the image. `reset` undoes it.
//! `extend` keeps the certificates of a single node from ending. `moved` lets a copy of the
//! directory use its own files, and `running` finds the processes of nodes. `own_node` keeps the
//! commands of a copy from its original, and `take_over` lets a copy replace that. `pods` has the
//! operator's steps for Kubernetes. `handover` gives what root creates in a container to the node's
//! user.
//!
//! Invariants: `host.json` is the first file of a node to be written, and marks the directory as
//! ours. A directory that has a node's files without it is left untouched. Every later step can be
//! repeated, and one command at a time takes these steps.

mod addresses;
pub(crate) mod container;
pub(crate) mod extend;
pub(crate) mod handover;
pub(crate) mod init;
pub(crate) mod invite;
pub(crate) mod join;
mod loopback;
pub(crate) mod moved;
mod own_node;
pub(crate) mod pods;
mod reach;
pub(crate) mod reset;
pub(crate) mod running;
mod script;
mod service;
pub(crate) mod take_over;

use std::{
    env,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, lchown},
    path::{Path, PathBuf},
};

use quorate_certs::{
    Config,
    files::{CA_CERT, CA_KEY, LEAF_CERT, LEAF_KEY},
};
use quorate_client::{Client, Env};
use quorate_node::{NodeConfig, tools::Inventory};
use quorate_segment::disk::{self, SystemDisk};
use quorate_transport::local_node::LocalNode;
use serde::{Deserialize, Serialize};

use crate::{
    connect::ClusterContact,
    fail::Fail,
    memory::MemoryAllowance,
    node::{directories::has_identity, settings},
};

const DIR_VARIABLE: &str = "QUORATE_DIR";
/// The directory that the systemd unit reads.
const SYSTEM_DIR: &str = "/etc/quorate";
const RECORD_FILE: &str = "host.json";
/// In an empty container, this file has the address of a member that has dialled it.
const DIALLED_BY_FILE: &str = "dialled-by";
/// The id of a user follows, because the users that enter a container may not write each other's
/// files.
const IMPORT_STATE: &str = "import-state-";
/// The name of the first admin, of its directory, and of the first token.
const ADMIN: &str = "admin";

/// The certificates of these commands last ten years, unless their CA ends earlier.
fn ten_year_config() -> Config {
    let config = Config::default();
    Config { leaf_validity_days: config.ca_validity_days, ..config }
}

/// The content of `host.json`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
struct HostRecord {
    /// The name of the node.
    name: String,
    /// The nodes of its last invitation. It is empty on the host that has founded the cluster.
    seeds: Vec<String>,
    /// Whether the founding has come to its end.
    is_finished: bool,
    /// In a container: whether the cluster is known to have a user or a token.
    is_closed: bool,
    /// In a container: the scripts that have run.
    scripts: Vec<String>,
    /// The directory for which the paths in `node.toml` and `run` are written. Releases up to 0.1.7
    /// have not recorded it.
    place: Option<String>,
}

impl HostRecord {
    /// The flags that tell the node how to find its cluster.
    fn start_flags(&self) -> Vec<String> {
        match &self.seeds[..] {
            [] => vec!["--bootstrap".to_owned()],
            seeds => vec!["--join".to_owned(), seeds.join(",")],
        }
    }
}

/// The directory of a host, which need not exist.
#[derive(Clone)]
pub(crate) struct HostDirectory {
    dir: PathBuf,
    /// Whether the user has named the directory.
    pub(crate) is_named: bool,
}

impl HostDirectory {
    /// The directory of `QUORATE_DIR`, or else that of the system.
    pub(crate) fn from_env() -> Result<Self, Fail> {
        Self::at(env::var_os(DIR_VARIABLE).filter(|dir| !dir.is_empty()).map(PathBuf::from))
    }

    fn at(named: Option<PathBuf>) -> Result<Self, Fail> {
        let is_named = named.is_some();
        let dir = named.unwrap_or_else(|| SYSTEM_DIR.into());
        Ok(Self { dir: std::path::absolute(&dir).map_err(unusable(&dir))?, is_named })
    }

    /// The directory of a node's configuration file.
    fn of_config(file: Option<&Path>) -> Option<Self> {
        let file = std::path::absolute(file?).ok()?;
        Some(Self { dir: file.parent()?.to_owned(), is_named: true })
    }

    /// Whether `quorate init`, `quorate join` or a container has set the directory up.
    pub(crate) fn is_set_up(&self) -> bool {
        !matches!(self.record(), Ok(None))
    }

    fn is_system(&self) -> bool {
        self.dir == Path::new(SYSTEM_DIR)
    }

    /// The file in which this user's imports record their progress, if the directory is named.
    pub(crate) fn import_state(&self) -> Option<PathBuf> {
        let user = rustix::process::geteuid().as_raw();
        self.is_named.then(|| self.dir.join(format!("{IMPORT_STATE}{user}")))
    }

    /// Gives a file that root has made to the owner of the directory, who may be a container's
    /// user. This follows no link.
    fn give_to_owner(&self, file: &Path) -> Result<(), Fail> {
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }

        let owner = fs::metadata(&self.dir).map_err(unusable(&self.dir))?;
        lchown(file, Some(owner.uid()), Some(owner.gid())).map_err(unusable(file))
    }

    /// Creates an empty file for the owner of the directory, unless it exists. Root can then append
    /// to it, and leaves no file of its own even if it is killed.
    pub(crate) fn create_for_owner(&self, file: &Path) -> Result<(), Fail> {
        match File::create_new(file) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(unusable(file)(error))
            }
            _ if file.is_symlink() => {
                Err(Fail::failed(format!("{} is a link", file.display())).help("remove the link"))
            }
            _ => self.give_to_owner(file),
        }
    }

    /// The directory in which this user's mends save the old values, if the directory is named.
    pub(crate) fn mends(&self) -> Option<PathBuf> {
        let user = rustix::process::geteuid().as_raw();
        self.is_named.then(|| self.dir.join(format!("mends-{user}")))
    }

    /// The directory of the CA.
    pub(crate) fn pki(&self) -> PathBuf {
        self.dir.join("pki")
    }

    fn certs(&self) -> PathBuf {
        self.dir.join("certs")
    }

    fn config(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    /// A setting that is a text, if `node.toml` or a variable sets it. The operator may have
    /// changed it since the set-up.
    fn setting(&self, name: &str) -> Option<String> {
        let file = Some(self.config()).filter(|file| file.exists());
        let written = |text: &str| {
            settings::read(text, MemoryAllowance::default(), true)
                .map(|_| text.parse::<toml::Table>().ok())
        };
        // The systemd unit does not get the variables of this process. A file that the node refuses
        // still says where it is.
        let loaded = || settings::open(file.as_deref(), written).ok().flatten();
        let table = (!self.is_system()).then(loaded).flatten();
        let table = table.or_else(|| fs::read_to_string(self.config()).ok()?.parse().ok())?;
        table.get(name)?.as_str().map(str::to_owned)
    }

    fn path(&self, setting: &str, of_system: &str, in_dir: &str) -> PathBuf {
        // A relative path begins where the node is started.
        let (start, default) =
            if self.is_system() { (Path::new("/"), of_system) } else { (&*self.dir, in_dir) };
        self.own_path(setting, start.join(self.setting(setting).as_deref().unwrap_or(default)))
    }

    fn data(&self) -> PathBuf {
        self.path("data", "/var/lib/quorate", "data")
    }

    /// The node lists the other members in this file, which lies outside the data so that it
    /// outlives a lost disk.
    fn cluster_file(&self) -> PathBuf {
        self.path("cluster_file", "/var/lib/quorate-cluster/cluster.json", "cluster.json")
    }

    /// Whether a node has ever started here.
    fn has_run(&self) -> bool {
        has_identity(&self.data()) || self.cluster_file().exists()
    }

    fn record(&self) -> Result<Option<HostRecord>, Fail> {
        let file = self.dir.join(RECORD_FILE);
        match fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                Err(Fail::usage(format!("this user may not read {}", file.display()))
                    .help("use sudo")
                    .help("or name a cluster with --invite FILE, or with --connect and --certs"))
            }
            read => read.map(Some).map_err(unusable(&file)),
        }
    }

    /// Writes the record. One without a place gets that of this directory.
    fn save(&self, record: &HostRecord) -> Result<(), Fail> {
        let with_place = |mut record: HostRecord| {
            record.place.get_or_insert_with(|| self.dir.to_string_lossy().into_owned());
            record
        };
        let record = with_place(record.clone());
        let file = self.dir.join(RECORD_FILE);
        let text = serde_json::to_string_pretty(&record).map_err(Fail::failed)?;
        let written = disk::replace(&SystemDisk, &file, text.as_bytes());
        // The place that an earlier release has not recorded can wait until the disk has space.
        if written.as_ref().is_err_and(disk::is_full)
            && self.record()?.map(with_place) == Some(record)
        {
            return Ok(());
        }
        written.map_err(unusable(&file))
    }

    /// Keeps other commands out of the directory.
    fn lock_directory(&self) -> Result<File, Fail> {
        let lock = File::open(&self.dir).map_err(|error| {
            let is_closed = error.kind() == io::ErrorKind::PermissionDenied;
            let fail = Fail::failed(format!("cannot use {}: {error}", self.dir.display()));
            if is_closed { fail.help("use sudo") } else { fail }
        })?;
        lock.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => {
                Fail::failed(format!("another command is setting up {}", self.dir.display()))
                    .help("wait for that command to end")
            }
            fs::TryLockError::Error(error) => unusable(&self.dir)(error),
        })?;
        Ok(lock)
    }

    /// Creates and locks the directory, and returns the lock with the record of an earlier set-up.
    fn lock(&self) -> Result<(File, Option<HostRecord>), Fail> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)
            .map_err(unusable(&self.dir))?;
        let lock = self.lock_directory()?;

        let data = self.data();
        self.adopt(&data, moved::CopyDataChoice::Unmade)?;
        let record = self.record()?;
        if Inventory::left(&data) {
            return Err(Fail::failed(
                "the node of this host has left its cluster, and its name cannot be used again",
            )
            .help(self.reset_advice()));
        }
        if record.is_some() {
            return Ok((lock, record));
        }

        let data = fs::read_dir(data).into_iter().flatten().flatten().map(|entry| entry.path());
        // `reset` leaves the files of others, so these do not count.
        let others = ["node.toml", "run", "identity.json"].map(|name| self.dir.join(name));
        let keys = [self.certs(), self.pki(), self.dir.join(ADMIN)];
        let keys = keys
            .iter()
            .flat_map(|dir| [CA_CERT, CA_KEY, LEAF_CERT, LEAF_KEY].map(|file| dir.join(file)));
        let data = data.filter(|entry| Inventory::is_used(entry));
        let mut files = data.chain(others).chain(keys).chain([self.cluster_file()]);

        match files.find(|file| file.exists()) {
            None => Ok((lock, None)),
            Some(file) => Err(Fail::failed(format!(
                "{} exists and may belong to another node, so nothing was changed",
                file.display()
            ))
            .help(
                "start that node as before, move its files away, or choose another directory with \
                 --dir",
            )
            .help(self.reset_advice())),
        }
    }

    /// The addresses of the other members, as the node knew them last.
    fn members(&self) -> Vec<String> {
        members_in(&self.cluster_file())
    }

    /// How commands on this host reach its cluster, if it has one.
    pub(crate) fn cluster(&self) -> Result<Option<ClusterContact>, Fail> {
        let contact = self.addresses_and_certificate()?;
        if contact.is_some() {
            self.check_directory(own_node::NodeUsePurpose::Use)?;
        }
        Ok(contact)
    }

    /// Like [`Self::cluster`], also for a copy whose node is still to be started.
    fn addresses_and_certificate(&self) -> Result<Option<ClusterContact>, Fail> {
        let Some(record) = self.record()? else {
            // A container that waits for its cluster has only made the directory. `status --wait`
            // waits for it too.
            if self.is_named && fs::read_dir(&self.dir).is_ok_and(|mut all| all.next().is_none()) {
                return Err(Fail::failed(format!(
                    "{DIR_VARIABLE} names {}, which has no node yet",
                    self.dir.display()
                ))
                .help("if a container is setting the node up, its log says what it waits for")
                .help(format!(
                    "otherwise run 'quorate init' or 'quorate join', or unset {DIR_VARIABLE}"
                )));
            }
            if !self.is_named {
                return Ok(None);
            }
            return Err(Fail::usage(format!(
                "{DIR_VARIABLE} names {}, which neither 'quorate init' nor 'quorate join' has set \
                 up",
                self.dir.display()
            ))
            .help(format!("unset {DIR_VARIABLE} to use the cluster of 'quorate dev'")));
        };
        // Once the node has listed its members, even none, the addresses of its invitation may be
        // those of another cluster.
        let others = listed_members(&self.cluster_file()).unwrap_or(record.seeds);
        let certs = Some(self.dir.join(ADMIN))
            .filter(|admin| admin.join(LEAF_CERT).exists())
            .unwrap_or_else(|| self.certs());
        Ok(Some(ClusterContact {
            local_node: Some(self.node()),
            seeds: others,
            certs,
            host: Some(self.clone()),
        }))
    }

    fn node(&self) -> LocalNode {
        let listen = self.setting("listen").and_then(|address| address.parse().ok());
        let listen = listen.unwrap_or_else(|| NodeConfig::default().listen);
        LocalNode::on_host(listen, self.setting("advertise"))
    }

    /// A client that acts as the node itself, and connects in the background.
    fn client(&self, env: &Env) -> Result<Client, Fail> {
        self.check_directory(own_node::NodeUsePurpose::Start)?;

        Ok(Client::builder()
            .local_node(self.node())
            .seeds(self.addresses_and_certificate()?.unwrap_or_default().seeds)
            .certificates(self.certs())
            .env(env.clone())
            .connect_lazy()?)
    }
}

/// The addresses of the other members in a cluster file.
pub(crate) fn members_in(file: &Path) -> Vec<String> {
    listed_members(file).unwrap_or_default()
}

/// Like [`members_in`], but returns `None` if the file cannot be read.
fn listed_members(file: &Path) -> Option<Vec<String>> {
    let file: serde_json::Value = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
    let members = file["members"].as_array()?.iter();
    Some(members.filter_map(|member| member["addr"].as_str().map(str::to_owned)).collect())
}

fn write(file: &Path, text: &str) -> Result<(), Fail> {
    let is_unchanged = || fs::read_to_string(file).is_ok_and(|old| old == text);
    match disk::replace(&SystemDisk, file, text.as_bytes()) {
        // A container saves its files at each start, and must start on a full disk so that data can
        // be deleted.
        Err(error) if disk::is_full(&error) && is_unchanged() => Ok(()),
        written => written.map_err(unusable(file)),
    }
}

fn unusable(path: &Path) -> impl Fn(io::Error) -> Fail {
    move |error| Fail::failed(format!("cannot use {}: {error}", path.display()))
}
