//! The client's view of its cluster: service discovery, and a cache of the cluster map.
//!
//! - `seeds` finds the cluster from the node addresses that the application has configured.
//! - `topology` holds the map, and `shard_finder` looks up shards in it.
//! - `follow` keeps the map up to date, and `lineage` detects that the cluster was restored to an
//!   earlier state.
//! - `current` confirms that the map is the latest one, and `confirmations` lets concurrent calls
//!   share that work.
//! - `writable` uses the map to decide whether writes can succeed.
//!
//! Invariants: only these modules change the map. The client follows no map before it has chosen
//! its cluster.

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
use super::ClientCore;

/// Finds the cluster, however long that takes, and follows its map until the client is closed.
pub(crate) async fn run(core: Arc<ClientCore>) {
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
