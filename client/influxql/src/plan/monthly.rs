//! Gives a derivative the exact times of the values that it reads from a subquery with calendar
//! windows.
//!
//! A row of such a subquery has the start of its window as its time. The subquery therefore gets an
//! extra column with the times of the points that its `first` or `last` selected.
//!
//! The starts are not enough, because months differ in length: the distance between two starts is
//! not the distance between the values of those windows.
//!
//! Invariant: the extra column is added after all wildcards are expanded, and changes no row of the
//! subquery.

use quorate_protocol::schema::FieldType;

use super::{
    allowance::PlanningAllowance,
    call::PlannedCall,
    resolve::SelectPlan,
    scope::{NameRole, ResolvedVariable, RowOrigin, SelectScope},
    tree::{LocalMonths, PipelineStep},
};
use crate::{
    error::Error,
    operator::{AggregateFunction, ColumnExpression, SeriesTransform},
};

/// A column of a subquery whose rows stand for calendar windows.
#[derive(Clone, Debug)]
pub(super) struct MonthlyColumn {
    windows: LocalMonths,
    /// The column with the times of its selected points. It is missing or null where there are
    /// none.
    pub(super) points: ResolvedVariable,
}

impl PlannedCall {
    const fn selects_by_time(&self) -> bool {
        matches!(self.aggregate, Some(AggregateFunction::First | AggregateFunction::Last))
    }

    /// Whether the call uses the times of its points: to pass them to an outer statement, or
    /// because its first transformation is a derivative.
    fn needs_points(&self) -> bool {
        (self.aggregate.is_none() || self.selects_by_time())
            && (self.gives_times
                || matches!(self.transforms[..], [SeriesTransform::Derivative { .. }, ..]))
    }
}

impl SelectScope {
    /// Makes the subqueries also return the times of a column's selected points, if they all give
    /// that column the same calendar windows.
    fn monthly(
        &mut self,
        column: &str,
        allowance: &PlanningAllowance,
    ) -> Result<Option<MonthlyColumn>, Error> {
        // No field can have this name.
        let points = ResolvedVariable {
            falls_back_to_tag: false,
            name: format!("\n{column}"),
            role: NameRole::Field(FieldType::Integer),
        };
        let mut found = None;
        for origin in &mut self.origins {
            let RowOrigin::Subquery(inner) = origin else { return Ok(None) };
            allowance.spend(1 + inner.names.len() / 64)?;
            let Some(at) = inner.names.iter().position(|name| name == column) else { continue };
            let windows = inner.deliver_points(at, &points, allowance)?;
            if windows.is_none() || (found.is_some() && found != windows) {
                return Ok(None);
            }
            found = windows;
        }
        Ok(found.map(|windows| MonthlyColumn { windows, points }))
    }

    fn has_months(&self) -> bool {
        self.origins.iter().any(|origin| {
            matches!(origin, RowOrigin::Subquery(plan) if plan.months().is_some() || plan.scope.has_months())
        })
    }
}

impl SelectPlan {
    fn months(&self) -> Option<LocalMonths> {
        self.windows.and_then(|windows| Some(LocalMonths(windows.months?, windows.zone)))
    }

    /// Connects the derivatives of the statement to the calendar windows of its subqueries.
    pub(super) fn trace_months(&mut self, allowance: &PlanningAllowance) -> Result<(), Error> {
        let has_own = self.months().is_some();
        let has_inner = self.scope.has_months();
        for call in &mut self.outputs.calls {
            if has_inner && call.needs_points() && (has_own || call.aggregate.is_none()) {
                call.monthly = self.scope.monthly(&call.argument.name, allowance)?;
            }
        }
        Ok(())
    }

    /// Returns the calendar windows of a column, and adds the column `points` if its values are
    /// those of selected points. Of several operands, the first one decides.
    fn deliver_points(
        &mut self,
        column: usize,
        points: &ResolvedVariable,
        allowance: &PlanningAllowance,
    ) -> Result<Option<LocalMonths>, Error> {
        let own = self.months();
        let is_new = !self.names.contains(&points.name);
        let Self { outputs, scope, names, .. } = self;
        let Some(input) = first_input(&outputs.expressions[column]) else { return Ok(None) };

        // Find the call behind the column. A field beside a selector shares that selector's rows.
        // `added` is the input of the new column, if one is needed.
        let (windows, added) = match outputs.calls.get(input).or(outputs.calls.first()).cloned() {
            // The statement has raw rows, so it passes on the times from its own subquery.
            None => {
                let name = &outputs.variables.list[input].name;
                let Some(inner) = scope.monthly(name, allowance)? else { return Ok(None) };
                (Some(inner.windows), is_new.then(|| outputs.variables.number(inner.points)))
            }
            // A transformation keeps the windows of its input, but its values are not selected
            // points.
            Some(call) if call.aggregate.is_none() => (
                scope.monthly(&call.argument.name, allowance)?.map(|monthly| monthly.windows),
                None,
            ),
            Some(call) if own.is_none() || !call.has_rows_by_window() => (None, None),
            // For `first` or `last`, add a copy of the call that returns the times instead of the
            // values.
            Some(mut call) if is_new && call.is_selector() && call.selects_by_time() => {
                call.monthly = scope.monthly(&call.argument.name, allowance)?;
                call.gives_times = true;
                // Append the new column after all others, so that their numbers do not change.
                let number = outputs.inputs().count() + outputs.timing.len();
                outputs.timing.push(call);
                (own, Some(number))
            }
            Some(_) => (own, None),
        };

        if let Some(number) = added {
            allowance.spend(names.len())?;
            allowance.hold(size_of::<PlannedCall>() + 3 * points.name.len())?;
            names.push(points.name.clone());
            let all = outputs.expressions.iter().cloned();
            outputs.expressions = all.chain([ColumnExpression::Column(number)]).collect();
        }
        Ok(windows)
    }

    /// Returns the calendar windows that the rows transformed by a call stand for, if any.
    pub(super) fn months_of(&self, call: &PlannedCall) -> Option<LocalMonths> {
        match call.aggregate {
            None => call.monthly.as_ref().map(|monthly| monthly.windows),
            Some(_) => self.months().filter(|_| call.has_rows_by_window()),
        }
    }

    /// The step that keeps the times of a call's points, if a derivative over calendar windows
    /// needs them.
    pub(super) fn noting_points(&self, call: &PlannedCall) -> Option<PipelineStep> {
        let windows = self.months_of(call).filter(|_| call.needs_points())?;
        Some(PipelineStep::NotePoints {
            windows,
            inner: call.monthly.as_ref().map(|monthly| monthly.windows),
        })
    }
}

/// Returns the number of the first column that an expression computes its value from.
fn first_input(expression: &ColumnExpression) -> Option<usize> {
    match expression {
        ColumnExpression::Column(input) => Some(*input),
        ColumnExpression::Binary(_, left, right) => {
            first_input(left).or_else(|| first_input(right))
        }
        ColumnExpression::Math(_, arguments) => arguments.iter().find_map(first_input),
        ColumnExpression::Choice(choice) => {
            choice.arms.iter().find_map(|arm| first_input(&arm.value))
        }
        _ => None,
    }
}
