//! Clusters as tests of applications start them: `quorate_node::testing`.

use quorate_client::{Client, Error, Level, WriteOptions};
use quorate_node::testing::{self, Cluster};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::{sample, write},
    observe::{create_database, exports, wait_drained, wait_healthy},
};

async fn client(cluster: &Cluster) -> Client {
    let client = Client::builder().seeds(cluster.seeds()).credentials(cluster.credentials());
    client.connect().await.unwrap()
}

#[test]
fn a_cluster_is_whole_at_once_and_spares_any_node() {
    // Started in one runtime and used in another, as by tests that share it.
    let cluster = real(async { testing::start(3).await.unwrap() });
    real(async {
        let client = client(&cluster).await;
        let map = client.map();
        let names: Vec<(u64, &str)> = map.nodes.iter().map(|n| (n.id.0, &n.name[..])).collect();
        assert_eq!(names, [(1, "n1"), (2, "n2"), (3, "n3")]);

        let nodes = [1, 2, 3].map(NodeId);
        let ledger = Ledger::new();
        let store = async |n, level| {
            write(&client, "db", &[sample(0, n)], &WriteOptions::at(level), &ledger).await.unwrap()
        };
        create_database(&client, "db", 3).await;
        store(1, Level::All).await;
        // It leads, and another one has to.
        cluster.stop(1).await.unwrap();
        create_database(&client, "other", 3).await;
        store(2, Level::Quorum).await;
        cluster.start(1).await.unwrap();
        // A quorum needs node 1 from here on, so the client must have it again.
        wait_healthy(&client, &nodes).await;
        cluster.kill(2).await.unwrap();
        store(3, Level::Quorum).await;
        cluster.start(2).await.unwrap();

        wait_healthy(&client, &nodes).await;
        wait_drained(&client, &nodes).await;
        ledger.check(&exports(&client, "db", &nodes).await).assert_whole();
        client.close().await;
    });
}

#[test]
fn clusters_of_one_process_are_strangers_and_leave_nothing_behind() {
    real(async {
        let (one, other) = tokio::join!(testing::start(1), testing::start(1));
        let one = one.unwrap();
        let other = other.unwrap();
        let stranger = Client::builder().seeds(one.seeds()).credentials(other.credentials());
        let refused = stranger.connect().await;
        assert!(matches!(refused, Err(Error::Unreachable { .. })), "{refused:?}");

        let [first, second] = [&one, &other]
            .map(|cluster| cluster.certificates().ancestors().nth(2).unwrap().to_owned());
        assert!(first.exists() && second.exists());
        // As a test that fails.
        let failed = tokio::spawn(async move { other.stop(2).await.unwrap() }).await;
        assert!(failed.unwrap_err().is_panic());
        assert!(!second.exists());
        drop(one);
        assert!(!first.exists());
    });
}

#[test]
fn what_a_cluster_cannot_do_is_told_in_a_sentence() {
    real(async {
        let told = format!("{:?}", testing::start(0).await.unwrap_err());
        assert_eq!(told, "a cluster needs a node: start(1), or start(3) to be able to lose one");
        let cluster = testing::start(1).await.unwrap();
        let told = cluster.kill(2).await.unwrap_err();
        assert_eq!(told.to_string(), "there is no node 2 in this cluster; its nodes are 1 to 1");
        // What is so already is no mistake.
        cluster.start(1).await.unwrap();
        cluster.stop(1).await.unwrap();
        cluster.stop(1).await.unwrap();
    });
}
