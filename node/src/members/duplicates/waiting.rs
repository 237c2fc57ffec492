//! Makes a starting process wait while another process serves as the same node.
//!
//! [`before_opening`] asks at the advertised address, and [`before_serving`] asks the members and
//! the address in the map.
//!
//! Invariants: a node that listens on its advertised address, which is also that of the map, dials
//! nothing here. A directory that is not at its recorded location remembers the other process, and
//! then opens no store until an operator clears that record.

use std::{path::Path, sync::Arc, time::Duration};

use quorate_protocol::{hello::INTRODUCED, id::NodeId};
use quorate_transport::{
    connection::{Dialer, Local},
    pool::PeerHandle,
};
use tokio::time::{Instant, sleep};

use super::{
    begin,
    probe::{PROBE_TIMEOUT, other_process},
    remember, said,
};
use crate::{
    data::{DataError, place::Twin},
    members::Membership,
};

/// How often a waiting process checks again, and how often it logs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A process that has not opened its stores yet.
pub(crate) struct Newcomer<'a> {
    pub(crate) data: &'a Path,
    pub(crate) dialer: &'a Dialer,
    /// The ids in its identity, which are 0 in an empty directory.
    pub(crate) ids: Local,
    /// The advertised address, if the process does not listen there.
    pub(crate) elsewhere: Option<&'a str>,
    /// Whether the directory is away from its recorded place.
    pub(crate) is_away: bool,
}

/// Paces the repetition of a message.
#[derive(Default)]
struct Reminder(Option<Instant>);

impl Reminder {
    fn is_due(&mut self) -> bool {
        let is_due = self.0.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            self.0 = Some(Instant::now());
        }
        is_due
    }
}

/// Waits until the directory remembers no twin, and no other process of the node answers at its advertised address.
pub(crate) async fn before_opening(newcomer: Newcomer<'_>) -> Result<(), DataError> {
    let Newcomer { data, dialer, ids, elsewhere, is_away } = newcomer;
    let failed = |source| DataError::Io { path: data.to_owned(), source };
    if ids.node == NodeId(0) {
        // The directory was emptied, and is no copy any more.
        Twin::forget(data).map_err(failed)?;
    }
    let mut reminder = Reminder::default();
    loop {
        if let Some(twin) = Twin::remembered(data) {
            if reminder.is_due() {
                tracing::error!("{}", Twin::advice(data));
                // This keeps the notice of the other process alive.
                other_process(dialer, ids, &twin.addr).await;
            }
        } else {
            let Some(addr) = elsewhere else { return Ok(()) };
            let Some(found) = other_process(dialer, ids, addr).await else { return Ok(()) };
            if is_away || reminder.is_due() {
                tracing::error!("{}", found.why);
            }
            if is_away {
                Twin { addr: addr.to_owned() }.save(data).map_err(failed)?;
                reminder = Reminder::default();
                continue;
            }
        }
        sleep(POLL_INTERVAL).await;
        // The wait must not make this process older than an original that restarts meanwhile.
        begin(dialer, true);
    }
}

/// How the wait of a node with open stores has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Serve,
    /// The directory remembers a twin now, so the node must close its stores and start again.
    StepBack,
}

/// Waits, before the node serves, until no older process of it answers. A node that returns at its old address does not
/// wait, because [`before_opening`] has asked there.
pub(crate) async fn before_serving(
    membership: &Membership,
    addr: &str,
) -> Result<Verdict, DataError> {
    let cx = &membership.cx;
    let map = cx.meta.map();
    let Some(own) = map.node(cx.node).filter(|own| own.addr != addr) else {
        return Ok(Verdict::Serve);
    };
    begin(cx.pool.dialer(), false);
    cx.install(Arc::clone(&map));
    let mut changes = cx.pool.changes();
    let mut begun = Instant::now();
    let mut reminder = Reminder::default();
    let probe = async || {
        let dialer = cx.pool.dialer();
        let found = other_process(dialer, dialer.local(), &own.addr).await;
        // A later id at the old address is a matter for `new_id`.
        found.filter(|found| found.node == cx.node).map(|found| found.why)
    };
    let mut probing = Box::pin(probe());
    let mut is_probing = true;
    let mut at_old_address = None;
    loop {
        let peers = cx.pool.peers();
        let taken = at_old_address.clone().or_else(|| said(&peers));
        let introduced = |peer: &PeerHandle| {
            peer.connection().is_some_and(|connection| connection.welcome().minor >= INTRODUCED)
        };
        if let Some(why) = &taken {
            if reminder.is_due() {
                tracing::error!("{why}");
            }
            if membership.duplicates.is_away() {
                return remember(membership).await.map(|()| Verdict::StepBack);
            }
            begun = Instant::now();
        } else if peers.iter().any(introduced) || !is_probing && begun.elapsed() >= PROBE_TIMEOUT {
            break;
        }
        tokio::select! {
            biased;
            found = &mut probing, if is_probing => {
                at_old_address = found;
                is_probing = false;
            }
            _ = changes.changed() => {}
            () = sleep(if taken.is_some() { POLL_INTERVAL } else { PROBE_TIMEOUT / 10 }) => if taken.is_some() {
                cx.pool.nudge_all();
                if !is_probing {
                    probing.set(probe());
                    is_probing = true;
                }
            },
        }
    }
    begin(cx.pool.dialer(), true);
    Ok(Verdict::Serve)
}
