//! Errors of an LMDB environment.
//!
//! Invariant: a full disk and a failed sync are never confused. After a full disk the file is
//! intact; after a failed sync its content is unknown.

use std::{io, path::PathBuf};

use heed::MdbError;

/// Why an operation on an LMDB environment failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnvError {
    /// The environment cannot be opened.
    #[error("cannot open the LMDB environment {}: {source}", path.display())]
    Open {
        /// The directory.
        path: PathBuf,
        /// The error of LMDB or the operating system.
        source: heed::Error,
    },
    /// The disk is full, or the map has reached its largest size. Nothing was written; the same
    /// write succeeds once there is room.
    #[error("no space for {} ({cause}); help: free disk space or raise max_map_bytes", path.display())]
    Full {
        /// The environment's directory.
        path: PathBuf,
        /// What is full.
        cause: &'static str,
    },
    /// All reader slots are in use. Reads are short, so a slot will be free soon.
    #[error("all reader slots of {} are in use; help: try again in a moment", path.display())]
    ReadersFull {
        /// The environment's directory.
        path: PathBuf,
    },
    /// A transaction could not be made durable.
    #[error("cannot sync {}: {source}", path.display())]
    Sync {
        /// The environment's directory.
        path: PathBuf,
        /// The error of LMDB or the operating system.
        source: heed::Error,
    },
    /// The disk cannot read a part of the file.
    #[error("{} cannot be read at byte {at}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The offset of the failed read.
        at: u64,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file is truncated, or its pages are not as LMDB wrote them.
    #[error("{} is damaged: {why}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// Any other error.
    #[error("LMDB failed in {}: {source}", path.display())]
    Lmdb {
        /// The environment's directory.
        path: PathBuf,
        /// The error of LMDB or the operating system.
        source: heed::Error,
    },
}

impl EnvError {
    /// Whether the error lasts until the file is replaced or recovered, because the file is damaged
    /// or a sync failed.
    #[doc(hidden)]
    pub const fn is_permanent(&self) -> bool {
        match self {
            Self::Full { .. } | Self::ReadersFull { .. } => false,
            Self::Sync { .. } | Self::Unreadable { .. } | Self::Damaged { .. } => true,
            Self::Open { source, .. } | Self::Lmdb { source, .. } => matches!(
                source,
                heed::Error::Mdb(
                    MdbError::Invalid
                        | MdbError::Corrupted
                        | MdbError::PageNotFound
                        | MdbError::VersionMismatch
                        | MdbError::Incompatible
                        | MdbError::Panic
                        | MdbError::BadDbi
                )
            ),
        }
    }
}
