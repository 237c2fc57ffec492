//! A node that is cut off from the others, or behind them, misleads no reader, no operator and no
//! load balancer.

use std::time::Duration;

use quorate_client::{
    Advice, Client, Error, Level, Point, Query, WriteOptions, admin::NodeId, error::Code,
};
use quorate_tests::harness::{
    cluster::{Cluster, client_host, host},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, write},
    observe::{TIME_LIMIT, create_database, leader, wait_for, wait_healthy},
};
use tokio::time::{Instant, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const WEEK: i64 = 7 * 24 * 3600 * 1_000_000_000;
/// The host of a test's second client: the harness has made one, too.
const SECOND: usize = 3;
/// Long enough for nodes to notice a partition and elect a leader.
const PARTITION_NOTICE_TIME: Duration = Duration::from_secs(15);

async fn put(client: &Client, database: &str, field: &str, time: i64) {
    let point = Point::builder("m").field(field, 1_i64).at(time).unwrap();
    write(client, database, &[point], &WriteOptions::default(), &Ledger::new()).await.unwrap();
}

/// The number of rows of a query, which its aggregate must confirm.
async fn count(client: &Client, query: Query) -> Result<usize, Error> {
    let mut rows = 0;
    let mut windows = 0;
    let mut stream = client.aggregate(query.clone(), 1).await?;
    while let Some(series) = stream.next().await {
        windows += series?.fields.iter().map(|field| field.windows.len()).sum::<usize>();
    }
    let mut stream = client.query(query).await?;
    while let Some(series) = stream.next().await {
        rows += series?.1.len();
    }
    assert_eq!(rows, windows);
    Ok(rows)
}

/// Three nodes, of which the first hears no other; a client of the majority, and one that reaches
/// only the first.
async fn first_cut_off(seed: u64) -> (Cluster, Client, Client) {
    let mut cluster = Cluster::simulated(3, seed).await;
    let writer = cluster.client().await;

    create_database(&writer, "db", 3).await;
    put(&writer, "db", "a", EPOCH).await;
    assert!(writer.settle(TIME_LIMIT).await);
    for other in [TWO, THREE] {
        cluster.net().partition(host(ONE), host(other));
        cluster.net().partition(client_host(SECOND), host(other));
    }
    sleep(PARTITION_NOTICE_TIME).await;
    let reader = cluster.client().await;
    cluster.wait_up(&reader, &[ONE]).await;
    (cluster, writer, reader)
}

async fn let_reach_all(cluster: &Cluster, reader: &Client) {
    for other in [TWO, THREE] {
        cluster.net().heal(client_host(SECOND), host(other));
    }
    cluster.wait_up(reader, &cluster.ids()).await;
}

#[test]
#[ignore = "slow"]
fn a_read_at_quorum_has_groups_fields_and_databases_that_its_node_has_missed() {
    simulated(async move {
        let (cluster, writer, reader) = first_cut_off(3_401).await;
        put(&writer, "db", "b", EPOCH - WEEK).await;
        create_database(&writer, "new", 3).await;
        put(&writer, "new", "c", EPOCH).await;

        let unknown = count(&reader, Query::all("new")).await.unwrap_err();
        assert_eq!(unknown.code(), Code::Unavailable, "{unknown}");
        let_reach_all(&cluster, &reader).await;
        assert!(reader.map().database_named("new").is_none(), "the test needs an old map");
        assert_eq!(count(&reader, Query::all("db")).await.unwrap(), 2);
        assert_eq!(count(&reader, Query::all("new")).await.unwrap(), 1);
        cluster.net().heal_all();
        cluster.finish().await;
    });
}

#[test]
fn without_a_majority_only_reads_that_could_miss_a_group_fail() {
    simulated(async {
        let (cluster, client, _) = first_cut_off(3_402).await;
        cluster.net().partition(host(TWO), host(THREE));
        sleep(PARTITION_NOTICE_TIME).await;

        put(&client, "db", "a", EPOCH + 1).await;
        let map = client.map();
        let group = map.policies().find_map(|policy| policy.group_at(EPOCH)).unwrap();
        let within = Query { from: group.start, to: group.end, ..Query::all("db") };

        for query in [
            within.clone(),
            Query { level: Level::One, ..Query::all("db") },
            Query { node: Some(TWO), ..Query::all("db") },
        ] {
            let begun = Instant::now();
            assert_eq!(count(&client, query).await.unwrap(), 2);
            assert!(begun.elapsed() < Duration::from_secs(1), "it has waited for a majority");
        }

        for query in [
            Query { from: group.start - 1, ..within.clone() },
            Query { to: i64::MAX, limit: Some(1), level: Level::All, ..within },
            Query::all("db"),
        ] {
            let error = count(&client, query).await.unwrap_err();
            assert!(
                error.retryable() && error.advice().contains(&Advice::ReadOneReplica),
                "{error}"
            );
        }

        cluster.net().heal_all();
        cluster.finish().await;
    });
}

#[test]
fn a_map_is_confirmed_without_waiting_for_an_election() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3_403).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        sleep(Duration::from_secs(1)).await;
        cluster.isolate(leader(&client, &cluster.ids()).await);
        let begun = Instant::now();
        assert!(client.current_map(TIME_LIMIT).await.unwrap().database_named("db").is_some());
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
        cluster.net().heal_all();
        cluster.finish().await;
    });
}

#[test]
fn a_survey_asks_other_nodes_when_the_first_is_cut_off() {
    simulated(async {
        let (cluster, _, client) = first_cut_off(3_405).await;
        let_reach_all(&cluster, &client).await;
        let report = client.admin().cluster_status(Duration::from_secs(2)).await.unwrap();
        let sees_leader = |(_, said): (_, Result<_, String>)| {
            said.map(|said: quorate_protocol::message::MemberReport| said.status.leader.is_some())
        };
        let seen: Vec<_> = report.members.into_iter().map(sees_leader).collect();
        assert_eq!(seen, [Ok(false), Ok(true), Ok(true)]);
        cluster.net().heal_all();
        cluster.finish().await;
    });
}

#[test]
fn a_client_that_reaches_too_few_owners_says_that_it_cannot_write() {
    simulated(async {
        let (cluster, writer, client) = first_cut_off(3_406).await;
        let why = client.cannot_write(Level::Quorum).unwrap();
        assert!(why.contains("n2 is not reachable, n3 is not reachable"), "{why}");
        let_reach_all(&cluster, &client).await;
        assert_eq!(client.cannot_write(Level::Quorum), None);
        cluster.isolate(ONE);
        cluster.wait_up(&writer, &[TWO, THREE]).await;
        assert_eq!(writer.cannot_write(Level::Quorum), None, "one node may be down");
        cluster.net().heal_all();
        cluster.finish().await;
    });
}

#[test]
fn a_cluster_that_has_enough_nodes_is_not_told_to_add_some() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 3_407).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        put(&client, "db", "a", EPOCH).await;
        for is_too_small in [true, false] {
            cluster.join().await;
            wait_healthy(&client, &cluster.ids()).await;
            wait_for("the notice, and then its end", TIME_LIMIT, async || {
                let report = client
                    .admin()
                    .cluster_status(TIME_LIMIT)
                    .await
                    .map_err(|error| error.to_string())?;
                let all =
                    report.members.into_iter().filter_map(|(_, said)| Some(said.ok()?.notices));
                match all.flatten().find(|notice| notice.kind == "copies") {
                    Some(told) if is_too_small && told.detail.contains("there are 3 nodes") => {
                        Ok(())
                    }
                    None if !is_too_small => Ok(()),
                    told => Err(format!("{told:?}")),
                }
            })
            .await;
        }
        cluster.finish().await;
    });
}
