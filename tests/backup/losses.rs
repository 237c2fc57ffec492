//! Backups of clusters that have lost data, or cannot read some of it.

use std::{
    fs,
    num::NonZeroUsize,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_backup::{
    BackupOptions, Error, Event, RestoreOptions, Snapshot, Transfer, backup, list, prune, verify,
};
use quorate_client::{
    Client,
    admin::{DeleteQuery, RepairRange},
};
use quorate_protocol::{
    id::{NodeId, ShardId},
    message::RepairMode,
};
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    disk::JOURNAL,
    limit::simulated,
    load::EPOCH,
    loaded::DATABASE,
    observe::{compared, create_database, wait_until},
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{DAY, back_up, lines, named, plan, put, restore, wait_finished};

const ONE: NodeId = NodeId(1);
const OLD: i64 = EPOCH - 30 * DAY;
/// After this time a journal has dropped all records that are folded, so it cannot bring a shard
/// back.
const JOURNAL_TRIM_TIME: Duration = Duration::from_secs(15);

async fn incomplete(client: &Client, dir: &TempDir) -> Snapshot {
    match backup(client, dir.path(), &BackupOptions::default()).await {
        Err(Error::Incomplete(snapshot)) => *snapshot,
        other => panic!("{other:?}"),
    }
}

fn lost(snapshot: &Snapshot) -> Vec<ShardId> {
    snapshot.lost.iter().map(|lost| lost.shard).collect()
}

fn shard_at(client: &Client, time: i64) -> ShardId {
    let map = client.map();
    let place = map.shards().find(|place| (place.group.start..place.group.end).contains(&time));
    place.unwrap().shard.id
}

async fn accept(client: &Client, shard: ShardId) -> Result<(), quorate_client::Error> {
    let owner = client.map().shard(shard).unwrap().shard.owners[0];
    let range = RepairRange { mode: RepairMode::Accept, ..RepairRange::default() };
    client.admin().repair_shard(shard, owner, range, |_| {}).await.map(drop)
}

/// Changes the files of the only node while it is stopped.
async fn while_stopped(cluster: &mut Cluster, client: &Client, change: impl FnOnce()) {
    sleep(JOURNAL_TRIM_TIME).await;
    cluster.stop(ONE).await;
    change();
    cluster.restart(ONE).await;
    cluster.wait_up(client, &[ONE]).await;
}

#[test]
fn the_loss_of_an_only_copy_makes_snapshots_incomplete_until_it_is_accepted() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| {
            config.housekeeping_s = 1;
            config.shard.fold_age_ms = 100;
            config.shard.dense_after_ms = 0;
            config.shard.dense_idle_ms = 1_000;
            config.journal.idle_trim_ms = 1_000;
        });
        let mut cluster = Cluster::simulated_with(plan, 21).await;
        let dir = TempDir::new().unwrap();
        let client = cluster.client().await;
        create_database(&client, DATABASE, 1).await;
        put(&client, OLD, 0..10, 0).await;
        wait_finished(&client).await;
        back_up(&client, &dir).await;
        let old = shard_at(&client, OLD);
        let shards = cluster.data(ONE).join("shards");
        let files = |shard: ShardId| shards.join(shard.to_string());

        // The node refuses reads of a missing shard.
        put(&client, EPOCH, 0..10, 0).await;
        let all = lines(&client, DATABASE).await;
        while_stopped(&mut cluster, &client, || fs::remove_dir_all(files(old)).unwrap()).await;
        let second = incomplete(&client, &dir).await;
        assert_eq!((lost(&second), &second.lost[0].database[..]), (vec![old], DATABASE));
        assert_eq!(list(dir.path()).unwrap()[&2], Ok(second));
        let unnamed = restore(&client, dir.path(), named("carried")).await;
        assert!(
            matches!(unnamed, Err(Error::NewestIncomplete { number: 2, complete: Some(1) })),
            "{unnamed:?}"
        );
        let carried = RestoreOptions { snapshot: Some(2), ..named("carried") };
        restore(&client, dir.path(), carried).await.unwrap();
        assert!(lines(&client, "carried").await == all);
        client.admin().drop_database("carried").await.unwrap();

        // It refuses reads of a damaged shard. The files that the snapshot keeps are older than the
        // deletions.
        let new = shard_at(&client, EPOCH);
        client.admin().delete(&DeleteQuery::all(DATABASE).tag("host", "a")).await.unwrap();
        client.admin().drop_field(DATABASE, "m", "w").await.unwrap();
        let damage = || fs::write(files(new).join("data.mdb"), vec![0xa5; 64 << 10]).unwrap();
        while_stopped(&mut cluster, &client, damage).await;
        assert_eq!(lost(&incomplete(&client, &dir).await), [old, new]);
        let kept = RestoreOptions { snapshot: Some(3), ..named("kept") };
        assert_eq!(restore(&client, dir.path(), kept).await.unwrap().values, 20);
        assert!(!lines(&client, "kept").await.contains("host=a"));
        client.admin().drop_database("kept").await.unwrap();

        assert_eq!(incomplete(&client, &dir).await.number, 4);
        let pruned = prune(dir.path(), NonZeroUsize::MIN, false).unwrap();
        assert_eq!((pruned.kept, pruned.last_complete), (vec![1, 2, 4], vec![1, 2]));
        let verified = verify(dir.path(), |_| {}).unwrap();
        assert_eq!((verified.intact, verified.incomplete), (vec![1, 2, 4], vec![2, 4]));
        let first = RestoreOptions { snapshot: Some(1), ..named("first") };
        assert_eq!(restore(&client, dir.path(), first).await.unwrap().values, 40);

        accept(&client, old).await.unwrap();
        let refusal = accept(&client, new).await.unwrap_err();
        assert!(format!("{refusal:#}").contains("help: stop its node, move"), "{refusal:#}");
        while_stopped(&mut cluster, &client, || fs::remove_dir_all(files(new)).unwrap()).await;
        assert_eq!(lost(&incomplete(&client, &dir).await), [new]);
        accept(&client, new).await.unwrap();
        while_stopped(&mut cluster, &client, || {}).await;
        assert_eq!(back_up(&client, &dir).await.number, 6);
        assert_eq!(prune(dir.path(), NonZeroUsize::MIN, false).unwrap().kept, [6]);
        cluster.finish().await;
    });
}

#[test]
fn an_incomplete_snapshot_has_all_that_is_left_of_an_only_copy_that_has_lost_records() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.shard.fold_age_ms = 3_600_000);
        let mut cluster = Cluster::simulated_with(plan, 25).await;
        let dir = TempDir::new().unwrap();
        let client = cluster.client().await;
        create_database(&client, DATABASE, 1).await;
        put(&client, EPOCH, 0..10, 0).await;
        cluster.node(ONE).fold().await;
        back_up(&client, &dir).await;
        put(&client, EPOCH, 10..15, 0).await;

        cluster.stop(ONE).await;
        let disk = cluster.memory(ONE);
        for path in disk.paths().iter().filter(|path| path.to_string_lossy().contains(JOURNAL)) {
            let mut bytes = disk.content(path).unwrap_or_default();
            if let Some(last) = bytes.windows(4).rposition(|magic| magic == b"QBAT") {
                bytes[last + 100] ^= 1;
                disk.replace(path, bytes);
            }
        }
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;
        put(&client, EPOCH, 15..30, 0).await;

        let snapshot = incomplete(&client, &dir).await;
        assert_eq!((lost(&snapshot), snapshot.values), (vec![shard_at(&client, EPOCH)], 100));
        accept(&client, shard_at(&client, EPOCH)).await.unwrap();
        let second = RestoreOptions { snapshot: Some(2), ..named("rest") };
        restore(&client, dir.path(), second).await.unwrap();
        assert!(lines(&client, "rest").await == lines(&client, DATABASE).await);
        cluster.finish().await;
    });
}

#[test]
fn one_lost_copy_of_three_is_no_loss_but_two_are() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(5), 22).await;
        let dir = TempDir::new().unwrap();
        let client = cluster.client().await;
        create_database(&client, DATABASE, 3).await;
        put(&client, EPOCH, 0..10, 0).await;
        let owners = |shard| client.map().shard(shard).unwrap().shard.owners.clone();
        let shard = shard_at(&client, EPOCH);
        let first = owners(shard)[0];
        cluster.crash(first, Keep::Synced);
        cluster.replace(first).await;
        assert_eq!(back_up(&client, &dir).await.values, 40);
        wait_until("a refill", async || compared(&client).await.is_ok()).await;

        let gone = owners(shard)[..2].to_vec();
        for node in &gone {
            cluster.crash(*node, Keep::Synced);
        }
        for node in gone {
            cluster.replace(node).await;
        }
        let snapshot = incomplete(&client, &dir).await;
        assert!(lost(&snapshot).contains(&shard) && snapshot.values == 40, "{snapshot:?}");
        for shard in lost(&snapshot) {
            accept(&client, shard).await.unwrap();
        }
        assert_eq!(back_up(&client, &dir).await.values, 40);
        cluster.finish().await;
    });
}

#[test]
fn without_a_majority_a_backup_and_a_restore_keep_saying_why_and_end_with_their_patience() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(3), 24).await;
        let dir = TempDir::new().unwrap();
        let client = cluster.client().await;
        create_database(&client, DATABASE, 3).await;
        put(&client, EPOCH, 0..2, 0).await;
        back_up(&client, &dir).await;
        cluster.stop(NodeId(2)).await;
        cluster.stop(NodeId(3)).await;

        for is_backup in [true, false] {
            let warnings = Arc::new(Mutex::new(Vec::new()));
            let recorded = Arc::clone(&warnings);
            let on_event = move |event: Event<'_>| {
                if let Event::Retrying(error) = event {
                    recorded.lock().unwrap().push(error.to_string());
                }
            };
            let transfer = Transfer { on_event: Arc::new(on_event), ..Transfer::default() };
            let patience = transfer.patience;

            let began = Instant::now();
            let error = if is_backup {
                let options = BackupOptions { database: None, transfer };
                backup(&client, dir.path(), &options).await.unwrap_err()
            } else {
                let options = RestoreOptions { transfer, ..named("copy") };
                restore(&client, dir.path(), options).await.unwrap_err()
            };

            let took = began.elapsed();
            assert!((patience..patience * 5 / 4).contains(&took), "{took:?}: {error}");
            let warnings = warnings.lock().unwrap().clone();
            assert!(warnings.len() >= 4, "{warnings:?}");
            assert!(
                warnings.iter().all(|text| text.contains("n2") && text.contains("n3")),
                "{warnings:?}"
            );
        }
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn shards_that_cannot_be_read_cost_a_bounded_wait_and_the_others_are_saved() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(3), 23).await;
        let dir = TempDir::new().unwrap();
        let client = cluster.client().await;
        create_database(&client, DATABASE, 1).await;
        for week in 0..20 {
            put(&client, EPOCH - week * 7 * DAY, 0..2, 0).await;
        }
        let first = back_up(&client, &dir).await;
        let map = client.map();
        let down = NodeId(3);
        let of_down = map.shards().map(|place| place.shard).filter(|shard| shard.owners == [down]);
        let mut unreadable: Vec<_> = of_down.map(|shard| shard.id).collect();
        unreadable.sort_unstable();
        assert!(unreadable.len() > 16, "{unreadable:?}");
        client.admin().delete(&DeleteQuery::all(DATABASE).tag("host", "a")).await.unwrap();
        let all = lines(&client, DATABASE).await;

        cluster.stop(down).await;
        let began = Instant::now();
        let error = backup(&client, dir.path(), &BackupOptions::default()).await.unwrap_err();
        assert!(began.elapsed() < 2 * Transfer::default().patience, "{:?}", began.elapsed());
        let text = error.to_string();
        assert!(text.contains("could not be read") && text.contains("n3"), "{text}");
        let Error::Incomplete(second) = error else { panic!("{text}") };
        let mut lacking = lost(&second);
        lacking.sort_unstable();
        assert!(lacking == unreadable && second.values < first.values, "{second:?}");
        assert_eq!(lost(list(dir.path()).unwrap()[&2].as_ref().unwrap()), lost(&second));
        let pruned = prune(dir.path(), NonZeroUsize::MIN, false).unwrap();
        assert_eq!((pruned.kept, pruned.last_complete), (vec![1, 2], vec![1]));

        // The unreadable shards have their files of the first run.
        cluster.restart(down).await;
        let ids = cluster.ids();
        cluster.wait_healthy(&client, &ids).await;
        assert_eq!(back_up(&client, &dir).await.number, 3);
        let options = RestoreOptions { snapshot: Some(2), ..named("copy") };
        restore(&client, dir.path(), options).await.unwrap();
        assert!(lines(&client, "copy").await == all);
        cluster.finish().await;
    });
}
