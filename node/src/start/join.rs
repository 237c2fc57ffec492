//! Joins an existing cluster by asking its members, at the addresses of [`super::contacts`].
//!
//! The *cluster file* records the cluster to which the node has belonged. An address is *named* if
//! the command line or the configuration gives it. A named address that the recorded cluster has
//! never had is *chosen*: the operator wants the node to join whichever cluster answers there. All
//! other addresses are *known*, and the node prefers its own cluster at those.
//!
//! Invariants: the node retries a temporary refusal until the deadline. It gives up earlier only if
//! the cluster refuses it for good, or if no address leads to the cluster, and then says what to
//! do. Asking again is harmless, because the same name and disk get the same id.

use std::{
    path::{self, Path},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{
    code::{Class, Code},
    id::{ClusterId, NodeId},
    message::{Join, Joined},
};
use quorate_transport::connection::{ConnectError, Connection, Dialer, RequestError};
use tokio::time::{Instant, sleep};

use super::{
    StartError,
    contacts::{ClusterRelation, JoinContacts},
};
use crate::{config::NodeConfig, data::NodeIdentity, service::NodeServices};

/// Pause between attempts to join.
const JOIN_PAUSE: Duration = Duration::from_millis(300);

/// The pause after a permanent refusal, before a node that is missing from the map asks again.
const REJOIN_PAUSE: Duration = Duration::from_secs(5);

/// The most addresses whose reasons one message gives.
const MAX_REASONS: usize = 5;

/// Why no member has let this node in.
pub(super) struct JoinFailure {
    pub(super) reason: String,
    /// The code of the cluster's permanent refusal, if there was one.
    pub(super) refused: Option<Code>,
}

/// Asks the members in turn until one lets this node in.
pub(super) async fn join(
    config: &NodeConfig,
    dialer: &Dialer,
    identity: &NodeIdentity,
    advertise: &str,
    contacts: &JoinContacts<'_>,
) -> Result<Joined, StartError> {
    let deadline = Instant::now() + config.join_timeout();
    let joined = join_until(config, dialer, identity, advertise, contacts, deadline).await;
    joined.map_err(|JoinFailure { mut reason, refused }| {
        if refused.is_none() {
            reason.push_str(
                "; if these nodes have left the cluster, name a present member with --join HOST:PORT, or after \
                 'quorate join', repeat that command",
            );
        }
        StartError::Join { addresses: contacts.all().join(","), reason }
    })
}

/// As [`join`], with another deadline.
pub(super) async fn join_until(
    config: &NodeConfig,
    dialer: &Dialer,
    identity: &NodeIdentity,
    advertise: &str,
    contacts: &JoinContacts<'_>,
    deadline: Instant,
) -> Result<Joined, JoinFailure> {
    loop {
        let mut attempt = JoinAttempt {
            config,
            dialer,
            identity,
            advertise,
            contacts,
            deadline,
            failures: Vec::new(),
        };
        if let Some(joined) = attempt.ask_all().await {
            return Ok(joined);
        }

        let unjoined = attempt.round_failure();
        if attempt.is_final() || Instant::now() + JOIN_PAUSE >= deadline {
            return Err(unjoined);
        }

        tracing::info!(reason = %unjoined.reason, "waiting to join");
        sleep(JOIN_PAUSE).await;
    }
}

/// Keeps asking to join while this node runs but is missing from its own copy of the map. That
/// happens in two cases:
///
/// - The node was killed before it received the map, and its address has changed since. It knows no
///   member, and no member can find it.
/// - The cluster has recovered from a lost majority, and only the lost members knew that the node
///   had joined. The node then gets another id, and continues under that.
pub(super) async fn join_again(
    services: Arc<NodeServices>,
    identity: NodeIdentity,
    addr: String,
    through: Vec<String>,
) {
    let contacts = JoinContacts::new(&services.cx.config, &identity, through, None);
    let mut watch = services.cx.meta.watch();
    loop {
        let config = &services.cx.config;
        let dialer = services.cx.pool.dialer();
        let deadline = Instant::now() + config.join_timeout();
        let joined = tokio::select! {
            biased;
            () = services.cx.cancel.cancelled() => return,
            found = watch.wait_for(|map| map.node(services.cx.node).is_some()) => return drop(found),
            joined = join_until(config, dialer, &identity, &addr, &contacts, deadline) => joined,
        };

        match joined {
            Ok(joined) if joined.node == services.cx.node => return,
            Ok(joined) => {
                if let Err(error) =
                    services.membership.join_successor(joined.cluster, joined.node).await
                {
                    tracing::error!(
                        %error,
                        help = "restart the node",
                        "cannot save the new id of this node"
                    );
                }
                return;
            }
            Err(JoinFailure { reason, refused }) => {
                if refused == Some(Code::AlreadyExists) {
                    services.membership.note_refused_join(&contacts.all());
                }
                let error = StartError::Join { addresses: contacts.all().join(","), reason };
                tracing::warn!(%error, "cannot join the cluster yet; waiting for its members to contact this node");
            }
        }

        tokio::select! {
            biased;
            () = services.cx.cancel.cancelled() => return,
            () = sleep(REJOIN_PAUSE) => {}
        }
    }
}

/// Why one address has not let this node in.
struct AddressFailure {
    address: String,
    kind: FailureKind,
    reason: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureKind {
    /// A later attempt may succeed.
    Temporary,
    /// The process at this address cannot admit the node, but another address may.
    Unusable,
    /// The cluster refuses this node for good.
    Refused(Code),
}

/// One pass over all addresses.
struct JoinAttempt<'a> {
    config: &'a NodeConfig,
    dialer: &'a Dialer,
    identity: &'a NodeIdentity,
    advertise: &'a str,
    contacts: &'a JoinContacts<'a>,
    deadline: Instant,
    failures: Vec<AddressFailure>,
}

impl JoinAttempt<'_> {
    /// Asks the addresses that the operator has chosen, then the node's own cluster, and last any
    /// other cluster that it may join.
    async fn ask_all(&mut self) -> Option<Joined> {
        let mut chosen_cluster = None;
        for address in self.contacts.chosen() {
            // Dialling `NodeId(0)` accepts any node. `ClusterId(0)` means that the node that has
            // answered is in no cluster yet.
            let connection = match self.dialer.dial(&address, NodeId(0)).await {
                Ok(connection) => connection,
                Err(error) => {
                    self.note_failed_dial(&address, &error);
                    continue;
                }
            };

            match self.ask(&address, &connection).await {
                Ok(joined) => return Some(joined),
                Err(FailureKind::Refused(_)) => return None,
                Err(_) => {}
            }
            if connection.welcome().cluster != ClusterId(0) {
                chosen_cluster = Some(connection.welcome().cluster);
            }
        }

        let AnsweringClusters { own, fallbacks } = self.dial_known(chosen_cluster).await;
        if let Some(joined) = self.ask_cluster(&own).await {
            return Some(joined);
        }
        // Another cluster is asked only if the node's own is gone, or refuses it for good.
        if own.is_empty() || self.refusal().is_some() {
            return self.ask_cluster(&fallbacks).await;
        }

        for (address, _) in fallbacks {
            let reason = format!(
                "{address} is not in this node's cluster, which still runs; to join the other \
                 one, delete {}",
                self.file()
            );
            self.note(&address, FailureKind::Unusable, reason);
        }
        None
    }

    /// Dials the known addresses all at once, because most members of a large cluster may be down.
    /// If a cluster has answered at a chosen address, only its members count.
    async fn dial_known(&mut self, chosen_cluster: Option<ClusterId>) -> AnsweringClusters {
        let addresses = self.contacts.known();
        let dialer = self.dialer;
        let dials = join_all(addresses.iter().map(|address| dialer.dial(address, NodeId(0)))).await;

        let mut answers = AnsweringClusters::default();
        for (address, dialled) in addresses.into_iter().zip(dials) {
            let connection = match dialled {
                Ok(connection) => connection,
                Err(error) => {
                    self.note_failed_dial(&address, &error);
                    continue;
                }
            };

            let cluster = connection.welcome().cluster;
            if cluster == ClusterId(0) {
                self.note(
                    &address,
                    FailureKind::Temporary,
                    format!("{address} is in no cluster yet"),
                );
                continue;
            }
            if chosen_cluster.is_some_and(|chosen| chosen != cluster) {
                continue;
            }

            match self.contacts.standing(&address, cluster) {
                ClusterRelation::Own => answers.own.push((address, connection)),
                ClusterRelation::Fallback => answers.fallbacks.push((address, connection)),
                ClusterRelation::Foreign => {
                    let reason = format!(
                        "{address} is not in the cluster that {} records; to join the other one, \
                         name it with --join",
                        self.file()
                    );
                    self.note(&address, FailureKind::Unusable, reason);
                }
            }
        }
        answers
    }

    /// Asks the members of one cluster in turn, until one lets this node in or refuses it for good.
    async fn ask_cluster(&mut self, members: &[(String, Arc<Connection>)]) -> Option<Joined> {
        for (address, connection) in members {
            match self.ask(address, connection).await {
                Ok(joined) => return Some(joined),
                Err(FailureKind::Refused(_)) => break,
                Err(_) => {}
            }
        }
        None
    }

    /// Asks one node to let this node in, and notes a refusal.
    async fn ask(&mut self, address: &str, connection: &Connection) -> Result<Joined, FailureKind> {
        // The dials of silent addresses may have used up the time, so allow at least one more
        // timeout.
        let deadline = self.deadline.max(Instant::now() + self.config.transport.connect_timeout);
        let left = deadline.saturating_duration_since(Instant::now());
        let request = Join {
            addr: self.advertise.to_owned(),
            zone: self.config.zone.clone(),
            instance: self.identity.instance(),
            forwarded_for: None,
            deadline_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
        };

        let (kind, reason) = match connection.request(&request, Bytes::new(), deadline).await {
            Ok((joined, _)) => return Ok(joined),
            Err(RequestError::Failure(failure)) if failure.code.class() == Class::Never => (
                FailureKind::Refused(failure.code),
                format!("{}: {}", failure.code, failure.detail),
            ),
            Err(error) => (FailureKind::Temporary, error.to_string()),
        };
        self.note(address, kind, reason);
        Err(kind)
    }

    fn note_failed_dial(&mut self, address: &str, error: &ConnectError) {
        let kind = if error.retryable() { FailureKind::Temporary } else { FailureKind::Unusable };
        self.note(address, kind, error.to_string());
    }

    fn note(&mut self, address: &str, kind: FailureKind, reason: String) {
        self.failures.push(AddressFailure { address: address.to_owned(), kind, reason });
    }

    /// The path of the cluster file, for messages.
    fn file(&self) -> path::Display<'_> {
        self.config.cluster_file.as_deref().unwrap_or(Path::new("")).display()
    }

    /// The last permanent refusal by a cluster.
    fn refusal(&self) -> Option<(&AddressFailure, Code)> {
        self.failures.iter().rev().find_map(|failure| match failure.kind {
            FailureKind::Refused(code) => Some((failure, code)),
            FailureKind::Temporary | FailureKind::Unusable => None,
        })
    }

    /// Whether another round would be pointless. Without a permanent refusal, that is so if there
    /// were failures and none was temporary. A permanent refusal is final, unless it came from an
    /// address that is not named while a named one has failed only temporarily.
    fn is_final(&self) -> bool {
        let is_named = |failure: &AddressFailure| self.contacts.is_named(&failure.address);
        let mut pending =
            self.failures.iter().filter(|failure| failure.kind == FailureKind::Temporary);
        match self.refusal() {
            // A node that has left its old cluster may be meant for a new one, which is not up yet.
            Some((refusal, _)) => is_named(refusal) || !pending.any(is_named),
            None => !self.failures.is_empty() && pending.next().is_none(),
        }
    }

    /// Why this round has failed: the permanent refusal, or else the last few reasons.
    fn round_failure(&self) -> JoinFailure {
        if let Some((refusal, code)) = self.refusal() {
            return JoinFailure { reason: refusal.reason.clone(), refused: Some(code) };
        }
        if self.failures.is_empty() {
            return JoinFailure { reason: "no address given".to_owned(), refused: None };
        }

        // The answers of members are recorded after the failed dials, and are more informative, so
        // they are listed first.
        let mut reasons: Vec<&str> =
            self.failures.iter().rev().map(|failure| &failure.reason[..]).collect();
        reasons.dedup();
        reasons.truncate(MAX_REASONS);
        JoinFailure { reason: reasons.join("; "), refused: None }
    }
}

/// The connections to the known addresses at which a cluster has answered, by its
/// [`ClusterRelation`].
#[derive(Default)]
struct AnsweringClusters {
    own: Vec<(String, Arc<Connection>)>,
    fallbacks: Vec<(String, Arc<Connection>)>,
}
