//! Defines the events by which the task for each owner's copy reports its progress. They go to the
//! task that counts the part's acknowledgements.

use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId, Sequence},
};

use crate::error::Explanation;
use crate::history::Step;

/// A report on one owner's copy or hint. `owner` is an index into the part's list of owners.
#[derive(Debug)]
pub(crate) enum ReplicaWriteEvent {
    Stored {
        owner: usize,
        sequence: Sequence,
        /// Whether the owner has acknowledged the copy without syncing it to disk yet.
        buffered: bool,
    },
    /// This attempt failed. `sent` means that the owner may have stored the copy anyway.
    Failed {
        owner: usize,
        sent: bool,
        code: Code,
        detail: Explanation,
    },
    /// No node will ever accept the copy.
    Refused {
        owner: usize,
        code: Code,
        /// The index of the refusing node's map.
        index: MetaIndex,
        detail: Explanation,
    },
    Hinted {
        owner: usize,
        holder: NodeId,
        sequence: Sequence,
    },
    /// The client stopped waiting for the owner, because other writes need the budget.
    LetGo {
        owner: usize,
    },
    Marked {
        owner: usize,
        holder: NodeId,
    },
    /// No live node takes a hint at the moment.
    NoHolder {
        owner: usize,
        /// Whether a node has refused the hint for lack of space.
        is_full: bool,
    },
    /// The copy has finished, and sends no more events.
    Ended {
        owner: usize,
    },
}

impl ReplicaWriteEvent {
    /// The index of the owner that the event is about.
    pub(crate) const fn owner(&self) -> usize {
        match self {
            Self::Stored { owner, .. }
            | Self::Failed { owner, .. }
            | Self::Refused { owner, .. }
            | Self::Hinted { owner, .. }
            | Self::Marked { owner, .. }
            | Self::LetGo { owner }
            | Self::NoHolder { owner, .. }
            | Self::Ended { owner } => *owner,
        }
    }

    /// The outcome in metrics and spans, or `None` if the event decides nothing.
    pub(crate) const fn outcome(&self) -> Option<&'static str> {
        match self {
            Self::Stored { buffered: false, .. } => Some("stored"),
            Self::Stored { buffered: true, .. } => Some("buffered"),
            Self::Failed { sent: false, .. } => Some("failed"),
            Self::Failed { sent: true, .. } => Some("lost"),
            Self::Refused { .. } => Some("refused"),
            Self::Hinted { .. } => Some("hinted"),
            Self::Marked { .. } => Some("marked"),
            Self::LetGo { .. } | Self::NoHolder { .. } | Self::Ended { .. } => None,
        }
    }

    /// Converts the event to an entry for the write's optional step-by-step log.
    pub(crate) fn step(&self) -> Option<Step> {
        Some(match self {
            Self::Stored { sequence, buffered, .. } => {
                Step::Stored { sequence: *sequence, buffered: *buffered }
            }
            Self::Failed { sent, code, detail, .. } => Step::Failed {
                code: *code,
                may_be_stored: *sent,
                detail: Step::detail(&detail.facts),
            },
            Self::Refused { code, detail, .. } => {
                Step::Refused { code: *code, detail: Step::detail(&detail.facts) }
            }
            Self::Hinted { holder, sequence, .. } => {
                Step::Hinted { holder: *holder, sequence: *sequence }
            }
            Self::Marked { holder, .. } => Step::Marked { holder: *holder },
            Self::LetGo { .. } => Step::LetGo,
            Self::NoHolder { .. } => Step::NoHolder,
            Self::Ended { .. } => return None,
        })
    }
}
