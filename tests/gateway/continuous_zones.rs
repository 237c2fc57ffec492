//! Continuous queries whose target has results from other rules of their time zone.
//!
//! Invariant: no test depends on a real change of rules. The old results are stored as a gateway
//! with other rules would have stored them, or by a query of a neighbouring zone.

use std::ops::Range;

use quorate_client::{WriteOptions, write::LineOptions};
use quorate_influxql::continuous::Query;
use quorate_protocol::definition::Edit;
use quorate_rewrite::{Backfill, Choices, Job, Mend, Overwritten, Roots};
use quorate_tests::harness::limit::{real, simulated};
use tempfile::TempDir;

use super::{
    downsampling::{Scene, pass},
    process::start_cluster,
};

const SECOND: i64 = 1_000_000_000;
const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;

fn statement(resample: &str, length: &str) -> String {
    format!(
        "CREATE CONTINUOUS QUERY c ON metrics {resample} BEGIN SELECT sum(v) AS v INTO \
         metrics.long.sums FROM metrics.\"default\".m GROUP BY time({length}), * \
         tz('America/Phoenix') END"
    )
}

/// The starts of the last windows in seconds, oldest first. The last window is open.
fn starts<const N: usize>(scene: &Scene, text: &str) -> [i64; N] {
    let schedule = Query::parse(text).unwrap().schedule;
    let mut time = scene.now().cast_signed() * SECOND;
    let mut starts = [0; N];
    for start in starts.iter_mut().rev() {
        *start = schedule.window(time).start / SECOND;
        time = *start * SECOND - 1;
    }
    starts
}

/// Stores results with the mark of the only query.
async fn put_own(scene: &Scene, results: &[(i64, i64)]) {
    pass(1).await;
    let known = scene.client.admin().definitions().await.unwrap();
    let query = Query::parse(&known.queries().next().unwrap().text).unwrap();
    let mut options = WriteOptions::default().retention_policy("long");
    options.version = Some(query.version_from(known.now_ns));

    let lines = results.iter().map(|(time, value)| format!("sums v={value}i {}\n", time * SECOND));
    let lines: String = lines.collect();
    scene.client.write_lines("metrics", lines, &LineOptions::from(&options)).await.unwrap();
}

async fn put_points(scene: &Scene, times: &[i64]) {
    let lines: String = times.iter().map(|time| format!("m v=1i {time}\n")).collect();
    scene.put("default", &lines).await;
}

/// The times in seconds and the values of the results without tags.
async fn results(scene: &Scene) -> Vec<(i64, i64)> {
    let rows = scene.ql("SELECT v FROM long.sums WHERE h = ''").await;
    let pairs = rows.lines().map(|row| row.split_once(' ').expect(row));
    let parse = |text: &str| text.parse::<i64>().expect(text);
    pairs.map(|(time, value)| (parse(time), parse(value))).collect()
}

/// Overwrites the results of the newest query.
async fn overwrite(scene: &Scene, times: Range<i64>) -> Overwritten {
    let known = scene.client.admin().definitions().await.unwrap();
    let backfill = Backfill {
        query: known.queries().max_by_key(|query| query.id).unwrap().id,
        measurements: Vec::new(),
        tags: Vec::new(),
        fields: Vec::new(),
        prunes: false,
    };
    let times = times.start * SECOND..times.end * SECOND;
    let job = Job { times, backfill: Some(backfill), ..Job::all("metrics") };

    let dir = TempDir::new().unwrap();
    let roots = Roots { chosen: dir.path().to_owned(), usual: Vec::new() };
    let progress = |_, _, _| {};
    let mut run =
        Mend::open(&scene.client, job, &roots, Choices::default(), &progress).await.unwrap();
    run.survey_backfill().await.unwrap();
    run.apply_backfill().await.unwrap()
}

#[test]
fn an_overwrite_leaves_out_the_windows_whose_source_has_old_results_of_another_day() {
    simulated(async {
        let mut scene = Scene::start(7629).await;
        scene.stop_gateways().await;
        let text = statement("", "1d");
        scene.ql(&text).await;
        let [early, before, old, moved, today] = starts(&scene, &text);
        put_own(&scene, &[(early, 1), (before, 2), (old - HOUR, 3), (moved, 4)]).await;

        let select = "SELECT sum(v) AS v INTO long.total FROM long.sums GROUP BY time(1d)";
        scene.create("total", &format!("{select} tz('America/Phoenix')")).await;
        let done = overwrite(&scene, early..today).await;
        assert_eq!(done.misaligned, Some(before * SECOND..moved * SECOND));
        assert_eq!(scene.ql("SELECT v FROM long.total").await, format!("{early} 1\n{moved} 4"));
        scene.finish().await;
    });
}

#[test]
fn only_an_overwrite_moves_an_old_result_and_only_if_its_source_is_complete() {
    simulated(async {
        let mut scene = Scene::start(7621).await;
        for (length, shift) in
            [("1d", HOUR), ("1d", -HOUR), ("6h", -HOUR), ("2h", HOUR), ("1w", HOUR), ("1mo", -HOUR)]
        {
            scene.stop_gateways().await;
            let text = statement("RESAMPLE EVERY 20s", length);
            scene.ql(&text).await;
            let [lost, plain, twice, missing, _] = starts(&scene, &text);
            let now = scene.now().cast_signed();

            // Gateways with both rules have taken turns, and one window has lost a point.
            let old = [(lost + shift, 50), (plain + shift, 51), (twice + shift, 52)];
            let mut expected = [&old[..], &[(twice, 1)]].concat();
            put_points(&scene, &[lost + 1, lost + 2, plain + 1, twice + 1, missing + 1]).await;
            put_own(&scene, &expected).await;
            scene.ql(&format!("DELETE FROM m WHERE time = {}s", lost + 1)).await;

            scene.add_gateway(0).await;
            scene.backfill("c", lost.cast_unsigned()).await;
            expected.push((missing, 1));
            expected.sort_unstable();
            assert_eq!(results(&scene).await, expected, "{length} by {shift}");

            let done = overwrite(&scene, lost..now).await;
            let tally = done.outcome.tally;
            let counts = (tally.added, tally.replaced, tally.incomplete, done.pruned);
            assert_eq!(counts, (0, 1, 1, 1), "{length} by {shift}");
            let moved = [old[0], (plain, 1), (twice, 1), (missing, 1)];
            assert_eq!(results(&scene).await, moved, "{length} by {shift}");

            scene.ql("DROP DATABASE metrics; CREATE DATABASE metrics WITH NAME \"default\"").await;
            scene.ql("CREATE RETENTION POLICY long ON metrics DURATION INF REPLICATION 1").await;
        }
        scene.finish().await;
    });
}

#[test]
fn scheduled_runs_and_late_points_add_no_second_result_and_finish_an_open_one() {
    for (resample, shift) in [("FOR 3d", HOUR), ("FOR 3d", -HOUR), ("", HOUR)] {
        simulated(async {
            let mut scene = Scene::start(7622).await;
            scene.stop_gateways().await;
            let text = statement(&format!("RESAMPLE EVERY 20s {resample}"), "1d");
            let [yesterday, today] = starts(&scene, &text);
            define(&scene, &text, scene.now().cast_signed() - 60, yesterday - DAY).await;
            put_points(&scene, &[yesterday + 1, today + 1, today + 2]).await;

            // The result of yesterday is younger than its window.
            put_own(&scene, &[(yesterday + shift, 50), (today + shift, 1)]).await;
            scene.add_gateway(0).await;
            pass(30).await;
            assert_eq!(results(&scene).await, [(yesterday + shift, 50), (today + shift, 2)]);

            put_points(&scene, &[today - 1, today + 3]).await;
            pass(70).await;
            assert_eq!(results(&scene).await, [(yesterday + shift, 50), (today + shift, 3)]);
            let state = scene.state("c").await;
            assert!(state["why_left_alone"].to_string().contains("time zone"), "{state}");
            scene.finish().await;
        });
    }
}

/// Stores a query with these times, in seconds, for its first run and its first window.
async fn define(scene: &Scene, text: &str, due: i64, from: i64) {
    let edit = Edit::CreateQuery {
        database: "metrics".to_owned(),
        name: "c".to_owned(),
        text: text.to_owned(),
        due: due * SECOND,
        from: from * SECOND,
    };
    scene.client.admin().define(edit).await.unwrap();
}

#[test]
fn a_run_that_was_due_on_an_old_boundary_still_computes_its_day() {
    simulated(async {
        let mut scene = Scene::start(7623).await;
        scene.stop_gateways().await;
        let text = statement("", "1d");
        let [first, second, _, _] = starts(&scene, &text);
        put_points(&scene, &[first + 2 * HOUR, second + 1]).await;
        define(&scene, &text, second + HOUR, first + HOUR).await;

        scene.add_gateway(0).await;
        pass(30).await;
        assert_eq!(results(&scene).await, [(first, 1), (second, 1)]);
        scene.finish().await;
    });
}

#[test]
fn a_point_that_changes_its_day_counts_once_and_other_writers_keep_their_values() {
    for shift in [HOUR, -HOUR] {
        simulated(async {
            let scene = Scene::start(7624).await;
            let text = statement("", "1d");
            scene.ql(&text).await;
            let [_, day, _, _, today] = starts(&scene, &text);

            // The point lies between the old boundary and the new one.
            let (old, new) = if shift > 0 { (day - DAY, day) } else { (day, day - DAY) };
            put_points(&scene, &[day + shift / 2]).await;
            put_own(&scene, &[(old + shift, 1)]).await;

            let hours = (-3..4).map(|hour| format!("sums,h=a v=9i {}\n", day + hour * HOUR + 900));
            scene.put("long", &hours.collect::<String>()).await;
            scene.put("default", &format!("m,h=a v=2i {}", day + 1)).await;

            assert_eq!(overwrite(&scene, day - DAY..today).await.pruned, 1);
            assert_eq!(results(&scene).await, [(new, 1)]);
            let others = scene.values("SELECT v FROM long.sums WHERE h = 'a'").await.unwrap();
            assert_eq!(others, "9 9 9 2 9 9 9 9");
            scene.finish().await;
        });
    }
}

/// The command of the manual, for results that lie an hour late in one series and an hour early in
/// another.
#[test]
fn the_advised_backfill_moves_the_results_and_its_undo_brings_them_back() {
    const ADVICE: &str =
        "cq backfill metrics daily --overwrite --from 2026-11-01T07:00:00Z --to now";
    /// Midnight of 2026-11-02 in Phoenix.
    const MIDNIGHT: i64 = 1_793_602_800;
    assert!(include_str!("../../docs/concepts/late-points.md").contains(ADVICE));

    real(async {
        let cluster = start_cluster(1).await;
        let run = async |words: &[&str]| {
            let ended = cluster.quorate(words).await;
            assert_eq!(ended.code, Some(0), "{}", ended.stderr);
            ended.stdout + &ended.stderr
        };
        let stored =
            async || cluster.quorate(&["query", "metrics", "days", "--format", "lp"]).await.stdout;
        let select = |condition: &str, zone: &str| {
            format!(
                "SELECT sum(v) AS v INTO days FROM m {condition} GROUP BY time(1d), * tz('{zone}')"
            )
        };

        let mut set_up = String::new();
        let mut right = String::new();
        for host in ["a", "b"] {
            for (day, value) in [(MIDNIGHT, 24), (MIDNIGHT + DAY, 123)] {
                for time in [day + 60, day + 12 * HOUR, day + DAY - 60] {
                    set_up += &format!("INSERT m,h={host} v={value} {}\n", time * SECOND);
                }
                right += &format!("days,h={host} v={} {}\n", 3 * value, day * SECOND);
            }
        }
        for (host, zone, shift) in [("a", "Pacific/Pitcairn", HOUR), ("b", "America/Regina", -HOUR)]
        {
            let from = MIDNIGHT + shift;
            let times = format!("time >= {from}s AND time < {}s", from + 2 * DAY);
            set_up += &(select(&format!("WHERE h = '{host}' AND {times}"), zone) + ";\n");
        }
        let query = select("", "America/Phoenix");
        set_up += &format!("CREATE CONTINUOUS QUERY daily ON metrics BEGIN {query} END");
        run(&["ql", "metrics", &set_up]).await;
        let old = stored().await;
        assert_eq!(old.lines().count(), 4, "{old}");

        let save_in = format!("--save-in={}", cluster.root().display());
        let advice: Vec<_> = ADVICE.split(' ').chain(["--yes", save_in.as_str()]).collect();
        let said = run(&advice).await;
        assert!(said.contains("replace 4 results and add 0"), "{said}");
        assert!(said.contains("0 results added, 4 replaced"), "{said}");
        assert_eq!(stored().await, right);

        let (_, undo) = said.split_once("to undo this:\n  quorate ").expect(&said);
        let (undo, _) = undo.split_once(" --connect").expect(undo);
        run(&undo.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(stored().await, old);

        // The restored results are still known as old ones.
        let said = run(&["cq", "backfill", "metrics", "daily", "--field", "v"]).await;
        assert!(said.contains("left out 4 results") && said.contains("time zone"), "{said}");
        assert_eq!(stored().await, old);
        run(&advice).await;
        assert_eq!(stored().await, right);
    });
}
