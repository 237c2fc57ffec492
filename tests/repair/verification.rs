//! Background verification of a node: a pass over many shards, its metrics, and the file that
//! records its progress.

use std::{fs, path::PathBuf, time::Duration};

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use quorate_client::WriteOptions;
use quorate_protocol::{
    change::{Change, PolicySpec},
    id::NodeId,
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::{simulated, soak},
    load::{EPOCH, write},
    observe::wait_for,
};
use tokio::time::sleep;

const ONE: NodeId = NodeId(1);
const HOUR: i64 = 3_600_000_000_000;
const VERIFY_INTERVAL: Duration = Duration::from_secs(120);

const INTACT: &str = "quorate_shard_verifications_total{result=\"intact\"}";
const DAMAGED: &str = "quorate_shard_verifications_total{result=\"damaged\"}";
const BYTES: &str = "quorate_shard_verified_bytes_total";
const PASS_ENDED: &str = "quorate_shard_verify_pass_timestamp_seconds";

/// The value of a metric, or 0 if it was never recorded.
fn value(metrics: &PrometheusHandle, name: &str) -> f64 {
    let text = metrics.render();
    let found = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    found.map_or(0.0, |number| number.parse().unwrap())
}

/// Makes a stopped node with `count` shards of one point each. Returns it with the files of the
/// shards.
async fn stopped_node(count: usize, seed: u64) -> (Cluster, Vec<PathBuf>) {
    let plan = Plan::of(1).configured(|_, config| {
        config.shard.verify_interval_s = VERIFY_INTERVAL.as_secs();
        // A dense pass would read the blocks too.
        config.shard.dense_idle_ms = 86_400_000;
    });
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    let name = "default".to_owned();
    let policy = PolicySpec { name, duration: 0, group_duration: HOUR as u64, replication: 1 };
    client
        .admin()
        .change_metadata(Change::CreateDatabase { name: "db".to_owned(), policy })
        .await
        .unwrap();
    let point = |hour: i64| {
        let point = Point::builder("m").field("text", "rotten".to_owned());
        point.at(EPOCH - (hour + 2) * HOUR).unwrap()
    };
    let points: Vec<Point> = (0..count as i64).map(point).collect();
    for some in points.chunks(25) {
        write(&client, "db", some, &WriteOptions::default(), &Ledger::new()).await.unwrap();
    }
    cluster.node(ONE).fold().await;
    cluster.stop(ONE).await;
    let directories = fs::read_dir(cluster.data(ONE).join("shards")).unwrap();
    let mut files: Vec<_> =
        directories.map(|entry| entry.unwrap().path().join("data.mdb")).collect();
    files.sort();
    assert_eq!(files.len(), count);
    (cluster, files)
}

#[test]
fn a_pass_verifies_each_of_many_shards_once_and_finds_the_damaged_one() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    // The whole simulated cluster runs in this thread.
    let _guard = metrics::set_default_local_recorder(&recorder);
    simulated(async {
        // This is more than a node keeps open, and 2,000 in a soak run.
        let (mut cluster, files) = stopped_node(soak(100), 3611).await;
        let rotten = &files[files.len() / 2];
        let mut bytes = fs::read(rotten).unwrap();
        let modified = rotten.metadata().unwrap().modified();
        let at = bytes.windows(6).position(|window| window == b"rotten").unwrap();
        bytes[at] ^= 1;
        fs::write(rotten, bytes).unwrap();
        // Bit rot does not change the modification time, which would cause a verification at the
        // start.
        fs::File::open(rotten).unwrap().set_modified(modified.unwrap()).unwrap();

        cluster.restart(ONE).await;
        sleep(VERIFY_INTERVAL / 2).await;
        assert_eq!(value(&metrics, BYTES), 0.0, "the first pass is not due yet");

        let has_ended = async || {
            Some(value(&metrics, PASS_ENDED)).filter(|at| *at > 0.0).ok_or_else(String::new)
        };
        let ended = wait_for("the end of a pass", 2 * VERIFY_INTERVAL, has_ended).await;
        let now = cluster.client_env().clock.wall_ns() as f64 / 1e9;
        assert!((now - ended).abs() < 30.0, "the pass ended at {ended}, and it is {now}");

        // No second pass begins before the interval is over.
        sleep(VERIFY_INTERVAL / 8).await;
        assert_eq!(value(&metrics, INTACT), files.len() as f64 - 1.0);
        assert_eq!(value(&metrics, DAMAGED), 1.0);
        let on_disk: u64 = files.iter().map(|file| file.metadata().unwrap().len()).sum();
        let passes_over_files = value(&metrics, BYTES) / on_disk as f64;
        assert!((1.0..3.0).contains(&passes_over_files), "{passes_over_files}");
        cluster.finish().await;
    });
}

#[test]
fn a_damaged_progress_file_starts_a_pass_at_once_and_is_replaced() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let _guard = metrics::set_default_local_recorder(&recorder);

    simulated(async {
        let (mut cluster, _) = stopped_node(3, 3612).await;
        let path = cluster.data(ONE).join("stored/verification");

        type Harm = fn(&mut Vec<u8>);
        // Each intact file after a damaged one shows that the node has replaced it.
        let cases: [(&str, Harm, f64); 5] = [
            ("intact", |_| {}, 0.0),
            ("cut", |bytes| bytes.truncate(20), 3.0),
            ("flipped", |bytes| bytes[9] ^= 1, 3.0),
            ("extended", |bytes| bytes.push(0), 3.0),
            ("intact again", |_| {}, 0.0),
        ];

        for (what, harm, verified) in cases {
            let mut bytes = fs::read(&path).unwrap();
            let before = value(&metrics, INTACT);
            harm(&mut bytes);
            fs::write(&path, bytes).unwrap();
            cluster.restart(ONE).await;
            sleep(VERIFY_INTERVAL / 12).await;
            assert_eq!(value(&metrics, INTACT) - before, verified, "{what}");
            cluster.stop(ONE).await;
        }

        cluster.restart(ONE).await;
        cluster.finish().await;
    });
}
