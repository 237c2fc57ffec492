//! The real clock, randomness and sockets.
//!
//! Invariant: no other code of the client or the node uses the system's clock, randomness or
//! sockets directly. [`super::Env::system`] uses this module.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use quinn::Runtime;
use socket2::{Domain, Protocol, Socket, Type};

use super::{BoxFuture, Clock, Entropy, Sockets};

pub(super) struct SystemClock;

impl Clock for SystemClock {
    fn wall_ns(&self) -> u64 {
        // A clock before 1970 reads as 0, one after 2554 as the maximum: both are refused as skew.
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
    }
}

/// The time since the machine was started.
#[cfg(unix)]
pub(super) fn steady_ns() -> u64 {
    #[cfg(target_os = "linux")]
    let clock = rustix::time::ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = rustix::time::ClockId::Monotonic;
    let now = rustix::time::clock_gettime(clock);
    let seconds = u64::try_from(now.tv_sec);
    let ns = u64::try_from(now.tv_nsec);
    seconds.unwrap_or(0).saturating_mul(1_000_000_000).saturating_add(ns.unwrap_or(0))
}

/// The time since the first call. Whether it includes suspension depends on the system.
#[cfg(not(unix))]
pub(super) fn steady_ns() -> u64 {
    static BEGIN: OnceLock<Instant> = OnceLock::new();
    let since = BEGIN.get_or_init(Instant::now).elapsed();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// How far the steady clock has run ahead of the clock of timers, which stops while the machine is
/// suspended.
pub(super) fn suspended_ns() -> u64 {
    static BEGIN: OnceLock<(u64, Instant)> = OnceLock::new();
    let (steady, awake) = BEGIN.get_or_init(|| (steady_ns(), Instant::now()));
    let passed = steady_ns().saturating_sub(*steady);
    passed.saturating_sub(u64::try_from(awake.elapsed().as_nanos()).unwrap_or(u64::MAX))
}

pub(super) struct SystemEntropy;

impl Entropy for SystemEntropy {
    #[expect(
        clippy::expect_used,
        reason = "a system without randomness cannot do TLS either; there is nothing to go on with"
    )]
    fn next_u64(&self) -> u64 {
        // This generator makes no system call, and takes a new seed after a fork.
        let mut bytes = [0; 8];
        aws_lc_rs::rand::fill(&mut bytes).expect("the system's random number generator works");
        u64::from_le_bytes(bytes)
    }
}

pub(super) struct SystemSockets;

impl Sockets for SystemSockets {
    fn bind(&self, addr: SocketAddr, buffer: usize) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        // The system silently caps these sizes at its own limit. Smaller buffers lose packets in
        // bursts, but do not affect correctness.
        socket.set_recv_buffer_size(buffer)?;
        socket.set_send_buffer_size(buffer)?;
        socket.bind(&addr.into())?;
        quinn::TokioRuntime.wrap_udp_socket(socket.into())
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            let found: Vec<_> = tokio::net::lookup_host(address).await?.collect();
            if found.is_empty() {
                return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
            }
            Ok(found)
        })
    }
}
