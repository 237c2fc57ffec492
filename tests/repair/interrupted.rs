//! Repairs and replacements whose nodes are killed between any two messages. The restarted node
//! continues, and no read at quorum misses anything.
//!
//! A simulated node does all work between two messages at once. The tests of the shard store show
//! that an ingest is atomic.

use std::time::Duration;

use quorate_client::admin::RepairRange;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::Cluster,
    disk::Keep,
    limit::{simulated, soak_or},
    load::EPOCH,
    loaded::{DATABASE, Loaded, plan},
    observe::{TIME_LIMIT, exports, wait_for},
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// The number of moments at which a node is killed, spread evenly over a repair or a replacement.
/// These take about twenty and fifty network hops of 5 ms each, so the soak run hits every hop.
fn moments() -> u32 {
    soak_or(4, 140)
}

/// A cluster with a steady reader at quorum, and enough data that a comparison splits its range
/// more than once before it fetches.
async fn world(seed: u64) -> Loaded {
    let cluster = Cluster::simulated_with(plan(3), seed).await;
    let mut world = Loaded::start(cluster, 3).await;
    world.fill(0..25, 0..20).await;
    world.read_on(Duration::from_millis(200));
    world
}

/// Repairs a batch that node 3 lacks, and returns how long that takes. A victim is killed the given
/// time after the repair has begun.
async fn repair_once(world: &mut Loaded, victim: Option<(NodeId, Duration)>) -> Duration {
    let lost = EPOCH + 17_000_000;
    assert_eq!(world.take_away(THREE, |_, time| time == lost).await, 25);
    let shard = world.shard();
    if let Some((victim, after)) = victim {
        let client = world.client.clone();
        let begun = tokio::spawn(async move {
            client.admin().repair_shard(shard, THREE, RepairRange::default(), |_| {}).await
        });
        sleep(after).await;
        world.cluster.crash(victim, Keep::Synced);
        begun.abort();
        world.cluster.restart(victim).await;
    }
    let begun = Instant::now();
    wait_for("a repair", TIME_LIMIT, async || {
        match world.client.admin().repair_shard(shard, THREE, RepairRange::default(), |_| {}).await
        {
            Ok(report) if report.unheard.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let took = begun.elapsed();
    let all = exports(&world.client, DATABASE, &world.cluster.ids()).await;
    world.ledger.check(&all).assert_whole();
    took
}

fn killed_amid_repairs(victim: NodeId, seed: u64) {
    simulated(async {
        let mut world = world(seed).await;
        let whole = repair_once(&mut world, None).await;
        println!("a repair takes {whole:?}");
        let moments = moments();
        for n in 0..moments {
            repair_once(&mut world, Some((victim, whole * n / moments))).await;
        }
        world.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_node_that_is_killed_anywhere_in_its_repair_does_it_again() {
    killed_amid_repairs(THREE, 2_610);
}

#[test]
#[ignore = "slow"]
fn an_owner_that_is_killed_anywhere_while_it_gives_is_asked_again() {
    killed_amid_repairs(ONE, 2_620);
}

/// The node that is killed in the middle of a replacement.
#[derive(Clone, Copy, Debug)]
enum Victim {
    /// The node that replaces the lost disk, from the first moment of its start on.
    New,
    /// An owner that sends the data, from the moment at which the new node answers.
    Giver(NodeId),
}

/// Loses and replaces the disk of a node, and returns how long the new node takes to become whole.
/// With `after`, the victim is killed that long after the replacement has begun.
async fn replace_once(
    world: &mut Loaded,
    lost: NodeId,
    victim: Victim,
    after: Option<Duration>,
) -> Duration {
    world.cluster.crash(lost, Keep::Synced);
    world.cluster.bury(lost).await;

    let new = NodeId(lost.0 + 1);
    let mut begun = Instant::now();
    let killed = match victim {
        Victim::New => {
            // A node that is still starting then is abandoned in the middle of its start.
            let started =
                timeout(after.unwrap_or(TIME_LIMIT), world.cluster.try_replace(lost)).await;
            if let Ok((id, started)) = started {
                started.unwrap();
                assert_eq!(id, new);
            }
            new
        }
        Victim::Giver(node) => {
            assert_eq!(world.cluster.replace(lost).await, new);
            begun = Instant::now();
            node
        }
    };

    if let Some(after) = after {
        sleep_until(begun + after).await;
        world.cluster.crash(killed, Keep::Synced);
        wait_for("a start", TIME_LIMIT, async || {
            world.cluster.try_restart(killed).await.map_err(|error| error.to_string())
        })
        .await;
        world.check_quorum().await;
    }

    world.wait_whole(new).await;
    let took = begun.elapsed();
    let all = exports(&world.client, DATABASE, &world.cluster.ids()).await;
    world.ledger.check(&all).assert_whole();
    took
}

fn killed_amid_replacements(victim: Victim, seed: u64) {
    simulated(async {
        let mut world = world(seed).await;
        let whole = replace_once(&mut world, THREE, victim, None).await;
        println!("a replacement takes {whole:?}");
        let moments = moments();
        for n in 0..moments {
            let lost = NodeId(THREE.0 + 1 + u64::from(n));
            replace_once(&mut world, lost, victim, Some(whole * n / moments)).await;
        }
        world.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_new_node_that_is_killed_anywhere_in_taking_a_place_takes_it() {
    killed_amid_replacements(Victim::New, 2_630);
}

#[test]
#[ignore = "slow"]
fn an_owner_that_is_killed_anywhere_while_another_is_replaced_does_its_part() {
    killed_amid_replacements(Victim::Giver(TWO), 2_640);
}
