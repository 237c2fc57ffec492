//! Runs `SHOW MEASUREMENTS ON db.rp`, `ON db.*` and `ON *.*`, which list the measurements of each
//! policy.
//!
//! Invariants: as in InfluxDB 1.12, the answer is one series, and `LIMIT` and `OFFSET` count the
//! rows of all policies together. The condition tests a measurement by the tags that it has in the
//! policy. `ON *.*` leaves out the databases that the caller may not read.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, stream};
use quorate_protocol::{
    batch::Values,
    map::{ClusterMap, Database, Policy},
};

use super::{LIST_ROWS, enforce_limits, heading, measurement_names, scope::ShowScope};
use crate::{
    admin::PolicyMeasurements,
    ast::{Page, Show},
    engine::Context,
    error::Error,
    limits::{Budget, Held},
    result::{Chunk, Chunks},
    source::{self, Source},
};

const COLUMNS: [&str; 3] = ["name", "database", "retention policy"];

/// A measurement, its database and its policy. The texts are shared with the map and with other
/// rows.
type PolicyMeasurementRow = [Bytes; 3];

pub(crate) fn run(
    source: Arc<dyn Source>,
    statement: Arc<PolicyMeasurements>,
    context: Context,
    budget: Budget,
) -> Chunks {
    let source = budget.reading(source);
    let chunks = start(source, statement, context, budget.clone()).try_flatten_stream();
    enforce_limits(chunks.boxed(), budget)
}

async fn start(
    source: Arc<dyn Source>,
    statement: Arc<PolicyMeasurements>,
    mut context: Context,
    budget: Budget,
) -> Result<Chunks, Error> {
    source.confirm(context.level).await?;
    let map = source.map();

    let page = statement.show.rows;
    let most = page.limit.map_or(usize::MAX, |limit| limit.saturating_add(page.offset));
    let unpaged = Show { rows: Page::default(), ..Show::clone(&statement.show) };

    let mut held = budget.hold();
    let mut rows = Vec::<PolicyMeasurementRow>::new();
    for (database, policy) in policies(&map, &statement, &context)? {
        if rows.len() >= most {
            break;
        }

        context.database = Some(database.name.clone());
        let source = Arc::clone(&source);
        let mut scope =
            ShowScope::new(source, Arc::clone(&map), &unpaged, &context, budget.clone()).await?;
        scope.keep_to(policy).await?;
        let names = measurement_names(&scope, &mut budget.hold()).await?;

        // A vector may have twice the capacity that it needs.
        held.reserve(2 * (rows.len() + names.len()) * size_of::<PolicyMeasurementRow>()).await?;
        let database = Bytes::from(database.name.clone());
        let policy = Bytes::from(policy.name.clone());
        rows.extend(names.into_iter().map(|name| [name, database.clone(), policy.clone()]));
    }

    Ok(table(page.of(rows), held))
}

/// The policies that a statement covers, in the order of their creation. As in InfluxDB, a missing
/// policy is no error.
fn policies<'m>(
    map: &'m ClusterMap,
    statement: &PolicyMeasurements,
    context: &Context,
) -> Result<Vec<(&'m Database, &'m Policy)>, Error> {
    let databases: Vec<&Database> = match &statement.database {
        Some(name) => vec![source::database(map, Some(name))?],
        None => {
            let may_read = |name: &str| (context.visible)(name) && (context.readable)(name);
            let all = map.databases.iter().map(|database| &**database);
            all.filter(|database| may_read(&database.name)).collect()
        }
    };

    let mut policies = Vec::new();
    for database in databases {
        match &statement.policy {
            None => policies.extend(database.policies.iter().map(|policy| (database, &**policy))),
            Some(name) => {
                if let Ok(policy) = source::policy(database, Some(name)) {
                    policies.push((database, policy));
                }
            }
        }
    }
    Ok(policies)
}

/// Returns the chunks of the answer. The memory of the rows stays charged until they have been
/// sent.
fn table(
    mut rows: impl Iterator<Item = PolicyMeasurementRow> + Send + 'static,
    held: Held,
) -> Chunks {
    let series = Arc::new(heading(Some(b"measurements"), &COLUMNS));
    let chunks = (0..).map_while(move |at: usize| {
        let rows: Vec<PolicyMeasurementRow> = rows.by_ref().take(LIST_ROWS).collect();
        if rows.is_empty() {
            return None;
        }

        let column = |at: usize| Values::String(rows.iter().map(|row| row[at].clone()).collect());
        let columns = (0..COLUMNS.len()).map(|at| column(at).into()).collect();
        let series = Arc::clone(&series);
        Some(Ok::<_, Error>(Chunk { series, continues: at > 0, columns, ..Chunk::default() }))
    });
    stream::iter(chunks).inspect(move |_| _ = held.bytes()).boxed()
}
