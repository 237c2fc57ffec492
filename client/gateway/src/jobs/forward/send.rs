//! The task that sends the batches of one queue to its destinations, in round-robin order.
//!
//! Invariants: a batch stays in its queue until it has arrived or is dropped. It is dropped only if
//! all destinations have refused it in a request of its own, so one sender's bad batch never causes
//! the loss of another's. The memory for the lines of all requests and for the open connections is
//! bounded. Failing destinations get at most half of the memory for lines.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use hyper::StatusCode;
use quorate_client::transport::backoff::Backoff;
use quorate_influxql::admin::without_login;
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    ForwardingTarget, QualifiedPolicyName,
    lines::{RenderedBodies, UnsignedFormat},
};
use crate::{
    http::memory_budget::MemoryBudget,
    jobs::{
        destination::{DestinationClient, ForwardingFailure},
        queue::{MemorySubpool, SubpoolReservation},
    },
};

/// Waiting batches are sent together, until their lines have this many bytes.
const REQUEST_BYTES: usize = 256 << 10;
/// How long the first batch in an empty queue waits for others, such as those of the same write in
/// other shards.
const BATCHING_DELAY: Duration = Duration::from_millis(10);
/// The first and the longest pause after a failure.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The memory of an open connection, and how long one stays open without a request.
const CONNECTION_BYTES: usize = 16 << 10;
const CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that all senders share.
pub(super) struct SenderLimits {
    budget: MemoryBudget,
    /// Limits the bytes of lines in flight. `retries` limits how many of them may go to failing
    /// destinations.
    lines: Semaphore,
    retries: Semaphore,
    /// The size of `retries`. A larger request counts as this many bytes.
    max_request_permits: u32,
    connections: MemorySubpool,
    /// Cancelled when the gateway stops, which shortens the pauses.
    hurry: CancellationToken,
}

impl SenderLimits {
    pub(super) fn new(budget: &MemoryBudget) -> Self {
        let max_request_permits = u32::try_from(budget.total() / 16).unwrap_or(u32::MAX / 16);
        Self {
            budget: budget.clone(),
            lines: Semaphore::new(2 * max_request_permits as usize),
            retries: Semaphore::new(max_request_permits as usize),
            max_request_permits,
            connections: MemorySubpool::new(budget, 3),
            hurry: CancellationToken::new(),
        }
    }

    pub(super) fn hurry(&self) {
        self.hurry.cancel();
    }

    /// Starts the task for one queue of a subscription.
    pub(super) fn start(
        self: &Arc<Self>,
        target: &Arc<ForwardingTarget>,
        queue: usize,
        urls: &[String],
        policy_name: &QualifiedPolicyName,
    ) -> AbortOnDropHandle<()> {
        let link = |url: &String| DestinationLink {
            url: url.clone(),
            unsigned_format: if url.starts_with("udp:") {
                UnsignedFormat::InSeparateBody
            } else {
                UnsignedFormat::Unsigned
            },
            open_client: None,
        };
        let limits = Arc::clone(self);
        let target = Arc::clone(target);
        let policy_name = policy_name.clone();
        let sender = ForwardingSender {
            limits,
            target,
            queue,
            policy_name,
            links: urls.iter().map(link).collect(),
        };
        AbortOnDropHandle::new(tokio::spawn(sender.run().boxed()))
    }
}

/// One destination of a queue.
struct DestinationLink {
    url: String,
    /// The spelling of unsigned integers that the destination last accepted.
    unsigned_format: UnsignedFormat,
    /// The destination with its open connection, and the memory that is reserved for it.
    open_client: Option<(DestinationClient, SubpoolReservation)>,
}

struct ForwardingSender {
    limits: Arc<SenderLimits>,
    target: Arc<ForwardingTarget>,
    queue: usize,
    policy_name: QualifiedPolicyName,
    links: Vec<DestinationLink>,
}

/// The outcome of a request for the oldest batches of the queue.
struct ForwardOutcome {
    batches: usize,
    has_unsigned: bool,
    /// The number of batches that have arrived only in part, or the failure.
    result: Result<u64, ForwardingFailure>,
}

impl ForwardingSender {
    async fn run(mut self) {
        let target = Arc::clone(&self.target);
        let count = self.links.len();
        let queue = &target.outboxes[self.queue].queue;
        let report = &target.report;

        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        // `attempts` counts the failures since the last pause. `refusals` counts the destinations
        // in a row that have permanently refused the same single batch.
        let mut attempts = 0;
        let mut refusals = 0;
        // The number of upcoming batches that are sent in a request of their own. A destination
        // that may be down gets a single batch, which holds little memory.
        let mut send_alone = 1;

        for at in (0..count).cycle() {
            if queue.is_empty() {
                if timeout(CONNECTION_IDLE_TIMEOUT, queue.filled()).await.is_err() {
                    for link in &mut self.links {
                        link.open_client = None;
                    }
                    queue.filled().await;
                }
                sleep(BATCHING_DELAY).await;
            }

            // The box keeps an idle task small.
            let ForwardOutcome { batches, result, .. } =
                Box::pin(self.send(at, if send_alone > 0 { 1 } else { usize::MAX })).await;
            match result {
                Ok(incomplete) => {
                    report.failure(self.queue, None);
                    report.dropped(incomplete);
                    queue.remove(batches);
                }
                Err(ForwardingFailure { why, may_pass, .. }) => {
                    let url = without_login(&self.links[at].url);
                    report.failure(self.queue, Some(format!("{url}: {why}")));
                    attempts += 1;
                    // If a request of several batches is refused, its batches are sent again one by
                    // one, to find the bad batch.
                    refusals = if may_pass || batches > 1 { 0 } else { refusals + 1 };
                    send_alone = send_alone.max(if may_pass { 1 } else { batches });
                    if refusals < count {
                        // Pause only after every destination has had a try.
                        if may_pass && attempts >= count {
                            attempts = 0;
                            self.pause(backoff.step()).await;
                        }
                        continue;
                    }

                    // Every destination has refused this batch.
                    report.dropped(queue.remove(batches));
                }
            }

            backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
            attempts = 0;
            refusals = 0;
            send_alone = send_alone.saturating_sub(1);
        }
    }

    /// Sleeps for `length`, or only for `MIN_BACKOFF` once the gateway is stopping.
    async fn pause(&self, length: Duration) {
        sleep(MIN_BACKOFF).await;
        self.limits.hurry.run_until_cancelled(sleep(length.saturating_sub(MIN_BACKOFF))).await;
    }

    /// Sends at most `batches` batches to the destination at index `at`. If it cannot parse
    /// unsigned integers, the request is repeated in the other spelling.
    async fn send(&mut self, at: usize, batches: usize) -> ForwardOutcome {
        let unsigned_format = self.links[at].unsigned_format;
        let sent = self.request(at, batches, unsigned_format).await;
        let is_unparsed =
            |failure: &ForwardingFailure| failure.status == Some(StatusCode::BAD_REQUEST);
        if !sent.has_unsigned || !sent.result.as_ref().is_err_and(is_unparsed) {
            return sent;
        }
        let other = if unsigned_format == UnsignedFormat::Signed {
            UnsignedFormat::Unsigned
        } else {
            UnsignedFormat::Signed
        };
        let again = self.request(at, sent.batches, other).await;
        if again.result.is_ok() {
            self.links[at].unsigned_format = other;
        }
        again
    }

    /// Renders up to `batches` of the oldest batches, and sends them once to the destination at
    /// index `at`. The batches stay in the queue.
    async fn request(
        &mut self,
        at: usize,
        batches: usize,
        unsigned_format: UnsignedFormat,
    ) -> ForwardOutcome {
        let Self { limits, target, queue, policy_name, links } = self;
        let waiting = &target.outboxes[*queue].queue;
        let render = |batches| {
            RenderedBodies::of(
                (0..batches).map_while(|at| waiting.get(at)),
                REQUEST_BYTES,
                unsigned_format,
            )
        };

        let mut lines = render(batches);
        let batches = lines.batches;
        let bytes = lines.bytes();
        let wanted = u32::try_from(bytes).unwrap_or(u32::MAX).min(limits.max_request_permits);

        let mut permits = Vec::new();
        let mut has_waited = false;
        let retries = target.report.is_failing(*queue).then_some(&limits.retries);
        for semaphore in [retries, Some(&limits.lines)].into_iter().flatten() {
            permits.push(match semaphore.try_acquire_many(wanted) {
                Ok(permit) => Some(permit),
                Err(_) => {
                    // A request frees its lines while it waits for capacity.
                    lines.bodies = Vec::new();
                    has_waited = true;
                    semaphore.acquire_many(wanted).await.ok()
                }
            });
        }
        if has_waited {
            lines = render(batches);
        }

        // Sending frees memory, so it proceeds even if HTTP requests have exhausted the budget.
        let _share = limits.budget.take_within(bytes, limits.budget.total());
        let link = &mut links[at];
        let (mut destination, memory) = match link.open_client.take() {
            Some((destination, memory)) => (destination, Some(memory)),
            None => (DestinationClient::new(&link.url, policy_name), None),
        };

        let mut result = Ok(lines.incomplete);
        for body in lines.bodies {
            if let Err(failure) = destination.send(body).await {
                result = Err(failure);
                break;
            }
        }

        // If there is no memory to keep the connection open, it serves only this request.
        let memory = memory.or_else(|| limits.connections.take(CONNECTION_BYTES));
        link.open_client = memory.map(|memory| (destination, memory));
        ForwardOutcome { batches: lines.batches, has_unsigned: lines.has_unsigned, result }
    }
}
