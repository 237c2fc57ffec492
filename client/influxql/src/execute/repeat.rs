//! Repeats the results of calls with `IGNORING` in each group of their statement that agrees with
//! them in the other tags.
//!
//! The statement's groups come in the order of all its tags, so they may need the branch's groups
//! in any order, and more than once. The branch is therefore read once into a map, as the build
//! side of a hash join is.
//!
//! Invariant: the map holds only results, never raw rows, and only the groups that agree with the
//! current one in the tags before the first ignored tag. Its memory is charged to the query.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{
    empty_windows::FramePosition,
    piece::{GroupPiece, GroupTagValues, PeekablePieces, PieceStream, QueryExecution},
    pipeline::PipelineState,
    stage::take_output,
};
use crate::{
    column::RowFrame,
    error::Error,
    limits::Held,
    plan::tree::{BranchOutput, CallPipeline, PipelineStep},
};

/// The memory overhead of a group in the map, or of a piece in a group, in bytes.
const ENTRY_BYTES: usize = 128;

/// The frames of each piece of one group.
type GroupResults = Arc<[Vec<RowFrame>]>;

/// A branch of calls with `IGNORING`.
pub(super) struct BranchRepeater {
    execution: Arc<QueryExecution>,
    input: PeekablePieces,
    /// The positions of the statement's dimensions by which the branch is grouped.
    kept_dimensions: Vec<usize>,
    /// How many of those come before the first ignored one.
    leading_tag_count: usize,
    /// If the branch delivers raw rows, the input and the reduction of each of its calls.
    reductions: Vec<(BranchOutput, PipelineStep)>,
    /// The groups of the branch that have the current values in the leading dimensions.
    groups: BTreeMap<GroupTagValues, GroupResults>,
    held: Held,
}

impl BranchRepeater {
    /// Takes over the rows of a branch. It also takes the reductions out of the branch's
    /// `pipelines`, so that they run once and not for each repetition.
    pub(super) fn new<'p>(
        input: PeekablePieces,
        kept_dimensions: Vec<usize>,
        pipelines: impl Iterator<Item = &'p mut CallPipeline>,
        execution: &Arc<QueryExecution>,
    ) -> Self {
        let mut reductions = Vec::new();
        for pipeline in pipelines {
            if matches!(pipeline.steps.first(), Some(PipelineStep::Reduce(..))) {
                reductions.push((pipeline.output, pipeline.steps.remove(0)));
                pipeline.output = BranchOutput::Frame(reductions.len() - 1);
            }
        }

        let leading_tag_count =
            kept_dimensions.iter().enumerate().take_while(|(at, kept)| at == *kept).count();
        Self {
            execution: Arc::clone(execution),
            input,
            kept_dimensions,
            leading_tag_count,
            reductions,
            groups: BTreeMap::new(),
            held: execution.budget.hold(),
        }
    }

    /// Returns a branch that has no rows.
    pub(super) fn nothing(execution: &Arc<QueryExecution>) -> PeekablePieces {
        PeekablePieces::new(GroupReplay {
            execution: Arc::clone(execution),
            group: GroupTagValues::default(),
            results: GroupResults::default(),
            next: 0,
        })
    }

    /// Returns the results for one group of the statement. Groups must be asked for in the order of
    /// the answer.
    pub(super) async fn replay(&mut self, group: &GroupTagValues) -> Result<PeekablePieces, Error> {
        let wanted: GroupTagValues =
            self.kept_dimensions.iter().map(|at| group[*at].clone()).collect();
        let prefix = &wanted[..self.leading_tag_count];
        if self.groups.keys().next().is_none_or(|known| !known.starts_with(prefix)) {
            self.read_groups(prefix).await?;
        }

        let results = self.groups.get(&wanted).cloned().unwrap_or_default();
        let execution = Arc::clone(&self.execution);
        Ok(PeekablePieces::new(GroupReplay {
            execution,
            group: Arc::clone(group),
            results,
            next: 0,
        }))
    }

    /// Replaces the map with the groups that begin with `prefix`, and passes over earlier ones.
    async fn read_groups(&mut self, prefix: &[Bytes]) -> Result<(), Error> {
        self.groups.clear();
        self.held.set(0)?;

        loop {
            self.execution.budget.pause().await;
            self.input.load().await?;
            let Some(head) = &self.input.head else { return Ok(()) };
            let group = Arc::clone(&head.group);

            if group.starts_with(prefix) {
                let results = self.read_group(&group).await?;
                self.groups.insert(group, results);
            } else if self.execution.first([&group[..], prefix].into_iter()) == Some(prefix) {
                return Ok(());
            } else {
                self.input.head = None;
                self.input.pieces.skip(&group);
            }
        }
    }

    /// Reads all pieces of the next group, and charges their memory.
    async fn read_group(&mut self, group: &GroupTagValues) -> Result<GroupResults, Error> {
        let mut states: Vec<_> = self.reductions.iter().map(|_| PipelineState::default()).collect();
        let mut states_held = self.execution.budget.hold();
        let mut results = Vec::new();
        let mut bytes =
            ENTRY_BYTES + size_of_val(&group[..]) + group.iter().map(Bytes::len).sum::<usize>();

        loop {
            self.input.load().await?;
            let piece = self.input.head.take_if(|head| head.group == *group);
            let is_last = piece.as_ref().is_none_or(|piece| piece.ends_group);
            let (frames, _held) = piece.map(|piece| (piece.frames, piece.held)).unzip();

            let mut frames = self.reduce_piece(frames.unwrap_or_default(), &mut states, is_last)?;
            states_held.reserve(2 * states.iter().map(PipelineState::bytes).sum::<usize>()).await?;
            if !frames.iter().all(RowFrame::is_empty) {
                frames.iter_mut().for_each(RowFrame::detach);
                bytes += ENTRY_BYTES + frames.iter().map(RowFrame::bytes).sum::<usize>();
                results.push(frames);
            }
            self.held.reserve(self.held.bytes() + std::mem::take(&mut bytes)).await?;

            if is_last {
                return Ok(results.into());
            }
            self.execution.budget.pause().await;
        }
    }

    /// Returns the results of the calls for the frames of one piece.
    fn reduce_piece(
        &self,
        mut frames: Vec<RowFrame>,
        states: &mut [PipelineState],
        is_last: bool,
    ) -> Result<Vec<RowFrame>, Error> {
        if self.reductions.is_empty() {
            return Ok(frames);
        }

        let position =
            FramePosition { descending: self.execution.descending, is_last, wanted: usize::MAX };
        let reduce =
            |((output, step), state): (&(BranchOutput, PipelineStep), &mut PipelineState)| {
                let rows = take_output(&mut frames, *output);
                state.push(std::slice::from_ref(step), rows, position, &self.execution.budget)
            };
        self.reductions.iter().zip(states).map(reduce).collect()
    }
}

/// Yields copies of the results of one group, as the rows of another.
struct GroupReplay {
    execution: Arc<QueryExecution>,
    group: GroupTagValues,
    results: GroupResults,
    /// The position of the next piece.
    next: usize,
}

impl PieceStream for GroupReplay {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<GroupPiece>, Error>> {
        Box::pin(async move {
            let Some(frames) = self.results.get(self.next).cloned() else { return Ok(None) };
            self.next += 1;

            let piece =
                GroupPiece::new(Arc::clone(&self.group), frames, &self.execution.budget).await?;
            Ok(Some(GroupPiece { ends_group: self.next == self.results.len(), ..piece }))
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        if self.group.starts_with(group) {
            self.next = self.results.len();
        }
    }
}
