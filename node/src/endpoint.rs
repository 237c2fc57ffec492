//! The UDP endpoint of the node, for listening and dialling.
//!
//! Invariant: every connection uses mutual TLS 1.3 with certificates of the cluster's CA on both
//! sides, without early data. If the port is not available, the error names the address and what to
//! do.

mod ids;
mod port;
mod reset;

use std::{
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use quinn::crypto::rustls::QuicServerConfig;
use quorate_certs::Credentials;
use quorate_protocol::hello::ALPN;
use quorate_transport::{config::TransportConfig, env::Env};
use tokio::time::{Instant, sleep};

pub use self::{port::Port, reset::ResetKey};

/// How long a port that is in use is waited for, and how often it is tried meanwhile.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Why the node cannot listen.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// Another process has the port.
    #[error("{addr} is in use by another process")]
    InUse {
        /// The address.
        addr: SocketAddr,
    },
    /// The machine does not have the address.
    #[error("{addr} is not an address of this machine")]
    NotLocal {
        /// The address.
        addr: SocketAddr,
    },
    /// The process may not use the port.
    #[error("not allowed to listen on {addr}")]
    Denied {
        /// The address.
        addr: SocketAddr,
    },
    /// Any other error.
    #[error("cannot listen on {addr}: {source}")]
    Io {
        /// The address.
        addr: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The certificate cannot be used for QUIC.
    #[error("cannot use the certificate: {0}")]
    Tls(#[from] rustls::Error),
}

impl BindError {
    /// What the operator can do about the error, one remedy in each item.
    #[must_use]
    pub const fn advice(&self) -> &'static [&'static str] {
        match self {
            Self::InUse { .. } => &["stop that process, or choose another --listen address"],
            Self::NotLocal { .. } => &["check --listen"],
            Self::Denied { .. } => &["choose a port over 1023"],
            Self::Io { .. } | Self::Tls(_) => &[],
        }
    }
}

/// Opens the endpoint at `addr` (port 0: any). Must be called within a tokio runtime.
///
/// # Errors
/// See [`BindError`].
pub fn bind(
    env: &Env,
    addr: SocketAddr,
    credentials: &Credentials,
    config: &TransportConfig,
) -> Result<(quinn::Endpoint, Port), BindError> {
    bind_with(env, addr, credentials, config, None)
}

/// Like [`bind`]. The key lets peers recognise that an earlier endpoint at this address is gone.
///
/// # Errors
/// See [`BindError`].
pub fn bind_with(
    env: &Env,
    addr: SocketAddr,
    credentials: &Credentials,
    config: &TransportConfig,
    key: Option<&ResetKey>,
) -> Result<(quinn::Endpoint, Port), BindError> {
    let server = server_config(credentials, config)?;
    let mut quic = config.endpoint();
    if let Some(key) = key {
        key.configure(&mut quic);
    }
    let open = || {
        let socket = env.sockets.bind(addr, config.socket_buffer as usize)?;
        let port = Port::of(&socket);
        Ok((env.endpoint_as(socket, Some(server), quic)?, port))
    };
    open().map_err(|source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::InUse { addr },
        io::ErrorKind::AddrNotAvailable => BindError::NotLocal { addr },
        io::ErrorKind::PermissionDenied => BindError::Denied { addr },
        _ => BindError::Io { addr, source },
    })
}

/// Binds a port, and retries briefly while it is in use. Another node in this process may just have
/// had it, and a child process that another thread is starting holds a copy of every socket until
/// it calls `exec`.
pub(crate) async fn once_free<T>(bind: impl Fn() -> Result<T, BindError>) -> Result<T, BindError> {
    let until = Instant::now() + BIND_TIMEOUT;
    loop {
        match bind() {
            Err(BindError::InUse { .. }) if Instant::now() < until => {
                sleep(BIND_RETRY_INTERVAL).await
            }
            bound => return bound,
        }
    }
}

/// The configuration with which the endpoint answers handshakes, also for
/// [`quinn::Endpoint::set_server_config`].
///
/// # Errors
/// If the TLS library cannot use the credentials.
pub fn server_config(
    credentials: &Credentials,
    config: &TransportConfig,
) -> Result<quinn::ServerConfig, rustls::Error> {
    let tls = QuicServerConfig::try_from(credentials.server_config(ALPN)?)
        .map_err(|error| rustls::Error::General(error.to_string()))?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(tls));
    let handshakes = config.max_handshakes.max(1);
    let buffer = u64::from(config.handshake_buffer);
    server
        .transport_config(config.quic_for_strangers())
        .time_source(Arc::new(TokenClock(Instant::now())))
        .migration(config.migration)
        .max_incoming(handshakes as usize)
        .incoming_buffer_size(buffer)
        .incoming_buffer_size_total(buffer * u64::from(handshakes));
    Ok(server)
}

/// The clock for the tokens with which peers prove their address. It counts from the creation of
/// the server configuration. That is enough, because each configuration has its own key for these
/// tokens.
///
/// With the system's clock, quinn refuses a token of an earlier second than the first one that it
/// saw. The handshake then has other packets, so a simulation would depend on the speed of the
/// machine.
struct TokenClock(Instant);

impl quinn::TimeSource for TokenClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.0.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_port_is_waited_for_a_moment_and_no_longer() {
        let addr = SocketAddr::from(([127, 0, 0, 1], 7100));
        for (held, is_bound) in [(BIND_TIMEOUT / 2, true), (BIND_TIMEOUT * 2, false)] {
            let free = Instant::now() + held;
            let bind = || (Instant::now() >= free).then_some(()).ok_or(BindError::InUse { addr });
            assert_eq!(once_free(bind).await.is_ok(), is_bound);
        }
    }
}
