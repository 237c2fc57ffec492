//! Records the *history* of a write, a step-by-step log of its messages and their answers. A write
//! has a history only if `WriteOptions::history_bytes` asks for it.
//!
//! Invariants: memory is bounded, and steps that do not fit are counted. A write without a history
//! allocates nothing and pays one `Option` check per step. Background work keeps adding steps after
//! the write has returned. The write path records steps here, and `tree` prints them.

mod tree;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{MetaIndex, NodeId, Sequence, ShardId, Version},
    map::ClusterMap,
};
use tokio::time::Instant;

use crate::certainty::Certainty;

/// Maximum length of a recorded reason, in bytes.
const MAX_DETAIL: usize = 200;

/// One thing that happened in a write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// The map lacked the database or policy, so the client asked a node for a newer map.
    MapAsked,
    /// The write waited for the first connections to the nodes.
    NodesAwaited {
        /// How long the write waited.
        took: Duration,
    },
    /// The write waited for another write's request for the same fields or shard groups.
    MetaAwaited {
        /// How long the write waited.
        took: Duration,
    },
    /// The write asked the cluster to create the fields and shard groups that some rows need.
    MetaAsked {
        /// The number of new fields.
        fields: usize,
        /// The number of new shard groups.
        groups: usize,
    },
    /// The cluster has answered the request for new fields and groups, and the client's map
    /// reflects the answer.
    MetaAnswered {
        /// Why some fields or groups were not created, if so.
        refused: Option<Code>,
    },
    /// The write waited for free space in the client's budget.
    RoomAwaited {
        /// How long the write waited.
        took: Duration,
        /// Whether the write got its share of the budget in the end.
        found: bool,
    },
    /// Rows failed before they were sent.
    RowsRefused {
        /// The number of rows.
        rows: usize,
        /// Why the rows failed.
        code: Code,
    },
    /// Parts were refused because their groups or owners have changed, so their rows are routed
    /// again.
    Rerouted {
        /// The index of the newer map by which the rows are routed.
        index: MetaIndex,
    },
    /// The part has reached its level, but an earlier write may have a higher version. So it is
    /// sent again.
    NewVersion {
        /// The new version of the part.
        version: Version,
    },
    /// The write returned to its caller.
    Returned {
        /// Whether every row reached the level.
        reached: bool,
    },
    /// A part was encoded; it is sent unless its level is known to be out of reach.
    Started {
        /// The part's shard.
        shard: ShardId,
        /// The number of rows in the part.
        rows: usize,
        /// The encoded size of the part, in bytes.
        bytes: usize,
    },
    /// The part has reached its level.
    Reached,
    /// The part has not reached its level.
    Missed {
        /// Why the part missed its level.
        code: Code,
        /// Whether the part may still be stored.
        certainty: Certainty,
    },
    /// The copy was sent to the owner.
    Sent {
        /// The number of hints for other owners in the same message.
        hints: usize,
    },
    /// The owner has stored the copy.
    Stored {
        /// Position in the owner's journal.
        sequence: Sequence,
        /// Whether the owner has not synced the copy yet.
        buffered: bool,
    },
    /// The owner refused the copy temporarily, so the client retries.
    NotNow {
        /// Why the owner refused.
        code: Code,
        /// The delay before the retry.
        pause: Duration,
    },
    /// An attempt to store the copy on the owner failed.
    Failed {
        /// Why the attempt failed.
        code: Code,
        /// Whether the owner may have stored the copy anyway.
        may_be_stored: bool,
        /// The reason as text.
        detail: String,
    },
    /// The copy was refused permanently.
    Refused {
        /// Why the copy was refused.
        code: Code,
        /// The reason as text.
        detail: String,
    },
    /// A node was asked to keep a hint for the owner.
    HintAsked {
        /// The node that was asked.
        holder: NodeId,
        /// Why the owner needs a hint.
        why: Code,
        /// Whether the hint travels in the same message as that node's own copy.
        with_copy: bool,
    },
    /// A node has stored a hint for the owner.
    Hinted {
        /// The node that keeps the hint.
        holder: NodeId,
        /// The hint's position in the holder's queue for the owner.
        sequence: Sequence,
    },
    /// A node did not store the hint.
    HintRefused {
        /// The node that was asked.
        holder: NodeId,
        /// Why the node did not store the hint.
        code: Code,
    },
    /// No live node takes a hint for the owner at the moment.
    NoHolder,
    /// The client has stopped waiting for this copy, because the level is reached, the owner is
    /// slow, and other writes need the budget.
    LetGo,
    /// The client asked co-owners to store a repair mark for the owner.
    MarkAsked,
    /// A co-owner has stored the repair mark.
    Marked {
        /// The node that keeps the mark.
        holder: NodeId,
    },
    /// The client gave the copy up, and no node keeps it for the owner.
    Abandoned,
}

impl Step {
    /// Truncates a reason to `MAX_DETAIL` bytes on one line.
    pub(crate) fn detail(text: &str) -> String {
        let end = text.char_indices().map(|(at, one)| at + one.len_utf8());
        let end = end.take_while(|end| *end <= MAX_DETAIL).last().unwrap_or(0);
        text[..end].replace(['\n', '\r'], " ")
    }

    fn bytes(&self) -> usize {
        let more = match self {
            Self::Failed { detail, .. } | Self::Refused { detail, .. } => detail.capacity(),
            _ => 0,
        };
        size_of::<HistoryEntry>() + more
    }
}

/// A step with its time, and the part and owner that it concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The time since the start of the write.
    pub at: Duration,
    /// The number of the part, in order of starting. `None` means the write as a whole.
    pub part: Option<u32>,
    /// The owner whose copy the step concerns. `None` means the part as a whole.
    pub owner: Option<NodeId>,
    /// The step that happened.
    pub step: Step,
}

#[derive(Debug, Default)]
struct HistoryBuffer {
    entries: Vec<HistoryEntry>,
    bytes: usize,
    left_out: usize,
    parts: u32,
}

#[derive(Debug)]
struct WriteHistoryState {
    database: String,
    level: Level,
    rows: usize,
    /// A cluster map that contains only the nodes. It is used to print their names.
    names: ClusterMap,
    started: Instant,
    most_bytes: usize,
    buffer: Mutex<HistoryBuffer>,
}

/// The history of one write, in order of time. It grows as long as the client works on the write;
/// printed, it is a tree of parts and owners.
#[derive(Clone, Debug)]
pub struct WriteHistory(Arc<WriteHistoryState>);

impl WriteHistory {
    /// Returns the steps that were recorded so far.
    #[must_use]
    pub fn entries(&self) -> Vec<HistoryEntry> {
        self.0.buffer.locked().entries.clone()
    }

    /// The number of steps that did not fit into `history_bytes`.
    #[must_use]
    pub fn left_out(&self) -> usize {
        self.0.buffer.locked().left_out
    }

    /// The time from the start of the write until it returned to its caller. `None` before that, or
    /// if that step did not fit into the history.
    #[must_use]
    pub fn took(&self) -> Option<Duration> {
        let buffer = self.0.buffer.locked();
        let returned = |entry: &&HistoryEntry| matches!(entry.step, Step::Returned { .. });
        buffer.entries.iter().find(returned).map(|entry| entry.at)
    }
}

/// The history does not affect the equality of receipts.
impl PartialEq for WriteHistory {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for WriteHistory {}

/// Records the steps of a write or of one part. It does nothing if no history was requested.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistoryRecorder {
    recorder: Option<Arc<WriteHistoryState>>,
    part: Option<u32>,
}

impl HistoryRecorder {
    /// Starts a history of at most `most_bytes` bytes, or no history for 0.
    pub(crate) fn new(
        most_bytes: usize,
        database: &str,
        level: Level,
        rows_and_map: impl FnOnce() -> (usize, Arc<ClusterMap>),
    ) -> Self {
        let recorder = (most_bytes > 0).then(|| {
            let (rows, map) = rows_and_map();
            Arc::new(WriteHistoryState {
                database: database.to_owned(),
                level,
                rows,
                names: ClusterMap { nodes: map.nodes.clone(), ..ClusterMap::default() },
                started: Instant::now(),
                most_bytes,
                buffer: Mutex::default(),
            })
        });
        Self { recorder, part: None }
    }

    /// Returns a handle that records the steps of the write's next part, in the same log.
    pub(crate) fn part(&self) -> Self {
        let number = self.recorder.as_ref().map(|recorder| {
            let mut buffer = recorder.buffer.locked();
            buffer.parts += 1;
            buffer.parts - 1
        });
        Self { recorder: self.recorder.clone(), part: number }
    }

    /// Records a step of the whole write or part.
    pub(crate) fn add(&self, step: impl FnOnce() -> Step) {
        self.note(None, || Some(step()));
    }

    /// Records a step of one owner's copy.
    pub(crate) fn of(&self, owner: NodeId, step: impl FnOnce() -> Step) {
        self.note(Some(owner), || Some(step()));
    }

    /// Records a step if `step` returns one.
    pub(crate) fn note(&self, owner: Option<NodeId>, step: impl FnOnce() -> Option<Step>) {
        let Some(recorder) = &self.recorder else { return };
        let Some(step) = step() else { return };
        let at = recorder.started.elapsed();
        let bytes = step.bytes();
        let mut buffer = recorder.buffer.locked();
        if buffer.bytes + bytes > recorder.most_bytes {
            buffer.left_out += 1;
            return;
        }
        buffer.bytes += bytes;
        buffer.entries.push(HistoryEntry { at, part: self.part, owner, step });
    }

    /// The recorded steps, for the write's receipt. Returns `None` if the caller did not ask for
    /// them.
    pub(crate) fn history(&self) -> Option<WriteHistory> {
        self.recorder.clone().map(WriteHistory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_made_for_nobody() {
        let notes = HistoryRecorder::new(0, "db", Level::One, || panic!("counted"));
        notes.add(|| panic!("made"));
        notes.part().of(NodeId(1), || panic!("made"));
        assert!(notes.history().is_none());
    }

    #[test]
    fn what_does_not_fit_is_counted() {
        let most = 10 * size_of::<HistoryEntry>();
        let notes = HistoryRecorder::new(most, "db", Level::One, || (1, Arc::default()));
        for _ in 0..8 {
            notes.add(|| Step::MapAsked);
        }
        let detail = Step::detail(&"ä".repeat(5_000));
        assert!(detail.len() <= MAX_DETAIL);
        notes.add(|| Step::Refused { code: Code::Io, detail });
        // The long reason did not fit, but short steps still do.
        for _ in 0..3 {
            notes.add(|| Step::MapAsked);
        }
        let history = notes.history().unwrap();
        assert_eq!((history.entries().len(), history.left_out()), (10, 2));
    }
}
