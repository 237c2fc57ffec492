//! Regroups the rows of subqueries, or of several sources with the same name, into the groups of
//! the statement that reads them.
//!
//! Invariant: the inputs deliver the new groups one after another, so only one group is collected
//! at a time. If the inputs already have the same groups, their rows are merged as they arrive.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{
    collect::{CollectorInput, GroupCollector, WhenFull},
    group::key_of,
    piece::{GroupPiece, GroupTagValues, PeekablePieces, PieceStream, QueryExecution},
    scan::ScanOperator,
    shape,
    stage::StageOperator,
};
use crate::{
    error::Error,
    operator::AggregateFunction,
    plan::tree::{ColumnSlot, PerGroupWork, RegroupFeed, RegroupNode, RowShape},
};

/// A running `RegroupNode` node of the plan.
pub(super) struct RegroupOperator {
    execution: Arc<QueryExecution>,
    /// Each input, and how many rows of its current piece have been taken.
    feeds: Vec<(PeekablePieces, usize)>,
    /// How many leading tag values of an input's group identify the new group.
    dimensions: usize,
    /// Whether the inputs already have the new groups and their rows are not aggregated, so that
    /// they can be merged by time without collecting a whole group.
    can_merge_inputs: bool,
    collector: GroupCollector,
}

impl PieceStream for RegroupOperator {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<GroupPiece>, Error>> {
        Box::pin(async move {
            loop {
                if let Some(piece) = self.collector.pop(None).await? {
                    // Never report the end of a group, because a merge collects a group in several
                    // rounds.
                    return Ok(Some(GroupPiece { ends_group: false, ..piece }));
                }
                for (feed, _) in &mut self.feeds {
                    feed.load().await?;
                }
                let heads = self.feeds.iter().filter_map(|(feed, _)| feed.head.as_ref());
                let first = self
                    .execution
                    .first(heads.filter_map(|head| head.group.get(..self.dimensions)));
                let Some(group) = first.map(GroupTagValues::from) else { return Ok(None) };
                if self.can_merge_inputs {
                    self.merge(&group).await?
                } else {
                    self.collect(&group).await?
                }
            }
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.collector.skip(group);
        for (feed, _) in &mut self.feeds {
            feed.pieces.skip(group);
        }
    }
}

impl RegroupOperator {
    pub(super) fn new(
        RegroupNode { feeds, dimensions, keeps_groups, work }: RegroupNode,
        execution: &Arc<QueryExecution>,
    ) -> Self {
        // If the rows of all groups are aggregated together, a piece may have many groups.
        let mixes_groups = dimensions == 0 && takes_any_order(&work);

        let feeds = feeds.into_iter().map(|feed| match feed {
            RegroupFeed::Scan(scan) => {
                PeekablePieces::new(ScanOperator::new(scan, None, execution))
            }
            RegroupFeed::Subquery(stage, shape) => {
                let reads_group =
                    shape.slots.iter().any(|slot| matches!(slot, ColumnSlot::Dimension(_)));
                let may_share = mixes_groups && !reads_group;
                PeekablePieces::new(SubqueryOperator {
                    execution: Arc::clone(execution),
                    stage: StageOperator::new(*stage, shape.slots.len(), may_share, execution),
                    shape,
                })
            }
        });
        let feeds = feeds.map(|feed| (feed, 0)).collect();
        let can_merge_inputs = keeps_groups && matches!(work, PerGroupWork::Sort { .. });
        Self {
            execution: Arc::clone(execution),
            feeds,
            dimensions,
            can_merge_inputs,
            collector: GroupCollector::new(work, execution),
        }
    }

    /// Collects all rows of a group.
    async fn collect(&mut self, group: &[Bytes]) -> Result<(), Error> {
        let key = key_of(group);
        for (feed, _) in &mut self.feeds {
            while let Some(piece) = feed.head.take_if(|head| head.group.starts_with(group)) {
                self.collector
                    .add(&key, CollectorInput::Rows(piece.into_frame().0), WhenFull::Grow)
                    .await?;
                self.execution.budget.pause().await;
                feed.load().await?;
            }
        }
        Ok(())
    }

    /// Collects the rows of a group up to the time that all feeds have reached.
    async fn merge(&mut self, group: &[Bytes]) -> Result<(), Error> {
        let heads = self.feeds.iter().filter_map(|(feed, _)| feed.head_in(group));
        let reached = self.execution.first(heads.filter_map(|head| head.times().last().copied()));
        let key = key_of(group);
        for (feed, taken) in &mut self.feeds {
            let Some(head) = feed.head_in(group) else { continue };
            let end =
                reached.map_or(0, |reached| self.execution.count_until(head.times(), reached));
            let rows = head.frames.first().map(|frame| frame.slice(*taken..end));
            *taken = end;
            if end == head.times().len() {
                feed.head = None;
                *taken = 0;
            }
            self.collector
                .add(&key, CollectorInput::Rows(rows.unwrap_or_default()), WhenFull::Grow)
                .await?;
        }
        Ok(())
    }
}

/// Whether the work accepts a frame whose times are in no order.
fn takes_any_order(work: &PerGroupWork) -> bool {
    let PerGroupWork::Reduce { reductions, .. } = work else { return false };
    let mut functions = reductions.iter().map(|reduction| reduction.aggregate);
    !functions.any(|function| matches!(function, AggregateFunction::Integral { .. }))
}

/// The rows of a subquery, in the shape that the statement around it needs. A piece of many groups
/// is passed on as rows of the first of them.
struct SubqueryOperator {
    execution: Arc<QueryExecution>,
    stage: StageOperator,
    shape: RowShape,
}

impl PieceStream for SubqueryOperator {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<GroupPiece>, Error>> {
        Box::pin(async move {
            while let Some(piece) = self.stage.next().await? {
                let group = Arc::clone(&piece.group);
                let (frame, _held) = piece.into_frame();
                let frame =
                    shape::computed(&self.shape, &group, frame, &self.execution.budget).await?;
                // Skip empty pieces, because they would not tell a merge which time this input has
                // reached.
                if !frame.is_empty() {
                    return GroupPiece::new(group, vec![frame], &self.execution.budget)
                        .await
                        .map(Some);
                }
            }
            Ok(None)
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.stage.skip(group);
    }
}
