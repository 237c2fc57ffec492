//! Random events around five continuous queries, whose results must always be those that the model
//! in `rule` permits.
//!
//! In each round a user does something to the source or to the results, and then points arrive
//! during a fault. In some rounds no gateway runs meanwhile. `QUORATE_SEED=N` runs one seed alone.
//! Printed times are seconds since the start.
//!
//! Invariant: the results must agree with the model within a minute of each step, and the next step
//! waits for that. A result gets at most one point in a round, so the order of its points and its
//! runs does not matter.

mod new_lives;
mod rule;

use std::{collections::BTreeMap, ops::Range, panic::catch_unwind, time::Duration};

use quorate_client::{
    Client, Level, WriteOptions,
    admin::{Change, PolicySpec},
    write::LineOptions,
};
use quorate_influxql::{Engine, Limits, admin::ContinuousQuery};
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    dice::{Dice, Story},
    limit::{simulated, soak_or},
    observe::{create_database, statuses, wait_drained, wait_for, wait_healthy, wait_until},
    ql::try_ql_in,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use self::rule::{Key, Model, SOURCES, Series, WINDOW, length};
use super::downsampling::{HOUR, Host, MINUTE, SECOND, Scene, pass, plan};

const FIRST_SEED: u64 = 62_000;
/// The harness can cut off 32 clients, and a round makes two at most.
const ROUNDS: u64 = 8;
const QUERIES: [&str; 5] = [
    "plain ON metrics BEGIN SELECT sum(v) AS v INTO archive..:MEASUREMENT FROM raw./cpu|mem/ GROUP BY time(5s), *",
    "total ON archive RESAMPLE FOR 15s BEGIN SELECT sum(v) AS v INTO total FROM metrics.raw.cpu GROUP BY time(5s)",
    "chained ON archive BEGIN SELECT sum(v) AS v INTO chained FROM cpu GROUP BY time(10s), *",
    "steps ON archive BEGIN SELECT difference(sum(v)) AS v INTO steps FROM metrics.raw.mem GROUP BY time(5s) fill(0)",
    "running ON archive RESAMPLE EVERY 5s BEGIN SELECT cumulative_sum(sum(v)) AS v INTO running FROM metrics.raw.mem GROUP BY time(1000d)",
];
/// The `FOR` of `total`.
const RESAMPLED: u64 = 15;
/// How far the clocks of the fast and the slow writer are off, in seconds. The cluster accepts
/// that.
const SKEW: i64 = 30;
const ALWAYS: Range<u64> = 0..u64::MAX;

struct World {
    scene: Scene,
    model: Model,
    dice: Dice,
    story: Story,
    /// Writers whose clocks are right, fast and slow.
    writers: [Host; 3],
    /// The start of the test, and of the windows that are four hours old.
    origin: u64,
    old: u64,
    /// The latest backup, and its points.
    backup: Option<(TempDir, BTreeMap<Key, i64>)>,
    /// What the user's latest step was about. A late point is likely to follow there.
    focus: Option<Key>,
    /// The scheduled runs up to this time are known to have ended.
    computed_until: u64,
    /// Until then, a fast clock may have put versions ahead of the time.
    blurred_until: u64,
    /// Every value is greater than those before it, so every point changes its sums.
    last_value: i64,
}

/// The policy of the raw points, or that of the results.
fn policy(database: &str) -> &'static str {
    if database == "metrics" { "raw" } else { "default" }
}

/// Writes a raw point or a result. Returns false if a deletion with a later version covers it.
async fn write(client: &Client, database: &str, key: Key, value: i64, level: Level) -> bool {
    let ((measurement, host), time) = key;
    let tag = if host.is_empty() { String::new() } else { format!(",h={host}") };
    let line = format!("{measurement}{tag} v={value}i {}", time * SECOND);
    let retention_policy = Some(policy(database).to_owned());
    let options = LineOptions::from(&WriteOptions {
        retry_for: MINUTE,
        retention_policy,
        ..WriteOptions::at(level)
    });
    match client.write_lines(database, line.clone(), &options).await {
        Ok(_) => true,
        Err(error) if error.to_string().contains("deletion") => false,
        Err(error) => panic!("{line}: {error}"),
    }
}

/// The retention is too short for the query `running`.
async fn create_source(scene: &mut Scene) {
    let policy = PolicySpec {
        name: "raw".to_owned(),
        duration: 30 * 24 * HOUR * SECOND,
        group_duration: HOUR * SECOND,
        replication: 3,
    };
    let database = "metrics".to_owned();
    scene.change_unchecked(&Change::CreatePolicy { database, policy, default: false }).await;
}

impl World {
    async fn start(seed: u64) -> Self {
        let mut scene = Scene::empty(plan(3), seed).await;
        for database in ["metrics", "archive"] {
            create_database(&scene.client, database, 3).await;
        }
        create_source(&mut scene).await;
        let writers = [scene.host(0).await, scene.host(SKEW).await, scene.host(-SKEW).await];
        let origin = scene.next_window(2 * WINDOW).await - 2 * WINDOW;

        // The queries begin in the past, so that a shorter retention can take points of their
        // windows.
        let old = origin - 4 * HOUR;
        let engine = Engine::new(scene.client.clone(), Limits::default());
        let [now, from, recent] =
            [scene.now(), old, origin].map(|time| (time * SECOND).cast_signed());
        for text in QUERIES {
            let query = ContinuousQuery::parse(&format!("CREATE CONTINUOUS QUERY {text} END"));
            let from = match text.split(' ').next() {
                Some("running") => None,
                // Its runs cannot be joined, so four hours of them would take long.
                Some("steps") => Some(recent),
                _ => Some(from),
            };
            engine.create_continuous_query(&query.unwrap(), now, from).await.unwrap();
        }

        let mut world = Self {
            scene,
            model: Model::new(
                old,
                origin,
                vec![old - 2 * WINDOW..old + 4 * WINDOW, origin..u64::MAX],
            ),
            dice: Dice::new(seed),
            story: Story::new(seed),
            writers,
            origin,
            old,
            backup: None,
            focus: None,
            computed_until: 0,
            blurred_until: 0,
            last_value: 0,
        };

        for (series, time) in SOURCES.into_iter().zip([old, old + 11, old + 6, old - 3]) {
            world.put(None, (series, time), Level::Quorum).await;
        }
        world.start_gateways().await;
        world.settle().await;
        world
    }

    fn tell(&mut self, event: &str) {
        self.story.tell(format!("{}: {event}", self.since(self.scene.now())));
    }

    fn since(&self, time: u64) -> i64 {
        time.cast_signed() - self.origin.cast_signed()
    }

    fn value(&mut self) -> i64 {
        self.last_value += 1 + self.dice.below(9).cast_signed();
        self.last_value
    }

    async fn start_gateways(&mut self) {
        while self.scene.gateways.len() < 2 {
            self.scene.add_gateway(0).await;
        }
    }

    /// Runs a statement of the user.
    async fn run(&mut self, database: &str, text: &str) {
        self.tell(&format!("in {database}: {text}"));
        try_ql_in(&self.scene.client, database, text).await.unwrap();
    }

    /// All values of a database, except those that only prepare shard groups.
    async fn read(&self, database: &str) -> Result<BTreeMap<Key, i64>, String> {
        let mut found = BTreeMap::new();
        let measurements = ["cpu", "mem", "total", "chained", "steps", "running"];
        for name in &measurements[..if database == "archive" { 6 } else { 2 }] {
            let select = format!("SELECT v FROM {:?}.{name} GROUP BY h", policy(database));
            for row in try_ql_in(&self.scene.client, database, &select).await?.lines() {
                let [host, time, value] = row.split(' ').collect::<Vec<_>>()[..] else {
                    panic!("{row}")
                };
                let host = ["a", "b", ""].into_iter().find(|known| *known == host).unwrap();
                found.insert(((*name, host), time.parse().unwrap()), value.parse().unwrap());
            }
        }
        Ok(found)
    }

    /// Waits until the results agree with the model.
    async fn settle(&self) {
        let begun = Instant::now();
        loop {
            let wrong = match self.read("archive").await {
                Ok(found) => self.model.differences(&found, self.origin),
                Err(error) => vec![error],
            };
            if wrong.is_empty() {
                return;
            }
            if begun.elapsed() >= MINUTE {
                let is_known = self.read("metrics").await.as_ref() == Ok(&self.model.points);
                let wrong = wrong.join("\n  ");
                let states = self.scene.states().await;
                panic!(
                    "wrong results:\n  {wrong}\nthe raw points are those of the model: {is_known}\n{states:?}"
                );
            }
            sleep(Duration::from_millis(2_500)).await;
        }
    }

    /// Writes a raw point through one of the writers, or through the user's own client.
    async fn put(&mut self, writer: Option<usize>, point: Key, level: Level) {
        let value = self.value();
        let name = writer.map_or("user", |at| ["sender", "fast", "slow"][at]);
        let client = writer.map_or(&self.scene.client, |at| &self.writers[at].client);
        let is_stored = write(client, "metrics", point, value, level).await;
        assert!(is_stored || writer.is_some(), "{point:?} is covered by the user's own deletion");
        let time = self.since(point.1);
        let end = if is_stored { "" } else { ", which is refused" };
        self.tell(&format!("{name} writes {value} to {:?} at {time}{end}", point.0));
        if name == "fast" {
            self.blur();
        }
        if is_stored {
            self.model.write(point, value);
        }
    }

    fn blur(&mut self) {
        self.blurred_until = self.scene.now() + SKEW.unsigned_abs() + 1;
    }

    fn some_point(&self) -> Key {
        let all: Vec<_> = self.model.points.keys().copied().collect();
        self.dice.one(&all).unwrap_or((SOURCES[0], self.old))
    }

    /// A result that the scheduled runs of `RESAMPLE` have left behind.
    fn some_result(&self) -> Option<Key> {
        let mut all = self.model.sure_results();
        all.retain(|(series, time)| series.0 != "total" || time + RESAMPLED <= self.computed_until);
        self.dice.one(&all)
    }

    /// Up to four late points, no two of which meet in a result. Only the user's own client may
    /// overwrite a point.
    fn late_points(&mut self, before: u64, may_overwrite: bool) -> Vec<Key> {
        let focus = self.focus.take();
        let mut points = Vec::<Key>::new();
        for number in 0..2 + self.dice.below(3) {
            let any = self.dice.one(&SOURCES).unwrap();
            let ((measurement, host), time) = match (focus, self.dice.below(6)) {
                (Some(focus), _) if number == 0 => focus,
                (_, 0) => (any, self.old - 2 * WINDOW + self.dice.below(6 * WINDOW)),
                (_, 1) => (any, self.origin + self.dice.below(before - self.origin)),
                _ => self.some_point(),
            };
            let measurement = if ["mem", "steps"].contains(&measurement) { "mem" } else { "cpu" };
            // A neighbour's point makes a window a candidate, and must change nothing else.
            let host = if host.is_empty() || self.dice.below(3) == 0 { any.1 } else { host };
            let point = ((measurement, host), time - time % WINDOW + self.dice.below(WINDOW));
            let meets = |&((other_measurement, _), other_time): &Key| {
                other_measurement == measurement && other_time / (2 * WINDOW) == time / (2 * WINDOW)
            };
            let is_free = may_overwrite || !self.model.points.contains_key(&point);
            if time < before && is_free && !points.iter().any(meets) {
                points.push(point);
            }
        }
        points
    }

    /// Waits until a window has just begun, so that it is clear which windows have ended. Returns
    /// the time.
    async fn early_in_a_window(&self) -> u64 {
        if self.scene.now() % WINDOW != 1 {
            self.scene.next_window(WINDOW).await;
        }
        self.scene.now()
    }

    async fn delete(&mut self, database: &str, series: Series, times: &Range<u64>) {
        let (name, host) = series;
        let own = (!host.is_empty()).then(|| format!("h = '{host}'"));
        let text = match (own, *times == ALWAYS) {
            (None, true) => format!("DROP MEASUREMENT {name}"),
            (Some(own), true) => format!("DROP SERIES FROM {name} WHERE {own}"),
            (own, false) => {
                let own = own.map(|condition| condition + " AND ").unwrap_or_default();
                let Range { start, end } = times;
                self.tell(&format!("the times are {}..{}", self.since(*start), self.since(*end)));
                format!("DELETE FROM {name} WHERE {own}time >= {start}s AND time < {end}s")
            }
        };
        self.run(database, &text).await;
    }

    async fn delete_points(&mut self) {
        let now = self.early_in_a_window().await;
        let (series, time) = self.some_point();
        let named = if self.dice.below(4) == 0 { (series.0, "") } else { series };
        let times = match self.dice.below(3) {
            0 => ALWAYS,
            _ => time - self.dice.below(4)..time + 1 + self.dice.below(8),
        };
        if times == ALWAYS && !named.1.is_empty() {
            // This point is deleted while its window is open, so that window stays complete.
            write(&self.scene.client, "metrics", (series, now), -1, Level::Quorum).await;
        }
        self.delete("metrics", named, &times).await;
        let touched =
            SOURCES.into_iter().filter(|source| *source == named || (source.0, "") == named);
        self.model.lose(&touched.collect::<Vec<_>>(), &times, now);
        self.focus = Some((series, time));
    }

    async fn delete_results(&mut self) {
        let now = self.early_in_a_window().await;
        let Some((series, time)) = self.some_result() else { return };
        let is_whole = series.0 != "total" && self.dice.below(4) == 0;
        let times = if is_whole { ALWAYS } else { time..time + length(series) };
        self.delete("archive", series, &times).await;
        self.model.delete_results(series, &times, now);
        self.focus = Some((series, time));
    }

    async fn correct(&mut self) {
        let Some(key) = self.some_result() else { return };
        let value = 1_000_000 + self.value();
        self.tell(&format!(
            "the result {:?} at {} is corrected to {value}",
            key.0,
            self.since(key.1)
        ));
        assert!(write(&self.scene.client, "archive", key, value, Level::Quorum).await);
        self.model.correct(key, value, self.scene.now() > self.blurred_until);
        self.focus = Some(key);
    }

    /// With 0 seconds, points are kept forever.
    async fn set_retention(&mut self, seconds: u64) {
        self.tell(&format!("the retention becomes {seconds} s"));
        self.scene.force_retention(seconds).await;
    }

    async fn change_retention(&mut self) {
        if self.dice.below(3) > 0 {
            self.set_retention(2 * HOUR).await;
            self.model.has_expired = true;
            self.model.lose(&SOURCES, &(0..self.origin - HOUR), self.origin);
            wait_for("expiry", MINUTE, async || {
                let found = self.read("metrics").await?;
                if found == self.model.points { Ok(()) } else { Err(format!("{found:?}")) }
            })
            .await;
            pass(3).await;
        }

        let days = self.dice.one(&[7, 30, 0]).unwrap();
        self.set_retention(days * 24 * HOUR).await;
        self.focus = Some((SOURCES[0], self.old));
    }

    /// Drops the source, and restores it or creates it again.
    async fn replace_source(&mut self, restores: bool) {
        self.focus = Some(self.some_point());
        if restores && let Some((dir, points)) = self.backup.take() {
            self.run("archive", "DROP DATABASE metrics").await;
            pass(self.dice.below(8)).await;
            let begun = self.scene.now();
            self.scene.restore(&dir).await;
            self.tell("the backup is restored");
            self.model.restore(points.clone(), begun);
            self.backup = Some((dir, points));
            // The source is complete from some moment of the restore on, and the time until then
            // has no points.
            self.model.lose(&SOURCES, &(begun..u64::MAX), self.scene.now() + WINDOW);
        } else {
            self.run("metrics", "DROP RETENTION POLICY raw ON metrics").await;
            pass(self.dice.below(8)).await;
            self.tell("the source policy is created again");
            create_source(&mut self.scene).await;
            self.model.lose(&SOURCES, &ALWAYS, self.scene.now() + WINDOW);
        }
    }

    async fn back_up(&mut self) {
        self.tell("a backup is made");
        self.backup = Some((self.scene.back_up().await, self.model.points.clone()));
    }

    async fn act(&mut self) {
        match self.dice.below(16) {
            0..3 => self.delete_points().await,
            3..5 => self.delete_results().await,
            5..9 => self.correct().await,
            9 | 10 => self.change_retention().await,
            11 => self.replace_source(false).await,
            12 => self.replace_source(true).await,
            13 | 14 => self.create_again().await,
            _ => self.back_up().await,
        }
    }

    async fn put_all(&mut self, writer: Option<usize>, points: &[Key], level: Level) {
        for point in points {
            self.put(writer, *point, level).await;
        }
    }

    /// Writes points that only one node gets at first.
    async fn put_as_hints(&mut self, points: &[Key]) {
        let nodes = self.scene.cluster.ids();
        // A sender that is cut off cannot create shard groups.
        for (_, time) in points {
            write(&self.scene.client, "metrics", (("groups", ""), *time), 0, Level::Quorum).await;
        }
        self.scene.cluster.wait_up(&self.writers[0].client, &nodes).await;
        let index = self.scene.client.map().index;
        wait_until("the newest map on all nodes", async || {
            let all = statuses(&self.scene.client, &nodes).await;
            all.is_ok_and(|all| all.values().all(|report| report.meta_index >= index))
        })
        .await;
        pass(2).await;
        let node = self.dice.one(&nodes).unwrap();
        self.tell(&format!("node {node} and the sender are cut off"));
        self.scene.cut_off(node, &self.writers[0]);
        self.put_all(Some(0), points, Level::One).await;
        pass(8 + self.dice.below(8)).await;
        self.scene.cluster.net().heal_all();
        wait_healthy(&self.scene.client, &nodes).await;
        assert!(self.writers[0].client.settle(MINUTE).await);
        wait_drained(&self.scene.client, &nodes).await;
    }

    async fn put_without_a_node(&mut self, points: &[Key]) {
        let nodes = self.scene.cluster.ids();
        let node = self.dice.one(&nodes).unwrap();
        let crashes = self.dice.below(2) == 0;
        self.tell(&format!("node {node} {}", if crashes { "crashes" } else { "stops" }));
        if crashes {
            self.scene.cluster.crash(node, Keep::Synced);
        } else {
            self.scene.cluster.stop(node).await;
        }
        self.put_all(None, points, Level::Quorum).await;
        pass(self.dice.below(8)).await;
        self.scene.cluster.restart(node).await;
        wait_healthy(&self.scene.client, &nodes).await;
        wait_drained(&self.scene.client, &nodes).await;
    }

    async fn put_during_a_takeover(&mut self, points: &[Key]) {
        let runner = self.scene.runner().await;
        let (before, after) = points.split_at(points.len() / 2);
        self.put_all(None, before, Level::Quorum).await;
        sleep(Duration::from_millis(self.dice.below(5_000))).await;
        if self.dice.below(2) == 0 {
            self.tell("the running gateway dies");
            self.scene.kill_gateway(runner).await;
        } else {
            self.tell("the running gateway stops");
            self.scene.stop_gateway(runner).await;
        }
        self.put_all(None, after, Level::Quorum).await;
        self.start_gateways().await;
        self.scene.runner().await;
    }

    async fn put_under_a_wrong_clock(&mut self, points: &[Key]) {
        let addr = self.scene.gateways[self.scene.runner().await].1.addr;
        let ahead = self.dice.one(&[SKEW, -SKEW, 300, -300, 86_400, -86_400]).unwrap();
        self.tell(&format!("the clock of the running gateway is {ahead} s ahead"));
        self.scene.cluster.set_client_clock(addr, ahead * 1_000);
        self.put_all(None, points, Level::Quorum).await;
        pass(3 + self.dice.below(15)).await;
        self.scene.cluster.set_client_clock(addr, 0);
        self.tell("that clock is right again");
        if ahead == SKEW {
            self.blur();
        }
    }

    async fn round(&mut self) {
        let is_unwatched = self.dice.below(6) == 0;
        if is_unwatched {
            self.tell("both gateways stop");
            self.scene.stop_gateways().await;
        }
        self.act().await;
        if !is_unwatched {
            self.settle().await;
        }

        let now = self.scene.now();
        let fault = self.dice.below(if is_unwatched { 6 } else { 10 });
        for measurement in ["cpu", "mem"] {
            let host = self.dice.one(&["a", "b"]).unwrap();
            self.put(None, ((measurement, host), now), Level::Quorum).await;
        }

        let open = now - now % (2 * WINDOW);
        let mut late = self.late_points(open, !(1..5).contains(&fault));
        if matches!(fault, 3 | 4) {
            // This window ends while its point may still be a hint.
            late.push((self.dice.one(&SOURCES).unwrap(), open + 2 * WINDOW));
        }

        // The points of neighbouring windows would meet in a difference.
        let mut taken = vec![now / WINDOW];
        late.retain(|(series, time)| {
            let is_free =
                series.0 != "mem" || taken.iter().all(|window| window.abs_diff(time / WINDOW) > 1);
            if series.0 == "mem" {
                taken.push(time / WINDOW);
            }
            is_free
        });

        match fault {
            0 => self.put_all(None, &late, Level::Quorum).await,
            1 | 2 => self.put_all(Some(fault as usize), &late, Level::Quorum).await,
            3 | 4 => self.put_as_hints(&late).await,
            5 => self.put_without_a_node(&late).await,
            6 | 7 => self.put_during_a_takeover(&late).await,
            _ => self.put_under_a_wrong_clock(&late).await,
        }

        self.start_gateways().await;
        self.settle().await;
        // The timely point has its total, so the run at the end of its window has ended, and all
        // runs before it.
        self.computed_until = now - now % WINDOW + WINDOW;
    }
}

async fn sequence(seed: u64) {
    let mut world = World::start(seed).await;
    for round in 0..ROUNDS {
        world.round().await;
        if round == 1 {
            world.back_up().await;
        } else if round == ROUNDS - 2 {
            world.restore_a_slow_backup().await;
        }
    }
    world.tell("a quiet minute passes");
    sleep(MINUTE).await;
    let wrong = world.model.differences(&world.read("archive").await.unwrap(), world.origin);
    assert!(wrong.is_empty(), "wrong results:\n  {}", wrong.join("\n  "));
    for state in world.scene.states().await.unwrap() {
        assert!(state["error"].is_null(), "{state}");
    }
    let (all, open) = world.model.counts();
    let took = world.since(world.scene.now());
    println!(
        "seed {seed}: {took} s, and {all} results, of which {open} have several permitted values"
    );
    world.scene.finish().await;
}

#[test]
#[ignore = "slow"]
fn every_result_follows_the_rule_for_finished_windows() {
    let seeds = match std::env::var("QUORATE_SEED").ok().and_then(|seed| seed.parse().ok()) {
        Some(seed) => seed..seed + 1,
        None => FIRST_SEED..FIRST_SEED + soak_or(3, 200),
    };
    let fails = |seed: &u64| catch_unwind(|| simulated(sequence(*seed))).is_err();
    let failed: Vec<_> = seeds.filter(fails).collect();
    assert!(failed.is_empty(), "seeds {failed:?}; QUORATE_SEED=N runs one alone");
}
