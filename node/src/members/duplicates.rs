//! Ensures that only one process runs as a given node, even if a copy of its data directory is
//! started beside it.
//!
//! Each process draws a random id at its start, which peers see. Peers decide between two processes
//! ([`admit`], before `Welcome`). The younger process accepts their decision: in [`waiting`] before
//! it serves, and in [`watch`] afterwards. [`probe`] lets it ask the older one directly.
//!
//! Invariants: of two processes that answer, the older continues. The younger learns the older's
//! address, waits, and asks again. If its directory is not at its recorded location, it keeps
//! waiting until an operator lets it take over. A process that has ended never blocks its
//! successor: at the same address the successor is admitted at once, and elsewhere after the
//! timeout of one ping.

pub(crate) mod probe;
pub(crate) mod waiting;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Close,
    hello::Introduction,
    id::NodeId,
    message::{Notice, Ping},
};
use quorate_transport::{
    connection::{ConnectError, Connection, Dialer, Lost},
    pool::{DownReason, PeerHandle, PeerState},
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::Membership;
use crate::{
    context::Context,
    data::{DataError, place::Twin},
    notice::notice,
    peer::Peer,
};

/// How long the older process may take to answer before the younger one is admitted. If it answers later, the younger
/// one is dismissed.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(250);
/// The time of its start that a process announces while it waits.
const WAITING: u64 = u64::MAX;
/// How long a younger process counts as running after its last dial. It dials every few seconds.
const RECENT: Duration = Duration::from_secs(20);

/// This node's knowledge of processes that claim to be the same node.
#[derive(Debug, Default)]
pub(crate) struct Duplicates {
    /// The ids of processes that were admitted and then dismissed, with the reasons.
    dismissed: watch::Sender<BTreeMap<u128, String>>,
    /// The last refusal of a younger process, for each node.
    seen: Mutex<BTreeMap<NodeId, (String, Instant)>>,
    /// Why this process has to wait for another process of this node.
    taken: watch::Sender<Option<String>>,
    is_taken: AtomicBool,
    /// Whether the directory was away from its recorded place when this process started.
    is_away: AtomicBool,
}

impl Duplicates {
    /// Whether another process acts as this node.
    pub(crate) fn is_taken(&self) -> bool {
        self.is_taken.load(Ordering::Relaxed)
    }

    pub(crate) fn taken(&self) -> Option<String> {
        self.taken.borrow().clone()
    }

    /// Waits until [`Self::is_taken`] has this value.
    pub(crate) async fn wait_until_taken(&self, is_taken: bool) {
        // `self` holds the sender, so the channel cannot close.
        let _ = self.taken.subscribe().wait_for(|why| why.is_some() == is_taken).await;
    }

    pub(crate) fn set_away(&self, is_away: bool) {
        self.is_away.store(is_away, Ordering::Relaxed);
    }

    fn is_away(&self) -> bool {
        self.is_away.load(Ordering::Relaxed)
    }

    fn set_taken(&self, why: Option<String>) -> bool {
        let changed = self.is_taken.swap(why.is_some(), Ordering::Relaxed) != why.is_some();
        self.taken.send_replace(why);
        changed
    }

    /// Waits until the process with this id is dismissed, and returns the reason.
    pub(crate) async fn dismissed(&self, start: u128) -> String {
        let mut dismissed = self.dismissed.subscribe();
        loop {
            let why = dismissed.borrow_and_update().get(&start).cloned();
            if let Some(why) = why {
                return why;
            }
            if dismissed.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    fn dismiss(&self, start: u128, why: &str) {
        self.dismissed.send_modify(|all| {
            all.insert(start, why.to_owned());
        });
    }

    fn note(&self, node: NodeId, why: String) {
        let mut seen = self.seen.locked();
        seen.insert(node, (why, Instant::now()));
    }
}

/// Whether the first of two processes has served for longer. A waiting process has not begun to serve.
fn is_older(one: &Introduction, other: &Introduction) -> bool {
    (one.since_ms, one.start) < (other.since_ms, other.start)
}

/// Announces in future introductions that this process serves, or that it waits.
fn begin(dialer: &Dialer, serves: bool) {
    let mut own = (*dialer.introduction()).clone();
    own.since_ms = if serves { dialer.env().clock.wall_ns() / 1_000_000 } else { WAITING };
    dialer.set_introduction(own);
}

/// The message for both processes and for operators.
fn text(name: &str, older: &str, younger: &str) -> String {
    format!(
        "two processes are node {name}: the one at {older} answers, the one at {younger} waits and serves nothing; stop one \
         of them (a copied directory makes no further node: that takes an empty --data, a certificate of a new name and --join)"
    )
}

/// Admits a node, unless an older process of the same node answers. The error is the reason.
pub(crate) async fn admit(membership: &Arc<Membership>, peer: &Peer) -> Result<(), String> {
    let Some(theirs) = peer.introduction.as_ref().filter(|_| peer.node != NodeId(0)) else {
        return Ok(());
    };
    let name = peer.identity.name();
    if peer.node == membership.cx.node {
        let own = membership.cx.pool.dialer().introduction();
        if own.start == theirs.start || !is_older(&own, theirs) {
            return Ok(());
        }
        let why = text(name, &own.addr, &theirs.addr);
        membership.duplicates.note(peer.node, why.clone());
        return Err(why);
    }
    let Some(handle) = membership.cx.pool.peer(peer.node) else { return Ok(()) };
    let Some(connection) = handle.connection() else { return Ok(()) };
    let Some(known) = connection.introduction().cloned() else { return Ok(()) };
    if known.start == theirs.start {
        return Ok(());
    }
    if connection.remote_addr() == peer.addr {
        // Two processes cannot have one address: the older one has ended.
        handle.evict(&connection);
        return Ok(());
    }
    let why = text(name, &known.addr, &theirs.addr);
    let answers = tokio::spawn(answers(Arc::clone(&connection)));
    tokio::pin!(answers);
    match timeout(ANSWER_TIMEOUT, &mut answers).await {
        Ok(Ok(true)) if is_older(&known, theirs) => {
            membership.duplicates.note(peer.node, why.clone());
            Err(why)
        }
        Ok(Ok(true)) => {
            // The younger process connected first, while this node knew neither.
            membership.duplicates.dismiss(known.start, &text(name, &theirs.addr, &known.addr));
            handle.evict(&connection);
            Ok(())
        }
        Ok(_) => Ok(()),
        Err(_) => {
            let cx = &membership.cx;
            let theirs = Arc::clone(theirs);
            let node = peer.node;
            let membership = Arc::clone(membership);
            cx.spawn(async move {
                if is_older(&known, &theirs) && answers_late(connection).await {
                    membership.duplicates.note(node, why.clone());
                    membership.duplicates.dismiss(theirs.start, &why);
                }
            });
            Ok(())
        }
    }
}

pub(crate) async fn answers(connection: Arc<Connection>) -> bool {
    let deadline = Instant::now() + ANSWER_TIMEOUT * 4;
    connection.request(&Ping {}, Bytes::new(), deadline).await.is_ok()
}

/// Pings a peer until it answers or its connection is lost. Returns whether it answered.
pub(crate) async fn answers_late(connection: Arc<Connection>) -> bool {
    while connection.lost().is_none() {
        if answers(Arc::clone(&connection)).await {
            return true;
        }
    }
    false
}

/// Whether a peer is another process of its node than the one that this node is connected to.
pub(crate) fn is_other(cx: &Context, peer: &Peer) -> bool {
    let connection = cx.connection(peer.node);
    let known = connection.as_ref().and_then(|connection| connection.introduction());
    let theirs = peer.introduction.as_ref();
    known.zip(theirs).is_some_and(|(known, theirs)| known.start != theirs.start)
}

/// The reason for which a peer has refused this process as a duplicate, if any.
fn said(peers: &[PeerHandle]) -> Option<String> {
    peers.iter().find_map(|peer| match peer.state() {
        PeerState::Down { reason: DownReason::Connect(error), .. } => match &*error {
            ConnectError::Taken { detail, .. } => Some(detail.clone()),
            _ => None,
        },
        PeerState::Down {
            reason: DownReason::Lost(Lost::Closed { code: Close::Superseded, reason }),
            ..
        } => Some(reason),
        _ => None,
    })
}

/// Makes the directory remember that another process serves as its node.
async fn remember(membership: &Membership) -> Result<(), DataError> {
    let cx = &membership.cx;
    let addr = cx.meta.map().node(cx.node).map(|own| own.addr.clone()).unwrap_or_default();
    let path = cx.config.data.clone();
    membership
        .data
        .run(move |data| Twin { addr }.save(&path).map_err(|error| data.failed(error)))
        .await
}

/// Tracks whether peers refuse this process as a duplicate while it serves. A copy then starts again, to stay back.
pub(crate) async fn watch(membership: Arc<Membership>) {
    let duplicates = &membership.duplicates;
    let mut changes = membership.cx.pool.changes();
    loop {
        if duplicates.set_taken(said(&membership.cx.pool.peers())) {
            begin(membership.cx.pool.dialer(), !duplicates.is_taken());
            membership.hold_elections();
        }
        if let Some(why) = duplicates.taken().filter(|_| duplicates.is_away()) {
            tracing::error!("{why}");
            match remember(&membership).await {
                Ok(()) => {
                    membership.outlived.send_replace(true);
                }
                Err(error) => tracing::error!(%error, "the twin was not written down"),
            }
            return;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

impl Membership {
    /// Keeps the node from campaigning while its data directory is an old copy, its metadata is lost, or it is a
    /// duplicate. [`Membership::may_vote`] decides on votes in the first two cases, and a duplicate answers no vote
    /// requests.
    pub(crate) fn hold_elections(&self) {
        self.cx.meta.hold_elections(self.has_forgotten() || self.duplicates.is_taken());
    }

    /// Reports two processes of one node.
    pub(crate) fn duplicate_notice(&self) -> Option<Notice> {
        if let Some(why) = self.duplicates.taken() {
            return Some(notice("two_processes", true, why));
        }
        let seen = self.duplicates.seen.locked();
        let why = seen.values().find(|(_, at)| at.elapsed() < RECENT).map(|(why, _)| why.clone());
        Some(notice("two_processes", false, why?))
    }
}
