//! The task that follows one policy, and fills the queues of all its subscriptions.
//!
//! Invariants: it never waits for a queue. Each subscription's record learns of every batch that its queues do not get, of
//! every gap, and of a lasting interruption.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{
    Error,
    subscribe::{Event, Group, Subscription},
};
use tokio::{
    sync::oneshot,
    task::coop::consume_budget,
    time::{Instant, MissedTickBehavior, interval_at, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use super::{Place, Target, report::Incident};
use crate::jobs::{lock, queue::Full};

/// The pause before a policy is followed again, and the time between two looks for an interruption.
const PAUSE: Duration = Duration::from_secs(5);

/// The handle of the task, which ends when this is dropped.
pub(super) struct Follower {
    policy: Arc<Policy>,
    finish: oneshot::Sender<Instant>,
    task: AbortOnDropHandle<()>,
}

struct Policy {
    place: Place,
    targets: Mutex<Vec<Arc<Target>>>,
}

impl Follower {
    pub(super) fn start(group: &Arc<Group>, place: &Place, first: &Arc<Target>) -> Self {
        let targets = Mutex::new(vec![Arc::clone(first)]);
        let (policy, (finish, deadline)) =
            (Arc::new(Policy { place: place.clone(), targets }), oneshot::channel());
        let task = tokio::spawn(Arc::clone(&policy).run(Arc::clone(group), deadline));
        Self { policy, finish, task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn add(&self, target: &Arc<Target>) {
        lock(&self.policy.targets).push(Arc::clone(target));
    }

    /// Removes a subscription, and returns whether others remain.
    pub(super) fn remove(&self, target: &Arc<Target>) -> bool {
        let mut targets = lock(&self.policy.targets);
        targets.retain(|it| !Arc::ptr_eq(it, target));
        !targets.is_empty()
    }

    /// Makes the task end as soon as it has queued what the nodes have now, and at the deadline at the latest.
    pub(super) fn finish(self, deadline: Instant) -> AbortOnDropHandle<()> {
        let _ = self.finish.send(deadline);
        self.task
    }
}

impl Policy {
    async fn run(self: Arc<Self>, group: Arc<Group>, deadline: oneshot::Receiver<Instant>) {
        let mut current = None;
        let deadline = tokio::select! {
            () = self.follow(&group, &mut current) => return,
            deadline = deadline => deadline.unwrap_or_else(|_| Instant::now()),
        };
        let Some(mut subscription) = current else { return };
        let caught_up = subscription.catch_up(deadline.saturating_duration_since(Instant::now()));
        let is_complete = tokio::select! {
            biased;
            caught_up = caught_up => caught_up.is_ok(),
            _ = self.read(&mut subscription) => false,
        };
        // The buffer is bounded, and taking its events is far quicker than receiving them.
        while let Some(Ok(event)) = subscription.try_next() {
            self.take(event);
        }
        if !is_complete {
            self.gap();
        }
    }

    /// Follows the policy for ever. The subscription outlives this future in `current`.
    async fn follow(&self, group: &Group, current: &mut Option<Subscription>) {
        let ((database, policy), mut is_first) = (&self.place, true);
        loop {
            let error = match Box::pin(group.subscribe(database, Some(policy))).await {
                Ok(subscription) => {
                    self.interruption(None);
                    if !is_first {
                        self.gap();
                    }
                    self.read(current.insert(subscription)).await
                }
                Err(error) => error,
            };
            (*current, is_first) = (None, false);
            self.interruption(Some(&error));
            sleep(PAUSE).await;
        }
    }

    /// Takes the events of a subscription, and returns why it has ended.
    async fn read(&self, subscription: &mut Subscription) -> Error {
        let (mut looks, mut was_interrupted) = (interval_at(Instant::now() + PAUSE, PAUSE), false);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = looks.tick() => {
                    // Every change of owners is a short interruption, so one counts only when it is seen twice.
                    let why = subscription.interruption();
                    self.interruption(why.as_ref().filter(|_| was_interrupted));
                    was_interrupted = why.is_some();
                }
                event = subscription.next() => match event {
                    Some(Ok(event)) => self.take(event),
                    Some(Err(error)) => return error,
                    None => return Error::Closed,
                },
            }
            consume_budget().await;
        }
    }

    fn take(&self, event: Event) {
        match event {
            Event::Batch(batch) => {
                for target in &*lock(&self.targets) {
                    for queue in &target.queues {
                        let Err(full) = queue.push(batch.clone(), batch.bytes().len()) else {
                            continue;
                        };
                        target.report.dropped(1);
                        if full == Full::Memory {
                            target.report.incident(Incident::Memory);
                        }
                    }
                }
            }
            Event::Gap(gap) => {
                let Some(missed) = gap.missed else { return self.gap() };
                for target in &*lock(&self.targets) {
                    target.report.dropped(missed * target.queues.len() as u64);
                    target.report.incident(Incident::Behind);
                }
            }
            _ => {}
        }
    }

    /// Reports that an unknown number of writes, and perhaps none, was missed.
    fn gap(&self) {
        metrics::counter!("quorate_gateway_subscription_gaps_total").increment(1);
        let mut is_news = false;
        for target in &*lock(&self.targets) {
            is_news |= target.report.incident(Incident::Gap);
        }
        if is_news {
            let (database, policy) = &self.place;
            tracing::warn!(
                %database,
                %policy,
                "there was a gap in following the writes, so some may not have been forwarded"
            );
        }
    }

    fn interruption(&self, why: Option<&Error>) {
        let why = why.map(|why| format!("the writes cannot be followed: {why}"));
        lock(&self.targets).iter().for_each(|target| target.report.interruption(why.clone()));
    }
}
