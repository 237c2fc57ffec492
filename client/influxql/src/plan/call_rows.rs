//! Resolves the clauses by which a call chooses its own rows: `FROM`, `WHERE`, `OFFSET`, `IGNORING`
//! and `fill()`. They are an addition to InfluxQL, as in `last(eur FROM price)` or
//! `sum(kwh OFFSET 1w)`.
//!
//! Invariants: a call reads only the database and the retention policy of its statement, so it
//! needs no further rights. Calls with the same clauses share one [`CallRows`], and so can share a
//! read.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::{
    allowance::{NAME_BYTES, PlanningAllowance, SOURCE_COST},
    build::RowDemand,
    condition::WhereConjunct,
    expand::WildcardExpansion,
    grouping::{GroupByWindows, is_pattern},
    ignoring::IgnoredTags,
    refuse,
    resolve::SelectPlan,
    scope::SelectScope,
    shift::TimeShift,
    time::{self, StatementClock, is_time},
};
use crate::{
    ast::{Expr, Input, Matcher, Measurement, Select},
    error::Error,
    syntax::additions::{CallClauses, CallFill},
};

/// Describes the rows that the calls with one set of clauses read.
#[derive(Debug)]
pub(super) struct CallRows {
    /// The printed form of the clauses, which identifies them.
    pub(super) text: Arc<str>,
    /// The measurement in the call's `FROM`.
    pub(super) measurement: Option<Bytes>,
    /// The sources of that measurement.
    pub(super) scope: Option<SelectScope>,
    /// The conditions of the call. Once they are resolved, they begin with those of the statement.
    pub(super) conditions: Vec<Arc<WhereConjunct>>,
    /// How many of the conditions are the call's own.
    pub(super) own_condition_count: usize,
    /// The call's `OFFSET`.
    pub(super) shift: Option<TimeShift>,
    pub(super) ignored: IgnoredTags,
    /// Whether `IGNORING` has dropped a condition of the statement.
    pub(super) drops_condition: bool,
    pub(super) fill: Option<CallFill>,
    /// Whether the statement has an `integral()`, and `IGNORING` merges several series.
    pub(super) merges_series: bool,
}

impl CallRows {
    /// Collects the distinct sets of clauses in the columns of a statement. They are not resolved
    /// yet.
    pub(super) fn all(
        select: &Select,
        clock: StatementClock,
        windows: Option<GroupByWindows>,
        allowance: &PlanningAllowance,
    ) -> Result<Vec<Self>, Error> {
        let mut all: Vec<Self> = Vec::new();
        let mut unvisited: Vec<&Expr> = select.fields.iter().map(|field| &field.expr).collect();

        while let Some(expr) = unvisited.pop() {
            let Some(clauses) = CallClauses::of(expr) else {
                unvisited.extend(expr.children());
                continue;
            };

            let text = clauses.to_string();
            allowance.spend(all.len() / 16)?;
            if all.iter().all(|known| *known.text != text) {
                allowance
                    .spend(SOURCE_COST + windows.map_or(0, |windows| windows.cost(&(0..0), 2)))?;
                allowance.hold(clauses.ignored.iter().map(|tag| NAME_BYTES + tag.len()).sum())?;
                let condition_bytes =
                    clauses.condition.as_ref().map_or(0, WhereConjunct::most_bytes);
                allowance.hold(2 * (size_of::<Self>() + text.len()) + condition_bytes)?;
                all.push(Self::new(clauses, text.into(), clock, windows)?);
            }
        }
        Ok(all)
    }

    fn new(
        clauses: &CallClauses,
        text: Arc<str>,
        clock: StatementClock,
        windows: Option<GroupByWindows>,
    ) -> Result<Self, Error> {
        let condition = clauses.condition.as_ref();
        if condition.is_some_and(|all| all.find_outside_dates(&is_time).is_some()) {
            refuse!(
                "the WHERE inside a function call can use time only through date_part(), as in \
                 date_part('hour', time) >= 22; put the range into the \
                 statement's WHERE, and read an earlier range with OFFSET, as in sum(v OFFSET 1w)"
            );
        }

        let (_, conditions) = time::split(condition, clock)?;
        Ok(Self {
            text,
            measurement: clauses.measurement.clone().map(Bytes::from),
            scope: None,
            own_condition_count: conditions.len(),
            conditions: conditions.into_iter().map(WhereConjunct::new).collect::<Result<_, _>>()?,
            shift: clauses
                .offset
                .map(|offset| TimeShift::new(offset, windows, clock.now))
                .transpose()?,
            ignored: IgnoredTags::new(clauses.ignored.iter().map(String::as_str)),
            drops_condition: false,
            fill: clauses.fill,
            merges_series: false,
        })
    }

    /// Widens `times` to include the times that any of these calls reads for that range.
    pub(super) fn widened(all: &[Self], times: &Range<i64>) -> Range<i64> {
        let earlier = all.iter().filter_map(|rows| Some(rows.shift?.earlier(times)));
        earlier.fold(times.clone(), |one, other| one.start.min(other.start)..one.end.max(other.end))
    }

    /// How far the call's own `fill(previous)` looks before the range, in ns.
    pub(super) fn fill_reach(&self) -> Option<i64> {
        self.fill?.reach
    }

    /// Finds the call's measurement, and resolves all conditions in it. The series and tags that
    /// the call adds are recorded in the statement's scope.
    pub(super) fn resolve(
        &mut self,
        statement: &mut SelectScope,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<(), Error> {
        if let Some(measurement) = &self.measurement {
            self.scope = Some(other_scope(measurement, &self.ignored, statement, expansion)?);
        }

        let allowance = expansion.allowance;
        let scope = self.scope.as_ref().unwrap_or(statement);
        self.merges_series = self.finds_merged_series(scope, expansion)?;
        allowance
            .spend(expansion.conditions.iter().map(|conjunct| 1 + conjunct.bytes / 128).sum())?;
        allowance.hold(size_of_val(expansion.conditions))?;

        let kept = self.ignored.kept_conditions(expansion, statement)?;
        self.drops_condition = kept.len() < expansion.conditions.len();
        self.check_ignored_tags(statement, expansion)?;

        let all = kept.into_iter().chain(&self.conditions);
        let resolved = all.map(|conjunct| scope.resolved(conjunct, expansion));
        self.conditions = resolved.collect::<Result<_, _>>()?;
        Ok(())
    }
}

/// Returns the scope of the statement with `measurement` in place of the measurement that it names.
fn other_scope(
    measurement: &[u8],
    ignored: &IgnoredTags,
    statement: &mut SelectScope,
    expansion: &mut WildcardExpansion<'_>,
) -> Result<SelectScope, Error> {
    let select = expansion.select;
    let [Input::Measurement(own @ Measurement { name: Matcher::Name(own_name), .. })] =
        &select.from[..]
    else {
        refuse!(
            "a call can have FROM only if the statement's FROM names one measurement, as in \
             SELECT sum(kwh) * last(eur FROM price IGNORING room fill(previous, 3650d)) FROM meter \
             WHERE time > now() - 1d GROUP BY time(1h), room"
        );
    };

    let name = Matcher::Name(String::from_utf8_lossy(measurement).into_owned());
    let mut scope = SelectScope::default();
    scope.add_stored(&Measurement { name, ..own.clone() }, false, expansion)?;

    if select.group_by.iter().any(is_pattern) {
        scope.add_tag_keys(expansion)?;
        expansion.allowance.hold_names(&scope.tags)?;
        statement.tags.extend(scope.tags.iter().filter(|tag| !ignored.contains(tag)).cloned());
    }
    // The series have the statement's name, even if only the call's measurement exists.
    if !scope.measurements.is_empty() {
        statement.measurements.insert(own_name.clone().into());
    }
    Ok(scope)
}

impl SelectPlan {
    /// Returns what a branch requests from its sources. `rows` has the branch's own clauses, or is
    /// `None` if it reads the statement's rows.
    pub(super) fn demand_of<'a>(
        &'a self,
        rows: Option<&'a CallRows>,
        statement: &RowDemand<'a>,
    ) -> RowDemand<'a> {
        let mut demand = RowDemand { rows, ..statement.clone() };
        if let Some(rows) = rows {
            rows.ignored.remove_from(&mut demand);
        }
        let conditions = rows.map_or(&self.conditions, |rows| &rows.conditions);
        demand.conditions.extend(conditions.iter().cloned());

        if let Some(measurement) = rows.and_then(|rows| rows.measurement.as_ref()) {
            demand.measurement = measurement;
        }
        if let Some(shift) = demand.shift() {
            demand.times = shift.earlier(&demand.times);
            demand.floor = shift.earlier_time(demand.floor);
        }
        demand
    }

    /// Whether a name is a field or a column in any source of the statement or of its calls.
    pub(super) fn reads_column(&self, name: &str) -> bool {
        let others = self.call_rows.iter().filter_map(|rows| rows.scope.as_ref());
        others.chain([&self.scope]).any(|scope| scope.column(name).is_some())
    }
}

impl<'a> RowDemand<'a> {
    /// Returns the scope in which the names of the branch are resolved.
    pub(super) fn scope<'s>(&self, plan: &'s SelectPlan) -> &'s SelectScope
    where
        'a: 's,
    {
        self.rows.and_then(|rows| rows.scope.as_ref()).unwrap_or(&plan.scope)
    }

    pub(super) fn shift(&self) -> Option<TimeShift> {
        self.rows?.shift
    }
}
