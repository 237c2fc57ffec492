//! Decides whether a statement makes rows for its *empty windows*, in which no call has a point.
//!
//! InfluxDB reads `fill(null)` as `fill(none)` in a subquery and with `INTO`. Statements that it
//! has, and continuous queries, keep that rule. Any other statement has the same values there as by
//! itself, which matters for `count()`, `CASE`, `coalesce` and the `fill(previous)` of a call.
//!
//! Invariant: such a statement makes empty windows only if they can change its result, so its cost
//! otherwise follows the number of its points and not the length of its range.

use std::ops::Range;

use super::{call::PlannedCall, resolve::SelectPlan};
use crate::{
    ast::{Fill, Page},
    error::Error,
    operator::{AggregateFunction, EmptyInput},
};

/// Where the rows of a statement go.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RowDestination {
    Shown,
    OuterStatement,
    Stored,
}

/// How a plan treats its empty windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EmptyWindows {
    /// The plan's `fill` and those of its calls decide.
    AsFilled,
    /// The same, but `INTO` must not store the empty windows, because no `fill()` of the statement
    /// has asked for that.
    NotToStore,
    /// They are not made. A call is still filled in the windows in which another has points.
    Omitted,
    /// As `AsFilled`, in a plan that only finds the windows with points for another one.
    OnlyFindsPoints,
}

impl SelectPlan {
    /// Chooses the rule for empty windows, and refuses a range of `times` that has too many.
    pub(super) fn settle_empty_windows(
        &mut self,
        destination: RowDestination,
        is_continuous: bool,
        times: &Range<i64>,
    ) -> Result<(), Error> {
        let is_hidden = destination != RowDestination::Shown;
        let mut aggregates = self.outputs.calls.iter().filter_map(|call| call.aggregate);
        let can_be_filled = aggregates.any(AggregateFunction::is_filled);
        let departs_from_influxdb =
            is_hidden && can_be_filled && self.has_addition && !is_continuous;
        if is_hidden && !departs_from_influxdb && self.fill == Fill::Null {
            self.fill = Fill::None;
        }

        let Some(windows) = self.windows.filter(|_| self.has_aggregates()) else { return Ok(()) };
        let check = |plan: &Self, is_filled| {
            windows.check(times, plan.rows, is_filled, plan.budget.limits())
        };

        if departs_from_influxdb
            && matches!(self.fill, Fill::Null | Fill::None)
            && self.makes_empty_windows()
        {
            let is_transformed = |call: &PlannedCall| {
                !call.transforms.is_empty() && self.in_empty_window(call) != EmptyInput::Null
            };
            // `LIMIT` and `OFFSET` count empty windows too. With too many of those, the statement
            // has no answer by itself that could be matched.
            let are_counted = self.rows != Page::default() && check(self, true).is_ok();
            let are_needed = are_counted
                || self.outputs.calls.iter().any(is_transformed)
                || (destination == RowDestination::OuterStatement
                    && self.may_have_value_when_empty());
            self.empty_windows =
                if are_needed { EmptyWindows::NotToStore } else { EmptyWindows::Omitted };
        }
        check(self, self.makes_empty_windows())
    }

    /// Whether the statement has rows for empty windows, provided that it has windows.
    pub(super) fn makes_empty_windows(&self) -> bool {
        self.empty_windows != EmptyWindows::Omitted
            && (self.fill != Fill::None || self.call_rows.iter().any(|rows| rows.fill.is_some()))
    }

    pub(super) fn has_aggregates(&self) -> bool {
        self.outputs.calls.iter().any(|call| call.aggregate.is_some())
    }

    /// Whether some column can have a value in an empty window.
    fn may_have_value_when_empty(&self) -> bool {
        let calls = self.outputs.calls.iter();
        let inputs: Vec<_> = calls.map(|call| self.in_empty_window(call)).collect();
        self.outputs.expressions.iter().any(|column| column.may_have_value(&inputs))
    }

    /// What the aggregate of a call gives in an empty window, under `fill(null)` or `fill(none)`.
    fn in_empty_window(&self, call: &PlannedCall) -> EmptyInput {
        if self.fills_itself(call) {
            EmptyInput::Unknown
        } else if call.is_count() && self.fill == Fill::Null {
            EmptyInput::ZeroOrNull
        } else {
            EmptyInput::Null
        }
    }
}
