//! The space that the files of shards take, as `du` counts it.
//!
//! Invariant: the size of a shard is remembered only while nothing writes to it and its runs stay
//! the same. So a node with thousands of finished shards looks only at the few that change.

use std::{fs, os::unix::fs::MetadataExt, path::Path, sync::Arc};

use quorate_protocol::boxed;

use super::slot::{RestingState, ShardStateSlot};
use crate::{ShardStore, StoreState, counters::ShardSize};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

impl ShardStore {
    /// Like [`Self::sizes`], with the bytes of all files of each shard. While the disk hangs, it
    /// returns the bytes of the shard's runs instead.
    #[boxed]
    pub async fn sizes_on_disk(&self) -> Vec<(ShardSize, u64)> {
        let sizes = self.sizes();
        let inner = Arc::clone(&self.inner);
        let with_files = move |size: ShardSize| {
            (size, inner.slot(size.shard).map_or(0, |slot| inner.disk_bytes(&slot)))
        };
        let sizes = self.inner.run_read(move || sizes.into_iter().map(with_files).collect());
        let estimate = |size: ShardSize| {
            let bytes = size.bytes;
            (size, bytes)
        };
        let sizes = self.inner.disk.unless_hung(sizes).await.and_then(Result::ok);
        sizes.unwrap_or_else(|| self.sizes().into_iter().map(estimate).collect())
    }
}

impl StoreState {
    /// The bytes of a shard's directory. This call blocks.
    pub(crate) fn disk_bytes(&self, slot: &ShardStateSlot) -> u64 {
        let state = self.resting_state(slot);
        if let Some((_, bytes)) = slot.on_disk().filter(|(known, _)| Some(*known) == state) {
            return bytes;
        }

        let bytes = bytes_below(&self.open.path(slot.id));
        let unchanged = state.filter(|_| self.resting_state(slot) == state);
        *slot.on_disk() = unchanged.map(|state| (state, bytes));
        bytes
    }

    /// What determines the size of a shard's files, unless a fold or a compaction may change it.
    fn resting_state(&self, slot: &ShardStateSlot) -> Option<RestingState> {
        let is_open = self.open.is_open(slot.id);
        let may_fold = is_open && slot.fresh().first().is_some();
        (!may_fold && !slot.is_merging()).then(|| RestingState { stored: slot.stored(), is_open })
    }
}

/// The bytes of a file, or of a directory with everything in it. Files that vanish meanwhile do not
/// count.
fn bytes_below(path: &Path) -> u64 {
    let Ok(found) = fs::metadata(path) else { return 0 };
    let entries = found.is_dir().then(|| fs::read_dir(path).ok()).flatten();
    let below = entries.into_iter().flatten().flatten().map(|entry| bytes_below(&entry.path()));
    found.blocks() * BLOCK_BYTES + below.sum::<u64>()
}
