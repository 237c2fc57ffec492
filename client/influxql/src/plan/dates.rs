//! The rules for `date_part()` in comparisons, and in the conditions of `integral()`.
//!
//! Invariant: a text or a pattern that is compared with a part of a date stands for a number, as
//! Grafana writes the values of variables. If it cannot be one, the statement is refused. Only a
//! stored continuous query still runs, and such a comparison is false in it.

use quorate_protocol::point::Value;

use super::{lower::is_scalar, refuse};
use crate::{
    ast::{Expr, Pattern, Select},
    error::Error,
    operator::MathFunction,
    syntax::additions::CallClauses,
};

const DATE_PART_HINT: &str =
    "date_part() gives a number, as in date_part('dow', time) = 1 for Monday";

/// Whether an expression is `date_part()`, or arithmetic with it.
pub(super) fn is_date_number(expr: &Expr) -> bool {
    match expr {
        Expr::Binary { op, .. } if !op.compares() => expr.children().any(is_date_number),
        Expr::Call { name, arguments } if MathFunction::named(name).is_some() => {
            arguments.iter().any(is_date_number)
        }
        _ => expr.is_date_part(),
    }
}

/// Returns the number for a text that is compared with a part of a date, if it is one.
pub(super) fn compared_number(text: &str) -> Option<Value> {
    let float = || text.parse().ok().filter(|float: &f64| float.is_finite()).map(Value::Float);
    text.parse().ok().map(Value::Integer).or_else(float)
}

/// Returns the pattern to test the digits of a part of a date with, unless it can never match. A
/// list of values is read as numbers, so that `/^(01|02)$/` finds what `= '01'` finds.
pub(super) fn compared_pattern(pattern: &Pattern) -> Option<Pattern> {
    let Some(list) = pattern.list() else {
        return pattern.may_match_digits().then(|| pattern.clone());
    };

    let numbers = list.texts().filter_map(|text| compared_number(text)?.as_f64());
    let numbers: Vec<_> = numbers.map(|number| number.to_string()).collect();
    (!numbers.is_empty()).then(|| Pattern::of_values(numbers.iter().map(String::as_str)))
}

/// Refuses the uses of `date_part()` that cannot give what their author means, in a statement or in
/// its subqueries.
pub(crate) fn check_date_parts(select: &Select) -> Result<(), Error> {
    let comparison = select.find(&|expr| mismatched_sides(expr).is_some());
    match comparison.and_then(mismatched_sides) {
        Some((date, pattern @ Expr::Regex(_))) => {
            refuse!("{date} can never match {pattern}; {DATE_PART_HINT}")
        }
        Some((date, text)) => refuse!("{date} cannot be compared with {text}; {DATE_PART_HINT}"),
        None => check_integrals(select),
    }
}

/// Returns the part of a date and the other side, if a comparison has a text or a pattern there
/// that cannot be a number.
fn mismatched_sides(expr: &Expr) -> Option<(&Expr, &Expr)> {
    let Expr::Binary { op, left, right } = expr else { return None };
    let is_mismatch = |(date, other): &(&Expr, &Expr)| match other {
        Expr::Text(text) => is_date_number(date) && compared_number(text).is_none(),
        Expr::Regex(pattern) => is_date_number(date) && compared_pattern(pattern).is_none(),
        _ => false,
    };

    let orders = [(&**left, &**right), (&**right, &**left)];
    orders.into_iter().filter(|_| op.compares()).find(is_mismatch)
}

/// Refuses an `integral()` whose points are chosen by `date_part()`, in a statement or in its
/// subqueries. The integral would draw a line across the times that are left out, and count them.
fn check_integrals(select: &Select) -> Result<(), Error> {
    let has_gaps = leaves_out_dates(select);
    let bridges_gaps = |expr: &Expr| {
        matches!(expr, Expr::Call { name, .. } if name == "integral")
            && (has_gaps
                || CallClauses::of(expr).is_some_and(|own| tests_dates(own.condition.as_ref())))
    };

    if let Some(call) = select.fields.iter().find_map(|field| field.expr.find(&bridges_gaps)) {
        refuse!(
            "{call} would also count the times that date_part() leaves out, because it \
             interpolates across them. Filter a subquery of hours, as in SELECT sum(wh) FROM \
             (SELECT integral(w, 1h) AS wh FROM power GROUP BY time(1h)) WHERE time > now() - 1d \
             AND (date_part('hour', time) >= 22 OR date_part('hour', time) < 6)"
        );
    }
    select.subqueries().try_for_each(check_integrals)
}

/// Whether a condition of the statement, or of a subquery that passes its rows on, tests dates.
fn leaves_out_dates(select: &Select) -> bool {
    tests_dates(select.condition.as_ref())
        || select.subqueries().any(|inner| !has_calls(inner) && leaves_out_dates(inner))
}

pub(super) fn tests_dates(condition: Option<&Expr>) -> bool {
    condition.is_some_and(|condition| condition.find(&Expr::is_date_part).is_some())
}

fn has_calls(select: &Select) -> bool {
    let reads_rows = |expr: &Expr| matches!(expr, Expr::Call { name, .. } if !is_scalar(name));
    select.fields.iter().any(|field| field.expr.find(&reads_rows).is_some())
}
