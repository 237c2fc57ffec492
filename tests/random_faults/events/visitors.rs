//! Clients that come for one read, one write or one wish during a sequence.
//!
//! Invariants: each visitor is a new client with a host of its own, which reaches also the nodes
//! that are cut off from the others. A read at quorum that succeeds is checked against the models
//! of the load. Visitors have their own dice, so they do not change the events of a seed.

use std::{net::Ipv4Addr, time::Duration};

use quorate_client::{Client, ClientBuilder, WriteOptions, config::ClientConfig};
use quorate_protocol::{id::NodeId, point::Point};
use quorate_tests::harness::{
    cluster::client_host,
    dice::Dice,
    load::{EPOCH, sample, write},
    moves::wish_anything,
};
use tokio::{task::JoinHandle, time::sleep};

use super::World;
use crate::random_faults::workload::{DATABASE, WEEK};

pub(super) struct Visitors {
    dice: Dice,
    count: u8,
    readers: Vec<JoinHandle<()>>,
    /// Each operator, which says what it has asked for.
    operators: Vec<JoinHandle<String>>,
}

impl Visitors {
    pub(super) fn new(seed: u64) -> Self {
        Self { dice: Dice::new(!seed), count: 0, readers: Vec::new(), operators: Vec::new() }
    }
}

impl World {
    /// The host of the next visitor, and its client.
    fn visitor(&mut self) -> (Ipv4Addr, ClientBuilder) {
        self.visitors.count += 1;
        let host = client_host(100 + usize::from(self.visitors.count));
        let client = Client::builder().credentials(self.cluster.client_credentials("visitor"));
        (host, client.env(self.cluster.net().env(host)))
    }

    /// Lets a new client of one node read everything at quorum, at once or within two seconds.
    pub(super) fn send_reader(&mut self, after: u64) {
        let dice = &self.visitors.dice;
        let Some(seed) = dice.one(&self.cluster.seeds()) else { return };
        let delay = Duration::from_millis(dice.below(2) * dice.below(2_000));
        let name = format!("the read through {seed}, {delay:?} after event {after}");
        let client = self.visitor().1.seed(seed);
        let checker = self.load.checker.clone();
        self.visitors.readers.push(tokio::spawn(async move {
            sleep(delay).await;
            if let Ok(client) = client.connect().await {
                drop(checker.read(&client, &name).await);
                client.close().await;
            }
        }));
    }

    /// Before every other event, asks for moves or cancels them, at once or within two seconds.
    pub(super) fn send_operator(&mut self, before: u64) {
        let client = self.client.clone();
        let dice = Dice::new(self.visitors.dice.below(u64::MAX));
        if self.members().len() > 3 && dice.below(2) == 0 {
            self.visitors.operators.push(tokio::spawn(async move {
                let delay = Duration::from_millis(dice.below(2) * dice.below(2_000));
                sleep(delay).await;
                format!(
                    "{delay:?} after event {before} began: {}",
                    wish_anything(&client, &dice).await
                )
            }));
        }
    }

    pub(super) async fn hear_operators(&mut self) {
        for operator in std::mem::take(&mut self.visitors.operators) {
            self.story.tell(operator.await.unwrap());
        }
    }

    pub(super) async fn hear_readers(&mut self) {
        for reader in std::mem::take(&mut self.visitors.readers) {
            reader.await.unwrap();
        }
    }

    /// The client believes that its copy for one node is on its way, so it leaves neither a hint
    /// nor a mark.
    pub(super) async fn kill_client(&mut self, unreached: NodeId) {
        let (host, client) = self.visitor();
        let config = ClientConfig { close_timeout: Duration::ZERO, ..ClientConfig::default() };
        let Ok(client) = client.seeds(self.cluster.seeds()).config(config).connect().await else {
            return;
        };
        sleep(Duration::from_millis(100)).await;
        let block = |node: &NodeId| {
            let addr = self.cluster.runs(*node).then(|| self.cluster.node(*node).addr());
            if let Some(std::net::SocketAddr::V4(addr)) = addr {
                self.cluster.net().block(host, *addr.ip());
            }
        };
        block(&unreached);
        let writer = 100 + u64::from(self.visitors.count);
        let points: Vec<Point> = (0..8).map(|n| sample(writer, n)).collect();
        drop(
            write(&client, DATABASE, &points, &WriteOptions::default(), &self.load.checker.ledger)
                .await,
        );
        self.cluster.ids().iter().for_each(block);
        client.close().await;
    }

    /// Writes a point that a client with an older map cannot find.
    pub(super) async fn backfill(&mut self) {
        self.visitors.count += 1;
        let n = i64::from(self.visitors.count);
        let point = Point::builder("past").field(format!("f{n}"), n).at(EPOCH - n * WEEK).unwrap();
        drop(
            write(
                &self.client,
                DATABASE,
                &[point],
                &WriteOptions::default(),
                &self.load.checker.ledger,
            )
            .await,
        );
    }
}
