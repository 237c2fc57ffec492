//! An import of InfluxDB's files accounts for each shard and file that it does not copy.
//!
//! The files are those of the fixture of `quorate-influx-files`. Its shard 1 has the week in which
//! simulated clocks start, and its shard 2 has a week of 1970.

use std::{
    fs::{self, File},
    path::Path,
};

use flate2::read::GzDecoder;
use quorate_import::{Import, ImportOptions, InfluxFiles, Report, Verdict};
use quorate_protocol::change::{Change, PolicySpec};
use quorate_tests::harness::{cluster::Cluster, limit::simulated, load::EPOCH};
use tempfile::TempDir;

const FIXTURE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../client/influx-files/src/tests/fixtures.tar.gz");
const DAY: u64 = 86_400_000_000_000;
const MONTH: i64 = 30 * DAY as i64;

/// Makes a dry run into a policy that keeps points for a day. `spoil` first changes the directory
/// that has the shards of that policy.
fn dry_run(seed: u64, spoil: impl FnOnce(&Path)) -> Report {
    let root = TempDir::new().unwrap();
    tar::Archive::new(GzDecoder::new(File::open(FIXTURE).unwrap())).unpack(root.path()).unwrap();
    let directory = root.path().join("directory");
    spoil(&directory.join("data/home/autogen"));

    simulated(async {
        let mut cluster = Cluster::simulated(1, seed).await;
        let client = cluster.client().await;
        let name = "autogen".to_owned();
        let policy = PolicySpec { name, duration: DAY, group_duration: DAY, replication: 1 };
        client
            .admin()
            .change_metadata(Change::CreateDatabase { name: "home".to_owned(), policy })
            .await
            .unwrap();

        // Accepting the remains of dropped shards must not excuse missing ones.
        let options = ImportOptions::default()
            .database("home")
            .from(-MONTH)
            .to(EPOCH + MONTH)
            .fix_names(true)
            .accept_remains(true)
            .env(cluster.client_env());
        let files = InfluxFiles::open(&directory).unwrap();
        let import = Import::plan_files(files, &client, options).await.unwrap();
        let report = import.dry_run().await.unwrap();
        cluster.finish().await;
        report
    })
}

fn mentions(entries: &[String], text: &str) -> bool {
    entries.iter().any(|entry| entry.contains(text))
}

#[test]
fn a_missing_shard_is_excused_only_if_all_its_times_are_past_their_retention() {
    let report = dry_run(7101, |shards| fs::remove_dir_all(shards.join("2")).unwrap());
    let account = report.account.as_ref().unwrap();
    assert!(mentions(&account.dropped, "autogen/2") && account.left_out.is_empty(), "{account:?}");

    // The retention ends within the times of this shard.
    let report = dry_run(7102, |shards| fs::remove_dir_all(shards.join("1")).unwrap());
    let account = report.account.as_ref().unwrap();
    assert!(mentions(&account.left_out, "autogen/1"), "{account:?}");
    assert_eq!(report.verdict(), Verdict::Incomplete);
}

#[test]
fn a_damaged_block_is_left_out() {
    const FILE: &str = "1/000000001-000000001.tsm";
    let report = dry_run(7103, |shards| {
        // The first block follows a header of five bytes and its own checksum.
        let mut bytes = fs::read(shards.join(FILE)).unwrap();
        bytes[12] ^= 1;
        fs::write(shards.join(FILE), bytes).unwrap();
    });

    let account = report.account.as_ref().unwrap();
    assert!(mentions(&account.left_out, FILE), "{account:?}");
    assert_eq!(report.verdict(), Verdict::Incomplete);
}
