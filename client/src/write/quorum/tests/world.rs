//! A model of everything around a quorum write: the nodes, the network, the clock and the caller.
//! It keeps its own account of what the nodes have, and holds the write to its guarantees.
//!
//! Every answer but the usual one is a *fault*. So are an owner that is not up at the start, its
//! return, a release, a new version and closing the client. Hint queues that are full throughout
//! and the passing of time are free.

use std::{
    hash::{Hash, Hasher},
    time::Duration,
};

use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{BatchId, Epoch, MetaIndex, NodeId, Sequence, ShardId},
    message::Answer,
};
use tokio::time::Instant;

use crate::{
    core::HealthRank,
    error::Certainty,
    write::quorum::{
        self, Action, Cause, ClusterView, Event, Failure, HintOutcome, Miss, Placement, Plan,
        Request,
    },
};

/// The times that the clock shows, in seconds: the start, a time after all first pauses, the
/// deadline, and times at which copies are overdue.
const TIMES: [u64; 6] = [0, 6, 10, 80, 90, 100];
const DEADLINE: usize = 2;
const OVERDUE: usize = 3;
const FIRST_MAP: MetaIndex = MetaIndex(1);
const NEXT_MAP: MetaIndex = MetaIndex(2);

/// The guarantee that a write has broken.
pub(super) type Violation = &'static str;

fn ensure(holds: bool, violation: Violation) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(violation) }
}

/// An owner's state when the write begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Up,
    /// The owner is connected, but its circuit breaker admits no copy.
    HeldBack,
    Down,
}

/// The circumstances of a write. Nodes are numbered from 0, and the owners come first.
#[derive(Debug)]
pub(super) struct Scene {
    level: Level,
    pub(super) starts: Vec<Start>,
    /// The number of live nodes that are no owners.
    others: usize,
    are_queues_full: bool,
    is_repeated: bool,
    began: Instant,
}

impl Scene {
    /// All scenes with this many owners, apart from the owners' order.
    pub(super) fn all(owners: usize, level: Level) -> Vec<Self> {
        let mut scenes = Vec::new();
        for up in 0..=owners {
            for held_back in 0..=owners - up {
                // The client overrides circuit breakers that admit too few owners.
                if held_back > 0 && level != Level::Any && up < needed(level, owners) {
                    continue;
                }
                let mut starts = vec![Start::Up; up];
                starts.resize(up + held_back, Start::HeldBack);
                starts.resize(owners, Start::Down);

                let other_counts: &[usize] = match owners {
                    1 => &[0, 2],
                    _ if up == 0 => &[0, 2],
                    2 => &[1],
                    _ => &[0],
                };
                for &others in other_counts {
                    for (are_queues_full, is_repeated) in
                        [(false, false), (true, false), (false, true)]
                    {
                        if is_repeated && owners > 1 {
                            continue;
                        }
                        let starts = starts.clone();
                        let began = Instant::now();
                        scenes.push(Self {
                            level,
                            starts,
                            others,
                            are_queues_full,
                            is_repeated,
                            began,
                        });
                    }
                }
            }
        }
        scenes
    }

    pub(super) fn owners(&self) -> Vec<NodeId> {
        (0..self.starts.len()).map(node).collect()
    }

    pub(super) fn plan(&self) -> Plan {
        Plan {
            batch: BatchId(0),
            shard: ShardId(1),
            epoch: Epoch(1),
            meta_index: FIRST_MAP,
            level: self.level,
            hint_copies: if self.level == Level::Any { 2 } else { 1 },
            deadline: self.time(DEADLINE),
            is_repeated: self.is_repeated,
        }
    }

    fn time(&self, tick: usize) -> Instant {
        self.began + Duration::from_secs(TIMES[tick])
    }
}

/// The number of owners that must store a write, as the manual defines the levels.
fn needed(level: Level, owners: usize) -> usize {
    match level {
        Level::Any | Level::One => 1,
        Level::Quorum => (owners + 1).div_ceil(2),
        Level::All => owners,
    }
}

/// A set of nodes, with one bit for each.
type Nodes = u8;

const fn node(index: usize) -> NodeId {
    NodeId(index as u64)
}

fn members(nodes: Nodes) -> impl Iterator<Item = usize> {
    (0..8).filter(move |index| nodes & (1 << index) != 0)
}

/// What a node does with its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyFate {
    Stored,
    Busy,
    Withdrawn,
    DiskFull,
    /// The connection is lost after the request was sent.
    Lost,
    /// There is no answer until the deadline.
    Late,
    Corrupt,
    ClockSkew,
    SeriesLimit,
    /// The shard's group has been ended early.
    OutOfGroup,
    /// The shard has other owners now. Its last owner has left.
    Moved,
}

const COPY_FATES: [CopyFate; 11] = {
    use CopyFate::*;
    [
        Stored,
        Busy,
        Withdrawn,
        DiskFull,
        Lost,
        Late,
        Corrupt,
        ClockSkew,
        SeriesLimit,
        OutOfGroup,
        Moved,
    ]
};

/// What a node does with the hints of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HintFate {
    Kept,
    Lost,
    Answered(Code),
}

const HINT_FATES: [HintFate; 7] = [
    HintFate::Kept,
    HintFate::Lost,
    HintFate::Answered(Code::QueueFull),
    HintFate::Answered(Code::ShuttingDown),
    HintFate::Answered(Code::GroupClosing),
    HintFate::Answered(Code::ClockSkew),
    HintFate::Answered(Code::OutOfGroup),
];

/// A request without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Open {
    Write { node: usize, has_copy: bool, hints: Nodes },
    Mark { owner: usize, holder: Option<usize> },
}

/// Something that the world does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    Answer(Open, Option<CopyFate>, HintFate),
    AnswerMark {
        request: Open,
        is_kept: bool,
    },
    Tick,
    Release,
    /// An attempt with a higher version takes the acknowledged part over.
    Supersede,
    /// The owners that were down come back.
    Return,
    Close,
}

/// What the caller has been told.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Told {
    Nothing,
    Reached,
    Indefinite,
    Definite,
    HandedOver,
}

/// The world's account of one write.
#[derive(Clone, Copy, Default)]
struct Account {
    /// The owners that were sent their copies.
    asked: Nodes,
    stored: Nodes,
    /// The owners that are down, or have answered that they cannot store the part.
    failed: Nodes,
    /// The owners for which a refusal was given that another owner's copy may overrule.
    objecting: Nodes,
    /// The owners that have a hint or a mark, have refused for good, or were counted as given up.
    settled: Nodes,
    /// The owners for which a hint is in order, because they are not just slow or at their limit.
    hintable: Nodes,
    /// The nodes that keep a hint.
    holders: Nodes,
    has_refusal: bool,
    /// Whether an owner has refused its own copy, and not only a hint.
    has_refused_copy: bool,
    /// Whether a node has the part, or may have it.
    may_exist: bool,
}

#[derive(Clone)]
pub(super) struct World<'a> {
    scene: &'a Scene,
    tick: usize,
    live: Nodes,
    open: Vec<Open>,
    account: Account,
    told: Told,
    /// The tick at which the level became impossible, while the caller waits.
    out_of_reach_at: Option<usize>,
    has_sent: bool,
    has_moved: bool,
    is_released: bool,
    is_closed: bool,
    is_finished: bool,
}

impl Hash for World<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Account { stored, objecting, settled, hintable, .. } = self.account;
        (self.tick, self.live, &self.open, self.told).hash(hasher);
        (self.has_moved, self.is_released, self.is_closed).hash(hasher);
        (stored, objecting & !stored, settled & !stored, hintable & !stored).hash(hasher);

        // The rest serves only to judge the caller's answer.
        if self.told == Told::Nothing {
            let Account { asked, failed, holders, has_refusal, may_exist, .. } = self.account;
            (asked, failed, holders, has_refusal, may_exist, self.out_of_reach_at).hash(hasher);
            (self.account.has_refused_copy && !may_exist).hash(hasher);
        }
    }
}

impl<'a> World<'a> {
    pub(super) fn new(scene: &'a Scene) -> Self {
        let owners = |wanted: Start| -> Nodes {
            let found = scene.starts.iter().enumerate().filter(|(_, start)| **start == wanted);
            found.map(|(index, _)| 1 << index).sum()
        };
        let down = owners(Start::Down);
        let all = (1 << (scene.starts.len() + scene.others)) - 1;

        Self {
            scene,
            tick: 0,
            live: all & !down,
            open: Vec::new(),
            account: Account {
                failed: down,
                hintable: down | owners(Start::HeldBack),
                may_exist: scene.is_repeated,
                ..Account::default()
            },
            told: Told::Nothing,
            out_of_reach_at: None,
            has_sent: false,
            has_moved: false,
            is_released: false,
            is_closed: false,
            is_finished: false,
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.scene.time(self.tick)
    }

    /// All that may happen next with at most `faults` faults, each with its number of faults.
    pub(super) fn moves(&self, timeout: Option<Instant>, faults: u8) -> Vec<(Move, u8)> {
        let mut moves = Vec::new();
        if self.is_finished {
            return moves;
        }
        let mut offer = |next: Move, cost: u8| {
            if cost <= faults {
                moves.push((next, cost));
            }
        };

        for &request in &self.open {
            self.offer_answers(request, &mut offer);
        }
        // The time at which copies are overdue comes only when requests have long been answered.
        let has_time = self.tick < DEADLINE || (timeout.is_some() && self.open.is_empty());
        if has_time && self.tick + 1 < TIMES.len() {
            offer(Move::Tick, 0);
        }
        if self.told == Told::Reached {
            offer(Move::Supersede, 1);
            if !self.is_released {
                offer(Move::Release, 1);
            }
        }
        if !self.is_closed {
            offer(Move::Close, 1);
            if self.all_owners() & !self.live != 0 {
                offer(Move::Return, 1);
            }
        }
        moves
    }

    fn offer_answers(&self, request: Open, offer: &mut impl FnMut(Move, u8)) {
        let (has_copy, hints) = match request {
            Open::Write { has_copy, hints, .. } => (has_copy, hints),
            Open::Mark { holder, .. } => {
                let may_be_kept = holder.is_some() && !self.is_closed;
                if may_be_kept {
                    offer(Move::AnswerMark { request, is_kept: true }, 0);
                }
                return offer(Move::AnswerMark { request, is_kept: false }, may_be_kept.into());
            }
        };
        if self.is_closed {
            return offer(
                Move::Answer(request, has_copy.then_some(CopyFate::Lost), HintFate::Lost),
                0,
            );
        }

        let by_queue = if self.scene.are_queues_full {
            HintFate::Answered(Code::QueueFull)
        } else {
            HintFate::Kept
        };
        if !has_copy {
            for fate in HINT_FATES {
                offer(Move::Answer(request, None, fate), (fate != by_queue).into());
            }
            return;
        }

        for copy in COPY_FATES {
            let cost = u8::from(copy != CopyFate::Stored);
            let (usual, is_separate) = match copy {
                CopyFate::Late if self.tick < DEADLINE => continue,
                // The request fails as a whole.
                CopyFate::Lost | CopyFate::Late => (HintFate::Lost, false),
                CopyFate::Withdrawn | CopyFate::Corrupt => {
                    (HintFate::Answered(Code::ShuttingDown), false)
                }
                CopyFate::SeriesLimit => (HintFate::Answered(Code::SeriesLimit), true),
                CopyFate::OutOfGroup => (HintFate::Answered(Code::OutOfGroup), true),
                _ => (by_queue, true),
            };
            offer(Move::Answer(request, Some(copy), usual), cost);
            if is_separate && hints != 0 {
                for fate in HINT_FATES.into_iter().filter(|fate| *fate != usual) {
                    offer(Move::Answer(request, Some(copy), fate), cost + 1);
                }
            }
        }
    }

    /// Makes a move, and returns the event by which the write learns of it.
    pub(super) fn make(&mut self, next: Move, timeout: Option<Instant>) -> Option<Event> {
        if let Move::Answer(request, ..) | Move::AnswerMark { request, .. } = next {
            self.open.remove(self.open.binary_search(&request).unwrap());
        }

        match next {
            Move::Answer(Open::Write { node: index, hints, .. }, copy, fate) => {
                let copy = copy.map(|copy| (index, self.answer_copy(index, copy)));
                let hints =
                    members(hints).map(|owner| (owner, self.answer_hint(index, owner, fate)));
                return Some(Event::Answered { node: node(index), copy, hints: hints.collect() });
            }
            Move::AnswerMark { request: Open::Mark { owner, holder }, is_kept } => {
                if is_kept {
                    self.account.settled |= 1 << owner;
                } else {
                    self.account.hintable |= 1 << owner;
                }
                let holder = holder.filter(|_| is_kept).map(node);
                return Some(Event::Marked { replica: owner, holder });
            }
            Move::Answer(..) | Move::AnswerMark { .. } => unreachable!(),
            Move::Tick => {
                // The time before the deadline is of interest only if the write waits for it.
                let is_awaited = timeout.is_some_and(|timeout| timeout <= self.scene.time(1));
                self.tick = if self.tick == 0 && !is_awaited { DEADLINE } else { self.tick + 1 };
                return timeout.filter(|timeout| *timeout <= self.now()).map(|_| Event::Timeout);
            }
            Move::Release => {
                self.is_released = true;
                self.open.retain(|request| !matches!(request, Open::Write { has_copy: true, .. }));
                return Some(Event::Released);
            }
            Move::Supersede => self.told = Told::HandedOver,
            Move::Return => self.live |= self.all_owners(),
            Move::Close => self.is_closed = true,
        }
        None
    }

    fn answer_copy(&mut self, owner: usize, fate: CopyFate) -> Result<quorum::Stored, Failure> {
        let bit = 1 << owner;
        let account = &mut self.account;
        let whole = |code, may_be_stored| {
            Err(Failure { may_be_stored, ..Failure::new(code, Cause::Request(String::new())) })
        };
        let answered = |error| {
            let answer = Answer { error, sequence: Sequence(1), retry_after_ms: 0 };
            let sequence = Failure::check(node(owner), answer, NEXT_MAP)?;
            Ok(quorum::Stored { sequence, buffered: false })
        };

        use CopyFate::*;
        if !matches!(fate, Stored | Busy | Withdrawn) {
            account.failed |= bit;
        }
        if matches!(fate, Withdrawn | DiskFull | Lost | ClockSkew | Moved) {
            account.hintable |= bit;
        }
        if matches!(fate, ClockSkew | SeriesLimit | OutOfGroup | Moved) {
            account.objecting |= bit;
            account.has_refusal = true;
        }
        account.has_refused_copy |=
            matches!(fate, Corrupt | ClockSkew | SeriesLimit | OutOfGroup | Moved);
        account.may_exist |= matches!(fate, Stored | Lost | Late);

        match fate {
            Stored => {
                account.stored |= bit;
                answered(None)
            }
            Busy => answered(Some(Code::Busy)),
            Withdrawn => whole(Code::Io, false),
            DiskFull => answered(Some(Code::DiskFull)),
            Lost => whole(Code::Unavailable, true),
            Late => whole(Code::DeadlineExceeded, true),
            Corrupt => {
                account.settled |= bit;
                account.has_refusal = true;
                whole(Code::Corrupt, false)
            }
            ClockSkew => answered(Some(Code::ClockSkew)),
            SeriesLimit => answered(Some(Code::SeriesLimit)),
            OutOfGroup => answered(Some(Code::OutOfGroup)),
            Moved => {
                self.has_moved = true;
                answered(Some(Code::StaleEpoch))
            }
        }
    }

    fn answer_hint(&mut self, holder: usize, owner: usize, fate: HintFate) -> HintOutcome {
        let account = &mut self.account;
        let error = match fate {
            HintFate::Kept => {
                account.holders |= 1 << holder;
                account.settled |= 1 << owner;
                None
            }
            // A failed sync leaves the same doubt as a lost answer.
            HintFate::Lost => Some(Code::Io),
            HintFate::Answered(code) => Some(code),
        };
        account.may_exist |= !matches!(fate, HintFate::Answered(_));
        if matches!(error, Some(Code::ClockSkew | Code::SeriesLimit | Code::OutOfGroup)) {
            account.objecting |= 1 << owner;
            account.has_refusal = true;
        }
        HintOutcome::of(Answer { error, sequence: Sequence(1), retry_after_ms: 0 }, NEXT_MAP)
    }

    const fn all_owners(&self) -> Nodes {
        (1 << self.scene.starts.len()) - 1
    }
}

/// The guarantees.
impl World<'_> {
    /// Takes an action of the write, and checks that it is allowed.
    pub(super) fn observe(&mut self, action: Action) -> Result<(), Violation> {
        ensure(!self.is_finished, "the write goes on after it has released its budget")?;
        let request = match action {
            Action::Send(request) => self.observe_request(&request)?,
            Action::Mark { replica, holders } => {
                ensure(!holders.contains(&node(replica)), "an owner is to keep its own mark")?;
                let holder = holders.into_iter().find(|holder| self.is_live(*holder));
                Open::Mark { owner: replica, holder: holder.map(|holder| holder.0 as usize) }
            }
            Action::GaveUp { replica, is_loss } => {
                let is_in_time = self.tick < OVERDUE && !self.is_closed;
                let has_objected = self.account.objecting & (1 << replica) != 0;
                ensure(!is_in_time || has_objected, "a copy is given up early")?;
                ensure(is_loss || has_objected || self.account.stored == 0, "a loss is silent")?;
                self.account.settled |= 1 << replica;
                return Ok(());
            }
            Action::Reply { miss: None, .. } => {
                ensure(self.is_reached(), "success without the level")?;
                return self.tell(Told::Reached);
            }
            Action::Reply { miss: Some(miss), .. } => return self.observe_failure(&miss),
            Action::Redirect(_) => {
                ensure(self.has_moved && self.tick < DEADLINE, "a needless redirection")?;
                return self.tell(Told::HandedOver);
            }
            Action::Finish => return self.observe_finish(),
            _ => return Ok(()),
        };

        ensure(self.told != Told::Definite, "a request follows a definite failure")?;
        self.open.insert(self.open.partition_point(|open| *open < request), request);
        Ok(())
    }

    fn observe_request(&mut self, request: &Request) -> Result<Open, Violation> {
        let index = request.node.0 as usize;
        let hints: Nodes = request.hints.iter().map(|(owner, _)| 1 << owner).sum();
        let has_copy = request.copy.is_some();
        let is_in_vain = !self.has_sent && self.is_out_of_reach();
        let is_only_copy = self.scene.level == Level::Any && self.account.stored == 0;

        ensure(!is_in_vain, "the part is sent although its level is out of reach")?;
        ensure(hints & (1 << index) == 0, "an owner is to keep its own hint")?;
        ensure(hints & !self.account.hintable == 0, "an owner gets a hint instead of a mark")?;
        ensure(request.counts_hints == is_only_copy, "a node misjudges the worth of a hint")?;

        self.has_sent = true;
        self.account.asked |= Nodes::from(has_copy) << index;
        Ok(Open::Write { node: index, has_copy, hints })
    }

    fn observe_failure(&mut self, miss: &Miss) -> Result<(), Violation> {
        if self.scene.level != Level::Any && !self.account.has_refusal {
            let is_early = self.tick < DEADLINE && !self.is_out_of_reach();
            let unasked = self.all_owners() & !self.account.asked & !self.account.failed;
            ensure(!is_early, "a failure while the level is in reach")?;
            ensure(!self.has_sent || unasked == 0, "a failure for want of an unasked owner")?;
        }

        if miss.certainty == Certainty::Indefinite {
            ensure(miss.moved.is_none(), "rows that may be stored are routed again")?;
            ensure(self.has_sent || self.scene.is_repeated, "doubt about an unsent part")?;
            let may_be_refused = self.account.has_refused_copy && !self.account.may_exist;
            ensure(!may_be_refused || self.tick > 0, "doubt about a refused part, without grace")?;
            return self.tell(Told::Indefinite);
        }
        ensure(!self.account.may_exist, "a definite failure of a part that a node may have")?;
        ensure(!self.has_open_write(), "a definite failure of a part that is under way")?;
        self.tell(Told::Definite)
    }

    fn tell(&mut self, told: Told) -> Result<(), Violation> {
        ensure(self.told == Told::Nothing, "the caller is answered twice")?;
        self.told = told;
        self.out_of_reach_at = None;
        Ok(())
    }

    fn observe_finish(&mut self) -> Result<(), Violation> {
        self.is_finished = true;
        ensure(self.told != Told::Nothing, "the caller is never answered")?;
        ensure(!self.has_open_write(), "the budget is released while the part is under way")?;
        if !self.has_sent || matches!(self.told, Told::Definite | Told::HandedOver) {
            return Ok(());
        }

        let Account { stored, settled, objecting, .. } = self.account;
        let refused = if stored == 0 { objecting } else { 0 };
        let left = Nodes::from(self.has_moved) << (self.scene.starts.len() - 1);
        let ended = stored | settled | refused | left;
        ensure(ended == self.all_owners(), "a copy is forgotten")
    }

    /// Checks what must hold whenever the write waits.
    pub(super) fn check(&mut self, timeout: Option<Instant>) -> Result<(), Violation> {
        if !self.is_finished {
            ensure(timeout.is_some() || !self.open.is_empty(), "the budget is never released")?;
            ensure(timeout.is_none_or(|timeout| timeout > self.now()), "a timeout is ignored")?;
        }
        if self.told != Told::Nothing {
            return Ok(());
        }

        ensure(!self.is_reached(), "the caller waits although the level is reached")?;
        ensure(self.tick < DEADLINE, "the caller waits beyond the deadline")?;
        if self.is_out_of_reach() {
            let since = *self.out_of_reach_at.get_or_insert(self.tick);
            let is_in_grace = since == self.tick && self.account.has_refusal;
            ensure(is_in_grace && self.account.stored == 0, "the caller waits in vain")?;
        }
        Ok(())
    }

    fn is_reached(&self) -> bool {
        let Scene { level, starts, others, .. } = self.scene;
        let live = others + starts.iter().filter(|start| **start != Start::Down).count();
        let holders = self.account.holders.count_ones() as usize;
        let is_hinted = *level == Level::Any && holders >= live.clamp(1, 2);
        is_hinted || self.account.stored.count_ones() as usize >= needed(*level, starts.len())
    }

    fn is_out_of_reach(&self) -> bool {
        let Scene { level, starts, .. } = self.scene;
        // An owner that has failed may have stored the part at a later attempt.
        let failed = (self.account.failed & !self.account.stored).count_ones() as usize;
        match level {
            Level::Any => self.live == 0,
            level => starts.len() - failed < needed(*level, starts.len()),
        }
    }

    fn has_open_write(&self) -> bool {
        self.open.iter().any(|request| matches!(request, Open::Write { .. }))
    }
}

impl ClusterView for World<'_> {
    fn live(&self) -> Vec<NodeId> {
        members(if self.is_closed { 0 } else { self.live }).map(node).collect()
    }

    fn is_live(&self, node: NodeId) -> bool {
        !self.is_closed && self.live & (1 << node.0) != 0
    }

    fn rank(&self, _: NodeId) -> HealthRank {
        HealthRank::Well
    }

    fn placement(&self, _: ShardId) -> Option<Placement> {
        let mut owners = self.scene.owners();
        if !self.has_moved {
            return Some(Placement { epoch: Epoch(1), meta_index: FIRST_MAP, owners });
        }
        owners.pop();
        owners.push(node(7));
        Some(Placement { epoch: Epoch(2), meta_index: NEXT_MAP, owners })
    }

    fn grace(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn is_overdue(&self, deadline: Instant, now: Instant) -> bool {
        now >= deadline + Duration::from_secs(60)
    }

    fn is_closed(&self) -> bool {
        self.is_closed
    }
}
