//! The survey, a request that returns the status of all members. Any node answers it, by collecting
//! a report from each member.
//!
//! Invariants: the answer has one entry for each member in the answering node's map, with that
//! member's report or with the reason why there is none. So a member that is down affects only its
//! own entry. A member's report is passed on as the bytes that it sent. Each section of a report
//! has a length prefix, so that later versions can extend it.

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Comparisons, NodeStatus, ShardState};
use crate::{
    encoding::{self, EncodingError},
    id::{MetaIndex, NodeId, ShardId},
};

/// Asks a node for the state of all members, which it collects from them. Op `0x0055`, on its own
/// stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// Time that members have to answer, in milliseconds.
    pub deadline_ms: u32,
    /// Whether another node has forwarded the request. The receiver then reports only on itself.
    pub forwarded: bool,
}

/// The answer to `Survey`. The payload is a postcard-encoded list of [`Member`], ascending by node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Surveyed {
    /// The node that was asked.
    pub node: NodeId,
    /// The index of the map from which the list of members was taken.
    pub meta_index: MetaIndex,
}

/// A warning about a node that an operator should see. Most notices call for an action, and the
/// others are only informational.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// The kind of condition, as a short and stable identifier for programs and metric labels.
    pub kind: String,
    /// A human-readable line, which ends with the command to run.
    pub detail: String,
    /// Whether this condition prevents the node from doing some of its work.
    pub stops: bool,
}

impl Notice {
    /// Whether the notice is only informational and needs no action from an operator.
    #[doc(hidden)]
    #[must_use]
    pub fn is_information(&self) -> bool {
        matches!(
            self.kind.as_str(),
            "clock_jump"
                | "copy_kept"
                | "field_inventory"
                | "group_held"
                | "refilling"
                | "restoring"
                | "slow_node"
                | "slow_reads"
                | "versions_ahead"
        )
    }
}

/// The anonymous memory of a node's process, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUse {
    /// The memory limit of the process.
    pub limit: u64,
    /// The memory that the process uses, or 0 if the system does not report it.
    pub used: u64,
}

/// Why the gateway in a node's process serves everybody without a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub enum OpenGateway {
    /// Its operator has asked for that.
    Chosen,
    /// Only `auth-enabled = false` in InfluxDB's file says so. Many files have that default without
    /// their owner's choice.
    ByInfluxFile,
}

/// One member's entry in a survey: its encoded report, or the reason why there is none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member.
    pub node: NodeId,
    /// A human-readable reason if the member did not answer. The remaining fields are then empty.
    pub failure: Option<String>,
    /// A postcard-encoded [`NodeStatus`]. It is followed by a list of [`Notice`] and a list of the
    /// names of joining nodes. A [`MemoryUse`] may follow.
    pub status: Bytes,
    /// A postcard-encoded list of [`ShardState`], ascending by shard. [`Comparisons`] may follow
    /// it.
    pub shards: Bytes,
    /// A postcard-encoded list of [`Lacking`], ascending by shard and owner. Two more lists may
    /// follow, with one entry for each node that the member keeps hints for. The first has the
    /// bytes of pending hints, and the second the number of quarantined hints. The reason why
    /// the member's gateway is open may follow them.
    pub lacking: Bytes,
}

/// The hints and repair marks that the reporting node holds for one owner of a shard. They show
/// that the owner is missing data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lacking {
    /// The shard; 0 for hints whose shards are not known.
    pub shard: ShardId,
    /// The owner that lacks points.
    pub owner: NodeId,
    /// Pending hints.
    pub hints: u64,
    /// Repair marks.
    pub marks: u64,
}

/// What one member said about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberReport {
    /// The member's status.
    pub status: NodeStatus,
    /// The size and state of each of the member's shards.
    pub shards: Vec<ShardState>,
    /// The hints and repair marks that the member holds for other owners.
    pub lacking: Vec<Lacking>,
    /// The node's warnings for operators.
    pub notices: Vec<Notice>,
    /// The names of the nodes that, as far as the member knows, have begun to join the cluster and
    /// have not finished.
    pub joining: Vec<String>,
    /// How far the node has got in comparing its shards with their other owners (anti-entropy). It
    /// is `None` if the node does not compare them.
    pub comparisons: Option<Comparisons>,
    /// The memory of the node's process. It is `None` if the process has no limit.
    pub memory: Option<MemoryUse>,
    /// For each node that the member keeps hints for, the size of that queue in bytes, counted from
    /// the oldest pending hint.
    #[doc(hidden)]
    pub pending_bytes: Vec<(NodeId, u64)>,
    /// For each node that the member keeps hints for, the number of those hints that are now in
    /// quarantine (damaged, or refused for good). A queue is left out until that number has been
    /// counted.
    #[doc(hidden)]
    pub in_quarantine: Vec<(NodeId, u64)>,
    /// Why the member's gateway needs no login, if it has such a gateway.
    #[doc(hidden)]
    pub open_gateway: Option<OpenGateway>,
}

impl Member {
    /// Creates the entry for a member that has answered.
    ///
    /// # Errors
    /// If something cannot be encoded.
    pub fn answered(report: &MemberReport) -> Result<Self, EncodingError> {
        let mut status = encoding::to_vec(&(&report.status, &report.notices, &report.joining))?;
        if let Some(memory) = &report.memory {
            status = encoding::to_extend(memory, status)?;
        }

        let mut shards = encoding::to_vec(&report.shards)?;
        if let Some(comparisons) = &report.comparisons {
            shards = encoding::to_extend(comparisons, shards)?;
        }
        let mut lacking = encoding::to_vec(&report.lacking)?;
        let has_queues = !report.pending_bytes.is_empty() || !report.in_quarantine.is_empty();
        if has_queues || report.open_gateway.is_some() {
            lacking =
                encoding::to_extend(&(&report.pending_bytes, &report.in_quarantine), lacking)?;
        }
        if let Some(open_gateway) = &report.open_gateway {
            lacking = encoding::to_extend(open_gateway, lacking)?;
        }
        Ok(Self {
            node: report.status.node,
            failure: None,
            status: status.into(),
            shards: shards.into(),
            lacking: lacking.into(),
        })
    }

    /// Creates the entry for a member that has not answered.
    #[must_use]
    pub fn silent(node: NodeId, why: impl Into<String>) -> Self {
        let nothing = Bytes::new;
        let failure = Some(why.into());
        Self { node, failure, status: nothing(), shards: nothing(), lacking: nothing() }
    }

    /// Decodes the member's report.
    ///
    /// # Errors
    /// Returns a human-readable reason if the member did not answer, or if its report cannot be
    /// decoded.
    pub fn report(&self) -> Result<MemberReport, String> {
        if let Some(why) = &self.failure {
            return Err(why.clone());
        }

        let (status, more) = read("status", &self.status)?;
        let (notices, more) = read("notices", more)?;
        let (joining, more) = read("joining nodes", more)?;
        let memory = if more.is_empty() { None } else { Some(read("memory", more)?.0) };

        let (shards, more) = read("list of shards", &self.shards)?;
        let comparisons = if more.is_empty() { None } else { Some(read("comparisons", more)?.0) };

        let (lacking, more) = read("list of pending repairs", &self.lacking)?;
        let ((pending_bytes, in_quarantine), more) = if more.is_empty() {
            ((Vec::new(), Vec::new()), more)
        } else {
            read("hint queues", more)?
        };
        let open_gateway = if more.is_empty() { None } else { Some(read("gateway", more)?.0) };

        Ok(MemberReport {
            status,
            shards,
            comparisons,
            lacking,
            notices,
            joining,
            memory,
            pending_bytes,
            in_quarantine,
            open_gateway,
        })
    }
}

/// Decodes the value at the start of `bytes`. Also returns the remaining bytes, which a later
/// version may have appended.
fn read<'a, T: DeserializeOwned>(what: &str, bytes: &'a [u8]) -> Result<(T, &'a [u8]), String> {
    encoding::take_from_bytes(bytes).map_err(|error| format!("its {what} cannot be read: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::RaftRole;

    fn report() -> MemberReport {
        let status = NodeStatus {
            node: NodeId(3),
            role: RaftRole::Follower,
            leader: None,
            meta_index: MetaIndex(5),
            poisoned: false,
            fresh_bytes: 0,
            journal_bytes: 0,
            queues: Vec::new(),
            version: "1".to_owned(),
            sync_interval_ms: 0,
            log_index: 5,
            applied_index: 5,
            certificate_expires_s: 9,
        };

        let lacking = Lacking { shard: ShardId(7), owner: NodeId(2), hints: 1, marks: 0 };
        let notice =
            Notice { kind: "clock".to_owned(), detail: "it is slow".to_owned(), stops: false };
        MemberReport {
            status,
            shards: Vec::new(),
            lacking: vec![lacking],
            notices: vec![notice],
            joining: vec!["n9".to_owned()],
            comparisons: Some(Comparisons { unheard: vec![NodeId(2)], shards: Vec::new() }),
            memory: Some(MemoryUse { limit: 256 << 20, used: 30 << 20 }),
            pending_bytes: vec![(NodeId(2), 90)],
            in_quarantine: vec![(NodeId(2), 4)],
            open_gateway: Some(OpenGateway::ByInfluxFile),
        }
    }

    #[test]
    fn a_member_says_what_it_said_or_why_it_did_not() {
        let member = Member::answered(&report()).unwrap();
        assert_eq!((member.node, member.report()), (NodeId(3), Ok(report())));
        let silent = Member::silent(NodeId(4), "down");
        assert_eq!(silent.report(), Err("down".to_owned()));
        let cut = Member { status: member.status.slice(..3), ..member };
        assert!(cut.report().unwrap_err().contains("status cannot be read"));
    }

    #[test]
    fn a_report_needs_none_of_its_optional_parts() {
        let bare = MemberReport {
            comparisons: None,
            memory: None,
            pending_bytes: Vec::new(),
            in_quarantine: Vec::new(),
            open_gateway: None,
            ..report()
        };
        let uncounted = MemberReport { in_quarantine: Vec::new(), open_gateway: None, ..report() };
        for report in [bare, uncounted] {
            assert_eq!(Member::answered(&report).unwrap().report(), Ok(report));
        }
    }

    /// A report from a later version has extra bytes, which must not corrupt the entries after it.
    #[test]
    fn parts_may_grow() {
        let mut later = Member::answered(&report()).unwrap();
        for part in [&mut later.status, &mut later.shards, &mut later.lacking] {
            *part = [&part[..], &[1, 2, 3]].concat().into();
        }
        let list = [later, Member::silent(NodeId(4), "down")];
        let bytes = postcard::to_vec(&list[..]).unwrap();
        let read: Vec<Member> = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(read[0].report(), Ok(report()));
        assert_eq!(read[1].node, NodeId(4));
    }
}
