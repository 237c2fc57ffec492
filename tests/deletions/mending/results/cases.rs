//! Single cases of results under a mend: cut windows, collisions, conversions and undos.

use std::{cell::Cell, time::Duration};

use quorate_client::write::LineOptions;
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_influxql::continuous::Overwrite;
use quorate_protocol::schema::FieldType;
use quorate_rewrite::{Choices, Job, Mend, OnConflict};
use quorate_tests::harness::{
    limit::simulated,
    ql::{put, ql},
};
use tokio::time::sleep;

use super::{
    CUT, DAY, HOUR, NOT_ADDED, UNCHANGED, compute_all, create, expire_before, expiring_at_once,
    listed, merge,
};
use crate::deletions::mending::{SECOND, Scene, delete_where, on_one_node, rewrite, stops};

fn rename(old: &str, new: &str) -> Job {
    merge("id", old, new)
}

/// Runs a test on some points and their daily sums in `b.m`. The first day's points have expired.
fn after_expiry(points: &str, test: impl AsyncFnOnce(&Scene, Choices)) {
    simulated(async {
        let (cluster, scene) = Scene::start(expiring_at_once(), 1).await;
        ql(&scene.client, "ALTER RETENTION POLICY a ON metrics SHARD DURATION 1h").await;
        scene.put(points).await;
        create(&scene, "daily", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1d), id").await;
        expire_before(&scene, DAY / 2).await;

        test(&scene, Choices::default()).await;
        cluster.finish().await;
    });
}

#[test]
fn a_result_whose_window_a_bound_cuts_is_computed_again_or_listed() {
    let points = format!("m v=1 1\nm v=2 7200\nm v=3 {}\nm v=4 {}", DAY + 10, DAY + 7200);
    let before = |second: i64| i64::MIN..second * SECOND;
    let after = |second: i64| second * SECOND..i64::MAX;
    for (policy, times, sums, cut) in [
        (None, before(HOUR), [3, 7], vec![0]),
        (None, before(DAY), [30, 7], vec![]),
        (None, after(HOUR), [3, 70], vec![0]),
        (None, before(DAY + HOUR), [30, 34], vec![]),
        (None, before(DAY + 5), [30, 7], vec![DAY]),
        (None, HOUR * SECOND..DAY * SECOND + 1, [3, 7], vec![0]),
        (Some("b"), after(HOUR), [3, 70], vec![0]),
    ] {
        after_expiry(&points, async |scene, none| {
            let tenfold = rewrite(Some("v"), |change| change.scale = "10".parse().ok());
            let job = Job { policy: policy.map(Into::into), times, ..tenfold };

            let planned = scene.dry_run(&job).await.results;

            // The command ends after its preview if it has no value to change.
            let done = match sums {
                [3, 7] => planned.clone(),
                _ => scene.mend(&job, none).await.unwrap().advice.results,
            };
            let [first, second] = sums;
            assert_eq!(scene.lines("b").await, format!("m v={first} 0\nm v={second} {DAY}\n"));
            for reports in [planned, done] {
                let all =
                    |words| reports.iter().flat_map(|own| listed(own, words)).collect::<Vec<_>>();
                assert_eq!(all(CUT), cut, "{job:?}");
            }
        });
    }
}

#[test]
fn a_result_without_points_stays_if_the_end_of_a_rewrite_cuts_its_window() {
    let points = format!("m,id=x v=2 7200\nm,id=x v=4 {}", DAY + 10);
    let tenfold = rewrite(Some("v"), |change| change.scale = "10".parse().ok());
    for (job, first, left) in [(tenfold, "m,id=x v=10", 0), (rename("x", "y"), "m,id=y v=1", 1)] {
        after_expiry(&points, async |scene, none| {
            put(&scene.client, "b", &format!("m,id=x v=1 -{DAY}")).await.unwrap();
            let before = scene.lines("b").await;
            let job = Job { times: i64::MIN..HOUR * SECOND, ..job.clone() };
            let outcome = scene.mend(&job, none).await.unwrap();

            let lines = scene.lines("b").await;
            assert!(lines.contains(&format!("{first} -{DAY}\n")), "{lines}");
            assert!(lines.contains("m,id=x v=2 0\n"), "{lines}");
            assert_eq!((listed(&outcome.advice.results[0], CUT), outcome.left), (vec![0], left));

            scene.undo(&|_, _, _| {}).await.unwrap();
            assert_eq!(scene.lines("b").await, before);
        });
    }
}

#[test]
fn a_cut_window_without_a_changed_point_casts_no_doubt_on_later_results() {
    on_one_node(async |scene, none| {
        scene.put("m,id=x v=1 1\nm,id=x v=2 3700").await;
        create(scene, "hourly", "SELECT sum(v) AS v INTO b.hours FROM a.m GROUP BY time(1h), *")
            .await;
        create(scene, "daily", "SELECT sum(v) AS v INTO b.days FROM b.hours GROUP BY time(1d), *")
            .await;

        let job = Job { times: 0..3_650 * SECOND, ..rename("x", "y") };
        let reports = scene.mend(&job, none).await.unwrap().advice.results;
        assert_eq!(listed(&reports[0], UNCHANGED), [HOUR]);
        assert!(reports[1].remarks.is_empty(), "{reports:?}");
        assert_eq!(ql(&scene.client, "SELECT v FROM b.days GROUP BY *").await, "x 0 2.0\ny 0 1.0");
    });
}

#[test]
fn results_that_collide_in_a_window_that_is_computed_again_need_no_decision() {
    for on_conflict in [None, Some(OnConflict::Skip), Some(OnConflict::Overwrite)] {
        on_one_node(async |scene, none| {
            scene.put("m,id=x v=1 1\nm,id=y v=2 2").await;
            create(scene, "sums", "SELECT sum(v) AS s INTO b.m FROM a.m GROUP BY time(1h), *")
                .await;
            // By its name, this field could be a result of the first query too.
            create(scene, "peaks", "SELECT max(v) AS s_max INTO b.m FROM a.m GROUP BY time(1h), *")
                .await;
            let before = scene.lines("b").await;

            let job = rename("x", "y");
            let outcome = scene.mend(&job, Choices { on_conflict, ..none }).await.unwrap();
            assert_eq!(scene.lines("b").await, "m,id=y s=3,s_max=2 0\n");
            assert_eq!(outcome.left, 0);
            assert!(outcome.advice.results.iter().all(|own| own.remarks.is_empty()), "{outcome:?}");

            scene.undo(&|_, _, _| {}).await.unwrap();
            assert_eq!(scene.lines("b").await, before);
        });
    }
}

#[test]
fn other_results_that_collide_stop_the_command_and_are_listed() {
    // Two equal totals are two parts of a whole too.
    for (old, way, kept) in [
        (1, OnConflict::Overwrite, "m,id=y v=1 0\n"),
        (100, OnConflict::Overwrite, "m,id=y v=100 0\n"),
        (1, OnConflict::Skip, "m,id=x v=1 0\nm,id=y v=100 0\n"),
    ] {
        let points =
            format!("m,id=x v={old} 1\nm,id=y v=100 2\nm,id=x v=1 {DAY}\nm,id=y v=5 {}", DAY + 1);
        after_expiry(&points, async |scene, none| {
            create(scene, "house", "SELECT sum(v) AS v INTO b.house FROM b.m GROUP BY time(1d)")
                .await;
            let job = rename("x", "y");
            stops(scene.mend(&job, none).await, "results of a continuous query would collide");
            stops(scene.mend(&job, none).await, NOT_ADDED);
            assert_eq!(listed(&scene.dry_run(&job).await.results[0], NOT_ADDED), [0]);

            let choices = Choices { on_conflict: Some(way), ..none };
            let reports = scene.mend(&job, choices).await.unwrap().advice.results;
            assert!(scene.lines("b").await.ends_with(&format!("{kept}m,id=y v=6 {DAY}\n")));
            assert_eq!(listed(&reports[0], NOT_ADDED), [0]);

            // The total of all series has lost the overwritten part.
            let is_total_named = listed(&reports[1], "results of another query") == [0];
            assert_eq!(is_total_named, way == OnConflict::Overwrite, "{reports:?}");
        });
    }
}

#[test]
fn a_cut_window_is_listed_without_a_named_measurement_and_with_a_result_after_the_bound() {
    // The point of `other` is the only one that the command changes.
    let points = format!("m,id=x v=1 1\nm,id=x v=2 7200\nother,id=x v=3 {}", DAY + 10);
    simulated(async {
        let (cluster, scene) = Scene::start(expiring_at_once(), 1).await;
        ql(&scene.client, "ALTER RETENTION POLICY a ON metrics SHARD DURATION 1h").await;
        scene.put(&points).await;
        create(&scene, "top", "SELECT top(v, 1) AS v INTO b.m FROM a.m GROUP BY time(1d), *").await;
        expire_before(&scene, DAY / 2).await;

        let unnamed =
            Job { measurement: None, times: 3 * HOUR * SECOND..i64::MAX, ..rename("x", "y") };
        let tenfold = rewrite(Some("v"), |change| change.scale = "10".parse().ok());
        let early = Job { times: i64::MIN..HOUR * SECOND, ..tenfold };
        assert_eq!(listed(&scene.dry_run(&unnamed).await.results[0], CUT), [0]);

        // The command needs a value to change.
        put(&scene.client, "b", &format!("m,id=z v=1 -{DAY}")).await.unwrap();
        assert_eq!(listed(&scene.dry_run(&early).await.results[0], CUT), [0]);
        cluster.finish().await;
    });
}

#[test]
fn a_deletion_of_results_by_value_lists_the_window_that_it_cuts() {
    after_expiry(&format!("m v=1 1\nm v=3 {}", DAY + 10), async |scene, none| {
        let times = HOUR * SECOND..2 * DAY * SECOND;
        let job = Job { policy: Some("b".into()), times, ..delete_where(None, "v > 0") };
        let reports = scene.mend(&job, none).await.unwrap().advice.results;
        assert_eq!(listed(&reports[0], CUT), [0]);
    });
}

#[test]
fn a_total_that_stays_right_under_its_old_name_is_not_left_over() {
    on_one_node(async |scene, none| {
        scene.put("m,id=x v=1 1\nm,id=y v=2 2\nm,id=x v=4 100").await;
        create(scene, "sums", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1h), *").await;

        let job = Job { times: 0..50 * SECOND, ..rename("x", "y") };
        let outcome = scene.mend(&job, none).await.unwrap();
        assert_eq!(scene.lines("b").await, "m,id=x v=4 0\nm,id=y v=3 0\n");
        assert_eq!(outcome.left, 0);
    });
}

#[test]
fn equal_results_of_two_fields_collide_if_they_are_totals() {
    for (function, collides) in [("sum", true), ("max", false)] {
        on_one_node(async |scene, none| {
            scene.put("m v=4 1\nm w=4 2").await;
            let columns = format!("{function}(v) AS v, {function}(w) AS w");
            create(scene, "c", &format!("SELECT {columns} INTO b.m FROM a.m GROUP BY time(1h)"))
                .await;

            let to_w = rewrite(Some("v"), |change| change.field = Some("w".into()));
            let outcome = scene.mend(&Job { policy: Some("b".into()), ..to_w }, none).await;
            if collides {
                stops(outcome, NOT_ADDED);
            } else {
                outcome.unwrap();
                assert_eq!(scene.lines("b").await, "m w=4 0\n");
            }
        });
    }
}

#[test]
fn equal_maxima_of_totals_collide() {
    on_one_node(async |scene, none| {
        scene.put("m,id=x v=4 1\nm,id=y v=4 2").await;
        create(scene, "sums", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1h), *").await;
        create(scene, "peaks", "SELECT max(v) AS v INTO b.peaks FROM b.m GROUP BY time(1d), *")
            .await;

        let job = Job { measurement: Some("peaks".into()), ..rename("x", "y") };
        stops(scene.mend(&job, none).await, NOT_ADDED);
    });
}

#[test]
fn a_result_of_all_series_is_named_if_it_is_computed_from_results_that_stay() {
    let points = format!("m,id=x v=1 1\nm,id=y v=2 2\nm,id=x v=4 {DAY}\nm,id=y v=8 {}", DAY + 1);
    after_expiry(&points, async |scene, none| {
        create(scene, "peak", "SELECT max(v) AS v INTO b.peak FROM b.m GROUP BY time(2d)").await;

        let job = Job { policy: Some("a".into()), ..rename("x", "y") };
        let reports = scene.mend(&job, none).await.unwrap().advice.results;
        assert_eq!(ql(&scene.client, "SELECT v FROM b.peak").await, "0 12.0");
        assert_eq!(listed(&reports[1], "results of another query"), [0]);
    });
}

#[test]
fn a_field_beside_a_selector_follows_the_selected_point() {
    on_one_node(async |scene, none| {
        scene.put("m w=65535,volts=0.5 1\nm w=900,volts=224 2").await;
        create(scene, "c", "SELECT max(w) AS peak, volts INTO b.peaks FROM a.m GROUP BY time(1h)")
            .await;

        scene.mend(&delete_where(Some("w"), "w > 6000"), none).await.unwrap();
        assert_eq!(ql(&scene.client, "SELECT peak, volts FROM b.peaks").await, "0 900.0 224.0");
    });
}

#[test]
fn a_condition_that_matches_results_stops_until_a_policy_is_named() {
    on_one_node(async |scene, none| {
        let points =
            format!("m v=4000 1\nm v=4000 2\nm v=9000 3\nm v=4000 {DAY}\nm v=3000 {}", DAY + 1);
        scene.put(&points).await;
        create(scene, "daily", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1d)").await;
        let job = delete_where(Some("v"), "v > 6000");

        stops(scene.mend(&job, none).await, "add --rp a for the points");
        assert_eq!(scene.lines("b").await, format!("m v=17000 0\nm v=7000 {DAY}\n"));

        let job = Job { policy: Some("a".into()), ..job };
        assert_eq!(scene.dry_run(&job).await.results[0].computed, 1);
        scene.mend(&job, none).await.unwrap();
        assert_eq!(scene.lines("b").await, format!("m v=8000 0\nm v=7000 {DAY}\n"));
    });
}

#[test]
fn selected_results_change_exactly_once_and_come_back() {
    let tenfold = rewrite(Some("v"), |change| change.scale = "10".parse().ok());
    let first_point = Job { times: 0..2 * SECOND, ..tenfold.clone() };
    let tagged = rewrite(None, |change| change.tags = [("k".into(), Some("1".into()))].into());
    for (job, expected) in [
        (tenfold, "m,id=x v=30 0\nm,id=x v=70 3600\n"),
        (first_point, "m,id=x v=12 0\nm,id=x v=7 3600\n"),
        (rename("x", "y"), "m,id=y v=3 0\nm,id=y v=7 3600\n"),
        (tagged, "m,id=x,k=1 v=3 0\nm,id=x,k=1 v=7 3600\n"),
    ] {
        on_one_node(async |scene, none| {
            scene.put("m,id=x v=1 1\nm,id=x v=2 2\nm,id=x v=4 3601").await;
            create(scene, "c", "SELECT sum(v) AS v INTO b.m FROM a.m GROUP BY time(1h), id").await;
            put(&scene.client, "b", "m,id=x v=7 3600").await.unwrap();
            let before = scene.lines("b").await;

            let outcome = scene.mend(&job, none).await.unwrap();
            assert_eq!(scene.lines("b").await, expected);
            assert!(outcome.advice.results[0].remarks.is_empty(), "{outcome:?}");
            scene.undo(&|_, _, _| {}).await.unwrap();
            assert_eq!(scene.lines("b").await, before);
        });
    }
}

#[test]
fn a_chain_of_integers_is_converted_and_scaled_step_by_step() {
    // Of the second set of points, one still gives an integer.
    for (points, expected) in [
        ("m v=1500i 1\nm v=250i 3601", "days v=1.75 0\nhours v=1.5 0\nhours v=0.25 3600\n"),
        ("m v=2000i 1\nm v=250i 3601", "days v=2.25 0\nhours v=2 0\nhours v=0.25 3600\n"),
    ] {
        on_one_node(async |scene, none| {
            scene.put(points).await;
            let hourly = "SELECT max(v) AS v INTO b.hours FROM a.m GROUP BY time(1h)";
            let daily = "SELECT sum(v) AS v INTO b.days FROM b.hours GROUP BY time(1d)";
            create(scene, "hourly", hourly).await;
            create(scene, "daily", daily).await;
            sleep(Duration::from_secs(2)).await;

            for measurement in ["m", "hours", "days"] {
                let job = rewrite(Some("v"), |change| {
                    change.scale = "0.001".parse().ok();
                    change.kind = Some(FieldType::Float);
                });
                let job = Job { measurement: Some(measurement.into()), ..job };
                scene.mend(&job, Choices { senders_stopped: true, ..none }).await.unwrap();
            }

            let stored = scene.lines("b").await;
            let mut lines: Vec<&str> = stored.split_inclusive('\n').collect();
            lines.sort_by_key(|line| line.starts_with("hours"));
            assert_eq!(lines.concat(), expected);
        });
    }
}

#[test]
fn an_undo_keeps_a_correction_by_hand_and_counts_a_late_point() {
    on_one_node(async |scene, none| {
        scene.put("m v=1 1\nm v=9000 2\nm v=2 3601\nm v=9000 3602").await;
        create(scene, "c", "SELECT sum(v) AS s INTO b.sums FROM a.m GROUP BY time(1h)").await;
        put(&scene.client, "b", "sums s=1 0").await.unwrap();

        scene.mend(&delete_where(None, "v > 6000"), none).await.unwrap();
        scene.put("m v=5 3603").await;
        compute_all(scene).await;
        assert_eq!(scene.lines("b").await, "sums s=1 0\nsums s=7 3600\n");

        scene.undo(&|_, _, _| {}).await.unwrap();
        assert_eq!(scene.lines("b").await, "sums s=1 0\nsums s=9007 3600\n");
    });
}

#[test]
fn a_run_without_saved_results_is_undone_by_the_same_rule() {
    on_one_node(async |scene, none| {
        scene.put("m,id=x v=1 1\nm,id=x v=2 3601").await;
        scene.mend(&rename("x", "y"), none).await.unwrap();
        std::fs::remove_file(scene.latest().join("plans.json")).unwrap();
        create(scene, "c", "SELECT sum(v) AS s INTO b.sums FROM a.m GROUP BY time(1h), *").await;
        put(&scene.client, "b", "sums,id=y s=7 3600").await.unwrap();

        let outcome = scene.undo(&|_, _, _| {}).await.unwrap();
        assert_eq!(scene.lines("b").await, "sums,id=x s=1 0\nsums,id=y s=7 3600\n");
        assert_eq!(outcome.advice.results[0].remarks[0].count, 1);
    });
}

#[test]
fn a_day_that_has_begun_to_expire_stays_whole_under_its_old_name() {
    on_one_node(async |scene, none| {
        let client = &scene.client;
        let hour = scene.now() / HOUR * HOUR;
        let first = hour - 60 * HOUR;
        let lines = (0..48).map(|at| format!("m,id=x v=1 {}\n", first + at * HOUR + 1));
        scene.put(&lines.collect::<String>()).await;
        let days = format!("time(1d, {}s)", first % DAY);
        create(scene, "hourly", "SELECT sum(v) AS v INTO b.hours FROM a.m GROUP BY time(1h), *")
            .await;
        create(
            scene,
            "daily",
            &format!("SELECT sum(v) AS v INTO b.days FROM b.hours GROUP BY {days}, *"),
        )
        .await;
        let known = client.admin().definitions().await.unwrap();
        for query in known.queries() {
            let work = Overwrite::new(client, &known, query, first * SECOND..hour * SECOND);
            work.await.unwrap().run(true, |_| {}).await.unwrap();
        }
        ql(client, "ALTER RETENTION POLICY a ON metrics DURATION 2d").await;

        let outcome = scene.mend(&rename("x", "y"), none).await.unwrap();
        let expected = format!("x {first} 24.0\ny {} 24.0", first + DAY);
        assert_eq!(ql(client, "SELECT v FROM b.days GROUP BY *").await, expected);
        for report in outcome.advice.results {
            let mut windows = report.remarks.iter().flat_map(|remark| &remark.windows);
            assert!(windows.any(|times| times.start == first * SECOND), "{report:?}");
        }
    });
}

#[test]
fn a_live_sender_late_points_and_scheduled_runs_leave_right_results() {
    on_one_node(async |scene, none| {
        let client = &scene.client;
        let config = GatewayConfig { open: true, ..GatewayConfig::default() };
        let address = "127.0.0.1:0".parse().unwrap();
        let gateway = Gateway::start(client.clone(), address, config).await.unwrap();
        let selects = [("ids", "time(2s), id"), ("total", "time(2s)")];
        for (name, groups) in selects {
            let select = format!("SELECT sum(v) AS v INTO b.{name} FROM a.m GROUP BY {groups}");
            let head = format!("CREATE CONTINUOUS QUERY {name} ON metrics RESAMPLE EVERY 1s");
            ql(client, &format!("{head} BEGIN {select} END")).await;
        }
        sleep(Duration::from_secs(20)).await;

        let first = scene.now() + 1;
        let is_over = Cell::new(false);
        let send = async {
            while !is_over.get() {
                let now = client.env().clock.wall_ns();
                let late = now - 5 * SECOND.unsigned_abs();
                let lines = format!("m,id=x v=1 {now}\nm,id=z v=10 {late}");
                client.write_lines("metrics", lines, &LineOptions::default()).await.unwrap();
                sleep(Duration::from_millis(330)).await;
            }
        };
        let mend = async {
            sleep(Duration::from_secs(12)).await;

            // The pause lets the query run between the plan and the change.
            let roots = scene.roots();
            let opening = Mend::open(client, rename("x", "y"), &roots, none, &|_, _, _| {});
            let mut mend = opening.await.unwrap();
            let preview = mend.survey().await.unwrap();
            sleep(Duration::from_secs(3)).await;
            mend.begin(&preview).await.unwrap();
            mend.apply().await.unwrap();

            sleep(Duration::from_secs(4)).await;
            is_over.set(true);
        };
        tokio::join!(send, mend);
        sleep(Duration::from_secs(130)).await;

        let times = format!("time >= {}s", first + 2);
        for (name, groups) in selects {
            let computed =
                format!("SELECT sum(v) FROM a.m WHERE {times} GROUP BY {groups} fill(none)");
            let stored = format!("SELECT v FROM b.{name} WHERE {times} GROUP BY *");
            assert_eq!(ql(client, &stored).await, ql(client, &computed).await, "{name}");
        }
        gateway.close().await;
    });
}
