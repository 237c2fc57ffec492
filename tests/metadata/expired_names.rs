//! Measurements and fields are forgotten after their last points have expired, and no point is lost
//! by that.
//!
//! Invariant: each test reads its points back through the map, so a value under an id that is not
//! listed fails it.

use std::{fs, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{Client, spool::Spool, transport::connection::Connection};
use quorate_protocol::{
    batch::EncodedBatch,
    change::{Change, Outcome},
    code::Code,
    id::{FieldId, MetaIndex, NodeId, Version},
    map::{ClusterMap, ForgetStep},
    message::{Deliver, HintItem, Propose, SearchFields, Write},
    point::Point,
    schema::MAX_FIELDS,
};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::{Cluster, DiskFault, Plan, host},
    disk::JOURNAL,
    limit::simulated,
    load::EPOCH,
    observe::{
        TIME_LIMIT, equal, export, leader, wait_drained, wait_for, wait_healthy, wait_until,
    },
    ql::{put, ql},
    raw::{Raw, encode, send},
};
use tokio::time::{Instant, sleep};

/// Two times in seconds. [`Scene::expire`] removes the points of the second one.
const NOW: i64 = EPOCH / 1_000_000_000;
const OLD: i64 = NOW - 60 * 86_400;
/// The leader looks several times in this time.
const SEVERAL_CHECKS_TIME: Duration = Duration::from_secs(20);

struct Scene {
    cluster: Cluster,
    client: Client,
    raw: Raw,
    /// The map from before the expiry.
    before: Arc<ClusterMap>,
}

impl Scene {
    /// A database with a present point of `live`, and an old point of each of these measurements.
    async fn start(nodes: u64, copies: u32, check_s: u64, old: &[&str], seed: u64) -> Self {
        let plan = Plan::of(nodes).configured(move |_, config| config.retention_check_s = check_s);
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        let create =
            format!("CREATE DATABASE metrics WITH DURATION 90d REPLICATION {copies} NAME p");
        ql(&client, &create).await;
        let lines: String = old.iter().map(|name| format!("{name} v=1i {OLD}\n")).collect();
        put(&client, "p", &format!("{lines}live v=1i {NOW}")).await.unwrap();
        let raw = Raw::new(cluster.client_env(), cluster.client_credentials("raw"));
        Self { before: client.map(), cluster, client, raw }
    }

    async fn expire(&self) {
        ql(&self.client, "ALTER RETENTION POLICY p ON metrics DURATION 7d").await;
    }

    /// The measurements that the database lists.
    fn names(&self) -> String {
        let map = self.client.map();
        let all = &map.database_named("metrics").unwrap().measurements;
        all.iter()
            .map(|measurement| String::from_utf8_lossy(&measurement.name).into_owned())
            .collect::<Vec<_>>()
            .join(" ")
    }

    async fn wait_names(&self, wanted: &str) {
        let is_so = async || if self.names() == wanted { Ok(()) } else { Err(self.names()) };
        wait_for(wanted, TIME_LIMIT, is_so).await;
    }

    /// A present point with the value 2, encoded by the map from before the expiry.
    fn part(&self, measurement: &str) -> (Write, Bytes) {
        let point = Point::builder(measurement).field("v", 2_i64).at(EPOCH).unwrap();
        encode(&self.before, "metrics", &[point], Version(self.client.env().clock.wall_ns()))
    }

    /// Sends such a point to one node, and returns the refusal.
    async fn write(&self, node: NodeId, measurement: &str) -> Option<Code> {
        let (request, bytes) = self.part(measurement);
        send(&self.raw.connect(&self.before, node).await, &request, &bytes)
            .await
            .copy
            .unwrap()
            .error
    }

    /// Sends such a point as the rows of a repair.
    async fn ingest(&self, node: NodeId, measurement: &str) {
        let (request, bytes) = self.part(measurement);
        let decoded = EncodedBatch::parse(bytes).unwrap().decode().unwrap();
        let (key, _, rows) = decoded.into_rows().next().unwrap();
        let mut block = Vec::new();
        rows.encode(&mut block);
        self.client.admin().ingest_rows(request.shard, node, &[(key, block.into())]).await.unwrap();
    }

    /// Sends such a point as a delivered hint.
    async fn deliver(&self, to: &Arc<Connection>, measurement: &str) {
        let (Write { shard, meta_index, deadline_ms, .. }, bytes) = self.part(measurement);
        let items = vec![HintItem { shard, length: bytes.len() as u32 }];
        let request = Deliver { meta_index, deadline_ms, items };
        let (answer, _) = to.request(&request, bytes, Instant::now() + TIME_LIMIT).await.unwrap();
        assert_eq!(answer.answers[0].error, None);
    }

    /// Asks the only node which fields it has no value of, and returns its refusal.
    async fn refused_search(&mut self) -> Code {
        let map = self.client.map();
        let node = self.member().connect(&map, NodeId(1)).await;
        let policy = map.databases[0].default_policy;
        let request = SearchFields { meta_index: map.index, policy };
        let asked = postcard::to_vec(&vec![id(&map, "live")]).unwrap();
        let answer = node.exchange(&request, asked.into(), Instant::now() + TIME_LIMIT, 1 << 20);
        answer.await.unwrap_err().code()
    }

    /// A way to the nodes with the rights of a member.
    fn member(&mut self) -> Raw {
        Raw::new(self.cluster.client_env(), self.cluster.node_credentials("n1"))
    }

    async fn assert_stored(&self, measurements: &[&str]) {
        for name in measurements {
            let read =
                ql(&self.client, &format!("SELECT * FROM \"{name}\" WHERE time > {OLD}s")).await;
            assert_eq!(read, format!("{NOW} 2"), "{name}");
        }
    }
}

fn id(map: &ClusterMap, measurement: &str) -> FieldId {
    map.database_named("metrics").unwrap().field(measurement.as_bytes(), b"v").unwrap().id
}

async fn take_step(node: &Arc<Connection>, step: ForgetStep) -> MetaIndex {
    let request = Propose { deadline_ms: 5_000, forwarded: false, after: MetaIndex(u64::MAX) };
    let change = Change::Forget { step }.encode().unwrap();
    let answer = node.exchange(&request, change, Instant::now() + TIME_LIMIT, 1 << 20).await;
    let (proposed, _) = answer.unwrap();
    assert_eq!(proposed.outcome, Outcome::Done);
    proposed.index
}

#[test]
fn expired_names_make_room_for_new_ones() {
    simulated(async {
        let scene = Scene::start(1, 1, 1, &["gone"], 7301).await;
        let client = &scene.client;
        for some in (1..MAX_FIELDS).map(|n| format!("f{n:05}=1")).collect::<Vec<_>>().chunks(4_096)
        {
            put(client, "p", &format!("live {} {OLD}", some.join(","))).await.unwrap();
        }
        let new = format!("live,a=b new=1 {NOW}\ngone v=true {NOW}");
        assert!(put(client, "p", &new).await.is_err());
        let index = client.map().index;
        sleep(SEVERAL_CHECKS_TIME).await;
        assert_eq!(client.map().index, index, "names in use cost a command");

        scene.expire().await;
        let count = || client.map().schema_named("metrics", None).unwrap().fields().count();
        wait_until("one field", async || count() == 1).await;
        put(client, "p", &new).await.unwrap();
        let read = ql(client, "SELECT v FROM live; SELECT v FROM gone").await;
        assert_eq!(read, format!("{NOW} 1\n{NOW} true"));
        scene.cluster.finish().await;
    });
}

#[test]
fn each_policy_forgets_its_own_names() {
    simulated(async {
        let scene = Scene::start(1, 1, 1, &["both", "gone"], 7302).await;
        let client = &scene.client;
        for (policy, name) in [("long", "both"), ("other", "orphan")] {
            let create =
                format!("CREATE RETENTION POLICY {policy} ON metrics DURATION INF REPLICATION 1");
            ql(client, &create).await;
            put(client, policy, &format!("{name} v=3i {OLD}")).await.unwrap();
        }
        ql(client, "DROP RETENTION POLICY other ON metrics").await;
        scene.expire().await;
        scene.wait_names("both live").await;
        assert_eq!(ql(client, "SHOW FIELD KEYS FROM p.both").await, "");
        assert_eq!(ql(client, "SELECT * FROM long.both").await, format!("{OLD} 3"));
        for name in ["both", "gone"] {
            assert_eq!(scene.write(NodeId(1), name).await, None);
        }
        scene.assert_stored(&["both", "gone"]).await;
        scene.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn names_stay_while_a_member_is_down() {
    simulated(async {
        let mut scene = Scene::start(3, 1, 1, &["gone"], 7303).await;
        let client = scene.client.clone();
        let ids = scene.cluster.ids();
        // Each node is the only one to have some of these.
        let spread = ["a", "b", "c", "d", "e", "f", "g0", "g1", "g2", "g3", "g4", "g5"];
        put(&client, "p", &spread.map(|name| format!("{name} v=2i {NOW}")).join("\n"))
            .await
            .unwrap();
        let all = scene.names();
        scene.cluster.stop(ids[2]).await;
        scene.expire().await;
        sleep(SEVERAL_CHECKS_TIME).await;
        assert_eq!(scene.names(), all);

        scene.cluster.restart(ids[2]).await;
        scene.wait_names(&all.replace("gone ", "")).await;
        scene.assert_stored(&spread).await;
        scene.cluster.finish().await;
    });
}

#[test]
fn no_name_counts_as_unused_after_a_failed_sync_of_the_journal() {
    simulated(async {
        let mut scene = Scene::start(1, 1, 3_600, &["refused"], 7310).await;
        scene.cluster.disk(NodeId(1)).only(JOURNAL);
        scene.cluster.disk(NodeId(1)).fail_sync(1);

        // The next start may find this value, although no shard has it now.
        assert!(scene.write(NodeId(1), "refused").await.is_some());
        assert_eq!(scene.refused_search().await, Code::Poisoned);
        scene.cluster.finish().await;
    });
}

#[test]
fn no_name_counts_as_unused_while_a_shard_lacks_points() {
    simulated(async {
        let mut scene = Scene::start(1, 1, 3_600, &[], 7311).await;
        let node = NodeId(1);
        let shard = scene.before.shards().next().unwrap().shard.id;
        scene.cluster.node(node).fold().await;
        scene.cluster.stop(node).await;
        fs::remove_dir_all(scene.cluster.data(node).join(format!("shards/{shard}"))).unwrap();
        scene.cluster.restart(node).await;
        sleep(Duration::from_secs(5)).await;

        assert_eq!(scene.refused_search().await, Code::NotReady);
        scene.cluster.finish().await;
    });
}

#[test]
fn a_name_stays_if_only_a_hint_has_it() {
    simulated(async {
        let scene = Scene::start(3, 3, 1, &["gone", "hinted"], 7304).await;
        let client = &scene.client;
        let ids = scene.cluster.ids();
        let leader = leader(client, &ids).await;
        let others: Vec<_> = ids.iter().copied().filter(|id| *id != leader).collect();
        scene.cluster.net().partition(host(others[0]), host(others[1]));
        let (request, bytes) = scene.part("hinted");
        let request = Write { store: false, hint_for: vec![others[1]], ..request };
        let holder = scene.raw.connect(&scene.before, others[0]).await;
        assert_eq!(send(&holder, &request, &bytes).await.hints[0].answer.error, None);
        scene.expire().await;
        sleep(SEVERAL_CHECKS_TIME).await;

        scene.cluster.net().heal_all();
        wait_drained(client, &ids).await;
        scene.wait_names("hinted live").await;
        assert_eq!(id(&client.map(), "hinted"), id(&scene.before, "hinted"));
        wait_until("equal replicas", async || equal(client).await.is_ok()).await;
        scene.assert_stored(&["hinted"]).await;
        scene.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn late_values_with_forgotten_ids_are_stored_or_routed_again() {
    simulated(async {
        let old = ["again", "dropped", "hint", "part", "retyped", "rows"];
        let mut scene = Scene::start(3, 3, 1, &old, 7305).await;
        let client = scene.client.clone();
        let ids = scene.cluster.ids();
        let member = scene.member();
        let (request, dropped) = scene.part("dropped");
        scene.expire().await;
        scene.wait_names("live").await;
        let lines = format!("again v=1i {NOW}\ndropped v=1i {NOW}\nretyped v=true {NOW}");
        put(&client, "p", &lines).await.unwrap();
        ql(&client, "DROP MEASUREMENT dropped").await;
        scene.cluster.stop(ids[1]).await;
        scene.cluster.restart(ids[1]).await;
        wait_healthy(&client, &ids).await;

        for node in &ids {
            assert_eq!(scene.write(*node, "part").await, None);
            assert_eq!(scene.write(*node, "again").await, None);
            assert_eq!(scene.write(*node, "retyped").await, Some(Code::OutOfGroup));
            send(&scene.raw.connect(&scene.before, *node).await, &request, &dropped).await;
        }
        scene.ingest(ids[1], "rows").await;
        scene.deliver(&member.connect(&scene.before, ids[2]).await, "hint").await;
        wait_until("equal replicas", async || equal(&client).await.is_ok()).await;
        scene.assert_stored(&["again", "hint", "part", "rows"]).await;
        assert_eq!(scene.names(), "again hint live part retyped rows");
        scene.cluster.finish().await;
    });
}

#[test]
fn a_client_with_an_old_map_loses_only_the_row_whose_type_has_changed() {
    simulated(async {
        let mut scene = Scene::start(1, 1, 1, &["part", "retyped"], 7306).await;
        let late = scene.cluster.client().await;
        put(&late, "p", &format!("live v=1i {NOW}")).await.unwrap();
        let address = scene.cluster.last_client_host();
        let member = scene.member();
        let node = member.connect(&scene.before, NodeId(1)).await;
        scene.expire().await;
        sleep(Duration::from_secs(2)).await;

        // The test is quicker than the leader, so that the client does not notice the silence.
        scene.cluster.net().block(host(NodeId(1)), address);
        let fields = vec![id(&scene.before, "part"), id(&scene.before, "retyped")];
        let policy = scene.before.databases[0].default_policy;
        let round = take_step(&node, ForgetStep::Mark { policy, fields: fields.clone() }).await;
        take_step(&node, ForgetStep::Finish { round, fields }).await;
        put(&scene.client, "p", &format!("retyped v=true {NOW}")).await.unwrap();
        scene.cluster.net().heal_all();
        assert!(late.map().index < round);
        let refusal =
            put(&late, "p", &format!("part v=2i {NOW}\nretyped v=2i {NOW}")).await.unwrap_err();
        assert!(refusal.contains("boolean"), "{refusal}");
        scene.assert_stored(&["part"]).await;
        scene.cluster.finish().await;
    });
}

#[test]
fn a_spooled_point_brings_its_forgotten_name_back() {
    simulated(async {
        let mut scene = Scene::start(1, 1, 1, &["spooled"], 7309).await;
        let device = scene.cluster.client().await;
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
        let writer = device.spooled_writer("metrics", spool).unwrap();
        scene.cluster.net().partition(host(NodeId(1)), scene.cluster.last_client_host());
        let point = Point::builder("spooled").field("v", 2_i64).at(EPOCH).unwrap();
        writer.write(&point).await.unwrap();
        scene.expire().await;
        scene.wait_names("live").await;

        scene.cluster.net().heal_all();
        wait_until("an empty spool", async || writer.spool().points == 0).await;
        scene.assert_stored(&["spooled"]).await;
        scene.cluster.finish().await;
    });
}

/// The test takes the steps of the leader, so that values arrive at the worst moments.
#[test]
fn a_round_keeps_the_values_that_arrive_during_it() {
    simulated(async {
        let old = ["gone", "hint", "part", "rows", "slow"];
        let mut scene = Scene::start(3, 3, 3_600, &old, 7307).await;
        let client = scene.client.clone();
        let ids = scene.cluster.ids();
        let member = scene.member();
        let policy = Arc::clone(&scene.before.databases[0].policies[0]);
        let group = policy.groups[0].id;
        let policy = policy.id;
        client.admin().change_metadata(Change::DeleteGroup { group }).await.unwrap();
        let leading = member.connect(&scene.before, ids[0]).await;
        let slow = ids[2];
        let searched = member.connect(&scene.before, slow).await;
        let all = Vec::from(old.map(|name| id(&scene.before, name)));
        let search = async |meta_index: MetaIndex| {
            let request = SearchFields { meta_index, policy };
            let asked = postcard::to_vec(&all).unwrap();
            let answer = searched
                .exchange(&request, asked.into(), Instant::now() + TIME_LIMIT, 1 << 20)
                .await;
            postcard::from_bytes::<Vec<FieldId>>(&answer.unwrap().1).unwrap()
        };
        assert_eq!(search(client.map().index).await, all);

        scene.cluster.spoil_disk(slow, DiskFault::SlowSyncs(Duration::from_millis(300)));
        let (refusal, (round, fields)) = tokio::join!(scene.write(slow, "slow"), async {
            sleep(Duration::from_millis(100)).await;
            let round = take_step(&leading, ForgetStep::Mark { policy, fields: all.clone() }).await;
            (round, search(round).await)
        });
        assert_eq!((refusal, &fields[..]), (None, &all[..4]));
        scene.cluster.heal_disk(slow);

        scene.cluster.kill(slow);
        scene.cluster.bury(slow).await;
        scene.cluster.restart(slow).await;
        wait_healthy(&client, &ids).await;
        assert_eq!(scene.write(slow, "part").await, None);
        scene.ingest(slow, "rows").await;
        scene.deliver(&member.connect(&scene.before, slow).await, "hint").await;
        let leading = member.connect(&scene.before, ids[0]).await;
        take_step(&leading, ForgetStep::Finish { round: MetaIndex(1), fields: all }).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(scene.names(), "gone hint live part rows slow", "an old round has counted");
        take_step(&leading, ForgetStep::Finish { round, fields }).await;
        scene.wait_names("hint live part rows slow").await;
        wait_until("equal replicas", async || equal(&client).await.is_ok()).await;
        scene.assert_stored(&old[1..]).await;
        assert!(old[1..].iter().all(|name| id(&client.map(), name) == id(&scene.before, name)));
        scene.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn names_come_back_around_a_round_while_a_node_is_replaced_and_backups_run() {
    simulated(async {
        let names: Vec<_> = (0..30).map(|n| format!("m{n:02}")).collect();
        let mut names: Vec<_> = names.iter().map(String::as_str).collect();
        names.push("gone");
        let mut scene = Scene::start(3, 3, 1, &names, 7308).await;
        names.pop();
        let client = scene.client.clone();

        let dir = tempfile::tempdir().unwrap();
        let options = BackupOptions::default();
        backup(&client, dir.path(), &options).await.unwrap();

        scene.cluster.stop(NodeId(3)).await;
        scene.expire().await;
        scene.cluster.replace(NodeId(3)).await;

        let write = async {
            for name in &names {
                let line = format!("{name} v=2i {NOW}");
                wait_until("a write", async || put(&client, "p", &line).await.is_ok()).await;
                sleep(Duration::from_millis(700)).await;
            }
        };
        let back_up = async {
            for _ in 0..6 {
                sleep(Duration::from_secs(3)).await;
                backup(&client, dir.path(), &options).await.unwrap();
            }
        };

        tokio::join!(write, back_up);
        scene.wait_names(&format!("live {}", names.join(" "))).await;
        assert_ne!(id(&client.map(), "m29"), id(&scene.before, "m29"), "no name has come back");
        scene.assert_stored(&names).await;

        backup(&client, dir.path(), &options).await.unwrap();
        let database = Some("metrics".to_owned());
        let rename = Some("copy".to_owned());
        let options = RestoreOptions { database, rename, ..RestoreOptions::default() };
        Restore::prepare(&client, dir.path(), options).await.unwrap().run().await.unwrap();
        sleep(SEVERAL_CHECKS_TIME).await;
        let copy = export(&client, "copy", None).await.unwrap();
        assert_eq!(copy, export(&client, "metrics", None).await.unwrap());
        let map = client.map();
        assert_eq!(map.schema_named("copy", None), map.schema_named("metrics", None));
        scene.cluster.finish().await;
    });
}
