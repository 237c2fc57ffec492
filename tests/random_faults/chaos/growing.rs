//! Three nodes grow to five and shrink to three again, under the load of this module, and are
//! killed while shards move.
//!
//! Invariants: those of the load hold throughout, also for a backup that is made during each
//! change. After each change every shard has its copies and no disk holds a surplus. A database
//! that nothing writes to exports the same lines at the end.

use std::time::Duration;

use quorate_client::{Batch, Point};
use quorate_protocol::{id::NodeId, map::Wish};
use quorate_tests::harness::{
    limit::{real_within, soak_or},
    load::EPOCH,
    moves::{assert_copies, settled},
    observe::{CONVERGENCE, TIME_LIMIT, create_database, export, wait_for, wait_healthy},
};

use super::{Outage, Priorities, Scene};
use crate::random_faults::workload::{Chore, WEEK};

const ARCHIVE: &str = "archive";
/// The finished shard groups of the archive.
const GROUPS: i64 = 5;
/// Each wait has its own limit. This one only ends a call that hangs.
const TOTAL_TIME_LIMIT: Duration = Duration::from_secs(20 * 60);

impl Scene {
    async fn fill_archive(&self) -> String {
        create_database(&self.client, ARCHIVE, 3).await;
        let mut batch = Batch::new();
        for n in 0..GROUPS * 200 {
            let point = Point::builder("old").tag("s", (n % 7).to_string()).field("v", n * n);
            batch.push(&point.at(EPOCH - n % GROUPS * WEEK - n).unwrap());
        }
        self.client.write(ARCHIVE, &batch, self.client.options()).await.unwrap();
        export(&self.client, ARCHIVE, None).await.unwrap()
    }

    /// Waits for as long as moves keep ending. On a busy machine, the load takes most of the CPU
    /// time that the nodes get, so each move has its own time limit.
    async fn wait_for_moves(&self) {
        let mut left = u64::MAX;
        while left > 0 {
            left = wait_for("the end of one more move", CONVERGENCE, async || {
                tokio::time::sleep(Duration::from_millis(300)).await;
                self.load.check();

                let plan = self.client.admin().moves(TIME_LIMIT).await;
                let plan = plan.map_err(|why| why.to_string())?;
                if plan.count < left { Ok(plan.count) } else { Err(format!("{plan:?}")) }
            })
            .await;
        }
    }

    /// Makes wishes, kills one of `victims` as soon as an owner has changed, and waits until the
    /// cluster has settled.
    async fn change(&mut self, wishes: &[Wish], victims: &[NodeId]) {
        let epochs = |scene: &Self| -> Vec<_> {
            let map = scene.client.map();
            let archive = map.shards().filter(|place| place.database.name == ARCHIVE);
            archive.map(|place| place.shard.epoch).collect()
        };
        let before = epochs(self);
        for wish in wishes {
            self.tell(&format!("{wish:?}"));
            self.client.admin().wish(*wish).await.unwrap();
        }
        self.load.operator.begin(Chore::Backup, &self.client);
        wait_for("a new owner", TIME_LIMIT, async || {
            if epochs(self) == before { Err("the epochs are the same".to_owned()) } else { Ok(()) }
        })
        .await;
        let victim = vec![self.dice.one(victims).unwrap()];
        self.tell(&format!("Kill({victim:?})"));
        self.suffer(Outage::Kill(victim.clone())).await;
        self.start_all(&victim).await;
        self.wait_for_moves().await;
        wait_for("a settled cluster", CONVERGENCE, async || {
            tokio::time::sleep(Duration::from_millis(300)).await;
            self.load.check();
            settled(&self.client, |node| self.data_of(node)).await
        })
        .await;
        assert_copies(&self.client, 3);
    }
}

async fn grow_and_shrink(seed: u64) -> String {
    let mut scene = Scene::start(seed, 3, Priorities::Equal).await;
    let first = scene.cluster.ids();
    let archive = scene.fill_archive().await;
    let mut added = Vec::new();
    for _ in 0..2 {
        let node = scene.cluster.join();
        scene.cluster.wait_ready(node).await;
        added.push(node);
    }
    wait_healthy(&scene.client, &scene.cluster.ids()).await;
    scene.change(&[Wish::Rebalance], &scene.cluster.ids()).await;
    let map = scene.client.map();
    let owns = |node| map.shards().any(|place| place.shard.owners.contains(node));
    assert!(added.iter().all(owns), "a new node has stayed empty");
    let drains: Vec<_> =
        added.iter().map(|node| Wish::Drain { node: *node, leave: true }).collect();
    // A node that has left does not start again, so one that stays is killed.
    scene.change(&drains, &first).await;
    wait_healthy(&scene.client, &first).await;
    assert_eq!(export(&scene.client, ARCHIVE, None).await.unwrap(), archive);
    scene.finish().await
}

#[test]
#[ignore = "slow"]
fn three_nodes_grow_to_five_and_shrink_again_while_they_are_killed() {
    for seed in (41..).take(soak_or(1, 10)) {
        eprintln!(
            "seed {seed} has passed: {}",
            real_within(TOTAL_TIME_LIMIT, grow_and_shrink(seed))
        );
    }
}
