//! The commands that repair copies and replace lost ones, against processes.

use std::{fs, process::Stdio};

use quorate_client::WriteOptions;
use quorate_protocol::{
    change::{Change, PolicySpec},
    consistency::Level,
    id::NodeId,
    message::{HintAction, HintsDo},
    point::Point,
};
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::{EPOCH, sample, write},
    observe::{TIME_LIMIT, create_database, export, exports, wait_for, wait_healthy, wait_until},
    process::{Ended, Processes},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const HOUR: i64 = 3_600_000_000_000;

/// What a command has said of each copy.
fn copies(ended: &Ended) -> Vec<Value> {
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    ended.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn repair_shows_who_lacks_something_brings_it_and_names_who_was_not_compared() {
    real(async {
        // The comparison after a start would leave nothing to repair.
        let mut cluster = Processes::start_with(BINARY, 3, "compare_s = 0\n").await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        let all = WriteOptions::at(Level::All);
        write(&client, "db", &[sample(0, 0)], &all, &ledger).await.unwrap();
        cluster.terminate(THREE).await;
        wait_until("the client has noticed", async || {
            client.admin().connected_nodes() == [ONE, TWO]
        })
        .await;
        for n in 1..20 {
            let options = WriteOptions::default();
            write(&client, "db", &[sample(0, n)], &options, &ledger).await.unwrap();
        }
        assert!(client.settle(TIME_LIMIT).await);
        for holder in [ONE, TWO] {
            let target = THREE;
            let action = HintAction::Drop;
            let drop = HintsDo { target, action, shard: None, force_any: false };
            client.admin().retry_or_drop_hints(holder, drop, TIME_LIMIT).await.unwrap();
        }
        cluster.restart(THREE).await;
        wait_healthy(&client, &cluster.ids()).await;

        let look = cluster.quorate(&["repair", "db", "--dry-run", "--json"]).await;
        let lacking = |copy: &Value| copy["lacking"].as_u64().unwrap();
        let look = copies(&look);
        assert_eq!(look.iter().map(|copy| &copy["node"]).collect::<Vec<_>>(), ["n1", "n2", "n3"]);
        assert!(look.iter().all(|copy| copy["rows"] == 0), "{look:?}");
        assert_eq!((lacking(&look[0]), lacking(&look[1])), (0, 0), "they have more: {look:?}");
        assert!(lacking(&look[2]) >= 19, "{look:?}");
        let one = copies(&cluster.quorate(&["repair", "--node", "n1", "--json"]).await);
        assert_eq!((one.len(), &one[0]["node"]), (1, &"n1".into()));

        let done = cluster.quorate(&["repair"]).await;
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        assert!(done.stdout.contains("the missing values were copied"), "{}", done.stdout);
        let again = cluster.quorate(&["repair", "--dry-run"]).await;
        assert!(again.stdout.contains("nothing is missing"), "{}", again.stdout);
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();

        cluster.kill(TWO).await;
        let failed = cluster.quorate(&["repair", "db", "--node", "n3"]).await;
        assert_eq!(failed.code, Some(1), "{}", failed.stdout);
        assert!(failed.stderr.contains("n3 with n2 (1 shard): "), "{}", failed.stderr);
        client.close().await;
    });
}

#[test]
fn a_repair_that_is_interrupted_is_finished_by_the_nodes() {
    real(async {
        let cluster = Processes::start(BINARY, 3).await;
        let client = cluster.client().await;
        let policy = PolicySpec {
            name: "default".to_owned(),
            duration: 0,
            group_duration: HOUR as u64,
            replication: 3,
        };
        client
            .admin()
            .change_metadata(Change::CreateDatabase { name: "db".to_owned(), policy })
            .await
            .unwrap();
        let point = |hour: i64| Point::builder("m").field("v", hour).at(EPOCH + hour * HOUR);
        let points: Vec<Point> = (0..60).map(|hour| point(hour).unwrap()).collect();
        let all = WriteOptions::at(Level::All);
        write(&client, "db", &points, &all, &Ledger::new()).await.unwrap();

        let mut command = cluster.spawn_quorate(&["repair", "--json"], Stdio::null());
        let mut lines = BufReader::new(command.stdout.take().unwrap()).lines();
        lines.next_line().await.unwrap().unwrap();
        let id = i32::try_from(command.id().unwrap()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), Signal::INT).unwrap();
        let ended = command.wait_with_output().await.unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(1), "{said}");
        assert!(
            said.contains("interrupted, but the nodes repair") && said.contains("by themselves"),
            "{said}"
        );
        for node in cluster.ids() {
            wait_for("the end of the marks", TIME_LIMIT, async || {
                let marks = client
                    .admin()
                    .repair_marks(node, TIME_LIMIT)
                    .await
                    .map_err(|error| error.to_string())?;
                if marks.is_empty() { Ok(()) } else { Err(format!("{} are left", marks.len())) }
            })
            .await;
        }
        client.close().await;
    });
}

/// Repeats a command until it succeeds, because nodes that were just killed still count as up.
async fn succeeds(cluster: &Processes, words: &[&str]) {
    wait_for("a command", TIME_LIMIT, async || {
        let ended = cluster.quorate(words).await;
        if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
}

#[test]
fn a_loss_is_accepted_and_a_dead_node_replaced() {
    real(async {
        let mut cluster = Processes::start(BINARY, 3).await;
        let client = cluster.client().await;
        create_database(&client, "single", 1).await;
        let ledger = Ledger::new();
        let all = WriteOptions::at(Level::All);
        let points: Vec<_> = (0..25).map(|writer| sample(writer, 0)).collect();
        write(&client, "single", &points, &all, &Ledger::new()).await.unwrap();
        cluster.kill(THREE).await;
        fs::remove_dir_all(cluster.data(THREE)).unwrap();
        cluster.restart(THREE).await;
        assert!(export(&client, "single", None).await.is_err(), "a copy is lost");
        let unsure = cluster.quorate(&["repair", "single", "--accept-loss"]).await;
        assert_eq!(unsure.code, Some(1));
        assert!(unsure.stderr.contains("confirm with --yes"), "{}", unsure.stderr);
        succeeds(&cluster, &["repair", "single", "--accept-loss", "--yes"]).await;
        let left = wait_for("a read", TIME_LIMIT, async || {
            export(&client, "single", None).await.map_err(|error| error.to_string())
        });
        let left = left.await.lines().count();
        assert!((1..25).contains(&left), "{left}");

        client
            .admin()
            .change_metadata(Change::DropDatabase { name: "single".to_owned() })
            .await
            .unwrap();
        create_database(&client, "db", 3).await;
        write(&client, "db", &points, &all, &ledger).await.unwrap();
        let new = cluster.join();
        cluster.wait_ready(new).await;
        cluster.kill(TWO).await;
        succeeds(&cluster, &["node-ctl", "replace", "n2", "--with", "n4"]).await;
        succeeds(&cluster, &["status", "--wait", "healthy", "--timeout", "30s"]).await;
        let nodes = wait_for("the map", TIME_LIMIT, async || {
            let nodes: Vec<NodeId> = client.map().active_nodes().map(|node| node.id).collect();
            // The map from before n4 joined has three nodes, too, and the client may have followed
            // n2's.
            let is_new = nodes.len() == 3 && !nodes.contains(&TWO);
            if is_new { Ok(nodes) } else { Err(format!("{nodes:?}")) }
        })
        .await;
        // A read from a node that was replaced must fail, not succeed without rows.
        for gone in [TWO, NodeId(99)] {
            let refused = export(&client, "db", Some(gone)).await.unwrap_err();
            assert!(refused.to_string().contains("is no member"), "{refused}");
        }
        let by_name = cluster.quorate(&["export", "db", "--node", "n2"]).await;
        assert_eq!(by_name.code, Some(1), "{}", by_name.stderr);
        ledger.check(&exports(&client, "db", &nodes).await).assert_whole();
        client.close().await;
    });
}
