//! Nodes free what deletions cover, and repair brings none of it back, however far each owner has
//! got with that.

use quorate_client::{
    Batch, Client, Level, Point, WriteOptions,
    admin::{DeleteQuery, RepairRange},
};
use quorate_protocol::{change::Change, code::Code, id::NodeId};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    load::EPOCH,
    observe::{TIME_LIMIT, create_database, equal, export, exports, wait_for, wait_until},
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

async fn write(client: &Client, hosts: &[&str]) -> Result<(), Code> {
    let mut batch = Batch::new();
    for host in hosts {
        let point = Point::builder("cpu").tag("host", *host).field("n", 1_i64).field("typo", 2.0);
        batch.push(&point.at(EPOCH).unwrap());
    }
    let written = client.write("db", &batch, &WriteOptions::at(Level::All)).await;
    written.map(drop).map_err(|error| error.code())
}

/// Three nodes that have a point of each host in their files.
async fn begin(plan: Plan, seed: u64, hosts: &[&str]) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    write(&client, hosts).await.unwrap();
    for node in cluster.ids() {
        cluster.node(node).fold().await;
    }
    (cluster, client)
}

async fn delete(client: &Client, host: &str) {
    let query = DeleteQuery::all("db").tag("host", host);
    let delete = async || client.admin().delete(&query).await.map_err(|error| error.to_string());
    wait_for("a deletion", TIME_LIMIT, delete).await;
}

/// Whether a text is anywhere in a node's file of the only shard.
fn holds(cluster: &Cluster, client: &Client, node: NodeId, text: &str) -> bool {
    let shard = client.map().shards().next().unwrap().shard.id;
    let file = std::fs::read(cluster.data(node).join(format!("shards/{shard}/data.mdb"))).unwrap();
    file.windows(text.len()).any(|bytes| bytes == text.as_bytes())
}

#[test]
fn deleted_series_leave_the_files_and_the_limit_also_on_a_node_that_was_down() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| {
            config.shard.max_series_per_database = 2;
            config.shard.fold_age_ms = 1_000;
        });
        let (mut cluster, client) = begin(plan, 3911, &["kept", "accident"]).await;
        assert_eq!(write(&client, &["new"]).await, Err(Code::SeriesLimit));
        cluster.stop(THREE).await;
        delete(&client, "accident").await;
        assert!(holds(&cluster, &client, THREE, "accident"));
        cluster.restart(THREE).await;
        let nodes = cluster.ids();
        wait_until("the purges", async || {
            nodes.iter().all(|node| !holds(&cluster, &client, *node, "accident"))
        })
        .await;

        cluster.wait_healthy(&client, &nodes).await;
        write(&client, &["new"]).await.unwrap();
        for node in &nodes {
            cluster.node(*node).fold().await;
        }
        assert_eq!(write(&client, &["accident"]).await, Err(Code::SeriesLimit), "it is new again");
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_has_not_purged_agrees_with_the_others_and_refills_no_deleted_value() {
    simulated(async {
        // Purges are due as seldom as folds.
        let plan = Plan::of(3).configured(|node, config| {
            config.shard.fold_age_ms = if node == THREE { 24 * 3_600_000 } else { 1_000 };
        });
        let (mut cluster, client) = begin(plan, 3912, &["kept", "accident", "later"]).await;
        delete(&client, "accident").await;
        client.admin().drop_field("db", "cpu", "typo").await.unwrap();
        wait_until("a purge", async || !holds(&cluster, &client, TWO, "typo")).await;
        equal(&client).await.unwrap();
        let shard = client.map().shards().next().unwrap().shard.id;
        for node in [TWO, THREE] {
            let report = client
                .admin()
                .repair_shard(shard, node, RepairRange::default(), |_| {})
                .await
                .unwrap();
            assert!(report.unheard.is_empty() && report.done.rows == 0, "{report:?}");
        }

        cluster.stop(ONE).await;
        let new = cluster.replace(ONE).await;
        delete(&client, "later").await;
        let nodes = [TWO, THREE, new];
        cluster.wait_healthy(&client, &nodes).await;
        equal(&client).await.unwrap();
        for (node, lines) in exports(&client, "db", &nodes).await {
            assert_eq!(lines, format!("cpu,host=kept n=1i {EPOCH}\n"), "node {node}");
        }
        for text in ["accident", "typo"] {
            assert!(holds(&cluster, &client, THREE, text) && !holds(&cluster, &client, new, text));
        }
        cluster.finish().await;
    });
}

#[test]
fn deleted_points_after_the_end_of_a_truncated_group_do_not_return_with_an_old_directory() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.shard.fold_age_ms = 1_000);
        let (mut cluster, client) = begin(plan, 3913, &["kept"]).await;
        let kept = export(&client, "db", None).await.unwrap();
        let nodes = cluster.ids();
        let end = || client.map().shards().next().unwrap().group.end;
        let late = end() - 1;
        let mut batch = Batch::new();
        batch.push(&Point::builder("cpu").tag("host", "late").field("n", 1_i64).at(late).unwrap());
        client.write("db", &batch, &WriteOptions::at(Level::All)).await.unwrap();
        cluster.node(THREE).fold().await;
        cluster.stop(THREE).await;
        let copy = cluster.image(THREE);
        cluster.restart(THREE).await;
        cluster.wait_healthy(&client, &nodes).await;
        client.admin().delete(&DeleteQuery::all("db").range(late..)).await.unwrap();
        for node in cluster.ids() {
            wait_until("a purge", async || !holds(&cluster, &client, node, "host=late")).await;
            // A running node remembers the latest time that it has accepted.
            cluster.stop(node).await;
            cluster.restart(node).await;
            cluster.wait_healthy(&client, &nodes).await;
        }
        let database = "db".to_owned();
        let name = "default".to_owned();
        let truncate = Change::TruncateGroups { database, name, at: EPOCH + 1 };
        client.admin().change_metadata(truncate).await.unwrap();
        wait_until("the truncation", async || end() < late).await;

        cluster.stop(THREE).await;
        cluster.put_back(THREE, &copy).await;
        cluster.restart(THREE).await;
        cluster.wait_healthy(&client, &nodes).await;
        for node in nodes {
            let lines =
                async || export(&client, "db", Some(node)).await.map_err(|error| error.to_string());
            assert_eq!(wait_for("a read", TIME_LIMIT, lines).await, kept, "node {node}");
            wait_until("a purge", async || !holds(&cluster, &client, node, "host=late")).await;
        }
        cluster.finish().await;
    });
}

#[test]
fn a_purge_that_fails_has_a_notice_until_it_succeeds() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.shard.fold_age_ms = 1_000);
        let (cluster, client) = begin(plan, 3914, &["kept", "accident"]).await;
        let shard = client.map().shards().next().unwrap().shard.id;
        // A purge needs this name for a directory.
        let obstacle = cluster.data(ONE).join(format!("shards/{shard}/dense.new"));
        std::os::unix::fs::symlink("nowhere", &obstacle).unwrap();
        delete(&client, "accident").await;
        let notice = async || {
            let report = client.admin().cluster_status(TIME_LIMIT).await.unwrap();
            let mut notices = report.members[0].1.clone().unwrap().notices.into_iter();
            notices.find(|notice| notice.kind == "purges_failing").ok_or("there is none".to_owned())
        };
        let detail = wait_for("the notice", TIME_LIMIT, notice).await.detail;
        assert!(
            detail.contains(&format!("shard {shard}")) && detail.contains("dense.new"),
            "{detail}"
        );
        std::fs::remove_file(obstacle).unwrap();
        tokio::time::sleep(std::time::Duration::from_secs(65)).await;
        assert!(notice().await.is_err() && !holds(&cluster, &client, ONE, "accident"));
        cluster.finish().await;
    });
}
