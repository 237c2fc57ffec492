//! Finds the *switch* of each continuous query in an import: the window in which InfluxDB received
//! its last point, before the senders turned to Quorate. The results from that window on are held
//! back from the copy. A *raw* point is one that a sender has written, and not a query.
//!
//! Senders switch to Quorate in the middle of a window, so InfluxDB computes that window and its
//! neighbours from only some of their points. A lagging sender also delivers points of earlier
//! windows to Quorate, which InfluxDB would have counted with `RESAMPLE`.
//!
//! If the last raw points were deleted in InfluxDB, the import notices that only if InfluxDB has
//! results for later windows, and Quorate has no point for those. It then copies all results.
//!
//! Invariants: a result is held back only until a query has computed its window. The values are
//! then copied wherever the cluster has none, because another writer may use the same field. Only
//! rows that a query chooses itself are left out.

mod shared;

use std::{collections::BTreeMap, ops::Range, sync::Arc};

pub(crate) use self::shared::find_shared_windows;
use crate::{
    catalog::MeasurementOrigin,
    error::Error,
    influx::MsgpackToken,
    plan::{ImportPlan, PlannedField, PlannedTable, SupersededResults},
    precedence,
    queries::{self, ImportedQuery},
    reader::MeasurementReader,
    span::TimeSpan,
    tasks::ImportContext,
};

/// The times at which Quorate takes over one query from InfluxDB. All ranges consist of whole
/// windows.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuerySwitchover {
    /// The time of InfluxDB's last raw point, if it has one.
    last: Option<i64>,
    /// The windows that depend on that point, and the earlier windows that InfluxDB had yet to
    /// resample at that time.
    pub(crate) windows: Option<Range<i64>>,
    /// The time at which the results of InfluxDB end and those of Quorate begin. It is `None` if
    /// InfluxDB has neither points nor results.
    pub(crate) start: Option<i64>,
    /// Before this time, InfluxDB has computed its results from all points.
    whole_before: Option<i64>,
    /// From this earlier window on, Quorate has points that InfluxDB's results may lack.
    pub(crate) shared_from: Option<i64>,
}

/// The tables of a plan, divided by when they are copied.
#[derive(Default)]
pub(crate) struct TablesByCopyPhase {
    /// The tables that are copied before the queries are computed.
    pub(crate) tables: Vec<Arc<PlannedTable>>,
    pub(crate) tails: Vec<HeldBackTail>,
}

/// The values that some result fields of a table have from the switch on. They are held back until
/// the queries are computed.
pub(crate) struct HeldBackTail {
    pub(crate) table: Arc<PlannedTable>,
    /// The positions of the queries that write these fields.
    pub(crate) writers: Vec<usize>,
    /// The number of the values, if they are not copied at all. That is the case if they look like
    /// the results of a query that cannot be computed twice, whose rows in Quorate may have other
    /// series or times.
    pub(crate) results: Option<u64>,
}

/// Finds the switch of each query.
pub(crate) async fn find(
    context: &ImportContext,
    plan: &ImportPlan,
    queries: &[ImportedQuery],
) -> Result<Vec<QuerySwitchover>, Error> {
    let mut switches = vec![QuerySwitchover::default(); queries.len()];
    for at in queries::in_order(queries) {
        let windows = context.retry(|| last_windows(context, plan, queries, &switches, at)).await?;
        let switch =
            context.retry(|| with_start(context, plan, &queries[at], windows.clone())).await?;
        switches[at] = switch;
    }
    Ok(switches)
}

/// Finds the last raw point in the sources of a query, or of the queries that feed it. Returns its
/// time, and the windows of the switch at that point.
async fn last_windows(
    context: &ImportContext,
    plan: &ImportPlan,
    queries: &[ImportedQuery],
    switches: &[QuerySwitchover],
    at: usize,
) -> Result<Option<(i64, Range<i64>)>, Error> {
    let query = &queries[at];
    let mut sources = Vec::new();
    for table in &plan.tables {
        if query.reads(table) {
            let is_raw = |field: &&PlannedField| writers(queries, table, field).is_empty();
            sources.push((&**table, table.fields.iter().filter(is_raw).collect::<Vec<_>>()));
        }
    }

    // A point with a time in the future says nothing about the switch.
    let now = context.options.now();
    let raw = last_time(context, sources, now).await?;

    // `fed` has the queries that feed this query, each with its last point and its windows.
    let upstream = query.relations.upstream.iter().filter(|_| !query.relations.reads_itself);
    let fed: Vec<_> = upstream
        .filter_map(|at| Some((&queries[*at], switches[*at].last?, switches[*at].windows.clone()?)))
        .collect();
    let Some(last) = fed.iter().map(|(_, last, _)| *last).chain(raw).max() else { return Ok(None) };

    // The start of the first window that a query had not finished at the last point.
    let pending = |query: &ImportedQuery| match query.relations.unrepeatable {
        Some(_) => query.schedule().window(last).start,
        None => query.schedule().pending_after(last),
    };
    // A result that this query reads has the time at which its window begins.
    let starts = fed
        .iter()
        .map(|(feeder, own, windows)| if *own == last { windows.start } else { pending(feeder) });
    let first = starts.fold(pending(query), i64::min);
    let end = fed.iter().map(|(.., windows)| windows.end).fold(last.saturating_add(1), i64::max);
    let windows = query.schedule().window(first).start..query.schedule().affected(first..end).end;

    if fed.is_empty() && influx_has_later_results(context, plan, query, &windows, now).await? {
        return Ok(None);
    }
    Ok(Some((last, windows)))
}

/// Whether InfluxDB has finished results after these windows, and Quorate has received no point for
/// any of them. The senders then did not switch in these windows, and InfluxDB may have lost the
/// last points from which it computed them.
async fn influx_has_later_results(
    context: &ImportContext,
    plan: &ImportPlan,
    query: &ImportedQuery,
    windows: &Range<i64>,
    now: i64,
) -> Result<bool, Error> {
    let until = query.schedule().window(now).start.saturating_sub(1);
    if until < windows.end {
        return Ok(false);
    }
    let last = last_time(context, targets(plan, query), until).await?;
    let last = last.map(|time| query.schedule().window(time));
    let Some(last) = last.filter(|last| last.end > windows.end) else { return Ok(false) };
    let times = TimeSpan { first: windows.start, last: last.end.saturating_sub(1) };
    for table in &plan.tables {
        if query.reads(table)
            && precedence::first_written(&context.client, table, times).await?.is_some()
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Each table, with those of its fields that a query writes.
fn targets<'p>(
    plan: &'p ImportPlan,
    query: &ImportedQuery,
) -> Vec<(&'p PlannedTable, Vec<&'p PlannedField>)> {
    let mut targets = Vec::new();
    for table in &plan.tables {
        let fields: Vec<_> =
            table.fields.iter().filter(|field| query.writes(table, field)).collect();
        targets.push((&**table, fields));
    }
    targets
}

/// Builds the [`QuerySwitchover`] of a query from its last point and windows, by finding the end of
/// the results that are copied.
async fn with_start(
    context: &ImportContext,
    plan: &ImportPlan,
    query: &ImportedQuery,
    found: Option<(i64, Range<i64>)>,
) -> Result<QuerySwitchover, Error> {
    let schedule = query.schedule();

    // `complete` is the start of the first window whose source has not begun to expire.
    let mut complete = i64::MIN;
    for table in &plan.tables {
        if table.retention > 0 && query.reads(table) {
            complete =
                complete.max(schedule.window(context.earliest_retained_time(table.retention)).end);
        }
    }

    // A window whose points have begun to expire cannot be computed any better than InfluxDB has
    // done.
    let whole = |(last, all): (i64, Range<i64>)| {
        (last, all.start.max(complete.min(schedule.window(last).start))..all.end)
    };
    let (point, windows) = found.map(whole).unzip();

    // Find InfluxDB's last result before the switch and before the current window.
    let first = windows.as_ref().map(|windows| windows.start);
    let open = schedule.window(context.options.now()).start;
    let end = first.map_or(open, |first| first.max(complete).min(open));
    let last = last_time(context, targets(plan, query), end.saturating_sub(1)).await?;
    let last = last.map(|time| schedule.window(time));

    // The last point may have expired, so its time is estimated. It cannot lie further before the
    // last result than one run of the query reaches back.
    let guess = last.clone().map(|last| schedule.affected(last).start);
    Ok(QuerySwitchover {
        last: point,
        windows,
        start: last.map(|window| window.end).or(first),
        whole_before: first.or(guess),
        shared_from: None,
    })
}

/// The time of the latest value that any of these fields has up to the time `until`.
async fn last_time(
    context: &ImportContext,
    tables: Vec<(&PlannedTable, Vec<&PlannedField>)>,
    until: i64,
) -> Result<Option<i64>, Error> {
    let mut last = None::<i64>;
    for (table, fields) in tables {
        let later = TimeSpan::ALL.clip(last.map_or(i64::MIN, |time| time.saturating_add(1)), until);
        if let Some(later) = later.filter(|_| !fields.is_empty()) {
            let time = last_time_of(context, table, &fields, later).await;
            let time = time.map_err(|error| table.explain(error))?;
            last = time.or(last);
        }
    }
    Ok(last)
}

/// The time of the latest value that some fields of one table have within a span.
async fn last_time_of(
    context: &ImportContext,
    table: &PlannedTable,
    fields: &[&PlannedField],
    within: TimeSpan,
) -> Result<Option<i64>, Error> {
    let extents = match &table.origin {
        MeasurementOrigin::Server(reader) => {
            return last_time_in_server(context, reader, table, fields, within).await;
        }
        MeasurementOrigin::Files(extents) => extents,
    };

    let fields = fields.iter().copied().cloned().collect();
    let table = Arc::new(PlannedTable { fields, ..table.clone() });
    for span in table.spans.iter().rev().filter_map(|span| span.clip(within.first, within.last)) {
        if let Some(extent) = extents.at(span)
            && let Some(last) = extent.last_time(&table, span).await?
        {
            return Ok(Some(last));
        }
    }
    Ok(None)
}

/// Like [`last_time_of`], for a running InfluxDB.
async fn last_time_in_server(
    context: &ImportContext,
    reader: &Arc<MeasurementReader>,
    table: &PlannedTable,
    fields: &[&PlannedField],
    within: TimeSpan,
) -> Result<Option<i64>, Error> {
    let columns: Vec<_> = fields.iter().map(|field| field.column()).collect();
    let mut last = None;
    for span in table.spans.iter().rev() {
        let Some(span) = span.clip(within.first, within.last) else { continue };
        for period in reader.periods(span).await?.into_iter().rev() {
            let scope = reader.scope(context, period).await?;
            let mut read = scope.read(&columns, period.span, "* ORDER BY time DESC LIMIT 1");
            while let Some(mut answer) = read.next(context).await? {
                while let Some(row) = answer.next().await? {
                    last = last.max(Some(row.split_time()?.0));
                }
            }
            if last.is_some() {
                return Ok(last);
            }
        }
    }
    Ok(None)
}

/// Returns the indexes of the queries that write a field. A query that reads its own results does
/// not count, because its results cannot be distinguished from its points.
fn writers(queries: &[ImportedQuery], table: &PlannedTable, field: &PlannedField) -> Vec<usize> {
    let writes =
        |query: &ImportedQuery| !query.relations.reads_itself && query.writes(table, field);
    (0..queries.len()).filter(|at| writes(&queries[*at])).collect()
}

/// Splits each table with results of continuous queries into the values before the switch and a
/// [`HeldBackTail`].
pub(crate) async fn divide(
    context: &ImportContext,
    plan: &ImportPlan,
    queries: &[ImportedQuery],
    switches: &[QuerySwitchover],
) -> Result<TablesByCopyPhase, Error> {
    let mut division = TablesByCopyPhase::default();
    for table in &plan.tables {
        let superseded = superseded(table, queries, switches);
        if superseded.is_empty() {
            division.tables.push(Arc::clone(table));
            continue;
        }

        // Fields that the same queries write are split at the same time.
        let mut groups = BTreeMap::<Vec<usize>, Vec<PlannedField>>::new();
        for field in &table.fields {
            let mut writers = writers(queries, table, field);
            writers.retain(|at| switches[*at].windows.is_some());
            groups.entry(writers).or_default().push(field.clone());
        }

        for (writers, fields) in groups {
            let whole = PlannedTable {
                fields,
                superseded: superseded.clone(),
                ..PlannedTable::clone(table)
            };
            // The split is at the latest start, because at least one of the queries computes
            // nothing before it.
            let Some(start) = writers.iter().filter_map(|at| switches[*at].start).max() else {
                division.tables.push(Arc::new(whole));
                continue;
            };

            division.tables.push(within(&whole, i64::MIN, start.saturating_sub(1)));
            let table = within(&whole, start, i64::MAX);
            let own: Vec<_> = writers.iter().map(|at| (&queries[*at], &switches[*at])).collect();
            let results = if own.iter().any(|(query, _)| query.relations.unrepeatable.is_some()) {
                let results = context.retry(|| count_results(context, &table, &own)).await;
                results.map_err(|error| table.explain(error))?
            } else {
                None
            };
            division.tails.push(HeldBackTail { table, writers, results });
        }
    }
    Ok(division)
}

/// Returns the queries that write a table, each with the time before which InfluxDB's results may
/// replace those that Quorate has computed.
fn superseded(
    table: &PlannedTable,
    queries: &[ImportedQuery],
    switches: &[QuerySwitchover],
) -> Vec<SupersededResults> {
    let all = queries.iter().zip(switches);
    let own = all.filter(|(query, _)| table.fields.iter().any(|field| query.writes(table, field)));
    own.filter_map(|(query, switch)| {
        Some(SupersededResults {
            query: Arc::clone(&query.parsed),
            replace_before: switch.whole_before?,
        })
    })
    .collect()
}

/// Returns a copy of the table that is limited to the times `first..=last`.
fn within(table: &PlannedTable, first: i64, last: i64) -> Arc<PlannedTable> {
    let spans = table.spans.iter().filter_map(|span| span.clip(first, last)).collect();
    Arc::new(PlannedTable { spans, ..table.clone() })
}

/// Counts the values of a table. Returns `None` if a value has a time at which none of these
/// queries can have written a result.
async fn count_results(
    context: &ImportContext,
    table: &Arc<PlannedTable>,
    writers: &[(&ImportedQuery, &QuerySwitchover)],
) -> Result<Option<u64>, Error> {
    let tests: Vec<_> = writers.iter().map(|(query, switch)| result_test(query, switch)).collect();
    let may_be_result = Arc::new(move |time| tests.iter().any(|test| test(time)));

    let mut count = 0;
    for span in table.spans.iter() {
        let counted = match &table.origin {
            MeasurementOrigin::Server(reader) => {
                count_rows_if_all(context, reader, table, *span, &*may_be_result).await?
            }
            MeasurementOrigin::Files(extents) => {
                let Some(extent) = extents.at(*span) else { continue };
                extent.count_if_all(table, *span, may_be_result.clone()).await?
            }
        };
        let Some(counted) = counted else { return Ok(None) };
        count += counted;
    }
    Ok(Some(count))
}

/// Counts the values that a running InfluxDB has within a span. None if the time of one of them
/// fails a test.
async fn count_rows_if_all(
    context: &ImportContext,
    reader: &Arc<MeasurementReader>,
    table: &PlannedTable,
    span: TimeSpan,
    test: &(dyn Fn(i64) -> bool + Sync),
) -> Result<Option<u64>, Error> {
    let columns: Vec<_> = table.fields.iter().map(PlannedField::column).collect();
    let mut count = 0;
    for period in reader.periods(span).await? {
        let scope = reader.scope(context, period).await?;
        let mut read = scope.read(&columns, period.span, "*");
        while let Some(mut answer) = read.next(context).await? {
            while let Some(row) = answer.next().await? {
                let (time, cells) = row.split_time()?;
                if !test(time) {
                    return Ok(None);
                }
                count += cells.iter().filter(|cell| **cell != MsgpackToken::Nil).count() as u64;
            }
        }
    }
    Ok(Some(count))
}

/// Returns a test of whether a query can have written a result with a given time.
fn result_test(
    query: &ImportedQuery,
    switch: &QuerySwitchover,
) -> impl Fn(i64) -> bool + Send + Sync + use<> {
    // A function such as `top` keeps the times of its points.
    let has_own_times = query.relations.unrepeatable.is_some();
    let end = switch.windows.as_ref().map(|windows| windows.end);
    let parsed = Arc::clone(&query.parsed);
    move |time| {
        end.is_some_and(|end| time < end)
            && (has_own_times || parsed.schedule.window(time).start == time)
    }
}
