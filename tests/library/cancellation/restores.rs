//! Each step of a restore, and a recovery, may be cancelled at any point. Making the call again
//! finishes the work, and nothing is lost or done twice.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Level, Point, WriteOptions, error::Code};
use quorate_protocol::{definition::Edit, id::NodeId};
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    dice::Dice,
    limit::{simulated, soak_or},
    load::{EPOCH, batch_of, sample},
    observe::{TIME_LIMIT, create_database, export, exports, wait_for, wait_healthy, wait_until},
};
use tokio::time::sleep;

use super::{GivenUp, SECOND, persist};

const ONE: NodeId = NodeId(1);
const THREE: NodeId = NodeId(3);
const PAST: i64 = EPOCH - 30 * 86_400_000_000_000;
const WAIT: Duration = Duration::from_secs(5);

#[test]
fn a_restore_whose_steps_are_cancelled_and_made_again_ends_with_one_whole_copy() {
    for seed in 0..soak_or(1, 20) {
        simulated(async {
            let plan = Plan::of(3).configured(|_, config| {
                config.housekeeping_s = 1;
                config.shard.fold_age_ms = 1_000;
                config.shard.dense_after_ms = 0;
                config.shard.dense_idle_ms = 1_000;
            });
            let mut cluster = Cluster::simulated_with(plan, 9_130 + seed).await;
            let client = cluster.client().await;
            let dice = Dice::new(9_130 + seed);
            let admin = client.admin();
            create_database(&client, "db", 3).await;
            let point = |time: i64| Point::builder("cpu").field("load", 0.5).at(time).unwrap();
            let batch = batch_of(&[PAST, PAST + 1, EPOCH].map(point));
            client.write("db", &batch, &WriteOptions::at(Level::All)).await.unwrap();
            let user = Edit::CreateUser { name: "ada".to_owned(), password: None, admin: true };
            admin.define(user).await.unwrap();
            let metadata = admin.export_metadata(TIME_LIMIT).await.unwrap();
            let source = &metadata.databases[0];
            let [old, new] = [0, 1].map(|at| source.policies[0].groups[at].shards[0].id);

            let mut download = wait_for("a dense pass", TIME_LIMIT, async || {
                admin.download_image(old, ONE).await.unwrap().ok_or("no file".to_owned())
            })
            .await;
            let mut file: Vec<u8> = Vec::new();
            loop {
                match GivenUp::after(1, dice.below(2) == 0, download.next()).await {
                    Some(Ok(Some(piece))) => file.extend(piece),
                    Some(Ok(None)) => break,
                    Some(Err(error)) => panic!("{error}"),
                    None => sleep(Duration::from_millis(1)).await,
                }
            }
            assert_eq!(file.len() as u64, download.image().bytes);
            drop(download);
            let check = async || admin.check_shard_format(2, Some(ONE)).await;
            wait_until("the newest format", async || check().await.is_ok()).await;
            persist(&client, &dice, "a check", check).await.unwrap();

            let begin = async || admin.begin_restores(&metadata, &[(source, "copy", 7)]).await;
            let restores = persist(&client, &dice, "the beginning", begin).await.unwrap();
            let finished = restores[0].shards[0];
            let hot = restores[0].shards[1];

            let upload = async || {
                let begun = admin.upload_image(finished.id, finished.owner, file.len() as u64);
                let Some(mut upload) = begun.await? else { return Ok(()) };
                // These are more pieces than may be under way, so that `write` waits too.
                for piece in file.chunks(file.len().div_ceil(6)) {
                    upload.write(Bytes::copy_from_slice(piece)).await?;
                }
                upload.finish().await
            };
            if let Err(error) = persist(&client, &dice, "an upload", upload).await {
                // The node has installed the file of a cancelled call meanwhile.
                assert_eq!(error.code(), Code::AlreadyExists, "{error}");
            }

            let mut stored = client.stored_rows(new, i64::MIN..i64::MAX, Level::Quorum).unwrap();
            let mut entries: Vec<(Bytes, Bytes)> = Vec::new();
            while let Some((key, rows)) = stored.next().await.unwrap() {
                let mut block = Vec::new();
                rows.encode(&mut block);
                entries.push((key, block.into()));
            }
            drop(stored);
            let ingest = async || admin.ingest_rows(hot.id, hot.owner, &entries).await;
            persist(&client, &dice, "the rows", ingest).await.unwrap();

            let mark = async || admin.mark_loaded(&[finished.id, hot.id]).await;
            persist(&client, &dice, "the mark", mark).await.unwrap();
            let count = async || admin.unreplicated_shards(&restores, TIME_LIMIT).await;
            persist(&client, &dice, "the count", count).await.unwrap();
            wait_until("the copies", async || {
                admin.unreplicated_shards(&restores, TIME_LIMIT).await.unwrap() == 0
            })
            .await;
            let define = async || admin.restore_definitions(&restores, &metadata, true).await;
            persist(&client, &dice, "the definitions", define).await.unwrap();
            let finish = async || admin.finish_restores(&restores, Some(&metadata)).await;
            persist(&client, &dice, "the end", finish).await.unwrap();

            assert_eq!(client.current_map(WAIT).await.unwrap().databases.len(), 2);
            assert_eq!(admin.definitions().await.unwrap().users().count(), 1);
            let nodes = cluster.ids();
            let original = export(&client, "db", None).await.unwrap();
            assert_eq!(original.lines().count(), 3);
            wait_healthy(&client, &nodes).await;
            for (node, copy) in exports(&client, "copy", &nodes).await {
                assert_eq!(copy, original, "seed {seed}, node {node}");
            }
            cluster.finish().await;
        });
    }
}

#[test]
fn a_cancelled_recovery_has_taken_effect_or_can_be_made_again() {
    for seed in 0..soak_or(2, 20) {
        simulated(async {
            let mut cluster = Cluster::simulated(3, 9_150 + seed).await;
            let client = cluster.client().await;
            let dice = Dice::new(9_150 + seed);
            let admin = client.admin();
            let ids = cluster.ids();
            create_database(&client, "db", 3).await;
            let batch = batch_of(&[sample(1, 0)]);
            client.write("db", &batch, &WriteOptions::at(Level::All)).await.unwrap();
            let needless = async || admin.recover(THREE, WAIT).await;
            assert!(
                persist(&client, &dice, "a refusal", needless).await.unwrap().refused.is_some()
            );

            let old = client.map().cluster;
            for id in &ids[..2] {
                cluster.crash(*id, Keep::Synced);
            }
            wait_until("the loss of the majority", async || {
                admin.recovery_status(WAIT).await.is_ok_and(|(status, _)| status.refused.is_none())
            })
            .await;
            // An early drop tends to come before the node has the request, and a late one after its
            // work.
            let polls = 1 + dice.below(1 + seed / 2) as usize;
            let late = seed % 2 == 1;
            GivenUp::after(polls, late, admin.recover(THREE, WAIT)).await;
            sleep(WAIT + SECOND).await;
            wait_for("a recovery", TIME_LIMIT, async || {
                cluster.renew().await;
                if client.map().cluster == old { cluster.recover(&client).await } else { Ok(THREE) }
            })
            .await;

            create_database(&client, "new", 1).await;
            for id in &ids[..2] {
                cluster.restart(*id).await;
            }
            cluster.wait_healthy(&client, &ids).await;
            assert_eq!(export(&client, "db", None).await.unwrap().lines().count(), 1);
            cluster.finish().await;
        });
    }
}
