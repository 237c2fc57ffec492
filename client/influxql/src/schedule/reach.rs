//! Analyses a statement to find its *reach*: how far outside its own window the data for a result
//! may lie. Also finds how many windows a run needs to give any result.
//!
//! Invariant: the analysis is conservative. It may overestimate a reach, but never underestimates
//! one. It may underestimate the windows needed, but never overestimates them.

use crate::{
    ast::{Expr, Fill, Input, Order, Select},
    error::Error,
    plan,
};

/// The functions whose result in a window depends only on the points of that window.
const WINDOW_LOCAL_FUNCTIONS: [&str; 15] = [
    "count",
    "sum",
    "mean",
    "median",
    "mode",
    "spread",
    "stddev",
    "min",
    "max",
    "first",
    "last",
    "percentile",
    "top",
    "bottom",
    "distinct",
];

/// Whether a call's result in a window depends on no other window.
pub(super) fn is_local(name: &str) -> bool {
    WINDOW_LOCAL_FUNCTIONS.contains(&name) || plan::is_scalar(name)
}

fn is_forecast(name: &str) -> bool {
    matches!(name, "holt_winters" | "holt_winters_with_fit")
}

/// Whether a statement or one of its subqueries has `now()` as the offset of its windows.
pub(super) fn follows_now(select: &Select) -> bool {
    let is_now = |expr: &Expr| matches!(expr, Expr::Call { name, .. } if name == "now");
    select.group_by.iter().any(|dimension| dimension.find(&is_now).is_some())
        || select
            .from
            .iter()
            .any(|input| matches!(input, Input::Subquery(inner) if follows_now(inner)))
}

/// How long before its range a statement and its subqueries may look for a value to fill with.
pub(super) fn fill_reach(select: &Select) -> i64 {
    let inner = select.from.iter().map(|input| match input {
        Input::Subquery(inner) => fill_reach(inner),
        Input::Measurement(_) => 0,
    });
    select.fill_reach().unwrap_or(0).saturating_add(inner.max().unwrap_or(0))
}

/// How many earlier windows a call may read.
fn earlier_windows(name: &str, arguments: &[Expr]) -> i64 {
    match arguments.last() {
        _ if is_local(name) || is_forecast(name) => 0,
        Some(Expr::Integer(count)) => (*count).max(1),
        _ => 1,
    }
}

/// How long before its range a statement may read for its transformations.
pub(super) fn look_back_nanos(select: &Select) -> Result<i64, Error> {
    let (count, length) = windows(select, earlier_windows)?;
    Ok(count.saturating_mul(length))
}

/// How long after its range a statement may have forecasts.
pub(super) fn ahead(select: &Select) -> Result<i64, Error> {
    let (count, length) = windows(select, |name, arguments| match arguments.get(1) {
        // One more window allows for changes of the clock.
        Some(Expr::Integer(count)) if is_forecast(name) => (*count).max(0).saturating_add(1),
        _ => 0,
    })?;
    Ok(count.saturating_mul(length))
}

/// Returns a number of windows for one call, given its name and its arguments.
type WindowCountFn = fn(&str, &[Expr]) -> i64;

/// Sums `count` over the calls of each column of a statement, and returns the largest sum.
fn own_windows(select: &Select, count: WindowCountFn) -> i64 {
    fn of(expr: &Expr, count: WindowCountFn) -> i64 {
        let own =
            if let Expr::Call { name, arguments } = expr { count(name, arguments) } else { 0 };
        expr.children().map(|child| of(child, count)).fold(own, i64::saturating_add)
    }
    select.fields.iter().map(|field| of(&field.expr, count)).max().unwrap_or(0)
}

/// Sums [`own_windows`] over a statement and its subqueries. Returns that sum and the longest
/// window length among them.
fn windows(select: &Select, count: WindowCountFn) -> Result<(i64, i64), Error> {
    let length = plan::windows_of(select)?.map_or(0, |(length, _)| length);
    let mut all = (own_windows(select, count), length);
    for input in &select.from {
        if let Input::Subquery(inner) = input {
            let (more, length) = windows(inner, count)?;
            all = (all.0.saturating_add(more), all.1.max(length));
        }
    }
    Ok(all)
}

/// Whether this is an operator with a call on both sides, such as `sum(a) / count(b)`.
fn joins_calls(expr: &Expr) -> bool {
    let has_call = |operand: &Expr| operand.find(&Expr::is_call_or_case).is_some();
    matches!(expr, Expr::Binary { left, right, .. } if has_call(left) && has_call(right))
}

/// Returns the longest range that is certainly too short for the windows that a statement's
/// functions need. `outer_length` and `outer_offset` describe the windows of the enclosing
/// statement. `pick` is `min` if the range must be too short for all columns, and `max` if one is
/// enough.
pub(super) fn too_short(
    select: &Select,
    outer_length: i64,
    outer_offset: i64,
    pick: fn(i64, i64) -> i64,
) -> Result<i64, Error> {
    let (length, offset) = plan::windows_of(select)?.unwrap_or((outer_length, outer_offset));

    // A range that cuts through windows touches one more of them.
    let touched = if outer_length % length == 0 && outer_offset == offset { 1 } else { 2 };

    let mut inputs = Vec::new();
    let mut gets_forecasts = false;
    for input in &select.from {
        inputs.push(match input {
            Input::Measurement(_) => 0,
            Input::Subquery(inner) => {
                gets_forecasts |= ahead(inner)? > 0;
                too_short(inner, length, offset, pick)?
            }
        });
    }

    let columns = select.fields.iter().map(|field| {
        // The number in `fill()` stands in for an operand that has no value yet.
        let is_filled = matches!(select.fill, Fill::Integer(_) | Fill::Float(_))
            && field.expr.find(&joins_calls).is_some();
        let windows =
            if gets_forecasts || is_filled { 1 } else { plan::least_windows(&field.expr) };
        (i64::try_from(windows).unwrap_or(i64::MAX) - touched).saturating_mul(length)
    });

    // Transformations read earlier windows, so the subqueries get a longer range than this
    // statement.
    let widened = own_windows(select, earlier_windows).saturating_mul(length);
    let inner = inputs.into_iter().reduce(pick).unwrap_or(0).saturating_sub(widened);
    Ok(columns.reduce(pick).unwrap_or(0).max(inner))
}

/// Whether all columns of a statement are forecasts in a descending answer, which has none.
pub(super) fn forecasts_in_vain(select: &Select) -> bool {
    let forecasts = |expr: &Expr| matches!(expr, Expr::Call { name, .. } if is_forecast(name));
    select.order == Some(Order::Descending)
        && select.fields.iter().all(|field| field.expr.find(&forecasts).is_some())
}
