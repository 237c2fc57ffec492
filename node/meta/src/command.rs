//! The commands in the metadata's Raft log, and the type configuration for openraft.
//!
//! Invariant: a command carries everything that is needed to apply it, including the proposer's
//! time, so applying it is deterministic. Commands are stored in logs on disk, so their encoding is
//! only ever extended at the end (vectors in `docs/spec/metadata.md`).

use std::fmt;

use openraft::type_config::alias;
use quorate_protocol::change::{Change, Outcome};
use serde::{Deserialize, Serialize};

use super::machine::MapStateMachine;

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogCommand {
    /// The proposing leader's wall clock, ns since the Unix epoch.
    pub(super) at_ns: u64,
    /// The proposed change.
    pub(super) change: Change,
}

/// openraft's traces show this. It omits the change, which may be large or hold a secret's hash.
impl fmt::Display for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} ns", self.at_ns)
    }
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
        LeaderId = LeaderId,
);

/// Leaders are ordered by term and then by node id, so two candidates of one term cannot tie.
pub(super) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub(super) type MetaRaft = openraft::Raft<Types, MapStateMachine>;
pub(super) type MetaLogEntry = alias::EntryOf<Types>;
pub(super) type LogId = alias::LogIdOf<Types>;
pub(super) type TermVote = openraft::Vote<LeaderId>;
pub(super) type RaftMembership = alias::StoredMembershipOf<Types>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub(super) type Snapshot = alias::SnapshotOf<Types, Vec<u8>>;
