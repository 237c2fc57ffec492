//! Lowers expressions from the syntax tree to the expressions that operators evaluate, with
//! constant folding.
//!
//! Invariant: arithmetic and comparisons of constants become one literal, computed by the same code
//! that runs on rows.

use std::collections::HashMap;

use quorate_protocol::point::Value;

use super::{
    condition::check_form,
    dates::{compared_number, compared_pattern, is_date_number},
    grouping::is_pattern,
    refuse,
    time::is_time,
};
use crate::{
    ast::{Expr, Operator},
    column::RowFrame,
    error::Error,
    operator::{CaseArm, CaseExpression, ColumnExpression, DatePart, MathFunction},
    syntax::additions::{COALESCE, CaseBranch, DATE_PART},
    zone::Tz,
};

/// The maximum number of steps for matching a constant against a pattern. Planning cannot yield,
/// and a statement may have thousands of such matches.
const MAX_STEPS: usize = 1 << 16;

/// Whether a function computes with the values or the time of one row, and does not read rows
/// itself.
pub(crate) fn is_scalar(name: &str) -> bool {
    MathFunction::named(name).is_some() || name == COALESCE || name == DATE_PART
}

/// Lowers an expression. `leaf` lowers its names, `date_part()`, and the calls of functions that
/// are not scalar.
pub(super) fn lower(
    expr: &Expr,
    leaf: &mut impl FnMut(&Expr) -> Result<ColumnExpression, Error>,
) -> Result<ColumnExpression, Error> {
    let mut all = |parts: &[Expr]| -> Result<Vec<_>, Error> {
        parts.iter().map(|part| lower(part, leaf)).collect()
    };
    fold_constants(match expr {
        Expr::Integer(value) => ColumnExpression::Literal(Value::Integer(*value)),
        Expr::Unsigned(value) => ColumnExpression::Literal(Value::Unsigned(*value)),
        Expr::Float(value) => ColumnExpression::Literal(Value::Float(*value)),
        Expr::Boolean(value) => ColumnExpression::Literal(Value::Boolean(*value)),
        Expr::Text(text) => ColumnExpression::Literal(Value::String(text.clone().into())),
        Expr::Duration(_) => {
            refuse!("the duration {expr} can only be used with time; write a number")
        }
        Expr::Wildcard(_) | Expr::Regex(_) => {
            refuse!("unable to use {expr} in arithmetic; name each field")
        }
        Expr::And(parts) => joined(all(parts)?, false),
        Expr::Or(parts) => joined(all(parts)?, true),
        Expr::Name { .. } | Expr::Clauses(_) => leaf(expr)?,
        Expr::Case(branches) => lower_case(branches, leaf)?,
        Expr::Call { name, arguments } if name == COALESCE => {
            if arguments.len() < 2 {
                refuse!("coalesce() takes at least two values, as in coalesce(max(v), 0)");
            }
            let arms = all(arguments)?.into_iter().map(|value| CaseArm { condition: None, value });
            ColumnExpression::Choice(CaseExpression::new(arms.collect()))
        }
        Expr::Call { name, arguments } => match MathFunction::named(name) {
            Some(math) => {
                arity(name, arguments, math.arguments(), math.arguments())?;
                ColumnExpression::Math(math, all(arguments)?)
            }
            None => leaf(expr)?,
        },
        Expr::Binary { op, left, right } => match &**right {
            Expr::Regex(pattern) if op.compares() => {
                let of_digits = is_date_number(left).then(|| compared_pattern(pattern)).flatten();
                ColumnExpression::Matches {
                    input: Box::new(lower(left, leaf)?),
                    reads_digits: of_digits.is_some(),
                    regex: of_digits.unwrap_or_else(|| pattern.clone()),
                    negated: *op == Operator::MatchesNot,
                }
            }
            _ if op.compares() => {
                let one = lower_compared(left, right, leaf)?;
                ColumnExpression::Binary(
                    *op,
                    Box::new(one),
                    Box::new(lower_compared(right, left, leaf)?),
                )
            }
            _ => ColumnExpression::Binary(
                *op,
                Box::new(lower(left, leaf)?),
                Box::new(lower(right, leaf)?),
            ),
        },
    })
}

/// Lowers one side of a comparison with `other`.
fn lower_compared(
    side: &Expr,
    other: &Expr,
    leaf: &mut impl FnMut(&Expr) -> Result<ColumnExpression, Error>,
) -> Result<ColumnExpression, Error> {
    match side {
        Expr::Text(text) if is_date_number(other) => compared_number(text)
            .map(ColumnExpression::Literal)
            .map_or_else(|| lower(side, leaf), Ok),
        _ => lower(side, leaf),
    }
}

fn lower_case(
    branches: &[CaseBranch],
    leaf: &mut impl FnMut(&Expr) -> Result<ColumnExpression, Error>,
) -> Result<ColumnExpression, Error> {
    let mut arms = Vec::new();
    for CaseBranch { condition, value } in branches {
        let condition = condition.as_ref();
        condition.map(check_form).transpose()?;

        let condition = condition.map(|condition| lower(condition, leaf)).transpose()?;
        arms.push(CaseArm { condition, value: lower(value, leaf)? });
    }
    Ok(ColumnExpression::Choice(CaseExpression::new(arms)))
}

/// Refuses a wildcard in `CASE` or `coalesce`, where it would not say which values belong together.
pub(super) fn check_choices(expr: &Expr) -> Result<(), Error> {
    let has_wildcard = |part: &Expr| part.is_choice() && part.find_in_values(&is_pattern).is_some();
    if expr.find(&has_wildcard).is_some() {
        refuse!("CASE and coalesce() take no wildcard; name each field, as in coalesce(max(v), 0)");
    }
    Ok(())
}

/// Lowers the arguments of `date_part()` in a statement with this zone.
pub(super) fn date_part(arguments: &[Expr], zone: Option<Tz>) -> Result<ColumnExpression, Error> {
    let name = match arguments {
        [Expr::Text(name), time] if is_time(time) => name,
        _ => refuse!(
            "date_part() takes a part in single quotes and time, as in date_part('hour', time)"
        ),
    };

    let found = DatePart::ALL.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
    let Some((_, part)) = found else {
        let known = DatePart::ALL.map(|(known, _)| known).join(", ");
        refuse!(
            "date_part() has no part '{name}'; write date_part('hour', time) with one of {known}"
        );
    };
    Ok(ColumnExpression::DatePart(*part, zone))
}

/// Joins conditions with `OR` or `AND`. Comparisons of the same column with numbers by the same
/// operator are merged into one test.
pub(super) fn joined(mut parts: Vec<ColumnExpression>, is_or: bool) -> ColumnExpression {
    // Move the mergeable comparisons out of `parts`, into one list of numbers for each column and
    // operator.
    let mut chains = Vec::new();
    let mut chain_indices = HashMap::new();
    parts.retain(|part| {
        let Some((test, number)) = comparison(part, is_or) else { return true };
        let index = *chain_indices.entry(test).or_insert(chains.len());
        if index == chains.len() {
            chains.push((test, Vec::new()));
        }
        chains[index].1.push(number);
        false
    });

    for ((column, op), mut numbers) in chains {
        numbers.sort_unstable_by(f64::total_cmp);
        if matches!(op, Operator::Equal | Operator::NotEqual) {
            parts.push(ColumnExpression::Among { column, numbers, negated: !is_or });
            continue;
        }
        // Of several bounds, the loosest decides an `OR`, and the tightest an `AND`.
        let is_lower = matches!(op, Operator::Greater | Operator::AtLeast);
        let bound = if is_lower == is_or { numbers.first() } else { numbers.last() };
        let bound = bound.map_or(ColumnExpression::Null, |bound| {
            ColumnExpression::Literal(Value::Float(*bound))
        });
        parts.push(ColumnExpression::Binary(
            op,
            Box::new(ColumnExpression::Column(column)),
            Box::new(bound),
        ));
    }
    if is_or { ColumnExpression::Any(parts) } else { ColumnExpression::All(parts) }
}

/// The column, the operator and the number of a comparison that [`joined`] can merge with others.
fn comparison(part: &ColumnExpression, is_or: bool) -> Option<((usize, Operator), f64)> {
    /// Below this, integers compare as their floats do.
    const EXACT_INTEGER_LIMIT: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    let ColumnExpression::Binary(op, left, right) = part else { return None };
    let ColumnExpression::Column(column) = &**left else { return None };
    let ColumnExpression::Literal(value) = &**right else { return None };
    // `=` merges only under `OR`, and `!=` only under `AND`, where they form a test of membership.
    let merges = op.compares() && *op != if is_or { Operator::NotEqual } else { Operator::Equal };
    Some((
        (*column, *op),
        value.as_f64().filter(|number| merges && number.abs() < EXACT_INTEGER_LIMIT)?,
    ))
}

/// The value of an expression that names no field or tag.
pub(super) fn constant(expr: &Expr) -> Option<Value> {
    if expr.find(&|part| matches!(part, Expr::Name { .. })).is_some() {
        return None;
    }
    match lower(expr, &mut |_| Ok(ColumnExpression::Null)) {
        Ok(ColumnExpression::Literal(value)) => Some(value),
        _ => None,
    }
}

/// Checks the number of arguments of a call.
pub(super) fn arity(
    name: &str,
    arguments: &[Expr],
    least: usize,
    most: usize,
) -> Result<(), Error> {
    let got = arguments.len();
    let expected = match got {
        _ if (least..=most).contains(&got) => return Ok(()),
        _ if least == most => least.to_string(),
        _ if got < least => format!("at least {least}"),
        _ => format!("at most {most}"),
    };
    refuse!("invalid number of arguments for {name}, expected {expected}, got {got}")
}

/// Replaces an operation whose operands are all literals with its value.
fn fold_constants(expression: ColumnExpression) -> Result<ColumnExpression, Error> {
    let is_literal = |part: &ColumnExpression| matches!(part, ColumnExpression::Literal(_));
    let is_constant = match &expression {
        ColumnExpression::Binary(_, left, right) => is_literal(left) && is_literal(right),
        ColumnExpression::Math(_, arguments) => arguments.iter().all(is_literal),
        ColumnExpression::Matches { input, regex, .. } => {
            if let ColumnExpression::Literal(Value::String(text)) = &**input
                && text.len().saturating_mul(regex.steps_per_byte()) > MAX_STEPS
            {
                refuse!(
                    "a constant text and its regular expression are too long to be compared; shorten them"
                );
            }
            is_literal(input)
        }
        _ => false,
    };
    if !is_constant {
        return Ok(expression);
    }
    expression.kind(&[]).map_err(|error| Error::statement(format!("type error: {error}")))?;
    let value = expression.evaluate(&RowFrame { times: vec![0], columns: Vec::new() })?.value(0);
    Ok(value.map_or(ColumnExpression::Null, ColumnExpression::Literal))
}
