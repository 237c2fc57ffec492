//! Rewrites conditions on a name that is both a field and a tag, as after one stray line.
//!
//! Invariant: without a cast, such a name means the field in a row that has the field, and the tag
//! of the series in any other row. The rewritten condition can still be pushed down to the nodes.
//! Other uses of the name get the same meaning from `RowShape::tag_fallbacks`.

use std::sync::Arc;

use quorate_protocol::schema::FieldType;

use super::{
    allowance::PlanningAllowance,
    condition::WhereConjunct,
    expand::WildcardExpansion,
    scope::{NameRole, SelectScope},
};
use crate::{
    ast::{Cast, Expr, Operator},
    error::Error,
};

/// Finds out which of the fields that some conditions compare with a text are also tags. A tag
/// meets no other comparison, so most statements need no lookup.
pub(super) fn look_up(
    conjuncts: &[Arc<WhereConjunct>],
    scope: &mut SelectScope,
    expansion: &mut WildcardExpansion<'_>,
) -> Result<(), Error> {
    let mut unvisited: Vec<&Expr> = conjuncts.iter().map(|conjunct| &conjunct.expr).collect();
    while let Some(expr) = unvisited.pop() {
        match compared_with_text(expr) {
            Some(name) => scope.note_if_shared(name, expansion)?,
            None => unvisited.extend(expr.children()),
        }
    }
    Ok(())
}

/// Returns the condition with each comparison of a shared name replaced by tests of its field and
/// of its tag.
pub(super) fn resolved(
    conjunct: Arc<WhereConjunct>,
    scope: &SelectScope,
    allowance: &PlanningAllowance,
) -> Result<Arc<WhereConjunct>, Error> {
    let is_shared =
        |expr: &Expr| compared_with_text(expr).is_some_and(|name| scope.is_shared(name));
    if conjunct.expr.find(&is_shared).is_none() {
        return Ok(conjunct);
    }

    // A comparison becomes five, and the operators that join them.
    allowance.hold(6 * WhereConjunct::most_bytes(&conjunct.expr))?;
    WhereConjunct::new(rewrite(&conjunct.expr, scope))
}

/// Returns the name, if the expression compares one without a cast with a text or a pattern.
fn compared_with_text(expr: &Expr) -> Option<&str> {
    let Expr::Binary { left, right, .. } = expr else { return None };
    match (&**left, &**right) {
        (Expr::Name { name, cast: None }, Expr::Text(_) | Expr::Regex(_))
        | (Expr::Text(_), Expr::Name { name, cast: None }) => Some(name.as_str()),
        _ => None,
    }
}

/// Turns `x = 'a'` into `x::field = 'a' OR (x::tag = 'a' AND the row lacks x::field)`.
fn rewrite(expr: &Expr, scope: &SelectScope) -> Expr {
    let each = |parts: &[Expr]| parts.iter().map(|part| rewrite(part, scope)).collect::<Vec<_>>();
    match (expr, compared_with_text(expr)) {
        (Expr::And(parts), _) => Expr::And(each(parts)),
        (Expr::Or(parts), _) => Expr::Or(each(parts)),
        (Expr::Binary { op, left, right }, Some(name)) if scope.is_shared(name) => {
            let comparison = |cast: Cast| {
                let side = |side: &Expr| match side {
                    Expr::Name { .. } => Expr::Name { name: name.to_owned(), cast: Some(cast) },
                    constant => constant.clone(),
                };
                Expr::binary(*op, side(left), side(right))
            };
            let of_tag = Expr::And(vec![comparison(Cast::Tag), lacks_field(name, scope)]);
            Expr::Or(vec![comparison(Cast::Field), of_tag])
        }
        _ => expr.clone(),
    }
}

/// Returns a condition for the rows that lack a field. InfluxQL has no test for null, but only a
/// null is neither equal nor unequal to a constant of its type.
fn lacks_field(name: &str, scope: &SelectScope) -> Expr {
    let constant = match scope.column(name).and_then(NameRole::kind) {
        Some(FieldType::String) => Expr::Text(String::new()),
        Some(FieldType::Boolean) => Expr::Boolean(false),
        _ => Expr::Integer(0),
    };
    let field = Expr::Name { name: name.to_owned(), cast: Some(Cast::Field) };
    let tests = [Operator::Equal, Operator::NotEqual]
        .map(|op| Expr::binary(op, field.clone(), constant.clone()));
    Expr::binary(Operator::Equal, Expr::Or(tests.into()), Expr::Boolean(false))
}
