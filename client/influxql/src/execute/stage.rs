//! Runs one `SELECT`: feeds the rows of its branches into its pipelines group by group, and
//! computes the result columns from the joined rows.
//!
//! A *branch* is one input of the statement, such as a scan. A *pipeline* takes the rows of one
//! call from a branch through steps such as `fill` and `derivative`. A statement without calls has
//! a single pipeline.
//!
//! Invariant: the branch that is furthest behind is read next, so the pipelines buffer few rows
//! while they wait for each other.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{
    empty_windows::FramePosition,
    join::TimeMergeJoin,
    partners::CallMatchTracker,
    piece::{
        GroupPiece, GroupTagValues, PeekablePieces, PieceSharingRules, PieceStream, QueryExecution,
    },
    pipeline::PipelineState,
    regroup::RegroupOperator,
    repeat::BranchRepeater,
    scan::ScanOperator,
    seed::SeedOperator,
    zip::{GroupZipper, ZippedGroups},
};
use crate::{
    ast::Page,
    column::RowFrame,
    error::Error,
    limits::Held,
    operator::{ColumnExpression, FillStrategy},
    plan::tree::{BranchOutput, CallPipeline, PipelineStep, PlanNode, SelectStage},
    result::LaterSeries,
};

/// A buffer that doubles needs this many times its size while it is copied.
const DOUBLING_PEAK_FACTOR: usize = 3;

/// A running `SelectStage` of the plan.
pub(super) struct StageOperator {
    execution: Arc<QueryExecution>,
    branches: Vec<PeekablePieces>,
    /// For each branch with `IGNORING`, the repeater that supplies its rows for each group.
    repeaters: Vec<Option<BranchRepeater>>,
    pipelines: Vec<(CallPipeline, PipelineState)>,
    join: TimeMergeJoin,
    /// The fast path that joins many small groups at once, if the statement allows it.
    zip: Option<GroupZipper>,
    /// Warns if a call with clauses has no value, or never meets the other calls.
    call_matches: CallMatchTracker,
    held: Held,
    /// The expressions that compute the result columns from the joined rows.
    columns: Arc<[ColumnExpression]>,
    /// Set if those read tags of `GROUP BY`: the expressions before the current group's values were
    /// put in, and the keys of those values.
    unbound_expressions: Option<(Arc<[ColumnExpression]>, Vec<String>)>,
    /// The `LIMIT` and `OFFSET` with which each group begins.
    rows: Page,
    /// The remaining `SLIMIT` and `SOFFSET`.
    series: Page,
    /// The current group, and its remaining `LIMIT` and `OFFSET`.
    current: Option<(GroupTagValues, Page)>,
}

impl PieceStream for StageOperator {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<GroupPiece>, Error>> {
        Box::pin(async move {
            loop {
                if let Some(frame) = self.join.next(&self.execution) {
                    self.execution.budget.pause().await;
                    match self.output(frame).await? {
                        Some(piece) => return Ok(Some(piece)),
                        None => continue,
                    }
                }

                if let Some(ZippedGroups { group, frame, later }) = self.load().await? {
                    return self.compute_shared_piece(group, frame, Some(later)).await.map(Some);
                }

                // A piece of many whole groups needs no filling or joining, so it skips the
                // pipelines.
                let head = self.branches.first_mut().filter(|_| self.current.is_none());
                if let Some(many) =
                    head.and_then(|branch| branch.head.take_if(|piece| piece.later.is_some()))
                {
                    let frame = RowFrame::join(many.frames, false);
                    return self
                        .compute_shared_piece(many.group, frame, many.later)
                        .await
                        .map(Some);
                }

                if !self.advance().await? {
                    return Ok(None);
                }
            }
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        for branch in &mut self.branches {
            branch.pieces.skip(group);
        }
    }
}

impl StageOperator {
    /// `width` is the number of columns that the consumer will make of each row. `may_share` says
    /// whether the consumer accepts pieces of many groups.
    pub(super) fn new(
        stage: SelectStage,
        width: usize,
        may_share: bool,
        execution: &Arc<QueryExecution>,
    ) -> Self {
        let reads_tags = stage.columns.iter().any(ColumnExpression::reads_group_tags);
        let repeats = stage.clauses.iter().flatten().any(|own| own.kept_dimensions.is_some());
        let may_share = may_share && !execution.descending && !reads_tags && !repeats;
        let zip = GroupZipper::new(&stage).filter(|_| may_share);
        let replaces_nulls = matches!(stage.fill, FillStrategy::Previous | FillStrategy::Value(_));
        let width_of_rows = stage.pipelines.iter().map(|pipeline| pipeline.kinds.len()).sum();
        let most_rows = execution.rows_at_once(stage.columns.len().max(width).max(width_of_rows));
        let sharing = match zip {
            Some(_) => Some(PieceSharingRules {
                fill_step: None,
                replaces_nulls,
                is_zipped: true,
                most_rows,
            }),
            None => sharing(&stage, replaces_nulls, most_rows).filter(|_| may_share),
        };

        let SelectStage {
            branches,
            clauses,
            dimensions,
            message,
            mut pipelines,
            fill,
            columns,
            rows,
            series,
        } = stage;
        if let Some(message) = message {
            execution.messages.put(message);
        }
        let call_matches = CallMatchTracker::new(&clauses, &pipelines);
        let unbound_expressions = reads_tags.then(|| (Arc::clone(&columns), dimensions));

        let branches = branches.into_iter().map(|branch| start(branch, sharing.clone(), execution));
        let mut branches: Vec<_> = branches.collect();
        let mut repeaters: Vec<_> = branches.iter().map(|_| None).collect();
        for (number, clauses) in clauses.into_iter().enumerate() {
            let Some(kept) = clauses.and_then(|clauses| clauses.kept_dimensions) else { continue };
            let input =
                std::mem::replace(&mut branches[number], BranchRepeater::nothing(execution));
            let own = pipelines.iter_mut().filter(|pipeline| pipeline.branch == number);
            repeaters[number] = Some(BranchRepeater::new(input, kept, own, execution));
        }

        let join = TimeMergeJoin::new(&pipelines, fill, columns.len().max(width), execution);
        let pipelines =
            pipelines.into_iter().map(|pipeline| (pipeline, PipelineState::default())).collect();
        let execution = Arc::clone(execution);
        let held = execution.budget.hold();
        Self {
            execution,
            branches,
            repeaters,
            pipelines,
            join,
            zip,
            call_matches,
            held,
            columns,
            unbound_expressions,
            rows,
            series,
            current: None,
        }
    }

    /// Loads the next piece of each branch. Between two groups, it returns the next groups instead
    /// if they can be zipped.
    async fn load(&mut self) -> Result<Option<ZippedGroups>, Error> {
        let Some(zip) = &mut self.zip else {
            for branch in &mut self.branches {
                branch.load().await?;
            }
            return Ok(None);
        };

        zip.load(&mut self.branches).await?;
        if self.current.is_some() {
            return Ok(None);
        }

        let zipped = zip.next(&self.branches);
        if zipped.is_none() {
            zip.split(&mut self.branches, &self.execution).await?;
        }
        Ok(zipped)
    }

    /// Computes the columns of many whole groups.
    async fn compute_shared_piece(
        &mut self,
        group: GroupTagValues,
        frame: RowFrame,
        later: Option<LaterSeries>,
    ) -> Result<GroupPiece, Error> {
        self.call_matches.note_complete_groups();
        let mut piece = self.compute_columns(group, frame).await?;
        let bytes = later.as_ref().map_or(0, LaterSeries::bytes);
        piece.held.reserve(piece.held.bytes() + bytes).await?;
        Ok(GroupPiece { later, ..piece })
    }

    /// Takes one step when no rows can be joined: begins a group, feeds a branch, or ends the
    /// group. Returns false after the last group.
    async fn advance(&mut self) -> Result<bool, Error> {
        let Some((group, page)) = self.current.clone() else { return self.begin_group().await };

        // No more rows of this group are wanted, so discard its pieces until none is left.
        if page.limit == Some(0) {
            self.execution.budget.pause().await;
            let dropped = self
                .branches
                .iter_mut()
                .filter_map(|branch| branch.head.take_if(|head| head.group == group));
            if dropped.count() == 0 {
                self.current = None;
            }
            return Ok(true);
        }

        // Feed the pipeline with the fewest buffered rows. Among equals, prefer one that needs no
        // input. The group is over when all pipelines have ended.
        let pipelines = self.pipelines.iter().enumerate();
        let waiting = pipelines.filter_map(|(number, (pipeline, state))| {
            Some((self.join.waiting(number)?, !state.has_more(), pipeline.branch))
        });
        match waiting.min() {
            Some((_, needs_input, branch)) => self.feed(branch, &group, needs_input).await?,
            None => self.current = None,
        }
        Ok(true)
    }

    /// Begins the next group of the answer. Returns false if there is none, or `SLIMIT` is reached.
    async fn begin_group(&mut self) -> Result<bool, Error> {
        // A call with `IGNORING` makes no group, so its branch is empty until one has begun.
        for (branch, repeater) in self.branches.iter_mut().zip(&self.repeaters) {
            if repeater.is_some() {
                *branch = BranchRepeater::nothing(&self.execution);
            }
        }

        let heads = self.branches.iter().filter_map(|branch| branch.head.as_ref());
        let first = self.execution.first(heads.map(|head| &head.group));
        let Some(group) = first.filter(|_| self.series.limit != Some(0)).cloned() else {
            let has_more = self.branches.iter().map(|branch| branch.head.is_some()).collect();
            let call_matches = std::mem::take(&mut self.call_matches);
            // Box the large futures here, because this future is created for every piece.
            if let Some(message) = Box::pin(call_matches.message(has_more, &self.execution)).await {
                self.execution.messages.put(message);
            }
            return Ok(false);
        };

        self.call_matches.note(self.branches.iter().map(|branch| branch.head_in(&group).is_some()));
        self.join.reset();
        for (_, state) in &mut self.pipelines {
            state.reset();
        }

        // A group that `SOFFSET` skips gets a limit of zero rows, so that its pieces are discarded.
        let is_wanted = !advance_page(&mut self.series, 1).is_empty();
        if !is_wanted {
            self.current = Some((group, Page { limit: Some(0), offset: 0 }));
            return Ok(true);
        }

        for (branch, repeater) in self.branches.iter_mut().zip(&mut self.repeaters) {
            if let Some(repeater) = repeater {
                *branch = Box::pin(repeater.replay(&group)).await?;
            }
        }
        if let Some((columns, keys)) = &self.unbound_expressions {
            let mut columns = columns.to_vec();
            for column in &mut columns {
                column.bind_tags(keys, &group);
            }
            self.columns = columns.into();
        }

        self.current = Some((group, self.rows));
        Ok(true)
    }

    /// Runs the pipelines of a branch. If they need input, they get the branch's next piece, or
    /// learn that the group has ended.
    async fn feed(
        &mut self,
        branch: usize,
        group: &GroupTagValues,
        needs_input: bool,
    ) -> Result<(), Error> {
        let input = self.branches.get_mut(branch).filter(|_| needs_input);
        let head = input.and_then(|branch| branch.head.take_if(|head| head.group == *group));
        let is_last = needs_input && head.as_ref().is_none_or(|head| head.ends_group);
        let wanted = self.join.rows();
        let position = FramePosition { descending: self.execution.descending, is_last, wanted };
        let (mut frames, _held) = head.map(|piece| (piece.frames, piece.held)).unzip();

        let mut state_bytes = 0;
        for (number, (pipeline, state)) in self.pipelines.iter_mut().enumerate() {
            let resumes = state.has_more() && self.join.waiting(number) < Some(wanted);
            if pipeline.branch == branch && (needs_input || resumes) {
                let frame = take_output(frames.as_deref_mut().unwrap_or_default(), pipeline.output);
                if frame.columns.first().is_some_and(|values| values.present.any()) {
                    self.call_matches.note_value(number);
                }
                let frame = state.push(&pipeline.steps, frame, position, &self.execution.budget)?;
                self.join.push(number, frame, state.has_ended());
            }
            state_bytes += state.bytes();
            let bytes = DOUBLING_PEAK_FACTOR * (state_bytes + self.join.bytes());
            self.held.reserve(bytes.max(self.held.bytes())).await?;
            self.execution.budget.pause().await;
        }
        self.held.set(DOUBLING_PEAK_FACTOR * (state_bytes + self.join.bytes()))?;
        Ok(())
    }

    /// Applies `LIMIT` and `OFFSET` to joined rows, and computes the columns of those that remain.
    async fn output(&mut self, frame: RowFrame) -> Result<Option<GroupPiece>, Error> {
        let Some((group, page)) = &mut self.current else { return Ok(None) };
        let group = Arc::clone(group);
        let rows = advance_page(page, frame.len());
        if page.limit == Some(0) {
            self.join.reset();
            self.skip(&group);
        }
        if rows.is_empty() {
            return Ok(None);
        }
        let frame = if rows.len() == frame.len() { frame } else { frame.slice(rows) };
        self.compute_columns(group, frame).await.map(Some)
    }

    /// Computes the columns of the statement from joined rows.
    async fn compute_columns(
        &mut self,
        group: GroupTagValues,
        frame: RowFrame,
    ) -> Result<GroupPiece, Error> {
        let is_same = |(number, column): (usize, &ColumnExpression)| matches!(column, ColumnExpression::Column(position) if *position == number);
        let columns = if self.columns.len() == frame.columns.len()
            && self.columns.iter().enumerate().all(is_same)
        {
            frame.columns
        } else {
            let mut columns = Vec::with_capacity(self.columns.len());
            for column in self.columns.iter() {
                columns.push(column.compute(&frame, &self.execution.budget).await?);
            }
            columns
        };
        GroupPiece::new(
            group,
            vec![RowFrame { times: frame.times, columns }],
            &self.execution.budget,
        )
        .await
    }
}

/// Starts a node of the plan. Only a scan lets groups share a piece.
pub(super) fn start(
    node: PlanNode,
    sharing: Option<PieceSharingRules>,
    execution: &Arc<QueryExecution>,
) -> PeekablePieces {
    match node {
        PlanNode::Scan(scan) => PeekablePieces::new(ScanOperator::new(scan, sharing, execution)),
        PlanNode::Regroup(regroup) => PeekablePieces::new(RegroupOperator::new(regroup, execution)),
        PlanNode::Seeded(seeded) => PeekablePieces::new(SeedOperator::new(*seeded, execution)),
    }
}

/// Returns the conditions under which the stage passes a group on unchanged, or `None` if it never
/// does.
fn sharing(
    stage: &SelectStage,
    replaces_nulls: bool,
    most_rows: usize,
) -> Option<PieceSharingRules> {
    let SelectStage { branches, pipelines, rows, series, .. } = stage;
    let mut fill_step = None;
    for (number, pipeline) in pipelines.iter().enumerate() {
        match (pipeline.output, &pipeline.steps[..]) {
            (BranchOutput::Frame(frame), []) if frame == number => {}
            // The calls of one branch have the same windows.
            (BranchOutput::Frame(frame), [PipelineStep::Fill(step)]) if frame == number => {
                fill_step = Some(step)
            }
            _ => return None,
        }
    }
    (branches.len() == 1 && [*rows, *series] == [Page::default(); 2]).then(|| PieceSharingRules {
        fill_step: fill_step.cloned(),
        replaces_nulls,
        is_zipped: false,
        most_rows,
    })
}

/// Advances `page` past `len` entries of a list, and returns the range of those entries that lies
/// in the page.
fn advance_page(page: &mut Page, len: usize) -> std::ops::Range<usize> {
    let skipped = page.offset.min(len);
    let kept = page.limit.unwrap_or(usize::MAX).min(len - skipped);
    *page = Page { offset: page.offset - skipped, limit: page.limit.map(|limit| limit - kept) };
    skipped..skipped + kept
}

/// Takes the input of one pipeline from the frames of its branch's piece.
pub(super) fn take_output(frames: &mut [RowFrame], output: BranchOutput) -> RowFrame {
    let columns = |rows: &RowFrame, numbers: &[usize]| {
        let columns = numbers.iter().map(|number| rows.columns.get(*number).cloned());
        Some(RowFrame { times: rows.times.clone(), columns: columns.collect::<Option<_>>()? })
    };
    let found = match output {
        BranchOutput::Frame(number) => frames.get_mut(number).map(std::mem::take),
        BranchOutput::Column(number) => frames.first().and_then(|rows| columns(rows, &[number])),
        BranchOutput::Points(number) => match frames {
            [rows] => columns(rows, &[number]),
            _ => frames.get(1 + number).cloned(),
        },
        BranchOutput::Timed(number, points) => {
            frames.first().and_then(|rows| columns(rows, &[number, points]))
        }
    };
    found.unwrap_or_default()
}
