//! Errors of the journal.
//!
//! Invariant: each error says whether it is definite, which means that the record can never appear.
//! The session passes this on.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_protocol::{code::Code, id::NodeId};

use crate::poison::Poisoned;

/// Why a record was not stored.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JournalError {
    /// There is no room; nothing was stored, and appends work again when there is.
    #[error("the journal's disk is full; help: free some space")]
    DiskFull,
    /// The queue for the disk is full. Nothing of this record was written.
    #[error("the journal is busy; help: retry in {retry_after_ms} ms")]
    Busy {
        /// When to come back, in milliseconds.
        retry_after_ms: u32,
    },
    /// This record's write or sync failed: it may or may not appear after a restart.
    #[error("the journal could not be written: {0}; help: check the disk, then restart the node")]
    Io(Arc<io::Error>),
    /// An earlier write or sync failed; nothing of this record was written.
    #[error(transparent)]
    Poisoned(#[from] Poisoned),
    /// The record is larger than the journal takes; split the batch.
    #[error(
        "a record of {bytes} bytes exceeds the journal's limit of {limit}; help: split the batch"
    )]
    TooLarge {
        /// The size of the record in bytes.
        bytes: usize,
        /// The configured limit in bytes.
        limit: usize,
    },
    /// The journal is shutting down; nothing of this record was written.
    #[error("the journal is closed, because the node is stopping")]
    Closed,
}

impl JournalError {
    /// Whether nothing of the record was or ever will be stored.
    #[must_use]
    pub fn definite(&self) -> bool {
        !matches!(self, Self::Io(_))
    }

    /// The code that the writer gets. Only after a failed sync may the batch appear all the same.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::Busy { .. } => Code::Busy,
            Self::DiskFull => Code::DiskFull,
            Self::Poisoned(_) => Code::Poisoned,
            Self::TooLarge { .. } => Code::TooLarge,
            Self::Closed => Code::ShuttingDown,
            Self::Io(_) => Code::Io,
        }
    }
}

/// Why a journal could not be opened. Damaged records are not an error: see
/// [`Recovery`](super::Recovery).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JournalOpenError {
    /// The directory or a file in it could not be read or written.
    #[error("cannot open the journal at {path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The files belong to another node.
    #[error("{path} belongs to node id {found}, not {expected}")]
    OtherNode {
        /// The segment file.
        path: PathBuf,
        /// The node that the file names.
        found: NodeId,
        /// The node that tried to open it.
        expected: NodeId,
    },
    /// The files are of a newer version of Quorate.
    #[error("{path} has journal format {found}, newer than {known}")]
    NewerFormat {
        /// The segment file.
        path: PathBuf,
        /// The version in the file.
        found: u16,
        /// The newest version this program knows.
        known: u16,
    },
}

impl JournalOpenError {
    /// What the operator can do about the error, one remedy in each item.
    #[must_use]
    pub const fn advice(&self) -> &'static [&'static str] {
        match self {
            Self::Io { .. } => &[],
            Self::OtherNode { .. } => &["give this node its own data directory"],
            Self::NewerFormat { .. } => &["run a newer quorate"],
        }
    }
}
