//! A load that writes, deletes and drops at random, and the model that it is checked against. `events` and `chaos` run it.
//!
//! One client writes to a measurement of its own, beside the other data of its shards. Another client deletes and reads.
//! Each step begins when the one before has ended, and a deletion is repeated until it succeeds. Invariant: a read at
//! quorum returns exactly the acknowledged values that no later deletion covers. Only the value of a failed write may
//! stand in for one, because such a write may take effect at any time.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use quorate_client::{
    Batch, Client, Error, Point, Query, Value, admin::DeleteQuery, protocol::point::key::SeriesName,
};
use quorate_tests::harness::{
    dice::Dice,
    load::EPOCH,
    observe::{TIME_LIMIT, wait_for},
};
use tokio::{task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;

const MEASUREMENT: &str = "doomed";
const SERIES: u64 = 4;
const TIMES: u64 = 3;
/// The fields of every point. The second is dropped, and changes its type each time.
const FIELDS: [&str; 2] = ["kept", "retyped"];
const PAUSE: Duration = Duration::from_millis(700);

/// A series, a time and a field.
type Cell = (u64, i64, String);

/// The lines of an export that belong to other loads.
pub(crate) fn others(export: &str) -> String {
    export.split_inclusive('\n').filter(|line| !line.starts_with(MEASUREMENT)).collect()
}

#[derive(Clone, Debug)]
enum Removal {
    /// These times of one series, or of all.
    Points(Option<u64>, Range<i64>),
    Field,
    Measurement,
}

impl Removal {
    fn draw(dice: &Dice) -> Self {
        let from = time(dice);
        match dice.below(8) {
            0 | 1 => Self::Points(Some(dice.below(SERIES)), i64::MIN..i64::MAX),
            2 => Self::Points(Some(dice.below(SERIES)), from..from + 2),
            3 | 4 => Self::Points(None, from..from + 1),
            5 | 6 => Self::Field,
            _ => Self::Measurement,
        }
    }

    fn covers(&self, (series, time, field): &Cell) -> bool {
        match self {
            Self::Points(one, times) => one.is_none_or(|it| it == *series) && times.contains(time),
            Self::Field => field == FIELDS[1],
            Self::Measurement => true,
        }
    }

    async fn send(&self, client: &Client, database: &str) -> Result<(), Error> {
        let admin = client.admin();
        let deleted = match self {
            Self::Points(series, times) => {
                let all = DeleteQuery::all(database).measurement(MEASUREMENT).range(times.clone());
                let query = series.iter().fold(all, |all, one| all.tag("s", one.to_string()));
                admin.delete(&query).await
            }
            Self::Field => admin.drop_field(database, MEASUREMENT, FIELDS[1]).await,
            Self::Measurement => admin.drop_measurement(database, MEASUREMENT).await,
        };
        deleted.map(drop)
    }
}

fn time(dice: &Dice) -> i64 {
    EPOCH + dice.below(TIMES).cast_signed()
}

#[derive(Default)]
struct Model {
    acknowledged: BTreeMap<Cell, i64>,
    failed: BTreeSet<(Cell, i64)>,
}

impl Model {
    fn faults(&self, read: &BTreeMap<Cell, i64>) -> Vec<String> {
        let cells: BTreeSet<&Cell> = read.keys().chain(self.acknowledged.keys()).collect();
        let fault = |cell: &Cell| {
            let (found, wanted) = (read.get(cell), self.acknowledged.get(cell));
            let has_failed = found.is_some_and(|it| self.failed.contains(&(cell.clone(), *it)));
            (found != wanted && !has_failed)
                .then(|| format!("{cell:?} is {found:?}, not {wanted:?}"))
        };
        cells.into_iter().filter_map(fault).collect()
    }
}

/// What the load has done.
pub(crate) struct Steps {
    database: &'static str,
    dice: Dice,
    model: Model,
    /// The deletion that has not succeeded yet.
    pending: Option<Removal>,
    writes_floats: bool,
    /// Every step so far. A value is the number of the step that wrote it.
    log: Vec<String>,
    removals: usize,
}

impl Steps {
    /// Reads once more, which must succeed. Returns the number of deletions.
    pub(crate) async fn check_end(&self, client: &Client) -> usize {
        wait_for("a last read of what is left", TIME_LIMIT, async || {
            self.check(client).await.map_err(|error| error.to_string())
        })
        .await;
        self.removals
    }

    async fn write(&mut self, client: &Client) {
        let places: BTreeSet<_> =
            (0..5).map(|_| (self.dice.below(SERIES), time(&self.dice))).collect();
        let (value, mut batch) = (self.log.len() as i64, Batch::new());
        let second = if self.writes_floats { Value::Float(value as f64) } else { value.into() };
        for (series, time) in &places {
            let point = Point::builder(MEASUREMENT).tag("s", series.to_string());
            let point = point.field(FIELDS[0], value).field(FIELDS[1], second.clone());
            batch.push(&point.at(*time).unwrap());
        }
        let result = client.write(self.database, &batch, client.options()).await;
        self.log.push(format!("{value}: write {places:?}: {result:?}"));
        let failed: Vec<u32> =
            result.map_or_else(|error| error.rows().map(|it| it.row).collect(), |_| Vec::new());
        for (row, (series, time)) in (0..).zip(places) {
            for cell in FIELDS.map(|field| (series, time, field.to_owned())) {
                if failed.contains(&row) {
                    self.model.failed.insert((cell, value));
                } else {
                    self.model.acknowledged.insert(cell, value);
                }
            }
        }
    }

    /// Sends the pending deletion, if there is one.
    async fn remove(&mut self, client: &Client) -> Result<(), Error> {
        let Some(removal) = self.pending.clone() else { return Ok(()) };
        let result = removal.send(client, self.database).await;
        self.log.push(format!("{}: {removal:?}: {result:?}", self.log.len()));
        result?;
        self.model.acknowledged.retain(|cell, _| !removal.covers(cell));
        self.writes_floats ^= !matches!(removal, Removal::Points(..));
        (self.pending, self.removals) = (None, self.removals + 1);
        Ok(())
    }

    /// Reads at quorum, and panics if the answer contradicts the model.
    async fn check(&self, client: &Client) -> Result<(), Error> {
        let query = Query { measurement: Some(MEASUREMENT.into()), ..Query::all(self.database) };
        let (mut stream, mut read) = (client.query(query).await?, BTreeMap::new());
        while let Some((key, rows)) = stream.next().await.transpose()? {
            let name = SeriesName::parse(&key);
            let series: u64 = str::from_utf8(name.tag(b"s").unwrap()).unwrap().parse().unwrap();
            for column in &rows.columns {
                let field = str::from_utf8(&column.name).unwrap();
                for (row, time) in rows.times.iter().enumerate() {
                    let value = column.get(row).map(|value| value.as_f64().unwrap() as i64);
                    read.extend(value.map(|value| ((series, *time, field.to_owned()), value)));
                }
            }
        }
        let faults = self.model.faults(&read);
        assert!(faults.is_empty(), "{faults:#?} after:\n  {}", self.log.join("\n  "));
        Ok(())
    }
}

/// The running load.
pub(crate) struct Deleter {
    stop: CancellationToken,
    task: JoinHandle<Steps>,
}

impl Deleter {
    /// Without `reads`, only the end state is checked.
    pub(crate) fn start(
        [writer, admin]: [Client; 2],
        database: &'static str,
        seed: u64,
        reads: bool,
    ) -> Self {
        let mut steps = Steps {
            database,
            dice: Dice::new(seed.rotate_left(32)),
            model: Model::default(),
            pending: None,
            writes_floats: false,
            log: Vec::new(),
            removals: 0,
        };
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            while !stopped.is_cancelled() {
                if steps.pending.is_none() {
                    steps.write(&writer).await;
                    steps.pending = (steps.dice.below(3) == 0).then(|| Removal::draw(&steps.dice));
                }
                sleep(PAUSE).await;
                if steps.remove(&admin).await.is_ok() && reads {
                    drop(steps.check(&admin).await);
                }
            }
            steps
        });
        Self { stop, task }
    }

    /// Stops the load, and completes its last deletion with a client of the healthy cluster.
    pub(crate) async fn stop(self, client: &Client) -> Steps {
        self.stop.cancel();
        let mut steps = self.task.await.unwrap();
        wait_for("the last deletion", TIME_LIMIT, async || {
            steps.remove(client).await.map_err(|error| error.to_string())
        })
        .await;
        steps
    }
}

#[test]
fn the_model_finds_values_that_are_missing_or_have_come_back() {
    let cell = |series| (series, EPOCH, FIELDS[0].to_owned());
    let (acknowledged, failed) = ([(cell(0), 1)].into(), [(cell(1), 2)].into());
    let model = Model { acknowledged, failed };
    assert!(model.faults(&[(cell(0), 1)].into()).is_empty());
    assert!(model.faults(&[(cell(0), 1), (cell(1), 2)].into()).is_empty());
    assert_eq!(model.faults(&[(cell(1), 1)].into()).len(), 2);
}
