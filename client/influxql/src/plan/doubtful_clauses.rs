//! Warns of clauses with which a call gives a plausible number that its author hardly means.
//!
//! Invariant: nothing here changes a row of the answer.

use super::{call_rows::CallRows, dates::tests_dates};
use crate::operator::AggregateFunction;

const SKIPPED_CHANGES: &str = "misses a value that was written at a time which date_part() in the \
    statement's WHERE leaves out. Move that condition into the other calls, as in sum(kwh WHERE \
    date_part('hour', time) >= 6), or into an outer statement";

const NOTHING_IGNORED: &str = "is the same without IGNORING, because the statement neither groups by those tags nor has a \
     condition on them; check their spelling, or add them to GROUP BY";

const ONE_LINE: &str = "draws one line through the points of all series that it joins, and does \
    not add their areas. Integrate each series in a subquery, as in SELECT sum(wh) / sum(wh \
    IGNORING room) FROM (SELECT integral(w, 1h) AS wh FROM power GROUP BY room) WHERE time > \
    now() - 1d GROUP BY room";

impl CallRows {
    /// Returns why a call with these clauses may mislead in a statement with these `dimensions`.
    pub(super) fn doubt(
        &self,
        aggregate: Option<AggregateFunction>,
        dimensions: &[String],
    ) -> Option<&'static str> {
        if self.skips_changes() {
            return Some(SKIPPED_CHANGES);
        }
        if self.ignores_nothing(dimensions) {
            return Some(NOTHING_IGNORED);
        }

        let is_integral = matches!(aggregate, Some(AggregateFunction::Integral { .. }));
        (is_integral && !self.ignored.is_empty()).then_some(ONE_LINE)
    }

    /// Whether the call repeats the values of another measurement, but the statement hides some of
    /// them by their date. A price that has changed on Sunday would then not hold on Monday.
    fn skips_changes(&self) -> bool {
        let mut of_statement = self.conditions.iter().rev().skip(self.own_condition_count);
        self.measurement.is_some()
            && self.fill.is_some()
            && of_statement.any(|conjunct| tests_dates(Some(&conjunct.expr)))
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
