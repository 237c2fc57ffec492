//! Finds the clauses with which a call gives a plausible number that its author hardly means.
//!
//! Invariant: a call whose number would be wrong is refused. A clause without any effect gets only
//! a message.

use super::{
    call::PlannedCall,
    call_rows::CallRows,
    dates::tests_dates,
    expand::WildcardExpansion,
    refuse,
    resolve::SelectPlan,
    scope::{RowOrigin, SelectScope},
};
use crate::{
    ast::{Expr, Fill, Operator},
    error::Error,
    operator::AggregateFunction,
};

const SKIPPED_CHANGES: &str = "would miss a value that was written at a time which date_part() in the \
    statement's WHERE leaves out. Move that condition into the other calls, as in sum(kwh WHERE \
    date_part('hour', time) >= 6), or into an outer statement";

const NOTHING_IGNORED: &str = "is the same without IGNORING, because the statement neither groups by those tags nor has a \
     condition on them; check their spelling, or add them to GROUP BY";

const ONE_LINE: &str = "would draw one line through the points of all series that it joins, and \
    not add their areas. Integrate each series in a subquery, as in SELECT sum(wh) / sum(wh \
    IGNORING room) FROM (SELECT integral(w, 1h) AS wh FROM power GROUP BY room) WHERE time > \
    now() - 1d GROUP BY room";

impl SelectPlan {
    /// Refuses a call whose clauses make its number wrong. Returns why the call may mislead, if it
    /// may. `dimensions` are those of the statement.
    pub(super) fn check_clauses(
        &self,
        call: &PlannedCall,
        dimensions: &[String],
    ) -> Result<Option<&'static str>, Error> {
        let (Some(rows), Some(text)) = (call.rows, &call.text) else { return Ok(None) };
        let rows = &self.call_rows[rows];

        if self.repeats_for_others(rows) && rows.has_dates_of_statement() {
            refuse!("{text} {SKIPPED_CHANGES}");
        }
        if rows.ignores_nothing(dimensions) {
            return Ok(Some(NOTHING_IGNORED));
        }
        if rows.merges_series && matches!(call.aggregate, Some(AggregateFunction::Integral { .. }))
        {
            refuse!("{text} {ONE_LINE}");
        }
        Ok(None)
    }

    /// Whether a call repeats its values for other points than its own, as a price does.
    fn repeats_for_others(&self, rows: &CallRows) -> bool {
        if rows.measurement.is_some() {
            return rows.fill.is_some() || self.fill == Fill::Previous;
        }
        rows.fill.is_some() && !self.outputs.calls.iter().all(|call| self.fills_itself(call))
    }
}

impl CallRows {
    /// Whether the statement has an `integral()`, and the call's `IGNORING` puts the rows of
    /// several series into one group. `scope` is that of the call.
    pub(super) fn finds_merged_series(
        &self,
        scope: &SelectScope,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<bool, Error> {
        let is_integral =
            |expr: &Expr| matches!(expr, Expr::Call { name, .. } if name == "integral");
        if expansion.select.fields.iter().all(|field| field.expr.find(&is_integral).is_none()) {
            return Ok(false);
        }

        for tag in self.ignored.iter().filter(|tag| !self.chooses_one_value(tag)) {
            // A subquery that aggregates has already made one series of those that it does not
            // group by.
            let keeps_tag = |origin: &RowOrigin| match origin {
                RowOrigin::Stored(..) => true,
                RowOrigin::Subquery(plan) => {
                    !plan.has_aggregates() || plan.tags.iter().any(|own| own == tag)
                }
            };
            if scope.origins.iter().any(keeps_tag) && scope.has_tag(tag, expansion)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the call has a condition such as `room = 'hall'`.
    fn chooses_one_value(&self, tag: &str) -> bool {
        self.conditions.iter().any(|conjunct| {
            let Expr::Binary { op: Operator::Equal, left, right } = &conjunct.expr else {
                return false;
            };
            matches!((&**left, &**right), (Expr::Name { name, .. }, Expr::Text(_)) if name == tag)
        })
    }

    /// Whether the statement hides some of the call's points by their date. A price that has
    /// changed on Sunday would then not hold on Monday.
    fn has_dates_of_statement(&self) -> bool {
        let mut of_statement = self.conditions.iter().rev().skip(self.own_condition_count);
        of_statement.any(|conjunct| tests_dates(Some(&conjunct.expr)))
    }

    /// Whether the call has an `IGNORING` without any effect, which makes a share of the total 1.
    /// With `FROM` that is harmless, as in the cost of all rooms together.
    fn ignores_nothing(&self, dimensions: &[String]) -> bool {
        self.measurement.is_none()
            && !self.ignored.is_empty()
            && !self.drops_condition
            && !dimensions.iter().any(|tag| self.ignored.contains(tag))
    }
}
