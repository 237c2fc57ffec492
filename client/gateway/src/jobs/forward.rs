//! The task of one subscription: it follows the writes of a policy, and forwards them as line protocol.
//!
//! With `ALL`, each destination has its own queue, so a slow one does not hold up the others. With `ANY`, they share one.
//!
//! Invariants: no write waits for this task. A queue is bounded in bytes. A batch that may still arrive is sent again, and
//! every batch that is dropped is counted.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{join, join_all};
use quorate_client::{
    Client,
    backoff::Backoff,
    subscribe::{Event, StoredBatch, SubscribeOptions},
};
use quorate_influxql::admin::without_login;
use quorate_protocol::definition::{Progress, Subscription};
use tokio::{sync::mpsc, time::sleep};

use super::{
    brief,
    destination::{Destination, Failure},
    lock,
    query::Place,
    queue::{Queue, QueueMemory, Waiting},
};

/// Waiting batches are sent together, until their lines have this many bytes.
const REQUEST_BYTES: usize = 256 << 10;
/// The first and the longest pause after a failure.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// Records what a subscription drops, and why it fails.
struct Report {
    client: Client,
    progress: Arc<Mutex<Progress>>,
    /// The failure of each queue, and last that of following the policy.
    failures: Mutex<Vec<Option<String>>>,
}

impl Report {
    fn dropped(&self, batches: u64) {
        metrics::counter!("quorate_gateway_subscription_dropped_total").increment(batches);
        let mut progress = lock(&self.progress);
        (progress.dropped, progress.dropped_ns) =
            (progress.dropped + batches, self.client.env().clock.wall_ns());
    }

    fn failure(&self, at: usize, failure: Option<String>) {
        let mut failures = lock(&self.failures);
        failures[at] = failure;
        lock(&self.progress).error = failures.iter().flatten().next().map(brief);
    }
}

/// Returns the task, which runs until it is dropped.
pub(super) fn run(
    (client, memory): (Client, &QueueMemory),
    place: Place,
    subscription: &Subscription,
    progress: Arc<Mutex<Progress>>,
) -> impl Future<Output = ()> + use<> {
    let (mut queues, mut groups) = (Vec::new(), Vec::new());
    for urls in subscription.destinations.chunks(if subscription.to_all { 1 } else { usize::MAX }) {
        let (queue, waiting) = memory.queue();
        queues.push(queue);
        groups.push((urls.iter().map(|url| Destination::new(url, &place)).collect(), waiting));
    }
    let report = Report { client, progress, failures: Mutex::new(vec![None; groups.len() + 1]) };
    let buffer_bytes = memory.buffer_bytes();
    async move {
        let senders = groups
            .into_iter()
            .enumerate()
            .map(|(at, (to, waiting))| send(&report, at, to, waiting));
        join(follow(&report, &place, &queues, buffer_bytes), join_all(senders)).await;
    }
}

async fn follow(
    report: &Report,
    (database, policy): &Place,
    queues: &[Queue<StoredBatch>],
    buffer_bytes: usize,
) {
    loop {
        let options = SubscribeOptions::default().buffer_bytes(buffer_bytes);
        match report.client.subscribe_with(database, Some(policy), options).await {
            Err(error) => report
                .failure(queues.len(), Some(format!("the writes cannot be followed: {error}"))),
            Ok(mut subscription) => {
                report.failure(queues.len(), None);
                while let Some(Ok(event)) = subscription.next().await {
                    match event {
                        Event::Batch(batch) => {
                            for queue in queues {
                                if queue.push(batch.clone(), batch.bytes().len()).is_none() {
                                    report.dropped(1);
                                }
                            }
                        }
                        // A gap of unknown size counts as one batch, so that it is not silent.
                        Event::Gap(gap) => report.dropped(gap.missed.unwrap_or(1)),
                        _ => {}
                    }
                    // The senders run in this task too.
                    tokio::task::yield_now().await;
                }
            }
        }
        sleep(PAUSES.1).await;
    }
}

/// Sends the batches of one queue, each to one of the destinations in turn.
async fn send(
    report: &Report,
    at: usize,
    mut destinations: Vec<Destination>,
    mut waiting: mpsc::UnboundedReceiver<Waiting<StoredBatch>>,
) {
    let mut turns = (0..destinations.len()).cycle();
    while let Some(first) = waiting.recv().await {
        let (mut lines, mut shares, mut next) = (Vec::new(), Vec::new(), Some(first));
        while let Some((batch, share)) = next {
            lines.extend(batch.lines().unwrap_or_default());
            shares.push(share);
            next = (lines.len() < REQUEST_BYTES).then(|| waiting.try_recv().ok()).flatten();
        }
        let (lines, count) = (Bytes::from(lines), destinations.len());
        let (mut backoff, mut refusals) = (Backoff::new(PAUSES.0, PAUSES.1), 0);
        for (attempt, turn) in (1..).zip(turns.by_ref()) {
            let destination = &mut destinations[turn];
            let Err(Failure { why, may_pass }) = destination.send(lines.clone()).await else {
                report.failure(at, None);
                break;
            };
            report.failure(at, Some(format!("{}: {why}", without_login(&destination.url))));
            refusals = if may_pass { 0 } else { refusals + 1 };
            if refusals == count {
                report.dropped(shares.len() as u64);
                break;
            }
            if attempt % count == 0 {
                sleep(backoff.step()).await;
            }
        }
    }
}
