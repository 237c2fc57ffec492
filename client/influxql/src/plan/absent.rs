//! Rewrites conditions on `name::field` when no source has such a field. Grafana's query editor
//! writes such conditions.
//!
//! Invariant: as in InfluxDB, the name compares as the empty string, like a missing tag. It never
//! refers to a tag of the same name: for a series that has such a tag, every comparison is false.

use std::sync::Arc;

use super::{allowance::Allowance, condition::Part, scope::Scope};
use crate::{
    ast::{Cast, Expr, Operator},
    error::Error,
};

/// The same condition, with tests of tags in the place of comparisons of absent fields.
pub(super) fn resolved(
    part: Arc<Part>,
    scope: &Scope,
    allowance: &Allowance,
) -> Result<Arc<Part>, Error> {
    if part.expr.find(&|expr| absent(expr, scope).is_some()).is_none() {
        return Ok(part);
    }
    // A comparison becomes at most three.
    allowance.hold(3 * Part::most_bytes(&part.expr))?;
    Part::new(rewritten(&part.expr, scope))
}

/// The name of the absent field that an expression is.
fn absent<'e>(expr: &'e Expr, scope: &Scope) -> Option<&'e String> {
    match expr {
        Expr::Name { name, cast: Some(Cast::Field) } if scope.column(name).is_none() => Some(name),
        _ => None,
    }
}

fn rewritten(expr: &Expr, scope: &Scope) -> Expr {
    let each = |parts: &[Expr]| parts.iter().map(|part| rewritten(part, scope)).collect::<Vec<_>>();
    match expr {
        Expr::And(parts) => Expr::And(each(parts)),
        Expr::Or(parts) => Expr::Or(each(parts)),
        Expr::Binary { op, left, right } => {
            let mut all = Vec::new();
            let [left, right] = [&**left, &**right].map(|side| {
                let Some(name) = absent(side, scope) else { return side.clone() };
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
