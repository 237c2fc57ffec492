//! A cluster inside a test: real nodes on free ports of this machine, and nothing to set up.
//!
//! ```no_run
//! # async fn test() -> Result<(), quorate_node::testing::ClusterError> {
//! let cluster = quorate_node::testing::start(3).await?;
//! // Give these to `Client::builder()`, and use the client as the application does.
//! let seeds = cluster.seeds();
//! let credentials = cluster.credentials();
//! // Then take a node away, and see whether the application notices.
//! cluster.stop(2).await?;
//! # Ok(())
//! # }
//! ```
//!
//! `client/examples/unit_test.rs` has a whole test.
//!
//! The nodes are those of production, with smaller files. They run on threads of their own: a test
//! may use any runtime and block it, and a cluster in a `static` serves all tests of a process.
//! Only a runtime with a paused clock does not suit them, because they live in real time.
//!
//! Invariants: node 2 is called `n2` and has the id 2, and keeps its data and its address while it
//! is down. Everything that a cluster has opened or written is removed when it is dropped, even if
//! the test panics. After a killed process, the next start of any cluster removes it.
//!
//! This module is for the tests of applications. No node needs it, so it is behind the feature
//! `testing`.

mod directory;
mod member;
mod threads;

use std::{
    ffi::OsString,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_certs::{Authority, Config, Credentials, Existing, IssueError, Role, Roles, UnixTime};
use quorate_protocol::boxed;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use self::{directory::LockedTempDir, member::TestMember, threads::ClusterRuntime};
use crate::{
    service::NodeServices,
    start::{StartError, StartMode},
};

/// The cluster's name in its certificates.
const NAME: &str = "testing";
/// The client's name in its certificate.
const CLIENT: &str = "application";
/// How long the nodes may take to become one cluster, once all have started.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How often that is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Why a cluster for tests did not do what it was told. `Debug` prints the same sentence, because
/// tests unwrap.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// A cluster without nodes was asked for.
    #[error("a cluster needs a node: start(1), or start(3) to be able to lose one")]
    NoNodes,
    /// The cluster has no such node.
    #[error("there is no node {node} in this cluster; its nodes are 1 to {nodes}")]
    NoSuchNode {
        /// The number that was given.
        node: u64,
        /// How many nodes there are.
        nodes: u64,
    },
    /// The directory for the nodes' files cannot be created.
    #[error(
        "cannot make a directory in {}: {source}; set TMPDIR to a directory that this user may write to", parent.display()
    )]
    Folder {
        /// The directory in which it was to be made.
        parent: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The certificates cannot be created.
    #[error("cannot make certificates: {0}")]
    Certificates(#[from] IssueError),
    /// A node did not start.
    #[error("node {node} did not start: {source}")]
    Node {
        /// The node's number.
        node: u64,
        /// The reason.
        source: Box<StartError>,
    },
    /// All nodes run, but did not become one cluster in time.
    #[error(
        "the nodes had not formed a cluster after {START_TIMEOUT:?}: {reason}; if this machine \
         is busy, run fewer tests at once (cargo test -- --test-threads 1)"
    )]
    NotReady {
        /// What was missing last.
        reason: String,
    },
    /// The threads of the nodes could not be started, or one has panicked.
    #[error("the threads of the cluster failed: {0}")]
    Threads(#[from] io::Error),
}

impl fmt::Debug for ClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A running cluster. Dropping it ends the nodes at once and removes their files.
pub struct Cluster {
    /// This field is dropped first, because the nodes have files in the directory.
    threads: ClusterRuntime,
    members: Vec<Arc<TestMember>>,
    credentials: Credentials,
    certificates: PathBuf,
    _directory: LockedTempDir,
}

/// Starts this many nodes, and returns when they are one cluster. Each node then votes on metadata
/// and knows the others. So a test can at once create a database with a copy on every node, and
/// stop any minority of the nodes.
///
/// # Errors
/// See [`ClusterError`]; each says what to do.
#[boxed]
pub async fn start(nodes: u64) -> Result<Cluster, ClusterError> {
    if nodes == 0 {
        return Err(ClusterError::NoNodes);
    }

    crate::platform::prepare_test_process();
    let threads = ClusterRuntime::start()?;
    let (directory, identities) = threads.run(async move { identities(nodes) }).await??;
    let cluster = Cluster {
        threads,
        members: identities.members.into_iter().map(Arc::new).collect(),
        credentials: identities.credentials,
        certificates: identities.certificates,
        _directory: directory,
    };
    cluster.threads.run(found(cluster.members.clone())).await??;
    Ok(cluster)
}

impl Cluster {
    /// The addresses of all nodes, those that are down included: for `ClientBuilder::seeds`.
    #[must_use]
    pub fn seeds(&self) -> Vec<String> {
        let addrs = self.members.iter().filter_map(|member| member.addr());
        addrs.map(|addr| addr.to_string()).collect()
    }

    /// A client's identity with every role: for `ClientBuilder::credentials`.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        self.credentials.clone()
    }

    /// The directory of a certificate with every role, for applications that are told where theirs
    /// is.
    #[must_use]
    pub fn certificates(&self) -> &Path {
        &self.certificates
    }

    /// `QUORATE_CONNECT` and `QUORATE_CERTS`, for programs that a test starts:
    /// `command.envs(cluster.env())`.
    #[must_use]
    pub fn env(&self) -> [(&'static str, OsString); 2] {
        let certificates = self.certificates.clone().into_os_string();
        [("QUORATE_CONNECT", self.seeds().join(",").into()), ("QUORATE_CERTS", certificates)]
    }

    /// Stops a node as an operator would: it hands over the lead, finishes its requests and closes
    /// its connections. The call returns when the node has stopped. A node that is down stays down.
    ///
    /// # Errors
    /// [`ClusterError::NoSuchNode`].
    #[boxed]
    pub async fn stop(&self, node: u64) -> Result<(), ClusterError> {
        let member = self.member(node)?;
        Ok(self.threads.run(async move { member.stop().await }).await?)
    }

    /// Takes a node away from one moment to the next, as `kill -9` or a pulled plug would: clients
    /// and other nodes have to find out by themselves.
    ///
    /// # Errors
    /// [`ClusterError::NoSuchNode`].
    #[boxed]
    pub async fn kill(&self, node: u64) -> Result<(), ClusterError> {
        let member = self.member(node)?;
        Ok(self.threads.run(async move { member.kill().await }).await??)
    }

    /// Starts a node again, with its data and at its address, and returns when it answers. A killed
    /// node may take some seconds. A running node is left alone. Clients reconnect by themselves
    /// within seconds; wait for that before you stop another node that they need.
    ///
    /// # Errors
    /// [`ClusterError::NoSuchNode`], or the reason why the node did not start.
    #[boxed]
    pub async fn start(&self, node: u64) -> Result<(), ClusterError> {
        let member = self.member(node)?;
        self.threads.run(async move { member.start(StartMode::Restart).await.map(drop) }).await?
    }

    fn member(&self, node: u64) -> Result<Arc<TestMember>, ClusterError> {
        let found = self.members.iter().find(|member| member.number() == node);
        let nodes = self.members.len() as u64;
        found.cloned().ok_or(ClusterError::NoSuchNode { node, nodes })
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("seeds", &self.seeds()).finish_non_exhaustive()
    }
}

/// The nodes and the client of a cluster.
struct TestIdentities {
    members: Vec<TestMember>,
    credentials: Credentials,
    certificates: PathBuf,
}

/// Makes a directory, and certificates for all nodes and a client.
fn identities(nodes: u64) -> Result<(LockedTempDir, TestIdentities), ClusterError> {
    let directory = LockedTempDir::new()?;
    let now = UnixTime::now();
    let authority = Authority::ephemeral(NAME, Config::default(), now)?;
    let members = (1..=nodes).map(|number| {
        let name = format!("n{number}");
        let credentials = authority.issue_node_in_memory(&name, &["127.0.0.1".to_owned()], now)?;
        Ok(TestMember::new(number, directory.path().join(name), credentials))
    });
    let members = members.collect::<Result<_, IssueError>>()?;
    let roles: Roles = Role::GRANTABLE.into_iter().collect();
    let certificates = authority.issue_client(
        &directory.path().join("pki"),
        CLIENT,
        roles,
        now,
        Existing::Refuse,
    )?;
    let credentials = authority.issue_client_in_memory(CLIENT, roles, now)?;
    Ok((directory, TestIdentities { members, credentials, certificates }))
}

/// Lets the first node found the cluster and the others join it. Returns when they are one cluster.
async fn found(members: Vec<Arc<TestMember>>) -> Result<(), ClusterError> {
    let mut members = members.into_iter();
    let first = members.next().ok_or(ClusterError::NoNodes)?;
    let founder = first.start(StartMode::Bootstrap).await?;
    let seeds: Vec<String> = first.addr().iter().map(ToString::to_string).collect();
    let mut map = founder.cx.meta.watch();
    let mut cores = vec![founder];

    let mut joining = JoinSet::new();
    for (count, member) in (2..).zip(members) {
        let mode = StartMode::Join(seeds.clone());
        joining.spawn(async move { member.start(mode).await });
        // Ids are given in the order of joining. The next node waits only for this node's id, and
        // not for its whole start.
        while map.borrow_and_update().nodes.len() < count {
            tokio::select! {
                Some(joined) = joining.join_next() => cores.push(joined.map_err(io::Error::from)??),
                // The founder is kept alive, so this channel stays open.
                _ = map.changed() => {}
            }
        }
    }

    while let Some(joined) = joining.join_next().await {
        cores.push(joined.map_err(io::Error::from)??);
    }

    let deadline = Instant::now() + START_TIMEOUT;
    while let Some(reason) = missing(&cores) {
        if Instant::now() >= deadline {
            return Err(ClusterError::NotReady { reason });
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The reason why the nodes are not one cluster yet, if there is one.
fn missing(cores: &[Arc<NodeServices>]) -> Option<String> {
    let Some(leader) = cores.iter().find(|services| services.cx.meta.leads().is_some()) else {
        return Some("no node leads".to_owned());
    };
    if let Some(node) = leader.cx.meta.unsettled().first() {
        return Some(format!("node {node} has no vote yet"));
    }
    let index = leader.cx.meta.map().index;
    let behind = cores.iter().find(|services| services.cx.routing.index() < index)?;
    Some(format!("node {} does not know all others yet", behind.cx.node))
}
