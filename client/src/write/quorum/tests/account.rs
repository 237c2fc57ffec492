//! The model's own account of what the nodes have, and of what they have answered.
//!
//! Invariant: the meaning of each answer is taken from section 7 of SPEC, and not from the client.

use std::hash::Hasher;

use quorate_protocol::code::Code;

use super::scene::{Breakdown, MAX_OWNERS, Nodes, Scene, count};

/// A set of codes, with one bit for each.
#[derive(Clone, Copy, Default)]
pub(super) struct Codes(u64);

impl Codes {
    pub(super) const fn insert(&mut self, code: Code) {
        self.0 |= 1 << code.number();
    }

    pub(super) const fn contains(self, code: Code) -> bool {
        self.0 & (1 << code.number()) != 0
    }

    pub(super) fn contains_any(self, codes: &[Code]) -> bool {
        codes.iter().any(|code| self.contains(*code))
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct Account {
    /// The owners that were sent their copies.
    pub(super) asked: Nodes,
    pub(super) stored: Nodes,
    /// The owners that are down, or have answered that they cannot store the part in time.
    pub(super) failed: Nodes,
    /// The owners that could still store the part early on, and must be asked before the deadline.
    pub(super) owed: Nodes,
    /// The owners that have asked for a pause until after the second tick.
    pub(super) pausing: Nodes,
    /// The owners whose last answer has shown that they work, but cannot take the copy just now.
    pub(super) slow: Nodes,
    /// The owners whose last answer has shown a broken disk.
    pub(super) faulty: Nodes,
    /// The owners for which a refusal was given that another owner's copy may overrule.
    pub(super) objecting: Nodes,
    /// The owners whose copies were refused for good.
    pub(super) refused: Nodes,
    pub(super) marked: Nodes,
    /// The owners whose copies the write has counted as given up.
    pub(super) abandoned: Nodes,
    /// The owners for which a hint is in order, because they are not just slow or at their limit.
    pub(super) hintable: Nodes,

    /// For each owner, the nodes that keep a hint.
    pub(super) hints: [Nodes; MAX_OWNERS],
    /// The owners that have a hint.
    pub(super) hinted: Nodes,
    /// The nodes that keep a hint.
    pub(super) holders: Nodes,
    /// The nodes that were sent a hint.
    pub(super) offered: Nodes,
    /// The nodes that have not kept a hint.
    pub(super) declined: Nodes,
    /// The nodes that have not kept a hint because they are down or sick.
    pub(super) sick: Nodes,

    /// The codes of all failures.
    pub(super) codes: Codes,
    /// The codes with which owners have finally refused their own copies.
    pub(super) copy_refusals: Codes,
    pub(super) has_refusal: bool,
    /// Whether a node has the part, or may have it.
    pub(super) may_exist: bool,
}

impl Account {
    pub(super) fn new(scene: &Scene) -> Self {
        let mut codes = Codes::default();
        if scene.down != 0 {
            codes.insert(Code::Unavailable);
        }

        let held_back = scene.doubted & scene.owners;
        Self {
            failed: scene.down,
            owed: held_back,
            hintable: scene.down | held_back,
            may_exist: scene.is_repeated,
            codes,
            ..Self::default()
        }
    }

    /// Notes an owner's answer to its copy. `is_confirmed` tells whether the client's map agrees
    /// with a complaint about the route.
    pub(super) fn answer_copy(
        &mut self,
        owner: Nodes,
        error: Option<Code>,
        is_confirmed: bool,
        is_early: bool,
    ) {
        self.faulty &= !owner;
        self.slow &= !owner;
        let Some(code) = error else {
            self.stored |= owner;
            self.may_exist = true;
            return;
        };

        self.codes.insert(code);
        let is_unconfirmed = matches!(code, Code::StaleEpoch | Code::NotOwner) && !is_confirmed;
        if is_unconfirmed || matches!(code, Code::Busy | Code::GroupClosing) {
            self.slow |= owner;
        }

        match code {
            Code::Busy => self.put_off(owner, is_early),
            _ if is_unconfirmed => self.put_off(owner, is_early),
            Code::GroupClosing if is_early => self.pausing |= owner,
            // The pause ends after the deadline.
            Code::GroupClosing => self.failed |= owner,
            Code::DiskFull | Code::Io => {
                self.fail(owner);
                self.faulty |= owner;
                self.may_exist |= code == Code::Io;
            }
            Code::ClockSkew | Code::StaleEpoch => {
                self.refuse_copy(owner, code);
                self.objecting |= owner;
                self.hintable |= owner;
            }
            Code::SeriesLimit | Code::OutOfGroup => {
                self.refuse_copy(owner, code);
                self.objecting |= owner;
            }
            Code::NotOwner | Code::ShardGone => {
                self.refuse_copy(owner, code);
                self.refused |= owner;
            }
            _ => unreachable!("no search answers a copy with {code:?}"),
        }
    }

    /// Notes that the request with an owner's copy has failed as a whole.
    pub(super) fn lose_copy(&mut self, owner: Nodes, breakdown: Breakdown, is_early: bool) {
        self.faulty &= !owner;
        self.slow &= !owner;
        match breakdown {
            Breakdown::Withdrawn => {
                self.put_off(owner, is_early);
                self.hintable |= owner;
            }
            Breakdown::Lost | Breakdown::Unsent => self.fail(owner),
            Breakdown::Late => self.failed |= owner,
            Breakdown::Corrupt => {
                self.refuse_copy(owner, Code::Corrupt);
                self.refused |= owner;
            }
        }
    }

    /// Notes a node's answer to the hint for an owner.
    pub(super) fn answer_hint(&mut self, holder: Nodes, owner: usize, error: Option<Code>) {
        let Some(code) = error else {
            self.hints[owner] |= holder;
            self.hinted |= 1 << owner;
            self.holders |= holder;
            self.may_exist = true;
            return;
        };

        self.codes.insert(code);
        self.declined |= holder;
        match code {
            Code::Io | Code::DiskFull | Code::ShuttingDown => self.sick |= holder,
            Code::ClockSkew | Code::SeriesLimit | Code::OutOfGroup => {
                self.objecting |= 1 << owner;
                self.has_refusal = true;
            }
            Code::ShardGone => {
                self.refused |= 1 << owner;
                self.has_refusal = true;
            }
            _ => {}
        }
        self.may_exist |= code == Code::Io;
    }

    /// Notes that a request with hints has failed as a whole.
    pub(super) const fn lose_hints(&mut self, holder: Nodes, breakdown: Breakdown) {
        self.declined |= holder;
        if !matches!(breakdown, Breakdown::Late | Breakdown::Corrupt) {
            self.sick |= holder;
        }
    }

    /// The nodes among `live` that could keep a further hint. No node keeps a hint for itself.
    pub(super) const fn further_holders(&self, live: Nodes) -> Nodes {
        let only_target = if count(self.hinted) == 1 { self.hinted } else { 0 };
        live & !self.holders & !self.sick & !only_target
    }

    const fn put_off(&mut self, owner: Nodes, is_early: bool) {
        if is_early {
            self.owed |= owner;
        }
    }

    const fn fail(&mut self, owner: Nodes) {
        self.failed |= owner;
        self.hintable |= owner;
    }

    const fn refuse_copy(&mut self, owner: Nodes, code: Code) {
        self.failed |= owner;
        self.has_refusal = true;
        self.copy_refusals.insert(code);
    }

    /// Hashes what can still decide a verdict. Like the write's own reasons, the codes are left
    /// out, so they are checked only on the first way to each state.
    pub(super) fn hash(&self, hasher: &mut impl Hasher, scene: &Scene, is_answered: bool) {
        let lacking = !self.stored;
        let declined = if scene.is_any() { self.declined } else { 0 };
        let offered = if scene.doubted == 0 { 0 } else { self.offered };
        hasher.write_u64(u64::from_le_bytes([
            self.stored,
            self.objecting & lacking,
            (self.refused | self.marked) & lacking,
            self.abandoned & lacking,
            self.hintable & lacking,
            self.pausing,
            declined,
            offered,
        ]));

        if !is_answered {
            let has_refused_copy = self.copy_refusals.0 != 0 && !self.may_exist;
            hasher.write_u64(u64::from_le_bytes([
                self.asked,
                self.failed,
                self.owed,
                self.holders,
                if scene.is_any() { self.sick } else { 0 },
                self.has_refusal as u8,
                self.may_exist as u8,
                has_refused_copy as u8,
            ]));
        }
    }
}
