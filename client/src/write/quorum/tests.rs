//! Checks the quorum write against its guarantees, by a search through all orders of events
//! (explicit-state model checking).
//!
//! In every state, any open request may get any answer, and the time may advance. A write can retry
//! without end, so the search bounds the number of *faults* in one run. [`world`] says what a fault
//! is, and has the guarantees. It judges only by what was sent and answered, and never looks into
//! the machine.

mod world;

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hash, Hasher},
};

use self::world::{Move, Scene, Start, Violation, World};
use super::*;

const LEVELS: [Level; 4] = [Level::Any, Level::One, Level::Quorum, Level::All];

/// A write, and the cluster around it.
#[derive(Clone)]
struct Run<'a> {
    write: QuorumWrite,
    world: World<'a>,
}

impl<'a> Run<'a> {
    fn begin(scene: &'a Scene) -> Result<Self, Violation> {
        let world = World::new(scene);
        let is_admitted: Vec<bool> = scene.starts.iter().map(|start| *start == Start::Up).collect();
        let write =
            QuorumWrite::new(scene.plan(), &scene.owners(), &is_admitted, &world, world.now());
        Self { write, world }.carry_out()
    }

    fn after(mut self, next: Move) -> Result<Self, Violation> {
        if next == Move::Supersede {
            self.write.hand_over();
        }
        if let Some(event) = self.world.make(next, self.write.poll_timeout()) {
            self.write.handle(event, &self.world, self.world.now());
        }
        self.carry_out()
    }

    fn carry_out(mut self) -> Result<Self, Violation> {
        while let Some(action) = self.write.poll_action() {
            self.world.observe(action)?;
        }
        self.world.check(self.write.poll_timeout())?;
        Ok(self)
    }

    /// Identifies the state. It leaves out what only words a message, and the lengths of pauses,
    /// which all end before the world's next time.
    fn fingerprint(&self) -> u64 {
        let QuorumWrite {
            replicas,
            tracker,
            caller,
            may_exist,
            has_hinted_objectors,
            reasons,
            plan: _,
            standby_until: _,
            now: _,
            actions: _,
        } = &self.write;

        let mut hasher = Mixer::default();
        (&self.world, caller, tracker.verdict(), has_hinted_objectors).hash(&mut hasher);
        for Replica { state, hints, open_hints, is_standby, .. } in replicas {
            (state, hints, open_hints, is_standby).hash(&mut hasher);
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
struct Mixer(u64);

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
struct Search {
    /// For each state, the most faults that were left when it was explored.
    seen: HashMap<u64, u8, BuildHasherDefault<Mixer>>,
    /// The states that lead to the present one, each with its faults left.
    states: Vec<(u64, u8)>,
    moves: Vec<Move>,
}

impl Search {
    fn explore(&mut self, run: &Run<'_>, faults: u8) -> Result<(), Violation> {
        let state = run.fingerprint();
        if self.seen.get(&state).is_some_and(|earlier| *earlier >= faults) {
            let is_circle = self.states.contains(&(state, faults));
            return if is_circle { Err("the write spins without a pause") } else { Ok(()) };
        }
        self.seen.insert(state, faults);

        self.states.push((state, faults));
        for (next, cost) in run.world.moves(run.write.poll_timeout(), faults) {
            self.moves.push(next);
            self.explore(&run.clone().after(next)?, faults - cost)?;
            self.moves.pop();
        }
        self.states.pop();
        Ok(())
    }
}

/// Explores all runs with this many owners and at most `faults` faults.
fn explore(owners: usize, level: Level, faults: u8) {
    let mut states = 0;
    for scene in Scene::all(owners, level) {
        let not_up = scene.starts.iter().filter(|start| **start != Start::Up).count();
        let faults = faults.saturating_sub(not_up as u8);

        let mut search = Search::default();
        if let Err(violation) = Run::begin(&scene).and_then(|run| search.explore(&run, faults)) {
            panic!("{violation}\nin {scene:?}\nafter {:#?}", search.moves);
        }
        states += search.seen.len();
    }
    println!("{states} states: {owners} owners, level {level}, at most {faults} faults");
}

#[test]
fn every_order_of_answers_of_one_and_two_owners() {
    for level in LEVELS {
        explore(1, level, 8);
        explore(2, level, 5);
    }
}

#[test]
fn every_order_of_answers_of_three_owners() {
    for level in [Level::One, Level::Quorum, Level::All] {
        explore(3, level, 3);
    }
}

#[test]
fn every_order_of_answers_of_three_owners_at_any() {
    explore(3, Level::Any, 3);
}

#[test]
fn random_runs_of_three_and_five_owners_with_many_faults() {
    let mut dice = Mixer(1);
    let mut below = |limit: usize| {
        dice.write_u64(1);
        (dice.finish() % limit as u64) as usize
    };

    let scenes = LEVELS.into_iter().flat_map(|level| [Scene::all(3, level), Scene::all(5, level)]);
    for scene in scenes.flatten() {
        for _ in 0..40 {
            let mut faults = 12;
            let mut moves = Vec::new();
            let mut result = Run::begin(&scene);
            while let Ok(run) = &result {
                let choices = run.world.moves(run.write.poll_timeout(), faults);
                if choices.is_empty() {
                    break;
                }

                // Most choices are faults, so draw twice to let a write make progress too.
                let first = choices[below(choices.len())];
                let second = choices[below(choices.len())];
                let (next, cost) = if first.1 == 0 { first } else { second };
                faults -= cost;
                moves.push(next);
                result = result.and_then(|run| run.after(next));
            }
            if let Err(violation) = result {
                panic!("{violation}\nin {scene:?}\nafter {moves:#?}");
            }
        }
    }
}
