//! What a quorum write is given, and what it returns. A replica is named by its index among the
//! part's owners.
//!
//! Invariant: an answer counts as "not stored" only if its code proves that.

use std::time::Duration;

use quorate_protocol::{
    code::{
        Code,
        reaction::{CopyAction, HintAction, NodeCondition, Reaction},
    },
    consistency::Level,
    id::{BatchId, Epoch, MetaIndex, NodeId, Sequence, ShardId, Version},
    message::Answer,
};
use tokio::time::Instant;

use crate::{core::HealthRank, error::Certainty, history::Step, receipt::OwnerCopy};

/// The facts of one attempt that never change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) batch: BatchId,
    pub(crate) version: Version,
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
    /// The index of the map by which the part is addressed.
    pub(crate) meta_index: MetaIndex,
    pub(crate) level: Level,
    /// The number of nodes that shall keep a hint for an owner that is down.
    pub(crate) hint_copies: usize,
    pub(crate) deadline: Instant,
    /// Whether an earlier attempt may have stored the part.
    pub(crate) is_repeated: bool,
}

/// What the client knows at present. Asking changes nothing.
pub(crate) trait ClusterView {
    /// The nodes with a connection.
    fn live(&self) -> Vec<NodeId>;
    fn is_live(&self, node: NodeId) -> bool;
    fn rank(&self, node: NodeId) -> HealthRank;
    /// A shard's place in the newest map, or `None` if the shard is gone.
    fn placement(&self, shard: ShardId) -> Option<Placement>;
    /// How long a failure may wait for further refusals, to become definite.
    fn grace(&self) -> Duration;
    /// How long the transport may take to notice that a node has died.
    fn time_to_detect_death(&self, node: NodeId) -> Duration;
    /// Whether the connections have died while the process was suspended, and are being dialled
    /// again.
    fn is_redialling(&self) -> bool;
    /// Whether it is time to give up the copies of a write with this deadline.
    fn is_overdue(&self, deadline: Instant, now: Instant) -> bool;
    /// Whether the client is closed.
    fn is_closed(&self) -> bool;
}

/// The owners of a shard in one map.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    pub(crate) epoch: Epoch,
    pub(crate) meta_index: MetaIndex,
    pub(crate) owners: Vec<NodeId>,
}

/// Something that has happened to a quorum write.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Event {
    /// A [`Request`] has ended, with a result for everything in it.
    Answered {
        node: NodeId,
        copy: Option<(usize, Result<Stored, Failure>)>,
        hints: Vec<(usize, HintOutcome)>,
    },
    /// An [`Action::Mark`] has ended. `holder` is the node that keeps the mark, if any does.
    Marked { replica: usize, holder: Option<NodeId> },
    /// The level is reached, and the client needs the part's budget back or is closing. The
    /// requests that carry copies were dropped, and get no answer.
    Released,
    /// The time that the write has asked for has come.
    Timeout,
    /// The answer to [`Action::SettleVersion`]: the version that the part needs to win over earlier
    /// writes, and whether a deletion covers some of its rows.
    VersionSettled { version: Version, has_covered_rows: bool },
    /// An [`Action::AwaitRedial`] has ended.
    Redialled,
}

/// Something to do for a quorum write.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Send a request, and report [`Event::Answered`].
    Send(Request),
    /// Ask these nodes in turn to keep a repair mark, each for `timeout` at most, and report
    /// [`Event::Marked`].
    Mark { replica: usize, holders: Vec<NodeId>, timeout: Duration },
    /// Override the circuit breaker of an owner, because the level depends on its copy.
    Insist { replica: usize },
    /// Note a step of a copy.
    Record { replica: usize, step: Step },
    /// Note that a delivery to the owner has failed, and tell its circuit breaker if `is_faulty`.
    Failed { replica: usize, failure: Failure, is_faulty: bool },
    /// Note that a copy was refused for good.
    Refused { replica: usize, failure: Failure },
    /// Wait for new connections, at most until this time. The next event must be
    /// [`Event::Redialled`].
    AwaitRedial(Instant),
    /// The level is reached, so make the part's version final. The next event must be
    /// [`Event::VersionSettled`].
    SettleVersion,
    /// Answer the caller. The level is reached unless there is a `miss`. With `needs_version`, the
    /// caller must send the rows that no deletion covers again, with a higher version.
    Reply { copies: Vec<OwnerCopy>, miss: Option<Miss>, needs_version: bool },
    /// Begin a new attempt with this higher version, which answers the caller instead.
    Raise(Version),
    /// Begin a new attempt with these owners, which answers the caller instead.
    Redirect(Placement),
    /// Release the part's budget. This is the last action. `is_loss` means that a node keeps the
    /// part, but another owner has neither a copy, a hint nor a mark, because it was given up.
    Finish { is_loss: bool },
}

/// A request that takes the part to a node: as its own copy, as hints for other owners, or both.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) node: NodeId,
    /// The node's replica, if it shall store its copy.
    pub(crate) copy: Option<usize>,
    /// The replicas for which the node shall keep a hint, and why each needs one.
    pub(crate) hints: Vec<(usize, Code)>,
    /// Whether these hints may be the only copies of an acknowledged write.
    pub(crate) counts_hints: bool,
    pub(crate) deadline: Instant,
}

/// An owner's acknowledgement of its copy.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Stored {
    pub(crate) sequence: Sequence,
    /// Whether the owner has not synced the copy yet.
    pub(crate) buffered: bool,
}

/// Why a copy, or the whole part, was not acknowledged.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    pub(crate) may_be_stored: bool,
    pub(crate) retry_after: Duration,
    /// The index of the node's map, or 0 if the failure does not depend on a map.
    pub(crate) index: MetaIndex,
    pub(crate) cause: Cause,
}

/// The facts from which the message of a [`Failure`] is made.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Cause {
    /// This owner has answered its copy with an error.
    Answer(NodeId),
    /// A request has failed as a whole, with this text.
    Request(String),
    /// This owner has no connection.
    Down(NodeId),
    /// No node will keep a hint of the part.
    HintRefused,
    /// Nothing was sent, because so many owners are down.
    TooFewUp { down: usize },
    /// Only so many owners have stored the part in time.
    TooFewAnswers { stored: usize },
    /// All copies have ended short of the level, and none has failed.
    Unknown,
}

/// A node's answer to a hint.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) enum HintOutcome {
    /// The hint is durable, at this position of the node's queue.
    Kept(Sequence),
    NoSpace(Code),
    /// The shard's group is being ended early.
    GroupClosing,
    /// The part's version is too far ahead of the node's clock. The index is that of its map.
    TooEarly(MetaIndex),
    /// The node has refused the part itself, by its map with this index.
    Refused(Code, MetaIndex),
    Failed {
        code: Code,
        may_be_stored: bool,
    },
}

/// Why a part has not reached its level.
#[derive(Clone, Debug)]
pub(crate) struct Miss {
    pub(crate) failure: Failure,
    pub(crate) certainty: Certainty,
    /// Set if no node has the part or ever will, because its shard or group has changed. The value
    /// is the map index of that change.
    pub(crate) moved: Option<MetaIndex>,
    /// Whether full hint queues have kept the part from the level `any`.
    pub(crate) are_queues_full: bool,
}

impl Event {
    /// Whether the write may conclude from this event that a node is down.
    pub(super) const fn may_show_outage(&self) -> bool {
        match self {
            Self::Answered { copy, .. } => !matches!(copy, Some((_, Ok(_)))),
            Self::Marked { .. } | Self::Released | Self::Timeout => true,
            Self::VersionSettled { .. } | Self::Redialled => false,
        }
    }
}

impl Failure {
    /// A failure that has stored nothing.
    pub(crate) const fn new(code: Code, cause: Cause) -> Self {
        Self { code, may_be_stored: false, retry_after: Duration::ZERO, index: MetaIndex(0), cause }
    }

    /// Reads an owner's answer to its copy. `index` is the index of the owner's map.
    pub(crate) fn check(node: NodeId, answer: Answer, index: MetaIndex) -> Result<Sequence, Self> {
        let Some(code) = answer.error else { return Ok(answer.sequence) };
        Err(Self {
            code,
            may_be_stored: Reaction::to(code).may_be_stored,
            retry_after: Duration::from_millis(answer.retry_after_ms.into()),
            index,
            cause: Cause::Answer(node),
        })
    }

    pub(crate) const fn action(&self) -> CopyAction {
        Reaction::to(self.code).copy
    }

    /// Whether the owner has stored nothing, and may take the copy a little later.
    pub(crate) const fn is_busy(&self) -> bool {
        use CopyAction::{Retry, RetryInSameEpoch, RetryWhileOwner};
        !self.may_be_stored && matches!(self.action(), Retry | RetryWhileOwner | RetryInSameEpoch)
    }

    /// Whether the owner works, but has not taken the copy in time.
    pub(crate) const fn is_slow(&self) -> bool {
        self.is_busy() || matches!(Reaction::to(self.code).node, NodeCondition::Late)
    }

    /// Whether the owner has stopped taking writes, because its disk is unhealthy.
    pub(crate) const fn is_withdrawal(&self) -> bool {
        !self.may_be_stored && matches!(self.action(), CopyAction::AwaitDisk)
    }

    /// Whether the failure counts towards opening the owner's circuit breaker. A withdrawal does
    /// not, because the owner may be back at any moment.
    pub(crate) const fn opens_breaker(&self) -> bool {
        matches!(Reaction::to(self.code).node, NodeCondition::Faulty) && !self.is_withdrawal()
    }
}

impl HintOutcome {
    /// Reads a node's answer to a hint. `index` is the index of the node's map.
    pub(crate) const fn of(answer: Answer, index: MetaIndex) -> Self {
        let Some(code) = answer.error else { return Self::Kept(answer.sequence) };
        let Reaction { hint, may_be_stored, .. } = Reaction::to(code);
        match hint {
            HintAction::AskNext => Self::Failed { code, may_be_stored },
            HintAction::AskLater => Self::GroupClosing,
            HintAction::Mark => Self::NoSpace(code),
            HintAction::AskOthersOnce => Self::TooEarly(index),
            HintAction::End => Self::Refused(code, index),
        }
    }

    /// Whether the node can keep no hint at all, because it is down or its disk has failed.
    pub(crate) const fn is_node_out(self) -> bool {
        let (Self::NoSpace(code) | Self::Failed { code, .. }) = self else { return false };
        matches!(Reaction::to(code).node, NodeCondition::Down | NodeCondition::Faulty)
    }
}
