//! Checks the quorum write against its guarantees, by searches through all orders of events
//! (explicit-state model checking).
//!
//! In every state, any open request may get any answer, and the time may advance. A write can retry
//! without end, so a search bounds the number of *faults* in one run. [`scene`] lists the faults,
//! [`world`] makes them happen, [`account`] notes what they mean, and [`guarantees`] judges the
//! write.

mod account;
mod guarantees;
mod scene;
mod search;
mod world;

use std::hash::Hasher;

use quorate_protocol::{
    code::{
        Class, Code,
        reaction::{CopyAction, Reaction},
    },
    consistency::Level,
};

use self::{
    guarantees::Violation,
    scene::{EVERYTHING, Focus, MAPS, OUTAGES, OVERLOAD, REFUSALS, Scene},
    search::{Mixer, Run, Search, fail},
    world::Move,
};

/// The levels that differ for this number of owners.
fn levels(owners: usize) -> &'static [Level] {
    match owners {
        1 => &[Level::Any, Level::Quorum],
        2 => &[Level::Any, Level::One, Level::Quorum],
        _ => &[Level::Any, Level::One, Level::Quorum, Level::All],
    }
}

/// The clusters of each search: the number of owners, and of other nodes.
const CLUSTERS: [(usize, usize); 7] = [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (3, 0), (3, 1)];

/// Explores all runs in each of the [`CLUSTERS`], with at most its number of `faults`.
fn explore(focus: &Focus, faults: [u8; CLUSTERS.len()]) {
    for ((owners, others), faults) in CLUSTERS.into_iter().zip(faults) {
        let mut states = 0;
        for scene in levels(owners).iter().flat_map(|level| Scene::all(owners, others, *level)) {
            // At `any`, three owners place six hints, which have too many orders for more faults.
            let faults = if scene.is_any() && owners == 3 { faults.min(2) } else { faults };
            states += Search::run(&scene, focus, faults.saturating_sub(scene.faults()));
        }
        println!("{states} states: {}, {owners} + {others} nodes, {faults} faults", focus.name);
    }
}

#[test]
fn every_order_of_outages() {
    explore(&OUTAGES, [8, 6, 4, 4, 3, 3, 2]);
}

#[test]
fn every_order_of_overload() {
    explore(&OVERLOAD, [8, 6, 5, 4, 3, 3, 2]);
}

#[test]
fn every_order_of_refusals() {
    explore(&REFUSALS, [8, 6, 5, 4, 3, 3, 2]);
}

#[test]
fn every_order_of_map_changes() {
    explore(&MAPS, [8, 6, 5, 4, 3, 3, 2]);
}

#[test]
fn every_order_of_a_few_faults_of_any_kind() {
    explore(&EVERYTHING, [4, 3, 3, 2, 2, 2, 1]);
}

#[test]
fn random_runs_of_up_to_five_owners_with_many_faults() {
    let mut dice = Mixer(1);
    let mut below = |limit: usize| {
        dice.write_u64(1);
        (dice.finish() % limit as u64) as usize
    };

    let mut scenes = Vec::new();
    for (owners, others) in [(1, 2), (2, 1), (3, 0), (3, 2), (5, 0)] {
        scenes.extend(levels(owners).iter().flat_map(|level| Scene::all(owners, others, *level)));
    }

    for scene in &scenes {
        for _ in 0..20 {
            let mut moves = Vec::new();
            if let Err(violation) = run_at_random(scene, &mut below, &mut moves) {
                fail(violation, scene, &moves);
            }
        }
    }
}

fn run_at_random(
    scene: &Scene,
    below: &mut impl FnMut(usize) -> usize,
    moves: &mut Vec<Move>,
) -> Result<(), Violation> {
    let mut run = Run::begin(scene, &EVERYTHING)?;
    let mut faults = 12;
    loop {
        // Most choices are faults, so half of the moves are drawn from the others.
        let choices = run.moves(if below(2) == 0 { 0 } else { faults });
        if choices.is_empty() {
            return Ok(());
        }

        let (next, cost) = choices[below(choices.len())];
        faults -= cost;
        moves.push(next);
        run.make(next)?;
        run.check_progress()?;
    }
}

#[test]
fn the_action_for_each_code_agrees_with_its_class() {
    use CopyAction::*;
    for &code in Code::ALL.iter().chain([&Code::Unknown(9999)]) {
        let classes: &[Class] = match Reaction::to(code).copy {
            Retry | RetryWhileOwner | RetryInSameEpoch => &[Class::Retry, Class::RefreshMeta],
            AwaitDisk | Hint => &[Class::RetryElsewhere],
            HintIfStored | MarkIfStored | RerouteOrMark | Reroute | End => &[Class::Never],
        };
        assert!(classes.contains(&code.class()), "{code:?}");
    }
}
