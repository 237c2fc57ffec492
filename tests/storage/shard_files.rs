//! Damaged shard files and nearly full disks. The store runs in its own process, because LMDB maps
//! its files into memory and trusts its pages.

use std::{
    fs,
    os::unix::fs::symlink,
    path::Path,
    process::{Command, Output},
};

use quorate_client::{WriteOptions, config::ClientConfig};
use quorate_node_shard::Config;
use quorate_protocol::{
    consistency::Level,
    id::{NodeId, Sequence, ShardId},
};
use quorate_tests::harness::{
    bad_disk::BadDisk,
    dice::Dice,
    history::Ledger,
    limit::{real, soak},
    load::{large, write},
    observe::{TIME_LIMIT, create_database, exports, wait_for},
    process::Processes,
    shard::{Content, add_batch, batch, open},
    small_disk::SmallDisk,
};
use serde_json::Value;
use tempfile::TempDir;

use crate::storage::sync_order::strace;

const SHARD: ShardId = ShardId(7);

fn scratch() -> TempDir {
    TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap()
}

fn run(words: &[&str]) -> Output {
    Command::new(crate::HELPER).arg("shard").args(words).output().unwrap()
}

/// Writes some runs of packed and larger blocks, and returns their content.
async fn fill(dir: &Path) -> Content {
    let config = Config { merge_runs: 50, block_rows: 512, ..Config::default() };
    let store = open(config, dir).unwrap();
    let mut content = Content::new();
    for number in 1..=3_u64 {
        let times = number as i64 % 2;
        for (part, batch) in
            [batch(SHARD, 2 * number, times, 60, 5), batch(SHARD, 2 * number + 1, 50, 2, 400)]
                .into_iter()
                .enumerate()
        {
            add_batch(&mut content, &batch);
            store.accept(SHARD, Sequence(2 * number + part as u64), batch).unwrap();
        }
        store.flush(SHARD).await.unwrap();
    }
    content
}

/// What became of a scan of changed files.
#[derive(Debug, Default)]
struct Outcomes {
    /// Nothing that a scan reads was hit.
    whole: usize,
    /// Damage was reported, or the scan refused.
    told: usize,
    /// Data is missing or wrong, and no error was reported.
    silent: usize,
}

#[test]
fn bytes_changed_anywhere_in_the_file_are_never_served_as_values() {
    real(async {
        let dir = scratch();
        let model = fill(dir.path()).await;
        let data = Path::new("7/data.mdb");
        let intact = fs::read(dir.path().join(data)).unwrap();

        let dice = Dice::new(1);
        let next = |below: usize| dice.below(below as u64) as usize;
        let mut outcomes = Outcomes::default();
        for round in 0..soak(40) {
            let copy = scratch();
            fs::create_dir(copy.path().join("7")).unwrap();
            fs::copy(dir.path().join("7/format"), copy.path().join("7/format")).unwrap();

            let mut file = intact.clone();
            let at = next(file.len());
            // A bit, or a piece of a page as a broken disk would return it.
            if round % 2 == 0 {
                file[at] ^= 1 << next(8);
            } else {
                let end = (at + 1 + next(512)).min(file.len());
                for byte in &mut file[at..end] {
                    *byte = byte.wrapping_mul(31) ^ 0x5c;
                }
            }
            fs::write(copy.path().join(data), &file).unwrap();

            let output = run(&["scan", copy.path().to_str().unwrap(), "7"]);
            assert!(output.status.success(), "a change at {at}: {output:?}");
            let found: Value = serde_json::from_slice(&output.stdout).unwrap();
            if found.get("error").is_some() {
                outcomes.told += 1;
                continue;
            }

            let cells = found["cells"].as_object().unwrap();
            for (at_cell, value) in cells {
                // Every served value was written, with this row, field and version.
                let version = value[0].as_u64().unwrap();
                let text = value[1].as_str().unwrap();
                let known = model.get(at_cell);
                let newest = known.is_some_and(|(known_version, known_text)| {
                    known_version.0 == version && known_text == text
                });
                let older = known.is_some_and(|(known_version, _)| version < known_version.0);
                assert!(newest || older, "a change at {at} invents {at_cell}: {value}");
            }

            match (cells.len() == model.len(), found["damaged"].as_u64().unwrap()) {
                (_, 1..) => outcomes.told += 1,
                (true, _) => outcomes.whole += 1,
                (false, _) => outcomes.silent += 1,
            }
        }

        println!("{outcomes:?}");
        assert!(outcomes.told > 0, "nothing that matters was hit: {outcomes:?}");
        assert_eq!(outcomes.silent, 0, "{outcomes:?}");
    });
}

/// LMDB writes its lock file through a memory map, which raises SIGBUS if that lacks space. A first
/// write of `data.mdb` that was cut short must not block the shard for ever either.
#[test]
fn a_disk_with_any_little_room_left_never_ends_the_process() {
    let Some(disk) = SmallDisk::mount(1 << 20) else { return };
    let root = disk.path().join("shards");
    let words = |shard: &str| run(&["fold", root.to_str().unwrap(), shard]);
    assert!(words("1").status.success());

    let mut refused = 0;
    // The room grows page by page, so that each write in turn is the first to fail.
    for pages in 0..40_u64 {
        let shard = (pages + 2).to_string();
        disk.leave(pages * 4096);
        let output = words(&shard);
        assert!(
            output.status.success(),
            "{pages} pages left: {:?} {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
        if !answer["error"].is_null() {
            refused += 1;
            assert_eq!(answer["retryable"], true, "{answer}");
        }

        disk.clear();
        // Once there is room, the shard is created, whatever the failed attempt has left behind.
        let output = words(&shard);
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(answer["error"].is_null(), "{pages} pages left, then room: {answer}");
        fs::remove_dir_all(root.join(&shard)).unwrap();
    }

    assert!(refused > 5, "there was always room");
}

/// After a power cut, a file can have its new length, and zeros in any sectors that were not
/// synced.
#[test]
fn a_power_cut_in_the_first_sync_of_a_new_shard_is_no_damage() {
    if !strace() {
        return;
    }
    for lost in [0..512, 4096..4608, 0..usize::MAX] {
        let dir = scratch();
        let root = dir.path().to_str().unwrap();
        let files = ["7/data.mdb", "7/data.mdb.new"].map(|name| dir.path().join(name));
        let mut traced = Command::new("strace");
        traced.args(["-f", "-o", "/dev/null", "-e", "inject=fdatasync,fsync:signal=KILL"]);
        traced.args(files.iter().flat_map(|file| [Path::new("-P"), file]));
        let killed = traced.args([crate::HELPER, "shard", "fold", root, "7"]).output().unwrap();
        assert!(!killed.status.success(), "{killed:?}");

        let unsynced = files.iter().find(|file| file.exists()).expect("the file was created");
        let mut bytes = fs::read(unsynced).unwrap();
        for byte in bytes.iter_mut().take(lost.end).skip(lost.start) {
            *byte = 0;
        }
        fs::write(unsynced, bytes).unwrap();

        let output = run(&["fold", root, "7"]);
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(answer["error"].is_null(), "zeros in {lost:?}: {answer}");
        assert_eq!(files.map(|file| file.exists()), [true, false]);
    }
}

#[test]
fn a_node_with_unreadable_pages_in_a_shard_starts_without_that_shard() {
    let Some(disk) = BadDisk::mount() else { return };
    const THREE: NodeId = NodeId(3);
    real(async {
        let binary = env!("CARGO_BIN_EXE_quorate-under-test");
        let mut cluster = Processes::start_with(binary, 3, "[shard]\nfold_age_ms = 10\n").await;

        // On a busy machine, three processes can take longer for a commit than a client waits by
        // default.
        let config = ClientConfig { meta_timeout: TIME_LIMIT, ..ClientConfig::default() };
        let client = cluster.client_with(config).await;
        let ledger = Ledger::new();
        let options = WriteOptions { timeout: TIME_LIMIT, ..WriteOptions::at(Level::All) };
        create_database(&client, "db", 3).await;
        for n in 0..20 {
            write(&client, "db", &[large(n, 8 << 10)], &options, &ledger).await.unwrap();
        }
        let shard = client.map().shards().next().unwrap().shard.id.to_string();
        let home = cluster.data(THREE).join("shards").join(&shard);
        let data = home.join("data.mdb");
        wait_for("its points are folded", TIME_LIMIT, async || {
            let bytes = fs::metadata(&data).map_or(0, |meta| meta.len());
            if bytes > 128 << 10 { Ok(()) } else { Err(format!("{bytes} bytes")) }
        })
        .await;
        cluster.kill(THREE).await;
        let moved = disk.path().join(&shard);
        assert!(Command::new("cp").arg("-a").args([&home, &moved]).status().unwrap().success());
        fs::remove_dir_all(&home).unwrap();
        symlink(&moved, &home).unwrap();
        // All pages are unreadable except those that LMDB reads first.
        disk.lose(disk.forget(&data, 8 << 10));

        cluster.respawn(THREE);
        cluster.wait_ready(THREE).await;
        // A thread of its own writes the log, which may therefore lag behind the node's readiness.
        wait_for("the log names the damage", TIME_LIMIT, async || {
            let log = cluster.log(THREE);
            if log.contains("cannot be read at byte") { Ok(()) } else { Err(log) }
        })
        .await;
        let options = WriteOptions { timeout: TIME_LIMIT, ..WriteOptions::at(Level::Quorum) };
        write(&client, "db", &[large(99, 100)], &options, &ledger).await.unwrap();
        assert!(client.settle(TIME_LIMIT).await);
        let others = [NodeId(1), NodeId(2)];
        ledger.check(&exports(&client, "db", &others).await).assert_whole();
        client.close().await;
    });
}
