//! A dashboard that refreshes shows the answers of a model, whatever happens to the blocks whose
//! windows the nodes remember.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{Client, admin::RepairRange};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    dice::Dice,
    gauges::Gauges,
    limit::{simulated, soak_or},
    load::EPOCH,
    observe::{TIME_LIMIT, create_database, equal, wait_for, wait_until},
    ql::{put, ql},
    shard::take_away,
};
use tempfile::TempDir;
use tokio::time::sleep;

const SECOND: i64 = 1_000_000_000;
/// Times in a shard that has ended, which gets dense passes, and in the current one, whose owners
/// always compare digests.
const PAST: i64 = EPOCH / SECOND - 30 * 86_400;
const PRESENT: i64 = EPOCH / SECOND - 20_000;
const HOSTS: u64 = 3;

/// The length and the offset of its windows in seconds, and whether it has a line for each host.
type Panel = (i64, i64, bool);

struct World {
    cluster: Cluster,
    client: Client,
    dice: Dice,
    /// The values by time and host.
    model: BTreeMap<(i64, u64), i64>,
    start: i64,
    end: i64,
}

impl World {
    fn below(&self, end: i64) -> i64 {
        self.dice.below(end.cast_unsigned()).cast_signed()
    }

    async fn write(&mut self, host: u64, times: Range<i64>) {
        let mut lines = String::new();
        for time in times {
            let value = self.below(1_000);
            self.model.insert((time, host), value);
            lines += &format!("m,host=h{host} v={value} {time}\n");
        }
        put(&self.client, "default", &lines).await.unwrap();
    }

    async fn append(&mut self, seconds: i64) {
        for host in 0..HOSTS {
            self.write(host, self.end..self.end + seconds).await;
        }
        self.end += seconds;
    }

    /// Takes rows from one owner, which nobody is told. Reads must notice that, and a repair must
    /// mend it.
    async fn lose(&mut self, times: Range<i64>, panels: &[Panel]) {
        let nodes = self.cluster.ids();
        let node = NodeId(1 + self.dice.below(3));
        let map = self.client.map();
        let shard = map.shards().min_by_key(|place| place.group.start).unwrap().shard.id;
        wait_for("equal copies", TIME_LIMIT, async || equal(&self.client).await).await;
        self.cluster.node(node).fold().await;
        self.cluster.stop(node).await;
        let is_gone = |_: &[u8], time: i64| times.contains(&(time / SECOND));
        take_away(&self.cluster.data(node).join("shards"), shard, is_gone).await;
        self.cluster.restart(node).await;
        self.cluster.wait_up(&self.client, &nodes).await;
        for _ in 0..3 {
            self.refresh(panels).await;
        }
        let repair = async || {
            self.client
                .admin()
                .repair_shard(shard, node, RepairRange::default(), |_| {})
                .await
                .is_ok()
        };
        wait_until("the repair", repair).await;
        wait_for("equal copies", TIME_LIMIT, async || equal(&self.client).await).await;
    }

    /// Goes back to a backup, after the panels have shown later values.
    async fn restore(&mut self, panels: &[Panel]) {
        let dir = TempDir::new().unwrap();
        let saved = self.model.clone();
        backup(&self.client, dir.path(), &BackupOptions::default()).await.unwrap();
        self.write(0, self.start..self.start + 600).await;
        self.refresh(panels).await;
        ql(&self.client, "DROP DATABASE metrics").await;
        let restore = Restore::prepare(&self.client, dir.path(), RestoreOptions::default()).await;
        restore.unwrap().run().await.unwrap();
        self.model = saved;
    }

    async fn change(&mut self, kind: u64, panels: &[Panel]) {
        let host = self.dice.below(HOSTS);
        let from = self.start + self.below(self.end - self.start);
        let times = from..from + self.dice.one(&[1, 100, 600]).unwrap();
        match kind {
            0 => self.append(times.end - from).await,
            1 => {
                let range = format!("time >= {from}s AND time < {}s", times.end);
                ql(&self.client, &format!("DELETE FROM m WHERE host = 'h{host}' AND {range}"))
                    .await;
                self.model.retain(|(time, of), _| *of != host || !times.contains(time));
            }
            2 => self.restore(panels).await,
            3 if self.cluster.ids().len() > 1 => self.lose(times, panels).await,
            _ => self.write(host, times).await,
        }
    }

    async fn refresh(&self, panels: &[Panel]) {
        let from = self.start + self.below(200);
        let to = self.end - self.below(200);
        for &(every, offset, by_host) in panels {
            let mut windows = BTreeMap::<_, Vec<(i64, i64)>>::new();
            for (&(time, host), value) in self.model.range((from, 0)..(to, 0)) {
                let tag = if by_host { format!("h{host} ") } else { String::new() };
                windows
                    .entry((tag, time - (time - offset) % every))
                    .or_default()
                    .push((time, *value));
            }

            let expected = windows.iter().map(|((tag, start), rows)| {
                let count = rows.len();
                let values = rows.iter().map(|&(_, value)| value);
                let sum = values.clone().sum::<i64>();
                let min = values.clone().min().unwrap();
                let max = values.max().unwrap();
                let first = rows.iter().max_by_key(|(time, value)| (-time, *value)).unwrap().1;
                let last = rows.iter().max().unwrap().1;
                let mean = sum as f64 / count as f64;
                format!("{tag}{start} {count} {sum}.0 {mean:?} {min}.0 {max}.0 {first}.0 {last}.0")
            });

            let text = format!(
                "SELECT count(v), sum(v), mean(v), min(v), max(v), first(v), last(v) FROM m \
                 WHERE time >= {from}s AND time < {to}s GROUP BY time({every}s, {offset}s){} fill(none)",
                if by_host { ", host" } else { "" }
            );
            assert_eq!(
                ql(&self.client, &text).await,
                expected.collect::<Vec<_>>().join("\n"),
                "{text}"
            );
        }
    }
}

async fn run(nodes: u64, query_bytes: u64, seed: u64) {
    let start = if (seed + seed / 4).is_multiple_of(2) { PRESENT } else { PAST };
    let metrics = Gauges::install();
    let plan = Plan::of(nodes).configured(move |_, config| {
        config.housekeeping_s = 1;
        config.limits.query_bytes = query_bytes;
        let shard = &mut config.shard;
        shard.block_rows = 48;
        shard.dense_block_rows = 64;
        shard.merge_runs = 2;
        shard.fold_age_ms = 50;
        shard.dense_after_ms = 0;
        shard.dense_idle_ms = 10_000;
    });

    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "metrics", nodes as u32).await;
    let mut world =
        World { cluster, client, dice: Dice::new(seed), model: BTreeMap::new(), start, end: start };
    world.append(1_200).await;

    let panels = [(20, 0, false), (20, 7, false), (60, 0, false), (60, 0, true)];
    for step in 0..10 {
        // Folds, merges, purges and dense passes happen in the pauses.
        for pause in [0, 1, 4, world.dice.one(&[0, 30]).unwrap()] {
            sleep(Duration::from_secs(pause)).await;
            world.refresh(&panels).await;
        }
        // Every kind of change happens at least once.
        let kind = if step % 2 == 0 { (seed + step) % 5 } else { world.dice.below(7) };
        world.change(kind, &panels).await;
    }

    world.refresh(&panels).await;
    assert!(metrics.count("quorate_shard_window_cache_hits_total") > 0);
    assert!(start == PRESENT || metrics.count("quorate_shard_dense_passes_total") > 0);
    world.cluster.finish().await;
}

#[test]
#[ignore = "slow"]
fn repeated_panels_give_the_answers_of_the_model() {
    let cases = [(1, 64 << 20), (1, 4 << 20), (3, 64 << 20), (3, 4 << 20)].into_iter().cycle();
    for (seed, (nodes, query_bytes)) in (0..soak_or(4, 200)).zip(cases) {
        simulated(run(nodes, query_bytes, seed));
    }
}
