//! Keeps a node to one process, even if a copy of its data directory is started beside it.
//!
//! Each process draws a random id at its start, which peers see. Peers decide between two processes ([`admit`], before
//! `Welcome`). The younger process obeys them: [`wait`] before it serves, and [`watch`] afterwards.
//!
//! Invariants: of two processes that answer, the older continues. The younger learns the older's address, waits, and
//! asks again. A process that has ended blocks no successor: at the same address the successor is admitted at once, and
//! elsewhere after the timeout of one ping.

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
    hello::{INTRODUCED, Introduction},
    id::NodeId,
    message::{Notice, Ping},
};
use quorate_transport::{
    connection::{ConnectError, Connection, Lost},
    pool::{DownReason, PeerHandle, PeerState},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::Membership;
use crate::{context::Context, notice::notice, peer::Peer};

/// How long the older process may take to answer before the younger one is admitted. If it answers later, the younger
/// one is dismissed.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a node that returns at another address waits for a peer to report an older process.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a waiting process checks again, and how often it logs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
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
    taken: Mutex<Option<String>>,
    is_taken: AtomicBool,
}

impl Duplicates {
    /// Whether another process acts as this node.
    pub(crate) fn is_taken(&self) -> bool {
        self.is_taken.load(Ordering::Relaxed)
    }

    pub(crate) fn taken(&self) -> Option<String> {
        self.taken.locked().clone()
    }

    fn set_taken(&self, why: Option<String>) -> bool {
        let changed = self.is_taken.swap(why.is_some(), Ordering::Relaxed) != why.is_some();
        *self.taken.locked() = why;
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
fn begin(cx: &Context, serves: bool) {
    let dialer = cx.pool.dialer();
    let mut own = (*dialer.introduction()).clone();
    own.since_ms = if serves { cx.env.clock.wall_ns() / 1_000_000 } else { u64::MAX };
    dialer.set_introduction(own);
}

/// The message for both processes and for operators.
fn text(name: &str, older: &str, younger: &str) -> String {
    format!(
        "two processes are node {name}: the one at {older} answers, the one at {younger} waits for its end; stop one of \
         them (a copied directory makes no further node: that takes an empty --data, a certificate of a new name and --join)"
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
            let (cx, theirs, node) = (&membership.cx, Arc::clone(theirs), peer.node);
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

/// Waits, before the node serves, until no older process of it answers. A node that returns at its old address never
/// waits, because no other process can be there.
pub(crate) async fn wait(cx: &Context, addr: &str) {
    let map = cx.meta.map();
    let Some(own) = map.node(cx.node).filter(|own| own.addr != addr) else { return };
    begin(cx, false);
    cx.install(Arc::clone(&map));
    let mut changes = cx.pool.changes();
    let (mut begun, mut last) = (Instant::now(), None::<Instant>);
    let is_there = is_at(cx, &own.addr, &own.name, addr);
    tokio::pin!(is_there);
    // The result of the last probe of the old address, and whether a probe is running.
    let (mut there, mut asking) = (None::<String>, true);
    loop {
        let peers = cx.pool.peers();
        let taken = there.clone().or_else(|| said(&peers));
        let introduced = |peer: &PeerHandle| {
            peer.connection().is_some_and(|connection| connection.welcome().minor >= INTRODUCED)
        };
        if let Some(why) = &taken {
            if last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
                tracing::error!("{why}");
                last = Some(Instant::now());
            }
            begun = Instant::now();
        } else if peers.iter().any(introduced) || begun.elapsed() >= PROBE_TIMEOUT {
            break;
        }
        tokio::select! {
            biased;
            found = &mut is_there, if asking => (there, asking) = (found, false),
            _ = changes.changed() => {}
            () = sleep(if taken.is_some() { POLL_INTERVAL } else { PROBE_TIMEOUT / 10 }) => if taken.is_some() {
                cx.pool.nudge_all();
                is_there.set(is_at(cx, &own.addr, &own.name, addr));
                asking = true;
            },
        }
    }
    begin(cx, true);
}

/// Probes the node's old address. Returns the message if another process of the node runs there.
async fn is_at(cx: &Context, old: &str, name: &str, new: &str) -> Option<String> {
    let dialer = cx.pool.dialer();
    match timeout(PROBE_TIMEOUT, dialer.dial_named(old, cx.node, Some(name))).await {
        // This process does not serve yet, so another process has answered.
        Ok(Ok(_)) => Some(text(name, old, new)),
        Ok(Err(ConnectError::Taken { detail, .. })) => Some(detail),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Tracks whether peers refuse this process as a duplicate while it serves.
pub(crate) async fn watch(membership: Arc<Membership>) {
    let mut changes = membership.cx.pool.changes();
    loop {
        if membership.duplicates.set_taken(said(&membership.cx.pool.peers())) {
            begin(&membership.cx, !membership.duplicates.is_taken());
            membership.hold_elections();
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
