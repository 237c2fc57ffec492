//! Reads the other members' clocks.
//!
//! Invariant: the node asks all members at the same time, and waits for at most
//! `transport.mute_after`.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{id::NodeId, message::ReadTimes};
use quorate_transport::{connection::Connection, pool::Pool};
use tokio::{task::JoinSet, time::Instant};

use super::{ClockReading, ClusterClock};
use crate::meta::Meta;

impl ClusterClock {
    /// Reads the clocks whose last reading is older than `every`, and computes the median again.
    /// `own` is this node.
    pub(crate) async fn read_peers(
        self: &Arc<Self>,
        own: NodeId,
        pool: &Pool,
        meta: &Meta,
        every: Duration,
        timeout: Duration,
    ) {
        let mut asked = JoinSet::new();
        let mut visited = BTreeSet::new();
        for connection in pool.up() {
            let node = connection.node();
            let id = connection.stable_id();
            // A second connection to a node comes from the search for a missing node, and closes
            // soon.
            if !visited.insert(node) {
                continue;
            }
            if self.is_due(node, id, every) {
                let clocks = Arc::clone(self);
                asked.spawn(async move { clocks.read(&connection, timeout).await });
            }
        }
        while asked.join_next().await.is_some() {}
        self.judge(own, meta);
    }

    /// Computes the median and the trusted time from the last readings.
    pub(crate) fn judge(&self, own: NodeId, meta: &Meta) {
        let map = meta.map();
        // The members are unknown before the first map.
        if map.index.0 > 0 {
            let others = map.nodes.iter().filter(|node| node.is_member() && node.id != own);
            let others: Vec<_> = others.map(|node| node.id).collect();
            self.judge_by(&others);
            // A map from before this node joined may lack other members too.
            if map.node(own).is_some() {
                self.advance_trust(others.len());
            }
        }
    }

    /// Reads one clock. The reading is assumed to be from half-way between request and answer.
    async fn read(&self, connection: &Connection, timeout: Duration) {
        let asked_ns = self.own.steady_ns();
        let deadline = Instant::now() + timeout;
        let answer = connection.request(&ReadTimes {}, Bytes::new(), deadline).await;
        // Without an answer, the last reading stays in use.
        let Ok((reply, _)) = answer else { return };
        self.floor.record_member_floor(connection.node(), &reply);

        let error_ns = self.own.steady_ns().saturating_sub(asked_ns) / 2;
        let at_ns = asked_ns + error_ns;
        let reading = ClockReading {
            wall_ns: reply.clock.wall_ns,
            trusted_ns: reply.trusted_ns,
            at_ns,
            error_ns,
            connection: connection.stable_id(),
        };
        self.record(connection.node(), reading);
    }
}
