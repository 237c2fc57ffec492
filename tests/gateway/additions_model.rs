//! Three nodes answer random statements with the additions to InfluxQL as a simple model does.
//!
//! Invariant: the model computes each answer from the points, with a calendar of its own. It moves
//! points forward by their offset, whereas the engine moves ranges back.

use std::collections::{BTreeMap, BTreeSet};

use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    dice::Dice,
    limit::{simulated, soak},
    ql::{put, ql, try_ql},
};

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
/// The start of 2024, in seconds. All points lie in its first five months.
const NEW_YEAR: i64 = 1_704_067_200;
/// The days of the year before each month, and one month of 2023 before those.
const MONTHS: [i64; 8] = [-31, 0, 31, 60, 91, 121, 152, 182];

/// The time of a result that `fill(previous)` finds before the range.
const BEFORE: i64 = 0;

/// A name, the seconds by which the clock is ahead of UTC in winter, and when it is set forward by
/// an hour.
#[derive(Clone, Copy)]
struct Zone(&'static str, i64, i64);

const ZONES: [Zone; 4] = [
    Zone("UTC", 0, i64::MAX),
    Zone("Asia/Kolkata", 5 * HOUR + 1_800, i64::MAX),
    Zone("Europe/Berlin", HOUR, NEW_YEAR + 90 * DAY + HOUR),
    Zone("America/New_York", -5 * HOUR, NEW_YEAR + 69 * DAY + 7 * HOUR),
];

impl Zone {
    /// The seconds since the local New Year that the clock shows at a time.
    fn local(self, time: i64) -> i64 {
        let Self(_, ahead, change) = self;
        time - NEW_YEAR + ahead + if time >= change { HOUR } else { 0 }
    }

    fn instant(self, local: i64) -> i64 {
        let Self(_, ahead, change) = self;
        let winter = local + NEW_YEAR - ahead;
        if winter >= change { winter - HOUR } else { winter }
    }
}

/// The position in [`MONTHS`] of the month of a local time, and the seconds since its start.
fn month_of(local: i64) -> (usize, i64) {
    let month = MONTHS.iter().rposition(|days| days * DAY <= local).unwrap();
    (month, local - MONTHS[month] * DAY)
}

struct Point {
    measurement: &'static str,
    host: String,
    time: i64,
    value: f64,
}

/// Integers in `a`, and quarters in `b`, so that sums are exact. Each has a host that the other
/// lacks.
fn points(dice: &Dice) -> Vec<Point> {
    let mut points = Vec::new();
    for step in 0..900 {
        let time = NEW_YEAR + step * 4 * HOUR + dice.below(4 * HOUR as u64) as i64;
        let (measurement, first_host, divisor) = dice.one(&[("a", 0, 1.0), ("b", 1, 4.0)]).unwrap();
        let host = format!("h{}", first_host + dice.below(3));
        points.push(Point { measurement, host, time, value: dice.below(100) as f64 / divisor });
    }
    points
}

/// A condition, and whether it holds for a point at a local time.
type Condition = (&'static str, fn(&Point, i64) -> bool);

const CONDITIONS: [Condition; 5] = [
    ("v > 15", |point, _| point.value > 15.0),
    ("host != 'h1'", |point, _| point.host != "h1"),
    ("date_part('hour', time) >= 9", |_, local| local.rem_euclid(DAY) >= 9 * HOUR),
    // 2024 began on a Monday.
    ("(date_part('isodow', time) < 6 OR host = 'h2')", |point, local| {
        local.div_euclid(DAY).rem_euclid(7) < 5 || point.host == "h2"
    }),
    ("CASE WHEN host = 'h2' THEN 0 ELSE v END < 60", |point, _| {
        point.host == "h2" || point.value < 60.0
    }),
];

#[derive(Clone, Copy, PartialEq)]
enum Windows {
    None,
    Hours(i64),
    Months,
}

struct Call {
    function: &'static str,
    other_measurement: bool,
    condition: Option<Condition>,
    /// In months if the windows are, and otherwise in hours.
    offset: i64,
    /// Whether the call has `IGNORING host`.
    ignores_host: bool,
    /// Set if the call has `fill(previous)`: the hours that it looks before the range.
    fill: Option<i64>,
}

impl Call {
    fn draw(dice: &Dice, functions: &[&'static str], windows: Windows) -> Self {
        let offsets: &[i64] = match windows {
            Windows::Months => &[0, 1, -1],
            _ => &[0, 0, 168, 24, 5, -48],
        };
        let offset = dice.one(offsets).unwrap();
        let fills: &[Option<i64>] = match windows {
            Windows::None => &[None],
            Windows::Months if offset != 0 => &[None, Some(0)],
            _ => &[None, None, None, Some(0), Some(20), Some(200)],
        };
        Self {
            function: dice.one(functions).unwrap(),
            other_measurement: dice.below(3) == 0,
            condition: dice.one(&CONDITIONS).filter(|_| dice.below(2) == 0),
            offset,
            ignores_host: dice.below(4) == 0,
            fill: dice.one(fills).unwrap(),
        }
    }

    fn text(&self, windows: Windows) -> String {
        let from = if self.other_measurement { " FROM b" } else { "" };
        let condition = self.condition.map(|(text, _)| format!(" WHERE {text}"));
        let unit = if windows == Windows::Months { "mo" } else { "h" };
        let offset = (self.offset != 0).then(|| format!(" OFFSET {}{unit}", self.offset));
        let [condition, offset] = [condition, offset].map(Option::unwrap_or_default);
        let ignoring = if self.ignores_host { " IGNORING host" } else { "" };
        let fill = match self.fill {
            None => String::new(),
            Some(0) => " fill(previous)".to_owned(),
            Some(hours) => format!(" fill(previous, {hours}h)"),
        };
        format!("{}(v{from}{condition}{offset}{ignoring}{fill})", self.function)
    }

    /// The result for values in order of time.
    fn reduce(&self, mut values: Vec<f64>) -> f64 {
        if self.function != "median" {
            return reduce(self.function, &values);
        }
        values.sort_by(f64::total_cmp);
        f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
    }
}

fn reduce(function: &str, values: &[f64]) -> f64 {
    match function {
        "count" => values.len() as f64,
        "sum" => values.iter().sum(),
        "mean" => values.iter().sum::<f64>() / values.len() as f64,
        "max" => values.iter().copied().fold(f64::MIN, f64::max),
        "min" => values.iter().copied().fold(f64::MAX, f64::min),
        "first" => values[0],
        _ => values[values.len() - 1],
    }
}

/// A time, and the values of the columns.
type Row = (i64, Vec<Option<f64>>);

struct Statement {
    calls: [Call; 2],
    zone: Zone,
    windows: Windows,
    /// The range, on the local clock.
    start: i64,
    end: i64,
    condition: Option<Condition>,
    by_host: bool,
    fill: &'static str,
    /// The function of the first column that ranks the series, and whether it descends.
    ranking: Option<(&'static str, bool)>,
}

impl Statement {
    fn draw(dice: &Dice) -> Self {
        let all = [Windows::None, Windows::Hours(6), Windows::Hours(24), Windows::Months];
        let windows = dice.one(&all).unwrap();

        // The days lie around both changes of the clock. Every month has them, and no change skips
        // these hours.
        let hour = || dice.one(&[0, 0, 5, 12, 23]).unwrap() * HOUR;
        let (first_day, last_day) = match windows {
            Windows::Months => (31 + dice.below(2) * 9, 91 + dice.below(2) * 14),
            _ => {
                let first = dice.one(&[64, 85]).unwrap() + dice.below(6);
                (first, first + 2 + dice.below(12))
            }
        };

        let ranking = (dice.one(&["max", "min", "first", "last"]).unwrap(), dice.below(2) == 0);
        Self {
            calls: [
                Call::draw(dice, &["sum", "max", "last", "median", "count"], windows),
                Call::draw(dice, &["sum", "mean", "count"], windows),
            ],
            zone: dice.one(&ZONES).unwrap(),
            windows,
            start: first_day as i64 * DAY + hour(),
            end: last_day as i64 * DAY + hour(),
            condition: dice.one(&CONDITIONS).filter(|_| dice.below(3) == 0),
            by_host: dice.below(3) > 0,
            fill: dice.one(&["null", "none", "previous", "7"]).unwrap(),
            ranking: (dice.below(3) == 0).then_some(ranking),
        }
    }

    fn columns(&self) -> [String; 4] {
        let [one, other] = self.calls.each_ref().map(|call| call.text(self.windows));
        [
            format!("{one} AS one"),
            format!("{one} - {other}"),
            format!("coalesce({one}, {other}, -1)"),
            format!(
                "CASE WHEN {other} > 20 THEN {one} WHEN {one} >= 0 THEN date_part('hour', time) END"
            ),
        ]
    }

    fn text(&self) -> String {
        self.selecting(&self.columns().join(", "))
    }

    /// A statement that reads one column from a subquery. The subquery's second column is null in
    /// empty windows, and keeps both calls and an addition in it.
    fn as_subquery(&self, column: usize) -> String {
        let [one, other] = self.calls.each_ref().map(|call| call.text(self.windows));
        let chosen = self.columns()[column].replace(" AS one", "");
        let inner =
            self.selecting(&format!("{chosen} AS x, CASE WHEN false THEN {one} + {other} END"));
        format!("SELECT x FROM ({inner}) {}", if self.by_host { "GROUP BY host" } else { "" })
    }

    fn selecting(&self, columns: &str) -> String {
        let [start, end] = [self.start, self.end].map(|local| self.zone.instant(local));
        let condition = self.condition.map_or("true", |(text, _)| text);

        let mut dimensions = match self.windows {
            Windows::None => Vec::new(),
            Windows::Hours(hours) => vec![format!("time({hours}h)")],
            Windows::Months => vec!["time(1mo)".to_owned()],
        };
        if self.by_host {
            dimensions.push("host".to_owned());
        }
        let groups = if dimensions.is_empty() { "" } else { "GROUP BY" };

        let ranking = self.ranking.map_or_else(String::new, |(function, descends)| {
            let direction = if descends { "DESC" } else { "ASC" };
            format!("ORDER BY {function}(one) {direction} SLIMIT 2")
        });
        format!(
            "SELECT {columns} FROM a WHERE {condition} AND time >= {start}s AND time < {end}s \
             {groups} {} fill({}) {ranking} tz('{}')",
            dimensions.join(", "),
            self.fill,
            self.zone.0
        )
    }

    /// The start of the window that has a local time.
    fn window(&self, local: i64) -> i64 {
        self.zone.instant(match self.windows {
            Windows::None => self.start,
            Windows::Hours(hours) => local - local.rem_euclid(hours * HOUR),
            Windows::Months => MONTHS[month_of(local).0] * DAY,
        })
    }

    /// The window in which a call counts a point at this time, if that is within the range.
    fn window_of(&self, call: &Call, time: i64) -> Option<i64> {
        let local = self.zone.local(time);
        if self.windows == Windows::Months {
            let (month, within) = month_of(local);
            let month = month.checked_add_signed(call.offset as isize)?;
            let range = month_of(self.start)..month_of(self.end);
            return range.contains(&(month, within)).then(|| self.window(MONTHS[month] * DAY));
        }

        let moved = match self.windows {
            Windows::Hours(24) if call.offset % 24 == 0 => local + call.offset * HOUR,
            _ => self.zone.local(time + call.offset * HOUR),
        };
        (self.start..self.end).contains(&moved).then(|| self.window(moved))
    }

    /// The window of a point that lies before the range, within the reach of the call's `fill()`.
    fn earlier_window_of(&self, call: &Call, time: i64) -> Option<i64> {
        let follows_calendar = self.windows == Windows::Hours(24) && call.offset % 24 == 0;
        let (start, moved) = if follows_calendar {
            (
                self.zone.instant(self.start - call.offset * HOUR),
                self.zone.local(time) + call.offset * HOUR,
            )
        } else {
            (
                self.zone.instant(self.start) - call.offset * HOUR,
                self.zone.local(time + call.offset * HOUR),
            )
        };
        (start - call.fill? * HOUR..start).contains(&time).then(|| self.window(moved))
    }

    /// Whether `IGNORING` cannot drop the statement's condition, which tests more than the host.
    fn is_refused(&self) -> bool {
        let mixes = |(text, _): Condition| text.contains("host") && !text.starts_with("host");
        self.calls.iter().any(|call| call.ignores_host) && self.condition.is_some_and(mixes)
    }

    /// Whether the statement's `date_part` would hide values that a call repeats for the other.
    fn hides_values(&self) -> bool {
        let are_all_filled = self.calls.iter().all(|call| call.fill.is_some());
        let is_hidden = |call: &Call| {
            let repeats = if call.other_measurement {
                call.fill.is_some() || self.fill == "previous"
            } else {
                call.fill.is_some() && !are_all_filled
            };
            repeats && self.condition.is_some_and(|(text, _)| text.contains("date_part"))
        };
        self.calls.iter().any(is_hidden)
    }

    /// The results of a call, by host and window. The last one before the range has the time
    /// [`BEFORE`].
    fn results(&self, call: &Call, points: &[Point]) -> BTreeMap<String, BTreeMap<i64, f64>> {
        let measurement = if call.other_measurement { "b" } else { "a" };
        let shared =
            self.condition.filter(|(text, _)| !(call.ignores_host && text.contains("host")));
        let mut cells = BTreeMap::<(String, bool, i64), Vec<f64>>::new();
        for point in points.iter().filter(|point| point.measurement == measurement) {
            let mut conditions = shared.iter().chain(&call.condition);
            let within = self.window_of(call, point.time);
            if conditions.all(|(_, holds)| holds(point, self.zone.local(point.time)))
                && let Some(window) = within.or_else(|| self.earlier_window_of(call, point.time))
            {
                let is_grouped = self.by_host && !call.ignores_host;
                let host = if is_grouped { point.host.clone() } else { String::new() };
                cells.entry((host, within.is_some(), window)).or_default().push(point.value);
            }
        }

        let mut results = BTreeMap::<String, BTreeMap<i64, f64>>::new();
        for ((host, is_within, window), values) in cells {
            let time = if is_within { window } else { BEFORE };
            results.entry(host).or_default().insert(time, call.reduce(values));
        }
        results
    }

    /// The rows of a series, given the results of each call that has any in it.
    fn rows(&self, results: [Option<&BTreeMap<i64, f64>>; 2]) -> Vec<Row> {
        let own_value = |call: usize, time: i64| {
            let (at, value) = results[call]?.range(..=time).next_back()?;
            (*at == time || self.calls[call].fill.is_some()).then_some(*value)
        };

        let mut times: BTreeSet<i64> =
            (self.start..self.end).step_by(HOUR as usize).map(|at| self.window(at)).collect();
        if self.fill == "none" {
            times.retain(|time| own_value(0, *time).or(own_value(1, *time)).is_some());
        }

        let value = |call: usize, time: i64| {
            let own = results[call];
            own_value(call, time).or(match self.fill {
                "7" => Some(7.0),
                "previous" => own.and_then(|own| Some(*own.range(..time).next_back()?.1)),
                "null" if own.is_some() && self.calls[call].function == "count" => Some(0.0),
                _ => None,
            })
        };

        let row = |time: i64| {
            let one = value(0, time);
            let other = value(1, time);
            let hour = (self.zone.local(time).rem_euclid(DAY) / HOUR) as f64;
            let chosen = if other > Some(20.0) { one } else { one.map(|_| hour) };
            let difference = one.zip(other).map(|(one, other)| one - other);
            (time, vec![one, difference, one.or(other).or(Some(-1.0)), chosen])
        };
        times.into_iter().map(row).collect()
    }

    fn expected(&self, points: &[Point]) -> Vec<(String, Row)> {
        let results = self.calls.each_ref().map(|call| self.results(call, points));
        let making = [0, 1].into_iter().filter(|call| !self.calls[*call].ignores_host);
        let hosts: BTreeSet<_> = making.flat_map(|call| results[call].keys()).collect();
        let rows_of = |host: &str| {
            let group = |call: usize| if self.calls[call].ignores_host { "" } else { host };
            self.rows([0, 1].map(|call| results[call].get(group(call))))
        };
        let mut series: Vec<_> = hosts.into_iter().map(|host| (host, rows_of(host))).collect();

        if let Some((function, descends)) = self.ranking {
            let rank = |rows: &[Row]| {
                let values: Vec<_> = rows.iter().filter_map(|(_, values)| values[0]).collect();
                match values[..] {
                    [] => f64::INFINITY,
                    _ if descends => -reduce(function, &values),
                    _ => reduce(function, &values),
                }
            };
            series.sort_by(|(_, one), (_, other)| rank(one).total_cmp(&rank(other)));
            series.truncate(2);
        }

        let with_host = |(host, rows): (&String, Vec<Row>)| {
            rows.into_iter().map(|row| (host.clone(), row)).collect::<Vec<_>>()
        };
        series.into_iter().flat_map(with_host).collect()
    }

    fn parse(&self, line: &str) -> (String, Row) {
        let mut cells = line.split(' ');
        let host = if self.by_host { cells.next().unwrap() } else { "" };
        let time = cells.next().unwrap().parse().unwrap();
        (host.to_owned(), (time, cells.map(|cell| cell.parse().ok()).collect()))
    }
}

/// The values of one column that are not null, each with its host and its time.
fn values(rows: Vec<(String, Row)>, column: usize) -> Vec<(String, i64, f64)> {
    rows.into_iter()
        .filter_map(|(host, (time, cells))| Some((host, time, cells[column]?)))
        .collect()
}

#[test]
fn three_nodes_answer_the_additions_as_the_model_does() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(Plan::of(3), 1).await;
        let client = cluster.client().await;
        ql(&client, "CREATE DATABASE metrics WITH SHARD DURATION 6w NAME p").await;

        let points = points(&Dice::new(0));
        let line = |Point { measurement, host, time, value }: &Point| {
            let suffix = if *measurement == "a" { "i" } else { "" };
            format!("{measurement},host={host} v={value}{suffix} {time}\n")
        };
        put(&client, "p", &points.iter().map(line).collect::<String>()).await.unwrap();

        let mut rows = 0;
        for seed in 1..=soak(150) as u64 {
            let statement = Statement::draw(&Dice::new(seed));
            let text = statement.text();
            if statement.is_refused() {
                let error = try_ql(&client, &text).await.expect_err(&text);
                assert!(error.contains("IGNORING cannot drop"), "{text}: {error}");
                continue;
            }
            if statement.calls.iter().all(|call| call.ignores_host) {
                let error = try_ql(&client, &text).await.expect_err(&text);
                assert!(error.contains("creates no series"), "{text}: {error}");
                continue;
            }
            if statement.hides_values() {
                let error = try_ql(&client, &text).await.expect_err(&text);
                assert!(error.contains("would miss a value"), "{text}: {error}");
                continue;
            }

            let rows_of = async |text: &str| -> Vec<_> {
                ql(&client, text).await.lines().map(|line| statement.parse(line)).collect()
            };
            let expected = statement.expected(&points);
            assert_eq!(rows_of(&text).await, expected, "{text}");
            rows += expected.len();

            // As a subquery, one column has the same values. It may lack the rows without one.
            if statement.ranking.is_none() && statement.windows != Windows::None && seed % 2 == 0 {
                let column = seed as usize / 2 % 4;
                let text = statement.as_subquery(column);
                assert_eq!(values(rows_of(&text).await, 0), values(expected, column), "{text}");
            }
        }
        assert!(rows > 1_000, "{rows} rows");
        cluster.finish().await;
    });
}
