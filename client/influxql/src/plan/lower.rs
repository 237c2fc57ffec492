//! Turns expressions of the syntax into those of the operators.
//!
//! Invariant: arithmetic and comparisons of constants become one literal, computed by the same code that runs on rows.

use quorate_protocol::point::Value;

use super::refuse;
use crate::{
    ast::{Expr, Operator},
    column::Frame,
    error::Error,
    operator::{Expression, Math},
};

/// The most steps for matching a constant. Planning cannot pause, and a statement may have thousands of these.
const MAX_STEPS: usize = 1 << 16;

/// Lowers an expression. `leaf` lowers its names, and the calls of functions that are not mathematical.
pub(super) fn lower(
    expr: &Expr,
    leaf: &mut impl FnMut(&Expr) -> Result<Expression, Error>,
) -> Result<Expression, Error> {
    let mut all = |parts: &[Expr]| -> Result<Vec<_>, Error> {
        parts.iter().map(|part| lower(part, leaf)).collect()
    };
    folded(match expr {
        Expr::Integer(value) => Expression::Literal(Value::Integer(*value)),
        Expr::Unsigned(value) => Expression::Literal(Value::Unsigned(*value)),
        Expr::Float(value) => Expression::Literal(Value::Float(*value)),
        Expr::Boolean(value) => Expression::Literal(Value::Boolean(*value)),
        Expr::Text(text) => Expression::Literal(Value::String(text.clone().into())),
        Expr::Duration(_) => {
            refuse!("the duration {expr} can only be used with time; write a number")
        }
        Expr::Wildcard(_) | Expr::Regex(_) => {
            refuse!("unable to use {expr} in arithmetic; name each field")
        }
        Expr::And(parts) => Expression::All(all(parts)?),
        Expr::Or(parts) => Expression::Any(all(parts)?),
        Expr::Name { .. } => leaf(expr)?,
        Expr::Call { name, arguments } => match Math::named(name) {
            Some(math) => {
                arity(name, arguments, math.arguments(), math.arguments())?;
                Expression::Math(math, all(arguments)?)
            }
            None => leaf(expr)?,
        },
        Expr::Binary { op, left, right } => match &**right {
            Expr::Regex(pattern) if op.compares() => Expression::Matches {
                input: Box::new(lower(left, leaf)?),
                regex: pattern.clone(),
                negated: *op == Operator::MatchesNot,
            },
            _ => {
                Expression::Binary(*op, Box::new(lower(left, leaf)?), Box::new(lower(right, leaf)?))
            }
        },
    })
}

/// The value of an expression that names no field or tag.
pub(super) fn constant(expr: &Expr) -> Option<Value> {
    if expr.find(&|part| matches!(part, Expr::Name { .. })).is_some() {
        return None;
    }
    match lower(expr, &mut |_| Ok(Expression::Null)) {
        Ok(Expression::Literal(value)) => Some(value),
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

fn folded(expression: Expression) -> Result<Expression, Error> {
    let is_literal = |part: &Expression| matches!(part, Expression::Literal(_));
    let is_constant = match &expression {
        Expression::Binary(_, left, right) => is_literal(left) && is_literal(right),
        Expression::Math(_, arguments) => arguments.iter().all(is_literal),
        Expression::Matches { input, regex, .. } => {
            if let Expression::Literal(Value::String(text)) = &**input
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
    let value = expression.evaluate(&Frame { times: vec![0], columns: Vec::new() })?.value(0);
    Ok(value.map_or(Expression::Null, Expression::Literal))
}
