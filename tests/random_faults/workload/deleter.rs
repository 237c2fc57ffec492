//! Two clients that write, delete and drop at random, and the model that they are checked against.
//!
//! One client writes to a measurement of its own, beside the other data of its shards. Another
//! client deletes and reads. Each step begins when the one before has ended, and a deletion is
//! repeated until it succeeds. Invariant: a read at quorum returns exactly the acknowledged values
//! that no later deletion covers. There are two exceptions: a step that overlaps with the read may
//! or may not show, and a write that has failed indefinitely may take effect at any time.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use quorate_client::{
    Batch, Client, Error, Point, Query,
    admin::DeleteQuery,
    error::{Certainty, Code, FailedRows},
    write::Value,
};
use quorate_memory::MutexExt;
use quorate_tests::harness::{dice::Dice, load::EPOCH, observe::export_query};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Checker, DATABASE, HOUR, WEEK};

pub(super) const MEASUREMENT: &str = "doomed";
const SERIES: u64 = 4;
/// The second time is the last one in its shard group. Once it is deleted, a truncation can end the
/// group before it.
pub(super) const TIMES: [i64; 4] = [EPOCH - WEEK, EPOCH - WEEK + HOUR, EPOCH, EPOCH + 1];
/// The fields of every point. The second is dropped, and changes its type each time.
const FIELDS: [&str; 2] = ["kept", "retyped"];
const STEP_PAUSE: Duration = Duration::from_millis(700);

/// A series, a time and a field.
type Cell = (u64, i64, &'static str);

#[derive(Clone, Debug)]
enum Removal {
    /// These times of one series, or of all.
    Points(Option<u64>, Range<i64>),
    Field,
    Measurement,
}

impl Removal {
    fn draw(dice: &Dice) -> Self {
        let from = dice.one(&TIMES).unwrap();
        match dice.below(8) {
            0 | 1 => Self::Points(Some(dice.below(SERIES)), i64::MIN..i64::MAX),
            2 => Self::Points(Some(dice.below(SERIES)), from..from + WEEK),
            3 | 4 => Self::Points(None, from..from + 1),
            5 | 6 => Self::Field,
            _ => Self::Measurement,
        }
    }

    fn covers(&self, cell: &Cell) -> bool {
        let (series, time, field) = cell;
        match self {
            Self::Points(one, times) => {
                one.is_none_or(|deleted| deleted == *series) && times.contains(time)
            }
            Self::Field => *field == FIELDS[1],
            Self::Measurement => true,
        }
    }

    async fn send(&self, client: &Client) -> Result<(), Error> {
        let admin = client.admin();
        let deleted = match self {
            Self::Points(series, times) => {
                let all = DeleteQuery::all(DATABASE).measurement(MEASUREMENT).range(times.clone());
                let query = series.iter().fold(all, |all, one| all.tag("s", one.to_string()));
                admin.delete(&query).await
            }
            Self::Field => admin.drop_field(DATABASE, MEASUREMENT, FIELDS[1]).await,
            Self::Measurement => admin.drop_measurement(DATABASE, MEASUREMENT).await,
        };
        deleted.map(drop)
    }
}

#[derive(Debug)]
enum Step {
    /// The cells of a write, and whether each was acknowledged. The value is the number of the
    /// step.
    Write(BTreeMap<Cell, bool>),
    Remove(Removal),
}

#[derive(Default)]
pub(super) struct Model {
    steps: Vec<Step>,
    /// How many steps have ended, which are all or all but the last.
    ended: usize,
}

impl Model {
    pub(super) const fn begun(&self) -> usize {
        self.steps.len()
    }

    pub(super) const fn ended(&self) -> usize {
        self.ended
    }

    pub(super) fn removals(&self) -> usize {
        self.steps.iter().filter(|step| matches!(step, Step::Remove(_))).count()
    }

    /// The deletion that has not succeeded yet.
    fn pending(&self) -> Option<Removal> {
        match self.steps.get(self.ended)? {
            Step::Remove(removal) => Some(removal.clone()),
            Step::Write(_) => None,
        }
    }

    /// Says what is wrong with the lines of a read that has overlapped with these steps.
    pub(super) fn faults(&self, during: Range<usize>, read: &str) -> Vec<String> {
        let read: BTreeMap<Cell, usize> = read.lines().flat_map(parse).collect();
        let mut cells: BTreeSet<&Cell> = read.keys().collect();
        for step in &self.steps {
            if let Step::Write(written) = step {
                cells.extend(written.keys());
            }
        }
        let fault = |cell: &Cell| {
            let found = read.get(cell).copied();
            let allowed = self.allowed(cell, &during);
            (!allowed.contains(&found)).then(|| {
                let deletions = self.steps[..during.end].iter().enumerate();
                let deletions = deletions.filter(|(_, step)| {
                    matches!(step, Step::Remove(removal) if removal.covers(cell))
                });
                let deletions: Vec<_> = deletions.rev().take(3).collect();
                format!("{cell:?} is {found:?} during steps {during:?}, not one of {allowed:?}; its last deletions are {deletions:?}")
            })
        };
        cells.into_iter().filter_map(fault).collect()
    }

    /// The values that a cell may have in a read that has overlapped with these steps.
    fn allowed(&self, cell: &Cell, during: &Range<usize>) -> Vec<Option<usize>> {
        let mut certain = None;
        let mut possible = Vec::new();
        for (number, step) in self.steps[..during.end].iter().enumerate() {
            let (value, has_succeeded) = match step {
                Step::Write(cells) if cells.contains_key(cell) => (Some(number), cells[cell]),
                Step::Remove(removal) if removal.covers(cell) => (None, true),
                _ => continue,
            };
            if has_succeeded && number < during.start {
                certain = value;
            } else {
                possible.push(value);
            }
        }
        possible.push(certain);
        possible
    }
}

/// The values of a line such as `doomed,s=1 kept=3i,retyped=3 1700000000`.
fn parse(line: &str) -> impl Iterator<Item = (Cell, usize)> {
    let [key, fields, time] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
    let series = key.split_once("s=").unwrap().1.parse().unwrap();
    let time = time.parse().unwrap();
    fields.split(',').map(move |field| {
        let (name, value) = field.split_once('=').unwrap();
        let name = FIELDS.into_iter().find(|known| *known == name).unwrap();
        ((series, time, name), value.trim_end_matches('i').parse::<f64>().unwrap() as usize)
    })
}

async fn write(client: &Client, checker: &Checker, dice: &Dice, writes_floats: bool) {
    let places: BTreeSet<_> =
        (0..5).map(|_| (dice.below(SERIES), dice.one(&TIMES).unwrap())).collect();
    let step = |failures: &[FailedRows]| {
        let mut cells = BTreeMap::new();
        for (row, (series, time)) in (0..).zip(&places) {
            let failure = failures.iter().find(|failed| failed.rows.iter().any(|id| id.row == row));
            // A deletion may cover only one of the two fields.
            if failure.is_some_and(|failed| {
                failed.certainty == Certainty::Definite && failed.code != Code::Deleted
            }) {
                continue;
            }
            cells.extend(FIELDS.map(|field| ((*series, *time, field), failure.is_none())));
        }
        Step::Write(cells)
    };

    let number = checker.models.locked().deletions.begun();
    let mut batch = Batch::new();
    let value = number as i64;
    let second = if writes_floats { Value::Float(value as f64) } else { value.into() };
    for (series, time) in &places {
        let point = Point::builder(MEASUREMENT).tag("s", series.to_string());
        let point = point.field(FIELDS[0], value).field(FIELDS[1], second.clone());
        batch.push(&point.at(*time).unwrap());
    }

    checker.models.locked().deletions.steps.push(step(&[]));
    let result = client.write(DATABASE, &batch, client.options()).await;
    tracing::info!("step {number} writes {places:?}: {result:?}");
    let failed = result.map_or_else(|error| error.failed, |_| Vec::new());
    let model = &mut checker.models.locked().deletions;
    model.steps[number] = step(&failed);
    model.ended += 1;
}

/// Sends the pending deletion, if there is one.
pub(super) async fn remove(client: &Client, checker: &Checker) -> Result<(), Error> {
    let Some(removal) = checker.models.locked().deletions.pending() else { return Ok(()) };
    let result = removal.send(client).await;
    tracing::info!("step {} is {removal:?}: {result:?}", checker.models.locked().deletions.ended);
    result.map(|()| checker.models.locked().deletions.ended += 1)
}

/// Reads the measurement at quorum between two steps, when the model allows the least.
async fn read(client: &Client, checker: &Checker) {
    let query = Query { measurement: Some(MEASUREMENT.into()), ..Query::all(DATABASE) };
    if let (Ok(lines), window) = checker.during(export_query(client, query)).await {
        let faults = checker.models.locked().deletions.faults(window.steps, &lines);
        let began = window.began - checker.start;
        checker.report(&format!("the deleter's read, which began at {began:.3?}"), &faults);
    }
}

/// Writes and deletes until `stop`. The last deletion may still be pending then.
pub(super) async fn run(
    writer: Client,
    admin: Client,
    reads: bool,
    checker: Checker,
    dice: Dice,
    stop: CancellationToken,
) {
    let mut writes_floats = false;
    while !stop.is_cancelled() {
        let is_deleting = checker.models.locked().deletions.pending().is_some();
        if !is_deleting {
            write(&writer, &checker, &dice, writes_floats).await;
        }
        sleep(STEP_PAUSE).await;
        if !is_deleting && dice.below(3) == 0 {
            let removal = Removal::draw(&dice);
            writes_floats ^= !matches!(removal, Removal::Points(..));
            checker.models.locked().deletions.steps.push(Step::Remove(removal));
        }
        if remove(&admin, &checker).await.is_ok() && reads {
            read(&admin, &checker).await;
        }
    }
}

#[test]
fn the_model_finds_values_that_are_missing_or_have_come_back() {
    let write = |is_acknowledged| Step::Write([((0, 7, FIELDS[0]), is_acknowledged)].into());
    let steps = vec![write(true), write(true), Step::Remove(Removal::Measurement), write(false)];
    let model = Model { steps, ended: 4 };
    let allowed = |during: Range<usize>| -> Vec<Option<usize>> {
        let line = |value: Option<usize>| value.map(|value| format!("doomed,s=0 kept={value}i 7"));
        let values = [None].into_iter().chain((0..5).map(Some));
        values
            .filter(|value| {
                model.faults(during.clone(), &line(*value).unwrap_or_default()).is_empty()
            })
            .collect()
    };
    assert_eq!(allowed(2..2), [Some(1)]);
    assert_eq!(allowed(1..3), [None, Some(0), Some(1)]);
    assert_eq!(allowed(3..3), [None]);
    assert_eq!(allowed(4..4), [None, Some(3)]);
}
