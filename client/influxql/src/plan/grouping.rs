//! Plans `GROUP BY`: the time windows and the tags.
//!
//! Invariant: the limit on the number of windows counts only those that the answer can have. If the
//! range has a start, it is checked before anything is read.

use std::{collections::BTreeSet, ops::Range};

use quorate_protocol::select::Grid;

use super::{
    allowance::PlanningAllowance,
    calendar::MonthWindows,
    lower::arity,
    refuse,
    scope::SelectScope,
    time::{StatementClock, is_time},
};
use crate::{
    ast::{Expr, Page, Select},
    error::{Error, Limit},
    limits::Limits,
    zone::Tz,
};

/// A statement that omits empty windows has no more windows than rows, so it may span this many
/// times the limit on windows.
const UNFILLED_WINDOW_FACTOR: u64 = 1_000;

const HOUR_NANOS: i64 = 3_600_000_000_000;

/// The windows of `GROUP BY time()`.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupByWindows {
    /// The length of a window in nanoseconds, above 0. For calendar months, it is the longest
    /// possible length.
    pub(super) every: i64,
    pub(super) offset: i64,
    /// Set if the windows are calendar months or years.
    pub(super) months: Option<MonthWindows>,
    pub(super) zone: Option<Tz>,
    /// Whether a subquery has taken them from the statement around it.
    pub(super) is_inherited: bool,
}

/// Returns the grid of windows with this length and offset. It includes the zone's changes of UTC
/// offset within `times`.
pub(crate) fn grid(every: i64, offset: i64, zone: Option<Tz>, times: Range<i64>) -> Grid {
    earlier_grid(every, offset, zone, 0, times)
}

/// The same windows, with each boundary `lead` ns earlier.
fn earlier_grid(every: i64, offset: i64, zone: Option<Tz>, lead: i64, times: Range<i64>) -> Grid {
    let offset = match lead {
        0 => offset,
        _ => (offset.rem_euclid(every) - lead.rem_euclid(every)).rem_euclid(every),
    };
    let grid = Grid::new(every.unsigned_abs(), offset);

    let Some(zone) = zone else { return grid };
    grid.in_zone(times, |time| zone.offset_at(time.saturating_add(lead)).seconds())
}

impl GroupByWindows {
    /// The windows of a statement, or else those that it inherits.
    pub(super) fn of(
        select: &Select,
        clock: StatementClock,
        outer: Option<Self>,
    ) -> Result<Option<Self>, Error> {
        let mut calls = select.group_by.iter().filter_map(|dimension| match dimension {
            Expr::Call { name, arguments } if name == "time" => Some(arguments),
            _ => None,
        });
        let inherited = outer.map(|outer| Self {
            zone: select.zone.or(outer.zone),
            is_inherited: true,
            ..outer
        });

        if calls.clone().count() + usize::from(select.calendar.is_some()) > 1 {
            refuse!("multiple time dimensions not allowed");
        }

        let zone = clock.zone;
        if let Some(months) = select.calendar.map(MonthWindows::new).transpose()? {
            let every = months.longest();
            let offset = months.offset;
            return Ok(Some(Self {
                every,
                offset,
                months: Some(months),
                zone,
                is_inherited: false,
            }));
        }

        let Some(arguments) = calls.next() else { return Ok(inherited) };
        arity("time", arguments, 1, 2)?;
        let every = match arguments.first() {
            Some(Expr::Duration(0)) => return Ok(inherited),
            Some(Expr::Duration(every @ 1..)) => *every,
            _ => refuse!(
                "time dimension must have a positive duration argument, as in time(1m) for minutes or time(1mo) for months"
            ),
        };

        let offset = match arguments.get(1) {
            None => 0,
            Some(Expr::Integer(_) | Expr::Float(_)) => {
                refuse!("time dimension offset must be duration or now(), as in time(1d, 6h)")
            }
            Some(offset) => clock.nanos(offset)? % every,
        };

        Ok(Some(Self { every, offset, months: None, zone, is_inherited: false }))
    }

    /// Returns the planning cost of the grids for `times` and for `lookback` further windows. The
    /// zone is consulted for each day, or for each month.
    pub(super) fn cost(self, times: &Range<i64>, lookback: usize) -> usize {
        /// A grid has the changes of a zone for only four centuries, so its cost has a bound.
        const MAX_ZONE_DAYS: u64 = 100_000;
        let more = self.every.unsigned_abs().saturating_mul(2 * lookback as u64 + 2);
        let days = times.end.abs_diff(times.start).saturating_add(more) / (24 * HOUR_NANOS as u64);
        if self.months.is_some() {
            return days as usize / 30;
        }
        self.zone.map_or(0, |_| days.min(MAX_ZONE_DAYS) as usize / 2)
    }

    /// Returns the grid, with the months and the zone's changes of UTC offset within `times`.
    pub(super) fn grid(self, times: Range<i64>) -> Grid {
        self.earlier_grid(0, times)
    }

    /// Like [`Self::grid`], with each boundary `lead` ns earlier. Months have no fixed length, and
    /// take no lead.
    pub(super) fn earlier_grid(self, lead: i64, times: Range<i64>) -> Grid {
        match self.months {
            Some(months) => months.grid(self.zone, times),
            None => earlier_grid(self.every, self.offset, self.zone, lead, times),
        }
    }

    /// Extends a range by `count` windows at the end that comes first in the answer.
    pub(super) fn widened(self, times: &Range<i64>, count: usize, descending: bool) -> Range<i64> {
        match descending {
            _ if count == 0 || times.is_empty() => times.clone(),
            true => times.start..self.later(times.end, count),
            false => self.earlier(times.start, count)..times.end,
        }
    }

    /// Moves the start of a range back by `count` windows, whose length daylight saving may change.
    /// As in InfluxDB, the start keeps its distance from the beginning of its window. Months are
    /// read whole, because not every month has that day.
    pub(super) fn earlier(self, start: i64, count: usize) -> i64 {
        let roughly = start.saturating_sub(self.every.saturating_mul(count as i64));
        if roughly == i64::MIN {
            return roughly;
        }
        let grid = self.grid(roughly..start);
        let own = grid.bounds(start);
        let (from, to) = (0..count).fold(own, |(from, _), _| grid.bounds(from.saturating_sub(1)));
        let inside = from.saturating_add_unsigned(start.abs_diff(own.0));
        if inside < to && self.months.is_none() { inside } else { from }
    }

    /// Like [`Self::earlier`], but moves the end of a range forward.
    pub(super) fn later(self, end: i64, count: usize) -> i64 {
        let roughly = end.saturating_add(self.every.saturating_mul(count as i64));
        if roughly == i64::MAX {
            return roughly;
        }
        let grid = self.grid(end..roughly);
        let own = grid.bounds(end.saturating_sub(1));
        let (from, to) = (0..count).fold(own, |(_, to), _| grid.bounds(to));
        let inside = to.saturating_sub_unsigned(own.1.abs_diff(end));
        if inside > from && self.months.is_none() { inside } else { to }
    }

    /// Refuses a range with too many windows, of which a series shows only `rows`. Without a start,
    /// the windows of a series begin with its first point, so they are counted as they are filled.
    pub(super) fn check(
        self,
        times: &Range<i64>,
        rows: Page,
        is_filled: bool,
        limits: &Limits,
    ) -> Result<(), Error> {
        if times.is_empty() || times.start == i64::MIN {
            return Ok(());
        }

        let grid = Grid::new(self.every.unsigned_abs(), self.offset);
        let first = grid.bounds(times.start).0;
        let all = times.end.abs_diff(first).div_ceil(grid.every());
        let windows = if is_filled { all } else { all / UNFILLED_WINDOW_FACTOR };
        let shown = rows.limit.map_or(usize::MAX, |limit| limit.saturating_add(rows.offset));
        limits.check(Limit::Windows, windows.min(shown as u64))
    }
}

/// Returns the times that windows can cover. A range without a start begins with `extent`, the time
/// range that can have data.
pub(super) fn span(times: &Range<i64>, extent: &Range<i64>) -> Range<i64> {
    if times.start == i64::MIN { extent.start..times.end } else { times.clone() }
}

/// Whether an expression is a wildcard or a regular expression.
pub(super) const fn is_pattern(expr: &Expr) -> bool {
    matches!(expr, Expr::Wildcard(_) | Expr::Regex(_))
}

/// The tag keys of `GROUP BY`, in order.
pub(super) fn tags(
    group_by: &[Expr],
    scope: &SelectScope,
    allowance: &PlanningAllowance,
) -> Result<Vec<String>, Error> {
    let mut tags = BTreeSet::new();
    for dimension in group_by {
        match dimension {
            _ if is_time(dimension) => {
                refuse!("time() is a function and expects at least one argument, as in time(1m)")
            }
            Expr::Name { name, .. } => tags.extend([name]),
            Expr::Wildcard(_) => {
                allowance.spend(scope.tags.len())?;
                tags.extend(&scope.tags);
            }
            Expr::Regex(pattern) => {
                for tag in &scope.tags {
                    if allowance.matches(pattern, tag.as_bytes())? {
                        tags.insert(tag);
                    }
                }
            }
            Expr::Call { name, .. } if name == "time" => {}
            _ if dimension.is_date_part() => refuse!(
                "only time and tag dimensions allowed, but GROUP BY has {dimension}; select a column for each value, as in \
                 mean(v WHERE {dimension} = 1)"
            ),
            _ => refuse!("only time and tag dimensions allowed, but GROUP BY has {dimension}"),
        }
    }

    allowance.hold_names(tags.iter().copied())?;
    Ok(tags.into_iter().cloned().collect())
}
