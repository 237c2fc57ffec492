//! One node, one process: what happens when a copied data folder is started beside the node that it was copied from.
//!
//! Each process has an id of its own, drawn at its start, which peers see. Invariants: of two processes of one node the
//! one that answers and began earlier goes on, the other waits, is told by whom, and asks again; a process that has ended
//! holds nobody up: a new one at its address has its place at once, and elsewhere it is waited for only as long as an
//! answer takes. Peers judge ([`admit`], before Welcome), the younger process obeys ([`wait`] before it serves,
//! [`watch`] afterwards).

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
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

use crate::{core::Core, health::notices::notice, session::Peer, tasks};

/// How long the older process may take to answer before the younger one is let in. If it answers later, the younger
/// one has to go again.
const ANSWER: Duration = Duration::from_millis(250);
/// How long a node that comes back at another address waits for anybody to tell it of an older process.
const ASK: Duration = Duration::from_millis(500);
/// Between two looks, and between two lines in the log, of one that waits.
const LOOK: Duration = Duration::from_secs(1);
const SAY: Duration = Duration::from_secs(10);
/// How long a younger process counts as there after it has asked last: it does so every few seconds.
const RECENT: Duration = Duration::from_secs(20);

/// What a node knows of processes that claim to be the same node.
#[derive(Debug, Default)]
pub(crate) struct Rivals {
    /// Processes that were let in and had to go again, by their ids, and why.
    dismissed: watch::Sender<BTreeMap<u128, String>>,
    /// Younger processes that were sent away, by node.
    seen: Mutex<BTreeMap<NodeId, (String, Instant)>>,
    /// Why this process has to wait for another one of this node.
    taken: Mutex<Option<String>>,
    is_taken: AtomicBool,
}

impl Rivals {
    /// Whether another process is this node.
    pub(crate) fn is_taken(&self) -> bool {
        self.is_taken.load(Ordering::Relaxed)
    }

    pub(crate) fn taken(&self) -> Option<String> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_taken(&self, why: Option<String>) -> bool {
        let changed = self.is_taken.swap(why.is_some(), Ordering::Relaxed) != why.is_some();
        *self.taken.lock().unwrap_or_else(PoisonError::into_inner) = why;
        changed
    }

    /// Why this process had to go, once it has.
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
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.insert(node, (why, Instant::now()));
    }
}

/// Whether the first of two processes goes on: the one that has served for longer. One that waits has not begun.
fn is_older(one: &Introduction, other: &Introduction) -> bool {
    (one.since_ms, one.start) < (other.since_ms, other.start)
}

/// Says from now on that this process has begun to serve, or that it waits.
fn begin(core: &Core, serves: bool) {
    let dialer = core.pool.dialer();
    let mut own = (*dialer.introduction()).clone();
    own.since_ms = if serves { core.env.clock.wall_ns() / 1_000_000 } else { u64::MAX };
    dialer.set_introduction(own);
}

/// What both, and whoever looks, are told.
fn text(name: &str, older: &str, younger: &str) -> String {
    format!(
        "two processes are node {name}: the one at {older} answers, the one at {younger} waits for its end; stop one of \
         them (a copied folder makes no further node: that takes an empty --data, a certificate of a new name and --join)"
    )
}

/// Lets a node in, unless an older process of the same node answers; why not, if so.
pub(crate) async fn admit(core: &Arc<Core>, peer: &Peer) -> Result<(), String> {
    let Some(theirs) = peer.introduction.as_ref().filter(|_| peer.node != NodeId(0)) else {
        return Ok(());
    };
    let name = peer.identity.name();
    if peer.node == core.node {
        let own = core.pool.dialer().introduction();
        if own.start == theirs.start || !is_older(&own, theirs) {
            return Ok(());
        }
        let why = text(name, &own.addr, &theirs.addr);
        core.rivals.note(peer.node, why.clone());
        return Err(why);
    }
    let Some(handle) = core.pool.peer(peer.node) else { return Ok(()) };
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
    match timeout(ANSWER, &mut answers).await {
        Ok(Ok(true)) if is_older(&known, theirs) => {
            core.rivals.note(peer.node, why.clone());
            Err(why)
        }
        Ok(Ok(true)) => {
            // The younger one came first, to a peer that had forgotten both.
            core.rivals.dismiss(known.start, &text(name, &theirs.addr, &known.addr));
            handle.evict(&connection);
            Ok(())
        }
        Ok(_) => Ok(()),
        Err(_) => {
            let (core, theirs, node) = (Arc::clone(core), Arc::clone(theirs), peer.node);
            tasks::spawn(&Arc::clone(&core), async move {
                if is_older(&known, &theirs) && answers_late(connection).await {
                    core.rivals.note(node, why.clone());
                    core.rivals.dismiss(theirs.start, &why);
                }
            });
            Ok(())
        }
    }
}

pub(crate) async fn answers(connection: Arc<Connection>) -> bool {
    let deadline = Instant::now() + ANSWER * 4;
    connection.request(&Ping {}, Bytes::new(), deadline).await.is_ok()
}

/// Whether it answers before its connection is given up.
async fn answers_late(connection: Arc<Connection>) -> bool {
    while connection.lost().is_none() {
        if answers(Arc::clone(&connection)).await {
            return true;
        }
    }
    false
}

/// Whether a peer is another process of its node than the one that this node is connected to.
pub(crate) fn is_other(core: &Core, peer: &Peer) -> bool {
    let connection = core.pool.peer(peer.node).and_then(|handle| handle.connection());
    let known = connection.as_ref().and_then(|connection| connection.introduction());
    let theirs = peer.introduction.as_ref();
    known.zip(theirs).is_some_and(|(known, theirs)| known.start != theirs.start)
}

/// Why this process is not taken for the node, as far as peers say.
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

/// Before a node serves: returns once no older process of it answers. One that comes back where it was is never
/// held up, since nobody else can be there.
pub(crate) async fn wait(core: &Arc<Core>, addr: &str) {
    let map = core.meta.map();
    let Some(own) = map.node(core.node).filter(|own| own.addr != addr) else { return };
    begin(core, false);
    tasks::install(core, Arc::clone(&map));
    let mut changes = core.pool.changes();
    let (mut begun, mut last) = (Instant::now(), None::<Instant>);
    let is_there = is_at(core, &own.addr, &own.name, addr);
    tokio::pin!(is_there);
    // What came of asking there last, and whether it is being asked.
    let (mut there, mut asking) = (None::<String>, true);
    loop {
        let peers = core.pool.peers();
        let taken = there.clone().or_else(|| said(&peers));
        let introduced = |peer: &PeerHandle| {
            peer.connection().is_some_and(|connection| connection.welcome().minor >= INTRODUCED)
        };
        if let Some(why) = &taken {
            if last.is_none_or(|last| last.elapsed() >= SAY) {
                tracing::error!("{why}");
                last = Some(Instant::now());
            }
            begun = Instant::now();
        } else if peers.iter().any(introduced) || begun.elapsed() >= ASK {
            break;
        }
        tokio::select! {
            found = &mut is_there, if asking => (there, asking) = (found, false),
            _ = changes.changed() => {}
            () = sleep(if taken.is_some() { LOOK } else { ASK / 10 }) => if taken.is_some() {
                core.pool.nudge_all();
                is_there.set(is_at(core, &own.addr, &own.name, addr));
                asking = true;
            },
        }
    }
    begin(core, true);
}

/// Whether this node runs at its old address as well.
async fn is_at(core: &Core, old: &str, name: &str, new: &str) -> Option<String> {
    let dialer = core.pool.dialer();
    match timeout(ASK, dialer.dial_named(old, core.node, Some(name))).await {
        // This process does not serve yet, so it is another one.
        Ok(Ok(_)) => Some(text(name, old, new)),
        Ok(Err(ConnectError::Taken { detail, .. })) => Some(detail),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Follows what peers say of this process while it serves.
pub(crate) async fn watch(core: Arc<Core>) {
    let mut changes = core.pool.changes();
    loop {
        if core.rivals.set_taken(said(&core.pool.peers())) {
            begin(&core, !core.rivals.is_taken());
            core.hold_elections();
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

impl Core {
    /// An old folder, a node without its metadata, and a process that is not taken for the node, do not campaign. Nor do they vote, but for what
    /// [`Core::may_vote`] says: the second answers nobody.
    pub(crate) fn hold_elections(&self) {
        self.meta.hold_elections(self.has_forgotten() || self.rivals.is_taken());
    }

    /// Two processes that are one node.
    pub(crate) fn rival_notice(&self) -> Option<Notice> {
        if let Some(why) = self.rivals.taken() {
            return Some(notice("two_processes", true, why));
        }
        let seen = self.rivals.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let why = seen.values().find(|(_, at)| at.elapsed() < RECENT).map(|(why, _)| why.clone());
        Some(notice("two_processes", false, why?))
    }
}
