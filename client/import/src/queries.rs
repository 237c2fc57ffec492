//! Copies the continuous queries of InfluxDB, and lists its subscriptions.
//!
//! Invariant: a query starts where the copied results end, and only after the points are copied. So
//! it never replaces a result of InfluxDB, whose source may have expired.

use std::{convert::Infallible, fmt, sync::Arc, time::Duration};

use quorate_client::{admin::Definitions, error::Code};
use quorate_influxql::{
    Engine, Limits, Schedule,
    admin::{Admin, Command, ContinuousQuery, SubscriptionName},
    ast::{self, Expr},
    continuous::{self, Relations},
};
use quorate_protocol::definition::{self, Edit};
use tokio::time::sleep;

use crate::{
    error::Error,
    options::Event,
    plan::{ImportPlan, PlannedField, PlannedTable},
    source::PlacedSubscription,
    tasks::ImportContext,
};

/// How long the import waits for the gateways to notice that a query was dropped.
const DROP_PROPAGATION_WAIT: Duration = Duration::from_secs(1);

/// A continuous query, with the names that it has in Quorate.
#[derive(Debug)]
pub(crate) struct ImportedQuery {
    pub(crate) statement: ContinuousQuery,
    pub(crate) parsed: Arc<continuous::Query>,
    /// Its dependencies on the other queries of the import.
    pub(crate) relations: Relations,
}

/// The queries that the cluster already had before this run.
pub(crate) struct ExistingQueries {
    /// For each query of the import, the start of its first window in the cluster, if the cluster
    /// had that query.
    pub(crate) first_window_starts: Vec<Option<i64>>,
    /// Whether this run has dropped those queries, to create them again with a later start.
    pub(crate) are_dropped: bool,
}

impl ImportedQuery {
    pub(crate) fn schedule(&self) -> &Schedule {
        &self.parsed.schedule
    }

    /// Finds the same query among the cluster's definitions.
    pub(crate) fn find_among<'k>(
        &self,
        known: &'k Definitions,
    ) -> Option<&'k definition::ContinuousQuery> {
        let text = self.statement.to_string();
        known.queries().find(|query| query.text.eq_ignore_ascii_case(&text))
    }

    pub(crate) fn reads(&self, PlannedTable { target, .. }: &PlannedTable) -> bool {
        self.statement.sources().iter().any(|source| {
            source.database.as_ref() == Some(&target.database)
                && source.policy.as_ref() == Some(&target.policy)
                && source.name.matches(&target.measurement)
        })
    }

    /// The measurement of its results, or none for `:MEASUREMENT`.
    pub(crate) fn measurement(&self) -> Option<&String> {
        self.statement.select.into.as_ref().and_then(|into| into.measurement.as_ref())
    }

    /// Whether its results go into this field.
    pub(crate) fn writes(
        &self,
        PlannedTable { target, .. }: &PlannedTable,
        field: &PlannedField,
    ) -> bool {
        let select = &self.statement.select;
        let (database, policy) = self.parsed.target();
        let name = &target.measurement;
        let is_read = || self.statement.sources().iter().any(|source| source.name.matches(name));
        (database, policy) == (&target.database, &target.policy)
            && self.measurement().map_or_else(is_read, |own| own == name)
            && select.fields.iter().any(|column| gives_name(column, &field.source))
    }
}

impl fmt::Display for ImportedQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ContinuousQuery { name, database, .. } = &self.statement;
        write!(f, "the continuous query {name:?} of database {database:?}")
    }
}

/// Whether a column of a `SELECT` can produce a result field of this name. A wildcard appends the
/// name of a field, and a repeated name gets a number.
fn gives_name(column: &ast::Field, name: &str) -> bool {
    fn name_of(expr: &Expr) -> String {
        match expr {
            Expr::Name { name, .. } | Expr::Call { name, .. } => name.clone(),
            _ => {
                let names = expr.children().map(name_of).filter(|name| !name.is_empty());
                names.collect::<Vec<_>>().join("_")
            }
        }
    }
    let own = column.alias.clone().unwrap_or_else(|| name_of(&column.expr));
    let is_pattern = |expr: &Expr| matches!(expr, Expr::Wildcard(_) | Expr::Regex(_));
    let suffix = name.strip_prefix(&own).and_then(|rest| rest.strip_prefix('_'));
    if column.expr.find(&is_pattern).is_some() {
        return suffix.is_some();
    }
    name == own
        || (column.alias.is_none() && suffix.is_some_and(|suffix| suffix.parse::<u32>().is_ok()))
}

/// Returns the indexes of the queries in topological order, each after the queries that feed it.
pub(crate) fn in_order(queries: &[ImportedQuery]) -> Vec<usize> {
    let mut order = Vec::new();
    let mut is_placed = vec![false; queries.len()];
    // Every cycle has a query that counts as reading its own results, so some query is always
    // ready.
    while let Some(at) = (0..queries.len()).find(|at| {
        let Relations { upstream, reads_itself, .. } = &queries[*at].relations;
        !is_placed[*at] && (*reads_itself || upstream.iter().all(|feeder| is_placed[*feeder]))
    }) {
        is_placed[at] = true;
        order.push(at);
    }
    order
}

/// Separates the engine's temporary errors, which become the outer error, from its final answers.
pub(crate) fn split_temporary_errors<T>(
    outcome: Result<T, quorate_influxql::Error>,
) -> Result<Result<T, quorate_influxql::Error>, Error> {
    match outcome {
        Err(quorate_influxql::Error::Cluster(error)) if error.blocked().is_some() => {
            Err(error.into())
        }
        Err(error) if error.retryable() => {
            Err(quorate_client::Error::refused(Code::Unavailable, error.to_string()).into())
        }
        outcome => Ok(outcome),
    }
}

fn not_copied(context: &ImportContext, name: &str, database: &str, why: &dyn fmt::Display) {
    let text =
        format!("the continuous query {name:?} of database {database:?} is not copied: {why}");
    context.options.emit(Event::Warning(&text));
}

/// Reads the queries of the planned databases, in the order of their creation.
pub(crate) async fn read(
    context: &ImportContext,
    plan: &ImportPlan,
) -> Result<Vec<ImportedQuery>, Error> {
    let Some(first) = plan.schemas.first() else { return Ok(Vec::new()) };

    let mut queries = Vec::new();
    for (database, listed) in context.source.queries(&first.source).await? {
        let Some(own) = plan.schemas.iter().find(|schema| schema.source == database) else {
            continue;
        };

        let mut query = match ContinuousQuery::parse(&listed.text) {
            Ok(query) => ContinuousQuery { database: own.name.clone(), ..query },
            Err(error) => {
                not_copied(context, &listed.name, &own.source, &error);
                continue;
            }
        };

        // Give each database and policy in the query its name in Quorate. A missing policy becomes
        // the default policy, which comes first.
        let Ok(()) = query.change_places(|database, policy| {
            let name = database.as_ref().unwrap_or(&own.source);
            if let Some(schema) = plan.schemas.iter().find(|schema| schema.source == *name) {
                let found = schema
                    .policies
                    .iter()
                    .find(|candidate| policy.as_ref().is_none_or(|name| candidate.source == *name));
                *policy = found.map(|found| found.spec.name.clone()).or(policy.take());
                *database = Some(schema.name.clone());
            }
            Ok::<_, Infallible>(())
        });

        match continuous::Query::parse(&query.to_string()) {
            Ok(parsed) => queries.push((query, Arc::new(parsed))),
            Err(error) => not_copied(context, &query.name, &own.source, &error),
        }
    }

    let relations = Relations::of(&queries.iter().map(|(_, parsed)| &**parsed).collect::<Vec<_>>());
    let all = queries.into_iter().zip(relations);
    Ok(all
        .map(|((statement, parsed), relations)| ImportedQuery { statement, parsed, relations })
        .collect())
}

/// Drops the queries of an earlier import if InfluxDB has received more points since then. Those
/// queries would treat the points that are about to be copied as late points. `takeovers` has the
/// time from which Quorate computes each query.
pub(crate) async fn prepare(
    context: &ImportContext,
    queries: &[ImportedQuery],
    takeovers: &[Option<i64>],
) -> Result<ExistingQueries, Error> {
    let admin = context.client.admin();
    let known = context.retry(|| async { Ok(admin.definitions().await?) }).await?;
    let starts: Vec<_> = queries.iter().map(|query| Some(query.find_among(&known)?.from)).collect();
    let are_dropped = known.is_admin
        && starts.iter().zip(takeovers).any(|(from, takeover)| from.is_some() && takeover > from);
    if are_dropped {
        // The queries are dropped together, so that they are created again in their original order.
        for ((query, from), takeover) in queries.iter().zip(&starts).zip(takeovers) {
            let ContinuousQuery { database, name, .. } = &query.statement;
            let edit = || Edit::DropQuery { database: database.clone(), name: name.clone() };
            // A query without a start is not dropped. It would be created again at the current
            // window and leave a gap, and no points are copied for it anyway.
            if from.is_some() && takeover.is_some() {
                context.retry(|| async { Ok(admin.define(edit()).await?) }).await?;
            }
        }
        sleep(DROP_PROPAGATION_WAIT).await;
    }
    Ok(ExistingQueries { first_window_starts: starts, are_dropped })
}

/// Creates the queries, and returns for each whether the cluster now has it. A refused query causes
/// a warning.
pub(crate) async fn create(
    context: &ImportContext,
    queries: &[ImportedQuery],
    takeovers: &[Option<i64>],
) -> Result<Vec<bool>, Error> {
    let engine = Engine::new(context.client.clone(), Limits::default());
    let mut created = Vec::new();
    for (ImportedQuery { statement: query, .. }, start) in queries.iter().zip(takeovers) {
        let attempt = || async {
            split_temporary_errors(
                engine.create_continuous_query(query, context.options.now(), *start).await,
            )
        };
        let outcome = context.retry(attempt).await?;
        if let Err(error) = &outcome {
            not_copied(context, &query.name, &query.database, error);
        }
        created.push(outcome.is_ok());
    }
    if let count @ 1.. = created.iter().filter(|is_created| **is_created).count() {
        let note = format!(
            "Quorate now runs InfluxDB's continuous queries ({count}), and computes the windows after \
             InfluxDB's last results; see 'quorate cq ls'"
        );
        context.options.emit(Event::Note(&note));
    }
    Ok(created)
}

/// Prints the statement for each subscription. None is created, because its destination would get
/// every point twice.
pub(crate) async fn list_subscriptions(
    context: &ImportContext,
    plan: &ImportPlan,
) -> Result<(), Error> {
    let mut statements = String::new();
    for PlacedSubscription { database, policy, subscription } in
        context.source.subscriptions().await?
    {
        let Some(schema) = plan.schemas.iter().find(|schema| schema.source == database) else {
            continue;
        };

        let policy = schema
            .policies
            .iter()
            .find(|candidate| candidate.source == policy)
            .map_or(policy, |found| found.spec.name.clone());
        let statement = Command::Admin(Admin::CreateSubscription {
            place: SubscriptionName {
                name: subscription.name,
                database: schema.name.clone(),
                policy,
            },
            to_all: subscription.to_all,
            destinations: subscription.destinations,
        });
        statements += &format!("\n  {statement}");
    }

    if !statements.is_empty() {
        context.options.emit(Event::Note(&format!(
            "subscriptions are not copied. Kapacitor creates its own; for others, run these in 'quorate ql' once the \
             senders have switched:{statements}"
        )));
    }
    Ok(())
}
