//! Images of the disks of simulated nodes, and damage to those disks.
//!
//! Invariant: a simulated node touches its files only between two waits of its thread, so an image
//! of a running node is one of a single moment, like the backup of a frozen process.

use std::{fs, sync::Arc};

use quorate_protocol::id::NodeId;
use quorate_segment::disk::{FaultDisk, Keep, MemoryDisk};
use tempfile::TempDir;

use super::{Cluster, directory};
use crate::harness::damage::{Harm, copy};

/// A node's disks at one moment.
pub struct Image {
    /// Its durable files.
    pub memory: MemoryDisk,
    files: TempDir,
}

impl Image {
    /// Disks without any file.
    #[must_use]
    pub fn empty() -> Self {
        Self { memory: MemoryDisk::new(), files: directory(true) }
    }
}

impl Cluster {
    /// Everything that a simulated node has on its disks.
    #[must_use]
    pub fn image(&self, id: NodeId) -> Image {
        let member = &self.members[&id];
        let files = directory(true);
        copy(&member.data, files.path());
        Image { memory: member.memory.crash(Keep::All), files }
    }

    /// Gives a simulated node that is down the disks of an image, which stays as it is.
    pub fn restore(&mut self, id: NodeId, image: &Image) {
        let member = self.members.get_mut(&id).unwrap();
        assert!(member.running.is_none(), "node {id} uses its disk");
        fs::remove_dir_all(&member.data).unwrap();
        copy(image.files.path(), &member.data);
        member.memory = image.memory.crash(Keep::All);
        member.disk = FaultDisk::new(Arc::new(member.memory.clone()));
    }

    /// Restores an image on a simulated node that was stopped or has crashed. Its next start finds
    /// an old copy of its directory, and may give the node a new id.
    pub async fn put_back(&mut self, id: NodeId, image: &Image) {
        self.bury(id).await;
        self.restore(id, image);
        self.members.get_mut(&id).unwrap().was_put_back = true;
    }

    /// Damages a file of a simulated node that was stopped or has crashed, and says how. The node
    /// may come back under another id.
    pub async fn harm(&mut self, id: NodeId, harm: Harm) -> String {
        self.bury(id).await;
        let member = self.members.get_mut(&id).unwrap();
        assert!(member.running.is_none(), "node {id} uses its disk");
        member.was_put_back = true;
        harm.apply(&member.data, &member.memory)
    }
}
