//! The shard groups that a history gets when it arrives over HTTP.

use quorate_client::Client;
use quorate_gateway::GatewayConfig;
use quorate_protocol::growth::WEEK;
use quorate_tests::harness::{
    limit::simulated,
    load::EPOCH,
    ql::{ql, try_ql_in},
};

use super::{
    distance::{gateway, one_node},
    http::{Request, ask},
};

const DAY: i64 = 86_400_000_000_000;
const DAYS: i64 = 26 * 7;
const SENSORS: i64 = 10;

fn line(sensor: i64, day: i64) -> String {
    format!("home,sensor=s{sensor} v=1 {}\n", EPOCH - (DAYS + 30 - day) * DAY)
}

/// The length of each group of a database, in weeks.
fn weeks(client: &Client, database: &str) -> Vec<u64> {
    let map = client.map();
    let policy = map.database_named(database).unwrap().policy_named(None).unwrap();
    policy.groups.iter().map(|group| group.end.abs_diff(group.start) / WEEK).collect()
}

#[test]
fn only_a_history_in_the_order_of_time_gets_long_groups() {
    simulated(async {
        let (cluster, client) = one_node(3_611).await;
        ql(&client, "CREATE DATABASE by_time; CREATE DATABASE by_series").await;
        ql(&client, "CREATE DATABASE weekly WITH SHARD DURATION 7d").await;
        let gateway = gateway(&client, GatewayConfig::default()).await;

        let by_time: Vec<String> =
            (0..DAYS).flat_map(|day| (0..SENSORS).map(move |sensor| line(sensor, day))).collect();
        let by_series: Vec<String> =
            (0..SENSORS).flat_map(|sensor| (0..DAYS).map(move |day| line(sensor, day))).collect();

        for (database, lines) in
            [("by_time", &by_time), ("by_series", &by_series), ("weekly", &by_time)]
        {
            for some in lines.chunks(200) {
                let request =
                    Request::new(&format!("POST /write?db={database}")).body(some.concat());
                let answer = ask(gateway.addr(), &request).await.unwrap();
                assert_eq!(answer.status, 204, "{}", answer.text());
            }
            let count = try_ql_in(&client, database, "SELECT count(v) FROM home").await.unwrap();
            assert_eq!(count, format!("0 {}", DAYS * SENSORS));
        }

        let by_time = weeks(&client, "by_time");
        assert!(matches!(by_time[..], [13, 13] | [13, 13, _]), "{by_time:?}");
        for database in ["by_series", "weekly"] {
            assert!(weeks(&client, database).iter().all(|weeks| *weeks == 1), "{database}");
        }
        cluster.finish().await;
    });
}
