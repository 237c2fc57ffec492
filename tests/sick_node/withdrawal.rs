//! A node with a sick disk withdraws unless the others need it, and a slow leader hands over.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_client::{Client, Query, WriteOptions, transport::connection::Connection};
use quorate_protocol::{
    change::Change,
    code::Code,
    consistency::Level,
    deletion::{DeletionRequest, Predicate},
    id::{MetaIndex, NodeId},
    message::{Delete, Grants, MetaSync, Propose, ReadVitals, Request, Tokens, Vitals},
};
use quorate_tests::harness::{
    cluster::{Cluster, DiskFault, Plan, host},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, sample, write},
    net::Uplink,
    observe::{create_database, export_query, queues, total, wait_healthy, wait_until},
    raw::Raw,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// The founder, which leads at first.
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const SECOND: Duration = Duration::from_secs(1);
const CRAWLING: DiskFault = DiskFault::SlowSyncs(Duration::from_secs(5));
const SLOW: DiskFault = DiskFault::SlowSyncs(Duration::from_millis(500));

struct Scene {
    cluster: Cluster,
    client: Client,
    raw: Raw,
    load: JoinSet<()>,
    changes: i64,
}

async fn ask<R: Request>(
    to: &Arc<Connection>,
    request: R,
    payload: Bytes,
) -> Result<R::Reply, Code> {
    let answer = to.exchange(&request, payload, Instant::now() + 30 * SECOND, 1 << 20).await;
    answer.map(|(reply, _)| reply).map_err(|error| error.code())
}

async fn write_at(client: &Client, n: u64, level: Level) -> bool {
    let options = WriteOptions { timeout: 30 * SECOND, ..WriteOptions::at(level) };
    write(client, "db", &[sample(0, n)], &options, &Ledger::new()).await.is_ok()
}

impl Scene {
    async fn new(plan: Plan, copies: u32) -> Self {
        let mut cluster = Cluster::simulated_with(plan, 7_200).await;
        let client = cluster.client().await;
        create_database(&client, "db", copies).await;
        assert!(write_at(&client, 0, Level::All).await);
        let raw = Raw::new(cluster.client_env(), cluster.client_credentials("raw"));
        assert!(cluster.node(ONE).leads().is_some());
        Self { cluster, client, raw, load: JoinSet::new(), changes: 0 }
    }

    /// Writes twice a second, and reads from one node as often, without waiting for the answers.
    fn start_load(&mut self, read: NodeId) {
        let client = self.client.clone();
        self.load.spawn(async move {
            let mut open = JoinSet::new();
            for n in 1..u64::MAX {
                let client = client.clone();
                open.spawn(async move {
                    let query = Query { node: Some(read), ..Query::all("db") };
                    let rows = timeout(SECOND, export_query(&client, query));
                    let _ = tokio::join!(write_at(&client, n, Level::Quorum), rows);
                });
                sleep(SECOND / 2).await;
            }
        });
    }

    async fn connect(&self, node: NodeId) -> Arc<Connection> {
        self.raw.connect(&self.client.map(), node).await
    }

    async fn vitals(&self, node: NodeId) -> Vitals {
        ask(&self.connect(node).await, ReadVitals {}, Bytes::new()).await.unwrap()
    }

    fn health(&self, node: NodeId) -> String {
        self.cluster.node(node).view().health().to_json()
    }

    fn is_withdrawn(&self, node: NodeId) -> bool {
        self.cluster.node(node).view().withdrawn_for().is_some()
    }

    async fn new_group(&mut self, through: &Arc<Connection>) -> Result<MetaIndex, Code> {
        self.changes += 1;
        let map = self.client.map();
        let known = map.database_named("db").unwrap();
        let times = vec![EPOCH - self.changes * 30 * 86_400_000_000_000];
        let change = Change::CreateGroups { policy: known.default_policy, times };
        let request = Propose { deadline_ms: 30_000, forwarded: false, after: map.index };
        Ok(ask(through, request, change.encode().unwrap()).await?.index)
    }

    /// For ten seconds, changes, logins, deletions and current maps through a node each take less
    /// than a second.
    async fn assert_quick(&mut self, through: NodeId, case: &str) {
        let to = self.connect(through).await;
        let end = Instant::now() + 10 * SECOND;
        let database = self.client.map().database_named("db").unwrap().id;
        while Instant::now() < end {
            let meta_index = timeout(SECOND, self.new_group(&to)).await.expect(case).expect(case);
            let sync = ask(&to, MetaSync { after: meta_index, deadline_ms: 9_000 }, Bytes::new());
            timeout(SECOND, sync).await.expect(case).expect(case);
            let login = ask(&to, Tokens { meta_index, edition: 0 }, Bytes::new());
            timeout(SECOND, login).await.expect(case).expect(case);
            let predicate = Predicate { measurement: Some("other".into()), ..Predicate::default() };
            let nonce = self.changes.try_into().unwrap();
            let request = DeletionRequest { database, predicate, nonce, drops: false };
            let request = postcard::to_vec(&request).unwrap().into();
            let deletion = ask(&to, Delete { meta_index, deadline_ms: 9_000 }, request);
            timeout(SECOND, deletion).await.expect(case).expect(case);
            sleep(SECOND / 2).await;
        }
    }

    async fn finish(mut self) {
        self.load.shutdown().await;
        self.cluster.finish().await;
    }
}

fn withdraws_and_returns(fault: DiskFault, cause: &str) {
    for sick in [ONE, TWO] {
        simulated(async {
            let mut scene = Scene::new(Plan::of(3), 3).await;
            scene.cluster.spoil_disk(sick, fault);
            scene.start_load(sick);
            sleep(8 * SECOND).await;
            scene.assert_quick(THREE, &format!("node {sick}")).await;
            let health = scene.health(sick);
            assert!(health.contains("unavailable") && health.contains(cause), "{health}");
            assert!(scene.vitals(sick).await.is_withdrawn);
            assert_eq!(scene.cluster.node(sick).leads(), None);
            let to = scene.connect(sick).await;
            let meta_index = scene.client.map().index;
            let waits = timeout(SECOND / 2, ask(&to, Grants { meta_index }, Bytes::new())).await;
            assert!(waits.is_ok(), "the node waits for a map that it cannot store");

            scene.load.shutdown().await;
            scene.cluster.heal_disk(sick);
            if fault == DiskFault::FailedSyncs {
                scene.cluster.stop(sick).await;
                scene.cluster.restart(sick).await;
            }
            wait_until("the return", async || !scene.is_withdrawn(sick)).await;
            wait_healthy(&scene.client, &scene.cluster.ids()).await;
            wait_until("good vitals", async || {
                let Vitals { is_withdrawn, sync_ms, blocked_read_ms, .. } =
                    scene.vitals(sick).await;
                (is_withdrawn, sync_ms, blocked_read_ms) == (false, 0, 0)
            })
            .await;
            wait_until("a write", async || write_at(&scene.client, 0, Level::All).await).await;
            scene.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_whose_syncs_hang_withdraws_and_returns() {
    withdraws_and_returns(DiskFault::HungSyncs, "syncs stall");
}

#[test]
#[ignore = "slow"]
fn a_node_whose_syncs_take_seconds_withdraws_and_returns() {
    withdraws_and_returns(CRAWLING, "syncs stall");
}

#[test]
#[ignore = "slow"]
fn a_node_whose_syncs_fail_withdraws_until_its_restart() {
    withdraws_and_returns(DiskFault::FailedSyncs, "failed a sync");
}

#[test]
#[ignore = "slow"]
fn a_node_whose_reads_hang_withdraws_and_returns() {
    withdraws_and_returns(DiskFault::HungReads, "reads stall");
}

#[test]
#[ignore = "slow"]
fn slow_nodes_that_cannot_be_spared_only_warn() {
    for (nodes, copies, slow) in [(1, 1, 1), (3, 3, 3), (3, 2, 1), (3, 1, 1)] {
        simulated(async {
            let mut scene = Scene::new(Plan::of(nodes), copies).await;
            let mut owners = scene.client.map().shards().next().unwrap().shard.owners.clone();
            owners.truncate(slow);
            for node in &owners {
                scene.cluster.spoil_disk(*node, CRAWLING);
            }
            scene.start_load(ONE);
            for _ in 0..200 {
                sleep(SECOND / 10).await;
                assert!(
                    !owners.iter().any(|owner| scene.is_withdrawn(*owner)),
                    "{copies} of {nodes}"
                );
            }
            assert!(scene.health(owners[0]).contains("disk_slow"), "{}", scene.health(owners[0]));
            assert!(write_at(&scene.client, 0, Level::Quorum).await, "{copies} of {nodes}");
            scene.finish().await;
        });
    }
}

#[test]
fn a_read_waits_until_a_slow_owner_that_it_needs_has_stored_the_map() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(3), 3).await;
        scene.cluster.spoil_disk(TWO, DiskFault::SlowSyncs(3 * SECOND));
        scene.new_group(&scene.connect(ONE).await).await.unwrap();
        let all = Query { level: Level::All, ..Query::all("db") };
        assert_eq!(export_query(&scene.client, all).await.unwrap().lines().count(), 1);
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_withdrawn_node_keeps_up_with_the_map_and_so_can_stand_in_for_the_leader() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(3), 3).await;
        scene.cluster.spoil_disk(ONE, CRAWLING);
        scene.start_load(THREE);
        sleep(10 * SECOND).await;
        let index = scene.new_group(&scene.connect(THREE).await).await.unwrap();
        sleep(40 * SECOND).await;
        assert!(scene.is_withdrawn(ONE) && scene.vitals(ONE).await.meta_index >= index);
        let leader =
            [TWO, THREE].into_iter().find(|node| scene.cluster.node(*node).leads().is_some());
        scene.cluster.kill(leader.unwrap());
        sleep(10 * SECOND).await;
        assert!(write_at(&scene.client, 0, Level::Quorum).await);
        export_query(&scene.client, Query::all("db")).await.unwrap();
        scene.finish().await;
    });
}

#[test]
fn a_withdrawn_node_serves_again_when_another_one_dies() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(3), 3).await;
        scene.cluster.spoil_disk(TWO, CRAWLING);
        scene.start_load(ONE);
        wait_until("the withdrawal", async || scene.is_withdrawn(TWO)).await;
        scene.cluster.kill(THREE);
        sleep(2 * SECOND).await;
        assert!(scene.health(TWO).contains("disk_slow"), "{}", scene.health(TWO));
        sleep(8 * SECOND).await;
        assert!(write_at(&scene.client, 0, Level::Quorum).await);
        scene.finish().await;
    });
}

#[test]
fn a_recovered_node_serves_at_once_and_keeps_from_the_lead_until_another_disk_stalls() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(5), 5).await;
        let to = scene.connect(TWO).await;
        let login = || ask(&to, Tokens { meta_index: MetaIndex(0), edition: 0 }, Bytes::new());
        scene.cluster.spoil_disk(TWO, DiskFault::HungSyncs);
        scene.start_load(ONE);
        wait_until("the withdrawal", async || scene.is_withdrawn(TWO)).await;
        assert_eq!(login().await.err(), Some(Code::Io));
        scene.cluster.heal_disk(TWO);
        assert_eq!(login().await.err(), None);
        assert!(write_at(&scene.client, 0, Level::All).await);
        sleep(SECOND).await;
        assert!(!scene.is_withdrawn(TWO));
        assert!(scene.health(TWO).contains("cannot be the leader yet"), "{}", scene.health(TWO));
        scene.cluster.spoil_disk(THREE, DiskFault::HungSyncs);
        sleep(5 * SECOND / 2).await;
        assert!(!scene.health(TWO).contains("disk_slow"), "{}", scene.health(TWO));
        scene.finish().await;
    });
}

#[test]
fn a_call_that_needs_a_withdrawn_node_asks_again_and_any_other_leaves_a_hint() {
    for fault in [DiskFault::HungSyncs, DiskFault::HungReads] {
        simulated(async {
            let mut scene = Scene::new(Plan::of(3), 3).await;
            scene.cluster.spoil_disk(TWO, fault);
            scene.start_load(TWO);
            wait_until("the withdrawal", async || scene.is_withdrawn(TWO)).await;

            // The node refuses more writes than would open its circuit breaker.
            for _ in 0..20 {
                sleep(SECOND / 5).await;
                let peers = scene.client.admin().usage().peers;
                assert!(peers.iter().all(|peer| peer.state.name() == "up"), "{peers:?}");
            }
            let hints = total(&queues(&scene.client, &[ONE, THREE]).await.unwrap());
            assert_eq!(hints.pending > 0, fault == DiskFault::HungSyncs);

            let all = Query { level: Level::All, ..Query::all("db") };
            let recovery = async {
                sleep(3 * SECOND).await;
                scene.cluster.heal_disk(TWO);
            };
            let (is_written, read, ()) = tokio::join!(
                write_at(&scene.client, 0, Level::All),
                export_query(&scene.client, all),
                recovery
            );
            assert!(is_written && read.is_ok(), "{fault:?}: {read:?}");
            scene.finish().await;
        });
    }
}

#[test]
fn a_forwarded_proposal_does_not_wait_for_a_former_leader() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(3), 3).await;
        let to = scene.connect(THREE).await;
        scene.cluster.spoil_disk(ONE, DiskFault::HungSyncs);
        assert!(timeout(7 * SECOND, scene.new_group(&to)).await.is_ok());
        sleep(3 * SECOND).await;
        scene.assert_quick(THREE, "after the election").await;
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_leader_with_slow_syncs_or_a_slow_link_hands_over() {
    for case in ["syncs", "link"] {
        simulated(async {
            let mut scene = Scene::new(Plan::of(3), 3).await;
            match case {
                "syncs" => scene.cluster.spoil_disk(ONE, SLOW),
                _ => scene.cluster.net().set_uplink(host(ONE), Uplink::new(256_000, 800)),
            }
            scene.start_load(TWO);
            let to = scene.connect(THREE).await;
            let end = Instant::now() + 10 * SECOND;
            while tokio::time::timeout_at(end, scene.new_group(&to)).await.is_ok() {
                sleep(SECOND / 2).await;
            }
            scene.assert_quick(THREE, case).await;
            assert!(scene.cluster.node(ONE).leads().is_none() && !scene.is_withdrawn(ONE));
            scene.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn equally_slow_nodes_keep_their_leader() {
    for case in ["syncs", "links"] {
        simulated(async {
            let mut scene = Scene::new(Plan::of(3), 3).await;
            let term = scene.cluster.node(ONE).leads();
            for node in scene.cluster.ids() {
                match case {
                    "syncs" => scene.cluster.spoil_disk(node, SLOW),
                    _ => scene.cluster.net().set_uplink(host(node), Uplink::new(10_000_000, 300)),
                }
            }
            scene.start_load(TWO);
            sleep(30 * SECOND).await;
            assert_eq!(scene.cluster.node(ONE).leads(), term, "{case}");
            scene.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_whose_link_comes_and_goes_neither_keeps_the_lead_nor_deposes_another_leader() {
    for (down, up) in [(2, 3), (3, 7), (5, 5)] {
        simulated(async {
            let mut scene = Scene::new(Plan::of(3), 3).await;
            let net = scene.cluster.net().clone();
            scene.load.spawn(async move {
                loop {
                    net.partition(host(ONE), host(TWO));
                    net.partition(host(ONE), host(THREE));
                    sleep(down * SECOND).await;
                    net.heal_all();
                    sleep(up * SECOND).await;
                }
            });
            sleep(10 * SECOND).await;
            for round in 0..3 {
                scene.assert_quick(THREE, &format!("down for {down} s, round {round}")).await;
            }
            scene.finish().await;
        });
    }
}

#[test]
fn vitals_show_a_hung_read_although_such_reads_have_taken_all_places() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.limits.requests = 8);
        let mut scene = Scene::new(plan, 1).await;
        let to = scene.connect(ONE).await;
        scene.cluster.spoil_disk(ONE, DiskFault::HungReads);
        for client in std::iter::repeat_n(scene.client.clone(), 16) {
            scene.load.spawn(async move { drop(export_query(&client, Query::all("db")).await) });
        }
        sleep(SECOND / 2).await;
        assert!(ask(&to, ReadVitals {}, Bytes::new()).await.unwrap().blocked_read_ms >= 350);
        scene.load.shutdown().await;
        sleep(SECOND).await;
        assert!(scene.vitals(ONE).await.blocked_read_ms >= 1_350);
        scene.finish().await;
    });
}
