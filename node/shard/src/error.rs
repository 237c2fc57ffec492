//! Errors of the shard store.
//!
//! Invariant: the variant of an error tells the caller whether to wait, to give up, or to ask
//! another owner. The text is only for people.

use std::{io, path::PathBuf, sync::Arc};

use quorate_protocol::id::ShardId;

pub use crate::lmdb::EnvError;

/// Why an operation on a shard failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShardError {
    /// An operation on a file or directory failed.
    #[error("cannot {what} {}: {source}", path.display())]
    Io {
        /// The operation, as a verb.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// LMDB failed.
    #[error(transparent)]
    Env(#[from] EnvError),
    /// A newer release wrote this directory. It was left unchanged.
    #[error(
        "{} has shard format {found}, this release knows up to {supported}; help: start a newer release",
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
    /// The directory is damaged, or does not belong to a shard.
    #[error("{} is not a usable shard directory ({why}); a running node restores it from the other \
         replicas; help: 'quorate status' shows the progress", path.display())]
    BadDirectory {
        /// The directory.
        path: PathBuf,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The shard was dropped.
    #[error("shard {0} was dropped")]
    Gone(ShardId),
    /// A sync of the shard's environment failed, or its files are damaged; its journal records are
    /// kept.
    #[error("shard {shard} takes no writes: {cause}")]
    Poisoned {
        /// The shard.
        shard: ShardId,
        /// The first failure, with advice for the operator.
        cause: Arc<str>,
    },
    /// Damaged data was removed from the shard during a read, which may therefore be incomplete.
    #[error(
        "damaged data was removed from shard {0} during the read; help: read from another replica, or \
         try again"
    )]
    LostRows(ShardId),
    /// An ingest was given too many rows.
    #[error(
        "{bytes} bytes of rows are too many for one bulk write; help: send at most {limit} bytes at a \
         time"
    )]
    TooManyRows {
        /// The size of the rows in memory.
        bytes: usize,
        /// The maximum size.
        limit: usize,
    },
    /// Merges are behind; ingests have to wait for them.
    #[error("the compaction of shard {0} is behind; help: retry when the backlog has cleared")]
    TooManyRuns(ShardId),
    /// The requested digest has too many buckets.
    #[error(
        "the digest has more than {limit} buckets; help: ask for larger buckets or a shorter time range"
    )]
    TooManyBuckets {
        /// The maximum number of buckets.
        limit: usize,
    },
    /// A reader wants the rows of a point with their versions in one block, and they have too many
    /// cells for that.
    #[error(
        "a point in shard {0} was written in too many parts for this kind of read; help: ask for \
         fewer fields"
    )]
    PointOfManyWrites(ShardId),
    /// A new block has failed the checks of a reader, so its run was not made live. The shard is
    /// unchanged.
    #[error(
        "a newly encoded block was not stored, because decoding it failed ({0}); help: please report \
         this bug"
    )]
    UnreadableBlock(String),
    /// The file of a shard has changed while it was being sent.
    #[error("the file of shard {0} has changed during its transfer; help: restart the transfer")]
    ImageChanged(ShardId),
    /// A received file is damaged, or does not belong into its shard. The shard is unchanged.
    #[error("the file for shard {shard} is refused: {why}")]
    BadImage {
        /// The shard.
        shard: ShardId,
        /// What is wrong with the file.
        why: String,
    },
    /// A received file would replace stored rows.
    #[error("shard {0} already has rows, and a received file cannot replace them")]
    NotEmpty(ShardId),
    /// The store was closed, or one of its tasks panicked.
    #[error("the shard store is closed")]
    Closed,
    /// A test asked for the operation to stop here.
    #[error("interrupted by a test")]
    Interrupted,
}

impl ShardError {
    /// Whether the same call may succeed later without an operator's help.
    #[must_use]
    pub const fn retryable(&self) -> bool {
        matches!(
            self,
            Self::Env(EnvError::Full { .. } | EnvError::ReadersFull { .. })
                | Self::Io { .. }
                | Self::TooManyRuns(_)
        )
    }

    /// Whether the disk is full, or the shard has reached `max_map_bytes`.
    pub(super) fn is_full(&self) -> bool {
        matches!(self, Self::Env(EnvError::Full { .. }))
            || matches!(self, Self::Io { source, .. } if crate::disk::is_full(source))
    }

    /// Whether the disk cannot read a part of the shard's file.
    pub(super) const fn is_unreadable(&self) -> bool {
        matches!(self, Self::Env(EnvError::Unreadable { .. }))
    }

    /// Whether the files of a shard are permanently damaged. A newer format and a failed sync do
    /// not count as damage.
    pub(super) fn is_damage(&self) -> bool {
        let other = matches!(self, Self::NewerFormat { .. } | Self::Env(EnvError::Sync { .. }));
        self.is_permanent() && !other
    }

    /// Whether the error lasts until the files are replaced or recovered: they are damaged, have a
    /// newer format, or could not be synced. Any other error may go away by itself.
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

/// Why the store does not admit a batch now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdmitError {
    /// Too much fresh data is waiting to be folded.
    #[error(
        "too much data is waiting to be written to the shards' files; help: retry in {retry_after_ms} ms"
    )]
    Busy {
        /// How long to wait before a retry, in milliseconds.
        retry_after_ms: u32,
    },
    /// The shard's files could not be opened since the node started.
    #[error("shard {shard} cannot be opened yet; help: retry in {retry_after_ms} ms")]
    Unread {
        /// The shard.
        shard: ShardId,
        /// How long to wait before a retry, in milliseconds.
        retry_after_ms: u32,
    },
    /// Folds of a shard fail or hang, so its fresh data cannot leave memory.
    #[error("shard {shard} cannot be written to its file; help: 'quorate status' says why")]
    Stalled {
        /// The shard that cannot be folded.
        shard: ShardId,
        /// Whether the cause is a full disk, or `max_map_bytes`.
        is_full: bool,
    },
    /// A sync of the shard's environment failed, or its files are damaged.
    #[error(
        "shard {0} takes no writes; help: see its node's log and 'quorate status' for what to do"
    )]
    Poisoned(ShardId),
    /// The shard was dropped.
    #[error("shard {0} was dropped")]
    Gone(ShardId),
}

/// A record arrived for a shard that was dropped. The journal may forget it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("shard {0} was dropped")]
pub struct ShardGone(pub ShardId);

/// Why a scan has an incomplete answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScanError {
    /// A stored block is damaged, so its rows must be read from another owner. The scan can
    /// continue with the intact blocks.
    #[error(
        "shard {shard} has a damaged block, so rows of series {} between timestamps {from} and \
         {to} are unreadable; help: run 'quorate shard verify {shard}' for repair advice",
        key.escape_ascii()
    )]
    Damaged {
        /// The shard.
        shard: ShardId,
        /// The series.
        key: bytes::Bytes,
        /// The start of the time range that may be missing, in ns.
        from: i64,
        /// The end of that time range, exclusive, in ns.
        to: i64,
    },
    /// The scan cannot continue.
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
