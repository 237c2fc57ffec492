//! The register model, and the writers and readers that are checked against it.
//!
//! A register is one series at one time. It has one writer, whose values count up and go through the client library or
//! through the gateway. Invariant: a read at quorum returns for each register the last value that was acknowledged before
//! the read began, a later one, or one whose write has failed and so may take effect at any time. It returns no value
//! that was not written to that register.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{Client, WriteOptions};
use quorate_protocol::{batch::Batch, point::Point};
use quorate_tests::harness::{
    dice::Dice,
    load::EPOCH,
    observe::{TIME_LIMIT, export, wait_for},
    process::Processes,
};
use tokio::{task::JoinSet, time::sleep};
use tokio_util::sync::CancellationToken;

use super::time_of_day;
use crate::{
    deleter,
    gateway::http::{Request, ask},
};

pub(super) const DATABASE: &str = "chaos";
const WRITERS: u64 = 2;
/// The series of one writer.
const SERIES: u64 = 12;
/// The distance of two times, in ns. A writer reaches a new shard group after about a hundred writes.
const STEP: i64 = 3 * 3_600 * 1_000_000_000;
const WRITE_PAUSE: Duration = Duration::from_millis(80);
const READ_PAUSE: Duration = Duration::from_millis(400);

/// The number of a series, and a time.
type Register = (u64, i64);

#[derive(Default)]
struct Model {
    /// Every value that was sent to each register, and whether it was acknowledged.
    written: BTreeMap<Register, BTreeMap<i64, bool>>,
    /// The last acknowledged value of each register.
    acknowledged: BTreeMap<Register, i64>,
    /// The acknowledged writes through the client and through the gateway, and the reads that succeeded.
    successes: [usize; 3],
    /// The first read that contradicted the model.
    violation: Option<String>,
}

impl Model {
    fn note(&mut self, registers: &BTreeSet<Register>, value: i64, is_acknowledged: bool) {
        for register in registers {
            self.written.entry(*register).or_default().insert(value, is_acknowledged);
            if is_acknowledged {
                self.acknowledged.insert(*register, value);
            }
        }
    }

    /// Says what is wrong with a read that began when the values in `floor` were acknowledged.
    fn faults(&self, floor: &BTreeMap<Register, i64>, read: &str) -> Vec<String> {
        let (mut faults, mut unread) = (Vec::new(), floor.clone());
        for line in read.lines() {
            let known = parse(line).and_then(|(register, value)| {
                let is_acknowledged = *self.written.get(&register)?.get(&value)?;
                Some((unread.remove(&register), value, is_acknowledged))
            });
            match known {
                None => faults.push(format!("`{line}` was never written")),
                Some((Some(last), value, true)) if value < last => {
                    faults.push(format!("`{line}` was overwritten by {last}"));
                }
                Some(_) => {}
            }
        }
        let missing = |(register, value)| format!("`{}` is missing", line(register, value));
        faults.extend(unread.into_iter().map(missing));
        faults
    }
}

fn line((series, time): Register, value: i64) -> String {
    format!("register,s={series} v={value}i {time}")
}

fn parse(line: &str) -> Option<(Register, i64)> {
    let (series, rest) = line.strip_prefix("register,s=")?.split_once(" v=")?;
    let (value, time) = rest.split_once("i ")?;
    Some(((series.parse().ok()?, time.parse().ok()?), value.parse().ok()?))
}

/// Most writes go to recent times and some to any earlier one. So some registers change often, and others keep a value
/// for long enough that its loss shows.
fn draw(dice: &Dice, writer: u64, count: u64) -> BTreeSet<Register> {
    let newest = count / 2;
    let back = dice.below(if dice.below(8) == 0 { newest + 1 } else { newest.min(3) + 1 });
    let time = EPOCH + i64::try_from(newest - back).unwrap() * STEP;
    (0..4).map(|_| (writer * SERIES + dice.below(SERIES), time)).collect()
}

/// What the writers and readers share.
#[derive(Clone)]
struct Shared {
    model: Arc<Mutex<Model>>,
    client: Client,
    stop: CancellationToken,
}

impl Shared {
    async fn write_on(self, writer: u64, gateway: SocketAddr, dice: Dice) {
        for count in (0..).take_while(|_| !self.stop.is_cancelled()) {
            let (registers, value) = (draw(&dice, writer, count), i64::try_from(count).unwrap());
            self.model.lock().unwrap().note(&registers, value, false);
            let way = dice.below(2) as usize;
            let is_acknowledged = match way {
                0 => self.write(&registers, value).await,
                _ => post(gateway, &registers, value).await,
            };
            if is_acknowledged {
                let mut model = self.model.lock().unwrap();
                model.note(&registers, value, true);
                model.successes[way] += 1;
            }
            sleep(WRITE_PAUSE).await;
        }
    }

    async fn write(&self, registers: &BTreeSet<Register>, value: i64) -> bool {
        let mut batch = Batch::new();
        for (series, time) in registers {
            let point = Point::builder("register").tag("s", series.to_string()).field("v", value);
            batch.push(&point.at(*time).unwrap());
        }
        self.client.write(DATABASE, &batch, &WriteOptions::default()).await.is_ok()
    }

    /// Reads everything at quorum, and checks it.
    async fn read(&self, client: &Client, who: &str) -> Result<(), String> {
        let (began, floor) = (time_of_day(), self.model.lock().unwrap().acknowledged.clone());
        let read = export(client, DATABASE, None).await.map_err(|error| error.to_string())?;
        let mut model = self.model.lock().unwrap();
        model.successes[2] += 1;
        let faults = model.faults(&floor, &deleter::others(&read));
        if !faults.is_empty() {
            let (count, some) = (faults.len(), faults[..faults.len().min(5)].join("\n  "));
            let violation =
                format!("{who} read {count} wrong registers from {began} on:\n  {some}");
            model.violation.get_or_insert(violation);
        }
        Ok(())
    }
}

async fn post(gateway: SocketAddr, registers: &BTreeSet<Register>, value: i64) -> bool {
    let lines: Vec<String> = registers.iter().map(|register| line(*register, value)).collect();
    let request = Request::new(&format!("POST /write?db={DATABASE}&consistency=quorum"));
    ask(gateway, &request.body(lines.join("\n"))).await.is_ok_and(|answer| answer.status == 204)
}

/// The writers, a reader that keeps its client, and a reader that is a new client of a random node each time.
pub(super) struct Load {
    shared: Shared,
    tasks: JoinSet<()>,
}

impl Load {
    pub(super) fn start(
        cluster: &Processes,
        client: &Client,
        gateway: SocketAddr,
        seed: u64,
    ) -> Self {
        let (model, stop) = (Arc::default(), CancellationToken::new());
        let (shared, mut tasks) = (Shared { model, client: client.clone(), stop }, JoinSet::new());
        let dice = Dice::new(!seed);
        for writer in 0..WRITERS {
            tasks.spawn(shared.clone().write_on(writer, gateway, Dice::new(dice.below(u64::MAX))));
        }
        let old = shared.clone();
        tasks.spawn(async move {
            while !old.stop.is_cancelled() {
                drop(old.read(&old.client, "the writers' client").await);
                sleep(READ_PAUSE).await;
            }
        });
        let nodes: Vec<String> = cluster.ids().iter().map(|id| cluster.addr(*id).into()).collect();
        let (new, credentials) = (shared.clone(), cluster.client_credentials());
        tasks.spawn(async move {
            while !new.stop.is_cancelled() {
                let node = dice.one(&nodes).unwrap();
                let client = Client::builder().seed(&node).credentials(credentials.clone());
                if let Ok(client) = client.connect_timeout(Duration::from_secs(3)).connect().await {
                    drop(new.read(&client, &format!("a new client of {node}")).await);
                    client.close().await;
                }
                sleep(READ_PAUSE).await;
            }
        });
        Self { shared, tasks }
    }

    /// Fails if a read has contradicted the model.
    pub(super) fn check(&self) {
        let violation = self.shared.model.lock().unwrap().violation.clone();
        assert!(violation.is_none(), "{}", violation.unwrap_or_default());
    }

    /// Waits until writes succeed on both ways, and reads too.
    pub(super) async fn progress(&self) {
        let successes = || self.shared.model.lock().unwrap().successes;
        let before = successes();
        wait_for("writes by client and gateway, and reads", TIME_LIMIT, async || {
            self.check();
            let now = successes();
            let goes_on = now.iter().zip(before).all(|(now, before)| *now >= before + 2);
            if goes_on { Ok(()) } else { Err(format!("successes went from {before:?} to {now:?}")) }
        })
        .await;
    }

    pub(super) async fn stop(&mut self) {
        self.shared.stop.cancel();
        std::mem::take(&mut self.tasks).join_all().await;
        self.check();
    }

    /// Reads once more, which must succeed, and says how much was checked.
    pub(super) async fn check_all(&self, client: &Client) -> String {
        wait_for("a last read", TIME_LIMIT, async || {
            self.shared.read(client, "the last read").await
        })
        .await;
        self.check();
        let model = self.shared.model.lock().unwrap();
        let ([direct, posted, reads], registers) = (model.successes, model.acknowledged.len());
        format!(
            "{direct} writes by the client and {posted} by the gateway to {registers} registers, {reads} reads"
        )
    }
}

#[test]
fn the_model_finds_values_that_are_stale_missing_or_invented() {
    let (mut model, registers) = (Model::default(), BTreeSet::from([(1, 7)]));
    for (value, is_acknowledged) in [(1, true), (2, false), (3, true), (4, false)] {
        model.note(&registers, value, is_acknowledged);
    }
    let faults = |read: &str| model.faults(&model.acknowledged, read).join("; ");
    (2..=4).for_each(|value| assert_eq!(faults(&line((1, 7), value)), ""));
    assert!(faults(&line((1, 7), 1)).ends_with("was overwritten by 3"));
    assert!(faults(&line((1, 7), 5)).contains("was never written"));
    assert!(faults(&line((2, 7), 3)).contains("was never written"));
    assert!(faults("").ends_with("is missing"));
}
