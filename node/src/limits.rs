//! Limits the resources that peers use on a node.
//!
//! Invariants: a peer's use counts against its address until its certificate is known, and against
//! its certificate from then on. Clients never delay the cluster's own nodes. Before the handshake,
//! a node cannot tell a member from a client, so only the limits on handshakes apply there, and
//! those on connections afterwards. The limits on the connections of a node and of an address
//! refuse no member and no admin. Each [`crate::server::Server`] has its own `ServerLimits`, which
//! its sessions consult.

mod address;
mod config;
mod logging;
mod peer;
mod rate;
mod window;

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use quorate_certs::{Identity, Role};
use quorate_memory::{MutexExt, Purpose, can_allocate};
use tokio::time::Instant;

use self::{
    address::{AddressKey, AddressLimiter, ExceededLimit},
    peer::QuotaRegistry,
    window::FlowWindowPool,
};
pub use config::LimitsConfig;
pub(crate) use logging::LogLimiter;
pub(crate) use peer::{CertificateQuotas, PeerQuota, QuotaPermit};
pub(crate) use window::{FlowWindowLease, MIN_WINDOW};

/// From this many connections on, a new client is refused while the process is short of memory.
const MANY_CONNECTIONS: u32 = 256;

/// The decision on an incoming connection.
#[derive(Debug)]
pub(crate) enum ConnectionVerdict {
    /// Continue with the handshake.
    Enter(HandshakePermit),
    /// Make the peer prove its address.
    Retry,
    /// Refuse the peer because of this limit.
    Refuse(&'static str),
}

/// The limit on connections that refuses a peer after its handshake.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum ConnectionLimit {
    #[error("the node is at its limit of connections (max_connections)")]
    Node,
    #[error("its address is at its limit of connections (address_connections)")]
    Address,
    #[error("its certificate has too many connections (peer_connections)")]
    Certificate,
    #[error("the node is too short of memory for more connections")]
    Memory,
}

impl ConnectionLimit {
    /// The label for the metric.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Node => "max_connections",
            Self::Address => "address_connections",
            Self::Certificate => "peer_connections",
            Self::Memory => "memory",
        }
    }
}

/// The admitted connections of a server.
#[derive(Debug)]
pub(crate) struct ConnectionCounts {
    pub(crate) all: u32,
    /// The address that has the most, with their number.
    pub(crate) fullest_address: Option<(IpAddr, u32)>,
    /// The same for certificates, whose name has the form `client/NAME` or `node/NAME`.
    pub(crate) fullest_certificate: Option<(String, usize)>,
}

/// All limits of a server, and their present use.
#[derive(Debug)]
pub(crate) struct ServerLimits {
    pub(crate) config: LimitsConfig,
    /// The limits on connections and handshakes, from `[transport]`.
    max_connections: u32,
    max_handshakes: u32,
    connections: AtomicU32,
    handshakes: AtomicU32,
    addresses: Mutex<AddressLimiter>,
    shares: QuotaRegistry,
    received: Arc<FlowWindowPool>,
    sent: Arc<FlowWindowPool>,
    pub(crate) log: LogLimiter,
}

impl ServerLimits {
    pub(crate) fn new(config: LimitsConfig, max_connections: u32, max_handshakes: u32) -> Self {
        let windows = || Arc::new(FlowWindowPool::new(config.window_bytes.into()));
        Self {
            shares: QuotaRegistry::new(&config),
            received: windows(),
            sent: windows(),
            max_connections,
            max_handshakes,
            connections: AtomicU32::new(0),
            handshakes: AtomicU32::new(0),
            addresses: Mutex::default(),
            log: LogLimiter::new(config.log_lines),
            config,
        }
    }

    /// Open connections, handshakes included.
    pub(crate) fn connections(&self) -> u32 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Decides on an incoming connection. `proven` says that the peer has proved its address, and
    /// `may_retry` that it can be asked to.
    pub(crate) fn admit_connection(
        self: &Arc<Self>,
        addr: SocketAddr,
        proven: bool,
        may_retry: bool,
    ) -> ConnectionVerdict {
        let verdict = self.check_limits(addr, proven, may_retry);
        match &verdict {
            ConnectionVerdict::Enter(_) => {}
            ConnectionVerdict::Retry => {
                metrics::counter!("quorate_session_retries_total").increment(1)
            }
            ConnectionVerdict::Refuse(limit) => refused(limit),
        }
        verdict
    }

    /// Applies the node's limits on handshakes, and then those of the address. A connection that
    /// passes is counted.
    fn check_limits(
        self: &Arc<Self>,
        addr: SocketAddr,
        proven: bool,
        may_retry: bool,
    ) -> ConnectionVerdict {
        let handshakes = self.handshakes.load(Ordering::Relaxed);
        if may_retry && handshakes >= self.config.retry_handshakes.min(self.max_handshakes) {
            return ConnectionVerdict::Retry;
        }
        if handshakes >= self.max_handshakes {
            return ConnectionVerdict::Refuse("max_handshakes");
        }

        let key = AddressKey::of(addr);
        let entered = self.addresses().enter(key, proven, &self.config, Instant::now());
        match entered {
            // Only one task accepts connections, so the counts have not changed since the check.
            Ok(()) => {
                self.connections.fetch_add(1, Ordering::Relaxed);
                self.handshakes.fetch_add(1, Ordering::Relaxed);
                ConnectionVerdict::Enter(HandshakePermit {
                    slot: Some(CountedConnection { limits: Arc::clone(self), key }),
                    limits: Arc::clone(self),
                    key,
                    proven,
                })
            }
            // A peer that forges an address must not use up the quota of the address's real owner.
            Err(_) if may_retry => ConnectionVerdict::Retry,
            Err(ExceededLimit::Handshakes) => ConnectionVerdict::Refuse("address_handshakes"),
            Err(ExceededLimit::Rate) => ConnectionVerdict::Refuse("address_handshakes_per_s"),
            Err(ExceededLimit::Addresses) => ConnectionVerdict::Refuse("addresses"),
        }
    }

    /// Applies the limits on connections to a peer whose certificate is known. Returns the limits
    /// that the peer shares with the other connections of its name, and its place.
    ///
    /// Nodes and admins count like all others, but only their own certificate's limit refuses them.
    /// Applications can therefore never lock them out.
    pub(crate) fn admit_peer(
        self: &Arc<Self>,
        identity: &Identity,
        addr: SocketAddr,
    ) -> Result<(Arc<CertificateQuotas>, AdmittedSlot), ConnectionLimit> {
        let kind = if identity.is_node() { "node" } else { "client" };
        let quotas = self.shares.enter(&format!("{kind}/{}", identity.name()));
        let quotas = quotas.ok_or(ConnectionLimit::Certificate)?;

        let key = AddressKey::of(addr);
        let mut addresses = self.addresses();
        if !identity.permits(Role::Admin) {
            let admitted = addresses.admitted();
            if admitted >= self.max_connections {
                return Err(ConnectionLimit::Node);
            }
            if addresses.admitted_from(key) >= self.config.address_connections {
                return Err(ConnectionLimit::Address);
            }
            if admitted >= MANY_CONNECTIONS && !can_allocate(Purpose::Write, MIN_WINDOW) {
                return Err(ConnectionLimit::Memory);
            }
        }

        addresses.admit(key);
        Ok((quotas, AdmittedSlot { limits: Arc::clone(self), key }))
    }

    /// Counts the connections as their limits do.
    pub(crate) fn count_connections(&self) -> ConnectionCounts {
        let fullest_certificate = self.shares.fullest();
        let addresses = self.addresses();
        ConnectionCounts {
            all: addresses.admitted(),
            fullest_address: addresses.fullest(),
            fullest_certificate,
        }
    }

    /// Takes windows for a client: up to `receive` bytes for its requests, and up to `send` for its
    /// answers.
    pub(crate) fn windows(&self, receive: u64, send: u64) -> (FlowWindowLease, FlowWindowLease) {
        (self.received.open(receive), self.sent.open(send))
    }

    /// Sets the gauges.
    pub(crate) fn publish(&self) {
        let set = |name: &'static str, value: f64| metrics::gauge!(name).set(value);
        let [requests, answers, queries] = self.shares.taken();
        set("quorate_session_answer_bytes", answers as f64);
        set("quorate_session_connections", self.connections().into());
        set("quorate_session_handshakes", self.handshakes.load(Ordering::Relaxed).into());
        set("quorate_session_queries", queries as f64);
        set("quorate_session_request_bytes", requests as f64);
    }

    fn addresses(&self) -> std::sync::MutexGuard<'_, AddressLimiter> {
        self.addresses.locked()
    }
}

/// Counts a connection that was refused, by limit or reason.
pub(crate) fn refused(reason: &'static str) {
    metrics::counter!("quorate_session_refused_total", "reason" => reason).increment(1);
}

/// Counts a connection that was closed.
pub(crate) fn closed(reason: &'static str) {
    metrics::counter!("quorate_session_closed_total", "reason" => reason).increment(1);
}

/// Counts a request that was answered "busy", or had to wait, by limit.
pub(crate) fn busy(limit: &'static str) {
    metrics::counter!("quorate_session_busy_total", "limit" => limit).increment(1);
}

/// Counts one connection, in total and for its address, until it is dropped.
#[derive(Debug)]
pub(crate) struct CountedConnection {
    limits: Arc<ServerLimits>,
    key: AddressKey,
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.limits.connections.fetch_sub(1, Ordering::Relaxed);
        self.limits.addresses().leave(self.key);
    }
}

/// Counts one connection against the limits on connections, until it is dropped.
#[derive(Debug)]
pub(crate) struct AdmittedSlot {
    limits: Arc<ServerLimits>,
    key: AddressKey,
}

impl Drop for AdmittedSlot {
    fn drop(&mut self) {
        self.limits.addresses().release(self.key);
    }
}

/// A handshake in progress; dropped when it is over.
#[derive(Debug)]
pub(crate) struct HandshakePermit {
    limits: Arc<ServerLimits>,
    key: AddressKey,
    proven: bool,
    slot: Option<CountedConnection>,
}

impl HandshakePermit {
    /// Takes the connection's slot, which outlasts the handshake.
    pub(crate) fn slot(&mut self) -> Option<CountedConnection> {
        self.slot.take()
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        self.limits.handshakes.fetch_sub(1, Ordering::Relaxed);
        self.limits.addresses().end_handshake(self.key, self.proven);
    }
}
