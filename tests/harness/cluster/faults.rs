//! Stops, crashes, partitions and restarts of the nodes of a cluster in one process.
//!
//! Invariant: from the moment of its crash, a node sends no datagram and changes no durable file.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use quorate_client::Client;
use quorate_node::start::{StartError, StartMode};
use quorate_protocol::id::NodeId;
use quorate_segment::disk::{FaultDisk, Keep, MemoryDisk};
use tokio::time::sleep;

use super::{Cluster, DiskFault, client_host, host};
use crate::harness::{net::SimNet, observe};

/// How long a crashed node stays away, so that all peers notice the crash before it returns.
const BACK_AFTER: Duration = Duration::from_secs(5);

impl Cluster {
    /// Sets the wall clock of a simulated node `skew_ms` ahead, whether the node runs or not.
    pub fn set_clock(&mut self, id: NodeId, skew_ms: i64) {
        self.plan.skew_ms.insert(id, skew_ms);
        if let Some(clock) = self.clocks.get(&self.home(id)) {
            clock.set(skew_ms);
        }
    }

    /// Sets the wall clocks of all simulated nodes and clients `skew_ms` ahead, also of those that
    /// come later.
    pub fn set_all_clocks(&mut self, skew_ms: i64) {
        self.plan.skew_ms = (1..=u64::from(u8::MAX)).map(|id| (NodeId(id), skew_ms)).collect();
        self.plan.client_skew_ms = skew_ms;
        for clock in self.clocks.values() {
            clock.set(skew_ms);
        }
    }

    /// Has every running node believe the clocks, so that data expires after a jump without a day's
    /// wait.
    pub async fn confirm_time(&mut self) {
        for node in self.members.values().filter_map(|member| member.running.as_ref()) {
            observe::wait_until("a median of the clocks", async || node.confirm_time().await).await;
        }
    }

    /// Gives the disk of a simulated node a fault, until it is healed or the node ends.
    pub fn spoil_disk(&self, id: NodeId, fault: DiskFault) {
        self.node(id).set_disk_fault(Some(fault));
    }

    /// Ends [`Self::spoil_disk`]. As on a real disk, a journal whose sync has failed also needs a
    /// restart.
    pub fn heal_disk(&self, id: NodeId) {
        if self.runs(id) {
            self.node(id).set_disk_fault(None);
        }
    }

    /// Stops a node as an operator would.
    pub async fn stop(&mut self, id: NodeId) {
        self.heal_disk(id);
        let node = self.members.get_mut(&id).unwrap().running.take();
        node.unwrap().shutdown().await;
    }

    /// Forgets a node that is down and will not come back.
    pub fn forget(&mut self, id: NodeId) {
        let member = self.members.remove(&id).unwrap();
        assert!(member.running.is_none(), "node {id} runs");
    }

    /// Waits until a node has left the cluster, and stops it for good.
    pub async fn retire(&mut self, id: NodeId) {
        let left = tokio::time::timeout(observe::TIME_LIMIT, self.node(id).left()).await;
        assert!(left.is_ok(), "node {id} does not leave");
        self.stop(id).await;
        self.members.remove(&id);
    }

    /// Cuts the power of a simulated node, even in the middle of its start. From then on it sends
    /// and stores nothing. `keep` decides which of its earlier writes the next start finds.
    pub fn crash(&mut self, id: NodeId, keep: Keep) {
        self.end(id, |memory| memory.crash(keep));
    }

    /// As [`Self::crash`], but only the process ends. Unsynced writes stay in the page cache until
    /// a power cut.
    pub fn kill(&mut self, id: NodeId) {
        self.end(id, MemoryDisk::kill);
    }

    fn end(&mut self, id: NodeId, image: impl FnOnce(&MemoryDisk) -> MemoryDisk) {
        self.isolate(id);
        self.heal_disk(id);
        let member = self.members.get_mut(&id).unwrap();
        let image = image(&member.memory);
        member.disk.stop_after(0);
        member.memory = image.clone();
        member.disk = FaultDisk::new(Arc::new(image));
        let node = member.running.take();
        assert!(node.is_some() || member.first.is_some(), "node {id} is down");
        member.dying = Some(tokio::spawn(async {
            if let Some(node) = node {
                node.shutdown().await;
            }
        }));
    }

    /// Waits until the tasks of a crashed node have ended and its peers have noticed.
    pub async fn bury(&mut self, id: NodeId) {
        if let Some(dying) = self.members.get_mut(&id).unwrap().dying.take() {
            dying.await.unwrap();
            sleep(BACK_AFTER).await;
            self.rejoin(id);
        }
    }

    /// Silently drops all datagrams to and from a simulated node.
    pub fn isolate(&self, id: NodeId) {
        self.others(id, SimNet::partition);
    }

    /// Ends [`Self::isolate`], and every other partition of this node.
    pub fn rejoin(&self, id: NodeId) {
        self.others(id, SimNet::heal);
    }

    fn others(&self, id: NodeId, act: impl Fn(&SimNet, Ipv4Addr, Ipv4Addr)) {
        let own = self.members.get(&id).map_or(host(id), |member| member.host);
        let nodes = self.members.values().map(|member| member.host).filter(|other| *other != own);
        let clients = (1..=32).map(client_host);
        for other in nodes.chain(clients) {
            act(self.net(), own, other);
        }
    }

    /// Makes a node announce another minor protocol version from its next start on.
    pub fn set_minor(&mut self, id: NodeId, minor: u16) {
        self.minors.insert(id, minor);
    }

    /// Starts a node again that was stopped or crashed.
    pub async fn restart(&mut self, id: NodeId) {
        self.try_restart(id).await.unwrap();
    }

    /// Starts a node again that was stopped or crashed.
    ///
    /// # Errors
    /// As [`quorate_node::Node::start`].
    pub async fn try_restart(&mut self, id: NodeId) -> Result<(), StartError> {
        self.try_restart_as(id, self.mode(id)).await
    }

    /// Starts a node again that was stopped or crashed, with the addresses of all nodes on its
    /// command line.
    ///
    /// # Errors
    /// As [`quorate_node::Node::start`].
    pub async fn try_restart_among_all(&mut self, id: NodeId) -> Result<(), StartError> {
        let all = self.members.values().map(|member| member.addr.to_string()).collect();
        self.try_restart_as(id, StartMode::Join(all)).await
    }

    /// Starts a node again that was stopped or crashed, with this on its command line.
    ///
    /// # Errors
    /// As [`quorate_node::Node::start`].
    pub async fn try_restart_as(&mut self, id: NodeId, mode: StartMode) -> Result<(), StartError> {
        self.bury(id).await;
        self.launch(id, mode).await
    }

    /// Recovers the cluster from its newest survivor, as `quorate node-ctl recover` does.
    ///
    /// # Errors
    /// The reason why the recovery was refused.
    pub async fn recover(&mut self, client: &Client) -> Result<NodeId, String> {
        const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
        let looked = client
            .admin()
            .recovery_status(REQUEST_TIMEOUT)
            .await
            .map_err(|error| error.to_string())?
            .0;
        let begun = match looked.refused {
            None => client
                .admin()
                .recover(looked.newest, REQUEST_TIMEOUT)
                .await
                .map_err(|error| error.to_string())?,
            Some(_) => looked,
        };
        if let Some(why) = begun.refused {
            return Err(why);
        }
        self.renew().await;
        let first = begun.newest;
        observe::wait_for("a leader without the lost nodes", observe::TIME_LIMIT, async || {
            let status = client
                .admin()
                .node_status(first, REQUEST_TIMEOUT)
                .await
                .map_err(|why| why.to_string())?;
            if status.leader == Some(first) { Ok(first) } else { Err(format!("{status:?}")) }
        })
        .await;
        Ok(first)
    }

    /// Restarts the nodes that must switch to a recovered cluster or a new id, as the command does.
    pub async fn renew(&mut self) {
        for id in self.ids() {
            let Some(node) = &self.members[&id].running else { continue };
            let outlived = tokio::select! {
                biased;
                () = node.outlived() => true,
                () = std::future::ready(()) => false,
            };
            if outlived {
                self.stop(id).await;
                self.restart(id).await;
            }
        }
    }
}
