//! What it takes to bring back what a node lacks: one batch, or everything beside live writes.
//!
//! `cargo bench -p quorate-benches --bench repair -- [--full | --quick] [--values KIND] [--runs N] [--dir DIR] [--settings TOML]`
//!
//! Three nodes, each a process of its own (this program), get a load into one shard. Then the third one misses a batch,
//! misses another one that is marked, and loses its disk three times: while nobody writes, beside a steady load,
//! and while tasks write as fast as they can.
//! Prints `RES` lines of every run, medians (`MED`), and a table of them beside their goals. `--full` has 1 GB on
//! each node and runs three times. Without it everything is a tenth of that, once; with `--quick` it shows no more than
//! that the benchmark works.

#[path = "repair/live.rs"]
mod live;
#[path = "repair/world.rs"]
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
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

const DATABASE: &str = "bench";
const USAGE: &str = "usage: repair [--full | --quick] [--values integer|decimal|full] [--runs N] [--dir DIR] [--settings TOML]";
/// What a lost batch may cost beyond three times its bytes.
const ALLOWANCE: u64 = 64 << 10;
/// A steady load, as a share of the most that the nodes take.
const STEADY: f64 = 0.25;

/// What was asked for.
#[derive(Clone, Debug)]
struct Plan {
    runs: usize,
    scale: Scale,
    values: Values,
    dir: PathBuf,
    /// Of the nodes, as in `node.toml`.
    settings: String,
}

impl Plan {
    fn read(args: &[String]) -> Option<Self> {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("repair-bench");
        let mut plan = Self {
            runs: 1,
            scale: Scale::Short,
            values: Values::TwoDecimals,
            dir,
            settings: String::new(),
        };
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.as_str() {
                // What cargo adds.
                "--bench" => {}
                "--quick" => plan.scale = Scale::Quick,
                "--full" => (plan.scale, plan.runs) = (Scale::Full, 3),
                "--values" => plan.values = Values::named(args.next()?)?,
                "--runs" => plan.runs = args.next()?.parse().ok()?,
                "--dir" => plan.dir = args.next()?.into(),
                "--settings" => plan.settings.clone_from(args.next()?),
                _ => return None,
            }
        }
        Some(plan)
    }

    /// Rows before anything is lost: with two decimals 40 million take 1 GB.
    const fn rows(&self) -> u64 {
        self.scale.of(40_000_000, 50_000)
    }

    /// How long live writes are measured with all nodes.
    const fn usual(&self) -> Duration {
        Duration::from_millis(self.scale.of(10_000, 300))
    }
}

/// Three nodes with so many rows, and the rate at which they took them.
async fn loaded(plan: &Plan, rows: u64) -> Outcome<(World, f64)> {
    let root = tempfile::tempdir_in(&plan.dir)?;
    let world = World::start(root, plan.values, &plan.settings).await?;
    let (live, begun) = (Live::start(&world.client, &world.source, None), Instant::now());
    while world.source.rows() < rows {
        sleep(Duration::from_millis(5)).await;
    }
    let written = live.stop().await?;
    if let Some(failure) = written.failures.first() {
        return Err(format!("a write failed with all nodes up: {failure}").into());
    }
    Ok((world, written.between(begun, Instant::now()).rows_per_s))
}

async fn run(plan: &Plan) -> Outcome<Line> {
    let (mut world, peak) = loaded(plan, plan.rows()).await?;
    let line = Line::new("repair").case("values", plan.values.name());
    let line = line.count("rows", world.source.rows()).count("disk_bytes", world.disk());

    let lost = world.lose_batch().await?;
    let pulled = world.repair().await?;
    let allowed = 3 * lost.bytes + ALLOWANCE;
    let line = line.count("lost_bytes", lost.bytes).count("pulled_bytes", pulled);
    let line = line.figure("pulled_over_allowed", pulled as f64 / allowed as f64);
    let lost = world.lose_batch().await?;
    let line = line.figure("mark_s", world.work_off(lost).await?.as_secs_f64());

    let lacking = world.source.rows();
    world.lose_disk().await?;
    let refilling = Instant::now();
    world.wait_whole().await?;
    let alone = lacking as f64 / refilling.elapsed().as_secs_f64();
    eprintln!("{lacking} rows in {:.1?}, nobody writes", refilling.elapsed());
    let line = line.figure("live_rows_per_s", peak).figure("refill_alone_over_live", alone / peak);

    world.client.close().await;
    drop(world);

    let steady = refill_beside(plan, Some(peak * STEADY)).await?;
    let full = refill_beside(plan, None).await?;
    let failures = [steady.failures, full.failures].concat();
    for failure in failures.iter().take(3) {
        eprintln!("a write failed: {failure}");
    }
    Ok(line
        .figure("steady_refill_over_live", steady.refill_rows_per_s / peak)
        .figure("steady_rate", steady.rate)
        .figure("steady_p99", steady.p99)
        .figure("steady_memory_mib", steady.memory_mib)
        .figure("full_refill_over_live", full.refill_rows_per_s / peak)
        .figure("full_rate", full.rate)
        .figure("full_p99", full.p99)
        .figure("full_memory_mib", full.memory_mib)
        .count("failed_batches", failures.len() as u64))
}

/// A refill beside live writes.
struct Beside {
    refill_rows_per_s: f64,
    /// Of the live writes, over what they had before the disk was lost.
    rate: f64,
    p99: f64,
    /// The most that any node took beyond what it took before.
    memory_mib: f64,
    failures: Vec<String>,
}

/// The third node loses its disk while tasks write so many rows a second, or as many as they can.
async fn refill_beside(plan: &Plan, rate: Option<f64>) -> Outcome<Beside> {
    // Fewer rows, since a full load writes ten times as many until they are back.
    let (mut world, _) = loaded(plan, plan.rows() / 4).await?;
    let (live, memory) = (Live::start(&world.client, &world.source, rate), world.watch_memory());
    let begun = Instant::now();
    sleep(plan.usual()).await;
    let (ended, usual_memory, lacking) =
        (Instant::now(), memory.stop().await?, world.source.rows());
    world.lose_disk().await?;
    let (memory, refilling) = (world.watch_memory(), Instant::now());
    world.wait_whole().await?;
    let (whole, memory) = (Instant::now(), memory.stop().await?);
    let written = live.stop().await?;
    world.client.close().await;
    let (usual, meanwhile) = (written.between(begun, ended), written.between(refilling, whole));
    let added = memory.iter().zip(&usual_memory).map(|(peak, usual)| peak.saturating_sub(*usual));
    eprintln!(
        "{lacking} rows in {:.1?}: {usual:.1?}, meanwhile {meanwhile:.1?}",
        whole - refilling
    );
    Ok(Beside {
        refill_rows_per_s: lacking as f64 / (whole - refilling).as_secs_f64(),
        rate: meanwhile.rows_per_s / usual.rows_per_s,
        p99: meanwhile.p99_ms / usual.p99_ms,
        memory_mib: added.max().unwrap_or(0) as f64 / (1 << 20) as f64,
        failures: written.failures,
    })
}

/// The medians beside their goals.
fn goals(summary: &Summary, plan: &Plan) -> String {
    let case = format!("repair values={}", plan.values.name());
    let median = |figure| summary.median(&case, figure);
    let rows = [
        (
            "a lost batch: bytes pulled over three times its own and 64 KB",
            "pulled_over_allowed",
            Goal::AtMost(1.0),
        ),
        (
            "a repair mark, its owner up and idle: seconds until it is over",
            "mark_s",
            Goal::AtMost(5.0),
        ),
        (
            "refilling an empty node, nobody writes: rows/s over live writes",
            "refill_alone_over_live",
            Goal::AtLeast(0.5),
        ),
        (
            "steady load: refill, rows/s over live writes",
            "steady_refill_over_live",
            Goal::AtLeast(0.5),
        ),
        ("steady load: its rate over the usual one", "steady_rate", Goal::AtLeast(0.8)),
        ("steady load: its p99 over the usual one", "steady_p99", Goal::AtMost(2.0)),
        ("steady load: memory added to a node, MiB", "steady_memory_mib", Goal::AtMost(128.0)),
        ("full load: refill, rows/s over live writes", "full_refill_over_live", Goal::AtLeast(0.5)),
        ("full load: its rate over the usual one", "full_rate", Goal::AtLeast(0.8)),
        ("full load: its p99 over the usual one", "full_p99", Goal::AtMost(2.0)),
        ("full load: memory added to a node, MiB", "full_memory_mib", Goal::AtMost(128.0)),
        ("batches that failed", "failed_batches", Goal::AtMost(0.0)),
    ];
    table(&rows.map(|(what, figure, goal)| (what, median(figure), goal)))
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
    let mut summary = Summary::default();
    for _ in 0..plan.runs {
        let line = runtime.block_on(run(&plan))?;
        println!("{line}");
        summary.add(&line);
    }
    print!("{}{}", summary.text(), goals(&summary, &plan));
    // Every run has removed its own folder.
    let _ = std::fs::remove_dir(&plan.dir);
    Ok(ExitCode::SUCCESS)
}
