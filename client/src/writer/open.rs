//! What waits before a batch leaves: the first ones for the nodes, others for company.
//!
//! Invariant: whatever is waited for, a batch leaves in the end; or the runtime has stopped, and all is given up.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{Shared, key::Key, state::Opened};

/// A writer whose first batches will leave. If this is dropped before, the runtime has stopped: then they never
/// would, and everything is given up.
pub(super) struct Opening(pub(super) Arc<Shared>);

impl Drop for Opening {
    fn drop(&mut self) {
        if self.0.lock().opened != Opened::Yes {
            self.0.give_up(0);
        }
    }
}

/// Lets the first batches leave once nodes have said what they have accepted. A client that has been at work for
/// some time knows.
pub(super) async fn open(opening: Opening) {
    let shared = &opening.0;
    let core = &shared.core;
    let timeout = shared.config.options.timeout / 2;
    let timeout = shared.store.as_ref().map_or(timeout, |store| timeout.min(store.cluster_timeout));
    // A spool takes the points at once if there is no node to wait for.
    let skips_wait = shared.store.is_some() && core.is_unreachable();
    let deadline = Instant::now() + if skips_wait { Duration::ZERO } else { timeout };
    let heard = async {
        if core.first_dials(deadline).await {
            return;
        }
        let (map, shards) = (core.topology.map(), shared.lock().shards());
        let owners =
            shards.iter().filter_map(|shard| Some(map.shard(*shard)?.shard.owners.clone()));
        core.heard(&owners.collect::<Vec<_>>(), deadline).await;
    };
    tokio::select! {
        biased;
        () = core.cancel.cancelled() => {}
        () = heard => {}
    }
    let jobs = {
        let mut state = shared.lock();
        state.open(|| core.next_version());
        state.send_ready(shared)
    };
    shared.start(jobs);
}

/// Has a batch sent that has waited long enough, unless it has ended before or the client is closed.
pub(super) async fn linger(shared: Arc<Shared>, key: Key, number: u64, end: CancellationToken) {
    tokio::select! {
        biased;
        () = end.cancelled() => return,
        () = shared.core.cancel.cancelled() => {}
        () = sleep(shared.config.linger) => {}
    }
    let jobs = {
        let mut state = shared.lock();
        state.due(key, number);
        state.send(&shared, key)
    };
    shared.start(jobs);
}
