//! The anti-entropy task: asks the other owners of each shard which writes have arrived there, and
//! runs the comparisons that this calls for.
//!
//! Invariants: each co-owner is asked as soon as it is connected, and then every `compare_s`,
//! however long comparisons take. A shard is compared with one co-owner at a time, so that missing
//! rows are pulled once, but a comparison with a sick co-owner never holds up one with another
//! co-owner. Replicas that are being refilled are left to [`crate::repair::rebuild`], except that a
//! node which has just started fetches the writes that those replicas have acknowledged.
//!
//! A *co-owner* is another owner of a shard. Each turn of the loop merges an answer into that
//! co-owner's backlog, or records the end of a comparison. It then sends the requests and begins
//! the comparisons that are due.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    encoding::{self, EncodingError},
    id::{NodeId, ShardId, Version},
    message::{ArrivalList, Arrivals},
};
use quorate_transport::connection::{Connection, RequestError};
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    AntiEntropy, HintReport,
    backlog::{ComparisonCause, ComparisonJob},
    is_enabled,
    readiness::is_awaited,
};
use crate::{
    arrivals::ShardArrivals,
    context::{NodeContext, peer_health::PeerCondition},
    repair::{self, RepairTask, hint_limit::RepairPacing, pull_if_different::IncompleteComparison},
    routing::RoutingSnapshot,
};

/// How often the task looks for work without an event.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How soon a co-owner is asked again after a failure, or while comparisons wait for its hints.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The upper limit of that pause. Answers grow large while rate-limited hints drain, so the node
/// that holds the hints is asked again only when they should have drained.
const LIMITED_PAUSE: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Co-owners whose round trips differ by less than this are equally near. The nearest is compared
/// with first.
const ROUND_TRIP_TOLERANCE: Duration = Duration::from_millis(20);
const MAX_ANSWER_BYTES: usize = 256 << 20;
/// The number of comparisons of one kind that run at once. Each kind has its own slots, so that a
/// long comparison of a whole shard does not delay the others.
const MAX_CONCURRENT: usize = 2;
/// How often every shard is compared as a whole, and how soon that is tried again if no owner could
/// be compared.
const FULL_COMPARISON_INTERVAL: Duration = Duration::from_hours(7 * 24);
const FULL_COMPARISON_RETRY: Duration = Duration::from_hours(1);
/// The comparison after a dense pass waits this long for the dense passes of the other owners,
/// which store their digests.
const DELAY_AFTER_DENSE_PASS: Duration = Duration::from_secs(120);
/// The number of whole shards that become due in one round.
const MAX_DUE_PER_ROUND: usize = 32;
/// The comparison of a whole shard leaves out versions younger than this, in ns, because they may
/// be on their way.
const IN_FLIGHT_NS: u64 = 60_000_000_000;

type ArrivalsAnswer = (ArrivalList, ShardArrivals, HintReport);
/// The kind of a comparison: its cause, whether it covers the whole shard, and its speed.
type ComparisonKind = (ComparisonCause, bool, RepairPacing);

enum AntiEntropyEvent {
    Answered(Arc<Connection>, Result<ArrivalsAnswer, RequestError>),
    /// A comparison has ended. Its result lists the times at which the copies differed.
    Compared(NodeId, ComparisonJob, Result<Vec<RepairTask>, IncompleteComparison>),
    /// A co-owner has answered the request to pull from this node.
    Pulled(NodeId, ShardId, Result<(), String>),
}

/// The last request to a co-owner.
struct LastRequest {
    connection: u64,
    at: Instant,
    is_open: bool,
    has_failed: bool,
}

struct ComparisonScheduler {
    anti_entropy: Arc<AntiEntropy>,
    running: JoinSet<AntiEntropyEvent>,
    last_requests: BTreeMap<NodeId, LastRequest>,
    /// The running comparisons, by shard and co-owner. Cancelling the token restarts a comparison.
    comparing: BTreeMap<(ShardId, NodeId), (ComparisonKind, CancellationToken)>,
    planned_at: Instant,
}

/// Runs for as long as the node does.
pub(crate) async fn run(anti_entropy: Arc<AntiEntropy>) {
    if !is_enabled(&anti_entropy.cx) {
        return;
    }
    let mut timer = anti_entropy.cx.ticks().every(POLL_INTERVAL);
    let mut changes = anti_entropy.cx.pool.changes();
    let mut scheduler = ComparisonScheduler {
        anti_entropy: Arc::clone(&anti_entropy),
        running: JoinSet::new(),
        last_requests: BTreeMap::new(),
        comparing: BTreeMap::new(),
        planned_at: Instant::now(),
    };

    loop {
        tokio::select! {
            biased;
            Some(event) = scheduler.running.join_next() => match event {
                Ok(AntiEntropyEvent::Answered(connection, answer)) => scheduler.answered(&connection, answer),
                Ok(AntiEntropyEvent::Compared(owner, job, result)) => scheduler.compared(owner, &job, result),
                Ok(AntiEntropyEvent::Pulled(_, _, Ok(()))) => {}
                Ok(AntiEntropyEvent::Pulled(owner, shard, Err(reason))) => {
                    tracing::debug!(
                        %shard,
                        %owner,
                        reason,
                        "a repair request to another replica failed"
                    );
                }
                Err(error) => tracing::error!(
                    %error,
                    "a comparison of replicas has failed unexpectedly"
                ),
            },
            () = timer.tick() => scheduler.plan_whole_shards(),
            () = anti_entropy.wake.notified() => {}
            changed = changes.changed() => if changed.is_err() { return },
        }

        scheduler.ask();
        scheduler.compare();
    }
}

/// The start id of the peer's process, which changes when the peer restarts.
fn process(connection: &Connection) -> u128 {
    connection.introduction().map_or(0, |introduction| introduction.start)
}

/// Whether both nodes own a shard, or may by a map that this node does not have yet.
fn is_shared(snapshot: &RoutingSnapshot, shard: ShardId, nodes: [NodeId; 2]) -> bool {
    match snapshot.shard(shard) {
        Some(place) => nodes.iter().all(|node| place.owners.contains(node)),
        None => shard.0 >= snapshot.map.next.shard,
    }
}

impl ComparisonScheduler {
    fn now_ms(&self) -> u64 {
        self.anti_entropy.cx.clocks.now() / 1_000_000
    }

    fn period(&self) -> Duration {
        Duration::from_secs(self.anti_entropy.cx.config.compare_s)
    }

    /// Asks every co-owner whose turn it is.
    fn ask(&mut self) {
        let anti_entropy = Arc::clone(&self.anti_entropy);
        let period = self.period();
        let mut backlogs = anti_entropy.backlogs.locked();
        let has_pending = backlogs.values().any(|backlog| !backlog.pending().is_empty());

        for connection in anti_entropy
            .cx
            .pool
            .peers()
            .iter()
            .filter_map(|peer| anti_entropy.cx.connection(peer.node()))
        {
            let node = connection.node();
            let id = connection.stable_id();
            let backlog = backlogs.entry(node).or_default();
            let is_due = self.last_requests.get(&node).is_none_or(|last_request| {
                let pause = if last_request.has_failed {
                    RETRY_PAUSE
                } else if has_pending && backlog.has_hints {
                    let left = anti_entropy.repairs.hint_limit.time_left(node);
                    left.clamp(RETRY_PAUSE, LIMITED_PAUSE).min(period)
                } else {
                    period
                };
                !last_request.is_open
                    && (last_request.connection != id || last_request.at.elapsed() >= pause)
            });
            if !is_due {
                continue;
            }

            if backlog.process != Some(process(&connection)) {
                backlog.cursors = anti_entropy.ledger.cursors(node);
            }
            let last_request = LastRequest {
                connection: id,
                at: Instant::now(),
                is_open: true,
                has_failed: false,
            };
            self.last_requests.insert(node, last_request);

            let anti_entropy = Arc::clone(&anti_entropy);
            let cursors = backlog.cursors.clone();
            self.running.spawn(
                async move {
                    let answer = arrivals(&anti_entropy, &connection, cursors).await;
                    AntiEntropyEvent::Answered(connection, answer)
                }
                .boxed(),
            );
        }
    }

    /// Merges a co-owner's answer into its backlog, without the arrivals that this node has too.
    fn answered(&mut self, connection: &Connection, answer: Result<ArrivalsAnswer, RequestError>) {
        let anti_entropy = &self.anti_entropy;
        let node = connection.node();
        if let Some(last_request) = self.last_requests.get_mut(&node) {
            last_request.is_open = false;
            last_request.has_failed = answer.is_err();
        }

        let mut backlogs = anti_entropy.backlogs.locked();
        let backlog = backlogs.entry(node).or_default();
        let (head, mut list, report) = match answer {
            Ok(answer) => answer,
            Err(error) => {
                backlog.refuses = matches!(error, RequestError::Failure(_));
                return tracing::debug!(
                    %node,
                    %error,
                    "cannot fetch the list of recent writes from another replica"
                );
            }
        };

        let snapshot = anti_entropy.cx.routing.current();
        // A node that rebuilds its metadata sees maps from before it joined.
        if snapshot.map.node(anti_entropy.cx.node).is_some() {
            let pair = [anti_entropy.cx.node, node];
            // After a start, this node's map may date from before it became an owner. The
            // co-owner's list follows the co-owner's map.
            let may_be_lost =
                |shard| snapshot.shard(shard).is_some() && backlog.owes_for_start(shard);
            list.retain(|(shard, arrivals)| {
                is_shared(&snapshot, *shard, pair) || (!arrivals.is_empty() && may_be_lost(*shard))
            });
            let listed: BTreeSet<ShardId> = list.iter().map(|(shard, _)| *shard).collect();
            backlog.retain(|shard| listed.contains(&shard) || is_shared(&snapshot, shard, pair));
        }

        anti_entropy.repairs.hint_limit.heard(connection, head.hints, report.held);
        backlog.awaited = report.awaited;
        anti_entropy.ledger.keep_unmatched(&mut list);
        backlog.connection = connection.stable_id();
        backlog.has_hints = head.hints > 0;

        for (shard, cursor) in backlog.take(process(connection), head.position, list, self.now_ms())
        {
            self.advance_cursor(connection, shard, cursor);
        }
        metrics::counter!("quorate_compare_rounds_total").increment(1);
    }

    /// Passes a cursor that has moved to the ledger.
    fn advance_cursor(&self, connection: &Connection, shard: ShardId, cursor: u64) {
        let own = self.anti_entropy.shards.progress(shard);
        self.anti_entropy.ledger.advance(shard, connection.node(), cursor, own);
    }

    /// Begins the most urgent comparisons.
    fn compare(&mut self) {
        while let Some((connection, job)) = self.next_job() {
            let Some(pacing) = self.anti_entropy.repairs.hint_limit.pacing(job.shard) else {
                return;
            };
            let kind = (job.cause, job.is_whole, pacing);
            let outdated = CancellationToken::new();
            self.comparing.insert((job.shard, connection.node()), (kind, outdated.clone()));
            let anti_entropy = Arc::clone(&self.anti_entropy);
            self.running.spawn(
                async move {
                    let comparison = compare(&anti_entropy, &connection, &job, pacing);
                    let again = IncompleteComparison {
                        reason: String::new(),
                        is_theirs: false,
                        is_postponed: true,
                    };
                    let result =
                        outdated.run_until_cancelled(comparison).await.unwrap_or(Err(again));
                    AntiEntropyEvent::Compared(connection.node(), job, result)
                }
                .boxed(),
            );
        }
    }

    /// The best comparison that may begin now, with the connection to its co-owner.
    fn next_job(&self) -> Option<(Arc<Connection>, ComparisonJob)> {
        let anti_entropy = &self.anti_entropy;
        let backlogs = anti_entropy.backlogs.locked();
        if backlogs.values().all(|backlog| backlog.pending().is_empty()) {
            return None;
        }

        // A member that has not answered yet may have hints too.
        let expects_hints = anti_entropy.cx.pool.peers().iter().any(|peer| {
            let backlog = backlogs.get(&peer.node());
            let has_hints = |backlog: &super::ComparisonBacklog| {
                backlog.has_hints || (backlog.process.is_none() && !backlog.refuses)
            };
            backlog.is_none_or(has_hints)
                && is_awaited(anti_entropy, peer.node(), PeerCondition::Well)
        });

        let snapshot = anti_entropy.cx.routing.current();
        // This is computed only if there is work, because it makes the node probe its peers.
        let sick = LazyCell::new(|| {
            backlogs
                .keys()
                .copied()
                .filter(|node| anti_entropy.cx.is_sick(*node))
                .collect::<BTreeSet<_>>()
        });

        let jobs = backlogs.iter().filter_map(|(node, backlog)| {
            let connection = anti_entropy.cx.connection(*node)?;
            let may = |shard, cause, is_whole| {
                let is_lacking = |owner| snapshot.map.is_lacking(shard, owner);
                let has_slot =
                    |pacing| self.has_slot(shard, *node, (cause, is_whole, pacing), &sick);
                snapshot.shard(shard).is_some()
                    && is_shared(&snapshot, shard, [anti_entropy.cx.node, *node])
                    && !is_lacking(anti_entropy.cx.node)
                    && (cause == ComparisonCause::OwnStart || !is_lacking(*node))
                    && anti_entropy.repairs.hint_limit.pacing(shard).is_some_and(has_slot)
            };
            let is_answered = backlog.process == Some(process(&connection));
            Some((connection, backlog.next(expects_hints, may).filter(|_| is_answered)?))
        });

        // Prefer the nearest co-owner. A link with little bandwidth need not look sick, because its
        // queue stays short, but it lengthens the round trips of large packets.
        jobs.min_by_key(|(owner, job)| {
            let distance = owner.rtt().as_millis() / ROUND_TRIP_TOLERANCE.as_millis();
            (sick.contains(&owner.node()), job.cause, job.is_whole, distance)
        })
    }

    /// Whether a comparison may run beside those in progress. A comparison with a sick co-owner
    /// takes no slot from those with healthy ones, and runs only while no other of its kind does.
    fn has_slot(
        &self,
        shard: ShardId,
        owner: NodeId,
        kind: ComparisonKind,
        sick: &BTreeSet<NodeId>,
    ) -> bool {
        let is_sick = sick.contains(&owner);
        let mut running =
            self.comparing.iter().filter(|((_, node), _)| is_sick || !sick.contains(node));
        let alike = running.clone().filter(|(_, (other, _))| *other == kind).count();
        alike < if is_sick { 1 } else { MAX_CONCURRENT }
            && running.all(|((other, _), _)| *other != shard)
    }

    /// Records the end of a comparison. A success advances the cursor, and a failure delays the
    /// next attempt.
    fn compared(
        &mut self,
        owner: NodeId,
        job: &ComparisonJob,
        result: Result<Vec<RepairTask>, IncompleteComparison>,
    ) {
        self.comparing.remove(&(job.shard, owner));
        if result.as_ref().is_err_and(|incomplete| incomplete.is_postponed) {
            return;
        }
        if result.is_ok() && job.cause == ComparisonCause::OwnStart {
            // Restart the other comparisons of this shard. Reads also wait for the one with a slow
            // co-owner, which would otherwise keep pulling the rows that have just arrived.
            let overtaken = self.comparing.iter().filter(|((shard, _), _)| *shard == job.shard);
            for (_, (_, outdated)) in overtaken {
                outdated.cancel();
            }
        }

        let outcome = if result.is_ok() { "ok" } else { "failed" };
        let cause = if job.is_whole { "whole" } else { job.cause.name() };
        metrics::counter!("quorate_compare_values_total", "cause" => cause, "outcome" => outcome)
            .increment(1);

        let mut backlogs = self.anti_entropy.backlogs.locked();
        let backlog = backlogs.entry(owner).or_default();
        let differing = match result {
            Ok(differing) => differing,
            Err(IncompleteComparison { reason, is_theirs, .. }) => {
                tracing::debug!(
                    shard = %job.shard,
                    %owner,
                    reason,
                    "a comparison of replicas has failed"
                );
                return backlog.failed(job.shard, reason, is_theirs);
            }
        };

        let connection = self.anti_entropy.cx.connection(owner);
        // Ask the co-owner to pull from this node. That is unnecessary for recent arrivals if it is
        // connected, because its own rounds find them.
        if job.is_whole || connection.is_none() {
            for task in differing {
                let cx = Arc::clone(&self.anti_entropy.cx);
                let task = RepairTask { with: Some(cx.node), ..task };
                self.running.spawn(
                    async move {
                        let result = repair::ask_for_repair(&cx, owner, task).await;
                        AntiEntropyEvent::Pulled(owner, task.shard, result.map(drop))
                    }
                    .boxed(),
                );
            }
        }

        let connection =
            connection.filter(|connection| backlog.process == Some(process(connection)));
        if let (Some(cursor), Some(connection)) = (backlog.done(job), connection) {
            self.advance_cursor(&connection, job.shard, cursor);
        }
        if job.is_whole {
            self.anti_entropy
                .ledger
                .plan(job.shard, self.now_ms() + FULL_COMPARISON_INTERVAL.as_millis() as u64);
        }
    }

    /// Schedules comparisons of whole shards, after their dense pass and weekly. They find
    /// differences that no log of arrivals records.
    fn plan_whole_shards(&mut self) {
        if self.planned_at.elapsed() < self.period() {
            return;
        }
        self.planned_at = Instant::now();
        let anti_entropy = &self.anti_entropy;
        let now_ms = self.now_ms();
        let ledger = &anti_entropy.ledger;
        let snapshot = anti_entropy.cx.routing.current();

        for shard in anti_entropy.shards.take_finished() {
            ledger.finish(shard);
            ledger.plan(shard, now_ms + DELAY_AFTER_DENSE_PASS.as_millis() as u64);
        }
        let mut backlogs = anti_entropy.backlogs.locked();
        backlogs.retain(|node, _| !anti_entropy.cx.has_left(*node));
        // Each due shard is planned again at once, as a retry. A comparison that succeeds replaces
        // that time.
        for shard in ledger.due(now_ms, FULL_COMPARISON_INTERVAL, MAX_DUE_PER_ROUND) {
            let owners = snapshot.shard(shard).map_or(&[][..], |place| &place.owners);
            let again =
                if owners.len() > 1 { FULL_COMPARISON_RETRY } else { FULL_COMPARISON_INTERVAL };
            ledger.plan(shard, now_ms + again.as_millis() as u64);
            for owner in owners.iter().filter(|owner| **owner != anti_entropy.cx.node) {
                backlogs.entry(*owner).or_default().add_whole(shard);
            }
        }
    }
}

/// Asks a co-owner for the entries of its logs that follow `cursors`.
async fn arrivals(
    anti_entropy: &AntiEntropy,
    connection: &Arc<Connection>,
    cursors: BTreeMap<ShardId, u64>,
) -> Result<ArrivalsAnswer, RequestError> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    // A map travels as a list of pairs.
    let payload =
        encoding::to_vec(&cursors).map_err(|error| malformed(&anti_entropy.cx, &error))?;
    let request = Arrivals { meta_index: anti_entropy.cx.routing.index() };
    let (head, list) =
        connection.exchange(&request, Bytes::from(payload), deadline, MAX_ANSWER_BYTES).await?;
    let unreadable = |error| malformed(&anti_entropy.cx, &error);
    let (list, report) = encoding::from_bytes(&list).map_err(unreadable)?;
    Ok((head, list, report))
}

fn malformed(cx: &NodeContext, error: &EncodingError) -> RequestError {
    RequestError::Failure(cx.failure(Code::Malformed, error.to_string()))
}

/// Compares the job's time ranges with a co-owner, and pulls the missing rows. Returns the times at
/// which the copies differed.
async fn compare(
    anti_entropy: &Arc<AntiEntropy>,
    connection: &Connection,
    job: &ComparisonJob,
    pacing: RepairPacing,
) -> Result<Vec<RepairTask>, IncompleteComparison> {
    let settled = Version(anti_entropy.cx.version_now().0.saturating_sub(IN_FLIGHT_NS));
    let up_to = if job.is_whole { job.up_to.max(settled) } else { job.up_to };
    // Reads wait for the comparisons after a start, and missing writes are due within minutes. So
    // only the comparison of a whole shard queues behind repairs.
    let queues = job.is_whole && pacing != RepairPacing::Limited;
    let _permit = if queues { Some(anti_entropy.repairs.take_permit().await) } else { None };

    let mut differing = Vec::new();
    let mut unreadable = None;
    for (from, to) in job.ranges.iter().copied() {
        let task =
            RepairTask { shard: job.shard, from, to, up_to, with: None, dry_run: false, pacing };
        match repair::pull_if_different::include(&anti_entropy.repairs, connection.node(), task)
            .await
        {
            Ok(differed) => differing.extend(differed),
            // The co-owner may be able to give the rows of the other ranges.
            Err(error) if error.is_theirs => unreadable = Some(error),
            Err(error) => return Err(error),
        }
    }
    unreadable.map_or(Ok(differing), Err)
}
