//! Takes in rows in any order, and gives them out by group: sorted by time, or reduced.
//!
//! Invariant: a reduced row is not kept, so the memory of an aggregate grows with its windows and not with its input.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use quorate_protocol::aggregate::FieldWindows;
use tokio::task::spawn_blocking;

use super::piece::{Group, Piece, Run};
use crate::{
    column::{Column, Frame},
    error::Error,
    limits::Held,
    operator::{Aggregator, Overflow},
    plan::tree::{Reduction, Slot, Work},
};

/// A group above this size takes too long to sort for a thread that writes share.
const LARGE_BYTES: usize = 1 << 20;

/// How many rows beyond twice a `LIMIT` are gathered before they are sorted and cut.
const SPARE_ROWS: usize = 1_024;

pub(super) struct Collector {
    run: Arc<Run>,
    work: Arc<Work>,
    /// The position of each group in `states`.
    groups: BTreeMap<Group, usize>,
    states: Vec<State>,
    bytes: usize,
    held: Held,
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
    pub(super) fn new(work: Work, run: &Arc<Run>) -> Self {
        let (run, work, held) = (Arc::clone(run), Arc::new(work), run.budget.hold());
        Self { run, work, groups: BTreeMap::new(), states: Vec::new(), bytes: 0, held }
    }

    pub(super) fn groups(&self) -> usize {
        self.groups.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The size that the collector should keep to, if its input can be divided.
    pub(super) fn fair_bytes(&self) -> usize {
        self.run.budget.fair_bytes()
    }

    /// Counts what was added against the limits.
    pub(super) fn account(&mut self) -> Result<(), Error> {
        self.held.set(self.bytes)
    }

    pub(super) fn clear(&mut self) {
        (self.groups, self.states, self.bytes) = Default::default();
        self.held = self.run.budget.hold();
    }

    pub(super) fn add_rows(&mut self, group: &[Bytes], frame: Frame) {
        if frame.is_empty() {
            return;
        }
        let (descending, most) = (self.run.descending, self.run.budget.limits().memory_bytes);
        self.update(group, |state, work| match work {
            Work::Sort { keep } => {
                state.bytes += frame.bytes();
                state.rows.append(frame);
                if keep.is_some_and(|keep| state.rows.len() / 2 > keep.saturating_add(SPARE_ROWS)) {
                    state.sort(descending, *keep);
                    state.bytes = state.rows.bytes();
                }
            }
            Work::Reduce { reductions, beside, .. } => {
                let beside: Vec<&Column> =
                    frame.columns.get(beside.clone()).into_iter().flatten().collect();
                state.reduce(reductions, most, |aggregator, column| {
                    if let Some(column) = frame.columns.get(column) {
                        aggregator.push(&frame.times, column, &beside);
                    }
                });
            }
        });
    }

    /// Adds the partial aggregates of one series. Its fields ascend by id, and `slots` say which reduction reads which.
    pub(super) fn add_partials(
        &mut self,
        group: &[Bytes],
        slots: &[Slot],
        fields: &[FieldWindows],
    ) {
        let most = self.run.budget.limits().memory_bytes;
        self.update(group, |state, work| {
            let Work::Reduce { reductions, .. } = work else { return };
            state.reduce(reductions, most, |aggregator, column| {
                if let Some(Slot::Field(id, _)) = slots.get(column)
                    && let Ok(found) = fields.binary_search_by_key(id, |field| field.field)
                {
                    for (start, partial) in &fields[found].windows {
                        aggregator.push_partial(*start, partial);
                    }
                }
            });
        });
    }

    /// Takes out the group that comes first in the answer.
    pub(super) async fn pop(&mut self) -> Result<Option<Piece>, Error> {
        let descending = self.run.descending;
        let next = if descending { self.groups.pop_last() } else { self.groups.pop_first() };
        let Some((group, position)) = next else { return Ok(None) };
        let (state, work) = (std::mem::take(&mut self.states[position]), Arc::clone(&self.work));
        self.bytes -= state.bytes;
        let frames = if state.bytes > LARGE_BYTES {
            spawn_blocking(move || state.finish(&work, descending))
                .await
                .map_err(|_| Error::Interrupted)??
        } else {
            state.finish(&work, descending)?
        };
        if self.groups.is_empty() {
            self.clear();
        }
        self.held.set(self.bytes)?;
        Piece::new(group, frames, &self.run.budget).map(Some)
    }

    fn update(&mut self, group: &[Bytes], change: impl FnOnce(&mut State, &Work)) {
        // Copying a known group in vain costs less than searching twice for a new one.
        let position = *self.groups.entry(detached(group)).or_insert_with(|| {
            self.bytes += size_of::<State>() + bytes_of(group);
            self.states.push(State::new(&self.work));
            self.states.len() - 1
        });
        let state = &mut self.states[position];
        self.bytes -= state.bytes;
        change(state, &self.work);
        self.bytes += state.bytes;
    }
}

impl State {
    fn new(work: &Work) -> Self {
        let Work::Reduce { reductions, grid, beside } = work else { return Self::default() };
        let aggregators = reductions
            .iter()
            .map(|it| Aggregator::new(it.aggregate, it.kind, grid.clone(), beside.len()));
        Self { aggregators: aggregators.collect(), ..Self::default() }
    }

    /// Feeds each aggregator from its column. This stops above `most` bytes, because the state will then be given up.
    fn reduce(
        &mut self,
        reductions: &[Reduction],
        most: u64,
        feed: impl Fn(&mut Aggregator, usize),
    ) {
        self.bytes = 0;
        for (aggregator, reduction) in self.aggregators.iter_mut().zip(reductions) {
            if self.bytes as u64 <= most {
                feed(aggregator, reduction.column);
            }
            self.bytes += aggregator.bytes();
        }
    }

    fn sort(&mut self, descending: bool, keep: Option<usize>) {
        self.rows.sort(descending);
        if let Some(keep) = keep.filter(|keep| *keep < self.rows.len()) {
            self.rows = self.rows.slice(0..keep);
        }
    }

    fn finish(mut self, work: &Work, descending: bool) -> Result<Vec<Frame>, Overflow> {
        match work {
            Work::Sort { keep } => {
                self.sort(descending, *keep);
                Ok(vec![self.rows])
            }
            Work::Reduce { reductions, .. } => {
                let results = self.aggregators.into_iter().zip(reductions);
                let mut frames: Vec<_> = results
                    .map(|(aggregator, it)| aggregator.finish(it.stamp))
                    .collect::<Result<_, _>>()?;
                frames.iter_mut().filter(|_| descending).for_each(Frame::reverse);
                Ok(frames)
            }
        }
    }
}

/// A copy of a group that does not keep alive the pages from which its values were cut.
pub(super) fn detached(group: &[Bytes]) -> Group {
    group.iter().map(|value| Bytes::copy_from_slice(value)).collect()
}

/// Roughly how much memory a group takes as the key of a map.
pub(super) fn bytes_of(group: &[Bytes]) -> usize {
    4 * size_of::<Group>() + size_of_val(group) + group.iter().map(Bytes::len).sum::<usize>()
}
