//! Carries out a succession that the last run recorded: the node continues in another cluster, or
//! under a new id.
//!
//! Invariants: shards, journal and hints stay. The old metadata is moved away or deleted, because
//! its log belongs to another history. A crash at any moment leaves a directory in which the next
//! start repeats the same steps.

use std::{fs, io, path::Path};

use quorate_protocol::succession::Kin;

use super::{StartError, metadata_copy, salvage};
use crate::{
    data::{DataDir, NodeIdentity},
    disk::{self, SystemDisk},
    members::succession::FORMER_META_DIR,
    meta::{Meta, Stored},
};

/// Carries out the recorded succession, except for the step that needs open metadata.
pub(super) fn begin(data: &DataDir, identity: &mut NodeIdentity) -> Result<(), StartError> {
    let Some(succession) = identity.succession.clone() else { return Ok(()) };
    if succession.recovers && !matches!(salvage::inspect(data)?, Stored::Intact(_)) {
        // Abandon the recovery, because the new cluster would begin without metadata. No peer has
        // heard of it yet.
        identity.succession = None;
        return Ok(data.save_identity(identity)?);
    }

    // An old copy deletes its metadata, a node that follows another cluster moves it aside, and the
    // founder of a recovered cluster keeps it.
    let former = identity.cluster();
    identity.founder = false;
    if succession.is_old || !succession.recovers {
        metadata_copy::remove(data)?;
    }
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
        let aside = data.join(FORMER_META_DIR).join(format!("{:032x}-{}", former.0, identity.node));
        put_aside(&data.join("meta"), &aside).map_err(|source| data.failed(source))?;
        identity.succession = None;
    }

    identity.set_member(succession.cluster(), succession.node);
    // A node that returns to a predecessor has voted there before.
    identity.fresh = !succession.recovers && former.kin(succession.cluster()) != Kin::Predecessor;
    // A founder saves its identity only after its metadata has changed, in `complete`.
    if succession.recovers { Ok(()) } else { Ok(data.save_identity(identity)?) }
}

/// Turns this node's metadata into that of the successor cluster, if this node founds it.
pub(super) async fn complete(
    data: &DataDir,
    meta: &Meta,
    identity: &NodeIdentity,
) -> Result<(), StartError> {
    if identity.succession.is_none() {
        return Ok(());
    }
    meta.succeed(identity.cluster(), identity.node).await?;
    let mut done = identity.clone();
    done.succession = None;
    Ok(data.save_identity(&done)?)
}

/// Moves a directory, unless that was done before a crash. It replaces one that was moved there
/// earlier.
pub(super) fn put_aside(from: &Path, to: &Path) -> io::Result<()> {
    if !from.exists() {
        return Ok(());
    }
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    disk::rename(&SystemDisk, from, to)
}
