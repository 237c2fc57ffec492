//! A list of many shards has the names of a model, whatever happens to the shards whose names the
//! nodes remember, and whichever nodes answer.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{
    Client, Error, Level, Query,
    admin::RepairRange,
    read::{Condition, Listed, ReadOptions},
};
use quorate_protocol::{code::Code, id::NodeId, message::ListUnion};
use quorate_tests::harness::{
    cluster::{Cluster, DiskFault, Plan},
    dice::Dice,
    disk::Keep,
    gauges::Gauges,
    limit::{simulated, soak_or},
    load::EPOCH,
    observe::{TIME_LIMIT, create_database, equal, wait_for, wait_until},
    ql::{put, ql},
    raw::Raw,
    shard::take_away,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

const SECOND: i64 = 1_000_000_000;
const WEEK: i64 = 7 * 86_400 * SECOND;
const HITS: &str = "quorate_shard_name_cache_hits_total";
const PAGES: &str = "quorate_client_query_pages_total";

/// A point. Each week has its own shard, and week 0 is the current one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    week: u64,
    measurement: String,
    rack: u64,
    host: String,
}

const fn time_of(week: u64) -> i64 {
    EPOCH - week.cast_signed() * WEEK
}

fn hosts() -> Listed {
    Listed::TagValues(vec!["host".into()])
}

struct World {
    cluster: Cluster,
    client: Client,
    dice: Dice,
    model: BTreeSet<Row>,
    /// The number of weeks that have not expired.
    weeks: u64,
}

impl World {
    async fn start(nodes: u64, weeks: u64, seed: u64) -> Self {
        let plan = Plan::of(nodes).configured(move |_, config| {
            config.housekeeping_s = 1;
            config.shard.fold_age_ms = 50;
            config.shard.dense_after_ms = 0;
            config.shard.dense_idle_ms = 5_000;
        });
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", nodes as u32).await;
        let mut world =
            Self { cluster, client, dice: Dice::new(seed), model: BTreeSet::new(), weeks };
        for week in 0..weeks {
            world.write(week, &["shared".to_owned(), format!("week{week}")]).await;
        }
        sleep(Duration::from_secs(15)).await;
        world
    }

    async fn write(&mut self, week: u64, hosts: &[String]) {
        let mut lines = String::new();
        for host in hosts {
            let measurement = format!("m{}", self.dice.below(3));
            let rack = self.dice.below(2);
            lines +=
                &format!("{measurement},host={host},rack={rack} v=1 {}\n", time_of(week) / SECOND);
            self.model.insert(Row { week, measurement, rack, host: host.clone() });
        }
        put(&self.client, "default", &lines).await.unwrap();
    }

    async fn write_new_host(&mut self, week: u64) -> String {
        let host = format!("new{}", self.dice.below(1 << 40));
        self.write(week, std::slice::from_ref(&host)).await;
        host
    }

    async fn list(&self, query: Query, listed: Listed) -> Result<Vec<Bytes>, Error> {
        self.client.list(query, listed).await?.try_collect().await
    }

    fn expected(&self, listed: &Listed, is_wanted: impl Fn(&Row) -> bool) -> Vec<Bytes> {
        let mut names = BTreeSet::new();
        for Row { measurement, host, rack, .. } in self.model.iter().filter(|row| is_wanted(row)) {
            let key = format!("{measurement},host={host},rack={rack}");
            listed.names(key.as_bytes(), |name| {
                names.insert(Bytes::copy_from_slice(name));
            });
        }
        names.into_iter().collect()
    }

    async fn check_hosts(&self, query: Query) {
        assert_eq!(self.list(query, hosts()).await.unwrap(), self.expected(&hosts(), |_| true));
    }

    /// Compares some lists with the model. They have so few forms that most are repeated.
    async fn check(&self) {
        self.check_hosts(Query::all("metrics")).await;
        for listed in [hosts(), hosts(), Listed::TagKeys, Listed::Measurements] {
            let measurement = self.dice.one(&[None, Some("m0")]).unwrap();
            let rack = self.dice.one(&[None, Some(0_u64), Some(1)]).unwrap();
            let limit = self.dice.one(&[None, None, Some(2)]).unwrap();
            let newest = self.dice.below(2);
            let oldest = self.weeks - 1 - self.dice.below(2);
            let query = Query {
                measurement: measurement.map(Bytes::from),
                condition: rack.map(|rack| Condition::tag("rack", rack.to_string())),
                from: time_of(oldest),
                to: time_of(newest) + 1,
                limit,
                ..Query::all("metrics")
            };
            let mut expected = self.expected(&listed, |row| {
                (newest..=oldest).contains(&row.week)
                    && measurement.is_none_or(|name| name == row.measurement)
                    && rack.is_none_or(|rack| rack == row.rack)
            });
            expected.truncate(limit.unwrap_or(usize::MAX));
            assert_eq!(self.list(query.clone(), listed).await.unwrap(), expected, "{query:?}");
        }
    }

    /// Checks at once, and again after folds, purges and perhaps dense passes.
    async fn check_repeatedly(&self) {
        for pause in [0, 2, self.dice.one(&[0, 12]).unwrap()] {
            sleep(Duration::from_secs(pause)).await;
            self.check().await;
        }
    }

    /// Deletes a host in one week, or in all of them.
    async fn delete(&mut self, is_everywhere: bool) {
        let rows: Vec<Row> = self.model.iter().cloned().collect();
        let Row { host, week, .. } = self.dice.one(&rows).unwrap();
        let statement = if is_everywhere {
            format!("DROP SERIES WHERE host = '{host}'")
        } else {
            format!("DELETE WHERE host = '{host}' AND time = {}", time_of(week))
        };
        ql(&self.client, &statement).await;
        self.model.retain(|row| row.host != host || (!is_everywhere && row.week != week));
    }

    async fn expire_oldest_week(&mut self) {
        self.weeks -= 1;
        let days = self.weeks * 7 - 6;
        let statement = format!("ALTER RETENTION POLICY \"default\" ON metrics DURATION {days}d");
        ql(&self.client, &statement).await;
        let expired = time_of(self.weeks);
        let has_expired =
            async || self.client.map().shards().all(|place| place.group.start > expired);
        wait_until("the expiry", has_expired).await;
        self.model.retain(|row| row.week < self.weeks);
    }

    /// Takes a host from one owner, lets that owner remember the list without it, and repairs the
    /// shard.
    async fn lose_and_repair(&mut self, week: u64) {
        let host = self.write_new_host(week).await;
        let node = NodeId(1 + self.dice.below(3));
        let map = self.client.map();
        let place = map
            .shards()
            .find(|place| (place.group.start..place.group.end).contains(&time_of(week)));
        let shard = place.unwrap().shard.id;
        // The owners would find the loss of a recent write by themselves.
        sleep(Duration::from_secs(30)).await;
        self.cluster.stop(node).await;
        let is_gone = |key: &[u8], _: i64| String::from_utf8_lossy(key).contains(&host);
        take_away(&self.cluster.data(node).join("shards"), shard, is_gone).await;
        self.cluster.restart(node).await;
        self.cluster.wait_up(&self.client, &self.cluster.ids()).await;
        let of_node = Query { node: Some(node), ..Query::all("metrics") };
        self.list(of_node.clone(), hosts()).await.unwrap();
        self.check().await;
        let repair = async || {
            self.client
                .admin()
                .repair_shard(shard, node, RepairRange::default(), |_| {})
                .await
                .is_ok()
        };
        wait_until("the repair", repair).await;
        wait_for("equal copies", TIME_LIMIT, async || equal(&self.client).await).await;
        self.check_hosts(of_node).await;
    }

    /// Goes back to a backup, after the lists have shown a later host.
    async fn restore(&mut self, week: u64) {
        let dir = TempDir::new().unwrap();
        let saved = self.model.clone();
        backup(&self.client, dir.path(), &BackupOptions::default()).await.unwrap();
        self.write_new_host(week).await;
        self.check_repeatedly().await;
        ql(&self.client, "DROP DATABASE metrics").await;
        let restore = Restore::prepare(&self.client, dir.path(), RestoreOptions::default()).await;
        restore.unwrap().run().await.unwrap();
        self.model = saved;
    }
}

/// Makes every kind of change once, in a random order.
async fn change_between_lists(nodes: u64, seed: u64) {
    let metrics = Gauges::install();
    let mut world = World::start(nodes, 7, seed).await;
    world.check().await;
    let mut kinds: Vec<u8> = (0..7).collect();
    while !kinds.is_empty() {
        let past = 1 + world.dice.below(world.weeks - 1);
        match kinds.swap_remove(world.dice.below(kinds.len() as u64) as usize) {
            0 => world.delete(false).await,
            1 => world.delete(true).await,
            2 => world.expire_oldest_week().await,
            3 => world.restore(past).await,
            4 if nodes > 1 => world.lose_and_repair(past).await,
            5 => drop(world.write_new_host(0).await),
            _ => drop(world.write_new_host(past).await),
        }
        world.check_repeatedly().await;
    }
    assert!(metrics.count(HITS) > 100 && metrics.count("quorate_shard_dense_passes_total") > 0);
    world.cluster.finish().await;
}

#[test]
#[ignore = "slow"]
fn repeated_lists_give_the_names_of_the_model() {
    for (seed, nodes) in (0..soak_or(2, 100)).zip([1, 3].into_iter().cycle()) {
        simulated(change_between_lists(nodes, seed));
    }
}

#[test]
fn a_repeated_variable_takes_one_request_and_reads_only_the_shards_that_have_changed() {
    simulated(async {
        let metrics = Gauges::install();
        let mut world = World::start(1, 6, 1).await;
        let hits_of_variable = async |world: &World| {
            let hits = metrics.count(HITS);
            let pages = metrics.count(PAGES);
            world.check_hosts(Query::all("metrics")).await;
            assert_eq!(metrics.count(PAGES) - pages, 1);
            metrics.count(HITS) - hits
        };
        assert_eq!(hits_of_variable(&world).await, 0);
        assert_eq!(hits_of_variable(&world).await, 6);
        world.write_new_host(3).await;
        assert_eq!(hits_of_variable(&world).await, 5);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(hits_of_variable(&world).await, 5);
        assert_eq!(hits_of_variable(&world).await, 6);

        assert!(metrics.sum("quorate_shard_name_cache_bytes") > 0.0);
        ql(&world.client, "DROP DATABASE metrics").await;
        let is_freed = async || metrics.sum("quorate_shard_name_cache_bytes") < 1.0;
        wait_until("the cache is empty", is_freed).await;
        world.cluster.finish().await;
    });
}

#[test]
fn each_shard_of_a_union_is_admitted_although_its_names_are_remembered() {
    simulated(async {
        let mut world = World::start(1, 4, 2).await;
        world.check_hosts(Query::all("metrics")).await;

        let map = world.client.map();
        let raw = Raw::new(world.cluster.client_env(), world.cluster.client_credentials("raw"));
        let connection = raw.connect(&map, NodeId(1)).await;
        let ask = async |shards| {
            let request = ListUnion {
                meta_index: map.index,
                shards,
                measurement: None,
                condition: Condition::default(),
                listed: hosts(),
                after: None,
                limit: 0,
            };
            let stream =
                connection.open_stream(&request, Bytes::new(), Instant::now() + TIME_LIMIT);
            stream.await.unwrap().next().await.map(drop).map_err(|error| error.code())
        };

        let shards: Vec<_> =
            map.shards().map(|place| (place.shard.id, Some(place.shard.epoch))).collect();
        assert_eq!(ask(shards.clone()).await, Ok(()));
        assert_eq!(ask(Vec::new()).await, Err(Code::Invalid));
        assert_eq!(ask(vec![shards[0]; ListUnion::MAX_SHARDS]).await, Ok(()));
        assert_eq!(ask(vec![shards[0]; ListUnion::MAX_SHARDS + 1]).await, Err(Code::TooLarge));

        let mut in_other_epoch = shards.clone();
        in_other_epoch[3].1.as_mut().unwrap().0 += 1;
        assert_eq!(ask(in_other_epoch).await, Err(Code::StaleEpoch));

        world.delete(false).await;
        assert_eq!(ask(shards).await, Err(Code::StaleEpoch), "the map is older than a deletion");
        world.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_list_goes_on_beside_nodes_that_hang_die_or_restart() {
    simulated(async {
        let metrics = Gauges::install();
        let mut world = World::start(3, 4, 3).await;
        let query = Query::all("metrics");
        let first = NodeId(1);
        world.cluster.spoil_disk(first, DiskFault::HungReads);
        timeout(Duration::from_secs(1), world.check_hosts(query.clone())).await.unwrap();
        world.cluster.heal_disk(first);

        for week in 0..4 {
            let hosts: Vec<String> = (0..150).map(|host| format!("{host:0>900}{week}")).collect();
            world.write(week, &hosts).await;
        }
        // This client takes many pages. It leaves a dead node for other owners, and goes on beside
        // one that has restarted.
        for level in [Level::Quorum, Level::All] {
            world.cluster.wait_healthy(&world.client, &world.cluster.ids()).await;
            let query = Query { level, ..query.clone() };
            let mut names =
                world.client.list_with(query, hosts(), ReadOptions::within(0)).await.unwrap();
            let mut found = vec![names.next().await.unwrap().unwrap()];
            let failures = metrics.count("quorate_client_query_owners_given_up_total");
            if level == Level::Quorum {
                world.cluster.crash(NodeId(2), Keep::Synced);
            } else {
                world.cluster.stop(first).await;
                world.cluster.restart(first).await;
                world.cluster.wait_up(&world.client, &world.cluster.ids()).await;
            }
            found.extend(names.try_collect::<Vec<_>>().await.unwrap());
            assert!(found == world.expected(&hosts(), |_| true), "{} names", found.len());
            if level == Level::Quorum {
                assert!(metrics.count("quorate_client_query_owners_given_up_total") > failures);
                world.cluster.restart(NodeId(2)).await;
            }
        }

        world.check_hosts(Query { level: Level::All, ..query.clone() }).await;

        // What one node remembers is no quorum.
        world.cluster.stop(first).await;
        world.cluster.stop(NodeId(2)).await;
        let known_times = Query { from: time_of(3), to: time_of(0) + 1, ..query };
        assert!(matches!(world.list(known_times, hosts()).await, Err(Error::ReadLevel { .. })));
        world.cluster.finish().await;
    });
}
