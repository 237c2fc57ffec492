//! What makes a mend stop, and how it goes on.

use std::{fs, time::Duration};

use quorate_client::{admin::DeleteQuery, read::FieldType};
use quorate_influxql::field_condition;
use quorate_protocol::id::NodeId;
use quorate_rewrite::{Choices, Job, Mend, OnConflict, Roots, Scale};
use quorate_tests::harness::{
    cluster::{Plan, host},
    limit::simulated,
    observe::wait_drained,
    ql::{put, ql},
};
use tokio::{sync::Notify, time::sleep};

use super::{Scene, complete, delete_where, on_one_node, rewrite, stops, to_n, undoes_to};

#[test]
fn neighbours_share_a_record_that_spares_other_policies_and_further_tags() {
    on_one_node(async |scene, none| {
        scene.put("m v=9 1\nm w=1 2\nm v=9,w=1 3\nm v=1 4\nm v=9 5\nm,k=1 v=1 2").await;
        put(&scene.client, "b", "m v=1 2").await.unwrap();
        scene.mend(&delete_where(Some("v"), "v > 5"), none).await.unwrap();
        assert_eq!(scene.lines("a").await, "m w=1 2\nm w=1 3\nm v=1 4\nm,k=1 v=1 2\n");
        assert_eq!(scene.lines("b").await, "m v=1 2\n");
        assert_eq!(scene.client.admin().deletions("metrics").await.unwrap().len(), 2);

        // One record for both matching series would cover the third. Without a field, whole points
        // go.
        scene.put("m,i=1,j=1 v=1,w=7 9\nm,i=2,j=2 v=1,w=7 9\nm,i=1,j=2 v=1 9").await;
        scene.mend(&delete_where(None, "w > 0"), none).await.unwrap();
        assert_eq!(scene.lines("a").await, "m v=1 4\nm,i=1,j=2 v=1 9\nm,k=1 v=1 2\n");
    });
    for slip in [
        "1 = 1",
        "'v' != 'x'",
        "v > 1 OR true",
        "time > 5",
        "v = \"x\"",
        "v",
        "v > 1; DROP DATABASE d",
    ] {
        assert!(field_condition(slip).is_err(), "{slip}");
    }
}

#[test]
fn a_flag_decides_each_conflict_and_an_undo_keeps_what_the_target_had() {
    on_one_node(async |scene, none| {
        let lines = "m v=1 1\nm v=2 2\nm,k=1 v=1 1\nm,k=1 v=3 2\nm,k=1 v=4 3\nm,k=2 v=5 3\n";
        scene.put(lines).await;
        let job = rewrite(None, |change| change.tags = [("k".into(), None)].into());
        stops(scene.mend(&job, none).await, "would collide with a value");
        stops(scene.mend(&job, none).await, "m,k=1 v=3 2000000000; --on-conflict");
        for (way, left, wanted) in [
            (OnConflict::Skip, 2, "m v=1 1\nm v=2 2\nm v=4 3\nm,k=1 v=3 2\nm,k=2 v=5 3\n"),
            (OnConflict::Overwrite, 0, "m v=1 1\nm v=3 2\nm v=5 3\n"),
        ] {
            let outcome =
                scene.mend(&job, Choices { on_conflict: Some(way), ..none }).await.unwrap();
            assert_eq!((outcome.left, &*scene.lines("a").await), (left, wanted));
            undoes_to(scene, lines).await;
        }
        let scaling = rewrite(Some("v"), |change| {
            change.tags = [("k".into(), None)].into();
            change.scale = "2".parse().ok();
        });
        stops(scene.mend(&scaling, none).await, "both a source and the target");
        scene.put("n v=1i 9").await;
        stops(scene.mend(&to_n(), none).await, "--as integer");
    });
}

#[test]
fn numbers_neither_overflow_nor_round_by_surprise() {
    use FieldType::{Boolean, Float, Integer, Unsigned};
    on_one_node(async |scene, none| {
        for (old, scale, kind, round, wanted) in [
            ("9", "0.001", None, false, Ok("0.009")),
            ("9007199254740993000i", "1e-3", None, false, Ok("9007199254740993i")),
            ("-5400i", "1/3600", None, false, Err("--round")),
            ("-5400i", "1/3600", None, true, Ok("-2i")),
            ("-9223372036854775808i", "-1", None, true, Err("cannot be converted")),
            ("1e308", "10", None, true, Err("cannot be converted")),
            ("1e19", "", Some(Integer), true, Err("cannot be converted")),
            ("-1i", "", Some(Unsigned), true, Err("cannot be converted")),
            ("9223372036854775807i", "", Some(Float), false, Err("--round")),
            ("\"9007199254740993\"", "", Some(Float), false, Err("--round")),
            ("\" 21.5\"", "", Some(Float), false, Ok("21.5")),
            ("\"1.1\"", "100", Some(Integer), false, Ok("110i")),
            ("\"NaN\"", "", Some(Float), true, Err("--skip-invalid")),
            ("\"True\"", "", Some(Boolean), false, Ok("true")),
        ] {
            scene.put(&format!("m v={old} 1")).await;
            let job = rewrite(Some("v"), |change| {
                change.scale = scale.parse().ok();
                change.kind = kind;
            });
            let before = scene.lines("a").await;
            let ended = scene.mend(&job, Choices { round, ..none }).await;

            assert_eq!(
                scene.lines("a").await,
                wanted.map_or(before.clone(), |value| format!("m v={value} 1\n")),
                "{ended:?}"
            );
            match wanted {
                Ok(_) => undoes_to(scene, &before).await,
                Err(words) => stops(ended, words),
            }
            ql(&scene.client, "DROP MEASUREMENT m").await;
        }
    });

    for wrong in ["0", "1/0", "nan", "1e99", ".-5", "1,5"] {
        assert!(wrong.parse::<Scale>().is_err(), "{wrong}");
    }
}

#[test]
fn a_change_of_the_source_stops_its_deletion() {
    for (line, words) in
        [("m v=7 2\n", "were written among the selected values"), ("m v=7 3\n", "has changed")]
    {
        on_one_node(async |scene, none| {
            scene.put("m v=1 1\nm v=3 3").await;
            stops(scene.disturbed(&to_n(), "verifying", line).await, words);
            stops(scene.mend(&to_n(), none).await, "--keep-changed");
            assert!(scene.lines("a").await.starts_with("m v=1 1\n"));
            assert_eq!(
                scene.mend(&to_n(), Choices { keep_changed: true, ..none }).await.unwrap().left,
                1
            );
            assert_eq!(scene.lines("a").await, format!("{line}n v=1 1\nn v=3 3\n"));
        });
    }
    on_one_node(async |scene, _| {
        scene.put("m v=9 1\nm v=9 3\nm v=1 4\nm v=9 5").await;
        stops(
            scene.disturbed(&delete_where(None, "v = 9"), "deleting", "m v=2 2").await,
            "just written m v=2",
        );
        undoes_to(scene, "m v=9 1\nm v=2 2\nm v=9 3\nm v=1 4\nm v=9 5\n").await;
    });
}

#[test]
fn an_old_value_stays_if_its_new_value_cannot_be_read_back() {
    simulated(async {
        let (mut cluster, scene) = Scene::start(Plan::of(1), 1).await;
        let mending_host = cluster.last_client_host();
        let other = cluster.client().await;
        scene.put("m v=1 1\nm v=2 2").await;

        // The network holds the read back until another client has overwritten a new value.
        let net = cluster.net();
        let is_written = Notify::new();
        let progress = |step: &str, _, _| {
            if step == "verifying" {
                net.partition(mending_host, host(NodeId(1)));
                is_written.notify_one();
            }
        };
        let overwrite = async {
            is_written.notified().await;
            put(&other, "a", "n v=7 2").await.unwrap();
            net.heal_all();
        };

        let job = to_n();
        let (ended, ()) =
            tokio::join!(scene.watched(&job, Choices::default(), &progress), overwrite);
        stops(ended, "could not be read back");
        assert_eq!(scene.lines("a").await, "m v=1 1\nm v=2 2\nn v=1 1\nn v=7 2\n");
        cluster.finish().await;
    });
}

#[test]
fn an_old_value_stays_if_its_new_place_was_taken_meanwhile() {
    on_one_node(async |scene, none| {
        scene.put("m v=1 1\nm v=2 2").await;
        let roots = scene.roots();
        let mend = Mend::open(&scene.client, to_n(), &roots, none, &|_, _, _| {});
        let mut mend = mend.await.unwrap();
        let preview = mend.survey().await.unwrap();
        scene.put("n v=7 2").await;
        mend.begin(&preview).await.unwrap();
        stops(mend.apply().await, "has changed");
        drop(mend);

        scene.mend(&to_n(), Choices { keep_changed: true, ..none }).await.unwrap();
        assert_eq!(scene.lines("a").await, "m v=2 2\nn v=1 1\nn v=7 2\n");
    });
}

#[test]
fn no_value_is_scaled_twice_by_a_similar_or_repeated_command() {
    on_one_node(async |scene, none| {
        scene.put("m v=1 1\nm v=1 2").await;
        let job = rewrite(Some("v"), |change| change.scale = "2".parse().ok());
        put(&scene.client, "b", "m v=1 1").await.unwrap();
        let mut mend = Mend::open(&scene.client, job.clone(), &scene.roots(), none, &|_, _, _| {})
            .await
            .unwrap();
        let preview = mend.survey().await.unwrap();
        stops(scene.mend(&job, none).await, "another command");
        put(&scene.client, "b", "m v=5 1").await.unwrap();
        mend.begin(&preview).await.unwrap();
        stops(mend.apply().await, "at least 2 of 3 values are processed");
        drop(mend);
        stops(scene.mend(&Job { policy: Some("a".into()), ..job.clone() }, none).await, "half-way");
        assert_eq!(
            scene.mend(&job, Choices { keep_changed: true, ..none }).await.unwrap().unwritten,
            1
        );
        stops(scene.mend(&job, Choices { again: Some(0), ..none }).await, "--again=2");
        scene.mend(&job, Choices { again: Some(2), ..none }).await.unwrap();
        stops(scene.mend(&job, Choices { again: Some(2), ..none }).await, "--again=3");
        assert_eq!(
            scene.lines("a").await + &scene.lines("b").await,
            "m v=4 1\nm v=4 2\nm v=10 1\n"
        );
        assert_eq!(scene.client.admin().deletions("metrics").await.unwrap(), []);

        fs::write(scene.latest.lock().unwrap().join("before.lp.zst"), [0; 999]).unwrap();
        stops(scene.undo(&|_, _, _| {}).await, "damaged");
    });
}

#[test]
fn other_selectors_scale_only_what_a_finished_command_has_left() {
    on_one_node(async |scene, none| {
        scene.put("m v=10 1\nm v=30 3\nm v=1 4").await;
        let all = rewrite(Some("v"), |change| change.scale = "0.1".parse().ok());
        let large = Job { filter: field_condition("v > 5").ok(), ..all.clone() };
        let skip = Choices { skip_scaled: true, ..none };
        stops(scene.mend(&all, Choices { again: Some(2), ..none }).await, "has not run yet");
        stops(scene.mend(&all, skip).await, "no saved run");
        assert_eq!(scene.disturbed(&large, "writing", "m v=20 2").await.unwrap().left, 1);
        stops(scene.mend(&all, none).await, "2 values came from an earlier command");
        assert_eq!(scene.mend(&all, skip).await.unwrap().left, 0);
        assert_eq!(scene.lines("a").await, "m v=1 1\nm v=2 2\nm v=3 3\nm v=0.1 4\n");
    });
}

#[test]
fn a_run_is_found_wherever_it_was_saved() {
    on_one_node(async |scene, none| {
        scene.put("m v=1 1").await;
        let job = rewrite(Some("v"), |change| change.scale = "2".parse().ok());
        let save_in = async |name: &str| {
            let root = scene.root.path();
            let roots = Roots { chosen: root.join(name), usual: vec![root.join("usual")] };
            complete(
                &mut Mend::open(&scene.client, job.clone(), &roots, none, &|_, _, _| {}).await?,
            )
            .await
        };
        save_in("one").await.unwrap();
        stops(save_in("two").await, "already ran");
        stops(save_in("usual").await, "already ran");
        stops(save_in("one/mend-1/state.json/below").await, "--save-in");
    });
}

#[test]
fn a_value_stays_while_a_sender_with_rounded_times_may_replace_it() {
    for unit in [60, 3_600] {
        on_one_node(async |scene, _| {
            let last = scene.now() / unit * unit;
            scene.put(&format!("m v=1 {}\nm v=2 {last}", last - unit)).await;
            let line = format!("m v=3 {last}");
            assert_eq!(scene.disturbed(&to_n(), "deleting", &line).await.unwrap().left, 1);
            assert_eq!(scene.lines("a").await, format!("{line}\nn v=1 {}\n", last - unit));
        });
    }
}

#[test]
fn a_rare_sender_stops_a_change_of_type() {
    on_one_node(async |scene, none| {
        let job = rewrite(Some("v"), |change| change.kind = Some(FieldType::Float));
        let last = scene.now() - 1_800;
        let sure = Choices { senders_stopped: true, skip_invalid: true, ..none };
        scene.put(&format!("m v=\"off\" {}\nm v=\"2\" {last}", last - 3_600)).await;
        stops(scene.mend(&job, sure).await, "is being written");
        sleep(Duration::from_secs(61)).await;
        stops(scene.mend(&job, none).await, "every 3600 s");
        assert_eq!(scene.mend(&job, sure).await.unwrap().unwritten, 1);
        assert_eq!(scene.lines("a").await, format!("m v=2 {last}\n"));
    });
}

#[test]
fn a_type_changes_only_for_a_whole_and_quiet_field_and_loses_no_point_of_a_sender() {
    on_one_node(async |scene, none| {
        let job = rewrite(Some("v"), |change| change.kind = Some(FieldType::Float));
        let now = scene.now();
        scene.put(&format!("m v=1i 1\nm v=9i {now}")).await;
        stops(scene.mend(&Job { times: 0..5, ..job.clone() }, none).await, "whole field");
        stops(scene.mend(&job, none).await, "is being written");
        sleep(Duration::from_secs(61)).await;
        stops(scene.disturbed(&job, "saving", "m v=2i 2").await, "is being written");
        stops(scene.disturbed(&job, "comparing", "m v=3i 3").await, "has changed");
        stops(
            scene.disturbed(&job, "writing", "m v=3i 3\nm v=4i 4").await,
            "recreated the field with its old type",
        );
        stops(scene.mend(&to_n(), none).await, "half-way");
        scene.mend(&job, none).await.unwrap();
        assert_eq!(
            scene.lines("a").await,
            format!("m v=1 1\nm v=2 2\nm v=3 3\nm v=4 4\nm v=9 {now}\n")
        );

        scene.put("m v=0.5 5").await;
        stops(scene.undo(&|_, _, _| {}).await, "1 newer values");
        ql(&scene.client, "DELETE WHERE time > '1970-01-01T00:00:04Z'").await;
        undoes_to(scene, &format!("m v=1i 1\nm v=2i 2\nm v=3i 3\nm v=4i 4\nm v=9i {now}\n")).await;
    });
}

#[test]
fn an_undo_refuses_before_any_change_if_it_would_meet_a_changed_value() {
    let tenfold = rewrite(Some("v"), |change| change.scale = "10".parse().ok());
    let before = "m v=1 1\nm v=2 2\n";
    for (job, change, left) in [
        (to_n(), "n v=7 2", "m v=1 1\nm v=2 2\nn v=7 2\n"),
        (to_n(), "m v=7 2", "m v=1 1\nm v=7 2\nn v=2 2\n"),
        (tenfold, "m v=7 2", "m v=1 1\nm v=7 2\n"),
        (delete_where(None, "v > 0"), "m v=7 2", "m v=1 1\nm v=7 2\n"),
    ] {
        on_one_node(async |scene, none| {
            scene.put(before).await;
            scene.mend(&job, none).await.unwrap();
            scene.put(change).await;
            let changed = scene.lines("a").await;

            let directory = scene.latest();
            let reopen =
                |choices| Mend::reopen(&scene.client, &directory, &[], choices, &|_, _, _| {});
            let refusal = reopen(none).await.unwrap().check_undo().await.unwrap_err();
            assert!(refusal.with_advice().contains("--keep-changed"), "{refusal}");
            stops(scene.undo(&|_, _, _| {}).await, "--keep-changed");
            assert_eq!(scene.lines("a").await, changed);

            reopen(Choices { keep_changed: true, ..none }).await.unwrap().undo().await.unwrap();
            assert_eq!(scene.lines("a").await, left);
        });
    }
}

#[test]
fn retention_drops_no_moved_value_and_limits_the_new_results() {
    on_one_node(async |scene, none| {
        let now = scene.now();
        let client = &scene.client;
        ql(client, "CREATE RETENTION POLICY short ON metrics DURATION 3d REPLICATION 1").await;
        for (name, field) in [("daily", "v"), ("other", "w")] {
            ql(client, &format!("CREATE CONTINUOUS QUERY {name} ON metrics BEGIN SELECT max({field}) INTO b.{name} FROM short.m GROUP BY time(1d, {}s) END", (now - 600) % 86_400)).await;
        }
        ql(
            client,
            "CREATE SUBSCRIPTION copy ON metrics.short DESTINATIONS ALL 'http://127.0.0.1:1'",
        )
        .await;
        scene.put(&format!("m v=1 1\nm v=2 {}\nm v=3 {}", now - 70 * 3_600, now - 3_600)).await;
        let job = Job {
            policy: Some("a".into()),
            ..rewrite(Some("v"), |change| change.policy = Some("short".into()))
        };
        stops(scene.mend(&job, none).await, "--skip-expired");
        let outcome = scene.mend(&job, Choices { skip_expired: true, ..none }).await.unwrap();
        assert_eq!(
            (&*scene.lines("a").await, scene.lines("short").await.lines().count()),
            ("m v=1 1\n", 2)
        );

        // The first window has begun to expire.
        let [daily] = &outcome.advice.results[..] else { panic!("{outcome:?}") };
        assert_eq!((&*daily.name, daily.computed), ("daily", 1));
        assert_eq!(scene.lines("b").await, format!("daily max=3 {}\n", now - 87_000));
        let mend = Mend::reopen(client, &scene.latest(), &[], none, &|_, _, _| {}).await.unwrap();
        let followers = mend.followers().await.unwrap();
        assert_eq!(followers.subscriptions, ["copy"]);
        drop(mend);

        // An old value that its policy no longer accepts keeps its copy.
        ql(client, "ALTER RETENTION POLICY a ON metrics DURATION 1d SHARD DURATION 1h").await;
        assert_eq!(scene.undo(&|_, _, _| {}).await.unwrap().unwritten, 1);
        assert_eq!(scene.lines("short").await, format!("m v=2 {}\n", now - 70 * 3_600));
    });
}

#[test]
fn a_rename_passes_over_points_that_have_outlived_the_retention() {
    on_one_node(async |scene, none| {
        let now = scene.now();
        let old = now - 3_602;
        let new = now - 1_802;
        scene.put(&format!("m v=1 {old}\nm v=2 {new}")).await;
        ql(&scene.client, "ALTER RETENTION POLICY a ON metrics DURATION 1h SHARD DURATION 1h")
            .await;
        let scaling = rewrite(Some("v"), |change| change.scale = "2".parse().ok());
        stops(scene.mend(&scaling, none).await, "--skip-expired");
        assert!(scene.dry_run(&to_n()).await.notes[0].contains("outlived"));
        assert_eq!(scene.mend(&to_n(), none).await.unwrap().left, 1);
        assert_eq!(scene.lines("a").await, format!("m v=1 {old}\nn v=2 {new}\n"));
    });
}

#[test]
fn a_dry_run_shows_all_obstacles_and_its_preview() {
    on_one_node(async |scene, _| {
        let now = scene.now();
        scene.put(&format!("m v=\"1\" {}\nm v=\"off\" {now}", now - 60)).await;
        let retype = rewrite(Some("v"), |change| change.kind = Some(FieldType::Float));
        let rename = Job { field: Some("v".into()), ..to_n() };
        scene.put("m,k=1 v=\"2\" 1\nn,k=1 v=1i 1").await;
        for (job, flags) in [
            (retype, &["is being written", "--senders-stopped", "--skip-invalid"][..]),
            (rename, &["--on-conflict", "--as integer"]),
        ] {
            let preview = scene.dry_run(&job).await;
            let said = preview.check().unwrap_err().with_advice();
            assert!(flags.iter().all(|flag| said.contains(flag)), "{said}");
            assert!(!preview.examples.is_empty());
        }
    });
}

#[test]
fn many_series_share_records_and_their_recent_values_stay() {
    on_one_node(async |scene, none| {
        let now = scene.now();
        scene
            .put(
                &(1..=1_001)
                    .map(|id| format!("m,id={id} v=1 {id}\nm,id={id} v=2 {now}\n"))
                    .collect::<String>(),
            )
            .await;
        assert_eq!(scene.mend(&to_n(), none).await.unwrap().left, 1_001);
        let lines = scene.lines("a").await;
        assert!(
            lines.lines().count() == 2_002
                && lines.lines().all(|line| line.starts_with('n') == line.contains("v=1"))
        );
        assert_eq!(scene.client.admin().deletions("metrics").await.unwrap().len(), 1);
    });
}

#[test]
fn a_mend_needs_room_for_its_records() {
    on_one_node(async |scene, none| {
        let tag = "x".repeat(20_000);
        scene
            .put(
                &(1..1_800)
                    .map(|time| format!("m,k={tag} v={} {time}\n", time % 2))
                    .collect::<String>(),
            )
            .await;
        stops(scene.mend(&delete_where(None, "v = 1"), none).await, "KiB are free");
        assert_eq!(
            scene.client.preview_delete(&DeleteQuery::all("metrics")).await.unwrap()[0].values,
            1_799
        );
    });
}

#[test]
fn a_mend_waits_for_all_owners_and_their_hints() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| {
            config.hint_delivery.rate_limit = 100;
            config.hint_delivery.message_records = 1;
        });
        let (mut cluster, scene) = Scene::start(plan, 1).await;
        scene.put("m v=1 1").await;
        cluster.stop(NodeId(3)).await;
        stops(scene.mend(&to_n(), Choices::default()).await, "is down");
        for time in 2..=60 {
            scene.put(&format!("m v=1 {time}")).await;
        }
        sleep(Duration::from_secs(30)).await;
        cluster.restart(NodeId(3)).await;
        cluster.wait_up(&scene.client, &cluster.ids()).await;
        stops(scene.mend(&to_n(), Choices::default()).await, "waits for hints");
        wait_drained(&scene.client, &cluster.ids()).await;
        scene.mend(&to_n(), Choices::default()).await.unwrap();
        assert_eq!(scene.lines("a").await.matches("n v=1").count(), 60);
        cluster.finish().await;
    });
}
