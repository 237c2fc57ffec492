//! Keeps only the rows of a statement with `INTO` that lie in windows with points. It is a merge
//! semi-join with the rows of the plan's occupancy tree.
//!
//! Invariant: both inputs come in the order of the answer, so only one piece of each is held.

use std::{cmp::Ordering, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_protocol::select::Grid;

use super::{
    piece::{GroupPiece, GroupTagValues, PeekablePieces, PieceStream, QueryExecution},
    stage::StageOperator,
};
use crate::{error::Error, plan::tree::SelectStage};

/// The rows of a statement in its occupied windows.
pub(super) struct OccupiedRows {
    execution: Arc<QueryExecution>,
    rows: StageOperator,
    /// Has a row in each window with points.
    occupancy: PeekablePieces,
    /// How many rows of the current piece of `occupancy` lie in earlier windows.
    passed_rows: usize,
    windows: Grid,
}

impl PieceStream for OccupiedRows {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<GroupPiece>, Error>> {
        Box::pin(async move {
            while let Some(piece) = self.rows.next().await? {
                let group = Arc::clone(&piece.group);
                let (frame, _held) = piece.into_frame();

                let mut kept = Vec::new();
                for (row, time) in frame.times.iter().enumerate() {
                    if self.is_occupied(&group, *time).await? {
                        kept.push(row);
                    }
                }
                if !kept.is_empty() {
                    let frames = vec![frame.take(&kept)];
                    return GroupPiece::new(group, frames, &self.execution.budget).await.map(Some);
                }
            }
            Ok(None)
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.rows.skip(group);
    }
}

impl OccupiedRows {
    pub(super) fn new(
        rows: StageOperator,
        occupancy: SelectStage,
        windows: Grid,
        execution: &Arc<QueryExecution>,
    ) -> Self {
        let occupancy = PeekablePieces::new(StageOperator::new(occupancy, 0, false, execution));
        Self { execution: Arc::clone(execution), rows, occupancy, passed_rows: 0, windows }
    }

    /// Whether a group has points in the window of `time`. It passes over all earlier windows.
    async fn is_occupied(&mut self, group: &GroupTagValues, time: i64) -> Result<bool, Error> {
        let (window, _) = self.windows.bounds(time);
        loop {
            self.occupancy.load().await?;
            let Some(head) = &self.occupancy.head else { return Ok(false) };
            let Some(next) = head.times().get(self.passed_rows) else {
                self.occupancy.head = None;
                self.passed_rows = 0;
                continue;
            };

            let (next_window, _) = self.windows.bounds(*next);
            let order = head.group.cmp(group).then(next_window.cmp(&window));
            match if self.execution.descending { order.reverse() } else { order } {
                Ordering::Less => self.passed_rows += 1,
                order => return Ok(order == Ordering::Equal),
            }
        }
    }
}
