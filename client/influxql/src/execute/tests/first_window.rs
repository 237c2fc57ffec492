//! `INTO` with a start relative to `now()` stores whole windows, or leaves them out and says so.

use quorate_protocol::{
    id::{GroupId, PolicyId},
    map::{DeleteReason, Tombstone},
};

use super::*;
use crate::source::{self, forward};

const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
/// 12:35 on 3 February 1970.
const NOW: i64 = 33 * DAY + 12 * HOUR + 35 * MINUTE;

/// Points in memory, with a map that a test may have changed.
struct Meter {
    memory: Memory,
    change: fn(&mut ClusterMap),
}

impl Source for Meter {
    forward!(|meter| &meter.memory => confirm, read, list, write);

    fn map(&self) -> Arc<ClusterMap> {
        let mut map = self.memory.map();
        (self.change)(Arc::make_mut(&mut map));
        map
    }
}

/// Runs a statement over a point every ten minutes since 30 January. Returns the times and the
/// values that it has stored in `t`, and its message.
async fn stored(text: &str, change: fn(&mut ClusterMap)) -> (Vec<(i64, f64)>, Option<String>) {
    let mut batch = Batch::new();
    for time in (29 * DAY..NOW).step_by(10 * MINUTE as usize) {
        batch.push(&Point::builder("m").field("v", 1.0).at(time).unwrap());
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();

    let engine = Engine::over(Arc::new(Meter { memory, change }), Limits::default());
    let context = Context { database: Some("db".into()), now: NOW, ..Context::default() };
    let run = async |text: &str| -> Vec<Chunk> {
        let statement = parse(text, &Bound::default()).expect(text).remove(0);
        engine.run(&statement, &context).try_collect().await.expect(text)
    };
    run(text).await;

    let mut rows = Vec::new();
    for chunk in run("SELECT * FROM t").await {
        for (row, time) in chunk.times.iter().flatten().enumerate() {
            rows.push((*time, chunk.columns[0].value(row).unwrap().as_f64().unwrap()));
        }
    }
    (rows, context.messages.take())
}

/// Checks the first row that each statement stores, and whether it has a message.
async fn check(change: fn(&mut ClusterMap), has_message: bool, cases: &[(&str, i64, f64)]) {
    for (text, time, value) in cases {
        let (rows, message) = stored(text, change).await;
        assert_eq!(rows.first(), Some(&(*time, *value)), "{text}");
        assert_eq!(message.is_some(), has_message, "{text}: {message:?}");
    }
}

const NINE: i64 = 33 * DAY + 9 * HOUR;

#[tokio::test]
async fn a_relative_start_moves_to_the_beginning_of_its_window() {
    for (rest, time, sum) in [
        ("time > now() - 3h GROUP BY time(1h)", NINE, 6.0),
        ("time >= now() - 3h AND time < now() GROUP BY time(1h), * fill(0)", NINE, 6.0),
        ("now() - 3h < time GROUP BY time(1h) ORDER BY time DESC", NINE, 6.0),
        ("time > now() - 3h AND time > now() - 9h AND time > 5s GROUP BY time(1h)", NINE, 6.0),
        ("a = '' AND time > now() - 3h OR a = 'b' GROUP BY time(1h)", NINE, 6.0),
        ("time > now() - 3h GROUP BY time(1h, 45m)", NINE - 15 * MINUTE, 6.0),
        ("time > now() - 3h GROUP BY time(1h, now())", NINE + 35 * MINUTE, 6.0),
        ("time > now() - 1d GROUP BY time(1d) tz('Asia/Tokyo')", 32 * DAY - 9 * HOUR, 144.0),
        ("time > now() - 1h GROUP BY time(1mo)", 31 * DAY, 364.0),
        // A fixed start is taken as written.
        ("time > 33d + 9h + 35m GROUP BY time(1h)", NINE, 2.0),
        ("time > 33d + 9h + 45m AND time > now() - 3h GROUP BY time(1h)", NINE, 1.0),
        // A total has no windows.
        ("time >= now() - 3h", NINE + 35 * MINUTE, 18.0),
    ] {
        let text = format!("SELECT sum(v) INTO t FROM m WHERE {rest}");
        check(|_| {}, false, &[(&text, time, sum)]).await;
    }

    let empty = "SELECT sum(v) INTO t FROM m WHERE time > now() - 5m AND time < now() - 10m \
                 GROUP BY time(1h)";
    assert_eq!(stored(empty, |_| {}).await, (Vec::new(), None));
}

#[tokio::test]
async fn the_window_is_whole_through_subqueries_and_for_functions_that_look_back() {
    let hours = "GROUP BY time(1h)";
    let recent = "WHERE time > now() - 3h";
    let sums = "SELECT sum(v) AS s FROM m";
    for (text, value) in [
        (format!("SELECT sum(v) INTO t FROM (SELECT v FROM m {recent}) {hours}"), 6.0),
        (format!("SELECT sum(s) INTO t FROM ({sums} {recent} GROUP BY time(20m)) {hours}"), 6.0),
        (format!("SELECT sum(s) INTO t FROM ({sums} GROUP BY time(20m)) {recent} {hours}"), 6.0),
        (format!("SELECT s * 2 INTO t FROM ({sums} {hours}) {recent}"), 12.0),
        (format!("SELECT * INTO t FROM ({sums} {recent} {hours})"), 6.0),
        // The subquery's window from 8:50 to 9:10 must not become a result for 8:00.
        (
            format!("SELECT sum(s) INTO t FROM ({sums} GROUP BY time(20m, 10m)) {recent} {hours}"),
            6.0,
        ),
        (format!("SELECT difference(sum(v)) INTO t FROM m {recent} {hours}"), 0.0),
        (format!("SELECT moving_average(sum(v), 2) INTO t FROM m {recent} {hours}"), 6.0),
        (format!("SELECT sum(v OFFSET 1d) INTO t FROM m {recent} {hours}"), 6.0),
    ] {
        check(|_| {}, false, &[(&text, NINE, value)]).await;
    }
}

#[tokio::test]
async fn a_window_that_depends_on_earlier_points_gets_them() {
    let recent = "WHERE time > now() - 3h";
    let hours = "GROUP BY time(1h, 5m)";
    let steps = "SELECT elapsed(v, 1m) AS s FROM m";
    let filled = "SELECT last(v) AS s FROM m GROUP BY time(1m) fill(previous)";
    for text in [
        format!("SELECT sum(s) INTO t FROM ({steps} {recent}) {hours}"),
        format!("SELECT sum(s) INTO t FROM ({steps}) {recent} {hours}"),
        format!("SELECT sum(s) INTO t FROM ({filled}) {recent} {hours}"),
        format!("SELECT integral(v, 1m) INTO t FROM m {recent} {hours}"),
    ] {
        check(|_| {}, false, &[(&text, NINE + 5 * MINUTE, 60.0)]).await;
    }

    // The point before 1 February is gone.
    let expired = |map: &mut ClusterMap| remove_january(map, DeleteReason::Expired);
    let days =
        format!("SELECT sum(s) INTO t FROM ({steps}) WHERE time > now() - 2d GROUP BY time(1d)");
    check(expired, true, &[(&days, 32 * DAY, 1_440.0)]).await;
}

/// Takes the groups of January out of the map, and leaves a record of each.
fn remove_january(map: &mut ClusterMap, reason: DeleteReason) {
    let policy = map.policy_mut(PolicyId(1)).unwrap();
    for group in policy.groups.extract_if(.., |group| group.end <= 31 * DAY) {
        policy.deleted.push(Tombstone {
            group: GroupId(1),
            start: group.start,
            end: group.end,
            shards: Vec::new(),
            at_ns: NOW as u64,
            reason,
        });
    }
}

/// Two days at a time, from 31 January on.
const TWO_DAYS: &str = "SELECT sum(v) INTO t FROM m WHERE time > now() - 2d GROUP BY time(2d)";

#[tokio::test]
async fn a_first_window_whose_source_has_lost_a_group_is_left_out() {
    let expired = |map: &mut ClusterMap| remove_january(map, DeleteReason::Expired);
    let deleted = |map: &mut ClusterMap| remove_january(map, DeleteReason::Asked);
    let forgotten = |map: &mut ClusterMap| {
        remove_january(map, DeleteReason::Expired);
        map.next.group = 100;
        let policy = map.policy_mut(PolicyId(1)).unwrap();
        policy.deleted.clear();
        policy.duration = 2 * DAY as u64;
    };

    let changes: [fn(&mut ClusterMap); 3] = [expired, deleted, forgotten];
    for change in changes {
        let days = "FROM m WHERE time > now() - 2d GROUP BY time(1d)";
        let difference = format!("SELECT difference(sum(v)) INTO t {days}");
        check(change, true, &[(TWO_DAYS, 32 * DAY, 220.0), (&difference, 32 * DAY, 0.0)]).await;
        check(change, false, &[(&format!("SELECT sum(v) INTO t {days}"), 31 * DAY, 144.0)]).await;
    }

    let (_, message) = stored(TWO_DAYS, expired).await;
    assert!(message.unwrap().contains("before 1970-02-02T00:00:00Z"));

    // The message advises a fixed start.
    let fixed = TWO_DAYS.replace("now() - 2d", "31d");
    assert!(matches!(stored(&fixed, expired).await, (rows, None) if rows[0].0 == 30 * DAY));
}

#[tokio::test]
async fn a_time_that_has_never_had_a_group_is_no_loss() {
    let young =
        |map: &mut ClusterMap| map.policy_mut(PolicyId(1)).unwrap().duration = 7 * DAY as u64;
    let text = "SELECT sum(v) INTO t FROM m WHERE time > now() - 4d GROUP BY time(1mo)";
    check(young, false, &[(text, 0, 288.0)]).await;

    let emptied = |map: &mut ClusterMap| remove_january(map, DeleteReason::Emptied);
    assert_eq!(stored(TWO_DAYS, emptied).await.1, None);
}
