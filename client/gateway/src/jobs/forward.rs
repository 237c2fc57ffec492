//! Forwards the writes of all subscriptions as line protocol, while this gateway holds the *turn*,
//! which is the lease to run them. For each retention policy, a *follower* receives the batches
//! that the nodes store.
//!
//! `follow` runs one task for each policy, which fills the queues of that policy's subscriptions.
//! With `ALL`, each destination has its own queue, so a slow destination does not delay the others.
//! With `ANY`, the destinations share one queue. `send` runs one task for each queue, `lines`
//! builds its requests, and `report` keeps the status of a subscription. `bookmarks` tracks how far
//! the queues have been delivered, and `handover` passes that position on to the next gateway.
//!
//! Invariants: no write waits for these tasks, and a write wakes only the tasks of its policy.
//! Every batch is delivered, left to the next gateway, or counted as dropped. A subscription that
//! cannot get memory reports that in its status. Dropping [`SubscriptionForwarder`] ends all tasks.

mod bookmarks;
mod follow;
mod handover;
mod lines;
mod report;
mod send;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{
    Client,
    admin::{ClusterMap, Definitions},
    subscribe::{Group, StoredBatch, SubscribeOptions},
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    definition::{Progress, Subscription},
    id::PolicyId,
    message::ForwardingQueue,
    restore::Unfinished,
};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

pub(super) use self::handover::{HandoversByNode, InheritedPositions};
use self::{
    bookmarks::{JournalBookmark, QueueBookmarks},
    follow::{FollowerContext, FollowerHandle, report_gap},
    handover::RecentBatchNames,
    report::{ForwardingIncident, ForwardingReport},
    send::SenderLimits,
};
use super::queue::{BoundedBatchQueue, MemorySubpool, QueueMemory, SubpoolReservation};
use crate::shared::SharedGatewayState;

/// The memory of an idle destination, and of the follower of a policy, in bytes.
const DESTINATION_BYTES: usize = 4 << 10;
const FOLLOWER_BYTES: usize = 8 << 10;
/// The most bytes of writes that wait for a follower. Further ones wait in the nodes.
const BUFFER_BYTES: usize = 4 << 20;
/// The memory that the followers need to remember the name of one batch, in bytes.
const NAME_BYTES: usize = 100;
/// How often a task checks the queues that it waits for.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a destination may take to catch up after the turn has moved. After that, it no longer
/// delays other destinations.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

const SUBSCRIPTIONS_OFF: &str = "the setting `subscriptions` is off on the gateway that forwards writes; turn it on, or use DROP SUBSCRIPTION";
const NO_MEMORY: &str = "the gateway that forwards writes has no memory for this subscription; \
    raise its `memory`, or drop other subscriptions";

/// The names of a database and of its policy.
type QualifiedPolicyName = (String, String);

/// The queues and the record of a running subscription.
struct ForwardingTarget {
    outboxes: Vec<DestinationOutbox>,
    report: ForwardingReport,
}

/// The queue of one destination, or the shared queue of all destinations of an `ANY` subscription.
struct DestinationOutbox {
    name: ForwardingQueue,
    queue: BoundedBatchQueue<StoredBatch>,
    bookmarks: Mutex<QueueBookmarks>,
    /// Set if the queue resumes at the previous gateway's position. Until this time, the follower
    /// slows down for the queue instead of dropping its batches.
    awaited_until: Option<Instant>,
}

impl DestinationOutbox {
    const fn is_continued(&self) -> bool {
        self.awaited_until.is_some()
    }

    /// Places a bookmark after the batches that the queue holds now.
    fn bookmark(&self, bookmark: &Arc<JournalBookmark>) {
        let mut bookmarks = self.bookmarks.locked();
        let (left, entered) = self.queue.counts();
        bookmarks.add(bookmark, left, entered);
    }
}

/// A running subscription.
struct RunningSubscription {
    policy: PolicyId,
    target: Arc<ForwardingTarget>,
    senders: Vec<AbortOnDropHandle<()>>,
    _memory: SubpoolReservation,
}

/// The subscriptions of a policy that has no follower yet, collected until the follower starts.
struct NewPolicy<'k> {
    oldest: &'k Subscription,
    policy_name: QualifiedPolicyName,
    targets: Vec<Arc<ForwardingTarget>>,
    memory: SubpoolReservation,
}

/// All subscriptions of a cluster.
pub(super) struct SubscriptionForwarder {
    client: Client,
    /// The gateway's setting `subscriptions`.
    is_on: bool,
    all: Arc<FollowerContext>,
    /// The positions that the previous gateway has handed over. They are kept until the first
    /// subscriptions start.
    inherited_positions: InheritedPositions,
    /// The memory that subscriptions take while they are idle.
    idle_memory: MemorySubpool,
    queue_memory: QueueMemory,
    senders: Arc<SenderLimits>,
    /// The running subscriptions, by id.
    jobs: BTreeMap<u64, RunningSubscription>,
    /// The records of the subscriptions that cannot run.
    refused_records: Vec<Progress>,
    followers: BTreeMap<PolicyId, (FollowerHandle, SubpoolReservation)>,
}

impl SubscriptionForwarder {
    pub(super) fn new(
        shared: &SharedGatewayState,
        inherited_positions: InheritedPositions,
    ) -> Self {
        let client = shared.store.client().clone();
        let budget = &shared.memory_budget;
        let options = SubscribeOptions::default();
        let remembered = options.remembered.min(budget.total() / 8 / NAME_BYTES);
        // The follower reads each batch from one owner, and the other owners only announce it.
        // After the turn has moved, those announcements can be a whole backlog ahead of the
        // batches.
        let pending = options.pending.max(remembered);
        let options = options.buffer_bytes(BUFFER_BYTES.min(budget.total() / 16));
        let group = Group::new(&client, options.remembered(remembered).pending(pending));

        let all = FollowerContext { group, recent: RecentBatchNames::default() };
        all.group.skip(inherited_positions.batches.iter().copied());
        for name in &inherited_positions.batches {
            all.recent.add(*name);
        }

        Self {
            is_on: shared.config.subscriptions,
            all: Arc::new(all),
            inherited_positions,
            idle_memory: MemorySubpool::new(budget, 4),
            queue_memory: QueueMemory::new(budget),
            senders: Arc::new(SenderLimits::new(budget)),
            jobs: BTreeMap::new(),
            refused_records: Vec::new(),
            followers: BTreeMap::new(),
            client,
        }
    }

    /// Starts and stops tasks to match these definitions. The oldest subscriptions get memory
    /// first.
    pub(super) fn follow(&mut self, known: &Definitions, map: &ClusterMap) {
        // Stop the subscriptions that were dropped, and each follower that has no subscription
        // left.
        let ids: BTreeSet<_> = known.subscriptions().map(|subscription| subscription.id).collect();
        for (_, job) in self.jobs.iter().filter(|(id, _)| !ids.contains(id)) {
            if self
                .followers
                .get(&job.policy)
                .is_some_and(|(follower, _)| !follower.remove(&job.target))
            {
                self.followers.remove(&job.policy);
            }
        }
        self.jobs.retain(|id, _| ids.contains(id));

        self.refused_records.clear();
        let inherited_positions = std::mem::take(&mut self.inherited_positions);
        let mut new = BTreeMap::new();
        for subscription in known.subscriptions() {
            let id = subscription.id;
            if self.jobs.contains_key(&id) {
                continue;
            }
            let Some(policy_name) = policy_name_of(subscription, map) else { continue };
            let recorded =
                known.runs.of(id).cloned().unwrap_or(Progress { id, ..Progress::default() });
            if let Err(why) =
                self.start(subscription, policy_name, &recorded, &inherited_positions, &mut new)
            {
                self.refused_records.push(Progress { error: Some(why.to_owned()), ..recorded });
            }
        }

        // A follower begins with all its subscriptions, because each of them needs the backlog.
        for (policy, NewPolicy { oldest, policy_name, targets, memory }) in new {
            let follower = FollowerHandle::start(
                &self.all,
                policy_name,
                targets,
                inherited_positions.position(oldest, map),
            );
            self.followers.insert(policy, (follower, memory));
        }
    }

    /// Creates the queues and senders of one subscription. If its policy has no follower yet, the
    /// subscription is added to `new`. The error is the text for the subscription's status.
    fn start<'k>(
        &mut self,
        subscription: &'k Subscription,
        policy_name: QualifiedPolicyName,
        recorded: &Progress,
        inherited_positions: &InheritedPositions,
        new: &mut BTreeMap<PolicyId, NewPolicy<'k>>,
    ) -> Result<(), &'static str> {
        if !self.is_on {
            return Err(SUBSCRIPTIONS_OFF);
        }

        let Subscription { id, policy, destinations, to_all, at_ns, .. } = subscription;
        let memory =
            self.idle_memory.take(destinations.len() * DESTINATION_BYTES).ok_or(NO_MEMORY)?;

        // `ALL` has one queue for each destination, and `ANY` has one queue for all of them.
        let groups = destinations.chunks(if *to_all { 1 } else { usize::MAX });
        let outbox = |destination| {
            let name = ForwardingQueue { subscription: *id, destination };
            let awaited_until = inherited_positions
                .continues(*policy, name)
                .then(|| Instant::now() + CATCH_UP_TIMEOUT);
            DestinationOutbox {
                name,
                queue: self.queue_memory.queue(),
                bookmarks: Mutex::default(),
                awaited_until,
            }
        };
        let target = Arc::new(ForwardingTarget {
            outboxes: (0..).take(groups.len()).map(outbox).collect(),
            report: ForwardingReport::new(self.client.clone(), recorded.clone(), groups.len()),
        });

        if let Some((follower, _)) = self.followers.get(policy) {
            follower.add(&target);
        } else if let Some(new) = new.get_mut(policy) {
            new.targets.push(Arc::clone(&target));
        } else {
            let memory = self.idle_memory.take(FOLLOWER_BYTES).ok_or(NO_MEMORY)?;
            let policy_name = policy_name.clone();
            let targets = vec![Arc::clone(&target)];
            new.insert(*policy, NewPolicy { oldest: subscription, policy_name, targets, memory });
        }

        // The subscription is older than this turn, and a queue has no position to resume from, so
        // writes may have been missed.
        if *at_ns <= inherited_positions.old_until
            && !target.outboxes.iter().all(DestinationOutbox::is_continued)
        {
            report_gap(std::slice::from_ref(&target), &policy_name, ForwardingIncident::Takeover);
        }

        let start = |(at, urls)| self.senders.start(&target, at, urls, &policy_name);
        let senders = groups.enumerate().map(start).collect();
        self.jobs
            .insert(*id, RunningSubscription { policy: *policy, target, senders, _memory: memory });
        Ok(())
    }

    /// The current records of all subscriptions.
    pub(super) fn progress(&self) -> Vec<Progress> {
        let running = self.jobs.values().map(|job| job.target.report.progress());
        running.chain(self.refused_records.iter().cloned()).collect()
    }

    /// The queues of each policy, each with the record of its subscription.
    fn queues_by_policy(&self) -> BTreeMap<PolicyId, Vec<(&DestinationOutbox, &ForwardingReport)>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for RunningSubscription { policy, target, .. } in self.jobs.values() {
            all.entry(*policy)
                .or_default()
                .extend(target.outboxes.iter().map(|outbox| (outbox, &target.report)));
        }
        all
    }

    /// The positions that the next gateway needs to continue with the batches that are still
    /// queued.
    pub(super) fn handovers(&self) -> HandoversByNode {
        let reached = |(outbox, _): (&DestinationOutbox, _)| {
            Some((outbox.name, outbox.bookmarks.locked().reached(outbox.queue.counts().0)?))
        };
        let policies = self.queues_by_policy().into_iter().filter_map(|(policy, outboxes)| {
            let (bookmark, queues) =
                bookmarks::common(&outboxes.into_iter().filter_map(reached).collect::<Vec<_>>())?;
            Some((policy, bookmark, queues))
        });
        handover::of_policies(&self.client.map(), &policies.collect::<Vec<_>>())
    }

    /// Delivers what was acknowledged so far, and returns the last records and handovers.
    ///
    /// The next gateway may not get the batches that the nodes have now, if the nodes stop too. So
    /// the followers keep running while the backlog is delivered. A destination that keeps failing
    /// is not waited for a second time.
    pub(super) async fn drain(mut self, deadline: Instant) -> (Vec<Progress>, HandoversByNode) {
        // The batches that are queued now get up to four sixths of the time. The followers then
        // catch up until five sixths, and the rest is for delivering what they have added.
        let sixth = deadline.saturating_duration_since(Instant::now()) / 6;
        self.senders.hurry();
        // Each entry is a queue, its report, its index, and the number of batches that have entered
        // it so far.
        let mut queues = Vec::new();
        for RunningSubscription { target, .. } in self.jobs.values() {
            let all = target.outboxes.iter().map(|outbox| &outbox.queue).enumerate();
            queues.extend(all.map(|(at, queue)| (queue, &target.report, at, queue.counts().1)));
        }
        let has_backlog = || queues.iter().any(|(queue, _, _, end)| queue.counts().0 < *end);
        wait_while(deadline - 2 * sixth, has_backlog).await;

        let followers: Vec<_> = std::mem::take(&mut self.followers).into_values().collect();
        let mut ending = Vec::new();
        for (follower, _) in followers {
            ending.push(follower.finish(deadline - sixth));
        }
        for task in ending {
            // A task that has panicked has nothing more to deliver.
            let _ = task.await;
        }

        let is_worth_waiting = || {
            queues.iter().any(|(queue, report, at, end)| {
                let is_stuck = queue.counts().0 < *end && report.is_failing(*at);
                !queue.is_empty() && !is_stuck
            })
        };
        wait_while(deadline, is_worth_waiting).await;
        self.leave()
    }

    /// Stops sending, and leaves the queued batches to the next gateway. A policy has only one
    /// position from which all its queues resume. So if one queue of a policy is empty, the batches
    /// of the others are dropped, because the destination of that queue would get them twice.
    fn leave(mut self) -> (Vec<Progress>, HandoversByNode) {
        for job in self.jobs.values_mut() {
            job.senders.clear();
        }
        let mut left = BTreeSet::new();
        let mut dropped = 0;
        for outboxes in self.queues_by_policy().into_values() {
            let is_done = outboxes.iter().any(|(outbox, _)| outbox.queue.is_empty());
            for (DestinationOutbox { queue, .. }, report) in outboxes {
                let batches = queue.remove(if is_done { usize::MAX } else { 0 });
                report.dropped(batches);
                dropped += batches;
                left.extend(queue.map(StoredBatch::name));
            }
        }

        if dropped > 0 {
            tracing::warn!(
                batches = dropped,
                "dropped batches that could not be delivered to subscription destinations within stop_timeout_ms"
            );
        }

        let mut handovers = self.handovers();
        let batches = self.all.recent.without(&left);
        for handover in handovers.values_mut() {
            handover.batches.clone_from(&batches);
        }
        (self.progress(), handovers)
    }
}

/// The policy of a subscription, unless the map lacks it or its database is being restored.
fn policy_name_of(subscription: &Subscription, map: &ClusterMap) -> Option<QualifiedPolicyName> {
    let database = map
        .database(subscription.database)
        .filter(|database| Unfinished::of(database).is_none())?;
    Some((database.name.clone(), database.policy(subscription.policy)?.name.clone()))
}

async fn wait_while(deadline: Instant, condition: impl Fn() -> bool) {
    while Instant::now() < deadline && condition() {
        sleep_until(deadline.min(Instant::now() + QUEUE_POLL_INTERVAL)).await;
    }
}
