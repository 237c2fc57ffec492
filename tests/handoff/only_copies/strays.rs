//! Rows that a silent node holds after the end of their group all reach the next group, also if
//! the node has lost the shard meanwhile, or leaves the cluster.

use quorate_client::{Point, Query};
use quorate_tests::harness::{cluster::DiskFault, load::large, observe::export_query};
use tokio::time::timeout;

use super::*;

/// Three nodes that fold nothing and compare nothing by themselves.
async fn start(seed: u64) -> (Cluster, Client) {
    let plan = Plan::of(3).configured(|_, config| {
        config.compare_s = 0;
        config.shard.fold_age_ms = 3_600_000;
    });
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    (cluster, client)
}

/// Creates a database with a point at `EPOCH`, of the series of [`large`]. Returns the point's
/// shard and its owners.
async fn create(client: &Client, database: &str, copies: u32) -> (ShardId, Vec<NodeId>) {
    create_database(client, database, copies).await;
    let all = WriteOptions::at(Level::All);
    write(client, database, &[large(0, 1)], &all, &Ledger::new()).await.unwrap();
    let map = client.map();
    let shard = raw::encode(&map, database, &[large(0, 1)], Version(1)).0.shard;
    (shard, map.shard(shard).unwrap().shard.owners.clone())
}

/// Stores points on one node only, each with a version of its own.
async fn store_on(
    cluster: &mut Cluster,
    client: &Client,
    database: &str,
    node: NodeId,
    points: &[Point],
) {
    let map = client.map();
    let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
    let connection = writer.connect(&map, node).await;
    for (point, version) in points.iter().zip(1..) {
        let point = std::slice::from_ref(point);
        let (request, batch) = raw::encode(&map, database, point, Version(version));
        assert_eq!(raw::send(&connection, &request, &batch).await.copy.unwrap().error, None);
    }
}

/// Ends the group while a node that alone has these points is cut off.
fn all_are_moved(seed: u64, points: Vec<Point>) {
    simulated(async move {
        let (mut cluster, client) = start(seed).await;
        let (_, owners) = create(&client, "db", 2).await;
        let silent = owners[1];
        store_on(&mut cluster, &client, "db", silent, &points).await;
        cluster.isolate(silent);
        sleep(Duration::from_secs(10)).await;
        end_group_without(&mut cluster, "db", silent).await;
        cluster.rejoin(silent);

        wait_for("all points", CONVERGENCE, async || {
            let lines = export(&client, "db", None).await.map_err(|error| error.to_string())?;
            let count = lines.lines().count();
            if count == points.len() + 1 { Ok(()) } else { Err(format!("{count} points")) }
        })
        .await;
        let has_strays = || cluster.node(silent).view().health().to_json().contains("stray_points");
        wait_until("the removal of the rows", async || !has_strays()).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(export(&client, "db", None).await.unwrap().lines().count(), points.len() + 1);

        // The last row within the group stays.
        let query = Query { node: Some(silent), to: EPOCH + 1, ..Query::all("db") };
        assert_eq!(export_query(&client, query).await.unwrap().lines().count(), 1);
        cluster.finish().await;
    });
}

#[test]
fn an_unfolded_row_at_the_very_end_of_its_group_is_moved() {
    all_are_moved(143, vec![large(1, 1)]);
}

#[test]
fn more_rows_than_fit_into_a_page_are_moved() {
    all_are_moved(144, (1..=12).map(|n| large(n, 200_000)).collect());
}

#[test]
fn a_surplus_copy_stays_while_it_has_a_row_after_the_end_of_its_group() {
    simulated(async {
        let (mut cluster, client) = two_owners(9109).await;
        let map = client.map();
        let (request, batch) = raw::encode(&map, "db", &[sample(0, 8)], Version(1));
        let shard = request.shard;
        let owners = &map.shard(shard).unwrap().shard.owners;
        let [owner, former] = owners[..] else { panic!("{owners:?}") };
        let holder = Raw::new(cluster.client_env(), cluster.node_credentials(&format!("n{owner}")));
        assert_eq!(raw::deliver(&holder.connect(&map, former).await, &request, batch).await, None);
        cluster.stop(former).await;
        sleep(Duration::from_secs(10)).await;
        end_group_without(&mut cluster, "db", former).await;
        take_away(&mut cluster, &client, shard, former).await;

        // The row cannot be written again while all disks are full.
        for node in cluster.ids() {
            cluster.disk(node).only(JOURNAL);
            cluster.disk(node).set_room(Some(0));
        }
        cluster.restart(former).await;
        sleep(Duration::from_secs(90)).await;

        for node in cluster.ids() {
            cluster.disk(node).set_room(None);
        }
        wait_for_both_points(&client).await;
        cluster.finish().await;
    });
}

#[test]
fn a_surplus_copy_stays_while_its_row_after_the_end_of_its_group_is_not_even_folded() {
    simulated(async {
        let (mut cluster, client) = start(145).await;
        create(&client, "earlier", 3).await;
        let (shard, owners) = create(&client, "db", 2).await;
        let former = owners[1];
        let many: Vec<_> = (1..=60).map(|n| large(n, 1)).collect();
        store_on(&mut cluster, &client, "earlier", former, &many).await;
        store_on(&mut cluster, &client, "db", former, &[large(1, 1)]).await;

        cluster.isolate(former);
        sleep(Duration::from_secs(10)).await;
        for database in ["earlier", "db"] {
            end_group_without(&mut cluster, database, former).await;
        }
        take_away(&mut cluster, &client, shard, former).await;

        // The node is busy with the rows of the earlier shard, so it finds the later one late.
        for node in cluster.ids() {
            cluster.spoil_disk(node, DiskFault::SlowSyncs(Duration::from_millis(150)));
        }
        cluster.rejoin(former);
        wait_for_both_points(&client).await;
        cluster.finish().await;
    });
}

/// Three nodes, of which one is down and alone has a point after the end of its group. The disks of
/// the others are full, so that it cannot move the point. Returns that node and the others.
async fn stray_that_cannot_move(seed: u64) -> (Cluster, Client, NodeId, [NodeId; 2]) {
    let (mut cluster, client) = two_owners(seed).await;
    let map = client.map();
    let shard = raw::encode(&map, "db", &[sample(0, 8)], Version(1)).0.shard;
    let silent = *map.shard(shard).unwrap().shard.owners.iter().max().unwrap();
    store_on(&mut cluster, &client, "db", silent, &[sample(0, 8)]).await;
    cluster.stop(silent).await;
    sleep(Duration::from_secs(10)).await;
    end_group_without(&mut cluster, "db", silent).await;

    let mut others = cluster.ids();
    others.retain(|node| *node != silent);
    let others = [others[0], others[1]];
    fill_journals(&cluster, others);
    (cluster, client, silent, others)
}

fn free_journals(cluster: &Cluster, nodes: [NodeId; 2]) {
    for node in nodes {
        cluster.disk(node).set_room(None);
    }
}

#[test]
fn a_removed_node_stays_until_it_has_moved_its_row() {
    simulated(async {
        let (mut cluster, client, silent, others) = stray_that_cannot_move(146).await;
        client.admin().change_metadata(Change::Leave { node: silent }).await.unwrap();
        cluster.restart(silent).await;
        let left = timeout(Duration::from_secs(15), cluster.node(silent).left()).await;
        assert!(left.is_err(), "the node has left with its row");

        free_journals(&cluster, others);
        cluster.retire(silent).await;
        wait_for_both_points(&client).await;
        cluster.finish().await;
    });
}

#[test]
fn a_leave_waits_until_the_node_has_moved_its_row() {
    simulated(async {
        let (mut cluster, client, silent, others) = stray_that_cannot_move(147).await;
        cluster.restart(silent).await;
        cluster.wait_up(&client, &cluster.ids()).await;
        let leave = Change::LeaveNode { node: silent };
        let writer = Raw::new(cluster.client_env(), cluster.client_credentials("operator"));
        for asked in [others[0], silent] {
            let connection = writer.connect(&client.map(), asked).await;
            let refusal = raw::refusal_of(&connection, &leave, 6_000).await;
            assert!(refusal.contains("is still moving points"), "{refusal}");
        }

        // The operator stops the node as soon as the command has returned.
        free_journals(&cluster, others);
        wait_for("the leave", CONVERGENCE, async || {
            client.admin().change_metadata(leave.clone()).await.map_err(|error| error.to_string())
        })
        .await;
        cluster.stop(silent).await;
        wait_for_both_points(&client).await;
        cluster.finish().await;
    });
}

#[test]
fn a_drained_node_leaves_only_after_it_has_moved_its_rows() {
    simulated(async {
        let (mut cluster, client) = start(148).await;
        let (_, owners) = create(&client, "db", 2).await;
        let silent = owners[1];
        let many: Vec<_> = (1..=100).map(|n| large(n, 1)).collect();
        store_on(&mut cluster, &client, "db", silent, &many).await;
        cluster.isolate(silent);
        sleep(Duration::from_secs(10)).await;
        end_group_without(&mut cluster, "db", silent).await;
        client.admin().wish(Wish::Drain { node: silent, leave: true }).await.unwrap();

        // Each row takes a write of its own, so the shards would move sooner than the rows.
        for node in cluster.ids() {
            cluster.spoil_disk(node, DiskFault::SlowSyncs(Duration::from_millis(150)));
        }
        cluster.rejoin(silent);
        let is_member = || client.map().node(silent).unwrap().is_member();
        wait_for("the leave", 2 * CONVERGENCE, async || {
            if is_member() { Err("it is a member".to_owned()) } else { Ok(()) }
        })
        .await;
        cluster.stop(silent).await;
        assert_eq!(export(&client, "db", None).await.unwrap().lines().count(), many.len() + 1);
        cluster.finish().await;
    });
}
