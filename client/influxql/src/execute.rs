//! Runs a `SELECT` over a [`Source`]. Execution is pull-based, as in the iterator (Volcano) model,
//! and works on small batches of rows, called *pieces*. Each node of the plan's tree becomes a
//! stream of pieces. The caller receives the result as a stream of *chunks*.
//!
//! - `scan` reads a measurement, and `portions` splits that read if it is large.
//! - `regroup` collects the rows of subqueries.
//! - `shape` converts the rows of measurements and subqueries to columns, and `collect` gathers
//!   them by `GROUP BY` group.
//! - `stage` runs the rows through `pipeline`s, `join`s their outputs, and computes the result
//!   columns. `zip` joins many small groups at once.
//! - `read_ahead` lets the scans of many measurements share reads.
//! - `stretches` reads a few shards at a time, and ends a read of first or last rows early.
//! - `lookup` asks the shards for the names that planning needs.
//! - `retyping` plans a measurement again if its fields have other types than those of the rest.
//! - `seed` finds the values with which `fill(previous, 30d)` begins.
//! - `repeat` repeats the results of a call with `IGNORING`, and `occupied` keeps empty windows
//!   from `INTO`.
//! - `rank` orders the series by a value, and `partners` notices calls whose series never meet.
//! - `typed_parts` cuts a chunk where a column changes between a field's and a tag's values.
//!
//! Invariants: work is done only when the next chunk is requested. Every buffer that can grow large
//! is charged to the query's memory budget before it grows. Only the small pieces are charged after
//! they are built. Every loop yields to other tasks regularly, by a call on the same budget.

mod collect;
mod empty_windows;
mod explain;
mod forecast;
mod group;
mod into;
mod join;
mod lookup;
mod occupied;
mod output;
mod partners;
mod piece;
mod pipeline;
mod portions;
mod rank;
mod read_ahead;
mod regroup;
mod repeat;
mod retyping;
mod scan;
mod seed;
mod shape;
mod stage;
mod stretches;
mod typed_parts;
mod zip;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, stream};
use quorate_protocol::map::ClusterMap;

pub(crate) use self::explain::explain;
use self::{
    occupied::OccupiedRows,
    piece::{GroupTagValues, PieceStream, QueryExecution},
    read_ahead::ReadAheadSource,
    retyping::MeasurementPlanner,
    stage::StageOperator,
    typed_parts::TypedParts,
};
use crate::{
    Context, WriteCounter,
    ast::{Order, Select},
    error::Error,
    limits::{Budget, Held},
    plan::{PlanContext, PlannerLookups, SelectPlan},
    result::{Chunk, Chunks, Series},
    source::Source,
    zone::Tz,
};

/// Runs a statement, and writes its rows if it has `INTO`.
pub(crate) fn select(
    source: Arc<dyn Source>,
    select: impl Into<Arc<Select>>,
    context: Context,
    budget: Budget,
    counter: WriteCounter,
) -> Chunks {
    let select: Arc<Select> = select.into();
    let execution = begin(source, &select, &context, budget);
    let started = async move {
        if let Some(target) = &select.into {
            return Ok(stream::iter([into::write(
                &execution, &select, target, &context, &counter,
            )
            .await])
            .boxed());
        }
        let answer = AnswerProducer::start(&execution, &select, &context).await?;
        if let Some(ranking) = answer.plan.ranking {
            // Box this large future, so that it does not enlarge the future of every statement.
            return Box::pin(rank::ranked(answer, ranking)).await;
        }
        Ok::<Chunks, Error>(stream::try_unfold(Box::new(answer), AnswerProducer::counted).boxed())
    };
    started.try_flatten_stream().boxed()
}

/// Creates the state that all operators of one statement share.
fn begin(
    source: Arc<dyn Source>,
    select: &Select,
    context: &Context,
    budget: Budget,
) -> Arc<QueryExecution> {
    let descending = select.order == Some(Order::Descending);
    let read_ahead = ReadAheadSource::new(budget.reading(source), budget.clone(), descending);
    let source = Arc::new(read_ahead.clone());
    let has_read = AtomicBool::new(false);
    let look_back_credit = seed::LookBackCredit::default();
    let messages = context.messages.clone();
    Arc::new(QueryExecution {
        source,
        read_ahead,
        budget,
        descending,
        has_read,
        look_back_credit,
        messages,
    })
}

/// Produces the result of a statement as a sequence of chunks of rows, one measurement after
/// another.
struct AnswerProducer {
    execution: Arc<QueryExecution>,
    /// The plan of the current measurement.
    plan: Arc<SelectPlan>,
    /// Supplies that plan. The plans of one answer all have the same columns.
    planner: MeasurementPlanner,
    columns: Arc<[String]>,
    measurements: Box<dyn Iterator<Item = Bytes> + Send>,
    /// The name of the measurement that is being answered, and the running root of its tree.
    current: Option<(Bytes, Box<dyn PieceStream>)>,
    /// The series to which the previous chunk of the current measurement belonged. It shows whether
    /// the next chunk continues that series.
    series: Option<(GroupTagValues, Arc<Series>)>,
    zone: Option<Tz>,
    /// The first chunk of the result, until it is returned. It is computed in advance, because the
    /// first read shows whether the statement was planned with an outdated cluster map.
    first: Option<Chunk>,
    /// The remaining parts of the latest chunk, if it had to be cut.
    parts: Option<Box<TypedParts>>,
    /// Whether the caller accepts chunks that hold several series.
    shares_chunks: bool,
    /// The memory reservation for the chunk that was returned last. It is kept until the caller
    /// asks for the next chunk.
    last: Option<Held>,
}

impl AnswerProducer {
    /// Plans the statement with the client's cached map, and computes its first chunk. Not checking
    /// the map beforehand saves a round trip, because the first read checks it anyway. If the map
    /// turns out to be outdated, the statement starts again before it has returned anything.
    async fn start(
        execution: &Arc<QueryExecution>,
        select: &Arc<Select>,
        context: &Context,
    ) -> Result<Self, Error> {
        let map = execution.source.map();
        let attempt = Self::plan_and_start(execution, &map, select, context).await;
        if let Err(Error::Statement(_) | Error::Limit { .. }) = attempt {
            return attempt;
        }

        // Without a read, nothing has checked the map yet, as when it lacks the measurement.
        if !execution.has_read.load(Relaxed) {
            execution.source.confirm(context.level).await?;
        }
        let current = execution.source.map();
        if current.has_same_databases(&map) {
            return attempt;
        }
        drop(attempt);
        // The first attempt may have blamed a measurement that only the old map lacks.
        _ = execution.messages.take();
        Self::plan_and_start(execution, &current, select, context).await
    }

    /// Plans the statement with `map`, and computes its first chunk.
    async fn plan_and_start(
        execution: &Arc<QueryExecution>,
        map: &Arc<ClusterMap>,
        select: &Arc<Select>,
        context: &Context,
    ) -> Result<Self, Error> {
        let setting = plan_context(execution, map, context);
        let mut lookups = PlannerLookups::default();
        let plan = Arc::new(plan(execution, select, setting, &mut lookups).await?);
        let planner = MeasurementPlanner::new(&plan, select, map, context, lookups);

        let measurements = plan.measurements().clone();
        let mut answer = Self::new(execution, plan, measurements, select);
        answer.planner = planner;
        answer.shares_chunks = context.shares_chunks;
        answer.first = answer.next().await?;
        Ok(answer)
    }

    /// Prepares to execute `plan` for the measurements in `names`.
    fn new(
        execution: &Arc<QueryExecution>,
        plan: Arc<SelectPlan>,
        names: BTreeSet<Bytes>,
        select: &Select,
    ) -> Self {
        let columns = [&plan.time].into_iter().chain(&plan.names).cloned().collect();
        let names = names.into_iter();
        let measurements: Box<dyn Iterator<Item = _> + Send> =
            if execution.descending { Box::new(names.rev()) } else { Box::new(names) };
        let execution = Arc::clone(execution);
        let zone = select.zone;
        Self {
            execution,
            planner: MeasurementPlanner::fixed(Arc::clone(&plan)),
            plan,
            columns,
            measurements,
            current: None,
            series: None,
            zone,
            first: None,
            parts: None,
            shares_chunks: false,
            last: None,
        }
    }

    /// Returns the next chunk, and counts its series and rows against the limits on the size of a
    /// result.
    async fn counted(mut self: Box<Self>) -> Result<Option<(Chunk, Box<Self>)>, Error> {
        let Some(chunk) = self.next().await? else { return Ok(None) };
        self.execution
            .budget
            .count(usize::from(!chunk.continues) + chunk.later.len(), chunk.len())?;
        Ok(Some((chunk, self)))
    }

    async fn next(&mut self) -> Result<Option<Chunk>, Error> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }

        loop {
            if let Some(part) = self.parts.as_mut().and_then(Iterator::next) {
                return Ok(Some(part));
            }
            self.parts = None;
            self.last = None;

            if let Some((name, stage)) = &mut self.current
                && let Some(mut piece) = stage.next().await?
            {
                let known = self.series.take().filter(|(group, _)| *group == piece.group);
                let continues = known.is_some();
                let describe = || {
                    let tags = self
                        .plan
                        .tags
                        .iter()
                        .cloned()
                        .zip(piece.group.iter().map(|value| text(value)));
                    let name = Some(text(name));
                    let columns = Arc::clone(&self.columns);
                    Arc::new(Series { name, tags: tags.collect(), columns, zone: self.zone })
                };
                let series = known.map_or_else(describe, |(_, series)| series);
                self.series = Some((Arc::clone(&piece.group), Arc::clone(&series)));

                let mut later = piece.later.take().unwrap_or_default();
                later.keep_exact(&name[..], &piece.group);
                let (frame, held) = piece.into_frame();
                self.last = Some(held);
                let times = Some(frame.times);
                let columns = frame.columns;
                let chunk = Chunk { series, continues, times, columns, later };

                let mixed = TypedParts::mixed_columns(&chunk, &self.plan);
                if mixed.is_empty() {
                    return Ok(Some(chunk));
                }
                self.parts = Some(Box::new(TypedParts::new(chunk, mixed)));
                continue;
            }

            self.current = None;
            self.series = None;
            let Some(name) = self.measurements.next() else { return Ok(None) };
            // Box this large future, because the enclosing one is created for every chunk.
            self.plan = Box::pin(self.planner.plan(&self.execution, &name)).await?;

            let stage =
                StageOperator::new(self.plan.tree(&name)?, 0, self.shares_chunks, &self.execution);
            let rows: Box<dyn PieceStream> = match self.plan.occupancy_tree(&name)? {
                Some((occupancy, windows)) => {
                    Box::new(OccupiedRows::new(stage, occupancy, windows, &self.execution))
                }
                None => Box::new(stage),
            };
            self.current = Some((name, rows));
            self.execution.budget.pause().await;
        }
    }
}

/// Gathers the map and the request's settings for the planner.
fn plan_context<'a>(
    execution: &'a QueryExecution,
    map: &'a ClusterMap,
    context: &'a Context,
) -> PlanContext<'a> {
    let database = context.database.as_deref();
    let policy = context.policy.as_deref();
    let Context { level, now, .. } = *context;
    let fill_floor = execution.source.look_back_floor();
    PlanContext { map, database, policy, level, now, fill_floor, budget: &execution.budget }
}

/// Plans a statement. To expand regular expressions and wildcards, planning may have to ask the
/// shards for names. Their answers are kept in `lookups`.
async fn plan(
    execution: &QueryExecution,
    select: &Select,
    setting: PlanContext<'_>,
    lookups: &mut PlannerLookups,
) -> Result<SelectPlan, Error> {
    execution.read_ahead.begin(std::iter::empty()).await;
    loop {
        // The planner does no I/O. It records the names that it lacks as open lookups, and runs
        // again once those are answered.
        let plan = SelectPlan::new(select, setting, lookups);
        let open = lookups.open();
        if open.is_empty() {
            let plan = plan?;
            execution.read_ahead.begin(plan.measurements().iter()).await;
            return Ok(plan);
        }
        drop(plan);
        lookup::answer(execution, setting.map, open).await?;
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests;
