//! Writes the answer of a `SELECT INTO` to its target.
//!
//! Invariants: with `:MEASUREMENT`, each measurement is read in its own types. `SELECT *` is
//! refused before it writes if it would round or leave out values. Rows are written batch by batch
//! as they are computed, so a statement that fails later may have written some. It fails before one
//! of its rows replaces another. A start relative to `now()` never cuts a stored window.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_client::Batch;
use quorate_protocol::{
    id::PolicyId,
    map::{ClusterMap, Measurement},
    point::Value,
    schema::FieldType,
};

use super::{
    AnswerProducer, piece::QueryExecution, plan, plan_context, retyping::MeasurementPlanner, text,
};
use crate::{
    Context, Name, WriteCounter,
    ast::{Expr, Input, Select, Target},
    column::Column,
    error::{Error, Limit},
    format::write_time,
    into::{
        BATCH_BYTES, IntoBatchWriter, OriginSeries, collisions::CollisionCheck, filter_times, reply,
    },
    plan::{FirstWindow, PlanContext, PlannerLookups, SelectPlan},
    result::{Chunk, Series},
    source,
    syntax::{SyntaxTreeSize, additions::CallClauses},
};

/// The memory overhead of a row in a batch, in bytes.
const ROW_BYTES: usize = 16;

/// A batch needs this many times its size while its buffers double, and while the client sorts and
/// encodes it.
const BATCH_MEMORY_FACTOR: usize = 4;

const LOST_GROUP_MESSAGE: &str = "INTO has left out the windows that lost points during the read, \
                                  because a shard group of the source expired or was deleted";

/// Runs the statement and writes its rows. Returns the reply with the number of written rows.
pub(super) async fn write(
    execution: &Arc<QueryExecution>,
    select: &Arc<Select>,
    target: &Target,
    context: &Context,
    counter: &WriteCounter,
) -> Result<Chunk, Error> {
    // An older map could lack fields, which the copy would then lack too.
    execution.source.confirm(context.level).await?;

    let map = execution.source.map();
    let setting = plan_context(execution, &map, context);
    let mut select = Arc::clone(select);
    let mut first_time = i64::MIN;
    let mut copy_held = execution.budget.hold();
    if SelectPlan::may_cut_first_window(&select) {
        copy_held.reserve(SyntaxTreeSize::of_select(&select).tree).await?;
        first_time =
            begin_with_whole_window(execution, Arc::make_mut(&mut select), setting).await?;
    }
    let select = &select;

    let mut lookups = PlannerLookups::default();
    let shared = Arc::new(plan(execution, select, setting, &mut lookups).await?);

    let database =
        source::database(&map, target.database.as_deref().or(context.database.as_deref()))?;
    let policy = source::policy(database, target.policy.as_deref().or(context.policy.as_deref()))?;
    counter.lock().reads_target = reads_measurement(select, policy.id, target, &map, context);

    // These are the computed columns that the target may already hold as floats.
    let floats = match (shared.has_calls(), lookups.narrows_sources()) {
        // Any column may have been written as floats before, because of a measurement that has no
        // points in this time range.
        (true, true) => shared.names.iter().collect(),
        (true, false) => shared.float_columns().collect(),
        (false, _) => BTreeSet::new(),
    };

    let mut planner = MeasurementPlanner::new(&shared, select, &map, context, lookups);
    if select.fields.iter().any(|field| matches!(field.expr, Expr::Wildcard(_) | Expr::Regex(_))) {
        for name in shared.measurements() {
            let plan = planner.plan(execution, name).await?;
            check_exact(&plan, name)?;
            execution.budget.pause().await;
        }
    }

    let batch_bytes = BATCH_BYTES.min(execution.budget.most_bytes() / 64);
    let mut writer = IntoBatchWriter::new(target.measurement.clone(), batch_bytes);
    let mut held = execution.budget.hold();

    let merged_sources = if target.measurement.is_some() { shared.measurements().len() } else { 1 };
    let mut collisions = CollisionCheck::new(merged_sources, execution.budget.most_bytes() / 4);

    let store = async |mut batch: Batch| {
        // A continuous query leaves out such rows itself, because its runs share their reads.
        let spoilt = if select.is_continuous {
            Vec::new()
        } else {
            shared.spoilt_times(&map, &execution.source.map())?
        };
        if !spoilt.is_empty() {
            let rows = batch.rows();
            batch = filter_times(&batch, |time| !spoilt.iter().any(|times| times.contains(&time)));
            if batch.rows() < rows {
                execution.messages.put(LOST_GROUP_MESSAGE.to_owned());
            }
        }
        if batch.is_empty() {
            return Ok(());
        }

        let written = execution.source.write(&database.name, &policy.name, context.level, &batch);
        counter.count(batch.rows(), written).await
    };

    // Copies one measurement. The outer error is a failed read, and the inner one a failed or
    // refused write.
    let mut copy = async |mut answer: AnswerProducer| {
        collisions.begin_source();
        let mut first_kinds = BTreeMap::new();
        while let Some(mut chunk) = answer.next().await? {
            drop_rows_before(first_time, &mut chunk);
            if chunk.is_empty() {
                continue;
            }

            let origin = answer.origin();
            let name =
                target.measurement.as_ref().map_or(&origin.measurement[..], String::as_bytes);
            let existing = map.schema(database, policy.id).measurement(name);
            if let Some(existing) = existing {
                keep_floats(&mut chunk, &floats, existing);
            }

            if select.is_continuous {
                drop_unfit_tags(&mut chunk, &answer.plan, existing);
            } else if let Err(error) = check_one_type(&chunk, &mut first_kinds) {
                return Ok(Err(error));
            }

            let tags = &answer.plan.tag_columns;
            if !context.allows_collisions
                && let Err(error) = collisions.check(&origin, &chunk, tags)
            {
                return Ok(Err(error));
            }

            let bytes =
                chunk.columns.iter().map(Column::bytes).sum::<usize>() + ROW_BYTES * chunk.len();
            held.reserve(BATCH_MEMORY_FACTOR * (writer.bytes() + bytes) + collisions.bytes())
                .await?;

            // Without tag columns, the whole chunk is pushed at once. With them, each row may
            // belong to another series, and is pushed by itself.
            for row in 0..if tags.is_empty() { 1 } else { chunk.len() } {
                let full = if tags.is_empty() {
                    writer.push(&origin, &chunk)?
                } else {
                    let (origin, chunk) = row_with_tags(&origin, &chunk, row, tags);
                    writer.push(&origin, &chunk)?
                };
                if let Some(batch) = full
                    && let Err(error) = store(batch).await
                {
                    return Ok(Err(error));
                }
                execution.budget.pause().await;
            }
        }
        Ok(Ok(()))
    };

    for name in shared.measurements() {
        if !execution.source.copies(name) {
            continue;
        }

        let copied = match planner.plan(execution, name).await {
            Ok(plan) => {
                copy(AnswerProducer::new(execution, plan, [name.clone()].into(), select)).await
            }
            Err(error) => Err(error),
        };
        match copied {
            // A failed write ends the statement, because its batch may have held rows of other
            // measurements too.
            Ok(written) => written?,
            Err(
                error @ (Error::Statement(_)
                | Error::Limit { limit: Limit::Series | Limit::Memory, .. }),
            ) => {
                execution.source.skip_failed(name, error)?;
            }
            Err(error) => return Err(error),
        }
    }

    store(writer.finish()).await?;
    let written = counter.lock().rows;
    Ok(reply(written))
}

/// Moves the starts that are relative to `now()` to the boundaries of windows. Returns the time of
/// the first row that may be stored.
async fn begin_with_whole_window(
    execution: &QueryExecution,
    select: &mut Select,
    setting: PlanContext<'_>,
) -> Result<i64, Error> {
    let as_written = plan(execution, select, setting, &mut PlannerLookups::default()).await?;
    let Some(FirstWindow { start, follows_loss }) =
        as_written.move_relative_starts(select, setting)?
    else {
        return Ok(i64::MIN);
    };

    if follows_loss {
        let mut until = Vec::new();
        if start > i64::MIN {
            until.extend_from_slice(b" before ");
            write_time(&mut until, start, select.zone);
        }
        execution.messages.put(format!(
            "INTO has left out the first windows{}, because a shard group of their source is or \
             may be gone, and a partial result would replace a complete one. A range that begins \
             at a fixed time stores them anyway",
            text(&until)
        ));
    }
    Ok(start)
}

/// Removes the rows of a chunk that lie before `first_time`.
fn drop_rows_before(first_time: i64, chunk: &mut Chunk) {
    let Some(times) = &mut chunk.times else { return };
    if times.iter().all(|time| *time >= first_time) {
        return;
    }

    let kept: Vec<_> = (0..times.len()).filter(|row| times[*row] >= first_time).collect();
    times.retain(|time| *time >= first_time);
    for column in &mut chunk.columns {
        *column = column.take(&kept);
    }
}

/// Whether a statement or one of its subqueries reads a measurement of the target. `policy` is the
/// target's policy.
fn reads_measurement(
    select: &Select,
    policy: PolicyId,
    target: &Target,
    map: &ClusterMap,
    context: &Context,
) -> bool {
    let is_read_by_call = |name: &str| {
        let reads_it = |expr: &Expr| {
            CallClauses::of(expr).is_some_and(|own| own.measurement.as_deref() == Some(name))
        };
        select.fields.iter().any(|field| field.expr.find(&reads_it).is_some())
    };

    select.from.iter().any(|input| match input {
        Input::Subquery(inner) => reads_measurement(inner, policy, target, map, context),
        Input::Measurement(read) => {
            let found =
                source::database(map, read.database.as_deref().or(context.database.as_deref()))
                    .and_then(|database| {
                        source::policy(
                            database,
                            read.policy.as_deref().or(context.policy.as_deref()),
                        )
                    });
            found.is_ok_and(|found| found.id == policy)
                && target
                    .measurement
                    .as_ref()
                    .is_none_or(|name| read.name.matches(name) || is_read_by_call(name))
        }
    })
}

impl AnswerProducer {
    /// The series of the latest chunk.
    fn origin(&self) -> OriginSeries {
        let measurement = self.current.as_ref().map(|(name, _)| name.clone()).unwrap_or_default();
        let values = self.series.iter().flat_map(|(group, _)| group.iter().cloned());
        OriginSeries { measurement, tags: self.plan.tags.iter().cloned().zip(values).collect() }
    }
}

/// Refuses a copy that would put fields of different types into one field.
fn check_exact(plan: &SelectPlan, measurement: &Bytes) -> Result<(), Error> {
    let Some((field, kind)) = plan.converted_column(measurement) else { return Ok(()) };
    Err(Error::statement(format!(
        "INTO cannot copy the field {field:?} exactly: it has the type {} in {:?}, and another \
         type in another source. Copy each source separately, as INTO :MEASUREMENT does, or name \
         the fields with a type, as in {field:?}::float",
        kind.name(),
        text(measurement),
    )))
}

/// Turns computed integers into floats where a plain `SELECT` gives floats and the target has them
/// already. A job that began in InfluxDB or in an earlier release has created such fields, and must
/// be able to continue.
fn keep_floats(chunk: &mut Chunk, floats: &BTreeSet<&String>, target: &Measurement) {
    for (name, column) in chunk.series.columns.iter().skip(1).zip(&mut chunk.columns) {
        if matches!(column.kind(), FieldType::Integer | FieldType::Unsigned)
            && floats.contains(name)
            && target.field(name.as_bytes()).is_some_and(|field| field.kind == FieldType::Float)
        {
            *column = column.cast(FieldType::Float);
        }
    }
}

/// Refuses a column that has both a tag's values and the numbers or booleans of a field, because a
/// field of the target has one type. `first_kinds` has the type of each column's first value.
fn check_one_type(
    chunk: &Chunk,
    first_kinds: &mut BTreeMap<usize, FieldType>,
) -> Result<(), Error> {
    let columns = chunk.series.columns.iter().skip(1).zip(&chunk.columns).enumerate();
    for (number, (name, column)) in columns.filter(|(_, (_, column))| column.present.any()) {
        let first = *first_kinds.entry(number).or_insert(column.kind());
        if (first == FieldType::String) != (column.kind() == FieldType::String) {
            return Err(Error::statement(format!(
                "INTO cannot store the column {} in one field, because it has the values of a \
                 field and of the tag with the same name. Add ::field or ::tag to that name",
                Name(name)
            )));
        }
    }
    Ok(())
}

/// Leaves out the tag's values in a column of numbers or booleans, unless the target stores that
/// column as strings. A continuous query would otherwise fail in every run.
fn drop_unfit_tags(chunk: &mut Chunk, plan: &SelectPlan, target: Option<&Measurement>) {
    let columns = chunk.series.columns.iter().skip(1).zip(&mut chunk.columns).enumerate();
    for (number, (name, column)) in columns {
        let Some(kind) = plan.non_text_kind(number) else { continue };
        let stored = target.and_then(|target| target.field(name.as_bytes()));
        if column.kind() == FieldType::String
            && stored.is_none_or(|field| field.kind != FieldType::String)
        {
            *column = Column::nulls(kind, column.len());
        }
    }
}

/// Returns one row as a chunk of its own, with `tag_columns` turned into tags. This keeps `host` a
/// tag in `top(value, host, 3)`, so that rows with the same time do not overwrite each other.
fn row_with_tags(
    origin: &OriginSeries,
    chunk: &Chunk,
    row: usize,
    tag_columns: &[usize],
) -> (OriginSeries, Chunk) {
    let mut origin = origin.clone();
    let mut names = chunk.series.columns.iter().cloned();
    let mut kept = Vec::from_iter(names.next());
    let mut columns = Vec::new();
    for (number, (name, column)) in names.zip(&chunk.columns).enumerate() {
        if !tag_columns.contains(&number) {
            kept.push(name);
            columns.push(column.take(&[row]));
        } else if let Some(Value::String(value)) = column.value(row) {
            origin.tags.retain(|(key, _)| *key != name);
            origin.tags.push((name, value));
        }
    }
    let series = Series { columns: kept.into(), ..Series::default() };
    let times = chunk.times.as_ref().map(|times| times.get(row).copied().into_iter().collect());
    (
        origin,
        Chunk { series: Arc::new(series), continues: false, times, columns, ..Chunk::default() },
    )
}
