//! A node whose data directory is damaged, or was restored from any earlier backup, starts with its
//! usual command line and rejoins. It founds nothing, and neither votes nor leads with a log that
//! it has forgotten.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use quorate_client::{Client, WriteOptions};
use quorate_node::{StartError, StartMode};
use quorate_protocol::{
    consistency::Level,
    id::NodeId,
    map::ClusterMap,
    message::{Recover, RecoverStep, Recovery},
};
use quorate_segment::disk::Disk;
use quorate_tests::harness::{
    cluster::{Cluster, Image, Plan},
    history::Ledger,
    limit::{simulated, soak},
    load::{sample, write},
    observe::{TIME_LIMIT, create_database, exports, healthy, leader, wait_drained, wait_for},
    raw::Raw,
};
use tokio::time::{Instant, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const META: &str = "meta/data.mdb";
const IDENTITY: &str = "identity.json";

/// A cluster with a database that every node owns.
struct World {
    cluster: Cluster,
    client: Client,
    ledger: Ledger,
    writers: u64,
}

/// The file beside the certificates of the node with this data directory.
fn cluster_file(data: &Path) -> PathBuf {
    data.with_extension("json")
}

fn with_cluster_files(nodes: u64) -> Plan {
    Plan::of(nodes).configured(|_, config| config.cluster_file = Some(cluster_file(&config.data)))
}

impl World {
    async fn start(plan: Plan, seed: u64) -> Self {
        let replication = u32::try_from(plan.nodes).unwrap();
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", replication).await;
        let mut world = Self { cluster, client, ledger: Ledger::new(), writers: 0 };
        world.write(Level::All).await;
        world
    }

    async fn write(&mut self, level: Level) {
        self.writers += 1;
        let points: Vec<_> = (0..5).map(|n| sample(self.writers, n)).collect();
        write(&self.client, "db", &points, &WriteOptions::at(level), &self.ledger).await.unwrap();
        assert!(self.client.settle(TIME_LIMIT).await);
    }

    /// Starts a node with the command line that it had first: the first machine founds, the others
    /// join it.
    async fn try_start(&mut self, node: NodeId) -> Result<(), StartError> {
        let mode = if self.cluster.data(node).ends_with("n1") {
            StartMode::Bootstrap
        } else {
            StartMode::Join(vec!["10.0.0.1:7100".to_owned()])
        };
        self.cluster.try_restart_as(node, mode).await
    }

    async fn restart(&mut self, node: NodeId) {
        self.try_start(node).await.unwrap();
    }

    async fn stop_all(&mut self) {
        for node in self.cluster.ids() {
            self.cluster.stop(node).await;
        }
    }

    /// Stops a node, and lets it come back under another id.
    async fn stop(&mut self, node: NodeId) -> Image {
        self.cluster.stop(node).await;
        let image = self.cluster.image(node);
        self.cluster.put_back(node, &image).await;
        image
    }

    /// Changes a file of a node that is down, whether it lies on the simulated disk or on the real
    /// one.
    fn change(&self, node: NodeId, file: impl AsRef<Path>, change: impl FnOnce(&mut Vec<u8>)) {
        let path = self.cluster.data(node).join(file);
        let memory = self.cluster.memory(node);
        let simulated = memory.content(&path);
        let mut bytes = simulated.clone().unwrap_or_else(|| fs::read(&path).unwrap());
        change(&mut bytes);
        match simulated {
            Some(_) => memory.replace(&path, bytes),
            None => fs::write(&path, bytes).unwrap(),
        }
    }

    /// Starts a node again with an empty disk in the same machine.
    async fn replace_disk(&mut self, node: NodeId) {
        self.stop(node).await;
        let data = self.cluster.data(node);
        let memory = self.cluster.memory(node);
        for path in &memory.paths() {
            memory.remove(path).unwrap();
        }
        fs::remove_dir_all(data).unwrap();
        fs::create_dir(data).unwrap();
        self.cluster.try_restart_among_all(node).await.unwrap();
        self.wait_well("a new disk").await;
    }

    /// Waits until all nodes are members with a vote, have no notice, and have everything that was
    /// acknowledged.
    async fn wait_well(&mut self, after: &str) {
        let Self { cluster, client, ledger, .. } = self;
        wait_for(&format!("a healthy cluster after {after}"), 3 * TIME_LIMIT, async || {
            cluster.renew().await;
            healthy(client, &cluster.ids()).await?;
            let report = client.admin().cluster_status(Duration::from_secs(2)).await;
            for (node, said) in report.map_err(|error| error.to_string())?.members {
                let said = said.map_err(|why| format!("node {node}: {why}"))?;
                if !said.lacking.is_empty() || !said.notices.is_empty() {
                    return Err(format!("node {node}: {:?} {:?}", said.lacking, said.notices));
                }
            }
            Ok(())
        })
        .await;
        wait_drained(client, &cluster.ids()).await;
        ledger.check(&exports(client, "db", &cluster.ids()).await).assert_whole();
    }

    /// Checks for half a minute that none of these nodes leads.
    async fn assert_no_leader(&self, nodes: &[NodeId]) {
        for _ in 0..300 {
            assert!(nodes.iter().all(|node| self.cluster.node(*node).leads().is_none()));
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Asks the first node, as `map` has it, for a recovery.
    async fn recover(&mut self, map: &ClusterMap) -> Recovery {
        let admin = self.cluster.client_credentials("admin");
        let raw = Raw::new(self.cluster.client_env(), admin);
        let request = Recover { deadline_ms: 1_000, step: RecoverStep::Begin };
        let connection = raw.connect(map, ONE).await;
        let deadline = Instant::now() + TIME_LIMIT;
        connection.exchange(&request, Bytes::new(), deadline, 1 << 20).await.unwrap().0
    }
}

/// The files of a node that hold no points, and the one beside its certificates.
fn small_files(cluster: &Cluster, node: NodeId) -> Vec<PathBuf> {
    let data = cluster.data(node);
    let mut files = cluster.memory(node).paths();
    files.retain(|path| quorate_segment::name::parse(&name_of(path)).is_none());
    // A stop removes the file `running`.
    files.retain(|path| !path.starts_with(data.join("journal")) && !path.ends_with("running"));
    files.extend(["LOCK", "reset.key", META].map(|name| data.join(name)));
    files.push(cluster_file(data));
    files
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap().to_string_lossy().into_owned()
}

#[test]
#[ignore = "slow"]
fn a_node_rejoins_under_its_id_whichever_small_file_is_cut_or_flipped() {
    for seed in 0..soak(1) as u64 {
        simulated(async {
            let mut world = World::start(with_cluster_files(3), 3_400 + seed).await;

            // The others get a queue of hints, with its accounts.
            world.cluster.stop(THREE).await;
            world.write(Level::Quorum).await;
            world.restart(THREE).await;
            world.wait_well("a restart").await;

            let node = NodeId(1 + seed % 2);
            let files = small_files(&world.cluster, node);
            for wanted in [IDENTITY, "marks", "accounts"] {
                assert!(files.iter().any(|file| name_of(file).starts_with(wanted)), "{files:?}");
            }

            for (file, round) in files.iter().flat_map(|file| (0..3).map(move |n| (file, n))) {
                world.cluster.stop(node).await;
                let drawn = (seed * 7_919 + world.writers * 104_729) as usize;
                world.change(node, file, |bytes| {
                    // Files that are allocated ahead end with zeros.
                    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
                    match round {
                        0 if used > 0 => bytes[drawn % used] ^= 1 << (drawn % 7),
                        1 => bytes.truncate(drawn % used.max(1)),
                        _ => bytes.clear(),
                    }
                });

                world.restart(node).await;
                world.write(Level::Quorum).await;
                world.wait_well(&format!("damage {round} of {}", file.display())).await;
            }
            world.cluster.finish().await;
        });
    }
}

#[test]
fn the_identity_of_a_released_version_gets_its_checksum_at_the_first_start() {
    simulated(async {
        let mut world = World::start(Plan::of(1), 3_405).await;
        let edit = |bytes: &mut Vec<u8>, field: &str, value: Option<u64>| {
            let text = String::from_utf8(bytes.clone()).unwrap();
            let line = text.lines().find(|line| line.contains(field)).unwrap();
            let new = value.map(|value| format!("  {field} {value},")).unwrap_or_default();
            *bytes = text.replace(line, &new).into_bytes();
        };
        for (field, value) in [("\"checksum\":", None), ("\"node\":", Some(3))] {
            world.cluster.stop(ONE).await;
            world.change(ONE, IDENTITY, |bytes| edit(bytes, field, value));
            world.restart(ONE).await;
            world.wait_well(field).await;
        }
        world.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_founder_without_metadata_founds_nothing_and_waits_for_the_others() {
    for (nodes, length) in [(3, 0), (3, 8_192), (2, 0)] {
        simulated(async {
            let mut world = World::start(Plan::of(nodes), 3_410 + nodes).await;
            let id = world.client.map().cluster;
            world.stop_all().await;
            world.change(ONE, META, |bytes| bytes.truncate(length));
            // The second start finds a store that is intact, and still empty.
            world.restart(ONE).await;
            world.cluster.stop(ONE).await;
            world.restart(ONE).await;
            world.assert_no_leader(&[ONE]).await;
            for node in (2..=nodes).map(NodeId) {
                world.restart(node).await;
            }
            world.wait_well("the start of the others").await;
            assert_eq!(world.client.map().cluster, id);
            world.cluster.finish().await;
        });
    }
}

#[test]
fn a_node_without_metadata_elects_nobody_who_lacks_what_it_had() {
    simulated(async {
        let mut world = World::start(Plan::of(3), 3_420).await;
        world.cluster.stop(THREE).await;
        create_database(&world.client, "agreed", 3).await;
        world.cluster.stop(ONE).await;
        world.cluster.stop(TWO).await;
        world.change(TWO, META, Vec::clear);
        // Nobody can tell the second node that it had more.
        world.change(THREE, "members.json", Vec::clear);
        world.restart(TWO).await;
        world.restart(THREE).await;
        world.assert_no_leader(&[TWO, THREE]).await;
        world.restart(ONE).await;
        world.wait_well("the start of the first node").await;

        // It votes again.
        world.cluster.stop(ONE).await;
        leader(&world.client, &[TWO, THREE]).await;
        assert!(world.cluster.client().await.map().database_named("agreed").is_some());
        world.cluster.finish().await;
    });
}

#[test]
fn a_founder_without_identity_and_metadata_keeps_its_data_and_joins_under_a_new_id() {
    simulated(async {
        let mut world = World::start(Plan::of(3), 3_430).await;
        world.cluster.stop(TWO).await;
        world.cluster.stop(THREE).await;
        world.stop(ONE).await;
        world.change(ONE, META, Vec::clear);
        world.change(ONE, IDENTITY, Vec::clear);
        let refused = world.try_start(ONE).await;
        assert!(matches!(refused, Err(StartError::IdentityLost { .. })), "{refused:?}");
        for node in [TWO, THREE, ONE] {
            world.restart(node).await;
        }
        world.wait_well("the start of the others").await;
        assert_eq!(world.cluster.ids(), [TWO, THREE, NodeId(4)]);
        world.cluster.finish().await;
    });
}

/// The journal of the backup lacks nothing, and no later command shows the leader the gap.
#[test]
fn a_restored_leader_does_not_lead_with_its_old_log_and_catches_up_in_an_idle_cluster() {
    simulated(async {
        let mut world = World::start(Plan::of(3), 3_440).await;
        assert_eq!(leader(&world.client, &[ONE, TWO, THREE]).await, ONE);
        // Without the others, the leader hands over to nobody.
        world.cluster.stop(TWO).await;
        world.cluster.stop(THREE).await;
        let backup = world.stop(ONE).await;
        world.restart(ONE).await;
        world.assert_no_leader(&[ONE]).await;
        world.restart(TWO).await;
        world.restart(THREE).await;
        world.wait_well("a restart").await;
        world.cluster.stop(ONE).await;
        world.restart(ONE).await;
        create_database(&world.client, "later", 3).await;
        world.wait_well("a command").await;

        world.cluster.stop(ONE).await;
        world.cluster.put_back(ONE, &backup).await;
        world.restart(ONE).await;
        world.wait_well("the restore").await;
        world.cluster.finish().await;
    });
}

/// Takes a backup of the first node while it leads, replaces every disk in turn, and restores the
/// backup, without starting it. Returns the map of the backup.
async fn restore_the_first_leader(world: &mut World) -> ClusterMap {
    let map = ClusterMap::clone(&world.client.map());
    world.cluster.stop(TWO).await;
    world.cluster.stop(THREE).await;
    let backup = world.stop(ONE).await;
    for node in [ONE, TWO, THREE] {
        world.restart(node).await;
    }
    world.wait_well("a restart").await;
    for node in [ONE, TWO, THREE] {
        world.replace_disk(node).await;
    }
    create_database(&world.client, "later", 3).await;
    world.write(Level::All).await;
    world.cluster.stop(NodeId(4)).await;
    world.cluster.put_back(NodeId(4), &backup).await;
    map
}

#[test]
#[ignore = "slow"]
fn a_backup_of_a_replaced_leader_recovers_nothing_and_joins_under_a_new_id() {
    for plan in [Plan::of(3), with_cluster_files(3)] {
        simulated(async {
            let mut world = World::start(plan, 3_450).await;
            let old = restore_the_first_leader(&mut world).await;
            world.restart(NodeId(4)).await;
            let why = world.recover(&old).await.refused.unwrap();
            assert!(why.contains("a working majority"), "{why}");
            world.wait_well("the restore").await;
            assert_eq!(world.cluster.ids(), [5, 6, 7].map(NodeId));
            world.cluster.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn nodes_refuse_a_recovery_from_a_replaced_directory_and_its_node_comes_back() {
    simulated(async {
        let mut world = World::start(Plan::of(3), 3_460).await;
        let old = restore_the_first_leader(&mut world).await;
        world.client.close().await;
        let others = [NodeId(5), NodeId(6)];
        for node in others {
            world.cluster.stop(node).await;
        }
        world.restart(NodeId(4)).await;
        assert_eq!(world.recover(&old).await.refused, None);
        world.cluster.renew().await;
        for node in others {
            world.restart(node).await;
        }
        wait_for("the return of the first machine", TIME_LIMIT, async || {
            world.cluster.renew().await;
            let ids = world.cluster.ids();
            if ids.contains(&ONE) { Err(format!("{ids:?}")) } else { Ok(()) }
        })
        .await;
        world.client = world.cluster.client().await;
        world.wait_well("its return").await;
        assert_eq!(world.client.map().cluster, old.cluster);
        assert!(world.client.map().database_named("later").is_some());
        world.cluster.finish().await;
    });
}

#[test]
fn clients_refuse_a_recovery_from_a_replaced_directory() {
    simulated(async {
        let mut world = World::start(Plan::of(3), 3_461).await;
        let old = restore_the_first_leader(&mut world).await;
        let others = [NodeId(5), NodeId(6)];
        for node in others {
            world.cluster.stop(node).await;
        }
        world.restart(NodeId(4)).await;
        assert_eq!(world.recover(&old).await.refused, None);
        world.cluster.renew().await;
        // With a database of its own, the recovered cluster stays when the real one returns.
        let stranger = world.cluster.client().await;
        create_database(&stranger, "fork", 1).await;
        assert_ne!(stranger.map().cluster, old.cluster);

        // The running client meets it at the address of one of its nodes.
        wait_for("the client's refusal", TIME_LIMIT, async || {
            let peers = format!("{:?}", world.client.admin().usage().peers);
            if peers.contains("an old data directory of n1") { Ok(()) } else { Err(peers) }
        })
        .await;
        for node in others {
            world.restart(node).await;
        }
        world.cluster.wait_up(&world.client, &others).await;
        assert_eq!(world.client.current_map(TIME_LIMIT).await.unwrap().cluster, old.cluster);

        // A new client has a seed in each cluster.
        let seeds = ["10.0.0.1:7100", "10.0.0.2:7100"];
        let new =
            Client::builder().seeds(seeds).credentials(world.cluster.client_credentials("new"));
        let new = new.env(world.cluster.client_env()).connect().await.unwrap();
        assert_eq!(new.map().cluster, old.cluster);
        assert_eq!(new.admin().foreign_seeds(), &seeds[..1]);
        new.close().await;
        world.cluster.finish().await;
    });
}

#[test]
fn a_backup_from_when_the_founder_was_alone_does_not_lead() {
    simulated(async {
        let mut world = World::start(with_cluster_files(1), 3_470).await;
        let backup = world.stop(ONE).await;
        world.restart(ONE).await;
        world.cluster.join().await;
        world.cluster.join().await;
        let ids = world.cluster.ids();
        world.cluster.wait_healthy(&world.client, &ids).await;
        world.cluster.stop(ONE).await;
        world.cluster.put_back(ONE, &backup).await;
        world.restart(ONE).await;
        world.assert_no_leader(&[ONE]).await;
        world.cluster.wait_healthy(&world.client, &ids).await;
        world.ledger.check(&exports(&world.client, "db", &[ONE]).await).assert_whole();
        world.cluster.finish().await;
    });
}
