//! Finds a `CASE` in a continuous query that can turn from a value into null.
//!
//! Invariant: a query never stores a null, so the value of an earlier run stays if a late point
//! makes the column null.

use crate::{
    ast::{Expr, Select},
    plan::is_scalar,
    syntax::{additions::COALESCE, shorten},
};

/// Returns why the statement of a continuous query may keep outdated values, if it may.
pub(super) fn reason(select: &Select) -> Option<String> {
    let case = in_select(select)?;
    Some(shorten(format_args!(
        "{case} can be null, and a null is not stored, so an old value would stay if a late point \
         changes the outcome. Give the CASE an ELSE with a value, as in CASE WHEN mean(t) > 30 \
         THEN 1 ELSE 0 END"
    )))
}

fn in_select(select: &Select) -> Option<&Expr> {
    // A late point changes no other point, so a `CASE` on single stored points keeps its outcome.
    let reads_rows = |expr: &Expr| matches!(expr, Expr::Call { name, .. } if !is_scalar(name));
    let has_subquery = select.subqueries().next().is_some();
    let columns = select.fields.iter().map(|field| &field.expr);
    let mut changing = columns.filter(|column| has_subquery || column.find(&reads_rows).is_some());

    changing.find_map(nullable_case).or_else(|| select.subqueries().find_map(in_select))
}

/// Finds a `CASE` that can choose null, and so make the whole expression null.
fn nullable_case(expr: &Expr) -> Option<&Expr> {
    let is_null = |value: &Expr| matches!(value, Expr::Name { name, cast: None } if name.eq_ignore_ascii_case("null"));

    match expr {
        Expr::Case(branches) => {
            let mut values = branches.iter().map(|branch| &branch.value);
            let lacks_else = branches.iter().all(|branch| branch.condition.is_some());
            if lacks_else || values.clone().any(is_null) {
                Some(expr)
            } else {
                values.find_map(nullable_case)
            }
        }
        Expr::Call { name, arguments } if name == COALESCE => nullable_case(arguments.last()?),
        Expr::Call { name, .. } if !is_scalar(name) => None,
        _ => expr.children().find_map(nullable_case),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::ContinuousQuery;

    #[test]
    fn only_a_case_that_a_late_point_can_make_null_is_found() {
        for (select, is_found) in [
            ("CASE WHEN mean(kwh) > 3 THEN 1 END INTO t FROM meter", true),
            ("2 * CASE WHEN mean(kwh) > 3 THEN 1 ELSE null END INTO t FROM meter", true),
            (
                "max(x) INTO t FROM (SELECT CASE WHEN mean(kwh) > 3 THEN 1 END AS x FROM meter)",
                true,
            ),
            ("CASE WHEN mean(kwh) > 3 THEN 1 ELSE 0 END INTO t FROM meter", false),
            ("coalesce(CASE WHEN mean(kwh) > 3 THEN 1 END, 0) INTO t FROM meter", false),
            ("mean(x) INTO t FROM (SELECT CASE WHEN kwh > 3 THEN kwh END AS x FROM meter)", false),
        ] {
            let text = format!(
                "CREATE CONTINUOUS QUERY c ON db BEGIN SELECT {select} GROUP BY time(1m) END"
            );
            let query = ContinuousQuery::parse(&text).unwrap();
            assert_eq!(reason(&query.select).is_some(), is_found, "{select}");
        }
    }
}
