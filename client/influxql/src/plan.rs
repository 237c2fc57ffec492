//! Plans a `SELECT`: what it means, and which part of it the nodes compute.
//!
//! Planning has two steps. `resolve` checks the statement against the schema, once. `build` then makes the `tree` of
//! reads and operators for one measurement at a time, so a source that matches thousands costs no more memory than one.
//!
//! Invariants: planning is pure. Whatever is pushed down gives the same answer as computing it from all rows.

// `resolve` uses `time` for the range, `scope` for the sources, `grouping` for GROUP BY, and `columns`, `outputs` and
// `call` for the list behind SELECT. `build` uses `input`, which uses `condition`.

mod allowance;
mod build;
mod call;
mod columns;
mod condition;
mod grouping;
mod input;
mod kinds;
mod lower;
mod outputs;
mod resolve;
mod scope;
mod time;
pub(crate) mod tree;

use std::ops::Range;

use quorate_client::Level;
use quorate_protocol::{map::ClusterMap, select::Condition};

pub(crate) use self::{kinds::Kinds, resolve::Plan, scope::TagKeys, time::is_time};
use self::{scope::Role, time::Clock};
use crate::{ast::Expr, error::Error, limits::Budget};

/// What a statement is planned against.
#[derive(Clone, Copy)]
pub(crate) struct Setting<'a> {
    pub(crate) map: &'a ClusterMap,
    /// The database and the policy of sources that name none.
    pub(crate) database: Option<&'a str>,
    pub(crate) policy: Option<&'a str>,
    pub(crate) level: Level,
    pub(crate) now: i64,
    pub(crate) budget: &'a Budget,
    /// The types in which stored fields are read. Any other field has the type that wins among its measurements.
    pub(crate) kinds: &'a Kinds,
}

/// Turns a `WHERE` that selects series into a range of times, which may be empty, and a condition. Every name other than
/// `time` is a tag.
pub(crate) fn series_filter(
    condition: Option<&Expr>,
    now: i64,
) -> Result<(Range<i64>, Option<Condition>), Error> {
    let (times, parts) = time::split(condition, Clock { now, zone: None })?;
    let pushed = parts.iter().map(|part| {
        condition::check(part)?;
        condition::pushed(part, &|_, _| Some(Role::Tag)).ok_or_else(|| {
            Error::statement(format!(
                "series cannot be selected by {part}; compare a tag with a text or a regular expression"
            ))
        })
    });
    Ok((times, pushed.collect::<Result<Vec<_>, _>>()?.into_iter().reduce(Condition::and)))
}

/// A time that a `WHERE` gives as a number without a unit, or as a negative duration. Its author may not have meant
/// nanoseconds since 1970.
pub(crate) fn doubtful_time(condition: &Expr, now: i64) -> Option<&Expr> {
    Clock { now, zone: None }.doubtful(condition)
}

/// Returns an error in the statement, with a text as for `format!`.
macro_rules! refuse {
    ($($text:tt)*) => {
        return Err(crate::error::Error::statement(format!($($text)*)))
    };
}
use refuse;

#[cfg(test)]
mod tests;
