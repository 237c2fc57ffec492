//! Points that single copies have lost without a trace: readers at quorum never miss them, and a
//! repair under load brings them back.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_client::{admin::RepairRange, transport::env::Entropy};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{simulated, soak},
    load::sample,
    loaded::{DATABASE, Loaded, plan},
    observe::export,
    seams::Seeded,
};
use tokio::task::JoinSet;

/// Points that are there: so many writers have written so many each.
const WRITERS: u64 = 100;
const POINTS: u64 = 40;
/// One point of so many is lost.
const SHARE: u64 = 1_000;

/// Series key and time.
type Place = (Bytes, i64);

/// Points that are gone, each from one copy only.
fn drawn(seed: u64, nodes: &[NodeId]) -> BTreeMap<Place, NodeId> {
    let dice = Seeded::new(seed);
    let mut gone = BTreeMap::new();
    while gone.len() < usize::try_from(WRITERS * POINTS / SHARE).unwrap() {
        let point = sample(dice.next_u64() % WRITERS, dice.next_u64() % POINTS);
        let node = nodes[usize::try_from(dice.next_u64() % nodes.len() as u64).unwrap()];
        gone.insert((point.key().clone(), point.time()), node);
    }
    gone
}

/// Whether an export has the row of a series at a time.
fn has(export: &str, place: &Place) -> bool {
    let (key, time) = place;
    let key = format!("{} ", key.escape_ascii());
    let time = format!(" {time}");
    export.lines().any(|line| line.starts_with(&key) && line.ends_with(&time))
}

#[test]
#[ignore = "slow"]
fn points_taken_away_from_random_copies_under_load_all_come_back() {
    for seed in 0..soak(1) as u64 {
        simulated(async {
            let cluster = Cluster::simulated_with(plan(3), 2_600 + seed).await;
            let nodes = cluster.ids();
            let mut world = Loaded::start(cluster, 3).await;
            world.fill(0..WRITERS, 0..POINTS).await;
            let gone = drawn(seed, &nodes);
            world.write_on(1_000..1_002, Duration::from_millis(50));
            world.read_on(Duration::from_secs(1));
            for node in &nodes {
                let of_it = |place: &Place| gone.get(place) == Some(node);
                let count = gone.keys().filter(|place| of_it(place)).count();
                let is_gone = |key: &[u8], time| of_it(&(Bytes::copy_from_slice(key), time));
                assert_eq!(world.take_away(*node, is_gone).await, count);
                let own = export(&world.client, DATABASE, Some(*node)).await.unwrap();
                let missing = gone.keys().filter(|place| !has(&own, place)).count();
                assert_eq!(missing, count, "node {node} has not lost what it should");
            }

            // As `quorate repair` asks for it.
            let mut repairs = JoinSet::new();
            let shard = world.shard();
            for node in nodes {
                let client = world.client.clone();
                repairs.spawn(async move {
                    client.admin().repair_shard(shard, node, RepairRange::default(), |_| {}).await
                });
            }
            for report in repairs.join_all().await {
                assert!(
                    report.as_ref().is_ok_and(|report| report.unheard.is_empty()),
                    "{report:?}"
                );
            }
            for done in world.quiet().await {
                assert_eq!(done.error, None, "{done:?}");
            }
            world.finish().await;
        });
    }
}
