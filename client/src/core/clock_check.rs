//! Asks the cluster for its time when this machine's clock may be wrong, and replaces versions that
//! are too far in the future with lower ones.
//!
//! Invariants: a version is replaced only if this machine's clock and the cluster's time agree that
//! no node can have accepted it. No later write is sent before every open spool (a writer's queue
//! on disk) has tried to record the replacement. Otherwise, after a crash, spooled points would
//! have their high versions again and win over later writes. A client whose clock was always
//! correct never asks.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use quorate_memory::MutexExt;
use quorate_protocol::id::Version;
use quorate_transport::connection::Connection;
use tokio::time::{Instant, timeout_at};

use super::{ClientCore, HedgeOptions, versions::VersionRenewal};

/// The timeout for reading the cluster's time.
const READ_TIME_TIMEOUT: Duration = Duration::from_secs(5);

/// A spool, as the check of the clock sees it: a store of writes that keep their versions on disk.
pub(crate) trait StoredVersions: Send + Sync {
    /// Replaces the stored versions, and returns when the replacement is synced.
    fn renew(&self, renewal: VersionRenewal) -> BoxFuture<'_, ()>;
}

#[derive(Default)]
pub(super) struct ClockCheck {
    /// Held by the task that reads the cluster's time, so that only one task does so at a time.
    read_lock: tokio::sync::Mutex<()>,
    /// True while versions are being replaced, until the writers' spools have saved the replacement
    /// on disk.
    is_renewing: AtomicBool,
    spools: Mutex<Vec<Weak<dyn StoredVersions>>>,
}

impl ClientCore {
    /// Registers a spool that has just been opened, with `count` records that have `versions`.
    /// Writes that begin from now on get higher versions, however high those are. `numbered` gets
    /// the first ticket that is reserved for the records, and returns the spool.
    pub(crate) fn attach_spool<S: StoredVersions + 'static>(
        &self,
        versions: RangeInclusive<Version>,
        count: u64,
        numbered: impl FnOnce(u64) -> S,
    ) -> Arc<S> {
        let mut spools = self.clock_check.spools.locked();
        let store = Arc::new(numbered(self.versions.inherit(versions, count)));
        spools.retain(|spool| spool.strong_count() > 0);
        spools.push(Arc::<S>::downgrade(&store));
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
