//! Finds the windows of continuous queries for which both InfluxDB's files and Quorate have points,
//! and which lie before the *switch*. The switch is the window in which InfluxDB received its last
//! point.
//!
//! Such windows exist after senders have gone back to InfluxDB for a while. Neither side's result
//! then has all points, so the import computes them as it does the windows of the switch.
//!
//! Invariant: the answer depends only on the points that senders have written into Quorate, so
//! every run computes the same windows again after it has copied InfluxDB's results over them.

use super::{QuerySwitchover, writers};
use crate::{
    error::Error,
    plan::{ImportPlan, PlannedTable},
    precedence::first_written,
    queries::{self, ImportedQuery},
    source::InfluxSource,
    span::TimeSpan,
    tasks::ImportContext,
};

/// Sets [`QuerySwitchover::shared_from`] for each query. Call it before the points are copied, when
/// there is least to read.
pub(crate) async fn find_shared_windows(
    context: &ImportContext,
    plan: &ImportPlan,
    queries: &[ImportedQuery],
    switches: &mut [QuerySwitchover],
) -> Result<(), Error> {
    // Senders switch away from a running InfluxDB only once, and have not begun at a first start.
    if matches!(context.source, InfluxSource::Server(_)) || context.options.is_first_start {
        return Ok(());
    }

    for at in queries::in_order(queries) {
        let query = &queries[at];
        let Some(start) = switches[at].start else { continue };
        if query.relations.unrepeatable.is_some() || query.relations.reads_itself {
            continue;
        }

        // The shared windows begin at the earliest of those of the feeding queries, or at the first
        // point that a sender has written into Quorate.
        let feeders = query.relations.upstream.iter();
        let fed = feeders.filter_map(|feeder| switches[*feeder].shared_from).min();
        let mut first = fed.map(|time| query.schedule().window(time).start);
        let mut complete_from = i64::MIN;
        for table in plan.tables.iter().filter(|table| query.reads(table)) {
            complete_from = complete_from.max(first_complete_window(context, plan, query, table));
            if table.fields.iter().any(|field| writers(queries, table, field).is_empty()) {
                let written = context.retry(|| first_point(context, query, table, start)).await?;
                let pending = written.map(|time| query.schedule().pending_after(time));
                first = first.into_iter().chain(pending).min();
            }
        }

        // A window whose points have begun to expire is not computed again.
        switches[at].shared_from = first.map(|first| first.max(complete_from));
    }
    Ok(())
}

/// The start of the first window whose points neither side has begun to expire.
fn first_complete_window(
    context: &ImportContext,
    plan: &ImportPlan,
    query: &ImportedQuery,
    table: &PlannedTable,
) -> i64 {
    let schema = plan.schemas.iter().find(|schema| schema.source == table.source.database);
    let mut policies = schema.into_iter().flat_map(|schema| &schema.policies);
    let policy = policies.find(|policy| policy.source == table.source.policy);

    let retentions = [table.retention, policy.map_or(0, |policy| policy.spec.duration)];
    let shortest = retentions.into_iter().filter(|retention| *retention > 0).min();
    shortest.map_or(i64::MIN, |retention| {
        query.schedule().window(context.earliest_retained_time(retention)).end
    })
}

/// The time of the first point before `end` that a sender has written into Quorate, among the
/// windows that the import touches.
async fn first_point(
    context: &ImportContext,
    query: &ImportedQuery,
    table: &PlannedTable,
    end: i64,
) -> Result<Option<i64>, Error> {
    let mut from = context.options.span.first;
    if from > TimeSpan::ALL.first {
        from = query.schedule().window(from).start;
    }

    // A read is ordered by series and not by time. So the search reads one shard group at a time,
    // to be able to stop early.
    let ends = table.spans.iter().map(|span| span.last).filter(|last| *last < end);
    for last in ends.chain([end.saturating_sub(1)]) {
        let Some(times) = TimeSpan::ALL.clip(from, last) else { continue };
        if let Some(time) = first_written(&context.client, table, times).await? {
            return Ok(Some(time));
        }
        from = times.last.saturating_add(1);
    }
    Ok(None)
}
