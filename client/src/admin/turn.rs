//! The calls with which gateways coordinate continuous queries and the forwarding of writes to
//! subscriptions. Only one gateway runs that work at a time. It holds a lease, called the *turn*,
//! and stores its progress on the nodes so that the next gateway can continue.
//!
//! Invariant: a call to all nodes ends within its timeout, and leaves out the nodes that are
//! silent.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream::FuturesUnordered};
use quorate_protocol::{
    definition::{Checkpoint, Cursor, Progress, Runs},
    encoding,
    id::{NodeId, Sequence},
    message::{
        ArrivedTimes, ArrivedTimesList, Handover, KeepTurn, ListArrivedTimes, ReadCheckpoint,
        ReadHandover, Request, TurnKept,
    },
};

use super::{Admin, MAX_ANSWER};
use crate::config::deadline_in;

#[doc(hidden)]
impl Admin<'_> {
    /// Renews, on every node, the lease that lets the gateway `runner` run continuous queries and
    /// subscriptions. A gateway without the lease learns from the answers whether the current
    /// holder's lease has ended. The stream yields the answers as they arrive.
    ///
    /// Each node also stores its own entry of `handovers`. A `Handover` says how far writes were
    /// forwarded to subscribers, so that the next gateway can resume from there.
    pub fn keep_turn(
        self,
        runner: u128,
        progress: &[Progress],
        handovers: &BTreeMap<NodeId, Handover>,
        timeout: Duration,
    ) -> impl Stream<Item = (NodeId, TurnKept)> + Unpin + use<> {
        let request = |node| {
            let payload = match handovers.get(&node) {
                Some(handover) => encoding::to_vec(&(progress, handover)),
                None => encoding::to_vec(progress),
            };
            (KeepTurn { runner }, payload.unwrap_or_default().into())
        };
        self.ask_all(request, timeout).map(|(node, kept, _)| (node, kept))
    }

    /// Reads each node's `Handover`, which says how far the previous gateway had forwarded writes
    /// to subscribers. A `Handover` may be empty. It comes with a `Sequence`, the position that the
    /// node's journal had reached when the node received the `Handover`.
    pub fn handovers(
        self,
        timeout: Duration,
    ) -> impl Stream<Item = (NodeId, Sequence, Handover)> + Unpin + use<> {
        let answers = self.ask_all(|_| (ReadHandover {}, Bytes::new()), timeout);
        answers.map(|(node, read, payload)| {
            (node, read.sequence, encoding::from_bytes(&payload).unwrap_or_default())
        })
    }

    /// The stored progress and the state of the continuous queries, as each node has them.
    pub fn checkpoints(
        self,
        timeout: Duration,
    ) -> impl Stream<Item = (Runs, Checkpoint)> + Unpin + use<> {
        let meta_index = self.core.topology.map().index;
        let answers = self.ask_all(|_| (ReadCheckpoint { meta_index }, Bytes::new()), timeout);
        answers
            .filter_map(|(_, _, payload)| std::future::ready(encoding::from_bytes(&payload).ok()))
    }

    /// Lists, for each node, the times of the rows that it has received since its position in
    /// `cursors`.
    pub fn arrived_times(
        self,
        cursors: &[Cursor],
        timeout: Duration,
    ) -> impl Stream<Item = (NodeId, ArrivedTimesList, Vec<ArrivedTimes>)> + Unpin + use<> {
        let request = |node| {
            let after =
                cursors.iter().find(|cursor| cursor.node == node).map(|cursor| cursor.position);
            (ListArrivedTimes { after }, Bytes::new())
        };
        self.ask_all(request, timeout).filter_map(|(node, list, payload)| {
            std::future::ready(encoding::from_bytes(&payload).ok().map(|times| (node, list, times)))
        })
    }

    fn ask_all<R>(
        self,
        request: impl Fn(NodeId) -> (R, Bytes),
        timeout: Duration,
    ) -> futures_util::stream::BoxStream<'static, (NodeId, R::Reply, Bytes)>
    where
        R: Request<Reply: Send> + Send + Sync + 'static,
    {
        let deadline = deadline_in(timeout);
        let nodes = self.core.pool.up().into_iter();
        let calls = nodes.map(|connection| {
            let (request, payload) = request(connection.node());
            async move {
                let answer = connection.exchange(&request, payload, deadline, MAX_ANSWER).await;
                answer.ok().map(|(reply, payload)| (connection.node(), reply, payload))
            }
        });
        calls.collect::<FuturesUnordered<_>>().filter_map(std::future::ready).boxed()
    }
}
