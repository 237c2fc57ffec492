//! What a node that gets few writes or none keeps on its disk, and how often it writes there.

use std::{collections::BTreeSet, time::Duration};

use quorate_client::WriteOptions;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    disk::{JOURNAL, Keep},
    history::Ledger,
    limit::simulated,
    load::{sample, write},
    observe::{create_database, export, statuses},
};
use tokio::time::sleep;

const ONE: NodeId = NodeId(1);
const IDLE: Duration = Duration::from_secs(30);

/// Bytes of the journal's files.
fn journal(cluster: &Cluster) -> usize {
    let memory = cluster.memory(ONE);
    let inside = |path: &std::path::PathBuf| path.to_string_lossy().contains(JOURNAL);
    let paths = memory.paths().into_iter().filter(inside);
    paths.map(|path| memory.content(&path).unwrap().len()).sum()
}

/// The number of records in the journal's files.
fn records(cluster: &Cluster) -> usize {
    let memory = cluster.memory(ONE);
    let mut paths = memory.paths();
    paths.retain(|path| path.to_string_lossy().contains(JOURNAL));
    let count = |bytes: Vec<u8>| bytes.windows(4).filter(|word| word == b"QREC").count();
    paths.iter().map(|path| count(memory.content(path).unwrap())).sum()
}

#[test]
fn an_idle_node_gives_the_room_of_its_journal_back_and_takes_it_again() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| {
            config.journal.segment_bytes = 1 << 20;
            config.journal.idle_trim_ms = IDLE.as_millis() as u64;
            config.shard.fold_age_ms = 50;
        });
        let mut cluster = Cluster::simulated_with(plan, 411).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let ledger = Ledger::new();
        let options = WriteOptions::default();

        for round in 0..3 {
            write(&client, "db", &[sample(0, round)], &options, &ledger).await.unwrap();
            assert!(journal(&cluster) >= 1 << 20);
            sleep(IDLE / 2).await;
            assert!(journal(&cluster) >= 1 << 20, "too soon");
            sleep(IDLE).await;
            assert_eq!(journal(&cluster), 128);
            assert_eq!(statuses(&client, &[ONE]).await.unwrap()[&ONE].journal_bytes, 128);
        }

        for keep in [Keep::Synced, Keep::All] {
            cluster.crash(ONE, keep);
            cluster.wait_up(&client, &[]).await;
            cluster.restart(ONE).await;
            cluster.wait_up(&client, &[ONE]).await;
            let text = export(&client, "db", Some(ONE)).await.unwrap();
            ledger.check(&[(ONE, text)]).assert_whole();
        }
        cluster.finish().await;
    });
}

#[test]
fn the_log_of_anti_entropy_is_saved_before_the_journal_gives_its_records_up() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| {
            config.journal.idle_trim_ms = IDLE.as_millis() as u64;
            config.shard.fold_age_ms = 50;
        });
        let mut cluster = Cluster::simulated_with(plan, 415).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let memory = cluster.memory(ONE);
        let path = memory.paths().into_iter().find(|path| path.ends_with("compared")).unwrap();

        // The first write creates the shard, which may cause a save for other reasons.
        for n in 0..2 {
            let before = memory.content(&path);
            let options = WriteOptions::default();
            write(&client, "db", &[sample(0, n)], &options, &Ledger::new()).await.unwrap();
            sleep(2 * IDLE).await;
            assert_eq!(records(&cluster), 0);
            assert_ne!(memory.content(&path), before, "write {n}");
        }
        cluster.finish().await;
    });
}

#[test]
fn the_journal_keeps_the_records_that_are_not_folded() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| {
            config.journal.segment_bytes = 1;
            config.journal.spare_segments = 0;
            config.journal.idle_trim_ms = IDLE.as_millis() as u64;
            config.shard.fold_age_ms = 3_600_000;
        });
        let mut cluster = Cluster::simulated_with(plan, 414).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let options = WriteOptions::default();
        for n in 0..3 {
            write(&client, "db", &[sample(0, n)], &options, &Ledger::new()).await.unwrap();
        }

        // Without a file, a shard has its rows only in the journal.
        sleep(2 * IDLE).await;
        let shard = client.map().shards().next().unwrap().shard.id;
        assert!(!cluster.data(ONE).join(format!("shards/{shard}/data.mdb")).exists());
        assert!(records(&cluster) >= 3);
        cluster.finish().await;
    });
}

#[test]
fn the_journal_keeps_its_records_while_their_highest_version_cannot_be_saved() {
    // The journal gives back a single segment by a trim, and full segments by a release.
    for segment_bytes in [1 << 20, 1] {
        simulated(async move {
            let plan = Plan::of(1).configured(move |_, config| {
                config.journal.segment_bytes = segment_bytes;
                config.journal.spare_segments = 0;
                config.journal.idle_trim_ms = IDLE.as_millis() as u64;
                config.shard.fold_age_ms = 50;
            });
            let mut cluster = Cluster::simulated_with(plan, 413).await;
            let client = cluster.client().await;
            create_database(&client, "db", 1).await;

            // The restart takes the files that are open out of the fault's reach.
            cluster.stop(ONE).await;
            cluster.disk(ONE).only("/version");
            cluster.restart(ONE).await;
            cluster.wait_healthy(&client, &[ONE]).await;
            cluster.disk(ONE).stop_after(0);
            for n in 0..3 {
                let options = WriteOptions::default();
                write(&client, "db", &[sample(0, n)], &options, &Ledger::new()).await.unwrap();
            }

            let before = records(&cluster);
            assert!(before >= 3);
            sleep(2 * IDLE).await;
            assert!(cluster.disk(ONE).injected().stopped > 0);
            assert!(records(&cluster) >= before, "segments of {segment_bytes} bytes");
            cluster.finish().await;
        });
    }
}

#[test]
fn a_trickle_leaves_the_small_files_alone_for_ten_minutes_and_survives_a_power_cut() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 412).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 1).await;
        let mut seen = ["compared", "version", "bounds"].map(|name| (name, BTreeSet::new()));
        for n in 0..42 {
            write(&client, "db", &[sample(0, n)], &WriteOptions::default(), &ledger).await.unwrap();
            sleep(Duration::from_secs(20)).await;
            let memory = cluster.memory(ONE);
            for (name, contents) in &mut seen {
                let path = memory.paths().into_iter().find(|path| path.ends_with(*name));
                contents.insert(memory.content(&path.unwrap()));
            }
        }
        let [compared, version, bounds] = seen.map(|(_, contents)| contents.len());
        assert_eq!((compared, version), (2, 2));
        assert!((14..=16).contains(&bounds), "{bounds}");
        cluster.crash(ONE, Keep::Synced);
        cluster.wait_up(&client, &[]).await;
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;
        ledger.check(&[(ONE, export(&client, "db", Some(ONE)).await.unwrap())]).assert_whole();
        assert_eq!(client.admin().repair_marks(ONE, IDLE).await.unwrap(), []);
        cluster.finish().await;
    });
}
