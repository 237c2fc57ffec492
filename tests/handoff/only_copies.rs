//! A hint, a surplus copy, or a row after the end of its group, stays until another place has
//! stored its points.

mod strays;

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, Level, WriteOptions, config::ClientConfig};
use quorate_protocol::{
    change::{Change, Consent},
    id::{NodeId, ShardId, Version},
    map::{MoveReason, NewMove, Wish},
    message::{Hints, Write},
};
use quorate_segment::disk::Disk;
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    disk::{HANDOFF, JOURNAL},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, sample, write},
    observe::{
        CONVERGENCE, TIME_LIMIT, create_database, export, queues, total, wait_drained, wait_for,
        wait_until,
    },
    raw::{self, Raw},
};
use tokio::time::sleep;

const OWNER: NodeId = NodeId(1);
const TARGET: NodeId = NodeId(2);
const HOLDER: NodeId = NodeId(3);

/// Each record of these nodes' journals needs a new segment, so a full disk refuses it at once.
fn tiny_segments(nodes: u64) -> Plan {
    Plan::of(nodes).configured(|_, config| {
        config.journal.segment_bytes = 1;
        config.journal.spare_segments = 0;
    })
}

/// Ends a database's group after its first point. It answers for a node that is down, as the leader
/// does if the group fills a disk.
async fn end_group_without(cluster: &mut Cluster, database: &str, silent: NodeId) {
    assert_eq!(truncate_without(cluster, database, silent).await, EPOCH + 1);
}

/// Tries the same as [`end_group_without`], and returns the end that the group has afterwards.
async fn truncate_without(cluster: &mut Cluster, database: &str, silent: NodeId) -> i64 {
    let credentials = cluster.node_credentials("n1");
    let node = cluster.client_as(credentials, ClientConfig::default()).await.unwrap();
    let group = || {
        let map = node.map();
        map.database_named(database).unwrap().policy_named(None).unwrap().group_at(EPOCH).cloned()
    };
    let at = EPOCH + 1;
    let truncate =
        Change::TruncateGroups { database: database.to_owned(), name: "default".to_owned(), at };
    node.admin().change_metadata(truncate).await.unwrap();

    let closing = group().unwrap();
    let truncation = closing.closing().unwrap().index;
    let groups = vec![Consent { group: closing.id, truncation, highest: None }];
    node.admin().change_metadata(Change::ConsentGroups { node: silent, groups }).await.unwrap();
    wait_until("the end of the truncation", async || group().unwrap().closing().is_none()).await;
    let end = group().unwrap().end;
    node.close().await;
    end
}

fn fill_journals(cluster: &Cluster, nodes: [NodeId; 2]) {
    for node in nodes {
        cluster.disk(node).only(JOURNAL);
        cluster.disk(node).set_room(Some(0));
    }
}

/// Three nodes, of which `TARGET` is down. `HOLDER` has the only copy of a point whose shard
/// belongs to the other two.
async fn only_copy_on_holder(plan: Plan, seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 2).await;
    let all = WriteOptions::at(Level::All);
    write(&client, "db", &[sample(0, 0)], &all, &Ledger::new()).await.unwrap();
    cluster.stop(TARGET).await;
    sleep(Duration::from_secs(10)).await;

    let map = client.map();
    let mut parts =
        (1..100).map(|writer| raw::encode(&map, "db", &[sample(writer, 1)], Version(1)));
    let owners = |shard| &map.shard(shard).unwrap().shard.owners;
    let (request, batch) = parts.find(|(write, _)| !owners(write.shard).contains(&HOLDER)).unwrap();
    let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
    raw::hint_only_copy(&writer.connect(&map, HOLDER).await, TARGET, request, batch).await;
    (cluster, client)
}

async fn pending_on_holder(client: &Client) -> u64 {
    total(&queues(client, &[HOLDER]).await.unwrap()).pending
}

#[test]
fn a_hint_waits_while_the_disk_of_its_only_owner_is_full() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(tiny_segments(2), 131).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let options = WriteOptions::default();
        write(&client, "db", &[sample(0, 0)], &options, &Ledger::new()).await.unwrap();

        // This point is of the same series, and so of the same shard.
        let map = client.map();
        let (request, batch) = raw::encode(&map, "db", &[sample(0, 8)], Version(1));
        let owner = map.shard(request.shard).unwrap().shard.owners[0];
        let holder = cluster.ids().into_iter().find(|node| *node != owner).unwrap();

        cluster.disk(owner).only(JOURNAL);
        cluster.disk(owner).set_room(Some(0));
        let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
        raw::hint_only_copy(&writer.connect(&map, holder).await, owner, request, batch).await;
        sleep(Duration::from_secs(10)).await;
        assert!(cluster.disk(owner).injected().full > 0);

        cluster.disk(owner).set_room(None);
        wait_drained(&client, &cluster.ids()).await;
        assert_eq!(export(&client, "db", Some(owner)).await.unwrap().lines().count(), 2);
        cluster.finish().await;
    });
}

#[test]
fn a_hint_that_is_handed_on_still_counts_as_an_only_copy() {
    simulated(async {
        let (cluster, client) = only_copy_on_holder(Plan::of(3), 132).await;
        let handed = client.admin().transfer_hints(HOLDER, TIME_LIMIT).await.unwrap();
        assert_eq!((handed.moved, handed.pending), (1, 0));

        let request = Hints { target: TARGET, quarantined: false, content: false, limit: 1 };
        let mut hints = client.admin().hints(OWNER, request, TIME_LIMIT).await.unwrap();
        let (hint, _) = hints.next().await.unwrap().unwrap();
        assert!(hint.any, "{hint:?}");
        cluster.finish().await;
    });
}

#[test]
fn a_hint_is_not_handed_to_an_owner_that_can_neither_queue_nor_store_it() {
    simulated(async {
        let plan = tiny_segments(3).configured(|node, config| {
            if node == OWNER {
                config.handoff.max_bytes = 1;
            }
        });
        let (mut cluster, client) = only_copy_on_holder(plan, 133).await;

        // The owner can still store a repair mark, because the restart opens that file again.
        cluster.stop(OWNER).await;
        cluster.disk(OWNER).only(JOURNAL);
        cluster.restart(OWNER).await;
        sleep(Duration::from_secs(10)).await;
        cluster.disk(OWNER).set_room(Some(0));
        let handed = client.admin().transfer_hints(HOLDER, Duration::from_secs(2)).await.unwrap();
        assert!(cluster.disk(OWNER).injected().full > 0);
        assert_eq!((handed.moved, pending_on_holder(&client).await), (0, 1));

        cluster.disk(OWNER).set_room(None);
        assert_eq!(client.admin().transfer_hints(HOLDER, TIME_LIMIT).await.unwrap().pending, 0);
        cluster.finish().await;
    });
}

#[test]
fn a_hint_is_not_handed_to_an_owner_that_can_store_its_point_but_no_mark() {
    simulated(async {
        let (mut cluster, client) = only_copy_on_holder(Plan::of(3), 137).await;
        cluster.stop(OWNER).await;
        cluster.disk(OWNER).only(HANDOFF);
        cluster.restart(OWNER).await;
        sleep(Duration::from_secs(10)).await;
        cluster.disk(OWNER).set_room(Some(0));
        let handed = client.admin().transfer_hints(HOLDER, Duration::from_secs(2)).await.unwrap();
        assert!(cluster.disk(OWNER).injected().full > 0);
        assert_eq!((handed.moved, pending_on_holder(&client).await), (0, 1));
        cluster.finish().await;
    });
}

#[test]
fn a_hint_is_not_handed_to_a_node_whose_queue_fails() {
    simulated(async {
        let (cluster, client) = only_copy_on_holder(Plan::of(3), 138).await;
        cluster.disk(OWNER).only(HANDOFF);
        cluster.disk(OWNER).stop_after(0);
        let handed = client.admin().transfer_hints(HOLDER, Duration::from_secs(2)).await.unwrap();
        assert!(cluster.disk(OWNER).injected().stopped > 0);
        assert_eq!((handed.moved, pending_on_holder(&client).await), (0, 1));
        cluster.finish().await;
    });
}

#[test]
fn a_hint_is_not_handed_to_a_node_that_does_not_answer() {
    simulated(async {
        let (cluster, client) = only_copy_on_holder(Plan::of(3), 139).await;
        cluster.net().partition(host(HOLDER), host(OWNER));
        let handed = client.admin().transfer_hints(HOLDER, Duration::from_secs(2)).await.unwrap();
        cluster.net().heal_all();
        assert_eq!((handed.moved, pending_on_holder(&client).await), (0, 1));
        cluster.finish().await;
    });
}

/// Five nodes whose hints last half a minute. One owner of a shard has a point, and a node that is
/// no owner has its hint for the other owner, which is down. Returns the storing owner and the
/// holder, with the write.
async fn hint_beside_one_copy(seed: u64) -> (Cluster, Client, [NodeId; 2], (Write, Bytes)) {
    let plan = Plan::of(5).configured(|_, config| {
        config.handoff.max_age_seconds = 30;
        config.expiry_s = 10;
    });
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 2).await;
    let all = WriteOptions::at(Level::All);
    write(&client, "db", &[sample(0, 0)], &all, &Ledger::new()).await.unwrap();

    let map = client.map();
    let (request, batch) = raw::encode(&map, "db", &[sample(0, 8)], Version(1));
    let owners = &map.shard(request.shard).unwrap().shard.owners;
    let [storing, away] = owners[..] else { panic!("{owners:?}") };
    let holder = cluster.ids().into_iter().find(|node| !owners.contains(node)).unwrap();
    cluster.stop(away).await;

    let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
    let stored = raw::send(&writer.connect(&map, storing).await, &request, &batch).await;
    assert_eq!(stored.copy.unwrap().error, None);
    let hint = Write { store: false, hint_for: vec![away], ..request.clone() };
    let hinted = raw::send(&writer.connect(&map, holder).await, &hint, &batch).await;
    assert_eq!(hinted.hints[0].answer.error, None);
    (cluster, client, [storing, holder], (request, batch))
}

async fn assert_hint_outlives_its_age(client: &Client, holder: NodeId) {
    sleep(Duration::from_secs(50)).await;
    let all = total(&queues(client, &[holder]).await.unwrap());
    assert_eq!((all.pending, all.expired), (1, 0), "{all:?}");
    assert!(all.accepted > 1, "the hint has not reached its age: {all:?}");
}

#[test]
fn a_hint_outlives_its_age_while_the_other_copy_is_down() {
    simulated(async {
        let (mut cluster, client, [storing, holder], _) = hint_beside_one_copy(140).await;
        cluster.stop(storing).await;
        assert_hint_outlives_its_age(&client, holder).await;
        cluster.finish().await;
    });
}

#[test]
fn a_hint_outlives_its_age_while_the_disk_of_the_other_copy_fails() {
    simulated(async {
        let (mut cluster, client, [storing, holder], (request, batch)) =
            hint_beside_one_copy(141).await;
        cluster.disk(storing).only(JOURNAL);
        cluster.disk(storing).fail_sync(1);
        let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
        let connection = writer.connect(&client.map(), storing).await;
        assert!(raw::send(&connection, &request, &batch).await.copy.unwrap().error.is_some());

        assert_hint_outlives_its_age(&client, holder).await;
        cluster.finish().await;
    });
}

#[test]
fn a_quarantined_hint_keeps_its_time_in_the_group() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| {
            config.handoff.max_age_seconds = 5;
            config.expiry_s = 1;
        });
        let (mut cluster, client) = only_copy_on_holder(plan, 142).await;
        wait_until("the quarantine", async || pending_on_holder(&client).await == 0).await;

        // Only the quarantine can tell the restarted holder of the hint's time.
        cluster.stop(HOLDER).await;
        cluster.restart(HOLDER).await;
        cluster.restart(TARGET).await;
        sleep(Duration::from_secs(15)).await;
        let database = "db".to_owned();
        let name = "default".to_owned();
        client
            .admin()
            .change_metadata(Change::TruncateGroups { database, name, at: EPOCH + 1 })
            .await
            .unwrap();
        let group = || client.map().policies().next().unwrap().group_at(EPOCH).cloned().unwrap();
        wait_until("the group's new end", async || group().closing().is_none()).await;
        assert_eq!(group().end, sample(1, 1).time() + 1);
        cluster.finish().await;
    });
}

#[test]
fn a_hint_that_is_renewed_while_no_node_takes_it_does_not_count_as_handed_on() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| {
            config.handoff.max_age_seconds = 2;
            config.expiry_s = 1;
        });
        let mut cluster = Cluster::simulated_with(plan, 150).await;
        let client = cluster.client().await;
        create_database(&client, "db", 2).await;
        let all = WriteOptions::at(Level::All);
        write(&client, "db", &[sample(0, 0)], &all, &Ledger::new()).await.unwrap();

        // Both owners are down, so the hint may be the only copy, and does not expire.
        let map = client.map();
        let (request, batch) = raw::encode(&map, "db", &[sample(0, 8)], Version(1));
        let owners = &map.shard(request.shard).unwrap().shard.owners;
        let holder = cluster.ids().into_iter().find(|node| !owners.contains(node)).unwrap();
        for owner in owners {
            cluster.stop(*owner).await;
        }
        let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
        let hint = Write { store: false, hint_for: vec![owners[0]], ..request };
        let hinted = raw::send(&writer.connect(&map, holder).await, &hint, &batch).await;
        assert_eq!(hinted.hints[0].answer.error, None);

        // Each renewal gives the hint a sequence beyond those that the running pass looks at.
        let handed = client.admin().transfer_hints(holder, Duration::from_secs(15)).await.unwrap();
        assert_eq!((handed.moved, handed.pending), (0, 1));
        let queued = total(&queues(&client, &[holder]).await.unwrap());
        assert!(queued.accepted > 2, "the hint was not renewed twice: {queued:?}");
        cluster.finish().await;
    });
}

#[test]
fn a_group_keeps_its_end_while_a_node_cannot_read_its_hints() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.handoff.segment_bytes = 1);
        let (mut cluster, client) = only_copy_on_holder(plan, 151).await;

        // A second hint begins another segment, so the file of the first is no longer open.
        let map = client.map();
        let mut parts =
            (1..100).map(|writer| raw::encode(&map, "db", &[sample(writer, 0)], Version(1)));
        let owners = |shard| &map.shard(shard).unwrap().shard.owners;
        let (request, batch) =
            parts.find(|(part, _)| owners(part.shard).contains(&TARGET)).unwrap();
        let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
        raw::hint_only_copy(&writer.connect(&map, HOLDER).await, TARGET, request, batch).await;
        let disk = cluster.memory(HOLDER);
        for path in disk.paths() {
            if path.to_string_lossy().contains(&format!("{HANDOFF}{TARGET}/")) {
                disk.remove(&path).unwrap();
            }
        }

        let end = client.map().policies().next().unwrap().group_at(EPOCH).unwrap().end;
        assert_eq!(truncate_without(&mut cluster, "db", TARGET).await, end);
        cluster.finish().await;
    });
}

#[test]
fn a_hint_for_a_removed_node_stays_until_it_is_queued_for_the_other_owner() {
    simulated(async {
        let (mut cluster, client) = only_copy_on_holder(Plan::of(3), 134).await;
        cluster.disk(HOLDER).only(&format!("/handoff/{OWNER}/"));
        cluster.disk(HOLDER).set_room(Some(0));

        client.admin().change_metadata(Change::LeaveNode { node: TARGET }).await.unwrap();
        cluster.forget(TARGET);
        sleep(Duration::from_secs(10)).await;
        assert!(cluster.disk(HOLDER).injected().full > 0);
        assert_eq!(pending_on_holder(&client).await, 1);

        cluster.disk(HOLDER).set_room(None);
        wait_drained(&client, &[HOLDER]).await;
        cluster.finish().await;
    });
}

#[test]
fn a_hint_after_the_end_of_its_group_goes_to_quarantine_if_it_cannot_be_written_again() {
    simulated(async {
        let (mut cluster, client) = only_copy_on_holder(tiny_segments(3), 135).await;
        cluster.stop(HOLDER).await;
        cluster.restart(TARGET).await;
        sleep(Duration::from_secs(15)).await;
        end_group_without(&mut cluster, "db", HOLDER).await;

        fill_journals(&cluster, [OWNER, TARGET]);
        cluster.restart(HOLDER).await;
        wait_for("the quarantine", CONVERGENCE, async || {
            let all = total(&queues(&client, &[HOLDER]).await?);
            if all.quarantined == 1 { Ok(()) } else { Err(format!("{all:?}")) }
        })
        .await;
        cluster.finish().await;
    });
}

#[test]
fn a_row_after_the_end_of_its_group_stays_in_its_shard_until_it_is_written_again() {
    simulated(async {
        // Anti-entropy would give the row to the other owner, which would then keep the group open.
        let plan = tiny_segments(3).configured(|_, config| config.compare_s = 0);
        let (mut cluster, client) = only_copy_on_holder(plan, 136).await;
        cluster.restart(TARGET).await;
        sleep(Duration::from_secs(15)).await;
        assert_eq!(pending_on_holder(&client).await, 0);
        cluster.stop(TARGET).await;
        end_group_without(&mut cluster, "db", TARGET).await;

        fill_journals(&cluster, [OWNER, HOLDER]);
        cluster.restart(TARGET).await;
        let has_strays = || cluster.node(TARGET).view().health().to_json().contains("stray_points");
        sleep(CONVERGENCE).await;
        assert!(has_strays());

        for node in [OWNER, HOLDER] {
            cluster.disk(node).set_room(None);
        }
        wait_for("the move of the row", CONVERGENCE, async || {
            let lines = export(&client, "db", None).await.map_err(|error| error.to_string())?;
            if lines.lines().count() == 2 && !has_strays() { Ok(()) } else { Err(lines) }
        })
        .await;
        cluster.finish().await;
    });
}

/// Three nodes without anti-entropy, and a shard with one point on two of them.
async fn two_owners(seed: u64) -> (Cluster, Client) {
    let plan = tiny_segments(3).configured(|_, config| config.compare_s = 0);
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 2).await;
    let all = WriteOptions::at(Level::All);
    write(&client, "db", &[sample(0, 0)], &all, &Ledger::new()).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    (cluster, client)
}

/// Takes a shard from an owner that is down, and leaves it with one copy.
async fn take_away(cluster: &mut Cluster, client: &Client, shard: ShardId, from: NodeId) {
    let credentials = cluster.node_credentials("n1");
    let node = cluster.client_as(credentials, ClientConfig::default()).await.unwrap();
    let epoch = || node.map().shard(shard).unwrap().shard.epoch;
    let moves = vec![NewMove {
        shard,
        epoch: epoch(),
        from: Some(from),
        to: None,
        reason: MoveReason::Surplus,
        counts_at_once: false,
    }];
    node.admin().change_metadata(Change::BeginMoves { moves }).await.unwrap();

    let shards = vec![(shard, epoch())];
    let whole = Change::Whole { shards, agreed: cluster.ids(), confirmed: false };
    node.admin().change_metadata(whole).await.unwrap();
    node.close().await;

    let policy = client.map().shard(shard).unwrap().policy.id;
    client.admin().wish(Wish::Copies { policy, copies: 1 }).await.unwrap();
}

async fn wait_for_both_points(client: &Client) {
    wait_for("both points", CONVERGENCE, async || {
        let lines = export(client, "db", None).await.map_err(|error| error.to_string())?;
        if lines.lines().count() == 2 { Ok(()) } else { Err(lines) }
    })
    .await;
}

#[test]
fn a_hint_for_a_former_owner_stays_while_its_holder_cannot_store_it() {
    simulated(async {
        let (mut cluster, client) = two_owners(9108).await;
        let map = client.map();
        let (request, batch) = raw::encode(&map, "db", &[sample(0, 8)], Version(1));
        let shard = request.shard;
        let owners = &map.shard(shard).unwrap().shard.owners;
        let [owner, former] = owners[..] else { panic!("{owners:?}") };
        cluster.stop(former).await;
        sleep(Duration::from_secs(10)).await;
        let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
        raw::hint_only_copy(&writer.connect(&map, owner).await, former, request, batch).await;

        cluster.disk(owner).only(JOURNAL);
        cluster.disk(owner).set_room(Some(0));
        take_away(&mut cluster, &client, shard, former).await;
        sleep(Duration::from_secs(20)).await;
        assert!(cluster.disk(owner).injected().full > 0);

        cluster.disk(owner).set_room(None);
        cluster.restart(former).await;
        wait_for_both_points(&client).await;
        cluster.finish().await;
    });
}
