//! The results of commands that follow earlier rewrites and deletions.
//!
//! Invariant: an earlier command keeps a result from being corrected only if it has taken points
//! that belong into it.

use quorate_tests::harness::{limit::real, ql::put};

use super::{DAY, Home, home_with, printed};

const REWRITE: &str = "quorate rewrite metrics --measurement power";
const DELETE_SPIKES: &str = "quorate delete metrics --measurement power --where 'kwh > 6000'";
const TWO_METERS: &str = "power,meter=a,room=hall kwh=400 1\npower,meter=b,room=hall kwh=44 1";
const SPIKE: &str = "power,meter=a,room=hall kwh=9000 2";

impl Home {
    /// Creates a daily query, whose results go to the measurement with its name.
    pub(super) async fn daily(&mut self, name: &str, columns: &str, source: &str, tags: &str) {
        let select =
            format!("SELECT {columns} INTO long.{name} FROM {source} GROUP BY time(1d){tags}");
        self.downsample(name, &select, 0).await;
    }

    /// The results of a query, as rows of tags, time and fields.
    pub(super) async fn results(&self, name: &str) -> String {
        self.ql(&format!("SELECT * FROM long.{name} GROUP BY *")).await
    }

    /// Computes the first day again under the write rule, as a gateway does for a late point.
    async fn count_late_points(&mut self, query: &str, measurement: &str) {
        let selectors = format!("--measurement {measurement} --to 1970-01-02");
        self.run(&format!("quorate cq backfill metrics {query} {selectors}")).await;
    }

    /// Runs some commands. Returns what the last one has printed.
    async fn run_all(&mut self, lines: &[&str]) -> String {
        let mut seen = String::new();
        for line in lines {
            seen = self.run(line).await;
        }
        seen
    }
}

#[test]
fn results_follow_a_scaling_and_a_deletion_through_renames() {
    real(async {
        let second_day = format!("power,meter=a,room=hall kwh=1 {}", DAY + 1);
        let mut home = home_with(&format!("{TWO_METERS}\n{SPIKE}\n{second_day}")).await;
        let select = "SELECT sum(kwh) AS sum INTO long.power FROM power GROUP BY time(1d), meter";
        home.downsample("meters", select, 0).await;
        home.daily("house", "sum(sum) AS sum", "long.power", "").await;
        put(&home.user.client, "long", &format!("power,meter=a sum=7 {DAY}")).await.unwrap();

        let rename = |old, new| format!("{REWRITE} --tag meter={old} --set-tag meter={new}");
        let scale = format!("{REWRITE} --tag meter=a --field kwh --scale 2");
        home.run_all(&[&scale, &rename("a", "c")]).await;
        assert_eq!(home.results("power").await, "b 0 44.0\nc 0 18800.0\nc 86400 7.0");

        let delete = "quorate delete metrics --rp raw --measurement power --where 'kwh > 6000'";
        home.run_all(&[delete, &rename("c", "d"), &rename("d", "e")]).await;
        assert_eq!(home.results("power").await, "b 0 44.0\ne 0 800.0\ne 86400 7.0");
        assert_eq!(home.results("house").await, "0 844.0\n86400 1.0");
    });
}

#[test]
fn a_dropped_series_keeps_a_spike_only_where_a_loss_shows() {
    real(async {
        let others = format!(
            "power,meter=a,room=hall kwh=1 {0}\npower,meter=a,room=hall kwh=9000 {1}\npower,meter=old kwh=50 {0}",
            DAY + 1,
            DAY + 2
        );
        let mut home = home_with(&format!("{TWO_METERS}\n{SPIKE}\n{others}")).await;
        home.daily("both", "max(kwh), count(kwh)", "power", "").await;
        home.daily("peak", "max(kwh)", "power", "").await;
        home.ql("DROP SERIES FROM power WHERE meter = 'old'").await;

        let seen = home.run(DELETE_SPIKES).await;
        assert_eq!(home.results("both").await, "0 2 400.0\n86400 3 9000.0");
        assert!(printed(&seen, "both: 2 results stay").contains("from 1970-01-02"));

        // A maximum alone cannot show the loss, but its spike is wrong in any case.
        assert_eq!(home.results("peak").await, "0 400.0\n86400 1.0");
    });
}

#[test]
fn a_rename_and_a_late_point_keep_no_result_from_a_scaling() {
    real(async {
        let mut home = home_with(TWO_METERS).await;
        home.daily("total", "sum(kwh), max(kwh)", "power", "").await;
        let select = "SELECT sum(kwh) AS sum INTO long.power FROM power GROUP BY time(1d), meter";
        home.downsample("meters", select, 0).await;

        home.run(&format!("{REWRITE} --tag meter=a --set-tag meter=c")).await;
        put(&home.user.client, "raw", "power,meter=c,room=hall kwh=100 5").await.unwrap();
        home.count_late_points("total", "total").await;
        home.count_late_points("meters", "power").await;
        let seen = home.run(&format!("{REWRITE} --tag meter=c --field kwh --scale 2")).await;
        assert_eq!(home.results("total").await, "0 800.0 1044.0");
        assert_eq!(home.results("power").await, "b 0 44.0\nc 0 1000.0");
        assert!(!seen.contains("because"), "{seen}");
    });
}

#[test]
fn a_rename_hides_no_earlier_loss() {
    real(async {
        let lines = "power,meter=a kwh=1 1\npower,meter=a kwh=2 2\npower,meter=a kwh=4 3";
        let mut home = home_with(lines).await;
        home.daily("total", "sum(kwh)", "power", "").await;

        // The record of the rename includes that of the deletion, which the cluster then forgets.
        let times = "--from 2000000000 --to 2000000001";
        home.run(&format!(
            "quorate delete metrics --rp raw --measurement power --tag meter=a {times}"
        ))
        .await;
        home.run(&format!("{REWRITE} --tag meter=a --set-tag meter=c")).await;
        let seen = home.run(&format!("{REWRITE} --field kwh --scale 2")).await;
        assert_eq!(home.results("total").await, "0 7.0");
        assert!(seen.contains("did not match its points"), "{seen}");
    });
}

#[test]
fn a_maximum_gets_a_sensor_back_that_was_moved_out() {
    real(async {
        let lines =
            format!("power,meter=a,room=hall kwh=4 1\npower,meter=b,room=hall kwh=44 1\n{SPIKE}");
        let mut home = home_with(&lines).await;
        home.daily("peak", "max(kwh)", "power", "").await;

        let moved = home.run(&format!("{REWRITE} --tag meter=b --to-measurement heating")).await;
        let seen = home.run(DELETE_SPIKES).await;
        assert_eq!(home.results("peak").await, "0 4.0");

        home.run(printed(&seen, "quorate rewrite --undo")).await;
        home.run(printed(&moved, "quorate rewrite --undo")).await;
        home.run(DELETE_SPIKES).await;
        assert_eq!(home.results("peak").await, "0 44.0");
    });
}

/// The sums by room, a copy of those, and their total.
async fn home_with_rooms(lines: &str) -> Home {
    let mut home = home_with(lines).await;
    home.daily("rooms", "sum(kwh) AS kwh", "power", ", room").await;
    home.daily("copies", "sum(kwh) AS kwh", "long.rooms", ", room").await;
    home.daily("house", "sum(kwh) AS kwh", "long.copies", "").await;
    home
}

async fn check_rooms(home: &Home, rooms: &str, house: &str) {
    assert_eq!(home.results("rooms").await, rooms);
    assert_eq!(home.results("copies").await, rooms);
    assert_eq!(home.results("house").await, house);
}

#[test]
fn the_undo_of_a_move_to_a_new_room_removes_its_results() {
    real(async {
        let mut home = home_with_rooms(TWO_METERS).await;
        let seen = home.run(&format!("{REWRITE} --tag meter=b --set-tag room=attic")).await;
        check_rooms(&home, "attic 0 44.0\nhall 0 400.0", "0 444.0").await;

        home.run(printed(&seen, "quorate rewrite --undo")).await;
        check_rooms(&home, "hall 0 444.0", "0 444.0").await;
    });
}

#[test]
fn a_result_goes_and_comes_back_with_its_last_points_and_history_stays() {
    real(async {
        let shed = |day| format!("power,meter=c,room=shed kwh=7000 {}", day * DAY + 1);
        let lines = [TWO_METERS.to_owned(), shed(0), shed(1), shed(2)].join("\n");
        let mut home = home_with_rooms(&lines).await;
        home.run(
            "quorate delete metrics --rp raw --measurement power --from 1970-01-02 --to 1970-01-03",
        )
        .await;
        let rooms = home.results("rooms").await;
        let house = home.results("house").await;

        let seen = home.run(&format!("{REWRITE} --tag meter=c --set-tag room=hall")).await;
        check_rooms(&home, "hall 0 7444.0\nhall 172800 7000.0\nshed 86400 7000.0", &house).await;
        home.run(printed(&seen, "quorate rewrite --undo")).await;
        check_rooms(&home, &rooms, &house).await;

        let seen = home.run(DELETE_SPIKES).await;
        check_rooms(&home, "hall 0 444.0\nshed 86400 7000.0", "0 444.0\n86400 7000.0").await;
        home.run(printed(&seen, "quorate rewrite --undo")).await;
        check_rooms(&home, &rooms, &house).await;
    });
}

#[test]
fn results_under_an_old_and_a_new_name_never_count_twice() {
    real(async {
        let mut home = home_with(TWO_METERS).await;
        home.daily("meters", "sum(kwh) AS kwh", "power", ", meter").await;
        home.daily("house", "sum(kwh) AS kwh", "long.meters", "").await;

        home.run(&format!("{REWRITE} --tag meter=b --set-tag meter=c")).await;
        let seen = home.run(&format!("{REWRITE} --tag meter=a --field kwh --scale 2")).await;
        assert_eq!(home.results("house").await, "0 844.0");
        assert!(!seen.contains("because"), "{seen}");

        // A script may still rename the results afterwards.
        home.run("quorate rewrite metrics --measurement meters --tag meter=b --set-tag meter=c")
            .await;
        assert_eq!(home.results("meters").await, "a 0 800.0\nc 0 44.0");
    });
}

#[test]
fn each_query_of_a_chain_is_computed_once() {
    real(async {
        let mut home = home_with_rooms(TWO_METERS).await;
        let seen = home.run(&format!("{REWRITE} --field kwh --scale 2")).await;
        check_rooms(&home, "hall 0 888.0", "0 888.0").await;
        assert_eq!(seen.matches(": 1 result computed again").count(), 3, "{seen}");
    });
}

/// A backfill that prunes the first three days.
fn prune(query: &str) -> String {
    format!("quorate cq backfill metrics {query} --overwrite --prune --from 0 --to 1970-01-04")
}

#[test]
fn only_a_deletion_with_times_lets_a_result_be_pruned() {
    real(async {
        let meters = ["deleted", "dropped", "renamed"];
        let mut home =
            home_with(&meters.map(|name| format!("power,meter={name} kwh=1 1")).join("\n")).await;
        home.daily("meters", "sum(kwh) AS kwh", "power", ", meter").await;
        put(&home.user.client, "long", &format!("meters,meter=deleted kwh=5 {DAY}")).await.unwrap();

        home.run(&format!("{REWRITE} --tag meter=renamed --to-measurement heating")).await;
        home.ql("DROP SERIES FROM power WHERE meter = 'dropped'").await;
        home.ql("DELETE FROM power WHERE meter = 'deleted' AND time < 3d").await;
        let seen = home.run(&prune("meters")).await;
        assert_eq!(home.results("meters").await, "deleted 86400 5.0\ndropped 0 1.0\nrenamed 0 1.0");
        assert!(
            seen.contains("keeps 1 result that") && seen.contains("keeps 2 results whose"),
            "{seen}"
        );
    });
}

#[test]
fn results_whose_source_is_gone_without_a_deletion_are_not_pruned() {
    real(async {
        let mut home = home_with(TWO_METERS).await;
        home.daily("total", "sum(kwh) AS kwh", "power", "").await;
        home.ql("ALTER RETENTION POLICY long ON metrics DEFAULT;
                 DROP RETENTION POLICY raw ON metrics;
                 CREATE RETENTION POLICY raw ON metrics DURATION INF REPLICATION 1 DEFAULT")
            .await;

        home.run(&prune("total")).await;
        assert_eq!(home.results("total").await, "0 444.0");
    });
}

#[test]
fn a_prune_spares_the_values_of_other_writers() {
    real(async {
        let mut home = home_with(&format!("{SPIKE}\ngas,meter=b kwh=4 1")).await;
        home.daily("meters", "sum(kwh) AS kwh", "power", ", meter").await;
        let select = "SELECT sum(kwh) AS kwh INTO long.meters FROM gas GROUP BY time(1d), meter";
        home.downsample("gas", select, 0).await;
        put(&home.user.client, "long", "meters,meter=a kwh=66 1800").await.unwrap();

        home.run(DELETE_SPIKES).await;
        assert_eq!(home.results("meters").await, "a 1800 66.0\nb 0 4.0");
        home.ql("DELETE FROM power WHERE time < 3d").await;
        home.run(&prune("meters")).await;
        assert_eq!(home.results("meters").await, "a 1800 66.0\nb 0 4.0");
    });
}

#[test]
fn a_prune_takes_no_rename_for_emptiness() {
    real(async {
        let second_day =
            format!("power,room=hall kwh=1 {}\npower,room=hall kwh=9000 {}", DAY, DAY + 1);
        let mut home = home_with_rooms(&format!("{SPIKE}\n{second_day}")).await;
        let rename = format!("{REWRITE} --to-measurement energy");
        home.run_all(&[DELETE_SPIKES, &rename, &prune("rooms")]).await;
        check_rooms(&home, "hall 86400 1.0", "86400 1.0").await;

        let mut home = home_with_rooms(TWO_METERS).await;
        let regroup = format!("{REWRITE} --tag meter='a|b' --set-tag room=attic");
        home.run_all(&[&regroup, &format!("{REWRITE} --field kwh --to-field energy")]).await;
        home.run(&prune("rooms")).await;
        check_rooms(&home, "attic 0 444.0", "0 444.0").await;
    });
}

#[test]
fn a_prune_reaches_the_whole_chain_and_can_be_undone() {
    real(async {
        let mut home = home_with_rooms(&format!("{TWO_METERS}\npower,room=shed kwh=5 1")).await;
        home.ql("DELETE FROM power WHERE room = 'shed' AND time < 1d").await;
        let seen = home.run(&prune("rooms")).await;
        check_rooms(&home, "hall 0 444.0", "0 444.0").await;

        home.run(printed(&seen, "quorate rewrite --undo")).await;
        check_rooms(&home, "hall 0 444.0\nshed 0 5.0", "0 449.0").await;
    });
}

#[test]
fn values_that_move_into_the_source_reach_a_total_until_that_is_undone() {
    real(async {
        let strays = "wrong,room=attic kwh=3 1\npower,room=shed energy=5 1";
        let mut home = home_with_rooms(&format!("{TWO_METERS}\n{strays}")).await;

        for (options, rooms, house) in [
            ("--measurement wrong --to-measurement power", "attic 0 3.0\nhall 0 444.0", "0 447.0"),
            (
                "--measurement power --field energy --to-field kwh",
                "hall 0 444.0\nshed 0 5.0",
                "0 449.0",
            ),
        ] {
            let seen = home.run(&format!("quorate rewrite metrics {options}")).await;
            check_rooms(&home, rooms, house).await;
            home.run(printed(&seen, "quorate rewrite --undo")).await;
            check_rooms(&home, "hall 0 444.0", "0 444.0").await;
        }
    });
}

#[test]
fn a_meter_that_moves_for_some_time_leaves_its_old_room() {
    real(async {
        let day = |day| format!("power,meter=a,room=hall kwh=4 {}", day * DAY);
        let mut home = home_with_rooms(&[day(0), day(1)].join("\n")).await;

        home.run(&format!("{REWRITE} --tag room=hall --from 1970-01-02 --set-tag room=attic"))
            .await;
        check_rooms(&home, "attic 86400 4.0\nhall 0 4.0", "0 4.0\n86400 4.0").await;
    });
}

#[test]
fn a_scaling_reaches_a_total_through_a_rename_of_the_points() {
    real(async {
        let mut home = home_with(TWO_METERS).await;
        home.daily("meters", "sum(kwh) AS kwh", "power", ", meter").await;
        home.daily("house", "sum(kwh) AS kwh", "long.meters", "").await;

        let scale = format!("{REWRITE} --tag meter=a --field kwh --scale 2");
        home.run_all(&[&scale, &format!("{REWRITE} --tag meter=a --set-tag meter=c")]).await;
        assert_eq!(home.results("house").await, "0 844.0");

        home.run(&format!("{REWRITE} --tag meter=b --set-tag meter=d --field kwh --scale 2")).await;
        assert_eq!(home.results("meters").await, "c 0 800.0\nd 0 88.0");
        assert_eq!(home.results("house").await, "0 888.0");
    });
}

#[test]
fn an_equal_mean_is_computed_again_without_a_dropped_series() {
    real(async {
        let mut home = home_with("power,meter=a kwh=20 1\npower,meter=old kwh=20 1").await;
        home.daily("usual", "mean(kwh)", "power", "").await;
        home.ql("DROP SERIES FROM power WHERE meter = 'old'").await;

        let seen = home.run(&format!("{REWRITE} --field kwh --scale 2")).await;
        assert_eq!(home.results("usual").await, "0 40.0");
        assert!(seen.contains("usual: 1 result computed again"), "{seen}");
    });
}

#[test]
fn results_that_were_renamed_apart_from_their_points_follow_a_later_scaling() {
    real(async {
        let rename = |measurement| {
            format!(
                "quorate rewrite metrics --measurement {measurement} --tag meter=a --set-tag meter=c"
            )
        };
        for order in [["power", "meters"], ["meters", "power"]] {
            let second_day = format!("power,meter=a,room=hall kwh=1 {}", DAY + 1);
            let mut home = home_with(&format!("{TWO_METERS}\n{second_day}")).await;
            home.daily("meters", "sum(kwh) AS kwh", "power", ", meter").await;
            put(&home.user.client, "long", &format!("meters,meter=a kwh=7 {DAY}")).await.unwrap();

            for measurement in order {
                home.run(&rename(measurement)).await;
            }
            put(&home.user.client, "raw", "power,meter=c,room=hall kwh=100 5").await.unwrap();
            let listed = "--from 0 --to 1970-01-02 --tag meter=c";
            home.run(&format!("quorate cq backfill metrics meters --overwrite {listed}")).await;
            let seen = home.run(&format!("{REWRITE} --tag meter=c --field kwh --scale 2")).await;

            assert_eq!(home.results("meters").await, "b 0 44.0\nc 0 1000.0\nc 86400 7.0", "{seen}");
            assert!(printed(&seen, "1 result stays").contains("from 1970-01-02"), "{seen}");
        }
    });
}

#[test]
fn a_total_keeps_values_that_move_twice() {
    real(async {
        let mut home =
            home_with_rooms("power,meter=a,room=hall kwh=400 1\npower,meter=b,room=shed kwh=44 1")
                .await;
        let move_to = |room| format!("{REWRITE} --tag meter=a --set-tag room={room}");
        home.run_all(&[&move_to("atic"), &move_to("attic")]).await;
        check_rooms(&home, "attic 0 400.0\nshed 0 44.0", "0 444.0").await;

        let mut home = home_with(TWO_METERS).await;
        home.daily("meters", "sum(kwh) AS kwh", "power", ", meter").await;
        home.daily("house", "sum(kwh) AS kwh", "long.meters", "").await;
        let rename = |old, new| format!("{REWRITE} --tag meter={old} --set-tag meter={new}");
        let scale = format!("{REWRITE} --tag meter=a --field kwh --scale 2");
        home.run_all(&[&scale, &rename("a", "c"), &rename("c", "e")]).await;
        assert_eq!(home.results("house").await, "0 844.0");

        home.run_all(&[&rename("b", "d"), &rename("d", "f")]).await;
        assert_eq!(home.results("house").await, "0 844.0");
    });
}

#[test]
fn the_results_of_a_wildcard_follow_the_name_of_their_field() {
    real(async {
        let mut home = home_with("power,meter=a kwh=4,volts=230 1").await;
        home.daily("meters", "sum(*)", "power", ", meter").await;
        let rename = |old, new| format!("{REWRITE} --field {old} --to-field {new}");
        let scale = format!("{REWRITE} --field kwh --scale 2");

        home.run_all(&[&scale, &rename("volts", "voltage"), &rename("kwh", "energy")]).await;
        let results =
            home.ql("SELECT sum_energy, sum_voltage, sum_kwh, sum_volts FROM long.meters").await;
        assert_eq!(results, "0 8.0 230.0 - -");
    });
}
