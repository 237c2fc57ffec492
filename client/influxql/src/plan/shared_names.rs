//! Rewrites comparisons of a name that may be both a field and a tag, as after one stray line.
//!
//! Invariant: without a cast, such a name means the field in a row that has the field, and the tag
//! of the series in any other row. The rewritten condition can still be pushed down to the nodes.
//! Other uses of the name get the same meaning from `ColumnSlot::FieldOrTag`.
//!
//! The cluster map does not list tags, and a lookup costs a round trip. A comparison such as
//! `state = 'on'` needs none, because its test of the tag is false if there is no such tag. But
//! `state != 'on'` would then hold for every row that lacks the field.

use std::sync::Arc;

use quorate_protocol::schema::FieldType;

use super::{
    condition::WhereConjunct,
    expand::WildcardExpansion,
    lower::is_scalar,
    scope::{NameRole, SelectScope},
};
use crate::{
    ast::{Cast, Expr, Operator},
    error::Error,
    syntax::SyntaxTreeSize,
};

/// A larger expression or pattern is rewritten only if the tag exists, because its rewritten form
/// might not fit into a request.
const SHORT_BYTES: usize = 1 << 10;

/// The part of a statement that has the comparisons.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ComparisonPlace {
    Where,
    Column,
}

/// A comparison of a field with something that a tag can equal.
struct FieldComparison<'e> {
    name: &'e str,
    kind: FieldType,
    op: Operator,
    other: &'e Expr,
}

/// Returns the condition with each comparison of a shared name replaced by tests of its field and
/// of its tag.
pub(super) fn resolved(
    conjunct: &Arc<WhereConjunct>,
    scope: &SelectScope,
    expansion: &mut WildcardExpansion<'_>,
) -> Result<Arc<WhereConjunct>, Error> {
    let rewritten = rewritten(&conjunct.expr, ComparisonPlace::Where, scope, expansion)?;
    rewritten.map_or_else(|| Ok(Arc::clone(conjunct)), WhereConjunct::new)
}

/// Does the same for the conditions of `CASE` in a selected expression.
pub(super) fn resolve_column(
    column: &mut Expr,
    scope: &SelectScope,
    expansion: &mut WildcardExpansion<'_>,
) -> Result<(), Error> {
    if let Some(rewritten) = rewritten(column, ComparisonPlace::Column, scope, expansion)? {
        *column = rewritten;
    }
    Ok(())
}

/// Returns the rewritten expression, or `None` if it compares no field with a text.
fn rewritten(
    expr: &Expr,
    place: ComparisonPlace,
    scope: &SelectScope,
    expansion: &mut WildcardExpansion<'_>,
) -> Result<Option<Expr>, Error> {
    if expr.find(&|part| FieldComparison::of(part, scope).is_some()).is_none() {
        return Ok(None);
    }

    let bytes = WhereConjunct::most_bytes(expr);
    let is_short = SyntaxTreeSize::of_expr(expr).tree <= SHORT_BYTES;
    expansion.allowance.hold(bytes)?;

    let mut copy = expr.clone();
    let mut unvisited = vec![&mut copy];
    while let Some(part) = unvisited.pop() {
        if let Some(comparison) = FieldComparison::of(part, scope) {
            if comparison.may_mean_tag(place, is_short, scope, expansion)? {
                // A comparison becomes five, and the operators that join them.
                expansion.allowance.hold(5 * WhereConjunct::most_bytes(part))?;
                *part = comparison.of_field_or_tag();
            }
            continue;
        }

        match part {
            // The text of an aggregate identifies it, and its own `WHERE` is resolved by itself.
            Expr::Call { name, arguments } if is_scalar(name) => unvisited.extend(arguments),
            Expr::Case(branches) => {
                for branch in branches {
                    unvisited.extend(branch.condition.iter_mut().chain([&mut branch.value]));
                }
            }
            Expr::And(parts) | Expr::Or(parts) => unvisited.extend(parts),
            Expr::Binary { left, right, .. } => unvisited.extend([&mut **left, &mut **right]),
            _ => {}
        }
    }
    Ok(Some(copy))
}

impl<'e> FieldComparison<'e> {
    /// Recognises a test of equality between a field without a cast, and a text, a pattern or a
    /// tag. A tag passes no other test.
    fn of(expr: &'e Expr, scope: &SelectScope) -> Option<Self> {
        use Operator::{Equal, Matches, MatchesNot, NotEqual};
        let Expr::Binary { op: op @ (Equal | NotEqual | Matches | MatchesNot), left, right } = expr
        else {
            return None;
        };

        let compared = |field: &'e Expr, other: &'e Expr| {
            let Expr::Name { name, cast: None } = field else { return None };
            let Some(NameRole::Field(kind)) = scope.column(name) else { return None };
            let is_text = match other {
                Expr::Name { name, cast } => !matches!(scope.role(name, *cast), NameRole::Field(_)),
                _ => matches!(other, Expr::Text(_) | Expr::Regex(_)),
            };
            is_text.then_some(Self { name, kind, op: *op, other })
        };
        compared(left, right).or_else(|| compared(right, left))
    }

    /// Whether the comparison must test the tag too. This asks the cluster only if that test would
    /// be wrong or costly without such a tag.
    fn may_mean_tag(
        &self,
        place: ComparisonPlace,
        is_short: bool,
        scope: &SelectScope,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<bool, Error> {
        let is_text = self.kind == FieldType::String;

        // A subquery's column brings the tag's values along, under any name.
        if !is_text && scope.has_only_subqueries() {
            return Ok(true);
        }
        if is_short && self.fails_without_tag() {
            // In a column, a field of strings falls back to its tag by itself.
            return Ok(place == ComparisonPlace::Where || !is_text);
        }
        scope.is_shared(self.name, expansion)
    }

    /// Whether the comparison is known to be false for the empty text, which is the value of a
    /// missing tag.
    fn fails_without_tag(&self) -> bool {
        let is_negated = matches!(self.op, Operator::NotEqual | Operator::MatchesNot);
        match self.other {
            Expr::Text(text) => text.is_empty() == is_negated,
            Expr::Regex(pattern) if pattern.text().len() <= SHORT_BYTES => {
                pattern.finds(b"") == is_negated
            }
            _ => false,
        }
    }

    /// Turns `x = 'a'` into `x::field = 'a' OR (x::tag = 'a' AND the row lacks x::field)`.
    fn of_field_or_tag(&self) -> Expr {
        let of = |cast| Expr::binary(self.op, self.subject(cast), self.other.clone());
        Expr::Or(vec![of(Cast::Field), Expr::And(vec![of(Cast::Tag), self.lacks_field()])])
    }

    /// Returns a condition for the rows that lack the field. InfluxQL has no test for null, but
    /// only a null is neither equal nor unequal to a constant of its type.
    fn lacks_field(&self) -> Expr {
        let constant = match self.kind {
            FieldType::String => Expr::Text(String::new()),
            FieldType::Boolean => Expr::Boolean(false),
            _ => Expr::Integer(0),
        };
        let tests = [Operator::Equal, Operator::NotEqual]
            .map(|op| Expr::binary(op, self.subject(Cast::Field), constant.clone()));
        Expr::binary(Operator::Equal, Expr::Or(tests.into()), Expr::Boolean(false))
    }

    fn subject(&self, cast: Cast) -> Expr {
        Expr::Name { name: self.name.to_owned(), cast: Some(cast) }
    }
}
