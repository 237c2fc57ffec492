//! Copies one portion, or simulates the copy for a dry run.
//!
//! Invariants: at most two batches of a portion are in memory, because one is filled while the
//! other is written at quorum (double buffering). Copying is idempotent, so an interrupted attempt
//! is repeated from the portion's beginning. A value that Quorate can never store does not stop the
//! others. A dry run reads InfluxDB as a copy does, so it sees the same values.

use std::{
    mem,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use quorate_client::{WriteError, WriteOptions};
use quorate_protocol::{
    batch::{Batch, ColumnRef, SeriesRef},
    code::Code,
    id::Version,
    point::{PointError, Value},
};

use crate::{
    dry_run,
    error::Error,
    influx::{Row, Token},
    options::Event,
    plan::{Field, Table, fix_tag},
    portions::Portion,
    precedence::Precedence,
    report::Counts,
    tasks::{OUTAGE, Pool, Sides},
};

/// The size at which a batch is written, counting eight bytes for each cell, and the bytes of strings and tags.
const BATCH_BYTES: usize = 1 << 20;
/// A write is repeated for this many times [`OUTAGE`] while the cluster answers but has no room for it.
const BUSY_ROUNDS: u32 = 10;
const FUTURE: &str = "points lie too far in the future; raise future_limit_s on the nodes, or \
                      leave the points out with --to";
const SERIES: &str = "the database has too many series; raise shard.max_series_per_database on the \
                      nodes, or leave the measurement out with --exclude";
const ADVICE: &str = "correct that in InfluxDB, or leave the measurement out with --exclude";

/// What happens to the batches of a portion.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Write,
    Rehearse,
}

/// Copies a portion. `shown` is the number of its values that count as progress already.
pub(crate) async fn copy(
    sides: &Arc<Sides>,
    portion: &Portion,
    shown: u64,
    mode: Mode,
) -> Result<Counts, Error> {
    let shown = AtomicU64::new(shown);
    let advance = |read: u64| {
        let read = read.min(portion.values);
        let before = shown.fetch_max(read, Ordering::Relaxed);
        sides.options.emit(Event::Advanced(read.saturating_sub(before)));
    };
    let meets_deletion = AtomicBool::new(false);
    let attempt = || async {
        loop {
            let is_current = meets_deletion.load(Ordering::Relaxed);
            let precedence = match mode {
                Mode::Write => Some(Arc::new(Precedence::read(sides, portion, is_current).await?)),
                Mode::Rehearse => None,
            };
            match copy_once(sides, portion, precedence, &advance).await {
                Err(error) if error.is_deleted() && !is_current => {
                    meets_deletion.store(true, Ordering::Relaxed);
                }
                ended => return ended,
            }
        }
    };
    let counts = sides.retry(attempt).await;
    let counts = counts.map_err(|error| portion.table.explain(error))?;
    advance(portion.values);
    Ok(counts)
}

/// A rehearsal has no precedence.
async fn copy_once(
    sides: &Arc<Sides>,
    portion: &Portion,
    precedence: Option<Arc<Precedence>>,
    advance: &(dyn Fn(u64) + Sync),
) -> Result<Counts, Error> {
    let table = &portion.table;
    let columns: Vec<_> = table.fields.iter().map(Field::column).collect();
    let mut parts = portion.scope.read(&columns, portion.span, "*");
    let mut filling = Filling::default();
    let mut writes = Pool::new(1);
    let mut read = 0;
    while let Some(mut part) = parts.next(sides).await? {
        let fields = part.columns.clone();
        while let Some(row) = part.next().await? {
            filling.push(table, fields.clone(), row, sides.options.fix_names)?;
            if filling.bytes() >= BATCH_BYTES {
                read += filling.counts.copied;
                let full = mem::take(&mut filling);
                writes
                    .spawn(write(Arc::clone(sides), Arc::clone(table), full, precedence.clone()))
                    .await?;
                advance(read);
            }
        }
    }
    let mut counts = write(Arc::clone(sides), Arc::clone(table), filling, precedence).await?;
    writes.finish().await?.into_iter().for_each(|written| counts.add(written));
    Ok(counts)
}

/// Writes a batch. A node with little memory can be busy for longer than an outage may last, while it compacts.
async fn store(
    sides: &Sides,
    table: &Table,
    batch: &Batch,
    version: Version,
) -> Result<(), WriteError> {
    let options = WriteOptions::default().retention_policy(&table.target.policy).retry_for(OUTAGE);
    let options = WriteOptions { version: Some(version), ..options };
    let client = &sides.client;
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
        sides.options.emit(Event::Retrying(&error.into()));
        round += 1;
    }
}

async fn write(
    sides: Arc<Sides>,
    table: Arc<Table>,
    filling: Filling,
    precedence: Option<Arc<Precedence>>,
) -> Result<Counts, Error> {
    let Filling { mut batch, mut counts, latest, .. } = filling;
    if counts.copied == 0 {
        return Ok(counts);
    }
    let Some(precedence) = precedence else {
        if dry_run::is_too_late(&sides.client, latest.unwrap_or(i64::MIN)).await? {
            counts.refusal = Some(FUTURE.to_owned());
        }
        return Ok(counts);
    };
    if let Some((rest, left_out)) = precedence.sift(&sides.client, &batch).await? {
        counts.copied = counts.copied.saturating_sub(left_out.kept + left_out.equal);
        counts.add(left_out);
        batch = rest;
    }
    if batch.is_empty() {
        return Ok(counts);
    }
    let Err(error) = store(&sides, &table, &batch, precedence.version).await else {
        return Ok(counts);
    };
    // These refusals concern the data, so the report gives them with their measurement.
    let refusals = error.failed.iter().map(|rows| match rows.code {
        Code::FutureTime => Some(FUTURE.to_owned()),
        Code::SeriesLimit => Some(SERIES.to_owned()),
        Code::LimitExceeded | Code::TooLarge | Code::TypeConflict => {
            Some(format!("{}: {}; {ADVICE}", rows.code.text(), rows.detail))
        }
        _ => None,
    });
    match refusals.collect::<Option<Vec<String>>>().and_then(|mut all| all.pop()) {
        Some(refusal) => Ok(Counts { refusal: Some(refusal), ..Counts::default() }),
        None => Err(error.into()),
    }
}

/// A batch that is being filled with rows of one table.
#[derive(Default)]
struct Filling {
    batch: Batch,
    /// The position of the measurement in the batch, and the series of the last row.
    series: Option<(usize, SeriesRef)>,
    /// The batch's column for each target of each field, once it has a value.
    columns: Vec<Vec<Option<ColumnRef>>>,
    /// The number of the batch's rows, and of its columns.
    rows: usize,
    width: usize,
    /// The bytes of its strings and tags.
    text: usize,
    /// The latest time of any row.
    latest: Option<i64>,
    counts: Counts,
}

impl Filling {
    const fn bytes(&self) -> usize {
        8 * self.rows * (1 + self.width) + self.text
    }

    /// Adds a row that has the cells of these fields of the table.
    fn push(
        &mut self,
        table: &Table,
        fields: Range<usize>,
        row: &Row,
        fix_names: bool,
    ) -> Result<(), Error> {
        let (time, cells) = row.timed()?;
        if cells.len() != fields.len() {
            return Err(Error::malformed());
        }
        if self.columns.is_empty() {
            self.columns =
                table.fields.iter().map(|field| vec![None; field.targets.all.len()]).collect();
        }
        if row.begins_series || self.series.is_none() {
            let series = self.begin_series(table, row, fix_names);
            self.series = note(&mut self.counts, series);
        }
        let Some((position, series)) = self.series else { return Ok(()) };
        let measurement = self.batch.measurement_mut(position);
        let Some(row) = note(&mut self.counts, measurement.row(series, time)) else {
            return Ok(());
        };
        self.latest = self.latest.max(Some(time));
        self.rows += 1;
        let fields = table.fields[fields.clone()].iter().zip(&mut self.columns[fields]).zip(cells);
        for ((field, columns), cell) in fields.filter(|(_, cell)| **cell != Token::Nil) {
            let changed = || Error::TypeChanged(format!("{:?} of {}", field.source, table.source));
            let (target, value) = field.place(cell).ok_or_else(changed)?;
            let ((kind, name), known) =
                field.targets.all.get(target).zip(columns.get_mut(target)).ok_or_else(changed)?;
            if let Value::String(text) = &value {
                self.text += text.len();
            }
            let column = known.map_or_else(|| measurement.column(name.as_bytes(), *kind), Ok);
            let set = column.and_then(|column| {
                self.width += usize::from(known.replace(column).is_none());
                measurement.set(row, column, value)
            });
            if note(&mut self.counts, set).is_some() {
                self.counts.copied += 1;
            }
        }
        Ok(())
    }

    fn begin_series(
        &mut self,
        table: &Table,
        row: &Row,
        fix_names: bool,
    ) -> Result<(usize, SeriesRef), PointError> {
        self.text += row.tags.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        let position = self.batch.measurement_index(&table.target.measurement)?;
        let measurement = self.batch.measurement_mut(position);
        let series = match measurement.series(&row.tags) {
            Err(_) if fix_names => {
                let tags = row.tags.iter().map(|(key, value)| (fix_tag(key), fix_tag(value)));
                measurement.series(&tags.collect::<Vec<_>>())
            }
            series => series,
        };
        Ok((position, series?))
    }
}

/// Records why a value cannot be stored.
fn note<T>(counts: &mut Counts, result: Result<T, PointError>) -> Option<T> {
    let record = |error| {
        counts.refusal.get_or_insert_with(|| format!("{error}; {ADVICE}"));
    };
    result.map_err(record).ok()
}
