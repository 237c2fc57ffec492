//! Runs `EXPLAIN`, which describes the reads of a `SELECT`. `EXPLAIN ANALYZE` also runs the
//! statement and reports its cost.
//!
//! Invariants: nothing is written, because `INTO` is never run. Without `ANALYZE`, series are
//! listed but no points are read.

mod reads;
mod tally;

use std::sync::Arc;

use futures_util::TryStreamExt;
use quorate_protocol::select::Listed;
use tokio::time::Instant;

use self::{reads::ExplainedRead, tally::TallyingSource};
use super::{begin, plan, plan_context, retyping::MeasurementPlanner};
use crate::{
    Context,
    admin::Explain,
    ast::Select,
    error::Error,
    limits::Budget,
    plan::PlannerLookups,
    result::Chunk,
    show::catalog::{list, texts},
    source::Source,
    syntax::shorten,
};

/// The maximum number of reads that are described. The measurements that match a pattern are mostly
/// read in the same way.
const MAX_DESCRIBED_READS: usize = 20;

/// Returns the answer to an `EXPLAIN` statement, whose `SELECT` must have no `INTO`.
pub(crate) async fn explain(
    source: Arc<dyn Source>,
    explain: Arc<Explain>,
    context: Context,
    budget: Budget,
) -> Result<Chunk, Error> {
    let mut lines = describe_plan(Arc::clone(&source), &explain.select, &context, &budget).await?;
    if explain.analyze {
        lines.push(String::new());
        lines.extend(run_and_measure(source, Arc::clone(&explain.select), context, budget).await?);
    }
    let column = if explain.analyze { "EXPLAIN ANALYZE" } else { "QUERY PLAN" };
    Ok(list(None, [(column, texts(lines.into_iter()))]))
}

/// Describes the reads of a statement.
async fn describe_plan(
    source: Arc<dyn Source>,
    select: &Arc<Select>,
    context: &Context,
    budget: &Budget,
) -> Result<Vec<String>, Error> {
    source.confirm(context.level).await?;
    let execution = begin(Arc::clone(&source), select, context, budget.clone());
    let map = source.map();
    let mut lookups = PlannerLookups::default();
    let setting = plan_context(&execution, &map, context);
    let plan = Arc::new(plan(&execution, select, setting, &mut lookups).await?);
    let mut planner = MeasurementPlanner::new(&plan, select, &map, context, lookups);

    let mut lines = vec![format!("NUMBER OF MEASUREMENTS: {}", plan.measurements().len())];
    if let Some(ranking) = &select.ranking {
        let held = match select.series.limit {
            Some(limit) => format!("the best {}", limit.saturating_add(select.series.offset)),
            None => "all".to_owned(),
        };
        let key = &ranking.key;
        lines.push(shorten(format_args!(
            "SERIES ORDERED BY: {key}, which reads all series and buffers {held}"
        )));
    }

    let source = budget.reading(source);

    let mut described = 0;
    for name in plan.measurements() {
        let own = planner.plan(&execution, name).await?;
        let reads = reads::of(&own.tree(name)?, &map, &source, budget);
        for read in reads {
            if described == MAX_DESCRIBED_READS {
                lines.extend([
                    String::new(),
                    format!("(only the first {MAX_DESCRIBED_READS} reads are shown)"),
                ]);
                return Ok(lines);
            }

            let ExplainedRead { place, work, source, query } = read;
            let mut keys = source.list(query, Listed::Series);
            let mut count = 0_u64;
            let most = budget.limits().max_series;
            while count <= most && keys.try_next().await?.is_some() {
                count += 1;
                budget.pause().await;
            }

            let more = if count > most { "more than " } else { "" };
            lines.push(String::new());
            lines.extend(place);
            lines.push(format!("NUMBER OF SERIES: {more}{}", count.min(most)));
            lines.extend(work);
            described += 1;
        }
        budget.pause().await;
    }
    Ok(lines)
}

/// Runs a statement, discards its rows, and describes its cost.
async fn run_and_measure(
    source: Arc<dyn Source>,
    select: Arc<Select>,
    context: Context,
    budget: Budget,
) -> Result<Vec<String>, Error> {
    let (source, tally) = TallyingSource::over(source);
    let began = Instant::now();
    let mut series = 0;
    let mut rows = 0;
    let mut chunks = super::select(source, select, context, budget, crate::WriteCounter::default());
    while let Some(chunk) = chunks.try_next().await? {
        series += usize::from(!chunk.continues) + chunk.later.len();
        rows += chunk.len();
    }
    let mut lines = Vec::from(tally.lines());
    lines.extend([
        format!("SERIES RETURNED: {series}"),
        format!("ROWS RETURNED: {rows}"),
        format!("TIME: {:.1?}", began.elapsed()),
    ]);
    Ok(lines)
}
