//! Stops a node, one component after another.
//!
//! Invariants: the clean stop is recorded on disk last. If the process ends earlier, the next start
//! treats that as a crash, which loses no synced write. The log names each component that delays
//! the stop.

use std::{pin::pin, sync::Arc, time::Duration};

use quorate_protocol::boxed;
use quorate_transport::env::BoxFuture;
use tokio::time::timeout;

use super::{Node, exit_history, pending_hints};
use crate::members::contact;

/// How long a component may take to stop before the log names it.
const WARN_AFTER: Duration = Duration::from_secs(3);

impl Node {
    /// Hands Raft leadership to another node, stops answering, gives running requests a moment to
    /// finish, and closes everything. Afterwards a node can start on the same files and at the same
    /// address at once.
    ///
    /// This has no timeout, so a hung disk blocks it. A program may give up and exit, which the
    /// next start treats as a crash.
    #[boxed]
    pub async fn shutdown(self) {
        self.stopping().await;
    }

    /// The future is boxed, so that each crate that awaits it does not compile its body again.
    #[inline(never)]
    fn stopping(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_components())
    }

    async fn stop_components(self) {
        let services = &self.services;
        let cx = &self.services.cx;
        wait_for("another leader", cx.meta.hand_over()).await;
        wait_for("running requests", self.server.shutdown()).await;
        contact::send_final_contact(&services.membership).await;

        cx.cancel.cancel();
        cx.tasks.close();
        wait_for("the metadata", cx.meta.shutdown()).await;
        wait_for("writes and background tasks", cx.tasks.wait()).await;
        cx.pool.shutdown().await;

        wait_for("the hint queues", services.handoff.close()).await;
        wait_for("the repair marks", services.marks.close()).await;
        wait_for("the journal", services.replicas.journal.close()).await;

        // Closing the shards can take long, and the process may be killed meanwhile. So the small
        // state files are saved first.
        wait_for("the files of the data directory", async {
            services.data.settle().await;
            services.membership.save_extents().await;
            services.save_handover().await;
            let cluster = cx.cluster;
            let handoff = Arc::clone(&services.handoff);
            let saved = services.data.run(move |data| pending_hints::save(data, cluster, &handoff));
            if let Err(error) = saved.await {
                tracing::warn!(%error, "cannot save the list of hint queues; the next start will not notice a lost queue");
            }
            if let Err(error) = services.replicas.save_versions().await {
                tracing::warn!(
                    %error,
                    help = "check the disk",
                    "cannot save the highest write version"
                );
            }
            if let Err(error) = cx.clocks.save(&services.data, true).await {
                tracing::warn!(
                    %error,
                    help = "check the disk",
                    "cannot save the clock reading that retention uses"
                );
            }
        })
        .await;

        wait_for("the shards", services.shards.close()).await;
        wait_for("the record of comparisons", services.replicas.save_ledger()).await;
        wait_for("the record of the stop", async {
            if let Err(error) = services.data.run(exit_history::end).await {
                tracing::warn!(
                    %error,
                    "cannot record the clean stop; the next start will treat it as a crash"
                );
            }
        })
        .await;

        let endpoint = cx.pool.dialer().endpoint().clone();
        drop((self.services, self.server));
        self.port.release(endpoint).await;
    }
}

/// Waits for `stop`, and logs the component if that takes long.
async fn wait_for(component: &str, stop: impl Future) {
    let mut stop = pin!(stop);
    if timeout(WARN_AFTER, &mut stop).await.is_err() {
        tracing::info!("the shutdown is waiting for {component}");
        stop.await;
    }
}
