//! Runs the quorum write of one part. [`QuorumWrite`] makes every decision. One task feeds it with
//! answers and the time, and carries out its actions.
//!
//! Invariants: the task owns all state of its attempt, and polls its requests itself. A receipt's
//! progress is up to date before the caller gets that receipt. The part's share of the budget is
//! held until the last copy of its last attempt has ended.

mod reply;
mod requests;

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{BatchId, Epoch, MetaIndex, NodeId, ShardId, Version},
};
use quorate_transport::{patience::stretch, pool::Pass};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};
use tracing::{Instrument, Span, field::Empty};

pub(super) use self::reply::refusal_detail;
use self::requests::OpenRequest;
use super::{
    budget::BudgetReservation,
    covered::{CoveredPart, CoveredRowsCollector},
    quorum::{Action, ClusterView, Event, Placement, Plan, QuorumWrite, halfway},
    refused::{RefusedPart, RefusedRowsCollector},
};
use crate::{
    core::{ClientCore, HealthRank, backlog::BacklogEntry, versions::WriteOrderTicket},
    error::{Certainty, Explanation},
    history::{HistoryRecorder, Step},
    receipt::{PartReceipt, copy_progress::ProgressPublisher},
};

/// The encoded rows of one shard.
#[derive(Clone, Debug)]
pub(crate) struct OutgoingPart {
    pub(crate) batch: BatchId,
    pub(crate) version: Version,
    /// Whether the part's version is ahead of the client's clock. The owners are told so, and
    /// report that version to later writes, which must exceed it.
    pub(crate) is_ahead: bool,
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
    pub(crate) meta_index: MetaIndex,
    pub(crate) owners: Vec<NodeId>,
    pub(crate) bytes: Bytes,
    /// The number of rows.
    pub(crate) rows: usize,
    pub(crate) from: i64,
    pub(crate) to: i64,
    /// Whether an earlier attempt may have stored this part. Such an attempt went to the shard's
    /// previous owners, or had a lower version.
    pub(crate) is_repeated: bool,
    /// Records the part's steps if the caller asked for a step-by-step log of the write.
    pub(crate) recorder: HistoryRecorder,
}

/// The write that waits for a part's result.
struct WaitingWrite {
    answer: oneshot::Sender<PartResult>,
    /// The write's position among the client's writes, through which its version can be raised. It
    /// is `None` if the caller supplied the version.
    ticket: Option<Arc<WriteOrderTicket>>,
}

/// The consistency level, number of hint copies and deadline that the write must meet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteRequirements {
    pub(crate) level: Level,
    pub(crate) hint_copies: usize,
    pub(crate) deadline: Instant,
    /// The lowest acceptable version for a part whose version the caller has supplied, as in a
    /// resend. If the part reaches its level with a lower version, it is sent again with this one.
    pub(crate) least_version: Version,
}

/// Why a part did not reach its level.
#[derive(Clone, Debug)]
pub(crate) struct PartFailure {
    pub(crate) code: Code,
    pub(crate) certainty: Certainty,
    pub(crate) detail: Explanation,
    /// Set if no node has the part or ever will, because its shard group has changed. The value is
    /// the map index of that change.
    pub(crate) moved: Option<MetaIndex>,
    /// The nodes' refusals, if they concern only some rows, so that the other rows may succeed
    /// alone.
    pub(crate) refused: Option<Box<RefusedPart>>,
}

/// The result of one part.
#[derive(Clone, Debug)]
pub(crate) struct PartResult {
    pub(crate) receipt: PartReceipt,
    pub(crate) failure: Option<PartFailure>,
    pub(crate) covered: Option<CoveredPart>,
    pub(crate) version: Version,
    /// Whether the part needed a higher version to win over an earlier write, but could not get one
    /// because a deletion covers some of its rows. The rows that are not covered must then be sent
    /// again on their own, with the higher version.
    pub(crate) needs_version: bool,
}

/// Starts to send a part. The result arrives when the level is reached or has become impossible, or
/// at the deadline.
pub(crate) fn start(
    core: &Arc<ClientCore>,
    part: OutgoingPart,
    requirements: WriteRequirements,
    reservation: BudgetReservation,
    ticket: Option<Arc<WriteOrderTicket>>,
) -> oneshot::Receiver<PartResult> {
    let (answer, result) = oneshot::channel();
    Attempt::spawn(
        core,
        part,
        requirements,
        Arc::new(reservation),
        WaitingWrite { answer, ticket },
    );
    result
}

/// Everything of one attempt that touches the world outside its [`QuorumWrite`].
struct Attempt {
    core: Arc<ClientCore>,
    part: OutgoingPart,
    requirements: WriteRequirements,
    /// The waiting write. It is `None` once it has its result, or another attempt has taken over.
    caller: Option<WaitingWrite>,
    requests: Vec<OpenRequest>,
    /// For each owner, the permission of its circuit breaker, until the copy's delivery has ended.
    passes: Vec<Option<Pass>>,
    /// The rows that nodes have so far reported as covered by a deletion.
    coverage: CoveredRowsCollector,
    /// The rows that nodes have so far reported as the reason for refusing the part.
    refusals: RefusedRowsCollector,
    /// The highest version that nodes have reported of writes that were ahead of their clocks.
    reported: Version,
    progress: ProgressPublisher,
    span: Span,
    copy_spans: Vec<Span>,
    backlog_entry: BacklogEntry,
    reservation: Arc<BudgetReservation>,
}

impl Attempt {
    fn spawn(
        core: &Arc<ClientCore>,
        part: OutgoingPart,
        requirements: WriteRequirements,
        reservation: Arc<BudgetReservation>,
        caller: WaitingWrite,
    ) {
        let OutgoingPart { shard, rows, .. } = part;
        let bytes = part.bytes.len();
        part.recorder.add(|| Step::Started { shard, rows, bytes });
        let span = tracing::debug_span!("part", %shard, rows, bytes, outcome = Empty);

        let attempt = Box::new(Self {
            core: Arc::clone(core),
            requirements,
            caller: Some(caller),
            requests: Vec::with_capacity(part.owners.len()),
            passes: Vec::new(),
            coverage: CoveredRowsCollector::default(),
            refusals: RefusedRowsCollector::default(),
            reported: Version(0),
            progress: ProgressPublisher::new(part.owners.len()),
            span: span.clone(),
            copy_spans: Vec::new(),
            backlog_entry: core.backlog.enter(shard, reservation.bytes()),
            reservation,
            part,
        });
        // Box the future, because spawning would copy it several times.
        core.tasks.spawn(Box::pin(attempt.run()).instrument(span));
    }

    async fn run(mut self: Box<Self>) {
        let deadline = self.requirements.deadline;
        if self.part.is_repeated {
            // The client may never have connected to a new owner.
            Box::pin(self.core.first_dials(halfway(Instant::now(), deadline))).await;
        }

        let mut write = self.begin();
        self.progress.publish(write.progress());

        let mut timer = pin!(sleep_until(deadline));
        let mut release = pin!(self.backlog_entry.released());
        let mut is_released = false;

        while self.carry_out(&mut write).await {
            let timeout = write.poll_timeout();
            if let Some(timeout) = timeout.filter(|timeout| *timeout != timer.deadline()) {
                timer.as_mut().reset(timeout);
            }

            let may_be_released = self.caller.is_none() && !is_released;
            let event = tokio::select! {
                biased;
                event = poll_fn(|context| self.poll_requests(context)) => event,
                () = &mut release, if may_be_released => {
                    is_released = true;
                    self.requests.retain(|request| !request.has_copy);
                    Event::Released
                }
                () = &mut timer, if timeout.is_some() => Event::Timeout,
            };
            self.handle(&mut write, event);
        }
    }

    fn begin(&mut self) -> QuorumWrite {
        let OutgoingPart {
            batch, version, shard, epoch, meta_index, is_repeated, ref owners, ..
        } = self.part;
        let WriteRequirements { level, hint_copies, deadline, .. } = self.requirements;
        let plan = Plan {
            batch,
            version,
            shard,
            epoch,
            meta_index,
            level,
            hint_copies,
            deadline,
            is_repeated,
        };

        self.passes = owners.iter().map(|owner| self.core.breaker_pass(*owner)).collect();
        self.copy_spans = owners.iter().copied().map(copy_span).collect();
        let is_admitted = self.passes.iter().map(Option::is_some).collect();
        QuorumWrite::new(plan, owners, is_admitted, &*self.core, Instant::now())
    }

    /// Carries out the write's actions. Returns whether the write goes on.
    async fn carry_out(&mut self, write: &mut QuorumWrite) -> bool {
        while let Some(action) = write.poll_action() {
            match action {
                Action::Send(request) => self.send(request),
                Action::Mark { replica, holders, timeout } => self.mark(replica, holders, timeout),
                Action::Insist { replica } => {
                    let peer = self.core.pool.peer(self.part.owners[replica]);
                    self.passes[replica] = peer.map(|peer| peer.insist());
                }
                Action::Record { replica, step } => self.record(replica, step),
                Action::Failed { replica, failure, is_faulty } => {
                    if let Some(pass) = self.passes[replica].take().filter(|_| is_faulty) {
                        pass.failed();
                    }

                    let detail = Step::detail(&self.explain(&failure).facts);
                    let code = failure.code;
                    let may_be_stored = failure.may_be_stored;
                    self.record(replica, Step::Failed { code, may_be_stored, detail });
                }
                Action::Refused { replica, failure } => {
                    let detail = Step::detail(&self.explain(&failure).facts);
                    self.record(replica, Step::Refused { code: failure.code, detail });
                }
                Action::AwaitRedial(until) => {
                    Box::pin(self.core.wait_for_redial(until)).await;
                    self.handle(write, Event::Redialled);
                }
                Action::SettleVersion => self.handle(write, self.settle_version()),
                Action::Reply { copies, miss, needs_version } => {
                    self.reply(copies, miss, needs_version);
                }
                Action::Raise(version) => self.raise(version),
                Action::Redirect(Placement { epoch, meta_index, owners }) => {
                    metrics::counter!("quorate_client_rerouted_total").increment(1);
                    self.part.recorder.add(|| Step::Rerouted { index: meta_index });
                    self.repeat(OutgoingPart { epoch, meta_index, owners, ..self.part.clone() });
                }
                Action::Finish { is_loss } => {
                    if is_loss {
                        self.core.note_loss();
                    }
                    return false;
                }
            }
        }
        true
    }

    fn handle(&self, write: &mut QuorumWrite, event: Event) {
        write.handle(event, &*self.core, Instant::now());
        self.progress.publish(write.progress());
    }

    /// Starts a new attempt, which answers the caller instead of this one.
    fn repeat(&mut self, part: OutgoingPart) {
        let Some(caller) = self.caller.take() else { return };
        let part = OutgoingPart { is_repeated: true, ..part };
        Self::spawn(&self.core, part, self.requirements, Arc::clone(&self.reservation), caller);
    }

    /// Reports a step of a copy to everything that follows it: the circuit breaker, the backlog of
    /// slow owners, the metrics, the copy's span and the write's history.
    fn record(&mut self, replica: usize, step: Step) {
        let owner = self.part.owners[replica];
        match step {
            Step::Stored { .. } | Step::Refused { .. } => {
                if let Some(pass) = self.passes[replica].take() {
                    pass.worked();
                    self.backlog_entry.answered(owner);
                }
            }
            Step::Failed { .. } => self.backlog_entry.stop_waiting(owner),
            Step::LetGo => {
                self.passes[replica] = None;
                self.backlog_entry.stop_waiting(owner);
            }
            Step::NotNow { .. } => {
                metrics::counter!("quorate_client_copy_retries_total").increment(1);
            }
            Step::Abandoned => {
                metrics::counter!("quorate_client_copies_abandoned_total").increment(1);
            }
            _ => {}
        }

        if let Some(outcome) = outcome_of(&step) {
            self.copy_spans[replica].record("outcome", outcome);
            metrics::counter!("quorate_client_copies_total", "outcome" => outcome).increment(1);
        }
        if matches!(step, Step::Stored { .. } | Step::Marked { .. } | Step::Abandoned) {
            self.copy_spans[replica] = Span::none();
        }
        self.part.recorder.of(owner, || step);
    }
}

fn copy_span(owner: NodeId) -> Span {
    tracing::debug_span!("copy", %owner, outcome = Empty)
}

/// A copy's outcome in metrics and spans, or `None` if the step decides nothing.
const fn outcome_of(step: &Step) -> Option<&'static str> {
    match step {
        Step::Stored { buffered: false, .. } => Some("stored"),
        Step::Stored { buffered: true, .. } => Some("buffered"),
        Step::Failed { may_be_stored: false, .. } => Some("failed"),
        Step::Failed { may_be_stored: true, .. } => Some("lost"),
        Step::Refused { .. } => Some("refused"),
        Step::Hinted { .. } => Some("hinted"),
        Step::Marked { .. } => Some("marked"),
        _ => None,
    }
}

impl ClusterView for ClientCore {
    fn live(&self) -> Vec<NodeId> {
        self.live()
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.is_live(node)
    }

    fn rank(&self, node: NodeId) -> HealthRank {
        self.rank(node)
    }

    fn placement(&self, shard: ShardId) -> Option<Placement> {
        let map = self.topology.map();
        let shard = map.shard(shard)?.shard;
        Some(Placement { epoch: shard.epoch, meta_index: map.index, owners: shard.owners.clone() })
    }

    fn grace(&self) -> Duration {
        self.scaled_to_round_trip(self.config.transport.mute_after)
    }

    fn time_to_detect_death(&self, node: NodeId) -> Duration {
        let Some(connection) = self.connection(node) else { return Duration::ZERO };
        let usual = self.config.transport.mute_after;
        let idle = self.config.transport.idle_timeout;
        stretch(usual, connection.rtt()).min(idle.max(usual)) * 2
    }

    fn is_redialling(&self) -> bool {
        self.pool.redialled().now_or_never().is_none()
    }

    /// The time begins again when the process resumes from a suspension.
    fn is_overdue(&self, deadline: Instant, now: Instant) -> bool {
        now.saturating_duration_since(self.or_resumed(deadline)) >= self.config.abandon_after
    }

    fn is_closed(&self) -> bool {
        self.cancel.is_cancelled()
    }
}
