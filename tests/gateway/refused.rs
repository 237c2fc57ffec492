//! Points that the cluster refuses for good cost no other point of their request its place, and the
//! answer says why and how many they are.
//!
//! Invariant: a node refuses all points that came together because of one, so what is stored here
//! beside a bad point was sent again without it. Small requests and large ones are both sent,
//! because they take different paths.

use std::{collections::BTreeSet, net::SocketAddr, slice, time::SystemTime};

use quorate_client::write::unix_ns;
use quorate_protocol::placement::group_bounds;
use quorate_tests::harness::{
    limit::real,
    observe::{TIME_LIMIT, export, wait_for},
    process::Processes,
};

use super::{
    http::{Answer, Request, ask},
    process::{BINARY, GatewayProcess, create_database},
};

const SECOND: i64 = 1_000_000_000;
const DAY: i64 = 24 * 3600 * SECOND;
/// The length of a shard group.
const WEEK: i64 = 7 * DAY;
/// Time of the first points.
const EPOCH: i64 = 1_700_000_000 * SECOND;
/// The good points are written a second time, on a machine that may be busy.
const PATIENT: &str = "timeout_ms = 20000\n";

const SERIES: &str = "series limit of the database reached";
const FUTURE: &str = "time too far in the future";

/// One node with these settings and a database `metrics`.
async fn start(settings: &str) -> Processes {
    let cluster = Processes::start_with(BINARY, 1, settings).await;
    create_database(&cluster, "metrics").await;
    cluster
}

async fn write(gateway: SocketAddr, lines: &[String]) -> Answer {
    let request = Request::new("POST /write?db=metrics").body(lines.join("\n"));
    ask(gateway, &request).await.unwrap()
}

/// Fails unless an answer says that so many points were refused, and why.
fn check_refusal(answer: &Answer, reason: &str, points: usize) {
    let status = answer.status;
    let error = answer.error();
    assert_eq!(status, 400, "{error}");
    assert!(error.starts_with(&format!("partial write: {reason}")), "{error}");
    assert!(error.ends_with(&format!(" dropped={points}")), "{error}");
}

/// Fails unless a read finds these lines and no others.
pub async fn check_stored(cluster: &Processes, lines: &BTreeSet<String>) {
    let client = cluster.client().await;
    let found = export(&client, "metrics", None).await.unwrap();
    let found: BTreeSet<String> = found.lines().map(str::to_owned).collect();
    let [lost, invented] = [lines.difference(&found), found.difference(lines)].map(Iterator::count);
    let first = lines.symmetric_difference(&found).next();
    assert_eq!((lost, invented), (0, 0), "lost and invented points, such as {first:?}");
    client.close().await;
}

/// A point of one of many series.
fn point(host: usize, n: usize) -> String {
    format!("cpu,host=h{host} n={n}i {}", EPOCH + n as i64)
}

/// Writes one series after the other until the cluster takes no more; the lines that it has taken.
async fn fill(gateway: SocketAddr) -> BTreeSet<String> {
    let mut taken = BTreeSet::new();
    let last = wait_for("the limit", TIME_LIMIT, async || {
        let next = point(taken.len(), taken.len());
        let answer = write(gateway, slice::from_ref(&next)).await;
        if answer.status != 204 {
            return Ok(answer);
        }
        taken.insert(next);
        Err("one more was taken".to_owned())
    })
    .await;
    check_refusal(&last, SERIES, 1);
    taken
}

#[test]
fn a_series_beyond_the_limit_costs_no_known_one_its_points() {
    real(async {
        let cluster = start("[shard]\nmax_series_per_database = 4\nfold_age_ms = 50\n").await;
        let gateway = GatewayProcess::narrow(&cluster, PATIENT).await;
        let mut stored = fill(gateway.addr()).await;
        let known = stored.len();
        // Few points take the path of small requests, many do not.
        for (first, count) in [(10_000, 6), (20_000, 1_000)] {
            let good = (first..first + count).map(|n| point(n % known, n));
            let mut lines: Vec<String> = good.collect();
            stored.extend(lines.iter().cloned());
            lines.insert(count / 2, point(known, first));
            lines.push(point(known + 1, first));
            let answer = write(gateway.addr(), &lines).await;
            check_refusal(&answer, SERIES, 2);
            for host in [known, known + 1] {
                let named = format!("'cpu,host=h{host}'");
                assert!(answer.error().contains(&named), "{}", answer.error());
            }
        }
        check_stored(&cluster, &stored).await;
    });
}

#[test]
fn many_series_beyond_the_limit_cost_no_known_one_its_points() {
    const NEW: usize = 120;
    real(async {
        let cluster = start("[shard]\nmax_series_per_database = 4\nfold_age_ms = 50\n").await;
        let gateway = GatewayProcess::narrow(&cluster, PATIENT).await;
        let mut stored = fill(gateway.addr()).await;
        let known = stored.len();
        let pair = |n| [point(n % known, 10_000 + n), point(known + n, 10_000)];
        let lines: Vec<String> = (0..NEW).flat_map(pair).collect();
        stored.extend(lines.iter().step_by(2).cloned());
        check_refusal(&write(gateway.addr(), &lines).await, SERIES, NEW);
        check_stored(&cluster, &stored).await;
    });
}

fn at(time: i64) -> String {
    format!("cpu n=1i {time}")
}

/// A cluster that takes no points behind some time. That lies in the middle of a shard group:
/// points on both sides of it go to one shard.
async fn start_with_last_time() -> (Processes, i64) {
    let now = unix_ns(SystemTime::now());
    let last = group_bounds(now + 2 * WEEK, WEEK.unsigned_abs()).0 + WEEK / 2;
    (start(&format!("future_limit_s = {}\n", (last - now) / SECOND)).await, last)
}

#[test]
fn lines_that_are_not_utf8_are_refused_and_cost_no_other_its_place() {
    real(async {
        let cluster = start("").await;
        let gateway = GatewayProcess::narrow(&cluster, PATIENT).await;
        let good = at(EPOCH);
        let latin1 = [&b"enc,ort=M\xfcnchen v=1 5\n"[..], good.as_bytes()].concat();
        // A byte-order mark does not turn the wrong byte into a replacement character.
        let marked = ["\u{feff}".as_bytes(), &latin1[..]].concat();
        for body in [latin1, marked] {
            let request = Request::new("POST /write?db=metrics").body(body);
            let answer = ask(gateway.addr(), &request).await.unwrap();
            let error = answer.error();
            assert_eq!(answer.status, 400, "{error}");
            assert!(error.starts_with("partial write: unable to parse 'enc"), "{error}");
            assert!(error.ends_with("': not UTF-8 dropped=0"), "{error}");
        }
        check_stored(&cluster, &BTreeSet::from([good])).await;
    });
}

#[test]
fn a_new_group_that_reaches_into_the_future_is_made_for_the_points_before_that() {
    real(async {
        let (cluster, last) = start_with_last_time().await;
        let gateway = GatewayProcess::narrow(&cluster, PATIENT).await;
        let beyond = at(last + DAY);
        let near = at(last - DAY);
        let answer = write(gateway.addr(), &[beyond, near.clone()]).await;
        check_refusal(&answer, FUTURE, 1);
        check_stored(&cluster, &BTreeSet::from([near])).await;
    });
}

#[test]
fn a_time_too_far_in_the_future_costs_no_other_point_its_place() {
    real(async {
        let (cluster, last) = start_with_last_time().await;
        let near = last - DAY;
        let beyond = last + DAY;
        // The year 2200, for which there is no group.
        let far = 7_258_118_400 * SECOND;
        let gateway = GatewayProcess::narrow(&cluster, PATIENT).await;
        // Their group is there.
        let first = at(near + 10);
        let answer = write(gateway.addr(), slice::from_ref(&first)).await;
        assert_eq!(answer.status, 204, "{}", answer.text());

        // One that needs a new group, too.
        let good = [at(near), at(EPOCH - 52 * WEEK)];
        let bad = [at(beyond), at(far)];
        let answer = write(gateway.addr(), &[&bad[..], &good].concat()).await;
        check_refusal(&answer, FUTURE, 2);
        assert!(answer.error().contains(&format!("{far} ns")), "{}", answer.error());
        check_stored(&cluster, &[first].into_iter().chain(good).collect()).await;
    });
}
