//! The client's view of its cluster: which cluster it is, and what its map says.
//!
//! `seeds` chooses the cluster. `topology` holds the map, and `shard_finder` finds shards in it. `follow` keeps the map up
//! to date, `lineage` notices that its history has gone back, and `current` proves that it is current, for several calls at
//! once by `confirmations`. `writable` judges by the map whether writes can succeed.
//!
//! Invariants: only these modules change the map. The client follows no map before it has chosen its cluster.

pub(super) mod confirmations;
pub(crate) mod current;
mod follow;
pub(super) mod lineage;
mod seeds;
mod shard_finder;
pub(super) mod topology;
mod writable;

use std::sync::Arc;

pub(crate) use self::{
    follow::{propose, refresh},
    writable::cannot_write,
};
use super::Core;

/// Finds the cluster, however long that takes, and follows its map until the client is closed.
pub(crate) async fn run(core: Arc<Core>) {
    tokio::select! {
        biased;
        () = core.cancel.cancelled() => return,
        () = seeds::find(&core) => {}
    }
    tokio::select! {
        biased;
        () = follow::follow(Arc::clone(&core)) => {}
        () = core.keep_verifying() => {}
        () = core.keep_probing() => {}
    }
}
