//! The faults of this module with the default priorities, which are low for the threads of dense
//! passes and repairs.
//!
//! Other tests can starve those threads for minutes, and a process without privileges cannot raise
//! a priority again. Therefore the nodes restart with equal priorities if a wait is long and the
//! kernel says that the threads were starved.
//!
//! Invariants: every read is checked, however busy the machine is. Only measured starvation excuses
//! a wait, so threads that hang on a machine with time to spare fail the test.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    damage::Harm,
    observe::{CONVERGENCE, equal, wait_for},
    process::with_equal_priorities,
};
use tokio::time::{Instant, sleep};

use super::{Loss, Outage, Scene, run_seeds};

/// The seed that always runs. In its round, one node is frozen, the others are killed, and one is
/// erased.
const SHORT_SEED: u64 = 5;
const SHORT_ROUNDS: u64 = 1;
/// How long a wait goes on with low priorities, even if the threads are starved.
const MIN_LOW_PRIORITY_WAIT: Duration = Duration::from_secs(20);
/// The threads count as starved once they have together waited this long for a processor, during
/// one wait of the test.
const STARVATION_THRESHOLD: Duration = Duration::from_secs(10);

/// The priorities of the threads of folds, merges and repairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priorities {
    /// The defaults.
    Low,
    /// Those of all other threads.
    Equal,
}

impl Priorities {
    /// Adds the priorities to the nodes' settings.
    pub(super) fn settings(self, config: &str) -> String {
        match self {
            Self::Low => config.to_owned(),
            Self::Equal => with_equal_priorities(config),
        }
    }

    /// Replaces an orderly stop, which has a time limit and waits for the threads.
    pub(super) fn outage(self, drawn: Outage) -> Outage {
        match (self, drawn) {
            (Self::Low, Outage::Stop(nodes)) => Outage::Kill(nodes),
            (_, drawn) => drawn,
        }
    }

    /// Replaces a flipped bit, because the test cannot tell when a starved verification has come
    /// by.
    pub(super) const fn loss(self, drawn: Loss) -> Loss {
        match (self, drawn) {
            (Self::Low, Loss::Harm(Harm::Flip(number))) => Loss::Harm(Harm::Cut(number)),
            (_, drawn) => drawn,
        }
    }
}

/// How long a thread has waited for a processor, or none if it has ended or is not one of those
/// with a low priority.
fn waited(thread: &Path) -> Option<Duration> {
    let read = |file| fs::read_to_string(thread.join(file)).ok();
    read("comm").filter(|name| ["fold", "dense", "repair"].contains(&name.trim()))?;
    Some(Duration::from_nanos(read("schedstat")?.split(' ').nth(1)?.parse().ok()?))
}

impl Scene {
    /// The directories in `/proc` of all threads of the nodes, which must all run.
    fn threads(&self) -> Vec<PathBuf> {
        let of = |node| fs::read_dir(format!("/proc/{}/task", self.cluster.pid(node))).unwrap();
        self.cluster.ids().into_iter().flat_map(of).flatten().map(|entry| entry.path()).collect()
    }

    /// With low priorities, waits until `look` succeeds, or restarts the nodes because they are
    /// starved.
    pub(super) async fn wait_unless_starved(
        &mut self,
        look: impl AsyncFn(&Self) -> Result<(), String>,
    ) {
        if self.priorities == Priorities::Equal {
            return;
        }

        let times = || {
            self.threads().into_iter().filter_map(|thread| Some((thread.clone(), waited(&thread)?)))
        };
        let begun = Instant::now();
        let before: BTreeMap<_, _> = times().collect();
        // Threads of repairs come and go, so the last figure of each is kept.
        let mut seen = before.clone();

        let is_starved = wait_for("the work of low priority", CONVERGENCE, async || {
            sleep(Duration::from_millis(200)).await;
            self.load.check();
            let found = look(self).await;
            seen.extend(times());
            let waited = seen.values().sum::<Duration>().saturating_sub(before.values().sum());
            // A kernel without these figures cannot rule starvation out.
            let is_starved = begun.elapsed() > MIN_LOW_PRIORITY_WAIT
                && (waited > STARVATION_THRESHOLD || seen.values().all(Duration::is_zero));
            if is_starved { Ok(true) } else { found.map(|()| false) }
        })
        .await;

        if is_starved {
            eprintln!("the threads of low priority were starved; the seed goes on with equal ones");
            self.restart_with_equal_priorities().await;
        }
    }

    /// Stops the load, and lets the replicas become equal with low priorities. The last backup and
    /// restore have time limits of their own, so they get equal priorities.
    pub(super) async fn end_low_priorities(&mut self) {
        if self.priorities == Priorities::Equal {
            return;
        }
        self.load.stop_clients().await;
        self.load.operator.wait(&self.client).await;
        self.wait_settled().await;
        self.wait_unless_starved(async |scene| equal(&scene.client).await).await;
        if self.priorities == Priorities::Low {
            self.restart_with_equal_priorities().await;
        }
        self.wait_compared().await;
    }

    /// A node that has lost data goes first and returns last, because no other node may fail while
    /// it runs.
    async fn restart_with_equal_priorities(&mut self) {
        self.tell("the nodes restart with equal priorities");
        self.priorities = Priorities::Equal;
        let file = self.cluster.config();
        fs::write(&file, self.priorities.settings(&fs::read_to_string(&file).unwrap())).unwrap();
        let (lost, others): (Vec<NodeId>, Vec<NodeId>) =
            self.cluster.ids().into_iter().partition(|node| Some(*node) == self.lost);
        self.suffer(Outage::Kill(lost.clone())).await;
        self.suffer(Outage::Kill(others.clone())).await;
        self.start_all(&others).await;
        self.start_all(&lost).await;
    }
}

#[test]
#[ignore = "slow"]
fn registers_keep_their_values_with_the_default_priorities() {
    run_seeds(SHORT_SEED, SHORT_ROUNDS, Priorities::Low);
}
