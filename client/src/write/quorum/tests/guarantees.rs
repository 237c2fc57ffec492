//! The oracles of the search: what the page of guarantees, the documentation of `Client::close` and
//! section 7 of SPEC promise.
//!
//! Invariant: an oracle judges by what was sent and answered, and never looks into the machine.

use quorate_protocol::code::Code;
use tokio::time::Instant;

use super::{
    account::Account,
    scene::{DEADLINE, NEXT_MAP, Nodes, OVERDUE, bit, count, members, node},
    world::{
        HIGHER_VERSION, Link, Move, Open, Question, ShardState, TIME_TO_DETECT_DEATH, Told, World,
        hint_position, stored_by,
    },
};
use crate::{
    error::Certainty,
    history::Step,
    receipt::{CopyState, OwnerCopy, copy_progress::ReplicaWriteProgress},
    write::quorum::{Action, Miss, Request, Stored},
};

/// The guarantee that a write has broken.
pub(super) type Violation = &'static str;

const fn ensure(holds: bool, violation: Violation) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(violation) }
}

/// What the write may do.
impl World<'_> {
    /// Takes an action of the write, and checks that it is allowed.
    pub(super) fn observe(&mut self, action: Action) -> Result<(), Violation> {
        ensure(!self.is_finished, "the write goes on after it has released its budget")?;
        let is_patient = !self.is_suspended || matches!(action, Action::AwaitRedial(_));
        ensure(is_patient, "the write acts before the nodes are dialled again")?;

        match action {
            Action::Send(request) => self.observe_request(&request),
            Action::Mark { replica, holders, .. } => {
                let holders: Nodes = holders.into_iter().map(bit).sum();
                ensure(holders & (1 << replica) == 0, "an owner is to keep its own mark")?;
                self.begin(Open::Mark { owner: replica, holders })
            }
            Action::Failed { replica, is_faulty, .. } => {
                let has_broken_disk = self.account.faulty & (1 << replica) != 0;
                ensure(is_faulty == has_broken_disk, "a circuit breaker is misinformed")
            }
            Action::Record { replica, step: Step::Abandoned } => {
                let is_in_time = self.tick < OVERDUE && !self.is_closed;
                let has_objected = self.account.objecting & (1 << replica) != 0;
                self.account.abandoned |= 1 << replica;
                ensure(!is_in_time || has_objected, "a copy is given up early")
            }
            Action::AwaitRedial(until) => {
                self.question = Question::Redial;
                let is_in_time = self.told != Told::Nothing || until <= self.scene.time(DEADLINE);
                ensure(self.is_suspended && is_in_time, "a needless wait for connections")
            }
            Action::SettleVersion => {
                self.question = Question::Version;
                ensure(self.may_succeed(), "success without the level")
            }
            Action::Reply { copies, miss, needs_version } => {
                self.check_receipt(&copies)?;
                match miss {
                    Some(miss) => self.observe_failure(&miss),
                    None => self.observe_success(needs_version),
                }
            }
            Action::Raise(version) => {
                let overtaken = Move::Settle { is_overtaken: true, has_covered_rows: false };
                let is_right = self.settled == Some(overtaken) && version == HIGHER_VERSION;
                ensure(is_right, "a new version is needless, or brings deleted rows back")?;
                self.tell(Told::HandedOver)
            }
            Action::Redirect(_) => {
                let has_moved = self.known_shard == ShardState::Moved;
                ensure(has_moved && self.tick < DEADLINE, "a needless redirection")?;
                self.tell(Told::HandedOver)
            }
            Action::Finish { is_loss } => self.observe_finish(is_loss),
            Action::Insist { .. } | Action::Record { .. } | Action::Refused { .. } => Ok(()),
        }
    }

    fn observe_request(&mut self, request: &Request) -> Result<(), Violation> {
        let receiver = bit(request.node);
        let hints: Nodes = request.hints.iter().map(|(owner, _)| 1 << owner).sum();
        let has_copy = request.copy.is_some();
        let is_in_vain = !self.has_sent && self.is_out_of_reach();
        let is_only_copy = self.scene.is_any() && self.account.stored == 0;

        ensure(!is_in_vain, "the part is sent although its level is out of reach")?;
        ensure(hints & receiver == 0, "an owner is to keep its own hint")?;
        ensure(hints & !self.account.hintable == 0, "an owner gets a hint instead of a mark")?;
        ensure(request.counts_hints == is_only_copy, "a node misjudges the worth of a hint")?;

        if has_copy {
            let is_paused = self.tick < DEADLINE && self.account.pausing & receiver != 0;
            let can_tell_death = request.deadline >= self.now() + TIME_TO_DETECT_DEATH;
            ensure(!is_paused, "an owner is asked before its `retry_after`")?;
            ensure(can_tell_death, "a dead owner could pass for a slow one")?;
            self.account.asked |= receiver;
            self.account.owed &= !receiver;
        } else if self.scene.doubted & receiver != 0 {
            let well = self.steady & !self.scene.doubted & !hints;
            let is_passed_over = well & !self.account.offered != 0;
            let are_enough = count(well) >= self.scene.hint_copies();
            ensure(!(is_passed_over && are_enough), "a doubted node is preferred for a hint")?;
        }

        self.has_sent = true;
        if hints != 0 {
            self.account.offered |= receiver;
        }
        let link = if self.connected() & receiver != 0 { Link::Up } else { Link::Missing };
        self.begin(Open::Write { node: request.node.0 as usize, has_copy, hints, link })
    }

    fn begin(&mut self, request: Open) -> Result<(), Violation> {
        self.open.insert(self.open.partition_point(|open| *open < request), request);
        ensure(self.told != Told::Definite, "a request follows a definite failure")
    }

    fn observe_success(&mut self, needs_version: bool) -> Result<(), Violation> {
        let Some(Move::Settle { is_overtaken, has_covered_rows }) = self.settled else {
            return Err("success without a final version");
        };
        let may_lose = is_overtaken && !(has_covered_rows && needs_version);
        ensure(!may_lose, "an acknowledged write loses against an earlier one")?;
        ensure(is_overtaken || !needs_version, "rows are sent again needlessly")?;
        self.tell(Told::Reached)
    }

    fn observe_failure(&mut self, miss: &Miss) -> Result<(), Violation> {
        self.check_failure_is_forced()?;
        self.check_reason(miss)?;

        let Account { copy_refusals, may_exist, .. } = self.account;
        if miss.certainty == Certainty::Definite {
            ensure(!may_exist, "a definite failure of a part that a node may have")?;
            ensure(!self.has_open_write(), "a definite failure of a part that is under way")?;
            return self.tell(Told::Definite);
        }

        let may_be_refused = copy_refusals.contains_any(Code::ALL) && !may_exist;
        let is_outdated = copy_refusals.contains_any(&[Code::StaleEpoch, Code::NotOwner]);
        let has_new_owners = is_outdated && self.known_shard == ShardState::Moved;
        ensure(miss.moved.is_none(), "rows that may be stored are routed again")?;
        ensure(self.has_sent || self.scene.is_repeated, "doubt about an unsent part")?;
        ensure(!may_be_refused || self.tick > 0, "doubt about a refused part, without grace")?;
        ensure(!has_new_owners || self.tick >= DEADLINE, "the new owners are not tried")?;
        self.tell(Told::Indefinite)
    }

    /// Liveness: unless a node refuses the part, a write fails only when it has tried all nodes
    /// that could bring it to its level, or has run out of time.
    fn check_failure_is_forced(&self) -> Result<(), Violation> {
        let account = &self.account;
        if self.tick >= DEADLINE || self.is_closed {
            return Ok(());
        }
        ensure(!self.must_succeed(), "a failure although the level is reached")?;
        if account.has_refusal {
            return Ok(());
        }

        if !self.scene.is_any() || !self.has_sent {
            let unasked = self.scene.owners & !account.asked & !account.failed;
            ensure(self.is_out_of_reach(), "a failure while the level is in reach")?;
            return ensure(
                !self.has_sent || unasked == 0,
                "a failure for want of an unasked owner",
            );
        }

        ensure(account.failed == self.scene.owners, "a failure while an owner may store the part")?;
        let untried = self.steady & !account.holders & !account.declined;
        let needs_hint = account.hintable & !account.marked & !self.left();
        let has_holder = members(needs_hint).any(|owner| untried & !(1 << owner) != 0);
        ensure(!has_holder, "a failure while a node may keep a hint")
    }

    /// A failure names what a node has really answered, and tells the caller what to do next.
    fn check_reason(&self, miss: &Miss) -> Result<(), Violation> {
        use Code::*;
        let Account { codes, copy_refusals, .. } = self.account;
        let code = miss.failure.code;

        let is_late = code == DeadlineExceeded && self.tick >= DEADLINE;
        ensure(codes.contains(code) || is_late, "a failure has a code that no node has given")?;
        let has_full_queue = codes.contains_any(&[QueueFull, DiskFull]);
        ensure(!miss.are_queues_full || has_full_queue, "hint queues are blamed wrongly")?;

        let has_moved = codes.contains_any(&[StaleEpoch, NotOwner, OutOfGroup, ShardGone]);
        ensure(miss.moved.is_none() || has_moved, "rows are routed again needlessly")?;
        if miss.certainty == Certainty::Indefinite {
            return Ok(());
        }

        let must_move = copy_refusals.contains_any(&[StaleEpoch, OutOfGroup, ShardGone]);
        ensure(!must_move || miss.moved == Some(NEXT_MAP), "rows are not routed again")?;
        let is_refused = copy_refusals.contains_any(&[Corrupt, ClockSkew, SeriesLimit]);
        let names_refusal =
            [Corrupt, ClockSkew, SeriesLimit, OutOfGroup, StaleEpoch].contains(&code);
        ensure(!is_refused || names_refusal, "a temporary failure hides a refusal")
    }

    fn check_receipt(&self, copies: &[OwnerCopy]) -> Result<(), Violation> {
        let account = &self.account;
        ensure(copies.len() == count(self.scene.owners), "a receipt lacks an owner")?;

        for (owner, copy) in copies.iter().enumerate() {
            let is_among = |nodes: Nodes| nodes & (1 << owner) != 0;
            let Stored { sequence: position, buffered } = stored_by(owner);
            let is_true = match copy.state {
                CopyState::Stored { sequence } => sequence == position && !buffered,
                CopyState::Buffered { sequence } => sequence == position && buffered,
                CopyState::Hinted { holder, sequence } => {
                    account.hints[owner] & bit(holder) != 0 && sequence == hint_position(holder)
                }
                CopyState::Marked { .. } => is_among(account.marked),
                CopyState::Refused => {
                    is_among(account.refused | account.objecting) || !self.has_sent
                }
                CopyState::Outstanding => !is_among(account.hinted),
            };
            let is_held = copy.state.held() == is_among(account.stored);
            ensure(copy.owner == node(owner) && is_true && is_held, "a receipt is wrong")?;
        }
        Ok(())
    }

    fn tell(&mut self, told: Told) -> Result<(), Violation> {
        ensure(self.told == Told::Nothing, "the caller is answered twice")?;
        self.told = told;
        self.out_of_reach_at = None;
        Ok(())
    }

    fn observe_finish(&mut self, is_loss: bool) -> Result<(), Violation> {
        self.is_finished = true;
        let Account { stored, hinted, marked, refused, objecting, abandoned, .. } = self.account;
        let is_kept = stored | hinted != 0;
        ensure(self.told != Told::Nothing, "the caller is never answered")?;
        ensure(!self.has_open_write(), "the budget is released while the part is under way")?;
        ensure(
            !is_loss || (is_kept && abandoned != 0),
            "`close` reports a loss, but there is none",
        )?;
        if !self.has_sent || matches!(self.told, Told::Definite | Told::HandedOver) {
            return Ok(());
        }

        // An objection stands unless another owner has stored the part.
        let refused = refused | if stored == 0 { objecting } else { 0 };
        let lacking = self.scene.owners & !(stored | hinted | marked | refused | self.left());
        let is_needed = is_kept && self.known_shard != ShardState::Dropped;
        ensure(lacking & !abandoned == 0, "a copy is forgotten")?;
        ensure(is_loss || lacking == 0 || !is_needed, "`close` is true after a copy was given up")?;

        for owner in members(hinted & !(stored | marked | refused | objecting | self.left())) {
            let holders = self.account.hints[owner];
            let willing = self.steady & !self.account.declined & !holders & !(1 << owner);
            let are_enough = count(holders) == self.scene.hint_copies();
            ensure(are_enough || willing == 0 || self.is_closed, "an owner has too few hints")?;
        }
        Ok(())
    }
}

/// What must hold whenever the write waits.
impl World<'_> {
    pub(super) fn check(&mut self, timeout: Option<Instant>) -> Result<(), Violation> {
        if self.question != Question::None {
            return Ok(());
        }
        if !self.is_finished {
            ensure(timeout.is_some() || !self.open.is_empty(), "the budget is never released")?;
            ensure(timeout.is_none_or(|timeout| timeout > self.now()), "a timeout is ignored")?;
        }
        if self.told != Told::Nothing {
            return Ok(());
        }

        ensure(!self.must_succeed(), "the caller waits although the level is reached")?;
        ensure(self.tick < DEADLINE, "the caller waits beyond the deadline")?;
        if self.is_out_of_reach() {
            let since = *self.out_of_reach_at.get_or_insert(self.tick);
            let is_in_grace = since == self.tick && self.account.has_refusal;
            return ensure(is_in_grace && self.account.stored == 0, "the caller waits in vain");
        }

        self.check_owners_get_a_chance(timeout)
    }

    /// Liveness: an owner that was busy or held back is asked in time, and the level `any` does not
    /// wait for a sick owner while other nodes could keep hints.
    fn check_owners_get_a_chance(&self, timeout: Option<Instant>) -> Result<(), Violation> {
        let account = &self.account;
        if account.has_refusal || self.is_closed {
            return Ok(());
        }

        let is_due = self.tick == 0 && timeout.is_some_and(|timeout| timeout <= self.scene.time(1));
        ensure(account.owed == 0 || is_due, "an owner that may store the part is not asked")?;

        let untried = self.steady & !self.scene.owners & !account.holders & !account.declined;
        let are_all_sick = account.hintable == self.scene.owners && account.slow == 0;
        let is_idle = self.scene.is_any() && are_all_sick && self.open.is_empty();
        ensure(!is_idle || untried == 0, "a sick owner delays the level `any`")
    }

    /// Checks a receipt's progress, and the number of hints.
    pub(super) fn check_progress(
        &self,
        progress: impl Iterator<Item = ReplicaWriteProgress>,
    ) -> Result<(), Violation> {
        // The write has not looked at its last event yet.
        if self.question == Question::Redial {
            return Ok(());
        }

        let account = &self.account;
        for (owner, copy) in progress.enumerate() {
            let is_among = |nodes: Nodes| nodes & (1 << owner) != 0;
            let mut holders = 0;
            for &(holder, sequence) in &copy.hints {
                holders |= bit(holder);
                ensure(sequence == hint_position(holder), "the progress misplaces a hint")?;
            }

            let is_refused = is_among(account.refused | account.objecting) || !self.has_sent;
            ensure(copy.held == is_among(account.stored), "the progress misreports a copy")?;
            ensure(holders == account.hints[owner], "the progress misreports the hints")?;
            ensure(
                copy.marked.is_none() || is_among(account.marked),
                "the progress invents a mark",
            )?;
            ensure(!copy.refused || is_refused, "the progress invents a refusal")?;
            ensure(copy.ended || !self.is_finished, "the progress of a copy never ends")?;
            ensure(copy.hints.len() <= self.scene.hint_copies(), "an owner has too many hints")?;
        }
        Ok(())
    }

    /// Checks that the first requests spare the owners whose circuit breakers hold them back.
    pub(super) fn check_start(&self) -> Result<(), Violation> {
        let scene = self.scene;
        let well = self.live & !scene.doubted;
        let needed = if scene.is_any() && well != 0 { 0 } else { scene.needed() };
        let missing = needed.saturating_sub(count(well & scene.owners));
        ensure(count(self.account.asked & scene.doubted) <= missing, "a circuit breaker is ignored")
    }

    /// Whether the guarantees allow an acknowledgement. The level `any` needs "one replica, or else
    /// two other nodes as hints (one, if only one is up and has a working disk)".
    fn may_succeed(&self) -> bool {
        self.is_reached(self.was_holder_alone)
    }

    /// Whether the guarantees demand an acknowledgement. A sick node counts as a dead one.
    fn must_succeed(&self) -> bool {
        let can_tell = !self.has_unnoticed_crash && !self.is_closed;
        self.is_reached(can_tell && self.account.further_holders(self.live) == 0)
    }

    fn is_reached(&self, is_holder_alone: bool) -> bool {
        let holders = count(self.account.holders);
        let is_hinted = holders >= 2 || (holders == 1 && is_holder_alone);
        count(self.account.stored) >= self.scene.needed() || (self.scene.is_any() && is_hinted)
    }

    fn is_out_of_reach(&self) -> bool {
        // An owner that has failed may have stored the part at a later attempt.
        let failed = self.account.failed & !self.account.stored;
        if self.scene.is_any() {
            !self.has_sent && self.live == 0
        } else {
            count(self.scene.owners & !failed) < self.scene.needed()
        }
    }

    fn has_open_write(&self) -> bool {
        self.open.iter().any(|request| matches!(request, Open::Write { .. }))
    }
}
