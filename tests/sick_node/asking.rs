//! How a client chooses among nodes: it leaves a sick one, returns to it, and adds few requests to
//! a healthy cluster. All times are simulated.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_backup::{BackupOptions, backup};
use quorate_client::{Client, Level, Point, Query, WriteOptions};
use quorate_protocol::{change::Change, id::NodeId};
use quorate_status::Snapshot;
use quorate_tests::harness::{
    cluster::{Cluster, DiskFault, client_host, host},
    gauges::Gauges,
    limit::simulated,
    load::{EPOCH, batch_of, large, sample},
    net::{Link, LinkFault, Uplink},
    observe::{create_database, export, export_query, wait_until},
};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const WEEK: i64 = 7 * 24 * 3600 * 1_000_000_000;
/// Clients ask this node first.
const FIRST: NodeId = NodeId(1);

/// Three nodes with a row of so many bytes in each of so many shards.
async fn start(seed: u64, shards: i64, bytes: usize) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated(3, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    for week in 0..shards {
        let text = large(week as u64, bytes).fields()[0].1.clone();
        let point = Point::builder("m").field("text", text).at(EPOCH - week * WEEK).unwrap();
        client.write("db", &batch_of(&[point]), &WriteOptions::at(Level::All)).await.unwrap();
    }
    sleep(SECOND * 15).await;
    (cluster, client)
}

async fn within<T>(limit: Duration, what: &str, call: impl Future<Output = T>) -> T {
    tokio::time::timeout(limit, call)
        .await
        .unwrap_or_else(|_| panic!("{what} takes over {limit:?}"))
}

async fn rows(client: &Client) -> usize {
    export(client, "db", None).await.unwrap().lines().count()
}

/// The requests, hedges and probes of all clients so far.
fn counts(gauges: &Gauges) -> [u64; 3] {
    ["requests", "hedges", "probes"]
        .map(|counter| gauges.count(&format!("quorate_client_{counter}_total")))
}

/// Asserts that hedges and probes together add at most 5 % to the requests of `load`.
async fn adds_little(gauges: &Gauges, what: &str, load: impl Future) {
    let before = counts(gauges);
    load.await;
    let [requests, hedges, probes] = [0, 1, 2].map(|at| counts(gauges)[at] - before[at]);
    let seen = format!("{what}: {requests} requests, {hedges} hedges, {probes} probes");
    eprintln!("{seen}");
    assert!(requests >= 200 && (hedges + probes) * 20 <= requests - hedges, "{seen}");
    assert_eq!(gauges.count("quorate_client_sick_nodes_total"), 0, "{seen}");
}

#[test]
fn a_read_leaves_a_node_whose_reads_hang_and_returns_when_it_is_well() {
    simulated(async {
        // More pages hang than a query may fetch at once.
        let (mut cluster, client) = start(1, 40, 4_000).await;
        cluster.spoil_disk(FIRST, DiskFault::HungReads);
        assert_eq!(within(SECOND, "the first read", rows(&client)).await, 40);
        assert_eq!(within(SECOND / 10, "the second read", rows(&client)).await, 40);
        let fresh = cluster.client().await;
        let limited = Query { limit: Some(39), ..Query::all("db") };
        let lines = within(SECOND, "a gathered read", export_query(&fresh, limited)).await;
        assert_eq!(lines.unwrap().lines().count(), 39);

        cluster.heal_disk(FIRST);
        let received = || client.admin().traffic()[0].received_bytes;
        wait_until("the node is read again", async || {
            sleep(SECOND * 3).await;
            let before = received();
            rows(&client).await == 40 && received() - before > 40_000
        })
        .await;
        cluster.finish().await;
    });
}

#[test]
fn a_read_leaves_a_narrow_link_unless_it_needs_that_node() {
    simulated(async {
        let (mut cluster, client) = start(2, 6, 40_000).await;
        cluster.net().set_uplink(host(FIRST), Uplink::new(256_000, 2));
        assert_eq!(within(SECOND, "the read", rows(&client)).await, 6);
        let all = export_query(&client, Query { level: Level::All, ..Query::all("db") }).await;
        assert_eq!(all.unwrap().lines().count(), 6);
        cluster.stop(NodeId(3)).await;
        sleep(SECOND * 10).await;
        assert_eq!(rows(&client).await, 6);
        cluster.finish().await;
    });
}

#[test]
fn a_read_leaves_a_narrow_link_whose_queue_is_short() {
    simulated(async {
        let (mut cluster, _) = start(2, 6, 60_000).await;
        cluster.net().set_uplink(host(FIRST), Uplink::new(512_000, 0));
        let client = cluster.client().await;
        assert_eq!(within(SECOND, "the read", rows(&client)).await, 6);
        cluster.finish().await;
    });
}

#[test]
fn the_status_names_a_bad_link_until_it_is_mended_although_the_gateway_is_idle_by_then() {
    simulated(async {
        let (mut cluster, operator) = start(2, 6, 40_000).await;
        let gateway = cluster.gateway(NodeId(2));
        let name = operator.map().name_of(FIRST);
        cluster.wait_up(&gateway, &cluster.ids()).await;
        let finding = format!("finds {name} much slower");
        let is_named = async || {
            let notices = Snapshot::take(&operator).await.survey.notices;
            notices
                .values()
                .flatten()
                .any(|notice| notice.kind == "slow_node" && notice.detail.contains(&finding))
        };
        assert!(!is_named().await);
        cluster.net().spoil_link(host(FIRST), LinkFault::Narrow(256_000));
        wait_until("the notice", async || rows(&gateway).await == 6 && is_named().await).await;

        // A client outside the nodes has no notice, and names the node in its own status.
        let mut own = Snapshot::take(&gateway).await.survey;
        own.notices.clear();
        assert!(own.slow_line().is_some_and(|line| line.contains(&finding)), "{:?}", own.slow);

        cluster.net().heal_link(host(FIRST));
        sleep(Duration::from_secs(120)).await;
        assert!(!is_named().await);
        cluster.finish().await;
    });
}

#[test]
fn a_backup_and_the_usage_do_not_wait_for_a_node_whose_reads_hang() {
    simulated(async {
        let (mut cluster, client) = start(3, 6, 100).await;
        cluster.spoil_disk(FIRST, DiskFault::HungReads);
        let dir = tempfile::tempdir().unwrap();
        let options = BackupOptions::default();
        within(SECOND * 2, "the backup", backup(&client, dir.path(), &options)).await.unwrap();
        let fresh = cluster.client().await;
        let usage = within(SECOND * 3, "the usage", fresh.admin().database_usage("db")).await;
        assert_eq!(usage.unwrap().unmeasured, []);
        cluster.finish().await;
    });
}

#[test]
fn closing_leaves_a_repair_mark_for_a_node_whose_syncs_hang() {
    simulated(async {
        let (mut cluster, other) = start(4, 1, 10).await;
        let client = cluster.client().await;
        let sick = NodeId(3);
        client
            .write("db", &batch_of(&[sample(0, 0)]), &WriteOptions::at(Level::All))
            .await
            .unwrap();
        cluster.spoil_disk(sick, DiskFault::HungSyncs);
        let gauges = Gauges::install();
        client.write("db", &batch_of(&[sample(0, 1)]), client.options()).await.unwrap();
        assert!(within(SECOND, "closing", client.close()).await);
        assert_eq!(gauges.count("quorate_client_marks_total"), 1);
        cluster.heal_disk(sick);
        wait_until("the node has the point", async || {
            export(&other, "db", Some(sick)).await.is_ok_and(|lines| lines.lines().count() == 3)
        })
        .await;
        cluster.finish().await;
    });
}

#[test]
fn a_drop_finds_a_node_that_answers_and_never_goes_to_a_second_one() {
    simulated(async {
        let (mut cluster, client) = start(5, 1, 10).await;
        let drop_database = |name: &str| Change::DropDatabase { name: name.to_owned() };
        create_database(&client, "other", 3).await;
        cluster.net().partition(cluster.last_client_host(), host(FIRST));
        within(SECOND / 2, "the drop", client.admin().change_metadata(drop_database("other")))
            .await
            .unwrap();

        sleep(SECOND).await;
        let second = cluster.client().await;
        cluster.wait_up(&second, &cluster.ids()).await;
        cluster.net().set_link(Link { latency: SECOND / 50, ..Link::default() });
        // The node has told its vitals, and falls silent before the request reaches it.
        let (dropped, ()) =
            tokio::join!(second.admin().change_metadata(drop_database("db")), async {
                sleep(SECOND * 3 / 100).await;
                cluster.net().partition(cluster.last_client_host(), host(FIRST));
            });
        let error = dropped.unwrap_err().to_string();
        assert!(error.contains("may still apply the change"), "{error}");
        assert_eq!(rows(&client).await, 1);
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_client_behind_a_slow_link_adds_few_requests_and_doubles_no_read() {
    simulated(async {
        let gauges = Gauges::install();
        let (mut cluster, _) = start(6, 1, 8_000).await;
        for rtt_ms in [20, 200] {
            let number = usize::from(cluster.last_client_host().octets()[3]) + 1;
            cluster.net().set_uplink(client_host(number), Uplink::new(64_000, rtt_ms));
            let client = cluster.client().await;
            cluster.wait_up(&client, &cluster.ids()).await;
            let begun = Instant::now();
            let pages = gauges.count("quorate_client_query_pages_total");
            adds_little(&gauges, &format!("64 kbit/s, {rtt_ms} ms"), async {
                for round in 0..100 {
                    let batch = batch_of(&[large(0, 500 + round)]);
                    client.write("db", &batch, client.options()).await.unwrap();
                    assert_eq!(rows(&client).await, 2);
                }
            })
            .await;
            assert!(begun.elapsed() > SECOND * 200, "the link was not slow");
            assert_eq!(gauges.count("quorate_client_query_pages_total") - pages, 200);
        }
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_whose_disks_are_all_overloaded_gets_few_extra_requests() {
    simulated(async {
        let gauges = Gauges::install();
        let (cluster, client) = start(7, 2, 10).await;
        for node in cluster.ids() {
            cluster.spoil_disk(node, DiskFault::SlowSyncs(SECOND / 8));
        }
        let begun = Instant::now();
        let caller = async |number| {
            for round in 0..30 {
                let point = Point::builder("m").field(format!("f{number}_{round}"), 1).at(EPOCH);
                client.write("db", &batch_of(&[point.unwrap()]), client.options()).await.unwrap();
                assert_eq!(rows(&client).await, 2);
            }
        };
        adds_little(&gauges, "overload", join_all((0..6).map(caller))).await;
        assert!(begun.elapsed() > SECOND * 15, "the answers were not late");
        cluster.finish().await;
    });
}
