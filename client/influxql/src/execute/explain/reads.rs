//! Describes which work each read of a plan pushes down to the nodes, and what prevents pushing
//! down more.
//!
//! Invariant: the description is derived from the tree that would run, so it cannot differ from the
//! planner's choices.

use std::{collections::BTreeSet, sync::Arc};

use quorate_client::Query;
use quorate_protocol::{map::ClusterMap, schema::FieldType};

use crate::{
    execute::text,
    limits::Budget,
    operator::{AggregateFunction, ColumnExpression},
    plan::tree::{PerGroupWork, PlanNode, RegroupFeed, ScanNode, SelectStage},
    series_filter::for_keys,
    source::{self, Source},
    syntax::shorten,
};

/// One read of a measurement.
pub(super) struct ExplainedRead {
    /// The lines that say what is read.
    pub(super) place: Vec<String>,
    /// The lines that say how much the nodes compute.
    pub(super) work: Vec<String>,
    /// The source and the query with which to list the series of the read.
    pub(super) source: Arc<dyn Source>,
    pub(super) query: Query,
}

/// The consumer of a scan's rows.
#[derive(Clone, Copy)]
enum RowConsumer {
    /// A statement without calls.
    Rows,
    /// The calls of a statement that has no other source.
    Calls,
    /// The calls of a statement that reads a subquery of raw rows, or that has several sources.
    LaterCalls,
}

/// Describes the reads of a tree, in the order of its branches.
pub(super) fn of(
    stage: &SelectStage,
    map: &ClusterMap,
    source: &Arc<dyn Source>,
    budget: &Budget,
) -> Vec<ExplainedRead> {
    let mut scans = Vec::new();
    find_scans(stage, false, None, &mut scans);
    let read = |ScanInTree { scan, reader, clauses }: ScanInTree<'_>| {
        let mut place = Vec::from(place(&scan.query, map));
        if let Some(clauses) = clauses {
            place.insert(1, shorten(format_args!("FOR CALLS WITH:{clauses}")));
        }

        let source = scan.source(Arc::clone(source), budget);
        ExplainedRead { place, work: work(scan, reader), source, query: for_keys(&scan.query) }
    };
    // Take one more than is shown, so that the caller can tell that there are more.
    scans.into_iter().take(super::MAX_DESCRIBED_READS + 1).map(read).collect()
}

/// A scan of a tree.
struct ScanInTree<'s> {
    scan: &'s ScanNode,
    reader: RowConsumer,
    /// The per-call clauses of the nearest enclosing calls that have any.
    clauses: Option<&'s str>,
}

/// Adds the scans of a stage and of its subqueries to `scans`. `under_calls` says whether an
/// enclosing statement has function calls.
fn find_scans<'s>(
    stage: &'s SelectStage,
    under_calls: bool,
    outer_clauses: Option<&'s str>,
    scans: &mut Vec<ScanInTree<'s>>,
) {
    let has_calls = stage.pipelines.iter().any(|pipeline| pipeline.is_call);
    let later = if has_calls || under_calls { RowConsumer::LaterCalls } else { RowConsumer::Rows };

    let mut nodes: Vec<_> = stage.branches.iter().enumerate().rev().collect();
    while let Some((branch, node)) = nodes.pop() {
        let own = stage.clauses.get(branch).and_then(Option::as_ref);
        let clauses = own.map(|clauses| &*clauses.text).or(outer_clauses);
        match node {
            PlanNode::Scan(scan) => {
                let reader = if has_calls { RowConsumer::Calls } else { later };
                scans.push(ScanInTree { scan, reader, clauses });
            }
            PlanNode::Regroup(regroup) => {
                for feed in &regroup.feeds {
                    match feed {
                        RegroupFeed::Scan(scan) => {
                            scans.push(ScanInTree { scan, reader: later, clauses })
                        }
                        RegroupFeed::Subquery(inner, _) => {
                            find_scans(inner, has_calls || under_calls, clauses, scans);
                        }
                    }
                }
            }
            PlanNode::Seeded(seeded) => {
                nodes.extend([(branch, &seeded.earlier), (branch, &seeded.range)]);
            }
        }
    }
}

fn place(query: &Query, map: &ClusterMap) -> [String; 3] {
    let database = &query.database;
    let policy = query.policy.as_deref().unwrap_or_default();
    let name = text(query.measurement.as_deref().unwrap_or_default());
    let fields = match &query.fields[..] {
        [] => "all".to_owned(),
        names => names.iter().map(|name| text(name)).collect::<Vec<_>>().join(", "),
    };
    let shards: usize =
        source::shard_groups(map, query).iter().map(|group| group.shards.len()).sum();
    [
        shorten(format_args!("READ: {database}.{policy}.{name}")),
        shorten(format_args!("FIELDS: {fields}")),
        format!("NUMBER OF SHARDS: {shards}"),
    ]
}

fn work(scan: &ScanNode, reader: RowConsumer) -> Vec<String> {
    let computed = match &scan.query {
        _ if scan.work.merges_areas() => {
            "the area of each group, unless its series overlap in time"
        }
        _ if scan.grouping.is_some() => "the aggregates of each group",
        _ if scan.partials.is_some() => "the aggregates of each series",
        Query { pick: Some(_), .. } => "the rows that the selector picks in each series",
        Query { limit_per_series: Some(_), .. } => "the rows of each series up to the LIMIT",
        Query { condition: Some(_), .. } => "the rows that meet their conditions",
        _ => "nothing, and send all rows",
    };
    let mut lines = vec![format!("NODES COMPUTE: {computed}")];
    lines.extend(
        pushdown_obstacles(scan, reader)
            .iter()
            .map(|obstacle| format!("PUSHDOWN LIMITED BY: {obstacle}")),
    );
    lines
}

/// Lists the reasons why the nodes cannot compute more. This mirrors the choices of `plan::input`
/// and `plan::tables`.
fn pushdown_obstacles(scan: &ScanNode, reader: RowConsumer) -> Vec<String> {
    const ON_ROWS: &str =
        "a condition on fields that has arithmetic, a cast or two names, or is very long";
    const ON_TAGS: &str = "a condition on tags that is very long, or that nodes cannot test";
    let tests_rows = scan.shape.filter.is_some();
    let tests_keys = scan.selector.filter.is_some()
        || scan.filter.as_ref().is_some_and(|filter| filter.as_sublists().is_none());

    let mut found = Vec::new();
    let mut note = |holds: bool, what: &str| {
        if holds {
            found.push(what.to_owned());
        }
    };

    let tests_dates = scan.shape.filter.as_ref().is_some_and(ColumnExpression::reads_dates);
    note(tests_dates, "date_part() in a condition, which nodes cannot test");
    note(tests_rows && !tests_dates, ON_ROWS);
    note(tests_keys, ON_TAGS);

    match (&scan.work, reader) {
        (PerGroupWork::Sort { .. }, RowConsumer::Rows) => {}
        (PerGroupWork::Sort { .. }, RowConsumer::Calls) => {
            note(
                true,
                "integral() or a transformation of raw rows, which needs every row in order",
            );
        }
        (PerGroupWork::Sort { .. }, RowConsumer::LaterCalls) => {
            note(true, "a function over several sources, or over a subquery of raw rows");
        }
        (PerGroupWork::Reduce { reductions, beside, .. }, _) => {
            let is_reduced =
                scan.partials.is_some() || scan.query.pick.is_some() || scan.grouping.is_some();
            let names = reductions.iter().filter_map(|reduction| needing_rows(reduction.aggregate));
            let names: BTreeSet<_> = names.filter(|_| !is_reduced).collect();
            for name in &names {
                note(true, &format!("{name}(), which needs every value"));
            }
            let by_series = is_reduced && scan.grouping.is_none() && !tests_keys;
            note(by_series && !beside.is_empty(), "the columns beside the selector");
            note(
                by_series && beside.is_empty(),
                "a selector of strings, or of several fields without windows",
            );
            let is_projected = scan.projection.is_some();
            note(is_projected, "a subquery of raw rows whose columns are computed or filtered");

            // Without tables, `stddev` has no partial aggregates either.
            let is_unexplained = !is_reduced && !tests_rows && !is_projected && names.is_empty();
            let needs_tables =
                reductions.iter().any(|reduction| !reduction.aggregate.takes_partials());
            let selects_text = reductions
                .iter()
                .any(|reduction| reduction.kind == FieldType::String)
                && reductions.iter().any(|reduction| !reduction.aggregate.selectors().is_empty());
            note(
                is_unexplained && needs_tables && selects_text,
                "stddev() in a read that selects strings",
            );
            note(
                is_unexplained && !(needs_tables && (tests_keys || selects_text)),
                "a field that is read in another type than it is stored in",
            );
        }
    }
    found
}

/// Returns the name of an aggregate if the nodes cannot compute it.
fn needing_rows(aggregate: AggregateFunction) -> Option<&'static str> {
    Some(match aggregate {
        _ if aggregate.takes_tables() => return None,
        AggregateFunction::Median => "median",
        AggregateFunction::Mode => "mode",
        AggregateFunction::Percentile(_) => "percentile",
        AggregateFunction::Sample(_) => "sample",
        AggregateFunction::Top { .. } => "top",
        AggregateFunction::Bottom { .. } => "bottom",
        _ => "distinct",
    })
}
