//! The error type of the hint queues and of the repair marks.
//!
//! Both stores return it in their public calls, so it lies below both. Its public path is
//! `handoff::HandoffError`.

use std::{io, sync::Arc};

use quorate_protocol::{
    code::Code,
    id::{NodeId, Sequence},
};

use crate::segment::writer::FlushError;

/// Why a hint was not kept, or a queue operation failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandoffError {
    /// The target's queue is at its limit; nothing was stored.
    #[error("the hint queue for node id {target} is full ({bytes} of {limit} bytes)")]
    QueueFull {
        /// The node the hint is for.
        target: NodeId,
        /// Bytes the queue occupies.
        bytes: u64,
        /// The configured limit.
        limit: u64,
    },
    /// All queues together are at their limit; nothing was stored.
    #[error("the hint queues of this node are full ({bytes} of {limit} bytes)")]
    TotalFull {
        /// Bytes the queues occupy.
        bytes: u64,
        /// The configured limit.
        limit: u64,
    },
    /// There is no room on the disk; nothing was stored, and hints work again when there is.
    #[error("the disk of the hint queues is full; help: free some space")]
    DiskFull,
    /// A write, sync or read failed; a hint may or may not appear.
    #[error("a hint queue could not be written or read: {0}; help: check the disk")]
    Io(Arc<io::Error>),
    /// The record is larger than a queue takes; nothing was stored.
    #[error("a hint of {bytes} bytes exceeds the limit of {limit}; help: split the batch")]
    TooLarge {
        /// The size of the record in bytes.
        bytes: usize,
        /// The configured limit in bytes.
        limit: usize,
    },
    /// There is no queue for this node.
    #[error("there is no hint queue for node id {0}")]
    NoQueue(NodeId),
    /// The record has reached its terminal state already, or was never given out.
    #[error("hint {sequence} for node id {target} is not pending")]
    NotPending {
        /// The node the hint is for.
        target: NodeId,
        /// Its place in the queue.
        sequence: Sequence,
    },
    /// The queues are shutting down; nothing was stored.
    #[error("the hint queues are closed, because the node is stopping")]
    Closed,
    /// The sender went away while its hint waited for room; nothing was stored.
    #[error("the request was cancelled before its hint was written to disk")]
    Unwanted,
    /// The queues take their share of the disk, and the rest is for the node's own copies; nothing
    /// was stored.
    #[error(
        "the hint queues of this node have used up their share of the disk ({bytes} of \
        {share} bytes)"
    )]
    ShareFull {
        /// Bytes the queues occupy.
        bytes: u64,
        /// The bytes that the free space of the disk allows.
        share: u64,
    },
}

impl HandoffError {
    /// Whether nothing of the hint was or ever will be stored.
    #[must_use]
    pub fn definite(&self) -> bool {
        !matches!(self, Self::Io(_))
    }

    /// The error code that a peer receives.
    #[doc(hidden)]
    pub const fn code(&self) -> Code {
        match self {
            Self::QueueFull { .. } | Self::TotalFull { .. } | Self::ShareFull { .. } => {
                Code::QueueFull
            }
            Self::DiskFull => Code::DiskFull,
            Self::TooLarge { .. } => Code::TooLarge,
            Self::Closed => Code::ShuttingDown,
            Self::Unwanted => Code::Cancelled,
            Self::Io(_) | Self::NoQueue(_) | Self::NotPending { .. } => Code::Io,
        }
    }
}

impl From<io::Error> for HandoffError {
    fn from(error: io::Error) -> Self {
        if crate::disk::is_full(&error) { Self::DiskFull } else { Self::Io(Arc::new(error)) }
    }
}

/// The error for a write that could not be flushed.
pub(crate) fn refused(error: FlushError) -> HandoffError {
    match error {
        FlushError::Full => HandoffError::DiskFull,
        FlushError::Failed(error) => HandoffError::from(error),
    }
}
