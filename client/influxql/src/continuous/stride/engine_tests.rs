//! Joined runs, cached reads and cut look-backs give, in the real engine, what the scheduled runs
//! give.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{Batch, Level, Point, read::Reduced};
use quorate_protocol::{hash::series_hash, select::Listed};

use super::*;
use crate::{
    Context, Engine, Limits, Memory, Statement,
    ast::Fill,
    continuous::{
        Query,
        pass::{ReadThroughCache, TimestampProbe},
    },
    source::{self, Items, Pushdown, Source, forward},
};

const HOUR: i64 = 3_600_000_000_000;
const END: i64 = 72 * HOUR;

/// Columns and what follows `FROM`, in which `#` is the look-back. The flags say whether the
/// look-back may be cut, and whether all runs may be joined while every series goes on writing.
const FORMS: [(&str, &str, bool, bool); 22] = [
    ("sum(v), last(w)", "m GROUP BY time(1h), h #", true, true),
    ("difference(last(*))", "m GROUP BY time(1h), * #", true, true),
    ("non_negative_derivative(mean(v))", "m GROUP BY time(1h) #", true, true),
    ("moving_average(sum(v), 4), max(w)", "m GROUP BY time(1h), h #", true, true),
    ("non_negative_difference(last(*))", "m GROUP BY time(1h), h #", true, false),
    ("difference(non_negative_difference(last(v)))", "m GROUP BY time(1h), h #", true, false),
    ("difference(stddev(v)), percentile(v, 30)", "m GROUP BY time(1h), h #", true, false),
    ("last(v), w", "m GROUP BY time(1h), h #", true, false),
    ("last(v)", "m WHERE v > 60 GROUP BY time(1h), h #", true, false),
    ("integral(v), last(w)", "m GROUP BY time(1h), h #", true, false),
    ("cumulative_sum(last(*))", "m GROUP BY time(1h), h #", true, false),
    ("exponential_moving_average(last(v), 2)", "m GROUP BY time(1h), h #", true, false),
    ("difference(last(v))", "m GROUP BY time(1h), h # LIMIT 1", true, false),
    ("last(*)", "m GROUP BY time(1h), h # LIMIT 2", true, false),
    ("last(v)", "m GROUP BY time(1h), h # SLIMIT 1", false, false),
    ("sum(x)", "(SELECT last(v) AS x FROM m GROUP BY h #) GROUP BY time(1h)", false, true),
    ("mean(*)", "(SELECT last(*) FROM m GROUP BY time(15m), * #) GROUP BY time(1h), *", true, true),
    ("difference(sum(x))", "(SELECT sum(v) AS x FROM m #) GROUP BY time(1h), h", true, false),
    (
        "sum(x)",
        "(SELECT last(v) AS x FROM m #) WHERE x > 50 GROUP BY time(1h) fill(0)",
        true,
        false,
    ),
    (
        "integral(x)",
        "(SELECT last(v) AS x FROM m GROUP BY time(30m) #) GROUP BY time(1h)",
        true,
        false,
    ),
    (
        "sum(x)",
        "(SELECT max(v) AS x FROM m GROUP BY h) WHERE x > 50 GROUP BY time(1h) #",
        true,
        false,
    ),
    ("sum(x)", "(SELECT last(v) AS x FROM m GROUP BY time(2h) #) GROUP BY time(1h)", false, false),
];
const RESAMPLES: [&str; 5] =
    ["", "RESAMPLE FOR 3h", "RESAMPLE EVERY 30m", "RESAMPLE EVERY 3h", "RESAMPLE EVERY 90m FOR 5h"];

/// The values by time, tags and column.
type Results = BTreeMap<(i64, String, String), String>;

fn query(resample: &str, columns: &str, from: &str, look_back: &str) -> Query {
    let from = from.replace('#', &format!("fill(previous, {look_back})"));
    let select = format!("SELECT {columns} INTO n FROM {from}").replace("FROM m ", "FROM d.p.m ");
    Query::parse(&format!("CREATE CONTINUOUS QUERY c ON d {resample} BEGIN {select} END")).unwrap()
}

/// Each query with a seed of its own.
fn cases() -> impl Iterator<Item = (u64, Query)> {
    let rounds = if std::env::var_os("QUORATE_SOAK").is_some() { 20 } else { 1 };
    let all =
        (0..rounds).flat_map(|_| FORMS).flat_map(|form| RESAMPLES.map(|resample| (form, resample)));
    (0..).zip(all).map(|(seed, ((columns, from, ..), resample))| {
        (seed, query(resample, columns, from, ["14h", "1170m", "9h"][seed as usize % 3]))
    })
}

/// Stores points of a time, a host, `v` and perhaps `w`.
async fn stored(points: impl Iterator<Item = (i64, i64, i64, Option<i64>)>) -> Memory {
    let memory = Memory::new("d", &["p"]);
    let mut batch = Batch::new();
    for (time, host, v, w) in points {
        let point = Point::builder("m").tag("h", host.to_string()).field("v", v);
        batch
            .push(&w.into_iter().fold(point, |builder, w| builder.field("w", w)).at(time).unwrap());
    }
    memory.write("d", "p", Level::Quorum, &batch).await.unwrap();
    memory
}

/// A few points of two hosts. Half of them have another one close behind.
async fn random(seed: u64) -> Memory {
    let draw = move |key: i64, below: u64| {
        (series_hash(format!("{key} of the seed {seed}.").as_bytes()) / 256 % below) as i64
    };
    let points = (0..16).filter(|at| at % 4 != 3).map(|at| {
        let time = (draw(at / 2, 280) - 20 + at % 2) * HOUR / 4;
        let w = Some(draw(at + 200, 100)).filter(|value| value % 3 > 0);
        (time, draw(at / 2 + 50, 2), draw(at + 100, 100), w)
    });
    stored(points).await
}

async fn results(source: Arc<dyn Source>, statement: Statement) -> Results {
    let Statement::Select(mut select) = statement else { panic!() };
    select.into = None;
    select.fill = if select.fill == Fill::Null { Fill::None } else { select.fill };
    let engine = Engine::over(source, Limits::default());
    let mut all = Results::new();
    let mut answer = engine.run(&Statement::Select(select), &Context::default());
    while let Some(chunk) = answer.try_next().await.unwrap() {
        for (row, time) in chunk.times.iter().flatten().enumerate() {
            for (name, column) in chunk.series.columns[1..].iter().zip(&chunk.columns) {
                let place = (*time, format!("{:?}", chunk.series.tags), name.clone());
                all.extend(column.value(row).map(|value| (place, format!("{value:.6?}"))));
            }
        }
    }
    all
}

/// Lists the names of whole shard groups, as a cluster does.
struct Indexed(Memory);

impl Source for Indexed {
    forward!(|wrapper| &wrapper.0 => map, confirm, write);

    fn read(&self, query: quorate_client::Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        let pushdown = pushdown.by_series(&query);
        self.0.read(query, pushdown)
    }

    fn list(&self, mut query: quorate_client::Query, listed: Listed) -> Items<Bytes> {
        let map = self.0.map();
        let groups = source::shard_groups(&map, &query);
        if let Some((first, last)) = groups.first().zip(groups.last()) {
            query.from = first.start;
            query.to = last.end;
        }
        self.0.list(query, listed)
    }
}

async fn written(schedule: &Schedule, source: Arc<dyn Source>, steps: &[Step]) -> Results {
    let mut all = Results::new();
    for Step { windows, runs, substeps } in steps {
        let budget = Engine::over(Arc::clone(&source), Limits::default()).governor().budget();
        let cache = ReadThroughCache::new(Arc::clone(&source), schedule, substeps, &budget);
        if !substeps.is_empty() {
            all.extend(Box::pin(written(schedule, Arc::new(cache), substeps)).await);
        }
        for run in runs {
            let some = results(Arc::clone(&source), schedule.statement(&run.times)).await;
            let times = windows.start.max(run.times.start)..windows.end;
            all.extend(some.into_iter().filter(|(place, _)| times.contains(&place.0)));
        }
    }
    all
}

async fn backfill(query: &Query, memory: &Memory, end: i64) -> Vec<Step> {
    let schedule = &query.schedule;
    let mut stride = Stride::default();
    let mut steps = Vec::<Step>::new();
    while let Some(done) =
        Some(steps.last().map_or(0, |step| step.windows.end)).filter(|done| *done < end)
    {
        match stride.next(schedule, done..end, end) {
            BackfillAction::Step(step) => steps.push(stride.gather(schedule, step, end, end)),
            BackfillAction::Probe(times) => {
                let probe = TimestampProbe::new(Arc::new(memory.clone()));
                results(Arc::new(probe.clone()), schedule.widest_statement(&times).unwrap()).await;
                let tests_fields = query.lineage.tests_fields(&memory.map());
                let found =
                    ProbeResult { values: probe.into_values(), tests_fields, has_losses: false };
                stride.learn(schedule, times.end, Some(found));
            }
        }
    }
    steps
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backfill_leaves_what_the_scheduled_runs_leave() {
    for (seed, query) in cases() {
        let schedule = &query.schedule;
        let memory = random(seed).await;
        let expected = written(
            schedule,
            Arc::new(Indexed(memory.clone())),
            &[Step::of(schedule, 0..END, END)],
        )
        .await;
        let found = written(
            schedule,
            Arc::new(Indexed(memory.clone())),
            &backfill(&query, &memory, END).await,
        )
        .await;
        let differs =
            found.keys().chain(expected.keys()).find(|key| found.get(key) != expected.get(key));
        assert_eq!(differs, None, "{seed}: {}", schedule.statement(&(0..END)));
    }
}

#[tokio::test]
async fn a_series_that_goes_on_writing_takes_few_runs() {
    let memory = stored((0..200).map(|day| (day * 24 * HOUR, 0, day, Some(day)))).await;
    for (columns, from, _, is_joined) in FORMS {
        let query = query("RESAMPLE FOR 3h", columns, from, "30d");
        let steps = backfill(&query, &memory, 4_800 * HOUR).await;
        let substeps = steps.iter().flat_map(|step| &step.substeps);
        let runs: usize = steps.iter().chain(substeps).map(|step| step.runs.len()).sum();
        assert!(runs <= 40 || !is_joined, "{columns} FROM {from}: {runs} runs");
        assert!(steps.len() <= 60, "{columns} FROM {from}: {} steps", steps.len());
    }
}

struct Floored(Memory, Option<i64>);

impl Source for Floored {
    forward!(|wrapper| &wrapper.0 => map, confirm, read, list, write);

    fn look_back_floor(&self) -> Option<i64> {
        self.1
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cut_look_back_gives_each_result_unchanged_or_not_at_all() {
    for (columns, from, may_cut, _) in FORMS {
        assert_eq!(
            query("", columns, from, "1d").schedule.lookback_cut().is_some(),
            may_cut,
            "{from}"
        );
    }
    let mut kept = 0;
    let mut lost = 0;
    for (seed, Query { schedule, .. }) in
        cases().filter(|(_, query)| query.schedule.lookback_cut().is_some())
    {
        let memory = random(seed).await;
        for Run { times, .. } in schedule.runs_into(0..END, END).step_by(4) {
            let floor = times.start - (times.start / HOUR % 7 - 1) * HOUR;
            let Some(statement) = schedule.statement_with_floor(&times, floor) else { continue };
            let source = Floored(memory.clone(), schedule.floor_for_engine(floor));
            let cut = results(Arc::new(source), statement.clone()).await;
            let whole = results(Arc::new(memory.clone()), schedule.statement(&times)).await;
            let differs = cut.iter().find(|(place, value)| whole.get(place) != Some(value));
            assert_eq!(differs, None, "{seed}: {statement} from {floor}");
            kept += cut.len();
            lost += whole.len() - cut.len();
        }
    }
    assert!(kept > 100 && lost > 100, "{kept} and {lost}");
}
