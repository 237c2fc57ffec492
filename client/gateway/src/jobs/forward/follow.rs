//! The *follower* of one retention policy: a task that receives the batches which the nodes store
//! in that policy, and puts them into the queues of all its subscriptions.
//!
//! A `ForwardingTarget` is one of those subscriptions, and a `DestinationOutbox` is one of its
//! queues. The type `Subscription` here is the client's stream of batches.
//!
//! Invariants: the task waits for a queue only while it catches up after another gateway's turn,
//! and only while that queue makes progress. The status of each subscription records every batch
//! that its queues miss, every gap, and any lasting interruption.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::FutureExt;
use quorate_client::{
    Error,
    subscribe::{Event, Group, Position, Subscription},
};
use quorate_memory::MutexExt;
use tokio::{
    sync::oneshot,
    task::coop::consume_budget,
    time::{Instant, MissedTickBehavior, interval_at, sleep, sleep_until, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    ForwardingTarget, QUEUE_POLL_INTERVAL, QualifiedPolicyName, bookmarks::JournalBookmark,
    handover::RecentBatchNames, report::ForwardingIncident,
};
use crate::{http::advice::explain_job, jobs::queue::QueueFullCause};

/// The delay before following a policy is retried, and the time between two checks for an
/// interruption. It is also how long the follower waits for a queue that makes no progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How soon after a batch the queues get a bookmark, which is a position from which another gateway
/// can resume.
const BOOKMARK_AFTER: Duration = Duration::from_millis(500);

/// The handle of the task, which ends when this is dropped.
pub(super) struct FollowerHandle {
    policy: Arc<FollowedPolicy>,
    finish: oneshot::Sender<Instant>,
    task: AbortOnDropHandle<()>,
}

/// The state that the followers of all policies share.
pub(super) struct FollowerContext {
    pub(super) group: Group,
    pub(super) recent: RecentBatchNames,
}

/// The state of one follower, which its task shares with its handle.
struct FollowedPolicy {
    policy_name: QualifiedPolicyName,
    context: Arc<FollowerContext>,
    targets: Mutex<Vec<Arc<ForwardingTarget>>>,
    /// The bookmark from which following begins, and the number of the next bookmark.
    first: Option<Arc<JournalBookmark>>,
    bookmarks: AtomicU64,
}

impl FollowerHandle {
    /// Follows a policy from a position, or from now on. It begins when all of its first
    /// subscriptions are known.
    pub(super) fn start(
        context: &Arc<FollowerContext>,
        policy_name: QualifiedPolicyName,
        targets: Vec<Arc<ForwardingTarget>>,
        from: Option<Position>,
    ) -> Self {
        let first = from.map(|position| JournalBookmark::new(0, position));
        let outboxes = targets.iter().flat_map(|target| &target.outboxes);
        for (outbox, first) in outboxes
            .filter(|outbox| outbox.is_continued())
            .filter_map(|outbox| Some((outbox, first.as_ref()?)))
        {
            outbox.bookmark(first);
        }

        let context = Arc::clone(context);
        let targets = Mutex::new(targets);
        let bookmarks = AtomicU64::new(1);
        let policy = Arc::new(FollowedPolicy { policy_name, context, targets, first, bookmarks });
        let (finish, deadline) = oneshot::channel();
        let task = tokio::spawn(Arc::clone(&policy).run(deadline).boxed());
        Self { policy, finish, task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn add(&self, target: &Arc<ForwardingTarget>) {
        self.policy.targets.locked().push(Arc::clone(target));
    }

    /// Removes a subscription, and returns whether others remain.
    pub(super) fn remove(&self, target: &Arc<ForwardingTarget>) -> bool {
        let mut targets = self.policy.targets.locked();
        targets.retain(|listed| !Arc::ptr_eq(listed, target));
        !targets.is_empty()
    }

    /// Makes the task end as soon as it has queued the batches that the nodes have now, or at the
    /// deadline.
    pub(super) fn finish(self, deadline: Instant) -> AbortOnDropHandle<()> {
        let _ = self.finish.send(deadline);
        self.task
    }
}

impl FollowedPolicy {
    async fn run(self: Arc<Self>, deadline: oneshot::Receiver<Instant>) {
        let mut current = None;
        let deadline = tokio::select! {
            () = self.follow(&mut current) => return,
            deadline = deadline => deadline.unwrap_or_else(|_| Instant::now()),
        };
        let Some(mut subscription) = current else { return };

        // The next gateway continues from the last bookmark. But if a node stops next, it may lose
        // these batches, so catch up first.
        let caught_up = subscription.catch_up(deadline.saturating_duration_since(Instant::now()));
        tokio::select! {
            biased;
            _ = caught_up => {}
            _ = self.read(&mut subscription) => {}
        }
        let _ = timeout_at(deadline, self.bookmark(&mut subscription)).await;
    }

    /// Follows the policy for ever. The subscription outlives this future in `current`.
    async fn follow(&self, current: &mut Option<Subscription>) {
        let (database, policy) = &self.policy_name;
        let mut from = self.first.as_ref().map(|bookmark| &bookmark.position[..]);
        let mut is_first = true;
        loop {
            let error = match Box::pin(self.context.group.forward((database, policy), from)).await {
                Ok(subscription) => {
                    self.interruption(None);
                    // A stream that is reopened without a position starts at the present, so it
                    // misses the writes since the failure.
                    if from.take().is_none() && !is_first {
                        self.record_gap();
                    }
                    self.read(current.insert(subscription)).await
                }
                Err(error) => error,
            };
            *current = None;
            is_first = false;
            self.interruption(Some(&error));
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Takes the events of a subscription, and returns why it has ended.
    async fn read(&self, subscription: &mut Subscription) -> Error {
        let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        let mut was_interrupted = false;
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut next_bookmark = Instant::now();

        loop {
            tokio::select! {
                biased;
                _ = checks.tick() => {
                    // Every change of owners is a short interruption, so one counts only when it is
                    // seen twice.
                    let why = subscription.interruption();
                    self.interruption(why.as_ref().filter(|_| was_interrupted));
                    was_interrupted = why.is_some();
                }
                () = sleep_until(next_bookmark) => {
                    self.bookmark(subscription).await;
                    // Positions also change without an event, as when an owner returns.
                    next_bookmark = Instant::now() + CHECK_INTERVAL;
                }
                event = async { self.wait_for_queues().await; subscription.next().await } => match event {
                    Some(Ok(event)) => {
                        self.take(event);
                        next_bookmark = next_bookmark.min(Instant::now() + BOOKMARK_AFTER);
                    }
                    Some(Err(error)) => return error,
                    None => return Error::Closed,
                },
            }
            consume_budget().await;
        }
    }

    /// Queues the events that the subscription has received so far, followed by a bookmark of its
    /// position.
    async fn bookmark(&self, subscription: &mut Subscription) {
        let (position, events) = subscription.position();
        for _ in 0..events {
            self.wait_for_queues().await;
            let Some(Ok(event)) = subscription.try_next() else { return };
            self.take(event);
        }
        let bookmark = JournalBookmark::new(self.bookmarks.fetch_add(1, Relaxed), position);
        for outbox in self.targets.locked().iter().flat_map(|target| &target.outboxes) {
            outbox.bookmark(&bookmark);
        }
    }

    /// Waits for the queues that are catching up after the turn has moved. The nodes send that
    /// backlog faster than a destination accepts it.
    async fn wait_for_queues(&self) {
        let is_awaited = |target: &Arc<ForwardingTarget>| {
            target.outboxes.iter().any(|outbox| {
                outbox.awaited_until.is_some_and(|until| Instant::now() < until)
                    && outbox
                        .queue
                        .busy_since()
                        .is_some_and(|since| since.elapsed() < CHECK_INTERVAL)
            })
        };
        while self.targets.locked().iter().any(is_awaited) {
            sleep(QUEUE_POLL_INTERVAL).await;
        }
    }

    /// Adds a batch to every queue, or records a gap. A full queue drops the batch.
    fn take(&self, event: Event) {
        match event {
            Event::Batch(batch) => {
                self.context.recent.add(batch.name());
                for target in &*self.targets.locked() {
                    for outbox in &target.outboxes {
                        let Err(full) = outbox.queue.push(batch.clone(), batch.bytes().len())
                        else {
                            continue;
                        };
                        target.report.dropped(1);
                        if full == QueueFullCause::Memory {
                            target.report.incident(ForwardingIncident::Memory);
                        }
                    }
                }
            }
            Event::Gap(gap) => {
                let Some(missed) = gap.missed else { return self.record_gap() };
                for target in &*self.targets.locked() {
                    target.report.dropped(missed * target.outboxes.len() as u64);
                    target.report.incident(ForwardingIncident::Behind);
                }
            }
            _ => {}
        }
    }

    fn record_gap(&self) {
        report_gap(&self.targets.locked(), &self.policy_name, ForwardingIncident::Gap);
    }

    /// Shows in the status of every subscription why the policy cannot be followed. `None` clears
    /// that error.
    fn interruption(&self, why: Option<&Error>) {
        let why = why.map(|why| {
            format!("cannot receive the writes to forward: {}", explain_job(why, why.advice()))
        });
        for target in self.targets.locked().iter() {
            target.report.interruption(why.clone());
        }
    }
}

/// Reports that these subscriptions have missed an unknown number of writes, and perhaps none.
pub(super) fn report_gap(
    targets: &[Arc<ForwardingTarget>],
    policy_name: &QualifiedPolicyName,
    why: ForwardingIncident,
) {
    let (database, policy) = policy_name;
    metrics::counter!("quorate_gateway_subscription_gaps_total").increment(1);
    let mut is_news = false;
    for target in targets {
        is_news |= target.report.incident(why);
    }
    if is_news {
        tracing::warn!(%database, %policy, "{}", why.text());
    }
}
