//! Evaluates the times in a statement: literals, `now()`, and the time range that a `WHERE` clause
//! allows.
//!
//! Invariant: a range is half-open, and `i64::MIN` and `i64::MAX` stand for unbounded ends.

use std::ops::Range;

use quorate_client::admin::DeleteQuery;

use super::refuse;
use crate::{
    ast::{Expr, Operator},
    dates,
    error::Error,
    syntax::shorten,
    zone::Tz,
};

/// All times.
pub(super) const ALWAYS: Range<i64> = i64::MIN..i64::MAX;

/// The current time and the time zone, to which the times of a statement are relative.
#[derive(Clone, Copy)]
pub(super) struct StatementClock {
    pub(super) now: i64,
    /// The zone of dates that name no offset; UTC by default.
    pub(super) zone: Option<Tz>,
}

/// The times that lie in both ranges.
pub(super) fn intersect(one: &Range<i64>, other: &Range<i64>) -> Range<i64> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// Whether the expression is the name `time`.
pub(crate) fn is_time(expr: &Expr) -> bool {
    matches!(expr, Expr::Name { name, .. } if name.eq_ignore_ascii_case("time"))
}

/// The operator that gives the same result when the sides of a comparison are exchanged.
pub(super) const fn mirrored(op: Operator) -> Operator {
    match op {
        Operator::Less => Operator::Greater,
        Operator::AtMost => Operator::AtLeast,
        Operator::Greater => Operator::Less,
        Operator::AtLeast => Operator::AtMost,
        other => other,
    }
}

/// Splits a `WHERE` into its range of times and the other conditions, all of which must hold.
pub(super) fn split(
    condition: Option<&Expr>,
    clock: StatementClock,
) -> Result<(Range<i64>, Vec<Expr>), Error> {
    condition.map_or(Ok((ALWAYS, Vec::new())), |condition| clock.split(condition))
}

impl StatementClock {
    fn split(self, expr: &Expr) -> Result<(Range<i64>, Vec<Expr>), Error> {
        match expr {
            Expr::And(parts) => {
                parts.iter().try_fold((ALWAYS, Vec::new()), |(all, mut rest), part| {
                    let (times, more) = self.split(part)?;
                    rest.extend(more);
                    Ok((intersect(&all, &times), rest))
                })
            }
            Expr::Or(parts) => self.split_alternatives(parts),
            Expr::Binary { op, left, right } if op.compares() && is_time(left) => {
                Ok((range(*op, self.nanos(right)?)?, Vec::new()))
            }
            Expr::Binary { op, left, right } if op.compares() && is_time(right) => {
                Ok((range(mirrored(*op), self.nanos(left)?)?, Vec::new()))
            }
            _ if expr.find_outside_dates(&is_time).is_some() => {
                refuse!("time must stand alone on one side of a comparison, but got {expr}")
            }
            _ => Ok((ALWAYS, vec![expr.clone()])),
        }
    }

    /// As in InfluxDB, a range in one alternative holds for all of them. Dashboards rely on that,
    /// because they write `host = 'a' OR host = 'b' AND time > ...` without parentheses.
    fn split_alternatives(self, parts: &[Expr]) -> Result<(Range<i64>, Vec<Expr>), Error> {
        let parts = parts.iter().map(|part| self.split(part)).collect::<Result<Vec<_>, _>>()?;
        let ranges = || parts.iter().map(|(times, _)| times);
        let times = ranges().find(|times| **times != ALWAYS).cloned().unwrap_or(ALWAYS);

        // All alternatives must have the same range, or none. If one of them tests only time, they
        // must all have that range.
        let has_bare_range = parts.iter().any(|(_, rest)| rest.is_empty());
        if ranges().any(|other| *other != times && (has_bare_range || *other != ALWAYS)) {
            refuse!("OR cannot join conditions on time; send one statement for each time range");
        }
        let alternatives = parts.into_iter().map(|(_, rest)| match <[Expr; 1]>::try_from(rest) {
            Ok([only]) => only,
            Err(rest) => Expr::And(rest),
        });
        Ok((times, vec![Expr::Or(alternatives.collect())]))
    }

    /// Finds the first time in a condition that is close to the Unix epoch, although it is not
    /// clearly meant that way. Zero, a date, and a positive number with a unit count as clear.
    pub(super) fn find_time_near_epoch(self, expr: &Expr) -> Option<&Expr> {
        let time = match expr {
            Expr::Binary { left, right, .. } if is_time(left) => right,
            Expr::Binary { left, right, .. } if is_time(right) => left,
            _ => return expr.children().find_map(|part| self.find_time_near_epoch(part)),
        };
        let has = |test: fn(&Expr) -> bool| time.find(&test).is_some();
        let is_explicit = matches!(**time, Expr::Integer(0) | Expr::Float(0.0))
            || has(|expr| matches!(expr, Expr::Text(_) | Expr::Call { .. }));
        let value = self.nanos(time).ok().filter(|nanos| DeleteQuery::is_near_epoch(*nanos))?;
        let is_bare = has(|expr| matches!(expr, Expr::Integer(_) | Expr::Float(_)));
        (!is_explicit && (is_bare || value < 0)).then_some(time)
    }

    /// The value of a time or a duration, in nanoseconds.
    pub(super) fn nanos(self, expr: &Expr) -> Result<i64, Error> {
        let value = match expr {
            Expr::Integer(value) | Expr::Duration(value) => Some(*value),
            Expr::Unsigned(_) => None,
            Expr::Float(value) => truncate_to_integer(*value),
            Expr::Text(text) => self.parse_date(text)?,
            Expr::Call { name, arguments } if name == "now" && arguments.is_empty() => {
                Some(self.now)
            }
            Expr::Binary { op, left, right } => match (op, &**left, &**right) {
                (Operator::Multiply, other, Expr::Float(factor))
                | (Operator::Multiply, Expr::Float(factor), other) => {
                    truncate_to_integer(self.nanos(other)? as f64 * factor)
                }
                (Operator::Divide, _, Expr::Float(by)) => {
                    truncate_to_integer(self.nanos(left)? as f64 / by)
                }
                (Operator::Add, ..) => self.nanos(left)?.checked_add(self.nanos(right)?),
                (Operator::Subtract, ..) => self.nanos(left)?.checked_sub(self.nanos(right)?),
                (Operator::Multiply, ..) => self.nanos(left)?.checked_mul(self.nanos(right)?),
                (Operator::Divide, ..) => self.nanos(left)?.checked_div(self.nanos(right)?),
                _ => refuse!("the operator {op} cannot be applied to timestamps"),
            },
            _ => refuse!("{expr} is not a time; write now() - 1h or '2024-03-31T12:00:00Z'"),
        };
        value.ok_or_else(|| {
            Error::Statement(shorten(format_args!(
                "the time {expr} is undefined, or outside the years 1678 to 2261"
            )))
        })
    }

    /// Reads a date. Returns `None` if nanoseconds cannot count that far.
    fn parse_date(self, text: &str) -> Result<Option<i64>, Error> {
        if let Some(time) = dates::parse_rfc3339(text) {
            return Ok(time.try_into().ok());
        }
        let Some(local) = dates::parse_local(text) else {
            refuse!(
                "invalid timestamp string {text:?}; write '2024-03-31T12:00:00Z', '2024-03-31 12:00:00' or '2024-03-31'"
            );
        };
        Ok(self.zone.unwrap_or(Tz::UTC).instant(local))
    }
}

/// Truncates a float to an integer, or returns `None` if it does not fit.
fn truncate_to_integer(value: f64) -> Option<i64> {
    (value.abs() < i64::MAX as f64).then_some(value as i64)
}

/// The times that compare with `time` in this way.
fn range(op: Operator, time: i64) -> Result<Range<i64>, Error> {
    let after = time.saturating_add(1);
    Ok(match op {
        Operator::Equal => time..after,
        Operator::Greater => after..i64::MAX,
        Operator::AtLeast => time..i64::MAX,
        Operator::Less => i64::MIN..time,
        Operator::AtMost => i64::MIN..after,
        _ => refuse!("invalid time comparison operator: {op}; use =, <, <=, > or >="),
    })
}
