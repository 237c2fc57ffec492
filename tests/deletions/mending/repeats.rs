//! What a mend makes of earlier runs: its own interrupted one, earlier scalings, and later runs
//! that stand in the way of an undo.

use std::{fs, time::Duration};

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::read::Condition;
use quorate_influxql::continuous::Overwrite;
use quorate_rewrite::{Choices, Job, OnConflict, Rerun};
use quorate_tests::harness::ql::{put, ql};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{sync::Notify, time::sleep};

use super::{SECOND, Scene, delete_where, on_one_node, rewrite, stops, to_n, undoes_to};

fn tenfold() -> Job {
    rewrite(Some("v"), |change| change.scale = "10".parse().ok())
}

/// Cuts a mend off when it has finished the piece of the policy `a`, and has another one left.
async fn interrupt(scene: &Scene, job: &Job, choices: Choices) {
    let reached = Notify::new();
    let progress = |step: &str, done, _| {
        if done > 0 && ["writing", "comparing"].contains(&step) {
            reached.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = reached.notified() => {}
        ended = scene.watched(job, choices, &progress) => panic!("the mend has ended: {ended:?}"),
    }
}

async fn put_in_both(scene: &Scene, lines: &str) {
    scene.put(lines).await;
    put(&scene.client, "b", lines).await.unwrap();
}

/// Leaves the latest state as 0.1.7 would have written it.
fn forget_new_fields(scene: &Scene) {
    let path = scene.latest().join("state.json");
    let mut state: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for field in ["began", "queries", "again", "decisions", "undo_from"] {
        state.as_object_mut().unwrap().remove(field).unwrap();
    }
    state["job"].as_object_mut().unwrap().remove("knows_metrics").unwrap();
    fs::write(path, state.to_string()).unwrap();
}

#[test]
fn a_continued_run_keeps_to_the_choices_that_have_shaped_it() {
    for is_of_last_release in [false, true] {
        on_one_node(async |scene, none| {
            let lines = "m v=1 1\nn v=2 1\n";
            put_in_both(scene, lines).await;
            let with = |way| Choices { on_conflict: Some(way), ..none };
            interrupt(scene, &to_n(), with(OnConflict::Overwrite)).await;
            if is_of_last_release {
                forget_new_fields(scene);
            }
            stops(scene.mend(&to_n(), with(OnConflict::Skip)).await, "--on-conflict overwrite");
            assert_eq!(scene.lines("b").await, lines);
            scene.mend(&to_n(), with(OnConflict::Overwrite)).await.unwrap();
            assert_eq!(scene.lines("b").await, "n v=1 1\n");
            undoes_to(scene, lines).await;
        });
    }
}

#[test]
fn a_continued_run_applies_a_finished_piece_again_if_its_old_values_are_back() {
    for (job, after) in
        [(tenfold(), "m v=10 1\n"), (to_n(), "n v=1 1\n"), (delete_where(None, "v = 1"), "")]
    {
        on_one_node(async |scene, none| {
            put_in_both(scene, "m v=1 1").await;
            interrupt(scene, &job, none).await;
            assert_eq!(scene.lines("a").await, after);
            scene.put("m v=1 1").await;
            assert_eq!(scene.mend(&job, none).await.unwrap().left, 0);
            assert_eq!([scene.lines("a").await, scene.lines("b").await], [after; 2]);
        });
    }
    on_one_node(async |scene, none| {
        put_in_both(scene, "m v=1 1").await;
        interrupt(scene, &to_n(), none).await;
        ql(&scene.client, "DELETE FROM n").await;
        stops(scene.mend(&to_n(), none).await, "in neither");
    });
}

#[test]
fn an_undo_waits_for_the_undo_of_a_later_run_on_the_same_values() {
    on_one_node(async |scene, none| {
        scene.put("m v=1 1").await;
        scene.mend(&to_n(), none).await.unwrap();
        let first = scene.latest();
        let undo_first = async || {
            first.clone_into(&mut scene.latest.lock().unwrap());
            scene.undo(&|_, _, _| {}).await
        };
        let of_n = |times, job| Job { measurement: Some("n".into()), times, ..job };
        scene.put("n v=2 2").await;
        scene.mend(&of_n(2 * SECOND..3 * SECOND, tenfold()), none).await.unwrap();
        let move_on = rewrite(None, |change| change.measurement = Some("o".into()));
        scene.mend(&of_n(0..2 * SECOND, move_on), none).await.unwrap();
        let later = scene.latest();
        stops(undo_first().await, &later.to_string_lossy());

        // The later run may have been saved on another machine.
        let hidden = later.with_file_name("hidden");
        fs::rename(&later, &hidden).unwrap();
        stops(undo_first().await, "in neither");
        fs::rename(&hidden, &later).unwrap();

        *scene.latest.lock().unwrap() = later;
        undoes_to(scene, "n v=1 1\nn v=20 2\n").await;
        undo_first().await.unwrap();
        assert_eq!(scene.lines("a").await, "m v=1 1\nn v=20 2\n");
    });
}

#[test]
fn a_value_stays_scaled_through_a_change_and_a_rename_until_it_is_the_old_one_again() {
    on_one_node(async |scene, none| {
        scene.put("m v=1 1\nm v=2 2\nm v=3 3").await;
        scene.mend(&tenfold(), none).await.unwrap();
        scene.put("m v=2 2\nm v=31 3").await;
        let some_times = Job { times: 0..9 * SECOND, ..tenfold() };
        let some_times = Job { typed_times: some_times.times.clone(), ..some_times };
        stops(scene.mend(&some_times, none).await, "2 values came from an earlier command");
        stops(scene.mend(&some_times, Choices { again: Some(0), ..none }).await, "--again=2");

        scene.mend(&to_n(), none).await.unwrap();
        let renamed = Job { measurement: Some("n".into()), ..tenfold() };
        stops(scene.mend(&renamed, none).await, "1 value came from an earlier command");
        let skip = Choices { skip_scaled: true, ..none };
        stops(scene.mend(&renamed, skip).await, "--from and --to");
        let second = Job { times: 2 * SECOND..3 * SECOND, ..renamed.clone() };
        scene.mend(&Job { typed_times: second.times.clone(), ..second }, none).await.unwrap();
        assert_eq!(scene.lines("a").await, "n v=10 1\nn v=20 2\nn v=31 3\n");

        let again = Choices { again: Some(2), ..none };
        scene.mend(&renamed, again).await.unwrap();
        stops(scene.mend(&renamed, again).await, "--again=3");
        assert_eq!(scene.lines("a").await, "n v=100 1\nn v=200 2\nn v=310 3\n");
    });
}

#[test]
fn a_restored_database_is_scaled_only_if_its_backup_has_the_old_values() {
    on_one_node(async |scene, none| {
        let client = &scene.client;
        let back_up = async || {
            let directory = TempDir::new().unwrap();
            backup(client, directory.path(), &BackupOptions::default()).await.unwrap();
            directory
        };
        let restore = async |directory: &TempDir, name: &str| {
            let database = Some("metrics".to_owned());
            let options =
                RestoreOptions { database, rename: Some(name.to_owned()), ..Default::default() };
            Restore::prepare(client, directory.path(), options).await.unwrap().run().await.unwrap();
            scene.mend(&Job { database: name.to_owned(), ..tenfold() }, none).await
        };
        scene.put("m v=1 1").await;
        let unscaled = back_up().await;
        scene.mend(&tenfold(), none).await.unwrap();
        let scaled = back_up().await;
        undoes_to(scene, "m v=1 1\n").await;
        stops(restore(&scaled, "copy").await, "came from an earlier command");
        ql(client, "DROP DATABASE metrics").await;
        restore(&unscaled, "metrics").await.unwrap();
        assert_eq!(scene.lines("a").await, "m v=10 1\n");
        ql(client, "DROP DATABASE metrics").await;
        stops(restore(&scaled, "metrics").await, "came from an earlier command");
    });
}

#[test]
fn a_scaling_skips_the_results_that_were_computed_again_also_in_another_database() {
    on_one_node(async |scene, none| {
        let client = &scene.client;
        ql(client, "CREATE DATABASE long").await;
        let select = "SELECT max(v) AS v INTO long.autogen.m FROM m GROUP BY time(1h), *";
        ql(client, &format!("CREATE CONTINUOUS QUERY c ON metrics BEGIN {select} END")).await;
        let compute = async |from: i64| {
            let known = client.admin().definitions().await.unwrap();
            let query = known.queries().next().unwrap();
            let work = Overwrite::new(client, &known, query, from * SECOND..7_200 * SECOND);
            work.await.unwrap().run(true, |_| {}).await.unwrap();
        };
        let of = |id: &str| Job { tags: vec![Condition::tag("id", id)], ..tenfold() };
        let results_of = |id: &str| Job { database: "long".into(), ..of(id) };
        scene.put("m,id=a v=1 1\nm,id=a v=2 3601\nm,id=b v=3 3601").await;
        compute(3_600).await;
        ql(client, "SELECT v INTO long.autogen.m FROM m WHERE time = 1s GROUP BY *").await;
        sleep(Duration::from_secs(2)).await;
        scene.mend(&of("a"), none).await.unwrap();

        let notes = scene.dry_run(&results_of("a")).await.notes.concat();
        assert!(notes.contains("1 value will not be scaled"), "{notes}");
        scene.mend(&results_of("a"), none).await.unwrap();
        // The source of the other sensor was not scaled.
        scene.mend(&results_of("b"), none).await.unwrap();
        let results = ql(client, "SELECT v FROM long.autogen.m GROUP BY *").await;
        assert_eq!(results, "a 1 10.0\na 3600 20.0\nb 3600 30.0");
    });
}

/// Computes the results of the only query for the first four hours.
async fn compute_results(scene: &Scene) {
    let known = scene.client.admin().definitions().await.unwrap();
    let query = known.queries().next().unwrap();
    let work = Overwrite::new(&scene.client, &known, query, 0..4 * 3_600 * SECOND);
    work.await.unwrap().run(true, |_| {}).await.unwrap();
}

/// Scales the point of the first hour, which computes its result again. Returns the job that scales
/// all results.
async fn scale_the_first_hour(scene: &Scene) -> Job {
    let select = "SELECT max(v) AS top INTO b.m FROM a.m GROUP BY time(1h), *";
    ql(&scene.client, &format!("CREATE CONTINUOUS QUERY c ON metrics BEGIN {select} END")).await;
    scene.put("m v=1 1\nm v=2 7201").await;
    compute_results(scene).await;
    sleep(Duration::from_secs(2)).await;
    let times = 0..3_600 * SECOND;
    let first_hour = Job { typed_times: times.clone(), times, ..tenfold() };
    scene.mend(&first_hour, Choices::default()).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    Job { field: Some("top".into()), ..tenfold() }
}

#[test]
fn a_scaling_of_results_skips_only_those_of_scaled_points_unless_it_is_repeated() {
    on_one_node(async |scene, none| {
        let results = scale_the_first_hour(scene).await;
        scene.mend(&results, none).await.unwrap();
        assert_eq!(scene.lines("b").await, "m top=10 0\nm top=20 7200\n");
        scene.mend(&results, Choices { again: Some(2), ..none }).await.unwrap();
        assert_eq!(scene.lines("b").await, "m top=100 0\nm top=200 7200\n");
    });
}

#[test]
fn a_move_with_a_factor_takes_recomputed_results_along_unscaled() {
    on_one_node(async |scene, none| {
        let mut results = scale_the_first_hour(scene).await;
        results.change.as_mut().unwrap().measurement = Some("n".into());

        scene.mend(&results, none).await.unwrap();
        assert_eq!(scene.lines("b").await, "n top=10 0\nn top=20 7200\n");

        scene.undo(&|_, _, _| {}).await.unwrap();
        assert_eq!(scene.lines("b").await, "m top=10 0\nm top=2 7200\n");
    });
}

#[test]
fn a_recomputed_result_is_known_without_its_query() {
    on_one_node(async |scene, none| {
        let client = &scene.client;
        let results = scale_the_first_hour(scene).await;
        let directory = TempDir::new().unwrap();
        backup(client, directory.path(), &BackupOptions::default()).await.unwrap();
        let options = RestoreOptions {
            database: Some("metrics".to_owned()),
            rename: Some("copy".to_owned()),
            ..Default::default()
        };
        Restore::prepare(client, directory.path(), options).await.unwrap().run().await.unwrap();
        let of_copy = Job { database: "copy".to_owned(), ..results.clone() };
        stops(scene.mend(&of_copy, none).await, "1 value came from a continuous query");

        ql(client, "DROP CONTINUOUS QUERY c ON metrics").await;
        stops(scene.mend(&results, none).await, "1 value came from a continuous query");
    });
}

#[test]
fn a_recomputed_result_is_followed_through_renames() {
    on_one_node(async |scene, none| {
        scale_the_first_hour(scene).await;
        let to_peak = rewrite(Some("top"), |change| change.field = Some("peak".into()));
        scene.mend(&to_peak, none).await.unwrap();
        let peaks = Job { field: Some("peak".into()), ..tenfold() };
        stops(scene.mend(&peaks, none).await, "1 value may be scaled already");
        scene.mend(&to_n(), none).await.unwrap();
        let renamed = Job { measurement: Some("n".into()), ..peaks };
        stops(scene.mend(&renamed, none).await, "1 value may be scaled already");
    });
}

#[test]
fn all_results_can_be_scaled_after_the_undo_of_a_scaling() {
    on_one_node(async |scene, none| {
        let results = scale_the_first_hour(scene).await;
        scene.undo(&|_, _, _| {}).await.unwrap();
        scene.mend(&results, none).await.unwrap();
        assert_eq!(scene.lines("b").await, "m top=10 0\nm top=20 7200\n");
    });
}

#[test]
fn the_follow_ups_scale_what_each_live_sender_has_written_since() {
    on_one_node(async |scene, none| {
        let now = scene.now();
        scene.put(&format!("m,id=a v=1 {}\nm,id=b v=2 {}", now - 20, now - 4)).await;
        // This sender lags, and writes before the newest value of the other one.
        let lagging = format!("m,id=a v=3 {}\nm,id=b v=5 {}", now - 10, now - 2);
        let outcome = scene.disturbed(&tenfold(), "verifying", &lagging).await.unwrap();
        sleep(Duration::from_secs(4)).await;
        scene.put(&format!("m,id=b v=40 {}", now + 4)).await;
        for Rerun { policy, times, tags, skips_scaled } in outcome.advice.reruns {
            assert!(!skips_scaled);
            let tags = tags.into_iter().map(Condition::from).collect();
            let job =
                Job { policy: Some(policy), tags, typed_times: times.clone(), times, ..tenfold() };
            scene.mend(&job, none).await.unwrap();
        }
        let rows = ql(&scene.client, "SELECT v FROM m GROUP BY *").await;
        let values: Vec<&str> = rows.lines().filter_map(|row| row.rsplit(' ').next()).collect();
        assert_eq!(values, ["10.0", "30.0", "20.0", "50.0", "40.0"]);
    });
}
