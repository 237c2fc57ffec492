//! Reads the other members' clocks, and how long each wants to keep expired groups.
//!
//! Invariant: the node asks all members at the same time, and waits for at most
//! `transport.mute_after`.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    frame::Message,
    id::NodeId,
    message::{ReadTimes, Request, TimesRead},
};
use quorate_transport::{connection::Connection, pool::Pool};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::Instant};

use super::{ClockReading, ClusterClock, LongJump};
use crate::meta::Meta;

/// A [`ReadTimes`] on a connection of protocol 1.11 or later. It has the same op and bytes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReadTimesAndJump {}

/// The answer to [`ReadTimesAndJump`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TimesAndJump {
    pub(crate) times: TimesRead,
    pub(crate) long_jump: Option<LongJump>,
}

impl ReadTimesAndJump {
    /// The first minor version of the protocol that has the appended field.
    pub(crate) const MINOR: u16 = 11;
}

impl Message for ReadTimesAndJump {
    const OP: u16 = ReadTimes::OP;
}

impl Message for TimesAndJump {
    const OP: u16 = TimesRead::OP;
}

impl Request for ReadTimesAndJump {
    type Reply = TimesAndJump;
}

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

        // Without an answer, the last reading stays in use.
        let answer = read_times(connection, deadline).await;
        let Some(TimesAndJump { times, long_jump }) = answer else { return };
        self.floor.record_member_floor(connection.node(), &times);

        let error_ns = self.own.steady_ns().saturating_sub(asked_ns) / 2;
        let at_ns = asked_ns + error_ns;
        let reading = ClockReading {
            wall_ns: times.clock.wall_ns,
            trusted_ns: times.trusted_ns,
            long_jump,
            grace_ns: times.grace_ns,
            at_ns,
            error_ns,
            connection: connection.stable_id(),
        };
        self.record(connection.node(), reading);
    }
}

/// Asks a member for its times. A member of protocol 1.10 reports no long jump.
async fn read_times(connection: &Connection, deadline: Instant) -> Option<TimesAndJump> {
    if connection.welcome().minor >= ReadTimesAndJump::MINOR {
        let answer = connection.request(&ReadTimesAndJump {}, Bytes::new(), deadline).await;
        return Some(answer.ok()?.0);
    }

    let (times, _) = connection.request(&ReadTimes {}, Bytes::new(), deadline).await.ok()?;
    Some(TimesAndJump { times, long_jump: None })
}
