//! The cluster that is measured: child processes, or an existing cluster.
//!
//! Invariants: rows go into a database that only this run uses, and that is dropped afterwards. The
//! nodes that the run has started always end, and their directory is removed.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_certs::Role;
use quorate_client::{Client, Env};
use quorate_protocol::{
    change::{Change, PolicySpec},
    id::NodeId,
    message::QueueStatus,
    shell,
};
use tokio::time::{Instant, sleep};

use super::fault::BenchFault;
use crate::{
    bench::process,
    children::{ChildCluster, ChildClusterSpec},
    connect::{ConnectFlags, unix_time},
    fail::Fail,
    tell,
};

const CLIENT_NAME: &str = "bench";
/// Timeout for the nodes to find each other.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a node to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time range of a shard that holds the whole load.
const GROUP_DURATION_NS: u64 = 5200 * 7 * 86_400 * 1_000_000_000;

/// The cluster and the database that receive the rows.
pub(super) struct BenchTarget {
    pub(super) client: Client,
    pub(super) database: String,
    copies: usize,
    shard_duration: u64,
    own: Option<OwnNodes>,
}

/// What a run has measured.
pub(super) enum MeasuredCluster {
    /// Nodes that the run has started on this machine.
    OwnNodes,
    /// The cluster that the user has named.
    Cluster { name: String, addresses: Vec<String> },
}

/// How rows are spread.
#[derive(Clone, Copy)]
pub(super) struct BenchPlacement {
    /// Copies of every row. The default is 3, or the number of nodes if that is smaller.
    pub(super) replication: Option<u32>,
    /// Time range of one shard in ns. By default one shard holds all rows.
    pub(super) shard_duration: Option<u64>,
}

/// The nodes that this run has started. The order of the fields ends the processes before their
/// directory is removed.
struct OwnNodes {
    cluster: ChildCluster,
    directory: TempDirectory,
}

/// A directory that is removed when this value is dropped.
struct TempDirectory(PathBuf);

impl Drop for TempDirectory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tell(&format!("quorate: cannot remove {}: {error}", self.0.display()));
        }
    }
}

impl BenchTarget {
    /// Starts nodes, with data in a new directory in `dir`.
    pub(super) async fn start(
        dir: Option<&Path>,
        nodes: usize,
        placement: BenchPlacement,
        fault: BenchFault,
        env: &Env,
    ) -> Result<Self, Fail> {
        if fault != BenchFault::None && nodes < 3 {
            return Err(Fail::usage(
                "--fault needs --nodes 3 or more: two of them must keep running",
            ));
        }

        let parent = dir.map_or_else(std::env::temp_dir, Path::to_path_buf);
        let cannot = |error| {
            Fail::failed(format!("cannot use {}: {error}", parent.display()))
                .help("choose another --dir")
        };
        let parent = parent.canonicalize().map_err(cannot)?;
        let path = parent.join(format!("quorate-bench-{:016x}", env.entropy.next_u64()));
        fs::create_dir(&path).map_err(cannot)?;
        let directory = TempDirectory(path);

        let setup = ChildClusterSpec {
            name: CLIENT_NAME,
            nodes,
            clients: &[(CLIENT_NAME, &[Role::Admin])],
        };
        let now = unix_time(env);
        let cluster = ChildCluster::start(&directory.0, &setup, now).await?;
        let credentials = cluster.credentials(CLIENT_NAME, now)?;
        let client = Client::builder()
            .seeds(cluster.seeds())
            .credentials(credentials)
            .env(env.clone())
            .connect()
            .await?;

        let end = Instant::now() + START_TIMEOUT;
        while client.admin().connected_nodes().len() < nodes {
            if Instant::now() > end {
                return Err(Fail::failed("the nodes did not find each other in time"));
            }
            sleep(Duration::from_millis(20)).await;
        }

        Ok(Self::new(client, placement, Some(OwnNodes { cluster, directory }), env))
    }

    /// Uses an existing cluster.
    pub(super) async fn connect(
        connect: &ConnectFlags,
        placement: BenchPlacement,
        env: &Env,
    ) -> Result<Self, Fail> {
        Ok(Self::new(connect.open(env).await?, placement, None, env))
    }

    fn new(client: Client, placement: BenchPlacement, own: Option<OwnNodes>, env: &Env) -> Self {
        let database = format!("bench_{:016x}", env.entropy.next_u64());
        let nodes = client.map().active_nodes().count();
        let copies = placement.replication.map_or(3, |copies| copies as usize).min(nodes).max(1);
        let shard_duration = placement.shard_duration.unwrap_or(GROUP_DURATION_NS);
        Self { client, database, copies, shard_duration, own }
    }

    pub(super) async fn create_database(&self) -> Result<(), Fail> {
        let policy = PolicySpec {
            name: "all".to_owned(),
            duration: 0,
            group_duration: self.shard_duration,
            replication: u32::try_from(self.copies).unwrap_or(1),
        };
        let name = self.database.clone();
        self.client.admin().change_metadata(Change::CreateDatabase { name, policy }).await?;
        Ok(())
    }

    pub(super) fn subject(&self) -> MeasuredCluster {
        if self.own.is_some() {
            return MeasuredCluster::OwnNodes;
        }
        let map = self.client.map();
        let addresses = map.active_nodes().map(|node| node.addr.clone()).collect();
        MeasuredCluster::Cluster { name: map.name.clone(), addresses }
    }

    /// The directory of the nodes, if this run has started them.
    pub(super) fn directory(&self) -> Option<&Path> {
        self.own.as_ref().map(|own| own.directory.0.as_path())
    }

    /// The data directory of each node, if this run has started them.
    pub(super) fn directories(&self) -> Option<Vec<PathBuf>> {
        let own = self.own.as_ref()?;
        let members = own.cluster.members.iter();
        Some(members.map(|member| own.directory.0.join(&member.name)).collect())
    }

    /// Bytes that the rows take on all nodes. There is no answer if a node of a named cluster gives
    /// none.
    pub(super) async fn disk_bytes(&self) -> Option<u64> {
        if let Some(directories) = self.directories() {
            return Some(directories.iter().map(|data| process::disk_bytes(data)).sum());
        }
        let report = self.client.admin().cluster_status(STATUS_TIMEOUT).await.ok()?;
        let map = self.client.map();
        let mut bytes = 0;
        for (_, member) in report.members {
            for state in member.ok()?.shards {
                if map.shard(state.shard).is_some_and(|place| place.database.name == self.database)
                {
                    // The writes that wait to be folded are in the journal, which other databases
                    // share.
                    bytes += state.bytes + state.fresh_bytes;
                }
            }
        }
        Some(bytes)
    }

    pub(super) fn nodes(&self) -> usize {
        self.client.map().active_nodes().count()
    }

    pub(super) fn are_all_up(&self) -> bool {
        self.client.admin().connected_nodes().len() == self.nodes()
    }

    /// The number of copies of every row.
    pub(super) const fn copies(&self) -> usize {
        self.copies
    }

    /// The running processes of the nodes that this run has started.
    pub(super) fn processes(&self) -> Vec<(NodeId, u32)> {
        let members = self.own.iter().flat_map(|own| &own.cluster.members);
        members.filter_map(|member| Some((member.id, member.pid()?))).collect()
    }

    /// The nodes that this run has started, and the target of faults: the last node, which is not
    /// the leader.
    pub(super) fn victim(&mut self) -> Result<(&mut ChildCluster, NodeId), Fail> {
        let own = self.own.as_mut();
        let found = own.and_then(|own| {
            let id = own.cluster.members.last()?.id;
            Some((&mut own.cluster, id))
        });
        found.ok_or_else(|| Fail::failed("no node was started"))
    }

    /// The totals of all hint queues.
    pub(super) async fn hints(client: &Client) -> Result<ClusterHintTotals, Fail> {
        let report = client.admin().cluster_status(STATUS_TIMEOUT).await?;
        if report.meta_index < client.map().index {
            return Err(Fail::failed(format!("node {} has not caught up", report.node)));
        }
        let mut hints = ClusterHintTotals::default();
        for (node, report) in report.members {
            let report = report.map_err(|why| Fail::failed(format!("node {node}: {why}")))?;
            for QueueStatus { accepted, delivered, pending, .. } in report.status.queues {
                hints.accepted += accepted;
                hints.delivered += delivered;
                hints.pending += pending;
            }
        }
        Ok(hints)
    }

    /// Stops the nodes that this run has started, and discards the rows.
    pub(super) async fn end(self) -> Result<(), Fail> {
        let dropped = if self.own.is_some() { Ok(()) } else { self.drop_database().await };
        self.client.close().await;
        if let Some(mut own) = self.own {
            own.cluster.stop().await?;
        }
        dropped
    }

    async fn drop_database(&self) -> Result<(), Fail> {
        let name = &self.database;
        match self.client.admin().change_metadata(Change::DropDatabase { name: name.clone() }).await
        {
            // The database does not exist if its creation has failed.
            Err(error) if self.client.map().database_named(name).is_some() => {
                Err(Fail::from(error)
                    .map_facts(|facts| format!("the database {name} was not dropped: {facts}"))
                    .help(format!("run 'quorate db drop {}'", shell::operand(name))))
            }
            _ => Ok(()),
        }
    }
}

/// Hints of all nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClusterHintTotals {
    pub(super) accepted: u64,
    pub(super) delivered: u64,
    pub(super) pending: u64,
}
