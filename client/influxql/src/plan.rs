//! Plans a `SELECT`: works out its meaning, and which part of the work is pushed down to the nodes.
//!
//! Planning has two steps. `resolve` checks the statement against the schema, once. `build` then
//! makes the `tree` of reads and operators for one measurement at a time, so a source that matches
//! thousands of measurements needs no more memory than a single one.
//!
//! In this module, a *call* is a use of a function that reads rows, such as `mean(v)`. A call may
//! have *clauses* of its own that choose those rows, as in `sum(v WHERE v > 0 OFFSET 1w)`. A *grid*
//! is a set of `GROUP BY time()` windows, and a *kind* is the type of a field.
//!
//! Invariants: planning does no I/O, and charges its work and memory to an `allowance`. Pushdown
//! never changes the answer.

// `resolve` uses `time` for the range, `scope` and `expand` for the sources, `grouping` and
// `calendar` for GROUP BY, and `columns`, `outputs` and `call` for the select list. `build` uses
// `input`, which uses `condition`, `tags` and `inline`, and `seed` for `fill(previous, 30d)`. Both
// use `call_rows`, `shift` and `ignoring` for the clauses of a call. `ranking` checks ORDER BY a
// value. `empty_windows` and `occupancy` decide which windows a subquery or INTO has, and
// `first_window` where those of INTO begin. `kinds` handles fields whose types differ.

mod absent;
mod allowance;
mod analysis;
mod build;
mod calendar;
mod call;
mod call_rows;
mod columns;
mod condition;
mod dates;
mod doubtful_clauses;
mod empty_windows;
mod expand;
pub(crate) mod field_condition;
mod first_window;
mod grouping;
mod ignoring;
mod inline;
mod input;
mod kinds;
pub(crate) mod lookups;
mod lost_groups;
mod lower;
mod missing_tags;
mod missing_values;
mod monthly;
mod occupancy;
mod outputs;
mod ranking;
mod resolve;
mod scope;
mod seed;
mod shared_names;
mod shift;
mod tables;
mod tags;
mod time;
pub(crate) mod tree;

use std::{ops::Range, sync::Arc};

use quorate_client::Level;
use quorate_protocol::{map::ClusterMap, select::Condition};

pub(crate) use self::{
    calendar::MonthWindows,
    call::least_windows,
    dates::check_date_parts,
    first_window::FirstWindow,
    grouping::grid,
    kinds::{OwnTypes, Retyping},
    lookups::PlannerLookups,
    lower::is_scalar,
    ranking::SeriesRanking,
    resolve::SelectPlan,
    shift::ShiftStep,
    time::is_time,
};
use self::{
    condition::{PushdownSplit, WhereConjunct},
    grouping::GroupByWindows,
    scope::NameRole,
    time::StatementClock,
};
use crate::{
    SeriesFilter,
    ast::{Cast, Expr, Select},
    error::Error,
    limits::Budget,
    syntax::shorten,
};

/// The cluster map and the request's settings, against which a statement is planned.
#[derive(Clone, Copy)]
pub(crate) struct PlanContext<'a> {
    pub(crate) map: &'a ClusterMap,
    /// The database and the policy of sources that name none.
    pub(crate) database: Option<&'a str>,
    pub(crate) policy: Option<&'a str>,
    pub(crate) level: Level,
    pub(crate) now: i64,
    /// The time before which `fill(previous, 30d)` must not look, if the source has set one.
    pub(crate) fill_floor: Option<i64>,
    pub(crate) budget: &'a Budget,
}

/// The maximum size of the condition of a `SHOW` in a request.
const SHOW_REQUEST_BYTES: usize = 36 << 10;

/// Turns a `WHERE` that selects series into a range of times, which may be empty, and a condition
/// of any size. Every name other than `time` is a tag.
pub(crate) fn series_filter(
    condition: Option<&Expr>,
    now: i64,
) -> Result<(Range<i64>, Option<Condition>), Error> {
    let (times, conjuncts) = series_conjuncts(condition, now)?;
    let pushed = conjuncts.iter().map(|conjunct| {
        condition::pushed(&conjunct.expr, &as_tag).ok_or_else(|| no_test(conjunct))
    });
    Ok((times, pushed.collect::<Result<Vec<_>, _>>()?.into_iter().reduce(Condition::and)))
}

/// A range of times, the condition for the nodes, and the filter for the engine.
type SplitWhereClause = (Range<i64>, Option<Condition>, Option<SeriesFilter>);

/// Like [`series_filter`], but the condition fits into a request, and the filter tests whatever
/// does not fit.
pub(crate) fn divided_series_filter(
    condition: Option<&Expr>,
    now: i64,
) -> Result<SplitWhereClause, Error> {
    let (times, conjuncts) = series_conjuncts(condition, now)?;
    let PushdownSplit { pushed, filter, rest } =
        PushdownSplit::new(&conjuncts, SHOW_REQUEST_BYTES, &as_tag);
    rest.first().map_or(Ok((times, pushed, filter)), |conjunct| Err(no_test(conjunct)))
}

/// Returns an upper bound on the memory that [`divided_series_filter`] needs.
pub(crate) fn series_filter_bytes(condition: &Expr) -> usize {
    WhereConjunct::most_bytes(condition)
}

/// Splits a `WHERE` into its time range and its other conjuncts.
fn series_conjuncts(
    condition: Option<&Expr>,
    now: i64,
) -> Result<(Range<i64>, Vec<Arc<WhereConjunct>>), Error> {
    let (times, conjuncts) = time::split(condition, StatementClock { now, zone: None })?;
    // Splitting has broken a chain such as `a != 'x' AND a != 'y'` into single conjuncts, so gather
    // it again.
    let mut all = Expr::And(conjuncts);
    all.gather_chains();
    let conjuncts = if let Expr::And(conjuncts) = all { conjuncts } else { vec![all] };
    Ok((times, conjuncts.into_iter().map(WhereConjunct::new).collect::<Result<_, _>>()?))
}

const fn as_tag(_: &str, _: Option<Cast>) -> Option<NameRole> {
    Some(NameRole::Tag)
}

/// Returns the error for a conjunct that is not a test of tags.
fn no_test(WhereConjunct { expr, .. }: &WhereConjunct) -> Error {
    Error::Statement(shorten(format_args!(
        "series cannot be selected by {expr}; compare a tag with a text or a regular expression"
    )))
}

/// Returns the length and the offset of a statement's windows, if it has any. For calendar months,
/// the length is the longest possible one.
pub(crate) fn windows_of(select: &Select) -> Result<Option<(i64, i64)>, Error> {
    let windows = GroupByWindows::of(select, StatementClock { now: 0, zone: select.zone }, None)?;
    Ok(windows.map(|windows| (windows.every, windows.offset)))
}

/// Returns the conjuncts of a statement's `WHERE` that do not test time.
pub(crate) fn without_times(select: &Select) -> Result<Vec<Expr>, Error> {
    Ok(time::split(select.condition.as_ref(), StatementClock { now: 0, zone: select.zone })?.1)
}

/// Finds a time that a `WHERE` gives as a number without a unit, or as a negative duration. The
/// author may not have meant nanoseconds since 1970.
pub(crate) fn doubtful_time(condition: &Expr, now: i64) -> Option<&Expr> {
    StatementClock { now, zone: None }.find_time_near_epoch(condition)
}

/// Returns an [`Error::Statement`](crate::Error::Statement) from the current function, with
/// arguments as for `format!`. A long text is shortened in the middle.
macro_rules! refuse {
    ($($text:tt)*) => {
        return Err(crate::error::Error::Statement(crate::syntax::shorten(format_args!($($text)*))))
    };
}
use refuse;

#[cfg(test)]
mod tests;
