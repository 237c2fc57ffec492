//! The error of waiting for a write to reach every owner.
//!
//! Invariant: a message never prints a bare node id, which people would mistake for a name ("node
//! 3" for n3).

use std::fmt;

use quorate_protocol::{
    id::{NodeId, ShardId},
    map::ClusterMap,
};

use super::{advice::Advice, explanation::write_advice};

/// Why an owner does not have its copy. [`Self::pending`] says whether the copy may still arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Lacking {
    /// The owner has permanently refused the hint. The node that keeps the hint has set it aside,
    /// until an operator retries or drops it.
    Quarantined {
        /// The node that keeps the hint.
        holder: NodeId,
    },
    /// The hint was dropped, by an operator or with the shard.
    Discarded {
        /// The node that kept the hint.
        holder: NodeId,
    },
    /// The hint grew too old, and left a repair mark.
    Expired {
        /// The node that kept the hint.
        holder: NodeId,
    },
    /// The copy has no hint, only a repair mark.
    Marked {
        /// The node that keeps the mark.
        holder: NodeId,
    },
    /// The owner has permanently refused the copy, or the copy was never sent because the level was
    /// out of reach.
    Refused,
    /// The client gave the copy up, or was closed or lost its runtime before it knew the result.
    Abandoned,
    /// The holder of the last hint has left the cluster. If it gave the hint to another node, the
    /// copy may still arrive, but the client cannot find that out.
    HolderGone {
        /// The node that kept the hint.
        holder: NodeId,
    },
    /// Timeout: the hint waits on its holder.
    Waiting {
        /// The node that keeps the hint.
        holder: NodeId,
    },
    /// The wait has timed out, and the owner does not have the same data as the other owners yet.
    /// The node that kept the hint has passed it on to another node, or no longer knows of it.
    OnItsWay {
        /// The node that kept the hint.
        holder: NodeId,
    },
    /// Timeout: the holder does not answer.
    HolderSilent {
        /// The node that keeps the hint.
        holder: NodeId,
    },
    /// Timeout: this client is still sending the copy.
    UnderWay,
    /// Timeout: the node became an owner after the write, and does not have the same data as the
    /// others yet.
    NewOwner,
}

impl Lacking {
    /// Whether the copy may still arrive without any action.
    #[must_use]
    pub const fn pending(self) -> bool {
        matches!(
            self,
            Self::Waiting { .. }
                | Self::OnItsWay { .. }
                | Self::HolderSilent { .. }
                | Self::UnderWay
                | Self::NewOwner
        )
    }

    fn advice(self) -> Vec<Advice> {
        let remedy = match self {
            Self::Quarantined { .. } => "see 'quorate hints show', then retry or drop the hint",
            Self::Discarded { .. } => "retry the write if the points are still needed",
            Self::Expired { .. } | Self::Marked { .. } => {
                "send the batch again, or wait for repair"
            }
            Self::HolderGone { .. } | Self::Abandoned => "send the batch again",
            _ => return Vec::new(),
        };
        vec![Advice::other(remedy)]
    }

    fn describe(self, name: &dyn Fn(NodeId) -> String) -> String {
        match self {
            Self::Quarantined { holder } => {
                format!("node {} has quarantined its hint", name(holder))
            }
            Self::Discarded { holder } => format!("its hint on node {} was dropped", name(holder)),
            Self::Expired { holder } => format!("its hint on node {} has expired", name(holder)),
            Self::Marked { holder } => format!(
                "node {} kept no hint, and has only noted that the shard needs a repair",
                name(holder)
            ),
            Self::HolderGone { holder } => {
                format!("node {}, which kept its hint, is no longer a member", name(holder))
            }
            Self::Waiting { holder } => format!("its hint still waits on node {}", name(holder)),
            Self::OnItsWay { holder } => {
                format!("node {} has passed its hint on to another node", name(holder))
            }
            Self::HolderSilent { holder } => {
                format!("node {}, which keeps its hint, does not answer", name(holder))
            }
            Self::Refused => "the node refused the write, or it was never sent".to_owned(),
            Self::Abandoned => {
                "the client abandoned the write, was closed, or lost its Tokio runtime".to_owned()
            }
            Self::UnderWay => "the client is still sending the write".to_owned(),
            Self::NewOwner => "the node became a replica after the write".to_owned(),
        }
    }
}

impl fmt::Display for Lacking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(&|node| ClusterMap::default().name_of(node)))?;
        write_advice(f, || self.advice())
    }
}

impl std::error::Error for Lacking {}

/// An owner does not have its copy of a part. `{}` refers to nodes by id, and [`Self::describe`] by
/// name.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotConverged {
    /// The owner that lacks the copy.
    pub owner: NodeId,
    /// The part's shard.
    pub shard: ShardId,
    /// Why the owner lacks the copy.
    pub reason: Lacking,
}

impl fmt::Display for NotConverged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(&ClusterMap::default()))?;
        write_advice(f, || self.advice())
    }
}

impl std::error::Error for NotConverged {}

impl NotConverged {
    /// What may bring the copy to its owner. The list is empty if waiting is enough.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        self.reason.advice()
    }

    /// The message of this error, with the names that the nodes have in `map`, usually
    /// [`Client::map`](crate::Client::map).
    #[must_use]
    pub fn describe(&self, map: &ClusterMap) -> String {
        let owner = map.name_of(self.owner);
        let reason = self.reason.describe(&|node| map.name_of(node));
        format!("node {owner} does not have the write to shard {}: {reason}", self.shard)
    }
}
