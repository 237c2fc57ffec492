//! Makes a damaged data directory usable for a start, without giving up its shards, journal or
//! hints.
//!
//! Invariants: a directory that has belonged to a cluster never founds one. A node that is the only
//! voter by its metadata first asks whether the cluster has grown. A lost identity is rebuilt from
//! the metadata. If the metadata is lost too, the node joins under a new id. Lost metadata that
//! [`super::metadata_copy`] has not restored is replaced by an empty store that records the loss,
//! and the node then neither votes nor leads until it has the log back
//! ([`crate::members::catch_up`]). A crash at any moment leaves a directory that the next start
//! treats in the same way.

use std::{fs, io, sync::Arc};

use quorate_protocol::{
    code::Close,
    id::{ClusterId, NodeId},
};
use quorate_transport::connection::Dialer;
use tokio::{task::JoinSet, time::timeout};

use super::{NodeEnv, StartError, bootstrap::ask, succession::put_aside};
use crate::{
    config::NodeConfig,
    data::{DataDir, DataError, NodeIdentity},
    disk::{Disk, Open},
    members::cluster_file::ClusterFile,
    meta::{self, Intact, MetaError, StoreError, Stored},
    segment::{
        header::{Header, Kind, Parsed},
        name,
    },
    shard::EnvError,
};

/// The directory that keeps the last metadata that could not be used.
pub(super) const DAMAGED_META_DIR: &str = "meta.damaged";

/// Reads all the metadata of a directory, to check that it is intact.
pub(super) fn inspect(data: &DataDir) -> Result<Stored, StartError> {
    meta::inspect(&data.join("meta")).map_err(|error| match error {
        StoreError::Env(error @ EnvError::Unreadable { .. }) => StartError::LostMetadata(error),
        error => MetaError::from(error).into(),
    })
}

/// The identity of a directory for the node `name` of `cluster`: as it was stored, rebuilt, or new.
pub(super) fn identity(
    data: &DataDir,
    world: &NodeEnv,
    cluster: &str,
    name: &str,
) -> Result<NodeIdentity, StartError> {
    let why = match data.identity(cluster, name) {
        Ok(Some(identity)) => return Ok(identity),
        Ok(None) => "it is missing".to_owned(),
        Err(DataError::Damaged { reason, .. }) => reason,
        Err(error) => return Err(error.into()),
    };

    let stored = inspect(data)?;
    let journal = journal_owner(data, &*world.disk)?;
    if let Stored::Intact(intact) = &stored
        && let Some(own) = intact.map.node(intact.node)
    {
        tracing::warn!("identity.json cannot be used ({why}); it is rebuilt from the metadata");
        let identity = NodeIdentity::of_member(&intact.map, own, journal);
        data.check_owner(&identity, cluster, name)?;
        data.save_identity(&identity)?;
        return Ok(identity);
    }

    let identity = NodeIdentity::new(cluster.to_owned(), name.to_owned(), world.env.next_u128());
    let has_shards = fs::read_dir(data.join("shards")).is_ok_and(|mut all| {
        all.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == "reserve"))
    });
    if journal.is_none() && !has_shards && matches!(stored, Stored::Nothing) {
        return Ok(identity);
    }

    tracing::warn!(
        "identity.json cannot be used ({why}), and the metadata cannot replace it; the node keeps \
         its data and joins its cluster under a new id"
    );
    Ok(identity.rejoining(journal))
}

/// The node id in the segments of the journal, if it has any.
fn journal_owner(data: &DataDir, disk: &dyn Disk) -> Result<Option<NodeId>, DataError> {
    let directory = data.join("journal");
    let find = || {
        let entries = match disk.read_directory(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };
        for entry in entries.iter().filter(|entry| name::parse(&entry.name).is_some()) {
            let file = disk.open(&directory.join(&entry.name), Open::Read)?;
            if let Parsed::Header(Header { kind: Kind::Journal, owner, .. }) = Header::read(&*file)?
            {
                return Ok(Some(NodeId(owner)));
            }
        }
        Ok(None)
    };
    find().map_err(|error| data.failed(error))
}

/// Moves metadata that this node cannot use out of the way. Returns whether the node has lost a log
/// or a vote that the cluster may rely on.
pub(super) async fn metadata(
    config: &NodeConfig,
    data: &DataDir,
    identity: &NodeIdentity,
    dialer: &Arc<Dialer>,
) -> Result<bool, StartError> {
    let why = match inspect(data)? {
        Stored::Nothing if identity.fresh => return Ok(false),
        Stored::Nothing => {
            tracing::error!(
                "the metadata of this node is gone; it will be restored from the other members"
            );
            return Ok(true);
        }
        Stored::Damaged(what) => format!("is damaged ({what})"),
        Stored::Intact(stored) if stored.node != identity.node => {
            format!("belongs to node id {}, not {}", stored.node, identity.node)
        }
        Stored::Intact(stored) if is_of_another_cluster(&stored, identity) => {
            "is that of another cluster".to_owned()
        }
        Stored::Intact(stored) if has_grown(config, identity, &stored, dialer).await => {
            "is an old copy from before the other members joined".to_owned()
        }
        Stored::Intact(_) => return Ok(false),
    };

    tracing::error!(
        "the metadata of this node {why}; the node keeps it as {DAMAGED_META_DIR}, and restores \
         it from the other members"
    );
    put_aside(&data.join("meta"), &data.join(DAMAGED_META_DIR))
        .map_err(|error| data.failed(error))?;
    Ok(!identity.fresh)
}

/// Whether the stored metadata belongs to another cluster than the identity does.
///
/// Two cases do not count: a node that recovers a cluster begins with the metadata of the lost one,
/// and the map of a node that catches up with a recovered cluster has no cluster id yet.
fn is_of_another_cluster(stored: &Intact, identity: &NodeIdentity) -> bool {
    identity.succession.is_none()
        && ![ClusterId(0), identity.cluster()].contains(&stored.map.cluster)
}

/// Whether this node is the only voter by its metadata, although its cluster has continued with
/// members that this metadata does not know. The node would lead without asking any peer, so it
/// first asks the unknown members that its cluster file names.
async fn has_grown(
    config: &NodeConfig,
    identity: &NodeIdentity,
    stored: &Intact,
    dialer: &Arc<Dialer>,
) -> bool {
    let remembered = ClusterFile::of_node(config, identity).filter(|_| stored.votes_alone);
    let mut asked = JoinSet::new();
    for member in remembered.iter().flat_map(|file| &file.members) {
        if stored.map.nodes.iter().all(|known| known.name != member.name) {
            asked.spawn(ask(Arc::clone(dialer), member.addr.clone()));
        }
    }
    let is_ahead = async {
        while let Some(Ok(connection)) = asked.join_next().await {
            let welcome = connection.welcome();
            connection.close(Close::Done, "");
            if welcome.cluster == identity.cluster() && welcome.meta_index > stored.map.index {
                return true;
            }
        }
        false
    };
    timeout(config.found_after(), is_ahead).await.unwrap_or(false)
}
