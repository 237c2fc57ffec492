//! The walks of [`crate::steps`]: their sizes, their data, and the requests that are measured at
//! each size.
//!
//! `benches/growth/README.md` says whose thresholds each walk crosses. A walk takes every step
//! between its ends, so it also crosses the thresholds that depend on memory or on the lengths of
//! names.
//!
//! Invariants: a size is at most a tenth above the one before, or one above it. Every read says how
//! many rows its answer must have, so that no case is fast because it did nothing.

use std::{
    iter::{once, successors},
    ops::Range,
};

use crate::{
    Outcome,
    cases::{DAY, START, list},
    prometheus,
};

/// The bodies of write requests, in line protocol with times in seconds.
pub type Writes = Box<dyn Iterator<Item = String>>;

pub enum Request {
    /// A statement, and the rows of its answer.
    Query(String, u64),
    /// A body, and the samples of its answer.
    RemoteRead(Vec<u8>, u64),
    Write(String),
    RemoteWrite(Vec<u8>),
}

pub struct Case {
    pub name: &'static str,
    pub request: fn(size: u64) -> Outcome<Request>,
}

pub enum Data {
    /// The data of all sizes is loaded and compacted first. A request chooses its size by times or
    /// by names.
    Stored(fn(sizes: &[u64]) -> Writes),
    /// Each step adds to the data, and the nodes fold it only when it gets too large.
    Fresh(fn(added: Range<u64>) -> Writes),
    /// Each step adds to the data, and the nodes fold it at once. The cost of a write includes its
    /// folds.
    Folded(fn(added: Range<u64>) -> Writes),
}

pub struct Walk {
    pub name: &'static str,
    /// The first size, and a bound for the last.
    pub from: u64,
    pub to: u64,
    pub data: Data,
    pub cases: &'static [Case],
}

impl Walk {
    pub fn sizes(&self) -> Vec<u64> {
        tenths(self.from).take_while(|size| *size <= self.to).collect::<Vec<_>>()
    }
}

pub const WALKS: [Walk; 18] = [
    Walk { name: "shards", from: 3, to: 290, data: Data::Stored(shards), cases: SHARDS },
    Walk {
        name: "written-shards",
        from: 5,
        to: 80,
        data: Data::Folded(first_points),
        cases: WRITTEN_SHARDS,
    },
    Walk { name: "series", from: 20, to: 8_000, data: Data::Stored(series), cases: SERIES },
    Walk { name: "listed-series", from: 20, to: 6_000, data: Data::Stored(listed), cases: LISTED },
    Walk { name: "long-lists", from: 500, to: 4_000, data: Data::Stored(pods), cases: LONG_LISTS },
    Walk {
        name: "fresh-series",
        from: 20,
        to: 5_000,
        data: Data::Fresh(fresh_series),
        cases: FRESH_SERIES,
    },
    Walk {
        name: "idle-series",
        from: 50,
        to: 3_000,
        data: Data::Folded(idle_series),
        cases: IDLE_SERIES,
    },
    Walk { name: "fields", from: 20, to: 1_600, data: Data::Stored(fields), cases: FIELDS },
    Walk { name: "windows", from: 100, to: 12_000, data: Data::Stored(windows), cases: WINDOWS },
    Walk {
        name: "one-series",
        from: 40_000,
        to: 330_000,
        data: Data::Stored(one_series),
        cases: ONE_SERIES,
    },
    Walk { name: "rows", from: 500, to: 5_000, data: Data::Stored(rows), cases: ROWS },
    Walk {
        name: "long-series",
        from: 3,
        to: 24,
        data: Data::Stored(long_series),
        cases: LONG_SERIES,
    },
    Walk {
        name: "measurements",
        from: FEWEST,
        to: 800,
        data: Data::Stored(measurements),
        cases: MEASUREMENTS,
    },
    Walk {
        name: "measurement-series",
        from: 10,
        to: 400,
        data: Data::Stored(measurement_series),
        cases: MEASUREMENT_SERIES,
    },
    Walk {
        name: "other-measurements",
        from: 60,
        to: 440,
        data: Data::Folded(other_measurements),
        cases: OTHER_MEASUREMENTS,
    },
    Walk { name: "writes", from: 10, to: 1_500, data: Data::Fresh(small_writes), cases: WRITES },
    Walk {
        name: "lines",
        from: 20,
        to: 6_000,
        data: Data::Fresh(|_| Box::new(std::iter::empty())),
        cases: LINES,
    },
    // The gateway's cache of series becomes full on the way, at 256 MiB.
    Walk {
        name: "remote-series",
        from: 6_000,
        to: 100_000,
        data: Data::Fresh(|_| Box::new(std::iter::empty())),
        cases: &[REMOTE_WRITE],
    },
];

/// A case of InfluxQL: its name, the variable for the size, the rows of the answer, and the
/// arguments of `format!`.
macro_rules! query {
    ($name:literal, $size:pat => $rows:expr, $($text:tt)+) => {
        Case { name: $name, request: |$size| Ok(Request::Query(format!($($text)+), $rows)) }
    };
}

fn tenths(from: u64) -> impl Iterator<Item = u64> {
    successors(Some(from), |size| Some(size + (size / 10).max(1)))
}

fn largest(sizes: &[u64]) -> u64 {
    sizes.last().copied().unwrap_or_default()
}

/// The condition for so many seconds from the start.
fn first(seconds: u64) -> String {
    format!("time >= {START}s AND time < {}s", START + seconds)
}

fn remote_read(pattern: &str, seconds: u64, samples: u64) -> Outcome<Request> {
    Ok(Request::RemoteRead(prometheus::read(pattern, START, START + seconds)?, samples))
}

/// The lines of some hosts of a measurement, at each of some seconds from the start.
fn lines(name: &str, hosts: Range<u64>, seconds: impl Iterator<Item = u64>) -> String {
    let line = |second: u64, host: u64| {
        let rack = host % 4;
        let value = (host + second) % 97;
        format!("{name},host=h{host},rack=r{rack} value={value} {}\n", START + second)
    };
    seconds.flat_map(|second| hosts.clone().map(move |host| line(second, host))).collect()
}

/// Each day has two points of 40 hosts in `m`, of 2 hosts in each of 17 small measurements, and of
/// 10 hosts that exist only on that day in `churn`.
fn shards(sizes: &[u64]) -> Writes {
    Box::new((0..largest(sizes)).map(|day| {
        let times = || (0..2).map(|at| day * DAY + at * DAY / 2);
        let small = list(0..17, "", |number| lines(&format!("s{number}"), 0..2, times()));
        lines("m", 0..40, times()) + &small + &lines("churn", 10 * day..10 * (day + 1), times())
    }))
}

const SHARDS: &[Case] = &[
    query!("mean", n => 2 * n, "SELECT mean(value) FROM m WHERE {} GROUP BY time(12h)", first(n * DAY)),
    query!("mean by *", n => 40 * n, "SELECT mean(value) FROM m WHERE {} GROUP BY time(1d), *", first(n * DAY)),
    query!("median", n => n, "SELECT median(value) FROM m WHERE {} GROUP BY time(1d)", first(n * DAY)),
    query!("rows of a host", n => 2 * n, "SELECT value FROM m WHERE host = 'h1' AND {}", first(n * DAY)),
    query!("rows by *", n => 20 * n, "SELECT value FROM churn WHERE {} GROUP BY *", first(n * DAY)),
    query!("newest row", n => 1, "SELECT * FROM m WHERE {} ORDER BY time DESC LIMIT 1", first(n * DAY)),
    query!("last(*) by *", n => 40, "SELECT last(*) FROM m WHERE {} GROUP BY *", first(n * DAY)),
    query!("SHOW SERIES", n => 10 * n, "SHOW SERIES FROM churn WHERE {}", first(n * DAY)),
    query!("SHOW TAG VALUES", n => 40, "SHOW TAG VALUES FROM m WITH KEY = host WHERE {}", first(n * DAY)),
    query!("mean of 17 measurements", n => 34 * n, "SELECT mean(value) FROM /^s/ WHERE {} GROUP BY time(12h)", first(n * DAY)),
    query!("last of 17 measurements", n => 17, "SELECT last(value) FROM /^s/ WHERE {}", first(n * DAY)),
    Case { name: "remote read", request: |n| remote_read("m", n * DAY, 80 * n) },
];

/// Each day gets its shard before the writes that are measured.
fn first_points(days: Range<u64>) -> Writes {
    Box::new(days.map(|day| lines("m", 0..10, once(day * DAY))))
}

const WRITTEN_SHARDS: &[Case] = &[Case {
    name: "points of each day",
    request: |n| Ok(Request::Write(lines("m", 0..10, (0..n).map(|day| day * DAY + n)))),
}];

/// Each size has a measurement with two points of so many hosts.
fn series(sizes: &[u64]) -> Writes {
    Box::new(Vec::from(sizes).into_iter().map(|n| lines(&format!("m{n}"), 0..n, 0..2)))
}

const SERIES: &[Case] = &[
    query!("mean by rack", n => 8, "SELECT mean(value) FROM m{n} WHERE {} GROUP BY time(1s), rack", first(2)),
    query!("mean by *", n => 20 * n, "SELECT mean(value) FROM m{n} WHERE {} GROUP BY time(1s), *", first(20)),
    query!("rows", n => 2 * n, "SELECT * FROM m{n}"),
    query!("newest row", n => 1, "SELECT * FROM m{n} ORDER BY time DESC LIMIT 1"),
    query!("last(*) by host", n => n, "SELECT last(*) FROM m{n} GROUP BY host"),
    query!("SLIMIT", n => 10, "SELECT max(value) FROM m{n} GROUP BY * SLIMIT 10"),
    query!("SHOW SERIES", n => n, "SHOW SERIES FROM m{n}"),
    query!("SHOW TAG VALUES", n => n, "SHOW TAG VALUES FROM m{n} WITH KEY = host"),
    Case { name: "remote read", request: |n| remote_read(&format!("m{n}"), 2, 2 * n) },
];

/// One measurement has twice the hosts that the longest condition lists.
fn listed(sizes: &[u64]) -> Writes {
    let hosts = 2 * largest(sizes);
    Box::new((0..4).map(move |second| lines("m", 0..hosts, second..second + 1)))
}

/// The condition that Grafana makes of a variable with so many values.
fn pattern(hosts: u64) -> String {
    format!("host =~ /^({})$/", list(0..hosts, "|", |host| format!("h{host}")))
}

const LISTED: &[Case] = &[
    query!("mean of a pattern", n => 1, "SELECT mean(value) FROM m WHERE {}", pattern(n)),
    query!("mean of OR", n => 1, "SELECT mean(value) FROM m WHERE {}", list(0..n, " OR ", |host| format!("host='h{host}'"))),
    query!("last by host", n => n, "SELECT last(value) FROM m WHERE {} GROUP BY host", pattern(n)),
    query!("newest row", n => 1, "SELECT * FROM m WHERE {} ORDER BY time DESC LIMIT 1", pattern(n)),
    query!("SHOW TAG VALUES", n => 4, "SHOW TAG VALUES FROM m WITH KEY = rack WHERE {}", pattern(n)),
];

/// Names of this length fill the parts of a list with few series.
fn pod(number: u64) -> String {
    format!("p{number:059}")
}

/// Both measurements have three times the pods that the longest condition lists. In `containers`,
/// each pod has ten series.
fn pods(sizes: &[u64]) -> Writes {
    let count = 3 * largest(sizes);
    let line = |at: u64, second| format!("m,pod={},rack=r{} value=1 {second}\n", pod(at), at % 4);
    let plain = (START..START + 4).map(move |second| list(0..count, "", |at| line(at, second)));
    let container = |at, id: u64| format!("containers,id=c{id},pod={} value=1 {START}\n", pod(at));
    Box::new(plain.chain((0..10).map(move |id| list(0..count, "", |at| container(at, id)))))
}

fn some_pods(count: u64) -> String {
    list(0..count, " OR ", |number| format!("pod='{}'", pod(number)))
}

const LONG_LISTS: &[Case] = &[
    query!("mean", n => 1, "SELECT mean(value) FROM m WHERE {}", some_pods(n)),
    query!("last by pod", n => n, "SELECT last(value) FROM m WHERE {} GROUP BY pod", some_pods(n)),
    query!("newest row", n => 1, "SELECT * FROM m WHERE {} ORDER BY time DESC LIMIT 1", some_pods(n)),
    query!("SHOW SERIES", n => n, "SHOW SERIES FROM m WHERE {}", some_pods(n)),
    query!("mean by container", n => 10 * n, "SELECT mean(value) FROM containers WHERE {} GROUP BY *", some_pods(n)),
    query!("SHOW SERIES of containers", n => 10 * n, "SHOW SERIES FROM containers WHERE {}", some_pods(n)),
];

fn fresh_series(added: Range<u64>) -> Writes {
    Box::new((0..2).map(move |second| lines("m", added.clone(), second..second + 1)))
}

const FRESH_SERIES: &[Case] = &[
    query!("mean by rack", _ => 4, "SELECT mean(value) FROM m GROUP BY rack"),
    query!("rows of a host", _ => 2, "SELECT * FROM m WHERE host = 'h1'"),
    query!("last(*) by *", n => n, "SELECT last(*) FROM m GROUP BY *"),
    query!("SHOW TAG VALUES", n => n, "SHOW TAG VALUES FROM m WITH KEY = host"),
];

/// Twenty hosts have a point in each of 1,000 seconds. The others have a point only in the first
/// second.
fn idle_series(added: Range<u64>) -> Writes {
    let active = lines("m", added.start..added.end.min(20), 1..1_000);
    Box::new(once(active + &lines("m", added, 0..1)))
}

const IDLE_SERIES: &[Case] = &[
    query!("sum", _ => 1, "SELECT sum(value) FROM m WHERE time > {}s", START + 700),
    query!("last of a rack", _ => 5, "SELECT last(value) FROM m WHERE rack = 'r1' AND time > {}s GROUP BY host", START + 700),
];

fn wide_line(name: &str, fields: Range<u64>, second: u64) -> String {
    let values = list(fields, ",", |field| format!("f{field}={}", (field + second) % 97));
    format!("{name},host=h0 {values} {}\n", START + second)
}

/// Each size has a measurement with 40 rows of all its fields, and one with a row for each field.
fn fields(sizes: &[u64]) -> Writes {
    Box::new(Vec::from(sizes).into_iter().flat_map(|n| {
        let dense = list(0..40, "", |second| wide_line(&format!("m{n}"), 0..n, second));
        [dense, list(0..n, "", |at| wide_line(&format!("sparse{n}"), at..at + 1, at))]
    }))
}

const FIELDS: &[Case] = &[
    query!("mean(*)", n => 1, "SELECT mean(*) FROM m{n}"),
    query!("last(*)", n => 1, "SELECT last(*) FROM m{n}"),
    query!("rows", n => 40, "SELECT * FROM m{n}"),
    query!("rows of a field", n => 40, "SELECT f1 FROM m{n}"),
    query!("newest row", n => 1, "SELECT * FROM m{n} ORDER BY time DESC LIMIT 1"),
    query!("sparse last(*)", n => 1, "SELECT last(*) FROM sparse{n}"),
    query!("sparse newest row", n => 1, "SELECT * FROM sparse{n} ORDER BY time DESC LIMIT 1"),
    query!("SHOW FIELD KEYS", n => n, "SHOW FIELD KEYS FROM m{n}"),
];

/// Twenty hosts have a point in every second.
fn windows(sizes: &[u64]) -> Writes {
    let end = largest(sizes);
    Box::new((0..end).step_by(500).map(move |at| lines("m", 0..20, at..end.min(at + 500))))
}

/// The first seconds, in so many windows.
fn divided(seconds: u64, windows: u64) -> String {
    let every = (seconds * 1_000_000).div_ceil(windows);
    format!("{} GROUP BY time({every}u, {}u)", first(seconds), START * 1_000_000 % every)
}

const WINDOWS: &[Case] = &[
    query!("mean", n => n, "SELECT mean(value) FROM m WHERE {} GROUP BY time(1s)", first(n)),
    query!("mean by *", n => 20 * n, "SELECT mean(value) FROM m WHERE {} GROUP BY time(1s), *", first(n)),
    query!("mean of all rows", n => n, "SELECT mean(value) FROM m WHERE {}", divided(12_000, n)),
    query!("median", n => n, "SELECT median(value) FROM m WHERE {} GROUP BY time(1s)", first(n)),
    query!(
        "sum of a subquery", n => n,
        "SELECT sum(max) FROM (SELECT max(value) FROM m GROUP BY time(1s), host) WHERE {} GROUP BY time(1s)", first(n)
    ),
    query!("rows", n => 20 * n, "SELECT value FROM m WHERE {}", first(n)),
    Case { name: "remote read", request: |n| remote_read("m", n, 20 * n) },
];

/// One host has a point in each second, so a scan can divide only its times.
fn one_series(sizes: &[u64]) -> Writes {
    let end = largest(sizes);
    Box::new((0..end).step_by(5_000).map(move |at| lines("m", 0..1, at..end.min(at + 5_000))))
}

const ONE_SERIES: &[Case] = &[
    query!(
        "sum of a subquery", n => 1,
        "SELECT sum(max) FROM (SELECT max(value) FROM m GROUP BY time(1s)) WHERE {}", first(n)
    ),
    query!(
        "sum of medians", n => 1,
        "SELECT sum(median) FROM (SELECT median(value) FROM m GROUP BY time(4s)) WHERE {}", first(n)
    ),
    query!("integral", n => 1, "SELECT integral(value) FROM m WHERE {}", first(n)),
];

/// Each size has a measurement in which four hosts have so many rows on each day of a week.
fn rows(sizes: &[u64]) -> Writes {
    let days = Vec::from(sizes).into_iter().flat_map(|n| (0..7).map(move |day| (n, day * DAY)));
    Box::new(days.map(|(n, start)| lines(&format!("m{n}"), 0..4, start..start + n)))
}

const ROWS: &[Case] = &[
    query!("rows", n => 28 * n, "SELECT value FROM m{n} WHERE {}", first(7 * DAY)),
    query!("median", n => 7, "SELECT median(value) FROM m{n} WHERE {} GROUP BY time(1d)", first(7 * DAY)),
    Case { name: "remote read", request: |n| remote_read(&format!("m{n}"), 7 * DAY, 28 * n) },
];

/// The rows of a long series, which needs a second piece at either size of memory.
const LONG: u64 = 20_000;

/// The keys take 400 bytes, so that about twenty of them fill a request for second pieces.
fn long_series(sizes: &[u64]) -> Writes {
    let name = format!("m,comment={}", "x".repeat(375));
    let pieces =
        (0..largest(sizes)).flat_map(|host| (0..LONG).step_by(2_000).map(move |at| (host, at)));
    Box::new(pieces.map(move |(host, at)| lines(&name, host..host + 1, at..at + 2_000)))
}

const LONG_SERIES: &[Case] =
    &[query!("median", n => n, "SELECT median(value) FROM m WHERE {} GROUP BY host", pattern(n))];

/// The first size of the walk over measurements.
const FEWEST: u64 = 10;

/// A measurement has two points of four hosts. Its name begins with the least size that includes
/// it, so the names of one size are neighbours.
fn measurements(sizes: &[u64]) -> Writes {
    let steps = [0].into_iter().chain(Vec::from(sizes)).zip(Vec::from(sizes));
    Box::new(
        steps.map(|(from, to)| {
            list(from..to, "", |at| lines(&format!("m{to:04}_{at}"), 0..4, 0..2))
        }),
    )
}

/// The pattern for the names of so many measurements.
fn names(count: u64) -> String {
    let sizes = tenths(FEWEST).take_while(|size| *size <= count);
    format!("m({})_.*", sizes.map(|size| format!("{size:04}")).collect::<Vec<_>>().join("|"))
}

const MEASUREMENTS: &[Case] = &[
    query!("mean", n => 2 * n, "SELECT mean(value) FROM /{}/ WHERE {} GROUP BY time(1s)", names(n), first(2)),
    query!("rows", n => 8 * n, "SELECT * FROM /{}/", names(n)),
    query!("newest row", n => n, "SELECT * FROM /{}/ ORDER BY time DESC LIMIT 1", names(n)),
    query!("last(*) by *", n => 4 * n, "SELECT last(*) FROM /{}/ GROUP BY *", names(n)),
    query!("SHOW SERIES", n => 4 * n, "SHOW SERIES FROM /{}/", names(n)),
    query!("SHOW TAG VALUES", n => 4 * n, "SHOW TAG VALUES FROM /{}/ WITH KEY = host", names(n)),
    Case { name: "remote read", request: |n| remote_read(&names(n), 2, 8 * n) },
];

/// Each size has 20 measurements with two points of so many hosts. They share reads until their
/// keys get too many.
fn measurement_series(sizes: &[u64]) -> Writes {
    let one = |n| list(0..20, "", |at| lines(&format!("m{n}_{at}"), 0..n, 0..2));
    Box::new(Vec::from(sizes).into_iter().map(one))
}

const MEASUREMENT_SERIES: &[Case] = &[
    query!("mean", n => 20, "SELECT mean(value) FROM /^m{n}_/"),
    query!("rows of a host", n => 40, "SELECT * FROM /^m{n}_/ WHERE host = 'h1'"),
    query!("SHOW TAG VALUES", n => 80, "SHOW TAG VALUES FROM /^m{n}_/ WITH KEY = rack"),
];

/// Each of 100 shards has so many measurements that no case reads. Only the first shard has `rare`.
fn other_measurements(added: Range<u64>) -> Writes {
    let others =
        list(added, "", |at| lines(&format!("m{at}"), 0..1, (0..100).map(|day| day * DAY)));
    Box::new(once(others + &lines("rare", 0..1, 0..1)))
}

const OTHER_MEASUREMENTS: &[Case] = &[
    query!("mean", _ => 1, "SELECT mean(value) FROM rare"),
    query!("newest row", _ => 1, "SELECT * FROM rare ORDER BY time DESC LIMIT 1"),
    query!("SHOW SERIES", _ => 1, "SHOW SERIES FROM rare LIMIT 1"),
];

/// Each write has one point of 50 hosts.
fn small_writes(added: Range<u64>) -> Writes {
    Box::new(added.map(|second| lines("m", 0..50, second..second + 1)))
}

const WRITES: &[Case] = &[
    query!("mean by rack", _ => 4, "SELECT mean(value) FROM m GROUP BY rack"),
    query!("rows of a host", n => n, "SELECT * FROM m WHERE host = 'h1'"),
    query!("newest row", _ => 1, "SELECT * FROM m ORDER BY time DESC LIMIT 1"),
    query!("last(*) by *", _ => 50, "SELECT last(*) FROM m GROUP BY *"),
    query!("SHOW SERIES", _ => 50, "SHOW SERIES"),
];

/// Each size writes at times of its own. Only its first run brings new series and fields.
const LINES: &[Case] = &[
    Case {
        name: "a series in each line",
        request: |n| Ok(Request::Write(lines("m", 0..n, n..n + 1))),
    },
    Case {
        name: "one series",
        request: |n| Ok(Request::Write(lines(&format!("one{n}"), 0..1, 0..n))),
    },
    Case {
        name: "a field in each line",
        request: |n| {
            Ok(Request::Write(list(0..n, "", |at| wide_line("sparse", at..at + 1, n + at))))
        },
    },
    REMOTE_WRITE,
];

const REMOTE_WRITE: Case = Case {
    name: "remote write",
    request: |n| Ok(Request::RemoteWrite(prometheus::write(n, START + n)?)),
};
