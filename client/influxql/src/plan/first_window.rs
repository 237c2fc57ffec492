//! Moves a start that is relative to `now()` to the beginning of a window, for `INTO`.
//!
//! Such a start falls inside a window by chance, and the result for a part of that window would
//! replace the complete one that an earlier run has stored.
//!
//! Invariants: a start that is a fixed time never moves. The start moves back, so that the window
//! is computed whole. It moves forward only past windows whose source has lost a shard group.

use std::ops::Range;

use quorate_client::Query;
use quorate_protocol::{
    map::{ClusterMap, DeleteReason, Policy},
    placement::group_bounds,
};

use super::{
    PlanContext,
    allowance::{COLUMN_COST, PlanningAllowance},
    call::PlannedCall,
    call_rows::CallRows,
    resolve::SelectPlan,
    scope::RowOrigin,
    time::{ALWAYS, StatementClock, intersect, is_time, mirrored},
};
use crate::{
    ast::{Expr, Fill, Input, Operator, Page, Select},
    error::Error,
    operator::{AggregateFunction, SeriesTransform},
    source,
};

/// The first window that a statement stores.
#[derive(Clone, Copy)]
pub(crate) struct FirstWindow {
    /// Its beginning. An earlier row must not be stored. Its window was read only as the lead-in of
    /// this one, or it comes from a subquery whose windows have other boundaries.
    pub(crate) start: i64,
    /// Whether earlier windows of the range are left out, because their source has lost a group.
    pub(crate) follows_loss: bool,
}

/// The state of [`SelectPlan::move_relative_starts`].
struct StartMover<'a> {
    statement: &'a SelectPlan,
    setting: PlanContext<'a>,
    allowance: PlanningAllowance,
    /// The earliest time that any source is asked for. An earlier start has no effect.
    earliest: i64,
    /// Whether the window before the first one is read too, and not stored.
    has_lead_in: bool,
    /// Set once a start has moved.
    first: Option<FirstWindow>,
}

impl SelectPlan {
    /// Whether a statement may have a start to move. A continuous query chooses its own range.
    pub(crate) fn may_cut_first_window(select: &Select) -> bool {
        let is_cut = |input: &Input| matches!(input, Input::Subquery(inner) if Self::may_cut_first_window(inner));
        !select.is_continuous
            && (select.condition.as_ref().is_some_and(reads_now) || select.from.iter().any(is_cut))
    }

    /// Rewrites the relative starts in `select`, which is the statement of this plan. Returns
    /// `None` if there are none, or if the statement stores no windows.
    pub(crate) fn move_relative_starts(
        &self,
        select: &mut Select,
        setting: PlanContext<'_>,
    ) -> Result<Option<FirstWindow>, Error> {
        let Some(earliest) = self.earliest_time(&ALWAYS) else { return Ok(None) };
        let allowance = PlanningAllowance::new(setting.budget);
        let has_lead_in = self.needs_earlier_points() && !self.counts_from_start();
        let mut mover =
            StartMover { statement: self, setting, allowance, earliest, has_lead_in, first: None };
        mover.visit(select, self)?;
        Ok(mover.first)
    }

    /// The earliest start among the ranges that the sources are asked for, unless all are empty.
    fn earliest_time(&self, outer: &Range<i64>) -> Option<i64> {
        let times = intersect(outer, &self.times);
        let starts = self.scope.origins.iter().filter_map(|origin| match origin {
            RowOrigin::Stored(..) => (!times.is_empty()).then_some(times.start),
            RowOrigin::Subquery(inner) => inner.earliest_time(&times),
        });
        starts.min()
    }

    /// Whether the value of a window depends on points before it, as a sum of differences does. A
    /// transformation of the statement's own windows needs none: without them, it gives no row.
    fn needs_earlier_points(&self) -> bool {
        let is_integral =
            |call: &PlannedCall| matches!(call.aggregate, Some(AggregateFunction::Integral { .. }));
        let looks_back = |inner: &Self| {
            matches!(inner.fill, Fill::Previous | Fill::Linear)
                || inner.call_rows.iter().any(|rows| rows.fill.is_some())
                || inner.outputs.calls.iter().any(|call| !call.transforms.is_empty())
                || inner.needs_earlier_points()
        };
        self.outputs.calls.iter().any(is_integral) || self.subqueries().any(looks_back)
    }

    /// Whether one more window at the start would change the rows of all later ones.
    fn counts_from_start(&self) -> bool {
        let accumulates = |transform: &SeriesTransform| {
            matches!(transform, SeriesTransform::CumulativeSum | SeriesTransform::Forecast(_))
        };
        self.rows != Page::default()
            || self.outputs.calls.iter().flat_map(|call| &call.transforms).any(accumulates)
            || self.subqueries().any(Self::counts_from_start)
    }

    /// The whole windows of the statement's rows that a point at `time` goes into, through any
    /// subqueries. Returns `None` if its rows are points or totals.
    fn windows_at(
        &self,
        time: i64,
        allowance: &PlanningAllowance,
    ) -> Result<Option<Range<i64>>, Error> {
        allowance.spend(COLUMN_COST)?;
        let mut inner: Option<Range<i64>> = None;
        for subquery in self.subqueries() {
            let all = subquery.windows_at(time, allowance)?.into_iter().chain(inner);
            inner = all.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end));
        }

        let own = self.windows.filter(|windows| !windows.is_inherited || self.has_aggregates());
        let Some(windows) = own else {
            let selects_rows = matches!(&self.outputs.calls[..], [only] if only.is_selector());
            return Ok(inner.filter(|_| selects_rows || !self.has_aggregates()));
        };

        // The row of a subquery has the time at which its window begins.
        let times = inner.map_or(time, |inner| inner.start)..time.saturating_add(1);
        allowance.spend(windows.cost(&times, 0))?;
        let grid = windows.grid(times.clone());
        Ok(Some(grid.bounds(times.start).0..grid.bounds(time).1))
    }

    /// If the rows for `times` would read a shard group that is gone, returns the time from which
    /// rows no longer read that loss.
    fn complete_from(&self, times: &Range<i64>, setting: PlanContext<'_>) -> Option<i64> {
        let lookback = self.outputs.calls.iter().map(PlannedCall::lookback).max().unwrap_or(0);
        let windows = self.windows.filter(|_| lookback > 0);
        let read = windows
            .map_or(times.clone(), |windows| windows.widened(times, lookback, self.descending));
        let read = CallRows::widened(&self.call_rows, &read);

        let ends = self.scope.origins.iter().filter_map(|origin| match origin {
            RowOrigin::Stored(query, _) => lost_until(query, &read, setting),
            RowOrigin::Subquery(inner) => inner.complete_from(&read, setting),
        });
        let end = ends.max()?;
        let looking_back = windows.filter(|_| !self.descending);
        Some(looking_back.map_or(end, |windows| windows.later(end, lookback)))
    }
}

impl StartMover<'_> {
    /// Moves the start of the statement or of one subquery, and then those of its subqueries.
    fn visit(&mut self, select: &mut Select, plan: &SelectPlan) -> Result<(), Error> {
        let clock = StatementClock { now: self.setting.now, zone: plan.zone };
        let mut bounds = Vec::new();
        if let Some(condition) = &mut select.condition {
            find_relative_starts(condition, &mut bounds);
        }

        let start = plan.times.start;
        let is_relative = bounds.iter().any(|bound| relative_start(bound, clock) == Some(start));
        if is_relative && let Some(moved) = self.moved(start)? {
            for bound in bounds {
                let time = Expr::Name { name: "time".to_owned(), cast: None };
                *bound = Expr::binary(Operator::AtLeast, time, Expr::Integer(moved));
            }
        }

        for (input, origin) in select.from.iter_mut().zip(&plan.scope.origins) {
            if let (Input::Subquery(select), RowOrigin::Subquery(plan)) = (input, origin) {
                self.visit(select, plan)?;
            }
        }
        Ok(())
    }

    /// Returns the boundary to which a relative start moves, if the statement stores windows.
    fn moved(&mut self, start: i64) -> Result<Option<i64>, Error> {
        let Some(cut) = self.windows_at(start)? else { return Ok(None) };

        // Of a lead-in, only the last points matter, so the rest of it may be gone.
        let margin = i64::from(self.has_lead_in);
        let needed = cut.start.saturating_sub(margin)..cut.end;
        let complete_from = self.statement.complete_from(&needed, self.setting);
        let complete_from = complete_from.filter(|_| start >= self.earliest);

        let mut first_stored = cut.start;
        if let Some(complete_from) = complete_from {
            let last_affected = complete_from.saturating_add(margin - 1).max(cut.start);
            first_stored = self.windows_at(last_affected)?.map_or(cut.end, |windows| windows.end);
        }

        let first = self.first.get_or_insert(FirstWindow { start: i64::MIN, follows_loss: false });
        first.follows_loss |= complete_from.is_some();
        if start == self.earliest {
            first.start = first_stored;
        }

        if !self.has_lead_in {
            return Ok(Some(first_stored));
        }
        Ok(self.windows_at(first_stored.saturating_sub(1))?.map(|lead_in| lead_in.start))
    }

    fn windows_at(&self, time: i64) -> Result<Option<Range<i64>>, Error> {
        self.statement.windows_at(time, &self.allowance)
    }
}

fn reads_now(expr: &Expr) -> bool {
    expr.find(&|part| matches!(part, Expr::Call { name, .. } if name == "now")).is_some()
}

/// Collects the comparisons in a condition that give `time` a start relative to `now()`.
fn find_relative_starts<'e>(condition: &'e mut Expr, found: &mut Vec<&'e mut Expr>) {
    if relative_bound(condition).is_some() {
        found.push(condition);
    } else if let Expr::And(parts) | Expr::Or(parts) = condition {
        for part in parts {
            find_relative_starts(part, found);
        }
    }
}

/// Recognises a comparison such as `time > now() - 1h`, and returns its operator and its time.
fn relative_bound(expr: &Expr) -> Option<(Operator, &Expr)> {
    let (op, time) = match expr {
        Expr::Binary { op, left, right } if is_time(left) => (*op, &**right),
        Expr::Binary { op, left, right } if is_time(right) => (mirrored(*op), &**left),
        _ => return None,
    };
    (matches!(op, Operator::Greater | Operator::AtLeast) && reads_now(time)).then_some((op, time))
}

/// The first time that passes such a comparison.
fn relative_start(expr: &Expr, clock: StatementClock) -> Option<i64> {
    let (op, time) = relative_bound(expr)?;
    Some(clock.nanos(time).ok()?.saturating_add(i64::from(op == Operator::Greater)))
}

/// If the policy of a query has lost a shard group within `times`, returns the end of that loss.
fn lost_until(query: &Query, times: &Range<i64>, setting: PlanContext<'_>) -> Option<i64> {
    let database = source::database(setting.map, Some(&query.database)).ok()?;
    let policy = source::policy(database, query.policy.as_deref()).ok()?;

    // The times after a group's deletion have lost nothing, even if the group reached further.
    let deleted = policy
        .deleted
        .iter()
        .filter(|tombstone| tombstone.reason == DeleteReason::Asked && tombstone.start < times.end);
    let deleted = deleted.map(|tombstone| {
        tombstone.end.min(times.end).min(i64::try_from(tombstone.at_ns).unwrap_or(i64::MAX))
    });

    // Groups expire in the order of their times, so the loss ends at the next live one.
    let next_live = policy.groups.iter().find(|group| group.end > times.start);
    let next_live = next_live.map_or(i64::MAX, |group| group.start);
    let expired = expired_until(policy, setting).map(|end| end.min(next_live));

    deleted.chain(expired).max().filter(|end| *end > times.start)
}

/// The end of the latest group that a policy has lost, or may have lost, to its retention.
fn expired_until(policy: &Policy, setting: PlanContext<'_>) -> Option<i64> {
    let listed = policy.deleted.iter().filter(|gone| gone.reason == DeleteReason::Expired);

    // Without a record, a time before the retention may have had a group or not.
    let may_lack_record = policy.duration > 0 && has_forgotten_groups(setting.map);
    let oldest_kept = setting.now.saturating_sub_unsigned(policy.duration);
    let unlisted = may_lack_record.then(|| group_bounds(oldest_kept, policy.group_duration).0);

    listed.map(|tombstone| tombstone.end).chain(unlisted).max()
}

/// Whether the cluster has had a shard group that the map lists neither as live nor as deleted.
fn has_forgotten_groups(map: &ClusterMap) -> bool {
    let listed: usize =
        map.policies().map(|policy| policy.groups.len() + policy.deleted.len()).sum();
    (listed as u64) < map.next.group.saturating_sub(1)
}
