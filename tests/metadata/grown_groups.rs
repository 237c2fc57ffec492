//! Small shard groups grow, and end early when the load, the policy or the cluster changes.

use std::time::Duration;

use quorate_certs::validity::Moment;
use quorate_client::{Client, admin::PolicyOptions};
use quorate_protocol::{
    change::{Change, PolicySpec},
    growth::History,
    id::NodeId,
    map::Policy,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    load::EPOCH,
    observe::{TIME_LIMIT, export, wait_healthy, wait_until},
    ql::{put, ql},
};
use tokio::time::sleep;

/// Times are in seconds.
const NS: i64 = 1_000_000_000;
const DAY: i64 = 86_400;
/// Days count from the Monday before the simulation begins, which it does late on day 1.
const MONDAY: i64 = (EPOCH / NS / DAY - 1) * DAY;

fn policy(client: &Client) -> Policy {
    client.map().database_named("metrics").unwrap().policy_named(None).unwrap().clone()
}

/// The days on which each group begins and ends.
fn days(client: &Client) -> Vec<(i64, i64)> {
    let day = |time: i64| (time / NS - MONDAY).div_euclid(DAY);
    policy(client).groups.iter().map(|group| (day(group.start), day(group.end))).collect()
}

/// Writes a point on each of these days, and lets the leader learn the sizes after each.
async fn write_on(client: &Client, days: &[i64]) {
    for day in days {
        put(client, "autogen", &format!("m v=1 {}", MONDAY + day * DAY)).await.unwrap();
        sleep(Duration::from_secs(6)).await;
    }
}

async fn start(plan: Plan, seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    ql(&client, "CREATE DATABASE metrics").await;
    (cluster, client)
}

/// Makes the present group one of four weeks, from day -14 to day 14.
async fn grow(client: &Client) {
    write_on(client, &[-35, -28, -14]).await;
    assert_eq!(days(client), [(-35, -28), (-28, -14), (-14, 14)]);
}

#[test]
fn a_backfill_grows_backwards_and_is_clipped_to_its_neighbours() {
    simulated(async {
        let (cluster, client) = start(Plan::of(1), 8_901).await;
        write_on(&client, &[-1, -8, -22, -350, -343, -378, -371, -364]).await;
        let old = [(-385, -371), (-371, -350), (-350, -343), (-343, -329)];
        assert_eq!(days(&client), [&old[..], &[(-49, -21), (-21, -7), (-7, 0)]].concat());
        assert_eq!(export(&client, "metrics", None).await.unwrap().lines().count(), 8);

        let mut history = History::default();
        history.add((MONDAY - 400 * DAY) * NS, (MONDAY - 200 * DAY) * NS, 1);
        client.admin().create_groups_for(policy(&client).id, &history, EPOCH).await;
        let known = days(&client);
        assert_eq!([known[0], known[5], known[6]], [(-406, -385), (-329, -238), (-238, -196)]);
        cluster.finish().await;
    });
}

#[test]
fn no_group_grows_where_none_could_end_early() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.large_shard_bytes = 0);
        let (cluster, client) = start(plan, 8_906).await;
        let mut history = History::default();
        history.add((MONDAY - 100 * DAY) * NS, MONDAY * NS, 1);
        client.admin().create_groups_for(policy(&client).id, &history, EPOCH).await;
        write_on(&client, &[-14, -7]).await;
        assert_eq!(days(&client), [(-14, -7), (-7, 0)]);
        cluster.finish().await;
    });
}

#[test]
fn a_shorter_retention_or_a_chosen_duration_ends_the_grown_group() {
    for setting in ["DURATION 60d", "SHARD DURATION 7d"] {
        simulated(async {
            let (cluster, client) = start(Plan::of(1), 8_902).await;
            grow(&client).await;
            ql(&client, &format!("ALTER RETENTION POLICY autogen ON metrics {setting}")).await;
            wait_until("the end", async || days(&client)[2] == (-14, 1)).await;
            write_on(&client, &[2, 7]).await;
            assert_eq!(days(&client)[3..], [(1, 7), (7, 14)]);
            cluster.finish().await;
        });
    }
}

/// The texts of all notices about groups that cannot end.
async fn held(client: &Client) -> String {
    let members = client.admin().cluster_status(TIME_LIMIT).await.unwrap().members.into_iter();
    let notices = members.filter_map(|(_, said)| Some(said.ok()?.notices)).flatten();
    notices.filter(|notice| notice.kind == "group_held").map(|notice| notice.detail).collect()
}

/// The time of a point that a wrong clock has put into the future.
const AHEAD: i64 = MONDAY + 12 * DAY;

/// Waits until a notice names the point at [`AHEAD`] and its deletion.
async fn wait_held(client: &Client) {
    let from = Moment(AHEAD);
    let to = Moment(AHEAD + 1);
    wait_until("the notice", async || {
        held(client).await.contains(&format!("m,id=wrong at {from}"))
    })
    .await;
    let deletion = format!(
        "'quorate delete metrics --rp autogen --series \"m,id=wrong\" --from {from} --to {to}'"
    );
    assert!(held(client).await.contains(&deletion));
}

#[test]
fn a_point_ahead_holds_a_long_group_until_it_is_deleted() {
    for (nodes, copies, is_folded) in [(1, 1, false), (3, 3, true), (3, 1, false)] {
        simulated(async {
            let mut cluster = Cluster::simulated(nodes, 8_907).await;
            let client = cluster.client().await;
            // Such a policy has no record of growth, like one from an old backup.
            ql(&client, &format!("CREATE DATABASE metrics WITH REPLICATION {copies} SHARD DURATION 520w NAME autogen")).await;
            put(&client, "autogen", &format!("m v=1 {MONDAY}\nm,id=wrong v=1 {AHEAD}"))
                .await
                .unwrap();
            if is_folded {
                cluster.node(NodeId(2)).fold().await;
            }
            ql(&client, "ALTER RETENTION POLICY autogen ON metrics DURATION 7d SHARD DURATION 1d")
                .await;
            wait_held(&client).await;
            sleep(Duration::from_secs(12)).await;
            // This deletion misses the point, so no further attempt is made.
            let before = policy(&client).groups;
            ql(&client, "DELETE FROM m WHERE id = 'other'").await;
            sleep(Duration::from_secs(12)).await;
            assert_eq!((before[0].end, &before), (AHEAD * NS + 1, &policy(&client).groups));

            ql(&client, "DELETE FROM m WHERE id = 'wrong'").await;
            wait_until("the end", async || days(&client)[0].1 == 1).await;
            wait_until("the end of the notice", async || held(&client).await.is_empty()).await;
            assert_eq!(export(&client, "metrics", None).await.unwrap().lines().count(), 1);
            cluster.finish().await;
        });
    }
}

#[test]
fn a_point_ahead_holds_a_large_group_until_it_is_deleted() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.shard.max_series_per_database = 80);
        let (cluster, client) = start(plan, 8_908).await;
        grow(&client).await;
        put(&client, "autogen", &format!("m,id=wrong v=1 {AHEAD}")).await.unwrap();
        for second in 0..10 {
            let lines = (0..10).map(|id| format!("m,id={id} v=1 {}\n", MONDAY + second));
            put(&client, "autogen", &lines.collect::<String>()).await.unwrap();
            cluster.node(NodeId(1)).fold().await;
            sleep(Duration::from_secs(6)).await;
            if second == 3 {
                wait_held(&client).await;
                ql(&client, "DELETE FROM m WHERE id = 'wrong'").await;
            }
        }
        assert_eq!((days(&client)[2], held(&client).await), ((-14, 1), String::new()));
        cluster.finish().await;
    });
}

#[test]
fn the_first_write_after_a_start_gets_a_long_group() {
    for nodes in [1, 3] {
        simulated(async {
            // No regular round collects the sizes in time.
            let plan = Plan::of(nodes).configured(|_, config| config.housekeeping_s = 600);
            let (mut cluster, client) = start(plan, 8_909).await;
            ql(&client, "ALTER RETENTION POLICY autogen ON metrics REPLICATION 1").await;
            write_on(&client, &[-7]).await;
            for id in cluster.ids() {
                cluster.stop(id).await;
                cluster.restart(id).await;
                wait_healthy(&client, &cluster.ids()).await;
            }
            write_on(&client, &[0]).await;
            assert_eq!(days(&client), [(-7, 0), (0, 14)]);
            cluster.finish().await;
        });
    }
}

#[test]
fn a_new_node_gets_writes_next_week_and_reports_its_sizes() {
    simulated(async {
        let (mut cluster, client) = start(Plan::of(1), 8_903).await;
        let one = PolicyOptions::default().replication(1);
        client.admin().alter_policy("metrics", "autogen", &one).await.unwrap();
        grow(&client).await;
        cluster.join().await;
        wait_until("the end", async || days(&client)[2] == (-14, 7)).await;
        write_on(&client, &[7]).await;
        assert_eq!(policy(&client).groups[3].shards.len(), 2);
        // The leader has only one of those shards.
        sleep(Duration::from_secs(65)).await;
        write_on(&client, &[49]).await;
        assert_eq!(days(&client)[3..], [(7, 49), (49, 133)]);
        cluster.finish().await;
    });
}

#[test]
fn a_group_that_nears_the_limit_of_series_ends_after_its_first_week() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.shard.max_series_per_database = 80);
        let (cluster, client) = start(plan, 8_904).await;
        write_on(&client, &[-7, 0]).await;
        assert_eq!(days(&client), [(-7, 0), (0, 14)]);
        for time in MONDAY + 1..MONDAY + 5 {
            let lines: String = (0..10).map(|id| format!("m,id={id} v=1 {time}\n")).collect();
            put(&client, "autogen", &lines).await.unwrap();
            cluster.node(NodeId(1)).fold().await;
            sleep(Duration::from_secs(6)).await;
        }
        write_on(&client, &[7]).await;
        assert_eq!(days(&client), [(-7, 0), (0, 7), (7, 14)]);
        cluster.finish().await;
    });
}

#[test]
fn the_groups_of_an_old_policy_grow_only_once_that_is_asked_for() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 8_905).await;
        let client = cluster.client().await;
        // An old log gives a policy groups of a week, and no record of growth.
        let name = "autogen".to_owned();
        let group_duration = (7 * DAY * NS).unsigned_abs();
        let old = PolicySpec { name, duration: 0, group_duration, replication: 3 };
        client
            .admin()
            .change_metadata(Change::CreateDatabase { name: "metrics".to_owned(), policy: old })
            .await
            .unwrap();
        ql(&client, "CREATE DATABASE metrics").await;
        write_on(&client, &[-49, -42]).await;
        assert_eq!(days(&client), [(-49, -42), (-42, -35)]);
        assert!(client.admin().growth().await.is_empty());

        client
            .admin()
            .change_metadata(Change::LetGroupsGrow { policy: policy(&client).id })
            .await
            .unwrap();
        write_on(&client, &[-42, -35]).await;
        assert_eq!(days(&client)[2], (-35, -21));
        let exported = client.admin().export_metadata(TIME_LIMIT).await.unwrap();
        assert!(exported.definitions.iter().any(|definition| definition.is_growth()));
        cluster.finish().await;
    });
}
