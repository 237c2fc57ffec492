//! Implements the two delays before a `Writer` sends a batch. A new writer first waits until the
//! nodes have reported their highest versions, which is called *opening*. Later, a batch may
//! *linger* to collect more points.
//!
//! Invariant: every batch is eventually sent, unless the runtime stops. In that case the writer
//! gives up all points.

use std::{sync::Arc, time::Duration};

use quorate_memory::MutexExt;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{SharedWriterState, key::BatchingKey, state::WriterReadiness};

/// The least time for which a batch collects points while its shard has batches in flight.
const MIN_LINGER: Duration = Duration::from_millis(1);

/// A guard for a task that holds batches back. If it is dropped before the delay is over, the
/// runtime has stopped. No batch could ever be sent then, so the writer gives up all points.
pub(super) struct SendDelayGuard {
    shared: Arc<SharedWriterState>,
    is_over: bool,
}

impl SendDelayGuard {
    pub(super) fn new(shared: &Arc<SharedWriterState>) -> Self {
        Self { shared: Arc::clone(shared), is_over: false }
    }

    fn end(mut self) {
        self.is_over = true;
    }
}

impl Drop for SendDelayGuard {
    fn drop(&mut self) {
        if !self.is_over {
            self.shared.give_up(0);
        }
    }
}

/// Releases the first batches once the nodes have reported the highest versions that they accepted.
/// A client that is already connected has these versions, and does not wait.
pub(super) async fn open(delay: SendDelayGuard) {
    let shared = &delay.shared;
    let core = &shared.core;
    let timeout = shared.config.options.timeout / 2;
    let timeout = shared.store.as_ref().map_or(timeout, |store| timeout.min(store.cluster_timeout));
    // A spooled writer does not wait if the cluster is known to be unreachable. Its spool takes the
    // points at once.
    let skips_wait = shared.store.is_some() && core.is_unreachable();
    let deadline = Instant::now() + if skips_wait { Duration::ZERO } else { timeout };

    let heard = async {
        if core.first_dials(deadline).await {
            return;
        }
        let map = core.topology.map();
        let shards = shared.state.locked().shards();
        let owners =
            shards.iter().filter_map(|shard| Some(map.shard(*shard)?.shard.owners.clone()));
        core.wait_for_highest_versions(&owners.collect::<Vec<_>>(), deadline).await;
    };
    tokio::select! {
        biased;
        () = core.cancel.cancelled() => {}
        () = heard => {}
    }

    let jobs = {
        let mut state = shared.state.locked();
        state.readiness = WriterReadiness::Yes;
        state.send_ready(shared)
    };
    shared.start(jobs);
    delay.end();
}

/// Sends a batch when its linger time is over or the client closes, unless the batch has already
/// finished.
pub(super) async fn linger(
    delay: SendDelayGuard,
    key: BatchingKey,
    number: u64,
    end: CancellationToken,
) {
    let shared = &delay.shared;
    tokio::select! {
        biased;
        () = end.cancelled() => return delay.end(),
        () = shared.core.cancel.cancelled() => {}
        () = sleep(shared.config.linger.max(MIN_LINGER)) => {}
    }
    let jobs = {
        let mut state = shared.state.locked();
        state.due(key, number);
        state.send(shared, key)
    };
    shared.start(jobs);
    delay.end();
}
