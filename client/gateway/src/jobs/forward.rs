//! Forwards the writes of all subscriptions as line protocol, while the gateway has the turn.
//!
//! `follow` has one task for each policy, which fills the queues of that policy's subscriptions. With `ALL`, each destination
//! has its own queue, so a slow one does not hold up the others. With `ANY`, they share one. `send` has one task for each
//! queue, `lines` makes its requests, and `report` keeps the record of a subscription.
//!
//! Invariants: no write waits for these tasks, and a write wakes only those of its policy. Every batch that is dropped is
//! counted. A subscription for which there is no memory says so in its record. Dropping [`Forwarding`] ends all tasks.

mod follow;
mod lines;
mod report;
mod send;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_client::{
    Client, ClusterMap,
    admin::Definitions,
    subscribe::{Group, StoredBatch, SubscribeOptions},
};
use quorate_protocol::{
    definition::{Progress, Subscription},
    id::PolicyId,
    restore::Unfinished,
};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use self::{follow::Follower, report::Report, send::Senders};
use super::queue::{Pool, Queue, QueueMemory, Taken};
use crate::shared::Shared;

/// The memory of an idle destination, and of the follower of a policy, in bytes.
const DESTINATION_BYTES: usize = 4 << 10;
const FOLLOWER_BYTES: usize = 8 << 10;
/// The most bytes of writes that wait for a follower, which takes them at once.
const BUFFER_BYTES: usize = 4 << 20;
/// The memory of a batch that the followers remember.
const NAME_BYTES: usize = 100;
/// The time between two looks at the queues of a stopping gateway.
const POLL: Duration = Duration::from_millis(10);

const OFF: &str = "the setting `subscriptions` of the gateway that has the turn is off; turn it on, or use DROP SUBSCRIPTION";
const NO_MEMORY: &str = "the gateway that has the turn has no memory for it; raise its `memory`, or drop other subscriptions";

/// The names of a database and of its policy.
type Place = (String, String);

/// The queues and the record of a running subscription.
struct Target {
    queues: Vec<Queue<StoredBatch>>,
    report: Report,
}

/// A running subscription.
struct Job {
    policy: PolicyId,
    target: Arc<Target>,
    _senders: Vec<AbortOnDropHandle<()>>,
    _memory: Taken,
}

/// All subscriptions of a cluster.
pub(super) struct Forwarding {
    client: Client,
    is_on: bool,
    group: Arc<Group>,
    /// The memory that subscriptions take while they are idle.
    idle_memory: Pool,
    queue_memory: QueueMemory,
    senders: Arc<Senders>,
    jobs: BTreeMap<u64, Job>,
    /// The records of the subscriptions that cannot run.
    refused: Vec<Progress>,
    followers: BTreeMap<PolicyId, (Follower, Taken)>,
}

impl Forwarding {
    pub(super) fn new(shared: &Shared) -> Self {
        let (client, budget) = (shared.store.client().clone(), &shared.memory_budget);
        let options = SubscribeOptions::default();
        let remembered = options.remembered.min(budget.total() / 8 / NAME_BYTES);
        let options =
            options.buffer_bytes(BUFFER_BYTES.min(budget.total() / 16)).remembered(remembered);
        Self {
            is_on: shared.config.subscriptions,
            group: Arc::new(Group::new(&client, options)),
            idle_memory: Pool::new(budget, 4),
            queue_memory: QueueMemory::new(budget),
            senders: Arc::new(Senders::new(budget)),
            jobs: BTreeMap::new(),
            refused: Vec::new(),
            followers: BTreeMap::new(),
            client,
        }
    }

    /// Starts and ends tasks, so that they are those of these definitions. The oldest subscriptions get memory first.
    pub(super) fn follow(&mut self, known: &Definitions, map: &ClusterMap) {
        let ids = BTreeSet::from_iter(known.subscriptions().map(|it| it.id));
        for (_, job) in self.jobs.iter().filter(|(id, _)| !ids.contains(id)) {
            if self.followers.get(&job.policy).is_some_and(|(it, _)| !it.remove(&job.target)) {
                self.followers.remove(&job.policy);
            }
        }
        self.jobs.retain(|id, _| ids.contains(id));
        self.refused.clear();
        for subscription in known.subscriptions() {
            let id = subscription.id;
            if self.jobs.contains_key(&id) {
                continue;
            }
            let Some(place) = place_of(subscription, map) else { continue };
            let recorded =
                known.runs.of(id).cloned().unwrap_or(Progress { id, ..Progress::default() });
            if let Err(why) = self.start(subscription, &place, &recorded) {
                self.refused.push(Progress { error: Some(why.to_owned()), ..recorded });
            }
        }
    }

    fn start(
        &mut self,
        subscription: &Subscription,
        place: &Place,
        recorded: &Progress,
    ) -> Result<(), &'static str> {
        if !self.is_on {
            return Err(OFF);
        }
        let Subscription { id, policy, destinations, to_all, .. } = subscription;
        let memory =
            self.idle_memory.take(destinations.len() * DESTINATION_BYTES).ok_or(NO_MEMORY)?;
        let groups = destinations.chunks(if *to_all { 1 } else { usize::MAX });
        let target = Arc::new(Target {
            queues: groups.clone().map(|_| self.queue_memory.queue()).collect(),
            report: Report::new(self.client.clone(), recorded.clone(), groups.len()),
        });
        if let Some((follower, _)) = self.followers.get(policy) {
            follower.add(&target);
        } else {
            let memory = self.idle_memory.take(FOLLOWER_BYTES).ok_or(NO_MEMORY)?;
            self.followers.insert(*policy, (Follower::start(&self.group, place, &target), memory));
        }
        let start = |(at, urls)| self.senders.start(&target, at, urls, place);
        let senders = groups.enumerate().map(start).collect();
        self.jobs.insert(*id, Job { policy: *policy, target, _senders: senders, _memory: memory });
        Ok(())
    }

    /// The current records of all subscriptions.
    pub(super) fn progress(&self) -> Vec<Progress> {
        let running = self.jobs.values().map(|job| job.target.report.progress());
        running.chain(self.refused.iter().cloned()).collect()
    }

    /// Delivers what was acknowledged so far, counts what is left at the deadline as dropped, and returns the last records.
    ///
    /// Other gateways may go on writing, and nobody forwards that between the end of following and the next turn. Following
    /// therefore goes on while the backlog is delivered, and nothing waits a second time for a destination that keeps failing.
    pub(super) async fn drain(mut self, deadline: Instant) -> Vec<Progress> {
        let sixth = deadline.saturating_duration_since(Instant::now()) / 6;
        self.senders.hurry();
        let mut queues = Vec::new();
        for Job { target, .. } in self.jobs.values() {
            let all = target.queues.iter().enumerate();
            queues.extend(all.map(|(at, queue)| (queue, &target.report, at, queue.counts().1)));
        }
        let has_backlog = || queues.iter().any(|(queue, _, _, end)| queue.counts().0 < *end);
        wait_while(deadline - 2 * sixth, has_backlog).await;

        let followers = Vec::from_iter(std::mem::take(&mut self.followers).into_values());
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
        let mut left = 0;
        for (queue, report, ..) in queues {
            let batches = queue.remove(usize::MAX);
            report.dropped(batches);
            left += batches;
        }
        if left > 0 {
            tracing::warn!(
                batches = left,
                "batches are dropped that the destinations of subscriptions had not taken within stop_timeout_ms"
            );
        }
        self.progress()
    }
}

/// The policy of a subscription, unless the map lacks it or its database is being restored.
fn place_of(subscription: &Subscription, map: &ClusterMap) -> Option<Place> {
    let database = map.database(subscription.database).filter(|it| Unfinished::of(it).is_none())?;
    Some((database.name.clone(), database.policy(subscription.policy)?.name.clone()))
}

async fn wait_while(deadline: Instant, condition: impl Fn() -> bool) {
    while Instant::now() < deadline && condition() {
        sleep_until(deadline.min(Instant::now() + POLL)).await;
    }
}
