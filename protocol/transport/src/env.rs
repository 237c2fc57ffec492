//! The process's access to its environment: wall clock, randomness and sockets.
//!
//! Invariant: clients and nodes read the wall clock, draw random numbers and open sockets only
//! through an [`Env`]. This allows deterministic simulation testing, in which a whole cluster runs
//! in one process, under a paused clock and from one seed. Monotonic time is always
//! `tokio::time::Instant`, which a test can pause. Applications use [`Env::system`], and
//! simulations build their own environment.

mod local;
mod system;
mod time;

use std::{fmt, future::Future, io, net::SocketAddr, pin::Pin, sync::Arc};

use crate::{config::TransportConfig, direct::Neighbours};

/// A boxed future that may be awaited on any thread.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A source of time.
pub trait Clock: Send + Sync {
    /// Nanoseconds since the Unix epoch.
    fn wall_ns(&self) -> u64;

    /// Nanoseconds since a fixed moment. This clock cannot be set and keeps running while the
    /// machine is suspended, so a drift between it and the wall clock means that the wall clock was
    /// adjusted.
    fn steady_ns(&self) -> u64 {
        system::steady_ns()
    }

    /// Nanoseconds for which the machine was suspended while this process existed. Timers do not
    /// count that time.
    fn suspended_ns(&self) -> u64 {
        system::suspended_ns()
    }
}

/// A source of random numbers for ids, jitter and the seeds of endpoints.
pub trait Entropy: Send + Sync {
    /// The next number, uniform over all 64 bits.
    fn next_u64(&self) -> u64;
}

/// Opens UDP sockets and resolves names.
pub trait Sockets: Send + Sync {
    /// A UDP socket at `addr` (port 0: any) that asks the system for buffers of `buffer` bytes.
    ///
    /// # Errors
    /// As the system reports them, for example [`io::ErrorKind::AddrInUse`].
    fn bind(&self, addr: SocketAddr, buffer: usize) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>>;

    /// The addresses of `HOST:PORT`, in order of preference; never empty.
    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;

    /// Where a client and a node that share these sockets find each other. Without it, all streams
    /// go through QUIC.
    #[doc(hidden)]
    fn neighbours(&self) -> Option<Arc<Neighbours>> {
        None
    }
}

/// A clock, a source of randomness and a network. Clones are cheap.
#[derive(Clone)]
pub struct Env {
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub entropy: Arc<dyn Entropy>,
    /// The network.
    pub sockets: Arc<dyn Sockets>,
}

impl Env {
    /// The system's clock, randomness and UDP sockets.
    #[must_use]
    pub fn system() -> Self {
        Self {
            clock: Arc::new(system::SystemClock),
            entropy: Arc::new(system::SystemEntropy),
            sockets: Arc::new(system::SystemSockets),
        }
    }

    /// The same environment, for a node and a client that share a process. Their requests and
    /// answers travel through memory. So does their handshake, if the client dials a loopback
    /// address or the one to which the node is bound. Both must use clones of the result.
    #[must_use]
    pub fn with_local_delivery(self) -> Self {
        Self { sockets: Arc::new(local::LocalSockets::new(self.sockets)), ..self }
    }

    /// A QUIC endpoint at `addr` that dials, and also listens if `server` is given. Must be called
    /// within a tokio runtime.
    ///
    /// # Errors
    /// If the socket cannot be bound.
    pub fn endpoint(
        &self,
        addr: SocketAddr,
        server: Option<quinn::ServerConfig>,
        config: &TransportConfig,
    ) -> io::Result<quinn::Endpoint> {
        let socket = self.sockets.bind(addr, config.socket_buffer as usize)?;
        self.endpoint_on(socket, server, config)
    }

    /// [`Self::endpoint`] on a socket that is open already.
    ///
    /// # Errors
    /// If the socket cannot be used.
    pub fn endpoint_on(
        &self,
        socket: Arc<dyn quinn::AsyncUdpSocket>,
        server: Option<quinn::ServerConfig>,
        config: &TransportConfig,
    ) -> io::Result<quinn::Endpoint> {
        self.endpoint_as(socket, server, config.endpoint())
    }

    /// Like [`Self::endpoint_on`], with custom QUIC settings. The endpoint's random seed comes from
    /// this environment.
    ///
    /// # Errors
    /// If the socket cannot be used.
    pub fn endpoint_as(
        &self,
        socket: Arc<dyn quinn::AsyncUdpSocket>,
        server: Option<quinn::ServerConfig>,
        mut endpoint: quinn::EndpointConfig,
    ) -> io::Result<quinn::Endpoint> {
        let mut seed = [0; 32];
        for part in seed.as_chunks_mut().0 {
            *part = self.entropy.next_u64().to_le_bytes();
        }
        endpoint.rng_seed(Some(seed));
        quinn::Endpoint::new_with_abstract_socket(
            endpoint,
            server,
            socket,
            Arc::new(quinn::TokioRuntime),
        )
    }

    /// An endpoint that only dials, on any port: IPv6 with IPv4 mapped into it, or IPv4 alone where
    /// the system has no IPv6.
    ///
    /// # Errors
    /// If neither can be bound.
    pub fn client_endpoint(&self, config: &TransportConfig) -> io::Result<quinn::Endpoint> {
        let any6 = SocketAddr::from(([0u16; 8], 0));
        let any4 = SocketAddr::from(([0u8; 4], 0));
        self.endpoint(any6, None, config).or_else(|_| self.endpoint(any4, None, config))
    }

    /// A 128-bit number, for ids.
    #[must_use]
    pub fn next_u128(&self) -> u128 {
        (u128::from(self.entropy.next_u64()) << 64) | u128::from(self.entropy.next_u64())
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Env").finish_non_exhaustive()
    }
}
