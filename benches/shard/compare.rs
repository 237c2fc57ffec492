//! What it costs one replica to be compared by its stored digests, against reading the shard.
//!
//! With `--full`, the finished shard has 1 GB. The first comparison of a process also checks the
//! shard's keys, which a node does once after each start, so it is timed by itself.

use std::{path::Path, sync::Arc, time::Instant};

use quorate_benches::{
    fleet::{BATCH_ROWS, Shape, Values},
    probe::disk_usage,
    report::{Line, Summary},
};
use quorate_node_shard::{Config, DigestFilter, ScanFilter, ShardStore};
use quorate_segment::executor::Executor;

use super::{
    Plan,
    engine::Engine,
    rest::read,
    spool::{self, SHARD, Spool},
};

pub(crate) fn parent(plan: &Plan, summary: &mut Summary) -> String {
    let dir = plan.dir.join("compare");
    let shape = Shape { values: Values::TwoDecimals, ..Shape::default() };
    spool::make(&dir.with_extension("parts"), shape, plan.scale(88_000_000, 50_000) / BATCH_ROWS);
    plan.child(summary, &["finish".into(), dir.display().to_string()]);
    for _ in 0..plan.runs {
        plan.child(summary, &["compare".into(), dir.display().to_string()]);
    }
    std::fs::remove_file(dir.with_extension("parts")).expect("the load was made here");
    std::fs::remove_dir_all(dir).expect("the data was written here");
    let goal = |figure| Summary::goal(figure, summary.median("compare", figure), None, Some(0.1));
    goal("first_percent_of_read") + &goal("later_percent_of_read")
}

/// Writes all rows, and gives the shard its dense pass.
pub(crate) async fn finish(dir: &Path) {
    let spool = Arc::new(Spool::open(&dir.with_extension("parts")));
    let engine = Arc::new(Engine::open(dir, Config::default(), true));
    engine.write_all(move |at| (at < spool.len()).then(|| spool.part(at))).await;
    engine.flush(SHARD).await;
    engine.close().await;
    let engine = Engine::open(dir, Config::default(), false);
    engine.densify(SHARD).await;
    engine.close().await;
}

/// Digests the whole shard twice, and then reads it.
pub(crate) async fn run(dir: &Path) {
    let shards = dir.join("shards");
    let store = ShardStore::open(Config::default(), &shards, Executor::Thread);
    let store = store.expect("the store can be opened");

    let digest = async || {
        let began = Instant::now();
        let digesting = store.digest_begin(SHARD, DigestFilter::default()).await;
        let mut digesting = digesting.expect("the shard is there");
        loop {
            match store.digest_page(digesting).await.expect("nothing is damaged") {
                (_, Some(_)) => return began.elapsed().as_secs_f64(),
                (rest, None) => digesting = rest,
            }
        }
    };

    let first = digest().await;
    let later = digest().await;
    let began = Instant::now();
    let values = read(&store, ScanFilter::default());
    let reading = began.elapsed().as_secs_f64();

    let line = Line::new("compare")
        .count("shard_bytes", disk_usage(&shards))
        .count("cells", values)
        .figure("first_ms", first * 1e3)
        .figure("later_ms", later * 1e3)
        .figure("read_ms", reading * 1e3)
        .figure("first_percent_of_read", 100.0 * first / reading)
        .figure("later_percent_of_read", 100.0 * later / reading);
    println!("{line}");
    store.close().await;
}
