//! Three nodes, each a process of its own, and what happens to the third.
//!
//! Invariant: all rows are in one shard, which all nodes own, so that a node that has lost its disk
//! gets all of them.

use std::{fs, sync::Arc, time::Duration};

use quorate_benches::{
    fleet::{START, field_id},
    probe::{disk_usage, memory_of},
};
use quorate_client::{Batch, Client, Query, WriteOptions, admin::RepairRange};
use quorate_protocol::{
    batch::{PartHeader, Selection, encode_part},
    change::{Change, PolicySpec},
    id::{NodeId, ShardId},
    message::{HintAction, HintsDo, RepairMode},
};
use quorate_tests::harness::process::Processes;
use tempfile::TempDir;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{DATABASE, Outcome, Plan, live::Source};

/// The node that loses something, by the order in which the processes were started.
const THIRD: NodeId = NodeId(3);
/// Its name, which it keeps.
const NAME: &str = "n3";
/// How long anything but a refill may take.
const TIME_LIMIT: Duration = Duration::from_secs(60);
/// How long a refill may take.
const REFILL_TIMEOUT: Duration = Duration::from_secs(1_800);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct World {
    nodes: Processes,
    pub(crate) client: Client,
    pub(crate) source: Arc<Source>,
}

/// A batch that a node has never got.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lost {
    /// On the wire.
    pub(crate) bytes: u64,
    from: i64,
    to: i64,
}

/// Asks until it is so.
async fn wait(what: &str, limit: Duration, mut is_so: impl AsyncFnMut() -> bool) -> Outcome<()> {
    let end = Instant::now() + limit;
    while !is_so().await {
        if Instant::now() >= end {
            return Err(format!("{what}: not within {limit:?}").into());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl World {
    pub(crate) async fn start(root: TempDir, plan: &Plan) -> Outcome<Self> {
        let nodes = Processes::start_in(root, &plan.program, 3, &plan.settings).await;
        let client = nodes.client().await;
        let policy = PolicySpec {
            name: "all".to_owned(),
            duration: 0,
            group_duration: 5200 * 7 * 86_400 * 1_000_000_000,
            replication: 3,
        };
        client
            .admin()
            .change_metadata(Change::CreateDatabase { name: DATABASE.to_owned(), policy })
            .await?;
        let world = Self { nodes, client, source: Arc::new(Source::new(plan.values)?) };
        world.wait_up(3).await?;
        Ok(world)
    }

    async fn wait_up(&self, count: usize) -> Outcome<()> {
        wait("connections", TIME_LIMIT, async || {
            self.client.admin().connected_nodes().len() == count
        })
        .await
    }

    fn third(&self) -> Outcome<NodeId> {
        let map = self.client.map();
        Ok(map.member_named(NAME).ok_or("the third node is no member")?.id)
    }

    fn shard(&self) -> Outcome<ShardId> {
        Ok(self.client.map().shards().next().ok_or("nothing was written")?.shard.id)
    }

    /// Bytes that the third node has on its disk.
    pub(crate) fn disk(&self) -> u64 {
        disk_usage(&self.nodes.data(THIRD).join("shards"))
    }

    /// Waits for the copies that are behind their quorum, and for the repair of those that were
    /// given up.
    async fn wait_equal(&self) -> Outcome<()> {
        if !self.client.settle(TIME_LIMIT).await {
            return Err("a write does not end".into());
        }
        for node in self.client.admin().connected_nodes() {
            self.wait_unmarked(node).await?;
        }
        Ok(())
    }

    async fn wait_unmarked(&self, node: NodeId) -> Outcome<()> {
        wait("the end of a mark", REFILL_TIMEOUT, async || {
            self.client
                .admin()
                .repair_marks(node, TIME_LIMIT)
                .await
                .is_ok_and(|marks| marks.is_empty())
        })
        .await
    }

    /// Writes a batch while the third node is down, drops what is kept for it, and starts it again.
    pub(crate) async fn lose_batch(&mut self) -> Outcome<Lost> {
        let third = self.third()?;
        self.wait_equal().await?;
        self.nodes.terminate(THIRD).await;
        self.wait_up(2).await?;
        let mut batch = Batch::new();
        let (from, to) = self.source.fill(&mut batch)?;
        self.client.write(DATABASE, &batch, &WriteOptions::default()).await?;
        if !self.client.settle(TIME_LIMIT).await {
            return Err("a write does not end".into());
        }
        for holder in self.client.admin().connected_nodes() {
            let drop =
                HintsDo { target: third, action: HintAction::Drop, shard: None, force_any: false };
            self.client.admin().retry_or_drop_hints(holder, drop, TIME_LIMIT).await?;
        }
        self.nodes.restart(THIRD).await;
        self.wait_up(3).await?;
        // It needs its own connections, too.
        let look = RepairRange { to: START + 1, mode: RepairMode::Look, ..RepairRange::default() };
        let shard = self.shard()?;
        wait("a node that can be repaired", TIME_LIMIT, async || {
            let looked = self.client.admin().repair_shard(shard, third, look, |_| {}).await;
            looked.is_ok_and(|report| report.unheard.is_empty())
        })
        .await?;
        let part = encode_part(&batch, &PartHeader::default(), Selection::All, &field_id)?;
        Ok(Lost { bytes: part.len() as u64, from, to })
    }

    /// Has the third node get what it lacks of all that there is; the rows and bytes that it has
    /// got.
    pub(crate) async fn repair(&self) -> Outcome<(u64, u64)> {
        let shard = self.shard()?;
        let range = RepairRange::default();
        let report = self.client.admin().repair_shard(shard, self.third()?, range, |_| {}).await?;
        if !report.unheard.is_empty() || report.done.rows == 0 {
            return Err(format!("nothing was repaired: {report:?}").into());
        }
        Ok((report.done.rows, report.done.bytes))
    }

    /// Marks what the third node lacks, and waits until the mark is over.
    pub(crate) async fn work_off(&self, lost: Lost) -> Outcome<Duration> {
        let shard = self.shard()?;
        let third = self.third()?;
        let Lost { from, to, .. } = lost;
        let range = RepairRange { from, to, mode: RepairMode::Later, ..RepairRange::default() };
        let begun = Instant::now();
        self.client.admin().repair_shard(shard, third, range, |_| {}).await?;
        self.wait_unmarked(third).await?;
        let took = begun.elapsed();
        let look = RepairRange { mode: RepairMode::Look, ..range };
        let left = self.client.admin().repair_shard(shard, third, look, |_| {}).await?;
        if left.done.lacking > 0 {
            return Err(format!("the mark is over, and the node lacks something: {left:?}").into());
        }
        Ok(took)
    }

    /// Kills the third node, deletes its data directory and starts it again.
    pub(crate) async fn lose_disk(&mut self) -> Outcome<()> {
        self.nodes.kill(THIRD).await;
        fs::remove_dir_all(self.nodes.data(THIRD))?;
        self.nodes.restart(THIRD).await;
        Ok(())
    }

    /// Kills the third node and starts it again.
    pub(crate) async fn restart_third(&mut self) {
        self.nodes.kill(THIRD).await;
        self.nodes.restart(THIRD).await;
    }

    /// Waits until every node has compared its replicas with all others, as
    /// `quorate status --wait healthy` does.
    pub(crate) async fn wait_compared(&self) -> Outcome<()> {
        wait("the comparisons", REFILL_TIMEOUT, async || {
            sleep(POLL_INTERVAL * 10).await;
            let Ok(survey) = self.client.admin().cluster_status(TIME_LIMIT).await else {
                return false;
            };
            survey.members.into_iter().all(|(_, report)| {
                let comparisons = report.ok().and_then(|report| report.comparisons);
                comparisons.is_some_and(|comparisons| {
                    comparisons.unheard.is_empty()
                        && comparisons.shards.iter().all(|proof| !proof.pending)
                })
            })
        })
        .await
    }

    /// The processor time that all nodes have used so far, in seconds.
    pub(crate) fn cpu(&self) -> Outcome<f64> {
        let mut ticks = 0;
        for id in self.nodes.ids() {
            let stat = fs::read_to_string(format!("/proc/{}/stat", self.nodes.pid(id)))?;
            // User and system time follow the name of the program, in hundredths of a second.
            let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
            ticks += fields.skip(11).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
        }
        Ok(ticks as f64 / 100.0)
    }

    /// Waits until the third node has everything back, so that it answers reads.
    pub(crate) async fn wait_whole(&self) -> Outcome<()> {
        wait("the node's own copy", REFILL_TIMEOUT, async || {
            let Ok(third) = self.third() else { return false };
            // A read of all times would decode all fresh parts, and that memory would count for the
            // refill.
            let first =
                Query { node: Some(third), to: START + 1, limit: Some(1), ..Query::all(DATABASE) };
            match self.client.query(first).await {
                Ok(mut rows) => rows.next().await.is_some_and(|row| row.is_ok()),
                Err(_) => false,
            }
        })
        .await
    }

    /// Watches what each node takes in memory from now on.
    pub(crate) fn watch_memory(&self) -> Peaks {
        let pids: Vec<i32> = self.nodes.ids().into_iter().map(|id| self.nodes.pid(id)).collect();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut peaks = vec![0; pids.len()];
            loop {
                for (peak, pid) in peaks.iter_mut().zip(&pids) {
                    *peak = memory_of(*pid).anon.max(*peak);
                }
                if stopped.is_cancelled() {
                    return peaks;
                }
                sleep(POLL_INTERVAL).await;
            }
        });
        Peaks { stop, task }
    }
}

/// Most memory of each node.
pub(crate) struct Peaks {
    stop: CancellationToken,
    task: JoinHandle<Vec<u64>>,
}

impl Peaks {
    pub(crate) async fn stop(self) -> Outcome<Vec<u64>> {
        self.stop.cancel();
        Ok(self.task.await?)
    }
}
