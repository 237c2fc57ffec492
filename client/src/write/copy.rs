//! Delivers one owner's copy of one part, and falls back to hinted handoff. The task that counts
//! the part's acknowledgements (its *collector*) starts one such task for each owner.
//!
//! Invariant: the task runs until the copy is stored, kept as a hint, marked for repair or refused.
//! The owner's state decides which:
//!
//! - An owner without a live connection gets a hint at once. Any live node may keep that hint. If a
//!   node has no space for the hint, and another owner has stored the part, the client leaves a
//!   repair mark instead, and does not upload the hint again. A mark counts towards no level.
//! - A busy or slow owner gets a repair mark instead, because hints would amplify an overload. The
//!   client waits for a slow owner until the deadline. Once the level is reached, it stops earlier
//!   if other writes need the memory or the client is closed ([`crate::core::backlog`]).
//! - An owner that has *withdrawn* (stopped taking writes because its disk is unhealthy) is asked
//!   again for as long as the level depends on it, and then gets a hint. Its refusals open no
//!   circuit breaker.

use std::{sync::Arc, time::Duration};

use quorate_protocol::{
    code::{Class, Code},
    cold::ColdSort,
    id::{MetaIndex, NodeId, Sequence},
    message::{Answer, Written},
};
use quorate_transport::{backoff::Backoff, patience::stretch};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::Span;

use self::message::{WriteMessageRefusal, write};
pub(crate) use self::{
    event::ReplicaWriteEvent,
    message::{mark, refusal_detail, send_hints_only},
};
use crate::{
    core::ClientCore,
    history::Step,
    receipt::copy_progress::CopyTracker,
    write::{
        hint_gate::HintInFlight,
        part::{OutgoingPart, WriteRequirements, hopeless},
    },
};
use quorate_transport::pool::Pass;

mod event;
mod message;

/// Delay before a retry if the node's answer suggested none.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// The first and the longest pause before retrying an owner that has stopped taking writes because
/// its disk is unhealthy. Each attempt sends the whole part.
const WITHDRAWN_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_WITHDRAWN_PAUSE: Duration = Duration::from_secs(1);

/// A node's final answer to a hint.
#[derive(Debug)]
pub(crate) enum HintPlacement {
    Kept {
        holder: NodeId,
        sequence: Sequence,
    },
    NoSpace(FullNode),
    /// The node has refused the part itself, not just the hint. `index` is the index of the node's
    /// map.
    Refused {
        code: Code,
        index: MetaIndex,
    },
}

/// A node that has no space for a hint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FullNode {
    node: NodeId,
    /// Whether the node has stored its own copy from the same message. The shared record of the
    /// copies' progress may not show that yet.
    has_stored: bool,
}

/// A hint for the node `target` that is piggybacked on a message to another node, the carrier.
/// `done` receives the carrier's answer. If the carrier does not take the hint and another node
/// should be tried, `done` is dropped without an answer.
#[derive(Debug)]
pub(crate) struct PiggybackedHint {
    pub(crate) target: NodeId,
    pub(crate) done: oneshot::Sender<HintPlacement>,
    pub(crate) under_way: HintInFlight,
    /// Why the owner needs a hint. This is recorded in the write's optional step-by-step log.
    pub(crate) why: Code,
}

pub(crate) struct CopyTask {
    pub(crate) core: Arc<ClientCore>,
    pub(crate) part: Arc<OutgoingPart>,
    pub(crate) requirements: WriteRequirements,
    /// The part's id in the client's `SlowReplicaBacklog`, which decides when to stop waiting for
    /// slow owners.
    pub(crate) backlog_id: u64,
    /// The progress of all copies of the part.
    pub(crate) progress: CopyTracker,
    pub(crate) index: usize,
    pub(crate) owner: NodeId,
    pub(crate) events: mpsc::Sender<ReplicaWriteEvent>,
    /// Cancelled once the part's outcome no longer depends on any copy.
    pub(crate) decided: CancellationToken,
    /// The tracing span that records the outcome of the copy.
    pub(crate) span: Span,
}

/// Whether an owner is sent its copy at once.
pub(crate) enum ReplicaAdmission {
    /// The owner's circuit breaker admits the copy.
    Admitted(Pass),
    /// The owner gets a hint, and the collector may still ask it if the level depends on it.
    Standby,
    /// The owner gets a hint, and does not count towards the level.
    Down,
}

/// How an attempt to store on the owner ended.
enum ReplicaWriteOutcome {
    /// The copy was stored, or refused permanently.
    Ended,
    /// The owner is down or cannot store at present, so the copy needs a hint.
    Down(Code),
    /// The owner is alive but did not store the copy in time, so the copy needs a repair mark.
    Slow(Code),
}

impl CopyTask {
    /// Delivers the copy, or falls back to a hint or a repair mark. `piggybacked` has the hints
    /// for other owners that travel with this copy. `waits` receives the results of the hints for
    /// this owner that are piggybacked on other copies.
    pub(crate) async fn run(
        self,
        admission: ReplicaAdmission,
        piggybacked: Vec<PiggybackedHint>,
        waits: Vec<oneshot::Receiver<HintPlacement>>,
    ) {
        self.store_or_fall_back(admission, piggybacked, waits).await;
        self.send(ReplicaWriteEvent::Ended { owner: self.index }).await;
    }

    /// Places hints for an owner that has refused the direct copy.
    pub(crate) async fn hint_refused(self, why: Code) {
        self.hint(Vec::new(), why).await;
    }

    /// Sends the copy to an owner that was on standby. Its first task places the hint, so this one
    /// needs no fallback.
    pub(crate) async fn store_after_standby(self) {
        match self.core.pool.peer(self.owner) {
            Some(peer) => {
                self.wait_for_owner(peer.insist(), Vec::new()).await;
            }
            None => self.report_down().await,
        }
    }

    async fn report_down(&self) {
        let detail = format!("node {} is down", self.core.name_of(self.owner)).into();
        let code = Code::Unavailable;
        self.send(ReplicaWriteEvent::Failed { owner: self.index, sent: false, code, detail }).await;
    }

    async fn store_or_fall_back(
        &self,
        admission: ReplicaAdmission,
        piggybacked: Vec<PiggybackedHint>,
        waits: Vec<oneshot::Receiver<HintPlacement>>,
    ) {
        let mut why = Code::Unavailable;
        match admission {
            ReplicaAdmission::Admitted(pass) => {
                match self.wait_for_owner(pass, piggybacked).await {
                    ReplicaWriteOutcome::Ended => return,
                    ReplicaWriteOutcome::Slow(why) => return self.mark(why).await,
                    ReplicaWriteOutcome::Down(code) => why = code,
                }
            }
            ReplicaAdmission::Standby => {}
            ReplicaAdmission::Down => self.report_down().await,
        }

        let mut holders = Vec::new();
        let mut refused = None;
        let mut full = None;
        for wait in waits {
            match wait.await {
                Ok(HintPlacement::Kept { holder, sequence }) => {
                    holders.push(holder);
                    self.send(ReplicaWriteEvent::Hinted { owner: self.index, holder, sequence })
                        .await;
                }
                Ok(HintPlacement::NoSpace(node)) => full = Some(node),
                Ok(HintPlacement::Refused {
                    code: Code::GroupClosing | Code::ClockSkew, ..
                })
                | Err(_) => {}
                Ok(HintPlacement::Refused { code, index }) => refused = Some((code, index)),
            }
        }

        if let Some((code, index)) = refused.filter(|_| holders.is_empty()) {
            return self.refused(code, index).await;
        }
        if let Some(full) = full
            && self.mark_instead_of_hint(full).await
        {
            return;
        }
        self.hint(holders, why).await;
    }

    /// Sends the copy with [`Self::store`], and returns how the attempt ended. It stops waiting for
    /// the owner early if other writes need the copy's share of the memory budget.
    async fn wait_for_owner(
        &self,
        pass: Pass,
        mut piggybacked: Vec<PiggybackedHint>,
    ) -> ReplicaWriteOutcome {
        let waiting = self.core.backlog.wait(self.backlog_id, self.owner);
        let attempt = tokio::select! {
            biased;
            attempt = self.store(Some(pass), &mut piggybacked, self.requirements) => Some(attempt),
            () = waiting.let_go() => None,
        };
        match attempt {
            Some(ReplicaWriteOutcome::Ended) => {
                waiting.answered();
                ReplicaWriteOutcome::Ended
            }
            Some(other) => other,
            None => {
                // The abandoned message may also have carried hints for other owners. Record that
                // those hints may be on disk, and then drop them, so that the tasks of those owners
                // try another node.
                for piggybacked in piggybacked.iter() {
                    piggybacked.under_way.placed();
                }
                drop(piggybacked);
                self.send(ReplicaWriteEvent::LetGo { owner: self.index }).await;
                ReplicaWriteOutcome::Slow(Code::Busy)
            }
        }
    }

    /// Sends the copy, and retries while the owner answers with a temporary refusal, until the
    /// deadline of `requirements`.
    async fn store(
        &self,
        pass: Option<Pass>,
        piggybacked: &mut Vec<PiggybackedHint>,
        requirements: WriteRequirements,
    ) -> ReplicaWriteOutcome {
        let mut pauses = Backoff::new(WITHDRAWN_PAUSE, LONGEST_WITHDRAWN_PAUSE);
        loop {
            let error = match write(
                &self.core,
                &self.part,
                self.extended_deadline(requirements),
                self.owner,
                true,
                piggybacked,
            )
            .await
            {
                Ok(Written {
                    copy: Some(Answer { error: None, sequence, .. }), buffered, ..
                }) => {
                    let owner = self.index;
                    self.part.hint_gate.keep_open();
                    if let Some(pass) = pass {
                        pass.worked();
                    }
                    self.send(ReplicaWriteEvent::Stored { owner, sequence, buffered }).await;
                    return ReplicaWriteOutcome::Ended;
                }
                Ok(Written { copy: Some(answer), meta_index, .. }) => WriteMessageRefusal {
                    code: answer.error.unwrap_or(Code::Internal),
                    retry_after: Duration::from_millis(answer.retry_after_ms.into()),
                    // After a failed sync the record may still be on disk, and an unknown code
                    // from a newer node may mean anything.
                    sent: matches!(
                        answer.error,
                        Some(Code::Io | Code::Internal | Code::Unknown(_))
                    ),
                    index: meta_index,
                    detail: refusal_detail(
                        &format!("node {}", self.core.name_of(self.owner)),
                        answer.error,
                    ),
                },
                Ok(Written { copy: None, .. }) => {
                    WriteMessageRefusal::internal(&self.core.name_of(self.owner))
                }
                Err(refusal) => refusal,
            };

            if error.sent {
                self.part.hint_gate.keep_open();
            }
            self.core.note_failure(self.owner, error.code);
            let is_over = match error.code {
                Code::NotOwner => self.is_owner_gone(),
                Code::StaleEpoch => self.has_other_epoch(),
                code => hopeless(code),
            };

            if is_over {
                // Drop the hints that travelled with this copy before reporting the refusal. While
                // they count as in flight, the part's failure could not be reported as definite.
                piggybacked.clear();
                if let Some(pass) = pass {
                    pass.worked();
                }
                self.send(ReplicaWriteEvent::Refused {
                    owner: self.index,
                    code: error.code,
                    index: error.index,
                    detail: error.detail,
                })
                .await;
                return ReplicaWriteOutcome::Ended;
            }

            let again =
                !error.sent && matches!(error.code.class(), Class::Retry | Class::RefreshMeta);
            let pause = error.retry_after.max(RETRY_PAUSE);
            if again && Instant::now() + pause < requirements.deadline {
                metrics::counter!("quorate_client_copy_retries_total").increment(1);
                self.part.recorder.of(self.owner, || Step::NotNow { code: error.code, pause });
                sleep(pause).await;
                continue;
            }

            piggybacked.clear();
            // An `Io` error for a part that was not written means that the node has stopped taking
            // writes because its disk is unhealthy. The node may be back at any moment.
            let is_withdrawn = error.code == Code::Io && !error.sent;
            if is_withdrawn {
                self.core.doubt(self.owner);
                let pause = pauses.step().max(error.retry_after);
                if Instant::now() + pause < requirements.deadline
                    && timeout(pause, self.decided.cancelled()).await.is_err()
                {
                    metrics::counter!("quorate_client_copy_retries_total").increment(1);
                    self.part.recorder.of(self.owner, || Step::NotNow { code: error.code, pause });
                    continue;
                }
            }

            self.core.disk_refusals.note(self.owner, error.code);
            if cannot_store(error.code)
                && !is_withdrawn
                && let Some(pass) = pass
            {
                pass.failed();
            }
            let slow = again || error.code == Code::DeadlineExceeded;
            self.send(ReplicaWriteEvent::Failed {
                owner: self.index,
                sent: error.sent,
                code: error.code,
                detail: error.detail,
            })
            .await;
            return if slow {
                ReplicaWriteOutcome::Slow(error.code)
            } else {
                ReplicaWriteOutcome::Down(error.code)
            };
        }
    }

    /// Places hints until enough holders have one. If the owner comes back meanwhile, sends the
    /// copy to the owner instead.
    async fn hint(&self, mut holders: Vec<NodeId>, why: Code) {
        let mut backoff = Backoff::new(RETRY_PAUSE, Duration::from_secs(1));
        loop {
            self.core.wait_for_redial(self.background_goal().deadline).await;
            let candidates = self.hint_candidates(&holders);
            let wanted = self.requirements.hint_copies.saturating_sub(holders.len());
            if wanted == 0 || (candidates.is_empty() && !holders.is_empty()) {
                return;
            }

            let mut placed = false;
            let mut closing = false;
            let mut is_full = false;
            let mut too_early = None;
            // The first candidates may be full, so keep asking until there are enough holders.
            for node in candidates {
                if holders.len() >= self.requirements.hint_copies || self.core.cancel.is_cancelled()
                {
                    break;
                }

                let Some(under_way) = self.part.hint_gate.enter() else { return };
                let (done, wait) = oneshot::channel();
                let mut piggybacked =
                    vec![PiggybackedHint { target: self.owner, done, under_way, why }];
                let _ = write(
                    &self.core,
                    &self.part,
                    self.background_goal(),
                    node,
                    false,
                    &mut piggybacked,
                )
                .await;
                drop(piggybacked);

                match wait.await {
                    Ok(HintPlacement::Kept { holder, sequence }) => {
                        holders.push(holder);
                        placed = true;
                        self.send(ReplicaWriteEvent::Hinted {
                            owner: self.index,
                            holder,
                            sequence,
                        })
                        .await;
                    }
                    Ok(HintPlacement::NoSpace(full)) => {
                        if self.mark_instead_of_hint(full).await {
                            return;
                        }
                        is_full = true;
                    }
                    // The shard group is being ended early, and its new end time is not agreed yet.
                    // Retry, because it will soon be known whether the part still belongs to the
                    // group.
                    Ok(HintPlacement::Refused { code: Code::GroupClosing, .. }) => closing = true,
                    // This node finds the part's version too far in the future. But its own clock
                    // may be wrong, so try the other nodes.
                    Ok(HintPlacement::Refused { code: Code::ClockSkew, index }) => {
                        too_early = Some(index)
                    }
                    Ok(HintPlacement::Refused { code, index }) if holders.is_empty() => {
                        return self.refused(code, index).await;
                    }
                    Ok(HintPlacement::Refused { .. }) => return,
                    Err(_) => {}
                }
            }

            if placed {
                continue;
            }
            match too_early {
                Some(index) if holders.is_empty() => {
                    return self.refused(Code::ClockSkew, index).await;
                }
                Some(_) => return,
                None => {}
            }

            if !closing {
                self.send(ReplicaWriteEvent::NoHolder { owner: self.index, is_full }).await;
            }
            if self.part.hint_gate.closed() || self.is_owner_gone() {
                return;
            }
            if self.is_overdue() || self.core.cancel.is_cancelled() {
                return self.abandon();
            }

            sleep(backoff.step()).await;
            // This attempt may store the part. Count it as a hint in flight, so that the write is
            // not reported as definitely failed meanwhile.
            let Some(_under_way) = self.part.hint_gate.enter() else { return };
            if self.core.is_live(self.owner)
                && matches!(
                    self.store(None, &mut Vec::new(), self.background_goal()).await,
                    ReplicaWriteOutcome::Ended
                )
            {
                return;
            }
        }
    }

    /// Whether no node has taken the copy for `abandon_after`. The timer restarts when the process
    /// resumes from a suspension.
    fn is_overdue(&self) -> bool {
        self.core.or_resumed(self.requirements.deadline).elapsed() >= self.core.config.abandon_after
    }

    fn abandon(&self) {
        metrics::counter!("quorate_client_copies_abandoned_total").increment(1);
        self.part.recorder.of(self.owner, || Step::Abandoned);
        // Report a loss only if some owner has the part. Otherwise the write has failed, and its
        // caller already knows.
        if (0..self.part.owners.len()).any(|owner| self.progress.copy(owner).0.held) {
            self.core.note_loss();
        }
    }

    /// Whether the newest map no longer lists this node as an owner. The other owners then have the
    /// rows.
    fn is_owner_gone(&self) -> bool {
        let map = self.core.topology.map();
        let found = map.shard(self.part.shard);
        found.is_some_and(|found| !found.shard.owners.contains(&self.owner))
    }

    /// Whether the shard's owners have changed since the part was made, or the shard is gone.
    fn has_other_epoch(&self) -> bool {
        let map = self.core.topology.map();
        let found = map.shard(self.part.shard);
        found.is_none_or(|found| found.shard.epoch != self.part.epoch)
    }

    /// Reports that no node will take a hint for this owner. There are three possible reasons: the
    /// shard was dropped, its group was ended early, or another owner refused the part because of
    /// the limit on series, which a hint must not bypass.
    async fn refused(&self, code: Code, index: MetaIndex) {
        let detail = refusal_detail(&format!("shard {}", self.part.shard), Some(code));
        self.send(ReplicaWriteEvent::Refused { owner: self.index, code, index, detail }).await;
    }

    /// Leaves a repair mark for this owner on a co-owner. Falls back to a hint if no co-owner takes
    /// the mark.
    async fn mark(&self, why: Code) {
        if self.part.hint_gate.closed() {
            return;
        }
        let part = &self.part;
        let others = part.owners.iter().copied().enumerate().filter(|(at, _)| *at != self.index);
        let mut others: Vec<(usize, NodeId)> = others.collect();
        // Prefer co-owners that have the part, because repair reads it from the holder of the mark.
        others.cold_sort_by_key(|(at, _)| !self.progress.copy(*at).0.held);
        let others: Vec<NodeId> = others.into_iter().map(|(_, node)| node).collect();
        if let Some(holder) = mark(&self.core, part, self.owner, &others).await {
            return self.send(ReplicaWriteEvent::Marked { owner: self.index, holder }).await;
        }
        self.hint(Vec::new(), why).await;
    }

    /// Leaves a repair mark on another owner after a node had no space for the hint, and returns
    /// whether that succeeded. Retrying the hint would only tie up the memory budget, because a
    /// hint queue stays full while its target is down. The owner that gets the mark must have
    /// stored the part, because repair reads the part from there.
    async fn mark_instead_of_hint(&self, full: FullNode) -> bool {
        if self.part.hint_gate.closed() {
            return false;
        }
        // Try the node with the full hint queue first. When it refused the hint, it stored a repair
        // mark for the same time range itself, so it can answer without another sync.
        let mut sources: Vec<NodeId> = Vec::new();
        if full.has_stored {
            sources.push(full.node);
        }
        for (at, owner) in self.part.owners.iter().enumerate() {
            if self.progress.copy(at).0.held && !sources.contains(owner) {
                sources.push(*owner);
            }
        }
        if sources.is_empty() {
            return false;
        }
        let Some(holder) = mark(&self.core, &self.part, self.owner, &sources).await else {
            return false;
        };
        self.send(ReplicaWriteEvent::Marked { owner: self.index, holder }).await;
        true
    }

    /// Live nodes that may keep a hint. Healthy nodes come first, and among equals co-owners come
    /// first.
    fn hint_candidates(&self, not: &[NodeId]) -> Vec<NodeId> {
        let mut live = self.core.live();
        live.retain(|node| *node != self.owner && !not.contains(node));
        let owns = |node: &NodeId| self.part.owners.contains(node);
        live.sort_by_cached_key(|node| (self.core.rank(*node), !owns(node), *node));
        live
    }

    /// Extends the deadline of one attempt until the transport has had time to detect a dead
    /// connection. A dead owner then gets a hint, and is not mistaken for a slow owner, which gets
    /// a repair mark. The write's caller does not wait for the extra time.
    fn extended_deadline(&self, requirements: WriteRequirements) -> WriteRequirements {
        let rtt =
            self.core.connection(self.owner).map(|connection| connection.rtt()).unwrap_or_default();
        let usual = self.core.config.transport.mute_after;
        let idle = self.core.config.transport.idle_timeout;
        let known = Instant::now() + stretch(usual, rtt).min(idle.max(usual)) * 2;
        WriteRequirements { deadline: requirements.deadline.max(known), ..requirements }
    }

    /// Returns the goal with a deadline at least five seconds from now, for work that continues
    /// after the caller's deadline.
    fn background_goal(&self) -> WriteRequirements {
        WriteRequirements {
            deadline: self.requirements.deadline.max(Instant::now() + Duration::from_secs(5)),
            ..self.requirements
        }
    }

    async fn send(&self, event: ReplicaWriteEvent) {
        if let Some(outcome) = event.outcome() {
            self.span.record("outcome", outcome);
            metrics::counter!("quorate_client_copies_total", "outcome" => outcome).increment(1);
        }
        // The send cannot fail in normal operation, because the part's task receives events until
        // the last sender is gone.
        let _ = self.events.send(event).await;
    }
}

/// Whether this error means that the node cannot store any write.
const fn cannot_store(code: Code) -> bool {
    matches!(code, Code::Poisoned | Code::DiskFull | Code::Io | Code::Internal)
}
