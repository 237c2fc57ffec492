//! Errors of the shard store.
//!
//! Invariant: the type of an error says whether to wait, to give up, or to ask another owner; the text is for
//! people only.

use std::{io, path::PathBuf, sync::Arc};

use quorate_protocol::id::ShardId;

pub use crate::lmdb::EnvError;

/// Why a shard could not do something.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShardError {
    /// A file or directory.
    #[error("cannot {what} {}: {source}", path.display())]
    Io {
        /// What was tried.
        what: &'static str,
        /// With which file.
        path: PathBuf,
        /// The system's word.
        source: io::Error,
    },
    /// An LMDB environment.
    #[error(transparent)]
    Env(#[from] EnvError),
    /// A newer release wrote this directory; nothing in it was touched.
    #[error(
        "{} has shard format {found}, this release knows up to {supported}; start a newer release",
        path.display()
    )]
    NewerFormat {
        /// The shard's directory.
        path: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format this release knows.
        supported: u32,
    },
    /// Not a shard's directory, or a damaged one.
    #[error("{} is not a usable shard directory ({why}); a running node restores a damaged shard from its other owners, \
         and 'quorate status' shows how far it is", path.display())]
    BadDirectory {
        /// The directory.
        path: PathBuf,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The shard was dropped.
    #[error("shard {0} was dropped")]
    Gone(ShardId),
    /// A sync of the shard's environment failed, or its files are damaged; its journal records are kept.
    #[error("shard {shard} takes no writes: {cause}")]
    Poisoned {
        /// The shard.
        shard: ShardId,
        /// The first failure, and what helps.
        cause: Arc<str>,
    },
    /// Damaged data was removed from the shard during a read, which may therefore be incomplete.
    #[error(
        "damaged data was removed from shard {0} during the read; read from another owner, or try again"
    )]
    LostRows(ShardId),
    /// More rows than one ingest takes.
    #[error("rows of {bytes} bytes are too many for one ingest; give it {limit} bytes at a time")]
    TooManyRows {
        /// What they take in memory.
        bytes: usize,
        /// What they may take.
        limit: usize,
    },
    /// Merges are behind; ingests have to wait for them.
    #[error("shard {0} has too many runs that are not merged yet; it takes in rows again later")]
    TooManyRuns(ShardId),
    /// A digest was asked for in too small buckets.
    #[error("the digest has more than {limit} buckets; ask for larger ones or a shorter time")]
    TooManyBuckets {
        /// How many there may be.
        limit: usize,
    },
    /// The store was closed, or a task of it died.
    #[error("the shard store is closed")]
    Closed,
    /// A test asked for the operation to stop here.
    #[error("interrupted by a test")]
    Interrupted,
}

impl ShardError {
    /// Whether the same call may succeed later without anybody's help.
    #[must_use]
    pub const fn retryable(&self) -> bool {
        matches!(
            self,
            Self::Env(EnvError::Full { .. } | EnvError::ReadersFull { .. })
                | Self::Io { .. }
                | Self::TooManyRuns(_)
        )
    }

    /// Whether the disk has lost a part of the shard's file.
    pub(super) const fn is_unreadable(&self) -> bool {
        matches!(self, Self::Env(EnvError::Unreadable { .. }))
    }

    /// Whether the files of a shard are damaged for good, rather than of a newer format or on a disk that fails now.
    pub(super) fn is_damage(&self) -> bool {
        let other = matches!(self, Self::NewerFormat { .. } | Self::Env(EnvError::Sync { .. }));
        self.is_permanent() && !other
    }

    /// Whether it stands until somebody has seen to the files: they are damaged, or not ours, or may
    /// not be what was synced. Anything else may pass by itself.
    pub(super) fn is_permanent(&self) -> bool {
        match self {
            Self::BadDirectory { .. } | Self::NewerFormat { .. } => true,
            Self::Env(error) => error.is_permanent(),
            Self::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::NotADirectory | io::ErrorKind::IsADirectory)
            }
            _ => false,
        }
    }
}

/// Why a batch is not taken in right now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdmitError {
    /// Too much fresh data is waiting to be folded.
    #[error("too much unfolded data; retry in {retry_after_ms} ms")]
    Busy {
        /// When to come back, in milliseconds.
        retry_after_ms: u32,
    },
    /// What is stored of the shard could not be looked at since the start.
    #[error("shard {shard} cannot be opened yet; retry in {retry_after_ms} ms")]
    Unread {
        /// The shard.
        shard: ShardId,
        /// When to come back, in milliseconds.
        retry_after_ms: u32,
    },
    /// Folds of a shard fail, so its fresh data cannot leave memory.
    #[error("shard {shard} cannot be written to its file; 'quorate status' says why")]
    Stalled {
        /// The shard whose folds fail.
        shard: ShardId,
        /// Whether the cause is a full disk, or `max_map_bytes`.
        is_full: bool,
    },
    /// A sync of the shard's environment failed, or its files are damaged.
    #[error("shard {0} takes no writes; its node's log and 'quorate status' say what helps")]
    Poisoned(ShardId),
    /// The shard was dropped.
    #[error("shard {0} was dropped")]
    Gone(ShardId),
}

/// A late record for a dropped shard; it may be forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("shard {0} was dropped")]
pub struct ShardGone(pub ShardId);

/// Why a scan has an incomplete answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScanError {
    /// A stored block is damaged: its rows are missing here and must be read elsewhere. The scan
    /// can go on and yields what is intact.
    #[error(
        "shard {shard} lost rows of {} from {from} to {to} to a damaged block; 'quorate shard verify {shard}' says \
         what helps",
        key.escape_ascii()
    )]
    Damaged {
        /// The shard.
        shard: ShardId,
        /// The series.
        key: bytes::Bytes,
        /// First time that may be missing, in ns.
        from: i64,
        /// The time behind the last that may be missing, in ns.
        to: i64,
    },
    /// The scan cannot go on.
    #[error(transparent)]
    Shard(#[from] ShardError),
}

impl From<EnvError> for ScanError {
    fn from(error: EnvError) -> Self {
        Self::Shard(error.into())
    }
}

impl From<crate::executor::Stopped> for ShardError {
    fn from(_: crate::executor::Stopped) -> Self {
        Self::Closed
    }
}
