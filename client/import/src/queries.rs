//! Copies the continuous queries of InfluxDB, and lists its subscriptions.
//!
//! Invariant: a query starts where InfluxDB's results end, and only after the points are copied. So it never replaces a
//! result of InfluxDB, whose source may have expired, and never computes a window from half of its points.

use std::convert::Infallible;

use quorate_influxql::{
    Engine, Limits, Schedule,
    admin::{Admin, Command, ContinuousQuery, SubscriptionName},
};
use quorate_protocol::definition::Edit;

use crate::{
    catalog,
    error::Error,
    options::Event,
    plan::{Plan, Table},
    tasks::Sides,
};

/// The fields of each target that are asked for their last value.
const ASKED_FIELDS: usize = 2;

/// A continuous query, with the names that it has in Quorate.
#[derive(Debug)]
pub(crate) struct Query(ContinuousQuery);

fn not_copied(sides: &Sides, (name, database): (&str, &str), why: &dyn std::fmt::Display) {
    let text =
        format!("the continuous query {name:?} of database {database:?} is not copied: {why}");
    sides.options.emit(Event::Warning(&text));
}

/// Reads the queries of the planned databases, in the order of their creation.
pub(crate) async fn read(sides: &Sides, plan: &Plan) -> Result<Vec<Query>, Error> {
    let Some(first) = plan.schemas.first() else { return Ok(Vec::new()) };
    let mut answer = sides.influx.query(&first.source, "SHOW CONTINUOUS QUERIES").await?;
    let mut queries = Vec::new();
    while let Some(row) = answer.next().await? {
        let Some(own) = plan.schemas.iter().find(|it| it.source.as_bytes() == row.name) else {
            continue;
        };
        let mut query = match ContinuousQuery::parse(&row.text(1)?) {
            Ok(query) => ContinuousQuery { database: own.name.clone(), ..query },
            Err(error) => {
                not_copied(sides, (&row.text(0)?, &own.source), &error);
                continue;
            }
        };
        let Ok(()) = query.change_places(|database, policy| {
            let name = database.as_ref().unwrap_or(&own.source);
            if let Some(schema) = plan.schemas.iter().find(|it| it.source == *name) {
                let found = schema
                    .policies
                    .iter()
                    .find(|it| policy.as_ref().is_none_or(|name| it.source == *name));
                *policy = found.map(|it| it.spec.name.clone()).or(policy.take());
                *database = Some(schema.name.clone());
            }
            Ok::<_, Infallible>(())
        });
        queries.push(Query(query));
    }
    Ok(queries)
}

/// Returns where each query starts. If InfluxDB has gone on since an earlier import, this also drops that import's queries,
/// for which the points to come would be late ones.
pub(crate) async fn prepare(
    sides: &Sides,
    plan: &Plan,
    queries: &[Query],
) -> Result<Vec<Option<i64>>, Error> {
    let mut starts = Vec::new();
    for Query(query) in queries {
        starts.push(sides.retry(|| end_of_results(sides, plan, query)).await?);
    }
    if queries.is_empty() {
        return Ok(starts);
    }
    let admin = sides.client.admin();
    let known = sides.retry(|| async { Ok(admin.definitions().await?) }).await?;
    let earlier = queries.iter().zip(&starts).filter_map(|(Query(query), start)| {
        let text = query.to_string();
        Some((query, start, known.queries().find(|it| it.text == text)?.from))
    });
    let earlier = Vec::from_iter(earlier);
    // They go together, so that they come back in their order.
    if known.is_admin && earlier.iter().any(|(_, start, from)| **start > Some(*from)) {
        for (ContinuousQuery { database, name, .. }, ..) in earlier {
            let edit = || Edit::DropQuery { database: database.clone(), name: name.clone() };
            sides.retry(|| async { Ok(admin.define(edit()).await?) }).await?;
        }
    }
    Ok(starts)
}

/// The end of the last finished window that InfluxDB has written, if it has written any.
async fn end_of_results(
    sides: &Sides,
    plan: &Plan,
    query: &ContinuousQuery,
) -> Result<Option<i64>, Error> {
    let (Some(target), Ok(schedule)) = (&query.select.into, Schedule::of(query)) else {
        return Ok(None);
    };
    let is_target = |table: &&std::sync::Arc<Table>| {
        let (place, name) = (&table.target, &table.target.measurement);
        let is_read = || query.sources().iter().any(|source| source.name.matches(name));
        (Some(&place.database), Some(&place.policy))
            == (target.database.as_ref(), target.policy.as_ref())
            && target.measurement.as_ref().map_or_else(is_read, |own| own == name)
    };
    let (open, mut end) = (schedule.window(sides.options.now()).start, None);
    for table in plan.tables.iter().filter(is_target) {
        // Others may write into the same measurement, so the fields that the query names are the best witnesses.
        let is_named =
            |name: &str| query.select.fields.iter().any(|it| it.alias.as_deref() == Some(name));
        let has_named = table.fields.iter().any(|field| is_named(&field.source));
        for field in
            table.fields.iter().filter(|it| !has_named || is_named(&it.source)).take(ASKED_FIELDS)
        {
            let last = catalog::last_time(sides, table, field)
                .await
                .map_err(|error| table.explain(error))?;
            end = end.max(last.map(|time| schedule.window(time).end.min(open)));
            if end == Some(open) {
                return Ok(end);
            }
        }
    }
    Ok(end)
}

/// Creates the queries. One that the cluster refuses is a warning.
pub(crate) async fn create(
    sides: &Sides,
    queries: &[Query],
    starts: &[Option<i64>],
) -> Result<(), Error> {
    let (engine, mut created) = (Engine::new(sides.client.clone(), Limits::default()), 0);
    for (Query(query), start) in queries.iter().zip(starts) {
        let attempt = || async {
            match engine.create_continuous_query(query, sides.options.now(), *start).await {
                Err(quorate_influxql::Error::Cluster(error))
                    if error.retryable() || error.blocked().is_some() =>
                {
                    Err(error.into())
                }
                outcome => Ok(outcome),
            }
        };
        match sides.retry(attempt).await? {
            Ok(()) => created += 1,
            Err(error) => not_copied(sides, (&query.name, &query.database), &error),
        }
    }
    if created > 0 {
        let note = format!(
            "continuous queries ({created}) go on where InfluxDB's results end; see 'quorate cq ls'"
        );
        sides.options.emit(Event::Note(&note));
    }
    Ok(())
}

/// Prints the statement for each subscription. None is created, because its destination would get every point twice.
pub(crate) async fn list_subscriptions(sides: &Sides, plan: &Plan) -> Result<(), Error> {
    let (mut answer, mut statements) =
        (sides.influx.query("", "SHOW SUBSCRIPTIONS").await?, String::new());
    while let Some(row) = answer.next().await? {
        let Some(schema) = plan.schemas.iter().find(|it| it.source.as_bytes() == row.name) else {
            continue;
        };
        let policy = row.text(0)?;
        let policy = schema
            .policies
            .iter()
            .find(|it| it.source == policy)
            .map_or(policy, |it| it.spec.name.clone());
        let statement = Command::Admin(Admin::CreateSubscription {
            place: SubscriptionName { name: row.text(1)?, database: schema.name.clone(), policy },
            to_all: row.text(2)? == "ALL",
            destinations: (3..row.cells.len()).map(|at| row.text(at)).collect::<Result<_, _>>()?,
        });
        statements += &format!("\n  {statement}");
    }
    if !statements.is_empty() {
        sides.options.emit(Event::Note(&format!(
            "subscriptions are not copied. Kapacitor creates its own; for others, run these in 'quorate ql' once the \
             senders have switched:{statements}"
        )));
    }
    Ok(())
}
