//! Sockets for a node and a client that share a process.
//!
//! The sockets pass datagrams to each other in memory, so the client reaches its node regardless of
//! the firewall and of the host's addresses. Those datagrams are only the handshake, keep-alives
//! and the close, because [`crate::direct`] carries the streams.
//!
//! Invariants: a datagram goes through memory only if it is addressed to this host, and the
//! receiving socket listens at that address. Like a UDP socket of the operating system, a socket
//! drops datagrams when its queue is full.

use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use arc_swap::ArcSwap;
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use quorate_memory::MutexExt;
use tokio::sync::mpsc;

use super::{BoxFuture, Sockets};
use crate::direct::Neighbours;

/// The most datagrams that wait for a socket.
const MAX_QUEUED_DATAGRAMS: usize = 64;

type LocalDatagram = (RecvMeta, Vec<u8>);
/// The address and the queue of each socket.
type LocalSocketQueues = ArcSwap<Vec<(SocketAddr, mpsc::Sender<LocalDatagram>)>>;

pub(super) struct LocalSockets {
    system: Arc<dyn Sockets>,
    neighbours: Arc<Neighbours>,
    queues: Arc<LocalSocketQueues>,
}

impl LocalSockets {
    pub(super) fn new(system: Arc<dyn Sockets>) -> Self {
        Self { system, neighbours: Arc::default(), queues: Arc::default() }
    }
}

impl Sockets for LocalSockets {
    fn bind(&self, addr: SocketAddr, buffer: usize) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let system = self.system.bind(addr, buffer)?;
        let addr = system.local_addr()?;
        let (sender, queue) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
        self.queues.rcu(|all| {
            let open = all.iter().filter(|(_, queue)| !queue.is_closed()).cloned();
            open.chain([(addr, sender.clone())]).collect::<Vec<_>>()
        });
        let queue = Mutex::new(queue);
        let queues = Arc::clone(&self.queues);
        Ok(Arc::new(LocalSocket { system, addr, queue, queues }))
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        self.system.resolve(address)
    }

    fn neighbours(&self) -> Option<Arc<Neighbours>> {
        Some(Arc::clone(&self.neighbours))
    }
}

#[derive(Debug)]
struct LocalSocket {
    system: Arc<dyn AsyncUdpSocket>,
    addr: SocketAddr,
    queue: Mutex<mpsc::Receiver<LocalDatagram>>,
    queues: Arc<LocalSocketQueues>,
}

/// Whether the socket that is bound `at` gets what another one, which is bound at `from`, sends
/// `to` this address.
fn receives(at: SocketAddr, from: SocketAddr, to: SocketAddr) -> bool {
    let ip = to.ip().to_canonical();
    let is_this_host = ip.is_loopback() || ip == from.ip();
    let takes_all = at.ip().is_unspecified() && (at.is_ipv6() || ip.is_ipv4());
    at != from && at.port() == to.port() && (at.ip() == ip || (is_this_host && takes_all))
}

/// An address as a socket that is bound `at` sees it.
fn address_seen_from(at: SocketAddr, addr: SocketAddr) -> SocketAddr {
    match addr.ip().to_canonical() {
        IpAddr::V4(ip) if at.is_ipv6() => (ip.to_ipv6_mapped(), addr.port()).into(),
        IpAddr::V4(ip) => (ip, addr.port()).into(),
        IpAddr::V6(_) => addr,
    }
}

impl AsyncUdpSocket for LocalSocket {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Transmit { destination, contents, ecn, segment_size, .. } = *transmit;
        let queues = self.queues.load();
        let mut open = queues.iter().filter(|(_, queue)| !queue.is_closed());
        let Some(&(at, ref queue)) = open.find(|(at, _)| receives(*at, self.addr, destination))
        else {
            return self.system.try_send(transmit);
        };
        let mut source = if self.addr.ip().is_unspecified() { destination } else { self.addr };
        source.set_port(self.addr.port());
        let addr = address_seen_from(at, source);
        let dst_ip = Some(address_seen_from(at, destination).ip());
        for datagram in contents.chunks(segment_size.unwrap_or(contents.len()).max(1)) {
            let meta = RecvMeta { addr, dst_ip, ecn, ..RecvMeta::default() };
            // QUIC repeats what a full queue drops.
            let _ = queue.try_send((meta, datagram.to_vec()));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // The queue has too little traffic to starve the system's socket, so it always comes first.
        if let ([buffer, ..], [meta, ..]) = (&mut *buffers, &mut *metas)
            && let Poll::Ready(Some((sent, datagram))) = self.queue.locked().poll_recv(context)
        {
            let len = datagram.len().min(buffer.len());
            buffer[..len].copy_from_slice(&datagram[..len]);
            *meta = RecvMeta { len, stride: len, ..sent };
            return Poll::Ready(Ok(1));
        }
        self.system.poll_recv(context, buffers, metas)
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
mod tests {
    use super::*;

    #[test]
    fn only_an_address_of_this_host_leads_to_a_socket_of_this_process() {
        let client = "[::]:5000";
        for (at, from, to, is_received) in [
            ("0.0.0.0:7100", client, "[::ffff:127.0.0.1]:7100", true),
            ("[::]:7100", client, "[::1]:7100", true),
            ("10.0.0.1:7100", client, "[::ffff:10.0.0.1]:7100", true),
            (client, "10.0.0.1:7100", "10.0.0.1:5000", true),
            (client, "0.0.0.0:7100", "127.0.0.1:5000", true),
            ("0.0.0.0:7100", client, "[::ffff:10.0.0.2]:7100", false),
            ("0.0.0.0:7100", client, "[::1]:7100", false),
            ("0.0.0.0:7100", client, "127.0.0.1:7101", false),
            ("127.0.0.1:7100", client, "127.0.0.2:7100", false),
            (client, "10.0.0.1:7100", "10.0.0.2:5000", false),
            ("0.0.0.0:7100", "0.0.0.0:7100", "127.0.0.1:7100", false),
        ] {
            let [at, from, to] = [at, from, to].map(|address| address.parse().unwrap());
            assert_eq!(receives(at, from, to), is_received, "{from} to {to}, at {at}");
        }
    }
}
