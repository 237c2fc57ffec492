//! Finds nodes that have moved, by dialling the seeds and checking which node answers at each.
//!
//! Invariants: no seed is dialled while all nodes are up. A seed's address becomes a candidate only
//! for the node that answered there, and that node's worker verifies it. A client dials its seeds
//! when no node is up; a node ([`super::Pool::further`]) dials them when any peer is down. Each
//! pool starts one such task with its first list of nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::id::NodeId;
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{DownReason, Member, PeerHandle, PeerState, PeerTable, worker::ReconnectTask};
use crate::connection::{ConnectError, Dialer};

/// How long a node must be unreachable before the seeds are dialled too. A healthy node connects
/// within this time.
const SEARCH_AFTER: Duration = Duration::from_millis(300);

/// The pool's knowledge of its seeds, including the seeds that are not being dialled.
#[derive(Debug, Default)]
pub(super) struct SeedDiscovery {
    /// All seed addresses that the pool was given.
    pub(super) known: BTreeSet<String>,
    /// Whether one missing node is reason enough to dial them.
    pub(super) eager: bool,
    /// The node that last answered at each seed address.
    answered_by: BTreeMap<String, NodeId>,
    /// Whether the task of this module has been started.
    pub(super) is_searching: bool,
}

/// Runs until the pool stops.
pub(super) async fn search(
    dialer: Arc<Dialer>,
    peers: Arc<Mutex<PeerTable>>,
    changes: watch::Sender<u64>,
    stop: CancellationToken,
) {
    let mut changed = changes.subscribe();
    loop {
        changed.mark_unchanged();
        let again = {
            let mut peers = peers.locked();
            let wanted = peers.wanted_seeds(dialer.local().node);
            peers.seeds.retain(|addr, seed| {
                let stays = wanted.contains(addr);
                if !stays {
                    seed.stop();
                }
                stays
            });

            for addr in wanted {
                peers.seeds.entry(addr).or_insert_with_key(|addr| {
                    let seed: Member = (NodeId(0), addr.clone()).into();
                    let stop = stop.child_token();
                    ReconnectTask::spawn(Arc::clone(&dialer), seed, None, changes.clone(), stop)
                });
            }

            let lost_just_now = |peer: &PeerHandle| {
                peer.missed().is_some_and(|missing_for| missing_for < SEARCH_AFTER)
            };
            peers.by_id.values().any(lost_just_now)
        };

        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            changed = changed.changed() => if changed.is_err() { return },
            () = sleep(SEARCH_AFTER), if again => {}
        }
    }
}

impl PeerTable {
    /// Returns the seeds to dial now. Also adds each connected seed to the addresses of the node
    /// that answered there.
    fn wanted_seeds(&mut self, own: NodeId) -> BTreeSet<String> {
        if self.by_id.is_empty() {
            return self.seeds.keys().cloned().collect();
        }

        for (addr, seed) in &self.seeds {
            let Some(connection) = seed.connection() else { continue };
            self.discovery.answered_by.insert(addr.clone(), connection.node());
            if let Some(peer) = self.by_id.get(&connection.node())
                && peer.matches(&connection)
            {
                peer.add_addr(addr);
            }
        }

        let missing: Vec<&PeerHandle> = self
            .by_id
            .values()
            .filter(|peer| peer.missed().is_some_and(|missed| missed >= SEARCH_AFTER))
            .collect();
        let enough = if self.discovery.eager { 1 } else { self.by_id.len() };
        if missing.len() < enough {
            return BTreeSet::new();
        }

        // Addresses at which an unexpected node answered: that node may be one of the missing
        // nodes.
        let others = missing.iter().filter_map(|peer| match peer.state() {
            PeerState::Down { reason: DownReason::Connect(error), .. } => match &*error {
                ConnectError::WrongNode { addr, .. } => Some(addr.clone()),
                _ => None,
            },
            _ => None,
        });
        let others: BTreeSet<String> = others.collect();

        let dialled = |addr: &String| missing.iter().any(|peer| peer.has_addr(addr));
        let known = self.discovery.known.iter().filter(|addr| !dialled(addr)).chain(&others);
        let answered_by = |addr: &String| self.discovery.answered_by.get(addr);
        let is_found = |addr: &&String| {
            answered_by(addr).is_some_and(|node| {
                let peer = self.by_id.get(node);
                let up = |peer: &PeerHandle| peer.connection().is_some() && peer.has_addr(addr);
                (*node == own && own != NodeId(0)) || peer.is_some_and(up)
            })
        };
        known.filter(|addr| !is_found(addr)).cloned().collect()
    }
}
