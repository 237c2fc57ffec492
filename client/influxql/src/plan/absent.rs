//! Rewrites conditions on `name::field` when no source has such a field. Grafana's query editor
//! writes such conditions.
//!
//! Invariant: as in InfluxDB, the name compares as the empty string, like a missing tag. It never
//! refers to a tag of the same name: for a series that has such a tag, every comparison is false.

use std::sync::Arc;

use super::{allowance::PlanningAllowance, condition::WhereConjunct, scope::SelectScope};
use crate::{
    ast::{Cast, Expr, Operator},
    error::Error,
};

/// Returns the condition with each comparison of an absent field replaced by tests of tags.
pub(super) fn resolved(
    conjunct: Arc<WhereConjunct>,
    scope: &SelectScope,
    allowance: &PlanningAllowance,
) -> Result<Arc<WhereConjunct>, Error> {
    if conjunct.expr.find(&|expr| absent_field_name(expr, scope).is_some()).is_none() {
        return Ok(conjunct);
    }
    // A comparison becomes at most three.
    allowance.hold(3 * WhereConjunct::most_bytes(&conjunct.expr))?;
    WhereConjunct::new(rewrite_comparison(&conjunct.expr, scope))
}

/// Returns the field's name if the expression is `name::field` and no source has that field.
fn absent_field_name<'e>(expr: &'e Expr, scope: &SelectScope) -> Option<&'e String> {
    match expr {
        Expr::Name { name, cast: Some(Cast::Field) } if scope.column(name).is_none() => Some(name),
        _ => None,
    }
}

/// Turns a comparison such as `x::field != 'a'` into `x::tag = '' AND x::tag != 'a'`.
fn rewrite_comparison(expr: &Expr, scope: &SelectScope) -> Expr {
    let each = |conjuncts: &[Expr]| {
        conjuncts.iter().map(|conjunct| rewrite_comparison(conjunct, scope)).collect::<Vec<_>>()
    };
    match expr {
        Expr::And(conjuncts) => Expr::And(each(conjuncts)),
        Expr::Or(conjuncts) => Expr::Or(each(conjuncts)),
        Expr::Binary { op, left, right } => {
            let mut all = Vec::new();
            let [left, right] = [&**left, &**right].map(|side| {
                let Some(name) = absent_field_name(side, scope) else { return side.clone() };
                let tag = Expr::Name { name: name.clone(), cast: Some(Cast::Tag) };
                all.push(Expr::binary(Operator::Equal, tag.clone(), Expr::Text(String::new())));
                tag
            });
            let comparison = Expr::binary(*op, left, right);
            if all.is_empty() {
                return comparison;
            }
            all.push(comparison);
            Expr::And(all)
        }
        _ => expr.clone(),
    }
}
