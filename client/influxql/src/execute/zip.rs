//! A fast path for joining many small groups at once. It serves statements whose calls have clauses
//! of their own, and so read different branches.
//!
//! The general join takes one group at a time, which is most of the work if each group has only a
//! few rows. Usually the branches have the same groups with the same windows, so their columns only
//! need to be put side by side (*zipped*).
//!
//! Invariant: a group is zipped only if filling and joining would not change it. Every other group
//! goes through the general join.

use std::ops::Range;

use super::{
    empty_windows::is_complete,
    group::{self, EncodedGroupKey},
    piece::{GroupPiece, GroupTagValues, PeekablePieces, QueryExecution},
};
use crate::{
    ast::Page,
    column::{Column, RowFrame},
    error::Error,
    plan::{
        ShiftStep,
        tree::{BranchOutput, CallPipeline, FillStep, PipelineStep, SelectStage},
    },
    result::LaterSeries,
};

/// Buffers the whole groups that each branch has delivered ahead, and zips them.
pub(super) struct GroupZipper {
    /// The branch and the frame of each pipeline.
    columns: Vec<(usize, usize)>,
    /// The windows that a group must have.
    fill_step: Option<FillStep>,
    branches: Vec<ZipperBranch>,
}

#[derive(Default)]
struct ZipperBranch {
    shift_step: Option<ShiftStep>,
    batch: Option<MultiGroupBatch>,
}

/// A piece of many groups, some of which have not been taken yet.
struct MultiGroupBatch {
    piece: GroupPiece,
    /// The times of the piece's rows, after the branch's shift.
    times: Vec<i64>,
    /// How many of its groups have been taken.
    taken_groups: usize,
}

/// Consecutive groups, with the columns of all pipelines.
pub(super) struct ZippedGroups {
    pub(super) group: GroupTagValues,
    pub(super) frame: RowFrame,
    pub(super) later: LaterSeries,
}

impl GroupZipper {
    /// Returns `None` unless the pipelines of the stage only shift and fill the results of calls
    /// with clauses.
    pub(super) fn new(stage: &SelectStage) -> Option<Self> {
        if stage.clauses.is_empty() || [stage.rows, stage.series] != [Page::default(); 2] {
            return None;
        }

        let branches = stage.branches.iter().map(|_| ZipperBranch::default()).collect();
        let mut zip = Self { columns: Vec::new(), fill_step: None, branches };
        for CallPipeline { branch, output, steps, .. } in &stage.pipelines {
            let BranchOutput::Frame(frame) = output else { return None };
            zip.columns.push((*branch, *frame));

            // Without transformations, all calls have the same windows, and those of a branch have
            // the same shift.
            for step in steps {
                match step {
                    PipelineStep::Shift(shift_step) => {
                        zip.branches[*branch].shift_step = Some(shift_step.clone())
                    }
                    PipelineStep::Fill(fill_step) => zip.fill_step = Some(fill_step.clone()),
                    _ => return None,
                }
            }
        }
        Some(zip)
    }

    /// Loads the next piece of each branch that has no buffered groups, and buffers the pieces that
    /// have many groups.
    pub(super) async fn load(&mut self, nodes: &mut [PeekablePieces]) -> Result<(), Error> {
        for (branch, node) in self.branches.iter_mut().zip(nodes) {
            if branch.batch.is_some() {
                continue;
            }

            node.load().await?;
            let Some(mut piece) = node.head.take_if(|head| !head.keys.is_empty()) else { continue };
            piece.held.reserve(piece.held.bytes() + size_of_val(piece.times())).await?;

            let mut times = piece.times().to_vec();
            if let Some(shift_step) = &branch.shift_step {
                for time in &mut times {
                    *time = shift_step.later(*time);
                }
            }
            branch.batch = Some(MultiGroupBatch { piece, times, taken_groups: 0 });
        }
        Ok(())
    }

    /// Takes and zips the next groups, as far as all branches have the same keys and times.
    pub(super) fn next(&mut self, nodes: &[PeekablePieces]) -> Option<ZippedGroups> {
        if nodes.iter().any(|node| node.head.is_some()) {
            return None;
        }
        let batches: Vec<_> =
            self.branches.iter().map(|branch| branch.batch.as_ref()).collect::<Option<_>>()?;
        let (first, others) = batches.split_first()?;

        let agrees = |ahead: &usize| {
            first.group(*ahead).is_some_and(|own| {
                others.iter().all(|other| other.group(*ahead) == Some(own))
                    && self.fill_step.as_ref().is_none_or(|fill_step| is_complete(fill_step, own.1))
            })
        };
        let count = (0..).take_while(agrees).count();
        let (key, _) = first.group(0).filter(|_| count > 0)?;

        let rows = first.rows(0..count);
        let mut later = LaterSeries::default();
        for (key, start) in &first.piece.keys[first.taken_groups + 1..first.taken_groups + count] {
            later.push(start - rows.start, group::texts(key));
        }

        let columns = self.columns.iter().flat_map(|(branch, frame)| {
            let batch = batches[*branch];
            let columns = &batch.piece.frames[*frame].columns;
            columns.iter().map(move |column| column.slice(batch.rows(0..count)))
        });
        let columns: Vec<Column> = columns.collect();
        let frame = RowFrame { times: first.times[rows].to_vec(), columns };
        let zipped = ZippedGroups { group: group::values_of(key.clone()), frame, later };

        for branch in &mut self.branches {
            branch.consume_groups(count);
        }
        Some(zipped)
    }

    /// Hands the next buffered group of each branch to the general join, as a piece of its own,
    /// unless the branch already has a head.
    pub(super) async fn split(
        &mut self,
        nodes: &mut [PeekablePieces],
        execution: &QueryExecution,
    ) -> Result<(), Error> {
        for (branch, node) in self.branches.iter_mut().zip(nodes) {
            let Some(batch) = branch.batch.as_ref().filter(|_| node.head.is_none()) else {
                continue;
            };
            let Some((key, _)) = batch.group(0) else { continue };

            let frames = batch.piece.frames.iter().map(|frame| frame.slice(batch.rows(0..1)));
            let piece =
                GroupPiece::new(group::values_of(key.clone()), frames.collect(), &execution.budget);
            node.head = Some(GroupPiece { ends_group: true, ..piece.await? });
            branch.consume_groups(1);
        }
        Ok(())
    }
}

impl ZipperBranch {
    /// Marks the next `groups` groups as taken, and drops the batch once all are.
    fn consume_groups(&mut self, groups: usize) {
        self.batch.take_if(|batch| {
            batch.taken_groups += groups;
            batch.taken_groups == batch.piece.keys.len()
        });
    }
}

impl MultiGroupBatch {
    /// Returns the key and the times of a buffered group. `ahead` is the number of buffered groups
    /// before it.
    fn group(&self, ahead: usize) -> Option<(&EncodedGroupKey, &[i64])> {
        let (key, _) = self.piece.keys.get(self.taken_groups + ahead)?;
        Some((key, &self.times[self.rows(ahead..ahead + 1)]))
    }

    /// Returns the row range of these buffered groups.
    fn rows(&self, groups: Range<usize>) -> Range<usize> {
        let start = |ahead: usize| {
            self.piece
                .keys
                .get(self.taken_groups + ahead)
                .map_or(self.times.len(), |(_, start)| *start)
        };
        start(groups.start)..start(groups.end)
    }
}
