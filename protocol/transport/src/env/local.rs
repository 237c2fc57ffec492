//! The sockets of a node and a client that share a process.
//!
//! Invariant: only [`Sockets::neighbours`] differs from the sockets that these wrap. [`crate::direct`] does the rest.

use std::{io, net::SocketAddr, sync::Arc};

use quinn::AsyncUdpSocket;

use super::{BoxFuture, Sockets};
use crate::direct::Neighbours;

pub(super) struct LocalSockets {
    system: Arc<dyn Sockets>,
    neighbours: Arc<Neighbours>,
}

impl LocalSockets {
    pub(super) fn new(system: Arc<dyn Sockets>) -> Self {
        Self { system, neighbours: Arc::default() }
    }
}

impl Sockets for LocalSockets {
    fn bind(&self, addr: SocketAddr, buffer: usize) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.system.bind(addr, buffer)
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        self.system.resolve(address)
    }

    fn neighbours(&self) -> Option<Arc<Neighbours>> {
        Some(Arc::clone(&self.neighbours))
    }
}
