//! Checks the arguments and types in calls of aggregates, selectors and transformations.
//!
//! Invariant: however calls are nested, they read one field, aggregate it at most once, and after
//! that only transform it.

use std::sync::Arc;

use quorate_protocol::schema::FieldType;

use super::{
    analysis,
    grouping::GroupByWindows,
    lower::{arity, constant, is_scalar},
    monthly::MonthlyColumn,
    refuse,
    scope::{NameRole, ResolvedVariable, SelectScope},
};
use crate::{
    ast::Expr,
    error::Error,
    operator::{AggregateFunction, IndicatorFormula, SeriesTransform},
    syntax::{
        Name,
        additions::{CaseBranch, INSTEAD_OF_NOT, split_clauses},
    },
};

const SECOND_NANOS: i64 = 1_000_000_000;

/// Functions of InfluxDB that Quorate does not have.
const UNSUPPORTED_FUNCTIONS: [&str; 3] = ["count_hll", "merge_hll", "sum_hll"];

/// A call, together with the calls inside it.
#[derive(Clone, Debug)]
pub(super) struct PlannedCall {
    pub(super) argument: ResolvedVariable,
    /// The type in which the argument is read.
    pub(super) input: FieldType,
    pub(super) aggregate: Option<AggregateFunction>,
    /// The keys of `top` and `bottom`.
    pub(super) keys: Vec<ResolvedVariable>,
    /// The transformations, innermost first.
    pub(super) transforms: Vec<SeriesTransform>,
    /// Set if the argument has calendar windows, and the call needs the exact times of the values
    /// within them.
    pub(super) monthly: Option<MonthlyColumn>,
    /// Whether the result is the time of the selected point, instead of its value.
    pub(super) gives_times: bool,
    /// The index of the call's `CallRows` in its plan, if the call has its own clauses.
    pub(super) rows: Option<usize>,
    /// The printed form of the call, if it has its own clauses.
    pub(super) text: Option<Arc<str>>,
    result: FieldType,
}

impl PlannedCall {
    /// Checks a call and the calls nested in its first argument, from the innermost outwards.
    pub(super) fn new(
        name: &str,
        arguments: &[Expr],
        scope: &SelectScope,
        windows: Option<GroupByWindows>,
    ) -> Result<Self, Error> {
        let lacks_unit = matches!(name, "derivative" | "non_negative_derivative")
            && arguments.len() == 1
            && windows.is_some_and(|windows| windows.months.is_some());

        // An example in an error must include the call's other arguments, or it would be refused
        // too.
        let around = |inner: &str| {
            let rest = arguments.iter().skip(1).map(|argument| format!(", {argument}"));
            let unit = if lacks_unit { ", 1d" } else { "" };
            format!("{name}({inner}(field){}{unit})", rest.collect::<String>())
        };

        if lacks_unit && arguments[0].is_call_or_case() {
            refuse!(
                "months and years differ in length, so {name}() needs a unit, as in {}; \
                 difference() gives the change from one window to the next",
                around("last")
            );
        }

        // As in InfluxDB, the windows give the unit even to the raw rows of a subquery, which only
        // inherits them. Months have no length that could be a unit.
        let unit = match windows {
            Some(GroupByWindows { every, months: None, .. }) => every,
            _ => SECOND_NANOS,
        };
        let Some(transform) = transform(name, arguments, unit)? else {
            return Self::aggregate_call(name, arguments, scope);
        };

        let mut call = match (arguments.first(), windows) {
            (Some(Expr::Call { name: inner, .. }), _) if is_scalar(inner) => {
                refuse!("{name}() does not take {inner}(); compute that in a subquery")
            }
            (Some(Expr::Case(_)), _) => {
                refuse!("{name}() does not take CASE(); compute that in a subquery")
            }
            (Some(Expr::Call { .. }), None) => {
                refuse!("{name} aggregate requires a GROUP BY interval, such as GROUP BY time(1m)")
            }
            (Some(Expr::Call { name, arguments }), _) => {
                Self::new(name, arguments, scope, windows)?
            }
            (_, Some(GroupByWindows { is_inherited: false, .. })) => {
                refuse!(
                    "aggregate function required inside the call to {name}, as in {}",
                    around("mean")
                )
            }
            (field, _) => {
                Self::raw_call(variable(name, field, scope)?, |kind| transform.result(kind))
            }
        };

        if !matches!(call.argument.role, NameRole::Field(_))
            && transform.result(call.result).is_none()
        {
            // The argument is not a field. The strings that `last` would pass on cannot be
            // transformed, and a missing field is no error, so read it as floats.
            call.input = FieldType::Float;
            call.result = FieldType::Float;
        }
        if call.aggregate.is_some() && transform.result(call.result).is_none() {
            refuse!(
                "{name}() does not take a field of type {}; give it a number, as in {}",
                call.result.name(),
                around("count")
            );
        }

        call.result = require_type(name, call.result, transform.result(call.result))?;
        call.transforms.push(transform);
        Ok(call)
    }

    /// Returns the role of the result in an outer query.
    pub(super) fn role(&self) -> NameRole {
        if self.gives_times {
            return NameRole::Field(FieldType::Integer);
        }
        let is_unknown = self.argument.role == NameRole::Unknown && self.result == self.input;
        if is_unknown { NameRole::Unknown } else { NameRole::Field(self.result) }
    }

    /// Whether the result consists of rows of the input, so that other columns can be selected
    /// beside it.
    pub(super) fn is_selector(&self) -> bool {
        self.transforms.is_empty() && self.aggregate.is_some_and(AggregateFunction::is_selector)
    }

    /// Whether the rows that the call transforms stand for windows, and have no times of their own.
    pub(super) fn has_rows_by_window(&self) -> bool {
        self.aggregate.is_some_and(|aggregate| {
            !matches!(
                aggregate,
                AggregateFunction::Sample(_)
                    | AggregateFunction::Top { .. }
                    | AggregateFunction::Bottom { .. }
            )
        })
    }

    /// Whether the call gives one row for a series, unless its statement has windows.
    pub(super) fn gives_one_row(&self) -> bool {
        self.has_rows_by_window() && self.aggregate != Some(AggregateFunction::Distinct)
    }

    /// How many windows before the range are read, so that the first window in the range has a
    /// result. InfluxDB reads one for each transformation, but more than one only for a moving
    /// average or an indicator.
    pub(super) fn lookback(&self) -> usize {
        self.aggregate.map_or(0, |_| lookback(&self.transforms))
    }

    /// Whether the call is `count()`, which is zero in an empty window.
    pub(super) const fn is_count(&self) -> bool {
        matches!(self.aggregate, Some(AggregateFunction::Count | AggregateFunction::CountDistinct))
    }

    /// Turns the call into one that has a row wherever it reads a value: a plain count, or the raw
    /// values if it does not aggregate.
    pub(super) fn simplify_to_presence(&mut self) {
        self.aggregate = self.aggregate.and(Some(AggregateFunction::Count));
        self.result = if self.aggregate.is_some() { FieldType::Integer } else { self.input };
        self.keys.clear();
        self.transforms.clear();
        self.monthly = None;
    }

    /// Creates a call that only reads its argument. A name that is not a field can only hold
    /// strings, so it gives no values to a numeric function.
    fn raw_call(
        argument: ResolvedVariable,
        result: impl Fn(FieldType) -> Option<FieldType>,
    ) -> Self {
        let input = match argument.role {
            NameRole::Field(kind) => kind,
            _ if result(FieldType::String).is_some() => FieldType::String,
            _ => FieldType::Float,
        };
        Self {
            argument,
            input,
            aggregate: None,
            keys: Vec::new(),
            transforms: Vec::new(),
            monthly: None,
            gives_times: false,
            rows: None,
            text: None,
            result: input,
        }
    }

    /// Creates the call of an aggregate or a selector.
    fn aggregate_call(name: &str, arguments: &[Expr], scope: &SelectScope) -> Result<Self, Error> {
        let (arguments, _) = split_clauses(arguments);
        let (aggregate, arguments) = match arguments {
            [Expr::Call { name: inner, arguments }] if name == "count" && inner == "distinct" => {
                arity(inner, arguments, 1, 1)?;
                (AggregateFunction::CountDistinct, arguments.as_slice())
            }
            _ => (aggregate(name, arguments)?, arguments),
        };
        let argument = variable(name, arguments.first(), scope)?;
        let mut call = Self::raw_call(argument, |kind| aggregate.result(kind));
        if let AggregateFunction::Top { keys, .. } | AggregateFunction::Bottom { keys, .. } =
            aggregate
        {
            let keys = arguments.iter().skip(1).take(keys);
            let resolve = |key: &Expr| match key {
                Expr::Name { name, cast } => Ok(scope.shown_variable(name, *cast)),
                other => variable(name, Some(other), scope),
            };
            call.keys = keys.map(resolve).collect::<Result<_, _>>()?;
        }
        call.result = require_type(name, call.input, aggregate.result(call.input))?;
        call.aggregate = Some(aggregate);
        Ok(call)
    }
}

/// Returns `result`, or an error if it is `None`, which means that the function does not take the
/// type `input`.
fn require_type(
    function: &str,
    input: FieldType,
    result: Option<FieldType>,
) -> Result<FieldType, Error> {
    let Some(result) = result else {
        refuse!(
            "{function}() does not take a field of type {}; use count(), first() or last()",
            input.name()
        );
    };
    Ok(result)
}

fn variable(
    function: &str,
    argument: Option<&Expr>,
    scope: &SelectScope,
) -> Result<ResolvedVariable, Error> {
    match argument {
        Some(Expr::Name { name, cast }) => Ok(scope.variable(name, *cast)),
        Some(case @ Expr::Case(branches)) => {
            refuse!(
                "expected field argument in {function}(); {}",
                instead_of_case(function, case, branches, scope)
            )
        }
        Some(Expr::Call { .. } | Expr::Binary { .. }) => {
            refuse!("expected field argument in {function}(); compute the argument in a subquery")
        }
        _ => refuse!("expected field argument in {function}(); names take double quotes"),
    }
}

/// Returns the advice for a `CASE` with these branches as the argument of a function.
fn instead_of_case(
    function: &str,
    case: &Expr,
    branches: &[CaseBranch],
    scope: &SelectScope,
) -> String {
    let is_field = |expr: &Expr| matches!(expr, Expr::Name { name, cast } if matches!(scope.role(name, *cast), NameRole::Field(_)));
    let field = match case.find(&is_field) {
        Some(field) => field.to_string(),
        None => {
            let mut fields =
                scope.columns.iter().filter(|(_, role)| matches!(role, NameRole::Field(_)));
            Name(fields.next().map_or("v", |(name, _)| name.as_str())).to_string()
        }
    };

    let call = match branches.first() {
        Some(CaseBranch { condition: Some(condition), value })
            if is_field(value) && matches!(function, "sum" | "mean" | "min" | "max") =>
        {
            format!("{function}({value} WHERE {condition})")
        }
        Some(CaseBranch { condition: Some(condition), .. }) => {
            format!("count({field} WHERE {condition})")
        }
        _ => format!("count({field})"),
    };
    format!(
        "choose the rows in the call, as in {call}, or compute the CASE in a subquery that also selects a field, \
         as in (SELECT CASE … END AS x, {field} FROM …)"
    )
}

/// The transformation with this name, if it is one. `unit` is the default unit of a derivative.
fn transform(name: &str, arguments: &[Expr], unit: i64) -> Result<Option<SeriesTransform>, Error> {
    let non_negative = name.starts_with("non_negative_");
    let plain = |transform| arity(name, arguments, 1, 1).map(|()| transform);
    Ok(Some(match name {
        "derivative" | "non_negative_derivative" => {
            SeriesTransform::Derivative { unit: duration(name, arguments, unit)?, non_negative }
        }
        "difference" | "non_negative_difference" => {
            plain(SeriesTransform::Difference { non_negative })?
        }
        "cumulative_sum" => plain(SeriesTransform::CumulativeSum)?,
        "elapsed" => SeriesTransform::Elapsed { unit: duration(name, arguments, 1)? },
        "moving_average" => {
            arity(name, arguments, 2, 2)?;
            SeriesTransform::MovingAverage(count(name, arguments, 2)?)
        }
        _ => return analysis::transform(name, arguments),
    }))
}

fn aggregate(name: &str, arguments: &[Expr]) -> Result<AggregateFunction, Error> {
    let plain = |aggregate| arity(name, arguments, 1, 1).map(|()| aggregate);
    match name {
        "count" => plain(AggregateFunction::Count),
        "sum" => plain(AggregateFunction::Sum),
        "mean" => plain(AggregateFunction::Mean),
        "min" => plain(AggregateFunction::Min),
        "max" => plain(AggregateFunction::Max),
        "first" => plain(AggregateFunction::First),
        "last" => plain(AggregateFunction::Last),
        "spread" => plain(AggregateFunction::Spread),
        "stddev" => plain(AggregateFunction::Stddev),
        "median" => plain(AggregateFunction::Median),
        "mode" => plain(AggregateFunction::Mode),
        "distinct" => plain(AggregateFunction::Distinct),
        "integral" => {
            Ok(AggregateFunction::Integral { unit: duration(name, arguments, SECOND_NANOS)? })
        }
        "percentile" => {
            arity(name, arguments, 2, 2)?;
            let Some(percent) =
                arguments.last().and_then(constant).and_then(|value| value.as_f64())
            else {
                refuse!("expected float argument in percentile(), as in percentile(field, 95)");
            };
            Ok(AggregateFunction::Percentile(percent))
        }
        "sample" => {
            arity(name, arguments, 2, 2)?;
            Ok(AggregateFunction::Sample(count(name, arguments, 1)?))
        }
        "top" | "bottom" => {
            arity(name, arguments, 2, usize::MAX)?;
            let count = count(name, arguments, 1)?;
            let keys = arguments.len() - 2;
            Ok(if name == "top" {
                AggregateFunction::Top { count, keys }
            } else {
                AggregateFunction::Bottom { count, keys }
            })
        }
        _ if UNSUPPORTED_FUNCTIONS.contains(&name) => {
            refuse!("the function {name}() is not supported")
        }
        "not" => refuse!("undefined function not(); {INSTEAD_OF_NOT}"),
        "now" => refuse!(
            "undefined function now(); only WHERE can have it, as in WHERE time > now() - 1h. In a column, \
             use seconds since 1970, as in CASE WHEN date_part('epoch', time) >= 1700000000 THEN 1 END"
        ),
        _ => refuse!("undefined function {name}()"),
    }
}

/// The optional second argument, which is a unit of time.
fn duration(name: &str, arguments: &[Expr], default: i64) -> Result<i64, Error> {
    arity(name, arguments, 1, 2)?;
    match arguments.get(1) {
        None => Ok(default),
        Some(Expr::Duration(unit @ 1..)) => Ok(*unit),
        Some(other) => {
            refuse!("second argument to {name} must be a positive duration such as 1s, got {other}")
        }
    }
}

/// The last argument, which is a number of rows.
fn count(name: &str, arguments: &[Expr], least: i64) -> Result<usize, Error> {
    match arguments.last() {
        Some(Expr::Integer(count)) if *count >= least => {
            Ok(usize::try_from(*count).unwrap_or(usize::MAX))
        }
        _ => refuse!("the last argument to {name} must be an integer of at least {least}"),
    }
}

/// Returns one window for each transformation that looks back, but no more than the longest period
/// among them.
fn lookback(transforms: &[SeriesTransform]) -> usize {
    let looking = transforms.iter().filter(|transform| {
        !matches!(transform, SeriesTransform::CumulativeSum | SeriesTransform::Forecast(_))
    });
    let most = looking.clone().map(|transform| match transform {
        SeriesTransform::MovingAverage(count) => *count,
        SeriesTransform::Indicator(indicator) => indicator.period,
        _ => 1,
    });
    most.max().map_or(0, |most| most.min(looking.count()))
}

/// Returns the minimum number of windows that the range must have for an expression to get a value.
pub(crate) fn least_windows(expr: &Expr) -> usize {
    let mut transforms = Vec::new();
    let mut inner = expr;
    while let Expr::Call { name, arguments } = inner
        && let (Ok(Some(found)), Some(first)) = (transform(name, arguments, 1), arguments.first())
    {
        transforms.push(found);
        inner = first;
    }
    match inner {
        // `CASE` and `coalesce` can fall back to another value if one has too few windows.
        _ if inner.is_choice() => 1,
        _ if transforms.is_empty() => expr.children().map(least_windows).max().unwrap_or(1),
        Expr::Call { name, .. } if !matches!(name.as_str(), "distinct" | "sample") => {
            let values = transforms.iter().fold(1, |rows, transform| transform.values_for(rows));
            values.saturating_sub(lookback(&transforms)).max(1)
        }
        // One window may have any number of rows.
        _ => 1,
    }
}

/// Returns an upper bound on [`PlannedCall::lookback`] for the calls in an expression, without
/// resolving any names.
pub(super) fn most_lookback(expr: &Expr) -> usize {
    let looking = ["derivative", "difference", "elapsed", "moving_average"];
    let looks_back = |name: &str| {
        looking.iter().any(|suffix| name.ends_with(suffix))
            || IndicatorFormula::named(name).is_some()
    };
    let looks = matches!(expr, Expr::Call { name, .. } if looks_back(name));
    usize::from(looks) + expr.children().map(most_lookback).max().unwrap_or(0)
}
