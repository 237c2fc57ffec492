//! Runs a write in the model, and searches all of its states.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hash, Hasher},
};

use super::{
    guarantees::Violation,
    scene::{Focus, Scene, members},
    world::{Move, World},
};
use crate::write::quorum::{Caller, QuorumWrite, Reasons, replica::Replica};

/// A write, and the cluster around it.
#[derive(Clone)]
pub(super) struct Run<'a> {
    write: QuorumWrite,
    world: World<'a>,
}

impl<'a> Run<'a> {
    pub(super) fn begin(scene: &'a Scene, focus: &'a Focus) -> Result<Self, Violation> {
        let world = World::new(scene, focus);
        let is_admitted = |owner: usize| (scene.down | scene.doubted) & (1 << owner) == 0;
        let is_admitted = members(scene.owners).map(is_admitted).collect();
        let write =
            QuorumWrite::new(scene.plan(), &scene.owner_ids(), is_admitted, &world, world.now());

        let mut run = Self { write, world };
        run.carry_out()?;
        run.world.check_start()?;
        Ok(run)
    }

    pub(super) fn moves(&self, faults: u8) -> Vec<(Move, u8)> {
        self.world.moves(self.write.poll_timeout(), faults)
    }

    pub(super) fn make(&mut self, next: Move) -> Result<(), Violation> {
        let timeout = if matches!(next, Move::Tick) { self.write.poll_timeout() } else { None };
        if let Some(event) = self.world.make(next, timeout) {
            self.write.handle(event, &self.world, self.world.now());
        }
        self.carry_out()
    }

    pub(super) fn check_progress(&self) -> Result<(), Violation> {
        self.world.check_progress(self.write.progress())
    }

    fn carry_out(&mut self) -> Result<(), Violation> {
        while let Some(action) = self.write.poll_action() {
            self.world.observe(action)?;
        }
        self.world.check(self.write.poll_timeout())
    }

    /// Identifies the state. It leaves out what only words a message, and the lengths of pauses,
    /// which all end before the world's next time.
    fn fingerprint(&self) -> u64 {
        let QuorumWrite {
            replicas,
            tracker,
            caller,
            may_exist,
            standby_until,
            has_hinted_objectors,
            has_dropped_copy,
            failed_holders,
            postponed,
            reasons,
            plan: _,
            now: _,
            actions: _,
        } = &self.write;

        let mut hasher = Mixer::default();
        (&self.world, caller, tracker.verdict(), postponed).hash(&mut hasher);
        (has_hinted_objectors, has_dropped_copy, failed_holders).hash(&mut hasher);
        for Replica { state, hints, open_hints, is_standby, .. } in replicas {
            (state, open_hints, is_standby.then_some(standby_until)).hash(&mut hasher);
            // The order of the hints decides only which one a receipt shows.
            hasher.write_u64(hints.iter().map(|(holder, _)| 1 << holder.0).sum());
        }

        // The rest serves only to answer the caller.
        if matches!(caller, Caller::Waiting(_)) {
            let Reasons { refusal, moved, are_owners_outdated, .. } = reasons;
            (tracker, may_exist, refusal.is_some(), moved, are_owners_outdated).hash(&mut hasher);
            for replica in replicas {
                replica.lacks_holder.hash(&mut hasher);
            }
        }
        hasher.finish()
    }
}

/// A hasher that is fast in a debug build.
#[derive(Default)]
pub(super) struct Mixer(pub(super) u64);

impl Hasher for Mixer {
    fn write_u64(&mut self, word: u64) {
        let product = (self.0 ^ word ^ 0x2545_f491_4f6c_dd1d).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = product ^ (product >> 32);
    }

    fn write_u8(&mut self, word: u8) {
        self.write_u64(word as u64);
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(word as u64);
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u8(*byte);
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// A depth-first search through the runs of one scene.
#[derive(Default)]
pub(super) struct Search {
    /// For each state, the most faults that were left when it was explored.
    seen: HashMap<u64, u8, BuildHasherDefault<Mixer>>,
    /// The states that lead to the present one, each with its faults left.
    states: Vec<(u64, u8)>,
    moves: Vec<Move>,
}

impl Search {
    /// Explores all runs with at most `faults` faults, and returns the number of their states.
    pub(super) fn run(scene: &Scene, focus: &Focus, faults: u8) -> usize {
        let mut search = Self::default();
        if let Err(violation) = Run::begin(scene, focus).and_then(|run| search.explore(run, faults))
        {
            fail(violation, scene, &search.moves);
        }
        search.seen.len()
    }

    fn explore(&mut self, mut run: Run<'_>, faults: u8) -> Result<(), Violation> {
        // Nothing follows the end, so it is cheaper to check it again than to remember it.
        if run.world.is_finished {
            return run.check_progress();
        }

        let state = run.fingerprint();
        if self.seen.get(&state).is_some_and(|earlier| *earlier >= faults) {
            let is_circle = self.states.contains(&(state, faults));
            return if is_circle { Err("the write spins without a pause") } else { Ok(()) };
        }
        if self.seen.insert(state, faults).is_none() {
            run.check_progress()?;
        }

        self.states.push((state, faults));
        if let Some((&(last, cost), others)) = run.moves(faults).split_last() {
            for &(next, cost) in others {
                let mut run = run.clone();
                self.moves.push(next);
                run.make(next)?;
                self.explore(run, faults - cost)?;
                self.moves.pop();
            }

            // The last move needs no copy of the run.
            self.moves.push(last);
            run.make(last)?;
            self.explore(run, faults - cost)?;
            self.moves.pop();
        }
        self.states.pop();
        Ok(())
    }
}

/// Reports a violation, with the moves that have led to it.
pub(super) fn fail(violation: Violation, scene: &Scene, moves: &[Move]) -> ! {
    let moves: String = moves.iter().map(|next| format!("\n  {next:?}")).collect();
    panic!("{violation}\nin {scene:?}, after:{moves}");
}
