//! Gives a missing tag the same meaning in `CASE` and `coalesce`, wherever they appear.
//!
//! InfluxQL reads a missing tag as the empty text in `WHERE`, and as null in a column. A name that
//! is no field may be such a tag.
//!
//! Invariant: a missing tag is null as a value of `CASE` or `coalesce`, and the empty text where a
//! condition of `CASE` compares it with a text.

use std::borrow::Cow;

use super::{
    lower::is_scalar,
    scope::{NameRole, SelectScope},
    time::is_time,
};
use crate::{
    ast::{Expr, Operator},
    syntax::additions::{COALESCE, CaseBranch},
};

/// The clause in which an expression appears.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EnclosingClause {
    /// Missing tags are read as the empty text.
    Where,
    /// Missing tags are read as null.
    Column,
}

/// Returns the expression with the conversions of missing tags that its clause needs.
pub(super) fn converted<'e>(
    expr: &'e Expr,
    clause: EnclosingClause,
    scope: &SelectScope,
) -> Cow<'e, Expr> {
    if expr.find(&Expr::is_choice).is_none() {
        return Cow::Borrowed(expr);
    }

    let mut copy = expr.clone();
    convert(&mut copy, clause, scope);
    Cow::Owned(copy)
}

fn convert(expr: &mut Expr, clause: EnclosingClause, scope: &SelectScope) {
    let convert_value = |value: &mut Expr| {
        convert(value, clause, scope);
        if matches!(clause, EnclosingClause::Where) && may_be_tag(value, scope) {
            *value = null_if_empty(value);
        }
    };

    match expr {
        Expr::Case(branches) => {
            for CaseBranch { condition, value } in branches {
                convert_value(value);
                let Some(condition) = condition else { continue };
                convert(condition, clause, scope);
                if matches!(clause, EnclosingClause::Column) {
                    compare_as_in_where(condition, scope);
                }
            }
        }
        Expr::Call { name, arguments } if name == COALESCE => {
            arguments.iter_mut().for_each(convert_value);
        }
        // Leave aggregates unchanged, because their text identifies them. Their own `WHERE` is
        // converted when it is planned.
        Expr::Call { name, .. } if !is_scalar(name) => {}
        Expr::Call { arguments: parts, .. } | Expr::And(parts) | Expr::Or(parts) => {
            for part in parts.iter_mut() {
                convert(part, clause, scope);
            }
        }
        Expr::Binary { left, right, .. } => {
            convert(left, clause, scope);
            convert(right, clause, scope);
        }
        _ => {}
    }
}

/// Rewrites a condition, so that a missing tag compares with a text as the empty text.
fn compare_as_in_where(condition: &mut Expr, scope: &SelectScope) {
    let is_text = |side: &Expr| matches!(side, Expr::Text(_) | Expr::Regex(_));
    match condition {
        Expr::And(parts) | Expr::Or(parts) => {
            for part in parts.iter_mut() {
                compare_as_in_where(part, scope);
            }
        }
        Expr::Binary { left, right, .. } if may_be_tag(left, scope) && is_text(right) => {
            **left = empty_if_null(left);
        }
        Expr::Binary { left, right, .. } if is_text(left) && may_be_tag(right, scope) => {
            **right = empty_if_null(right);
        }
        _ => {}
    }
}

fn may_be_tag(expr: &Expr, scope: &SelectScope) -> bool {
    let Expr::Name { name, cast } = expr else { return false };
    !is_time(expr) && matches!(scope.role(name, *cast), NameRole::Tag | NameRole::Unknown)
}

/// Turns an empty tag value into null. No stored tag has an empty value, so this loses nothing.
fn null_if_empty(tag: &Expr) -> Expr {
    let is_present = Expr::binary(Operator::NotEqual, tag.clone(), Expr::Text(String::new()));
    Expr::Case(vec![CaseBranch { condition: Some(is_present), value: tag.clone() }])
}

fn empty_if_null(tag: &Expr) -> Expr {
    Expr::Call {
        name: COALESCE.to_owned(),
        arguments: vec![tag.clone(), Expr::Text(String::new())],
    }
}
