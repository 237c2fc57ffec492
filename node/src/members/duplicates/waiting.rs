//! Makes a starting process wait while another process serves as the same node.
//!
//! [`before_opening`] asks at the advertised address, and [`before_serving`] asks the members and
//! the address in the map.
//!
//! Invariants: a node that listens on its advertised address, and has that address in the map,
//! dials nothing here. If the directory has recorded another process (a *twin*), no store is opened
//! until an operator releases the directory. A process that has waited begins its start again,
//! because the files and the lock may have been replaced meanwhile.

use std::{
    path::Path,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::id::NodeId;
use quorate_transport::connection::{Dialer, Local};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    probe::{PROBE_TIMEOUT, at_former_address, other_process},
    refusal_by_peers, refused, set_serving,
};
use crate::{
    context::NodeContext,
    data::{DataError, place::DuplicateProcess},
    members::ClusterMembership,
};

/// How often a waiting process checks again, and how often it logs.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Tells health checks why a starting node is waiting for another process. Clones share the reason.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct Obstacle(Arc<Mutex<Option<String>>>);

impl Obstacle {
    /// The reason and the remedy, while the start waits.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        self.0.locked().clone()
    }

    fn set(&self, why: &str) {
        *self.0.locked() = Some(why.to_owned());
    }

    fn clear(&self) {
        *self.0.locked() = None;
    }
}

/// How a start continues after a check for another process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartVerdict {
    Continue,
    /// The process has waited, or its directory remembers a twin now. It must close everything and
    /// start again.
    StartAgain,
}

/// A process that has not opened its stores yet.
#[derive(Clone, Copy)]
pub(crate) struct StartingProcess<'a> {
    pub(crate) data: &'a Path,
    pub(crate) dialer: &'a Dialer,
    /// The ids in its identity, which are 0 in an empty directory.
    pub(crate) ids: Local,
    /// The advertised address, if the process does not listen there.
    pub(crate) elsewhere: Option<&'a str>,
    /// Whether the directory is not at its recorded location.
    pub(crate) is_away: bool,
}

/// Limits how often a log message is repeated.
#[derive(Default)]
pub(super) struct ReminderTimer(Option<Instant>);

impl ReminderTimer {
    pub(super) fn is_due(&mut self) -> bool {
        let is_due = self.0.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            self.0 = Some(Instant::now());
        }
        is_due
    }
}

/// Waits while the directory remembers a twin, or another process of the node answers at its
/// advertised address.
pub(crate) async fn before_opening(
    starting: StartingProcess<'_>,
    obstacle: &Obstacle,
) -> Result<StartVerdict, DataError> {
    let StartingProcess { data, dialer, ids, elsewhere, is_away } = starting;
    let failed = |source| DataError::Io { path: data.to_owned(), source };

    if ids.node == NodeId(0) {
        // The directory was emptied, and is no copy any more.
        DuplicateProcess::forget(data).map_err(failed)?;
    }

    // The signal is cleared before the twin is read. So a release at any moment either removes the
    // twin first, or leaves its signal for `until_released`.
    DuplicateProcess::clear_release(data);
    if let Some(duplicate) = DuplicateProcess::remembered(data) {
        until_released(&starting, &duplicate, obstacle).await;
        return Ok(StartVerdict::StartAgain);
    }

    let mut verdict = StartVerdict::Continue;
    let mut reminder = ReminderTimer::default();
    while let Some(addr) = elsewhere
        && let Some(found) = other_process(dialer, ids, addr).await
    {
        obstacle.set(&found.why);
        if reminder.is_due() {
            tracing::error!("{}", found.why);
        }

        if is_away {
            DuplicateProcess { addr: addr.to_owned(), is_displaced: false }
                .save(data)
                .map_err(failed)?;
            return Ok(StartVerdict::StartAgain);
        }

        verdict = StartVerdict::StartAgain;
        sleep(POLL_INTERVAL).await;
    }

    obstacle.clear();
    Ok(verdict)
}

/// Waits until an operator lets the directory take over.
async fn until_released(
    starting: &StartingProcess<'_>,
    duplicate: &DuplicateProcess,
    obstacle: &Obstacle,
) {
    let advice = duplicate.advice(starting.data);
    obstacle.set(&advice);

    let mut reminder = ReminderTimer::default();
    loop {
        if reminder.is_due() {
            tracing::error!("{advice}");
            // The dial keeps the other process reporting its notice about this one.
            other_process(starting.dialer, starting.ids, &duplicate.addr).await;
        }

        sleep(POLL_INTERVAL).await;
        if DuplicateProcess::is_released(starting.data) {
            return obstacle.clear();
        }
    }
}

/// The first sign of another process of this node, with the message that names both.
enum DuplicateEvidence {
    /// It has answered at the address in this node's map.
    Answer(String),
    /// A member has refused this process.
    Refusal(String),
}

/// If the node is about to serve at a new address, waits while another process of it serves. A node
/// that returns at its old address does not wait, because [`before_opening`] has checked that
/// address.
pub(crate) async fn before_serving(
    membership: &ClusterMembership,
    addr: &str,
    obstacle: &Obstacle,
) -> Result<StartVerdict, DataError> {
    let cx = &membership.cx;
    let map = cx.meta.map();
    let Some(own) = map.node(cx.node).filter(|own| own.addr != addr) else {
        return Ok(StartVerdict::Continue);
    };

    set_serving(cx.pool.dialer(), false);
    cx.install(Arc::clone(&map));
    let (why, former) = match first_sign(cx, &own.addr).await {
        None => {
            set_serving(cx.pool.dialer(), true);
            return Ok(StartVerdict::Continue);
        }
        Some(DuplicateEvidence::Answer(why)) => (why, Some(own.addr.as_str())),
        Some(DuplicateEvidence::Refusal(why)) => (why, None),
    };

    obstacle.set(&why);
    if former.is_some() && membership.duplicates.is_away() {
        tracing::error!("{why}");
        refused::remember(membership, &own.addr).await?;
    } else {
        refused::wait(membership, why, former, &|why| obstacle.set(why)).await;
    }

    Ok(StartVerdict::StartAgain)
}

/// Asks the members and the node's `former` address. Returns `None` once a member admits this
/// process, or all are silent.
async fn first_sign(cx: &NodeContext, former: &str) -> Option<DuplicateEvidence> {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let mut changes = cx.pool.changes();
    let mut probe = pin!(at_former_address(cx, former));
    let mut is_probing = true;
    loop {
        let peers = cx.pool.peers();
        if let Some(why) = refusal_by_peers(&peers) {
            return Some(DuplicateEvidence::Refusal(why));
        }
        if peers.iter().any(|peer| peer.connection().is_some()) {
            return None;
        }

        tokio::select! {
            biased;
            found = &mut probe, if is_probing => match found {
                Some(why) => return Some(DuplicateEvidence::Answer(why)),
                None => is_probing = false,
            },
            Ok(()) = changes.changed() => {}
            () = sleep_until(deadline), if !is_probing => return None,
        }
    }
}
