use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::{Bound, Command, admin::Admin, parse_commands};

const SECOND: i64 = 1_000_000_000;
const HOUR: i64 = 3_600 * SECOND;

fn schedule(resample: &str, rest: &str) -> Result<Schedule, Error> {
    let text = format!(
        "CREATE CONTINUOUS QUERY c ON d {resample} BEGIN SELECT mean(v) INTO n FROM m {rest} END"
    );
    let Command::Admin(Admin::CreateQuery(query)) =
        parse_commands(&text, &Bound::default()).unwrap().remove(0)
    else {
        panic!("{text}")
    };
    Schedule::of(&query)
}

#[test]
fn runs_cover_what_they_cover_in_influxdb() {
    let minutes = |resample, rest, due: i64| {
        let times = schedule(resample, rest).unwrap().times(due * 60 * SECOND);
        times.start / (60 * SECOND)..times.end / (60 * SECOND)
    };
    assert_eq!(minutes("", "GROUP BY time(1h)", 480), 420..480);
    assert_eq!(minutes("", "GROUP BY time(1h, 15m)", 495), 435..495);
    assert_eq!(minutes("RESAMPLE EVERY 30m", "GROUP BY time(1h)", 510), 480..540);
    assert_eq!(minutes("RESAMPLE EVERY 30m", "GROUP BY time(1h)", 540), 480..540);
    assert_eq!(minutes("RESAMPLE FOR 1h", "GROUP BY time(30m)", 480), 420..480);
    assert_eq!(minutes("RESAMPLE EVERY 1h FOR 90m", "GROUP BY time(30m)", 540), 450..540);
    assert!(
        minutes("", "GROUP BY time(1h)", 490).is_empty(),
        "a new query waits for the end of its window"
    );
}

#[test]
fn a_day_with_a_change_of_the_clock_is_one_run() {
    let schedule = schedule("", "GROUP BY time(1d) tz('Europe/Berlin')").unwrap();
    // Noon of 31 March 2024, and of 27 October 2024.
    for (noon, hours) in [(1_711_879_200, 23), (1_730_026_800, 25)] {
        let due = schedule.next_due(noon * SECOND);
        assert_eq!(schedule.times(due), due - hours * HOUR..due);
    }
}

#[test]
fn a_daily_run_covers_all_hours_of_a_long_day() {
    let schedule = schedule("RESAMPLE EVERY 1d", "GROUP BY time(1h) tz('Europe/Berlin')").unwrap();
    let due = schedule.next_due(1_730_026_800 * SECOND);
    assert_eq!(schedule.times(due), due - 25 * HOUR..due);
}

#[test]
fn runs_cover_whole_months() {
    let at = |text: &str| {
        let time = crate::dates::parse_rfc3339(&format!("2024-{text}:00:00+09:00"));
        i64::try_from(time.unwrap()).unwrap()
    };

    for (resample, windows, now, due, start, end) in [
        ("", "1mo", "02-10T00", "03-01T00", "02-01T00", "03-01T00"),
        ("", "1mo", "03-01T00", "04-01T00", "03-01T00", "04-01T00"),
        ("", "3mo, 14d", "04-14T00", "04-15T00", "01-15T00", "04-15T00"),
        ("RESAMPLE FOR 62d", "1mo", "08-31T00", "09-01T00", "07-01T00", "09-01T00"),
        ("RESAMPLE EVERY 1h", "1mo", "03-31T22", "03-31T23", "03-01T00", "04-01T00"),
        ("RESAMPLE EVERY 1h", "1mo", "03-31T23", "04-01T00", "03-01T00", "04-01T00"),
        ("RESAMPLE EVERY 1h", "1mo", "04-01T00", "04-01T01", "04-01T00", "05-01T00"),
        ("RESAMPLE EVERY 1w", "1mo", "04-01T00", "04-04T00", "03-01T00", "05-01T00"),
    ] {
        let rest = format!("GROUP BY time({windows}) tz('Asia/Tokyo')");
        let schedule = schedule(resample, &rest).unwrap();
        let due = at(due);
        assert_eq!(schedule.next_due(at(now)), due, "{resample} {now}");
        assert_eq!(schedule.run(due, due).times, at(start)..at(end), "{resample} {now}");
    }

    for fill in ["none", "previous"] {
        let rest = format!("GROUP BY time(1mo) fill({fill}) tz('Asia/Tokyo')");
        let schedule = schedule("", &rest).unwrap();
        let months = [at("01-01T00"), at("02-01T00"), at("03-01T00"), at("04-01T00")];
        assert_eq!(schedule.affected(months[2] - 1..months[2]), months[1]..months[2]);
        let runs = schedule.runs_into(months[0]..i64::MAX, at("04-20T00"));
        let expected = months.windows(2).map(|two| two[0]..two[1]);
        assert_eq!(runs.map(|run| run.times).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
}

#[test]
fn a_late_point_affects_the_windows_that_look_back_to_it() {
    let schedule = schedule("", "GROUP BY time(1h) fill(previous, 3h)").unwrap();
    assert_eq!(schedule.affected(HOUR..HOUR + 1), HOUR..5 * HOUR);
    assert_eq!(schedule.source_range(4 * HOUR..5 * HOUR, true), HOUR..5 * HOUR);
}

#[test]
fn the_missed_runs_of_one_long_window_are_one_run() {
    let schedule = schedule("RESAMPLE EVERY 10s", "GROUP BY time(1d)").unwrap();
    let expected = Run { due: 9 * HOUR, times: 0..24 * HOUR };
    assert_eq!(schedule.run(10 * SECOND, 9 * HOUR + SECOND), expected);
}

#[test]
fn a_query_that_could_not_run_is_refused() {
    let why = |resample, rest| schedule(resample, rest).unwrap_err().to_string();
    assert!(why("", "").contains("GROUP BY time"));
    assert!(why("RESAMPLE FOR 30m", "GROUP BY time(1h)").ends_with("minimum of 1h, got 30m"));
    assert!(
        why("RESAMPLE EVERY 2h FOR 1h", "GROUP BY time(1h)").ends_with("minimum of 2h, got 1h")
    );
}

#[test]
fn a_run_must_have_the_windows_that_its_functions_need() {
    let needs = |resample: &str, select: &str| {
        let text = format!("CREATE CONTINUOUS QUERY c ON d {resample} BEGIN SELECT {select} END");
        let schedule = Schedule::of(&ContinuousQuery::parse(&text).unwrap()).unwrap();
        let span =
            |why: String| why.split_once("FOR ").unwrap().1.split(' ').next().unwrap().to_owned();
        [schedule.no_results_reason(), schedule.empty_column_reason()]
            .map(|advice| advice.map(span).unwrap_or_default())
    };
    let average = "(SELECT moving_average(mean(v), 5) AS v FROM m";
    for (resample, select, expected) in [
        ("", "moving_average(mean(v), 2) INTO n FROM m", ["", ""]),
        ("", "moving_average(mean(v), 5) INTO n FROM m", ["4h", "4h"]),
        ("RESAMPLE FOR 3h", "moving_average(mean(v), 5) INTO n FROM m", ["4h", "4h"]),
        ("RESAMPLE FOR 4h", "moving_average(mean(v), 5) INTO n FROM m", ["", ""]),
        ("", "mean(v), 2 * holt_winters(mean(v), 9, 6) INTO n FROM m", ["", "6h"]),
        ("", &format!("max(v) INTO n FROM {average})"), ["4h", "4h"]),
        ("", &format!("max(v) INTO n FROM {average} GROUP BY time(1m))"), ["", ""]),
        ("", "max(v) INTO n FROM (SELECT moving_average(v, 5) AS v FROM m)", ["", ""]),
        ("", "max(v) INTO n FROM (SELECT mean(v) AS v FROM m GROUP BY time(1d))", ["", ""]),
    ] {
        assert_eq!(needs(resample, &format!("{select} GROUP BY time(1h)")), expected, "{select}");
    }
}

#[test]
fn the_times_of_a_run_replace_those_of_the_condition() {
    let schedule =
        schedule("", "WHERE time < now() - 1w AND host = 'a' GROUP BY time(1h)").unwrap();
    let expected = "SELECT mean(v) INTO n FROM m WHERE host = 'a' AND time >= 1 AND time < 2 GROUP BY time(1h)";
    assert_eq!(schedule.statement(&(1..2)).to_string(), expected);
}

/// For each window, what the last run that wrote it has read, as far as that can change its result.
fn traces(schedule: &Schedule, runs: impl Iterator<Item = Run>) -> BTreeMap<i64, Range<i64>> {
    let mut traces = BTreeMap::new();
    for Run { times, .. } in runs {
        for start in times.clone().step_by(schedule.window_length as usize) {
            traces.insert(
                start,
                if schedule.has_independent_windows {
                    schedule.window(start)
                } else {
                    times.clone()
                },
            );
        }
    }
    traces
}

proptest! {
    #[test]
    fn runs_that_are_made_up_or_repeated_leave_what_the_scheduled_ones_leave(
        (window, every, more, offset) in (1..8_i64, 1..8_i64, 0..9_i64, 0..3_i64),
        fill in prop::sample::select(vec!["none", "linear"]),
        (first, length, late) in (100..120_i64, 0..60_i64, 100..180_i64),
    ) {
        let resample = format!("RESAMPLE EVERY {every}s FOR {}s", window.max(every) + more);
        let schedule = schedule(&resample, &format!("GROUP BY time({window}s, {offset}s) fill({fill})")).unwrap();
        let until = (first + length) * SECOND;
        let first = schedule.next_due(first * SECOND);
        let dues = |first| (first..=until).step_by((every * SECOND) as usize);
        let on_time = |first| dues(first).map(|due| Run { due, times: schedule.times(due) });
        let next = |run: &Run| Some(schedule.next_due(run.due)).filter(|due| *due <= until).map(|due| schedule.run(due, until));
        let made_up = std::iter::successors((first <= until).then(|| schedule.run(first, until)), next);
        prop_assert_eq!(traces(&schedule, made_up), traces(&schedule, on_time(first)));

        let runs: Vec<_> = on_time(first).collect();
        prop_assert!(runs.windows(2).all(|two| two[1].times.start <= two[0].times.end), "a gap");

        let windows = schedule.affected(late * SECOND..late * SECOND + 1);
        let mut expected = traces(&schedule, on_time(schedule.last_due(0)));
        for (start, read) in &expected {
            prop_assert!(!read.contains(&(late * SECOND)) || windows.contains(start));
        }
        expected.retain(|start, _| windows.contains(start));
        let mut repeated = traces(&schedule, schedule.runs_into(windows.clone(), until));
        repeated.retain(|start, _| windows.contains(start));
        prop_assert_eq!(repeated, expected);
    }
}

#[test]
fn a_number_fills_an_operand_that_lacks_its_windows() {
    for (column, fill, is_refused) in [
        ("mean(v) - moving_average(mean(v), 4)", "0", false),
        ("mean(v) - moving_average(mean(v), 4)", "null", true),
        ("2 * moving_average(mean(v), 4)", "0", true),
    ] {
        let text = format!(
            "CREATE CONTINUOUS QUERY c ON d BEGIN SELECT {column} INTO n FROM m GROUP BY time(1h) fill({fill}) END"
        );
        let schedule = Schedule::of(&ContinuousQuery::parse(&text).unwrap()).unwrap();
        assert_eq!(schedule.no_results_reason().is_some(), is_refused, "{text}");
    }
}
