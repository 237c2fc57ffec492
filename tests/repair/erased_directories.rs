//! Processes whose data directory is deleted, and that get it back.

use std::{fs, sync::Arc, time::Duration};

use quorate_client::{WriteOptions, admin::RepairRange};
use quorate_protocol::{consistency::Level, id::NodeId};
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::{Writer, sample, write},
    observe::{TIME_LIMIT, create_database, export, exports, wait_drained, wait_for, wait_healthy},
    process::Processes,
};
use tokio::time::sleep;

use crate::command::metrics_and_health::get;

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const THREE: NodeId = NodeId(3);

#[test]
fn a_deleted_data_directory_comes_back_however_often_its_node_is_killed() {
    real(async {
        let mut cluster = Processes::start(BINARY, 3).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Arc::new(Ledger::new());
        let options = WriteOptions::default();
        for n in 0..200 {
            let points: Vec<_> = (0..50).map(|series| sample(10 + series, n)).collect();
            write(&client, "db", &points, &options, &ledger).await.unwrap();
        }
        let pause = Duration::from_millis(5);
        let writer = Writer::start(&client, "db", 1, 5, pause, options, &ledger);

        cluster.kill(THREE).await;
        fs::remove_dir_all(cluster.data(THREE)).unwrap();
        for pause in [100, 400, 900, 1_700] {
            cluster.respawn(THREE);
            sleep(Duration::from_millis(pause)).await;
            cluster.kill(THREE).await;
        }
        cluster.restart(THREE).await;
        let now = |name: &str| client.map().member_named(name).map(|node| node.id);
        wait_for("its own copy", TIME_LIMIT, async || {
            let node = now("n3").filter(|node| *node != THREE).ok_or("it is not replaced")?;
            export(&client, "db", Some(node)).await.map(drop).map_err(|error| error.to_string())
        })
        .await;
        writer.stop().await;
        assert!(client.settle(TIME_LIMIT).await, "writes do not end");
        let nodes: Vec<NodeId> = client.map().active_nodes().map(|node| node.id).collect();
        assert_eq!(nodes.len(), 3);
        wait_healthy(&client, &nodes).await;
        wait_drained(&client, &nodes).await;
        ledger.check(&exports(&client, "db", &nodes).await).assert_whole();
        client.close().await;
    });
}

#[test]
fn a_refill_has_its_share_on_every_owner_and_an_ordinary_repair_has_none() {
    real(async {
        let mut cluster = Processes::start_with(BINARY, 3, "http = \"127.0.0.1:0\"\n").await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let points: Vec<_> = (0..50).map(|series| sample(series, 0)).collect();
        write(&client, "db", &points, &WriteOptions::at(Level::All), &Ledger::new()).await.unwrap();
        let have_healed = async |cluster: &Processes| {
            let mut all = Vec::new();
            for id in cluster.ids() {
                let (_, page) = get(cluster.http(id), "/metrics").await;
                all.push(page.contains("quorate_shard_healing_jobs_total{"));
            }
            all
        };

        let shard = client.map().shards().next().unwrap().shard.id;
        wait_for("a repair", TIME_LIMIT, async || {
            let report =
                client.admin().repair_shard(shard, THREE, RepairRange::default(), |_| {}).await;
            let report = report.map_err(|error| error.to_string())?;
            report.unheard.is_empty().then_some(()).ok_or(format!("{report:?}"))
        })
        .await;
        assert_eq!(have_healed(&cluster).await, [false; 3]);

        cluster.kill(THREE).await;
        fs::remove_dir_all(cluster.data(THREE)).unwrap();
        cluster.restart(THREE).await;
        wait_for("healing", TIME_LIMIT, async || {
            let all = have_healed(&cluster).await;
            (all == [true; 3]).then_some(()).ok_or(format!("{all:?}"))
        })
        .await;
        client.close().await;
    });
}
