//! Moves of shards that meet a fault at one of their steps.
//!
//! Each case drains a node of a simulated cluster under load, waits until a shard is at the wanted step, and strikes.
//! An ordinary run has each fault at one step. `QUORATE_SOAK=1` has each fault at every step, at several moments of it, and
//! for both an open and a finished shard.
//!
//! Invariants: a read at quorum has every acknowledged value at any moment. No write fails unless two nodes do, and no read
//! fails unless a node does. In the end every shard has its copies, the copies are equal, and no disk holds a surplus.

mod faults;
mod load;
mod scene;

use std::{panic::catch_unwind, time::Duration};

use quorate_protocol::map::MoveStep::{self, Counting, Filling, Releasing};
use quorate_tests::harness::limit::{simulated, soak_or};

use self::{
    faults::{Fault, Role},
    scene::Scene,
};

/// One run.
#[derive(Clone, Copy, Debug)]
struct Case {
    fault: Fault,
    step: MoveStep,
    /// The time from the beginning of the step to the fault.
    delay: Duration,
    /// Whether the step is that of a finished shard, which travels as a file. An open shard moves too.
    is_finished: bool,
    copies: u32,
    seed: u64,
}

impl Case {
    const fn new(fault: Fault, step: MoveStep) -> Self {
        let is_finished = matches!(fault, Fault::Expire | Fault::DeleteGroup);
        Self { fault, step, delay: Duration::ZERO, is_finished, copies: 3, seed: 4_000 }
    }

    /// The case alone, or all its variants in a soak run. A network hop takes 5 ms.
    fn variants(self) -> Vec<Self> {
        let moments = [Filling, Counting, Releasing]
            .into_iter()
            .flat_map(|step| [0, 7, 16, 28, 45, 70].map(|ms| (step, Duration::from_millis(ms))));
        let all = (self.seed..).zip(moments).map(|(seed, (step, delay))| Self {
            step,
            delay,
            seed,
            is_finished: self.is_finished || seed % 2 == 1,
            ..self
        });
        soak_or(vec![self], all.collect())
    }

    async fn run(self) {
        let mut scene = Scene::start(self).await;
        scene.strike().await;
        scene.finish().await;
    }
}

/// Runs all cases, and goes on after a failure.
fn run(cases: impl IntoIterator<Item = Case>) {
    let cases = cases.into_iter().flat_map(Case::variants);
    let failed: Vec<Case> =
        cases.filter(|case| catch_unwind(|| simulated(case.run())).is_err()).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

/// The usual cases, and in a soak run also the same fault for every other role.
fn for_roles(fault: fn(Role) -> Fault, usual: &[(Role, MoveStep)]) -> Vec<Case> {
    let all = [Role::New, Role::Old, Role::Other].map(|role| (role, Filling));
    soak_or(usual, &all[..]).iter().map(|(role, step)| Case::new(fault(*role), *step)).collect()
}

#[test]
fn no_write_or_read_fails_even_with_few_copies_and_a_map_that_is_two_changes_behind() {
    let case = Case::new(Fault::StaleClient, Filling);
    run(soak_or(1..=2, 1..=3).map(|copies| Case { copies, ..case }));
}

#[test]
fn a_move_goes_on_after_a_crash_of_any_of_its_nodes() {
    run(for_roles(Fault::Crash, &[(Role::New, Filling), (Role::Old, Releasing)]));
}

#[test]
fn a_move_says_what_it_waits_for_and_does_not_count_on_a_node_that_stays_away() {
    run(for_roles(Fault::Outage, &[(Role::New, Counting)]));
}

#[test]
fn the_loss_of_any_one_disk_loses_nothing() {
    run(for_roles(Fault::Wipe, &[(Role::Other, Counting), (Role::Old, Releasing)]));
}

#[test]
fn the_removal_of_any_one_dead_node_loses_nothing() {
    run(for_roles(Fault::Remove, &[(Role::New, Counting)]));
}

#[test]
fn two_nodes_are_lost_at_once_of_which_only_one_is_needed() {
    run([Case::new(Fault::WipeTwo, Releasing)]);
}

#[test]
fn a_move_outlasts_new_leaders_and_a_time_without_one() {
    run([Case::new(Fault::NewLeaders, Filling), Case::new(Fault::NoLeader, Counting)]);
}

#[test]
fn a_full_disk_on_the_new_owner_and_a_cancel_cost_nothing() {
    run([Case::new(Fault::FullDisk, Filling), Case::new(Fault::Cancel, Counting)]);
}

#[test]
fn what_is_deleted_dropped_or_expired_during_a_move_stays_gone() {
    let usual = [Case::new(Fault::Delete, Filling), Case::new(Fault::Expire, Counting)];
    let more = [Fault::DeleteGroup, Fault::DropDatabase].map(|fault| Case::new(fault, Releasing));
    run(usual.into_iter().chain(more.into_iter().skip(soak_or(1, 0))));
}
