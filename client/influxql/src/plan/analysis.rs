//! Plans calls of `holt_winters` and of the technical analysis functions.
//!
//! Invariant: a forecast uses the windows of its statement, continued beyond the statement's time
//! range.

use std::{ops::Range, sync::Arc};

use super::{
    allowance::PlanningAllowance, call::PlannedCall, lower::arity, refuse, resolve::SelectPlan,
    tree::PipelineStep,
};
use crate::{
    ast::Expr,
    error::{Error, Limit},
    operator::{ForecastArguments, IndicatorFormula, SeriesTransform, TechnicalIndicator, WarmUp},
};

/// Finding the ends of this many windows costs as much as a field.
const WINDOWS_BY_COST: usize = 8;

/// Returns the transformation with this name, if it is a forecast or a technical analysis function.
pub(super) fn transform(name: &str, arguments: &[Expr]) -> Result<Option<SeriesTransform>, Error> {
    Ok(match (name, IndicatorFormula::named(name)) {
        (_, Some(formula)) => {
            Some(SeriesTransform::Indicator(indicator(name, formula, arguments)?))
        }
        ("holt_winters" | "holt_winters_with_fit", _) => {
            Some(SeriesTransform::Forecast(forecast(name, arguments)?))
        }
        _ => None,
    })
}

fn indicator(
    name: &str,
    formula: IndicatorFormula,
    arguments: &[Expr],
) -> Result<TechnicalIndicator, Error> {
    let is_kaufmans =
        matches!(formula, IndicatorFormula::Efficiency | IndicatorFormula::AdaptiveAverage);
    arity(name, arguments, 2, if is_kaufmans { 3 } else { 4 })?;
    let period = integer(name, "period", arguments.get(1), 1)?;
    // The hold period is the number of first values that give no row. For a derivative it is at
    // least 1, because the first value has no derivative.
    let least = i64::from(formula == IndicatorFormula::TripleDerivative);
    let hold = match arguments.get(2) {
        None | Some(Expr::Integer(-1)) => None,
        hold => Some(integer(name, "hold period", hold, least)?),
    };
    let takes_none = formula == IndicatorFormula::Momentum;
    let warm_up = match arguments.get(3) {
        None if takes_none => WarmUp::None,
        None => WarmUp::Exponential,
        Some(Expr::Text(text)) => match text.as_str() {
            "none" if takes_none => WarmUp::None,
            "exponential" => WarmUp::Exponential,
            "simple" => WarmUp::Simple,
            _ => {
                let none = if takes_none { "'none' " } else { "" };
                refuse!("{name} warmup type must be one of: {none}'exponential' 'simple'")
            }
        },
        Some(_) => refuse!("{name} warmup type must be a string"),
    };
    Ok(TechnicalIndicator { formula, period, hold, warm_up })
}

fn forecast(name: &str, arguments: &[Expr]) -> Result<ForecastArguments, Error> {
    arity(name, arguments, 3, 3)?;
    if !arguments.first().is_some_and(Expr::is_call_or_case) {
        refuse!("must use aggregate function with {name}, as in {name}(mean(field), 10, 4)");
    }
    Ok(ForecastArguments {
        count: integer(name, "number of forecasts", arguments.get(1), 1)?,
        season: integer(name, "length of a season", arguments.get(2), 0)?.max(1),
        with_fit: name == "holt_winters_with_fit",
    })
}

fn integer(name: &str, what: &str, argument: Option<&Expr>, least: i64) -> Result<usize, Error> {
    match argument {
        Some(Expr::Integer(value)) if *value >= least => {
            Ok(usize::try_from(*value).unwrap_or(usize::MAX))
        }
        Some(Expr::Integer(_)) => refuse!("{name} {what} must be greater than or equal to {least}"),
        _ => refuse!("{name} {what} must be an integer"),
    }
}

impl SelectPlan {
    /// The steps for the transformations of one call, whose rows lie within `times`.
    pub(super) fn transforming(
        &self,
        call: &PlannedCall,
        mut times: Range<i64>,
        allowance: &PlanningAllowance,
    ) -> Result<Vec<PipelineStep>, Error> {
        let mut steps = Vec::new();
        for transform in &call.transforms {
            steps.push(match (*transform, self.windows) {
                (SeriesTransform::Forecast(forecast), Some(windows)) => {
                    let count = forecast.count;
                    if self.budget.limits().check(Limit::Windows, count as u64).is_err() {
                        refuse!(
                            "holt_winters cannot forecast {count} windows: the maximum is {}",
                            Limit::Windows.setting()
                        );
                    }
                    allowance.spend(count / WINDOWS_BY_COST)?;
                    allowance.spend(windows.cost(&times, count))?;
                    times = windows.widened(&times, count, true);
                    PipelineStep::Forecast(forecast, Arc::new(windows.grid(times.clone())))
                }
                (SeriesTransform::Derivative { .. }, _) => match self.months_of(call) {
                    Some(windows) => PipelineStep::CalendarDerivative(*transform, windows),
                    None => PipelineStep::Transform(*transform),
                },
                (transform, _) => PipelineStep::Transform(transform),
            });
        }
        Ok(steps)
    }
}
