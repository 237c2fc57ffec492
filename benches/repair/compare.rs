//! What it costs that replicas compare themselves: after a restart under load, under steady writes,
//! and at rest.

use std::time::Duration;

use quorate_benches::{fleet::START, report::Line};
use quorate_client::{Batch, Point, WriteOptions};
use quorate_protocol::{
    change::{Change, PolicySpec},
    consistency::Level,
};
use tokio::time::{Instant, sleep};

use super::{Outcome, Plan, live::Live, loaded, world::World};

/// The steady load in rows per second. Three nodes on two cores take about twice as much for good.
const RATE: f64 = 250_000.0;
const DAY: u64 = 86_400 * 1_000_000_000;

/// Kills the third node under a steady load, starts it again, and waits until every replica is
/// compared.
pub(crate) async fn restart(plan: &Plan) -> Outcome<Line> {
    let (mut world, peak) = loaded(plan, plan.scale.of(75_000_000, 10_000)).await?;
    let live = Live::start(&world.client, &world.source, Some(RATE.min(peak / 2.0)));
    // Long enough for the folds and comparisons of the first load to end.
    sleep(plan.usual() * 3).await;
    let disk = world.disk();
    let begun = Instant::now();
    world.restart_third().await;
    world.wait_compared().await?;
    let healthy = begun.elapsed();
    let failed = live.stop().await?.failures.len() as u64;
    world.client.close().await;
    let line = plan.line("restart").count("disk_bytes", disk).count("failed_batches", failed);
    Ok(line.figure("healthy_s", healthy.as_secs_f64()))
}

/// Runs two clusters at the same time, one of them without comparisons, and measures the processor
/// time of their nodes.
pub(crate) async fn cost(plan: &Plan) -> Outcome<Line> {
    let start = async |plan: &Plan| World::start(tempfile::tempdir_in(&plan.dir)?, plan).await;
    let worlds = [start(plan).await?, start(&plan.without_comparisons()).await?];
    let used = async |time: Duration| -> Outcome<[f64; 2]> {
        let before = [worlds[0].cpu()?, worlds[1].cpu()?];
        sleep(time).await;
        Ok([worlds[0].cpu()? - before[0], worlds[1].cpu()? - before[1]])
    };
    let time = plan.usual() * 4;
    let shards = plan.scale.of(2_000, 3);
    for world in &worlds {
        add_shards(world, shards).await?;
    }
    // Each shard is folded, gets its dense pass, and is compared as a whole. A node paces that
    // work, and is idle only afterwards.
    sleep(plan.usual() * 15 + Duration::from_millis(500 * shards)).await;
    let [idle_on, idle_off] = used(time).await?;

    let rate = plan.scale.of(RATE as u64 / 2, 10_000) as f64;
    let lives =
        worlds.each_ref().map(|world| Live::start(&world.client, &world.source, Some(rate)));
    let [on, off] = used(time).await?;
    for (live, world) in lives.into_iter().zip(&worlds) {
        live.stop().await?;
        world.client.close().await;
    }
    let percent_of_core = |seconds: f64| 100.0 * seconds / 3.0 / time.as_secs_f64();
    Ok(plan
        .line("cost")
        .count("shards", shards)
        .figure("idle_percent_of_core", percent_of_core(idle_on))
        .figure("idle_percent_of_core_without", percent_of_core(idle_off))
        .figure("writing_percent_more", 100.0 * (on - off) / off.max(0.01)))
}

/// Writes one point into each of so many daily groups.
async fn add_shards(world: &World, shards: u64) -> Outcome<()> {
    let name = "days".to_owned();
    let policy =
        PolicySpec { name: name.clone(), duration: 0, group_duration: DAY, replication: 3 };
    world.client.admin().change_metadata(Change::CreateDatabase { name, policy }).await?;
    let options =
        WriteOptions { retry_for: Duration::from_secs(120), ..WriteOptions::at(Level::All) };
    for days in (0..shards).collect::<Vec<_>>().chunks(100) {
        let mut batch = Batch::new();
        for day in days {
            batch.push(&Point::builder("m").field("v", 1.0).at(START - (day * DAY).cast_signed())?);
        }
        world.client.write("days", &batch, &options).await?;
    }
    Ok(())
}
