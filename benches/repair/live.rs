//! Rows without an end, and tasks that always have a batch of them under way.
//!
//! Invariants: no two batches have a row in common; making them is no part of the time that they
//! take; a batch counts when all of it is acknowledged.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_benches::{
    fleet::{BATCH_ROWS, FIELDS, INTERVAL, MEASUREMENT, Shape, Table, Values, tags},
    report::percentile,
};
use quorate_client::{
    Batch, Client, WriteOptions,
    write::{Layout, Series},
};
use tokio::{
    task::JoinSet,
    time::{Instant, Interval, interval_at},
};
use tokio_util::sync::CancellationToken;

use super::{DATABASE, Outcome};

const HOSTS: usize = 1_000;
/// Steps of the walks that are made beforehand.
const STEPS: usize = 200;
/// Batches under way.
const TASKS: u32 = 4;

/// The fleet, and how much of it has been written.
pub(crate) struct Source {
    table: Table,
    layout: Layout,
    series: Vec<Series>,
    next: AtomicU64,
}

impl Source {
    pub(crate) fn new(values: Values) -> Outcome<Self> {
        let shape = Shape { hosts: HOSTS, values, ..Shape::default() };
        let layout =
            FIELDS.iter().fold(Layout::builder(MEASUREMENT), |layout, field| layout.float(field));
        let layout = layout.build()?;
        let series = (0..HOSTS).map(|host| layout.series(&tags(shape.seed, host)));
        let series = series.collect::<Result<Vec<Series>, _>>()?;
        Ok(Self { table: Table::new(shape, STEPS), layout, series, next: AtomicU64::new(0) })
    }

    /// Replaces the rows of a batch by the next ones; their first time, and the time behind the
    /// last.
    pub(crate) fn fill(&self, batch: &mut Batch) -> Outcome<(i64, i64)> {
        batch.clear_rows();
        let first = self.next.fetch_add(1, Ordering::Relaxed) as usize * BATCH_ROWS;
        let mut filler = batch.fill(&self.layout);
        for row in first..first + BATCH_ROWS {
            let step = row / HOSTS;
            let host = row % HOSTS;
            let values = self.table.values(step, host);
            filler.push(&self.series[host], self.table.time(step), values)?;
        }
        let last = (first + BATCH_ROWS - 1) / HOSTS;
        Ok((self.table.time(first / HOSTS), self.table.time(last) + INTERVAL))
    }

    /// How many rows were made so far.
    pub(crate) fn rows(&self) -> u64 {
        self.next.load(Ordering::Relaxed) * BATCH_ROWS as u64
    }
}

/// What tasks have written.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// When batches were acknowledged, and how long that took.
    acks: Vec<(Instant, Duration)>,
    /// Why others were not.
    pub(crate) failures: Vec<String>,
}

/// What was acknowledged in some time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) rows_per_s: f64,
    pub(crate) p99_ms: f64,
}

impl Written {
    pub(crate) fn between(&self, from: Instant, to: Instant) -> Window {
        let within = self.acks.iter().filter(|(at, _)| (from..to).contains(at));
        let mut took: Vec<u64> = within.map(|(_, took)| took.as_micros() as u64).collect();
        let rows = (took.len() * BATCH_ROWS) as f64;
        let rows_per_s = rows / (to - from).as_secs_f64();
        Window { rows_per_s, p99_ms: percentile(&mut took, 99) as f64 / 1e3 }
    }
}

/// Tasks that write.
pub(crate) struct Live {
    stop: CancellationToken,
    tasks: JoinSet<Outcome<Written>>,
}

impl Live {
    /// Writes so many rows a second, or as many as it can.
    pub(crate) fn start(client: &Client, source: &Arc<Source>, rate: Option<f64>) -> Self {
        let apart = Duration::from_secs_f64(rate.map_or(0.0, |rate| BATCH_ROWS as f64 / rate));
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        for task in 0..TASKS {
            let turns = rate.map(|_| interval_at(Instant::now() + apart * task, apart * TASKS));
            tasks.spawn(write(client.clone(), Arc::clone(source), turns, stop.clone()));
        }
        Self { stop, tasks }
    }

    /// Begins no batch after this time.
    pub(crate) fn end_after(&self, time: Duration) {
        let stop = self.stop.clone();
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            stop.cancel();
        });
    }

    /// Lets the batches under way end.
    pub(crate) async fn stop(self) -> Outcome<Written> {
        self.stop.cancel();
        let mut all = Written::default();
        for written in self.tasks.join_all().await {
            let Written { acks, failures } = written?;
            all.acks.extend(acks);
            all.failures.extend(failures);
        }
        Ok(all)
    }
}

async fn write(
    client: Client,
    source: Arc<Source>,
    mut turns: Option<Interval>,
    stop: CancellationToken,
) -> Outcome<Written> {
    let mut batch = Batch::new();
    let options = WriteOptions::default();
    let mut written = Written::default();
    while !stop.is_cancelled() {
        source.fill(&mut batch)?;
        // A batch that is late counts from when it was due.
        let begun = match &mut turns {
            Some(turns) => turns.tick().await,
            None => Instant::now(),
        };
        match client.write(DATABASE, &batch, &options).await {
            Ok(_) => {
                let now = Instant::now();
                written.acks.push((now, now - begun));
            }
            Err(error) => written.failures.push(error.to_string()),
        }
    }
    Ok(written)
}
