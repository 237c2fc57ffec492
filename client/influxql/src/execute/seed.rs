//! Puts a *seed* before the rows of each group. The seed is the result of the group's last window
//! with points before the time range, and `fill(previous, 30d)` fills the first windows from it.
//!
//! A lookup finds the time of each group's last point before the range. `windows` then aggregates
//! the windows that contain those points.
//!
//! Invariants: a group that has a seed appears in the answer, even if it has no rows in the range.
//! Only one batch of seeds is held at a time.

mod windows;

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_protocol::select::Grid;

pub(super) use self::windows::LookBackCredit;
use super::{
    piece::{GroupPiece, PeekablePieces, PieceStream, QueryExecution},
    stage::start,
};
use crate::{
    column::RowFrame,
    error::Error,
    plan::tree::{ScanNode, SeededNode},
};

/// The memory overhead of a frame, in bytes.
const FRAME_BYTES: usize = 256;

/// A running `SeededNode` node of the plan, which merges the seeds with the rows of the time range.
pub(super) struct SeedOperator {
    execution: Arc<QueryExecution>,
    /// The rows within the statement's time range.
    range: PeekablePieces,
    /// The lookup of each group's last rows before that range.
    earlier: PeekablePieces,
    /// The scan and the windows with which to aggregate each last point's window. Without them, the
    /// last rows of `earlier` are the seeds.
    window: Option<(Box<ScanNode>, Arc<Grid>)>,
    /// For each reduction, whether it is filled and so gets a seed.
    filled: Vec<bool>,
    /// The seeds of the next groups. Each has one frame for each reduction, of at most one row.
    seeds: VecDeque<GroupPiece>,
}

impl PieceStream for SeedOperator {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<GroupPiece>, Error>> {
        Box::pin(async move {
            // Box the large future of a batch, because this future is created for every piece.
            while self.seeds.is_empty() && Box::pin(self.read_batch()).await? {}
            self.range.load().await?;
            Ok(match (self.seeds.front(), &self.range.head) {
                (Some(seed), Some(rows)) if rows.group < seed.group => self.range.head.take(),
                (Some(_), _) => self.seeds.pop_front(),
                (None, _) => self.range.head.take(),
            })
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.range.pieces.skip(group);
    }
}

impl SeedOperator {
    pub(super) fn new(
        SeededNode { range, earlier, window, filled }: SeededNode,
        execution: &Arc<QueryExecution>,
    ) -> Self {
        let range = start(range, None, execution);
        let earlier = start(earlier, None, execution);
        Self {
            execution: Arc::clone(execution),
            range,
            earlier,
            window,
            filled,
            seeds: VecDeque::new(),
        }
    }

    /// Finds the seeds of the next groups. Returns false if there are no more groups.
    async fn read_batch(&mut self) -> Result<bool, Error> {
        let mut batch = Vec::new();
        let mut memory = 0;
        while memory < self.execution.text_at_once()
            && let Some(mut last) =
                last_rows(&mut self.earlier, &self.execution, &mut |_| {}).await?
        {
            for (frame, _) in
                last.frames.iter_mut().zip(&self.filled).filter(|(_, is_filled)| !**is_filled)
            {
                *frame = RowFrame::default();
            }
            memory += last.group.iter().map(Bytes::len).sum::<usize>();
            memory += size_of::<GroupPiece>() + FRAME_BYTES * last.frames.len() + last.held.bytes();
            batch.push(last);
        }
        if batch.is_empty() {
            return Ok(false);
        }
        if let Some((scan, grid)) = &self.window {
            windows::reduce(&mut batch, scan, grid, &self.execution).await?;
        }
        for mut seed in batch {
            for frame in &mut seed.frames {
                frame.times.fill(SeededNode::TIME);
            }
            if !seed.frames.iter().all(RowFrame::is_empty) {
                self.seeds.push_back(seed);
            }
        }
        Ok(true)
    }
}

/// Consumes the next group of a node, and returns the last row of each of its frames. `seen` is
/// called with all frames.
async fn last_rows(
    node: &mut PeekablePieces,
    execution: &QueryExecution,
    seen: &mut (dyn FnMut(&[RowFrame]) + Send),
) -> Result<Option<GroupPiece>, Error> {
    node.load().await?;
    let Some(group) = node.head.as_ref().map(|head| Arc::clone(&head.group)) else {
        return Ok(None);
    };
    let mut last = Vec::new();
    while let Some(piece) = node.head.take_if(|head| head.group == group) {
        seen(&piece.frames);
        last.resize_with(last.len().max(piece.frames.len()), RowFrame::default);
        for (kept, frame) in
            last.iter_mut().zip(&piece.frames).filter(|(_, frame)| !frame.is_empty())
        {
            *kept = frame.slice(frame.len() - 1..frame.len());
            kept.detach();
        }
        drop(piece);
        execution.budget.pause().await;
        node.load().await?;
    }
    GroupPiece::new(group, last, &execution.budget).await.map(Some)
}
