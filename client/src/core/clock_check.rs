//! Asks the cluster for its time when this machine's clock is in doubt, and takes back versions that are too far ahead.
//!
//! Invariants: versions are taken back only if this machine's clock and the cluster's agree that no node can have accepted
//! them. No later write is sent before every open spool has tried to record that, so a crash cannot reverse their order. A
//! client whose clock was always right never asks.

use std::{
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::message::ReadTimes;
use quorate_transport::connection::Connection;
use tokio::time::{Instant, timeout_at};

use super::{Asking, Core};
use crate::spool::{Found, Store};

/// How long the nodes may take to tell the time.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct ClockCheck {
    /// Held by the task that reads the clock.
    turn: tokio::sync::Mutex<()>,
    /// Set from before versions are taken back until the spools have recorded it.
    is_renewing: AtomicBool,
    spools: Mutex<Vec<Weak<Store>>>,
}

impl Core {
    /// Puts the records of a spool before all writes that begin from now on, whatever their versions are.
    pub(crate) fn attach_spool(&self, mut store: Store, found: &Found) -> Arc<Store> {
        let mut spools = self.clock_check.spools.locked();
        let first_ticket = self.versions.inherit(found.versions.clone(), found.count());
        store.number_from(first_ticket, found);
        let store = Arc::new(store);
        spools.retain(|spool| spool.strong_count() > 0);
        spools.push(Arc::downgrade(&store));
        store
    }

    /// Takes back the versions of a clock that was far ahead and has been corrected. Call it before a version is sent.
    pub(crate) async fn check_versions(self: &Arc<Self>, deadline: Instant) {
        if self.versions.is_in_doubt() || self.clock_check.is_renewing.load(Ordering::SeqCst) {
            self.check_clock(deadline).await;
        }
    }

    async fn check_clock(self: &Arc<Self>, deadline: Instant) {
        // A caller that is cancelled must not leave the work half done.
        let core = Arc::clone(self);
        let check = async move {
            let _turn = core.clock_check.turn.lock().await;
            if core.versions.knows_cluster_time()
                || core.cancel.run_until_cancelled(core.read_clock()).await == Some(true)
            {
                core.renew_versions().await;
            }
        };
        let check = self.tasks.spawn(check.boxed());
        // After the deadline the write goes on with its version, and the nodes judge it.
        let _ = timeout_at(deadline, check).await;
    }

    /// Reads the cluster's time and its floor of versions. Returns whether a node has answered.
    pub(crate) async fn read_clock(&self) -> bool {
        let newest = self.pool.up().iter().map(|connection| connection.welcome().minor).max();
        let Some(newest) = newest else { return false };
        let deadline = Instant::now() + TIMEOUT;
        let asking = Asking { minor: newest.min(ReadTimes::MINOR), ..Asking::until(deadline) };
        let attempt = |connection: Arc<Connection>| async move {
            self.versions.read(&connection, deadline).await.map(drop).ok_or(())
        };
        self.first_answer(asking, attempt, |()| true).await.is_some()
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
                "this machine's clock was ahead and has been set back; points that wait get new versions, and keep their times"
            );
            for spool in spools {
                spool.renew(renewal).await;
            }
        }
        check.is_renewing.store(false, Ordering::SeqCst);
    }
}
