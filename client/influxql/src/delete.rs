//! Runs `DELETE`, `DROP SERIES` and `DROP MEASUREMENT`.
//!
//! Invariants: nothing is deleted unless the whole condition is understood as one on tags and time. A missing tag has
//! the empty value, so any other name that was taken for a tag could select every series. Deleting from a measurement
//! that does not exist is no error. A statement without a condition drops its measurements, because InfluxDB
//! forgets a measurement with its last series.

use std::ops::Range;

use quorate_client::{Client, Level, admin::DeleteQuery};
use quorate_protocol::{
    map::{Database, Measurement},
    select::Condition,
};

use crate::{
    ast::{Cast, Delete, DeleteKind, Expr, Operator},
    engine::Context,
    error::Error,
    plan::{self, is_time},
    source::{self, Source},
};

pub(crate) async fn run(
    client: &Client,
    statement: &Delete,
    context: &Context,
) -> Result<(), Error> {
    // An older map could lack a measurement, which would then keep its points.
    client.confirm(Level::Quorum).await?;
    let map = client.map();
    let database = source::database(&map, context.database.as_deref())?;
    let measurements = selected(database, statement);
    let Some(condition) = &statement.condition else {
        for measurement in measurements {
            client.admin().drop_measurement(&database.name, &measurement.name).await?;
        }
        return Ok(());
    };
    let (times, tags) = filter(statement.kind, condition, &measurements, context.now)?;
    if times.is_empty() {
        return Ok(());
    }
    let query = DeleteQuery::all(&database.name).condition(tags).range(times);
    if statement.from.is_empty() {
        client.admin().delete(&query).await?;
        return Ok(());
    }
    for measurement in measurements {
        client.admin().delete(&query.clone().measurement(&measurement.name)).await?;
    }
    Ok(())
}

fn selected<'d>(database: &'d Database, statement: &Delete) -> Vec<&'d Measurement> {
    let is_selected = |measurement: &&Measurement| {
        let name = String::from_utf8_lossy(&measurement.name);
        statement.from.is_empty() || statement.from.iter().any(|from| from.matches(&name))
    };
    database.measurements.iter().map(|it| &**it).filter(is_selected).collect()
}

/// The times and the series that a `WHERE` selects in these measurements.
fn filter(
    kind: DeleteKind,
    condition: &Expr,
    measurements: &[&Measurement],
    now: i64,
) -> Result<(Range<i64>, Condition), Error> {
    let is_field = |expr: &Expr| match expr {
        Expr::Name { cast: Some(cast), .. } => *cast != Cast::Tag,
        Expr::Name { name, .. } => {
            measurements.iter().any(|measurement| measurement.field(name.as_bytes()).is_some())
        }
        _ => false,
    };
    let is_measurement =
        |expr: &Expr| matches!(expr, Expr::Name { name, cast: None } if name == "_name");
    let refusal = if kind == DeleteKind::Series && condition.find(&is_time).is_some() {
        "DROP SERIES doesn't support time in WHERE clause; DELETE does".to_owned()
    } else if let Some(field) = condition.find(&is_field) {
        format!(
            "fields not supported in WHERE clause during deletion: {field}; select by tags and time"
        )
    } else if condition.find(&is_measurement).is_some() {
        "_name is not supported in WHERE clause during deletion; name measurements behind FROM"
            .to_owned()
    } else if let Some(comparison) = condition.find(&misuses_tag) {
        format!(
            "cannot delete by {comparison}; compare a tag with = or != to a text in single quotes, or with =~ or !~ to a /regex/"
        )
    } else {
        let (times, tags) = plan::series_filter(Some(condition), now)?;
        return Ok((times, tags.unwrap_or_default()));
    };
    Err(Error::statement(refusal))
}

/// Whether an expression compares a tag with another name or a number, or by order. Its author has meant something else.
fn misuses_tag(expr: &Expr) -> bool {
    use Operator::{Equal, Matches, MatchesNot, NotEqual};
    let Expr::Binary { op, left, right } = expr else { return false };
    let is_tag = |side: &Expr| matches!(side, Expr::Name { .. }) && !is_time(side);
    let is_text = |side: &Expr| matches!(side, Expr::Text(_) | Expr::Regex(_));
    let is_sound =
        matches!(op, Equal | NotEqual | Matches | MatchesNot) && (is_text(left) || is_text(right));
    (is_tag(left) || is_tag(right)) && !is_sound
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{id::FieldId, map::Field, schema::FieldType};

    use super::*;
    use crate::{Bound, Statement, parse};

    fn filter_of(text: &str) -> Result<(Range<i64>, Condition), String> {
        let Statement::Delete(statement) = parse(text, &Bound::default()).unwrap().remove(0) else {
            panic!("{text} deletes nothing");
        };
        let fields = vec![Field { id: FieldId(1), name: "note".into(), kind: FieldType::String }];
        let cpu = Measurement { name: "cpu".into(), fields };
        filter(statement.kind, &statement.condition.unwrap(), &[&cpu], 100)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn tags_and_times_select_what_is_deleted() {
        let found = filter_of("DELETE WHERE note::tag != 'a' AND time > 5 AND time <= now()");
        assert_eq!(found, Ok((6..101, !Condition::tag("note", "a"))));
    }

    #[test]
    fn a_condition_that_would_not_select_what_it_says_is_refused() {
        for (text, words) in [
            ("DELETE WHERE note != 'keep'", "fields not supported"),
            ("DELETE WHERE other::field != 'keep'", "fields not supported"),
            ("DELETE WHERE _name != 'cpu'", "behind FROM"),
            ("DELETE WHERE host = \"web1\"", "single quotes"),
            ("DELETE WHERE rack = 5", "single quotes"),
            ("DELETE WHERE host > 'a'", "single quotes"),
            ("DELETE WHERE time < 5 OR host = 'a'", "OR cannot join"),
            ("DELETE WHERE host", "invalid condition"),
            ("DROP SERIES WHERE time < 5", "doesn't support time"),
        ] {
            let error = filter_of(text).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
