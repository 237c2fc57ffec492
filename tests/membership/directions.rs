//! Reaching a node has a direction. Nodes that reach each other keep all writes working, whatever
//! the others do, and the status names each direction that fails.

use std::{
    cell::Cell,
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use quorate_client::{Client, Point, WriteOptions, admin::Dialler, config::ClientConfig};
use quorate_node::start::StandIn;
use quorate_protocol::id::NodeId;
use quorate_status::Snapshot;
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    limit::simulated,
    load::{EPOCH, batch_of},
    observe::{TIME_LIMIT, create_database, leader, wait_for},
};
use tokio::time::{sleep, timeout};

/// How soon a majority whose members reach each other must take a write.
const SOON: Duration = Duration::from_secs(30);
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// A cluster whose nodes have gateways, and an operator on another host.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) gateways: BTreeMap<NodeId, Client>,
    pub(crate) operator: Client,
    writes: Cell<u64>,
}

impl Site {
    pub(crate) async fn start(nodes: u32, seed: u64) -> Self {
        Self::start_with(Plan::of(nodes.into()), seed).await
    }

    /// Starts the nodes of a plan with their gateways. Every node has a copy of each shard.
    pub(crate) async fn start_with(plan: Plan, seed: u64) -> Self {
        let copies = u32::try_from(plan.nodes).unwrap();
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let operator = cluster.client().await;
        create_database(&operator, "db", copies).await;
        let gateways = cluster.ids().into_iter().map(|id| (id, cluster.gateway(id))).collect();
        let site = Self { cluster, gateways, operator, writes: Cell::new(0) };
        site.takes_writes(&site.cluster.ids()).await;
        site
    }

    /// Restarts a node with its gateway.
    pub(crate) async fn restart(&mut self, node: NodeId) {
        self.gateways[&node].close().await;
        self.cluster.stop(node).await;
        self.cluster.restart(node).await;
        self.gateways.insert(node, self.cluster.gateway(node));
    }

    /// Writes a point with a new field through a node's gateway, which needs a change of the
    /// metadata.
    pub(crate) async fn write(&self, node: NodeId) -> Result<(), String> {
        let field = format!("f{}", self.writes.replace(self.writes.get() + 1));
        let batch = batch_of(&[Point::builder("m").field(field, 1.0).at(EPOCH).unwrap()]);
        let written = self.gateways[&node].write("db", &batch, &WriteOptions::default()).await;
        written.map(drop).map_err(|error| format!("the gateway of node {node}: {error}"))
    }

    /// Checks that the gateway of each of these nodes takes a write in time, if its sender repeats
    /// it.
    pub(crate) async fn takes_writes(&self, nodes: &[NodeId]) {
        let mut last = Ok(());
        let all = async {
            for node in nodes {
                while let Err(why) = self.write(*node).await {
                    last = Err(why);
                    sleep(Duration::from_millis(250)).await;
                }
            }
        };
        assert!(timeout(SOON, all).await.is_ok(), "{nodes:?} take no write: {last:?}");
    }

    /// The leader, and the other nodes.
    async fn roles(&self) -> (NodeId, Vec<NodeId>) {
        let mut others = self.cluster.ids();
        let lead = leader(&self.operator, &others).await;
        others.retain(|node| *node != lead);
        (lead, others)
    }

    /// Waits until the status is healthy. Every gateway must then take a write at the first
    /// attempt.
    pub(crate) async fn heals(&self) {
        self.cluster.net().heal_all();
        wait_for("a healthy status", TIME_LIMIT, async || {
            let complaints = Snapshot::take(&self.operator).await.complaints();
            if complaints.is_empty() { Ok(()) } else { Err(complaints.join("; ")) }
        })
        .await;
        for node in self.cluster.ids() {
            self.write(node).await.unwrap();
        }
    }

    /// The details of the notices of one kind, from all nodes.
    async fn notices(&self, kind: &str) -> String {
        let notices = Snapshot::take(&self.operator).await.survey.notices.into_values().flatten();
        notices.filter(|notice| notice.kind == kind).map(|notice| notice.detail).collect()
    }
}

#[test]
fn a_node_whose_address_changes_under_its_connections_is_found_and_stops_no_write() {
    simulated(async {
        let site = Site::start(3, 6_401).await;
        // The first round moves a follower, and the second one the leader.
        for moves_leader in [false, true] {
            let (lead, others) = site.roles().await;
            let moved = if moves_leader { lead } else { others[0] };
            site.cluster.net().readdress(host(moved), Ipv4Addr::new(10, 0, 0, 99));
            sleep(Duration::from_secs(30)).await;
            for node in site.cluster.ids().into_iter().filter(|node| *node != moved) {
                site.write(node).await.unwrap();
            }
            let notices = site.notices("address").await;
            assert!(notices.contains("only at 10.0.0.99:7100"), "{notices}");
            let complaints = Snapshot::take(&site.operator).await.complaints().join("; ");
            assert!(complaints.contains(&format!("cannot reach n{moved} at")), "{complaints}");
            site.heals().await;
        }
        site.cluster.finish().await;
    });
}

#[test]
fn a_leader_that_nobody_can_dial_is_replaced() {
    simulated(async {
        let mut site = Site::start(3, 6_402).await;
        let (lead, others) = site.roles().await;
        for node in &others {
            site.cluster.net().block_dials(host(*node), host(lead));
            site.restart(*node).await;
        }
        site.takes_writes(&others).await;
        sleep(SOON).await;
        assert_ne!(site.roles().await.0, lead);
        site.takes_writes(&others).await;
        site.heals().await;
        site.cluster.finish().await;
    });
}

#[test]
fn a_follower_that_has_no_link_to_the_leader_gets_the_map_through_the_other() {
    simulated(async {
        let mut site = Site::start(3, 6_403).await;
        for is_dialled in [false, true] {
            let (lead, others) = site.roles().await;
            let cut = others[0];
            let term = site.cluster.node(lead).leads();
            if is_dialled {
                site.cluster.net().block_dials(host(cut), host(lead));
                site.restart(cut).await;
            } else {
                site.cluster.net().partition(host(lead), host(cut));
            }
            sleep(Duration::from_secs(20)).await;
            site.takes_writes(&site.cluster.ids()).await;
            assert_eq!(site.cluster.node(lead).leads(), term, "no election was needed");
            let failing = Snapshot::take(&site.operator).await.survey.failing;
            let fails = |from, to| failing.iter().any(|link| (link.from, link.to) == (from, to));
            assert!(fails(Dialler::Node(cut), lead) && fails(Dialler::Gateway(cut), lead));
            assert_eq!(fails(Dialler::Node(lead), cut), !is_dialled, "{failing:?}");
            site.heals().await;
        }
        site.cluster.finish().await;
    });
}

#[test]
fn a_firewall_that_lets_only_nodes_in_is_named_by_the_status() {
    simulated(async {
        let mut site = Site::start(3, 6_404).await;
        site.cluster.net().firewall(host(TWO));
        site.cluster.net().firewall(host(THREE));
        site.restart(THREE).await;
        site.restart(ONE).await;
        site.operator = site.cluster.client().await;
        sleep(Duration::from_secs(40)).await;
        assert!(site.write(ONE).await.is_err());
        let status = Snapshot::take(&site.operator).await;
        assert!(status.survey.complete(), "the nodes reach each other");
        let said = status.complaints().join("\n");
        assert!(
            said.contains(
                "client, the gateway of n1 and the gateway of n3 cannot reach n2 at 10.0.0.2:"
            ),
            "{said}"
        );
        assert!(said.contains("the gateway of n1 cannot reach n3"), "{said}");
        assert!(said.contains("UDP port 7100"), "{said}");
        assert!(site.notices("unreached").await.contains("n2 at 10.0.0.2:7100"));
        site.heals().await;
        site.cluster.finish().await;
    });
}

#[test]
fn a_host_that_is_about_to_join_is_dialled_as_a_client_would() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6_405).await;
        let credentials = cluster.node_credentials("n2");
        let client = cluster.client_as(credentials.clone(), ClientConfig::default()).await.unwrap();
        let env = cluster.net().env(host(TWO));
        let addr = SocketAddr::from((host(TWO), 7100));
        let dial = async || client.admin().dial_back(ONE, &addr.to_string(), SOON).await.unwrap();
        assert_eq!(dial().await.unwrap().reason, None, "nothing listens");

        let other = StandIn::start(&env, addr, cluster.node_credentials("n3")).unwrap();
        assert!(dial().await.unwrap().reason.unwrap().contains("n3"));
        other.close().await;

        let stand_in = StandIn::start(&env, addr, credentials).unwrap();
        assert_eq!(dial().await, None);
        cluster.net().firewall(host(TWO));
        assert_eq!(dial().await.unwrap().reason, None);
        stand_in.close().await;
        assert_eq!(client.map().nodes.len(), 1);
        client.close().await;
        cluster.finish().await;
    });
}

#[test]
fn a_host_that_is_cut_off_from_a_node_learns_from_the_third_that_it_runs() {
    simulated(async {
        let site = Site::start(3, 6_409).await;
        site.cluster.net().partition(host(ONE), host(THREE));
        sleep(SOON).await;
        let survey = Snapshot::take(&site.gateways[&ONE]).await.survey;
        let complaints = survey.complaints().join("; ");
        assert!(survey.complete() && complaints.contains("cannot reach n3 at"), "{complaints}");
        site.heals().await;
        site.cluster.finish().await;
    });
}
