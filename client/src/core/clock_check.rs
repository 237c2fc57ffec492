//! Asks the cluster for its time when this machine's clock may be wrong, and replaces versions that
//! are too far in the future with lower ones.
//!
//! Invariants: a version is replaced only if this machine's clock and the cluster's time agree that
//! no node can have accepted it. No later write is sent before every open spool (a writer's queue
//! on disk) has tried to record the replacement. Otherwise, after a crash, spooled points would
//! have their high versions again and win over later writes. A client whose clock was always
//! correct never asks.

use std::{
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_transport::connection::Connection;
use tokio::time::{Instant, timeout_at};

use super::{ClientCore, HedgeOptions};
use crate::spool::{RecoveredSpool, SpoolStore};

/// The timeout for reading the cluster's time.
const READ_TIME_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct ClockCheck {
    /// Held by the task that reads the cluster's time, so that only one task does so at a time.
    read_lock: tokio::sync::Mutex<()>,
    /// True while versions are being replaced, until the writers' spools have saved the replacement
    /// on disk.
    is_renewing: AtomicBool,
    spools: Mutex<Vec<Weak<SpoolStore>>>,
}

impl ClientCore {
    /// Registers a spool that has just been opened. Writes that begin from now on get higher
    /// versions than the points that it already contains, however high those versions are.
    pub(crate) fn attach_spool(
        &self,
        mut store: SpoolStore,
        recovered: &RecoveredSpool,
    ) -> Arc<SpoolStore> {
        let mut spools = self.clock_check.spools.locked();
        let first_ticket = self.versions.inherit(recovered.versions.clone(), recovered.count());
        store.number_from(first_ticket, recovered);
        let store = Arc::new(store);
        spools.retain(|spool| spool.strong_count() > 0);
        spools.push(Arc::downgrade(&store));
        store
    }

    /// Replaces versions that were issued while the clock was far ahead, if the clock has been
    /// corrected since. Call this before sending a version.
    pub(crate) async fn check_versions(self: &Arc<Self>, deadline: Instant) {
        if self.versions.is_in_doubt() || self.clock_check.is_renewing.load(Ordering::SeqCst) {
            self.check_clock(deadline).await;
        }
    }

    async fn check_clock(self: &Arc<Self>, deadline: Instant) {
        // The check runs in its own task, so that cancelling the caller cannot leave it half done.
        let core = Arc::clone(self);
        let check = async move {
            let _turn = core.clock_check.read_lock.lock().await;
            if core.versions.knows_cluster_time()
                || core.cancel.run_until_cancelled(core.read_clock()).await == Some(true)
            {
                core.renew_versions().await;
            }
        };
        let check = self.tasks.spawn(check.boxed());
        // After the deadline the write continues with its current version, and the nodes decide
        // whether to accept it.
        let _ = timeout_at(deadline, check).await;
    }

    /// Reads the cluster's time and its floor (the high-water mark of versions). Returns whether a
    /// node has answered.
    pub(crate) async fn read_clock(&self) -> bool {
        if self.pool.up().is_empty() {
            return false;
        }

        let deadline = Instant::now() + READ_TIME_TIMEOUT;
        let options = HedgeOptions::until(deadline);
        let attempt = |connection: Arc<Connection>| async move {
            self.versions.read(&connection, deadline).await.map(drop).ok_or(())
        };
        self.first_answer(options, attempt, |()| true).await.is_some()
    }

    async fn renew_versions(&self) {
        let check = &self.clock_check;
        if !self.versions.is_in_doubt() {
            return;
        }
        check.is_renewing.store(true, Ordering::SeqCst);
        let (renewal, spools) = {
            let spools = check.spools.locked();
            (self.versions.renew(), spools.iter().filter_map(Weak::upgrade).collect::<Vec<_>>())
        };
        if let Some(renewal) = renewal {
            let ahead = Duration::from_nanos(renewal.highest.0.saturating_sub(renewal.top.0));
            tracing::warn!(
                ?ahead,
                "this machine's clock was ahead and has been set back, so unsent points get new write versions (their timestamps do not change)"
            );
            for spool in spools {
                spool.renew(renewal).await;
            }
        }
        check.is_renewing.store(false, Ordering::SeqCst);
    }
}
