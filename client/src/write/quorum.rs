//! The quorum write of one part, as a state machine. It sends the same bytes to every owner of a
//! shard, answers the caller as soon as the consistency level is reached or out of reach, and then
//! goes on until the copy of every owner has ended.
//!
//! As in `quinn-proto`, the machine has no runtime, socket, lock or clock. It takes an [`Event`]
//! and the time, and returns [`Action`]s, which [`super::part`] carries out. Each replica is in one
//! [`State`]:
//!
//! ```text
//!                 ┌─────────────────┐
//!                 │ Busy, Withdrawn │
//!                 └───▲─────────┬───┘
//!             not now │         │ after a pause
//!                 ┌───┴─────────▼───┐ stored
//! owner is up ───►│                 ├───────────────────────────────────────────────► Stored
//!                 │     Sending     │ refused ┌───────────┐ no owner has the part
//!        ┌───────►│                 ├────────►│ Objecting ├─────────────────────────► Refused
//!        │        └───┬─────────┬───┘         └─┬───────┬─┘                             ▲
//!        │ owner      │ slow    │ down    clock │       │ limit    ┌──────────────────┐ │
//!        │ is back    │         │      or epoch │       └─────────►│ MarkingObjection ├─┘
//!        │       ┌────▼────┐    │               │                  └──────────────────┘
//!        │       │ Marking ├────│───────────────│───────────────────────────────────► Marked
//!        │       └─▲─────┬─┘    │               │
//!        │   queue │     │ no   │               │
//!        │ is full │     │ mark │               │
//!   ┌────┴─────┐ ┌─┴─────▼──────▼───────────────▼─┐ enough nodes keep a hint
//!   │ NoHolder │◄┤                                ├─────────────────────────────────► Hinted
//!   │          ├►│            Hinting             │ no node has, for `abandon_after`
//!   └──────────┘ │                                ├─────────────────────────────────► GivenUp
//! owner is down ►└────────────────────────────────┘
//! ```
//!
//! - A *hint* is a copy that another node keeps and delivers later (hinted handoff). The first
//!   hints for an owner that is down travel with the copies of the others.
//! - A *repair mark* only records that an owner lacks a time range. A slow owner gets a mark,
//!   because hints would amplify an overload. A mark counts towards no level.
//! - An owner *objects* if it refuses because of its own clock, limit or map. It still needs the
//!   part if another owner stores it. Other refusals end the copy at once. The refusal of a hint
//!   counts as the refusal of its owner's copy.
//! - An owner that is connected, but held back by its circuit breaker, is on *standby*. It gets a
//!   hint, and is sent its copy too if the level turns out to depend on it. At the level `any`, so
//!   is an owner that has withdrawn.
//!
//! Invariants, which `quorum/tests.rs` checks for every order of answers:
//!
//! - The caller is answered once. Success means that the level was reached with the part's final
//!   version. If enough nodes store the part in time, the write succeeds.
//! - A definite failure means that no node has the part, or ever will. A part that every owner
//!   refuses within a short grace fails definitely.
//! - Nothing is sent if the level is known to be out of reach. Otherwise every copy ends in a state
//!   on the right, unless its node has left the shard, the part has failed definitely, or another
//!   attempt has taken it over.
//! - Copies count only for the owners of one map. If the owners change and a node may have the
//!   part, a new attempt sends the same bytes to the new owners. The rows are routed again only
//!   after a definite failure, because rows in two shards would be read twice.

mod interface;
mod replica;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, mem, time::Duration};

use quorate_protocol::{
    code::{
        Code,
        reaction::{CopyAction, Reaction},
    },
    consistency::{Copy, Level, Tracker, Verdict},
    id::{MetaIndex, NodeId, Version},
};
use tokio::time::Instant;

pub(super) use self::interface::{
    Action, Cause, ClusterView, Event, Failure, HintOutcome, Miss, Placement, Plan, Request, Stored,
};
use self::replica::{Delivery, HintRound, Replica, State};
use crate::{
    core::HealthRank, error::Certainty, history::Step, receipt::copy_progress::ReplicaWriteProgress,
};

/// The shortest pause before a copy or a hint is offered again.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// The least time for a request that is not bound by the caller's deadline.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// One attempt to store a part on the owners of its shard.
#[derive(Clone, Debug)]
pub(super) struct QuorumWrite {
    plan: Plan,
    /// One entry for each owner. Events and actions name a replica by its index here.
    replicas: Vec<Replica>,
    /// Counts the answers towards the level.
    tracker: Tracker,
    caller: Caller,
    /// Whether a node has stored a copy or a hint, or may have.
    may_exist: bool,
    /// When the owners on standby are asked at the latest, because another owner may hang instead
    /// of failing.
    standby_until: Instant,
    has_hinted_objectors: bool,
    /// Whether a copy was given up that has no hint.
    has_dropped_copy: bool,
    /// At the level `any`, the nodes whose answers show that they can keep no hint. They count as
    /// down, so that a sick node costs no more than a dead one.
    failed_holders: Vec<NodeId>,
    /// The event that waits for [`Event::Redialled`].
    postponed: Option<Event>,
    reasons: Reasons,
    now: Instant,
    actions: VecDeque<Action>,
}

/// What the caller has been told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Caller {
    /// The caller waits, at most until this time.
    Waiting(Instant),
    /// The level is reached, and the write waits for [`Event::VersionSettled`].
    Settling,
    /// The caller has its answer, and the remaining copies go on.
    Answered,
    /// The part has failed definitely, or another attempt has taken it over. No further hint or
    /// mark may be placed.
    Gone,
}

/// What the answers so far say about a failure of the part.
#[derive(Clone, Debug, Default)]
struct Reasons {
    last: Option<Failure>,
    /// The refusal that explains a definite failure: the last one that may be specific to one
    /// owner, or else the first that is not about the route.
    refusal: Option<Failure>,
    /// The newest map index at which a node has reported that the part's shard or group changed.
    moved: Option<MetaIndex>,
    /// Whether an owner has refused the part because the shard has other owners now.
    are_owners_outdated: bool,
    has_met_full_queue: bool,
}

impl QuorumWrite {
    /// Begins the write. `is_admitted` tells for each owner whether it is connected, and its
    /// circuit breaker lets the copy pass.
    pub(super) fn new(
        plan: Plan,
        owners: &[NodeId],
        mut is_admitted: Vec<bool>,
        cluster: &dyn ClusterView,
        now: Instant,
    ) -> Self {
        let mut write = Self {
            replicas: owners.iter().copied().map(Replica::new).collect(),
            tracker: Tracker::new(plan.level, owners.len(), holders_needed(&plan, cluster)),
            caller: Caller::Waiting(plan.deadline),
            may_exist: plan.is_repeated,
            standby_until: halfway(now, plan.deadline),
            has_hinted_objectors: false,
            has_dropped_copy: false,
            failed_holders: Vec::new(),
            postponed: None,
            reasons: Reasons::default(),
            now,
            actions: VecDeque::new(),
            plan,
        };

        let admitted = write.override_breakers(&mut is_admitted, cluster);
        let is_in_reach = match plan.level {
            _ if owners.is_empty() => false,
            Level::Any => admitted > 0 || !cluster.live().is_empty(),
            level => admitted >= level.required(owners.len()),
        };
        if is_in_reach {
            write.send_first_requests(&is_admitted, cluster);
        } else {
            let cause = Cause::TooFewUp { down: owners.len() - admitted };
            write.reasons.last = Some(Failure::new(Code::Unavailable, cause));
            for index in 0..owners.len() {
                write.replicas[index].state = State::Refused;
                write.tracker.copy(index, Copy::Refused);
            }
            write.report_failure(write.certainty(), cluster);
        }

        write.advance(cluster);
        write
    }

    /// Takes an event. Call [`Self::poll_action`] afterwards, until it returns `None`.
    pub(super) fn handle(&mut self, event: Event, cluster: &dyn ClusterView, now: Instant) {
        self.now = now;

        // If the process was suspended, all connections have died. The write must not take the
        // nodes for down before they were dialled again.
        if event.may_show_outage() && cluster.is_redialling() {
            let until = match self.caller {
                Caller::Waiting(_) => self.plan.deadline,
                Caller::Settling | Caller::Answered | Caller::Gone => now + BACKGROUND_TIMEOUT,
            };
            self.postponed = Some(event);
            self.actions.push_back(Action::AwaitRedial(until));
            return;
        }

        match self.postponed.take().unwrap_or(event) {
            Event::Answered { node, copy, hints } => {
                let is_copy_missing = matches!(copy, Some((_, Err(_))));
                let mut unplaced = Vec::new();
                for (target, outcome) in hints {
                    if !self.on_hint_answer(target, node, outcome, is_copy_missing) {
                        unplaced.push(target);
                    }
                }

                match copy {
                    Some((index, Ok(stored))) => self.on_stored(index, stored),
                    Some((index, Err(failure))) => {
                        self.on_copy_failure(index, failure, unplaced, cluster);
                    }
                    None => {}
                }
            }
            Event::Marked { replica, holder } => self.on_mark_answer(replica, holder, cluster),
            Event::Released => self.on_release(cluster),
            Event::Timeout => self.on_timeout(cluster),
            Event::VersionSettled { version, has_covered_rows } => {
                self.on_version_settled(version, has_covered_rows);
            }
            Event::Redialled => {}
        }
        self.advance(cluster);
    }

    /// The next thing to do.
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When [`Event::Timeout`] is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let pauses = self.replicas.iter().filter_map(|replica| replica.state.paused_until());
        let standby = self.has_standby().then_some(self.standby_until);
        let caller = match self.caller {
            Caller::Waiting(until) => Some(until),
            Caller::Settling | Caller::Answered | Caller::Gone => None,
        };
        pauses.chain(standby).chain(caller).min()
    }

    /// The progress of each owner's copy.
    pub(super) fn progress(&self) -> impl Iterator<Item = ReplicaWriteProgress> {
        self.replicas.iter().map(Replica::progress)
    }

    /// Makes every move that needs no further event. The verdict comes before each of them, so that
    /// no new hint spoils a failure that is definite.
    fn advance(&mut self, cluster: &dyn ClusterView) {
        loop {
            self.review_holders(cluster);
            self.review_standby(cluster);
            self.review_verdict(cluster);
            if self.caller == Caller::Settling {
                return;
            }
            if !self.move_one_replica(cluster) && !self.settle_objections(cluster) {
                break;
            }
        }

        if self.is_idle() {
            // If no node keeps the part, the write has failed, and its caller knows.
            let is_loss = self.has_dropped_copy && (self.tracker.stored() > 0 || self.has_hints());
            self.actions.push_back(Action::Finish { is_loss });
        }
    }

    /// Moves a replica on whose wait is over. Returns whether there was one.
    fn move_one_replica(&mut self, cluster: &dyn ClusterView) -> bool {
        let is_decided = self.is_decided();
        for index in 0..self.replicas.len() {
            let replica = &mut self.replicas[index];
            match &mut replica.state {
                state if replica.is_standby && is_decided => {
                    replica.is_standby = false;
                    if state.delivery().is_none() {
                        self.tracker.copy(index, Copy::Refused);
                    }
                }
                State::Hinting(round) if replica.open_hints == 0 => {
                    let round = mem::take(round);
                    self.place_hint(index, round, cluster);
                }
                State::Withdrawn { failure, .. } if is_decided => {
                    let failure = failure.clone();
                    self.fall_back(index, failure, cluster);
                }
                _ => continue,
            }
            return true;
        }
        false
    }

    fn on_timeout(&mut self, cluster: &dyn ClusterView) {
        if self.standby_until <= self.now {
            self.ask_standby(cluster);
        }

        if matches!(self.caller, Caller::Waiting(until) if until <= self.now) {
            let cause = Cause::TooFewAnswers { stored: self.tracker.stored() };
            self.reasons.last.get_or_insert(Failure::new(Code::DeadlineExceeded, cause));
            self.report_failure(Certainty::Indefinite, cluster);
        }

        for index in 0..self.replicas.len() {
            if self.replicas[index].state.paused_until().is_some_and(|until| until <= self.now) {
                self.end_pause(index, cluster);
            }
        }
    }

    fn end_pause(&mut self, index: usize, cluster: &dyn ClusterView) {
        match self.replicas[index].state.clone() {
            State::Busy { delivery, .. } => self.send_copy(index, delivery, cluster),
            State::Withdrawn { delivery, failure, .. } => {
                self.record(index, Step::NotNow { code: failure.code, pause: failure.retry_after });
                self.send_copy(index, delivery, cluster);
            }
            _ if self.caller != Caller::Gone && cluster.is_live(self.replicas[index].node) => {
                self.replicas[index].withdrawn_pauses.reset();
                self.send_copy(index, Delivery::after_hints(self.background_deadline()), cluster);
            }
            _ => self.place_hint(index, HintRound::upcoming(), cluster),
        }
    }
}

/// The copies.
impl QuorumWrite {
    /// Admits connected owners against their circuit breakers, as far as the level needs them.
    /// Returns the number of admitted owners.
    fn override_breakers(&mut self, is_admitted: &mut [bool], cluster: &dyn ClusterView) -> usize {
        let mut admitted = is_admitted.iter().filter(|is_admitted| **is_admitted).count();
        let is_well = |node: &NodeId| cluster.rank(*node) == HealthRank::Well;
        let needed = match self.plan.level {
            // No owner is needed, because a healthy node can keep a hint.
            Level::Any if admitted == 0 && cluster.live().iter().any(is_well) => 0,
            level => level.required(self.replicas.len()),
        };

        for (index, is_admitted) in is_admitted.iter_mut().enumerate() {
            if admitted < needed && !*is_admitted && cluster.is_live(self.replicas[index].node) {
                self.actions.push_back(Action::Insist { replica: index });
                *is_admitted = true;
                admitted += 1;
            }
        }
        admitted
    }

    /// Sends a copy to each admitted owner. The hints for the others travel with these copies, or
    /// go to other nodes if no owner is admitted: to the healthy ones, if there are enough.
    fn send_first_requests(&mut self, is_admitted: &[bool], cluster: &dyn ClusterView) {
        let owners = 0..self.replicas.len();
        let admitted = owners.clone().filter(|index| is_admitted[*index]);
        let mut carriers: Vec<(NodeId, Vec<usize>)> =
            admitted.map(|index| (self.replicas[index].node, Vec::new())).collect();
        if carriers.is_empty() {
            carriers = cluster.live().into_iter().map(|node| (node, Vec::new())).collect();
            let is_well = |(node, _): &(NodeId, _)| cluster.rank(*node) == HealthRank::Well;
            if carriers.iter().filter(|carrier| is_well(carrier)).count() >= self.plan.hint_copies {
                carriers.retain(is_well);
            }
        }

        let count = carriers.len();
        for target in owners.filter(|index| !is_admitted[*index]) {
            let replica = &mut self.replicas[target];
            let node = replica.node;
            for step in 0..self.plan.hint_copies.min(count) {
                // The part's random id picks the first holder, so that holders share the load.
                let first = (self.plan.batch.0 % count as u128) as usize;
                let (carrier, hints) = &mut carriers[(first + target + step) % count];
                if *carrier != node {
                    hints.push(target);
                    replica.open_hints += 1;
                }
            }

            replica.is_standby = cluster.is_live(node);
            if !replica.is_standby {
                self.count_failure(target, Failure::new(Code::Unavailable, Cause::Down(node)));
            }
        }

        let deadline = self.plan.deadline;
        for (node, hints) in carriers {
            match self.replicas.iter().position(|replica| replica.node == node) {
                Some(index) if is_admitted[index] => {
                    self.send_copy(index, Delivery { hints, deadline, is_first: true }, cluster);
                }
                _ if hints.is_empty() => {}
                _ => self.send(node, None, &hints, deadline),
            }
        }
    }

    fn send_copy(&mut self, index: usize, delivery: Delivery, cluster: &dyn ClusterView) {
        // A dead owner needs a hint, and must not be mistaken for a slow one, which gets a repair
        // mark. So wait until the transport can tell. The caller does not wait for that.
        let node = self.replicas[index].node;
        let deadline = delivery.deadline.max(self.now + cluster.time_to_detect_death(node));

        self.send(node, Some(index), &delivery.hints, deadline);
        self.replicas[index].state = State::Sending(delivery);
    }

    fn send(&mut self, node: NodeId, copy: Option<usize>, hints: &[usize], deadline: Instant) {
        let hints = hints.iter().map(|target| (*target, self.replicas[*target].why)).collect();
        let counts_hints = self.plan.level == Level::Any && self.tracker.stored() == 0;
        self.actions.push_back(Action::Send(Request { node, copy, hints, counts_hints, deadline }));
    }

    fn on_stored(&mut self, index: usize, stored: Stored) {
        self.may_exist = true;
        self.tracker.copy(index, Copy::Stored);
        self.replicas[index].state = State::Stored(stored);
        self.replicas[index].is_standby = false;
        self.record(index, Step::Stored { sequence: stored.sequence, buffered: stored.buffered });
    }

    /// `unplaced` has the hints that travelled with the copy, and got no final answer either.
    fn on_copy_failure(
        &mut self,
        index: usize,
        mut failure: Failure,
        unplaced: Vec<usize>,
        cluster: &dyn ClusterView,
    ) {
        let State::Sending(Delivery { deadline, is_first, .. }) = self.replicas[index].state else {
            return;
        };
        self.may_exist |= failure.may_be_stored;

        // A complaint about the route is final only once the client's own map agrees.
        let is_final = match failure.action() {
            CopyAction::Retry | CopyAction::AwaitDisk | CopyAction::Hint => false,
            CopyAction::RetryWhileOwner => self.has_left(index, cluster),
            CopyAction::RetryInSameEpoch => {
                let placement = cluster.placement(self.plan.shard);
                placement.is_none_or(|placement| placement.epoch != self.plan.epoch)
            }
            CopyAction::HintIfStored
            | CopyAction::MarkIfStored
            | CopyAction::RerouteOrMark
            | CopyAction::Reroute
            | CopyAction::End => true,
        };
        if is_final {
            return self.refuse(index, failure);
        }

        let least_pause = if failure.is_withdrawal() {
            self.replicas[index].withdrawn_pauses.step()
        } else {
            RETRY_PAUSE
        };
        failure.retry_after = failure.retry_after.max(least_pause);
        let until = self.now + failure.retry_after;

        if until < deadline && failure.is_busy() {
            for target in &unplaced {
                self.replicas[*target].open_hints += 1;
            }
            let delivery = Delivery { hints: unplaced, deadline, is_first };
            self.replicas[index].state = State::Busy { delivery, until };
            self.record(index, Step::NotNow { code: failure.code, pause: failure.retry_after });
        } else if until < deadline && failure.is_withdrawal() {
            let has_hints_instead = self.plan.level == Level::Any
                && !self.replicas[index].lacks_holder
                && !self.hint_candidates(index, cluster).is_empty();
            if has_hints_instead {
                return self.put_on_standby(index, failure, cluster);
            }

            let delivery = Delivery { hints: Vec::new(), deadline, is_first };
            self.replicas[index].state = State::Withdrawn { delivery, until, failure };
        } else {
            self.fall_back(index, failure, cluster);
        }
    }

    /// Leaves hints for an owner that has withdrawn, as for a dead one. The owner is asked again if
    /// the hints do not reach the level.
    fn put_on_standby(&mut self, index: usize, failure: Failure, cluster: &dyn ClusterView) {
        self.replicas[index].is_standby = true;
        self.standby_until = halfway(self.now, self.plan.deadline);

        let code = failure.code;
        self.note_failure(index, failure);
        self.replace_copy(index, code, false, cluster);
    }

    /// Stops waiting for the owners that have not stored their copies. The level is reached.
    fn on_release(&mut self, cluster: &dyn ClusterView) {
        for index in 0..self.replicas.len() {
            let Some(delivery) = self.replicas[index].state.delivery().cloned() else { continue };
            for target in delivery.hints {
                self.replicas[target].open_hints -= 1;
            }

            self.record(index, Step::LetGo);
            self.replace_copy(index, Code::Busy, true, cluster);
        }
    }

    /// Ends a delivery that has failed.
    fn fall_back(&mut self, index: usize, failure: Failure, cluster: &dyn ClusterView) {
        let is_slow = failure.is_slow();
        let code = failure.code;
        self.count_failure(index, failure);
        self.replace_copy(index, code, is_slow, cluster);
    }

    fn count_failure(&mut self, index: usize, failure: Failure) {
        self.tracker.copy(index, if failure.may_be_stored { Copy::Lost } else { Copy::Refused });
        self.note_failure(index, failure);
    }

    fn note_failure(&mut self, index: usize, failure: Failure) {
        // An owner that has withdrawn is retried until the part is decided, so its failure arrives
        // last. It must not hide why the other owners have refused.
        if !failure.is_withdrawal() || self.reasons.last.is_none() {
            self.reasons.last = Some(failure.clone());
        }

        let is_faulty = failure.opens_breaker();
        self.actions.push_back(Action::Failed { replica: index, failure, is_faulty });
    }

    /// Leaves a repair mark for an owner that is slow, and a hint for one that is down.
    fn replace_copy(&mut self, index: usize, why: Code, is_slow: bool, cluster: &dyn ClusterView) {
        let replica = &mut self.replicas[index];
        let is_first = replica.state.delivery().is_some_and(|delivery| delivery.is_first);
        if is_first {
            replica.why = why;
        }
        if !is_first || !is_slow || self.caller == Caller::Gone {
            return self.place_hint(index, HintRound::upcoming(), cluster);
        }

        // Prefer owners that have the part, because repair reads it from the holder of the mark.
        let mut holders = self.stored_on();
        let lacking = self.replicas.iter().filter(|replica| !replica.has_stored());
        let owner = self.replicas[index].node;
        holders.extend(lacking.map(|replica| replica.node).filter(|node| *node != owner));
        self.mark(index, holders, State::Marking(HintRound::upcoming()));
    }

    /// Ends a copy that its owner has refused for good, or whose hint no node will take.
    fn refuse(&mut self, index: usize, failure: Failure) {
        use CopyAction::{MarkIfStored, Reroute, RerouteOrMark, RetryInSameEpoch, RetryWhileOwner};

        let code = failure.code;
        let action = failure.action();
        let is_objection = takes_hint(code) || matches!(action, MarkIfStored | RerouteOrMark);
        let replica = &mut self.replicas[index];
        replica.state = if is_objection { State::Objecting(code) } else { State::Refused };
        replica.lacks_holder = true;
        self.tracker.copy(index, Copy::Refused);

        let is_outdated = matches!(action, RetryInSameEpoch | RetryWhileOwner);
        let has_moved = is_outdated || matches!(action, RerouteOrMark | Reroute);
        self.reasons.are_owners_outdated |= is_outdated;
        if has_moved && failure.index > self.plan.meta_index {
            self.reasons.moved = self.reasons.moved.max(Some(failure.index));
        }
        if is_objection || (!has_moved && self.reasons.refusal.is_none()) {
            self.reasons.refusal = Some(failure.clone());
        }
        self.reasons.last = Some(failure.clone());
        self.actions.push_back(Action::Refused { replica: index, failure });
    }

    /// Acts on the owners on standby if the others can no longer reach the level.
    fn review_standby(&mut self, cluster: &dyn ClusterView) {
        if !self.has_standby() {
            return;
        }

        let mut without_standby = self.tracker.clone();
        if self.are_hints_exhausted() {
            without_standby.no_more_hints();
        }
        for index in (0..self.replicas.len()).filter(|index| self.replicas[*index].is_standby) {
            without_standby.copy(index, Copy::Refused);
        }
        if without_standby.verdict() != Verdict::Impossible {
            return;
        }

        // A refusal is about the part, so a doubtful node would only delay the same answer.
        if self.replicas.iter().any(Replica::has_refused) {
            self.tracker = without_standby;
        } else {
            self.ask_standby(cluster);
        }
    }

    fn ask_standby(&mut self, cluster: &dyn ClusterView) {
        for index in 0..self.replicas.len() {
            let replica = &mut self.replicas[index];
            if mem::take(&mut replica.is_standby) && replica.state.delivery().is_none() {
                self.actions.push_back(Action::Insist { replica: index });
                self.send_copy(index, Delivery::after_hints(self.plan.deadline), cluster);
            }
        }
    }
}

/// The hints and repair marks.
impl QuorumWrite {
    /// Takes the next step towards enough hints for a replica. A round offers the hint to the live
    /// nodes, one after the other.
    fn place_hint(&mut self, index: usize, mut round: HintRound, cluster: &dyn ClusterView) {
        let replica = &mut self.replicas[index];
        if replica.open_hints > 0 {
            replica.state = State::Hinting(round);
            return;
        }
        if let Some((code, map_index)) = round.refusal {
            return self.end_refused_hint(index, code, map_index);
        }
        if self.caller == Caller::Gone {
            replica.state = State::Unneeded;
            return;
        }
        if replica.hints.len() >= self.plan.hint_copies {
            replica.state = State::Hinted;
            return;
        }

        // A hint queue stays full while its target is down, so offering the hint again would only
        // tie up the client's budget. Repair reads the part from the holder of the mark.
        if let Some(full) = round.full_node.take() {
            let mut holders = self.stored_on();
            // The full node has marked the same range itself, so it answers without another sync.
            if let Some(position) = holders.iter().position(|node| *node == full) {
                holders[..=position].rotate_right(1);
            }
            if !holders.is_empty() {
                return self.mark(index, holders, State::Marking(round));
            }
        }

        if round.candidates.is_empty() {
            let candidates = self.hint_candidates(index, cluster);
            if candidates.is_empty() && !self.replicas[index].hints.is_empty() {
                self.replicas[index].state = State::Hinted;
                return;
            }
            if round.is_followed_at_once {
                round = HintRound::among(candidates);
            }
        }

        match round.candidates.pop_front() {
            Some(node) if !cluster.is_closed() => {
                self.send(node, None, &[index], self.background_deadline());
                self.replicas[index].open_hints += 1;
                self.replicas[index].state = State::Hinting(round);
            }
            _ => self.end_fruitless_round(index, &round, cluster),
        }
    }

    /// The live nodes that may keep another hint for a replica. Healthy nodes come first, and among
    /// equals the other owners do. A failed holder is asked only while the replica has no hint.
    fn hint_candidates(&self, index: usize, cluster: &dyn ClusterView) -> Vec<NodeId> {
        let target = &self.replicas[index];
        let is_owner = |node: NodeId| self.replicas.iter().any(|replica| replica.node == node);

        let mut nodes = cluster.live();
        nodes.retain(|node| *node != target.node && !target.has_hint_on(*node));
        if !target.hints.is_empty() {
            nodes.retain(|node| !self.failed_holders.contains(node));
        }
        nodes.sort_by_cached_key(|node| (cluster.rank(*node), !is_owner(*node), *node));
        nodes
    }

    /// Returns whether the answer is final. If not, the hint travels with the copy's next retry.
    fn on_hint_answer(
        &mut self,
        index: usize,
        node: NodeId,
        outcome: HintOutcome,
        is_copy_missing: bool,
    ) -> bool {
        self.replicas[index].open_hints -= 1;
        if self.plan.level == Level::Any
            && outcome.is_node_out()
            && let Err(position) = self.failed_holders.binary_search(&node)
        {
            self.failed_holders.insert(position, node);
        }

        match outcome {
            HintOutcome::Kept(sequence) => {
                // A node that keeps hints for several owners counts once.
                if !self.is_holder(node) {
                    self.tracker.hinted();
                }

                self.may_exist = true;
                self.replicas[index].hints.push((node, sequence));
                self.record(index, Step::Hinted { holder: node, sequence });
            }
            HintOutcome::Failed { may_be_stored, .. } => {
                self.may_exist |= may_be_stored;
                return false;
            }
            // The node cannot keep a mark instead, as long as it lacks the part itself.
            HintOutcome::NoSpace(_) if is_copy_missing => return false,
            HintOutcome::NoSpace(_)
            | HintOutcome::GroupClosing
            | HintOutcome::TooEarly(_)
            | HintOutcome::Refused(..) => {}
        }

        if let State::Hinting(round) = &mut self.replicas[index].state {
            round.note(node, outcome);
        }
        true
    }

    /// Every candidate was asked, and none has taken the hint.
    fn end_fruitless_round(&mut self, index: usize, round: &HintRound, cluster: &dyn ClusterView) {
        if let Some(map_index) = round.too_early {
            return self.end_refused_hint(index, Code::ClockSkew, map_index);
        }

        if !round.is_group_closing {
            self.reasons.has_met_full_queue |= round.has_met_full_queue;
            self.replicas[index].lacks_holder = true;
            self.record(index, Step::NoHolder);
        }

        self.replicas[index].state = if self.has_left(index, cluster) {
            State::Unneeded
        } else if cluster.is_closed() || cluster.is_overdue(self.plan.deadline, self.now) {
            self.give_up(index, cluster);
            State::GivenUp
        } else {
            State::NoHolder { until: self.now + self.replicas[index].hint_pauses.step() }
        };
    }

    fn give_up(&mut self, index: usize, cluster: &dyn ClusterView) {
        let replica = &self.replicas[index];
        let placement = cluster.placement(self.plan.shard);
        let is_owner = placement.is_some_and(|placement| placement.owners.contains(&replica.node));
        self.has_dropped_copy |= is_owner && replica.hints.is_empty();
        self.record(index, Step::Abandoned);
    }

    fn end_refused_hint(&mut self, index: usize, code: Code, map_index: MetaIndex) {
        if self.replicas[index].hints.is_empty() {
            let failure = Failure::new(code, Cause::HintRefused);
            self.refuse(index, Failure { index: map_index, ..failure });
        } else {
            self.replicas[index].state = State::Hinted;
        }
    }

    fn mark(&mut self, index: usize, holders: Vec<NodeId>, state: State) {
        self.replicas[index].state = state;
        self.actions.push_back(Action::Mark {
            replica: index,
            holders,
            timeout: BACKGROUND_TIMEOUT,
        });
    }

    fn on_mark_answer(&mut self, index: usize, holder: Option<NodeId>, cluster: &dyn ClusterView) {
        let state = &mut self.replicas[index].state;
        match (&mut *state, holder) {
            (State::Marking(_), Some(holder)) => {
                *state = State::Marked { holder };
                self.record(index, Step::Marked { holder });
            }
            (State::Marking(round), None) => *state = State::Hinting(mem::take(round)),
            (State::MarkingObjection, Some(_)) => *state = State::Refused,
            (State::MarkingObjection, None) => {
                *state = State::Refused;
                self.give_up(index, cluster);
            }
            // The owner was on standby, and has been sent its copy meanwhile.
            _ => {}
        }
    }

    /// Once all other copies have ended, looks after the owners that have refused what another
    /// owner has stored. They would otherwise lack it for ever. Returns whether there were any.
    fn settle_objections(&mut self, cluster: &dyn ClusterView) -> bool {
        let is_objecting = |replica: &Replica| matches!(replica.state, State::Objecting(_));
        if !self.replicas.iter().any(is_objecting) || !self.is_idle() {
            return false;
        }

        let holders = self.stored_on();
        let is_first_turn = !mem::replace(&mut self.has_hinted_objectors, true);
        let may_hint = is_first_turn && self.verdict() == Verdict::Reached;
        for index in 0..self.replicas.len() {
            let State::Objecting(code) = self.replicas[index].state else { continue };
            if holders.is_empty() || self.caller == Caller::Gone {
                self.replicas[index].state = State::Refused;
            } else if may_hint && takes_hint(code) {
                self.replicas[index].why = code;
                self.place_hint(index, HintRound::upcoming(), cluster);
            } else {
                // A hint would bypass the owner's limit on series.
                self.mark(index, holders.clone(), State::MarkingObjection);
            }
        }
        true
    }
}

/// The caller's answer.
impl QuorumWrite {
    /// At the level `any`, tells the tracker if no further node will keep a hint.
    fn review_holders(&mut self, cluster: &dyn ClusterView) {
        if self.plan.level != Level::Any || self.tracker.verdict() != Verdict::Waiting {
            return;
        }

        // The holders suffice if no other node is up. A closed client cannot tell.
        let has_other_candidate = |index: usize| {
            !self.replicas[index].hints.is_empty()
                && self.hint_candidates(index, cluster).iter().any(|node| !self.is_holder(*node))
        };
        let may_suffice = self.has_hints() && !cluster.is_closed();
        if may_suffice && !(0..self.replicas.len()).any(has_other_candidate) {
            self.tracker.hints_suffice(1);
        }

        // While an owner may still store its copy, a later round may place a hint too.
        if self.are_hints_exhausted() && self.tracker.clone().no_more_hints() == Verdict::Impossible
        {
            self.tracker.no_more_hints();
        }
    }

    /// Whether every owner's hint was offered in vain, and none is in flight.
    fn are_hints_exhausted(&self) -> bool {
        self.replicas.iter().all(|replica| replica.lacks_holder && replica.open_hints == 0)
    }

    fn review_verdict(&mut self, cluster: &dyn ClusterView) {
        let Caller::Waiting(until) = self.caller else { return };
        match self.verdict() {
            Verdict::Reached => {
                self.caller = Caller::Settling;
                self.actions.push_back(Action::SettleVersion);
            }
            _ if self.is_idle() => self.report_failure(self.certainty(), cluster),
            Verdict::Waiting if self.tracker.may_be_definite() => {}
            // The nodes that have not answered may no longer be owners, so do not wait for them.
            Verdict::Waiting => {
                self.redirect(cluster);
            }
            Verdict::Impossible => {
                // After one owner has refused, the others probably will too. That makes the failure
                // definite, which is worth a short wait.
                let certainty = self.certainty();
                let has_refusal = self.reasons.refusal.is_some() || self.reasons.moved.is_some();
                let may_improve = certainty == Certainty::Indefinite && has_refusal;
                if may_improve && self.tracker.may_be_definite() {
                    self.caller = Caller::Waiting(until.min(self.now + cluster.grace()));
                } else {
                    self.report_failure(certainty, cluster);
                }
            }
        }
    }

    /// The tracker's verdict is final. But an owner that has failed is sent its copy again if no
    /// node takes its hint, and may store it while the caller waits for further refusals.
    fn verdict(&self) -> Verdict {
        if self.tracker.stored() >= self.plan.level.required(self.replicas.len()) {
            Verdict::Reached
        } else {
            self.tracker.verdict()
        }
    }

    /// Acknowledges the part, unless it needs a higher version to win over an earlier write. A row
    /// that a deletion covers must not get that version, so the caller separates such rows first.
    fn on_version_settled(&mut self, version: Version, has_covered_rows: bool) {
        let needs_version = version > self.plan.version;
        if needs_version && !has_covered_rows {
            self.hand_over(Action::Raise(version));
        } else {
            self.reply(None, needs_version);
        }
    }

    /// A failure is definite if no node may have the part, and no request is under way that could
    /// change this.
    fn certainty(&self) -> Certainty {
        let is_under_way =
            |replica: &Replica| replica.open_hints > 0 || replica.state.delivery().is_some();
        if self.may_exist || !self.tracker.definite() || self.replicas.iter().any(is_under_way) {
            Certainty::Indefinite
        } else {
            Certainty::Definite
        }
    }

    fn report_failure(&mut self, certainty: Certainty, cluster: &dyn ClusterView) {
        let is_definite = certainty == Certainty::Definite;
        if !is_definite && self.redirect(cluster) {
            return;
        }

        let refusal = self.reasons.refusal.take().filter(|_| is_definite);
        let failure = refusal.or_else(|| self.reasons.last.take());
        let failure = failure.unwrap_or(Failure::new(Code::Unavailable, Cause::Unknown));
        let lacks_hints = self.plan.level == Level::Any && failure.code == Code::Unavailable;
        let miss = Miss {
            failure,
            certainty,
            moved: self.reasons.moved.filter(|_| is_definite),
            are_queues_full: lacks_hints && self.reasons.has_met_full_queue,
        };
        self.reply(Some(miss), false);
    }

    fn reply(&mut self, miss: Option<Miss>, needs_version: bool) {
        let is_definite = miss.as_ref().is_some_and(|miss| miss.certainty == Certainty::Definite);
        self.caller = if is_definite { Caller::Gone } else { Caller::Answered };

        let copies = self.replicas.iter().map(Replica::receipt).collect();
        self.actions.push_back(Action::Reply { copies, miss, needs_version });
    }

    /// Hands the part over to a new attempt if its shard has other owners now. Returns whether it
    /// did so.
    fn redirect(&mut self, cluster: &dyn ClusterView) -> bool {
        if !self.reasons.are_owners_outdated || self.now >= self.plan.deadline {
            return false;
        }
        let placement = cluster.placement(self.plan.shard);
        let Some(placement) = placement.filter(|placement| placement.epoch != self.plan.epoch)
        else {
            return false;
        };

        self.hand_over(Action::Redirect(placement));
        true
    }

    /// Begins another attempt, which takes the part over. This one places no more hints or marks.
    fn hand_over(&mut self, attempt: Action) {
        self.caller = Caller::Gone;
        self.actions.push_back(attempt);
    }

    /// Whether no further answer can change the result. If all owners but one have refused the part
    /// for good, the last one is assumed to refuse too.
    fn is_decided(&self) -> bool {
        let refused = self.replicas.iter().filter(|replica| replica.has_refused()).count();
        !matches!(self.caller, Caller::Waiting(_))
            || self.tracker.verdict() != Verdict::Waiting
            || (refused > 0 && refused + 1 >= self.replicas.len())
    }

    /// Whether no copy waits for an answer or for a time.
    fn is_idle(&self) -> bool {
        self.replicas.iter().all(Replica::is_idle)
    }

    fn has_standby(&self) -> bool {
        self.replicas.iter().any(|replica| replica.is_standby)
    }

    fn has_hints(&self) -> bool {
        self.replicas.iter().any(|replica| !replica.hints.is_empty())
    }

    fn is_holder(&self, node: NodeId) -> bool {
        self.replicas.iter().any(|replica| replica.has_hint_on(node))
    }

    /// Whether the newest map no longer lists a replica's node as an owner.
    fn has_left(&self, index: usize, cluster: &dyn ClusterView) -> bool {
        let placement = cluster.placement(self.plan.shard);
        placement.is_some_and(|placement| !placement.owners.contains(&self.replicas[index].node))
    }

    /// The owners that have stored their copies.
    fn stored_on(&self) -> Vec<NodeId> {
        let stored = self.replicas.iter().filter(|replica| replica.has_stored());
        stored.map(|replica| replica.node).collect()
    }

    fn background_deadline(&self) -> Instant {
        self.plan.deadline.max(self.now + BACKGROUND_TIMEOUT)
    }

    fn record(&mut self, replica: usize, step: Step) {
        self.actions.push_back(Action::Record { replica, step });
    }
}

/// The end of a wait that must leave half of the time for something else.
pub(super) fn halfway(now: Instant, deadline: Instant) -> Instant {
    now + deadline.saturating_duration_since(now) / 2
}

/// The number of nodes whose hints satisfy the level `any` when the write begins: the configured
/// number, or all live nodes if there are fewer.
fn holders_needed(plan: &Plan, cluster: &dyn ClusterView) -> usize {
    // A write has more parts in a larger cluster, so a part must not look at every node needlessly.
    match plan.level {
        Level::Any => plan.hint_copies.min(cluster.live().len()),
        _ => plan.hint_copies,
    }
}

/// Whether an owner that refuses a copy with this code accepts it as a hint. A node checks hints
/// neither against its clock nor against the shard's epoch.
const fn takes_hint(code: Code) -> bool {
    matches!(Reaction::to(code).copy, CopyAction::HintIfStored | CopyAction::RetryInSameEpoch)
}
