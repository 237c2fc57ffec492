//! The rules for `date_part()` in comparisons, and in the conditions of `integral()`.
//!
//! Invariant: a text or a pattern that is compared with a part of a date stands for a number, as
//! Grafana writes the values of variables. If it cannot be one, the statement is refused.

use quorate_protocol::point::Value;

use super::{lower::is_scalar, refuse};
use crate::{
    ast::{Expr, Pattern, Select},
    error::Error,
    operator::Math,
    syntax::additions::Clauses,
};

const NUMBERS: &str = "date_part() gives a number, as in date_part('dow', time) = 1 for Monday";

/// Whether an expression is `date_part()`, or arithmetic with it.
pub(super) fn is_date_number(expr: &Expr) -> bool {
    match expr {
        Expr::Binary { op, .. } if !op.compares() => expr.children().any(is_date_number),
        Expr::Call { name, arguments } if Math::named(name).is_some() => {
            arguments.iter().any(is_date_number)
        }
        _ => expr.is_date_part(),
    }
}

/// Returns the number for a text that is compared with `date`.
pub(super) fn compared_number(text: &str, date: &Expr) -> Result<Value, Error> {
    let Some(number) = number(text) else {
        refuse!("{date} cannot be compared with {}; {NUMBERS}", Expr::Text(text.to_owned()));
    };
    Ok(number)
}

/// Returns the pattern to test the digits of `date` with. A list of values is read as numbers, so
/// that `/^(01|02)$/` finds what `= '01'` finds.
pub(super) fn compared_pattern(pattern: &Pattern, date: &Expr) -> Result<Pattern, Error> {
    match pattern.list() {
        Some(list) => {
            let numbers = list.texts().filter_map(|text| number(text)?.as_f64());
            let numbers: Vec<_> = numbers.map(|number| number.to_string()).collect();
            if !numbers.is_empty() {
                return Ok(Pattern::of_values(numbers.iter().map(String::as_str)));
            }
        }
        None if pattern.may_match_digits() => return Ok(pattern.clone()),
        None => {}
    }
    refuse!("{date} can never match {}; {NUMBERS}", Expr::Regex(pattern.clone()))
}

fn number(text: &str) -> Option<Value> {
    let float = || text.parse().ok().filter(|float: &f64| float.is_finite()).map(Value::Float);
    text.parse().ok().map(Value::Integer).or_else(float)
}

/// Refuses an `integral()` whose points are chosen by `date_part()`, in a statement or in its
/// subqueries. The integral would draw a line across the times that are left out, and count them.
pub(crate) fn check_integrals(select: &Select) -> Result<(), Error> {
    let has_gaps = leaves_out_dates(select);
    let bridges_gaps = |expr: &Expr| {
        matches!(expr, Expr::Call { name, .. } if name == "integral")
            && (has_gaps || Clauses::of(expr).is_some_and(|own| tests_dates(own.condition)))
    };

    if let Some(call) = select.fields.iter().find_map(|field| field.expr.find(&bridges_gaps)) {
        refuse!(
            "{call} would also count the times that date_part() leaves out, because it draws a line across them; \
             filter a subquery of hours, as in SELECT sum(wh) FROM (SELECT integral(w, 1h) AS wh FROM power \
             GROUP BY time(1h)) WHERE time > now() - 1d AND (date_part('hour', time) >= 22 OR date_part('hour', time) < 6)"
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
