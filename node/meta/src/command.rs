//! The commands in the metadata's Raft log, and the type configuration for openraft.
//!
//! Invariant: a command carries everything that is needed to apply it, including the proposer's
//! time, so applying it is deterministic. Commands are stored in logs on disk, so their encoding is
//! only ever extended at the end (vectors in `docs/spec/metadata.md`).

use quorate_protocol::change::{Change, Outcome};
use serde::{Deserialize, Serialize};

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogCommand {
    /// The proposing leader's wall clock, ns since the Unix epoch.
    pub(super) at_ns: u64,
    /// The proposed change.
    pub(super) change: Change,
}

/// The result of applying an entry. Raft's own entries give [`Outcome::Done`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AppliedEntry {
    /// Index of the entry.
    pub(super) index: u64,
    /// The outcome of its command.
    pub(super) outcome: Outcome,
}

openraft::declare_raft_types!(
    /// openraft with our commands; node ids are [`quorate_protocol::id::NodeId`]s.
    pub(super) Types:
        D = LogCommand,
        R = AppliedEntry,
        NodeId = u64,
        Node = openraft::BasicNode,
        SnapshotData = Vec<u8>
);

pub(super) type MetaRaft = openraft::Raft<Types>;
pub(super) type MetaLogEntry = openraft::Entry<Types>;
pub(super) type LogId = openraft::LogId<u64>;
pub(super) type TermVote = openraft::Vote<u64>;
pub(super) type RaftMembership = openraft::StoredMembership<u64, openraft::BasicNode>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<u64, openraft::BasicNode>;
pub(super) type StorageError = openraft::StorageError<u64>;
