//! What a node finds damaged or gone leaves repair marks: for itself what its journal and its
//! shards had, for others the hints that it kept for them.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use quorate_client::{Client, WriteOptions};
use quorate_protocol::{
    consistency::Level,
    id::{NodeId, Version},
    message::{Mark, MarkInfo},
};
use quorate_segment::disk::Disk;
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    disk::{HANDOFF, JOURNAL, MemoryDisk},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, sample, write},
    observe::{
        TIME_LIMIT, create_database, export, queues, total, wait_for, wait_healthy, wait_until,
    },
    raw::{Raw, encode, send},
};
use tokio::time::{Instant, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
/// The reason "damaged" (`docs/spec/segments.md`, "Repair marks").
const DAMAGED: u32 = 4;

/// Waits until `node` has a mark that `owner` lacks something that was damaged; all of its marks.
async fn marked(client: &Client, what: &str, node: NodeId, owner: NodeId) -> Vec<MarkInfo> {
    wait_for(what, TIME_LIMIT, async || {
        let marks = client
            .admin()
            .repair_marks(node, TIME_LIMIT)
            .await
            .map_err(|error| error.to_string())?;
        let is_it = |mark: &MarkInfo| (mark.owner, mark.reason) == (owner, DAMAGED);
        if marks.iter().any(is_it) { Ok(marks) } else { Err(format!("{marks:?}")) }
    })
    .await
}

/// The files whose path has this part and that hold records.
fn segments(disk: &MemoryDisk, part: &str) -> Vec<PathBuf> {
    let is_segment = |path: &PathBuf| {
        let content = disk.content(path).unwrap_or_default();
        path.to_string_lossy().contains(part) && content.get(128..132) == Some(b"QREC")
    };
    disk.paths().into_iter().filter(is_segment).collect()
}

/// Changes the bytes of a file from `at` on.
fn damage(disk: &MemoryDisk, path: &Path, at: usize, length: usize) {
    let mut bytes = disk.content(path).unwrap();
    for byte in &mut bytes[at..at + length] {
        *byte ^= 0x5a;
    }
    disk.replace(path, bytes);
}

#[test]
fn what_a_node_has_lost_of_its_own_is_marked() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.shard.fold_age_ms = 3_600_000);
        let mut cluster = Cluster::simulated_with(plan, 391).await;
        let client = cluster.client().await;
        let options = WriteOptions::default();
        for database in ["stored", "fresh"] {
            create_database(&client, database, 1).await;
            for n in 0..3 {
                let ledger = Ledger::new();
                write(&client, database, &[sample(0, n)], &options, &ledger).await.unwrap();
            }
            if database == "stored" {
                cluster.node(ONE).fold().await;
            }
        }
        let map = client.map();
        let shard = |database: &str| {
            map.shards().find(|place| place.database.name == database).unwrap().shard.id
        };
        let stored = shard("stored");
        let fresh = shard("fresh");
        cluster.stop(ONE).await;
        let image = cluster.image(ONE);
        type Harm = (&'static str, fn(PathBuf));
        let last_record =
            |bytes: &[u8]| bytes.windows(4).rposition(|magic| magic == b"QREC").unwrap();
        let path = segments(cluster.memory(ONE), JOURNAL).pop().unwrap();
        let at = last_record(&cluster.memory(ONE).content(&path).unwrap());

        // The payload of one record, whose header says of which shard it was.
        damage(cluster.memory(ONE), &path, at + 60, 1);
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;
        let marks = marked(&client, "a damaged record", ONE, ONE).await;
        let group = map.shard(fresh).unwrap().group;
        let expected = MarkInfo {
            shard: fresh,
            owner: ONE,
            reason: DAMAGED,
            from: group.start,
            to: group.end - 1,
        };
        assert_eq!(marks, [expected]);
        cluster.stop(ONE).await;

        // Zeros in place of the last record look like no damage, but the stop has recorded that it
        // was synced.
        cluster.restore(ONE, &image);
        let mut bytes = cluster.memory(ONE).content(&path).unwrap();
        bytes[at..].fill(0);
        cluster.memory(ONE).replace(&path, bytes);
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;
        wait_for("a mark for the lost end", TIME_LIMIT, async || {
            let marks = marked(&client, "a lost end", ONE, ONE).await;
            if marks.iter().any(|mark| mark.shard == fresh) {
                Ok(())
            } else {
                Err(format!("{marks:?}"))
            }
        })
        .await;
        cluster.stop(ONE).await;

        // A segment that cannot be read at all may have had records of any shard.
        cluster.restore(ONE, &image);
        damage(cluster.memory(ONE), &path, 0, 128);
        cluster.restart(ONE).await;
        cluster.wait_up(&client, &[ONE]).await;
        wait_for("marks for all shards", TIME_LIMIT, async || {
            let marks = marked(&client, "a damaged segment", ONE, ONE).await;
            let shards: Vec<_> = marks.iter().map(|mark| mark.shard).collect();
            let all = [stored, fresh].iter().all(|shard| shards.contains(shard));
            if all { Ok(()) } else { Err(format!("{shards:?}")) }
        })
        .await;
        cluster.stop(ONE).await;

        let files: [Harm; 3] = [
            ("a file of something else", |file| fs::write(file, vec![0xa5; 64 << 10]).unwrap()),
            ("an empty file", |file| fs::write(file, "").unwrap()),
            ("a file that is gone", |file| fs::remove_file(file).unwrap()),
        ];
        for (what, harm) in files {
            cluster.restore(ONE, &image);
            let file = cluster.data(ONE).join("shards").join(stored.to_string()).join("data.mdb");
            harm(file);
            cluster.restart(ONE).await;
            cluster.wait_up(&client, &[ONE]).await;
            let marks = marked(&client, what, ONE, ONE).await;
            assert_eq!(marks.iter().map(|mark| mark.shard).collect::<Vec<_>>(), [stored], "{what}");
            cluster.stop(ONE).await;
        }
        cluster.finish().await;
    });
}

#[test]
fn hints_that_are_lost_are_marked_for_their_target() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 392).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let all = WriteOptions::at(Level::All);
        write(&client, "db", &[sample(0, 0)], &all, &Ledger::new()).await.unwrap();

        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        for n in 1..20 {
            let options = WriteOptions::default();
            let ledger = Ledger::new();
            write(&client, "db", &[sample(0, n)], &options, &ledger).await.unwrap();
        }
        assert!(client.settle(TIME_LIMIT).await);
        assert_eq!(total(&queues(&client, &[ONE, TWO]).await.unwrap()).pending, 19);

        cluster.stop(TWO).await;
        let image = cluster.image(TWO);
        let queue = segments(&image.memory, HANDOFF);
        let hints = queue.iter().find(|path| !path.to_string_lossy().contains("accounts")).unwrap();
        let accounts: Vec<&PathBuf> =
            queue.iter().filter(|path| path.to_string_lossy().contains("accounts")).collect();

        for what in ["a segment", "the accounts", "the whole queue"] {
            cluster.restore(TWO, &image);
            match what {
                "a segment" => damage(cluster.memory(TWO), hints, 0, 128),
                "the whole queue" => {
                    let files = image.memory.paths().into_iter();
                    let files = files.filter(|path| path.parent() == hints.parent());
                    for path in files {
                        cluster.memory(TWO).remove(&path).unwrap();
                    }
                }
                _ => {
                    for path in &accounts {
                        damage(cluster.memory(TWO), path, 0, 128);
                    }
                }
            }
            cluster.restart(TWO).await;
            cluster.wait_up(&client, &[ONE, TWO]).await;
            marked(&client, what, TWO, THREE).await;
            cluster.stop(TWO).await;
        }

        // One of them, found when the target is back.
        cluster.restore(TWO, &image);
        damage(cluster.memory(TWO), hints, 128 + 60, 1);
        cluster.restart(TWO).await;
        cluster.restart(THREE).await;
        wait_healthy(&client, &cluster.ids()).await;
        marked(&client, "a hint", TWO, THREE).await;

        // Written again, as the notice says: nobody lacks anything then.
        for n in 1..20 {
            write(&client, "db", &[sample(0, n)], &all, &Ledger::new()).await.unwrap();
        }
        wait_for("the end of the mark", TIME_LIMIT * 20, async || {
            let marks = client
                .admin()
                .repair_marks(TWO, TIME_LIMIT)
                .await
                .map_err(|error| error.to_string())?;
            if marks.is_empty() { Ok(()) } else { Err(format!("{marks:?}")) }
        })
        .await;
        cluster.finish().await;
    });
}

#[test]
fn a_mark_stays_while_the_digests_of_the_owners_differ() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.compare_s = 0);
        let mut cluster = Cluster::simulated_with(plan, 393).await;
        let client = cluster.client().await;
        create_database(&client, "db", 2).await;
        let all = WriteOptions::at(Level::All);
        write(&client, "db", &[sample(0, 0)], &all, &Ledger::new()).await.unwrap();

        // The node with the mark reaches both owners, but they cannot repair each other.
        cluster.net().partition(host(TWO), host(THREE));
        sleep(Duration::from_secs(15)).await;
        let map = client.map();
        let mut parts = (1..100).map(|writer| encode(&map, "db", &[sample(writer, 0)], Version(1)));
        let owners = |shard| &map.shard(shard).unwrap().shard.owners;
        let (request, batch) = parts.find(|(part, _)| !owners(part.shard).contains(&ONE)).unwrap();
        let raw = Raw::new(cluster.client_env(), cluster.client_credentials("raw"));
        let written = send(&raw.connect(&map, TWO).await, &request, &batch).await;
        assert_eq!(written.copy.unwrap().error, None);

        let mark = Mark { shard: request.shard, owner: THREE, from: EPOCH, to: EPOCH };
        let holder = raw.connect(&map, ONE).await;
        holder.request(&mark, Bytes::new(), Instant::now() + TIME_LIMIT).await.unwrap();
        let marks = async || client.admin().repair_marks(ONE, TIME_LIMIT).await.unwrap().len();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(marks().await, 1);

        let points = async || export(&client, "db", Some(THREE)).await.unwrap().lines().count();
        let before = points().await;
        cluster.net().heal_all();
        wait_until("the end of the mark", async || marks().await == 0).await;
        assert_eq!(points().await, before + 1);
        cluster.finish().await;
    });
}
