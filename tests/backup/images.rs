//! The calls that backups and restores are made of: shards leave a cluster as files or rows, and
//! come back.

use std::{fs, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_client::{
    Client, WriteOptions,
    admin::{DeleteQuery, DigestRange, Metadata, Restore, RestoredShard},
};
use quorate_protocol::{code::Code, consistency::Level, id::NodeId, point::Point};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    dice::Dice,
    gauges::Gauges,
    history::Ledger,
    limit::simulated,
    load::{EPOCH, Writer, write},
    observe::{TIME_LIMIT, create_database, export, exports, wait_for, wait_healthy, wait_until},
};
use tokio::time::Instant;

const PAST: i64 = EPOCH - 30 * 86_400_000_000_000;

/// A cluster whose database `db` has a finished shard and a hot one, and the file of the finished
/// one.
struct Scene {
    cluster: Cluster,
    client: Client,
    metadata: Metadata,
    file: Bytes,
}

async fn put(client: &Client, database: &str, times: &[i64], value: i64) {
    let point = |(time, host): (i64, &str)| {
        Point::builder("cpu").tag("host", host).field("load", value).at(time).unwrap()
    };
    let points: Vec<Point> =
        times.iter().flat_map(|time| [(*time, "a"), (*time, "b")]).map(point).collect();
    write(client, database, &points, &WriteOptions::at(Level::All), &Ledger::new()).await.unwrap();
}

impl Scene {
    async fn start(seed: u64) -> Self {
        let plan = Plan::of(3).configured(|_, config| {
            config.housekeeping_s = 1;
            config.shard.fold_age_ms = 1_000;
            config.shard.dense_after_ms = 0;
            config.shard.dense_idle_ms = 1_000;
        });
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;

        // The restored versions are thus ahead of the clock of `client`.
        put(&cluster.client_ahead(15_000).await, "db", &[PAST, PAST + 1, EPOCH], 1).await;

        let admin = client.admin();
        let metadata = admin.export_metadata(TIME_LIMIT).await.unwrap();
        let groups = &metadata.databases[0].policies[0].groups;
        let [finished, hot] = [0, 1].map(|at| groups[at].shards[0].id);
        let mut download = wait_for("a dense pass", TIME_LIMIT, async || {
            admin.download_image(finished, NodeId(2)).await.unwrap().ok_or("no file".to_owned())
        })
        .await;

        assert!(admin.download_image(hot, NodeId(2)).await.unwrap().is_none());
        let digests = admin.quorum_digest(finished, NodeId(1), DigestRange::default(), TIME_LIMIT);
        let image = *download.image();
        assert_eq!((image.values, image.digest), (4, digests.await.unwrap()[0].digest));

        let mut file = Vec::new();
        while let Some(piece) = download.next().await.unwrap() {
            file.extend(piece);
        }
        Self { cluster, client, metadata, file: file.into() }
    }

    async fn begin(&self) -> Restore {
        let sources = [(self.metadata.databases[0].as_ref(), "copy", 7)];
        self.client.admin().begin_restores(&self.metadata, &sources).await.unwrap().remove(0)
    }

    /// Returns whether the shard wanted the file.
    async fn upload(&self, to: RestoredShard, file: Bytes) -> Result<bool, Code> {
        let begun = self.client.admin().upload_image(to.id, to.owner, file.len() as u64).await;
        let Some(mut upload) = begun.map_err(|error| error.code())? else { return Ok(false) };
        upload.write(file).await.unwrap();
        upload.finish().await.map(|()| true).map_err(|error| error.code())
    }

    async fn rows(&self, of: RestoredShard) -> Vec<(Bytes, Bytes)> {
        let mut stored =
            self.client.stored_rows(of.source, i64::MIN..i64::MAX, Level::Quorum).unwrap();
        let mut entries = Vec::new();
        while let Some((key, rows)) = stored.next().await.unwrap() {
            let mut block = Vec::new();
            rows.encode(&mut block);
            entries.push((key, block.into()));
        }
        entries
    }

    async fn finish(&self, restore: Restore) {
        let admin = self.client.admin();
        let restores = [restore];
        admin
            .mark_loaded(&restores[0].shards.iter().map(|shard| shard.id).collect::<Vec<_>>())
            .await
            .unwrap();
        wait_until("the copies", async || {
            admin.unreplicated_shards(&restores, TIME_LIMIT).await.unwrap() == 0
        })
        .await;
        admin.finish_restores(&restores, None).await.unwrap();
    }
}

#[test]
fn a_database_appears_only_when_it_is_whole_and_later_writes_win() {
    simulated(async {
        let gauges = Gauges::install();
        let mut scene = Scene::start(1).await;
        let restore = scene.begin().await;
        let finished = restore.shards[0];
        let hot = restore.shards[1];
        let client = scene.client.clone();
        let admin = client.admin();

        let bytes = scene.file.len() as u64;
        let mut upload =
            admin.upload_image(finished.id, finished.owner, bytes).await.unwrap().unwrap();
        upload.write(scene.file.slice(..100)).await.unwrap();
        scene.cluster.kill(finished.owner);
        scene.cluster.restart(finished.owner).await;
        assert!(upload.finish().await.is_err());
        scene.cluster.wait_up(&client, &scene.cluster.ids()).await;
        assert_eq!(scene.begin().await, restore);
        assert_eq!(scene.upload(finished, scene.file.clone()).await, Ok(true));
        assert_eq!(scene.upload(finished, scene.file.clone()).await, Ok(false));
        let rows = scene.rows(hot).await;
        for _ in 0..2 {
            admin.ingest_rows(hot.id, hot.owner, &rows).await.unwrap();
        }
        let working = "copy@restoring-0000000000000007";
        assert_eq!(export(&client, "copy", None).await.unwrap_err().code(), Code::DatabaseNotFound);
        let refused = export(&client, working, None).await.unwrap_err().to_string();
        assert!(refused.contains("being restored"), "{refused}");
        assert_eq!(admin.export_metadata(TIME_LIMIT).await.unwrap().databases.len(), 1);

        scene.finish(restore).await;
        let nodes = scene.cluster.ids();
        let original = export(&client, "db", None).await.unwrap();
        wait_healthy(&client, &nodes).await;
        for (node, copy) in exports(&client, "copy", &nodes).await {
            assert_eq!(copy, original, "node {node}");
        }
        assert_eq!(gauges.count("quorate_shard_images_installed_total"), 3);
        put(&client, "copy", &[PAST, PAST + 1, EPOCH], 2).await;
        assert_eq!(export(&client, "copy", None).await.unwrap(), original.replace("=1i", "=2i"));
        scene.cluster.finish().await;
    });
}

#[test]
fn what_does_not_fit_is_refused_and_a_node_that_is_down_delays_nothing() {
    simulated(async {
        let mut scene = Scene::start(2).await;
        let first = scene.begin().await.shards[0].owner;
        scene.cluster.stop(first).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let restore = scene.begin().await;
        let finished = restore.shards[0];
        let hot = restore.shards[1];
        assert_ne!(finished.owner, first);
        let admin = scene.client.admin();
        let rows = scene.rows(hot).await;

        assert_eq!(scene.upload(hot, scene.file.clone()).await, Err(Code::OutOfGroup));
        assert_eq!(scene.upload(finished, scene.file.slice(1..)).await, Err(Code::Corrupt));
        let elsewhere = RestoredShard { owner: NodeId(6 - first.0 - finished.owner.0), ..finished };
        assert_eq!(scene.upload(elsewhere, scene.file.clone()).await, Err(Code::NotOwner));
        scene.cluster.disk(finished.owner).set_room(Some(10_000));
        assert_eq!(scene.upload(finished, scene.file.clone()).await, Err(Code::DiskFull));
        assert_ne!(scene.begin().await.shards[0].owner, finished.owner, "a full node stays owner");
        scene.cluster.disk(finished.owner).set_room(None);
        let restore = scene.begin().await;
        let finished = restore.shards[0];
        let hot = restore.shards[1];
        let refused = admin.ingest_rows(finished.id, finished.owner, &rows).await;
        assert_eq!(refused.unwrap_err().code(), Code::OutOfGroup);
        let cut = [(rows[0].0.clone(), rows[0].1.slice(1..))];
        assert_eq!(
            admin.ingest_rows(hot.id, hot.owner, &cut).await.unwrap_err().code(),
            Code::Corrupt
        );
        let early = admin.finish_restores(std::slice::from_ref(&restore), None).await;
        assert_eq!(early.unwrap_err().code(), Code::Invalid);

        assert_eq!(scene.upload(finished, scene.file.clone()).await, Ok(true));
        admin.ingest_rows(hot.id, hot.owner, &rows).await.unwrap();
        scene.finish(restore).await;
        let client = scene.client.clone();
        let nodes = scene.cluster.ids();
        let original = export(&client, "db", None).await.unwrap();
        assert_eq!(export(&client, "copy", None).await.unwrap(), original);
        scene.cluster.restart(first).await;
        wait_until("the third copy", async || {
            export(&client, "copy", Some(first)).await.is_ok_and(|copy| copy == original)
        })
        .await;
        wait_healthy(&client, &nodes).await;
        scene.cluster.finish().await;
    });
}

#[test]
fn a_file_travels_at_a_limited_rate_only_while_clients_write() {
    const RATE: u64 = 100_000;
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| {
            config.housekeeping_s = 1;
            config.shard.fold_age_ms = 1_000;
            config.shard.dense_after_ms = 0;
            config.shard.dense_idle_ms = 1_000;
            config.transfer_bytes_per_s = RATE;
        });
        let mut cluster = Cluster::simulated_with(plan, 3).await;
        let client = cluster.client().await;
        let ledger = Arc::new(Ledger::new());
        let dice = Dice::new(3);
        create_database(&client, "db", 1).await;

        let point = |n| {
            let noise: String = (0..2_000).map(|_| format!("{:x}", dice.below(u64::MAX))).collect();
            Point::builder("log").field("text", noise).at(PAST + n).unwrap()
        };
        let points: Vec<_> = (0..20).map(point).collect();
        write(&client, "db", &points, &WriteOptions::default(), &ledger).await.unwrap();

        let shard = client.map().shards().next().unwrap().shard.id;
        let download = async || {
            let mut download = wait_for("a dense pass", TIME_LIMIT, async || {
                let found = client.admin().download_image(shard, NodeId(1)).await;
                found.unwrap().ok_or("no file".to_owned())
            })
            .await;
            let began = Instant::now();
            let mut file = Vec::new();
            while let Some(piece) = download.next().await.unwrap() {
                file.extend(piece);
            }
            let stored = cluster.data(NodeId(1)).join(format!("shards/{shard}/data.mdb"));
            assert!(file == fs::read(stored).unwrap(), "the files differ");
            // The time is virtual, and shows only the limit.
            began.elapsed().as_secs_f64() * RATE as f64 / file.len() as f64
        };

        let alone = download().await;
        let pause = Duration::from_millis(200);
        let writer = Writer::start(&client, "db", 1, 1, pause, WriteOptions::default(), &ledger);
        writer.acked(1).await;
        let beside_writes = download().await;
        writer.stop().await;
        assert!(alone < 0.2 && (0.5..1.2).contains(&beside_writes), "{alone}, {beside_writes}");
        cluster.finish().await;
    });
}

#[test]
fn the_upload_of_a_restore_that_is_given_up_frees_its_space_soon() {
    simulated(async {
        let scene = Scene::start(4).await;
        let to = scene.begin().await.shards[0];
        let admin = scene.client.admin();
        let _upload = admin.upload_image(to.id, to.owner, scene.file.len() as u64).await.unwrap();
        let has_upload = || {
            let entries = fs::read_dir(scene.cluster.data(to.owner).join("shards")).unwrap();
            entries
                .flatten()
                .any(|entry| entry.file_name().to_string_lossy().ends_with(".incoming"))
        };
        assert!(has_upload());
        let map = scene.client.current_map(TIME_LIMIT).await.unwrap();
        admin.drop_database(&map.shard(to.id).unwrap().database.name).await.unwrap();
        let dropped = Instant::now();
        wait_until("the end of the upload", async || !has_upload()).await;
        assert!(dropped.elapsed() < Duration::from_secs(60));
        scene.cluster.finish().await;
    });
}

#[test]
fn a_file_is_restored_whose_field_was_emptied_and_forgotten_during_the_backup() {
    simulated(async {
        let mut scene = Scene::start(7309).await;
        let mut query = DeleteQuery::all("db");
        query.to = EPOCH + 1;
        scene.client.admin().delete(&query).await.unwrap();
        scene.metadata = scene.client.admin().export_metadata(TIME_LIMIT).await.unwrap();
        Arc::make_mut(&mut scene.metadata.databases[0]).measurements.clear();
        let restore = scene.begin().await;
        assert_eq!(scene.upload(restore.shards[0], scene.file.clone()).await, Ok(true));
        scene.finish(restore).await;
        assert_eq!(export(&scene.client, "copy", None).await.unwrap(), "");
        scene.cluster.finish().await;
    });
}
