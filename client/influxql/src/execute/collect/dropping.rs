//! Lets a read that does not fit into memory finish the beginning of its answer, by dropping the
//! end.
//!
//! The last groups are dropped first, and then the last windows of the only remaining group. A read
//! that is slightly too large therefore repeats only a little work. A read that is far too large
//! stops early instead.
//!
//! Invariants: every group before the first dropped one has received all its input so far. No other
//! group is kept, except that the first dropped group keeps its first windows if it is the only
//! group. No window is split.

use std::{mem::replace, ops::Range};

use super::{CollectorInput, EncodedGroupKey, GroupBuffer, GroupCollector, GroupContent};
use crate::{column::RowFrame, error::Error, limits::Budget, operator::GroupAggregator};

/// What a collector does when its groups would take more than a fair share of memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::execute) enum WhenFull {
    /// Reserve more memory, because a smaller read would not help.
    Grow,
    /// Drop the last groups or windows of the answer. A later read fetches them again.
    Drop {
        /// The earliest and the latest time of the read so far.
        seen: (i64, i64),
        /// Whether the read can tell which series it has delivered completely. It then loses little
        /// by stopping, provided that the groups arrive in order.
        is_resumable: bool,
    },
}

/// The time range that a group keeps after its last windows were dropped.
#[derive(Clone)]
pub(in crate::execute) struct KeptTimes {
    /// One end is the boundary of a window, and the other is open.
    pub(in crate::execute) range: Range<i64>,
    /// The length of the kept range that has data, in ns.
    pub(in crate::execute) width: u64,
}

/// Records what a read has dropped, and how much of its input it still keeps.
#[derive(Default)]
pub(super) struct DroppedGroups {
    /// The dropped group that comes first in the answer.
    first: Option<EncodedGroupKey>,
    kept_times: Option<KeptTimes>,
    /// How many rows or cells the read has delivered.
    inputs: usize,
    /// About how many of the delivered rows or cells are kept.
    kept_inputs: usize,
}

impl DroppedGroups {
    pub(super) const fn note_kept(&mut self, group: &mut GroupBuffer, count: usize) {
        self.kept_inputs += count;
        group.inputs += count;
        group.last_input = self.inputs + count;
    }

    pub(super) fn note_forgotten(&mut self, key: &EncodedGroupKey, group: &GroupBuffer) {
        self.kept_inputs -= group.inputs;
        self.first = Some(key.clone());
        self.kept_times = None;
    }

    /// Counts `count` delivered rows or cells, kept or not, and returns whether the read is still
    /// worth finishing.
    pub(super) const fn note_delivered(&mut self, count: usize) -> bool {
        self.inputs += count;
        self.is_worth_finishing()
    }

    /// Whether enough of the input is kept. The threshold is a little below half, so that one of
    /// two equal groups may be dropped.
    const fn is_worth_finishing(&self) -> bool {
        self.kept_inputs >= self.inputs / 5 * 2
    }
}

impl GroupCollector {
    /// Returns the first dropped group. It and all groups after it in the answer must be read
    /// again, except for [`Self::kept_times`].
    pub(in crate::execute) const fn first_dropped(&self) -> Option<&EncodedGroupKey> {
        self.dropped.first.as_ref()
    }

    pub(in crate::execute) const fn kept_times(&self) -> Option<&KeptTimes> {
        self.dropped.kept_times.as_ref()
    }

    pub(in crate::execute) fn has_dropped(&self, group: &[u8]) -> bool {
        self.first_dropped().is_some_and(|first| !self.reservation.execution.precedes(group, first))
    }

    /// Removes the dropped groups and times from an input, and returns whether any input remains.
    pub(super) fn takes(&mut self, group: &[u8], input: &mut CollectorInput<'_>) -> bool {
        let is_dropped = self.has_dropped(group);
        let Some(kept) = self.kept_times() else { return !is_dropped };
        // Only a sole group may be kept in part. This input belongs to an earlier group, so the
        // partly kept one is dropped entirely.
        if !is_dropped {
            self.forget_last();
            return true;
        }
        self.groups.contains_key(group) && {
            input.retain(&kept.range);
            input.len() > 0
        }
    }

    /// Frees memory by dropping the end of the answer. Returns false if the read should stop
    /// instead.
    pub(super) async fn drop_end(&mut self, when_full: WhenFull) -> Result<bool, Error> {
        let WhenFull::Drop { seen: (earliest, latest), is_resumable } = when_full else {
            return Ok(false);
        };
        self.reservation.execution.budget.pause().await;
        if self.groups.len() == 1 {
            return self.drop_last_times(earliest, latest).await;
        }

        // If the groups arrive in order, the first ones are complete. Stopping keeps them, and
        // avoids reading input that would only be dropped.
        if is_resumable && self.dropped.first.is_none() && self.arrive_in_order() {
            return Ok(false);
        }
        self.forget_last();
        Ok(self.dropped.is_worth_finishing())
    }

    /// Whether the groups seem to arrive in order: the first quarter of them received nothing in
    /// the second half of the read.
    fn arrive_in_order(&self) -> bool {
        let mut groups = self.groups.values();
        let count = self.groups.len().div_ceil(4);
        let next = || {
            if self.reservation.execution.descending { groups.next_back() } else { groups.next() }
        };
        std::iter::from_fn(next)
            .take(count)
            .all(|state| state.last_input <= self.dropped.inputs / 2)
    }

    /// Drops a quarter of the times of the only group, and assumes that they have a quarter of its
    /// input.
    async fn drop_last_times(&mut self, earliest: i64, latest: i64) -> Result<bool, Error> {
        let Some(kept) = self.three_quarters(earliest, latest) else { return Ok(false) };
        let Self { groups, reservation, dropped, .. } = self;
        let Some((key, state)) = groups.iter_mut().next() else { return Ok(false) };
        state.inputs = state.inputs / 4 * 3;
        dropped.kept_inputs = state.inputs;

        // Raw rows are copied when they are filtered, which needs memory. Aggregates shrink in
        // place.
        let copy = match state.content {
            GroupContent::Rows(_) => state.bytes + state.content.finishing_bytes(),
            _ => 0,
        };
        if !dropped.is_worth_finishing() || reservation.held.set(reservation.bytes + copy).is_err()
        {
            return Ok(false);
        }

        let mut content = replace(&mut state.content, GroupContent::Rows(RowFrame::default()));
        let times = kept.range.clone();
        let retain = move |_: &Budget| (content.retain(&times), content);
        let before = state.bytes;
        (state.bytes, state.content) = reservation.held.compute(before, retain).await?;

        reservation.bytes = reservation.bytes + state.bytes - before;
        reservation.held.force(reservation.bytes);
        dropped.first = Some(key.clone());
        dropped.kept_times = Some(kept);
        // Stop if the group has no rows left, because it would still count as part of the answer.
        Ok(state.content.finishing_bytes() > 0)
    }

    /// Returns the whole windows within the first three quarters of the kept times that have data,
    /// if there are any.
    fn three_quarters(&self, earliest: i64, latest: i64) -> Option<KeptTimes> {
        let Range { start, end } =
            self.kept_times().map_or(i64::MIN..i64::MAX, |kept| kept.range.clone());
        let earliest = earliest.max(start);
        let latest = latest.min(end - 1);
        let grid = self.work.windows();
        let width = latest.abs_diff(earliest) / 4 * 3;
        let range = if self.reservation.execution.descending {
            grid.bounds(latest.saturating_sub_unsigned(width)).1..i64::MAX
        } else {
            i64::MIN..grid.bounds(earliest.saturating_add_unsigned(width)).0
        };
        (range.start <= latest && earliest < range.end).then_some(KeptTimes { range, width })
    }
}

impl CollectorInput<'_> {
    /// Keeps only the rows within `times`, or the windows that start there.
    fn retain(&mut self, times: &Range<i64>) {
        match self {
            Self::Rows(frame) => frame.retain(times),
            Self::Partials(_, fields) => {
                for field in fields.iter_mut() {
                    field.windows.retain(|(at, _)| times.contains(at));
                }
            }
            Self::Table(_, table, cells) => {
                let first = cells.start;
                let starts = &table.starts()[cells.clone()];
                let before = |time: i64| first + starts.partition_point(|start| *start < time);
                *cells = before(times.start)..before(times.end);
            }
        }
    }
}

impl GroupContent {
    /// Like [`CollectorInput::retain`], and returns the new size. Vectors of windows keep their
    /// capacity for later input.
    fn retain(&mut self, times: &Range<i64>) -> usize {
        match self {
            Self::Rows(rows) => {
                rows.retain(times);
                rows.detach();
                rows.bytes()
            }
            Self::Aggregators(all) => {
                for aggregator in all.iter_mut() {
                    aggregator.retain(times);
                }
                all.iter().map(GroupAggregator::bytes).sum()
            }
            Self::Cells(cells) => {
                cells.retain(times);
                cells.bytes()
            }
        }
    }
}
