//! A cluster inside a test: real nodes on free ports of this machine, and nothing to set up.
//!
//! ```ignore
//! #[tokio::test]
//! async fn orders_are_stored_while_a_node_is_down() -> Result<(), Box<dyn std::error::Error>> {
//!     let cluster = quorate_node::testing::start(3).await?;
//!     let client = quorate_client::Client::builder()
//!         .seeds(cluster.seeds())
//!         .credentials(cluster.credentials())
//!         .connect()
//!         .await?;
//!     // ... use the client as the application does, then take a node away ...
//!     cluster.stop(2).await?;
//!     // ... and see whether the application notices.
//!     Ok(())
//! }
//! ```
//!
//! The nodes are those of production, with smaller files. They run on threads of their own: a test may use any
//! runtime and block it, and a cluster in a `static` serves all tests of a process. Only a runtime with a paused clock
//! does not suit them, because they live in real time.
//!
//! Invariants: node 2 is called `n2` and has the id 2, and keeps its data and its address while it is down; what a
//! cluster has opened or written goes with it, also if the test panics, and after a killed process with the next
//! start of any cluster. Used by tests of applications; no node needs it, so it is behind the feature `testing`.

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
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use self::{directory::Directory, member::Member, threads::Threads};
use crate::{
    service::Core,
    start::{StartError, StartMode},
};

/// The cluster's name in its certificates.
const NAME: &str = "testing";
/// The client's name in its certificate.
const CLIENT: &str = "application";
/// How long the nodes may take to become one cluster, once all have started.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two looks at that.
const LOOK: Duration = Duration::from_millis(2);

/// Why a cluster for tests did not do what it was told. `Debug` prints the same sentence, because tests unwrap.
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
    /// There is no directory for the nodes' files.
    #[error(
        "cannot make a directory in {}: {source}; set TMPDIR to a directory that this user may write to", parent.display()
    )]
    Folder {
        /// The directory in which it was to be made.
        parent: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// There are no certificates.
    #[error("cannot make certificates: {0}")]
    Certificates(#[from] IssueError),
    /// A node did not start.
    #[error("node {node} did not start: {source}")]
    Node {
        /// Its number.
        node: u64,
        /// Why.
        source: Box<StartError>,
    },
    /// All nodes run, and are not one cluster in time.
    #[error(
        "the nodes were no cluster after {START_TIMEOUT:?}: {reason}; if this machine is busy, run fewer tests at once \
         (cargo test -- --test-threads 1)"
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
    /// Goes first: the nodes have files in the directory.
    threads: Threads,
    members: Vec<Arc<Member>>,
    credentials: Credentials,
    certificates: PathBuf,
    _directory: Directory,
}

/// Starts so many nodes, and returns when they are one cluster: each has a vote on metadata and knows the others, so
/// that a database with a copy on every node can be made at once, and any minority of the nodes be stopped.
///
/// # Errors
/// See [`ClusterError`]; each says what to do.
pub async fn start(nodes: u64) -> Result<Cluster, ClusterError> {
    if nodes == 0 {
        return Err(ClusterError::NoNodes);
    }
    let threads = Threads::start()?;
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

    /// The directory of a certificate with every role, for applications that are told where theirs is.
    #[must_use]
    pub fn certificates(&self) -> &Path {
        &self.certificates
    }

    /// `QUORATE_CONNECT` and `QUORATE_CERTS`, for programs that a test starts: `command.envs(cluster.env())`.
    #[must_use]
    pub fn env(&self) -> [(&'static str, OsString); 2] {
        let certificates = self.certificates.clone().into_os_string();
        [("QUORATE_CONNECT", self.seeds().join(",").into()), ("QUORATE_CERTS", certificates)]
    }

    /// Stops a node as an operator would: it lets another one lead, finishes its requests and says goodbye. Returns
    /// when it has. A node that is down stays so.
    ///
    /// # Errors
    /// [`ClusterError::NoSuchNode`].
    pub async fn stop(&self, node: u64) -> Result<(), ClusterError> {
        let member = self.member(node)?;
        Ok(self.threads.run(async move { member.stop().await }).await?)
    }

    /// Takes a node away from one moment to the next, as `kill -9` or a pulled plug would: clients and other nodes
    /// have to find out by themselves.
    ///
    /// # Errors
    /// [`ClusterError::NoSuchNode`].
    pub async fn kill(&self, node: u64) -> Result<(), ClusterError> {
        let member = self.member(node)?;
        Ok(self.threads.run(async move { member.kill().await }).await??)
    }

    /// Starts a node again, with its data and where it was, and returns when it answers. One that was killed may take
    /// some seconds. A node that runs goes on. Clients find it by themselves, within seconds: wait for that before
    /// taking away another node that they need.
    ///
    /// # Errors
    /// [`ClusterError::NoSuchNode`], or why it did not start.
    pub async fn start(&self, node: u64) -> Result<(), ClusterError> {
        let member = self.member(node)?;
        self.threads.run(async move { member.start(StartMode::Restart).await.map(drop) }).await?
    }

    fn member(&self, node: u64) -> Result<Arc<Member>, ClusterError> {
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

/// Who takes part.
struct Identities {
    members: Vec<Member>,
    credentials: Credentials,
    certificates: PathBuf,
}

/// Makes a directory, and certificates for all nodes and a client.
fn identities(nodes: u64) -> Result<(Directory, Identities), ClusterError> {
    let directory = Directory::new()?;
    let now = UnixTime::now();
    let authority = Authority::ephemeral(NAME, Config::default(), now)?;
    let members = (1..=nodes).map(|number| {
        let name = format!("n{number}");
        let credentials = authority.issue_node_in_memory(&name, &["127.0.0.1".to_owned()], now)?;
        Ok(Member::new(number, directory.path().join(name), credentials))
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
    Ok((directory, Identities { members, credentials, certificates }))
}

/// Has the first node make the cluster and the others join it, and returns when they are one.
async fn found(members: Vec<Arc<Member>>) -> Result<(), ClusterError> {
    let mut members = members.into_iter();
    let first = members.next().ok_or(ClusterError::NoNodes)?;
    let founder = first.start(StartMode::Bootstrap).await?;
    let seeds: Vec<String> = first.addr().iter().map(ToString::to_string).collect();
    let mut map = founder.cx.meta.watch();
    let (mut cores, mut joining) = (vec![founder], JoinSet::new());
    for (count, member) in (2..).zip(members) {
        let mode = StartMode::Join(seeds.clone());
        joining.spawn(async move { member.start(mode).await });
        // Ids are given in the order of joining. The next node need not wait for all that this one opens then.
        while map.borrow_and_update().nodes.len() < count {
            tokio::select! {
                Some(joined) = joining.join_next() => cores.push(joined.map_err(io::Error::from)??),
                // The founder is kept, so its map goes on.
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
        sleep(LOOK).await;
    }
    Ok(())
}

/// What the nodes lack to be one cluster.
fn missing(cores: &[Arc<Core>]) -> Option<String> {
    let Some(leader) = cores.iter().find(|core| core.cx.meta.leads().is_some()) else {
        return Some("no node leads".to_owned());
    };
    if let Some(node) = leader.cx.meta.unsettled().first() {
        return Some(format!("node {node} has no vote yet"));
    }
    let index = leader.cx.meta.map().index;
    let behind = cores.iter().find(|core| core.cx.routing.index() < index)?;
    Some(format!("node {} does not know all others yet", behind.cx.node))
}
