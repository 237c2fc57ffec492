//! Mends beside chains of continuous queries, against an oracle that computes each result from the
//! whole true history. Commands and their undos are cut off at random steps.
//!
//! Invariants: each result equals that of the oracle, or a command has named its window. An undo
//! gives exactly the earlier results.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use quorate_client::{LineOptions, read::Condition};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_influxql::continuous::{Overwrite, Selection};
use quorate_loader::mend::{Choices, Error, Job, Mend, OnConflict, Outcome, Progress, QueryReport};
use quorate_protocol::schema::FieldType;
use quorate_tests::harness::{
    cluster::Plan,
    dice::{Dice, Story},
    limit::{simulated, soak},
    ql::{put, ql},
};
use tokio::{sync::Notify, time::sleep};

use super::{SECOND, Scene, delete_where, on_one_node, rewrite, stops};

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
const SPIKE: u64 = 9_000;
const ALWAYS: Range<i64> = i64::MIN..i64::MAX;

/// Words of the remarks on cut windows and on collisions.
const CUT: &str = "--from or --to cuts";
const UNCHANGED: &str = "changes no point";
const NOT_ADDED: &str = "keeps one of the two results and does not add them";

/// A query that sums `v`, into the measurement of its name.
struct Sums {
    name: &'static str,
    source: &'static str,
    window: i64,
    tags: &'static [&'static str],
}

impl Sums {
    /// The result to which a reading contributes.
    fn key(&self, reading: &Reading) -> ResultKey {
        let Reading { id, room, time, .. } = reading;
        let values = self.tags.iter().map(|tag| if *tag == "id" { &id[..] } else { &room[..] });
        (self.name, time / self.window * self.window, values.collect::<Vec<_>>().join(" "))
    }
}

/// The results of `m` have the name of their source, so commands select them too.
const QUERIES: [Sums; 6] = [
    Sums { name: "hours", source: "a.m", window: HOUR, tags: &["id", "room"] },
    Sums { name: "total", source: "a.m", window: HOUR, tags: &[] },
    Sums { name: "rooms", source: "b.hours", window: DAY, tags: &["room"] },
    Sums { name: "house", source: "b.rooms", window: DAY, tags: &[] },
    Sums { name: "m", source: "a.m", window: DAY, tags: &["room"] },
    Sums { name: "days", source: "b.m", window: DAY, tags: &[] },
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Scale,
    ScaleAll,
    Rename,
    MoveToRoom,
    MergeRooms,
    MoveOut,
    DeleteSpikes,
    DropSeries,
    Expire,
    LatePoint,
}

#[derive(Clone)]
struct Reading {
    id: String,
    room: String,
    time: i64,
    value: u64,
    /// Whether the source has lost it, although it belongs to the history.
    is_lost: bool,
}

impl Reading {
    /// The name of each query, with the start of the window that has this reading.
    fn windows(&self) -> [(String, i64); QUERIES.len()] {
        QUERIES.map(|query| (query.name.to_owned(), self.time / query.window * query.window))
    }
}

/// The query, the window and the tag values of a result.
type ResultKey = (&'static str, i64, String);
type Results = BTreeMap<ResultKey, u64>;

struct World<'a> {
    scene: &'a Scene,
    dice: Dice,
    story: Story,
    history: Vec<Reading>,
    /// The windows that commands have named, by query.
    named: BTreeSet<(String, i64)>,
    /// The number of commands so far, and of the scalings among them.
    commands: i64,
    scalings: u32,
    /// The second at which the retention of the points ends.
    expired_before: i64,
    /// Whether a bound has cut the window of a result that its command selected.
    has_cut: bool,
    /// Whether points have left the source. For the write rule, an undo does not take that back.
    has_moved_out: bool,
}

/// Computes all windows under the write rule, as a gateway does after late points.
async fn compute_all(scene: &Scene) {
    let known = scene.client.admin().definitions().await.unwrap();
    for query in known.queries() {
        let all = Selection::default();
        let work = Overwrite::plain(&scene.client, &known, query, 0..2 * DAY * SECOND, &all);
        work.await.unwrap().run(true, |_| {}).await.unwrap();
    }
}

/// Runs a call, and cuts it off in one of its first steps. Returns its outcome if it ends before.
async fn cut_off(
    dice: &Dice,
    call: impl AsyncFn(Progress<'_>) -> Result<Outcome, Error>,
) -> Option<Outcome> {
    let left = AtomicU64::new(1 + dice.below(30));
    let reached = Notify::new();
    let progress = |_, _, _| {
        if left.fetch_sub(1, Ordering::Relaxed) == 1 {
            reached.notify_one();
        }
    };
    let cut = async {
        reached.notified().await;
        sleep(Duration::from_millis(dice.below(8))).await;
    };
    tokio::select! {
        biased;
        () = cut => None,
        ended = call(&progress) => Some(ended.unwrap()),
    }
}

impl<'a> World<'a> {
    async fn start(scene: &'a Scene, seed: u64) -> Self {
        let dice = Dice::new(seed);
        let story = Story::new(seed);
        let mut world = Self {
            scene,
            dice,
            story,
            history: Vec::new(),
            named: BTreeSet::new(),
            commands: 0,
            scalings: 0,
            expired_before: 0,
            has_cut: false,
            has_moved_out: false,
        };
        ql(&scene.client, "ALTER RETENTION POLICY a ON metrics SHARD DURATION 1h").await;

        for (id, room) in [("p", "hall"), ("q", "hall"), ("r", "shed"), ("s", "shed")] {
            for hour in [0, 1, 2, 24, 25] {
                for second in 0..world.dice.below(3) as i64 {
                    world.write(id, room, hour * HOUR + second, 1 + world.dice.below(9)).await;
                }
            }
            world.write(id, room, HOUR + 9, 5).await;
            world.write(id, room, world.dice.one(&[7, DAY + 7]).unwrap(), SPIKE).await;
        }

        for Sums { name, source, window, tags } in QUERIES {
            let tags: String = tags.iter().flat_map(|tag| [", ", tag]).collect();
            let select = format!(
                "SELECT sum(v) AS v INTO b.{name} FROM {source} GROUP BY time({window}s){tags}"
            );
            let create = format!("CREATE CONTINUOUS QUERY {name} ON metrics BEGIN {select} END");
            ql(&scene.client, &create).await;
        }
        compute_all(scene).await;
        world
    }

    async fn write(&mut self, id: &str, room: &str, time: i64, value: u64) {
        self.scene.put(&format!("m,id={id},room={room} v={value} {time}")).await;
        self.history.push(Reading {
            id: id.into(),
            room: room.into(),
            time,
            value,
            is_lost: false,
        });
    }

    fn expected(&self) -> Results {
        let mut results = Results::new();
        for reading in &self.history {
            for query in &QUERIES {
                *results.entry(query.key(reading)).or_default() += reading.value;
            }
        }
        results
    }

    async fn stored(&self) -> Results {
        let mut results = Results::new();
        for line in self.scene.lines("b").await.lines() {
            let cells: Vec<&str> = line.split(' ').collect();
            let mut parts = cells[0].split(',');
            let measurement = parts.next().unwrap();
            let name = QUERIES.iter().find(|query| query.name == measurement).unwrap().name;
            let tags: Vec<&str> = parts.map(|tag| tag.split_once('=').unwrap().1).collect();
            let key = (name, cells[2].parse().unwrap(), tags.join(" "));
            results.insert(key, cells[1].strip_prefix("v=").unwrap().parse().unwrap());
        }
        results
    }

    async fn check(&self) {
        let [mut stored, mut expected] = [self.stored().await, self.expected()];
        for results in [&mut stored, &mut expected] {
            results.retain(|(name, start, _), _| !self.named.contains(&((*name).into(), *start)));
        }
        assert_eq!(stored, expected);
    }

    /// Runs a job with interruptions, and undoes it if `is_undone`, perhaps before it has ended.
    async fn run(&mut self, job: Job, on_conflict: Option<OnConflict>, is_undone: bool) {
        // Each command is a new one, and may scale values again.
        self.commands += 1;
        let job = Job { typed_times: 0..self.commands, ..job };
        let again = job.change.as_ref().and_then(|change| change.scale).map(|_| {
            self.scalings += 1;
            self.scalings
        });
        let choices = Choices { again, on_conflict, skip_expired: true, ..Choices::default() };
        let before = self.stored().await;

        let scene = self.scene;
        let call = async |progress: Progress<'_>| scene.watched(&job, choices, progress).await;
        let mut outcome = cut_off(&self.dice, &call).await;
        let has_begun = scene.latest().join("state.json").exists();
        if outcome.is_none() && !(is_undone && has_begun && self.dice.below(2) == 0) {
            outcome = Some(call(&|_, _, _| {}).await.unwrap());
        }

        if is_undone {
            let undo = async |progress: Progress<'_>| scene.undo(progress).await;
            if cut_off(&self.dice, &undo).await.is_none() {
                undo(&|_, _, _| {}).await.unwrap();
            }
            assert_eq!(self.stored().await, before);
            return;
        }

        for report in outcome.unwrap().advice.results {
            self.story.tell(format!("{report:?}"));
            let is_selected = job.measurement.as_ref().is_none_or(|name| *name == report.name);
            self.has_cut |= is_selected
                && report.remarks.iter().any(|remark| remark.why.contains(CUT) && !remark.stays);

            // A result is still checked if the command has called its points unchanged.
            let doubtful = report.remarks.iter().filter(|remark| !remark.why.contains(UNCHANGED));
            for times in doubtful.flat_map(|remark| &remark.windows) {
                let hours = (times.start / SECOND..times.end / SECOND).step_by(HOUR as usize);
                self.named.extend(hours.map(|start| (report.name.clone(), start)));
            }
        }
    }

    /// Whether all results have matched their points so far.
    fn is_intact(&self) -> bool {
        !self.has_cut && self.history.iter().all(|reading| !reading.is_lost)
    }

    /// Gives up the windows of each selected reading that was dropped or moved out of a total whose
    /// other points the command leaves alone. Nothing leads a command to such a total.
    fn excuse_hidden_losses(&mut self, is_selected: &dyn Fn(&Reading) -> bool) {
        let is_hidden = |lost: &Reading, query: &Sums| {
            let present = self.history.iter().filter(|own| !own.is_lost);
            let others: Vec<&Reading> =
                present.filter(|own| query.key(own) == query.key(lost)).collect();
            !others.is_empty() && !others.into_iter().any(is_selected)
        };

        let gone = self.history.iter().filter(|own| own.is_lost && own.time >= self.expired_before);
        for lost in gone.filter(|own| is_selected(own)) {
            if QUERIES.iter().any(|query| query.source == "a.m" && is_hidden(lost, query)) {
                self.named.extend(lost.windows());
            }
        }
    }

    /// Gives up the windows of each lost reading whose total has stayed, and by chance equals the
    /// scaled points that are left. A command takes such a total for a correction by hand.
    async fn excuse_chance_matches(&mut self, before: &Results) {
        let stored = self.stored().await;
        let matches = |key: &ResultKey, query: &Sums| {
            let left = self.history.iter().filter(|own| !own.is_lost && query.key(own) == *key);
            let sum: u64 = left.map(|own| own.value).sum();
            before.get(key) == Some(&sum) && stored.get(key) == Some(&sum)
        };

        for lost in self.history.iter().filter(|own| own.is_lost) {
            if QUERIES.iter().any(|query| query.source == "a.m" && matches(&query.key(lost), query))
            {
                self.named.extend(lost.windows());
            }
        }
    }

    /// All times, or those on one side of a bound, in seconds. Most bounds cut some window.
    fn some_times(&self) -> Range<i64> {
        let bound = self.dice.one(&[5, HOUR + 5, 2 * HOUR, DAY, DAY + 5, DAY + HOUR]).unwrap();
        self.dice.one(&[ALWAYS, ALWAYS, i64::MIN..bound, bound..i64::MAX]).unwrap()
    }

    async fn act(&mut self, action: Action, times: Range<i64>, is_undone: bool) {
        let present: Vec<&Reading> = self.history.iter().filter(|own| !own.is_lost).collect();
        let Some(Reading { id, room, .. }) = self.dice.one(&present).cloned() else { return };
        let has_spikes = present.iter().any(|own| own.value >= SPIKE);
        let other_room = present.iter().find(|own| own.room != room);
        let new = match other_room {
            Some(other) if action == Action::MergeRooms => other.room.clone(),
            _ => self.dice.letters(4),
        };
        self.story.tell(format!(
            "{action:?} of {id} in {room}, as {new}, within {times:?}; undone: {is_undone}"
        ));

        let of_sensor = |job| Job { tags: vec![Condition::tag("id", id.clone())], ..job };
        let doubling = rewrite(Some("v"), |change| change.scale = "2".parse().ok());
        let retag = |key: &str| {
            of_sensor(rewrite(None, |change| {
                change.tags = [(key.into(), Some(new.clone()))].into()
            }))
        };
        let job = match action {
            Action::Scale => of_sensor(doubling),
            Action::ScaleAll => doubling,
            Action::Rename => retag("id"),
            Action::MoveToRoom => retag("room"),
            Action::MergeRooms => Job { measurement: None, ..merge("room", &room, &new) },
            Action::MoveOut => of_sensor(super::to_n()),
            Action::DeleteSpikes if has_spikes => {
                Job { policy: Some("a".into()), ..delete_where(None, "v > 6000") }
            }
            Action::DeleteSpikes => return,
            Action::DropSeries => {
                ql(&self.scene.client, &format!("DROP SERIES FROM m WHERE id = '{id}'")).await;
                for reading in &mut self.history {
                    reading.is_lost |= reading.id == id;
                }
                return self.check().await;
            }
            Action::Expire if self.expired_before > 0 => return,
            Action::Expire => {
                let edge = self.dice.one(&[HOUR + HOUR / 2, DAY / 2]).unwrap();
                expire_before(self.scene, edge).await;
                self.expired_before = edge;
                for reading in &mut self.history {
                    reading.is_lost |= reading.time < edge;
                }
                return self.check().await;
            }
            // After a loss, the write rule keeps late points out of a total.
            Action::LatePoint if !self.is_intact() || self.has_moved_out => return,
            Action::LatePoint => {
                let hour = self.dice.one(&[0, 1, 2, 24, 25]).unwrap();
                self.commands += 1;
                self.write(&id, &room, hour * HOUR + 100 + self.commands, 3).await;
                compute_all(self.scene).await;
                return self.check().await;
            }
        };

        let nanos = |seconds: i64| seconds.saturating_mul(SECOND);
        let job = Job { times: nanos(times.start)..nanos(times.end), ..job };

        // A command that finds no value to change is no part of the history.
        let preview = self.scene.dry_run(&job).await;
        let collides = preview.results.iter().any(|report| !listed(report, NOT_ADDED).is_empty());
        if preview.examples.is_empty() && !collides {
            return;
        }
        assert!(!collides || !self.is_intact() || times != ALWAYS, "{preview:?}");
        let way = self.dice.one(&[OnConflict::Skip, OnConflict::Overwrite]).filter(|_| collides);

        let before = self.stored().await;
        self.run(job, way, is_undone).await;
        self.has_moved_out |= action == Action::MoveOut;
        if !is_undone {
            let is_selected = |reading: &Reading| {
                let is_meant = match action {
                    Action::ScaleAll => true,
                    Action::MergeRooms => reading.room == room,
                    Action::DeleteSpikes => reading.value >= SPIKE,
                    _ => reading.id == id,
                };
                is_meant && times.contains(&reading.time)
            };
            self.excuse_hidden_losses(&is_selected);

            for reading in self.history.iter_mut().filter(|own| is_selected(own)) {
                match action {
                    Action::Scale | Action::ScaleAll => reading.value *= 2,
                    Action::Rename => reading.id.clone_from(&new),
                    Action::MoveToRoom | Action::MergeRooms => reading.room.clone_from(&new),
                    Action::MoveOut => reading.is_lost = true,
                    _ => {}
                }
            }
            if action == Action::DeleteSpikes {
                self.history.retain(|reading| !is_selected(reading));
            }
            if matches!(action, Action::Scale | Action::ScaleAll) {
                self.excuse_chance_matches(&before).await;
            }
        }
        self.check().await;

        if self.is_intact() {
            assert_eq!(self.named, BTreeSet::new(), "all results matched their points");
        }
    }
}

#[test]
#[ignore = "slow"]
fn each_result_follows_the_true_history_or_is_named() {
    use Action::{
        DeleteSpikes, DropSeries, Expire, LatePoint, MergeRooms, MoveOut, MoveToRoom, Rename,
        Scale, ScaleAll,
    };
    let openings = [
        [(Scale, ALWAYS, false), (Rename, ALWAYS, false)],
        [(DropSeries, ALWAYS, false), (DeleteSpikes, ALWAYS, false)],
        [(Rename, ALWAYS, false), (LatePoint, ALWAYS, false)],
        [(MoveOut, ALWAYS, false), (ScaleAll, ALWAYS, false)],
        [(MoveToRoom, ALWAYS, true), (LatePoint, ALWAYS, false)],
        [(Expire, ALWAYS, false), (ScaleAll, i64::MIN..HOUR + 5, false)],
        [(Expire, ALWAYS, false), (Scale, HOUR + 5..i64::MAX, false)],
        [(Expire, ALWAYS, false), (MergeRooms, ALWAYS, false)],
        [(MergeRooms, ALWAYS, true), (MergeRooms, i64::MIN..DAY + 5, false)],
    ];
    let all = [
        Scale,
        ScaleAll,
        Rename,
        MoveToRoom,
        MergeRooms,
        MoveOut,
        DeleteSpikes,
        DropSeries,
        Expire,
        LatePoint,
    ];

    for (seed, opening) in (1..).zip((0..soak(1)).flat_map(|_| openings.clone())) {
        simulated(async {
            let (cluster, scene) = Scene::start(expiring_at_once(), seed).await;
            let mut world = World::start(&scene, seed).await;
            for (action, times, is_undone) in opening {
                world.act(action, times, is_undone).await;
            }
            for _ in 0..4 {
                let action = world.dice.one(&all).unwrap();
                world.act(action, world.some_times(), world.dice.below(3) == 0).await;
            }
            cluster.finish().await;
        });
    }
}

async fn create(scene: &Scene, name: &str, select: &str) {
    let create = format!("CREATE CONTINUOUS QUERY {name} ON metrics BEGIN {select} END");
    ql(&scene.client, &create).await;
    compute_all(scene).await;
}

fn merge(tag: &'static str, old: &str, new: &str) -> Job {
    let job = rewrite(None, |change| change.tags = [(tag.into(), Some(new.into()))].into());
    Job { tags: vec![Condition::tag(tag, old)], ..job }
}

fn rename(old: &str, new: &str) -> Job {
    merge("id", old, new)
}

fn expiring_at_once() -> Plan {
    Plan::of(1).configured(|_, config| {
        config.retention_check_s = 1;
        config.retention_grace_s = 0;
    })
}

/// Ends the retention of the policy `a` at this second, and waits until its older shards are gone.
async fn expire_before(scene: &Scene, edge: i64) {
    let duration = scene.now() - edge;
    ql(&scene.client, &format!("ALTER RETENTION POLICY a ON metrics DURATION {duration}s")).await;

    let older = format!("SELECT v FROM a.m WHERE time < {}s", edge / HOUR * HOUR);
    while !ql(&scene.client, &older).await.is_empty() {
        sleep(Duration::from_secs(1)).await;
    }
}

/// The starts of the ranges that a report lists for a reason with these words, in seconds.
fn listed(report: &QueryReport, words: &str) -> Vec<i64> {
    let remarks = report.remarks.iter().filter(|remark| remark.why.contains(words));
    remarks.flat_map(|remark| &remark.windows).map(|times| times.start / SECOND).collect()
}

/// Runs a test on some points and their daily sums in `b.m`. The first day's points have expired.
fn after_expiry(points: &str, test: impl AsyncFnOnce(&Scene, Choices)) {
    simulated(async {
        let (cluster, scene) = Scene::start(expiring_at_once(), 1).await;
        ql(&scene.client, "ALTER RETENTION POLICY a ON metrics SHARD DURATION 1h").await;
        scene.put(points).await;
        create(&scene, "daily", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1d), id").await;
        expire_before(&scene, DAY / 2).await;

        test(&scene, Choices::default()).await;
        cluster.finish().await;
    });
}

#[test]
fn a_result_whose_window_a_bound_cuts_is_computed_again_or_listed() {
    let points = format!("m v=1 1\nm v=2 7200\nm v=3 {}\nm v=4 {}", DAY + 10, DAY + 7200);
    let before = |second: i64| i64::MIN..second * SECOND;
    let after = |second: i64| second * SECOND..i64::MAX;
    for (policy, times, sums, cut) in [
        (None, before(HOUR), [30, 7], vec![0]),
        (None, after(HOUR), [3, 70], vec![0]),
        (None, before(DAY + HOUR), [30, 34], vec![]),
        (None, before(DAY + 5), [30, 70], vec![DAY]),
        (None, HOUR * SECOND..DAY * SECOND + 1, [3, 70], vec![0]),
        (Some("b"), after(HOUR), [3, 70], vec![0]),
    ] {
        after_expiry(&points, async |scene, none| {
            let tenfold = rewrite(Some("v"), |change| change.scale = "10".parse().ok());
            let job = Job { policy: policy.map(Into::into), times, ..tenfold };

            let planned = scene.dry_run(&job).await.results;
            let done = scene.mend(&job, none).await.unwrap().advice.results;
            let [first, second] = sums;
            assert_eq!(scene.lines("b").await, format!("m v={first} 0\nm v={second} {DAY}\n"));
            for reports in [planned, done] {
                let all =
                    |words| reports.iter().flat_map(|own| listed(own, words)).collect::<Vec<_>>();
                assert_eq!(all(CUT), cut, "{job:?}");
            }
        });
    }
}

#[test]
fn a_cut_window_without_a_changed_point_casts_no_doubt_on_later_results() {
    on_one_node(async |scene, none| {
        scene.put("m,id=x v=1 1\nm,id=x v=2 3700").await;
        create(scene, "hourly", "SELECT sum(v) AS v INTO b.hours FROM a.m GROUP BY time(1h), *")
            .await;
        create(scene, "daily", "SELECT sum(v) AS v INTO b.days FROM b.hours GROUP BY time(1d), *")
            .await;

        let job = Job { times: 0..3_650 * SECOND, ..rename("x", "y") };
        let reports = scene.mend(&job, none).await.unwrap().advice.results;
        assert_eq!(listed(&reports[0], UNCHANGED), [HOUR]);
        assert!(reports[1].remarks.is_empty(), "{reports:?}");
        assert_eq!(ql(&scene.client, "SELECT v FROM b.days GROUP BY *").await, "x 0 2.0\ny 0 1.0");
    });
}

#[test]
fn results_that_collide_in_a_window_that_is_computed_again_need_no_decision() {
    for on_conflict in [None, Some(OnConflict::Skip), Some(OnConflict::Overwrite)] {
        on_one_node(async |scene, none| {
            scene.put("m,id=x v=1 1\nm,id=y v=2 2").await;
            create(scene, "sums", "SELECT sum(v) AS s INTO b.m FROM a.m GROUP BY time(1h), *")
                .await;
            // By its name, this field could be a result of the first query too.
            create(scene, "peaks", "SELECT max(v) AS s_max INTO b.m FROM a.m GROUP BY time(1h), *")
                .await;
            let before = scene.lines("b").await;

            let job = rename("x", "y");
            let outcome = scene.mend(&job, Choices { on_conflict, ..none }).await.unwrap();
            assert_eq!(scene.lines("b").await, "m,id=y s=3,s_max=2 0\n");
            assert_eq!(outcome.left, 0);
            assert!(outcome.advice.results.iter().all(|own| own.remarks.is_empty()), "{outcome:?}");

            scene.undo(&|_, _, _| {}).await.unwrap();
            assert_eq!(scene.lines("b").await, before);
        });
    }
}

#[test]
fn other_results_that_collide_stop_the_command_and_are_listed() {
    // Two equal totals are two parts of a whole too.
    for (old, way, kept) in [
        (1, OnConflict::Overwrite, "m,id=y v=1 0\n"),
        (100, OnConflict::Overwrite, "m,id=y v=100 0\n"),
        (1, OnConflict::Skip, "m,id=x v=1 0\nm,id=y v=100 0\n"),
    ] {
        let points =
            format!("m,id=x v={old} 1\nm,id=y v=100 2\nm,id=x v=1 {DAY}\nm,id=y v=5 {}", DAY + 1);
        after_expiry(&points, async |scene, none| {
            create(scene, "house", "SELECT sum(v) AS v INTO b.house FROM b.m GROUP BY time(1d)")
                .await;
            let job = rename("x", "y");
            stops(scene.mend(&job, none).await, "results of a continuous query would collide");
            stops(scene.mend(&job, none).await, NOT_ADDED);
            assert_eq!(listed(&scene.dry_run(&job).await.results[0], NOT_ADDED), [0]);

            let choices = Choices { on_conflict: Some(way), ..none };
            let reports = scene.mend(&job, choices).await.unwrap().advice.results;
            assert!(scene.lines("b").await.ends_with(&format!("{kept}m,id=y v=6 {DAY}\n")));
            assert_eq!(listed(&reports[0], NOT_ADDED), [0]);

            // The total of all series has lost the overwritten part.
            let is_total_named = listed(&reports[1], "results of another query") == [0];
            assert_eq!(is_total_named, way == OnConflict::Overwrite, "{reports:?}");
        });
    }
}

#[test]
fn a_cut_window_is_listed_without_a_named_measurement_and_with_a_result_after_the_bound() {
    // The point of `other` is the only one that the command changes.
    let points = format!("m,id=x v=1 1\nm,id=x v=2 7200\nother,id=x v=3 {}", DAY + 10);
    simulated(async {
        let (cluster, scene) = Scene::start(expiring_at_once(), 1).await;
        ql(&scene.client, "ALTER RETENTION POLICY a ON metrics SHARD DURATION 1h").await;
        scene.put(&points).await;
        create(&scene, "top", "SELECT top(v, 1) AS v INTO b.m FROM a.m GROUP BY time(1d), *").await;
        expire_before(&scene, DAY / 2).await;

        let unnamed =
            Job { measurement: None, times: 3 * HOUR * SECOND..i64::MAX, ..rename("x", "y") };
        let tenfold = rewrite(Some("v"), |change| change.scale = "10".parse().ok());
        let early = Job { times: i64::MIN..HOUR * SECOND, ..tenfold };
        assert_eq!(listed(&scene.dry_run(&unnamed).await.results[0], CUT), [0]);

        // The command needs a value to change.
        super::put(&scene.client, "b", &format!("m,id=z v=1 -{DAY}")).await.unwrap();
        assert_eq!(listed(&scene.dry_run(&early).await.results[0], CUT), [0]);
        cluster.finish().await;
    });
}

#[test]
fn a_deletion_of_results_by_value_lists_the_window_that_it_cuts() {
    after_expiry(&format!("m v=1 1\nm v=3 {}", DAY + 10), async |scene, none| {
        let times = HOUR * SECOND..2 * DAY * SECOND;
        let job = Job { policy: Some("b".into()), times, ..delete_where(None, "v > 0") };
        let reports = scene.mend(&job, none).await.unwrap().advice.results;
        assert_eq!(listed(&reports[0], CUT), [0]);
    });
}

#[test]
fn a_total_that_stays_right_under_its_old_name_is_not_left_over() {
    on_one_node(async |scene, none| {
        scene.put("m,id=x v=1 1\nm,id=y v=2 2\nm,id=x v=4 100").await;
        create(scene, "sums", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1h), *").await;

        let job = Job { times: 0..50 * SECOND, ..rename("x", "y") };
        let outcome = scene.mend(&job, none).await.unwrap();
        assert_eq!(scene.lines("b").await, "m,id=x v=4 0\nm,id=y v=3 0\n");
        assert_eq!(outcome.left, 0);
    });
}

#[test]
fn equal_results_of_two_fields_collide_if_they_are_totals() {
    for (function, collides) in [("sum", true), ("max", false)] {
        on_one_node(async |scene, none| {
            scene.put("m v=4 1\nm w=4 2").await;
            let columns = format!("{function}(v) AS v, {function}(w) AS w");
            create(scene, "c", &format!("SELECT {columns} INTO b.m FROM a.m GROUP BY time(1h)"))
                .await;

            let to_w = rewrite(Some("v"), |change| change.field = Some("w".into()));
            let outcome = scene.mend(&Job { policy: Some("b".into()), ..to_w }, none).await;
            if collides {
                stops(outcome, NOT_ADDED);
            } else {
                outcome.unwrap();
                assert_eq!(scene.lines("b").await, "m w=4 0\n");
            }
        });
    }
}

#[test]
fn equal_maxima_of_totals_collide() {
    on_one_node(async |scene, none| {
        scene.put("m,id=x v=4 1\nm,id=y v=4 2").await;
        create(scene, "sums", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1h), *").await;
        create(scene, "peaks", "SELECT max(v) AS v INTO b.peaks FROM b.m GROUP BY time(1d), *")
            .await;

        let job = Job { measurement: Some("peaks".into()), ..rename("x", "y") };
        stops(scene.mend(&job, none).await, NOT_ADDED);
    });
}

#[test]
fn a_result_of_all_series_is_named_if_it_is_computed_from_results_that_stay() {
    let points = format!("m,id=x v=1 1\nm,id=y v=2 2\nm,id=x v=4 {DAY}\nm,id=y v=8 {}", DAY + 1);
    after_expiry(&points, async |scene, none| {
        create(scene, "peak", "SELECT max(v) AS v INTO b.peak FROM b.m GROUP BY time(2d)").await;

        let job = Job { policy: Some("a".into()), ..rename("x", "y") };
        let reports = scene.mend(&job, none).await.unwrap().advice.results;
        assert_eq!(ql(&scene.client, "SELECT v FROM b.peak").await, "0 12.0");
        assert_eq!(listed(&reports[1], "results of another query"), [0]);
    });
}

#[test]
fn a_field_beside_a_selector_follows_the_selected_point() {
    on_one_node(async |scene, none| {
        scene.put("m w=65535,volts=0.5 1\nm w=900,volts=224 2").await;
        create(scene, "c", "SELECT max(w) AS peak, volts INTO b.peaks FROM a.m GROUP BY time(1h)")
            .await;

        scene.mend(&delete_where(Some("w"), "w > 6000"), none).await.unwrap();
        assert_eq!(ql(&scene.client, "SELECT peak, volts FROM b.peaks").await, "0 900.0 224.0");
    });
}

#[test]
fn a_condition_that_matches_results_stops_until_a_policy_is_named() {
    on_one_node(async |scene, none| {
        let points =
            format!("m v=4000 1\nm v=4000 2\nm v=9000 3\nm v=4000 {DAY}\nm v=3000 {}", DAY + 1);
        scene.put(&points).await;
        create(scene, "daily", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1d)").await;
        let job = delete_where(Some("v"), "v > 6000");

        stops(scene.mend(&job, none).await, "add --rp a for the points");
        assert_eq!(scene.lines("b").await, format!("m v=17000 0\nm v=7000 {DAY}\n"));

        let job = Job { policy: Some("a".into()), ..job };
        assert_eq!(scene.dry_run(&job).await.results[0].computed, 1);
        scene.mend(&job, none).await.unwrap();
        assert_eq!(scene.lines("b").await, format!("m v=8000 0\nm v=7000 {DAY}\n"));
    });
}

#[test]
fn selected_results_change_exactly_once_and_come_back() {
    let tenfold = rewrite(Some("v"), |change| change.scale = "10".parse().ok());
    let first_point = Job { times: 0..2 * SECOND, ..tenfold.clone() };
    let tagged = rewrite(None, |change| change.tags = [("k".into(), Some("1".into()))].into());
    for (job, expected) in [
        (tenfold, "m,id=x v=30 0\nm,id=x v=70 3600\n"),
        (first_point, "m,id=x v=12 0\nm,id=x v=7 3600\n"),
        (rename("x", "y"), "m,id=y v=3 0\nm,id=y v=7 3600\n"),
        (tagged, "m,id=x,k=1 v=3 0\nm,id=x,k=1 v=7 3600\n"),
    ] {
        on_one_node(async |scene, none| {
            scene.put("m,id=x v=1 1\nm,id=x v=2 2\nm,id=x v=4 3601").await;
            create(scene, "c", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1h), id").await;
            put(&scene.client, "b", "m,id=x v=7 3600").await.unwrap();
            let before = scene.lines("b").await;

            let outcome = scene.mend(&job, none).await.unwrap();
            assert_eq!(scene.lines("b").await, expected);
            assert!(outcome.advice.results[0].remarks.is_empty(), "{outcome:?}");
            scene.undo(&|_, _, _| {}).await.unwrap();
            assert_eq!(scene.lines("b").await, before);
        });
    }
}

#[test]
fn a_chain_of_integers_is_converted_and_scaled_step_by_step() {
    // Of the second set of points, one still gives an integer.
    for (points, expected) in [
        ("m v=1500i 1\nm v=250i 3601", "days v=1.75 0\nhours v=1.5 0\nhours v=0.25 3600\n"),
        ("m v=2000i 1\nm v=250i 3601", "days v=2.25 0\nhours v=2 0\nhours v=0.25 3600\n"),
    ] {
        on_one_node(async |scene, none| {
            scene.put(points).await;
            let hourly = "SELECT max(v) AS v INTO b.hours FROM a.m GROUP BY time(1h)";
            let daily = "SELECT sum(v) AS v INTO b.days FROM b.hours GROUP BY time(1d)";
            create(scene, "hourly", hourly).await;
            create(scene, "daily", daily).await;
            sleep(Duration::from_secs(2)).await;

            for measurement in ["m", "hours", "days"] {
                let job = rewrite(Some("v"), |change| {
                    change.scale = "0.001".parse().ok();
                    change.kind = Some(FieldType::Float);
                });
                let job = Job { measurement: Some(measurement.into()), ..job };
                scene.mend(&job, Choices { senders_stopped: true, ..none }).await.unwrap();
            }

            let stored = scene.lines("b").await;
            let mut lines: Vec<&str> = stored.split_inclusive('\n').collect();
            lines.sort_by_key(|line| line.starts_with("hours"));
            assert_eq!(lines.concat(), expected);
        });
    }
}

#[test]
fn an_undo_keeps_a_correction_by_hand_and_counts_a_late_point() {
    on_one_node(async |scene, none| {
        scene.put("m v=1 1\nm v=9000 2\nm v=2 3601\nm v=9000 3602").await;
        create(scene, "c", "SELECT sum(v) AS s INTO b.sums FROM a.m GROUP BY time(1h)").await;
        put(&scene.client, "b", "sums s=1 0").await.unwrap();

        scene.mend(&delete_where(None, "v > 6000"), none).await.unwrap();
        scene.put("m v=5 3603").await;
        compute_all(scene).await;
        assert_eq!(scene.lines("b").await, "sums s=1 0\nsums s=7 3600\n");

        scene.undo(&|_, _, _| {}).await.unwrap();
        assert_eq!(scene.lines("b").await, "sums s=1 0\nsums s=9007 3600\n");
    });
}

#[test]
fn a_run_without_saved_results_is_undone_by_the_same_rule() {
    on_one_node(async |scene, none| {
        scene.put("m,id=x v=1 1\nm,id=x v=2 3601").await;
        scene.mend(&rename("x", "y"), none).await.unwrap();
        std::fs::remove_file(scene.latest().join("plans.json")).unwrap();
        create(scene, "c", "SELECT sum(v) AS s INTO b.sums FROM a.m GROUP BY time(1h), *").await;
        put(&scene.client, "b", "sums,id=y s=7 3600").await.unwrap();

        let outcome = scene.undo(&|_, _, _| {}).await.unwrap();
        assert_eq!(scene.lines("b").await, "sums,id=x s=1 0\nsums,id=y s=7 3600\n");
        assert_eq!(outcome.advice.results[0].remarks[0].count, 1);
    });
}

#[test]
fn a_day_that_has_begun_to_expire_stays_whole_under_its_old_name() {
    on_one_node(async |scene, none| {
        let client = &scene.client;
        let hour = scene.now() / HOUR * HOUR;
        let first = hour - 60 * HOUR;
        let lines = (0..48).map(|at| format!("m,id=x v=1 {}\n", first + at * HOUR + 1));
        scene.put(&lines.collect::<String>()).await;
        let days = format!("time(1d, {}s)", first % DAY);
        create(scene, "hourly", "SELECT sum(v) AS v INTO b.hours FROM a.m GROUP BY time(1h), *")
            .await;
        create(
            scene,
            "daily",
            &format!("SELECT sum(v) AS v INTO b.days FROM b.hours GROUP BY {days}, *"),
        )
        .await;
        let known = client.admin().definitions().await.unwrap();
        for query in known.queries() {
            let work = Overwrite::new(client, &known, query, first * SECOND..hour * SECOND);
            work.await.unwrap().run(true, |_| {}).await.unwrap();
        }
        ql(client, "ALTER RETENTION POLICY a ON metrics DURATION 2d").await;

        let outcome = scene.mend(&rename("x", "y"), none).await.unwrap();
        let expected = format!("x {first} 24.0\ny {} 24.0", first + DAY);
        assert_eq!(ql(client, "SELECT v FROM b.days GROUP BY *").await, expected);
        for report in outcome.advice.results {
            let mut windows = report.remarks.iter().flat_map(|remark| &remark.windows);
            assert!(windows.any(|times| times.start == first * SECOND), "{report:?}");
        }
    });
}

#[test]
fn a_live_sender_late_points_and_scheduled_runs_leave_right_results() {
    on_one_node(async |scene, none| {
        let client = &scene.client;
        let config = GatewayConfig { open: true, ..GatewayConfig::default() };
        let address = "127.0.0.1:0".parse().unwrap();
        let gateway = Gateway::start(client.clone(), address, config).await.unwrap();
        let selects = [("ids", "time(2s), id"), ("total", "time(2s)")];
        for (name, groups) in selects {
            let select = format!("SELECT sum(v) AS v INTO b.{name} FROM a.m GROUP BY {groups}");
            let head = format!("CREATE CONTINUOUS QUERY {name} ON metrics RESAMPLE EVERY 1s");
            ql(client, &format!("{head} BEGIN {select} END")).await;
        }
        sleep(Duration::from_secs(20)).await;

        let first = scene.now() + 1;
        let is_over = Cell::new(false);
        let send = async {
            while !is_over.get() {
                let now = client.env().clock.wall_ns();
                let late = now - 5 * SECOND.unsigned_abs();
                let lines = format!("m,id=x v=1 {now}\nm,id=z v=10 {late}");
                client.write_lines("metrics", lines, &LineOptions::default()).await.unwrap();
                sleep(Duration::from_millis(330)).await;
            }
        };
        let mend = async {
            sleep(Duration::from_secs(12)).await;

            // The pause lets the query run between the plan and the change.
            let roots = scene.roots();
            let opening = Mend::open(client, rename("x", "y"), &roots, none, &|_, _, _| {});
            let mut mend = opening.await.unwrap();
            let preview = mend.survey().await.unwrap();
            sleep(Duration::from_secs(3)).await;
            mend.begin(&preview).await.unwrap();
            mend.apply().await.unwrap();

            sleep(Duration::from_secs(4)).await;
            is_over.set(true);
        };
        tokio::join!(send, mend);
        sleep(Duration::from_secs(130)).await;

        let times = format!("time >= {}s", first + 2);
        for (name, groups) in selects {
            let computed =
                format!("SELECT sum(v) FROM a.m WHERE {times} GROUP BY {groups} fill(none)");
            let stored = format!("SELECT v FROM b.{name} WHERE {times} GROUP BY *");
            assert_eq!(ql(client, &stored).await, ql(client, &computed).await, "{name}");
        }
        gateway.close().await;
    });
}
