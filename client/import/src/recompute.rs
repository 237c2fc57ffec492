//! Recomputes the windows of continuous queries in which the senders switched from InfluxDB to
//! Quorate, using the points of both sides.
//!
//! The gateway would find most of these windows by itself, as windows with late points. But it may
//! not be running yet, and looks back only for a day. So the import does this work, and its exit
//! code covers it.
//!
//! Invariants: a query is computed after the queries that feed it. The computation follows the rule
//! for finished windows, so it replaces no correction, and no result whose source has lost points.
//! But like the copy, it replaces imported values, and brings deleted values back.

use std::ops::Range;

use futures_util::{StreamExt, TryStreamExt};
use quorate_influxql::{
    continuous::{Outcome, Overwrite, Saving, find},
    dates,
};
use quorate_protocol::{definition::Tally, shell};

use crate::{
    error::Error,
    options::{Event, Phase},
    precedence::is_imported,
    queries::{self, ExistingQueries, ImportedQuery},
    switch::QuerySwitchover,
    tasks::ImportContext,
};

/// The queries of an import, once its points are copied.
pub(crate) struct WindowRecomputation<'a> {
    pub(crate) context: &'a ImportContext,
    pub(crate) queries: &'a [ImportedQuery],
    pub(crate) switches: &'a [QuerySwitchover],
    pub(crate) earlier: ExistingQueries,
    /// Which of the queries the cluster has.
    pub(crate) created: &'a [bool],
}

/// The queries and windows that could not be computed.
#[derive(Default)]
pub(crate) struct RecomputeFailures {
    /// The positions of the queries that have failed.
    pub(crate) failed: Vec<usize>,
    pub(crate) obstacles: Vec<String>,
}

/// A query whose windows at the switch must be computed.
struct DueQuery {
    at: usize,
    /// See [`QuerySwitchover`].
    windows: Range<i64>,
    start: i64,
    /// The windows to compute.
    times: Range<i64>,
}

impl WindowRecomputation<'_> {
    /// Computes the windows of the queries that were created.
    pub(crate) async fn run(&self) -> Result<RecomputeFailures, Error> {
        let context = self.context;
        let due = self.due();
        let mut findings = RecomputeFailures::default();
        if !due.is_empty() {
            context.options.emit(Event::Began(Phase::Computing, due.len() as u64));
        }

        for DueQuery { at, windows, start, times } in due {
            let query = &self.queries[at];

            // `ran_from` is the start of the query in the cluster, if an earlier import has created
            // it.
            let ran_from = self.earlier.first_window_starts[at];
            let (tally, mut failure) = self.compute(at, times.clone()).await?;
            if failure.is_none() {
                let deleted = context.retry(|| deleted_from(context, query, windows.end)).await?;
                if let Some(deleted) = deleted {
                    failure = self.compute(at, deleted).await?.1;
                }
            }

            if failure.is_some() {
                findings.failed.push(at);
            }
            findings.obstacles.extend(failure);

            if tally.incomplete > 0 {
                let Saving { save, load } = save_and_load_commands(context, query, &times);
                findings.obstacles.push(format!(
                    "{query} keeps results from the time of the switchover that may be based on \
                     incomplete data, because points of its source were deleted in Quorate or have \
                     expired. To compute them from the points that are left, save them with \
                     '{save}', and run {} and the import again; '{load}' loads the saved results \
                     back",
                    backfill_command(query, &times)
                ));
            }

            if start > windows.start {
                let from = dates::format(windows.start);
                context.options.emit(Event::Warning(&format!(
                    "{query} cannot compute the window of InfluxDB's last point again, because \
                     its points have begun to expire. If senders kept writing, its results from \
                     {from} on may not include all points"
                )));
            }

            if let Some(why) = query.relations.unrepeatable {
                // Each import may create the query again with a new start, so only its results show
                // since when it has run.
                let own = context.retry(|| first_result(context, query, start)).await?;
                let first = own.into_iter().chain(ran_from).fold(start, i64::min);
                if first < start || tally.unrepeatable > 0 {
                    let text = unrepeatable_warning(context, query, why, &(first..windows.end));
                    context.options.emit(Event::Warning(&text));
                }
            }

            context.options.emit(Event::Advanced(1));
        }
        Ok(findings)
    }

    /// Recomputes the queries that read the results of other queries, after more of those results
    /// were copied. Returns the new failures.
    pub(crate) async fn recompute_dependents(
        &self,
        failed: &[usize],
    ) -> Result<Vec<String>, Error> {
        let mut failures = Vec::new();
        for DueQuery { at, times, .. } in self.due() {
            if !self.queries[at].relations.upstream.is_empty() && !failed.contains(&at) {
                failures.extend(self.compute(at, times).await?.1);
            }
        }
        Ok(failures)
    }

    /// Returns the created queries that have windows to compute, each after the queries that feed
    /// it.
    fn due(&self) -> Vec<DueQuery> {
        let due = |at: usize| {
            let windows = self.switches[at].windows.clone()?;
            let start = self.switches[at].start?;
            // Before the switch, only an earlier run of the query can have left a wrong result. The
            // gateway computes missing results by itself.
            let has_run = self.earlier.first_window_starts[at].is_some();
            let first = if has_run { start } else { start.max(windows.start) };
            let first = first.min(self.switches[at].shared_from.unwrap_or(first));
            Some(DueQuery { at, times: first..windows.end, windows, start })
        };
        let created = queries::in_order(self.queries).into_iter().filter(|at| self.created[*at]);
        created.filter_map(due).collect()
    }

    /// Computes some windows of a query. Returns the counts, and a message if the computation has
    /// failed.
    async fn compute(
        &self,
        at: usize,
        times: Range<i64>,
    ) -> Result<(Tally, Option<String>), Error> {
        let context = self.context;
        let query = &self.queries[at];
        let has_history =
            self.earlier.first_window_starts[at].is_some() && !self.earlier.are_dropped;
        let outcome = context.retry(|| compute(context, query, times.clone(), has_history)).await?;
        let (tally, why) = match outcome {
            Ok(Outcome { tally, failures }) => (tally, failures.into_values().next()),
            Err(error) => (Tally::default(), Some(error.to_string())),
        };
        let failure = why.map(|why| {
            format!(
                "{query} fails at the switchover: {why}; remove the cause, or drop the query on \
                 both sides, and run the import again"
            )
        });
        Ok((tally, failure))
    }
}

/// The times from `first` on at which results of a query may have been deleted.
async fn deleted_from(
    context: &ImportContext,
    query: &ImportedQuery,
    first: i64,
) -> Result<Option<Range<i64>>, Error> {
    let map = context.client.map();
    let mut all = None::<Range<i64>>;
    let Some((database, policy)) = find(&map, query.parsed.target()) else { return Ok(None) };
    let deletions = context.client.admin().deletions(&database.name).await?;
    for deletion in &deletions {
        let predicate = deletion.predicate();
        let names = predicate.measurement.as_deref().zip(query.measurement());
        let times = predicate.from.max(first)..predicate.to.min(deletion.at_ns.cast_signed());
        if !times.is_empty()
            && predicate.overlaps(policy.id, times.start, times.end)
            && names.is_none_or(|(deleted, own)| deleted == own.as_bytes())
        {
            let known = all.unwrap_or_else(|| times.clone());
            all = Some(known.start.min(times.start)..known.end.max(times.end));
        }
    }
    Ok(all)
}

/// The start of the first window before `end` in which the query has written a result in Quorate.
async fn first_result(
    context: &ImportContext,
    query: &ImportedQuery,
    end: i64,
) -> Result<Option<i64>, Error> {
    let (database, policy) = query.parsed.target();
    let scan = quorate_client::Query {
        policy: Some(policy.clone()),
        measurement: query.measurement().map(|name| name.clone().into()),
        to: end,
        ..quorate_client::Query::all(database)
    };
    let mut answer = context.client.query_versions(scan).await?;
    let mut first = end;
    while let Some((_, rows)) = answer.try_next().await? {
        for (&time, &version) in rows.times.iter().zip(&rows.versions) {
            if query.parsed.has_marked(version) {
                first = first.min(time);
            }
        }
    }
    Ok((first < end).then(|| query.schedule().window(first).start))
}

/// Computes some windows of a query once. The outer error may be temporary, and the inner error is
/// final.
async fn compute(
    context: &ImportContext,
    query: &ImportedQuery,
    times: Range<i64>,
    has_history: bool,
) -> Result<Result<Outcome, quorate_influxql::Error>, Error> {
    let client = &context.client;
    let mut history = None;
    let known = client.admin().definitions().await?;
    let Some(stored) = query.find_among(&known) else { return Ok(Ok(Outcome::default())) };
    if has_history {
        let answer = client.admin().checkpoints(client.options().timeout).next().await;
        history = answer.and_then(|(_, all)| Some(all.of(stored.id)?.history.clone()));
    }
    let history = history.unwrap_or_default();
    queries::split_temporary_errors(
        match Overwrite::by_the_rule(client, &known, stored, times, (history, is_imported)).await {
            Ok(work) => work.run(true, drop).await,
            Err(error) => Err(error),
        },
    )
}

/// Builds the warning for a query whose windows cannot be computed a second time.
fn unrepeatable_warning(
    context: &ImportContext,
    query: &ImportedQuery,
    why: &str,
    times: &Range<i64>,
) -> String {
    let from = dates::format(times.start);
    let to = dates::format(times.end);
    let Saving { save, load } = save_and_load_commands(context, query, times);
    format!(
        "{query} cannot be computed twice, because {why}. Its results from {from} to {to} may be \
         based on incomplete data. After the last import, save them with '{save}', delete them, \
         and run {}; '{load}' loads the saved results back",
        backfill_command(query, times)
    )
}

/// The commands that save the results of these windows, and load them back.
fn save_and_load_commands(
    context: &ImportContext,
    query: &ImportedQuery,
    times: &Range<i64>,
) -> Saving {
    let options =
        format!("--from {} --to {}", dates::format(times.start), dates::format(times.end));
    query.parsed.saving(&options, "", context.client.env().clock.wall_ns())
}

/// Returns the command that recomputes these windows from the points that their source has now.
fn backfill_command(query: &ImportedQuery, times: &Range<i64>) -> String {
    let from = dates::format(times.start);
    let to = dates::format(times.end);
    let database = &query.statement.database;
    let name = &query.statement.name;
    let options = format!("--overwrite --from {from} --to {to}");
    format!("'quorate cq backfill {}'", shell::arguments(&[database, name], &options))
}
