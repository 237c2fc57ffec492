//! What nodes do with their copies when shards move: files travel, surplus goes, and nothing goes
//! that only one node has.

use std::time::Duration;

use quorate_client::{Client, WriteOptions};
use quorate_protocol::{
    change::Change,
    consistency::Level,
    id::{NodeId, ShardId},
    map::Wish,
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    gauges::Gauges,
    history::Ledger,
    limit::simulated,
    load::{EPOCH, write},
    observe::{TIME_LIMIT, create_database, export, wait_for, wait_until},
};
use tokio::time::sleep;

const WEEK: i64 = 7 * 86_400_000_000_000;
const PAST: i64 = EPOCH - 30 * 86_400_000_000_000;

/// Writes one point into a new database, and returns its shard.
async fn fill(client: &Client, replication: u32, time: i64) -> ShardId {
    create_database(client, "db", replication).await;
    let point = Point::builder("cpu").field("load", 1_i64).at(time).unwrap();
    write(client, "db", &[point], &WriteOptions::at(Level::All), &Ledger::new()).await.unwrap();
    client.map().shards().next().unwrap().shard.id
}

/// Waits until this node alone owns the shard and has a copy of it.
async fn wait_moved(client: &Client, shard: ShardId, from: NodeId, to: NodeId) {
    wait_for("the move", TIME_LIMIT, async || {
        let plan = client.admin().moves(TIME_LIMIT).await.map_err(|error| error.to_string())?;
        let left = client.admin().shard_states(from, TIME_LIMIT).await.unwrap();
        let owners = client.map().shard(shard).unwrap().shard.owners.clone();
        let is_done = plan.count == 0 && left.is_empty() && owners == [to];
        is_done.then_some(()).ok_or(format!("{owners:?}, left {left:?}, {plan:?}"))
    })
    .await;
}

#[test]
fn a_finished_shard_moves_as_its_file_and_can_come_back() {
    simulated(async {
        let gauges = Gauges::install();
        let plan = Plan::of(1).configured(|_, config| {
            config.housekeeping_s = 1;
            config.shard.fold_age_ms = 1_000;
            config.shard.dense_after_ms = 0;
            config.shard.dense_idle_ms = 1_000;
        });

        let mut cluster = Cluster::simulated_with(plan, 1).await;
        let client = cluster.client().await;
        let shard = fill(&client, 1, PAST).await;
        let one = NodeId(1);
        let two = cluster.join().await;
        cluster.wait_healthy(&client, &[one, two]).await;

        let original = export(&client, "db", None).await.unwrap();
        wait_until("a dense pass", async || gauges.count("quorate_shard_dense_passes_total") > 0)
            .await;

        for (from, to) in [(one, two), (two, one)] {
            client.admin().wish(Wish::Drain { node: from, leave: false }).await.unwrap();
            wait_moved(&client, shard, from, to).await;
            assert!(!cluster.data(from).join(format!("shards/{shard}")).exists());
            assert_eq!(export(&client, "db", None).await.unwrap(), original);
            client.admin().wish(Wish::StopDrain { node: from }).await.unwrap();
        }

        assert_eq!(gauges.count("quorate_shard_images_installed_total"), 2);
        assert_eq!(gauges.count("quorate_shard_ingests_total"), 0);
        assert_eq!(gauges.count("quorate_shard_healing_jobs_total"), 0, "a drain has no share");
        cluster.finish().await;
    });
}

#[test]
fn many_small_shards_move_with_few_commands() {
    const SHARDS: i64 = 24;
    simulated(async {
        let mut cluster = Cluster::simulated(1, 5).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let point = |week| Point::builder("m").field("v", week).at(PAST - week * WEEK).unwrap();
        let points: Vec<_> = (0..SHARDS).map(point).collect();
        write(&client, "db", &points, client.options(), &Ledger::new()).await.unwrap();
        let original = export(&client, "db", None).await.unwrap();

        let one = NodeId(1);
        let two = cluster.join().await;
        cluster.wait_healthy(&client, &[one, two]).await;
        let before = client.map().index.0;
        client.admin().wish(Wish::Drain { node: one, leave: false }).await.unwrap();
        wait_until("the drain", async || {
            let map = client.map();
            map.moves.is_empty() && map.shards().all(|place| place.shard.owners == [two])
        })
        .await;

        // Each shard takes four steps.
        let commands = client.map().index.0 - before;
        assert!(commands < SHARDS.cast_unsigned(), "{commands}");
        assert_eq!(export(&client, "db", None).await.unwrap(), original);
        cluster.finish().await;
    });
}

#[test]
fn a_first_group_that_is_committed_during_a_join_gets_its_copies() {
    simulated(async {
        let mut cluster = Cluster::simulated(2, 3).await;
        let client = cluster.client().await;
        let net = cluster.net().clone();
        let admin = client.admin();
        let one = host(NodeId(1));
        let two = host(NodeId(2));
        admin.create_database("db").await.unwrap();
        let policy = client.map().policies().next().unwrap().id;
        // The group is in the log, but not in the map, when the third node asks to join.
        net.partition(one, two);
        let create = admin.change_metadata(Change::CreateGroups { policy, times: vec![PAST] });
        let join = async {
            sleep(Duration::from_millis(50)).await;
            cluster.join().await
        };
        let heal = async {
            sleep(Duration::from_millis(300)).await;
            net.heal(one, two);
        };
        tokio::join!(create, join, heal).0.unwrap();
        let copies = || client.map().shards().map(|place| place.shard.owners.len()).min();
        wait_until("the third copy", async || copies() == Some(3)).await;
        cluster.finish().await;
    });
}

#[test]
fn a_removed_node_that_comes_back_offers_what_only_it_has() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.compare_s = 0);
        let mut cluster = Cluster::simulated_with(plan, 2).await;
        let client = cluster.client().await;
        let three = NodeId(3);
        let shard = fill(&client, 3, EPOCH).await;
        let mut stored = client.stored_rows(shard, i64::MIN..i64::MAX, Level::Quorum).unwrap();
        let (key, mut rows) = stored.next().await.unwrap().unwrap();
        let mut block = Vec::new();
        rows.times[0] += 1;
        rows.encode(&mut block);
        client.admin().ingest_rows(shard, three, &[(key, block.into())]).await.unwrap();
        cluster.stop(three).await;
        client.admin().change_metadata(Change::Leave { node: three }).await.unwrap();
        let lines =
            async |node| export(&client, "db", Some(NodeId(node))).await.unwrap().lines().count();
        assert_eq!([lines(1).await, lines(2).await], [1, 1]);
        cluster.restart(three).await;
        cluster.retire(three).await;
        assert_eq!([lines(1).await, lines(2).await], [2, 2]);
        cluster.finish().await;
    });
}
