//! More than half of the voting nodes are lost: the others go on, and the lost ones join them when
//! they are back, with everything that was acknowledged.

use std::time::Duration;

use quorate_client::{Client, WriteOptions};
use quorate_protocol::{consistency::Level, id::NodeId};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    disk::Keep,
    history::Ledger,
    limit::{real, simulated},
    load::{sample, write},
    observe::{create_database, exports, wait_drained, wait_for, wait_healthy},
    process::Processes,
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
/// What a process waits for in elections, so that it does not take long.
const SETTINGS: &str = "[meta]
heartbeat_ms = 100
election_timeout_ms = 400
election_stagger_ms = 160
reconcile_ms = 500
retry_max_ms = 400
lost_after_ms = 1000
";

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// Writes some points at a level, each by itself; all must succeed.
async fn load(client: &Client, ledger: &Ledger, level: Level, writer: u64) {
    load_into("db", client, ledger, level, writer).await;
}

async fn load_into(database: &str, client: &Client, ledger: &Ledger, level: Level, writer: u64) {
    for n in 0..20 {
        let options = WriteOptions::at(level);
        write(client, database, &[sample(writer, n)], &options, ledger).await.unwrap();
    }
}

/// Whether all nodes have everything that was acknowledged, and the same.
async fn whole(client: &Client, ledger: &Ledger, nodes: &[NodeId]) {
    wait_drained(client, nodes).await;
    ledger.check(&exports(client, "db", nodes).await).assert_whole();
}

/// The refusal of a recovery, or none once it is done.
async fn recovered(cluster: &mut Cluster, client: &Client) -> NodeId {
    wait_for("a recovery", Duration::from_secs(60), async || cluster.recover(client).await).await
}

#[test]
#[ignore = "slow"]
fn the_newest_survivor_goes_on_and_the_lost_nodes_join_it_with_their_data() {
    for nodes in [3, 5] {
        simulated(async {
            let mut cluster = Cluster::simulated(nodes, 660 + nodes).await;
            let client = cluster.client().await;
            let ids = cluster.ids();
            create_database(&client, "db", u32::try_from(nodes).unwrap()).await;
            let ledger = Ledger::new();
            load(&client, &ledger, Level::Quorum, 1).await;
            let why = cluster.recover(&client).await.unwrap_err();
            assert!(why.contains("no recovery is needed"), "{why}");

            let (lost, left) = ids.split_at(ids.len() / 2 + 1);
            for id in lost {
                cluster.crash(*id, Keep::Synced);
            }
            let first = recovered(&mut cluster, &client).await;
            assert!(left.contains(&first), "{first}");
            // All of metadata works again, and what there was is there.
            create_database(&client, "new", 1).await;
            load(&client, &ledger, Level::One, 2).await;

            for id in lost {
                cluster.restart(*id).await;
            }
            cluster.wait_healthy(&client, &ids).await;
            load(&client, &ledger, Level::All, 3).await;
            whole(&client, &ledger, &ids).await;
            cluster.finish().await;
        });
    }
}

#[test]
fn an_old_majority_that_comes_back_by_itself_ends_when_it_meets_the_new_cluster() {
    simulated(async {
        // The nodes look for dropped shards before they have written the lost ones again.
        let plan = Plan::of(3).configured(|_, config| config.housekeeping_s = 1);
        let mut cluster = Cluster::simulated_with(plan, 671).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        load(&client, &ledger, Level::Quorum, 1).await;
        cluster.crash(ONE, Keep::Synced);
        cluster.crash(TWO, Keep::Synced);
        assert_eq!(recovered(&mut cluster, &client).await, THREE);
        load(&client, &ledger, Level::One, 2).await;

        // Nobody can tell the two, which take writes of those who know no better.
        cluster.stop(THREE).await;
        cluster.restart(ONE).await;
        cluster.restart(TWO).await;
        let apart = cluster.client().await;
        wait_healthy_pair(&apart).await;
        load(&apart, &ledger, Level::Quorum, 3).await;
        create_database(&apart, "late", 3).await;
        let late = Ledger::new();
        load_into("late", &apart, &late, Level::Quorum, 4).await;
        let old = apart.map().cluster;

        cluster.restart(THREE).await;
        let ids = cluster.ids();
        let client = cluster.client().await;
        cluster.wait_healthy(&client, &ids).await;
        assert_ne!(client.map().cluster, old);
        whole(&client, &ledger, &ids).await;
        // The new cluster has never heard of this database.
        wait_for("what only the old majority knew", Duration::from_secs(60), async || {
            if client.map().database_named("late").is_none() {
                return Err("no database".to_owned());
            }
            let verdict = late.check(&exports(&client, "late", &ids).await);
            if verdict.missing.is_empty() { Ok(()) } else { Err(verdict.to_string()) }
        })
        .await;
        late.check(&exports(&client, "late", &ids).await).assert_whole();

        // A hint for a shard of that database might have been the only copy of its point.
        let hints = wait_drained(&client, &ids).await;
        assert_eq!((hints.quarantined, hints.discarded), (20, 0), "{hints:?}");
        cluster.finish().await;
    });
}

/// Waits until one of the first two nodes leads the other.
async fn wait_healthy_pair(client: &Client) {
    wait_for("a leader of two", Duration::from_secs(60), async || {
        let status = client.admin().node_status(ONE, Duration::from_secs(1)).await;
        let status = status.map_err(|error| error.to_string())?;
        status.leader.map(drop).ok_or_else(|| "none".to_owned())
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn the_command_gets_a_cluster_out_of_a_lost_majority() {
    real(async {
        let mut cluster = Processes::start_with(BINARY, 3, SETTINGS).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        load(&client, &ledger, Level::Quorum, 1).await;
        let refused = cluster.quorate(&["node-ctl", "recover", "--yes"]).await;
        assert_eq!(refused.code, Some(1), "{}", refused.stdout);
        assert!(refused.stderr.contains("no recovery is needed"), "{}", refused.stderr);

        cluster.kill_all(&[ONE, TWO]).await;
        wait_for("a log line that says what to type", Duration::from_secs(30), async || {
            let log = cluster.log(THREE);
            if log.contains("quorate node-ctl recover") { Ok(()) } else { Err(log) }
        })
        .await;
        let asked = cluster.quorate(&["node-ctl", "recover"]).await;
        assert_eq!(asked.code, Some(1), "{}", asked.stderr);
        for says in ["n3", "continues", "--yes"] {
            assert!(asked.stderr.contains(says), "{says}: {}", asked.stderr);
        }
        let done = cluster.quorate(&["node-ctl", "recover", "--yes"]).await;
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        assert!(done.stdout.contains("n3 leads"), "{}", done.stdout);
        // The node has closed its connections to start afresh, and a write does not wait for the
        // client's next dial.
        wait_for("the client to follow the recovery", Duration::from_secs(30), async || {
            let status = client.admin().node_status(THREE, Duration::from_secs(1)).await;
            let status = status.map_err(|error| error.to_string())?;
            (status.leader == Some(THREE)).then_some(()).ok_or_else(|| "no leader".to_owned())
        })
        .await;
        load(&client, &ledger, Level::One, 2).await;

        cluster.restart(ONE).await;
        cluster.restart(TWO).await;
        let client = cluster.client().await;
        wait_healthy(&client, &cluster.ids()).await;
        whole(&client, &ledger, &cluster.ids()).await;
        client.close().await;
    });
}
