//! Runs `DELETE`, `DROP SERIES` and `DROP MEASUREMENT`.
//!
//! Invariants:
//!
//! - Nothing is deleted unless the whole condition tests only tags and time. A missing tag has the
//!   empty value, so mistaking another name for a tag could select every series.
//! - All checks come before the first deletion.
//! - Deleting from a measurement that does not exist is not an error.
//! - A statement without a condition drops its measurements, because InfluxDB forgets a measurement
//!   with its last series. A statement that is limited to one policy does not drop them.

mod measurements;
mod slips;

use std::{collections::HashSet, ops::Range};

use bytes::Bytes;
use quorate_client::{Client, Level, admin::DeleteQuery};
use quorate_protocol::{
    map::{Database, Measurement},
    select::Condition,
};

use crate::{
    ast::{Cast, Delete, DeleteKind, Expr, Operator},
    engine::Context,
    error::Error,
    loss::Loss,
    plan::{self, is_time},
    source::{self, Source},
};

/// A statement that has passed all checks.
struct CheckedDeletion {
    /// The points that the statement deletes in each of its measurements.
    query: DeleteQuery,
    /// The names of the measurements, ascending. `None` stands for all.
    names: Option<Vec<Bytes>>,
    /// Whether the statement drops the measurements.
    drops_measurements: bool,
}

impl CheckedDeletion {
    /// One query for each measurement, or one for all.
    fn queries(&self) -> impl Iterator<Item = DeleteQuery> {
        let each = self.names.iter().flatten().map(|name| self.query.clone().measurement(name));
        each.chain(self.names.is_none().then(|| self.query.clone()))
    }
}

/// Runs a deleting statement in `policy`, or in all policies if that is `None`.
pub(crate) async fn run(
    client: &Client,
    statement: &Delete,
    context: &Context,
    policy: Option<&str>,
) -> Result<(), Error> {
    let Some(deletion) = check(client, statement, context, policy).await? else { return Ok(()) };
    // Delete from several measurements with one record.
    if let Some(names @ [_, _, ..]) = deletion.names.as_deref() {
        return Ok(measurements::delete_together(client, &deletion, names, &statement.from).await?);
    }
    for query in deletion.queries() {
        match query.measurement.as_ref().filter(|_| deletion.drops_measurements) {
            Some(name) => client.admin().drop_measurement(&query.database, name).await?,
            None => client.admin().delete(&query).await?,
        };
    }
    Ok(())
}

/// Checks a statement, and returns what it would delete in `policy`, or in all policies if that is
/// `None`.
pub(crate) async fn loss(
    client: &Client,
    statement: &Delete,
    context: &Context,
    policy: Option<&str>,
) -> Result<Option<Loss>, Error> {
    Ok(check(client, statement, context, policy).await?.map(|deletion| {
        let queries = deletion.queries().collect();
        if deletion.drops_measurements {
            Loss::Measurements(queries)
        } else {
            Loss::Values(queries)
        }
    }))
}

/// Checks a statement and resolves its measurements and condition. Returns `None` if it selects
/// nothing.
async fn check(
    client: &Client,
    statement: &Delete,
    context: &Context,
    policy: Option<&str>,
) -> Result<Option<CheckedDeletion>, Error> {
    // An older map could lack a measurement, which would then keep its points.
    client.confirm(Level::Quorum).await?;
    let map = client.map();
    let database = source::database(&map, context.database.as_deref())?;
    let measurements = measurements::selected(database, &statement.from);

    let mut query = DeleteQuery::all(&database.name);
    if let Some(policy) = policy {
        check_policy(database, policy, statement.kind)?;
        query = query.policy(policy);
    }
    if let Some(condition) = &statement.condition {
        let (times, tags) = filter(statement.kind, condition, &measurements, context.now)?;
        query = query.condition(tags).range(times);
    }

    if query.from >= query.to || (measurements.is_empty() && !statement.from.is_empty()) {
        return Ok(None);
    }

    let drops_measurements = statement.condition.is_none() && policy.is_none();
    let has_names = drops_measurements || !measurements::is_all(&statement.from);
    let names = has_names
        .then(|| measurements.iter().map(|measurement| measurement.name.clone()).collect());
    let deletion = CheckedDeletion { query, names, drops_measurements };

    let condition = statement.condition.as_ref();
    if let Some(time) = condition.and_then(|condition| plan::doubtful_time(condition, context.now))
    {
        slips::check_start(client, &deletion, time).await?;
    }
    slips::check_tag_keys(client, &deletion, condition, &measurements).await?;
    if policy.is_none()
        && let Some(named) = context.policy.as_deref()
        && !named.is_empty()
    {
        slips::check_other_policies(client, &deletion, database, named).await?;
    }
    Ok(Some(deletion))
}

/// Checks that a statement can be limited to this policy.
fn check_policy(database: &Database, policy: &str, kind: DeleteKind) -> Result<(), Error> {
    // As in `DROP`, `autogen` never stands for the default policy, so that nothing is deleted under
    // another name.
    database.policy_named(Some(policy)).ok_or_else(|| Error::PolicyNotFound(policy.to_owned()))?;
    if kind == DeleteKind::Measurement {
        return Err(Error::statement(format!(
            "DROP MEASUREMENT applies to all retention policies, but the request selects the \
             policy {policy:?}. DELETE \
             FROM empties the measurement in that policy alone, and 'quorate drop-measurement' \
             drops it in all"
        )));
    }
    Ok(())
}

/// The times and the series that a `WHERE` selects in these measurements.
fn filter(
    kind: DeleteKind,
    condition: &Expr,
    measurements: &[&Measurement],
    now: i64,
) -> Result<(Range<i64>, Condition), Error> {
    let fields = measurements.iter().flat_map(|measurement| &measurement.fields);
    let fields: HashSet<&[u8]> = fields.map(|field| &field.name[..]).collect();
    let is_field = |expr: &Expr| match expr {
        Expr::Name { cast: Some(cast), .. } => *cast != Cast::Tag,
        Expr::Name { name, .. } => fields.contains(name.as_bytes()),
        _ => false,
    };
    let is_measurement =
        |expr: &Expr| matches!(expr, Expr::Name { name, cast: None } if name == "_name");

    let refusal = if kind == DeleteKind::Series && condition.find(&is_time).is_some() {
        "DROP SERIES doesn't support time in WHERE clause; DELETE does".to_owned()
    } else if let Some(field) = condition.find(&is_field) {
        format!(
            "fields not supported in WHERE clause during deletion: {field}; select by tags and time, or delete by value with 'quorate delete --where'"
        )
    } else if condition.find(&is_measurement).is_some() {
        "_name is not supported in WHERE clause during deletion; name measurements after FROM"
            .to_owned()
    } else if let Some(comparison) = condition.find(&compares_literals) {
        format!(
            "cannot delete by {comparison}, which compares two literals; write the name of a tag, or time, without quotes or in double quotes"
        )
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

/// Whether an expression is a comparison without a name, which holds for all points or for none.
fn compares_literals(expr: &Expr) -> bool {
    matches!(expr, Expr::Binary { op, .. } if op.compares())
        && expr.find(&|node| matches!(node, Expr::Name { .. })).is_none()
}

/// Whether an expression compares a tag with another name or a number, or by order. Such a
/// comparison is taken for a mistake.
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

    fn deletion(text: &str) -> Delete {
        let bound =
            Bound::read(r#"{"key": "host", "year": 2024, "seconds": 1704067200.5}"#).unwrap();
        let Statement::Delete(statement) = parse(text, &bound).unwrap().remove(0) else {
            panic!("{text} deletes nothing");
        };
        statement
    }

    fn filter_of(text: &str) -> Result<(Range<i64>, Condition), String> {
        let statement = deletion(text);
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
            ("DELETE WHERE _name != 'cpu'", "after FROM"),
            ("DELETE WHERE host = \"web1\"", "single quotes"),
            ("DELETE WHERE rack = 5", "single quotes"),
            ("DELETE WHERE host > 'a'", "single quotes"),
            ("DELETE WHERE time < 5 OR host = 'a'", "OR cannot join"),
            ("DELETE WHERE host", "invalid condition"),
            ("DROP SERIES WHERE time < 5", "doesn't support time"),
            ("DELETE WHERE 'time' > '2024-01-09'", "two literals"),
            ("DELETE WHERE 'host' !~ /a/", "two literals"),
            ("DELETE WHERE $key != 'a'", "two literals"),
            ("DELETE WHERE time > 5 AND (host = 'a' OR (1 + 1 = 2))", "two literals"),
            ("DROP SERIES WHERE host = 'a' AND 'rack' = 'b'", "two literals"),
        ] {
            let error = filter_of(text).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }

    #[test]
    fn a_time_near_the_epoch_is_doubted_unless_it_says_so() {
        let is_doubted = |condition: &str| {
            let statement = deletion(&format!("DELETE WHERE {condition}"));
            plan::doubtful_time(&statement.condition.unwrap(), 100).is_some()
        };
        for time in [
            "2024",
            "1704067200",
            "1704067200000",
            "1704067200000000",
            "2024-01-01",
            "31-12-2024",
            "1/2/2024",
            "2024.5",
            "$year",
            "$seconds",
            "1704067200 - 1h",
            "-1h",
        ] {
            assert!(is_doubted(&format!("time >= {time}")), "{time}");
            assert!(is_doubted(&format!("a = 'b' AND (({time}) < time AND c = 'd')")), "{time}");
        }
        for time in
            ["0", "0s", "5s", "'1970-01-02'", "now() - 5", "1704067200s", "1704067200000000000"]
        {
            assert!(!is_doubted(&format!("time > {time}")), "{time}");
        }
    }
}
