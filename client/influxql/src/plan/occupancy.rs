//! Plans the search for the *occupied* windows of a statement with `INTO`: those that have points.
//!
//! A statement may need its empty windows, or those of a subquery, to compute its values. It must
//! not store them, because a zero would overwrite history whose raw points have expired. A second,
//! simplified plan of the same statement then has a row in each occupied window, and only those
//! windows are stored.
//!
//! Invariant: whether a window is occupied does not depend on the values that a filled subquery
//! computes, nor on conditions on those values.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{point::Value, schema::FieldType, select::Grid};

use super::{
    condition::WhereConjunct,
    empty_windows::EmptyWindows,
    grouping::span,
    outputs::NumberedVariables,
    resolve::SelectPlan,
    scope::{NameRole, RowOrigin},
    time::{ALWAYS, intersect},
    tree::SelectStage,
};
use crate::{
    ast::{Expr, Fill, Page},
    error::Error,
    operator::{ColumnExpression, SeriesTransform},
};

impl SelectPlan {
    /// Returns the tree that has a row in each occupied window of a measurement, and those windows.
    /// Returns `None` if all rows of the statement may be stored.
    pub(crate) fn occupancy_tree(
        &self,
        measurement: &Bytes,
    ) -> Result<Option<(SelectStage, Grid)>, Error> {
        let Some(occupancy) = &self.occupancy else { return Ok(None) };
        let Some(grid) = self.stored_windows(&ALWAYS) else { return Ok(None) };
        Ok(Some((occupancy.tree(measurement)?, grid)))
    }

    /// Whether `INTO` must find out which of the statement's windows are occupied. A forecast lies
    /// in windows without points, and is always stored.
    pub(super) fn needs_occupancy(&self) -> bool {
        let stores_all = self.has_aggregates() && !matches!(self.fill, Fill::Null | Fill::None);
        self.has_rows_not_to_store() && !stores_all && !self.has_forecasts()
    }

    /// Turns the plan into one that has a row in each occupied window, with values of no meaning.
    pub(super) fn simplify_to_occupancy(&mut self) {
        let mut has_simplified_source = false;
        for origin in &mut self.scope.origins {
            if let RowOrigin::Subquery(inner) = origin
                && inner.has_rows_not_to_store()
            {
                inner.simplify_to_occupancy();
                has_simplified_source = true;
            }
        }

        let is_column = |expr: &Expr| matches!(expr, Expr::Name { name, .. } if self.scope.column(name).is_some());
        let is_kept = |conjunct: &Arc<WhereConjunct>| {
            !has_simplified_source || conjunct.expr.find(&is_column).is_none()
        };
        self.conditions.retain(is_kept);
        for rows in &mut self.call_rows {
            rows.conditions.retain(is_kept);
            rows.fill = None;
        }

        let outputs = &mut self.outputs;
        let columns = (0..outputs.expressions.len())
            .map(|column| placeholder(outputs.roles.get(column).copied()));
        outputs.expressions = columns.collect();
        outputs.timing.clear();
        for call in &mut outputs.calls {
            call.simplify_to_presence();
        }
        if !outputs.calls.is_empty() {
            outputs.variables = NumberedVariables::default();
        }

        if self.fill == Fill::Null {
            self.fill = Fill::None;
        }
        self.empty_windows = EmptyWindows::OnlyFindsPoints;
        self.rows = Page::default();
        self.series = Page::default();
    }

    pub(super) fn subqueries(&self) -> impl Iterator<Item = &Self> {
        self.scope.origins.iter().filter_map(|origin| match origin {
            RowOrigin::Subquery(inner) => Some(&**inner),
            RowOrigin::Stored(..) => None,
        })
    }

    fn has_rows_not_to_store(&self) -> bool {
        self.empty_windows == EmptyWindows::NotToStore
            || self.subqueries().any(Self::has_rows_not_to_store)
    }

    fn has_forecasts(&self) -> bool {
        let mut transforms = self.outputs.calls.iter().flat_map(|call| &call.transforms);
        transforms.any(|transform| matches!(transform, SeriesTransform::Forecast(_)))
            || self.subqueries().any(Self::has_forecasts)
    }

    /// The windows that the statement's rows stand for: its own, or those of the subquery whose
    /// rows it passes on. A total has none, and exists only for a series that has points.
    fn stored_windows(&self, outer_times: &Range<i64>) -> Option<Grid> {
        let times = intersect(outer_times, &self.times);
        if !self.has_aggregates() {
            let mut filled = self.subqueries().filter(|inner| inner.has_rows_not_to_store());
            return filled.find_map(|inner| inner.stored_windows(&times));
        }
        Some(self.windows?.grid(span(&times, self.scope.extent.as_ref()?)))
    }
}

/// Returns a constant that an outer statement can read in place of a column with this role.
fn placeholder(role: Option<NameRole>) -> ColumnExpression {
    ColumnExpression::Literal(match role.and_then(NameRole::kind) {
        Some(FieldType::Float) => Value::Float(0.0),
        Some(FieldType::Integer) => Value::Integer(0),
        Some(FieldType::Unsigned) => Value::Unsigned(0),
        Some(FieldType::Boolean) => Value::Boolean(false),
        Some(FieldType::String) | None => Value::String(Bytes::new()),
    })
}
