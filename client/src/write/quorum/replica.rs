//! What a quorum write knows about one owner's copy. The header of [`super`] has the diagram of its
//! states.
//!
//! Invariant: receipts and their later progress are derived from this record, and from no other.

use std::{collections::VecDeque, time::Duration};

use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId, Sequence},
};
use quorate_transport::backoff::Backoff;
use tokio::time::Instant;

use super::{Failure, HintOutcome, RETRY_PAUSE, Stored, takes_hint};
use crate::receipt::{CopyState, OwnerCopy, copy_progress::ReplicaWriteProgress};

/// The first pause before an owner that has withdrawn is asked again. It is long, because each
/// attempt sends the whole part.
const WITHDRAWN_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// One owner of the part's shard.
#[derive(Clone, Debug)]
pub(super) struct Replica {
    pub(super) node: NodeId,
    pub(super) state: State,
    /// The holder and the position of each hint for this owner.
    pub(super) hints: Vec<(NodeId, Sequence)>,
    /// The number of hints for this owner that are in flight, or wait for a retry of the copy with
    /// which they travel.
    pub(super) open_hints: usize,
    /// Whether the owner is still to be sent its copy if the level depends on it.
    pub(super) is_standby: bool,
    /// Whether the level `any` can no longer count on a hint for this owner.
    pub(super) lacks_holder: bool,
    /// Why the owner needs a hint, for the write's history.
    pub(super) why: Code,
    pub(super) withdrawn_pauses: Backoff,
    pub(super) hint_pauses: Backoff,
}

/// The state of one owner's copy.
#[derive(Clone, Debug, Hash)]
pub(super) enum State {
    /// The copy is in flight.
    Sending(Delivery),
    /// The owner cannot take the copy just now, and is asked again until the deadline.
    Busy { delivery: Delivery, until: Instant },
    /// The owner takes no writes, because its disk is unhealthy. It may be back at any moment, so
    /// it is asked again for as long as the level depends on it.
    Withdrawn { delivery: Delivery, until: Instant, failure: Failure },
    /// Other nodes are being asked to keep a hint.
    Hinting(HintRound),
    /// No node takes a hint at the moment. After the pause, the owner is tried again if it is live.
    NoHolder { until: Instant },
    /// Other owners are being asked to keep a repair mark. If none does, the round goes on.
    Marking(HintRound),
    /// The owner has refused the part because of its own clock, limit or map. The other owners'
    /// answers decide whether it still needs the part.
    Objecting(Code),
    /// The owners that have the part are being asked to keep a repair mark for an objecting one.
    MarkingObjection,

    /// The owner has the part.
    Stored(Stored),
    /// As many nodes keep a hint as are wanted, or as can be had.
    Hinted,
    /// Another owner keeps a repair mark.
    Marked { holder: NodeId },
    /// The copy was refused for good, or the part was never sent.
    Refused,
    /// No node has taken the copy within `abandon_after`, or before the client was closed.
    GivenUp,
    /// The node is no longer an owner, the part has failed definitely, or another attempt has taken
    /// it over.
    Unneeded,
}

/// The sending of a copy to its owner, with its retries.
#[derive(Clone, Debug, Hash)]
pub(super) struct Delivery {
    /// The replicas whose hints travel with the copy.
    pub(super) hints: Vec<usize>,
    pub(super) deadline: Instant,
    /// Whether no hint has been tried for this owner yet.
    pub(super) is_first: bool,
}

/// One pass over the nodes that may keep a hint, and what they have answered.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct HintRound {
    /// The nodes that have not been asked yet, best first.
    pub(super) candidates: VecDeque<NodeId>,
    /// Whether the next round needs no pause, because this one has made progress or not begun.
    pub(super) is_followed_at_once: bool,
    /// The node that has just had no space for the hint.
    pub(super) full_node: Option<NodeId>,
    pub(super) has_met_full_queue: bool,
    /// Whether the shard group is being ended early. It will soon be known whether the part still
    /// belongs to it.
    pub(super) is_group_closing: bool,
    /// The map index of a node that finds the part's version too far ahead. Its own clock may be
    /// wrong, so the others are asked too.
    pub(super) too_early: Option<MetaIndex>,
    /// A refusal that holds for every node, with the index of the refusing node's map.
    pub(super) refusal: Option<(Code, MetaIndex)>,
}

impl Replica {
    /// An owner needs a hint until it is sent its copy.
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            state: State::Hinting(HintRound::upcoming()),
            hints: Vec::new(),
            open_hints: 0,
            is_standby: false,
            lacks_holder: false,
            why: Code::Unavailable,
            withdrawn_pauses: Backoff::new(WITHDRAWN_PAUSE, LONGEST_PAUSE),
            hint_pauses: Backoff::new(RETRY_PAUSE, LONGEST_PAUSE),
        }
    }

    pub(super) const fn has_stored(&self) -> bool {
        matches!(self.state, State::Stored(_))
    }

    pub(super) const fn has_refused(&self) -> bool {
        matches!(self.state, State::Objecting(_) | State::MarkingObjection | State::Refused)
    }

    pub(super) fn has_hint_on(&self, node: NodeId) -> bool {
        self.hints.iter().any(|(holder, _)| *holder == node)
    }

    /// Whether the copy waits neither for an answer nor for a time.
    pub(super) const fn is_idle(&self) -> bool {
        let is_at_rest = self.state.has_ended() || matches!(self.state, State::Objecting(_));
        is_at_rest && self.open_hints == 0 && !self.is_standby
    }

    /// The copy as a receipt shows it.
    pub(super) fn receipt(&self) -> OwnerCopy {
        let state = match (&self.state, self.hints.last()) {
            (&State::Stored(Stored { sequence, buffered }), _) if buffered => {
                CopyState::Buffered { sequence }
            }
            (&State::Stored(Stored { sequence, .. }), _) => CopyState::Stored { sequence },
            (_, Some(&(holder, sequence))) => CopyState::Hinted { holder, sequence },
            (&State::Marked { holder }, None) => CopyState::Marked { holder },
            _ if self.has_refused() => CopyState::Refused,
            _ => CopyState::Outstanding,
        };
        OwnerCopy { owner: self.node, state }
    }

    pub(super) fn progress(&self) -> ReplicaWriteProgress {
        let may_get_hint = matches!(self.state, State::Objecting(code) if takes_hint(code));
        ReplicaWriteProgress {
            held: self.has_stored(),
            refused: self.has_refused() && !may_get_hint,
            marked: match self.state {
                State::Marked { holder } => Some(holder),
                _ => None,
            },
            hints: self.hints.clone(),
            ended: self.state.has_ended(),
        }
    }
}

impl State {
    /// The delivery to the owner, if one is going on.
    pub(super) const fn delivery(&self) -> Option<&Delivery> {
        match self {
            Self::Sending(delivery)
            | Self::Busy { delivery, .. }
            | Self::Withdrawn { delivery, .. } => Some(delivery),
            _ => None,
        }
    }

    pub(super) const fn paused_until(&self) -> Option<Instant> {
        match self {
            Self::Busy { until, .. } | Self::Withdrawn { until, .. } | Self::NoHolder { until } => {
                Some(*until)
            }
            _ => None,
        }
    }

    const fn has_ended(&self) -> bool {
        matches!(
            self,
            Self::Stored(_)
                | Self::Hinted
                | Self::Marked { .. }
                | Self::Refused
                | Self::GivenUp
                | Self::Unneeded
        )
    }
}

impl Delivery {
    /// A delivery to an owner for which hints have been tried already.
    pub(super) const fn after_hints(deadline: Instant) -> Self {
        Self { hints: Vec::new(), deadline, is_first: false }
    }
}

impl HintRound {
    /// A round that has yet to choose its candidates.
    pub(super) fn upcoming() -> Self {
        Self { is_followed_at_once: true, ..Self::default() }
    }

    pub(super) fn among(candidates: Vec<NodeId>) -> Self {
        Self { candidates: candidates.into(), ..Self::default() }
    }

    pub(super) const fn note(&mut self, node: NodeId, outcome: HintOutcome) {
        match outcome {
            HintOutcome::Kept(_) => self.is_followed_at_once = true,
            HintOutcome::NoSpace(_) => {
                self.full_node = Some(node);
                self.has_met_full_queue = true;
            }
            HintOutcome::GroupClosing => self.is_group_closing = true,
            HintOutcome::TooEarly(index) => self.too_early = Some(index),
            HintOutcome::Refused(code, index) => self.refusal = Some((code, index)),
            HintOutcome::Failed { .. } => {}
        }
    }
}
