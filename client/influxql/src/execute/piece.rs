//! Pieces are the batches of rows that flow between the operators of a running query.
//!
//! Invariant: pieces arrive in the order of the answer, by group and then by time.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{
    empty_windows::is_complete, group::EncodedGroupKey, read_ahead::ReadAheadSource,
    seed::LookBackCredit,
};
use crate::{
    column::RowFrame,
    error::Error,
    limits::{Budget, Held},
    messages::Messages,
    plan::tree::FillStep,
    result::{CHUNK_ROWS, LaterSeries},
    source::Source,
};

/// The minimum and the maximum number of values in a frame that is computed in one step.
const STEP_CELL_BOUNDS: (usize, usize) = (1 << 8, 1 << 18);

/// Identifies a group by the unescaped values of its `GROUP BY` tags.
pub(super) type GroupTagValues = Arc<[Bytes]>;

/// The state that all operators of one running query share.
pub(super) struct QueryExecution {
    pub(super) source: Arc<dyn Source>,
    /// The same source with its concrete type. It must be told the statement's measurements, so
    /// that it can share their reads.
    pub(super) read_ahead: ReadAheadSource,
    pub(super) budget: Budget,
    /// Whether groups and times descend.
    pub(super) descending: bool,
    /// Whether the source has been read. A read confirms that the source's map is up to date.
    pub(super) has_read: AtomicBool,
    /// Tracks the cost of finding the seeds of `fill(previous, 30d)` in the measurements so far.
    pub(super) look_back_credit: LookBackCredit,
    /// Collects the warnings that are sent with the answer.
    pub(super) messages: Messages,
}

impl QueryExecution {
    /// Records that the query is about to read, and returns `source`. That is the query's source or
    /// a filtered view of it.
    pub(super) fn reader<'s>(&self, source: &'s dyn Source) -> &'s dyn Source {
        self.has_read.store(true, Relaxed);
        source
    }

    /// Returns the maximum number of rows that are computed in one step, for rows with this many
    /// columns.
    pub(super) fn rows_at_once(&self, columns: usize) -> usize {
        (self.cells() / columns.max(1)).clamp(1, CHUNK_ROWS)
    }

    /// Returns the size of strings, in bytes, after which a step takes no further row.
    pub(super) fn text_at_once(&self) -> usize {
        self.cells() * 4
    }

    /// Returns the maximum number of values in one step. A step's copies are charged only
    /// afterwards, so it must use a small share of the query's memory.
    fn cells(&self) -> usize {
        (self.budget.most_bytes() / 1_024).clamp(STEP_CELL_BOUNDS.0, STEP_CELL_BOUNDS.1)
    }

    /// The group or the time that comes first in the answer.
    pub(super) fn first<T: Ord>(&self, all: impl Iterator<Item = T>) -> Option<T> {
        if self.descending { all.max() } else { all.min() }
    }

    /// Whether one group comes before another in the answer.
    pub(super) fn precedes(&self, group: &[u8], other: &[u8]) -> bool {
        if self.descending { group > other } else { group < other }
    }

    /// How many of these times, which are in the order of the answer, do not come after `last`.
    pub(super) fn count_until(&self, times: &[i64], last: i64) -> usize {
        times.partition_point(|time| if self.descending { *time >= last } else { *time <= last })
    }
}

/// Some rows of one group, or many whole groups.
pub(super) struct GroupPiece {
    pub(super) group: GroupTagValues,
    /// One frame of rows, or the result of each reduction.
    pub(super) frames: Vec<RowFrame>,
    /// Set if the group is known to have no further piece.
    pub(super) ends_group: bool,
    /// Set if the piece has several whole groups that need no filling and no joining. It describes
    /// the groups after the first one.
    pub(super) later: Option<LaterSeries>,
    /// Used instead of `later` if `zip` will join the groups with those of other branches: the key
    /// and the first row of each group, including the first group.
    pub(super) keys: Vec<(EncodedGroupKey, usize)>,
    /// The memory reservation for the piece.
    pub(super) held: Held,
}

impl GroupPiece {
    pub(super) async fn new(
        group: GroupTagValues,
        frames: Vec<RowFrame>,
        budget: &Budget,
    ) -> Result<Self, Error> {
        let held = budget.reserve(frames.iter().map(RowFrame::bytes).sum()).await?;
        Ok(Self { group, frames, ends_group: false, later: None, keys: Vec::new(), held })
    }

    /// The times of a piece of rows.
    pub(super) fn times(&self) -> &[i64] {
        self.frames.first().map_or(&[], |frame| &frame.times)
    }

    /// The frame of a piece of rows, and its memory.
    pub(super) fn into_frame(self) -> (RowFrame, Held) {
        (self.frames.into_iter().next().unwrap_or_default(), self.held)
    }
}

/// The conditions under which a scan may put many groups into one piece. Its statement must pass
/// their rows on unchanged.
#[derive(Clone)]
pub(super) struct PieceSharingRules {
    /// The windows that a group must have.
    pub(super) fill_step: Option<FillStep>,
    /// Whether `fill()` would replace nulls. A group with a null may then not share a piece.
    pub(super) replaces_nulls: bool,
    /// Whether the groups will be zipped with those of other branches, which needs their keys.
    pub(super) is_zipped: bool,
    /// The most raw rows in a piece.
    pub(super) most_rows: usize,
}

impl PieceSharingRules {
    /// Whether the raw rows of a group may follow those that a piece has so far. Their columns must
    /// have the same types, because appending would convert them.
    pub(super) fn takes_rows(&self, known: Option<&RowFrame>, rows: &RowFrame) -> bool {
        let Some(known) = known else { return rows.len() <= self.most_rows };
        let mut columns = known.columns.iter().zip(&rows.columns);
        known.len() + rows.len() <= self.most_rows
            && columns.all(|(known, more)| known.kind() == more.kind())
    }

    /// Whether a group may share a piece. Its rows are those from `start` on.
    pub(super) fn allows(&self, frames: &[RowFrame], start: usize) -> bool {
        let times = frames.first().and_then(|frame| frame.times.get(start..)).unwrap_or_default();
        let fits = |frame: &RowFrame| {
            frame.times.get(start..) == Some(times)
                && (!self.replaces_nulls
                    || frame.columns.iter().all(|column| column.present.is_all()))
        };
        !times.is_empty()
            && frames.iter().all(fits)
            && self.fill_step.as_ref().is_none_or(|fill_step| is_complete(fill_step, times))
    }
}

/// A running node of the plan's tree, which yields pieces.
pub(super) trait PieceStream: Send {
    /// The next piece. After the last, every call returns `None`.
    fn next(&mut self) -> BoxFuture<'_, Result<Option<GroupPiece>, Error>>;

    /// Hints that no more rows are needed of the group whose tag values begin with `group`. Some
    /// may still arrive.
    fn skip(&mut self, group: &[Bytes]);
}

/// A running node with a look-ahead of one piece.
pub(super) struct PeekablePieces {
    pub(super) pieces: Box<dyn PieceStream>,
    pub(super) head: Option<GroupPiece>,
    has_ended: bool,
}

impl PeekablePieces {
    pub(super) fn new(pieces: impl PieceStream + 'static) -> Self {
        Self { pieces: Box::new(pieces), head: None, has_ended: false }
    }

    /// Loads the next piece into `head`, if that is empty.
    pub(super) async fn load(&mut self) -> Result<(), Error> {
        if self.head.is_none() && !self.has_ended {
            self.head = self.pieces.next().await?;
            self.has_ended = self.head.is_none();
        }
        Ok(())
    }

    /// The head, if its group begins with these values.
    pub(super) fn head_in(&self, group: &[Bytes]) -> Option<&GroupPiece> {
        self.head.as_ref().filter(|head| head.group.starts_with(group))
    }
}
