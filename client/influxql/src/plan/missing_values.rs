//! Gathers what a message needs to say why a statement has no rows or only one group, or why a call
//! has no value.
//!
//! Invariant: nothing here changes a row of the answer.

use std::{collections::BTreeSet, sync::Arc};

use quorate_client::Query;

use super::{
    build::RowDemand,
    call::PlannedCall,
    condition::WhereConjunct,
    expand::WildcardExpansion,
    input::NAME,
    resolve::SelectPlan,
    scope::{NameRole, RowOrigin, SelectScope},
    time::is_time,
    tree::{CallFacts, CallSource},
};
use crate::{
    ast::Expr,
    error::Error,
    operator::ColumnExpression,
    syntax::{Name, shorten},
};

const ONLY_TAGS: &str = "the statement has no rows, because its CASE or coalesce() reads no field; select a field beside it, \
     or count with a condition in the call, as in count(ms WHERE status = '500')";

impl SelectPlan {
    /// Returns the reason if the statement's additions keep it from ever having a row.
    pub(super) fn why_no_rows(&self) -> Option<&'static str> {
        if !self.outputs.calls.is_empty() {
            return None;
        }

        let chooses = self
            .outputs
            .expressions
            .iter()
            .any(|column| matches!(column, ColumnExpression::Choice(_)));
        let reads_field = self.outputs.inputs().any(|role| matches!(role, NameRole::Field(_)));
        let is_stored =
            self.scope.origins.iter().all(|origin| matches!(origin, RowOrigin::Stored(..)));
        (chooses && is_stored && !reads_field).then_some(ONLY_TAGS)
    }

    /// Returns a message if `GROUP BY` names a field, which divides no series.
    pub(super) fn why_one_group(&self) -> Option<String> {
        let field = Name(self.tags.get(usize::from(self.grouped_field?))?);
        Some(shorten(format_args!(
            "GROUP BY takes only tags, but {field} is a field, so the points of all its values are \
             in one group. Choose one of its values with WHERE, or write it as a tag"
        )))
    }

    /// Describes the measurement of a branch, if its calls have `FROM`.
    pub(super) fn call_source(
        &self,
        reading: &RowDemand<'_>,
    ) -> Result<Option<Arc<CallSource>>, Error> {
        let Some(scope) = reading.rows.and_then(|rows| rows.scope.as_ref()) else {
            return Ok(None);
        };
        let measurement = reading.measurement.clone();
        let query = match &scope.origins[..] {
            [RowOrigin::Stored(query, found)] if !found.is_empty() => {
                Some(Query { measurement: Some(measurement.clone()), ..Query::clone(query) })
            }
            _ => None,
        };

        let conditions = &reading.conditions;
        let own_count = reading.rows.map_or(0, |rows| rows.own_condition_count);
        let tested = tested_tags(conditions, scope);
        let tested_by_call =
            tested_tags(&conditions[conditions.len().saturating_sub(own_count)..], scope);
        let names = tested.iter().chain(&tested).chain(&tested_by_call);
        reading.allowance.hold_names(names.chain(&reading.dimensions))?;

        let foreign_fields =
            tested.iter().filter(|name| self.scope.column(name).is_some()).cloned().collect();
        let grouped = reading.dimensions.clone();
        Ok(Some(Arc::new(CallSource {
            measurement,
            query,
            tested,
            foreign_fields,
            tested_by_call,
            grouped,
        })))
    }
}

impl PlannedCall {
    /// Describes the call, if it has clauses. `source` and `doubt` are those of its branch.
    pub(super) fn facts(
        &self,
        source: Option<&Arc<CallSource>>,
        doubt: Option<&'static str>,
    ) -> Option<CallFacts> {
        let is_missing = !matches!(self.argument.role, NameRole::Field(_));
        Some(CallFacts {
            text: self.text.clone()?,
            source: source.cloned(),
            missing_field: is_missing.then(|| self.argument.name.clone()),
            doubt,
        })
    }
}

/// Returns the position of the first key of `GROUP BY` that is a field, and no tag.
pub(super) fn grouped_field(
    keys: &[String],
    scope: &SelectScope,
    expansion: &mut WildcardExpansion<'_>,
) -> Result<Option<u16>, Error> {
    for (position, key) in (0..=u16::MAX).zip(keys) {
        if scope.is_field(key) && !scope.has_tag(key, expansion)? {
            return Ok(Some(position));
        }
    }
    Ok(None)
}

/// Returns the names in some conditions that can only be tags in `scope`.
fn tested_tags(conditions: &[Arc<WhereConjunct>], scope: &SelectScope) -> BTreeSet<String> {
    let mut tested = BTreeSet::new();
    let mut unvisited: Vec<&Expr> = conditions.iter().map(|conjunct| &conjunct.expr).collect();
    while let Some(expr) = unvisited.pop() {
        if let Expr::Name { name, .. } = expr
            && !is_time(expr)
            && name != NAME
            && scope.column(name).is_none()
        {
            tested.insert(name.clone());
        }
        unvisited.extend(expr.children());
    }
    tested
}
