//! Adds rows for empty windows to the results of one function call in one group.
//!
//! Invariant: a long gap is filled one piece at a time, so its length does not add to memory use.
//! Only a gap that `fill(linear)` interpolates is filled all at once.

use quorate_protocol::select::Grid;

use crate::{
    column::RowFrame,
    error::{Error, Limit},
    limits::{Budget, Held},
    operator::{FillStrategy, fill},
    plan::tree::{FillStep, SeededNode},
};

/// The memory for the time or one value of a window during linear interpolation.
const INTERPOLATION_BYTES: usize = 40;
/// The number of interpolated windows for which memory is reserved at once.
const INTERPOLATION_STEP: usize = 256;

/// The position of a frame in its group, and how many rows the caller wants now.
#[derive(Clone, Copy)]
pub(super) struct FramePosition {
    pub(super) descending: bool,
    /// Whether the group ends with this frame.
    pub(super) is_last: bool,
    pub(super) wanted: usize,
}

/// Whether the ascending rows of a group have each window once, so that filling changes nothing.
pub(super) fn is_complete(
    FillStep { grid, earliest, latest, .. }: &FillStep,
    times: &[i64],
) -> bool {
    earliest.is_none_or(|earliest| times.first() == Some(&earliest))
        && times.last() == Some(latest)
        && times.is_sorted_by(|one, next| {
            are_neighbours(grid, *one, *next) || grid.bounds(*one).1 == *next
        })
}

/// Quickly tests whether two window starts are adjacent. A change of the clock, as for daylight
/// saving, can make it miss neighbours. It never reports false ones, because no two windows
/// together are as short as a usual one.
const fn are_neighbours(grid: &Grid, one: i64, other: i64) -> bool {
    one.abs_diff(other) == grid.every()
}

/// Returns a row for each of the windows at `starts`, or none for those that `fill_step` leaves
/// out. Unless it is the group's first, `rows` must begin with the row that comes before those
/// windows.
fn fill_windows(fill_step: &FillStep, rows: RowFrame, starts: &[i64]) -> RowFrame {
    if fill_step.leading.as_ref() == Some(&fill_step.fill) {
        return fill(rows, starts, &fill_step.fill);
    }

    let first = rows.times.first();
    let leading_count = starts.partition_point(|start| first.is_none_or(|first| start < first));
    let (before, rest) = starts.split_at(leading_count);

    let mut filled = rows.slice(0..0);
    if let Some(leading) = &fill_step.leading {
        filled = fill(filled, before, leading);
    }
    filled.append(fill(rows, rest, &fill_step.fill));
    filled
}

/// Fills one call in one group only at the times at which other calls have rows. Those rows get the
/// same values as from a [`WindowFiller`].
pub(super) struct GapFiller {
    fill_step: FillStep,
    /// The call's latest row that was joined. It has no columns until the call has delivered a row.
    latest: RowFrame,
}

impl GapFiller {
    pub(super) fn new(fill_step: FillStep) -> Self {
        Self { fill_step, latest: RowFrame::default() }
    }

    pub(super) fn reset(&mut self) {
        self.latest = RowFrame::default();
    }

    /// Notes the types of the call's rows.
    pub(super) fn note(&mut self, rows: &RowFrame) {
        if self.latest.columns.is_empty() {
            self.latest = rows.slice(0..0);
        }
    }

    /// Spreads the call's next rows over `times`, which include theirs. `has_more` says whether the
    /// call has further rows.
    pub(super) fn fill(
        &mut self,
        own: RowFrame,
        times: &[i64],
        has_more: bool,
        descending: bool,
    ) -> RowFrame {
        // A call without any result in the group is not filled.
        if self.latest.columns.is_empty() {
            return own;
        }

        // In a range without a start, a call's windows begin with its oldest row.
        let has_older = if descending { has_more } else { !self.latest.is_empty() };
        let oldest = self.fill_step.earliest.unwrap_or(if has_older { i64::MIN } else { i64::MAX });
        let oldest = own.times.iter().copied().fold(oldest, i64::min);
        let newest = own.times.iter().copied().fold(self.fill_step.latest, i64::max);
        let wanted = times.iter().filter(|time| (oldest..=newest).contains(time));
        let starts: Vec<i64> = self.latest.times.iter().chain(wanted).copied().collect();

        let repeated = self.latest.len();
        let mut rows = std::mem::take(&mut self.latest);
        rows.append(own);
        self.latest = rows.slice(rows.len().saturating_sub(1)..rows.len());
        self.latest.detach();

        let filled = fill_windows(&self.fill_step, rows, &starts);
        filled.slice(repeated..filled.len())
    }
}

/// The state of `fill()` for one call in one group.
#[derive(Default)]
pub(super) struct WindowFiller {
    /// The results of the call. Of the rows that were already returned, only the latest is still
    /// needed.
    rows: RowFrame,
    bytes: usize,
    /// How many of the rows were returned.
    returned_rows: usize,
    /// The start of the latest window that was returned.
    cursor: Option<i64>,
    /// How many windows were filled.
    filled: u64,
    has_more: bool,
}

impl WindowFiller {
    /// Whether there are windows to return without further input.
    pub(super) const fn has_more(&self) -> bool {
        self.has_more
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds results, and returns the next windows. A group without any result gets no windows.
    pub(super) fn push(
        &mut self,
        fill_step: &FillStep,
        frame: RowFrame,
        position: FramePosition,
        budget: &Budget,
    ) -> Result<RowFrame, Error> {
        let begins_late = self.rows.is_empty() && frame.times.first().copied() > fill_step.earliest;
        if fill_step.needs_earliest && begins_late {
            return Ok(RowFrame::default());
        }

        // Fail at once if the group cannot be completed, instead of after a million empty rows.
        let oldest = if position.descending { frame.times.last() } else { frame.times.first() };
        if let Some(length) = fill_step.unbounded_length
            && let Some(oldest) = oldest.filter(|oldest| **oldest < fill_step.latest)
        {
            budget
                .limits()
                .check(Limit::Windows, fill_step.latest.abs_diff(*oldest) / length + 1)?;
        }

        if !frame.is_empty() {
            let needed = self.returned_rows.saturating_sub(1);
            self.rows = self.rows.slice(needed..self.rows.len());
            self.returned_rows -= needed;
            self.rows.append(frame);
            self.bytes = self.rows.bytes();
        }

        if self.rows.is_empty() {
            return Ok(RowFrame::default());
        }

        // Include the latest returned row again, because the windows after it are filled from it.
        let first = self.returned_rows.saturating_sub(1);
        let mut starts = self.rows.times[first..self.returned_rows].to_vec();
        let repeated = starts.len();
        let _line = self.advance(fill_step, &mut starts, position, budget)?;
        let filled = fill_windows(fill_step, self.rows.slice(first..self.returned_rows), &starts);

        // Leave out the first row if it only served as a source for filling: it is the repeated
        // row, or the seed that `fill(previous, 30d)` found before the time range.
        let has_seed = starts.first() == Some(&SeededNode::TIME)
            && fill_step.earliest > Some(SeededNode::TIME);
        Ok(if repeated == 0 && !has_seed { filled } else { filled.slice(1..filled.len()) })
    }

    /// Appends the starts of the next windows to `starts`, whether they have a row or not. An
    /// interpolated gap may add more windows than were wanted, and the returned reservation covers
    /// those.
    fn advance(
        &mut self,
        fill_step: &FillStep,
        starts: &mut Vec<i64>,
        position: FramePosition,
        budget: &Budget,
    ) -> Result<Held, Error> {
        let mut held = budget.hold();
        let end = starts.len() + position.wanted;
        let mut is_interpolating = false;

        loop {
            // `row` is the time of the next result, and `empty` the start of an empty window before
            // it.
            let row = self.rows.times.get(self.returned_rows).copied();
            let follows = |(at, row)| are_neighbours(&fill_step.grid, at, row);
            let empty = if self.cursor.zip(row).is_some_and(follows) {
                None
            } else {
                self.next_window(fill_step, position.descending)
            };

            // After the last result, windows are filled only once the group has ended. A descending
            // answer also needs a start of the range at which to stop.
            let empty = empty.filter(|start| match row {
                Some(row) if position.descending => *start > row,
                Some(row) => *start < row,
                None => position.is_last && (!position.descending || fill_step.earliest.is_some()),
            });

            let next = empty.or(row);
            self.has_more = next.is_some();
            let Some(start) = next.filter(|_| is_interpolating || starts.len() < end) else {
                return Ok(held);
            };
            if starts.len() >= end && starts.len().is_multiple_of(INTERPOLATION_STEP) {
                held.set(
                    (starts.len() + INTERPOLATION_STEP)
                        * INTERPOLATION_BYTES
                        * (1 + self.rows.columns.len()),
                )?;
            }

            // A gap between two results must be returned together with the result that ends it,
            // because interpolation needs both.
            is_interpolating = fill_step.fill == FillStrategy::Linear
                && self.returned_rows > 0
                && empty.and(row).is_some();
            self.filled += u64::from(empty.is_some());
            self.returned_rows += usize::from(empty.is_none());
            self.cursor = Some(start);
            starts.push(start);
            budget.limits().check(Limit::Windows, self.filled)?;
        }
    }

    /// The start of the range's next window. A subquery can have rows outside the range, but
    /// nothing is filled there.
    fn next_window(&self, fill_step: &FillStep, descending: bool) -> Option<i64> {
        let FillStep { grid, earliest, latest, .. } = fill_step;
        let next = match self.cursor {
            None if descending => *latest,
            None => (*earliest)?,
            Some(at) if descending => grid.bounds(at.checked_sub(1)?).0.min(*latest),
            Some(at) => grid.bounds(at).1.max(earliest.unwrap_or(i64::MIN)),
        };
        Some(next).filter(|next| (earliest.unwrap_or(i64::MIN)..=*latest).contains(next))
    }
}
