//! A node killed again and again while it folds and merges all the time.

use std::{fs, path::Path, sync::Arc, time::Duration};

use quorate_client::{Client, WriteOptions};
use quorate_node_shard::verify_dir;
use quorate_protocol::{id::NodeId, point::Point};
use quorate_tests::harness::{
    dice::Dice,
    history::Ledger,
    limit::{real, soak},
    load::{Writer, sample, write},
    observe::{create_database, exports, statuses, wait_for, wait_healthy},
    process::Processes,
};
use tokio::{task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;

const ONE: NodeId = NodeId(1);
const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
/// Every limit is so small that folds and merges never rest.
const BUSY: &str = "
housekeeping_s = 1
[shard]
max_open_shards = 2
fold_bytes = 512
fold_age_ms = 10
merge_runs = 2
block_rows = 16
txn_bytes = 512
map_bytes = 131072
[journal]
segment_bytes = 4096
spare_segments = 1
";

fn stored_bytes(data: &Path) -> u64 {
    let dirs = fs::read_dir(data.join("shards")).into_iter().flatten().flatten();
    dirs.filter_map(|dir| fs::metadata(dir.path().join("data.mdb")).ok())
        .map(|meta| meta.len())
        .sum()
}

/// Totals of all verifications after the kills.
#[derive(Debug, Default)]
struct Seen {
    shards: u64,
    blocks: u64,
    /// Shards with blocks of runs that were not ready, or not deleted yet.
    amid_work: u64,
}

impl Seen {
    /// Verifies every checksum and invariant in the files of a killed node.
    fn verify(&mut self, data: &Path, when: &str) {
        for shard in fs::read_dir(data.join("shards")).unwrap() {
            let path = shard.unwrap().path();
            // Beside the directories are files that name the shards.
            if !path.is_dir() {
                continue;
            }
            let report = verify_dir(&path)
                .unwrap_or_else(|error| panic!("{when}, {}: {error}", path.display()));
            assert!(report.is_good(), "{when}, {}: {:#?}", path.display(), report.problems);
            self.shards += 1;
            self.blocks += report.blocks;
            self.amid_work += u64::from(report.garbage_blocks > 0);
        }
    }
}

/// Writes rows of new series until it is told to stop, and returns the number of acknowledged
/// batches.
fn newcomers(
    client: &Client,
    database: String,
    number: u64,
    options: WriteOptions,
    ledger: &Arc<Ledger>,
    stop: &CancellationToken,
) -> JoinHandle<usize> {
    let client = client.clone();
    let ledger = Arc::clone(ledger);
    let stop = stop.clone();
    tokio::spawn(async move {
        let mut writer = 1000 * number;
        let mut acked = 0;
        while !stop.is_cancelled() {
            writer += 1;
            let points: Vec<Point> = (0..8).map(|n| sample(writer, n)).collect();
            let written = write(&client, &database, &points, &options, &ledger).await;
            acked += usize::from(written.is_ok());
            sleep(Duration::from_millis(20)).await;
        }
        acked
    })
}

/// Kills right after a restart catch a journal that forgets unfolded records. The verification
/// after each kill catches a run that becomes live before its last blocks.
#[test]
#[ignore = "slow"]
fn a_node_killed_again_and_again_under_load_loses_nothing_acknowledged() {
    real(async {
        let mut cluster = Processes::start_with(BINARY, 1, BUSY).await;
        let data = cluster.data(ONE);
        let mut seen = Seen::default();
        let ledgers: Vec<_> = (0..3).map(|_| Arc::new(Ledger::new())).collect();
        let name = |number: usize| format!("db{number}");

        let client = cluster.client().await;
        for (number, ledger) in ledgers.iter().enumerate() {
            create_database(&client, &name(number), 1).await;
            write(&client, &name(number), &[sample(0, 0)], &WriteOptions::default(), ledger)
                .await
                .unwrap();
        }
        client.close().await;

        // Writes that are in flight at a kill wait for the restart.
        let options =
            WriteOptions { timeout: Duration::from_millis(300), ..WriteOptions::default() };
        let rounds = soak(14);
        let mut kills = 0;
        let dice = Dice::new(1);
        let mut ends = Vec::new();
        for round in 0..4 * rounds {
            // Whether a kill hits a fold depends on the scheduler, so further rounds follow until
            // one has.
            if round >= rounds && seen.amid_work > 0 {
                break;
            }

            // A client of its own, which need not find out first that the last node was killed.
            let client = cluster.client().await;
            let mut writers = Vec::new();
            let mut others = Vec::new();
            let stop = CancellationToken::new();
            for (at, ledger) in ledgers.iter().enumerate() {
                let pause = Duration::from_millis(2);
                let options = options.clone();
                let number = round as u64 + 1;
                others.push(newcomers(&client, name(at), number, options.clone(), ledger, &stop));
                writers.push(Writer::start(&client, &name(at), number, 6, pause, options, ledger));
            }

            writers[round % 3].acked(dice.below(32) as usize).await;
            sleep(Duration::from_micros(dice.below(1 << 16))).await;
            cluster.kill(ONE).await;
            kills += 1;
            seen.verify(&data, &format!("after kill {kills}"));
            cluster.restart(ONE).await;

            // Kills it again while it folds the replayed records and trims its journal.
            if round % 2 == 0 {
                sleep(Duration::from_micros(dice.below(1 << 14))).await;
                cluster.kill(ONE).await;
                kills += 1;
                seen.verify(&data, &format!("after kill {kills}"));
                cluster.restart(ONE).await;
            }

            // Ends within a second or two, which the next round need not wait for.
            ends.push(tokio::spawn(async move {
                stop.cancel();
                let mut batches = 0;
                for writer in writers {
                    let done = writer.stop().await;
                    batches += done.iter().filter(|done| done.error.is_none()).count();
                }
                for other in others {
                    batches += other.await.unwrap();
                }
                client.close().await;
                batches
            }));
        }

        let mut batches = 0;
        for end in ends {
            batches += end.await.unwrap();
        }

        let client = cluster.client().await;
        wait_for("everything is folded", Duration::from_secs(60), async || {
            let fresh = statuses(&client, &[ONE]).await?[&ONE].fresh_bytes;
            if fresh == 0 { Ok(()) } else { Err(format!("{fresh} bytes are fresh")) }
        })
        .await;
        assert!(stored_bytes(&data) > 0);
        let check = async |client| {
            for (at, ledger) in ledgers.iter().enumerate() {
                ledger.check(&exports(client, &name(at), &[ONE]).await).assert_whole();
            }
        };
        check(&client).await;
        client.close().await;

        cluster.terminate(ONE).await;
        seen.verify(&data, "at the end");
        cluster.restart(ONE).await;
        let client = cluster.client().await;
        wait_healthy(&client, &[ONE]).await;
        check(&client).await;

        let acked: usize = ledgers.iter().map(|ledger| ledger.acked()).sum();
        println!("{acked} values in {batches} batches acknowledged over {kills} kills");
        println!("{seen:?}");
        assert!(seen.amid_work > 0, "no kill hit a fold or a merge");
        client.close().await;
    });
}
