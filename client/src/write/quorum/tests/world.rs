//! A model of everything around a quorum write: the nodes, the network, the clock and the caller.
//!
//! Every answer but the usual one is a *fault*, and so is every [`Incident`]. The arrival of a new
//! map and the passing of time are free.

use std::{
    hash::{Hash, Hasher},
    time::Duration,
};

use quorate_protocol::{
    code::Code,
    id::{Epoch, NodeId, Sequence, ShardId, Version},
    message::Answer,
};
use tokio::time::Instant;

use super::{
    account::Account,
    scene::{
        Breakdown, DEADLINE, FIRST_MAP, Focus, Incident, NEXT_MAP, Nodes, Scene, TIMES, VERSION,
        bit, count, members, node,
    },
};
use crate::{
    core::HealthRank,
    write::quorum::{Cause, ClusterView, Event, Failure, HintOutcome, Placement, Stored},
};

/// The pause that a node asks for with `GroupClosing`. It ends between the second tick and the
/// deadline.
const LONG_PAUSE_MS: u32 = 7_000;
pub(super) const TIME_TO_DETECT_DEATH: Duration = Duration::from_secs(2);
pub(super) const HIGHER_VERSION: Version = Version(VERSION.0 + 1);

/// An owner's acknowledgement. Each node has its own position, and the second one only buffers.
pub(super) const fn stored_by(owner: usize) -> Stored {
    Stored { sequence: Sequence(1 + owner as u64), buffered: owner == 1 }
}

pub(super) const fn hint_position(holder: NodeId) -> Sequence {
    Sequence(10 + holder.0)
}

/// The connection on which a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Link {
    Up,
    Broken,
    /// There was none.
    Missing,
}

/// A request without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Open {
    Write { node: usize, has_copy: bool, hints: Nodes, link: Link },
    Mark { owner: usize, holders: Nodes },
}

/// Something that the world does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    /// A node answers the copy and the hints of a request, as far as it has them.
    Answer {
        request: Open,
        copy: Option<Code>,
        hints: Option<Code>,
    },
    Fail(Open, Breakdown),
    AnswerMark {
        request: Open,
        holder: Option<usize>,
    },
    Settle {
        is_overtaken: bool,
        has_covered_rows: bool,
    },
    Redial,
    Tick,
    /// The client gets the map that a node has answered by.
    LearnMap,
    Crash(usize),
    Return,
    Release,
    Close,
    Suspend,
}

/// What the caller has been told.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Told {
    Nothing,
    Reached,
    Indefinite,
    Definite,
    HandedOver,
}

/// What the write waits for, before it takes any other event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Question {
    None,
    Version,
    Redial,
}

/// The shard in a map.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ShardState {
    Unchanged,
    /// Its last owner has left, and another node has come.
    Moved,
    Dropped,
}

#[derive(Clone)]
pub(super) struct World<'a> {
    pub(super) scene: &'a Scene,
    focus: &'a Focus,
    pub(super) tick: usize,
    pub(super) live: Nodes,
    /// The nodes that have been up all the time.
    pub(super) steady: Nodes,
    pub(super) open: Vec<Open>,
    pub(super) account: Account,
    pub(super) told: Told,
    pub(super) question: Question,
    /// The last answer to [`Question::Version`].
    pub(super) settled: Option<Move>,
    /// The shard in the nodes' map, and in the client's.
    shard: ShardState,
    pub(super) known_shard: ShardState,
    /// The tick at which the level became impossible, while the caller waits.
    pub(super) out_of_reach_at: Option<usize>,
    /// Whether there was a moment at which only one node was up to keep a hint.
    pub(super) was_holder_alone: bool,
    /// Whether a node has gone down since the write's last event.
    pub(super) has_unnoticed_crash: bool,
    pub(super) has_sent: bool,
    pub(super) is_released: bool,
    pub(super) is_suspended: bool,
    pub(super) is_closed: bool,
    pub(super) is_finished: bool,
}

impl Hash for World<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let is_answered = self.told != Told::Nothing;
        let flags = self.is_released as u8
            | (self.is_suspended as u8) << 1
            | (self.is_closed as u8) << 2
            | (self.is_finished as u8) << 3;
        hasher.write_u64(u64::from_le_bytes([
            self.tick as u8,
            self.live,
            if self.scene.is_any() { self.steady } else { 0 },
            self.told as u8,
            self.question as u8,
            self.shard as u8,
            self.known_shard as u8,
            flags,
        ]));

        for request in &self.open {
            hasher.write_u32(u32::from_le_bytes(match *request {
                Open::Write { node, has_copy, hints, link } => {
                    [node as u8, has_copy as u8, hints, link as u8]
                }
                Open::Mark { owner, holders } => [owner as u8, 2, holders, 0],
            }));
        }

        self.account.hash(hasher, self.scene, is_answered);
        if !is_answered {
            self.out_of_reach_at.hash(hasher);
            hasher.write_u8((self.was_holder_alone && self.scene.is_any()) as u8);
        }
    }
}

impl<'a> World<'a> {
    pub(super) fn new(scene: &'a Scene, focus: &'a Focus) -> Self {
        let live = (scene.owners | scene.others) & !scene.down;
        Self {
            scene,
            focus,
            tick: 0,
            live,
            steady: live,
            open: Vec::new(),
            account: Account::new(scene),
            told: Told::Nothing,
            question: Question::None,
            settled: None,
            shard: ShardState::Unchanged,
            known_shard: ShardState::Unchanged,
            out_of_reach_at: None,
            was_holder_alone: count(live) == 1,
            has_unnoticed_crash: false,
            has_sent: false,
            is_released: false,
            is_suspended: false,
            is_closed: false,
            is_finished: false,
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.scene.time(self.tick)
    }

    /// The nodes to which the client has a connection.
    pub(super) const fn connected(&self) -> Nodes {
        if self.is_closed || self.is_suspended { 0 } else { self.live }
    }

    /// All that may happen next with at most `faults` faults, each with its number of faults.
    pub(super) fn moves(&self, timeout: Option<Instant>, faults: u8) -> Vec<(Move, u8)> {
        let mut moves = Vec::new();
        match self.question {
            _ if self.is_finished => {}
            Question::Redial => moves.push((Move::Redial, 0)),
            Question::Version => {
                let settle = |is_overtaken, has_covered_rows| Move::Settle {
                    is_overtaken,
                    has_covered_rows,
                };
                moves.push((settle(false, false), 0));
                if faults > 0 && self.focus.incidents.contains(&Incident::Overtake) {
                    let unusual = [settle(true, false), settle(true, true), settle(false, true)];
                    moves.extend(unusual.map(|next| (next, 1)));
                }
            }
            Question::None => {
                for &request in &self.open {
                    self.offer_answers(request, faults, &mut moves);
                }
                self.offer_changes(timeout, &mut moves);
                if faults > 0 {
                    self.offer_incidents(&mut moves);
                }
            }
        }
        moves
    }

    fn offer_changes(&self, timeout: Option<Instant>, moves: &mut Vec<(Move, u8)>) {
        // The time at which copies are overdue comes only when requests have long been answered.
        let has_time = self.tick < DEADLINE || (timeout.is_some() && self.open.is_empty());
        if has_time && self.tick + 1 < TIMES.len() {
            moves.push((Move::Tick, 0));
        }
        if self.known_shard != self.shard {
            moves.push((Move::LearnMap, 0));
        }
    }

    fn offer_incidents(&self, moves: &mut Vec<(Move, u8)>) {
        let is_running = !self.is_closed && !self.is_suspended;
        for incident in self.focus.incidents {
            let next = match incident {
                Incident::Release if self.told == Told::Reached && !self.is_released => {
                    Move::Release
                }
                _ if !is_running => continue,
                Incident::Crash => {
                    moves.extend(members(self.live).map(|node| (Move::Crash(node), 1)));
                    continue;
                }
                Incident::Return if self.live != self.scene.owners | self.scene.others => {
                    Move::Return
                }
                Incident::Close => Move::Close,
                Incident::Suspend => Move::Suspend,
                _ => continue,
            };
            moves.push((next, 1));
        }
    }

    fn offer_answers(&self, request: Open, faults: u8, moves: &mut Vec<(Move, u8)>) {
        let (has_copy, has_hints) = match request {
            Open::Write { link: Link::Up, has_copy, hints, .. } => (has_copy, hints != 0),
            Open::Write { link: Link::Broken, .. } => {
                return moves.push((Move::Fail(request, Breakdown::Lost), 0));
            }
            Open::Write { link: Link::Missing, .. } => {
                return moves.push((Move::Fail(request, Breakdown::Unsent), 0));
            }
            Open::Mark { holders, .. } => {
                let holder = members(holders & self.connected()).next();
                moves.push((Move::AnswerMark { request, holder }, 0));
                if holder.is_some() && faults > 0 {
                    moves.push((Move::AnswerMark { request, holder: None }, 1));
                }
                return;
            }
        };

        let by_queue = self.scene.are_queues_full.then_some(Code::QueueFull);
        let mut offer = |copy: Option<Code>, cost: u8| {
            // A node refuses the hints of a part for the same reasons as its copy.
            let usual = match copy {
                Some(Code::SeriesLimit | Code::OutOfGroup | Code::ShardGone) => copy,
                _ => by_queue,
            };
            moves.push((Move::Answer { request, copy, hints: usual }, cost));

            if has_hints && cost < faults {
                let errors = self.focus.hint_errors.iter().copied().map(Some);
                for hints in errors.chain([None]).filter(|hints| *hints != usual) {
                    moves.push((Move::Answer { request, copy, hints }, cost + 1));
                }
            }
        };

        offer(None, 0);
        if faults == 0 {
            return;
        }
        for code in self.focus.copy_errors.iter().filter(|_| has_copy) {
            offer(Some(*code), 1);
        }
        for &breakdown in self.focus.breakdowns {
            let is_possible = match breakdown {
                Breakdown::Late => self.tick >= DEADLINE,
                Breakdown::Corrupt => has_copy,
                _ => true,
            };
            if is_possible {
                moves.push((Move::Fail(request, breakdown), 1));
            }
        }
    }

    /// Makes a move, and returns the event by which the write learns of it.
    pub(super) fn make(&mut self, next: Move, timeout: Option<Instant>) -> Option<Event> {
        let event = self.change(next, timeout);
        self.has_unnoticed_crash &= event.is_none();

        let Account { holders, .. } = self.account;
        self.was_holder_alone |= holders != 0 && self.account.further_holders(self.live) == 0;
        event
    }

    fn change(&mut self, next: Move, timeout: Option<Instant>) -> Option<Event> {
        match next {
            Move::Answer { request, copy, hints } => {
                return Some(self.answer(request, copy, hints));
            }
            Move::Fail(request, breakdown) => return Some(self.fail(request, breakdown)),
            Move::AnswerMark { request, holder } => {
                let Open::Mark { owner, .. } = self.end(request) else { unreachable!() };
                match holder {
                    Some(_) => self.account.marked |= 1 << owner,
                    None => self.account.hintable |= 1 << owner,
                }
                return Some(Event::Marked { replica: owner, holder: holder.map(node) });
            }
            Move::Settle { is_overtaken, has_covered_rows } => {
                self.question = Question::None;
                self.settled = Some(next);
                let version = if is_overtaken { HIGHER_VERSION } else { VERSION };
                return Some(Event::VersionSettled { version, has_covered_rows });
            }
            Move::Redial => {
                self.question = Question::None;
                self.is_suspended = false;
                return Some(Event::Redialled);
            }
            Move::Tick => {
                // The time before the deadline is of interest only if the write waits for it.
                let is_awaited = timeout.is_some_and(|timeout| timeout <= self.scene.time(1));
                self.tick = if self.tick == 0 && !is_awaited { DEADLINE } else { self.tick + 1 };
                return timeout.filter(|timeout| *timeout <= self.now()).map(|_| Event::Timeout);
            }
            Move::Release => {
                self.is_released = true;
                self.account.pausing = 0;
                self.open.retain(|request| !matches!(request, Open::Write { has_copy: true, .. }));
                return Some(Event::Released);
            }
            Move::LearnMap => self.known_shard = self.shard,
            Move::Crash(node) => {
                self.live &= !(1 << node);
                self.steady &= self.live;
                self.has_unnoticed_crash = true;
            }
            Move::Return => self.live = self.scene.owners | self.scene.others,
            Move::Close => self.is_closed = true,
            Move::Suspend => self.is_suspended = true,
        }

        self.break_links();
        None
    }

    fn break_links(&mut self) {
        let connected = self.connected();
        for request in &mut self.open {
            if let Open::Write { node, link: link @ Link::Up, .. } = request
                && connected & (1 << *node) == 0
            {
                *link = Link::Broken;
            }
        }
        self.open.sort_unstable();
    }

    fn end(&mut self, request: Open) -> Open {
        self.open.remove(self.open.iter().position(|open| *open == request).unwrap())
    }

    fn answer(&mut self, request: Open, copy: Option<Code>, hint: Option<Code>) -> Event {
        let Open::Write { node: index, has_copy, hints, .. } = self.end(request) else {
            unreachable!()
        };

        let answer =
            Answer { error: hint, sequence: hint_position(node(index)), retry_after_ms: 0 };
        let mut outcomes = Vec::new();
        for owner in members(hints) {
            self.account.answer_hint(1 << index, owner, hint);
            outcomes.push((owner, HintOutcome::of(answer, NEXT_MAP)));
        }

        let copy = has_copy.then(|| (index, self.answer_copy(index, copy)));
        Event::Answered { node: node(index), copy, hints: outcomes }
    }

    fn answer_copy(&mut self, owner: usize, error: Option<Code>) -> Result<Stored, Failure> {
        let is_confirmed = match error {
            Some(Code::NotOwner) => self.left() & (1 << owner) != 0,
            _ => self.known_shard != ShardState::Unchanged,
        };
        self.account.answer_copy(1 << owner, error, is_confirmed, self.tick == 0);

        match error {
            _ if self.shard != ShardState::Unchanged => {}
            Some(Code::StaleEpoch | Code::NotOwner) => self.shard = ShardState::Moved,
            Some(Code::ShardGone) => self.shard = ShardState::Dropped,
            _ => {}
        }

        let stored = stored_by(owner);
        let retry_after_ms = if error == Some(Code::GroupClosing) { LONG_PAUSE_MS } else { 0 };
        let answer = Answer { error, sequence: stored.sequence, retry_after_ms };
        let sequence = Failure::check(node(owner), answer, NEXT_MAP)?;
        Ok(Stored { sequence, ..stored })
    }

    fn fail(&mut self, request: Open, breakdown: Breakdown) -> Event {
        let Open::Write { node: index, has_copy, hints, .. } = self.end(request) else {
            unreachable!()
        };
        let (code, may_be_stored) = match breakdown {
            Breakdown::Withdrawn => (Code::Io, false),
            Breakdown::Lost => (Code::Unavailable, true),
            Breakdown::Late => (Code::DeadlineExceeded, true),
            Breakdown::Corrupt => (Code::Corrupt, false),
            Breakdown::Unsent => (Code::Unavailable, false),
        };

        self.account.codes.insert(code);
        self.account.may_exist |= may_be_stored;
        if has_copy {
            self.account.lose_copy(1 << index, breakdown, self.tick == 0);
        }
        if hints != 0 {
            self.account.lose_hints(1 << index, breakdown);
        }

        let failure = Failure { may_be_stored, ..Failure::new(code, Cause::Down(node(index))) };
        let hints =
            members(hints).map(|owner| (owner, HintOutcome::Failed { code, may_be_stored }));
        let copy = has_copy.then_some((index, Err(failure)));
        Event::Answered { node: node(index), copy, hints: hints.collect() }
    }

    /// The owner that has left the shard, as far as the client knows.
    pub(super) const fn left(&self) -> Nodes {
        match self.known_shard {
            ShardState::Moved => self.scene.last_owner(),
            ShardState::Unchanged | ShardState::Dropped => 0,
        }
    }
}

impl ClusterView for World<'_> {
    fn live(&self) -> Vec<NodeId> {
        members(self.connected()).map(node).collect()
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.connected() & bit(node) != 0
    }

    fn rank(&self, node: NodeId) -> HealthRank {
        if !self.is_live(node) {
            HealthRank::Down
        } else if self.scene.doubted & bit(node) != 0 {
            HealthRank::Doubted
        } else {
            HealthRank::Well
        }
    }

    fn placement(&self, _: ShardId) -> Option<Placement> {
        let mut owners = self.scene.owner_ids();
        match self.known_shard {
            ShardState::Unchanged => {
                Some(Placement { epoch: Epoch(1), meta_index: FIRST_MAP, owners })
            }
            ShardState::Moved => {
                owners.pop();
                owners.push(node(7));
                Some(Placement { epoch: Epoch(2), meta_index: NEXT_MAP, owners })
            }
            ShardState::Dropped => None,
        }
    }

    fn grace(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn time_to_detect_death(&self, _: NodeId) -> Duration {
        TIME_TO_DETECT_DEATH
    }

    fn is_redialling(&self) -> bool {
        self.is_suspended
    }

    fn is_overdue(&self, deadline: Instant, now: Instant) -> bool {
        now >= deadline + Duration::from_secs(60)
    }

    fn is_closed(&self) -> bool {
        self.is_closed
    }
}
