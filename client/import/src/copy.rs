//! Copies one *portion* from InfluxDB into the cluster, or simulates the copy for a dry run. A
//! portion is the values of one measurement in a range of time. From files it is copied in *steps*,
//! which a checkpoint can record. The small portions of a *bundle* share their batches.
//!
//! Invariants: at most two batches of a portion are in memory, because one is filled while the
//! other is written at quorum (double buffering). Copying is idempotent, so an interrupted attempt
//! is repeated from the beginning of its portion, or for files of its step. A value that Quorate
//! can never store does not stop the others. A dry run reads InfluxDB as a copy does, so it sees
//! the same values.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use quorate_client::{
    WriteOptions,
    error::{FailedRows, WriteError},
    transport::backoff::TransferProgress,
};
use quorate_protocol::{batch::Batch, code::Code, id::Version};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    bundle::PortionBundle,
    dry_run,
    error::Error,
    extent::ShardSetExtent,
    filling::{ConvertedCell, INVALID_VALUE_ADVICE, ImportBatchBuilder},
    influx::MsgpackToken,
    options::Event,
    plan::{PlannedField, PlannedTable},
    portions::{self, PORTION_VALUES, PortionSource, TablePortion, files::CopyStep},
    precedence::{self, WritePrecedence},
    reader::PeriodScope,
    report::{Counts, RecordedCounts},
    rows::CopyStepRows,
    tasks::{BoundedTaskPool, ImportContext, OUTAGE_RETRY_LIMIT},
};

/// The maximum number of rounds, of [`OUTAGE_RETRY_LIMIT`] each, in which a write is retried while
/// the cluster responds but is too busy to accept it.
const BUSY_ROUNDS: u32 = 10;
const FUTURE_TIME_MESSAGE: &str = "points lie too far in the future; raise future_limit_s on the nodes, or \
                      leave the points out with --to";
const SERIES_LIMIT_MESSAGE: &str = "the database has too many series; raise shard.max_series_per_database on the \
                      nodes, or leave the measurement out with --exclude";

/// What happens to the batches of a portion.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyMode {
    Write,
    /// Like `Write`, but without the steps that an interrupted run has finished.
    Resume,
    /// A dry run, which reads the values and writes nothing.
    Rehearse,
}

/// One attempt to copy a portion.
struct PortionCopyAttempt<'a> {
    context: &'a Arc<ImportContext>,
    portion: &'a TablePortion,
    mode: CopyMode,
    /// The rules for which stored values may be replaced. It is `None` in a dry run.
    precedence: Option<Arc<WritePrecedence>>,
    /// The batch that is being written.
    writes: BoundedTaskPool<Counts>,
    /// The values that were read so far, and the callback that shows them as progress.
    read: u64,
    advance: &'a (dyn Fn(u64) + Sync),
}

/// Copies a portion. `shown` is the number of its values that count as progress already.
pub(crate) async fn copy(
    context: &Arc<ImportContext>,
    portion: &TablePortion,
    shown: u64,
    mode: CopyMode,
) -> Result<Counts, Error> {
    let shown = AtomicU64::new(shown);
    let progress = TransferProgress::default();
    let advance = |read: u64| {
        progress.reach(read);
        let read = read.min(portion.values);
        let before = shown.fetch_max(read, Ordering::Relaxed);
        context.options.emit(Event::Advanced(read.saturating_sub(before)));
    };

    // A copy normally writes with a version in the past. If a recent deletion refuses that version,
    // the copy starts again with the present time.
    let meets_deletion = AtomicBool::new(false);
    let attempt = || async {
        loop {
            let is_current = meets_deletion.load(Ordering::Relaxed);
            let precedence = match mode {
                CopyMode::Write | CopyMode::Resume => {
                    Some(Arc::new(WritePrecedence::read(context, portion, is_current).await?))
                }
                CopyMode::Rehearse => None,
            };

            let writes = BoundedTaskPool::new(1);
            let attempt = PortionCopyAttempt {
                context,
                portion,
                mode,
                precedence,
                writes,
                read: 0,
                advance: &advance,
            };
            match attempt.run().await {
                Err(error) if error.is_deleted() && !is_current => {
                    meets_deletion.store(true, Ordering::Relaxed);
                }
                ended => return ended,
            }
        }
    };

    let counts = context.retry_transfer(&progress, attempt).await;
    let counts = counts.map_err(|error| portion.table.explain(error))?;
    advance(portion.values);
    Ok(counts)
}

/// Copies the portions of a bundle with shared requests, and returns their counts. A portion has
/// none if it must be copied alone, because it has a refused value, or meets one that must stay.
pub(crate) async fn copy_bundle(
    context: &ImportContext,
    bundle: &PortionBundle,
) -> Result<Vec<Option<Counts>>, Error> {
    let portions = bundle.portions();
    let all_alone = vec![None; portions.len()];
    let Some(files) = bundle.shared_files() else { return Ok(all_alone) };
    let (version, guarded) = context.retry(|| precedence::read_bundle(context, bundle)).await?;

    let mut packer = BundlePacker { queue: VecDeque::new(), counts: all_alone.clone() };
    for (position, TablePortion { table, selection, span, .. }) in portions.iter().enumerate() {
        if let (PortionSource::Files(extent), false) = (selection, guarded[position]) {
            let rows =
                |step| CopyStepRows::new(extent, table, step, *span, context.options.fix_names);
            let steps = extent.steps(table, *span).into_iter();
            packer.queue.extend(steps.map(|step| (position, rows(step))));
        }
    }

    while !packer.queue.is_empty() {
        let batch;
        (batch, packer) = files.read(move |stop| Ok((packer.fill(stop)?, packer))).await?;
        if batch.is_empty() {
            continue;
        }

        // The refused rows do not name their portion, so each portion finds its own.
        match store(context, &portions[0].table, &batch, version).await {
            Ok(()) => {}
            Err(error) if error.failed.iter().any(concerns_data) => return Ok(all_alone),
            Err(error) => return Err(error.into()),
        }
    }

    let is_complete = |counts: &Counts| counts.refusal.is_none();
    Ok(packer.counts.into_iter().map(|counts| counts.filter(is_complete)).collect())
}

/// The rows of a bundle that are not written yet.
struct BundlePacker {
    /// The rows of each step, with the position of its portion.
    queue: VecDeque<(usize, CopyStepRows)>,
    counts: Vec<Option<Counts>>,
}

impl BundlePacker {
    /// Fills the next batch. This blocks.
    fn fill(&mut self, stop: &AtomicBool) -> Result<Batch, Error> {
        let mut builder = ImportBatchBuilder::default();

        while let Some((position, rows)) = self.queue.front_mut() {
            let has_more = rows.add_to(&mut builder, stop)?;
            self.counts[*position].get_or_insert_default().add(builder.end_table());
            if has_more {
                break;
            }
            self.queue.pop_front();
        }
        Ok(builder.batch)
    }
}

impl PortionCopyAttempt<'_> {
    async fn run(mut self) -> Result<Counts, Error> {
        match &self.portion.selection {
            PortionSource::Server(scope) => self.copy_from_server(scope).await,
            PortionSource::Files(extent) => self.copy_from_files(extent).await,
        }
    }

    async fn copy_from_server(&mut self, scope: &PeriodScope) -> Result<Counts, Error> {
        let context = self.context;
        let TablePortion { table, span, .. } = self.portion;
        let columns: Vec<_> = table.fields.iter().map(PlannedField::column).collect();
        let mut read = scope.read(&columns, *span, "*");
        let mut builder = ImportBatchBuilder::default();
        let mut series = 0;
        let mut content = 0_u64;

        while let Some(mut answer) = read.next(context).await? {
            let fields = answer.columns.clone();
            while let Some(row) = answer.next().await? {
                let (time, cells) = row.split_time()?;
                if cells.len() != fields.len() {
                    return Err(Error::malformed());
                }
                if row.begins_series {
                    builder.end_series();
                    series = portions::series_of(table, row);
                }
                let hash = portions::hash_row(series, time, &table.fields[fields.clone()], cells);
                content = content.wrapping_add(hash);

                let cells =
                    fields.clone().zip(cells).filter(|(_, cell)| **cell != MsgpackToken::Nil);
                let placed = cells.map(|(field, cell)| ConvertedCell {
                    field_index: field,
                    target_and_value: table.fields[field].place(cell),
                });
                builder.push(table, &row.tags, time, placed, context.options.fix_names)?;
                if builder.is_full() {
                    self.send(mem::take(&mut builder)).await?;
                }
            }
        }
        Ok(Counts { content: Some(content), ..self.finish(builder).await? })
    }

    async fn copy_from_files(&mut self, extent: &Arc<ShardSetExtent>) -> Result<Counts, Error> {
        let context = self.context;
        let portion = self.portion;
        let mut total = Counts::default();

        for step in extent.steps(&portion.table, portion.span) {
            let key = self.key_of(step);
            if self.mode == CopyMode::Resume
                && let Some(recorded) = context.checkpoints.get::<(u64, RecordedCounts)>(key)
            {
                let (values, counts) = recorded;
                self.read += values;
                (self.advance)(self.read);
                total.add(counts.into_counts());
                continue;
            }

            let before = self.read;
            let counts = self.copy_step(extent, step).await?;

            // A small portion needs no checkpoints, because the state file soon records it as a
            // whole, unless one of its values is refused.
            let is_needed = portion.values > PORTION_VALUES || counts.refusal.is_some();
            if is_needed && self.mode != CopyMode::Rehearse {
                context
                    .checkpoints
                    .record(key, &(self.read - before, RecordedCounts::of(&counts)))?;
            }
            total.add(counts);
        }
        Ok(total)
    }

    async fn copy_step(
        &mut self,
        extent: &Arc<ShardSetExtent>,
        step: CopyStep,
    ) -> Result<Counts, Error> {
        let TablePortion { table, span, .. } = self.portion;
        let mut rows =
            CopyStepRows::new(extent, table, step, *span, self.context.options.fix_names);
        loop {
            let (builder, rest) = rows.fill().await?;
            let Some(rest) = rest else { return self.finish(builder).await };
            self.send(builder).await?;
            rows = rest;
        }
    }

    /// Returns the checkpoint key of a step. It hashes everything that decides which values of the
    /// step are copied.
    fn key_of(&self, CopyStep { span, fingerprint, .. }: CopyStep) -> u64 {
        let table = &self.portion.table;
        let position = table.spans.partition_point(|times| times.last < self.portion.span.first);
        let times = table.spans.get(position);
        let retention = table.retention;
        let table = portions::identify(self.context, table);
        xxh3_64(format!("step {table} {times:?} {retention} {span} {fingerprint}").as_bytes())
    }

    /// Waits until the previous batch is written, and starts writing this full batch.
    async fn send(&mut self, builder: ImportBatchBuilder) -> Result<(), Error> {
        self.read += builder.counts.copied;
        let context = Arc::clone(self.context);
        let table = Arc::clone(&self.portion.table);
        self.writes.spawn(write(context, table, builder, self.precedence.clone())).await?;
        (self.advance)(self.read);
        Ok(())
    }

    /// Writes a last batch, and returns the counts of all batches since the last such call.
    async fn finish(&mut self, builder: ImportBatchBuilder) -> Result<Counts, Error> {
        self.read += builder.counts.copied;
        let context = Arc::clone(self.context);
        let table = Arc::clone(&self.portion.table);
        let mut counts = write(context, table, builder, self.precedence.clone()).await?;

        for written in mem::replace(&mut self.writes, BoundedTaskPool::new(1)).finish().await? {
            counts.add(written);
        }
        Ok(counts)
    }
}

/// Writes a batch, and keeps retrying while the cluster is busy. A node with little memory can be
/// busy with compaction for longer than the retry limit for outages.
async fn store(
    context: &ImportContext,
    table: &PlannedTable,
    batch: &Batch,
    version: Version,
) -> Result<(), WriteError> {
    let options = WriteOptions::default()
        .retention_policy(&table.target.policy)
        .retry_for(OUTAGE_RETRY_LIMIT);
    let options = WriteOptions { version: Some(version), ..options };
    let client = &context.client;
    let mut round = 1;
    loop {
        let Err(error) = client.write(&table.target.database, batch, &options).await else {
            return Ok(());
        };
        let is_busy = matches!(error.code(), Code::Busy | Code::DeadlineExceeded);
        if !is_busy
            || round == BUSY_ROUNDS
            || client.current_map(client.options().timeout).await.is_err()
        {
            return Err(error);
        }
        context.options.emit(Event::Retrying(&error.into()));
        round += 1;
    }
}

async fn write(
    context: Arc<ImportContext>,
    table: Arc<PlannedTable>,
    builder: ImportBatchBuilder,
    precedence: Option<Arc<WritePrecedence>>,
) -> Result<Counts, Error> {
    let ImportBatchBuilder { mut batch, mut counts, latest_time: latest, .. } = builder;
    if counts.copied == 0 {
        return Ok(counts);
    }

    let Some(precedence) = precedence else {
        if dry_run::is_too_late(&context.client, latest.unwrap_or(i64::MIN)).await? {
            counts.refusal = Some(FUTURE_TIME_MESSAGE.to_owned());
        }
        return Ok(counts);
    };

    if let Some((rest, left_out)) = precedence.remove_conflicts(&context.client, &batch).await? {
        counts.copied = counts.copied.saturating_sub(left_out.kept + left_out.equal);
        counts.add(left_out);
        batch = rest;
    }
    if batch.is_empty() {
        return Ok(counts);
    }

    let Err(error) = store(&context, &table, &batch, precedence.version).await else {
        return Ok(counts);
    };

    let refusals = error.failed.iter().map(data_refusal_reason);

    // Any other kind of failure makes the whole write an error.
    match refusals.collect::<Option<Vec<String>>>().and_then(|mut all| all.pop()) {
        Some(refusal) => Ok(Counts { refusal: Some(refusal), ..Counts::default() }),
        None => Err(error.into()),
    }
}

/// The reason for a refusal that concerns the data, which the report gives with its measurement.
fn data_refusal_reason(rows: &FailedRows) -> Option<String> {
    match rows.code {
        Code::FutureTime => Some(FUTURE_TIME_MESSAGE.to_owned()),
        Code::SeriesLimit => Some(SERIES_LIMIT_MESSAGE.to_owned()),
        Code::LimitExceeded | Code::TooLarge | Code::TypeConflict => {
            Some(format!("{}: {:#}; {INVALID_VALUE_ADVICE}", rows.code.text(), rows.explanation()))
        }
        _ => None,
    }
}

/// Whether the rows have failed for a reason that the copy of a single portion deals with.
fn concerns_data(rows: &FailedRows) -> bool {
    rows.code == Code::Deleted || data_refusal_reason(rows).is_some()
}
