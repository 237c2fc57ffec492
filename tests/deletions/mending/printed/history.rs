//! The commands beside results that their source no longer gives: after earlier deletions,
//! expiry and corrections by hand, with `fill(0)`, totals over series and a chain of queries.
//!
//! Invariant: a window with such a result stays as it is. Every other result is what its query
//! gives from the changed points.

mod conversions;
mod sequels;

use std::collections::BTreeMap;

use quorate_influxql::{Engine, Limits, admin::ContinuousQuery};
use quorate_tests::harness::{
    dice::Dice,
    limit::{real, soak},
    ql::{put, ql},
};

use super::{DAY, HOUR, User};

const SECOND: i64 = 1_000_000_000;
const DAYS: i64 = 5;
/// The first day has lost its morning, the second one the meter `shed`, and the third one has a
/// corrected total.
const CUT: i64 = 0;
const RETIRED: i64 = 1;
const CORRECTED: i64 = 2;
/// On this day, only the voltage of the meter `flat` was corrected.
const HALF_CORRECTED: i64 = 3;

/// A continuous query with daily windows. Its results go to the measurement with its name.
struct Daily {
    name: &'static str,
    columns: &'static str,
    fields: &'static str,
    tags: &'static str,
    fill: &'static str,
}

const QUERIES: [Daily; 3] = [
    Daily {
        name: "meters",
        columns: "sum(kwh) AS kwh, mean(volts) AS volts",
        fields: "kwh, volts",
        tags: ", meter",
        fill: "fill(0)",
    },
    Daily { name: "rooms", columns: "sum(kwh) AS kwh", fields: "kwh", tags: ", room", fill: "" },
    Daily {
        name: "total",
        columns: "sum(kwh) AS kwh, max(kwh) AS peak",
        fields: "kwh, peak",
        tags: "",
        fill: "",
    },
];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    query: &'static str,
    tag: String,
    day: i64,
    column: usize,
}

type Results = BTreeMap<Place, String>;

struct Home {
    user: User,
    /// The start of the first day, in seconds.
    start: i64,
}

impl Home {
    async fn start(seed: u64) -> Self {
        let dice = Dice::new(seed);
        let user = User::start(seed).await;
        let today = user.client.env().clock.wall_ns().cast_signed() / SECOND / DAY * DAY;
        let start = today - 7 * DAY;
        let mut home = Self { user, start };
        home.ql("CREATE DATABASE metrics WITH NAME raw;
                 CREATE RETENTION POLICY long ON metrics DURATION 10d REPLICATION 1")
            .await;

        let mut lines = String::new();
        for series in ["flat,room=north", "shed,room=north", "garage,room=south", "well,room=south"]
        {
            for time in (start..start + DAYS * DAY).step_by(6 * HOUR as usize) {
                let kwh = 1 + dice.below(99);
                lines += &format!("power,meter={series} kwh={kwh},volts=230 {time}\n");
            }
        }
        // A spike is the maximum of its day with and without the points that are lost later.
        for day in 0..DAYS {
            lines += &format!(
                "power,meter=flat,room=north kwh=9000 {}\n",
                start + day * DAY + 20 * HOUR
            );
        }
        put(&home.user.client, "raw", &lines).await.unwrap();

        for Daily { name, columns, tags, fill, .. } in &QUERIES {
            let select = format!(
                "SELECT {columns} INTO long.{name} FROM power GROUP BY time(1d){tags} {fill}"
            );
            home.downsample(name, &select, start).await;
        }
        // The first window of `periods` began before the oldest total that the policy keeps.
        let offset = (today - 15 * DAY) / DAY % 14;
        let chained = |name: &str, windows: &str| {
            format!(
                "SELECT sum(kwh) AS kwh INTO raw.{name} FROM long.total GROUP BY time({windows})"
            )
        };
        home.downsample("copies", &chained("copies", "1d"), start).await;
        home.downsample("periods", &chained("periods", &format!("14d, {offset}d")), start).await;

        let at = |day: i64, hours: i64| (start + day * DAY + hours * HOUR) * SECOND;
        let deletion = "quorate delete metrics --rp raw --measurement power";
        home.run(&format!("{deletion} --to {}", at(CUT, 11))).await;
        let day = format!("--from {} --to {}", at(RETIRED, 0), at(RETIRED, 24));
        home.run(&format!("{deletion} --tag meter=shed {day}")).await;
        let corrections = format!(
            "total kwh=5 {}\nmeters,meter=flat volts=110 {}",
            start + CORRECTED * DAY,
            start + HALF_CORRECTED * DAY
        );
        put(&home.user.client, "long", &corrections).await.unwrap();
        put(&home.user.client, "raw", &format!("copies kwh=5 {}", start + CORRECTED * DAY))
            .await
            .unwrap();
        home
    }

    async fn ql(&self, text: &str) -> String {
        ql(&self.user.client, text).await
    }

    /// Runs a command and all that it advises. Returns what they have printed.
    async fn run(&mut self, line: &str) -> String {
        self.user.seen.clear();
        assert!(self.user.follow(line, false).await, "{line}");
        self.user.seen.clone()
    }

    async fn downsample(&mut self, name: &str, select: &str, from: i64) {
        // Like an import, this also takes a query whose windows outlast its source.
        let text = format!("CREATE CONTINUOUS QUERY {name} ON metrics BEGIN {select} END");
        let query = ContinuousQuery::parse(&text).unwrap();
        let engine = Engine::new(self.user.client.clone(), Limits::default());
        let now = self.user.client.env().clock.wall_ns().cast_signed();
        engine.create_continuous_query(&query, now, None).await.unwrap();

        let times = format!("--from {} --to {}", from * SECOND, (from + DAYS * DAY) * SECOND);
        self.run(&format!("quorate cq backfill metrics {name} --overwrite {times}")).await;
    }

    async fn read(&self, statement: impl Fn(&Daily) -> String) -> Results {
        let mut results = Results::new();
        for query in &QUERIES {
            for row in self.ql(&statement(query)).await.lines() {
                let mut cells = row.split(' ');
                let tag = if query.tags.is_empty() { "" } else { cells.next().unwrap() };
                let day = (cells.next().unwrap().parse::<i64>().unwrap() - self.start) / DAY;
                for (column, value) in cells.enumerate().filter(|(_, value)| *value != "-") {
                    let place = Place { query: query.name, tag: tag.to_owned(), day, column };
                    results.insert(place, value.to_owned());
                }
            }
        }
        results
    }

    async fn stored(&self) -> Results {
        self.read(|query| format!("SELECT {} FROM long.{} GROUP BY *", query.fields, query.name))
            .await
    }

    /// The results that the points give now.
    async fn computed(&self) -> Results {
        let times = format!("time >= {}s AND time < {}s", self.start, self.start + DAYS * DAY);
        self.read(|Daily { columns, tags, .. }| {
            format!("SELECT {columns} FROM power WHERE {times} GROUP BY time(1d){tags} fill(none)")
        })
        .await
    }

    async fn check(&self, expected: &Results) {
        assert_eq!(self.stored().await, *expected);
        let totals = self.ql("SELECT kwh FROM long.total").await;
        assert_eq!(self.ql("SELECT kwh FROM raw.copies").await, totals);
    }

    /// Runs a command that changes these fields of the results with these tags, and checks all
    /// results. Returns what it has printed.
    async fn correct(&mut self, line: &str, tags: &[&str], columns: &[(&str, usize)]) -> String {
        let before = self.stored().await;
        let is_affected = |place: &Place| {
            tags.contains(&place.tag.as_str()) && columns.contains(&(place.query, place.column))
        };
        let computed = self.computed().await;
        let unmatched = before.iter().filter(|(place, value)| {
            is_affected(place) && **value != "0.0" && computed.get(place) != Some(value)
        });
        let staying: Vec<_> = unmatched.map(|(place, _)| (place.query, place.day)).collect();
        let follows =
            |place: &Place| is_affected(place) && !staying.contains(&(place.query, place.day));

        let seen = self.run(line).await;
        let mut expected = before.clone();
        expected.retain(|place, _| !follows(place));
        expected.extend(self.computed().await.into_iter().filter(|(place, _)| follows(place)));
        self.check(&expected).await;
        assert!(seen.contains("did not match its points"), "{seen}");
        seen
    }
}

/// The rest of the first line that has these words, from their start.
fn printed<'a>(seen: &'a str, words: &str) -> &'a str {
    seen[seen.find(words).expect(seen)..].lines().next().unwrap()
}

#[test]
#[ignore = "slow"]
fn the_commands_correct_what_has_changed_and_spare_all_history() {
    for seed in 0..soak(1) as u64 {
        real(async {
            let mut home = Home::start(seed).await;
            let before = home.stored().await;
            let periods = home.ql("SELECT kwh FROM raw.periods").await;
            let rewrite = "quorate rewrite metrics --rp raw --measurement power";

            let energy = [("meters", 0), ("rooms", 0), ("total", 0), ("total", 1)];
            let flat = ["flat", "north", ""];

            let spikes = "quorate delete metrics --rp raw --measurement power --where 'kwh > 6000'";
            let regroup = format!("{rewrite} --tag meter=garage --set-tag room=north");
            for (line, tags, columns) in
                [(spikes, &flat[..], &energy[..]), (&regroup, &["north", "south"], &[("rooms", 0)])]
            {
                let seen = home.correct(line, tags, columns).await;
                home.run(printed(&seen, "quorate rewrite --undo")).await;
                home.check(&before).await;
            }

            // The query does not read the new name of a field.
            let seen = home.run(&format!("{rewrite} --field volts --to-field voltage")).await;
            assert!(seen.contains("the query does not read"), "{seen}");
            home.check(&before).await;
            home.run(printed(&seen, "quorate rewrite --undo")).await;

            let line = format!("{rewrite} --tag meter=well --set-tag meter=pump");
            let seen =
                home.correct(&line, &["well", "pump"], &[("meters", 0), ("meters", 1)]).await;
            home.run(printed(&seen, "quorate rewrite --undo")).await;
            home.check(&before).await;

            // The earlier commands have left deletion records, but have lost no point.
            let line = format!("{rewrite} --tag meter=flat --field kwh --scale 10");
            let seen = home.correct(&line, &flat, &energy).await;
            assert!(seen.contains("begun to expire"), "{seen}");
            assert_eq!(home.ql("SELECT kwh FROM raw.periods").await, periods);

            home.run(printed(&seen, "quorate rewrite --undo")).await;
            home.check(&before).await;
        });
    }
}

#[test]
fn a_conversion_prints_that_of_its_results_and_their_query_goes_on() {
    real(async {
        let mut home = Home { user: User::start(0).await, start: 0 };
        home.ql("CREATE DATABASE metrics WITH NAME raw").await;
        put(&home.user.client, "raw", "heating value=21i 1").await.unwrap();
        let select = "SELECT mean(value), max(value) INTO days FROM heating GROUP BY time(1d)";
        home.downsample("daily", select, 0).await;

        let seen = home
            .run("quorate rewrite metrics --measurement heating --field value --as float")
            .await;
        assert!(seen.contains("--field max --as float") && !seen.contains("stay,"), "{seen}");

        // The drop that has converted the maxima is no deletion of results.
        put(&home.user.client, "raw", &format!("heating value=21.5 {}", DAY + 1)).await.unwrap();
        home.run("quorate cq backfill metrics daily --measurement days --to 1970-01-03").await;
        assert_eq!(home.ql("SELECT mean, max FROM days").await, "0 21.0 21.0\n86400 21.5 21.5");
    });
}

/// A database with these points, all of which lie in the first days of 1970.
async fn home_with(lines: &str) -> Home {
    let home = Home { user: User::start(0).await, start: 0 };
    home.ql("CREATE DATABASE metrics WITH NAME raw;
             CREATE RETENTION POLICY long ON metrics DURATION INF REPLICATION 1")
        .await;
    put(&home.user.client, "raw", lines).await.unwrap();
    home
}

#[test]
fn a_meter_that_moves_to_a_new_room_counts_once_in_all_queries() {
    real(async {
        let lines = "power,meter=a,room=hall kwh=4 1\npower,meter=b,room=hall kwh=40 1";
        let mut home = home_with(lines).await;
        let sum = |name, rest| format!("SELECT sum(kwh) AS kwh INTO long.{name} FROM {rest}");
        for (name, rest) in [
            ("rooms", "power GROUP BY time(1d), room"),
            ("house", "long.rooms GROUP BY time(1d)"),
            ("hall", "power WHERE room = 'hall' GROUP BY time(1d)"),
            ("attic", "power WHERE room = 'attic' GROUP BY time(1d)"),
        ] {
            home.downsample(name, &sum(name, rest), 0).await;
        }

        let rewrite = "quorate rewrite metrics --rp raw --measurement power";
        home.run(&format!("{rewrite} --tag meter=b --set-tag room=attic")).await;
        for (name, expected) in [("house", "0 44.0"), ("hall", "0 4.0"), ("attic", "0 40.0")] {
            assert_eq!(home.ql(&format!("SELECT kwh FROM long.{name}")).await, expected, "{name}");
        }
    });
}

#[test]
fn the_undo_of_a_joined_field_restores_its_results() {
    real(async {
        let mut home = home_with("air,id=a temp=20 1\nair,id=b temperature=10 1").await;
        home.downsample("days", "SELECT mean(*) INTO long.days FROM air GROUP BY time(1d)", 0)
            .await;
        let read = "SELECT mean_temperature FROM long.days";

        let join = "quorate rewrite metrics --rp raw --measurement air --field temp --to-field temperature";
        let seen = home.run(join).await;
        assert_eq!(home.ql(read).await, "0 15.0");
        home.run(printed(&seen, "quorate rewrite --undo")).await;
        assert_eq!(home.ql(read).await, "0 10.0");
    });
}

#[test]
fn results_between_many_deleted_values_stay_although_they_lack_late_points() {
    real(async {
        let hourly = |hours: Vec<i64>, value: i64, second: i64| -> String {
            hours
                .iter()
                .map(|hour| format!("power kwh={value} {}\n", hour * HOUR + second))
                .collect()
        };
        let spikes = hourly((0..30).step_by(2).collect(), 9_000, 1);
        let mut home = home_with(&(hourly((0..30).collect(), 1, 0) + &spikes)).await;
        let select = "SELECT sum(kwh) AS kwh INTO long.hours FROM power GROUP BY time(1h)";
        home.downsample("hours", select, 0).await;

        let late = hourly((1..30).step_by(2).collect(), 5, 1);
        put(&home.user.client, "raw", &late).await.unwrap();
        home.run("quorate delete metrics --rp raw --measurement power --where 'kwh > 6000'").await;
        assert_eq!(home.ql("SELECT max(kwh), count(kwh) FROM long.hours").await, "0 1.0 30");
    });
}
