//! The only owner of a shard refuses reads at quorum while the shard may lack records that the
//! journal has lost, and no longer than that.

use std::{fs, time::Duration};

use quorate_client::{Client, Query, WriteOptions, admin::RepairRange};
use quorate_protocol::{
    consistency::Level, id::NodeId, map::Wish, message::RepairMode, point::Point,
};
use quorate_segment::disk::MemoryDisk;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    disk::JOURNAL,
    history::Ledger,
    limit::{real, simulated},
    load::{EPOCH, large, write},
    observe::{TIME_LIMIT, create_database, export, export_query, wait_for, wait_until},
    process::Processes,
};
use tokio::time::sleep;

use crate::gateway::{
    http::{Request, ask},
    process::{BINARY, GatewayProcess},
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const ACCEPT_ALL: &str = "'quorate repair --accept-loss'";

/// Nodes that fold only when the test says so, and therefore keep their journals.
fn plan(nodes: u64) -> Plan {
    Plan::of(nodes).configured(|_, config| {
        config.shard.fold_age_ms = 3_600_000;
        config.journal.segment_bytes = 64 << 10;
    })
}

/// The text by which a record is found in the journal.
fn receipt(database: &str, number: i64) -> String {
    format!("receipt-{database}-{number:04}")
}

/// Writes each of these points in a record of its own.
async fn pay(client: &Client, database: &str, numbers: impl IntoIterator<Item = i64>) {
    for number in numbers {
        let id = receipt(database, number);
        let point = Point::builder("payment").field("id", id.as_str());
        let points = [point.at(EPOCH + number).unwrap()];
        write(client, database, &points, &WriteOptions::default(), &Ledger::new()).await.unwrap();
    }
}

#[derive(Clone, Copy)]
enum Part {
    /// The header still names the record's shard.
    Payload,
    /// The record may have been of any shard.
    Header,
}

/// Damages the record with this text, and returns whether the segment has it.
fn damage_segment(segment: &mut [u8], text: &str, part: Part) -> bool {
    let Some(at) = segment.windows(text.len()).position(|bytes| bytes == text.as_bytes()) else {
        return false;
    };
    let header = segment[..at].windows(4).rposition(|magic| magic == b"QREC").unwrap();
    match part {
        Part::Payload => segment[at] ^= 1,
        Part::Header => segment[header + 9] ^= 1,
    }
    true
}

fn damage(disk: &MemoryDisk, text: &str, part: Part) {
    let mut found = 0;
    for path in disk.paths().into_iter().filter(|path| path.to_string_lossy().contains(JOURNAL)) {
        let mut bytes = disk.content(&path).unwrap_or_default();
        if damage_segment(&mut bytes, text, part) {
            disk.replace(&path, bytes);
            found += 1;
        }
    }
    assert_eq!(found, 1, "{text}");
}

/// Kills the first node, changes its files, and starts it again.
async fn restart(cluster: &mut Cluster, client: &Client, change: impl FnOnce(&MemoryDisk)) {
    cluster.kill(ONE);
    change(cluster.memory(ONE));
    cluster.restart(ONE).await;
    cluster.wait_up(client, &[ONE]).await;
}

/// The number of points that a read at quorum returns, or its error with the advice.
async fn count(client: &Client, database: &str) -> Result<usize, String> {
    let lines = export(client, database, None).await.map_err(|error| format!("{error:#}"))?;
    Ok(lines.lines().count())
}

async fn assert_refused(client: &Client, database: &str, advice: &str) {
    let refusal = count(client, database).await.unwrap_err();
    assert!(refusal.contains(advice), "{refusal}");
}

/// Accepts the losses of all shards that the first node owns.
async fn accept(client: &Client) {
    let range = RepairRange { mode: RepairMode::Accept, ..RepairRange::default() };
    for place in client.map().shards().filter(|place| place.shard.owners == [ONE]) {
        client.admin().repair_shard(place.shard.id, ONE, range, |_| {}).await.unwrap();
    }
}

#[test]
fn reads_at_quorum_fail_until_the_loss_is_accepted_and_it_does_not_return() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 7_700).await;
        let client = cluster.client().await;
        for database in ["hit", "other"] {
            create_database(&client, database, 1).await;
            pay(&client, database, 0..20).await;
        }

        restart(&mut cluster, &client, |disk| damage(disk, &receipt("hit", 10), Part::Payload))
            .await;
        for number in 20..22 {
            assert_refused(&client, "hit", ACCEPT_ALL).await;
            assert_eq!(count(&client, "other").await, Ok(20));
            pay(&client, "hit", [number]).await;
            restart(&mut cluster, &client, |_| {}).await;
        }
        let remains = Query { level: Level::One, ..Query::all("hit") };
        assert_eq!(export_query(&client, remains).await.unwrap().lines().count(), 21);

        accept(&client).await;
        for _ in 0..2 {
            assert_eq!(count(&client, "hit").await, Ok(21));
            restart(&mut cluster, &client, |_| {}).await;
        }

        pay(&client, "hit", 22..24).await;
        restart(&mut cluster, &client, |disk| damage(disk, &receipt("hit", 22), Part::Payload))
            .await;
        assert_refused(&client, "hit", ACCEPT_ALL).await;

        // The loss outlives its segment.
        cluster.node(ONE).fold().await;
        sleep(Duration::from_secs(120)).await;
        restart(&mut cluster, &client, |_| {}).await;
        assert_refused(&client, "hit", ACCEPT_ALL).await;
        cluster.finish().await;
    });
}

#[test]
fn an_accepted_loss_does_not_return_while_the_journal_has_its_segment() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 7_705).await;
        let client = cluster.client().await;
        create_database(&client, "hit", 1).await;
        pay(&client, "hit", 0..5).await;

        // No later record lets the shard fold past this one.
        cluster.stop(ONE).await;
        damage(cluster.memory(ONE), &receipt("hit", 4), Part::Payload);
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;
        assert_refused(&client, "hit", ACCEPT_ALL).await;

        accept(&client).await;
        restart(&mut cluster, &client, |_| {}).await;
        assert_eq!(count(&client, "hit").await, Ok(4));
        cluster.finish().await;
    });
}

#[test]
fn shards_that_had_folded_past_the_loss_or_are_younger_are_spared() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 7_701).await;
        let client = cluster.client().await;
        for database in ["idle", "busy"] {
            create_database(&client, database, 1).await;
            pay(&client, database, 0..5).await;
        }
        cluster.node(ONE).fold().await;

        restart(&mut cluster, &client, |disk| damage(disk, &receipt("busy", 1), Part::Payload))
            .await;
        assert_eq!((count(&client, "idle").await, count(&client, "busy").await), (Ok(5), Ok(5)));

        // Nothing shows that this record was not a late write to the idle shard.
        pay(&client, "busy", 5..10).await;
        cluster.node(ONE).fold().await;
        restart(&mut cluster, &client, |disk| damage(disk, &receipt("busy", 7), Part::Header))
            .await;
        create_database(&client, "young", 1).await;
        pay(&client, "young", 0..5).await;
        for _ in 0..2 {
            assert_refused(&client, "idle", ACCEPT_ALL).await;
            assert_eq!(count(&client, "busy").await, Ok(10));
            assert_eq!(count(&client, "young").await, Ok(5));
            restart(&mut cluster, &client, |_| {}).await;
        }
        cluster.finish().await;
    });
}

/// The disk stops at each step of the start that finds the loss. The shard then folds past the lost
/// record, which must not make the next start spare it.
#[test]
fn a_crash_before_the_marks_forgets_no_loss() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 7_702).await;
        let client = cluster.client().await;
        create_database(&client, "hit", 1).await;
        pay(&client, "hit", 0..5).await;
        cluster.stop(ONE).await;
        damage(cluster.memory(ONE), &receipt("hit", 2), Part::Payload);
        let image = cluster.image(ONE);

        for operations in 0.. {
            cluster.restore(ONE, &image);
            cluster.disk(ONE).stop_after(operations);
            if cluster.try_restart(ONE).await.is_err() {
                continue;
            }
            sleep(Duration::from_millis(10)).await;
            let is_undisturbed = cluster.disk(ONE).injected().stopped == 0;
            cluster.node(ONE).fold().await;

            restart(&mut cluster, &client, |_| {}).await;
            assert_refused(&client, "hit", ACCEPT_ALL).await;
            cluster.stop(ONE).await;
            if is_undisturbed {
                break;
            }
        }
        cluster.finish().await;
    });
}

#[test]
fn a_lost_record_is_not_hidden_by_a_damaged_block_of_its_shard() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 7_703).await;
        let client = cluster.client().await;
        create_database(&client, "hit", 1).await;
        let points = [large(0, 32 << 10)];
        write(&client, "hit", &points, &WriteOptions::default(), &Ledger::new()).await.unwrap();
        cluster.node(ONE).fold().await;
        pay(&client, "hit", 0..5).await;

        let shard = client.map().shards().next().unwrap().shard.id;
        let file = cluster.data(ONE).join(format!("shards/{shard}/data.mdb"));
        cluster.stop(ONE).await;
        let mut bytes = fs::read(&file).unwrap();
        let is_full = |page: &[u8]| page.iter().filter(|byte| **byte == 0).count() < 100;
        let page = bytes.chunks(4096).position(is_full).unwrap();
        bytes[page * 4096 + 2000] ^= 1;
        fs::write(&file, bytes).unwrap();
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;

        // A damaged block alone is left to the store, also once the first read has marked it.
        for _ in 0..2 {
            assert_refused(&client, "hit", "has a damaged block").await;
            sleep(Duration::from_secs(10)).await;
        }

        pay(&client, "hit", 5..10).await;
        restart(&mut cluster, &client, |disk| damage(disk, &receipt("hit", 7), Part::Payload))
            .await;
        sleep(Duration::from_secs(60)).await;
        assert_refused(&client, "hit", ACCEPT_ALL).await;
        cluster.finish().await;
    });
}

#[test]
fn an_only_copy_moves_only_after_its_loss_is_accepted() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 7_704).await;
        let client = cluster.client().await;
        create_database(&client, "hit", 1).await;
        pay(&client, "hit", 0..5).await;
        restart(&mut cluster, &client, |disk| damage(disk, &receipt("hit", 2), Part::Payload))
            .await;
        cluster.join().await;
        cluster.wait_up(&client, &[ONE, TWO]).await;

        client.admin().wish(Wish::Drain { node: ONE, leave: false }).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        assert_refused(&client, "hit", "'quorate repair --node n1 --accept-loss'").await;

        accept(&client).await;
        let has_moved = async || client.map().shards().all(|place| place.shard.owners == [TWO]);
        wait_until("the move", has_moved).await;
        assert_eq!(count(&client, "hit").await, Ok(4));
        cluster.finish().await;
    });
}

/// Kills the first node, damages the record with this text, and starts the node again.
async fn damage_process(cluster: &mut Processes, text: &str) {
    cluster.kill(ONE).await;
    for entry in fs::read_dir(cluster.data(ONE).join("journal")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap_or_default();
        if damage_segment(&mut bytes, text, Part::Payload) {
            fs::write(path, bytes).unwrap();
        }
    }
    cluster.restart(ONE).await;
}

/// Runs the command with which a refusal accepts a loss.
async fn follow_advice(cluster: &Processes, refusal: &str) {
    let command = refusal.split('\'').find(|quoted| quoted.ends_with("--accept-loss"));
    let mut words: Vec<_> = command.expect(refusal).split(' ').skip(1).collect();
    words.push("--yes");
    wait_for("the acceptance", TIME_LIMIT, async || {
        let ended = cluster.quorate(&words).await;
        if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
}

#[test]
fn the_commands_that_the_errors_name_accept_the_loss() {
    real(async {
        let config = "[shard]\nfold_age_ms = 3600000\n[journal]\nsegment_bytes = 65536\n";
        let mut cluster = Processes::start_with(BINARY, 1, config).await;
        let client = cluster.client().await;
        assert_eq!(
            cluster.quorate(&["db", "create", "hit", "--replication", "1"]).await.code,
            Some(0)
        );
        pay(&client, "hit", 0..20).await;
        client.close().await;
        damage_process(&mut cluster, &receipt("hit", 10)).await;

        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let total = async || {
            let request = Request::new("GET /query?db=hit&q=SELECT+count(id)+FROM+payment");
            ask(gateway.addr(), &request).await.unwrap().text()
        };
        let repair = cluster.quorate(&["repair"]).await;
        assert!(repair.stdout.contains("no copies to compare"), "{repair:?}");
        follow_advice(&cluster, &total().await).await;
        let answer = total().await;
        assert!(answer.contains(",19]"), "{answer}");

        // In a larger cluster, the command is limited to the node's only copies.
        let second = cluster.join();
        cluster.wait_ready(second).await;
        let client = cluster.client().await;
        pay(&client, "hit", 20..22).await;
        client.close().await;
        damage_process(&mut cluster, &receipt("hit", 20)).await;
        let refusal = wait_for("the refusal", TIME_LIMIT, async || {
            let ended = cluster.quorate(&["export", "hit"]).await;
            assert_eq!(ended.code, Some(1), "{ended:?}");
            if ended.stderr.contains("--node n1") { Ok(ended.stderr) } else { Err(ended.stderr) }
        })
        .await;
        follow_advice(&cluster, &refusal).await;
        assert_eq!(cluster.quorate(&["export", "hit"]).await.stdout.lines().count(), 20);
    });
}
