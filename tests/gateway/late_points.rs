//! Points that reach the source of a continuous query late: as a hint, by a repair, from a spool,
//! or around a lost disk.
//!
//! Invariant: each of them is in its result within a minute of the time at which a quorum has it.

use std::sync::Arc;

use quorate_client::{Point, admin::RepairRange, spool::Spool, writer::Pushed};
use quorate_protocol::{id::NodeId, message::RepairMode};
use quorate_segment::{
    disk::{Keep, MemoryDisk},
    executor::Executor,
};
use quorate_tests::harness::{
    cluster::host,
    limit::simulated,
    observe::{CONVERGENCE, compared, wait_drained, wait_for, wait_healthy, wait_until},
};

use super::downsampling::{RESULTS, SECOND, SUMS, Scene, pass, plan};

/// Creates the usual query, waits for its first result of 1, and returns the time of that.
async fn first_result(scene: &Scene) -> u64 {
    scene.create("c", SUMS).await;
    let start = scene.next_window(10).await;
    scene.put("default", &format!("m,h=a v=1i {start}")).await;
    scene.becomes(RESULTS, "1").await;
    start
}

/// Whether a run misses a point of one owner depends on the owners that it reads, so each node is
/// cut off in turn.
async fn one_owner_has_the_point_first(mut scene: Scene, spread: impl AsyncFn(&Scene, NodeId)) {
    first_result(&scene).await;
    let nodes = scene.cluster.ids();
    let mut expected = "1".to_owned();
    for node in &nodes {
        let sender = scene.host(0).await;
        scene.cluster.wait_up(&sender.client, &nodes).await;
        let start = scene.next_window(10).await;
        scene.cut_off(*node, &sender);
        sender.put_at_one(&format!("m,h=a v=5i {start}")).await;
        pass(20).await;
        // The sender must not deliver the other copies itself.
        sender.client.close().await;
        scene.cluster.net().heal_all();
        wait_healthy(&scene.client, &nodes).await;
        spread(&scene, *node).await;
        expected += " 5";
        scene.becomes(RESULTS, &expected).await;
    }
    scene.finish().await;
}

#[test]
#[ignore = "slow"]
fn a_point_that_arrives_as_a_hint_is_counted() {
    simulated(async {
        one_owner_has_the_point_first(Scene::of(plan(3), 6221).await, async |scene, _| {
            assert!(wait_drained(&scene.client, &scene.cluster.ids()).await.delivered > 0);
        })
        .await;
    });
}

#[test]
#[ignore = "slow"]
fn a_point_that_arrives_by_a_repair_is_counted() {
    simulated(async {
        let without_hints = plan(3).configured(|_, config| config.handoff.max_bytes = 1);
        one_owner_has_the_point_first(Scene::of(without_hints, 6222).await, async |scene, has| {
            let admin = scene.client.admin();
            let map = scene.client.map();
            for place in map.shards() {
                for node in place.shard.owners.iter().filter(|node| **node != has) {
                    wait_until("a repair", async || {
                        let all = RepairRange::default();
                        admin.repair_shard(place.shard.id, *node, all, |_| {}).await.is_ok()
                    })
                    .await;
                }
            }
        })
        .await;
    });
}

#[test]
#[ignore = "slow"]
fn a_point_from_a_spool_is_counted_although_its_version_is_older_than_the_result() {
    simulated(async {
        let mut scene = Scene::start(6223).await;
        first_result(&scene).await;
        let sender = scene.host(0).await;
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
        let writer = sender.client.spooled_writer("metrics", spool).unwrap();
        let start = scene.next_window(10).await;
        scene.put("default", &format!("m,h=a v=2i {start}")).await;
        scene.cluster.net().partition(host(NodeId(1)), sender.addr);
        let point = Point::builder("m").tag("h", "a").field("v", 10_i64);
        let pushed = writer.write(&point.at(((start + 1) * SECOND).cast_signed()).unwrap()).await;
        assert!(matches!(pushed, Ok(Pushed::Spooled(_))), "{pushed:?}");
        scene.stays(RESULTS, "1 2").await;
        scene.cluster.net().heal_all();
        wait_until("an empty spool", async || writer.spool().points == 0).await;
        scene.becomes(RESULTS, "1 12").await;
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn late_points_are_found_after_disks_were_replaced_and_a_correction_stays() {
    simulated(async {
        let mut scene = Scene::of(plan(3), 6224).await;
        let start = first_result(&scene).await;
        scene.put("default", &format!("m,h=b v=999i {start}")).await;
        scene.becomes(RESULTS, "1 999").await;
        scene.put("long", &format!("sums,h=b v=20i {start}")).await;
        scene.stop_gateways().await;
        // No node that has seen this point arrive is left when the next gateway starts.
        scene.put("default", &format!("m,h=a v=10i {}", start + 1)).await;
        for lost in scene.cluster.ids() {
            scene.cluster.crash(lost, Keep::Synced);
            scene.cluster.replace(lost).await;
            wait_healthy(&scene.client, &scene.cluster.ids()).await;
            wait_for("whole replicas", CONVERGENCE, async || compared(&scene.client).await).await;
        }
        scene.add_gateway(0).await;
        scene.stays(RESULTS, "11 20").await;
        scene.put("default", &format!("m,h=a v=100i {}", start + 2)).await;
        scene.becomes(RESULTS, "111 20").await;
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_result_outlives_the_only_copy_of_its_source() {
    simulated(async {
        let plan = plan(1).configured(|_, config| {
            config.journal.idle_trim_ms = 1_000;
            config.shard.fold_age_ms = 100;
        });
        let mut scene = Scene::of(plan, 6226).await;
        let node = NodeId(1);
        let start = first_result(&scene).await;
        pass(30).await;
        let map = scene.client.map();
        let shard = map.shards().find(|place| place.policy.name == "default").unwrap().shard.id;
        scene.cluster.stop(node).await;
        std::fs::remove_dir_all(scene.cluster.data(node).join(format!("shards/{shard}"))).unwrap();
        scene.cluster.restart(node).await;
        scene.cluster.wait_up(&scene.client, &[node]).await;
        scene.put("default", &format!("m,h=a v=7i {}", start + 1)).await;
        let range = RepairRange { mode: RepairMode::Accept, ..RepairRange::default() };
        scene.client.admin().repair_shard(shard, node, range, |_| {}).await.unwrap();
        scene.becomes("SELECT v FROM m", "7").await;
        scene.stays(RESULTS, "1").await;
        assert_ne!(scene.state("c").await["left_alone"], 0);

        // Later windows of the same shard still count their late points.
        let later = scene.next_window(10).await;
        for (at, expected) in [(later, "1 2"), (later + 1, "1 4")] {
            scene.put("default", &format!("m,h=a v=2i {at}")).await;
            scene.becomes(RESULTS, expected).await;
        }
        scene.finish().await;
    });
}

#[test]
fn late_points_of_many_measurements_take_few_requests_and_a_correction_stays() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let requests = || {
        let text = recorder.handle().render();
        let count =
            text.lines().find_map(|line| line.strip_prefix("quorate_client_query_pages_total "));
        count.unwrap().parse::<u64>().unwrap()
    };

    simulated(async {
        let scene = Scene::start(6229).await;
        scene
            .create("c", "SELECT sum(v) AS v INTO long.:MEASUREMENT FROM /m/ GROUP BY time(1m), *")
            .await;
        let start = scene.next_window(60).await;

        // The keys of `m1!` sort before those of `m1`, and its name sorts after it.
        let lines = |from: u64, time: u64| {
            let line =
                |n: u64| format!("m{}{},h=a{n} v=1i {time}\n", n / 2, ["", "!"][n as usize % 2]);
            (from..200).map(line).collect::<String>()
        };
        let results = "SELECT v FROM long./m/";

        scene.put("default", &lines(0, start)).await;
        pass(60).await;
        scene.becomes(results, &["1"; 200].join(" ")).await;

        scene.put("long", &format!("m0,h=a0 v=7i {start}")).await;
        let before = requests();
        scene.put("default", &lines(1, start + 1)).await;
        pass(120).await;
        assert!(requests() - before < 100, "{} requests", requests() - before);
        scene.stays(results, &format!("7 {}", ["2"; 199].join(" "))).await;
        scene.finish().await;
    });
}
