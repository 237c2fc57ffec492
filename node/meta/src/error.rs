//! Errors of the metadata store.
//!
//! Invariant: every error has a wire error code and says what to do next. The result of an applied
//! change is not an error but a [`quorate_protocol::change::Outcome`].

use quorate_protocol::{code::Code, encoding::EncodingError, id::NodeId};

use super::Peer;
use crate::lmdb::EnvError;

/// Why metadata could not do what it was asked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MetaError {
    /// A setting cannot work.
    #[error("metadata settings: {what}")]
    Config {
        /// The setting, and what is wrong with it.
        what: &'static str,
    },
    /// The node has neither bootstrapped nor joined yet.
    #[error("the metadata store has not started; help: bootstrap or join a cluster first")]
    NotStarted,
    /// Another node leads: ask that one.
    #[error("the metadata leader is the node at {}; help: ask that node", leader.addr)]
    Forward {
        /// The leader.
        leader: Peer,
    },
    /// Nobody is known to lead at the moment.
    #[error("no metadata leader is known")]
    NoLeader,
    /// No answer in time; a change may still be applied.
    #[error("the metadata request was not answered within the deadline")]
    Deadline,
    /// The encoded command is over the limit.
    #[error("metadata command of {bytes} bytes is over the limit of {limit}; help: split it")]
    TooLarge {
        /// Its size in bytes.
        bytes: usize,
        /// The largest size in bytes.
        limit: u32,
    },
    /// Members have said that they speak an earlier version, which does not know this change.
    #[error(
        "this change needs a later version than the one on {nodes}; help: upgrade every node first"
    )]
    Earlier {
        /// Their names.
        nodes: String,
    },
    /// It is not known yet whether members know this change.
    #[error(
        "every member must support this change, and {nodes} did not answer since the upgrade; \
         help: start them, or remove those that are gone with 'quorate node-ctl remove'"
    )]
    Unheard {
        /// Their names.
        nodes: String,
    },
    /// The change was asked for with a certificate that is revoked.
    #[error(
        "the certificate {serial} is revoked, and nothing was changed; help: ask an admin for a new one"
    )]
    Revoked {
        /// Its serial number.
        serial: String,
    },
    /// A message of a peer could not be read.
    #[error("malformed metadata message: {what}")]
    Malformed {
        /// Which part.
        what: &'static str,
    },
    /// The directory belongs to another node.
    #[error(
        "metadata directory belongs to node id {stored}, not {asked}; help: use its own directory"
    )]
    WrongNode {
        /// The node that owns the directory.
        stored: NodeId,
        /// The node that was asked to start.
        asked: NodeId,
    },
    /// The outcome of the first commands was a refusal.
    #[error("bootstrap refused: {detail}")]
    Refused {
        /// The error code of the refusal.
        code: Code,
        /// One line for people.
        detail: String,
    },
    /// The disk is full or failing. Metadata resumes by itself when the disk recovers.
    #[error(
        "this node cannot write its metadata until its disk recovers; help: see 'quorate status'"
    )]
    Disk,
    /// The environment or its content failed.
    #[error("metadata store: {0}")]
    Store(#[from] StoreError),
    /// The Raft group has stopped, after a failure of the store or because of a shutdown.
    #[error("metadata has stopped: {0}")]
    Stopped(String),
}

impl MetaError {
    /// The code that goes over the wire.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::Config { .. } | Self::WrongNode { .. } => Code::Invalid,
            Self::NotStarted | Self::Unheard { .. } => Code::NotReady,
            Self::Earlier { .. } => Code::Unsupported,
            Self::Forward { .. } | Self::NoLeader => Code::NoLeader,
            Self::Revoked { .. } => Code::Unauthorised,
            Self::Deadline => Code::DeadlineExceeded,
            Self::TooLarge { .. } => Code::TooLarge,
            Self::Malformed { .. } => Code::Malformed,
            Self::Refused { code, .. } => *code,
            Self::Disk => Code::DiskFull,
            Self::Store(_) => Code::Io,
            Self::Stopped(_) => Code::ShuttingDown,
        }
    }
}

/// Why the metadata environment could not be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// LMDB failed.
    #[error(transparent)]
    Lmdb(#[from] heed::Error),
    /// The environment could not be opened, read or written.
    #[error(transparent)]
    Env(#[from] EnvError),
    /// The directory could not be made.
    #[error("{0}")]
    Directory(#[from] std::io::Error),
    /// A checksum or an invariant does not hold.
    #[error(
        "the metadata has a corrupt {what}; help: restart the node to restore the metadata from \
         its second copy or the other members"
    )]
    Corrupt {
        /// Which record.
        what: &'static str,
    },
    /// A record could not be read or made.
    #[error("{what}: {source}")]
    Codec {
        /// Which record.
        what: &'static str,
        /// The error of the codec.
        source: EncodingError,
    },
    /// Written by another version of the software.
    #[error("metadata format {found} is not supported: this version reads {expected}")]
    Format {
        /// The format of the directory.
        found: u16,
        /// The format that this version reads.
        expected: u16,
    },
    /// A blocking task ended without a result.
    #[error("metadata task was cancelled by a shutdown")]
    Cancelled,
}

impl StoreError {
    /// Whether the error is transient: a retry may succeed, at most after disk space has been
    /// freed.
    pub(super) const fn is_transient(&self) -> bool {
        match self {
            // Nothing was committed, and a retry writes and syncs the whole transaction again.
            Self::Env(EnvError::Sync { .. }) => true,
            Self::Env(error) => !error.is_permanent(),
            _ => false,
        }
    }
}

impl From<crate::executor::Stopped> for StoreError {
    fn from(_: crate::executor::Stopped) -> Self {
        Self::Cancelled
    }
}
