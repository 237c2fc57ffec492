//! A device with a spooled writer, whose clock jumps both ways and whose power is cut.
//!
//! Invariant: no push fails. In the end nothing is refused, and each point has the last value that
//! was pushed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_client::{Client, ClientBuilder, Env, Point, Writer, spool::Spool};
use quorate_segment::{
    disk::{Keep, MemoryDisk},
    executor::Executor,
};
use quorate_tests::harness::{
    cluster::Cluster,
    dice::Dice,
    load::EPOCH,
    observe::{TIME_LIMIT, create_database, export, wait_for},
    seams::Skewed,
};
use tokio::{task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;

/// A database of its own keeps the points from the deleter and the operator.
const DATABASE: &str = "device";
/// The errors of its clock, in ms.
const ERRORS: [i64; 6] = [0, 0, 7_200_000, 90_000, -90_000, -7_200_000];
/// The device overwrites a time with about this many pushes, and then moves on.
const PUSHES_PER_TIME: u64 = 6;

/// The running device.
pub(super) struct Device {
    stop: CancellationToken,
    task: JoinHandle<Life>,
}

/// The device between two power cuts.
struct Life {
    client: Client,
    writer: Writer,
    disk: MemoryDisk,
    /// The last value of each time.
    values: BTreeMap<i64, i64>,
}

impl Life {
    fn begin(builder: ClientBuilder, disk: MemoryDisk, values: BTreeMap<i64, i64>) -> Self {
        let client = builder.connect_lazy().unwrap();
        let spool = Spool::at("/spool").files(Arc::new(disk.clone()), Executor::Inline);
        Self { writer: client.spooled_writer(DATABASE, spool).unwrap(), client, disk, values }
    }

    /// Only what is synced in the spool passes to the next life.
    async fn cut_power(self, builder: ClientBuilder) -> Self {
        let disk = self.disk.crash(Keep::Synced);
        assert_eq!(self.writer.spool().refused, 0);
        self.client.close().await;
        Self::begin(builder, disk, self.values)
    }
}

impl Device {
    pub(super) async fn start(cluster: &mut Cluster, seed: u64) -> Self {
        create_database(&cluster.client().await, DATABASE, 3).await;
        let env = cluster.client_env();
        let clock = Skewed::new(Arc::clone(&env.clock), 0);
        let builder = builder(cluster, Env { clock: Arc::new(clock.clone()), ..env });

        let stop = CancellationToken::new();
        let dice = Dice::new(!seed);
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut life = Life::begin(builder.clone(), MemoryDisk::new(), BTreeMap::new());
            let mut pushes = 0;
            while !stopped.is_cancelled() {
                if dice.below(5) == 0 {
                    clock.set(ERRORS[dice.below(ERRORS.len() as u64) as usize]);
                }
                if dice.below(30) == 0 {
                    life = life.cut_power(builder.clone()).await;
                    // A new process knows the order only of the points that are still in its spool.
                    pushes += 2 * PUSHES_PER_TIME;
                }

                pushes += 1;
                let time = EPOCH + (pushes / PUSHES_PER_TIME + dice.below(2)).cast_signed();
                // Falling values do not win by accident when their versions are equal.
                let value = -pushes.cast_signed();
                let point = Point::builder("m").field("v", value).at(time).unwrap();
                life.writer.write(&point).await.unwrap();
                life.values.insert(time, value);
                sleep(Duration::from_millis(dice.below(600))).await;
            }
            life
        });
        Self { stop, task }
    }

    /// Starts the device once more, with a right clock and the present addresses, and checks its
    /// points.
    pub(super) async fn finish(self, cluster: &mut Cluster, reader: &Client) {
        self.stop.cancel();
        let env = cluster.client_env();
        let life = self.task.await.unwrap().cut_power(builder(cluster, env)).await;
        let line = |(time, value)| format!("m v={value}i {time}\n");
        let expected: String = life.values.iter().map(line).collect();
        let stored = wait_for("the device's points", TIME_LIMIT, async || {
            match life.writer.spool().points {
                0 => export(reader, DATABASE, None).await.map_err(|error| error.to_string()),
                points => Err(format!("{points} are in its spool")),
            }
        })
        .await;
        assert_eq!((stored, life.writer.spool().refused), (expected, 0));
        life.client.close().await;
    }
}

fn builder(cluster: &Cluster, env: Env) -> ClientBuilder {
    let credentials = cluster.client_credentials("device");
    Client::builder().seeds(cluster.seeds()).credentials(credentials).env(env)
}
