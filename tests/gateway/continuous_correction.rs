//! Continuous queries after the clocks of the whole cluster were set back.
//!
//! Invariant: every result is due within a minute, and no process is restarted for it.

use quorate_tests::harness::limit::simulated;

use super::downsampling::{RESULTS, SUMS, Scene, pass, plan};

const HOURS: i64 = 7_200_000;

/// The next window gets its result, and then a late point.
async fn goes_on(scene: &Scene) {
    let start = scene.next_window(10).await;
    let result = format!("SELECT v FROM long.sums WHERE time = {start}s");
    scene.put("default", &format!("m v=5i {start}")).await;
    scene.becomes(&result, "5").await;
    scene.put("default", &format!("m v=-2i {}", start + 1)).await;
    scene.becomes(&result, "3").await;
}

#[test]
#[ignore = "slow"]
fn queries_go_on_after_a_fast_clock_and_under_a_slow_one() {
    for nodes in [1, 3] {
        simulated(async {
            let mut scene = Scene::of(plan(nodes), 7331).await;
            scene.create("c", SUMS).await;
            goes_on(&scene).await;
            scene.cluster.set_all_clocks(HOURS);
            pass(15).await;
            goes_on(&scene).await;
            scene.cluster.set_all_clocks(0);
            goes_on(&scene).await;
            scene.stop_gateways().await;
            scene.add_gateway(0).await;
            goes_on(&scene).await;
            scene.cluster.set_all_clocks(-HOURS);
            goes_on(&scene).await;
            scene.finish().await;
        });
    }
}

#[test]
fn a_query_that_was_created_under_a_fast_clock_runs_after_the_correction() {
    simulated(async {
        let mut scene = Scene::start(7332).await;
        scene.cluster.set_all_clocks(HOURS);
        pass(15).await;
        scene.create("c", SUMS).await;
        goes_on(&scene).await;
        scene.cluster.set_all_clocks(0);
        goes_on(&scene).await;
        // The next gateway must know where the query now begins, to make up for a missed run.
        scene.kill_gateway(0).await;
        let start = scene.next_window(10).await;
        scene.put("default", &format!("m v=7i {start}")).await;
        pass(40).await;
        scene.add_gateway(0).await;
        scene.becomes(&format!("SELECT v FROM long.sums WHERE time = {start}s"), "7").await;
        scene.finish().await;
    });
}

#[test]
fn a_query_from_a_fast_clock_counts_the_points_from_before_its_next_turn() {
    simulated(async {
        let mut scene = Scene::start(7334).await;
        scene.cluster.set_all_clocks(HOURS);
        pass(15).await;
        scene.create("c", SUMS).await;
        scene.kill_gateway(0).await;
        scene.cluster.set_all_clocks(0);
        scene.put("default", &format!("m v=7i {}", scene.now())).await;
        pass(25).await;
        scene.add_gateway(0).await;
        scene.becomes(RESULTS, "7").await;
        scene.finish().await;
    });
}

#[test]
fn a_correction_stays_when_the_clock_passes_its_window_again_in_a_later_turn() {
    simulated(async {
        let mut scene = Scene::start(7335).await;
        scene.create("c", SUMS).await;
        let start = scene.next_window(10).await;
        scene.put("default", &format!("m v=1i {start}")).await;
        scene.becomes(RESULTS, "1").await;
        scene.put("long", &format!("sums v=77i {start}")).await;
        for behind in [HOURS, 70_000] {
            scene.cluster.set_all_clocks(-behind);
            pass(30).await;
        }
        scene.stays(RESULTS, "77").await;
        goes_on(&scene).await;
        scene.finish().await;
    });
}

#[test]
fn deletions_under_a_fast_clock_freeze_no_later_window() {
    simulated(async {
        let mut scene = Scene::start(7333).await;
        scene.create("c", SUMS).await;
        goes_on(&scene).await;
        scene.cluster.set_all_clocks(HOURS);
        pass(15).await;
        scene.ql("DELETE FROM m; DELETE FROM sums").await;
        scene.cluster.set_all_clocks(0);
        pass(15).await;
        goes_on(&scene).await;
        scene.finish().await;
    });
}
