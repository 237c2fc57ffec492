//! Analyses a continuous query with `fill(previous, 30d)`, which *looks back* up to 30 days for a
//! value to repeat in an empty window. It answers two questions. May several runs be *joined* into
//! one, to speed up a backfill? And may the look-back be *cut* short, so that a result does not
//! depend on points that the source has lost?
//!
//! A result normally depends on the source back to the value that it repeats. It depends on the
//! whole look-back where a lost series or field could change it unnoticed:
//!
//! - The query joins the groups of a subquery that looks back, has `SLIMIT`, or has several sources
//!   for one target.
//! - It filters, fills or transforms the rows of a subquery that looks back with several calls, or
//!   limits the rows of several transformations.
//! - It looks back twice, or over a subquery that fills, limits or transforms.
//! - A subquery has a condition on time, or windows that do not fit into the outer ones.
//!
//! Invariant: the analysis is conservative, so in doubt it allows neither. The tests in
//! `continuous/stride/engine_tests.rs` check both against the engine.

use super::reach::{follows_now, is_local};
use crate::{
    ast::{Expr, Fill, Input, Page, Select},
    operator::MathFunction,
    plan,
};

/// The transformations that take a fixed number of values, and give no row from fewer.
const BOUNDED_FUNCTIONS: [&str; 6] = [
    "derivative",
    "non_negative_derivative",
    "difference",
    "non_negative_difference",
    "elapsed",
    "moving_average",
];
/// The functions that can leave a window without a value, although it has points or is filled.
const GAPPY_FUNCTIONS: [&str; 4] = ["stddev", "percentile", "distinct", "integral"];

/// The way in which a run can avoid reading points before some time, so that each result is either
/// unchanged or missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LookBackCut {
    /// The run looks back less far, and begins later if it must.
    Anywhere,
    /// The run keeps its windows, because its results depend on the first one. A call that has no
    /// value in that window gives no rows.
    BeforeRun,
}

/// The conditions under which one run may replace several. In addition, no value that a window
/// repeats may leave the look-back during those runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunJoinRules {
    /// Whether the runs may have points in their own windows.
    pub(crate) crosses_points: bool,
    /// Whether a point stops counting once a later window has the same field of its series.
    pub(crate) repeats_latest: bool,
    /// How many windows at the start of a run may get no result.
    pub(super) warm_up: i64,
    /// The length of the shortest windows of the statement and its subqueries.
    pub(super) shortest_window_nanos: i64,
}

/// A statement and its nested subqueries, called *levels*. Each level has at most one subquery, and
/// exactly one level looks back. Each window of a subquery lies within one window of the statement
/// around it.
pub(super) struct SubqueryChain<'a> {
    /// The levels, outermost first.
    levels: Vec<&'a Select>,
    /// The position of the level that looks back.
    at: usize,
    /// The shortest window length of any level, in ns.
    shortest_window_nanos: i64,
}

impl<'a> SubqueryChain<'a> {
    /// Returns `None` if the statement does not have the shape of a chain.
    pub(super) fn of(top: &'a Select) -> Option<Self> {
        // Quorate's extensions break the rules below, which assume that each point is a value of
        // its call, and that each null is a null in the result.
        if top.find(&Expr::is_addition).is_some() {
            return None;
        }

        let mut levels = vec![top];
        let mut outer = top;
        let mut windows = plan::windows_of(top).ok()??;

        while let [Input::Subquery(inner)] = &outer.from[..] {
            // The inner windows must equal the outer ones, or divide them evenly.
            let fits = match plan::windows_of(inner).ok()? {
                None => inner.zone.is_none(),
                Some(own) => {
                    let (length, offset) = std::mem::replace(&mut windows, own);
                    let is_even = top.zone.is_none() && top.calendar.is_none();
                    (inner.zone, inner.calendar) == (top.zone, top.calendar)
                        && (own == (length, offset)
                            || (is_even && length % own.0 == 0 && offset % own.0 == own.1))
                }
            };
            if !fits
                || inner.condition.iter().any(|condition| condition.find(&plan::is_time).is_some())
            {
                return None;
            }
            outer = inner;
            levels.push(outer);
        }

        let looks_back = |level: &&Select| level.fill_reach().is_some();
        let at = levels.iter().position(looks_back)?;
        let is_chain = outer.from.iter().all(|input| matches!(input, Input::Measurement(_)))
            && !levels[at + 1..].iter().any(looks_back)
            && levels.iter().all(|level| level.series == Page::default())
            && !follows_now(top);
        is_chain.then_some(Self { levels, at, shortest_window_nanos: windows.0 })
    }

    /// Returns the levels around the one that looks back, that level itself, and the levels within
    /// it.
    fn split_levels(&self) -> (&[&Select], &Select, &[&Select]) {
        (&self.levels[..self.at], self.levels[self.at], &self.levels[self.at + 1..])
    }

    /// Returns how the look-back may be shortened, or `None` if that could change a result.
    pub(super) fn cut(&self) -> Option<LookBackCut> {
        let (above, own, below) = self.split_levels();
        let is_unlimited = own.rows == Page::default();
        if self.levels.len() == 1 && is_unlimited && all_calls(own, is_bounded) {
            return Some(LookBackCut::Anywhere);
        }
        // Each level must keep the groups of its subquery, because a total over several groups
        // would not show that one is missing.
        let keeps_groups =
            self.levels[..=self.at].windows(2).all(|pair| has_tags_of(pair[0], pair[1]));
        // If only some calls of a group give no rows, that must not change the rows of the others.
        let is_apart = has_one_call(own)
            || ((is_unlimited || all_calls(own, |name, _| is_local(name)))
                && above
                    .iter()
                    .all(|level| is_plain(level) && level.condition.is_none() && is_dense(own)));
        (keeps_groups && is_apart && below.iter().copied().all(is_plain))
            .then_some(LookBackCut::BeforeRun)
    }

    /// Returns the conditions for joining runs, or `None` if joining could change a result.
    pub(super) fn joining(&self) -> Option<RunJoinRules> {
        let (above, own, below) = self.split_levels();
        let warm_up = |level: &Select| {
            level.fields.iter().map(|field| plan::least_windows(&field.expr) - 1).max().unwrap_or(0)
        };
        let is_joinable = self.levels.iter().enumerate().all(|(at, level)| {
            let reads_points = at + 1 == self.levels.len();
            level.rows == Page::default()
                && (warm_up(level) == 0 || (at == 0 && (self.at == 0 || is_unfilled(level))))
                && all_calls(level, |name, arguments| {
                    is_bounded(name, arguments) || (reads_points && name == "integral")
                })
        });
        is_joinable.then(|| RunJoinRules {
            crosses_points: is_dense(own) && above.iter().chain(below).copied().all(is_plain),
            repeats_latest: below.is_empty() && (own.from.len() == 1 || is_dense(own)),
            warm_up: i64::try_from(warm_up(self.levels[0])).unwrap_or(i64::MAX),
            shortest_window_nanos: self.shortest_window_nanos,
        })
    }
}

/// Whether every call in the columns passes `test`, which gets its name and arguments.
fn all_calls(select: &Select, test: impl Fn(&str, &[Expr]) -> bool) -> bool {
    let fails =
        |expr: &Expr| matches!(expr, Expr::Call { name, arguments } if !test(name, arguments));
    select.fields.iter().all(|field| field.expr.find(&fails).is_none())
}

/// Whether a call reads a fixed number of windows.
fn is_bounded(name: &str, arguments: &[Expr]) -> bool {
    is_local(name)
        || (BOUNDED_FUNCTIONS.contains(&name) && matches!(arguments, [Expr::Call { .. }, ..]))
}

const fn is_unfilled(select: &Select) -> bool {
    matches!(select.fill, Fill::Null | Fill::None)
}

/// Whether each window of a level depends only on the rows in that window.
fn is_plain(select: &Select) -> bool {
    is_unfilled(select)
        && select.rows == Page::default()
        && all_calls(select, |name, _| is_local(name))
}

/// The calls and the names with which the columns of a level compute.
fn operands(select: &Select) -> Vec<&Expr> {
    let mut all = Vec::new();
    let mut open: Vec<_> = select.fields.iter().map(|field| &field.expr).collect();
    while let Some(expr) = open.pop() {
        match expr {
            Expr::Call { name, .. } if MathFunction::named(name).is_none() => all.push(expr),
            Expr::Name { .. } | Expr::Wildcard(_) | Expr::Regex(_) => all.push(expr),
            _ => open.extend(expr.children()),
        }
    }
    all
}

/// Whether the columns have a single operand in all, without a wildcard or regex.
fn has_one_call(select: &Select) -> bool {
    let is_pattern = |expr: &Expr| matches!(expr, Expr::Wildcard(_) | Expr::Regex(_));
    matches!(operands(select)[..], [only] if only.find(&is_pattern).is_none())
}

/// Whether a filled level never fills a single column of a row from an earlier row. Only some of
/// the runs would have that earlier row.
fn is_dense(select: &Select) -> bool {
    let is_alone = has_one_call(select);
    operands(select).iter().all(|operand| matches!(operand, Expr::Call { .. }))
        && all_calls(select, |name, arguments| {
            let drops_rows = |name: &str| name.starts_with("non_negative_");
            !GAPPY_FUNCTIONS.contains(&name)
                && (is_alone || !drops_rows(name))
                && (is_local(name)
                    || !matches!(arguments, [Expr::Call { name, .. }, ..] if drops_rows(name)))
        })
}

/// Whether `outer` groups by every tag that its subquery `inner` groups by.
fn has_tags_of(outer: &Select, inner: &Select) -> bool {
    let is_kept = |dimension: &Expr| {
        matches!(dimension, Expr::Call { .. }) || outer.group_by.contains(dimension)
    };
    outer.group_by.iter().any(|dimension| matches!(dimension, Expr::Wildcard(_)))
        || inner.group_by.iter().all(is_kept)
}
