//! A node whose files of a shard are damaged or gone never counts as a complete owner, and gets the
//! data back by itself.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_client::{Client, WriteOptions, admin::RepairRange};
use quorate_protocol::{
    batch::Batch,
    consistency::Level,
    id::NodeId,
    message::{HintAction, HintsDo, RepairMode},
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::write_some,
    observe::{TIME_LIMIT, create_database, export, exports, wait_for, wait_healthy},
};
use tokio::time::sleep;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
/// After this time a journal has dropped all records that are folded.
const JOURNAL_TRIM_TIME: Duration = Duration::from_secs(15);

fn plan(nodes: u64) -> Plan {
    Plan::of(nodes).configured(|_, config| {
        config.journal.idle_trim_ms = 1_000;
        config.shard.fold_age_ms = 100;
    })
}

/// The directory of the only shard on a node.
fn directory(cluster: &Cluster, client: &Client, node: NodeId) -> PathBuf {
    let shard = client.map().shards().next().unwrap().shard.id;
    cluster.data(node).join("shards").join(shard.to_string())
}

/// Waits until a node reports this notice and returns its text, or waits until the notice is gone.
async fn told(client: &Client, node: NodeId, kind: &str, wanted: bool) -> Option<String> {
    wait_for(kind, TIME_LIMIT, async || {
        let report =
            client.admin().cluster_status(TIME_LIMIT).await.map_err(|error| error.to_string())?;
        let said = report.members.into_iter().find(|(id, _)| *id == node);
        let said = said.and_then(|(_, said)| said.ok()).ok_or("it does not answer")?;
        let notices = said.notices;
        let found = notices.iter().find(|notice| notice.kind == kind);
        let found = found.map(|notice| notice.detail.clone());
        if found.is_some() == wanted { Ok(found) } else { Err(format!("{notices:?}")) }
    })
    .await
}

/// Sets up three nodes. The first lacks writes that the others have acknowledged, the third loses
/// its files of the shard, and the second is down. No running node can answer for those writes.
async fn lost(seed: u64, harm: fn(PathBuf)) -> (Cluster, Client, Ledger) {
    let mut cluster = Cluster::simulated_with(plan(3), seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    let ledger = Ledger::new();
    write_some(&client, 1, &ledger).await;
    assert!(client.settle(TIME_LIMIT).await);
    cluster.stop(ONE).await;
    cluster.wait_up(&client, &[TWO, THREE]).await;
    write_some(&client, 2, &ledger).await;
    assert!(client.settle(TIME_LIMIT).await);
    for holder in [TWO, THREE] {
        let drop = HintsDo { target: ONE, action: HintAction::Drop, shard: None, force_any: false };
        client.admin().retry_or_drop_hints(holder, drop, TIME_LIMIT).await.unwrap();
    }
    sleep(JOURNAL_TRIM_TIME).await;
    cluster.stop(THREE).await;
    cluster.stop(TWO).await;
    harm(directory(&cluster, &client, THREE));
    cluster.restart(ONE).await;
    cluster.restart(THREE).await;
    cluster.wait_up(&client, &[ONE, THREE]).await;
    (cluster, client, ledger)
}

/// Restarts the second node, and checks that all nodes soon have everything without a command.
async fn comes_back(cluster: &mut Cluster, client: &Client, ledger: &Ledger) {
    cluster.restart(TWO).await;
    wait_healthy(client, &cluster.ids()).await;
    told(client, THREE, "damaged", false).await;
    ledger.check(&exports(client, "db", &cluster.ids()).await).assert_whole();
    ledger.check(&[(ONE, export(client, "db", None).await.unwrap())]).assert_whole();
}

#[test]
fn a_shard_whose_directory_is_gone_refuses_reads_until_everything_is_back() {
    simulated(async {
        let harm = |directory| fs::remove_dir_all(directory).unwrap();
        let (mut cluster, client, ledger) = lost(5401, harm).await;
        let read = export(&client, "db", None).await;
        assert!(read.is_err(), "a quorum read misses what was acknowledged: {read:?}");
        // It takes writes, and still knows after a restart what it lacks.
        write_some(&client, 3, &ledger).await;
        cluster.node(THREE).fold().await;
        cluster.stop(THREE).await;
        cluster.restart(THREE).await;
        cluster.wait_up(&client, &[ONE, THREE]).await;
        let read = export(&client, "db", Some(THREE)).await;
        assert!(read.is_err(), "it passes for whole after a restart: {read:?}");
        comes_back(&mut cluster, &client, &ledger).await;
        cluster.finish().await;
    });
}

#[test]
fn a_directory_that_is_removed_under_a_running_node_comes_back_without_a_command() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(3), 5403).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 3).await;
        write_some(&client, 1, &ledger).await;
        sleep(JOURNAL_TRIM_TIME).await;
        cluster.node(THREE).fold().await;
        cluster.stop(TWO).await;
        let directory = directory(&cluster, &client, THREE);
        fs::remove_dir_all(&directory).unwrap();
        sleep(Duration::from_secs(65)).await;
        told(&client, THREE, "damaged", true).await;
        // The quorum needs this copy, which does not wait for the owner that is down.
        write_some(&client, 2, &ledger).await;
        comes_back(&mut cluster, &client, &ledger).await;
        told(&client, THREE, "damaged_aside", false).await;
        assert!(directory.join("data.mdb").exists());
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn when_the_directory_of_all_shards_is_gone_each_is_known_to_lack_what_it_had() {
    simulated(async {
        let harm = |directory: PathBuf| fs::remove_dir_all(directory.parent().unwrap()).unwrap();
        let (mut cluster, client, ledger) = lost(5801, harm).await;
        let read = export(&client, "db", None).await;
        assert!(read.is_err(), "a quorum read misses what was acknowledged: {read:?}");
        comes_back(&mut cluster, &client, &ledger).await;
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn damaged_files_of_a_shard_are_put_aside_once_its_other_owners_are_there() {
    simulated(async {
        let harm = |directory: PathBuf| {
            fs::write(directory.join("data.mdb"), vec![0xa5; 64 << 10]).unwrap();
        };
        let (mut cluster, client, ledger) = lost(5402, harm).await;
        sleep(TIME_LIMIT).await;
        let directory = directory(&cluster, &client, THREE);
        let aside = directory.with_extension("damaged");
        assert!(!aside.exists(), "an owner is down, and the files were moved");
        told(&client, THREE, "shards_stopped", true).await.unwrap();
        assert!(export(&client, "db", None).await.is_err());

        comes_back(&mut cluster, &client, &ledger).await;
        told(&client, THREE, "shards_stopped", false).await;
        assert_eq!(fs::read(aside.join("data.mdb")).unwrap(), vec![0xa5; 64 << 10]);
        let detail = told(&client, THREE, "damaged_aside", true).await.unwrap();
        assert!(detail.contains(aside.to_str().unwrap()) && detail.contains("delete"), "{detail}");
        fs::remove_dir_all(aside).unwrap();
        told(&client, THREE, "damaged_aside", false).await;
        cluster.finish().await;
    });
}

/// Changes the lowest bit of the last byte of a text, wherever a shard's file has it.
fn flip(directory: &Path, text: &[u8]) {
    let path = directory.join("data.mdb");
    let bytes = fs::read(&path).unwrap();
    let file = fs::File::options().write(true).open(path);
    let places: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text)).collect();
    assert!(!places.is_empty(), "the text is not stored as it is");
    for at in places.into_iter().map(|at| at + text.len() - 1) {
        file.as_ref().unwrap().write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
    }
}

/// Damage in a block and damage in a table, one after the other, while the node runs or while it is
/// stopped.
#[test]
#[ignore = "slow"]
fn a_flipped_bit_ends_in_a_repaired_copy_and_no_mark() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(3), 3401).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;

        let point = Point::builder("m").tag("host", "alpha").field("text", "in a block");
        let mut batch = Batch::new();
        batch.push(&point.at(1_700_000_000_000_000_000).unwrap());
        client.write("db", &batch, &WriteOptions::at(Level::All)).await.unwrap();
        let written = export(&client, "db", None).await.unwrap();

        let directory = directory(&cluster, &client, THREE);
        let shard = client.map().shards().next().unwrap().shard.id;
        let block = &b"in a block"[..];
        let key = &b"alpha"[..];
        for (text, is_stopped) in [(block, false), (key, false), (block, true), (key, true)] {
            sleep(JOURNAL_TRIM_TIME).await;
            if is_stopped {
                cluster.stop(THREE).await;
                flip(&directory, text);
                cluster.restart(THREE).await;
                cluster.wait_up(&client, &cluster.ids()).await;
            } else {
                flip(&directory, text);
                let verified = client.admin().verify_shard(shard, THREE, TIME_LIMIT).await;
                assert!(verified.unwrap().found > 0);
            }

            assert_eq!(export(&client, "db", None).await.unwrap(), written);
            // No read and no command looks at this copy meanwhile.
            sleep(2 * JOURNAL_TRIM_TIME).await;
            told(&client, THREE, "damaged", false).await;
            wait_healthy(&client, &cluster.ids()).await;
            for node in cluster.ids() {
                assert_eq!(export(&client, "db", Some(node)).await.unwrap(), written);
                assert_eq!(
                    client.admin().verify_shard(shard, node, TIME_LIMIT).await.unwrap().found,
                    0
                );
            }
        }
        cluster.finish().await;
    });
}

/// Two of three owners lose writes that only they had acknowledged. They soon equal the third
/// owner, but that proves nothing.
#[test]
fn two_lost_directories_of_three_need_somebody_who_says_so() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(3), 6601).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        write_some(&client, 1, &ledger).await;
        assert!(client.settle(TIME_LIMIT).await);
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        write_some(&client, 2, &Ledger::new()).await;
        assert!(client.settle(TIME_LIMIT).await);
        for holder in [ONE, TWO] {
            let target = THREE;
            let action = HintAction::Drop;
            let drop = HintsDo { target, action, shard: None, force_any: false };
            client.admin().retry_or_drop_hints(holder, drop, TIME_LIMIT).await.unwrap();
        }
        sleep(JOURNAL_TRIM_TIME).await;
        for node in [ONE, TWO] {
            cluster.stop(node).await;
            fs::remove_dir_all(directory(&cluster, &client, node)).unwrap();
        }
        for node in [ONE, TWO, THREE] {
            cluster.restart(node).await;
        }
        cluster.wait_up(&client, &cluster.ids()).await;

        let (shard, owners) = {
            let map = client.map();
            let place = map.shards().next().unwrap();
            (place.shard.id, place.shard.owners.clone())
        };
        let first = *owners.iter().find(|owner| **owner != THREE).unwrap();
        let detail = told(&client, first, "copies_lost", true).await.unwrap();
        assert!(detail.contains("--accept-loss"), "{detail}");
        let read = export(&client, "db", None).await;
        assert!(read.is_err(), "a quorum read misses what was acknowledged: {read:?}");

        let range = RepairRange { mode: RepairMode::Accept, ..RepairRange::default() };
        client.admin().repair_shard(shard, first, range, |_| {}).await.unwrap();
        for node in [ONE, TWO] {
            told(&client, node, "damaged", false).await;
        }
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn damaged_files_stay_in_place_while_those_of_the_other_owner_are_damaged_too() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(2), 5421).await;
        let client = cluster.client().await;
        create_database(&client, "db", 2).await;
        write_some(&client, 1, &Ledger::new()).await;
        sleep(JOURNAL_TRIM_TIME).await;
        for node in [ONE, TWO] {
            cluster.stop(node).await;
            let file = directory(&cluster, &client, node).join("data.mdb");
            fs::write(file, vec![0xa5; 64 << 10]).unwrap();
        }

        for node in [ONE, TWO] {
            cluster.restart(node).await;
        }
        sleep(Duration::from_secs(15)).await;
        for node in [ONE, TWO] {
            assert!(!directory(&cluster, &client, node).with_extension("damaged").exists());
            told(&client, node, "shards_stopped", true).await;
        }
        cluster.finish().await;
    });
}

#[test]
fn a_loss_is_reported_while_its_mark_cannot_be_written() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 5420).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        write_some(&client, 1, &Ledger::new()).await;
        sleep(JOURNAL_TRIM_TIME).await;
        cluster.disk(ONE).stop_after(0);
        fs::remove_dir_all(directory(&cluster, &client, ONE)).unwrap();
        sleep(Duration::from_secs(60)).await;
        told(&client, ONE, "damaged", true).await;
        let report = client.admin().cluster_status(TIME_LIMIT).await.unwrap();
        let lacking = &report.members[0].1.as_ref().unwrap().lacking;
        assert!(lacking.iter().any(|lacks| lacks.owner == ONE), "the replica counts as sound");
        cluster.finish().await;
    });
}

#[test]
fn an_only_owner_refuses_reads_until_a_loss_is_accepted_and_keeps_damaged_files_in_place() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 5403).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        write_some(&client, 1, &Ledger::new()).await;
        sleep(JOURNAL_TRIM_TIME).await;

        cluster.stop(ONE).await;
        let directory = directory(&cluster, &client, ONE);
        fs::remove_dir_all(&directory).unwrap();
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;

        let detail = told(&client, ONE, "damaged", true).await.unwrap();
        let shard = client.map().shards().next().unwrap().shard.id;
        let advice = format!("'quorate repair {shard} --accept-loss'");
        assert!(detail.contains(&advice), "{detail}");

        let ledger = Ledger::new();
        write_some(&client, 2, &ledger).await;
        for _ in 0..2 {
            for node in [None, Some(ONE)] {
                let refusal = format!("{:#}", export(&client, "db", node).await.unwrap_err());
                assert!(refusal.contains(&advice), "{refusal}");
            }
            sleep(JOURNAL_TRIM_TIME).await;
            cluster.stop(ONE).await;
            cluster.restart(ONE).await;
            cluster.wait_up(&client, &[ONE]).await;
        }

        let range = RepairRange { mode: RepairMode::Accept, ..RepairRange::default() };
        client.admin().repair_shard(shard, ONE, range, |_| {}).await.unwrap();
        told(&client, ONE, "damaged", false).await;
        ledger.check(&exports(&client, "db", &[ONE]).await).assert_whole();

        sleep(JOURNAL_TRIM_TIME).await;
        cluster.stop(ONE).await;
        fs::write(directory.join("data.mdb"), vec![0xa5; 64 << 10]).unwrap();
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;
        sleep(TIME_LIMIT).await;
        let detail = told(&client, ONE, "shards_stopped", true).await.unwrap();
        assert!(detail.contains("move") && !detail.contains("is enough"), "{detail}");
        assert!(directory.exists() && !directory.with_extension("damaged").exists());
        cluster.finish().await;
    });
}
