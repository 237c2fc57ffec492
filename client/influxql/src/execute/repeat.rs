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
    empty_windows::Position,
    piece::{Group, Peeked, Piece, Pieces, Run},
    pipeline::PipelineState,
    stage::take_output,
};
use crate::{
    column::Frame,
    error::Error,
    limits::Held,
    plan::tree::{BranchOutput, Pipeline, Step},
};

/// The memory overhead of a group in the map, or of a piece in a group, in bytes.
const ENTRY_BYTES: usize = 128;

/// The frames of each piece of one group.
type GroupResults = Arc<[Vec<Frame>]>;

/// A branch of calls with `IGNORING`.
pub(super) struct Repeater {
    run: Arc<Run>,
    input: Peeked,
    /// The positions of the statement's dimensions by which the branch is grouped.
    kept_dimensions: Vec<usize>,
    /// How many of those come before the first ignored one.
    leading: usize,
    /// If the branch delivers raw rows, the input and the reduction of each of its calls.
    reductions: Vec<(BranchOutput, Step)>,
    /// The groups of the branch that have the current values in the leading dimensions.
    groups: BTreeMap<Group, GroupResults>,
    held: Held,
}

impl Repeater {
    /// Takes over the rows of a branch. It also takes the reductions out of the branch's
    /// `pipelines`, so that they run once and not for each repetition.
    pub(super) fn new<'p>(
        input: Peeked,
        kept_dimensions: Vec<usize>,
        pipelines: impl Iterator<Item = &'p mut Pipeline>,
        run: &Arc<Run>,
    ) -> Self {
        let mut reductions = Vec::new();
        for pipeline in pipelines {
            if matches!(pipeline.steps.first(), Some(Step::Reduce(..))) {
                reductions.push((pipeline.output, pipeline.steps.remove(0)));
                pipeline.output = BranchOutput::Frame(reductions.len() - 1);
            }
        }

        let leading =
            kept_dimensions.iter().enumerate().take_while(|(at, kept)| at == *kept).count();
        Self {
            run: Arc::clone(run),
            input,
            kept_dimensions,
            leading,
            reductions,
            groups: BTreeMap::new(),
            held: run.budget.hold(),
        }
    }

    /// Returns a branch that has no rows.
    pub(super) fn nothing(run: &Arc<Run>) -> Peeked {
        Peeked::new(Replay {
            run: Arc::clone(run),
            group: Group::default(),
            results: GroupResults::default(),
            next: 0,
        })
    }

    /// Returns the results for one group of the statement. Groups must be asked for in the order of
    /// the answer.
    pub(super) async fn replay(&mut self, group: &Group) -> Result<Peeked, Error> {
        let wanted: Group = self.kept_dimensions.iter().map(|at| group[*at].clone()).collect();
        let prefix = &wanted[..self.leading];
        if self.groups.keys().next().is_none_or(|known| !known.starts_with(prefix)) {
            self.read_groups(prefix).await?;
        }

        let results = self.groups.get(&wanted).cloned().unwrap_or_default();
        let run = Arc::clone(&self.run);
        Ok(Peeked::new(Replay { run, group: Arc::clone(group), results, next: 0 }))
    }

    /// Replaces the map with the groups that begin with `prefix`, and passes over earlier ones.
    async fn read_groups(&mut self, prefix: &[Bytes]) -> Result<(), Error> {
        self.groups.clear();
        self.held.set(0)?;

        loop {
            self.run.budget.pause().await;
            self.input.load().await?;
            let Some(head) = &self.input.head else { return Ok(()) };
            let group = Arc::clone(&head.group);

            if group.starts_with(prefix) {
                let results = self.read_group(&group).await?;
                self.groups.insert(group, results);
            } else if self.run.first([&group[..], prefix].into_iter()) == Some(prefix) {
                return Ok(());
            } else {
                self.input.head = None;
                self.input.pieces.skip(&group);
            }
        }
    }

    /// Reads all pieces of the next group, and charges their memory.
    async fn read_group(&mut self, group: &Group) -> Result<GroupResults, Error> {
        let mut states: Vec<_> = self.reductions.iter().map(|_| PipelineState::default()).collect();
        let mut states_held = self.run.budget.hold();
        let mut results = Vec::new();
        let mut bytes =
            ENTRY_BYTES + size_of_val(&group[..]) + group.iter().map(Bytes::len).sum::<usize>();

        loop {
            self.input.load().await?;
            let piece = self.input.head.take_if(|head| head.group == *group);
            let is_last = piece.as_ref().is_none_or(|piece| piece.ends_group);
            let (frames, _held) = piece.map(|piece| (piece.frames, piece.held)).unzip();

            let mut frames = self.reduced(frames.unwrap_or_default(), &mut states, is_last)?;
            states_held.reserve(2 * states.iter().map(PipelineState::bytes).sum::<usize>()).await?;
            if !frames.iter().all(Frame::is_empty) {
                frames.iter_mut().for_each(Frame::detach);
                bytes += ENTRY_BYTES + frames.iter().map(Frame::bytes).sum::<usize>();
                results.push(frames);
            }
            self.held.reserve(self.held.bytes() + std::mem::take(&mut bytes)).await?;

            if is_last {
                return Ok(results.into());
            }
            self.run.budget.pause().await;
        }
    }

    /// Returns the results of the calls for the frames of one piece.
    fn reduced(
        &self,
        mut frames: Vec<Frame>,
        states: &mut [PipelineState],
        is_last: bool,
    ) -> Result<Vec<Frame>, Error> {
        if self.reductions.is_empty() {
            return Ok(frames);
        }

        let position = Position { descending: self.run.descending, is_last, wanted: usize::MAX };
        let reduce = |((output, step), state): (&(BranchOutput, Step), &mut PipelineState)| {
            let rows = take_output(&mut frames, *output);
            state.push(std::slice::from_ref(step), rows, position, &self.run.budget)
        };
        self.reductions.iter().zip(states).map(reduce).collect()
    }
}

/// Yields copies of the results of one group, as the rows of another.
struct Replay {
    run: Arc<Run>,
    group: Group,
    results: GroupResults,
    /// The position of the next piece.
    next: usize,
}

impl Pieces for Replay {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Piece>, Error>> {
        Box::pin(async move {
            let Some(frames) = self.results.get(self.next).cloned() else { return Ok(None) };
            self.next += 1;

            let piece = Piece::new(Arc::clone(&self.group), frames, &self.run.budget).await?;
            Ok(Some(Piece { ends_group: self.next == self.results.len(), ..piece }))
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        if self.group.starts_with(group) {
            self.next = self.results.len();
        }
    }
}
