//! Turns the code with which a node answers a write into the client's action.
//!
//! Invariant: [`Reaction::to`] names every code, so a new code does not compile until it has an
//! action. That is why the function is in this crate: a match on [`Code`] in any other crate needs
//! a wildcard.

use super::Code;

/// What a code in the answer to a write means to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reaction {
    /// The action if the code answers an owner's copy.
    pub copy: CopyAction,
    /// The action if the code answers a hint.
    pub hint: HintAction,
    /// What the code says about the node.
    pub node: NodeCondition,
    /// Whether the node may have stored the copy or the hint despite the error.
    pub may_be_stored: bool,
}

/// What the client does after an owner has not stored its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyAction {
    /// Ask again until the deadline, and then leave a repair mark.
    Retry,
    /// Retry while the client's map lists the node as an owner. Then write to the new owners.
    RetryWhileOwner,
    /// Retry while the client's map has the same epoch. Then write to the new owners, or leave a
    /// hint if the level was reached.
    RetryInSameEpoch,
    /// Ask again while the level depends on this owner, and then leave a hint.
    AwaitDisk,
    /// Leave a hint.
    Hint,
    /// Leave a hint if another owner stores the part.
    HintIfStored,
    /// Leave a repair mark if another owner stores the part.
    MarkIfStored,
    /// Route the rows again, or leave a repair mark if another owner stores the part.
    RerouteOrMark,
    /// Route the rows again.
    Reroute,
    /// End the copy, because no node will ever take the part.
    End,
}

/// What the client does after a node has not kept a hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HintAction {
    /// Offer the hint to the next node.
    AskNext,
    /// Offer the hint again after a pause, because the shard's group is changing.
    AskLater,
    /// Leave a repair mark instead if an owner has the part, and else ask the next node.
    Mark,
    /// Ask the other nodes once, because this node's clock may be wrong.
    AskOthersOnce,
    /// Offer the hint to no other node.
    End,
}

/// What an error says about the node that has answered with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeCondition {
    /// The node works.
    Up,
    /// The node has missed the deadline.
    Late,
    /// The node takes no requests.
    Down,
    /// The node takes requests, but cannot store anything.
    Faulty,
}

impl Reaction {
    /// The reaction to a code.
    #[must_use]
    pub const fn to(code: Code) -> Self {
        use Code::*;
        use CopyAction as Copy;
        use HintAction as Hint;
        use NodeCondition::{Down, Faulty, Late, Up};

        match code {
            Busy | Cancelled | StaleMeta | NoLeader | NotReady | NoNodes => {
                Self::new(Copy::Retry, Hint::AskNext, Up)
            }
            DeadlineExceeded => Self::new(Copy::Retry, Hint::AskNext, Late),
            GroupClosing => Self::new(Copy::Retry, Hint::AskLater, Up),
            NotOwner => Self::new(Copy::RetryWhileOwner, Hint::AskNext, Up),
            StaleEpoch => Self::new(Copy::RetryInSameEpoch, Hint::AskNext, Up),

            ShuttingDown | Unavailable => Self::new(Copy::Hint, Hint::AskNext, Down),
            QueueFull => Self::new(Copy::Hint, Hint::Mark, Up),
            DiskFull => Self::new(Copy::Hint, Hint::Mark, Faulty),
            Poisoned => Self::new(Copy::Hint, Hint::AskNext, Faulty),
            // After a failed sync, the record may still be on disk.
            Io => Self::new(Copy::AwaitDisk, Hint::AskNext, Faulty).in_doubt(),
            Internal => Self::new(Copy::Hint, Hint::AskNext, Faulty).in_doubt(),
            // A code from a newer node may mean anything.
            Unknown(_) => Self::new(Copy::Hint, Hint::AskNext, Down).in_doubt(),

            ClockSkew => Self::new(Copy::HintIfStored, Hint::AskOthersOnce, Up),
            FutureTime => Self::new(Copy::HintIfStored, Hint::AskNext, Up),
            SeriesLimit => Self::new(Copy::MarkIfStored, Hint::End, Up),
            OutOfGroup => Self::new(Copy::RerouteOrMark, Hint::End, Up),
            ShardGone => Self::new(Copy::Reroute, Hint::End, Up),
            TooLarge => Self::new(Copy::End, Hint::Mark, Up),
            Malformed | Unsupported | Unauthorised | Corrupt | TypeConflict | LimitExceeded
            | Deleted | DatabaseNotFound | PolicyNotFound | AlreadyExists | Invalid
            | NodeNotFound => Self::new(Copy::End, Hint::AskNext, Up),
        }
    }

    const fn new(copy: CopyAction, hint: HintAction, node: NodeCondition) -> Self {
        Self { copy, hint, node, may_be_stored: false }
    }

    const fn in_doubt(self) -> Self {
        Self { may_be_stored: true, ..self }
    }
}
