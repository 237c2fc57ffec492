//! Continuous queries under wrong clocks, on a long day, with a failing measurement, and at rest.
//!
//! Invariant: the nodes' clocks are right, so the cluster's time is the time of the test.

use quorate_client::admin::Change;
use quorate_protocol::{definition::Progress, id::NodeId};
use quorate_tests::harness::{
    limit::simulated,
    observe::{statuses, wait_until},
    ql::put,
};

use super::downsampling::{HOUR, RESULTS, SECOND, SUMS, Scene, pass};

/// Writes a point into the next window, which must then get its result.
async fn goes_on(scene: &Scene, expected: &str) {
    let start = scene.next_window(10).await;
    scene.put("default", &format!("m v=5i {start}")).await;
    scene.becomes(RESULTS, expected).await;
}

#[test]
fn queries_go_on_after_the_clock_of_their_gateway_was_a_day_ahead() {
    simulated(async {
        let mut scene = Scene::start(6261).await;
        scene.create("c", SUMS).await;
        goes_on(&scene, "5").await;
        scene.cluster.set_client_clock(scene.gateways[0].1.addr, 86_400_000);
        pass(15).await;
        scene.cluster.set_client_clock(scene.gateways[0].1.addr, 0);
        goes_on(&scene, "5 5").await;
        scene.stop_gateways().await;
        scene.add_gateway(0).await;
        goes_on(&scene, "5 5 5").await;
        scene.finish().await;
    });
}

#[test]
fn progress_that_an_earlier_release_has_stored_in_the_future_is_corrected() {
    simulated(async {
        let mut scene = Scene::start(6262).await;
        scene.stop_gateways().await;
        scene.create("c", SUMS).await;
        let admin = scene.client.admin();
        let start = scene.next_window(10).await;
        let id = admin.definitions().await.unwrap().queries().next().unwrap().id;
        let due = ((start + 24 * HOUR) * SECOND).cast_signed();
        // A gateway of 0.1.3 has stored such progress after its clock has jumped.
        let progress = vec![Progress { id, due, ..Progress::default() }];
        let run = Change::Checkpoint {
            runner: 1,
            name: "old".to_owned(),
            for_ns: SECOND,
            progress,
            queries: Vec::new(),
            cursors: None,
        };
        admin.change_metadata(run).await.unwrap();
        scene.put("default", &format!("m v=1i {start}")).await;
        pass(30).await;
        scene.add_gateway(0).await;
        goes_on(&scene, "1 5").await;
        scene.finish().await;
    });
}

#[test]
fn a_gateway_whose_clock_is_wrong_leaves_the_turn_to_another() {
    for ahead in [300, -300] {
        simulated(async {
            let mut scene = Scene::start(6263).await;
            scene.stop_gateways().await;
            scene.create("c", SUMS).await;
            scene.add_gateway(ahead).await;
            pass(10).await;
            scene.add_gateway(0).await;
            goes_on(&scene, "5").await;
            assert_eq!(scene.runner().await, 1, "{ahead} s ahead");
            scene.finish().await;
        });
    }
}

#[test]
fn a_successor_wins_over_a_result_whose_version_a_fast_writer_has_raised() {
    simulated(async {
        let mut scene = Scene::start(6264).await;
        scene.create("c", SUMS).await;
        scene.runner().await;
        scene.add_gateway(0).await;
        let fast = scene.host(55).await;
        let start = scene.next_window(10).await;
        put(&fast.client, "default", &format!("m v=1i {start}")).await.unwrap();
        // The answer to this write tells the first gateway of the fast version.
        put(&scene.gateways[0].1.client, "default", &format!("other v=1i {start}")).await.unwrap();
        scene.becomes(RESULTS, "1").await;
        scene.stop_gateway(0).await;
        scene.put("default", &format!("m v=10i {}", start + 1)).await;
        scene.becomes(RESULTS, "11").await;
        scene.finish().await;
    });
}

#[test]
fn every_hour_of_a_day_of_25_hours_has_its_result() {
    /// The start of 29 October 2023 in Berlin.
    const MIDNIGHT: u64 = 1_698_530_400;
    simulated(async {
        let scene = Scene::start(6265).await;
        let lines =
            (0..49).map(|hour| format!("m v=1i {}\n", MIDNIGHT - 24 * HOUR + hour * HOUR + 60));
        scene.put("default", &lines.collect::<String>()).await;
        // With `fill(0)`, a backfill repeats the scheduled runs one by one.
        let select = "SELECT sum(v) AS v INTO long.sums FROM m GROUP BY time(1h) fill(0) tz('Europe/Berlin')";
        let head = "CREATE CONTINUOUS QUERY c ON metrics RESAMPLE EVERY 1d";
        scene.ql(&format!("{head} BEGIN {select} END")).await;
        scene.backfill("c", MIDNIGHT - 48 * HOUR).await;
        scene.becomes("SELECT sum(v) FROM long.sums", "49").await;
        scene.finish().await;
    });
}

#[test]
fn a_measurement_that_overflows_is_named_and_costs_the_others_nothing() {
    simulated(async {
        let mut scene = Scene::start(6266).await;
        let all = "SELECT sum(*) INTO long.:MEASUREMENT FROM /.*/ GROUP BY time(10s), *";
        scene.create("c", all).await;
        let start = scene.next_window(10).await;
        let others = "SELECT sum_n FROM long.cpu, long.net";
        for at in [start, start + 1, start + 10] {
            let lines = format!("cpu n=1i {at}\nlimits most={}i {at}\nnet n=2i {at}", i64::MAX - 9);
            scene.put("default", &lines).await;
        }
        scene.becomes(others, "2 1 4 2").await;
        let is_named =
            async |scene: &Scene| scene.state("c").await["error"].to_string().contains("limits");
        wait_until("an error that names the measurement", async || is_named(&scene).await).await;

        // Neither later runs nor another gateway forget the window, and it still gets the late
        // points of the others.
        scene.restart().await;
        scene.put("default", &format!("net n=10i {}", start + 2)).await;
        scene.stays(others, "2 1 14 2").await;
        assert!(is_named(&scene).await, "{}", scene.state("c").await);
        scene
            .put("default", &format!("limits most=1i {start}\nlimits most=2i {}", start + 1))
            .await;
        scene
            .becomes(&format!("SELECT sum_most FROM long.limits WHERE time = {start}s"), "3")
            .await;
        wait_until("the end of the error", async || scene.state("c").await["error"].is_null())
            .await;
        scene.finish().await;
    });
}

/// An entry costs about 70 KB of writes to disk, so one a minute makes 100 MB a day.
#[test]
#[ignore = "slow"]
fn three_idle_queries_append_at_most_one_entry_a_minute_to_the_metadata_log() {
    simulated(async {
        let scene = Scene::start(6267).await;
        scene.create("c", SUMS).await;
        for (name, source) in [("chained", "long.sums"), ("unused", "nothing")] {
            let select = format!("SELECT max(v) INTO long.{name} FROM {source} GROUP BY time(20s)");
            scene.create(name, &select).await;
        }
        goes_on(&scene, "5").await;
        pass(60).await;
        let node = NodeId(1);
        let entries = async || statuses(&scene.client, &[node]).await.unwrap()[&node].log_index;
        let before = entries().await;
        pass(300).await;
        let appended = entries().await - before;
        assert!(appended <= 6, "{appended} entries in five minutes");
        for state in scene.states().await.unwrap() {
            assert!(state["runner"].is_string() && state["lag_s"].as_u64() < Some(30), "{state}");
        }
        scene.finish().await;
    });
}

#[test]
fn a_window_that_overflows_in_a_backfill_costs_its_neighbours_nothing() {
    simulated(async {
        let scene = Scene::start(6_293).await;
        let start = scene.next_window(10).await - 600;
        let most = i64::MAX;
        let lines = format!(
            "m v=1i {start}\nm v={most}i {}\nm v=1i {}\nm v=3i {}",
            start + 10,
            start + 11,
            start + 20
        );
        scene.put("default", &lines).await;
        scene.create("sums", SUMS).await;
        scene.backfill("sums", start).await;
        scene.becomes(RESULTS, "1 3").await;
        assert!(scene.state("sums").await["error"].to_string().contains("overflow"));
        scene.finish().await;
    });
}
