//! What the tests of downsampling share: a simulated cluster, its gateways, and the steps of a
//! user.
//!
//! Invariant: a result gets [`MINUTE`] to change, which is the promise for late points. It counts
//! as unchanged only after that time.

use std::{net::Ipv4Addr, num::NonZeroU64, time::Duration};

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{Client, Level, WriteOptions, write::LineOptions};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_protocol::{
    change::{Change, Outcome, PolicyChange},
    definition::Edit,
    id::NodeId,
};
use quorate_status::continuous_queries;
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    observe::{create_database, wait_for, wait_healthy, wait_until},
    ql::{put, ql, try_ql},
    raw::{Raw, propose},
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::sleep;

use super::distance::gateway;

pub const MINUTE: Duration = Duration::from_secs(60);
pub const HOUR: u64 = 3_600;
/// A second, in ns.
pub const SECOND: u64 = 1_000_000_000;
/// The usual query: sums of ten seconds for each series of `m`.
pub const SUMS: &str = "SELECT sum(v) AS v INTO long.sums FROM m GROUP BY time(10s), *";
/// Its results, by series and then by time.
pub const RESULTS: &str = "SELECT v FROM long.sums GROUP BY *";

pub async fn pass(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

/// Nodes that remove expired points at once.
pub fn plan(nodes: u64) -> Plan {
    Plan::of(nodes).configured(|_, config| {
        config.retention_grace_s = 0;
        config.retention_check_s = 1;
    })
}

/// A client and its address.
pub struct Host {
    pub client: Client,
    pub addr: Ipv4Addr,
}

impl Host {
    /// Writes one line with a time in seconds into `metrics`, at the level `one`.
    pub async fn put_at_one(&self, line: &str) {
        let options = LineOptions::from(&WriteOptions::at(Level::One));
        self.client.write_lines("metrics", format!("{line}000000000"), &options).await.unwrap();
    }
}

/// A cluster with the database `metrics`, whose policies `default` and `long` keep everything.
pub struct Scene {
    /// Each has a client of its own.
    pub gateways: Vec<(Gateway, Host)>,
    pub cluster: Cluster,
    pub client: Client,
}

impl Scene {
    /// One node and one gateway.
    pub async fn start(seed: u64) -> Self {
        Self::of(plan(1), seed).await
    }

    /// These nodes and one gateway.
    pub async fn of(plan: Plan, seed: u64) -> Self {
        let copies = u32::try_from(plan.nodes).unwrap();
        let mut scene = Self::empty(plan, seed).await;
        create_database(&scene.client, "metrics", copies).await;
        let long = "CREATE RETENTION POLICY long ON metrics DURATION INF";
        // A policy that grows would keep a node from going back to an earlier version.
        scene.ql(&format!("{long} REPLICATION {copies} SHARD DURATION 1w")).await;
        scene.add_gateway(0).await;
        scene
    }

    /// These nodes, without a database or a gateway.
    pub async fn empty(plan: Plan, seed: u64) -> Self {
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        Self { gateways: Vec::new(), client: cluster.client().await, cluster }
    }

    pub async fn finish(mut self) {
        self.stop_gateways().await;
        self.cluster.finish().await;
    }

    /// One more client, whose clock is so many seconds ahead.
    pub async fn host(&mut self, ahead: i64) -> Host {
        let client = self.cluster.client_ahead(ahead * 1_000).await;
        Host { client, addr: self.cluster.last_client_host() }
    }

    /// Starts a gateway whose clock is so many seconds ahead.
    pub async fn add_gateway(&mut self, ahead: i64) {
        let host = self.host(ahead).await;
        self.gateways.push((gateway(&host.client, GatewayConfig::default()).await, host));
    }

    pub async fn stop_gateway(&mut self, at: usize) {
        self.gateways.remove(at).0.close().await;
    }

    pub async fn stop_gateways(&mut self) {
        while !self.gateways.is_empty() {
            self.stop_gateway(0).await;
        }
    }

    /// Ends a gateway so that it can neither record its progress nor give the turn up.
    pub async fn kill_gateway(&mut self, at: usize) {
        let (_gateway, host) = self.gateways.remove(at);
        host.client.close().await;
    }

    /// Waits until one of the gateways has the turn, and returns its position.
    pub async fn runner(&self) -> usize {
        wait_for("a gateway with the turn", MINUTE, async || {
            let runner = self.states().await?[0]["runner"].to_string();
            let has_turn =
                |(gateway, _): &(Gateway, Host)| runner.contains(&format!("{} ", gateway.addr()));
            self.gateways.iter().position(has_turn).ok_or(runner)
        })
        .await
    }

    /// Restarts all nodes, and replaces the gateways by a new one.
    pub async fn restart(&mut self) {
        self.stop_gateways().await;
        for node in self.cluster.ids() {
            self.cluster.stop(node).await;
            self.cluster.restart(node).await;
        }
        wait_healthy(&self.client, &self.cluster.ids()).await;
        self.add_gateway(0).await;
    }

    /// Cuts a node and a sender off from the other nodes. The gateways still reach all nodes.
    pub fn cut_off(&self, node: NodeId, sender: &Host) {
        for other in self.cluster.ids().into_iter().filter(|other| *other != node) {
            self.cluster.net().partition(host(other), host(node));
            self.cluster.net().partition(host(other), sender.addr);
        }
    }

    /// The right time, in seconds.
    pub fn now(&self) -> u64 {
        self.client.env().clock.wall_ns() / SECOND
    }

    /// Waits until the next window of so many seconds is a second old, and returns its start.
    pub async fn next_window(&self, length: u64) -> u64 {
        let start = (self.now() / length + 1) * length;
        pass(start + 1 - self.now()).await;
        start
    }

    pub async fn ql(&self, text: &str) -> String {
        ql(&self.client, text).await
    }

    pub async fn put(&self, policy: &str, lines: &str) {
        put(&self.client, policy, lines).await.unwrap();
    }

    /// Changes the metadata as the client of an earlier release does, which checks no retention.
    pub async fn change_unchecked(&mut self, change: &Change) {
        let raw = Raw::new(self.client.env().clone(), self.cluster.client_credentials("earlier"));
        let node = self.cluster.ids().into_iter().find(|node| self.cluster.runs(*node)).unwrap();
        let connection = raw.connect(&self.client.map(), node).await;
        let outcome = propose(&connection, change, 9_000).await;
        assert!(!matches!(outcome, Outcome::Refused { .. }), "{outcome:?}");
        self.client.current_map(MINUTE).await.unwrap();
    }

    /// Sets the retention of the policy `raw`, even if that is too short for a query.
    pub async fn force_retention(&mut self, seconds: u64) {
        let database = "metrics".to_owned();
        let change = PolicyChange { duration: Some(seconds * SECOND), ..PolicyChange::default() };
        self.change_unchecked(&Change::AlterPolicy { database, name: "raw".to_owned(), change })
            .await;
    }

    /// Creates a continuous query without `RESAMPLE`.
    pub async fn create(&self, name: &str, select: &str) {
        self.ql(&format!("CREATE CONTINUOUS QUERY {name} ON metrics BEGIN {select} END")).await;
    }

    /// The last column of all rows, separated by spaces.
    pub async fn values(&self, select: &str) -> Result<String, String> {
        let rows = try_ql(&self.client, select).await?;
        Ok(rows.lines().filter_map(|row| row.rsplit(' ').next()).collect::<Vec<_>>().join(" "))
    }

    /// Waits until a statement gives these values.
    pub async fn becomes(&self, select: &str, expected: &str) {
        wait_for(&format!("{expected:?} from {select}"), MINUTE, async || {
            let found = self.values(select).await?;
            if found == expected { Ok(()) } else { Err(format!("it gives {found:?}")) }
        })
        .await;
    }

    /// Checks that a statement gives these values in a minute.
    pub async fn stays(&self, select: &str, expected: &str) {
        sleep(MINUTE).await;
        assert_eq!(self.values(select).await.unwrap(), expected, "{select}");
    }

    /// The queries as `quorate cq ls` shows them.
    pub async fn states(&self) -> Result<Vec<Value>, String> {
        let known = self.client.admin().definitions().await.map_err(|error| error.to_string())?;
        Ok(continuous_queries(&known, &self.client.map()))
    }

    pub async fn state(&self, name: &str) -> Value {
        self.states().await.unwrap().into_iter().find(|state| state["name"] == name).unwrap()
    }

    /// Backfills a query from a time up to now, and waits for the end.
    pub async fn backfill(&self, query: &str, from: u64) {
        // The range of an earlier backfill would only continue that one.
        pass(1).await;
        let [from, to] = [from, self.now()].map(|time| (time * SECOND).cast_signed());
        let database = "metrics".to_owned();
        let name = query.to_owned();
        self.client.admin().define(Edit::Backfill { database, name, from, to }).await.unwrap();
        wait_until("the end of the backfill", async || {
            self.state(query).await["backfill_percent"].is_null()
        })
        .await;
    }

    pub async fn back_up(&self) -> TempDir {
        let dir = TempDir::new().unwrap();
        backup(&self.client, dir.path(), &BackupOptions::default()).await.unwrap();
        dir
    }

    /// Makes a backup that takes about so many seconds.
    pub async fn back_up_slowly(&self, seconds: u64) -> TempDir {
        let [trial, dir] = [(); 2].map(|()| TempDir::new().unwrap());
        let mut options = BackupOptions::default();
        let bytes = backup(&self.client, trial.path(), &options).await.unwrap().copied_bytes;
        options.transfer.rate = NonZeroU64::new(bytes.div_ceil(seconds));
        backup(&self.client, dir.path(), &options).await.unwrap();
        dir
    }

    /// Restores the database `metrics`.
    pub async fn restore(&self, dir: &TempDir) {
        let options =
            RestoreOptions { database: Some("metrics".to_owned()), ..RestoreOptions::default() };
        Restore::prepare(&self.client, dir.path(), options).await.unwrap().run().await.unwrap();
    }
}
