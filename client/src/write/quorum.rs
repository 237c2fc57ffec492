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
//!   hint, and is sent its copy too if the level turns out to depend on it.
//!
//! Invariants, which `quorum/tests.rs` checks for every order of answers:
//!
//! - The caller is answered once. Success means that the level was reached.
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
    code::{Class, Code},
    consistency::{Copy, Level, Tracker, Verdict},
    id::{MetaIndex, NodeId},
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
pub(super) const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(5);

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
    reasons: Reasons,
    now: Instant,
    actions: VecDeque<Action>,
}

/// What the caller has been told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Caller {
    /// The caller waits, at most until this time.
    Waiting(Instant),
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
        is_admitted: &[bool],
        cluster: &dyn ClusterView,
        now: Instant,
    ) -> Self {
        let mut write = Self {
            replicas: owners.iter().copied().map(Replica::new).collect(),
            tracker: Tracker::new(plan.level, owners.len(), holders_needed(&plan, cluster)),
            caller: Caller::Waiting(plan.deadline),
            may_exist: plan.is_repeated,
            standby_until: now + plan.deadline.saturating_duration_since(now) / 2,
            has_hinted_objectors: false,
            reasons: Reasons::default(),
            now,
            actions: VecDeque::new(),
            plan,
        };

        let admitted = is_admitted.iter().filter(|is_admitted| **is_admitted).count();
        let is_in_reach = match plan.level {
            _ if owners.is_empty() => false,
            Level::Any => admitted > 0 || !cluster.live().is_empty(),
            level => admitted >= level.required(owners.len()),
        };
        if is_in_reach {
            write.send_first_requests(is_admitted, cluster);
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
        match event {
            Event::Answered { node, copy, hints } => {
                let is_copy_missing = matches!(copy, Some((_, Err(_))));
                let mut unplaced = Vec::new();
                for (target, outcome) in hints {
                    if !self.on_hint_answer(target, node, outcome, is_copy_missing, cluster) {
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
            Event::Marked { replica, holder } => self.on_mark_answer(replica, holder),
            Event::Released => self.on_release(cluster),
            Event::Timeout => self.on_timeout(cluster),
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
            Caller::Answered | Caller::Gone => None,
        };
        pauses.chain(standby).chain(caller).min()
    }

    /// Places no more hints or marks, because another attempt has taken the part over.
    pub(super) const fn hand_over(&mut self) {
        self.caller = Caller::Gone;
    }

    /// The progress of each owner's copy.
    pub(super) fn progress(&self) -> impl Iterator<Item = ReplicaWriteProgress> {
        self.replicas.iter().map(Replica::progress)
    }

    /// Makes every move that needs no further event. The verdict comes before each of them, so that
    /// no new hint spoils a failure that is definite.
    fn advance(&mut self, cluster: &dyn ClusterView) {
        loop {
            self.review_standby();
            self.review_verdict(cluster);
            if !self.move_one_replica(cluster) && !self.settle_objections(cluster) {
                break;
            }
        }

        if self.is_idle() {
            self.actions.push_back(Action::Finish);
        }
    }

    /// Moves a replica on whose wait is over. Returns whether there was one.
    fn move_one_replica(&mut self, cluster: &dyn ClusterView) -> bool {
        let is_decided = self.is_decided();
        for index in 0..self.replicas.len() {
            let replica = &mut self.replicas[index];
            match &mut replica.state {
                _ if replica.is_standby && is_decided => replica.is_standby = false,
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
            self.ask_standby();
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
            State::Busy { delivery, .. } => self.send_copy(index, delivery),
            State::Withdrawn { delivery, failure, .. } => {
                self.record(index, Step::NotNow { code: failure.code, pause: failure.retry_after });
                self.send_copy(index, delivery);
            }
            _ if self.caller != Caller::Gone && cluster.is_live(self.replicas[index].node) => {
                self.replicas[index].withdrawn_pauses.reset();
                self.send_copy(index, Delivery::after_hints(self.background_deadline()));
            }
            _ => self.place_hint(index, HintRound::upcoming(), cluster),
        }
    }
}

/// The copies.
impl QuorumWrite {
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

            // At the level `any`, an owner's hint serves as well as its copy.
            replica.is_standby = self.plan.level != Level::Any && cluster.is_live(node);
            if !replica.is_standby {
                self.count_failure(target, Failure::new(Code::Unavailable, Cause::Down(node)));
            }
        }

        let deadline = self.plan.deadline;
        for (node, hints) in carriers {
            match self.replicas.iter().position(|replica| replica.node == node) {
                Some(index) if is_admitted[index] => {
                    self.send_copy(index, Delivery { hints, deadline, is_first: true });
                }
                _ if hints.is_empty() => {}
                _ => self.send(node, None, &hints, deadline),
            }
        }
    }

    fn send_copy(&mut self, index: usize, delivery: Delivery) {
        self.send(self.replicas[index].node, Some(index), &delivery.hints, delivery.deadline);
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
        let is_final = match failure.code {
            Code::NotOwner => self.has_left(index, cluster),
            Code::StaleEpoch => {
                let placement = cluster.placement(self.plan.shard);
                placement.is_none_or(|placement| placement.epoch != self.plan.epoch)
            }
            code => code.class() == Class::Never,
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
            let delivery = Delivery { hints: Vec::new(), deadline, is_first };
            self.replicas[index].state = State::Withdrawn { delivery, until, failure };
        } else {
            self.fall_back(index, failure, cluster);
        }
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
        let is_slow = failure.is_busy() || failure.code == Code::DeadlineExceeded;
        let code = failure.code;
        self.count_failure(index, failure);
        self.replace_copy(index, code, is_slow, cluster);
    }

    fn count_failure(&mut self, index: usize, failure: Failure) {
        self.tracker.copy(index, if failure.may_be_stored { Copy::Lost } else { Copy::Refused });

        // An owner that has withdrawn is retried until the part is decided, so its failure arrives
        // last. It must not hide why the other owners have refused.
        if !failure.is_withdrawal() || self.reasons.last.is_none() {
            self.reasons.last = Some(failure.clone());
        }
        self.actions.push_back(Action::Failed { replica: index, failure });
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
        let code = failure.code;
        let is_objection = takes_hint(code) || matches!(code, Code::SeriesLimit | Code::OutOfGroup);
        let replica = &mut self.replicas[index];
        replica.state = if is_objection { State::Objecting(code) } else { State::Refused };
        replica.lacks_holder = true;
        self.tracker.copy(index, Copy::Refused);

        let is_outdated = matches!(code, Code::StaleEpoch | Code::NotOwner);
        let has_moved = is_outdated || matches!(code, Code::OutOfGroup | Code::ShardGone);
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
    fn review_standby(&mut self) {
        if !self.has_standby() {
            return;
        }

        let mut without_standby = self.tracker.clone();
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
            self.ask_standby();
        }
    }

    fn ask_standby(&mut self) {
        for index in 0..self.replicas.len() {
            let replica = &mut self.replicas[index];
            if mem::take(&mut replica.is_standby) && replica.state.delivery().is_none() {
                self.actions.push_back(Action::Insist { replica: index });
                self.send_copy(index, Delivery::after_hints(self.plan.deadline));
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

        if round.candidates.is_empty() && round.is_followed_at_once {
            round = HintRound::among(self.hint_candidates(index, cluster));
            if round.candidates.is_empty() && !self.replicas[index].hints.is_empty() {
                self.replicas[index].state = State::Hinted;
                return;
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
    /// equals the other owners do.
    fn hint_candidates(&self, index: usize, cluster: &dyn ClusterView) -> Vec<NodeId> {
        let target = &self.replicas[index];
        let is_owner = |node: NodeId| self.replicas.iter().any(|replica| replica.node == node);

        let mut nodes = cluster.live();
        nodes.retain(|node| *node != target.node && !target.has_hint_on(*node));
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
        cluster: &dyn ClusterView,
    ) -> bool {
        self.replicas[index].open_hints -= 1;
        match outcome {
            HintOutcome::Kept(sequence) => {
                // A node that keeps hints for several owners counts once.
                if !self.replicas.iter().any(|replica| replica.has_hint_on(node)) {
                    self.tracker.hinted();
                }
                // A node that has fallen silent meanwhile can no longer be a holder.
                self.tracker.hints_suffice(holders_needed(&self.plan, cluster));

                self.may_exist = true;
                self.replicas[index].hints.push((node, sequence));
                self.record(index, Step::Hinted { holder: node, sequence });
            }
            HintOutcome::Failed { may_be_stored } => {
                self.may_exist |= may_be_stored;
                return false;
            }
            // The node cannot keep a mark instead, as long as it lacks the part itself.
            HintOutcome::NoSpace if is_copy_missing => return false,
            HintOutcome::NoSpace | HintOutcome::Refused(..) => {}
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
            // If no owner has the part, the write has failed, and its caller knows.
            let is_loss = self.tracker.stored() > 0;
            self.actions.push_back(Action::GaveUp { replica: index, is_loss });
            State::GivenUp
        } else {
            State::NoHolder { until: self.now + self.replicas[index].hint_pauses.step() }
        };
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
        self.actions.push_back(Action::Mark { replica: index, holders });
    }

    fn on_mark_answer(&mut self, index: usize, holder: Option<NodeId>) {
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
                self.actions.push_back(Action::GaveUp { replica: index, is_loss: false });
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
        let may_hint = is_first_turn && self.tracker.verdict() == Verdict::Reached;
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
    fn review_verdict(&mut self, cluster: &dyn ClusterView) {
        let Caller::Waiting(until) = self.caller else { return };
        if self.replicas.iter().all(|replica| replica.lacks_holder) {
            self.tracker.no_more_hints();
        }

        match self.tracker.verdict() {
            Verdict::Reached => self.reply(None),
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
        self.reply(Some(Miss {
            failure,
            certainty,
            moved: self.reasons.moved.filter(|_| is_definite),
            are_queues_full: lacks_hints && self.reasons.has_met_full_queue,
        }));
    }

    fn reply(&mut self, miss: Option<Miss>) {
        let is_definite = miss.as_ref().is_some_and(|miss| miss.certainty == Certainty::Definite);
        self.caller = if is_definite { Caller::Gone } else { Caller::Answered };

        let copies = self.replicas.iter().map(Replica::receipt).collect();
        self.actions.push_back(Action::Reply { copies, miss });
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

        self.hand_over();
        self.actions.push_back(Action::Redirect(placement));
        true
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

/// The number of nodes whose hints satisfy the level `any`: the configured number, or all live
/// nodes if there are fewer.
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
    matches!(code, Code::ClockSkew | Code::FutureTime | Code::StaleEpoch)
}
