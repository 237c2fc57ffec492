//! The model with continuous queries, backups and restores. A user types random commands, also
//! repeatedly, and runs every command that the program prints, in the printed order.
//!
//! Invariants: no value is scaled twice, every result follows its source, and the corrected results
//! of other sensors stay. [`history`] adds results that their source no longer gives.

mod history;

use std::{collections::BTreeMap, process::Stdio};

use quorate_client::Client;
use quorate_tests::harness::{
    dice::{Dice, Story},
    limit::{real, soak},
    process::{Processes, isolated},
    ql::{put, ql},
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
/// The start of the hours that have points. The hour 50 days before has only a result, as if its
/// points had expired.
const START: i64 = 19_800 * DAY;
const HOURS: i64 = 4;
const ANCIENT: i64 = START - 50 * DAY;
/// The result that a user has written for the first hour of each sensor that no command selects.
const CORRECTED: f64 = 7.0;

#[derive(Clone, Copy, Debug)]
enum Action {
    ScalePoints,
    ScaleResults,
    Rename,
    BackUp,
    Restore,
}

#[derive(Clone)]
struct Sensor {
    measurement: &'static str,
    id: String,
    is_bystander: bool,
    points: Vec<f64>,
    ancient: f64,
    has_scaled_points: bool,
    has_scaled_results: bool,
}

/// The values by measurement, sensor and time.
type Values = BTreeMap<(String, String, i64), f64>;

impl Sensor {
    fn points(&self) -> BTreeMap<i64, f64> {
        let factor = if self.has_scaled_points { 0.001 } else { 1.0 };
        let times = (START..).step_by(HOUR as usize / 3);
        times.zip(self.points.iter().map(|value| value * factor)).collect()
    }

    fn hourly(&self) -> BTreeMap<i64, f64> {
        let factor = if self.has_scaled_results { 0.001 } else { 1.0 };
        let mut results = BTreeMap::from([(ANCIENT, self.ancient * factor)]);
        for (time, value) in self.points() {
            *results.entry(time / HOUR * HOUR).or_default() += value / 3.0;
        }
        if self.is_bystander {
            results.insert(START, CORRECTED);
        }
        results
    }

    fn daily(&self) -> BTreeMap<i64, f64> {
        let mut results = BTreeMap::new();
        for (time, value) in self.hourly() {
            *results.entry(time / DAY * DAY).or_default() += value;
        }
        if self.is_bystander {
            results.insert(START, CORRECTED);
        }
        results
    }
}

/// A user at a shell, who runs every command that the program prints.
struct User {
    cluster: Processes,
    client: Client,
    story: Story,
    /// All that the commands have printed.
    seen: String,
}

impl User {
    async fn start(seed: u64) -> Self {
        let cluster = Processes::start(BINARY, 1).await;
        let client = cluster.client().await;
        // The first command issues the operator's certificate.
        cluster.quorate(&["status"]).await;
        Self { cluster, client, story: Story::new(seed), seen: String::new() }
    }

    /// Runs a command, and then all that it prints, but an undo only if the user `takes_back` what
    /// they do. Returns whether the first command has succeeded. The printed ones must.
    async fn follow(&mut self, line: &str, takes_back: bool) -> bool {
        let (has_run, commands) = self.enter(line).await;
        for printed in commands.iter().filter(|line| takes_back || !line.contains("--undo")) {
            assert!(Box::pin(self.follow(printed, takes_back)).await, "{printed}");
        }
        has_run
    }

    /// Runs one command. Returns whether it has succeeded, and the commands that it has printed.
    async fn enter(&mut self, line: &str) -> (bool, Vec<String>) {
        let yes = if line.contains("cq backfill") { " --yes" } else { "" };
        let mut shell = isolated("sh");
        shell.args(["-c", &format!("quorate() {{ \"$0\" \"$@\"; }}; {line}{yes}"), BINARY]);
        shell.current_dir(self.cluster.root()).env("XDG_STATE_HOME", self.cluster.root());
        shell.env("QUORATE_CONNECT", self.cluster.addr(self.cluster.ids()[0]));
        shell.env("QUORATE_CERTS", self.cluster.pki().join("operator"));
        let ended = shell.stdin(Stdio::null()).output().await.unwrap();
        let stdout = String::from_utf8(ended.stdout).unwrap();
        let stderr = String::from_utf8(ended.stderr).unwrap();
        self.story.tell(format!("$ {line}\n{stdout}{stderr}"));
        self.seen += &format!("{stdout}{stderr}");

        assert!(!stdout.contains("quorate cq backfill"), "{stdout}");
        let advised = stdout.lines().filter(|line| line.starts_with("  quorate "));
        (ended.status.success(), advised.map(str::to_owned).collect())
    }
}

struct World {
    user: User,
    /// The field of the hourly results.
    mean: &'static str,
    sensors: Vec<Sensor>,
    backup: Vec<Sensor>,
}

impl World {
    async fn start(seed: u64, dice: &Dice) -> Self {
        let user = User::start(seed).await;
        let mean = ["value", "mean_value"][seed as usize % 2];
        ql(&user.client, &format!(
            "CREATE DATABASE metrics WITH NAME raw;
             CREATE RETENTION POLICY hours ON metrics DURATION INF REPLICATION 1;
             CREATE RETENTION POLICY days ON metrics DURATION INF REPLICATION 1;
             CREATE CONTINUOUS QUERY daily ON metrics BEGIN SELECT sum({mean}) AS total INTO days.:MEASUREMENT FROM hours./.*/ GROUP BY time(1d), * END;
             CREATE CONTINUOUS QUERY hourly ON metrics BEGIN SELECT mean(value) AS {mean} INTO hours.:MEASUREMENT FROM raw./.*/ GROUP BY time(1h), * END"
        )).await;

        let sensor = |measurement, id: &str, is_bystander| Sensor {
            measurement,
            id: id.to_owned(),
            is_bystander,
            points: (0..3 * HOURS).map(|_| 1_000.0 + dice.below(2_000) as f64).collect(),
            ancient: 2_000.0,
            has_scaled_points: false,
            has_scaled_results: false,
        };
        let sensors = vec![
            sensor("power", "oven", false),
            sensor("power", "pump", false),
            sensor("power", "fridge", true),
            sensor("gas", "oven", true),
        ];
        let world = Self { user, mean, sensors, backup: Vec::new() };

        for layer in world.layers() {
            let lines =
                world.expected(&layer).into_iter().map(|((measurement, id, time), value)| {
                    format!("{measurement},id={id} {}={value} {time}\n", layer.field)
                });
            put(&world.user.client, layer.policy, &lines.collect::<String>()).await.unwrap();
        }
        world
    }

    fn layers(&self) -> [Layer; 3] {
        [
            Layer { policy: "raw", field: "value", values: Sensor::points },
            Layer { policy: "hours", field: self.mean, values: Sensor::hourly },
            Layer { policy: "days", field: "total", values: Sensor::daily },
        ]
    }

    fn expected(&self, layer: &Layer) -> Values {
        let mut all = Values::new();
        for sensor in &self.sensors {
            for (time, value) in (layer.values)(sensor) {
                all.insert((sensor.measurement.to_owned(), sensor.id.clone(), time), value);
            }
        }
        all
    }

    async fn check(&self) {
        for layer in self.layers() {
            let mut stored = Values::new();
            for measurement in ["gas", "power"] {
                let select = format!(
                    "SELECT {} FROM {}.{measurement} GROUP BY id",
                    layer.field, layer.policy
                );
                for row in ql(&self.user.client, &select).await.lines() {
                    let cells: Vec<&str> = row.split(' ').collect();
                    let place =
                        (measurement.to_owned(), cells[0].to_owned(), cells[1].parse().unwrap());
                    stored.insert(place, cells[2].parse().unwrap());
                }
            }
            let expected = self.expected(&layer);
            assert!(stored.keys().eq(expected.keys()), "{stored:?}");
            for (place, value) in expected {
                let found = stored[&place];
                assert!(
                    (found / value - 1.0).abs() < 1e-9,
                    "{place:?} of {}: {found}, and not {value}",
                    layer.policy
                );
            }
        }
    }

    async fn act(&mut self, action: Action, index: usize, dice: &Dice, takes_back: bool) {
        let mut sensor = self.sensors[index].clone();
        let rewrite = format!("quorate rewrite metrics --measurement power --tag id={}", sensor.id);

        match action {
            Action::ScalePoints => {
                let policy = dice.one(&["", "--rp raw"]).unwrap();
                let line = format!("{rewrite} {policy} --field value --scale 0.001");
                let has_run = self.user.follow(&line, takes_back).await;
                assert_eq!(has_run, !sensor.has_scaled_points);
                sensor.has_scaled_points = true;
                sensor.has_scaled_results |= has_run && policy.is_empty() && self.mean == "value";
            }
            Action::ScaleResults if sensor.has_scaled_points => {
                let line = format!("{rewrite} --rp hours --field {} --scale 0.001", self.mean);

                // After a rename or a restore, it is unclear which results are scaled, and the
                // command asks for times.
                if !self.user.follow(&line, takes_back).await {
                    let older = format!("{line} --to {}", START * 1_000_000_000);
                    let has_run = self.user.follow(&older, takes_back).await;
                    assert_eq!(has_run, !sensor.has_scaled_results);
                }
                sensor.has_scaled_results = true;
            }
            Action::ScaleResults => {}
            Action::Rename => {
                sensor.id = dice.letters(6);
                assert!(
                    self.user
                        .follow(&format!("{rewrite} --set-tag id={}", sensor.id), takes_back)
                        .await
                );
            }
            Action::BackUp => {
                assert!(self.user.follow("rm -rf saved && quorate backup saved", false).await);
                self.backup = self.sensors.clone();
                return;
            }
            Action::Restore => {
                let line =
                    "quorate db drop metrics --yes && quorate restore saved --database metrics";
                assert!(self.user.follow(line, false).await);
                self.sensors = self.backup.clone();
                return;
            }
        }

        if !takes_back {
            self.sensors[index] = sensor;
        }
    }
}

/// The values of one policy.
struct Layer {
    policy: &'static str,
    field: &'static str,
    values: fn(&Sensor) -> BTreeMap<i64, f64>,
}

#[test]
#[ignore = "slow"]
fn the_printed_commands_keep_to_the_model_beside_queries_backups_and_restores() {
    use Action::{BackUp, Rename, Restore, ScalePoints, ScaleResults};
    for seed in 0..soak(2) as u64 {
        real(async {
            let dice = Dice::new(seed);
            let mut world = World::start(seed, &dice).await;
            // Each seed meets the same troubles with the first sensor. The actions in between are
            // random.
            for action in [BackUp, ScalePoints, Rename, BackUp, Restore, ScaleResults, ScalePoints]
            {
                world.act(action, 0, &dice, false).await;
                world.check().await;
                let random =
                    dice.one(&[ScalePoints, ScalePoints, ScaleResults, Rename, Restore]).unwrap();
                world.act(random, dice.below(2) as usize, &dice, dice.below(3) == 0).await;
                world.check().await;
            }
        });
    }
}
