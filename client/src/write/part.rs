//! A quorum write of one part: sends the same encoded bytes to every owner of one shard, and counts
//! the acknowledgements.
//!
//! A collector task owns the part, and one task for each owner delivers that owner's copy. The
//! caller gets its answer as soon as the level is reached or has become impossible. The remaining
//! copies continue in the background. The hints for one owner are spread over the other owners.
//!
//! Invariants: nothing is sent if the level is known to be out of reach. Once anything was sent,
//! every owner's copy ends up stored, hinted or marked for repair, unless the client gives up on
//! all nodes, which it counts.
//!
//! After routing, the part's shard group may be truncated (ended early) or dropped, or get other
//! owners. Then:
//!
//! - If every owner refuses the part definitely, no node has it, and its rows may be routed again
//!   as new parts. This is the usual case. A truncation never moves a group's end before a point
//!   that any member has, so if one owner answers `OutOfGroup`, the others do too
//!   (`docs/spec/metadata.md`, section 12).
//! - If a node has the part, or may have it, the part stays in its shard, because rows in two
//!   shards would be read twice. The missing copies are marked for repair on the nodes that have
//!   the part.
//! - If a node may have the part and only the owners have changed, the same bytes go to the new
//!   owners ([`crate::write::redirect`]), and this attempt ends.

mod acknowledge;
mod after_answers;
mod standby;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;
use quorate_protocol::{
    code::{Class, Code},
    consistency::{Copy, Level, Tracker, Verdict},
    id::{BatchId, Epoch, MetaIndex, NodeId, ShardId, Version},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, field::Empty};

use self::standby::StandbyOwners;
use crate::{
    core::{
        ClientCore,
        backlog::BacklogEntry,
        versions::{ReportedVersions, WriteOrderTicket},
    },
    error::{Certainty, Explanation},
    history::{HistoryRecorder, Step},
    receipt::{CopyState, OwnerCopy, PartReceipt, copy_progress::ProgressPublisher},
    write::{
        budget::BudgetReservation,
        copy::{CopyTask, PiggybackedHint, ReplicaAdmission, ReplicaWriteEvent},
        covered::{CoveredPart, CoveredRowsCollector},
        hint_gate::HintGate,
        redirect::renewed,
        refused::{RefusedPart, RefusedRowsCollector},
    },
};
use quorate_transport::pool::Pass;

/// The encoded rows of one shard.
#[derive(Debug)]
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
    pub(crate) renewed: bool,
    /// Set once an owner has stored the part. From then on, no hint is its only copy.
    pub(crate) is_stored: AtomicBool,
    /// Whether hints may still be placed.
    pub(crate) hint_gate: HintGate,
    /// The rows that nodes have so far reported as covered by a deletion.
    pub(crate) coverage: CoveredRowsCollector,
    /// The rows that nodes have so far reported as the reason for refusing the part.
    pub(crate) refusals: RefusedRowsCollector,
    /// The versions of other writes that nodes have reported so far.
    pub(crate) reported: ReportedVersions,
    /// Records the part's steps if the caller asked for a step-by-step log of the write.
    pub(crate) recorder: HistoryRecorder,
}

impl OutgoingPart {
    /// Copies the part for another attempt, without this attempt's answers and its record of hints.
    pub(super) fn again(&self) -> Self {
        Self {
            owners: self.owners.clone(),
            bytes: self.bytes.clone(),
            renewed: true,
            is_stored: AtomicBool::new(false),
            hint_gate: HintGate::default(),
            coverage: CoveredRowsCollector::default(),
            refusals: RefusedRowsCollector::default(),
            reported: ReportedVersions::default(),
            recorder: self.recorder.clone(),
            ..*self
        }
    }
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
#[derive(Debug)]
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

/// The result of one part, which the collector sends to the waiting write.
#[derive(Debug)]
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
/// at the deadline. The share of the client's budget is held until the part's last copy has ended.
pub(crate) fn start(
    core: &Arc<ClientCore>,
    part: OutgoingPart,
    requirements: WriteRequirements,
    reservation: BudgetReservation,
    ticket: Option<Arc<WriteOrderTicket>>,
) -> oneshot::Receiver<PartResult> {
    let (answer, result) = oneshot::channel();
    begin(core, part, requirements, Arc::new(reservation), WaitingWrite { answer, ticket });
    result
}

fn begin(
    core: &Arc<ClientCore>,
    part: OutgoingPart,
    requirements: WriteRequirements,
    reservation: Arc<BudgetReservation>,
    caller: WaitingWrite,
) {
    let shard = part.shard;
    let rows = part.rows;
    let bytes = part.bytes.len();
    part.recorder.add(|| Step::Started { shard, rows, bytes });
    let task = AckCollector {
        core: Arc::clone(core),
        tracker: Tracker::new(requirements.level, part.owners.len(), hint_goal(core, requirements)),
        backlog_entry: core.backlog.enter(shard, reservation.bytes()),
        states: vec![CopyState::Outstanding; part.owners.len()],
        progress: ProgressPublisher::new(part.owners.len()),
        standby: None,
        hint_holders: BTreeSet::new(),
        locally_refusing: Vec::new(),
        by_hint: BTreeMap::new(),
        refusal: None,
        moved: None,
        outdated: false,
        refusal_deadline: None,
        without_hint_holder: BTreeSet::new(),
        has_met_full_queue: false,
        failure: None,
        decided: CancellationToken::new(),
        caller: Some(caller),
        span: tracing::debug_span!("part", %shard, rows, bytes, outcome = Empty),
        part: Arc::new(part),
        requirements,
        reservation,
    };

    let span = task.span.clone();
    // Box the future, because its state is large and spawning would copy it several times.
    core.tasks.spawn(Box::pin(task.run()).instrument(span));
}

/// The number of hint holders that level `any` needs: the configured number, or all live nodes if
/// there are fewer.
fn hint_goal(core: &ClientCore, requirements: WriteRequirements) -> usize {
    // A write has more parts in a larger cluster, so a part must not look at every node needlessly.
    if requirements.level != Level::Any {
        return requirements.hint_copies;
    }
    requirements.hint_copies.min(core.live().len()).max(1)
}

struct AckCollector {
    core: Arc<ClientCore>,
    part: Arc<OutgoingPart>,
    backlog_entry: BacklogEntry,
    requirements: WriteRequirements,
    tracker: Tracker,
    states: Vec<CopyState>,
    /// The progress of the copies, for receipts that were already returned.
    progress: ProgressPublisher,
    /// The owners that are asked only if the level turns out to depend on them.
    standby: Option<StandbyOwners>,
    /// Nodes that keep a hint of this part for any owner.
    hint_holders: BTreeSet<NodeId>,
    /// The indexes of owners that refused the part because of their own clock, limit or map. Other
    /// owners may have accepted it.
    locally_refusing: Vec<usize>,
    /// The owners that refused their copy but would accept it as a hint, by index. They refused
    /// because of their clock or the shard's epoch. A node skips both checks when it receives a
    /// hint.
    by_hint: BTreeMap<usize, Code>,
    /// Owners for whom no live node takes a hint at the moment.
    without_hint_holder: BTreeSet<usize>,
    has_met_full_queue: bool,
    failure: Option<(Code, Explanation)>,
    /// The code and text from an owner that refused the part because of its own clock, limit or
    /// map. This is reported as the reason if the part fails definitely.
    refusal: Option<(Code, Explanation)>,
    /// The newest map index at which an owner reported that the part's group has changed.
    moved: Option<MetaIndex>,
    /// Whether an owner has refused the part because the shard has other owners now.
    outdated: bool,
    /// The deadline for hearing whether the remaining owners refuse the part too, after one has
    /// refused. It is set if the reason for the refusal may be specific to one owner.
    refusal_deadline: Option<Instant>,
    /// Cancelled once the outcome is known, which stops the retries to owners that take no writes
    /// because their disks are unhealthy.
    decided: CancellationToken,
    /// The waiting write. It is `None` once it has its result, or another attempt has taken over.
    caller: Option<WaitingWrite>,
    span: Span,
    /// The part's share of the write budget, held until the last copy has ended.
    reservation: Arc<BudgetReservation>,
}

impl AckCollector {
    async fn run(mut self) {
        if self.part.renewed {
            // Wait for the first dials, because the client may never have connected to a new owner.
            let left = self.requirements.deadline.saturating_duration_since(Instant::now());
            self.core.first_dials(Instant::now() + left / 2).await;
        }

        let passes = self.core.breaker_passes(&self.part.owners, self.requirements.level);
        let up: Vec<bool> = passes.iter().map(Option::is_some).collect();
        if !self.can_reach_level(&up) {
            let down = up.iter().filter(|up| !**up).count();
            let detail = format!(
                "{down} of {} replicas of shard {} are down, consistency {}",
                up.len(),
                self.part.shard,
                self.requirements.level
            );
            // The owners may be up and refuse only this client.
            let detail = match self.core.refusal(&self.part.owners) {
                Some(why) => why.map_facts(|why| format!("shard {}: {why}", self.part.shard)),
                None => self.core.with_silent_nodes(detail.into()),
            };
            self.failure = Some((Code::Unavailable, detail));
            self.states.fill(CopyState::Refused);
            for owner in 0..self.states.len() {
                self.progress.note(owner, |copy| copy.refused = true);
            }
            let sent = self.part.renewed;
            return self.reply(if sent { Certainty::Indefinite } else { Certainty::Definite });
        }

        let mut events = self.spawn_copies(passes);
        while let Some(event) = self.next(&mut events).await {
            self.note(event);
            self.review_standby();
            self.decide();
            if self.is_decided() {
                self.standby = None;
                self.decided.cancel();
            }
        }

        // Every copy has ended without a verdict: the level is out of reach.
        if self.caller.is_some() {
            let certainty = self.certainty();
            self.reply(certainty);
        }
        if !self.part.hint_gate.closed() {
            self.hint_refusing_owners().await;
            self.mark_refusing_owners().await;
        }
    }

    /// Whether the level is reachable, given the nodes that are up before sending.
    fn can_reach_level(&self, up: &[bool]) -> bool {
        let up = up.iter().filter(|up| **up).count();
        match self.requirements.level {
            _ if self.part.owners.is_empty() => false,
            Level::Any => !self.core.live().is_empty(),
            level => up >= level.required(self.part.owners.len()),
        }
    }

    /// Spawns one task per owner. The hints for owners that are down are piggybacked on the copies
    /// for live owners. If no owner is up, they go to other live nodes in separate messages.
    fn spawn_copies(&mut self, passes: Vec<Option<Pass>>) -> mpsc::Receiver<ReplicaWriteEvent> {
        let owners = &self.part.owners;
        let (sender, events) = mpsc::channel(owners.len() * 4 + 4);

        let up: Vec<bool> = passes.iter().map(Option::is_some).collect();
        self.standby = self.find_standby(&up, &sender);
        let mut carriers: Vec<NodeId> =
            owners.iter().zip(&up).filter(|(_, up)| **up).map(|(owner, _)| *owner).collect();
        if carriers.is_empty() {
            carriers = self.core.holders(self.requirements.hint_copies);
        }

        let mut carried: Vec<(NodeId, Vec<PiggybackedHint>)> =
            carriers.iter().map(|node| (*node, Vec::new())).collect();
        let copies = self.requirements.hint_copies.min(carried.len());
        let mut waits: Vec<Vec<_>> = owners.iter().map(|_| Vec::new()).collect();
        let start = (self.part.batch.0 % carried.len().max(1) as u128) as usize;
        for (index, owner) in owners.iter().enumerate().filter(|(index, _)| !up[*index]) {
            // The part's random id picks the first holder, so that holders share the load.
            for step in 0..copies {
                let slot = (start + index + step) % carried.len();
                // Getting permission to place a hint always succeeds here. Hints are forbidden only
                // after the part has failed or another attempt has taken it over, and nothing has
                // been sent yet.
                let Some(under_way) = self.part.hint_gate.enter() else { continue };
                let (done, wait) = oneshot::channel();
                let piggybacked =
                    PiggybackedHint { target: *owner, done, under_way, why: Code::Unavailable };
                carried[slot].1.push(piggybacked);
                waits[index].push(wait);
            }
        }

        for (index, (owner, pass)) in owners.iter().zip(passes).enumerate() {
            let position = carried.iter().position(|(node, _)| node == owner);
            let piggybacked =
                position.map(|at| std::mem::take(&mut carried[at].1)).unwrap_or_default();
            let span = tracing::debug_span!("copy", %owner, outcome = Empty);
            let task = self.copy(index, sender.clone(), span.clone());
            let waits = std::mem::take(&mut waits[index]);
            let is_standby = self.standby.as_ref().is_some_and(|standby| standby.contains(index));
            let admission = match pass {
                Some(pass) => ReplicaAdmission::Admitted(pass),
                None if is_standby => ReplicaAdmission::Standby,
                None => ReplicaAdmission::Down,
            };
            self.core
                .tasks
                .spawn(Box::pin(task.run(admission, piggybacked, waits)).instrument(span));
        }

        for (node, piggybacked) in
            carried.into_iter().filter(|(_, piggybacked)| !piggybacked.is_empty())
        {
            let core = Arc::clone(&self.core);
            let part = Arc::clone(&self.part);
            let requirements = self.requirements;
            self.core.spawn_cold(async move {
                crate::write::copy::send_hints_only(core, part, requirements, node, piggybacked)
                    .await
            });
        }
        events
    }

    fn copy(&self, index: usize, events: mpsc::Sender<ReplicaWriteEvent>, span: Span) -> CopyTask {
        CopyTask {
            span,
            core: Arc::clone(&self.core),
            part: Arc::clone(&self.part),
            requirements: self.requirements,
            backlog_id: self.backlog_entry.id(),
            progress: self.progress.tracker(self.part.from, self.part.to),
            index,
            owner: self.part.owners[index],
            events,
            decided: self.decided.clone(),
        }
    }

    /// Waits for the next event. At the deadline, answers the caller with the current state and
    /// keeps waiting.
    async fn next(
        &mut self,
        events: &mut mpsc::Receiver<ReplicaWriteEvent>,
    ) -> Option<ReplicaWriteEvent> {
        if let Some(standby) = &self.standby {
            match timeout_at(standby.due, events.recv()).await {
                Ok(event) => return event,
                Err(_) => self.ask_standby(),
            }
        }

        if self.caller.is_some() {
            let until = self
                .refusal_deadline
                .unwrap_or(self.requirements.deadline)
                .min(self.requirements.deadline);
            match timeout_at(until, events.recv()).await {
                Ok(event) => return event,
                Err(_) => {
                    if self.failure.is_none() {
                        let detail = format!(
                            "{} of {} replicas answered in time, consistency {}",
                            self.tracker.stored(),
                            self.states.len(),
                            self.requirements.level
                        );
                        self.failure = Some((Code::DeadlineExceeded, detail.into()));
                    }
                    self.reply(Certainty::Indefinite);
                }
            }
        }
        events.recv().await
    }

    fn note(&mut self, event: ReplicaWriteEvent) {
        let owner = self.part.owners.get(event.owner()).copied();
        self.part.recorder.note(owner, || event.step());

        match event {
            ReplicaWriteEvent::Stored { owner, sequence, buffered } => {
                self.states[owner] = if buffered {
                    CopyState::Buffered { sequence }
                } else {
                    CopyState::Stored { sequence }
                };
                self.progress.note(owner, |copy| copy.held = true);
                self.tracker.copy(owner, Copy::Stored);
            }
            ReplicaWriteEvent::Failed { owner, sent, code, detail } => {
                let copy = if sent { Copy::Lost } else { Copy::Refused };
                self.tracker.copy(owner, copy);
                // An owner with an unhealthy disk answers `Io`, and is retried until the part is
                // decided, so its failure arrives last. That error must not overwrite the reason
                // why the other owners refused.
                if sent || code != Code::Io || self.failure.is_none() {
                    self.failure = Some((code, detail));
                }
            }
            ReplicaWriteEvent::Refused { owner, code, index, detail } => {
                self.states[owner] = CopyState::Refused;
                let takes_hint =
                    matches!(code, Code::ClockSkew | Code::FutureTime | Code::StaleEpoch);
                if takes_hint {
                    // The owner may still get a hint, so its copy is not recorded as refused yet.
                    self.by_hint.insert(owner, code);
                } else {
                    self.progress.note(owner, |copy| copy.refused = true);
                }

                self.tracker.copy(owner, Copy::Refused);
                self.without_hint_holder.insert(owner);
                if takes_hint || matches!(code, Code::SeriesLimit | Code::OutOfGroup) {
                    if !self.locally_refusing.contains(&owner) {
                        self.locally_refusing.push(owner);
                    }
                    self.refusal = Some((code, detail.clone()));
                }
                self.outdated |= matches!(code, Code::StaleEpoch | Code::NotOwner);
                if is_stale_route(code) && index > self.part.meta_index {
                    self.moved = self.moved.max(Some(index));
                }
                self.failure = Some((code, detail));
            }
            ReplicaWriteEvent::Hinted { owner, holder, sequence } => {
                if !self.states[owner].held() {
                    self.states[owner] = CopyState::Hinted { holder, sequence };
                }
                self.progress.note(owner, |copy| copy.hints.push((holder, sequence)));
                if self.hint_holders.insert(holder) {
                    self.tracker.hinted();
                }
                // Recompute the number of holders needed, because a node that has fallen silent can
                // no longer be one.
                self.tracker.hints_suffice(hint_goal(&self.core, self.requirements));
            }
            ReplicaWriteEvent::Marked { owner, holder } => {
                // If another node already keeps a hint, report the hint rather than the mark.
                if !matches!(self.states[owner], CopyState::Hinted { .. }) {
                    self.states[owner] = CopyState::Marked { holder };
                }
                self.progress.note(owner, |copy| copy.marked = Some(holder));
            }
            // The owner may still store the copy, but the level was reached without it.
            ReplicaWriteEvent::LetGo { owner } => {
                self.tracker.copy(owner, Copy::Lost);
            }
            ReplicaWriteEvent::NoHolder { owner, is_full } => {
                self.has_met_full_queue |= is_full;
                self.without_hint_holder.insert(owner);
            }
            ReplicaWriteEvent::Ended { owner } if self.by_hint.contains_key(&owner) => {}
            ReplicaWriteEvent::Ended { owner } => {
                self.progress.note(owner, |copy| copy.ended = true)
            }
        }

        if self.without_hint_holder.len() == self.states.len() {
            self.tracker.no_more_hints();
        }
    }

    fn decide(&mut self) {
        match self.tracker.verdict() {
            // The shard's owners have changed. The nodes that have not answered may no longer be
            // owners, so send the part to the new owners instead of waiting.
            Verdict::Waiting if self.outdated && !self.tracker.may_be_definite() => {
                self.redirect_to_new_owners();
            }
            Verdict::Waiting => {}
            Verdict::Reached => {
                self.failure = None;
                self.reply(Certainty::Definite);
            }
            Verdict::Impossible => {
                let certainty = self.certainty();
                // The level is out of reach, but some owners have not answered. They will probably
                // refuse for the same reason, so wait briefly. If all refuse, the caller can be
                // told that the part is definitely not stored.
                let differ = !self.locally_refusing.is_empty() || self.moved.is_some();
                if certainty == Certainty::Indefinite && differ && self.tracker.may_be_definite() {
                    let grace =
                        self.core.scaled_to_round_trip(self.core.config.transport.mute_after);
                    self.refusal_deadline.get_or_insert_with(|| Instant::now() + grace);
                    return;
                }
                self.reply(certainty);
            }
        }
    }

    /// Whether no further answer can change the result. That includes the case in which all owners
    /// but one have refused the part permanently, because the last owner is then assumed to refuse
    /// too.
    fn is_decided(&self) -> bool {
        let refused =
            self.states.iter().filter(|state| matches!(state, CopyState::Refused)).count();
        self.caller.is_none()
            || self.tracker.verdict() != Verdict::Waiting
            || (refused > 0 && refused + 1 >= self.states.len())
    }

    fn certainty(&self) -> Certainty {
        let definite = !self.part.renewed && self.tracker.definite() && self.part.hint_gate.close();
        if definite { Certainty::Definite } else { Certainty::Indefinite }
    }

    /// Sends the part to the shard's new owners if it was refused because the owners have changed.
    /// The new attempt then answers the caller.
    fn redirect_to_new_owners(&mut self) -> bool {
        if !self.outdated || self.caller.is_none() || Instant::now() >= self.requirements.deadline {
            return false;
        }
        let Some(part) = renewed(&self.part, &self.core.topology.map()) else { return false };
        let Some(caller) = self.caller.take() else { return false };
        metrics::counter!("quorate_client_rerouted_total").increment(1);
        part.recorder.add(|| Step::Rerouted { index: part.meta_index });
        self.part.hint_gate.hand_over();
        begin(&self.core, part, self.requirements, Arc::clone(&self.reservation), caller);
        true
    }

    /// Answers the caller, once.
    fn reply(&mut self, certainty: Certainty) {
        let reached = self.tracker.verdict() == Verdict::Reached;
        if !reached && certainty == Certainty::Indefinite && self.redirect_to_new_owners() {
            return;
        }
        let Some(caller) = self.caller.take() else { return };

        let version = self.part.version;
        let covered = self.part.coverage.take(&self.part.bytes);
        let mut needs_version = false;
        if reached {
            self.backlog_entry.reached();
            let wanted = self.final_version(&caller);
            needs_version = wanted > version;
            if needs_version
                && covered.is_none()
                && let Some(part) = self.with_version(wanted)
            {
                return self.send_with_version(part, caller);
            }
        } else if let Some(ticket) = caller.ticket.as_ref().filter(|_| covered.is_some()) {
            ticket.note_covered_rows();
        }

        let failure = (!reached).then(|| {
            let of_all = self.refusal.take().filter(|_| certainty == Certainty::Definite);
            let failure = of_all.or_else(|| self.failure.clone());
            let (code, mut detail) = failure.unwrap_or((Code::Unavailable, Explanation::default()));
            if self.requirements.level == Level::Any
                && code == Code::Unavailable
                && self.has_met_full_queue
            {
                detail = detail.map_facts(|facts| {
                    format!("{facts}, and the hint queues of the other nodes are full")
                });
            }
            let moved = self.moved.filter(|_| certainty == Certainty::Definite);
            let refused = self.part.refused(code, self.requirements.level);
            PartFailure { code, certainty, detail, moved, refused }
        });

        self.part.recorder.add(|| match &failure {
            None => Step::Reached,
            Some(failure) => Step::Missed { code: failure.code, certainty: failure.certainty },
        });
        self.span.record("outcome", if reached { "reached" } else { "missed" });

        let copies = self.part.owners.iter().zip(&self.states);
        let receipt = PartReceipt {
            batch: self.part.batch,
            shard: self.part.shard,
            rows: self.part.rows,
            reached,
            copies: copies
                .map(|(owner, state)| OwnerCopy { owner: *owner, state: *state })
                .collect(),
            tracker: self.progress.tracker(self.part.from, self.part.to),
            resend: None,
        };
        self.answer(caller, PartResult { receipt, failure, covered, version, needs_version });
    }
}

/// Whether a refusal means that the part was routed by an outdated map.
const fn is_stale_route(code: Code) -> bool {
    matches!(code, Code::OutOfGroup | Code::ShardGone | Code::StaleEpoch | Code::NotOwner)
}

/// Whether a refusal is about the request itself, so that no node will ever take it.
pub(crate) fn hopeless(code: Code) -> bool {
    code.class() == Class::Never
}
