//! A cluster ages by ten years, while all its clocks jump both ways, names come and go, jobs
//! delete, and backups are made.
//!
//! The clocks move in confirmed steps. In each step they are also wrong for a while, which nobody
//! confirms. The database `metrics` keeps its points for 30 days, and `home` keeps them for ever.
//! In a second life, the load of `home` grows a thousandfold and shrinks again, and its shard
//! groups follow.
//!
//! Invariant: after every event, each database holds exactly the values of the model.

use std::{collections::BTreeMap, time::Duration};

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{Client, write::LineOptions};
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    dice::{Dice, Story},
    gauges::Gauges,
    limit::{simulated, soak_or},
    load::EPOCH,
    observe::{TIME_LIMIT, equal, export, wait_for, wait_healthy},
    ql::{ql, try_ql_in},
};
use tempfile::TempDir;
use tokio::time::sleep;

/// Times are in seconds.
const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
const YEAR: i64 = 364 * DAY;
/// The clocks run on by some hours during a long run. If they passed midnight, the group of the
/// small query would have ended, and a read of such a group first asks its owners for their
/// digests.
const TO_NOON: i64 = 14 * HOUR;
const NS: i64 = 1_000_000_000;
const DATABASES: [&str; 2] = ["metrics", "home"];
/// How wrong the clocks are, step after step.
const ERRORS: [i64; 5] = [2 * HOUR, -3 * HOUR, 2 * YEAR, -50 * YEAR, 45 * DAY];

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    database: &'static str,
    measurement: String,
    time: i64,
    field: String,
}

struct Life {
    cluster: Cluster,
    client: Client,
    dice: Dice,
    story: Story,
    backups: TempDir,
    model: BTreeMap<Key, i64>,
    /// How far the right time is from the first day.
    age: i64,
    /// The last value. Values fall, because the larger one would win between equal versions.
    value: i64,
}

impl Life {
    async fn begin(nodes: u64, seed: u64) -> Self {
        let plan = Plan::of(nodes).configured(|_, config| {
            config.retention_check_s = 5;
            // A grown group then ends at 64 KiB, which 256 series weigh.
            config.large_shard_bytes = 4 << 20;
        });
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        ql(&client, "CREATE DATABASE metrics WITH DURATION 30d; CREATE DATABASE home").await;
        let dice = Dice::new(seed);
        let story = Story::new(seed);
        let backups = TempDir::new().unwrap();
        Self { cluster, client, dice, story, backups, model: BTreeMap::new(), age: 0, value: 0 }
    }

    const fn today(&self) -> i64 {
        EPOCH / NS + self.age
    }

    /// Writes a new value into each field, and sends it again for up to a minute, as senders do.
    async fn put(&mut self, database: &'static str, time: i64, fields: &[(&str, &str)]) {
        self.value -= 1;
        let value = self.value;
        let line =
            |(name, field): &(&str, &str)| format!("{name} {field}={value}i {}\n", time * NS);
        let lines: String = fields.iter().map(line).collect();
        let options = LineOptions::default();
        wait_for("a write", TIME_LIMIT, async || {
            let written = self.client.write_lines(database, lines.clone(), &options).await;
            written.map_err(|error| error.to_string())
        })
        .await;
        for &(name, field) in fields {
            let key = Key { database, measurement: name.into(), time, field: field.into() };
            self.model.insert(key, value);
        }
    }

    /// Deletes from the measurements with a prefix, up to a time or altogether.
    async fn delete(&mut self, database: &str, prefix: &str, before: Option<i64>) {
        let condition = before.map(|time| format!("WHERE time < {time}s")).unwrap_or_default();
        let statement = format!("DELETE FROM /^{prefix}/ {condition}");
        let run = async || try_ql_in(&self.client, database, &statement).await;
        wait_for(&statement, TIME_LIMIT, run).await;
        self.model.retain(|key, _| {
            let is_named = key.database == database && key.measurement.starts_with(prefix);
            !(is_named && before.is_none_or(|time| key.time < time))
        });
    }

    /// Compares the first complete answer with the model.
    async fn check(&self) {
        for database in DATABASES {
            let read = async || {
                export(&self.client, database, None).await.map_err(|error| error.to_string())
            };
            let text = wait_for("an export", TIME_LIMIT, read).await;
            let own = self.model.iter().filter(|(key, _)| key.database == database);
            let mut expected: Vec<_> = own
                .map(|(key, value)| {
                    format!("{} {}={value}i {}", key.measurement, key.field, key.time * NS)
                })
                .collect();
            let mut found: Vec<_> = text.lines().collect();
            expected.sort_unstable();
            found.sort_unstable();
            assert_eq!(found, expected, "{database} on day {}", self.age / DAY);
        }
    }

    /// Sets all clocks so far from the right time, while the nodes run or during a power cut.
    async fn set_clocks(&mut self, error: i64) {
        let nodes = self.cluster.ids();
        let is_cut = self.dice.below(3) == 0;
        let day = self.age / DAY;
        self.story.tell(format!("day {day}: the clocks are off by {error} s; power cut: {is_cut}"));
        for node in nodes.iter().filter(|_| is_cut) {
            self.cluster.crash(*node, Keep::Synced);
        }
        self.cluster.set_all_clocks((self.age + error) * 1_000);
        for node in nodes.iter().filter(|_| is_cut) {
            self.cluster.restart(*node).await;
        }
        sleep(Duration::from_secs(25)).await;
    }

    /// Goes to a later day, on which all points of `metrics` have expired, and does that day's
    /// work.
    async fn live_on(&mut self, age: i64) {
        self.age = age;
        self.set_clocks(0).await;
        self.cluster.confirm_time().await;
        self.model.retain(|key, _| key.database != "metrics");
        let today = self.today();
        let name = format!("job{:04}", age / DAY);
        // These writes meet the forgetting of the old names at any of its stages.
        sleep(Duration::from_millis(self.dice.below(15_000))).await;
        self.put("metrics", today - DAY, &[("cpu", &name), ("debug", "v")]).await;
        self.put("metrics", today - HOUR, &[("cpu", "v"), ("debug", "v"), (&name, "v")]).await;
        self.delete("metrics", "debug", Some(today - 2 * HOUR)).await;
        self.delete("home", "forecast", None).await;
        self.put("home", today - HOUR, &[("meter", "v"), ("forecast", "v"), ("debug", "v")]).await;
        self.delete("home", "debug", Some(today - YEAR)).await;
        sleep(Duration::from_secs(20)).await;
        self.check().await;
    }

    /// Overwrites, deletes and writes again, under wrong clocks and after their correction.
    async fn endure(&mut self, error: i64) {
        let time = self.today() - HOUR;
        for error in [error, 0] {
            self.set_clocks(error).await;
            self.check().await;
            // A point must not lie far in the future of the clocks.
            let early = time.min(time + error);
            self.put("home", early, &[("meter", "v"), ("forecast", "v")]).await;
            self.delete("home", "forecast", None).await;
            self.check().await;
            // Any client's later write wins, and not only that of the same one.
            self.client.close().await;
            self.client = self.cluster.client().await;
            self.put("home", early, &[("meter", "v"), ("forecast", "v")]).await;
            if error >= 0 {
                self.put("metrics", time, &[("cpu", "v")]).await;
            }
            self.check().await;
        }
    }

    /// The start and the end of each group of `home`.
    fn groups(&self) -> Vec<(i64, i64)> {
        let map = self.client.map();
        let policy = map.database_named("home").unwrap().policy_named(None).unwrap();
        policy.groups.iter().map(|group| (group.start / NS, group.end / NS)).collect()
    }

    fn present_group(&self) -> (i64, i64) {
        self.groups().into_iter().find(|(_, end)| self.today() < *end).unwrap()
    }

    /// Goes to a time, at which so many sensors report. Returns the start and the end of their
    /// group after that.
    async fn report(&mut self, time: i64, sensors: usize) -> (i64, i64) {
        self.age = time - EPOCH / NS;
        self.set_clocks(0).await;
        self.cluster.confirm_time().await;
        let names: Vec<_> = (0..sensors).map(|id| format!("meter,id={id}")).collect();
        let fields: Vec<_> = names.iter().map(|name| (name.as_str(), "v")).collect();
        self.put("home", time, &fields).await;
        // An owner ends a group only after it has seen the latest time advance.
        for second in (1..=3).filter(|_| sensors > 1) {
            for node in self.cluster.ids() {
                self.cluster.node(node).fold().await;
            }
            sleep(Duration::from_secs(6)).await;
            self.put("home", time + second, &fields[..1]).await;
        }
        sleep(Duration::from_secs(6)).await;
        self.present_group()
    }

    /// Reports into each of the next groups, until one ends after a time. Returns the whole weeks
    /// of each.
    async fn report_until(&mut self, until: i64, sensors: usize) -> Vec<i64> {
        let mut end = self.present_group().1;
        let mut weeks = Vec::new();
        while end <= until {
            let start;
            (start, end) = self.report(end + HOUR, sensors).await;
            weeks.push((end - start) / (7 * DAY));
        }
        weeks
    }

    async fn back_up(&self) {
        backup(&self.client, self.backups.path(), &BackupOptions::default()).await.unwrap();
    }

    /// Goes on with what the newest backup has.
    async fn restore(&mut self) {
        self.story.tell("the databases are dropped and restored".to_owned());
        ql(&self.client, "DROP DATABASE metrics; DROP DATABASE home").await;
        let restore =
            Restore::prepare(&self.client, self.backups.path(), RestoreOptions::default());
        restore.await.unwrap().run().await.unwrap();
        self.check().await;
    }

    /// Counts what the map has of `metrics`, and the work of a small query in it.
    async fn costs(&self, metrics: &Gauges) -> [(&'static str, u64); 6] {
        let counters = ["quorate_client_queries_total", "quorate_client_query_pages_total"];
        let before = counters.map(|name| metrics.count(name));
        let range = format!("time > {}s AND time < {}s", self.today() - 12 * HOUR, self.today());
        let sums = ql(&self.client, &format!("SELECT sum(*) FROM /.*/ WHERE {range}")).await;
        assert_eq!(sums.lines().count(), 3, "{sums}");
        let [reads, pages] = [0, 1].map(|at| metrics.count(counters[at]) - before[at]);
        assert!(reads + pages > 0);
        let map = self.client.map();
        let database = map.database_named("metrics").unwrap();
        let groups =
            database.policies.iter().map(|policy| policy.groups.len() + policy.deleted.len());
        let fields = database.measurements.iter().map(|measurement| measurement.fields.len());
        let deletions = self.client.admin().deletions("metrics").await.unwrap();
        [
            ("groups", groups.sum::<usize>() as u64),
            ("measurements", database.measurements.len() as u64),
            ("fields", fields.sum::<usize>() as u64),
            ("deletions", deletions.len() as u64),
            ("reads", reads),
            ("pages", pages),
        ]
    }
}

async fn age(nodes: u64, seed: u64) {
    let metrics = Gauges::install();
    let mut life = Life::begin(nodes, seed).await;
    let steps = soak_or(1, 7);
    let mut costs = Vec::new();
    let mut errors = ERRORS.into_iter().cycle();
    for year in 1..=10 {
        for step in 1..=steps {
            life.live_on((year - 1) * YEAR + step * YEAR / steps + TO_NOON).await;
            life.endure(errors.next().unwrap()).await;
        }
        costs.push(life.costs(&metrics).await);
        life.back_up().await;
        if year == 3 {
            life.restore().await;
        }
    }
    let has_grown = costs[9].iter().zip(costs[1]).any(|(tenth, second)| tenth.1 > second.1);
    assert!(!has_grown, "the costs by year are {costs:?}");
    life.restore().await;
    wait_healthy(&life.client, &life.cluster.ids()).await;
    wait_for("equal replicas", TIME_LIMIT, async || equal(&life.client).await).await;
    life.cluster.finish().await;
}

/// A home becomes a fleet in its fifth year, and a home again three weeks later.
async fn swell(nodes: u64, seed: u64) {
    let mut life = Life::begin(nodes, seed).await;
    let born = life.today();
    let doubled = |weeks: &[i64], first: &[i64]| {
        weeks.starts_with(first) && weeks[first.len()..].iter().all(|weeks| *weeks == 13)
    };
    life.report(born + TO_NOON, 1).await;
    let weeks = life.report_until(born + 4 * YEAR, 1).await;
    assert!(doubled(&weeks, &[2, 4, 8, 13]), "{weeks:?}");

    let thursday = life.present_group().0 + 17 * DAY;
    let (_, end) = life.report(thursday, 1_000).await;
    assert!(end < thursday + 2 * HOUR, "the group ends {} s later", end - thursday);
    assert_eq!(life.report_until(thursday + 14 * DAY, 1_000).await, [0, 1, 1]);
    life.check().await;

    let weeks = life.report_until(born + 6 * YEAR, 1).await;
    assert!(doubled(&weeks, &[1, 2, 4, 8, 13]), "{weeks:?}");
    let groups = life.groups();
    life.back_up().await;
    life.restore().await;
    assert_eq!(life.groups(), groups);
    let weeks = life.report_until(born + 10 * YEAR, 1).await;
    assert!(doubled(&weeks, &[13]), "{weeks:?}");
    life.check().await;
    life.cluster.finish().await;
}

#[test]
#[ignore = "slow"]
fn groups_follow_a_load_that_grows_a_thousandfold_and_shrinks_again() {
    simulated(swell(1, 8));
    for seed in 0..soak_or(0, 2) {
        simulated(swell(3, seed));
    }
}

#[test]
#[ignore = "slow"]
fn one_node_keeps_its_data_and_its_size() {
    for seed in 0..soak_or(1, 5) {
        simulated(age(1, seed));
    }
}

#[test]
#[ignore = "slow"]
fn three_nodes_keep_their_data_and_their_size() {
    for seed in 0..soak_or(1, 2) {
        simulated(age(3, seed));
    }
}
