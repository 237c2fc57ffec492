//! `converged` confirms that a write is on all owners, or names the owner that lacks it. It answers
//! at once if no pending work will deliver the copy.

use std::time::Duration;

use quorate_client::{
    Client, WriteOptions,
    error::{Lacking, NotConverged},
    write::{CopyState, PartReceipt, Receipt, Step},
};
use quorate_protocol::{
    change::Change,
    consistency::Level,
    id::NodeId,
    message::{HintAction, HintsDo},
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan, client_host, host},
    disk::JOURNAL,
    history::Ledger,
    limit::simulated,
    load::{large, sample, write},
    observe::{TIME_LIMIT, create_database, export, exports, queues, wait_healthy, wait_until},
    shard::no_room,
};
use tokio::time::{Instant, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
/// An answer that needs no waiting.
const AT_ONCE: Duration = Duration::from_millis(100);

async fn start(plan: Plan, seed: u64, ledger: &Ledger) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    let all = WriteOptions::at(Level::All);
    write(&client, "db", &[sample(0, 0)], &all, ledger).await.unwrap();
    (cluster, client)
}

/// Lets the files of a node whose paths contain `part` fail with errors of the disk. Those may
/// pass, so a client keeps trying.
async fn break_files(cluster: &mut Cluster, client: &Client, node: NodeId, part: &str) {
    // The fault spares only the files that are opened after it was limited to a directory.
    cluster.disk(node).only(part);
    cluster.stop(node).await;
    cluster.restart(node).await;
    wait_healthy(client, &cluster.ids()).await;
    cluster.disk(node).stop_after(0);
}

/// Makes a write that node three misses because it is down, and finds the holder of its hint.
async fn missed(client: &Client, n: u64, level: Level, ledger: &Ledger) -> (Receipt, NodeId) {
    let before = queues(client, &[ONE, TWO]).await.unwrap();
    let options = WriteOptions::at(level);
    let receipt = write(client, "db", &[sample(1, n)], &options, ledger).await.unwrap();
    assert!(client.settle(TIME_LIMIT).await);
    let after = queues(client, &[ONE, TWO]).await.unwrap();
    let known = |place| before.get(place).map_or(0, |queue| queue.accepted);
    let mut grown = after.iter().filter(|(place, queue)| queue.accepted > known(*place));
    let ((holder, _), _) = grown.next().unwrap();
    (receipt, *holder)
}

/// The result of `converged`, and the time that it took.
async fn ask(
    client: &Client,
    receipt: &Receipt,
    timeout: u64,
) -> (Result<(), NotConverged>, Duration) {
    let begun = Instant::now();
    let said = client.converged(receipt, Duration::from_secs(timeout)).await;
    (said, begun.elapsed())
}

/// Asserts that this node lacks the write for this reason, and that the answer came at once.
async fn owner_lacks(client: &Client, receipt: &Receipt, owner: NodeId, reason: Lacking) {
    let (said, took) = ask(client, receipt, 3_600).await;
    let shard = receipt.parts[0].shard;
    let said = said.unwrap_err();
    assert_eq!((said.owner, said.shard, said.reason), (owner, shard, reason));
    assert!(!reason.pending() && took < AT_ONCE, "{took:?}");
}

/// The same assertion for node three.
async fn lacks(client: &Client, receipt: &Receipt, reason: Lacking) {
    owner_lacks(client, receipt, THREE, reason).await;
}

/// Has a holder drop what it keeps for node three.
async fn drop_hints(client: &Client, holder: NodeId) -> u64 {
    let action = HintAction::Drop;
    let drop = HintsDo { target: THREE, action, shard: None, force_any: false };
    client.admin().retry_or_drop_hints(holder, drop, TIME_LIMIT).await.unwrap().done
}

#[test]
fn a_copy_is_followed_to_its_owner_or_its_loss_is_told_at_once() {
    simulated(async {
        let ledger = Ledger::new();
        let (mut cluster, client) = start(Plan::of(3), 701, &ledger).await;
        // All are up; the receipt comes before two of the copies have an answer.
        let one = WriteOptions::at(Level::One);
        let receipt = write(&client, "db", &[sample(1, 0)], &one, &ledger).await.unwrap();
        let open = |part: &PartReceipt| {
            part.copies.iter().filter(|copy| copy.state == CopyState::Outstanding).count()
        };
        assert!(open(&receipt.parts[0]) > 0, "{receipt:?}");
        let (said, took) = ask(&client, &receipt, 5).await;
        assert!(said.is_ok() && took < AT_ONCE, "{said:?} after {took:?}");

        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let (receipt, holder) = missed(&client, 1, Level::Quorum, &ledger).await;
        let (said, took) = ask(&client, &receipt, 2).await;
        assert_eq!(said.unwrap_err().reason, Lacking::Waiting { holder });
        assert!(said.unwrap_err().reason.pending());
        assert!(took >= Duration::from_secs(2) && took < Duration::from_secs(3), "{took:?}");
        cluster.restart(THREE).await;
        let (said, took) = ask(&client, &receipt, 60).await;
        assert!(said.is_ok() && took < Duration::from_secs(10), "{said:?} after {took:?}");
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();

        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let (receipt, holder) = missed(&client, 2, Level::Quorum, &ledger).await;
        assert_eq!(drop_hints(&client, holder).await, 1);
        lacks(&client, &receipt, Lacking::Discarded { holder }).await;
        cluster.finish().await;
    });
}

#[test]
fn a_hint_that_has_grown_too_old_is_no_copy() {
    simulated(async {
        let ledger = Ledger::new();
        let plan = Plan::of(3).configured(|_, config| config.handoff.max_age_seconds = 60);
        let (mut cluster, client) = start(plan, 702, &ledger).await;
        create_database(&client, "single", 1).await;
        let points: Vec<_> = (0..30).map(|writer| sample(writer, 0)).collect();
        write(&client, "single", &points, &WriteOptions::at(Level::All), &Ledger::new())
            .await
            .unwrap();
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let (quorum, holder) = missed(&client, 1, Level::Quorum, &ledger).await;
        let any = WriteOptions::at(Level::Any);
        let any = write(&client, "single", &points, &any, &Ledger::new()).await.unwrap();
        sleep(Duration::from_secs(150)).await;
        lacks(&client, &quorum, Lacking::Expired { holder }).await;
        // The points of node three rest on hints alone, which both holders have set aside.
        let said = ask(&client, &any, 3_600).await.0.unwrap_err();
        assert!(matches!(said.reason, Lacking::Quarantined { .. }), "{said}");
        cluster.finish().await;
    });
}

#[test]
fn a_holder_that_is_lost_is_named_and_one_that_leaves_is_followed() {
    simulated(async {
        let ledger = Ledger::new();
        let (mut cluster, client) = start(Plan::of(3), 703, &ledger).await;
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let (receipt, holder) = missed(&client, 1, Level::Quorum, &ledger).await;
        let handed = client.admin().transfer_hints(holder, TIME_LIMIT).await.unwrap();
        assert_eq!((handed.moved, handed.pending), (1, 0));
        let (said, _) = ask(&client, &receipt, 2).await;
        assert_eq!(said.unwrap_err().reason, Lacking::OnItsWay { holder });

        let (second, holder) = missed(&client, 2, Level::Quorum, &ledger).await;
        cluster.stop(holder).await;
        let (said, took) = ask(&client, &second, 5).await;
        assert_eq!(said.unwrap_err().reason, Lacking::HolderSilent { holder });
        assert!(took < Duration::from_secs(7), "{took:?}");
        // The holder was only away.
        cluster.restart(holder).await;
        // Node three is back, but the holders of its hints cannot reach it.
        for holder in [ONE, TWO] {
            cluster.net().partition(host(holder), host(THREE));
        }
        cluster.restart(THREE).await;
        cluster.wait_up(&client, &cluster.ids()).await;
        let (said, _) = ask(&client, &receipt, 3).await;
        assert!(said.unwrap_err().reason.pending());
        cluster.net().heal_all();
        for receipt in [receipt, second] {
            let (said, _) = ask(&client, &receipt, 60).await;
            assert_eq!(said, Ok(()));
        }
        wait_healthy(&client, &cluster.ids()).await;
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn a_repair_mark_is_no_copy() {
    simulated(async {
        let ledger = Ledger::new();
        // Node three is busy before long.
        let plan = Plan::of(3).configured(|node, config| {
            if node == THREE {
                no_room(config);
            }
        });
        let (cluster, client) = start(plan, 704, &ledger).await;
        let quick = WriteOptions { timeout: Duration::from_millis(500), ..WriteOptions::default() };
        let mut marked = None;
        for n in 0..200 {
            let points = [large(n, 2 << 10)];
            let receipt = write(&client, "db", &points, &quick, &ledger).await.unwrap();
            // The mark is reported long after the receipt, which did not know of it.
            if let Err(lacks) = client.converged(&receipt, Duration::from_secs(60)).await {
                marked = Some(lacks);
                break;
            }
        }
        let marked = marked.expect("node three is never busy");
        assert_eq!(marked.owner, THREE);
        assert!(matches!(marked.reason, Lacking::Marked { holder } if holder != THREE), "{marked}");
        cluster.finish().await;
    });
}

/// Whether the copy for node three has taken such a step. The write must have a history.
fn has_step(receipt: &Receipt, is_wanted: impl Fn(&Step) -> bool) -> bool {
    let entries = receipt.history.as_ref().unwrap().entries();
    entries.iter().any(|entry| entry.owner == Some(THREE) && is_wanted(&entry.step))
}

#[track_caller]
fn assert_hinted(receipt: &Receipt) {
    let is_hinted = has_step(receipt, |step| matches!(step, Step::Hinted { .. }));
    assert!(is_hinted, "{}", receipt.history.as_ref().unwrap());
}

#[test]
fn a_copy_gets_a_hint_if_no_node_can_store_its_mark() {
    // A mark is due for a busy owner, and for one that is down if the holder's queue is full.
    for is_down in [false, true] {
        simulated(async move {
            let ledger = Ledger::new();
            let plan = Plan::of(3).configured(|node, config| match node {
                ONE => config.handoff.max_bytes = 1,
                THREE => no_room(config),
                _ => {}
            });
            let (mut cluster, client) = start(plan, 711, &ledger).await;
            for node in [ONE, TWO] {
                break_files(&mut cluster, &client, node, "handoff/marks").await;
            }
            if is_down {
                cluster.stop(THREE).await;
                cluster.wait_up(&client, &[ONE, TWO]).await;
            }

            let timeout = Duration::from_millis(500);
            let options = WriteOptions { timeout, ..WriteOptions::default().with_history() };
            for n in 0.. {
                assert!(n < 200, "no mark was due");
                let points = [large(n, 2 << 10)];
                let receipt = write(&client, "db", &points, &options, &ledger).await.unwrap();
                assert!(client.settle(TIME_LIMIT).await);
                if has_step(&receipt, |step| *step == Step::MarkAsked) {
                    assert_hinted(&receipt);
                    break;
                }
            }
            cluster.finish().await;
        });
    }
}

#[test]
fn no_mark_replaces_a_hint_while_no_owner_has_the_points() {
    simulated(async {
        let ledger = Ledger::new();
        let plan = Plan::of(3).configured(|node, config| {
            if node == ONE {
                config.handoff.max_bytes = 1;
            }
        });
        let (mut cluster, client) = start(plan, 712, &ledger).await;
        for node in [ONE, TWO] {
            cluster.disk(node).only(JOURNAL);
            cluster.stop(node).await;
            cluster.restart(node).await;
            wait_healthy(&client, &cluster.ids()).await;
        }
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;

        // Both live owners refuse their copies, but could store a mark.
        for node in [ONE, TWO] {
            cluster.disk(node).set_room(Some(0));
        }
        let options = WriteOptions { hint_copies: 2, ..WriteOptions::at(Level::Any) };
        let options = WriteOptions { timeout: Duration::from_secs(1), ..options.with_history() };
        let error = write(&client, "db", &[sample(1, 0)], &options, &ledger).await.unwrap_err();
        sleep(Duration::from_secs(5)).await;

        let receipt = &error.receipt;
        let history = receipt.history.as_ref().unwrap();
        let is_full = |step: &Step| matches!(step, Step::HintRefused { holder: ONE, .. });
        assert!(has_step(receipt, is_full), "{history}");
        assert!(!has_step(receipt, |step| *step == Step::MarkAsked), "{history}");
        assert_hinted(receipt);
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_finds_a_point_too_far_in_the_future_gets_a_hint() {
    simulated(async {
        let ledger = Ledger::new();
        let plan = Plan::of(3).configured(|node, config| {
            if node == THREE {
                config.future_limit_s = 5;
            }
        });
        let (cluster, client) = start(plan, 713, &ledger).await;
        let soon = client.env().clock.wall_ns().cast_signed() + 60_000_000_000;
        let points = [Point::builder("m").field("v", 1_i64).at(soon).unwrap()];
        let options = WriteOptions::default().with_history();
        let receipt = write(&client, "db", &points, &options, &ledger).await.unwrap();

        assert_eq!(ask(&client, &receipt, 60).await.0, Ok(()));
        assert_hinted(&receipt);
        cluster.finish().await;
    });
}

#[test]
fn a_copy_that_was_refused_for_good_is_told_at_once_and_marked_for_repair() {
    simulated(async {
        let ledger = Ledger::new();
        let plan = Plan::of(3).configured(|node, config| {
            // Only a mark can bring the node what it lacks.
            config.compare_s = 0;
            if node == THREE {
                config.shard.max_series_per_database = 1;
            }
        });
        let (cluster, client) = start(plan, 705, &ledger).await;
        cluster.node(THREE).fold().await;
        let quorum = WriteOptions::default();
        let receipt = write(&client, "db", &[sample(1, 0)], &quorum, &ledger).await.unwrap();
        assert!(client.settle(TIME_LIMIT).await);
        lacks(&client, &receipt, Lacking::Refused).await;

        wait_until("the repair", async || {
            export(&client, "db", Some(THREE)).await.is_ok_and(|text| text.lines().count() == 2)
        })
        .await;
        cluster.finish().await;
    });
}

#[test]
fn what_the_client_has_given_up_is_told_at_once_and_not_before() {
    simulated(async {
        let ledger = Ledger::new();
        let (mut cluster, client) = start(Plan::of(3), 706, &ledger).await;
        break_files(&mut cluster, &client, ONE, "handoff").await;
        break_files(&mut cluster, &client, TWO, "handoff").await;
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let options = WriteOptions { timeout: Duration::from_secs(1), ..WriteOptions::default() };
        let receipt = write(&client, "db", &[sample(1, 0)], &options, &ledger).await.unwrap();
        let (said, took) = ask(&client, &receipt, 5).await;
        assert_eq!(said.unwrap_err().reason, Lacking::UnderWay);
        assert!(took >= Duration::from_secs(5), "{took:?}");
        // The client keeps trying for a minute after the deadline.
        sleep(Duration::from_secs(65)).await;
        lacks(&client, &receipt, Lacking::Abandoned).await;

        // Closing the client abandons the copy.
        let other = cluster.client().await;
        cluster.wait_up(&other, &[ONE, TWO]).await;
        let receipt = write(&other, "db", &[sample(1, 1)], &options, &ledger).await.unwrap();
        other.close().await;
        lacks(&client, &receipt, Lacking::Abandoned).await;
        assert!(!client.close().await, "the first client has given a copy up too");
        cluster.finish().await;
    });
}

/// One lost hint must not end the wait while another hint is still being placed.
#[test]
fn a_hint_that_was_lost_does_not_pass_for_all_of_them_while_another_is_being_placed() {
    simulated(async {
        let ledger = Ledger::new();
        let (mut cluster, client) = start(Plan::of(3), 707, &ledger).await;
        break_files(&mut cluster, &client, TWO, "handoff").await;
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let options = WriteOptions { hint_copies: 2, ..WriteOptions::default() };
        let receipt = write(&client, "db", &[sample(1, 0)], &options, &ledger).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(drop_hints(&client, ONE).await, 1);
        let (said, took) = ask(&client, &receipt, 3).await;
        assert_eq!(said.unwrap_err().reason, Lacking::UnderWay);
        assert!(took >= Duration::from_secs(3), "{took:?}");
        // No delivery is pending any more.
        sleep(Duration::from_secs(90)).await;
        lacks(&client, &receipt, Lacking::Discarded { holder: ONE }).await;
        cluster.finish().await;
    });
}

#[test]
fn a_hint_is_followed_although_a_full_node_has_left_a_mark_beside_it() {
    simulated(async {
        let ledger = Ledger::new();
        let plan = Plan::of(3).configured(|node, config| {
            if node == TWO {
                config.handoff.max_bytes = 1;
            }
        });
        let (mut cluster, client) = start(plan, 709, &ledger).await;
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let options = WriteOptions { hint_copies: 2, ..WriteOptions::default() };
        let receipt = write(&client, "db", &[sample(1, 0)], &options, &ledger).await.unwrap();
        assert!(client.settle(AT_ONCE).await);
        let (said, _) = ask(&client, &receipt, 1).await;
        assert_eq!(said.unwrap_err().reason, Lacking::Waiting { holder: ONE });
        cluster.restart(THREE).await;
        assert_eq!(ask(&client, &receipt, 60).await.0, Ok(()));
        cluster.finish().await;
    });
}

#[test]
fn a_holder_that_is_silent_does_not_hold_up_what_another_one_says() {
    simulated(async {
        let ledger = Ledger::new();
        let (mut cluster, client) = start(Plan::of(3), 708, &ledger).await;
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let (mut receipt, holder) = missed(&client, 1, Level::Quorum, &ledger).await;
        // The other holder keeps the next hint.
        let other = if holder == ONE { TWO } else { ONE };
        let cut = |cluster: &Cluster| cluster.net().partition(client_host(2), host(holder));
        cut(&cluster);
        cluster.wait_up(&client, &[other]).await;
        let one = WriteOptions::at(Level::One);
        let more = write(&client, "db", &[sample(1, 2)], &one, &ledger).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        cluster.net().heal_all();
        cluster.wait_up(&client, &[ONE, TWO]).await;
        assert_eq!(drop_hints(&client, other).await, 1);
        receipt.parts.extend(more.parts);
        cut(&cluster);
        let (said, took) = ask(&client, &receipt, 60).await;
        assert_eq!(said.unwrap_err().reason, Lacking::Discarded { holder: other });
        assert!(took < AT_ONCE, "{took:?}");
        cluster.finish().await;
    });
}

/// The client must not wait for a removed holder, and must not compare an owner with a node that
/// has left.
#[test]
fn a_holder_that_was_removed_is_named_until_the_owner_has_the_batch() {
    simulated(async {
        let ledger = Ledger::new();
        // A comparison would bring the batch without a resend.
        let plan = Plan::of(5).configured(|_, config| config.compare_s = 0);
        let mut cluster = Cluster::simulated_with(plan, 709).await;
        let client = cluster.client().await;
        create_database(&client, "db", 5).await;
        let all = WriteOptions::at(Level::All);
        write(&client, "db", &[sample(0, 0)], &all, &ledger).await.unwrap();
        let five = NodeId(5);
        cluster.stop(five).await;
        cluster.wait_up(&client, &[ONE, TWO, THREE, NodeId(4)]).await;
        let options = WriteOptions::default();
        let receipt = write(&client, "db", &[sample(1, 0)], &options, &ledger).await.unwrap();
        assert!(client.settle(TIME_LIMIT).await);
        let kept = queues(&client, &[ONE, TWO, THREE, NodeId(4)]).await.unwrap();
        let mut kept = kept.iter().filter(|(_, queue)| queue.pending > 0);
        let ((holder, target), _) = kept.next().unwrap();
        assert_eq!((*target, kept.next()), (five, None));
        cluster.stop(*holder).await;
        client.admin().change_metadata(Change::LeaveNode { node: *holder }).await.unwrap();
        owner_lacks(&client, &receipt, five, Lacking::HolderGone { holder: *holder }).await;

        // The node returns, but cannot yet fetch the batch from the other owners.
        let left: Vec<NodeId> = cluster.ids().into_iter().filter(|id| id != holder).collect();
        for other in left.iter().filter(|id| **id != five) {
            cluster.net().partition(host(*other), host(five));
        }
        cluster.restart(five).await;
        cluster.wait_up(&client, &left).await;
        let (said, _) = ask(&client, &receipt, 3_600).await;
        let gone = Lacking::HolderGone { holder: *holder };
        assert_eq!(said.map_err(|no| (no.owner, no.reason)), Err((five, gone)));

        cluster.net().heal_all();
        wait_healthy(&client, &left).await;
        let again = WriteOptions { version: Some(receipt.version), ..all };
        write(&client, "db", &[sample(1, 0)], &again, &ledger).await.unwrap();
        assert_eq!(ask(&client, &receipt, 60).await.0, Ok(()));
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_came_after_the_write_has_it_when_it_has_what_the_others_have() {
    simulated(async {
        let ledger = Ledger::new();
        let (mut cluster, client) = start(Plan::of(3), 710, &ledger).await;
        let owners = client.map().shards().next().unwrap().shard.owners.clone();
        let last = *owners.last().unwrap();
        cluster.stop(last).await;
        let left: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != last).collect();
        cluster.wait_up(&client, &left).await;
        let quorum = WriteOptions::default();
        let mut receipt = write(&client, "db", &[sample(1, 0)], &quorum, &ledger).await.unwrap();
        assert!(client.settle(TIME_LIMIT).await);
        // As if it had been no owner when the batch was sent.
        assert_eq!(receipt.parts[0].copies.pop().unwrap().owner, last);
        let (said, took) = ask(&client, &receipt, 2).await;
        assert_eq!(said.map_err(|no| (no.owner, no.reason)), Err((last, Lacking::NewOwner)));
        assert!(said.unwrap_err().reason.pending() && took >= Duration::from_secs(2), "{took:?}");
        // The node is back, but the holders of its hints cannot reach it.
        for node in &left {
            cluster.net().partition(host(*node), host(last));
        }
        cluster.restart(last).await;
        cluster.wait_up(&client, &cluster.ids()).await;
        let (said, _) = ask(&client, &receipt, 2).await;
        assert_eq!(said.unwrap_err().reason, Lacking::NewOwner);
        cluster.net().heal_all();
        assert_eq!(ask(&client, &receipt, 60).await.0, Ok(()));
        cluster.finish().await;
    });
}
