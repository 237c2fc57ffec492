//! How a node goes over to the cluster that goes on with its own, or to a new id in the same cluster.
//!
//! A cluster that was recovered from a lost majority has another id ([`quorate_protocol::succession`]).
//! Whoever has the old one hears of it from the first member that it meets. Who gets a new id, and why, is decided in
//! [`crate::members::new_id`]. Invariants: what is to be done is
//! written down first, from then on this node answers no requests, and its next start does it; its metadata
//! is taken anew, since its log is another history, and the old one is put aside; its shards, journal and hints
//! stay. A crash at any moment of it changes nothing.

use std::{fs, io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use quorate_protocol::{
    id::{ClusterId, NodeId},
    succession::Kin,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    Node,
    core::Core,
    data::{DataDir, DataError, Identity},
    members::disowned,
    meta::{Meta, Stored},
    start::{StartError, salvage},
};

/// Before what could not be written down is tried again.
const PAUSE: Duration = Duration::from_secs(1);
/// The folder of metadata that a node has had in clusters before.
pub(crate) const FORMER: &str = "former";

/// What the next start of a node has to do first; a part of `identity.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Succession {
    /// The cluster to belong to, in hexadecimal.
    cluster: String,
    /// Whether it goes on with this node's metadata; else that is taken anew.
    recovers: bool,
    /// The node's id there.
    node: NodeId,
    /// Whether the folder is an old copy: its metadata has forgotten a vote, and goes.
    #[serde(default)]
    is_old: bool,
}

impl Succession {
    fn to(cluster: ClusterId, node: NodeId) -> Self {
        Self { cluster: format!("{:032x}", cluster.0), recovers: false, node, is_old: false }
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId(u128::from_str_radix(&self.cluster, 16).unwrap_or(0))
    }
}

impl Core {
    /// Writes down that this node goes on alone, as the first of this cluster, and stops answering.
    pub(crate) fn found_anew(&self, cluster: ClusterId) -> Result<(), DataError> {
        self.outlive(Succession { recovers: true, ..Succession::to(cluster, self.node) })
    }

    /// Writes down that this node belongs to that cluster, under that id, and stops answering.
    pub(crate) fn go_over(&self, cluster: ClusterId, node: NodeId) -> Result<(), DataError> {
        self.outlive(Succession::to(cluster, node))
    }

    /// Writes down that this node belongs to a predecessor again, which has a node at `addr`, and stops answering.
    pub(crate) fn go_back(&self, cluster: ClusterId, addr: SocketAddr) -> Result<(), DataError> {
        self.go_over(cluster, self.node)?;
        self.data.update_identity(|identity| identity.members.push(addr.to_string()))
    }

    /// Writes down that this folder, an old copy, is that of another node of the same cluster, and stops answering.
    pub(crate) fn go_on_as(&self, node: NodeId) -> Result<(), DataError> {
        self.outlive(Succession { is_old: true, ..Succession::to(self.cluster, node) })
    }

    fn outlive(&self, succession: Succession) -> Result<(), DataError> {
        // A node that was replaced has its newest map from a peer, not from its log.
        let map = &self.directory.current().map;
        let others = map.active_nodes().filter(|other| other.id != self.node);
        let others: Vec<String> = others.map(|other| other.addr.clone()).collect();
        self.data.update_identity(|identity| {
            identity.succession = Some(succession);
            if !others.is_empty() {
                identity.members = others;
            }
        })?;
        self.outlived.send_replace(true);
        Ok(())
    }

    /// Whether this node has to start anew before it answers anything.
    pub(crate) fn is_outlived(&self) -> bool {
        *self.outlived.borrow()
    }
}

impl Node {
    /// Waits until this node's cluster goes on as another one, or the node under another id, since its folder was put
    /// back from an old copy: then shut the node down and start it again, as a member that it is, on the same files and
    /// at the same address. It answers nothing before.
    pub async fn outlived(&self) {
        let mut outlived = self.core.outlived.subscribe();
        // The sender is in the core, so it cannot be gone.
        let _ = outlived.wait_for(|outlived| *outlived).await;
    }
}

/// Follows the first cluster that this node hears of and that goes on with its own, unless a former member has
/// founded it ([`disowned`]).
pub(crate) async fn watch(core: Arc<Core>) {
    let mut told = core.pool.dialer().successor();
    let is_rightful = |told: &Option<ClusterId>| {
        told.is_some_and(|cluster| disowned::founder(&core.meta.map(), cluster).is_none())
    };
    let Ok(Some(cluster)) = told.wait_for(is_rightful).await.map(|told| *told) else { return };
    while !core.is_outlived() {
        match core.go_over(cluster, core.node) {
            Ok(()) => tracing::warn!(
                "this node's cluster has lost its majority and was recovered as {:032x}: the node joins that \
                 one, with all data that it has",
                cluster.0
            ),
            Err(error) => {
                tracing::error!(%error, "this node cannot go over to its recovered cluster yet");
                sleep(PAUSE).await;
            }
        }
    }
}

/// Does what the last life of this node has written down, apart from what needs its metadata.
pub(crate) fn begin(data: &DataDir, identity: &mut Identity) -> Result<(), StartError> {
    let Some(succession) = identity.succession.clone() else { return Ok(()) };
    if succession.recovers && !matches!(salvage::inspect(data)?, Stored::Intact(_)) {
        // Nobody has heard of the new cluster yet, and it would begin with nothing.
        identity.succession = None;
        return Ok(data.save_identity(identity)?);
    }
    let former = identity.cluster();
    identity.founder = false;
    if succession.is_old {
        match fs::remove_dir_all(data.join("meta")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(data.failed(error).into());
            }
            _ => {}
        }
        identity.take_next_instance();
        identity.succession = None;
    } else if !succession.recovers {
        let aside = data.join(FORMER).join(format!("{:032x}-{}", former.0, identity.node));
        put_aside(&data.join("meta"), &aside).map_err(|source| data.failed(source))?;
        identity.succession = None;
    }
    identity.set_member(succession.cluster(), succession.node);
    // A node that goes back has voted there before.
    identity.fresh = !succession.recovers && former.kin(succession.cluster()) != Kin::Predecessor;
    // Metadata that goes on does so first.
    if succession.recovers { Ok(()) } else { Ok(data.save_identity(identity)?) }
}

/// Does the rest: this node's metadata goes on, if it is the one to do so.
pub(crate) async fn complete(
    data: &DataDir,
    meta: &Meta,
    identity: &Identity,
) -> Result<(), StartError> {
    if identity.succession.is_none() {
        return Ok(());
    }
    meta.succeed(identity.cluster(), identity.node).await?;
    let mut done = identity.clone();
    done.succession = None;
    Ok(data.save_identity(&done)?)
}

/// Moves a folder, unless that was done before a crash. It replaces one that was moved there earlier.
pub(crate) fn put_aside(from: &Path, to: &Path) -> io::Result<()> {
    if !from.exists() {
        return Ok(());
    }
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    let sync = |folder: Option<&Path>| folder.map_or(Ok(()), |it| fs::File::open(it)?.sync_all());
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::rename(from, to)?;
    sync(to.parent())?;
    sync(from.parent())
}
