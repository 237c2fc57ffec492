//! UDP sockets that hand datagrams to each other in memory, for a node and a client in one process.
//!
//! A local call then needs no system call, and wakes its receiver directly. Everything above the socket stays as it is,
//! including the handshake and the checks of certificates.
//!
//! Invariants: a datagram goes through memory only if the system would deliver it to the same socket. Like the system, a
//! socket drops what its buffer has no room for.

use std::{
    collections::{HashMap, VecDeque},
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::{Buf, Bytes};
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::time::Instant;

use super::{BoxFuture, Sockets};

/// How long it is remembered whether an address belongs to this machine. Addresses may move to another one.
const REMEMBERED: Duration = Duration::from_secs(10);

/// The most bytes that wait for a socket. Unlike the system's buffer, they count as memory of the process.
const INBOX_BYTES: usize = 1 << 20;

/// Opens sockets that know each other.
pub(super) struct LocalSockets {
    system: Arc<dyn Sockets>,
    neighbours: Arc<Mutex<Neighbours>>,
}

#[derive(Debug, Default)]
struct Neighbours {
    sockets: Vec<(SocketAddr, Weak<Mutex<Inbox>>)>,
    /// Whether an address belongs to this machine, and since when that is remembered.
    is_own: HashMap<IpAddr, bool>,
    since: Option<Instant>,
}

/// The datagrams that wait for a socket.
#[derive(Debug, Default)]
struct Inbox {
    /// Each entry has one or more datagrams of the length `stride`.
    queue: VecDeque<(RecvMeta, Bytes)>,
    free_bytes: usize,
    reader: Option<Waker>,
    /// Whether the system's socket is read first next time, so that neither source can starve the other.
    is_system_next: bool,
}

#[derive(Debug)]
struct Socket {
    system: Arc<dyn AsyncUdpSocket>,
    addr: SocketAddr,
    inbox: Arc<Mutex<Inbox>>,
    neighbours: Arc<Mutex<Neighbours>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LocalSockets {
    pub(super) fn new(system: Arc<dyn Sockets>) -> Self {
        Self { system, neighbours: Arc::default() }
    }
}

impl Sockets for LocalSockets {
    fn bind(&self, addr: SocketAddr, buffer: usize) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let system = self.system.bind(addr, buffer)?;
        let (addr, neighbours) = (system.local_addr()?, Arc::clone(&self.neighbours));
        let free_bytes = buffer.min(INBOX_BYTES);
        let inbox = Arc::new(Mutex::new(Inbox { free_bytes, ..Inbox::default() }));
        let sockets = &mut lock(&self.neighbours).sockets;
        sockets.retain(|(_, inbox)| inbox.strong_count() > 0);
        sockets.push((addr, Arc::downgrade(&inbox)));
        Ok(Arc::new(Socket { system, addr, inbox, neighbours }))
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        self.system.resolve(address)
    }
}

impl Neighbours {
    /// The other socket that gets a datagram from `from` for `to`, with its address.
    fn receiver(
        &mut self,
        from: SocketAddr,
        to: SocketAddr,
    ) -> Option<(SocketAddr, Arc<Mutex<Inbox>>)> {
        let ip = to.ip().to_canonical();
        let listens =
            |at: IpAddr| at == ip || at.is_unspecified() && (at.is_ipv6() || ip.is_ipv4());
        let is_target = |at: SocketAddr| at != from && at.port() == to.port() && listens(at.ip());
        let mut found = self.sockets.iter().filter(|(at, _)| is_target(*at));
        let found = found.find_map(|(at, inbox)| Some((*at, inbox.upgrade()?)))?;
        (found.0.ip() == ip || ip.is_loopback() || self.is_own(ip)).then_some(found)
    }

    /// Whether an address belongs to this machine. Only then does the route to it begin there.
    fn is_own(&mut self, ip: IpAddr) -> bool {
        if self.since.is_none_or(|since| since.elapsed() >= REMEMBERED) {
            (self.is_own, self.since) = (HashMap::new(), Some(Instant::now()));
        }
        let source = || {
            let any: IpAddr = if ip.is_ipv4() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            // Connecting a UDP socket sends nothing.
            let socket = UdpSocket::bind((any, 0))?;
            socket.connect((ip, 9))?;
            socket.local_addr()
        };
        *self.is_own.entry(ip).or_insert_with(|| source().is_ok_and(|it| it.ip() == ip))
    }
}

/// An address as a socket that is bound at `at` sees it.
fn seen_at(at: SocketAddr, ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V4(ip) if at.is_ipv6() => ip.to_ipv6_mapped().into(),
        ip => ip,
    }
}

impl Inbox {
    /// Moves datagrams into the buffers, and returns how many of those it has filled.
    fn take(&mut self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let mut filled = 0;
        for (buffer, meta) in buffers.iter_mut().zip(metas) {
            let Some((first, bytes)) = self.queue.front_mut() else { break };
            let taken = bytes.len().min((buffer.len() / first.stride).max(1) * first.stride);
            *meta = *first;
            meta.len = taken.min(buffer.len());
            buffer[..meta.len].copy_from_slice(&bytes[..meta.len]);
            bytes.advance(taken);
            if bytes.is_empty() {
                self.queue.pop_front();
            }
            (self.free_bytes, filled) = (self.free_bytes + taken, filled + 1);
        }
        filled
    }
}

impl AsyncUdpSocket for Socket {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Transmit { destination, contents, .. } = *transmit;
        let receiver = lock(&self.neighbours).receiver(self.addr, destination);
        let Some((at, inbox)) = receiver.filter(|_| !contents.is_empty()) else {
            return self.system.try_send(transmit);
        };
        let bound = Some(self.addr.ip()).filter(|ip| !ip.is_unspecified());
        let source = bound.or(transmit.src_ip).unwrap_or(destination.ip());
        let meta = RecvMeta {
            addr: SocketAddr::new(seen_at(at, source), self.addr.port()),
            dst_ip: Some(seen_at(at, destination.ip())),
            stride: transmit.segment_size.unwrap_or(contents.len()).max(1),
            ecn: transmit.ecn,
            len: 0,
        };
        let mut inbox = lock(&inbox);
        if let Some(free_bytes) = inbox.free_bytes.checked_sub(contents.len()) {
            inbox.free_bytes = free_bytes;
            inbox.queue.push_back((meta, Bytes::copy_from_slice(contents)));
        }
        let reader = inbox.reader.take();
        drop(inbox);
        reader.into_iter().for_each(Waker::wake);
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = lock(&self.inbox);
        if std::mem::take(&mut inbox.is_system_next) || inbox.queue.is_empty() {
            drop(inbox);
            if let received @ Poll::Ready(_) = self.system.poll_recv(context, buffers, metas) {
                return received;
            }
            inbox = lock(&self.inbox);
        }
        match inbox.take(buffers, metas) {
            0 => {
                inbox.reader = Some(context.waker().clone());
                Poll::Pending
            }
            filled => {
                inbox.is_system_next = true;
                Poll::Ready(Ok(filled))
            }
        }
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.system).create_io_poller()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn max_transmit_segments(&self) -> usize {
        self.system.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.system.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.system.may_fragment()
    }
}

#[cfg(test)]
mod tests;
