//! The load of a trial: an ordinary writer, a writer that reaches only a bare quorum, and a reader.
//!
//! An ordinary write soon reaches every owner, so it would survive a move that is wrong. Invariant:
//! the second writer leaves neither hints nor marks, so only the move and anti-entropy bring its
//! values to the other owners.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_client::{
    Client, Env, WriteOptions, error::Certainty, transport::connection::Connection,
};
use quorate_protocol::{
    consistency::Level,
    id::{NodeId, Version},
};
use quorate_tests::harness::{
    dice::Dice,
    history::Ledger,
    load::{Writer, sample},
    loaded::DATABASE,
    observe::export,
    raw::encode,
};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

/// The load is dense for this long, which covers a move without faults. Later it pauses longer, to
/// save processor time.
const DENSE_LOAD_DURATION: Duration = Duration::from_millis(600);
const SHORT_PAUSE: Duration = Duration::from_millis(10);
const LONG_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Load {
    stop: CancellationToken,
    writer: Writer,
    thin: JoinHandle<()>,
    reader: JoinHandle<Vec<String>>,
}

/// The errors of the ordinary writer and of the reader.
pub(super) struct Errors {
    pub(super) writes: Vec<String>,
    pub(super) reads: Vec<String>,
}

/// What the writer with a bare quorum needs.
#[derive(Clone)]
pub(super) struct Wires {
    pub(super) env: Env,
    pub(super) connections: BTreeMap<NodeId, Arc<Connection>>,
}

impl Load {
    /// `pause` is that of the ordinary writer.
    pub(super) fn start(
        client: &Client,
        ledger: &Arc<Ledger>,
        wires: Wires,
        seed: u64,
        pause: Duration,
    ) -> Self {
        let stop = CancellationToken::new();
        let writer = Writer::start(client, DATABASE, 1, 2, pause, WriteOptions::default(), ledger);
        let thin = write_thin(client.clone(), Arc::clone(ledger), wires, Dice::new(seed));
        let reader = read(client.clone(), Arc::clone(ledger), stop.clone());
        Self { stop, writer, thin: tokio::spawn(thin), reader: tokio::spawn(reader) }
    }

    /// # Panics
    /// If a read has missed an acknowledged value.
    pub(super) async fn stop(self) -> Errors {
        self.thin.await.unwrap();
        self.stop.cancel();
        let writes = self.writer.stop().await.into_iter().filter_map(|done| done.error).collect();
        Errors { writes, reads: self.reader.await.unwrap() }
    }
}

async fn write_thin(client: Client, ledger: Arc<Ledger>, wires: Wires, dice: Dice) {
    let end = Instant::now() + DENSE_LOAD_DURATION;
    for n in (0..).take_while(|_| Instant::now() < end) {
        let map = client.map();
        let points = [sample(2, n)];
        // The database may have been dropped, or the group may have ended.
        if map.policies().next().and_then(|policy| policy.group_at(points[0].time())).is_none() {
            return;
        }

        let version = Version(wires.env.clock.wall_ns());
        let (request, bytes) = encode(&map, DATABASE, &points, version);
        let mut owners = map.shard(request.shard).unwrap().shard.owners.clone();

        let mut copies = JoinSet::new();
        for _ in 0..Level::Quorum.required(owners.len()) {
            let owner = owners.swap_remove(dice.below(owners.len() as u64) as usize);
            let connection = wires.connections.get(&owner).cloned();
            let request = request.clone();
            let bytes = bytes.clone();
            copies.spawn(async move {
                let deadline = Instant::now() + 5 * SHORT_PAUSE;
                let (written, _) = connection?.request(&request, bytes, deadline).await.ok()?;
                written.copy.filter(|copy| copy.error.is_none())
            });
        }

        if copies.join_all().await.iter().all(Option::is_some) {
            ledger.stored(&points, version);
        } else {
            ledger.uncertain(&points[0], version, Certainty::Indefinite);
        }
        sleep(Duration::from_millis(1)).await;
    }
}

async fn read(client: Client, ledger: Arc<Ledger>, stop: CancellationToken) -> Vec<String> {
    let begun = Instant::now();
    let mut errors = Vec::new();
    while !stop.is_cancelled() {
        let acknowledged = ledger.now();
        let at = begun.elapsed();
        match export(&client, DATABASE, None).await {
            Ok(read) => {
                let verdict = acknowledged.check(&[(NodeId(0), read)]);
                assert!(
                    verdict.missing.is_empty(),
                    "a read {at:?} after the move began: {verdict}"
                );
            }
            Err(error) => errors.push(format!("after {at:?}: {error}")),
        }
        sleep(if at < DENSE_LOAD_DURATION { SHORT_PAUSE } else { LONG_PAUSE }).await;
    }
    errors
}
