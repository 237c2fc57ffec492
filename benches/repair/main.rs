//! What it takes to bring back what a node lacks: one batch, or everything beside live writes.
//!
//! `cargo bench -p quorate-benches --bench repair -- [PART]... [--full | --quick] [--values KIND]
//! [--runs N] [--dir DIR] [--settings TOML] [--program PATH]`
//!
//! Three nodes, each a process of its own, get a load into one shard, and the third one loses its
//! disk: while nobody writes (part `idle`), beside a `steady` load, and while tasks write as fast
//! as they can (`flood`). In the first part it misses two batches before that, one of them with a
//! mark. The parts `restart` and `cost` measure what it costs that replicas compare themselves, and
//! `plan` how long it takes to plan a large rebalance. Prints `RES` lines of every run, medians
//! (`MED`), and a table of them beside their goals. `--full` runs three times, `idle` with 1 GB on
//! each node. Without it everything is a tenth of that, once; with `--quick` it shows no more than
//! that the benchmark works.

mod compare;
mod live;
mod planning;
mod world;

use std::{
    error::Error,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use quorate_benches::{
    fleet::Values,
    report::{Goal, Line, Summary, table},
    scale::Scale,
};
use tokio::time::{Instant, sleep};

use live::Live;
use world::World;

/// That of the command: the nodes are this program.
#[global_allocator]
static ALLOCATOR: quorate::Allocator = quorate::Allocator;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

const PARTS: [&str; 6] = ["idle", "steady", "flood", "restart", "cost", "plan"];
const DATABASE: &str = "bench";
const USAGE: &str = "usage: repair [idle] [steady] [flood] [restart] [cost] [plan] [--full | --quick] [--values integer|decimal|full] [--runs N] [--dir DIR] [--settings TOML] [--program PATH]";
/// What a lost batch may cost beyond three times its bytes.
const ALLOWANCE: u64 = 64 << 10;
/// A steady load, as a share of the most that the nodes take.
const STEADY: f64 = 0.25;

/// What was asked for.
#[derive(Clone, Debug)]
struct Plan {
    /// All, if none is named.
    parts: Vec<String>,
    runs: usize,
    scale: Scale,
    values: Values,
    dir: PathBuf,
    /// Of the nodes, as in `node.toml`.
    settings: String,
    /// What runs the nodes: this program, or the command of another build.
    program: String,
}

impl Plan {
    fn read(args: &[String]) -> Option<Self> {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("repair-bench");
        let mut plan = Self {
            parts: Vec::new(),
            runs: 1,
            scale: Scale::Short,
            values: Values::TwoDecimals,
            dir,
            settings: String::new(),
            program: std::env::current_exe().ok()?.to_str()?.to_owned(),
        };

        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.as_str() {
                // What cargo adds.
                "--bench" => {}
                part if PARTS.contains(&part) => plan.parts.push(arg.clone()),
                "--quick" => plan.scale = Scale::Quick,
                "--full" => {
                    plan.scale = Scale::Full;
                    plan.runs = 3;
                }
                "--values" => plan.values = Values::named(args.next()?)?,
                "--runs" => plan.runs = args.next()?.parse().ok()?,
                "--dir" => plan.dir = args.next()?.into(),
                "--settings" => plan.settings.clone_from(args.next()?),
                "--program" => plan.program.clone_from(args.next()?),
                _ => return None,
            }
        }
        Some(plan)
    }

    /// The same with nodes that do not compare themselves, so that a lost batch stays lost until it
    /// is repaired.
    fn without_comparisons(&self) -> Self {
        Self { settings: format!("compare_s = 0\n{}", self.settings), ..self.clone() }
    }

    fn has(&self, part: &str) -> bool {
        self.parts.is_empty() || self.parts.iter().any(|named| named == part)
    }

    fn line(&self, part: &str) -> Line {
        Line::new(part).case("values", self.values.name())
    }

    /// How long live writes are measured with all nodes.
    const fn usual(&self) -> Duration {
        Duration::from_millis(self.scale.of(10_000, 300))
    }
}

/// Three nodes with so many rows, and the rate at which they took them.
async fn loaded(plan: &Plan, rows: u64) -> Outcome<(World, f64)> {
    let root = tempfile::tempdir_in(&plan.dir)?;
    let world = World::start(root, plan).await?;
    let live = Live::start(&world.client, &world.source, None);
    let begun = Instant::now();
    while world.source.rows() < rows {
        sleep(Duration::from_millis(5)).await;
    }
    let written = live.stop().await?;
    if let Some(failure) = written.failures.first() {
        return Err(format!("a write failed with all nodes up: {failure}").into());
    }
    Ok((world, written.between(begun, Instant::now()).rows_per_s))
}

/// The third node loses batches and then its disk while nobody writes.
async fn idle(plan: &Plan) -> Outcome<Line> {
    // With two decimals they take 1 GB.
    let (mut world, peak) = loaded(plan, plan.scale.of(75_000_000, 50_000)).await?;
    let line =
        plan.line("idle").count("rows", world.source.rows()).count("disk_bytes", world.disk());

    let lost = world.lose_batch().await?;
    let (rows, pulled) = world.repair().await?;
    let allowed = 3 * lost.bytes + ALLOWANCE;
    let line = line
        .count("lost_bytes", lost.bytes)
        .count("pulled_rows", rows)
        .count("pulled_bytes", pulled);
    let line = line.figure("pulled_over_allowed", pulled as f64 / allowed as f64);
    let lost = world.lose_batch().await?;
    let line = line.figure("mark_s", world.work_off(lost).await?.as_secs_f64());

    let lacking = world.source.rows();
    let usual_memory = world.watch_memory().stop().await?;
    world.lose_disk().await?;
    let memory = world.watch_memory();
    let refilling = Instant::now();
    world.wait_whole().await?;
    let line = refilled(line, lacking, refilling.elapsed(), peak);
    let line = line.figure("memory_mib", added(&memory.stop().await?, &usual_memory));
    world.client.close().await;
    Ok(line)
}

/// So many rows came back in this time, to a node that takes `peak` of them a second from writers.
fn refilled(line: Line, rows: u64, took: Duration, peak: f64) -> Line {
    let line = line.figure("live_rows_per_s", peak).figure("refill_s", took.as_secs_f64());
    line.figure("refill_over_live", rows as f64 / took.as_secs_f64() / peak)
}

/// The most MiB that any node took beyond what it took before.
fn added(peaks: &[u64], usual: &[u64]) -> f64 {
    let added = peaks.iter().zip(usual).map(|(peak, usual)| peak.saturating_sub(*usual));
    added.max().unwrap_or(0) as f64 / f64::from(1 << 20)
}

/// The third node loses its disk while tasks write a share of what the nodes take, or as much as
/// they can.
async fn beside(plan: &Plan, part: &str, share: Option<f64>) -> Outcome<Line> {
    // Fewer rows, since a flood writes several times as many until they are back.
    let (mut world, peak) = loaded(plan, plan.scale.of(10_000_000, 10_000)).await?;
    let rate = share.map(|share| share * peak);
    let live = Live::start(&world.client, &world.source, rate);

    let memory = world.watch_memory();
    let begun = Instant::now();
    sleep(plan.usual()).await;
    let ended = Instant::now();
    let usual_memory = memory.stop().await?;

    let lacking = world.source.rows();
    world.lose_disk().await?;
    let memory = world.watch_memory();
    let refilling = Instant::now();
    if plan.scale == Scale::Quick {
        // Beside other programs, as in CI, an unoptimised refill may never catch up with a flood.
        live.end_after(Duration::from_secs(2));
    }
    world.wait_whole().await?;
    let whole = Instant::now();
    let memory = memory.stop().await?;

    let written = live.stop().await?;
    world.client.close().await;

    let usual = written.between(begun, ended);
    let meanwhile = written.between(refilling, whole);
    for failure in written.failures.iter().take(3) {
        eprintln!("a write failed: {failure}");
    }
    Ok(refilled(plan.line(part).count("rows", lacking), lacking, whole - refilling, peak)
        .figure("rate_over_usual", meanwhile.rows_per_s / usual.rows_per_s)
        .figure("usual_p99_ms", usual.p99_ms)
        .figure("p99_over_usual", meanwhile.p99_ms / usual.p99_ms)
        .figure("memory_mib", added(&memory, &usual_memory))
        .count("failed_batches", written.failures.len() as u64))
}

/// The medians of a part beside their goals.
fn goals(summary: &Summary, plan: &Plan, part: &str) -> String {
    let case = format!("{part} values={}", plan.values.name());
    let goals = [
        (
            "a lost batch: bytes pulled over three times its own and 64 KB",
            "pulled_over_allowed",
            Goal::AtMost(1.0),
        ),
        ("a repair mark: seconds until it is over", "mark_s", Goal::AtMost(5.0)),
        ("refill: rows/s over live writes", "refill_over_live", Goal::AtLeast(0.5)),
        ("refill: memory added to a node, MiB", "memory_mib", Goal::AtMost(128.0)),
        ("writes meanwhile: rate over the usual one", "rate_over_usual", Goal::AtLeast(0.8)),
        ("writes meanwhile: p99 over the usual one", "p99_over_usual", Goal::AtMost(2.0)),
        ("writes meanwhile: batches that failed", "failed_batches", Goal::AtMost(0.0)),
        ("a restart: seconds until all is compared", "healthy_s", Goal::AtMost(15.0)),
        ("comparisons: percent more processor time", "writing_percent_more", Goal::AtMost(2.0)),
        ("a rebalance: seconds to plan it", "plan_s", Goal::AtMost(1.0)),
        ("a rebalance: bytes over the least possible", "moved_over_least", Goal::AtMost(1.2)),
        ("a rebalance: fullest node over emptiest", "fullest_over_emptiest", Goal::AtMost(1.1)),
    ];
    let rows = goals.map(|(what, figure, goal)| (what, summary.median(&case, figure), goal));
    table(&rows.into_iter().filter(|(_, median, _)| median.is_some()).collect::<Vec<_>>())
}

fn main() -> Outcome<ExitCode> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|first| first == "node") {
        return Ok(quorate::main());
    }
    let Some(plan) = Plan::read(&args) else {
        eprintln!("{USAGE}");
        return Ok(ExitCode::from(2));
    };

    std::fs::create_dir_all(&plan.dir)?;
    let runtime = tokio::runtime::Runtime::new()?;
    for part in PARTS.into_iter().filter(|part| plan.has(part)) {
        let mut summary = Summary::default();
        for _ in 0..plan.runs {
            let line = match part {
                "idle" => runtime.block_on(idle(&plan.without_comparisons())),
                "restart" => runtime.block_on(compare::restart(&plan)),
                "plan" => Ok(planning::rebalance(plan.line(part), plan.scale)),
                "cost" => runtime.block_on(compare::cost(&plan)),
                _ => runtime.block_on(beside(&plan, part, (part == "steady").then_some(STEADY))),
            }?;
            println!("{line}");
            summary.add(&line);
        }
        print!("{}{}", summary.text(), goals(&summary, &plan, part));
    }

    // Every run has removed its own directory.
    let _ = std::fs::remove_dir(&plan.dir);
    Ok(ExitCode::SUCCESS)
}
