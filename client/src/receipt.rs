//! The receipt of a write: where each part is durable, and which points were dropped.
//!
//! Invariant: a receipt gives a copy's state only if a node has answered for it, or if it was never
//! sent. Every other copy is [`CopyState::Outstanding`].

pub(crate) mod copy_progress;

use std::fmt;

use quorate_protocol::{
    consistency::Level,
    id::{BatchId, MetaIndex, NodeId, Sequence, ShardId, Version},
};

use self::copy_progress::CopyTracker;
use crate::history::WriteHistory;

/// Where one owner's copy of one part is, as far as the client knew when it returned the receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CopyState {
    /// Durable on the owner, at this position of its journal.
    Stored {
        /// Position in the owner's journal.
        sequence: Sequence,
    },
    /// Written by the owner, at this position of its journal, and not synced yet, because the owner
    /// syncs at intervals (`durability`). It counts for the level, but a power cut within the
    /// interval may lose it.
    Buffered {
        /// Position in the owner's journal.
        sequence: Sequence,
    },
    /// Durable in a hint queue for the owner.
    Hinted {
        /// The node that keeps the hint.
        holder: NodeId,
        /// Position in the holder's queue for the owner.
        sequence: Sequence,
    },
    /// A durable repair mark says that the owner lacks the copy.
    Marked {
        /// The co-owner that keeps the mark.
        holder: NodeId,
    },
    /// Refused by the owner before it stored anything, or never sent, because the level could not
    /// be reached.
    Refused,
    /// The result was not known when the receipt was returned. The client keeps working on the
    /// copy, and [`Client::converged`](crate::Client::converged) waits for it.
    Outstanding,
}

impl CopyState {
    const fn name(self) -> &'static str {
        match self {
            Self::Stored { .. } => "stored",
            Self::Buffered { .. } => "buffered",
            Self::Hinted { .. } => "hinted",
            Self::Marked { .. } => "marked",
            Self::Refused => "refused",
            Self::Outstanding => "outstanding",
        }
    }

    /// Whether the owner has the copy, synced or not.
    #[must_use]
    pub const fn held(&self) -> bool {
        matches!(self, Self::Stored { .. } | Self::Buffered { .. })
    }
}

/// One owner's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnerCopy {
    /// The owner.
    pub owner: NodeId,
    /// The state of the owner's copy.
    pub state: CopyState,
}

/// One part: the rows of a write that belong to one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartReceipt {
    /// Identifies the part. It stays the same when the part is sent again. Concurrent small calls
    /// may share a part.
    pub batch: BatchId,
    /// The shard.
    pub shard: ShardId,
    /// The number of the call's rows in the part, not counting rows that a deletion covers.
    pub rows: usize,
    /// Whether the part reached the write's level.
    pub reached: bool,
    /// One copy per owner of the shard.
    pub copies: Vec<OwnerCopy>,
    /// Tracks the progress of the copies after the receipt was returned.
    pub(crate) tracker: CopyTracker,
}

/// Points that the client left out because they were already past their policy's retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Dropped {
    /// Number of points.
    pub points: usize,
    /// The earliest of their times, in ns.
    pub min_time: i64,
    /// The latest of their times, in ns.
    pub max_time: i64,
}

impl Dropped {
    pub(crate) fn add(dropped: &mut Option<Self>, time: i64) {
        let entry = dropped.get_or_insert(Self { points: 0, min_time: time, max_time: time });
        entry.points += 1;
        entry.min_time = entry.min_time.min(time);
        entry.max_time = entry.max_time.max(time);
    }

    pub(crate) fn join(dropped: &mut Option<Self>, more: Self) {
        let entry = dropped.get_or_insert(Self { points: 0, ..more });
        entry.points += more.points;
        entry.min_time = entry.min_time.min(more.min_time);
        entry.max_time = entry.max_time.max(more.max_time);
    }
}

/// The result of a write. Formatting it with `{}` or `{:?}` prints one line, and `{:#?}` prints all
/// details.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// The version of the written rows. Some rows may have been given a higher version to win over
    /// an earlier write. This field then has the highest version that was used.
    ///
    /// In a [`WriteError`](crate::error::WriteError), this field has the version with which the
    /// failed rows may be sent again. If the shards need different versions, the field has the
    /// lowest of them. [`Client::resend`](crate::Client::resend) still uses the right version for
    /// each shard.
    pub version: Version,
    /// The index of the cluster map that routed the write.
    pub meta_index: MetaIndex,
    /// The level that was asked for.
    pub level: Level,
    /// The parts of the write: one per shard, or several for a shard with many rows.
    pub parts: Vec<PartReceipt>,
    /// Points that were past their retention, if any.
    pub dropped: Option<Dropped>,
    /// The step-by-step log of the write, if `WriteOptions::history_bytes` asked for it.
    pub history: Option<WriteHistory>,
}

impl Receipt {
    /// The receipt of a write of which nothing was sent.
    pub(crate) const fn unsent(version: Version, meta_index: MetaIndex, level: Level) -> Self {
        Self { version, meta_index, level, parts: Vec::new(), dropped: None, history: None }
    }

    /// The number of rows that reached the level.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.parts.iter().filter(|part| part.reached).map(|part| part.rows).sum()
    }

    /// The number of copies that their owners had not synced yet when the receipt was made.
    #[must_use]
    pub fn buffered(&self) -> usize {
        let copies = self.parts.iter().flat_map(|part| &part.copies);
        copies.filter(|copy| matches!(copy.state, CopyState::Buffered { .. })).count()
    }

    /// The number of copies that were kept as hints when the receipt was made.
    #[must_use]
    pub fn hints(&self) -> usize {
        let copies = self.parts.iter().flat_map(|part| &part.copies);
        copies.filter(|copy| matches!(copy.state, CopyState::Hinted { .. })).count()
    }
}

/// Prints the rows and the states of their copies, such as
/// `20 rows in 2 parts at quorum: 5 stored, 1 hinted`.
impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts.iter().filter(|part| part.reached).count();
        let plural = |count: usize| if count == 1 { "" } else { "s" };
        let rows = self.rows();
        write!(f, "{rows} row{} in {parts} part{} at ", plural(rows), plural(parts))?;
        write!(f, "{}", self.level)?;
        let copies = || self.parts.iter().flat_map(|part| &part.copies);
        let mut before = ": ";
        for state in ["stored", "buffered", "hinted", "marked", "refused", "outstanding"] {
            let count = copies().filter(|copy| copy.state.name() == state).count();
            if count > 0 {
                write!(f, "{before}{count} {state}")?;
                before = ", ";
            }
        }
        match self.dropped {
            Some(Dropped { points, .. }) => write!(f, "; {points} beyond retention dropped"),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return write!(f, "Receipt({self})");
        }
        let Self { version, meta_index, level, parts, dropped, history, .. } = self;
        f.debug_struct("Receipt")
            .field("version", version)
            .field("meta_index", meta_index)
            .field("level", level)
            .field("parts", parts)
            .field("dropped", dropped)
            .field("history", history)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::{copy_progress::ProgressPublisher, *};

    #[test]
    fn a_receipt_is_one_line() {
        let sequence = Sequence(1);
        let stored =
            |owner| OwnerCopy { owner: NodeId(owner), state: CopyState::Stored { sequence } };
        let hinted = CopyState::Hinted { holder: NodeId(1), sequence };
        let part = |reached| PartReceipt {
            batch: BatchId(1),
            shard: ShardId(1),
            rows: 10,
            reached,
            copies: vec![stored(1), stored(2), OwnerCopy { owner: NodeId(3), state: hinted }],
            tracker: ProgressPublisher::new(3).tracker(0, 0),
        };
        let mut receipt = Receipt {
            version: Version(7),
            meta_index: MetaIndex(1),
            level: Level::Quorum,
            parts: vec![part(true), part(true)],
            dropped: None,
            history: None,
        };

        let line = "20 rows in 2 parts at quorum: 4 stored, 2 hinted";
        assert_eq!(
            (receipt.to_string(), format!("{receipt:?}")),
            (line.to_owned(), format!("Receipt({line})"))
        );
        assert!(format!("{receipt:#?}").contains("NodeId"));

        receipt.parts = vec![part(false)];
        receipt.dropped = Some(Dropped { points: 3, min_time: 0, max_time: 1 });
        let line = "0 rows in 0 parts at quorum: 2 stored, 1 hinted; 3 beyond retention dropped";
        assert_eq!(receipt.to_string(), line);
    }
}
