//! One node of a cluster for tests, running or not.
//!
//! Invariants: it starts where it was before, on the data that it had; while it is down, nobody else gets its port; one
//! process of it at a time has its files open. Called by [`super::Cluster`], on the cluster's threads.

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
    service::Core,
    start::{Node, NodeEnv, StartMode},
};

pub(super) struct Member {
    number: u64,
    data: PathBuf,
    credentials: Credentials,
    /// Known from its first start on.
    addr: OnceLock<SocketAddr>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    running: Option<Node>,
    /// A node that was killed, as long as it has its files open.
    dying: Option<JoinHandle<()>>,
    /// Keeps the port of a node that is down.
    port: Option<UdpSocket>,
}

impl Member {
    pub(super) fn new(number: u64, data: PathBuf, credentials: Credentials) -> Self {
        Self { number, data, credentials, addr: OnceLock::new(), state: Mutex::default() }
    }

    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn addr(&self) -> Option<SocketAddr> {
        self.addr.get().copied()
    }

    pub(super) async fn start(&self, mode: StartMode) -> Result<Arc<Core>, ClusterError> {
        let state = &mut *self.state.lock().await;
        if let Some(node) = &state.running {
            return Ok(Arc::clone(&node.core));
        }
        if let Some(dying) = state.dying.take() {
            dying.await.map_err(io::Error::from)?;
        }
        state.port = None;
        let failed = |error| ClusterError::Node { node: self.number, source: Box::new(error) };
        let (config, credentials) = (self.config(), self.credentials.clone());
        let started = Node::start(config, credentials, NodeEnv::system(), mode).await;
        let node = started.map_err(failed)?;
        self.addr.get_or_init(|| node.addr());
        let core = Arc::clone(&node.core);
        state.running = Some(node);
        Ok(core)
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
        // Nobody hears of it from here on, so nobody can tell that it still closes its files.
        let cut_off = Port::cut_off(node.core.cx.pool.dialer().endpoint());
        state.dying = Some(tokio::spawn(node.shutdown()));
        cut_off
    }

    fn config(&self) -> NodeConfig {
        NodeConfig {
            data: self.data.clone(),
            listen: self.addr().unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 0).into()),
            // Room that production keeps ready would only fill the disk of a build machine.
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
