//! Slow, hung and failing disks and bad links, beside the other events of a sequence.
//!
//! Invariant: any number of nodes may be sick, so only safety is checked meanwhile.

use std::time::Duration;

use quorate_tests::harness::{
    cluster::{DiskFault, host},
    net::LinkFault,
};
use tokio::time::sleep;

use super::{World, draw::Event};

const DISKS: [DiskFault; 5] = [
    DiskFault::SlowSyncs(Duration::from_millis(500)),
    DiskFault::SlowSyncs(Duration::from_secs(5)),
    DiskFault::HungSyncs,
    DiskFault::FailedSyncs,
    DiskFault::HungReads,
];
const LINKS: [LinkFault; 3] = [
    LinkFault::Narrow(64_000),
    LinkFault::Narrow(256_000),
    LinkFault::Pauses(Duration::from_secs(3), Duration::from_secs(10)),
];

impl World {
    /// Makes some nodes sick or cures all, and gives the cluster time to react.
    pub(super) async fn change_sickness(&mut self) {
        let up: Vec<_> = self.members().into_iter().filter(|id| self.cluster.runs(*id)).collect();
        let event = match self.dice.below(6) {
            0..3 if !up.is_empty() => {
                Event::SickDisks(self.dice.some(&up), self.dice.one(&DISKS).unwrap())
            }
            3 if !up.is_empty() => {
                Event::SickLinks(self.dice.some(&up), self.dice.one(&LINKS).unwrap())
            }
            _ => Event::Cure,
        };
        self.happen(event).await;
        sleep(Duration::from_millis(self.dice.below(8_000))).await;
    }

    /// Mends all disks and links, and restarts the nodes whose notices ask for that.
    pub(super) async fn cure(&mut self) {
        for node in self.cluster.ids() {
            self.cluster.heal_disk(node);
            self.cluster.net().heal_link(host(node));
        }
        for node in self.cluster.ids() {
            if self.cluster.runs(node)
                && self.cluster.node(node).view().health().to_json().contains("restart")
            {
                self.cluster.stop(node).await;
                self.start(node).await;
            }
        }
    }
}
