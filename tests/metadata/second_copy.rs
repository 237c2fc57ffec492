//! The only voter restores damaged metadata from its second copy, and never from one that may lack
//! an acknowledged change.

use std::{fs, sync::Arc};

use quorate_client::{Client, WriteOptions};
use quorate_node::tools::{DataDir, Inventory};
use quorate_protocol::{change::Change, id::NodeId};
use quorate_segment::disk::SystemDisk;
use quorate_tests::harness::{
    cluster::Cluster,
    history::Ledger,
    limit::simulated,
    load::{sample, write},
    observe::{TIME_LIMIT, create_database, exports, wait_until},
};

const ONE: NodeId = NodeId(1);

/// Whether the node reports damaged files that it has moved away, if it answers.
async fn reports_damage(client: &Client) -> Option<bool> {
    let report = client.admin().cluster_status(TIME_LIMIT).await.ok()?;
    let (_, said) = report.members.into_iter().find(|(node, _)| *node == ONE)?;
    Some(said.ok()?.notices.iter().any(|notice| notice.kind == "damaged_aside"))
}

/// Stops the node, deletes its metadata, and checks that the next start has the same map.
async fn lose_and_restore(cluster: &mut Cluster, client: &Client) {
    let map = cluster.node(ONE).map();
    cluster.stop(ONE).await;
    fs::remove_dir_all(cluster.data(ONE).join("meta")).unwrap();
    // A tool that locks the directory in between must not spoil the copy.
    drop(DataDir::open(cluster.data(ONE), Arc::new(SystemDisk)).unwrap());

    cluster.restart(ONE).await;
    cluster.wait_healthy(client, &[ONE]).await;
    assert_eq!(cluster.node(ONE).map().databases, map.databases);
    assert!(cluster.data(ONE).join("meta.copy/data.mdb").exists());

    wait_until("the notice", async || reports_damage(client).await == Some(true)).await;
    fs::remove_dir_all(cluster.data(ONE).join("meta.damaged")).unwrap();
    wait_until("its end", async || reports_damage(client).await == Some(false)).await;
}

#[test]
fn a_single_node_restores_its_metadata_also_after_it_had_other_members() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7_310).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 1).await;
        write(&client, "db", &[sample(0, 0)], &WriteOptions::default(), &ledger).await.unwrap();
        lose_and_restore(&mut cluster, &client).await;

        let others = [cluster.join().await, cluster.join().await];
        let all = cluster.ids();
        cluster.wait_healthy(&client, &all).await;
        let copy = cluster.data(ONE).join("meta.copy");
        wait_until("the end of the copy", async || !copy.exists()).await;
        create_database(&client, "later", 1).await;

        for node in others {
            client.admin().change_metadata(Change::LeaveNode { node }).await.unwrap();
            cluster.retire(node).await;
        }
        wait_until("the new copy", async || copy.exists()).await;
        client.admin().drop_database("later").await.unwrap();
        lose_and_restore(&mut cluster, &client).await;

        assert!(client.current_map(TIME_LIMIT).await.unwrap().database_named("later").is_none());
        ledger.check(&exports(&client, "db", &[ONE]).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn the_copy_is_not_used_after_an_earlier_release_and_a_reset_removes_it() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7_311).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        client.close().await;
        let data = cluster.data(ONE).to_owned();
        let assert_reset_deletes = |name: &str| {
            let inventory = Inventory::take(&data).unwrap();
            assert!(inventory.files.own.contains(&data.join(name)), "{inventory:?}");
        };
        cluster.stop(ONE).await;
        assert_reset_deletes("meta.copy");

        // Earlier releases take the lock in this way.
        drop(quorate_segment::lock::Lock::take(&data.join("LOCK")).unwrap());
        fs::write(data.join("meta/data.mdb"), "").unwrap();
        for _ in 0..2 {
            cluster.restart(ONE).await;
            assert!(cluster.node(ONE).map().databases.is_empty());
            cluster.stop(ONE).await;
        }
        assert_reset_deletes("meta.copy.unused");
    });
}
