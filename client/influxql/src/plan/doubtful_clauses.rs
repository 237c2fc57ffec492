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
    time::ALWAYS,
};
use crate::{
    ast::{Expr, Fill, Operator},
    error::Error,
    operator::AggregateFunction,
    syntax::Name,
};

const SKIPPED_CHANGES: &str = "would miss a value that was written at a time which date_part() in the \
    statement's WHERE leaves out. Move that condition into the other calls, as in sum(kwh WHERE \
    date_part('hour', time) >= 6), or into an outer statement";

const NOTHING_IGNORED: &str = "is the same without IGNORING, because the statement neither groups by those tags nor has a \
     condition on them; add them to GROUP BY";

const ONE_LINE: &str = "would draw one line through the points of all series that it joins, and \
    not add their areas. Integrate each series in a subquery, as in SELECT sum(wh) / sum(wh \
    IGNORING room) FROM (SELECT integral(w, 1h) AS wh FROM power GROUP BY room) WHERE time > \
    now() - 1d GROUP BY room";

/// Refuses a statement that can have no series, because all its calls have `IGNORING`.
pub(super) fn check_makes_series(
    calls: &[PlannedCall],
    call_rows: &[CallRows],
) -> Result<(), Error> {
    let ignores =
        |call: &PlannedCall| call.rows.is_some_and(|rows| !call_rows[rows].ignored.is_empty());
    if !calls.is_empty() && calls.iter().all(ignores) {
        refuse!(
            "the statement would have no series, because a call with IGNORING creates no series \
             by itself. Add a call without IGNORING, as in sum(kwh) / sum(kwh IGNORING room), or \
             take the tag out of WHERE and GROUP BY instead"
        );
    }
    Ok(())
}

impl SelectPlan {
    /// Refuses a call whose clauses make its number wrong. Returns why the call may mislead, if it
    /// may. `dimensions` are those of the statement.
    pub(super) fn check_clauses(
        &self,
        call: &PlannedCall,
        dimensions: &[String],
    ) -> Result<Option<&'static str>, Error> {
        // Only a call with clauses has a position among them, and a text.
        let Some(position) = call.rows else { return Ok(None) };
        let Some(text) = &call.text else { return Ok(None) };
        let rows = &self.call_rows[position];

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
    /// Refuses `IGNORING` of a tag that no series has at any time, although they have others. It is
    /// probably misspelt, and would make each share of a total 1. A call with `FROM` may ignore
    /// tags that its measurement lacks.
    pub(super) fn check_ignored_tags(
        &self,
        scope: &SelectScope,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<(), Error> {
        if self.measurement.is_some() {
            return Ok(());
        }

        let select = expansion.select;
        for tag in self.ignored.iter() {
            // A tag that the statement names twice is no misspelling, and needs no lookup.
            let is_tag = |expr: &Expr| matches!(expr, Expr::Name { name, .. } if name == tag);
            let mut clauses = select.group_by.iter().chain(&select.condition);
            if clauses.any(|clause| clause.find(&is_tag).is_some())
                || scope.tags.contains(tag)
                || scope.has_tag(tag, expansion)?
                || !scope.has_tag_keys(&|keys| !keys.is_empty(), expansion)?
            {
                continue;
            }

            let lookups = &mut *expansion.lookups;
            let mut at_any_time = WildcardExpansion { reach: &ALWAYS, lookups, ..*expansion };
            if !scope.has_tag(tag, &mut at_any_time)? {
                refuse!(
                    "IGNORING {} would have no effect, because no series has that tag; SHOW TAG \
                     KEYS lists the tags",
                    Name(tag)
                );
            }
        }
        Ok(())
    }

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
