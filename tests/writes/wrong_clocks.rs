//! Nodes and clients with wrong clocks. The median of the members' clocks judges versions and
//! retention, and the later of two writes wins.

use std::time::Duration;

use quorate_client::{Client, WriteOptions, writer::WriterConfig};
use quorate_protocol::{
    change::{Change, PolicySpec},
    code::Code,
    consistency::Level,
    id::NodeId,
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, sample, write},
    observe::{
        TIME_LIMIT, create_database, export, exports, leader, wait_drained, wait_for, wait_healthy,
    },
};
use tokio::time::sleep;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const SECOND: i64 = 1_000;
const MONTH: i64 = 30 * 86_400 * SECOND;

/// Writes one more value to the same series and time.
fn value(value: i64) -> Point {
    Point::builder("set").field("v", value).at(EPOCH).unwrap()
}

async fn put(client: &Client, number: i64, level: Level) {
    write(client, "db", &[value(number)], &WriteOptions::at(level), &Ledger::new()).await.unwrap();
}

/// The value that readers see.
async fn wins(client: &Client) -> String {
    let text = export(client, "db", None).await.unwrap();
    text.split_whitespace().nth(1).unwrap_or_default().to_owned()
}

#[test]
fn nodes_with_wrong_clocks_take_every_write() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3601).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        let all = WriteOptions::at(Level::All);
        write(&client, "db", &[sample(0, 0)], &all, &ledger).await.unwrap();

        // One clock is behind; one is far ahead; two are wrong in different directions. All are set
        // while the nodes run.
        let wrong = [[0, 0, -120], [-120, 0, 0], [MONTH / SECOND, 0, 0], [3_600, 0, -3_600]];
        for (n, skews) in (1..).zip(wrong) {
            for (node, skew) in cluster.ids().into_iter().zip(skews) {
                cluster.set_clock(node, skew * SECOND);
            }
            write(&client, "db", &[sample(1, n)], &all, &ledger).await.unwrap();
            sleep(Duration::from_secs(20)).await;
            write(&client, "db", &[sample(2, n)], &all, &ledger).await.unwrap();

            // Also for a node that begins with a wrong clock, and where a healthy one is away.
            let begins = NodeId(skews.iter().position(|skew| *skew != 0).unwrap() as u64 + 1);
            cluster.stop(begins).await;
            cluster.restart(begins).await;
            wait_healthy(&client, &cluster.ids()).await;
            sleep(Duration::from_secs(2)).await;
            let healthy = NodeId(skews.iter().position(|skew| *skew == 0).unwrap() as u64 + 1);
            cluster.stop(healthy).await;
            let quorum = WriteOptions::default();
            write(&client, "db", &[sample(3, n)], &quorum, &ledger).await.unwrap();
            cluster.restart(healthy).await;
            wait_healthy(&client, &cluster.ids()).await;

            // The clocks are corrected, and all nodes notice.
            for node in cluster.ids() {
                cluster.set_clock(node, 0);
            }
            sleep(Duration::from_secs(12)).await;
        }

        assert!(client.settle(TIME_LIMIT).await);
        wait_drained(&client, &cluster.ids()).await;
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_refuses_by_its_clock_gets_a_hint() {
    simulated(async {
        // The third node allows less skew than the client's clock has.
        let plan = Plan::of(3).configured(|node, config| {
            if node == THREE {
                config.max_clock_skew_s = 1;
            }
        });
        let mut cluster = Cluster::simulated_with(plan, 3602).await;
        let client = cluster.client_ahead(30 * SECOND).await;
        wait_healthy(&client, &cluster.ids()).await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        let options = WriteOptions::default();
        for n in 0..5 {
            let receipt = write(&client, "db", &[sample(1, n)], &options, &ledger).await.unwrap();
            client.converged(&receipt, TIME_LIMIT).await.unwrap();
        }
        let all = WriteOptions::at(Level::All);
        let alone = write(&client, "db", &[sample(1, 9)], &all, &Ledger::new()).await;
        assert_eq!(alone.unwrap_err().code(), Code::ClockSkew, "it must refuse by itself");
        assert!(client.settle(TIME_LIMIT).await);
        wait_drained(&client, &cluster.ids()).await;
        let third = export(&client, "db", Some(THREE)).await.unwrap();
        assert_eq!(third.lines().count(), 5, "{third}");
        cluster.finish().await;
    });
}

/// Nodes whose clocks are behind refuse a copy for its times, and keep the hint that came with it.
///
/// A hint that a node has kept must stop the client from calling the failure definite.
#[test]
fn a_write_that_was_refused_but_hinted_may_appear() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.future_limit_s = 5);
        let mut cluster = Cluster::simulated_with(plan, 4901).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        let quorum = WriteOptions::default();
        let now = cluster.client_env().clock.wall_ns() as i64;
        let point = |n: i64| Point::builder("cpu").field("n", n).at(now + n).unwrap();
        write(&client, "db", &[point(0)], &quorum, &ledger).await.unwrap();

        for node in [ONE, TWO] {
            cluster.set_clock(node, -55 * SECOND);
        }
        sleep(Duration::from_secs(20)).await;
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;

        for n in 1..20 {
            let error = write(&client, "db", &[point(n)], &quorum, &ledger).await.unwrap_err();
            assert_eq!(error.code(), Code::FutureTime, "{error}");
        }

        for node in cluster.ids() {
            cluster.set_clock(node, 0);
        }
        cluster.restart(THREE).await;
        wait_healthy(&client, &cluster.ids()).await;
        assert!(client.settle(TIME_LIMIT).await);
        wait_drained(&client, &cluster.ids()).await;

        let text = export(&client, "db", Some(THREE)).await.unwrap();
        assert!(text.lines().count() > 1, "no hint was kept: this shows nothing");
        let verdict = ledger.check(&[(THREE, text)]);
        assert!(verdict.invented.is_empty(), "{verdict}");
        cluster.finish().await;
    });
}

#[test]
fn a_leader_a_month_ahead_deletes_nothing_live() {
    const HOUR: u64 = 3_600_000_000_000;
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| {
            config.retention_check_s = 1;
            config.retention_grace_s = 60;
            config.expiry_s = 1;
        });
        let mut cluster = Cluster::simulated_with(plan, 3603).await;
        let client = cluster.client().await;

        let name = "default".to_owned();
        let duration = 2 * HOUR;
        let policy = PolicySpec { name, duration, group_duration: HOUR, replication: 3 };
        let create = Change::CreateDatabase { name: "db".to_owned(), policy };
        client.admin().change_metadata(create).await.unwrap();

        let now = cluster.client_env().clock.wall_ns() as i64;
        let point = Point::builder("cpu").field("n", 1_i64).at(now).unwrap();
        let all = WriteOptions::at(Level::All);
        let ledger = Ledger::new();
        write(&client, "db", &[point], &all, &ledger).await.unwrap();
        let groups =
            |client: &Client| client.map().database_named("db").unwrap().policies[0].groups.len();
        let first = groups(&client);

        // The clock is wrong first while the node runs, and then from its start on.
        let leads = leader(&client, &cluster.ids()).await;
        cluster.set_clock(leads, MONTH);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(groups(&client), first, "deleted by the leader's clock");

        for node in cluster.ids() {
            cluster.set_clock(node, if node == leads { MONTH } else { 0 });
            cluster.stop(node).await;
            cluster.restart(node).await;
            wait_healthy(&client, &cluster.ids()).await;
            sleep(Duration::from_secs(30)).await;
            assert!(groups(&client) >= first, "deleted after a restart of {node}");
        }

        // The data expires by the time of the majority.
        for node in cluster.ids() {
            cluster.set_clock(node, 5 * 3_600 * SECOND);
        }
        cluster.confirm_time().await;
        wait_for("what is over to go", TIME_LIMIT, async || match groups(&client) {
            0 => Ok(()),
            left => Err(format!("{left} groups")),
        })
        .await;
        cluster.finish().await;
    });
}

#[test]
fn clocks_that_were_corrected_since_their_last_reading_delete_nothing() {
    const HOUR: u64 = 3_600_000_000_000;
    const CHECK: Duration = Duration::from_secs(20);
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| {
            config.retention_check_s = CHECK.as_secs();
            config.clock_check_s = 3_600;
        });
        let mut cluster = Cluster::simulated_with(plan, 3620).await;
        let client = cluster.client().await;
        let name = "default".to_owned();
        let policy = PolicySpec { name, duration: 2 * HOUR, group_duration: HOUR, replication: 3 };
        client
            .admin()
            .change_metadata(Change::CreateDatabase { name: "db".to_owned(), policy })
            .await
            .unwrap();
        put(&client, 1, Level::All).await;

        // The nodes read and believe the wrong clocks between two checks of the retention.
        cluster.set_all_clocks(5 * 3_600 * SECOND);
        cluster.confirm_time().await;
        cluster.set_all_clocks(0);
        sleep(CHECK).await;
        assert_eq!(wins(&client).await, "v=1i");
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_later_write_wins_behind_a_fast_clock() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3701).await;
        let first = cluster.client().await;
        create_database(&first, "db", 3).await;
        let mut last = 0;
        // The last one is itself behind by more than versions may be ahead.
        for (before, after) in [(25, 0), (55, 0), (20, -20), (0, -300)] {
            for (skew, writer) in [(before, false), (after, false), (before, true), (after, true)] {
                let client = cluster.client_ahead(skew * SECOND).await;
                last += 1;
                if writer {
                    let writer = client.writer("db", WriterConfig::default());
                    writer.write(&value(last)).await.unwrap();
                } else {
                    put(&client, last, Level::Quorum).await;
                }
                client.close().await;
                let seen = wins(&first).await;
                assert_eq!(seen, format!("v={last}i"), "{skew} s ahead behind {before}/{after}");
            }
            sleep(Duration::from_secs(120)).await;
        }
        cluster.finish().await;
    });
}

#[test]
fn a_new_client_hears_a_quorum_before_it_stamps() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3702).await;
        let first = cluster.client().await;
        create_database(&first, "db", 3).await;
        put(&first, 0, Level::All).await;
        // One node knows nothing of the write of the fast client, and is the only one that is
        // named.
        cluster.stop(ONE).await;
        let fast = cluster.client_ahead(25 * SECOND).await;
        put(&fast, 1, Level::Quorum).await;
        for node in [TWO, THREE] {
            cluster.net().partition(host(ONE), host(node));
        }
        cluster.restart(ONE).await;
        let seed = cluster.seeds()[0].clone();
        let env = cluster.client_env();
        let credentials = cluster.client_credentials("late");
        let late = Client::builder().seed(seed).credentials(credentials).env(env);
        let late = late.connect().await.unwrap();
        put(&late, 2, Level::Quorum).await;
        assert_eq!(wins(&late).await, "v=2i");
        late.close().await;
        for node in [TWO, THREE] {
            cluster.net().heal(host(ONE), host(node));
        }
        cluster.finish().await;
    });
}

/// All of them wait for a group and a field, and most for connections.
#[test]
fn of_writes_that_wait_the_one_that_began_last_wins() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 5001).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 3).await;

        for week in 0..8 {
            let client = cluster.client().await;
            let time = EPOCH + week * 8 * 86_400_000_000_000;
            let writes: Vec<_> = (0..20_i64)
                .map(|number| {
                    let client = client.clone();
                    tokio::spawn(async move {
                        let point = Point::builder(format!("week{week}")).field("v", number);
                        let point = point.at(time).unwrap();
                        let options = WriteOptions::default();
                        write(&client, "db", &[point], &options, &Ledger::new()).await.unwrap();
                    })
                })
                .collect();
            for write in writes {
                write.await.unwrap();
            }
            client.close().await;
        }

        let text = export(&admin, "db", None).await.unwrap();
        assert_eq!(text.lines().count(), 8, "{text}");
        assert!(text.lines().all(|line| line.contains(" v=19i ")), "{text}");
        cluster.finish().await;
    });
}

#[test]
fn versions_outlive_restarts_also_those_of_hints() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3703).await;
        let first = cluster.client().await;
        create_database(&first, "db", 1).await;
        put(&first, 0, Level::One).await;
        let map = first.map();
        let owner = map.shards().next().unwrap().shard.owners[0];
        let holders: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != owner).collect();

        // The value exists only in hints.
        cluster.stop(owner).await;
        cluster.wait_up(&first, &holders).await;
        let fast = cluster.client_ahead(55 * SECOND).await;
        put(&fast, 1, Level::Any).await;

        for node in &holders {
            cluster.crash(*node, quorate_segment::disk::Keep::Synced);
        }
        for node in &holders {
            cluster.restart(*node).await;
        }

        // Nobody has given it to the owner yet when a client with a right clock writes.
        for node in &holders {
            cluster.net().partition(host(owner), host(*node));
        }
        cluster.restart(owner).await;
        let late = cluster.client().await;
        put(&late, 2, Level::One).await;

        for node in &holders {
            cluster.net().heal(host(owner), host(*node));
        }
        wait_healthy(&late, &cluster.ids()).await;
        wait_drained(&late, &cluster.ids()).await;
        assert_eq!(wins(&late).await, "v=2i");
        cluster.finish().await;
    });
}
