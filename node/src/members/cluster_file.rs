//! A small file that outlives the data directory and records which cluster this node belongs to.
//!
//! A node whose disk is lost restarts with its old command line. This file lists the members to
//! ask, so that a node with `--bootstrap` does not found a second cluster, and a node with `--join`
//! does not depend on the members that it first joined through. The file also has the node's last
//! id, so that the node recognises a data directory of an earlier id even while no member answers.
//! The file is stored beside the certificates unless `cluster_file` is set.
//!
//! Invariants: the file follows the map for as long as the node runs. A crash leaves the old file
//! or the new one. A node never fails because of this file.

use std::{collections::BTreeSet, fs, io, path::Path, sync::Arc, time::Duration};

use quorate_protocol::{
    id::{ClusterId, NodeId},
    map::ClusterMap,
    succession::Kin,
};
use serde::{Deserialize, Serialize};
use tokio::{task::spawn_blocking, time::sleep};

use super::ClusterMembership;
use crate::{
    config::NodeConfig,
    data::{NodeIdentity, checksummed_json},
    disk::{self, SystemDisk},
};

/// The name of the cluster file in a directory of certificates.
pub const NAME: &str = "cluster.json";
const FORMAT: u32 = 1;
const ABOUT_TEXT: &str = "Kept by this quorate node, so that it makes no second cluster if its data \
                     directory is lost. Without this file, it asks nobody before it makes one.";
/// How often the node checks that the file still exists, because directories of certificates get
/// replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterFile {
    about: String,
    format: u32,
    cluster_name: String,
    /// The name of the node that owns the file.
    node: String,
    /// The clusters that the node has belonged to, oldest first, in hexadecimal.
    clusters: Vec<String>,
    /// The node's last id in each of them.
    #[serde(default)]
    ids: Vec<NodeId>,
    /// The other members of the node's present cluster.
    pub(crate) members: Vec<RecordedMember>,
    /// Which of `clusters` is the present one. Releases up to 0.1.8 have not recorded it.
    #[serde(default)]
    present: Option<String>,
    /// The last addresses of the nodes that have left that cluster, or were removed or replaced.
    #[serde(default)]
    former_addresses: BTreeSet<String>,
}

/// Another node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedMember {
    pub(crate) name: String,
    pub(crate) addr: String,
}

/// Why the file cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterFileError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Damaged(#[from] serde_json::Error),
    #[error("format {0} is of a later version")]
    Format(u32),
}

impl ClusterFile {
    /// Reads the file. Returns `None` if it is missing or belongs to another node.
    pub(crate) fn read(
        path: &Path,
        cluster: &str,
        node: &str,
    ) -> Result<Option<Self>, ClusterFileError> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let file: Self = checksummed_json::decode(&bytes)?;
        if file.format > FORMAT {
            return Err(ClusterFileError::Format(file.format));
        }
        Ok((file.cluster_name == cluster && file.node == node).then_some(file))
    }

    /// The file of a node, if it has one that can be read.
    pub(crate) fn of_node(config: &NodeConfig, identity: &NodeIdentity) -> Option<Self> {
        Self::read(config.cluster_file.as_ref()?, &identity.cluster_name, &identity.name).ok()?
    }

    /// The file's content for this map. Returns `None` while the map does not have the node.
    fn of(map: &ClusterMap, node: NodeId, before: Option<&Self>) -> Option<Self> {
        let me = map.node(node)?;
        let mut clusters = before.map(|file| file.clusters.clone()).unwrap_or_default();
        let cluster = hex(map.cluster);
        if !clusters.contains(&cluster) {
            clusters.push(cluster.clone());
        }

        let mut ids = before.map(|file| file.ids.clone()).unwrap_or_default();
        ids.resize(clusters.len(), NodeId(0));
        // A data directory with an earlier id may run too, and must not lower the id.
        for (_, id) in clusters.iter().zip(&mut ids).filter(|(known, _)| **known == cluster) {
            *id = node.max(*id);
        }

        let others = map.nodes.iter().filter(|other| other.id != node && other.is_member());
        let members = others.map(|o| RecordedMember { name: o.name.clone(), addr: o.addr.clone() });
        let former = map.nodes.iter().filter(|other| !other.is_member());
        Some(Self {
            about: ABOUT_TEXT.to_owned(),
            format: FORMAT,
            cluster_name: map.name.clone(),
            node: me.name.clone(),
            clusters,
            ids,
            members: members.collect(),
            present: Some(cluster),
            former_addresses: former.map(|other| other.addr.clone()).collect(),
        })
    }

    /// Whether this is the node's present cluster, or is related to that one by a recovery.
    pub(crate) fn records(&self, cluster: ClusterId) -> bool {
        let recorded = self.present.as_ref().map_or(&self.clusters[..], std::slice::from_ref);
        let mut recorded = recorded.iter().filter_map(|id| u128::from_str_radix(id, 16).ok());
        recorded.any(|id| ClusterId(id).kin(cluster) != Kin::Stranger)
    }

    /// Whether this is the address of a present or a former member.
    pub(crate) fn knows(&self, address: &str) -> bool {
        self.members.iter().any(|member| member.addr == address)
            || self.former_addresses.contains(address)
    }

    /// Whether a later id has replaced `node` in this cluster.
    pub(crate) fn has_replaced(&self, node: NodeId, cluster: ClusterId) -> bool {
        let mut ids = self.clusters.iter().zip(&self.ids);
        ids.any(|(known, id)| *known == hex(cluster) && *id > node)
    }

    /// Whether `cluster` was created after `than`, as far as this node knows.
    pub(crate) fn is_later(&self, cluster: ClusterId, than: ClusterId) -> bool {
        let place = |cluster| self.clusters.iter().position(|known| *known == hex(cluster));
        matches!((place(cluster), place(than)), (Some(later), Some(earlier)) if later > earlier)
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        disk::replace(&SystemDisk, path, &checksummed_json::encode(self)?)
    }
}

fn hex(cluster: ClusterId) -> String {
    format!("{:032x}", cluster.0)
}

/// Keeps the file in line with the map for as long as the node runs.
pub(crate) async fn keep(membership: Arc<ClusterMembership>) {
    let Some(path) = membership.cx.config.cluster_file.clone() else { return };
    let mut watch = membership.cx.meta.watch();
    let mut warned = false;
    loop {
        let map = Arc::clone(&watch.borrow_and_update());
        let file = path.clone();
        let node = membership.cx.node;
        let updated = spawn_blocking(move || update(&file, &map, node)).await;
        if let (Ok(Err(error)), false) = (updated, warned) {
            warned = true;
            // Only a founder without the setting `members` depends on the file.
            if membership.second_cluster.founder && membership.cx.config.members.is_none() {
                warn_of_failed_write(&path, &error);
            }
        }
        tokio::select! {
            biased;
            changed = watch.changed() => if changed.is_err() { return },
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Rewrites the file if it does not match the map. This call blocks.
fn update(path: &Path, map: &ClusterMap, node: NodeId) -> io::Result<()> {
    let Some(me) = map.node(node) else { return Ok(()) };
    // An unreadable file is overwritten.
    let existing = ClusterFile::read(path, &map.name, &me.name).ok().flatten();
    match ClusterFile::of(map, node, existing.as_ref()) {
        // Compare bytes, so that a file which an earlier release wrote without a checksum is
        // rewritten too.
        Some(file) if fs::read(path).ok() != Some(checksummed_json::encode(&file)?) => {
            file.write(path)
        }
        _ => Ok(()),
    }
}

fn warn_of_failed_write(path: &Path, error: &io::Error) {
    tracing::warn!(
        %error,
        help = "start the node with --bootstrap --join and the addresses of other members, or set \
                cluster_file to a writable file on another disk than its data",
        "cannot write {}, so this node may create a second cluster if its data is lost",
        path.display()
    );
}

#[cfg(test)]
mod tests {
    use quorate_protocol::map::{Node, NodeState};

    use super::*;

    fn map(cluster: u128, states: &[NodeState]) -> ClusterMap {
        let nodes = states.iter().zip(1..).map(|(state, id)| Node {
            id: NodeId(id),
            name: format!("n{id}"),
            addr: format!("h{id}:1"),
            zone: None,
            state: *state,
            instance: 1,
        });
        let nodes = nodes.collect();
        let name = "prod".to_owned();
        ClusterMap { cluster: ClusterId(cluster), name, nodes, ..ClusterMap::default() }
    }

    #[test]
    fn it_records_the_present_cluster_through_recoveries_and_knows_former_members() {
        let [first, second] = [7 << 64, 3 << 64].map(ClusterId);
        let states = [NodeState::Active, NodeState::Active, NodeState::Removed];
        let mut file = None;
        for cluster in [first, second, first] {
            file = ClusterFile::of(&map(cluster.0, &states), NodeId(1), file.as_ref());
        }

        let mut file = file.unwrap();
        assert!(file.records(first) && file.records(first.successor(1, 1)));
        assert!(!file.records(second) && !file.records(ClusterId(0)));
        assert!(file.knows("h2:1") && file.knows("h3:1") && !file.knows("h4:1"));

        // The file of an earlier release may mean any of its clusters.
        file.present = None;
        assert!(file.records(first) && file.records(second) && !file.records(ClusterId(5 << 64)));
    }

    #[test]
    fn it_names_the_other_members_and_the_order_of_clusters() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(NAME);
        let read = || ClusterFile::read(&path, "prod", "n1").unwrap();
        assert_eq!(read(), None);
        let states = [NodeState::Active, NodeState::NonVoter, NodeState::Removed];
        update(&path, &map(7, &states), NodeId(1)).unwrap();
        let first = read().unwrap();
        let others: Vec<&str> = first.members.iter().map(|member| &member.addr[..]).collect();
        assert_eq!(others, ["h2:1"]);

        update(&path, &map(3, &states[..1]), NodeId(1)).unwrap();
        let second = read().unwrap();
        assert!(second.members.is_empty());
        let seven = ClusterId(7);
        let three = ClusterId(3);
        let other = ClusterId(5);
        assert!(second.is_later(three, seven) && !second.is_later(seven, three));
        assert!(!second.is_later(other, seven) && !second.is_later(seven, other));
        // The first one's disk is back.
        update(&path, &map(7, &states), NodeId(1)).unwrap();
        assert!(read().unwrap().is_later(three, seven));

        assert_eq!(ClusterFile::read(&path, "prod", "n2").unwrap(), None, "another node's");
        assert_eq!(ClusterFile::read(&path, "test", "n1").unwrap(), None, "another cluster's");
        // Its next id, and then the directory of the one before.
        assert!(!read().unwrap().has_replaced(NodeId(1), seven));
        let mut next = map(7, &states);
        next.nodes[1].name = "n1".to_owned();
        update(&path, &next, NodeId(2)).unwrap();
        for _ in 0..2 {
            let file = read().unwrap();
            assert!(file.has_replaced(NodeId(1), seven) && !file.has_replaced(NodeId(2), seven));
            assert!(!file.has_replaced(NodeId(1), three), "another cluster");
            update(&path, &map(7, &states), NodeId(1)).unwrap();
        }

        fs::write(&path, "{").unwrap();
        assert!(ClusterFile::read(&path, "prod", "n1").is_err());
        update(&path, &map(7, &states), NodeId(1)).unwrap();
        assert_eq!(read().unwrap().members, first.members);
    }
}
