//! The reasons why a source cannot be read at all. Damage that leaves the rest readable is no
//! error.

use std::{
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

/// An error names all older sources only if there are at most this many.
const MAX_NAMED_SOURCES: usize = 7;

/// Why reading has failed. A message states the facts, and [`Error::advice`] has the remedies.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file or directory of the source cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The temporary file cannot be created, written or read.
    #[error(
        "cannot use a temporary file in {}: {source}",
        path.display()
    )]
    Scratch {
        /// The directory of the temporary file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// InfluxDB is using the directory.
    #[error(
        "InfluxDB is still running: a process has {} open for writing",
        path.display()
    )]
    Running {
        /// The file that is open.
        path: PathBuf,
    },
    /// The files differ from those that were listed at first.
    #[error(
        "{} has changed during the import, so the copy is not final",
        path.display()
    )]
    Changed {
        /// A file that has changed, appeared or vanished.
        path: PathBuf,
    },
    /// The caller has asked to stop.
    #[error("the reading of InfluxDB's files was stopped")]
    Stopped,
    /// The path holds neither a data directory nor a backup.
    #[error("{} is not a directory or backup of InfluxDB 1.x", path.display())]
    Unrecognised {
        /// The path that was given.
        path: PathBuf,
        /// A neighbouring path that does hold one.
        instead: Option<PathBuf>,
    },
    /// The path holds several sources, such as one backup for each night.
    #[error(
        "{} has {} directories or backups of InfluxDB{}",
        path.display(),
        sources.len(),
        describe_age_order(sources)
    )]
    SeveralSources {
        /// The path that was given.
        path: PathBuf,
        /// The sources below it, from old to new.
        sources: Vec<PathBuf>,
    },
    /// The path holds the files of InfluxDB 2 or 3.
    #[error("{} has the files of InfluxDB {version}, and not those of 1.x", path.display())]
    OtherVersion {
        /// The path that was given.
        path: PathBuf,
        /// The major version.
        version: u8,
    },
    /// The metadata lists shards, but their `data` or `wal` directory does not exist.
    #[error(
        "InfluxDB's {role} directory {} does not exist, so values would be missing",
        path.display()
    )]
    MissingDirectory {
        /// `data` or `wal`.
        role: &'static str,
        /// Where the directory was expected.
        path: PathBuf,
    },
    /// A shard has its TSM files below `wal`, or its WAL below `data`.
    #[error(
        "the data directory {} has WAL files, or the wal directory {} has TSM files, so the two \
         seem to be swapped",
        data.display(),
        wal.display()
    )]
    SwappedDirectories {
        /// The directory that was given for the TSM files.
        data: PathBuf,
        /// The directory that was given for the WAL.
        wal: PathBuf,
    },
    /// The metadata or a manifest is damaged.
    #[error(
        "{} is damaged: {reason}",
        path.display()
    )]
    Metadata {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The metadata or the manifest does not exist.
    #[error(
        "InfluxDB's metadata {} does not exist",
        path.display()
    )]
    NoMetadata {
        /// Where it was expected.
        path: PathBuf,
    },
    /// One directory has the backups of several servers, whose shard ids mean different things.
    #[error(
        "{} and {} are backups of different servers",
        first.display(),
        second.display()
    )]
    MixedBackups {
        /// The metadata of one server.
        first: PathBuf,
        /// The metadata of another server.
        second: PathBuf,
    },
    /// Several runs of a backup have the same shard, and nothing says whether they are full.
    #[error(
        "the backup has several runs with the same shard, so points that were deleted between \
         them could return"
    )]
    SeveralRuns {
        /// How to read only the newest run.
        way_out: String,
    },
}

impl Error {
    /// What the user can do about this error, with one remedy in each entry.
    #[must_use]
    pub fn advice(&self) -> Vec<String> {
        const RECOVER_SHARDS_ADVICE: &str = "or import the shards without the metadata, with \
            --recover-shards";

        let advice: &[&str] = match self {
            Self::Io { source, .. } => return vec![io_advice(source).to_owned()],
            Self::Scratch { .. } => {
                &["make sure that this directory is writable and has free space"]
            }
            Self::Running { .. } => &["stop InfluxDB and try again, or import from its URL"],
            Self::Changed { .. } => {
                &["stop InfluxDB, or whatever else writes there, and try again"]
            }
            Self::Stopped => &[],
            Self::Unrecognised { instead: Some(path), .. } => {
                return vec![format!("give the path {} instead", path.display())];
            }
            Self::Unrecognised { instead: None, .. } => &[
                "give the directory that has meta/meta.db, data and wal, or the directory that \
                 'influxd backup' has written",
                "if meta, data and wal are in different places, give the path of each",
            ],
            Self::SeveralSources { .. } => &[
                "give the path of one directory or backup",
                "if each has only a part of the history, import them all, from old to new",
            ],
            Self::OtherVersion { version: 2, .. } => &[
                "an import with --recover-shards reads the shards in its directory engine, as \
                 docs/migrating/from-influxdb-2.md describes",
                "or import from the URL of a running InfluxDB 2, with a token as the password \
                 ('influx restore' loads a backup into a server)",
            ],
            Self::OtherVersion { .. } => {
                &["export its points as line protocol, and load them with 'quorate write'"]
            }
            Self::MissingDirectory { .. } => &[
                "if the directory is configured or mounted elsewhere, name that place",
                "if it is lost for good, name an empty directory",
            ],
            Self::SwappedDirectories { .. } => &["swap the paths of the data and wal directories"],
            Self::Metadata { .. } => &["use another copy of that file", RECOVER_SHARDS_ADVICE],
            Self::NoMetadata { .. } => &["copy or name that file too", RECOVER_SHARDS_ADVICE],
            Self::SeveralRuns { way_out } => {
                let merge = "if the later runs were made with -since, -start or -end, read all \
                    of them with --merge-runs";
                return vec![way_out.clone(), merge.to_owned()];
            }
            Self::MixedBackups { .. } => &["move each backup into a directory of its own"],
        };
        advice.iter().copied().map(str::to_owned).collect()
    }

    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }

    /// The error for a file that was listed before. If it is gone or shorter now, the source has
    /// changed.
    pub(crate) fn of_listed(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => {
                Self::Changed { path: path.to_owned() }
            }
            _ => Self::io(path, source),
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    pub(crate) fn metadata(path: &Path, reason: impl ToString) -> Self {
        Self::Metadata { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// Fails if the caller has asked to stop.
pub(crate) fn fail_if_stopped(stop: &AtomicBool) -> Result<(), Error> {
    if stop.load(Ordering::Relaxed) { Err(Error::Stopped) } else { Ok(()) }
}

fn io_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "only the owner of InfluxDB's files can read them, so run the import as that user or \
             as root"
        }
        io::ErrorKind::NotFound => "check the path, and that all files were copied",
        _ => "check the disk, and try again",
    }
}

/// Names the newest source and those before it, as the end of a sentence.
fn describe_age_order(sources: &[PathBuf]) -> String {
    let names: Vec<_> = sources.iter().map(|source| source.display().to_string()).collect();
    let Some((newest, older)) = names.split_last() else { return String::new() };

    let others = match older {
        [oldest, ..] if older.len() > MAX_NAMED_SOURCES => format!("the oldest is {oldest}"),
        _ => format!("before it come {}", older.join(", ")),
    };
    format!(": the newest is {newest}, and {others}")
}
