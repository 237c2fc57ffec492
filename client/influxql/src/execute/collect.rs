//! The collector is the buffer behind `GROUP BY`. It accepts rows in any order, and returns them by
//! group, either sorted by time or aggregated.
//!
//! Partial aggregates from the nodes stay in flat columns of *cells*, where a cell is the aggregate
//! of one window. A read is *divisible* if it can be repeated in smaller portions. When memory is
//! short, such a read gives up its last groups (see `dropping`) instead of waiting for more memory.
//!
//! Invariants: a row is not kept once it is aggregated, so the memory of an aggregate grows with
//! its windows and not with its input. A buffer's new size is charged to the budget before the
//! buffer grows, and the memory for sorting before the sort begins.

use std::{collections::BTreeMap, mem::take, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    aggregate::FieldWindows,
    select::{Grid, Table},
};

use super::{
    group::{self, EncodedGroupKey},
    output::{GroupOutput, OutputRowOrder},
    piece::{GroupPiece, GroupTagValues, PieceSharingRules, QueryExecution},
};
use crate::{
    column::RowFrame,
    error::Error,
    limits::{Budget, Held},
    operator::{ColumnReduction, GroupAggregator, PartialCells},
    plan::tree::{ColumnSlot, PerGroupWork, ScanNode},
    result::LaterSeries,
};

mod dropping;

use dropping::DroppedGroups;
pub(super) use dropping::{KeptTimes, WhenFull};

/// With a `LIMIT`, rows are sorted and truncated once they exceed twice the sum of the limit and
/// this number.
const SPARE_ROWS: usize = 1_024;

/// The memory that sorting needs for each row: its index, and as much again for merging.
const SORT_BYTES: usize = 2 * size_of::<usize>();

/// The memory of a group without its key and its rows.
const GROUP_BYTES: usize = size_of::<GroupBuffer>() + 2 * size_of::<Box<GroupBuffer>>();

/// The maximum memory of the groups that share one piece, measured before they are finished.
const SHARED_BYTES: usize = 256 << 10;

pub(super) struct GroupCollector {
    work: Arc<PerGroupWork>,
    /// Whether the nodes pre-aggregate the input.
    has_cells: bool,
    /// Whether a group has areas whose points interleave.
    is_interleaved: bool,
    groups: BTreeMap<EncodedGroupKey, Box<GroupBuffer>>,
    /// The group whose rows are currently being returned.
    output: Option<(GroupTagValues, GroupOutput)>,
    reservation: CollectorReservation,
    dropped: DroppedGroups,
}

/// A batch of input for one group.
pub(super) enum CollectorInput<'a> {
    Rows(RowFrame),
    /// The partial aggregates of one series, with the fields ascending by id. The slots say which
    /// field each reduction reads.
    Partials(&'a [ColumnSlot], &'a mut [FieldWindows]),
    /// The partial aggregates of many series, as a range of cells in a table.
    Table(&'a [ColumnSlot], &'a Table, Range<usize>),
}

/// The memory reservation of a collector.
struct CollectorReservation {
    execution: Arc<QueryExecution>,
    /// The total size of the groups.
    bytes: usize,
    /// The reserved memory. While rows are added, it stays at the peak that was needed.
    held: Held,
    /// Whether the input can be read again if memory is short.
    can_repeat: bool,
}

/// The collected input of one group.
struct GroupBuffer {
    content: GroupContent,
    /// The size of the content.
    bytes: usize,
    /// How many rows or cells the group has received.
    inputs: usize,
    /// How many rows or cells the whole read had delivered when the group received its last one.
    last_input: usize,
}

enum GroupContent {
    Rows(RowFrame),
    Aggregators(Vec<GroupAggregator>),
    Cells(PartialCells),
}

impl GroupCollector {
    /// A collector for rows that cannot be read again.
    pub(super) fn new(work: PerGroupWork, execution: &Arc<QueryExecution>) -> Self {
        let held = execution.budget.hold();
        let execution = Arc::clone(execution);
        let reservation = CollectorReservation { execution, bytes: 0, held, can_repeat: false };
        let work = Arc::new(work);
        let groups = BTreeMap::new();
        Self {
            work,
            has_cells: false,
            is_interleaved: false,
            groups,
            output: None,
            reservation,
            dropped: DroppedGroups::default(),
        }
    }

    /// A collector for the rows of a scan, which can be read again if memory is short.
    pub(super) fn for_scan(scan: &ScanNode, execution: &Arc<QueryExecution>) -> Self {
        let mut collector = Self::new(scan.work.clone(), execution);
        collector.reservation.can_repeat = true;
        let is_reduced =
            scan.partials.is_some() || scan.query.pick.is_some() || scan.grouping.is_some();
        collector.has_cells = is_reduced
            && matches!(&scan.work, PerGroupWork::Reduce { beside, .. } if beside.is_empty());
        collector
    }

    pub(super) fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Returns the peak memory that the rows have needed so far.
    pub(super) const fn bytes(&self) -> usize {
        self.reservation.held.bytes()
    }

    /// Whether the series of an integral overlap in time. A false result is final only after
    /// [`Self::sort_areas`].
    pub(super) const fn is_interleaved(&self) -> bool {
        self.is_interleaved
    }

    /// Sorts the areas of each group, which shows whether they overlap.
    pub(super) async fn sort_areas(&mut self) {
        if !self.work.merges_areas() {
            return;
        }
        for group in self.groups.values_mut() {
            if let GroupContent::Cells(cells) = &mut group.content {
                cells.merge();
                self.is_interleaved |= cells.is_interleaved();
            }
            self.reservation.execution.budget.pause().await;
        }
    }

    pub(super) fn clear(&mut self) {
        self.is_interleaved = false;
        self.groups = BTreeMap::new();
        self.output = None;
        self.reservation.bytes = 0;
        self.dropped = DroppedGroups::default();
        self.reservation.held = self.reservation.execution.budget.hold();
    }

    /// The group that comes last in the answer.
    pub(super) fn last(&self) -> Option<&EncodedGroupKey> {
        let mut keys = self.groups.keys();
        if self.reservation.execution.descending { keys.next() } else { keys.next_back() }
    }

    /// Drops the group that comes last in the answer, and returns its key.
    pub(super) fn forget_last(&mut self) -> Option<EncodedGroupKey> {
        let descending = self.reservation.execution.descending;
        let (key, state) =
            if descending { self.groups.pop_first() } else { self.groups.pop_last() }?;
        self.reservation.bytes -= GROUP_BYTES + group::bytes_of(&key) + state.bytes;
        self.reservation.held.force(self.reservation.bytes);
        self.dropped.note_forgotten(&key, &state);
        Some(key)
    }

    /// Adds rows to a group. Returns false if the read should stop, and that group is then
    /// incomplete.
    pub(super) async fn add(
        &mut self,
        key: &[u8],
        mut input: CollectorInput<'_>,
        when_full: WhenFull,
    ) -> Result<bool, Error> {
        if matches!(&input, CollectorInput::Rows(frame) if frame.is_empty()) {
            return Ok(true);
        }

        // `count` is the size of the input as delivered, and `taken` its size without the dropped
        // times. `steps` records the progress, so that a retry adds nothing twice.
        let count = input.len();
        let mut taken = 0;
        let mut steps = 0;

        // Each round tries to add the input. If it does not fit, the round drops the end of the
        // answer, which may include this group.
        while self.takes(key, &mut input) {
            if steps == 0 {
                taken = input.len();
            }
            let reservation = &mut self.reservation;
            let work = &*self.work;

            // Groups often arrive in order, with a piece from each shard. Otherwise always copy the
            // key, because a needless copy costs less than a second search for a new key.
            let state = match self.groups.last_entry() {
                Some(last) if **last.key() == *key => last.into_mut(),
                _ => self.groups.entry(key.into()).or_insert_with(|| {
                    let state = GroupBuffer::new(work, self.has_cells);
                    reservation.bytes += GROUP_BYTES + group::bytes_of(key) + state.bytes;
                    Box::new(state)
                }),
            };

            let is_divisible = when_full != WhenFull::Grow;
            let group = &mut state.bytes;
            let steps = &mut steps;
            let mut room = GroupAppender { all: reservation, group, is_divisible, steps };
            let fits = match (work, &mut state.content, &mut input) {
                (
                    PerGroupWork::Sort { keep },
                    GroupContent::Rows(rows),
                    CollectorInput::Rows(frame),
                ) => room.append(rows, frame, *keep).await?,
                (
                    PerGroupWork::Reduce { reductions, beside, .. },
                    GroupContent::Aggregators(all),
                    CollectorInput::Rows(frame),
                ) => room.reduce(all, reductions, frame, beside.clone()).await?,
                (
                    PerGroupWork::Reduce { reductions, grid, .. },
                    GroupContent::Cells(cells),
                    input,
                ) => {
                    let fits = room.merge(cells, reductions, grid.as_deref(), input).await?;
                    self.is_interleaved |= cells.is_interleaved();
                    fits
                }
                _ => true,
            };

            if fits && reservation.try_reserve(0, is_divisible).await? {
                self.dropped.note_kept(state, taken);
                break;
            }

            // Box this future, because it is large and rarely needed.
            if !Box::pin(self.drop_end(when_full)).await? {
                return Ok(false);
            }
        }

        Ok(self.dropped.note_delivered(count))
    }

    /// Removes and returns the next rows of the first group of the answer, or many groups if they
    /// may share a piece.
    pub(super) async fn pop(
        &mut self,
        sharing: Option<&PieceSharingRules>,
    ) -> Result<Option<GroupPiece>, Error> {
        if let (None, Some(sharing)) = (&self.output, sharing)
            && let Some(piece) = self.pop_many(sharing)?
        {
            return Ok(Some(piece));
        }
        if self.output.is_none() {
            self.output = self.finish_first().await?;
        }
        let Some((group, output)) = &mut self.output else { return Ok(None) };
        let group = Arc::clone(group);
        let frames = output.next(&self.reservation.execution);
        let ends_group = output.has_ended();
        if ends_group {
            self.skip(&group);
        }
        let piece = GroupPiece::new(group, frames, &self.reservation.execution.budget).await?;
        Ok(Some(GroupPiece { ends_group, ..piece }))
    }

    /// Removes the next groups and returns them in one piece, as long as they are small and may
    /// share it. If each group has few rows, building a piece for each would be most of the query's
    /// work.
    fn pop_many(&mut self, sharing: &PieceSharingRules) -> Result<Option<GroupPiece>, Error> {
        let CollectorReservation { execution, bytes, held, .. } = &mut self.reservation;
        if matches!(&*self.work, PerGroupWork::Sort { keep: Some(_) }) {
            return Ok(None);
        }

        let mut frames = Vec::new();
        let mut later = LaterSeries::default();
        let mut keys = Vec::new();
        let mut first = None;
        let mut room = execution.text_at_once().min(SHARED_BYTES).min(*bytes);

        // The results take at most about as much memory as their states. If that much is not free,
        // return nothing, so that each group waits for its own memory instead.
        let mut shared = execution.budget.hold();
        if shared.set(room).is_err() {
            return Ok(None);
        }

        while let Some(entry) = self.groups.first_entry() {
            let size = GROUP_BYTES + group::bytes_of(entry.key()) + entry.get().bytes;
            let Some(left) = room.checked_sub(size) else { break };
            let start = frames.first().map_or(0, RowFrame::len);
            if let GroupContent::Rows(rows) = &entry.get().content
                && !sharing.takes_rows(frames.first(), rows)
            {
                break;
            }

            let (key, state) = entry.remove_entry();
            room = left;
            *bytes -= size;
            state.content.finish_onto(&mut frames, &self.work, None)?;
            // A group that may not share the piece ends it, and becomes the next output by itself.
            if !sharing.allows(&frames, start) {
                let own = frames.iter_mut().map(|frame| frame.split_off(start)).collect();
                self.output = Some((
                    group::values_of(key),
                    GroupOutput::new(own, OutputRowOrder::Forward, None),
                ));
                break;
            }

            match first {
                None => first = Some(group::values_of(key.clone())),
                Some(_) if !sharing.is_zipped => later.push(start, group::texts(&key)),
                Some(_) => {}
            }
            if sharing.is_zipped {
                keys.push((key, start));
            }
        }

        held.force(*bytes + self.output.as_ref().map_or(0, |(_, output)| output.bytes()));
        let Some(group) = first else { return Ok(None) };
        let key_bytes: usize = keys.iter().map(|(key, _)| group::bytes_of(key)).sum();
        shared.force(frames.iter().map(RowFrame::bytes).sum::<usize>() + later.bytes() + key_bytes);
        let later = (!sharing.is_zipped).then_some(later);
        Ok(Some(GroupPiece { group, frames, ends_group: true, later, keys, held: shared }))
    }

    /// Discards the remaining rows of the current group if its tag values begin with `group`.
    pub(super) fn skip(&mut self, group: &[Bytes]) {
        if self.output.take_if(|(present, _)| present.starts_with(group)).is_some() {
            self.reservation.held.force(self.reservation.bytes);
        }
    }

    /// Removes the group that comes first in the answer, and sorts its rows or finishes its
    /// aggregates.
    async fn finish_first(&mut self) -> Result<Option<(GroupTagValues, GroupOutput)>, Error> {
        let descending = self.reservation.execution.descending;
        let work = Arc::clone(&self.work);
        let next = if descending { self.groups.pop_last() } else { self.groups.pop_first() };
        let Some((key, state)) = next else { return Ok(None) };
        let CollectorReservation { bytes, held, .. } = &mut self.reservation;
        held.reserve(*bytes + state.content.finishing_bytes()).await?;
        *bytes -= GROUP_BYTES + group::bytes_of(&key) + state.bytes;
        let size = state.bytes;
        let output = held
            .compute(size, move |budget| state.content.finish(&work, descending, budget))
            .await??;
        held.reserve(*bytes + output.bytes()).await?;
        Ok(Some((group::values_of(key), output)))
    }
}

impl CollectorReservation {
    /// Reserves memory for the groups and `more` further bytes. Returns false if the read is
    /// divisible and should be split instead.
    async fn try_reserve(&mut self, more: usize, is_divisible: bool) -> Result<bool, Error> {
        let bytes = self.bytes + more;
        if bytes <= self.held.bytes() {
            return Ok(true);
        }
        if is_divisible {
            let budget = &self.execution.budget;
            if bytes > budget.fair_bytes() {
                return Ok(false);
            }
            // Splitting the read is better than waiting for memory, unless the portions would get
            // too small to be worth a read.
            if bytes > budget.most_bytes() / 32 {
                return Ok(self.held.set(bytes).is_ok());
            }
        }
        if self.can_repeat {
            self.held.reserve_for_repeatable(bytes).await?;
        } else {
            self.held.reserve(bytes).await?;
        }
        Ok(true)
    }
}

/// Adds input to one group, and charges its growth to the collector's reservation. The methods
/// return false if a divisible read finds no memory. They may then be called again with the same
/// input, and continue where they stopped.
struct GroupAppender<'a> {
    all: &'a mut CollectorReservation,
    /// The size of the group.
    group: &'a mut usize,
    is_divisible: bool,
    /// How many steps have already consumed the input. Each aggregator is one step, and other work
    /// is a single step.
    steps: &'a mut usize,
}

impl GroupAppender<'_> {
    /// Records that a buffer of the group has changed its size.
    const fn resize(&mut self, before: usize, after: usize) {
        self.all.bytes = self.all.bytes + after - before;
        *self.group = *self.group + after - before;
    }

    /// Buffers rows for sorting. Once there are many more than `keep`, it retains only the first
    /// `keep`.
    async fn append(
        &mut self,
        rows: &mut RowFrame,
        frame: &mut RowFrame,
        keep: Option<usize>,
    ) -> Result<bool, Error> {
        if *self.steps > 0 {
            return Ok(true);
        }
        let len = rows.len() + frame.len();
        let text = frame.text_bytes();
        let keep = keep.filter(|keep| len / 2 > keep.saturating_add(SPARE_ROWS));
        let copy = keep.map_or(0, |_| *self.group + frame.bytes());
        let growth = frame.slot_bytes() + rows.growth(frame.len()).max(len * SORT_BYTES);
        if !self.all.try_reserve(text + growth + copy, self.is_divisible).await? {
            return Ok(false);
        }

        let before = rows.slot_bytes();
        rows.append(take(frame));
        *self.steps = 1;
        self.resize(before, rows.slot_bytes() + text);

        if let Some(keep) = keep {
            let mut all = take(rows);
            let descending = self.all.execution.descending;
            let before = *self.group;
            let first = move |_: &Budget| {
                all.keep_first(keep, descending);
                all
            };
            *rows = self.all.held.compute(before, first).await?;
            self.resize(before, rows.bytes());
        }
        Ok(true)
    }

    /// Feeds each aggregator from its column.
    async fn reduce(
        &mut self,
        aggregators: &mut [GroupAggregator],
        reductions: &[ColumnReduction],
        frame: &RowFrame,
        beside: Range<usize>,
    ) -> Result<bool, Error> {
        let beside: Vec<_> = frame.columns.get(beside).unwrap_or_default().iter().collect();
        let all = aggregators.iter_mut().zip(reductions).enumerate();
        for (number, (aggregator, reduction)) in all.skip(*self.steps) {
            let column = frame.columns.get(reduction.column);
            let Some(column) = column.filter(|_| aggregator.keeper().is_none()) else { continue };
            if !self.all.try_reserve(aggregator.growth(&frame.times), self.is_divisible).await? {
                return Ok(false);
            }
            let before = aggregator.bytes();
            aggregator.push(&frame.times, column, &beside);
            self.resize(before, aggregator.bytes());
            *self.steps = number + 1;
            if number % 4 == 3 {
                self.all.execution.budget.pause().await;
            }
        }
        Ok(true)
    }

    /// Merges the partial aggregates from the nodes into the cells of each reduction.
    async fn merge(
        &mut self,
        cells: &mut PartialCells,
        reductions: &[ColumnReduction],
        grid: Option<&Grid>,
        input: &CollectorInput<'_>,
    ) -> Result<bool, Error> {
        if *self.steps == 0 {
            let mut more = 0;
            let mut boxed_bytes = 0;
            for reduction in reductions {
                let count = input.add_to(None, reduction, grid);
                more += count;
                boxed_bytes += count * PartialCells::boxed_bytes(reduction.aggregate);
            }
            if !self.all.try_reserve(cells.growth(more) + boxed_bytes, self.is_divisible).await? {
                return Ok(false);
            }

            cells.reserve(more);
            for (number, reduction) in reductions.iter().enumerate() {
                input.add_to(Some((&mut *cells, number)), reduction, grid);
                self.resize(*self.group, cells.bytes());
                if number % 16 == 15 {
                    self.all.execution.budget.pause().await;
                }
            }
            *self.steps = 1;
        }

        if cells.is_merge_due() {
            if !self.all.try_reserve(cells.merging_bytes(), self.is_divisible).await? {
                return Ok(false);
            }
            let mut all = take(cells);
            let merged = move |_: &Budget| {
                all.merge();
                all
            };
            *cells = self.all.held.compute(*self.group, merged).await?;
            self.resize(*self.group, cells.bytes());
        }
        Ok(true)
    }
}

impl CollectorInput<'_> {
    /// The number of its rows or cells.
    fn len(&self) -> usize {
        match self {
            Self::Rows(frame) => frame.len(),
            Self::Partials(_, fields) => fields.iter().map(|field| field.windows.len()).sum(),
            Self::Table(_, _, cells) => cells.len(),
        }
    }

    /// Returns an upper bound on the cells that the input has for a reduction. If `target` is
    /// given, it also adds them to those cells, under the given reduction number.
    fn add_to(
        &self,
        mut target: Option<(&mut PartialCells, usize)>,
        reduction: &ColumnReduction,
        grid: Option<&Grid>,
    ) -> usize {
        let id = |slots: &[ColumnSlot]| match slots.get(reduction.column) {
            Some(ColumnSlot::Field(id, _)) => Some(*id),
            _ => None,
        };
        match self {
            Self::Rows(frame) => {
                let Some(column) = frame.columns.get(reduction.column) else { return 0 };
                let whole = Grid::WHOLE;
                let grid = grid.unwrap_or(&whole);
                if let Some((cells, number)) = target {
                    cells.add_rows((number, reduction), grid, &frame.times, column);
                }
                PartialCells::cells_of_rows(grid, &frame.times, column)
            }
            Self::Partials(slots, fields) => {
                let at = id(slots)
                    .and_then(|id| fields.binary_search_by_key(&id, |windows| windows.field).ok());
                let windows = at.map_or(&[][..], |at| &fields[at].windows);
                if let Some((cells, number)) = target {
                    cells.add_partials((number, reduction), windows);
                }
                windows.len()
            }
            Self::Table(slots, table, range) => {
                let id = id(slots);
                let fields = table.fields();
                let fields = &fields[fields.partition_point(|column| Some(column.field) < id)..];
                let own = fields.iter().take_while(|column| Some(column.field) == id);
                let added = own.map(|field| {
                    if let Some((cells, number)) = &mut target {
                        cells.add_table((*number, reduction), table.starts(), field, range.clone());
                    }
                    range.clone().filter(|cell| field.count(*cell) > 0).count()
                });
                added.sum()
            }
        }
    }
}

impl GroupBuffer {
    fn new(work: &PerGroupWork, has_cells: bool) -> Self {
        let (bytes, content) = match work {
            PerGroupWork::Sort { .. } => (0, GroupContent::Rows(RowFrame::default())),
            _ if has_cells => (0, GroupContent::Cells(PartialCells::default())),
            PerGroupWork::Reduce { reductions, grid, beside } => {
                let all = GroupAggregator::all(reductions, grid.as_ref(), beside.len());
                (all.iter().map(GroupAggregator::bytes).sum(), GroupContent::Aggregators(all))
            }
        };
        Self { content, bytes, inputs: 0, last_input: 0 }
    }
}

impl GroupContent {
    /// Returns the memory that [`Self::finish`] needs in addition to the content.
    fn finishing_bytes(&self) -> usize {
        match self {
            Self::Rows(rows) => rows.len() * SORT_BYTES,
            Self::Aggregators(all) => {
                let keepers = all.iter().map(|own| own.keeper().map_or(own, |keeper| &all[keeper]));
                keepers.map(GroupAggregator::result_bytes).sum()
            }
            Self::Cells(cells) => cells.result_bytes(),
        }
    }

    fn finish(
        self,
        work: &PerGroupWork,
        descending: bool,
        budget: &Budget,
    ) -> Result<GroupOutput, Error> {
        match (work, self) {
            (PerGroupWork::Sort { keep }, Self::Rows(rows)) => {
                let order =
                    rows.order(descending).map_or(OutputRowOrder::Forward, OutputRowOrder::Listed);
                Ok(GroupOutput::new(vec![rows], order, *keep))
            }
            (_, content) => {
                let mut frames = Vec::new();
                content.finish_onto(&mut frames, work, Some(budget))?;
                if work.merges_areas() {
                    // The place of the rows stays empty, as `BranchOutput::Points` expects.
                    frames.insert(0, RowFrame::default());
                }
                let order =
                    if descending { OutputRowOrder::Backward } else { OutputRowOrder::Forward };
                Ok(GroupOutput::new(frames, order, None))
            }
        }
    }

    /// Appends the result of each reduction to its frame, or the rows to the only frame, by
    /// ascending time. If a budget is given, this stops once the budget's query has ended.
    fn finish_onto(
        self,
        frames: &mut Vec<RowFrame>,
        work: &PerGroupWork,
        budget: Option<&Budget>,
    ) -> Result<(), Error> {
        let PerGroupWork::Reduce { reductions, grid, .. } = work else {
            if let Self::Rows(rows) = self {
                frames.resize_with(1, RowFrame::default);
                let sorted = rows.order(false).map(|order| rows.take(&order));
                frames[0].append(sorted.unwrap_or(rows));
            }
            return Ok(());
        };

        frames.resize_with(reductions.len(), RowFrame::default);
        match self {
            Self::Rows(_) => {}
            Self::Cells(cells) => cells.finish_onto(frames, reductions, grid.is_some())?,
            Self::Aggregators(all) => {
                let mut rest = all.into_iter();
                for (number, (frame, reduction)) in frames.iter_mut().zip(reductions).enumerate() {
                    let Some(aggregator) = rest.next() else { break };
                    if budget.is_some_and(Budget::has_ended) {
                        return Err(Error::Interrupted);
                    }

                    // Reductions that need the same values store them once, in a later aggregator,
                    // which is called their keeper.
                    *frame = match aggregator.keeper() {
                        Some(keeper) => {
                            let keeper = &mut rest.as_mut_slice()[keeper - number - 1];
                            keeper.finish_for(reduction, take(frame))
                        }
                        None => aggregator.finish_onto(take(frame), reduction.stamp)?,
                    };
                }
            }
        }
        Ok(())
    }
}
