//! The replay of hinted handoff: delivers the writes that this node has kept for other nodes.
//!
//! The node for which a hint is meant is its *target*. Each target has one task, which starts to
//! deliver when the target is up. The task keeps a few messages in flight on a long-lived QUIC
//! stream of the lowest priority. A message carries many hints, also called *records*, and the
//! target answers each hint separately.
//!
//! Invariants:
//!
//! - A hint leaves its queue only after the target has answered it, or because the map shows that
//!   its shard no longer needs it.
//! - There is no head-of-line blocking. A hint never delays later ones, even if it is refused for
//!   good or its shard is busy.
//! - The rate limit applies to every single second. A wait for the rate limit ends at once when the
//!   node stops.
//!
//! The submodules, in reading order:
//!
//! - `send.rs` sends one message.
//! - `retarget.rs` drops or redirects the hints that their target no longer needs.
//! - `deferred.rs` tracks the hints that wait because their shard is busy.
//! - `pace.rs` controls the rate of sending.
//! - `hand_on.rs` passes hints to other nodes when this node leaves the cluster.
//! - `strays.rs` rescues hints whose rows lie after the end of their shard group, because the group
//!   was ended early.

mod deferred;
mod hand_on;
mod pace;
mod retarget;
mod send;
mod strays;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use quorate_protocol::id::{MetaIndex, NodeId, ShardId};
use quorate_transport::backoff::Backoff;
use quorate_transport::connection::Connection;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use self::{deferred::DeferredHints, pace::DeliveryPacer, send::HintSendOutcome};
use crate::{
    context::NodeContext,
    handoff::{DrainConfig, Handoff, HintRecord},
    members::ClusterMembership,
    replica::LocalReplicas,
};

/// How many hints are sent to test whether a busy shard accepts writes again.
const PROBE_HINTS: usize = 16;

/// The state that the delivery tasks of all targets share.
pub(crate) struct HintDeliveries {
    cx: Arc<NodeContext>,
    handoff: Arc<Handoff>,
    /// Stores a hint locally if this node has since become an owner of its shard.
    replicas: Arc<LocalReplicas>,
    /// Provides a client of the cluster. If a hint's shard can no longer take its rows, that client
    /// sends the rows as a new write.
    membership: Arc<ClusterMembership>,
    config: watch::Sender<DrainConfig>,
}

impl HintDeliveries {
    pub(crate) fn new(
        replicas: Arc<LocalReplicas>,
        handoff: Arc<Handoff>,
        membership: Arc<ClusterMembership>,
    ) -> Self {
        let cx = Arc::clone(&replicas.cx);
        Self {
            config: watch::Sender::new(cx.config.hint_delivery.clone()),
            cx,
            handoff,
            replicas,
            membership,
        }
    }

    /// The rate limit for each target, in bytes per second. 0 means no limit.
    pub(crate) fn rate_limit(&self) -> u64 {
        self.config.borrow().rate_limit
    }

    pub(crate) fn has_pending_hints(&self) -> bool {
        self.handoff.all_pending() > 0
    }

    /// Applies new settings to all deliveries.
    pub(crate) fn reconfigure(&self, new: &DrainConfig) {
        self.config.send_if_modified(|config| std::mem::replace(config, new.clone()) != *new);
    }
}

/// Spawns one delivery task for every target node that has a hint queue.
pub(crate) async fn run(deliveries: Arc<HintDeliveries>) {
    let mut running: BTreeMap<NodeId, ()> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    let mut changes = deliveries.handoff.changed();
    loop {
        for target in deliveries.handoff.targets() {
            if running.insert(target, ()).is_none() {
                tasks.spawn(DeliveryTask::new(Arc::clone(&deliveries), target).run().boxed());
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// The task that delivers the queued hints of one target node.
struct DeliveryTask {
    deliveries: Arc<HintDeliveries>,
    target: NodeId,
    config: watch::Receiver<DrainConfig>,
    /// Limits the rate of sending, and lowers it while the target is busy.
    pacer: DeliveryPacer,
    /// The hints that are skipped for now, because their shard is busy on the target.
    deferred: DeferredHints,
    /// The backoff between failed attempts. It is created at the first failure, so that it uses the
    /// settings of that moment.
    backoff: Option<Backoff>,
    /// Signals each change of the cluster map.
    maps: watch::Receiver<MetaIndex>,
    /// Signals each change of the hint queues.
    hints: watch::Receiver<u64>,
    /// The shards that the target owned when the queue was last checked against the map. `None`
    /// forces a new check.
    checked_shards: Option<Arc<BTreeSet<ShardId>>>,
}

/// Why the delivery over one connection ended.
enum DeliveryEnd {
    /// The queue has no more hints to send.
    Empty,
    /// The target cannot take hints now.
    Failed,
}

impl DeliveryTask {
    fn new(deliveries: Arc<HintDeliveries>, target: NodeId) -> Self {
        let config = deliveries.config.subscribe();
        let mut maps = deliveries.cx.routing.changes();
        // Treat the current map as changed, so that the queue is checked against it at once.
        maps.mark_changed();
        Self {
            pacer: DeliveryPacer::new(config.clone()),
            deferred: DeferredHints::default(),
            backoff: None,
            maps,
            hints: deliveries.handoff.changed(),
            checked_shards: None,
            deliveries,
            target,
            config,
        }
    }

    fn config(&self) -> DrainConfig {
        self.config.borrow().clone()
    }

    async fn run(mut self) {
        loop {
            self.hints.mark_unchanged();
            if !self.deliveries.handoff.ready(self.target) {
                if self.hints.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let Some(connection) = self.wait_for_target().await else { continue };
            let end = self.deliver(&connection).await;
            self.deferred.clear();
            match end {
                DeliveryEnd::Empty => self.backoff = None,
                DeliveryEnd::Failed => {
                    self.deliveries.handoff.rewind(self.target);
                    sleep(self.next_backoff()).await;
                }
            }
        }
    }

    /// Waits until the target is up, and returns its connection. While waiting, it checks the queue
    /// after each change of the map, and drops or redirects the hints that the target no longer
    /// needs. Otherwise the hints for a target that never returns would be kept for ever.
    async fn wait_for_target(&mut self) -> Option<Arc<Connection>> {
        loop {
            let changed = tokio::select! {
                biased;
                changed = self.maps.changed() => changed,
                connection = wait_until_up(&self.deliveries.cx, self.target) => {
                    if connection.is_none() && self.deliveries.cx.pool.peer(self.target).is_none() {
                        // The target is no longer a member. Check the whole queue again, because
                        // writers with an older map may have added hints since the last check.
                        self.checked_shards = None;
                        self.recheck_queue().await;
                    }
                    return connection;
                }
            };
            // The channel closes only when the node stops.
            changed.ok()?;
            if !self.recheck_queue().await {
                // The check was incomplete, so repeat it after a pause.
                self.checked_shards = None;
                sleep(self.next_backoff()).await;
                self.maps.mark_changed();
            }
        }
    }

    /// Checks the whole queue against the map, if the target has stopped owning a shard since the
    /// last check. Returns false if some hints could not be handled now.
    async fn recheck_queue(&mut self) -> bool {
        let owned = retarget::owned(&self.deliveries.cx.routing.current(), self.target);
        let owned = Arc::new(owned);
        let previous = self.checked_shards.replace(Arc::clone(&owned));
        if previous.is_some_and(|previous| previous.is_subset(&owned)) {
            return true;
        }

        // Page through the hints of the shards that the target does not own.
        let mut is_complete = true;
        let mut next = None;
        loop {
            let picked = self.deliveries.handoff.pick(self.target, Arc::clone(&owned), next);
            let picked = match picked.await {
                Ok(picked) => picked,
                Err(error) => {
                    tracing::warn!(target = %self.target, %error, "cannot read the queued hints");
                    return false;
                }
            };
            if !picked.records.is_empty() {
                let sequences: Vec<_> =
                    picked.records.iter().map(|record| record.sequence).collect();
                is_complete &=
                    retarget::sort(&self.deliveries, self.target, picked.records).await.is_some();
                // Put the hints back into the queue after checking them. The queue ignores those
                // that `retarget::sort` has just dropped or redirected.
                self.deliveries.handoff.put_back(self.target, &sequences);
            }
            next = picked.next;
            if next.is_none() {
                return is_complete;
            }
        }
    }

    /// Returns the pause after a failure: exponential backoff, of which up to half is jitter.
    fn next_backoff(&mut self) -> Duration {
        let config = self.config();
        let [min, max] = [config.backoff_min_ms, config.backoff_max_ms].map(Duration::from_millis);
        self.backoff.get_or_insert(Backoff::new(min, max)).failed(&*self.deliveries.cx.env.entropy)
    }

    /// Sends hints until the queue is empty or a failure occurs, with up to `window` messages in
    /// flight.
    async fn deliver(&mut self, connection: &Arc<Connection>) -> DeliveryEnd {
        let mut in_flight = JoinSet::new();
        let mut failed = false;
        loop {
            let config = self.config();
            self.retry_busy_shards(Instant::now());
            self.hints.mark_unchanged();

            while !failed
                && in_flight.len() < config.window.max(1)
                && self.deferred.count() < config.aside_records.max(1)
            {
                match self.next_records(&config).await {
                    Some(records) if records.is_empty() => break,
                    Some(records) => {
                        let bytes = records.iter().map(|record| record.bytes.len()).sum();
                        self.pacer.take(bytes).await;
                        let deliveries = Arc::clone(&self.deliveries);
                        let connection = Arc::clone(connection);
                        let target = self.target;
                        let timeout_ms = config.timeout_ms;
                        in_flight
                            .spawn(send::send(deliveries, connection, target, records, timeout_ms));
                    }
                    None => failed = true,
                }
            }

            // Wait for an answer. While hints are set aside, also wake for their retry, or for new
            // hints.
            let has_deferred = !failed && self.deferred.count() > 0;
            if in_flight.is_empty() && !has_deferred {
                break;
            }
            let due = self.deferred.next_due();
            tokio::select! {
                biased;
                Some(sent) = in_flight.join_next() => {
                    failed |= self.handle_answer(sent.unwrap_or_else(|_| HintSendOutcome { stop: true, ..HintSendOutcome::default() }));
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if has_deferred && due.is_some() => {}
                changed = self.hints.changed(), if has_deferred => failed |= changed.is_err(),
            }
        }
        if failed { DeliveryEnd::Failed } else { DeliveryEnd::Empty }
    }

    /// Takes the next hints to send from the queue, and sets aside those whose shard is busy.
    /// Returns an empty list if there are none, and `None` after a failure on this node.
    async fn next_records(&mut self, config: &DrainConfig) -> Option<Vec<HintRecord>> {
        loop {
            let bytes = self.pacer.message_bytes(config.message_bytes);
            let records = self.deliveries.handoff.peek(self.target, config.records(), bytes).await;
            let records = match records {
                Ok(records) if records.is_empty() => return Some(records),
                Ok(records) => records,
                Err(error) => {
                    tracing::warn!(target = %self.target, %error, "cannot read the queued hints");
                    return None;
                }
            };

            let triaged = retarget::sort(&self.deliveries, self.target, records).await?;
            for shard in triaged.ended {
                self.resume_shard(shard);
            }

            let mut left = triaged.left;
            let mut held = Vec::new();
            left.retain(|record| {
                let holds = self.deferred.holds(record.shard);
                if holds {
                    self.deferred.add(record.shard, record.sequence);
                    held.push(record.sequence);
                }
                !holds
            });
            self.deliveries.handoff.set_aside(self.target, &held);
            if !left.is_empty() || self.deferred.count() >= config.aside_records.max(1) {
                return Some(left);
            }
        }
    }

    /// Tests whether busy shards accept hints again. For each shard whose backoff has passed, a few
    /// of the hints that were set aside go back into the queue, to be sent.
    fn retry_busy_shards(&mut self, now: Instant) {
        if self.deferred.next_due().is_none_or(|due| due > now) {
            return;
        }
        // Forget the hints that have left the queue while they were set aside, because they expired
        // or an operator dropped them.
        self.deliveries.handoff.look_aside(self.target, |count, is_left| {
            if count != self.deferred.count() {
                self.deferred.retain(is_left);
            }
        });
        let due = self.deferred.due(now, PROBE_HINTS);
        if !due.is_empty() {
            self.deliveries.handoff.resume(self.target, &due);
        }
    }

    /// Applies the target's answer to one message: adjusts the rate, and sets hints aside or
    /// resumes them. Returns true if the delivery must stop.
    fn handle_answer(&mut self, sent: HintSendOutcome) -> bool {
        self.pacer.answered(sent.bytes);
        if sent.refused.values().any(|refused| refused.busy) {
            self.pacer.busy();
        }
        // Any accepted hint resets the backoff, even if the target keeps refusing others.
        if !sent.taken.is_empty() {
            self.backoff = None;
        }
        for (shard, refused) in sent.refused {
            self.deliveries.handoff.set_aside(self.target, &refused.sequences);
            self.deferred.refused(shard, refused, Instant::now());
        }
        // A shard that has accepted a hint has capacity again, even if it refused other hints of
        // the same message.
        for shard in sent.taken {
            self.resume_shard(shard);
        }
        sent.stop
    }

    /// Puts a shard's hints back into the queue, after they were set aside because the shard was
    /// busy.
    fn resume_shard(&mut self, shard: ShardId) {
        let sequences = self.deferred.taken(shard);
        if !sequences.is_empty() {
            self.deliveries.handoff.resume(self.target, &sequences);
        }
    }
}

/// Waits until a node is up, and returns its connection. Returns `None` if the connection pool does
/// not know the node, so that the caller checks the map again.
async fn wait_until_up(cx: &NodeContext, target: NodeId) -> Option<Arc<Connection>> {
    match cx.pool.peer(target) {
        Some(peer) => peer.wait_up().await,
        // The target has left the map, or is not in it yet. The pool follows the map, so wait for
        // the pool to change.
        None => {
            let mut changes = cx.pool.changes();
            let _ = tokio::time::timeout(Duration::from_secs(1), changes.changed()).await;
            None
        }
    }
}
