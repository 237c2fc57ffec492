//! One node of a cluster for tests, running or not.
//!
//! Invariants: the node restarts at its old address and on its old data. While it is down, its port
//! stays reserved. Only one instance of it has its files open at a time. [`super::Cluster`] calls
//! it on the cluster's threads.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use quorate_certs::Credentials;
use tokio::{sync::Mutex, task::JoinHandle};

use super::ClusterError;
use crate::{
    config::{JournalConfig, MetaConfig, NodeConfig},
    endpoint::Port,
    service::NodeServices,
    start::{Node, NodeEnv, StartMode},
};

pub(super) struct TestMember {
    number: u64,
    data: PathBuf,
    credentials: Credentials,
    /// The node's address, from its first start on.
    addr: OnceLock<SocketAddr>,
    state: Mutex<MemberRunState>,
}

#[derive(Default)]
struct MemberRunState {
    running: Option<Node>,
    /// The task that closes the files of a killed node.
    dying: Option<JoinHandle<()>>,
    /// Keeps the port of a node that is down.
    port: Option<UdpSocket>,
}

impl TestMember {
    pub(super) fn new(number: u64, data: PathBuf, credentials: Credentials) -> Self {
        Self { number, data, credentials, addr: OnceLock::new(), state: Mutex::default() }
    }

    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn addr(&self) -> Option<SocketAddr> {
        self.addr.get().copied()
    }

    pub(super) async fn start(&self, mode: StartMode) -> Result<Arc<NodeServices>, ClusterError> {
        let state = &mut *self.state.lock().await;
        if let Some(node) = &state.running {
            return Ok(Arc::clone(&node.services));
        }
        if let Some(dying) = state.dying.take() {
            dying.await.map_err(io::Error::from)?;
        }
        state.port = None;
        let failed = |error| ClusterError::Node { node: self.number, source: Box::new(error) };
        let config = self.config();
        let credentials = self.credentials.clone();
        let started = Node::start(config, credentials, NodeEnv::system(), mode).await;
        let node = started.map_err(failed)?;
        self.addr.get_or_init(|| node.addr());
        let services = Arc::clone(&node.services);
        state.running = Some(node);
        Ok(services)
    }

    pub(super) async fn stop(&self) {
        let mut state = self.state.lock().await;
        if let Some(node) = state.running.take() {
            node.shutdown().await;
            state.port = self.addr().and_then(|addr| UdpSocket::bind(addr).ok());
        }
    }

    pub(super) async fn kill(&self) -> io::Result<()> {
        let mut state = self.state.lock().await;
        let Some(node) = state.running.take() else { return Ok(()) };
        // The node is cut off first, so peers cannot tell that it is still closing its files.
        let cut_off = Port::cut_off(node.services.cx.pool.dialer().endpoint());
        state.dying = Some(tokio::spawn(node.shutdown()));
        cut_off
    }

    fn config(&self) -> NodeConfig {
        NodeConfig {
            data: self.data.clone(),
            listen: self.addr().unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 0).into()),
            // The space that a production node preallocates would fill the disk of a build machine.
            journal: JournalConfig {
                segment_bytes: 8 << 20,
                spare_segments: 2,
                ..JournalConfig::default()
            },
            meta: MetaConfig { reserve_bytes: 1 << 20, ..MetaConfig::default() },
            low_space_bytes: 0,
            ..NodeConfig::default()
        }
    }
}
