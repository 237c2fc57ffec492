//! The errors of backups, restores and the maintenance of a backup directory.
//!
//! Invariant: a message states the facts, and [`Error::advice`] has the remedies.

use std::{
    io,
    path::{Path, PathBuf},
};

use quorate_protocol::{id::ShardId, shell};

use crate::snapshot::Snapshot;

/// A file of a backup that does not have the content that was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} {problem}", path.display())]
pub struct Damage {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it, such as "is missing".
    pub problem: String,
}

/// Why a call has failed. Earlier snapshots and existing databases are unharmed in every case.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster has refused a call, or has been unavailable for too long.
    #[error(transparent)]
    Cluster(#[from] quorate_client::Error),
    /// The file system has returned an error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// A file is damaged or missing.
    #[error("{0}")]
    Damaged(#[from] Damage),
    /// A later version has written the file.
    #[error("{} was written by a later version of Quorate", .0.display())]
    Newer(PathBuf),
    /// The cluster cannot read the files of shards that the snapshot has. Nothing was changed.
    #[error(
        "the snapshot has shards of format {format}, which the cluster cannot read ({cause}), so \
         nothing was changed"
    )]
    NeedsUpgrade {
        /// The format of those files.
        format: u32,
        /// The refusal of a node.
        cause: Box<quorate_client::Error>,
    },
    /// The directory is not a backup, and is not empty.
    #[error("{} has other files and is not a backup", .0.display())]
    Foreign(PathBuf),
    /// The directory belongs to another cluster.
    #[error("{} has the backups of another cluster", .0.display())]
    OtherCluster(PathBuf),
    /// The directory does not exist, or is not a backup.
    #[error("{} is not a backup", .0.display())]
    NoBackup(PathBuf),
    /// Another process is using the directory.
    #[error("{} is in use by {by}", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The kinds of work that exclude this call.
        by: &'static str,
    },
    /// The requested snapshot does not exist.
    #[error("{} has no {wanted}", path.display())]
    NoSnapshot {
        /// The directory.
        path: PathBuf,
        /// What was asked for, such as "snapshot 3".
        wanted: String,
    },
    /// The cluster does not have the database that is to be backed up.
    #[error("database {0:?} not found")]
    NoDatabase(String),
    /// A restore would overwrite this database.
    #[error("database {0:?} exists, and a restore never overwrites one")]
    Exists(String),
    /// The snapshot limits these clients, and the cluster has no grants of their own for them, so
    /// they could use restored data that they could not use before.
    #[error(
        "the snapshot limits the clients {0:?}, but this cluster would lift their limits in the \
         restored data, so nothing was restored"
    )]
    Unlimited(Vec<String>),
    /// Logins have protected the data of the snapshot, and only a default in InfluxDB's file opens
    /// the gateway in the container of this node.
    #[error(
        "the snapshot has users or tokens, but the container of node {0} checks none, because \
         InfluxDB's file has auth-enabled = false, so nothing was restored"
    )]
    OpenedByFile(String),
    /// Logins have protected the data of the snapshot. The cluster requires none, and does not get
    /// those of the snapshot. [`without_logins`](crate::RestoreOptions::without_logins) accepts
    /// that.
    #[error(
        "the snapshot has users or tokens, but this cluster has none, and does not get them \
         because it has had a database. Its gateways would serve the data to every program on \
         their machines, so nothing was restored"
    )]
    NoLogins,
    /// An unfinished restore of other data has reserved the name of a database.
    #[error("database {name:?} is being restored from another snapshot")]
    Reserved {
        /// The name that is reserved.
        name: String,
        /// The name of the unfinished database.
        working_name: String,
    },
    /// This many restored shards still lack replicas, and their owners have stopped making
    /// progress.
    #[error("{0} restored shards still lack replicas")]
    Unreplicated(usize),
    /// A restored replica does not have the digest that the snapshot records.
    #[error(
        "node {node} has {found} values of shard {shard}, whose digest differs from the digest of \
         the {expected} values in the snapshot"
    )]
    Differs {
        /// The shard, by its id in the new database.
        shard: ShardId,
        /// The name of its owner.
        node: String,
        /// The number of values in the snapshot.
        expected: u64,
        /// The number of values on the node.
        found: u64,
    },
    /// The backup has written this snapshot, but [some shards](Snapshot::lost) have lost values or
    /// could not be read.
    #[error("snapshot {} is incomplete, because {}", .0.number, why_incomplete(.0))]
    Incomplete(Box<Snapshot>),
    /// A restore has named no snapshot, and the newest one is incomplete. Nothing was changed.
    #[error("the newest snapshot, {number}, may lack points, so nothing was restored")]
    NewestIncomplete {
        /// The number of that snapshot.
        number: u64,
        /// The newest snapshot that is complete, if there is one.
        complete: Option<u64>,
    },
    /// This file stands in for a lock, and a running or killed process has created it.
    #[error(
        "the lock file {} shows that a backup or a prune is running (its file system has no file \
         locks)",
        .0.display()
    )]
    Held(PathBuf),
    /// The file system cannot make files durable.
    #[error(
        "the file system of {} cannot sync files ({source}), so a crash could destroy a finished \
         snapshot",
        path.display()
    )]
    NoSync {
        /// The directory.
        path: PathBuf,
        /// The error of the sync.
        source: io::Error,
    },
    /// The async runtime is stopping.
    #[error("the runtime is stopping")]
    Stopped,
}

const SEE_STATUS: &str = "'quorate status' shows the state of the nodes";

fn why_incomplete(snapshot: &Snapshot) -> String {
    match snapshot.lost.iter().find_map(|lost| Some((lost.shard, lost.unread.as_ref()?))) {
        Some((shard, why)) => {
            format!("shard {shard} could not be read ({why}), but the other shards are saved")
        }
        None => "the cluster has lost points".to_owned(),
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl Error {
    /// What the user can do about this error, with one remedy in each entry. A wrapped error of the
    /// client has [its own](quorate_client::Error::advice).
    #[must_use]
    pub fn advice(&self) -> Vec<String> {
        let advice: &[&str] = match self {
            Self::Io { source, .. } if is_disk_full(source) => {
                &["free some space, for example with 'quorate backup prune', and run the backup \
                     again to continue"]
            }
            Self::Cluster(_) | Self::Io { .. } | Self::Stopped => &[],
            Self::Damaged(_) => &["'quorate backup verify' shows which snapshots are intact"],
            Self::Newer(_) => &["upgrade this program"],
            Self::NeedsUpgrade { .. } => &["restore again once all nodes are upgraded"],
            Self::Foreign(_) | Self::OtherCluster(_) => &["name a new or empty directory"],
            Self::NoBackup(_) => &["name the directory that 'quorate backup' has written"],
            Self::InUse { .. } => &["retry when the other command has finished"],
            Self::NewestIncomplete { number, complete } => {
                let mut advice = vec![format!("--snapshot {number} restores it anyway")];
                if let Some(complete) = complete {
                    advice.push(format!("--snapshot {complete} is older, but complete"));
                }
                advice.push("'quorate backup ls' lists the snapshots".to_owned());
                return advice;
            }
            Self::NoSnapshot { .. } => &["'quorate backup ls' lists the snapshots"],
            Self::NoDatabase(_) => &["'quorate db ls' lists databases"],
            Self::Exists(_) => &[
                "restore the database beside the existing one with --database and --as",
                "if you drop the existing database first instead, you lose all points that were \
                 written since the snapshot",
            ],
            Self::Reserved { working_name, .. } => {
                let working_name = shell::operand(working_name);
                return vec![
                    "continue with that --snapshot".to_owned(),
                    format!(
                        "or abandon the unfinished restore with 'quorate db drop {working_name}'"
                    ),
                ];
            }
            Self::Unlimited(clients) => {
                let client = shell::operand(clients.first().map_or("CLIENT", String::as_str));
                return vec![
                    format!(
                        "limit each client, as with 'quorate revoke --everything {client}', and \
                         restore with --with-grants, which gives it its old rights"
                    ),
                    format!(
                        "or allow it everything with 'quorate grant --all-databases {client}', and \
                         restore again"
                    ),
                ];
            }
            Self::OpenedByFile(_) => &[
                "to check passwords, start that container with INFLUXDB_HTTP_AUTH_ENABLED=true and \
                 INFLUXDB_ADMIN_USER, and restore again",
                "to let everybody read and drop the data, start it with \
                 INFLUXDB_HTTP_AUTH_ENABLED=false instead",
            ],
            Self::NoLogins => &[
                "to get the users and tokens back, restore into a cluster that has never had a \
                 database, and start its writers afterwards",
                "or make this cluster require a login, as with 'quorate token create admin --role \
                 admin', and restore again",
                "--without-logins restores the data anyway",
            ],
            Self::Unreplicated(_) => &[SEE_STATUS, "run the restore again to continue"],
            Self::Differs { .. } => {
                &["drop the unfinished database that 'quorate db ls' shows, and restore again"]
            }
            Self::Incomplete(snapshot)
                if snapshot.lost.iter().any(|lost| lost.unread.is_some()) =>
            {
                &[SEE_STATUS, "run the backup again"]
            }
            Self::Incomplete(_) => &[
                SEE_STATUS,
                "restore the lost points from an earlier snapshot",
                "backups are complete again after 'quorate repair SHARD --accept-loss'",
            ],
            Self::Held(_) => {
                &["retry when the other command has finished, or delete the file if it was \
                    interrupted"]
            }
            Self::NoSync { .. } => {
                &["back up into another file system, and copy the directory there"]
            }
        };
        advice.iter().copied().map(str::to_owned).collect()
    }

    /// Adds the path to an error of the file system.
    pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }

    /// Like [`Self::at`], for a read of a file that must be there.
    pub(crate) fn reading(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| match source.kind() {
            io::ErrorKind::NotFound => Self::damaged(path, "is missing"),
            io::ErrorKind::PermissionDenied => Self::at(path)(source),
            _ => Self::damaged(path, format!("cannot be read: {source}")),
        }
    }

    pub(crate) fn damaged(path: &Path, problem: impl Into<String>) -> Self {
        Self::Damaged(Damage { path: path.to_owned(), problem: problem.into() })
    }
}

/// Separates damage, which a caller may survive, from all other errors.
pub(crate) fn or_damage<T>(result: Result<T, Error>) -> Result<Result<T, Damage>, Error> {
    match result {
        Err(Error::Damaged(damage)) => Ok(Err(damage)),
        other => other.map(Ok),
    }
}
