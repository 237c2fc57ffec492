//! The client's view of its cluster: which cluster it is, and what its map says.
//!
//! `seeds` chooses the cluster, `follow` keeps the map up to date, `current` proves that it is, and `writable` judges
//! by it whether writes can succeed. Invariant: the client follows no map before it has chosen its cluster.

pub(crate) mod current;
mod follow;
mod seeds;
mod writable;

use std::sync::Arc;

pub(crate) use self::{
    follow::{propose, refresh},
    writable::cannot_write,
};
use crate::core::Core;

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
