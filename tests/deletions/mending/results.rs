//! Mends beside chains of continuous queries, against an oracle that computes each result from the
//! whole true history. Commands and their undos are cut off at random steps.
//!
//! Invariants: each result equals that of the oracle, or a command has named its window. An undo
//! gives exactly the earlier results.

mod cases;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use quorate_client::read::Condition;
use quorate_influxql::continuous::{Overwrite, Selection};
use quorate_rewrite::{Choices, Error, Job, OnConflict, Outcome, Progress, QueryReport};
use quorate_tests::harness::{
    cluster::Plan,
    dice::{Dice, Story},
    limit::{simulated, soak},
    ql::ql,
};
use tokio::{sync::Notify, time::sleep};

use super::{SECOND, Scene, delete_where, rewrite};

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
