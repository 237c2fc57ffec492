//! Ensures that only one process runs as a given node, even if a copy of its data directory is
//! started beside it.
//!
//! Each process draws a random id when it starts, and presents it to its peers. The other members
//! decide between two processes of one node in [`admit`], before they send `Welcome`. The refused
//! process accepts that decision: in [`waiting`] if it does not serve yet, and in [`watch`] if it
//! does. [`refused`] decides whether its data directory records the refusal, and [`probe`] dials
//! the other process directly.
//!
//! Invariants: if two processes serve, the one at the address in the map continues, and otherwise
//! the older one. A refused process never answers a member again, and neither it nor its gateway
//! serves before a restart. A process that has exited never blocks its successor: the successor is
//! admitted at once at the same address, and after the timeout of one ping at another address.

pub(crate) mod probe;
mod refused;
pub(crate) mod waiting;

use std::{
    collections::BTreeMap,
    convert::Infallible,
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
    time::{Instant, sleep, timeout},
};

use super::{ClusterMembership, addresses};
use crate::{context::NodeContext, notice::notice, peer::Peer};

/// How long the known process may take to answer a ping before a second process is admitted. If it
/// answers later, the second process is dismissed.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(250);
/// The start time that a process announces while it is waiting and does not serve.
const WAITING: u64 = u64::MAX;
/// How long a refused process counts as running after its last dial. It dials every few seconds.
const REFUSAL_EXPIRY: Duration = Duration::from_secs(20);
/// How long a majority must have admitted a process before its directory counts as having served at
/// its new location. The delay allows for a late dismissal.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// This node's knowledge of processes that claim to be the same node.
#[derive(Debug, Default)]
pub(crate) struct DuplicateTracker {
    /// The ids of processes that were admitted and then dismissed, with the reasons and the times.
    dismissed: watch::Sender<BTreeMap<u128, (String, Instant)>>,
    /// The last refusal of a process, for each node.
    last_refusals: Mutex<BTreeMap<NodeId, (String, Instant)>>,
    /// Why this process has to wait for another process of this node.
    taken: watch::Sender<Option<String>>,
    is_taken: AtomicBool,
    /// Whether the members have stopped refusing this process. `is_taken` stays set until the node
    /// restarts.
    has_refusal_ended: watch::Sender<bool>,
    /// Whether the directory was not at its recorded location when the node started, and has not
    /// served at the new one yet.
    is_away: AtomicBool,
}

impl DuplicateTracker {
    /// Whether another process acts as this node.
    pub(crate) fn is_taken(&self) -> bool {
        self.is_taken.load(Ordering::Relaxed)
    }

    pub(crate) fn taken(&self) -> Option<String> {
        self.taken.borrow().clone()
    }

    /// Waits until another process acts as this node, and returns the reason.
    pub(crate) async fn until_taken(&self) -> String {
        let mut taken = self.taken.subscribe();
        // `self` holds the sender, so the channel cannot close.
        let why = taken.wait_for(Option::is_some).await;
        why.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Waits until no member refuses this process.
    pub(crate) async fn until_not_refused(&self) {
        if self.is_taken() {
            // `self` holds the sender, so the channel cannot close.
            let _ = self.has_refusal_ended.subscribe().wait_for(|has_ended| *has_ended).await;
        }
    }

    pub(crate) fn set_away(&self, is_away: bool) {
        self.is_away.store(is_away, Ordering::Relaxed);
    }

    fn is_away(&self) -> bool {
        self.is_away.load(Ordering::Relaxed)
    }

    fn set_taken(&self, why: &str) {
        self.is_taken.store(true, Ordering::SeqCst);
        self.taken.send_replace(Some(why.to_owned()));
    }

    /// Waits until the process with this id is dismissed, and returns the reason.
    pub(crate) async fn dismissed(&self, start: u128) -> String {
        let mut dismissed = self.dismissed.subscribe();
        loop {
            let why = dismissed.borrow_and_update().get(&start).cloned();
            if let Some((why, _)) = why {
                return why;
            }
            if dismissed.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    fn dismiss(&self, start: u128, why: &str) {
        self.dismissed.send_modify(|all| {
            // Old entries must expire, because a waiting process uses a new id for each attempt.
            all.retain(|_, (_, at)| at.elapsed() < REFUSAL_EXPIRY);
            all.insert(start, (why.to_owned(), Instant::now()));
        });
    }

    fn note_refusal(&self, node: NodeId, why: String) {
        let mut last_refusals = self.last_refusals.locked();
        last_refusals.insert(node, (why, Instant::now()));
    }
}

/// Whether the first of two processes of a node continues. `mapped` is the node's address in the
/// map.
///
/// A waiting process never displaces one that serves. The address ranks before the start time,
/// because clocks may be wrong.
fn prevails(one: &Introduction, other: &Introduction, mapped: Option<&str>) -> bool {
    let rank = |process: &Introduction| {
        let is_waiting = process.since_ms == WAITING;
        let is_elsewhere = mapped != Some(process.addr.as_str());
        (is_waiting, is_elsewhere, process.since_ms, process.start)
    };

    rank(one) < rank(other)
}

/// Sets whether this process presents itself as serving or as waiting on future connections.
fn set_serving(dialer: &Dialer, serves: bool) {
    let mut own = (*dialer.introduction()).clone();
    own.since_ms = if serves { dialer.env().clock.wall_ns() / 1_000_000 } else { WAITING };
    dialer.set_introduction(own);
}

/// The message about two processes of one node, for both processes and for operators.
/// [`serving_addr`] parses it, in other releases too, so its wording must stay.
fn duplicate_message(name: &str, serving: &str, waiting: &str) -> String {
    format!(
        "two processes are node {name}: the one at {serving} answers, the one at {waiting} waits \
         and serves nothing; help: stop one of them (a copied directory makes no further node: \
         that takes an empty --data, a certificate of a new name and --join)"
    )
}

/// The address of the process that serves, from the reason of a refusal.
fn serving_addr(why: &str) -> Option<&str> {
    let (_, rest) = why.split_once(": the one at ")?;
    let (addr, _) = rest.split_once(" answers")?;
    Some(addr)
}

/// Admits a node, unless another process of the same node answers and prevails. The error is the
/// reason.
pub(crate) async fn admit(membership: &Arc<ClusterMembership>, peer: &Peer) -> Result<(), String> {
    let Some(theirs) = peer.introduction.as_ref().filter(|_| peer.node != NodeId(0)) else {
        return Ok(());
    };

    let name = peer.identity.name();
    let map = membership.cx.meta.map();
    let mapped = map.node(peer.node).map(|node| node.addr.as_str());

    // The peer claims this node's own id, so no ping is needed to know that both run.
    if peer.node == membership.cx.node {
        let own = membership.cx.pool.dialer().introduction();
        if own.start == theirs.start || !prevails(&own, theirs, mapped) {
            return Ok(());
        }
        let why = duplicate_message(name, &own.addr, &theirs.addr);
        membership.duplicates.note_refusal(peer.node, why.clone());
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

    // Decide by the current map. A process that is admitted because the known one is slow to answer
    // will change the address in the map.
    let known_prevails = prevails(&known, theirs, mapped);
    let why = duplicate_message(name, &known.addr, &theirs.addr);
    // Ping the known process, to find out whether it still runs.
    let answers = tokio::spawn(answers(Arc::clone(&connection)));
    tokio::pin!(answers);
    match timeout(ANSWER_TIMEOUT, &mut answers).await {
        Ok(Ok(true)) if known_prevails => {
            membership.duplicates.note_refusal(peer.node, why.clone());
            Err(why)
        }
        Ok(Ok(true)) => {
            // The process that must wait happened to connect first, when this node knew neither of
            // them.
            membership
                .duplicates
                .dismiss(known.start, &duplicate_message(name, &theirs.addr, &known.addr));
            handle.evict(&connection);
            Ok(())
        }
        // The ping has failed, so the known process counts as gone.
        Ok(_) => Ok(()),
        Err(_) => {
            let cx = &membership.cx;
            // No answer yet. Admit the new process, and dismiss it if the known one prevails and
            // answers later.
            let theirs = Arc::clone(theirs);
            let node = peer.node;
            let membership = Arc::clone(membership);

            cx.spawn(async move {
                if known_prevails && answers_late(connection).await {
                    membership.duplicates.note_refusal(node, why.clone());
                    membership.duplicates.dismiss(theirs.start, &why);
                }
            });
            Ok(())
        }
    }
}

/// Pings a peer once. Returns whether it answered in time.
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

/// Whether this node is already connected to a different process of the peer's node.
pub(crate) fn is_other(cx: &NodeContext, peer: &Peer) -> bool {
    let connection = cx.connection(peer.node);
    let known = connection.as_ref().and_then(|connection| connection.introduction());
    let theirs = peer.introduction.as_ref();
    known.zip(theirs).is_some_and(|(known, theirs)| known.start != theirs.start)
}

/// The reason for which a peer has refused this process as a duplicate, if any.
fn refusal_by_peers(peers: &[PeerHandle]) -> Option<String> {
    peers.iter().find_map(|peer| match peer.state() {
        PeerState::Down { reason: DownReason::Connect(error), .. } => refusal_in(&error),
        PeerState::Down { reason: DownReason::Lost(lost), .. } => dismissal_in(lost),
        _ => None,
    })
}

/// The reason, if a dial has failed because this process is a duplicate.
fn refusal_in(error: &ConnectError) -> Option<String> {
    match error {
        ConnectError::Taken { detail, .. } => Some(detail.clone()),
        _ => None,
    }
}

/// The reason, if a connection was closed because this process is a duplicate.
fn dismissal_in(lost: Lost) -> Option<String> {
    match lost {
        Lost::Closed { code: Close::Superseded, reason } => Some(reason),
        _ => None,
    }
}

/// Stops this process from acting as the node once a member refuses it. The node restarts when the
/// refusal has ended, or when its directory has recorded the other process.
pub(crate) async fn watch(membership: Arc<ClusterMembership>) {
    let why = tokio::select! {
        biased;
        why = first_refusal(&membership.cx) => why,
        never = settle(&membership) => match never {},
    };

    let duplicates = &membership.duplicates;
    duplicates.set_taken(&why);
    membership.hold_elections();

    let report = |why: &str| duplicates.set_taken(why);
    let outcome = refused::wait(&membership, why, None, &report).await;
    duplicates.has_refusal_ended.send_replace(outcome == refused::RefusalOutcome::Ended);
    membership.restart_needed.send_replace(true);
}

/// Waits until a member refuses this process as a duplicate, and returns the reason.
async fn first_refusal(cx: &NodeContext) -> String {
    let mut changes = cx.pool.changes();
    loop {
        if let Some(why) = refusal_by_peers(&cx.pool.peers()) {
            return why;
        }
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Clears `is_away` once the node has served at the new location of its directory.
async fn settle(membership: &ClusterMembership) -> Infallible {
    let cx = &membership.cx;
    let has_majority = || cx.pool.up().len() + 1 > cx.meta.map().active_nodes().count() / 2;

    let mut changes = cx.pool.changes();
    while membership.duplicates.is_away() {
        if has_majority() {
            sleep(SETTLE_TIME).await;
            membership.duplicates.set_away(!has_majority());
        } else if changes.changed().await.is_err() {
            break;
        }
    }

    std::future::pending().await
}

/// Keeps the node's address in the map until a member refuses this process. If a refused process
/// continued, it would overwrite the address of the process that serves.
pub(crate) async fn announce_until_taken(membership: Arc<ClusterMembership>, addr: String) {
    tokio::select! {
        biased;
        _ = membership.duplicates.until_taken() => {}
        () = addresses::announce(Arc::clone(&membership.cx), addr) => {}
    }
}

impl ClusterMembership {
    /// Keeps the node from campaigning while its data directory is an old copy, its metadata is
    /// lost, or it is a duplicate. [`ClusterMembership::may_vote`] decides on votes in the first
    /// two cases, and a duplicate answers no vote requests.
    pub(crate) fn hold_elections(&self) {
        self.cx.meta.hold_elections(self.has_forgotten() || self.duplicates.is_taken());
    }

    /// Reports two processes of one node.
    pub(crate) fn duplicate_notice(&self) -> Option<Notice> {
        if let Some(why) = self.duplicates.taken() {
            return Some(notice("two_processes", true, why));
        }
        let last_refusals = self.duplicates.last_refusals.locked();
        let why = last_refusals
            .values()
            .find(|(_, at)| at.elapsed() < REFUSAL_EXPIRY)
            .map(|(why, _)| why.clone());
        Some(notice("two_processes", false, why?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(addr: &str, since_ms: u64) -> Introduction {
        Introduction { addr: addr.to_owned(), start: 1, since_ms }
    }

    #[test]
    fn the_address_counts_before_the_clocks_unless_its_process_waits() {
        let older = process("a:1", 1);
        let younger = process("b:1", 2);

        assert!(prevails(&younger, &older, Some("b:1")));
        assert!(prevails(&older, &younger, Some("c:1")));
        assert!(prevails(&older, &process("a:1", 2), Some("a:1")));
        assert!(prevails(&older, &process("b:1", WAITING), Some("b:1")));
    }

    #[test]
    fn a_refusal_names_the_process_that_serves() {
        assert_eq!(serving_addr(&duplicate_message("n3", "[::1]:7100", "b:1")), Some("[::1]:7100"));

        let released = "two processes are node n3: the one at a:1 answers, the one at b:1 waits and serves nothing";
        assert_eq!(serving_addr(released), Some("a:1"));
        assert_eq!(serving_addr("this node is starting"), None);
    }
}
