//! A power cut has stored the end of a record that nobody was promised, but not a part before it.

use quorate_backup::{BackupOptions, backup};
use quorate_protocol::id::{NodeId, Version};
use quorate_tests::harness::{
    cluster::Cluster,
    disk::{JOURNAL, Keep},
    limit::simulated,
    load::sample,
    loaded::{DATABASE, Loaded, plan},
    observe::{TIME_LIMIT, compared, export, wait_for},
    raw::{self, Raw},
};
use tempfile::TempDir;

/// The bytes of the record that the disk has not stored: its header, or some of its payload.
const MISSING: [std::ops::Range<usize>; 2] = [0..48, 64..128];
/// The number of points in that record.
const POINTS: usize = 50;

/// Sends one batch to every node, as a client does that dies before it can ask for a hint. The last
/// node loses power during the sync, and starts again. Returns the number of points that it had
/// before, and that it has once it has compared them.
async fn cut(nodes: u32, missing: std::ops::Range<usize>) -> (Loaded, usize, usize) {
    let plan = plan(nodes.into()).configured(|_, config| config.shard.fold_age_ms = 3_600_000);
    let mut world = Loaded::start(Cluster::simulated_with(plan, 871).await, nodes).await;
    world.fill(0..10, 0..10).await;
    let last = NodeId(nodes.into());
    let points = async |world: &Loaded| {
        export(&world.client, DATABASE, Some(last)).await.unwrap().lines().count()
    };
    let before = points(&world).await;

    let env = world.cluster.client_env();
    let version = Version(env.clock.wall_ns());
    let raw = Raw::new(env, world.cluster.client_credentials("dying"));
    let more: Vec<_> = (0..POINTS as u64).map(|n| sample(0, 50 + n)).collect();
    let map = world.client.map();
    let (request, batch) = raw::encode(&map, DATABASE, &more, version);
    for node in world.cluster.ids() {
        let connection = raw.connect(&map, node).await;
        if node == last {
            world.cluster.disk(last).only(JOURNAL);
            world.cluster.disk(last).fail_sync(1);
        }
        let written = raw::send(&connection, &request, &batch).await;
        assert_eq!(written.copy.unwrap().error.is_some(), node == last);
    }
    world.cluster.crash(last, Keep::All);
    let disk = world.cluster.memory(last).clone();
    let mut segments =
        disk.paths().into_iter().filter(|path| path.to_string_lossy().contains(JOURNAL));
    let path = segments.next_back().unwrap();
    let mut bytes = disk.content(&path).unwrap();
    let record = bytes.windows(4).rposition(|magic| magic == b"QREC").unwrap();
    assert!(bytes[record + 44..].starts_with(&batch), "the last record is another one");
    bytes[record..][missing].fill(0);
    disk.replace(&path, bytes);

    world.cluster.restart(last).await;
    world.cluster.wait_up(&world.client, &world.cluster.ids()).await;
    assert_eq!(world.client.admin().repair_marks(last, TIME_LIMIT).await.unwrap(), []);
    wait_for("compared replicas", TIME_LIMIT, async || compared(&world.client).await).await;
    let copy = path.with_file_name("quarantine").join("unfinished-00000000000000000001");
    assert!(world.cluster.memory(last).content(&copy).is_some(), "nothing was set aside");
    let after = points(&world).await;
    (world, before, after)
}

#[test]
fn a_single_node_stays_healthy_and_can_be_backed_up_at_this_start_and_the_next() {
    for missing in MISSING {
        simulated(async {
            let (mut world, before, after) = cut(1, missing).await;
            assert_eq!(before, after);
            let directory = TempDir::new().unwrap();
            backup(&world.client, directory.path(), &BackupOptions::default()).await.unwrap();
            world.cluster.stop(NodeId(1)).await;
            world.cluster.restart(NodeId(1)).await;
            world.cluster.wait_up(&world.client, &[NodeId(1)]).await;
            wait_for("a sound node", TIME_LIMIT, async || compared(&world.client).await).await;
            backup(&world.client, directory.path(), &BackupOptions::default()).await.unwrap();
            world.cluster.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_of_three_gets_the_record_by_comparing_with_the_others() {
    for missing in MISSING {
        simulated(async {
            let (world, before, after) = cut(3, missing).await;
            assert_eq!(before + POINTS, after);
            world.cluster.finish().await;
        });
    }
}
