//! Continuous queries whose source has lost points: by retention, a deletion, a dropped policy or a
//! restore.
//!
//! Invariant: from a source that may be incomplete, a result is written only where the target has
//! none, and none was deleted.

use quorate_influxql::{Engine, Limits, admin::ContinuousQuery};
use quorate_tests::harness::{
    limit::simulated,
    observe::{create_database, wait_until},
};

use super::downsampling::{HOUR, RESULTS, SUMS, Scene, pass, plan};

const RAW: &str =
    "CREATE RETENTION POLICY raw ON metrics DURATION 30d REPLICATION 1 SHARD DURATION 1h";

#[test]
fn a_backfill_respects_deletions_before_the_first_window() {
    simulated(async {
        let scene = Scene::start(6241).await;
        let start = (scene.now() / HOUR - 72) * HOUR;
        let lines = (0..180).map(|minute| format!("m v=1i {}\n", start + 60 * minute));
        scene.put("default", &lines.collect::<String>()).await;
        scene.create("c", "SELECT sum(v) AS v INTO long.sums FROM m GROUP BY time(1h), *").await;
        scene.backfill("c", start).await;
        scene.becomes(RESULTS, "60 60 60").await;
        scene.ql(&format!("DELETE FROM m WHERE time < {}s", start + 110 * 60)).await;
        scene.ql(&format!("DELETE FROM sums WHERE time >= {}s", start + 2 * HOUR)).await;
        scene.backfill("c", start).await;
        scene.stays(RESULTS, "60 60").await;
        scene.finish().await;
    });
}

/// Writes 24 hourly points into a day that ended about twelve hours ago. Returns its start, and the
/// statement of its sum.
async fn past_day(scene: &Scene) -> (u64, String) {
    let start = (scene.now() / HOUR - 36) * HOUR;
    scene.ql(RAW).await;
    let lines = (0..24).map(|hour| format!("m v=1i {}\n", start + hour * HOUR));
    scene.put("raw", &lines.collect::<String>()).await;
    let offset = start / HOUR % 24;
    (start, format!("SELECT sum(v) AS v INTO long.sums FROM raw.m GROUP BY time(1d, {offset}h)"))
}

/// A shorter retention stands for the passing of time.
async fn expire_half_of_it(scene: &Scene) {
    scene.ql("ALTER RETENTION POLICY raw ON metrics DURATION 1d").await;
    scene.becomes("SELECT count(v) FROM raw.m", "12").await;
    pass(5).await;
}

#[test]
fn a_longer_retention_does_not_make_a_source_complete_again() {
    for is_watched in [true, false] {
        simulated(async {
            let mut scene = Scene::start(6242).await;
            let (start, select) = past_day(&scene).await;
            scene.create("c", &select).await;
            scene.backfill("c", start).await;
            scene.becomes(RESULTS, "24").await;
            if !is_watched {
                scene.stop_gateways().await;
            }
            expire_half_of_it(&scene).await;
            scene.ql("ALTER RETENTION POLICY raw ON metrics DURATION 7d").await;
            scene.add_gateway(0).await;
            scene.put("raw", &format!("m v=1i {}", start + 23 * HOUR + 1)).await;
            scene.backfill("c", start).await;
            scene.stays(RESULTS, "24").await;
            scene.finish().await;
        });
    }
}

#[test]
fn resample_leaves_a_result_alone_while_its_source_expires() {
    simulated(async {
        let scene = Scene::start(6243).await;
        let (_, select) = past_day(&scene).await;
        let head = "CREATE CONTINUOUS QUERY c ON metrics RESAMPLE EVERY 10s FOR 3d";
        scene.ql(&format!("{head} BEGIN {select} END")).await;
        scene.becomes(RESULTS, "24").await;
        expire_half_of_it(&scene).await;
        scene.stays(RESULTS, "24").await;
        scene.finish().await;
    });
}

/// Stores a query as an import does, which refuses none for its results.
async fn import(scene: &Scene, text: &str) {
    let engine = Engine::new(scene.client.clone(), Limits::default());
    let query = ContinuousQuery::parse(text).unwrap();
    let now = scene.now().cast_signed() * 1_000_000_000;
    engine.create_continuous_query(&query, now, None).await.unwrap();
}

#[test]
fn a_window_that_outlasts_the_retention_follows_a_source_that_has_lost_nothing_yet() {
    simulated(async {
        let scene = Scene::start(6253).await;
        scene.ql(RAW).await;
        let offset = (scene.now() / HOUR - 100 * 24) % (200 * 24);
        let text = format!(
            "CREATE CONTINUOUS QUERY c ON metrics RESAMPLE EVERY 10s BEGIN \
             SELECT sum(v) AS v INTO long.sums FROM raw.m GROUP BY time(200d, {offset}h) END"
        );
        import(&scene, &text).await;

        for (value, total) in [(1, "1"), (2, "3")] {
            scene.put("raw", &format!("m,h={value} v={value}i {}", scene.now())).await;
            scene.becomes(RESULTS, total).await;
        }
        scene.finish().await;
    });
}

#[test]
fn a_query_that_cannot_be_right_is_refused_unless_it_is_stored() {
    simulated(async {
        let scene = Scene::start(6251).await;
        scene.ql(RAW).await;

        for (name, select, advice) in [
            (
                "year",
                "SELECT sum(v) INTO long.a FROM raw.m GROUP BY time(1y)",
                "Lengthen the policy",
            ),
            (
                "flag",
                "SELECT CASE WHEN sum(v) > 1 THEN 1 END INTO long.b FROM raw.m GROUP BY time(1h)",
                "an ELSE",
            ),
            (
                "column",
                "SELECT mean(v), moving_average(mean(v), 4) INTO long.c FROM raw.m GROUP BY time(1h)",
                "RESAMPLE FOR 3h",
            ),
            (
                "states",
                "SELECT distinct(v) INTO long.d FROM raw.m GROUP BY time(1h)",
                "only one of them would be stored",
            ),
        ] {
            let text = format!("CREATE CONTINUOUS QUERY {name} ON metrics BEGIN {select} END");
            let error = scene.values(&text).await.unwrap_err();
            assert!(error.contains(advice), "{error}");

            // An import stores it, and an application then repeats its statement.
            import(&scene, &text).await;
            scene.ql(&text).await;
        }

        // The query of years is partial already, and the others have enough.
        scene.ql("ALTER RETENTION POLICY raw ON metrics DURATION 7d").await;
        scene.finish().await;
    });
}

#[test]
fn an_open_window_keeps_its_result_once_its_first_points_have_expired() {
    simulated(async {
        let mut scene = Scene::start(6252).await;
        scene.ql(RAW).await;
        let start = (scene.now() / HOUR - 12) * HOUR;
        scene.put("raw", &format!("m v=10i {start}\nm v=1i {}", scene.now())).await;
        let offset = start / HOUR % 24;
        scene
            .ql(&format!(
                "CREATE CONTINUOUS QUERY c ON metrics RESAMPLE EVERY 10s BEGIN \
                 SELECT sum(v) AS v INTO long.sums FROM raw.m GROUP BY time(1d, {offset}h) END"
            ))
            .await;
        scene.becomes(RESULTS, "11").await;

        let error =
            scene.values("ALTER RETENTION POLICY raw ON metrics DURATION 6h").await.unwrap_err();
        assert!(error.contains("DROP CONTINUOUS QUERY c ON metrics"), "{error}");

        scene.force_retention(6 * HOUR).await;
        scene.becomes("SELECT sum(v) FROM raw.m", "1").await;
        scene.stays(RESULTS, "11").await;
        scene.finish().await;
    });
}

#[test]
fn a_policy_that_is_created_again_gives_only_new_results() {
    simulated(async {
        let scene = Scene::start(6244).await;
        scene.ql(RAW).await;
        scene.create("c", "SELECT sum(v) AS v INTO long.sums FROM raw.m GROUP BY time(10s)").await;
        let start = scene.next_window(10).await;
        scene.put("raw", &format!("m,h=a v=10i {start}\nm,h=b v=20i {start}")).await;
        scene.becomes(RESULTS, "30").await;
        pass(15).await;
        scene.ql(&format!("DROP RETENTION POLICY raw ON metrics; {RAW}")).await;
        // The second window has no result yet.
        scene.put("raw", &format!("m,h=c v=1i {start}\nm,h=c v=2i {}", start + 10)).await;
        scene.stays(RESULTS, "30 2").await;

        // Later windows are complete, and get late points.
        let later = scene.next_window(10).await;
        scene.put("raw", &format!("m,h=a v=3i {later}")).await;
        scene.becomes(RESULTS, "30 2 3").await;
        scene.put("raw", &format!("m,h=b v=4i {later}")).await;
        scene.becomes(RESULTS, "30 2 7").await;
        scene.finish().await;
    });
}

#[test]
fn a_deletion_keeps_late_points_only_from_the_series_that_it_touched() {
    simulated(async {
        let scene = Scene::start(6245).await;
        let all = "SELECT sum(v) AS v INTO long.:MEASUREMENT FROM /.*/ GROUP BY time(10s), *";
        scene.create("c", all).await;
        scene.create("total", "SELECT sum(v) AS v INTO long.total FROM m GROUP BY time(10s)").await;
        let start = scene.next_window(10).await;
        let own = "SELECT v FROM long.m WHERE h = 'a'";
        let lines = format!("m,h=a v=1i {start}\nm,h=retired v=5i {start}\ntypo v=1i {start}");
        scene.put("default", &lines).await;
        scene.becomes(own, "1").await;

        scene.ql("DROP MEASUREMENT typo").await;
        scene.put("default", &format!("m,h=a v=10i {}", start + 1)).await;
        scene.becomes(own, "11").await;
        scene.becomes("SELECT v FROM long.total", "16").await;

        scene.ql("DROP SERIES FROM m WHERE h = 'retired'").await;
        scene.put("default", &format!("m,h=a v=100i {}", start + 2)).await;
        scene.becomes(own, "111").await;
        // The total has had points of that series.
        scene.stays("SELECT v FROM long.total", "16").await;
        scene.finish().await;
    });
}

#[test]
fn a_deletion_does_not_concern_the_window_that_was_open() {
    simulated(async {
        let scene = Scene::start(6246).await;
        scene.create("c", SUMS).await;
        let start = scene.next_window(10).await;
        scene.put("default", &format!("m,h=a v=999i {start}")).await;
        scene.ql("DROP SERIES FROM m WHERE h = 'a'").await;
        scene.put("default", &format!("m,h=a v=1i {}", start + 1)).await;
        scene.becomes(RESULTS, "1").await;
        scene.put("default", &format!("m,h=a v=10i {}", start + 2)).await;
        scene.becomes(RESULTS, "11").await;
        scene.finish().await;
    });
}

#[test]
fn after_a_restore_an_old_deletion_does_not_keep_out_the_points_of_the_outage() {
    simulated(async {
        let old = Scene::start(6247).await;
        let past = old.now() - 60;
        old.put("default", &format!("m,h=a v=1i {past}\nm,h=test v=5i {past}")).await;
        old.ql("DROP SERIES FROM m WHERE h = 'test'").await;
        old.next_window(10).await;
        old.create("c", SUMS).await;
        let dir = old.back_up().await;
        let outage = old.next_window(10).await;
        old.finish().await;

        let mut new = Scene::empty(plan(1), 6248).await;
        // The clock of each simulated cluster begins at the same time.
        pass(outage + 30 - new.now()).await;
        new.restore(&dir).await;
        new.add_gateway(0).await;
        pass(10).await;
        new.put("default", &format!("m,h=a v=7i {outage}\nm,h=test v=8i {outage}")).await;
        new.becomes(RESULTS, "7 8").await;
        new.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn restoring_the_source_leaves_the_results_in_another_database_alone() {
    simulated(async {
        let scene = Scene::start(6249).await;
        let results = "SELECT v FROM archive..sums";
        create_database(&scene.client, "archive", 1).await;
        scene
            .create("c", "SELECT sum(v) AS v INTO archive..sums FROM m GROUP BY time(30s), *")
            .await;
        let start = scene.next_window(30).await;
        scene.put("default", &format!("m v=1i {start}")).await;
        let dir = scene.back_up().await;
        scene.put("default", &format!("m v=100i {}", start + 9)).await;
        scene.becomes(results, "101").await;
        scene.ql("DROP DATABASE metrics").await;
        scene.restore(&dir).await;
        scene.stays(results, "101").await;
        scene.put("default", &format!("m v=10i {}\nm v=2i {}", start + 1, scene.now())).await;
        scene.stays(results, "101 2").await;
        scene.finish().await;
    });
}

#[test]
fn an_imported_query_whose_windows_outlast_its_source_has_a_warning() {
    simulated(async {
        let scene = Scene::start(6250).await;
        scene.ql("CREATE RETENTION POLICY twohours ON metrics DURATION 2h REPLICATION 1").await;
        for (name, window) in [("daily", "1d"), ("hourly", "1h")] {
            let select =
                format!("SELECT sum(v) INTO long.{name} FROM twohours.m GROUP BY time({window})");
            import(
                &scene,
                &format!("CREATE CONTINUOUS QUERY {name} ON metrics BEGIN {select} END"),
            )
            .await;
        }
        let warns =
            async |name| scene.state(name).await["warnings"].to_string().contains("twohours");
        wait_until("a warning", async || warns("daily").await).await;
        assert_eq!(scene.state("hourly").await["warnings"], serde_json::json!([]));
        scene.ql("ALTER RETENTION POLICY twohours ON metrics DURATION 7d").await;
        wait_until("the end of the warning", async || !warns("daily").await).await;
        scene.finish().await;
    });
}

#[test]
fn a_restore_of_source_and_target_keeps_what_was_complete_and_what_was_not() {
    simulated(async {
        let scene = Scene::start(6_292).await;
        scene.ql("CREATE RETENTION POLICY raw ON metrics DURATION INF REPLICATION 1").await;
        scene.create("sums", &SUMS.replace("FROM m", "FROM raw.m")).await;
        let first = scene.next_window(10).await;
        scene.put("raw", &format!("m v=30i {first}")).await;
        scene.becomes(RESULTS, "30").await;
        scene.ql("DROP RETENTION POLICY raw ON metrics").await;
        scene.ql("CREATE RETENTION POLICY raw ON metrics DURATION INF REPLICATION 1").await;
        pass(5).await;
        let second = scene.next_window(10).await;
        scene.put("raw", &format!("m v=2i {second}")).await;
        scene.becomes(RESULTS, "30 2").await;
        pass(1).await;

        let backup = scene.back_up().await;
        scene.ql("CREATE DATABASE other; DROP DATABASE metrics").await;
        scene.restore(&backup).await;
        scene.put("raw", &format!("m v=1i {}\nm v=1i {}", first + 1, second + 1)).await;
        scene.becomes(RESULTS, "30 3").await;
        scene.stays(RESULTS, "30 3").await;
        scene.finish().await;
    });
}
