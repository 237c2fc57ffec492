//! Backups of simulated clusters, and their restores. `backup/processes.rs` runs the commands.

mod access;
mod file_systems;
mod formats;
mod images;
mod losses;
mod many;
mod processes;
mod readers;
mod uneven;

use std::{
    collections::BTreeMap,
    fs,
    num::NonZeroU64,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_backup::{
    BackupOptions, Error, Event, Restore, RestoreOptions, Restored, Snapshot, Transfer, backup,
};
use quorate_client::{
    Client, Level, Point, WriteOptions,
    admin::{Access, DeleteQuery, PolicyOptions, TokenRights},
};
use quorate_protocol::id::NodeId;
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, sample, write},
    loaded::{self, DATABASE, Loaded},
    observe::{TIME_LIMIT, create_database, equal, export, wait_until},
};
use tempfile::TempDir;
use tokio::{sync::watch, time::sleep};

const DAY: i64 = 24 * 3600 * 1_000_000_000;

/// Nodes that finish a shard soon after its time range has ended.
fn plan(nodes: u64) -> Plan {
    loaded::plan(nodes).configured(|_, config| {
        config.housekeeping_s = 1;
        config.shard.fold_age_ms = 1_000;
        config.shard.dense_after_ms = 0;
        config.shard.dense_idle_ms = 1_000;
    })
}

/// One node whose clock, like that of its clients, is so many ns ahead.
fn ahead(ns: i64) -> Plan {
    let ms = ns / 1_000_000;
    Plan { skew_ms: [(NodeId(1), ms)].into(), client_skew_ms: ms, ..plan(1) }
}

/// Writes a row of the series `a` and `b` for each of these milliseconds after `start`.
async fn put(client: &Client, start: i64, times: Range<i64>, seed: i64) {
    let point = |(time, host): (i64, &str)| {
        let noise = (time + seed).wrapping_mul(0x1e37_79b9_7f4a_7c15).rotate_left(time as u32 % 64);
        let point = Point::builder("m").tag("host", host).field("v", noise).field("w", time);
        point.at(start + time * 1_000_000).unwrap()
    };
    let points: Vec<_> = times.flat_map(|time| [(time, "a"), (time, "b")]).map(point).collect();
    write(client, DATABASE, &points, &WriteOptions::at(Level::All), &Ledger::new()).await.unwrap();
}

/// Waits until every shard that has ended and has rows can be copied as a file from each owner.
async fn wait_finished(client: &Client) {
    let map = client.map();
    for place in map.shards().filter(|place| place.group.end <= EPOCH) {
        for node in &place.shard.owners {
            let span = client.admin().shard_span(place.shard.id, *node, TIME_LIMIT).await.unwrap();
            if span.from >= span.to {
                continue;
            }
            let image = async || client.admin().download_image(place.shard.id, *node).await;
            wait_until("a finished shard", async || matches!(image().await, Ok(Some(_)))).await;
        }
    }
}

async fn back_up(client: &Client, dir: &TempDir) -> Snapshot {
    backup(client, dir.path(), &BackupOptions::default()).await.unwrap()
}

async fn restore(client: &Client, dir: &Path, options: RestoreOptions) -> Result<Restored, Error> {
    Restore::prepare(client, dir, options).await?.run().await
}

/// The options that restore the database under another name.
fn named(name: &str) -> RestoreOptions {
    let database = Some(DATABASE.to_owned());
    let rename = Some(name.to_owned());
    RestoreOptions { database, rename, ..RestoreOptions::default() }
}

/// A transfer at this rate, and the number of shards that it has done.
fn watched(rate: u64) -> (Transfer, watch::Receiver<u64>) {
    let (done, receiver) = watch::channel(0);
    let on_event = move |event: Event<'_>| {
        if let Event::Progress(progress) = event {
            done.send_replace(progress.done);
        }
    };
    (
        Transfer {
            rate: NonZeroU64::new(rate),
            on_event: Arc::new(on_event),
            ..Transfer::default()
        },
        receiver,
    )
}

/// The files with content, by their paths.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = ["data", "snapshots"]
        .into_iter()
        .flat_map(|name| fs::read_dir(dir.join(name)).into_iter().flatten());
    entries
        .map(|entry| entry.unwrap().path())
        .filter_map(|path| Some((path.clone(), fs::read(path).ok()?)))
        .collect()
}

fn count(dir: &TempDir, extension: &str) -> usize {
    files(dir.path()).keys().filter(|path| path.extension().unwrap() == extension).count()
}

async fn lines(client: &Client, database: &str) -> String {
    export(client, database, None).await.unwrap()
}

#[test]
fn later_snapshots_copy_only_changes_and_each_restores_its_own_state() {
    simulated(async {
        let mut old = Cluster::simulated_with(plan(3), 1).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;
        let admin = client.admin();
        create_database(&client, DATABASE, 3).await;
        for name in ["kept", "revoked"] {
            admin
                .create_token(name, &TokenRights::default().database(DATABASE, Access::READ))
                .await
                .unwrap();
        }
        put(&client, EPOCH - 30 * DAY, 0..100, 0).await;
        put(&client, EPOCH, 0..2_000, 0).await;
        wait_finished(&client).await;
        let first = back_up(&client, &dir).await;
        let at_first = lines(&client, DATABASE).await;
        assert_eq!((first.values, first.copied_bytes), (2_100 * 4, first.bytes));
        assert_eq!((count(&dir, "image"), count(&dir, "rows")), (1, 1));
        let before = files(dir.path());

        assert_eq!(back_up(&client, &dir).await.copied_bytes, 0);
        let size = |files: &BTreeMap<PathBuf, Vec<u8>>| files.values().map(Vec::len).sum::<usize>();
        assert!(size(&files(dir.path())) - size(&before) < size(&before) / 100);

        put(&client, EPOCH, 2_000..2_050, 0).await;
        put(&client, EPOCH, 700..702, 1).await;
        admin.revoke_token("revoked").await.unwrap();
        admin
            .create_token("new", &TokenRights::default().database(DATABASE, Access::WRITE))
            .await
            .unwrap();
        let third = back_up(&client, &dir).await;
        assert!((1..3_000).contains(&third.copied_bytes), "{third:?}");
        let after = files(dir.path());
        assert!(
            before.iter().all(|(path, bytes)| after.get(path) == Some(bytes)),
            "a file has changed"
        );

        let exists = restore(&client, dir.path(), RestoreOptions::default()).await;
        assert!(matches!(exists, Err(Error::Exists(_))), "{exists:?}");
        let restored = restore(&client, dir.path(), named("copy")).await.unwrap();
        assert_eq!(
            (restored.replicas, restored.missing_replicas, restored.values),
            (6, 0, third.values)
        );
        assert!(lines(&client, "copy").await == lines(&client, DATABASE).await);
        equal(&client).await.unwrap();
        old.finish().await;

        let mut new = Cluster::simulated_with(plan(1), 2).await;
        let client = new.client().await;
        let other = backup(&client, dir.path(), &BackupOptions::default()).await;
        assert!(matches!(other, Err(Error::OtherCluster(_))), "{other:?}");
        let options = RestoreOptions { snapshot: Some(1), ..RestoreOptions::default() };
        restore(&client, dir.path(), options).await.unwrap();
        assert!(lines(&client, DATABASE).await == at_first);
        let tokens = client.admin().tokens(TIME_LIMIT).await.unwrap();
        let id = client.map().database_named(DATABASE).unwrap().id;
        assert_eq!(
            tokens.iter().map(|token| (&token.name[..], token.access(id))).collect::<Vec<_>>(),
            [("kept", Access::READ), ("new", Access::WRITE)]
        );
        new.finish().await;
    });
}

#[test]
fn a_snapshot_has_what_was_acknowledged_although_replicas_differ_and_nodes_fail() {
    simulated(async {
        let mut scene = Loaded::start(Cluster::simulated_with(plan(3), 3).await, 3).await;
        let client = scene.client.clone();
        let dir = TempDir::new().unwrap();
        scene.fill(0..4, 0..20).await;
        back_up(&client, &dir).await;
        // Each of the two nodes that stay up lacks rows that only the other one has.
        scene.fill(0..4, 20..40).await;
        let is_new = |time: i64| time >= EPOCH + 20_000_000;
        assert!(
            scene
                .take_away(NodeId(1), |key, time| key.starts_with(b"cpu,host=w0") && is_new(time))
                .await
                > 0
        );
        assert!(
            scene
                .take_away(NodeId(2), |key, time| key.starts_with(b"cpu,host=w1") && is_new(time))
                .await
                > 0
        );
        scene.cluster.stop(NodeId(3)).await;
        scene.write_on(5..6, Duration::from_millis(200));
        let acknowledged = scene.ledger.now();

        // The backup loses its quorum for a while.
        let options = BackupOptions::default();
        let outage = async {
            sleep(Duration::from_millis(3)).await;
            scene.cluster.kill(NodeId(2));
            scene.cluster.bury(NodeId(2)).await;
            scene.cluster.restart(NodeId(2)).await;
        };
        let (snapshot, ()) = tokio::join!(backup(&client, dir.path(), &options), outage);
        snapshot.unwrap();
        scene.quiet().await;

        let restored = restore(&client, dir.path(), named("copy")).await.unwrap();
        assert_eq!((restored.replicas, restored.missing_replicas), (2, 1));
        let verdict = acknowledged.check(&[(NodeId(0), lines(&client, "copy").await)]);
        assert!(verdict.missing.is_empty() && verdict.verified >= 480, "{verdict}");

        scene.cluster.crash(NodeId(2), Keep::Synced);
        scene.cluster.bury(NodeId(2)).await;
        let transfer = Transfer { patience: Duration::ZERO, ..Transfer::default() };
        let alone = backup(&client, dir.path(), &BackupOptions { database: None, transfer }).await;
        assert!(matches!(alone, Err(Error::Cluster(_))), "{alone:?}");
        assert_eq!(count(&dir, "manifest"), 2);
        scene.cluster.finish().await;
    });
}

#[test]
fn metadata_that_changes_during_a_backup_still_gives_a_snapshot_that_restores() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 4).await;
        let dir = TempDir::new().unwrap();
        let client = cluster.client().await;
        let admin = client.admin();
        for database in [DATABASE, "doomed"] {
            create_database(&client, database, 1).await;
        }
        for week in 0..7 {
            put(&client, EPOCH - week * 7 * DAY, 0..20, 0).await;
        }
        write(&client, "doomed", &[sample(0, 0)], client.options(), &Ledger::new()).await.unwrap();
        wait_finished(&client).await;

        let (transfer, mut done) = watched(50_000);
        let changes = async {
            done.wait_for(|done| *done > 0).await.unwrap();
            admin.drop_database("doomed").await.unwrap();
            // The backup has copied nothing of a database that appears, as one does when its
            // restore ends.
            create_database(&client, "late", 1).await;
            admin.delete(&DeleteQuery::all(DATABASE).tag("host", "a")).await.unwrap();
            admin.drop_field(DATABASE, "m", "w").await.unwrap();
            let retyped =
                Point::builder("m").tag("host", "a").field("w", "text").at(EPOCH).unwrap();
            write(&client, DATABASE, &[retyped], client.options(), &Ledger::new()).await.unwrap();
        };
        let options = BackupOptions { database: None, transfer };
        let (snapshot, ()) = tokio::join!(backup(&client, dir.path(), &options), changes);
        let snapshot = snapshot.unwrap();
        assert_eq!(
            (&snapshot.databases[..], snapshot.values),
            (&[DATABASE.to_owned()][..], 7 * 20 + 1)
        );
        assert_eq!(snapshot.dropped_databases, ["doomed"]);

        assert_eq!(restore(&client, dir.path(), named("copy")).await.unwrap().inexact_shards, 0);
        assert!(lines(&client, "copy").await == lines(&client, DATABASE).await);
        assert_eq!(admin.deletions("copy").await.unwrap().len(), 2);

        // Deletions that never pause do not keep a backup from ending.
        admin.drop_field(DATABASE, "m", "w").await.unwrap();
        put(&client, EPOCH, 0..2_000, 0).await;
        let deleting = async {
            for time in 0..i64::MAX {
                let range = EPOCH + time * 1_000_000..=EPOCH + time * 1_000_000;
                admin.delete(&DeleteQuery::all(DATABASE).range(range)).await.unwrap();
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            snapshot = backup(&client, dir.path(), &options) => drop(snapshot.unwrap()),
            () = deleting => unreachable!(),
        }
        let restored = restore(&client, dir.path(), named("later")).await.unwrap();
        assert!(restored.inexact_shards == 1 && restored.values > 7_000, "{restored:?}");
        cluster.finish().await;
    });
}

#[test]
fn interrupted_runs_continue_and_a_restore_stops_at_any_damaged_file() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(1), 5).await;
        let dir = TempDir::new().unwrap();
        let client = cluster.client().await;
        create_database(&client, DATABASE, 1).await;
        for week in 0..6 {
            put(&client, EPOCH - week * 7 * DAY, 0..5, 0).await;
        }
        wait_finished(&client).await;
        let (transfer, mut done) = watched(100_000);
        let options = BackupOptions { database: None, transfer };
        tokio::select! {
            _ = backup(&client, dir.path(), &options) => panic!("it was not interrupted"),
            _ = done.wait_for(|done| *done >= 3) => {}
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!(count(&dir, "manifest"), 0);
        let snapshot = back_up(&client, &dir).await;
        assert!((1..snapshot.bytes * 4 / 5).contains(&snapshot.copied_bytes), "{snapshot:?}");

        for extension in ["manifest", "index", "image", "rows"] {
            let mut all = files(dir.path()).into_iter();
            let (path, original) =
                all.find(|(path, _)| path.extension().unwrap() == extension).unwrap();
            let mut flipped = original.clone();
            flipped[original.len() / 2] ^= 4;
            fs::write(&path, flipped).unwrap();
            let failed = restore(&client, dir.path(), named(extension)).await;
            assert!(
                matches!(&failed, Err(Error::Damaged(damage)) if damage.path == path),
                "{failed:?}"
            );
            assert!(client.map().database_named(extension).is_none());
            fs::write(&path, original).unwrap();
        }
        let continued = restore(&client, dir.path(), named("image")).await.unwrap();
        assert!(continued.sent_bytes > 0 && continued.values == snapshot.values, "{continued:?}");
        assert!(lines(&client, "image").await == lines(&client, DATABASE).await);

        // A lost file is copied again, and the unfinished restore of the first snapshot keeps its
        // name.
        let lost = files(dir.path())
            .into_keys()
            .find(|path| path.extension().unwrap() == "image")
            .unwrap();
        fs::remove_file(lost).unwrap();
        let options =
            BackupOptions { database: Some(DATABASE.to_owned()), ..BackupOptions::default() };
        assert!(backup(&client, dir.path(), &options).await.unwrap().copied_bytes > 0);
        assert!(quorate_backup::verify(dir.path(), |_| {}).unwrap().intact.contains(&2));
        let reserved = restore(&client, dir.path(), named("rows")).await;
        assert!(matches!(reserved, Err(Error::Reserved { .. })), "{reserved:?}");
        cluster.finish().await;
    });
}

#[test]
fn a_restore_says_what_retention_will_delete_and_can_keep_it() {
    simulated(async {
        let mut old = Cluster::simulated_with(plan(1), 6).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;
        let month = PolicyOptions::default().retention(Duration::from_nanos(30 * DAY as u64));
        client.admin().create_database_with(DATABASE, &month).await.unwrap();
        put(&client, EPOCH - 20 * DAY, 0..3, 0).await;
        put(&client, EPOCH, 0..5, 0).await;
        back_up(&client, &dir).await;
        let all = lines(&client, DATABASE).await;
        old.finish().await;

        let mut new = Cluster::simulated_with(ahead(15 * DAY), 7).await;
        let client = new.client().await;
        let plain = Restore::prepare(&client, dir.path(), named("plain")).await.unwrap();
        let [expiring] = &plain.expiring()[..] else { panic!("{:?}", plain.expiring()) };
        assert_eq!(
            (&expiring.database[..], expiring.values, expiring.overdue_values),
            ("plain", 12, 12)
        );
        plain.run().await.unwrap();

        let keeping = RestoreOptions { keep_expired: true, ..named("kept") };
        let keeping = Restore::prepare(&client, dir.path(), keeping).await.unwrap();
        assert_eq!(keeping.expiring(), []);
        keeping.run().await.unwrap();
        let left = async || export(&client, "plain", None).await.map(|text| text.lines().count());
        wait_until("expiry", async || matches!(left().await, Ok(10))).await;
        assert_eq!(lines(&client, "kept").await, all);
        new.finish().await;
    });
}

/// The fixture has an image, a rows file of which a part was overwritten, deletions, a token and a
/// grant.
#[test]
fn a_policy_whose_groups_outlast_its_retention_restores() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 4_170).await;
        let client = cluster.client().await;
        let options = PolicyOptions::default().retention(Duration::from_secs(720));
        client.admin().create_database_with(DATABASE, &options).await.unwrap();
        let dir = TempDir::new().unwrap();
        back_up(&client, &dir).await;

        restore(&client, dir.path(), named("copy")).await.unwrap();
        let map = client.map();
        let durations = |database| {
            let policy = map.database_named(database).unwrap().policy_named(None).unwrap();
            (policy.duration, policy.group_duration)
        };
        assert_eq!(durations("copy"), durations(DATABASE));
        cluster.finish().await;
    });
}

#[test]
fn a_backup_of_the_first_format_restores() {
    let root = quorate_tests::harness::archive::extract(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("backup/format-1.tar.zst"),
    );
    let dir = root.path().join("backup");
    assert_eq!(quorate_backup::verify(&dir, |_| {}).unwrap().intact, [1, 2]);
    let began = quorate_backup::list(&dir).unwrap()[&2].as_ref().unwrap().began_ns.cast_signed();

    simulated(async {
        let mut cluster = Cluster::simulated_with(ahead(began + DAY - EPOCH), 8).await;
        let client = cluster.client().await;
        restore(&client, &dir, RestoreOptions::default()).await.unwrap();

        for (policy, file) in [(None, "default.lp"), (Some("old"), "old.lp")] {
            if let Some(policy) = policy {
                client.admin().set_default_policy(DATABASE, policy).await.unwrap();
            }
            assert_eq!(
                lines(&client, DATABASE).await,
                fs::read_to_string(root.path().join(file)).unwrap()
            );
        }

        let metadata = client.admin().export_metadata(TIME_LIMIT).await.unwrap();
        let id = metadata.databases[0].id;
        assert_eq!(
            (metadata.tokens[0].access(id), metadata.grants[0].access(id)),
            (Access::READ, Access::READ)
        );
        assert_eq!(metadata.deletions.len(), 2);
        cluster.finish().await;
    });
}
