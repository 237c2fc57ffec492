//! The error of opening a spool, which is a directory in which a writer keeps points while the
//! cluster does not accept them.
//!
//! Invariant: the spool's points are unchanged when this error is returned.

use std::{fmt, io, path::PathBuf};

use super::{advice::Advice, explanation::write_advice};

/// Why a directory cannot be used as a writer's spool. No point in it was changed.
#[non_exhaustive]
pub enum SpoolError {
    /// Another writer is using the directory.
    InUse {
        /// The directory.
        folder: PathBuf,
        /// The id of the process that is using the spool, if it is known.
        process: Option<u32>,
    },
    /// The spool belongs to another database or cluster.
    OtherOwner {
        /// The directory.
        folder: PathBuf,
        /// The database and cluster that the spool belongs to.
        found: String,
        /// The database and cluster of the writer.
        expected: String,
    },
    /// The spool was written by a later version.
    Newer(PathBuf),
    /// The file that names the spool's database and cluster is missing or damaged.
    NoIdentity(PathBuf),
    /// The disk has too little free space for even a small spool. A spool that already has points
    /// is opened anyway, so that they can be sent.
    NoRoom {
        /// The directory.
        folder: PathBuf,
        /// The free bytes of the disk.
        free: u64,
        /// The bytes that the smallest spool needs.
        needed: u64,
    },
    /// A file operation failed.
    Io {
        /// The directory.
        folder: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl SpoolError {
    /// How to get a directory that can be used.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        const OWN_DIRECTORY: &str = "give each writer a directory of its own";
        const AWAIT_CLOSE: &str = "await 'close' of the earlier writer, because a dropped writer \
                                   frees its directory only later";

        let remedies: &[&str] = match self {
            Self::InUse { process, .. } if *process == Some(std::process::id()) => {
                &[AWAIT_CLOSE, OWN_DIRECTORY]
            }
            Self::InUse { .. } => &[OWN_DIRECTORY],
            Self::OtherOwner { .. } => &["use another directory"],
            Self::Newer(_) => &["upgrade quorate-client"],
            Self::NoIdentity(_) => &["put the file back, or use another directory"],
            Self::NoRoom { .. } => &["free some space, or use another disk"],
            Self::Io { .. } => &[],
        };
        remedies.iter().map(|remedy| Advice::other(*remedy)).collect()
    }
}

impl fmt::Display for SpoolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InUse { folder, process } => {
                write!(f, "spool {} is in use by {}", folder.display(), holder(*process))
            }
            Self::OtherOwner { folder, found, expected } => {
                write!(
                    f,
                    "spool {} is for {found}, but this writer is for {expected}",
                    folder.display()
                )
            }
            Self::Newer(folder) => {
                write!(f, "spool {} was written by a later version", folder.display())
            }
            Self::NoIdentity(folder) => write!(
                f,
                "spool {} has points, but its file 'identity' is missing or damaged",
                folder.display()
            ),
            Self::NoRoom { folder, free, needed } => write!(
                f,
                "spool {} has no room: its disk has {free} bytes free, and it needs {needed}",
                folder.display()
            ),
            Self::Io { folder, source } => {
                write!(f, "cannot use spool {}: {source}", folder.display())
            }
        }?;
        write_advice(f, || self.advice())
    }
}

// The message already includes the error of the operating system. If `source()` returned it too, a
// program that prints the chain of causes would print it twice.
impl std::error::Error for SpoolError {}

/// Names the process that holds a spool.
fn holder(process: Option<u32>) -> String {
    match process {
        Some(id) if id == std::process::id() => format!("process {id}, which is this process"),
        Some(id) => format!("process {id}"),
        None => "another process".to_owned(),
    }
}
