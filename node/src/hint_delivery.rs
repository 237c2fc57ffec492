//! The replay of hinted handoff: delivers the writes that this node has kept for other nodes.
//!
//! Each target has one task, which starts to deliver when the target is up. It pipelines a few
//! messages, each with many records, on a lane of the lowest priority. The target answers each
//! record separately.
//!
//! Invariants: a record leaves its queue only after an answer, or because the map shows that its
//! shard no longer needs it. There is no head-of-line blocking: a record that is refused for good,
//! or whose shard is busy, never delays those after it. The rate limit applies to every second, and
//! a wait for it ends at once when the node stops.
//!
//! Reading order: `send.rs` sends one message. `retarget.rs` handles hints that need no message.
//! `deferred.rs` has the hints of busy shards. `pace.rs` controls the rate. `hand_on.rs` passes
//! hints on when this node leaves. `strays.rs` saves hints whose group has ended before them.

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

use self::{deferred::Aside, pace::Pace, send::Sent};
use crate::{
    context::Context,
    handoff::{DrainConfig, Handoff, HintRecord},
    members::Membership,
    replica::Replicas,
};

/// The number of a busy shard's hints that are sent to probe it.
const PROBE_HINTS: usize = 16;

/// The delivery of this node's hints, and the handles that it uses.
pub(crate) struct Deliveries {
    cx: Arc<Context>,
    handoff: Arc<Handoff>,
    /// Stores the hints whose shard this node owns by now.
    replicas: Arc<Replicas>,
    /// Writes the hints again that their shard can no longer take.
    membership: Arc<Membership>,
    config: watch::Sender<DrainConfig>,
}

impl Deliveries {
    pub(crate) fn new(
        replicas: Arc<Replicas>,
        handoff: Arc<Handoff>,
        membership: Arc<Membership>,
    ) -> Self {
        let cx = Arc::clone(&replicas.cx);
        Self {
            config: watch::Sender::new(cx.config.drain.clone()),
            cx,
            handoff,
            replicas,
            membership,
        }
    }

    /// The most bytes per second for one target; 0 for no limit.
    pub(crate) fn rate_limit(&self) -> u64 {
        self.config.borrow().rate_limit
    }

    /// Applies new settings to all deliveries.
    pub(crate) fn reconfigure(&self, new: &DrainConfig) {
        self.config.send_if_modified(|config| std::mem::replace(config, new.clone()) != *new);
    }
}

/// Runs a delivery for every target that has a queue.
pub(crate) async fn run(deliveries: Arc<Deliveries>) {
    let mut running: BTreeMap<NodeId, ()> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    let mut changes = deliveries.handoff.changed();
    loop {
        for target in deliveries.handoff.targets() {
            if running.insert(target, ()).is_none() {
                tasks.spawn(Delivery::new(Arc::clone(&deliveries), target).run().boxed());
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// One target's delivery.
struct Delivery {
    deliveries: Arc<Deliveries>,
    target: NodeId,
    config: watch::Receiver<DrainConfig>,
    pace: Pace,
    aside: Aside,
    /// `None` until something fails, so that it begins with the settings of that moment.
    backoff: Option<Backoff>,
    maps: watch::Receiver<MetaIndex>,
    hints: watch::Receiver<u64>,
    /// The shards that the target owned at the last sweep of the queue; `None` before the first.
    swept: Option<Arc<BTreeSet<ShardId>>>,
}

/// Why the delivery over one connection ended.
enum End {
    /// Nothing is pending.
    Empty,
    /// The target cannot take hints now.
    Failed,
}

impl Delivery {
    fn new(deliveries: Arc<Deliveries>, target: NodeId) -> Self {
        let config = deliveries.config.subscribe();
        let mut maps = deliveries.cx.routing.changes();
        // The map of this moment counts as new.
        maps.mark_changed();
        Self {
            pace: Pace::new(config.clone()),
            aside: Aside::default(),
            backoff: None,
            maps,
            hints: deliveries.handoff.changed(),
            swept: None,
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
            let Some(connection) = self.connected().await else { continue };
            let end = self.deliver(&connection).await;
            self.aside.clear();
            match end {
                End::Empty => self.backoff = None,
                End::Failed => {
                    self.deliveries.handoff.rewind(self.target);
                    sleep(self.backoff()).await;
                }
            }
        }
    }

    /// Waits until the target is up. Meanwhile it ends or retargets hints as the map changes, so that a target that
    /// never returns does not keep them for ever.
    async fn connected(&mut self) -> Option<Arc<Connection>> {
        loop {
            let changed = tokio::select! {
                biased;
                changed = self.maps.changed() => changed,
                connection = up(&self.deliveries.cx, self.target) => {
                    if connection.is_none() && self.deliveries.cx.pool.peer(self.target).is_none() {
                        // The target is no member, so the hints that an older map has added meanwhile must be
                        // retargeted too.
                        self.swept = None;
                        self.recheck_queue().await;
                    }
                    return connection;
                }
            };
            // The channel closes only when the node stops.
            changed.ok()?;
            if !self.recheck_queue().await {
                // The sweep is repeated after a backoff.
                self.swept = None;
                sleep(self.backoff()).await;
                self.maps.mark_changed();
            }
        }
    }

    /// Checks the whole queue against the map, if the target has lost a shard since the last check. Returns false if
    /// some hints could not be handled now.
    async fn recheck_queue(&mut self) -> bool {
        let owned = retarget::owned(&self.deliveries.cx.routing.current(), self.target);
        let owned = Arc::new(owned);
        let swept = self.swept.replace(Arc::clone(&owned));
        if swept.is_some_and(|swept| swept.is_subset(&owned)) {
            return true;
        }
        let mut whole = true;
        let mut next = None;
        loop {
            let picked = self.deliveries.handoff.pick(self.target, Arc::clone(&owned), next);
            let picked = match picked.await {
                Ok(picked) => picked,
                Err(error) => {
                    tracing::warn!(target = %self.target, %error, "hints cannot be read");
                    return false;
                }
            };
            if !picked.records.is_empty() {
                let all: Vec<_> = picked.records.iter().map(|record| record.sequence).collect();
                whole &=
                    retarget::sort(&self.deliveries, self.target, picked.records).await.is_some();
                // The hints that have ended are not put back.
                self.deliveries.handoff.put_back(self.target, &all);
            }
            next = picked.next;
            if next.is_none() {
                return whole;
            }
        }
    }

    /// The pause after a failure. It doubles with each failure in a row, and up to half of it is jitter.
    fn backoff(&mut self) -> Duration {
        let config = self.config();
        let [min, max] = [config.backoff_min_ms, config.backoff_max_ms].map(Duration::from_millis);
        self.backoff.get_or_insert(Backoff::new(min, max)).failed(&*self.deliveries.cx.env.entropy)
    }

    /// Delivers until nothing is left or something fails.
    async fn deliver(&mut self, connection: &Arc<Connection>) -> End {
        let mut under_way = JoinSet::new();
        let mut failed = false;
        loop {
            let config = self.config();
            self.retry_busy_shards(Instant::now());
            self.hints.mark_unchanged();
            while !failed
                && under_way.len() < config.window.max(1)
                && self.aside.count() < config.aside_records.max(1)
            {
                match self.next(&config).await {
                    Some(records) if records.is_empty() => break,
                    Some(records) => {
                        let bytes = records.iter().map(|record| record.bytes.len()).sum();
                        self.pace.take(bytes).await;
                        let deliveries = Arc::clone(&self.deliveries);
                        let connection = Arc::clone(connection);
                        let target = self.target;
                        let timeout_ms = config.timeout_ms;
                        under_way
                            .spawn(send::send(deliveries, connection, target, records, timeout_ms));
                    }
                    None => failed = true,
                }
            }
            let waits = !failed && self.aside.count() > 0;
            if under_way.is_empty() && !waits {
                break;
            }
            let due = self.aside.next_due();
            tokio::select! {
                biased;
                Some(sent) = under_way.join_next() => {
                    failed |= self.take_answer(sent.unwrap_or_else(|_| Sent { stop: true, ..Sent::default() }));
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if waits && due.is_some() => {}
                changed = self.hints.changed(), if waits => failed |= changed.is_err(),
            }
        }
        if failed { End::Failed } else { End::Empty }
    }

    /// The next records to send. The list is empty if there are none, and `None` means a failure on this node.
    async fn next(&mut self, config: &DrainConfig) -> Option<Vec<HintRecord>> {
        loop {
            let bytes = self.pace.message_bytes(config.message_bytes);
            let records = self.deliveries.handoff.peek(self.target, config.records(), bytes).await;
            let records = match records {
                Ok(records) if records.is_empty() => return Some(records),
                Ok(records) => records,
                Err(error) => {
                    tracing::warn!(target = %self.target, %error, "hints cannot be read");
                    return None;
                }
            };
            let sorted = retarget::sort(&self.deliveries, self.target, records).await?;
            for shard in sorted.ended {
                self.resume_shard(shard);
            }
            let mut left = sorted.left;
            let mut held = Vec::new();
            left.retain(|record| {
                let holds = self.aside.holds(record.shard);
                if holds {
                    self.aside.add(record.shard, record.sequence);
                    held.push(record.sequence);
                }
                !holds
            });
            self.deliveries.handoff.set_aside(self.target, &held);
            if !left.is_empty() || self.aside.count() >= config.aside_records.max(1) {
                return Some(left);
            }
        }
    }

    /// Resumes a few hints of each shard whose wait is over.
    fn retry_busy_shards(&mut self, now: Instant) {
        if self.aside.next_due().is_none_or(|due| due > now) {
            return;
        }
        // Some may have ended meanwhile: they were too old, or an operator has dropped them.
        self.deliveries.handoff.look_aside(self.target, |count, is_left| {
            if count != self.aside.count() {
                self.aside.retain(is_left);
            }
        });
        let due = self.aside.due(now, PROBE_HINTS);
        if !due.is_empty() {
            self.deliveries.handoff.resume(self.target, &due);
        }
    }

    /// Handles the result of a message. Returns whether to stop.
    fn take_answer(&mut self, sent: Sent) -> bool {
        self.pace.answered(sent.bytes);
        if sent.refused.values().any(|refused| refused.busy) {
            self.pace.busy();
        }
        // A target that accepts some hints is not failing, however long it refuses others.
        if !sent.taken.is_empty() {
            self.backoff = None;
        }
        for (shard, refused) in sent.refused {
            self.deliveries.handoff.set_aside(self.target, &refused.sequences);
            self.aside.refused(shard, refused, Instant::now());
        }
        // A shard that has accepted a hint has room again, even if it refused others.
        for shard in sent.taken {
            self.resume_shard(shard);
        }
        sent.stop
    }

    /// Resumes the hints of a shard that were set aside.
    fn resume_shard(&mut self, shard: ShardId) {
        let sequences = self.aside.taken(shard);
        if !sequences.is_empty() {
            self.deliveries.handoff.resume(self.target, &sequences);
        }
    }
}

/// Waits until a node is up. Returns `None` if the pool does not have the node, so that the caller checks again.
async fn up(cx: &Context, target: NodeId) -> Option<Arc<Connection>> {
    match cx.pool.peer(target) {
        Some(peer) => peer.wait_up().await,
        // The map does not have the target, or not yet. The pool changes when that does.
        None => {
            let mut changes = cx.pool.changes();
            let _ = tokio::time::timeout(Duration::from_secs(1), changes.changed()).await;
            None
        }
    }
}
