//! Takes in rows in any order, and gives them out by group: sorted by time, or reduced.
//!
//! Invariants: a reduced row is not kept, so the memory of an aggregate grows with its windows and not with its input.
//! A buffer's new size is counted before the buffer grows, and the memory for sorting before the sort begins.

use std::{collections::BTreeMap, mem::take, sync::Arc};

use bytes::Bytes;
use quorate_protocol::aggregate::FieldWindows;

use super::{
    group::{self, Key},
    output::{Order, Output},
    piece::{Group, Groups, MayShare, Piece, Run},
    tables::Cells,
};
use crate::{
    column::{Column, Frame},
    error::Error,
    limits::{Budget, Held},
    operator::Aggregator,
    plan::tree::{Reduction, Slot, Work},
    result::LaterSeries,
};

/// How many rows beyond twice a `LIMIT` are gathered before they are sorted and cut.
const SPARE_ROWS: usize = 1_024;

/// What sorting takes for each row: its number, and as much again for merging.
const SORT_BYTES: usize = 2 * size_of::<usize>();

/// The memory of a group without its key and its rows.
const GROUP_BYTES: usize = size_of::<State>() + 2 * size_of::<Box<State>>();

/// The most memory of the groups that share a piece, before they are finished.
const SHARED_BYTES: usize = 256 << 10;

pub(super) struct Collector {
    work: Arc<Work>,
    groups: BTreeMap<Key, Box<State>>,
    /// The group that is being given out.
    output: Option<(Group, Output)>,
    headroom: Reservation,
}

/// What is added to a group.
pub(super) enum Input<'a> {
    Rows(Frame),
    /// The partial aggregates of one series. Its fields ascend by id, and the slots say which reduction reads which.
    Partials(&'a [Slot], &'a [FieldWindows]),
    /// The same for many series.
    Cells(&'a [Slot], Cells<'a>),
}

/// The memory of a collector.
struct Reservation {
    run: Arc<Run>,
    /// The size of the groups.
    bytes: usize,
    /// While rows are added, this stays at the most that was needed.
    held: Held,
    /// Whether the input can be read again if memory is short.
    can_repeat: bool,
}

/// What is known of one group. Only the member that the work needs is used.
#[derive(Default)]
struct State {
    rows: Frame,
    aggregators: Vec<Aggregator>,
    /// The size of the members above.
    bytes: usize,
}

impl Collector {
    pub(super) fn new(work: Work, run: &Arc<Run>, can_repeat: bool) -> Self {
        let headroom =
            Reservation { run: Arc::clone(run), bytes: 0, held: run.budget.hold(), can_repeat };
        Self { work: Arc::new(work), groups: BTreeMap::new(), output: None, headroom }
    }

    pub(super) fn groups(&self) -> usize {
        self.groups.len()
    }

    /// The most memory that the rows so far have needed.
    pub(super) const fn bytes(&self) -> usize {
        self.headroom.held.bytes()
    }

    pub(super) fn clear(&mut self) {
        (self.groups, self.output, self.headroom.bytes) = Default::default();
        self.headroom.held = self.headroom.run.budget.hold();
    }

    /// The group that comes last in the answer.
    pub(super) fn last(&self) -> Option<&Key> {
        let mut keys = self.groups.keys();
        if self.headroom.run.descending { keys.next() } else { keys.next_back() }
    }

    /// Forgets the rows of the group that comes last in the answer, and returns its key.
    pub(super) fn forget_last(&mut self) -> Option<Key> {
        let descending = self.headroom.run.descending;
        let (key, state) =
            if descending { self.groups.pop_first() } else { self.groups.pop_last() }?;
        self.headroom.bytes -= GROUP_BYTES + group::bytes_of(&key) + state.bytes;
        self.headroom.held.force(self.headroom.bytes);
        Some(key)
    }

    /// Adds rows to a group. If the input `is_divisible`, this returns false instead of taking more than a fair share of
    /// memory, and the group is then incomplete.
    pub(super) async fn add(
        &mut self,
        key: &[u8],
        input: Input<'_>,
        is_divisible: bool,
    ) -> Result<bool, Error> {
        if matches!(&input, Input::Rows(frame) if frame.is_empty()) {
            return Ok(true);
        }
        let (headroom, work) = (&mut self.headroom, &*self.work);
        // Copying a known key in vain costs less than searching twice for a new one.
        let state = self.groups.entry(key.into()).or_insert_with(|| {
            let state = State::new(work);
            headroom.bytes += GROUP_BYTES + group::bytes_of(key) + state.bytes;
            Box::new(state)
        });
        let fits = match (work, input) {
            (Work::Sort { keep }, Input::Rows(frame)) => {
                state.append(frame, *keep, headroom, is_divisible).await?
            }
            (Work::Sort { .. }, _) => true,
            (Work::Reduce { reductions, beside, .. }, input) => {
                let beside = match &input {
                    Input::Rows(frame) => frame.columns.get(beside.clone()).unwrap_or_default(),
                    Input::Partials(..) | Input::Cells(..) => &[],
                };
                let beside = Vec::from_iter(beside);
                state.reduce(reductions, (&input, &beside), headroom, is_divisible).await?
            }
        };
        Ok(fits && headroom.make(0, is_divisible).await?)
    }

    /// Takes out the next rows of the group that comes first in the answer.
    pub(super) async fn pop(&mut self) -> Result<Option<Piece>, Error> {
        if self.output.is_none() {
            self.output = self.finish_first().await?;
        }
        let Some((group, output)) = &mut self.output else { return Ok(None) };
        let (group, frames) = (Arc::clone(group), output.next(&self.headroom.run));
        let ends_group = output.has_ended();
        if ends_group {
            self.skip(&group);
        }
        let piece = Piece::new(group, frames, &self.headroom.run.budget).await?;
        Ok(Some(Piece { ends_group, ..piece }))
    }

    /// Takes out the next groups of a reduction in one piece, as long as they are small and `may_share` it. With one row in
    /// each group, a piece for each would be most of the work of a query.
    pub(super) fn take_groups(&mut self, may_share: MayShare<'_>) -> Result<Option<Groups>, Error> {
        let Reservation { run, bytes, held, .. } = &mut self.headroom;
        let Work::Reduce { reductions, .. } = &*self.work else { return Ok(None) };
        if run.descending || self.output.is_some() {
            return Ok(None);
        }
        let (mut frames, mut later) =
            (vec![Frame::default(); reductions.len()], LaterSeries::default());
        let (mut first, mut room) = (None, run.text_at_once().min(SHARED_BYTES).min(*bytes));
        // The results take at most about as much as their states. If memory is short, each group waits for its own instead.
        let mut shared = run.budget.hold();
        if shared.set(room).is_err() {
            return Ok(None);
        }
        while let Some(entry) = self.groups.first_entry() {
            let size = GROUP_BYTES + group::bytes_of(entry.key()) + entry.get().bytes;
            let Some(left) = room.checked_sub(size) else { break };
            let (key, state) = entry.remove_entry();
            (room, *bytes) = (left, *bytes - size);
            let start = frames.first().map_or(0, Frame::len);
            for ((frame, aggregator), it) in
                frames.iter_mut().zip(state.aggregators).zip(reductions)
            {
                *frame = aggregator.finish_onto(take(frame), it.stamp)?;
            }
            if !may_share(&frames, start) {
                let own = frames.iter_mut().map(|frame| frame.split_off(start)).collect();
                self.output = Some((group::values_of(key), Output::new(own, Order::Forward, None)));
                break;
            }
            match first {
                None => first = Some(group::values_of(key)),
                Some(_) => later.push(start, group::texts(&key)),
            }
        }
        held.force(*bytes + self.output.as_ref().map_or(0, |(_, output)| output.bytes()));
        let Some(group) = first else { return Ok(None) };
        shared.force(frames.iter().map(Frame::bytes).sum::<usize>() + later.bytes());
        Ok(Some((Piece { group, frames, ends_group: true, held: shared }, later)))
    }

    /// Gives out no more rows of the present group if it begins with these values.
    pub(super) fn skip(&mut self, group: &[Bytes]) {
        if self.output.take_if(|(present, _)| present.starts_with(group)).is_some() {
            self.headroom.held.force(self.headroom.bytes);
        }
    }

    async fn finish_first(&mut self) -> Result<Option<(Group, Output)>, Error> {
        let (descending, work) = (self.headroom.run.descending, Arc::clone(&self.work));
        let next = if descending { self.groups.pop_last() } else { self.groups.pop_first() };
        let Some((key, state)) = next else { return Ok(None) };
        let Reservation { bytes, held, .. } = &mut self.headroom;
        held.reserve(*bytes + state.finishing_bytes()).await?;
        *bytes -= GROUP_BYTES + group::bytes_of(&key) + state.bytes;
        let size = state.bytes;
        let output =
            held.compute(size, move |budget| state.finish(&work, descending, budget)).await??;
        held.reserve(*bytes + output.bytes()).await?;
        Ok(Some((group::values_of(key), output)))
    }
}

impl Reservation {
    /// Makes room for the groups and `more` bytes, unless a divisible input should rather be divided.
    async fn make(&mut self, more: usize, is_divisible: bool) -> Result<bool, Error> {
        let bytes = self.bytes + more;
        if bytes <= self.held.bytes() {
            return Ok(true);
        }
        if is_divisible {
            let budget = &self.run.budget;
            if bytes > budget.fair_bytes() {
                return Ok(false);
            }
            // A smaller portion is better than a wait, as long as it stays worth a read.
            if bytes > budget.most_bytes() / 32 {
                return Ok(self.held.set(bytes).is_ok());
            }
        }
        match self.can_repeat {
            true => self.held.reserve_for_repeatable(bytes).await?,
            false => self.held.reserve(bytes).await?,
        }
        Ok(true)
    }

    /// Notes that a part of a group has changed its size.
    const fn resize(&mut self, group: &mut usize, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        *group = *group + after - before;
    }
}

impl State {
    fn new(work: &Work) -> Self {
        let Work::Reduce { reductions, grid, beside } = work else { return Self::default() };
        let aggregators = reductions
            .iter()
            .map(|it| Aggregator::new(it.aggregate, it.kind, grid.clone(), beside.len()));
        let aggregators = Vec::from_iter(aggregators);
        Self {
            bytes: aggregators.iter().map(Aggregator::bytes).sum(),
            aggregators,
            ..Self::default()
        }
    }

    /// Keeps rows for sorting. Of many more than `keep`, it keeps only the first.
    async fn append(
        &mut self,
        frame: Frame,
        keep: Option<usize>,
        headroom: &mut Reservation,
        is_divisible: bool,
    ) -> Result<bool, Error> {
        let (len, text) = (self.rows.len() + frame.len(), frame.text_bytes());
        let keep = keep.filter(|keep| len / 2 > keep.saturating_add(SPARE_ROWS));
        let copy = keep.map_or(0, |_| self.bytes + frame.bytes());
        let growth = frame.slot_bytes() + self.rows.growth(frame.len()).max(len * SORT_BYTES);
        if !headroom.make(text + growth + copy, is_divisible).await? {
            return Ok(false);
        }
        let before = self.rows.slot_bytes();
        self.rows.append(frame);
        headroom.resize(&mut self.bytes, before, self.rows.slot_bytes() + text);
        if let Some(keep) = keep {
            let (mut rows, descending, before) =
                (take(&mut self.rows), headroom.run.descending, self.bytes);
            let first = move |_: &Budget| {
                rows.keep_first(keep, descending);
                rows
            };
            self.rows = headroom.held.compute(before, first).await?;
            headroom.resize(&mut self.bytes, before, self.rows.bytes());
        }
        Ok(true)
    }

    /// Feeds each aggregator from its column.
    async fn reduce(
        &mut self,
        reductions: &[Reduction],
        (input, beside): (&Input<'_>, &[&Column]),
        headroom: &mut Reservation,
        is_divisible: bool,
    ) -> Result<bool, Error> {
        for (number, (aggregator, it)) in self.aggregators.iter_mut().zip(reductions).enumerate() {
            let before = aggregator.bytes();
            match input {
                Input::Rows(frame) => {
                    let Some(column) = frame.columns.get(it.column) else { continue };
                    if !headroom.make(aggregator.growth(&frame.times), is_divisible).await? {
                        return Ok(false);
                    }
                    aggregator.push(&frame.times, column, beside);
                }
                Input::Partials(slots, fields) => {
                    let Some(Slot::Field(id, _)) = slots.get(it.column) else { continue };
                    let Ok(at) = fields.binary_search_by_key(id, |it| it.field) else { continue };
                    let windows = &fields[at].windows;
                    if !headroom
                        .make(aggregator.growth_by_windows(windows.len()), is_divisible)
                        .await?
                    {
                        return Ok(false);
                    }
                    windows.iter().for_each(|(start, it)| aggregator.push_partial(*start, it));
                }
                Input::Cells(slots, cells) => {
                    let Some(Slot::Field(id, _)) = slots.get(it.column) else { continue };
                    if !headroom
                        .make(aggregator.growth_by_windows(cells.len()), is_divisible)
                        .await?
                    {
                        return Ok(false);
                    }
                    cells.feed(*id, it.aggregate, aggregator);
                }
            }
            headroom.resize(&mut self.bytes, before, aggregator.bytes());
            if number % 4 == 3 {
                headroom.run.budget.pause().await;
            }
        }
        Ok(true)
    }

    /// The memory that [`Self::finish`] takes beside that of the state.
    fn finishing_bytes(&self) -> usize {
        self.rows.len() * SORT_BYTES
            + self.aggregators.iter().map(Aggregator::result_bytes).sum::<usize>()
    }

    fn finish(self, work: &Work, descending: bool, budget: &Budget) -> Result<Output, Error> {
        match work {
            Work::Sort { keep } => {
                let order = self.rows.order(descending).map_or(Order::Forward, Order::Listed);
                Ok(Output::new(vec![self.rows], order, *keep))
            }
            Work::Reduce { reductions, .. } => {
                let results =
                    self.aggregators.into_iter().zip(reductions).map(|(aggregator, it)| {
                        if budget.has_ended() {
                            Err(Error::Interrupted)
                        } else {
                            Ok(aggregator.finish(it.stamp)?)
                        }
                    });
                let order = if descending { Order::Backward } else { Order::Forward };
                Ok(Output::new(results.collect::<Result<_, Error>>()?, order, None))
            }
        }
    }
}
