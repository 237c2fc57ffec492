//! Policies that change while points are written, through every node and client at once; and groups
//! that come and go with time.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use quorate_certs::validity::Moment;
use quorate_client::{Client, WriteOptions};
use quorate_node::NodeConfig;
use quorate_protocol::{
    change::{Change, PolicyChange, PolicySpec},
    consistency::Level,
    id::{GroupId, NodeId},
    map::{ClusterMap, Policy, Wish},
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::{real, simulated},
    load::{EPOCH, write},
    moves::assert_copies,
    observe::{TIME_LIMIT, create_database, export, exports, wait_drained, wait_for, wait_healthy},
    process::Processes,
};
use tokio::time::{Instant, sleep};

const MINUTE: u64 = 60_000_000_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// Length of groups where time has to pass.
const GROUP: u64 = 2 * MINUTE;

fn point(writer: u64, time: i64) -> Point {
    Point::builder("m").tag("w", writer.to_string()).field("v", time as f64).at(time).unwrap()
}

fn alter(change: PolicyChange) -> Change {
    Change::AlterPolicy { database: "db".to_owned(), name: "default".to_owned(), change }
}

fn policy<'m>(map: &'m ClusterMap, database: &str) -> &'m Policy {
    map.database_named(database).unwrap().policy_named(None).unwrap()
}

#[test]
fn a_group_keeps_its_copies_unless_existing_groups_are_altered_too() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 4_001).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 1).await;
        write(&client, "db", &[point(1, EPOCH)], &WriteOptions::default(), &ledger).await.unwrap();
        let written = export(&client, "db", None).await.unwrap();
        let two = PolicyChange { replication: Some(2), ..PolicyChange::default() };
        client.admin().change_metadata(alter(two)).await.unwrap();
        let second = cluster.join().await;
        wait_healthy(&client, &cluster.ids()).await;
        let plan = client.admin().moves(TIME_LIMIT).await.unwrap();
        assert!(plan.is_settled(), "{plan:?}");
        assert_copies(&client, 1);

        let wish = Wish::Copies { policy: policy(&client.map(), "db").id, copies: 2 };
        assert!(client.admin().wish(wish).await.unwrap().count > 0);
        wait_for("the second copy", TIME_LIMIT, async || {
            let plan = client.admin().moves(TIME_LIMIT).await.map_err(|why| why.to_string())?;
            if plan.is_settled() { Ok(()) } else { Err(format!("{plan:?}")) }
        })
        .await;
        client.current_map(TIME_LIMIT).await.unwrap();
        assert_eq!(export(&client, "db", Some(second)).await.unwrap(), written);
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn points_written_while_group_durations_change_are_all_found_again() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 521).await;
        let ledger = Arc::new(Ledger::new());
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let length = |length| PolicyChange { group_duration: Some(length), ..Default::default() };
        client.admin().change_metadata(alter(length(DAY))).await.unwrap();

        let mut writers = Vec::new();
        for writer in 0..3 {
            let client = cluster.client().await;
            let ledger = Arc::clone(&ledger);
            // They walk through the same month, an hour apart.
            writers.push(tokio::spawn(async move {
                let options = WriteOptions::at(Level::All);
                for n in 0..180_i64 {
                    let time = EPOCH - (4 * n + writer as i64) * HOUR as i64;
                    write(&client, "db", &[point(writer, time)], &options, &ledger).await.unwrap();
                    sleep(Duration::from_millis(20)).await;
                }
            }));
        }

        for next in [7 * DAY, HOUR, 2 * HOUR, DAY, 7 * DAY] {
            sleep(Duration::from_millis(600)).await;
            client.admin().change_metadata(alter(length(next))).await.unwrap();
        }
        for writer in writers {
            writer.await.unwrap();
        }

        let map = client.map();
        let groups = &policy(&map, "db").groups;
        let lengths: BTreeSet<u64> =
            groups.iter().map(|group| group.end.abs_diff(group.start)).collect();
        assert!(lengths.len() > 2, "the changes came too late: {lengths:?}");
        assert!(groups.windows(2).all(|pair| pair[0].end <= pair[1].start));

        assert!(client.settle(TIME_LIMIT).await);
        let all = exports(&client, "db", &cluster.ids()).await;
        ledger.check(&all).assert_whole();
        assert_eq!(all[0].1.lines().count(), 540);
        assert_eq!(export(&client, "db", None).await.unwrap(), all[0].1);
        cluster.finish().await;
    });
}

/// What the clock of nodes and clients says.
fn now(cluster: &mut Cluster) -> u64 {
    cluster.client_env().clock.wall_ns()
}

async fn write_each(client: &Client, databases: &[String], time: u64) -> Vec<Duration> {
    let mut took = Vec::new();
    let options = WriteOptions::at(Level::All);
    for database in databases {
        let begun = Instant::now();
        let points = [point(1, time as i64)];
        write(client, database, &points, &options, &Ledger::new()).await.unwrap();
        took.push(begun.elapsed());
    }
    took
}

#[test]
#[ignore = "slow"]
fn crossing_a_boundary_makes_no_step_for_fifty_databases() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 522).await;
        let client = cluster.client().await;
        let databases: Vec<String> = (0..50).map(|n| format!("db{n}")).collect();
        for name in &databases {
            let policy = PolicySpec {
                name: "default".to_owned(),
                duration: 0,
                group_duration: GROUP,
                replication: 3,
            };
            let change = Change::CreateDatabase { name: name.clone(), policy };
            client.admin().change_metadata(change).await.unwrap();
        }
        create_database(&client, "idle", 3).await;

        let start = now(&mut cluster);
        let boundary = start - start % GROUP + GROUP;
        // The first writes make their groups and fields, and may take longer.
        write_each(&client, &databases, start).await;
        sleep(Duration::from_nanos(boundary - start) - Duration::from_secs(10)).await;
        assert!(now(&mut cluster) < boundary);

        let time = now(&mut cluster);
        let before = write_each(&client, &databases, time).await;
        let there = client.map();
        for name in &databases {
            assert_eq!(policy(&there, name).groups.len(), 2, "{name} has nothing ahead");
        }
        assert!(policy(&there, "idle").groups.is_empty());

        while now(&mut cluster) < boundary {
            sleep(Duration::from_millis(100)).await;
        }
        let time = now(&mut cluster);
        let after = write_each(&client, &databases, time).await;
        let usual = before.iter().max().unwrap();
        let worst = after.iter().max().unwrap();
        assert!(*worst <= *usual + Duration::from_millis(2), "{usual:?}, then {worst:?}");

        let map = client.map();
        for name in &databases {
            let groups = &policy(&map, name).groups;
            assert!(groups.iter().any(|group| group.start as u64 == boundary), "{groups:?}");
        }

        // Nobody writes any more: the one that follows what was written last stays the last.
        sleep(Duration::from_nanos(4 * GROUP)).await;
        let groups = client.map().shards().map(|place| place.group.id).collect::<BTreeSet<_>>();
        assert_eq!(groups.len(), 3 * databases.len());
        cluster.finish().await;
    });
}

#[test]
fn a_boundary_is_crossed_without_a_majority_for_metadata() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 524).await;
        let client = cluster.client().await;
        let spec = PolicySpec {
            name: "default".to_owned(),
            duration: 0,
            group_duration: GROUP,
            replication: 3,
        };
        let create = Change::CreateDatabase { name: "db".to_owned(), policy: spec };
        client.admin().change_metadata(create).await.unwrap();

        let start = now(&mut cluster);
        let boundary = start - start % GROUP + GROUP;
        let ledger = Ledger::new();
        let one = WriteOptions { timeout: Duration::from_secs(2), ..WriteOptions::at(Level::One) };
        write(&client, "db", &[point(1, start as i64)], &one, &ledger).await.unwrap();
        wait_for("the next group", TIME_LIMIT, async || {
            let groups = policy(&client.map(), "db").groups.len();
            if groups == 2 { Ok(()) } else { Err(format!("{groups} groups")) }
        })
        .await;

        let a = NodeId(1);
        let b = NodeId(2);
        cluster.stop(a).await;
        cluster.stop(b).await;
        cluster.wait_up(&client, &[NodeId(3)]).await;

        while now(&mut cluster) < boundary {
            sleep(Duration::from_millis(100)).await;
        }
        for n in 0..20 {
            let begun = Instant::now();
            let time = now(&mut cluster) as i64 + n;
            write(&client, "db", &[point(1, time)], &one, &ledger).await.unwrap();
            assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
        }

        cluster.restart(a).await;
        cluster.restart(b).await;
        wait_healthy(&client, &cluster.ids()).await;
        assert!(client.settle(TIME_LIMIT).await);
        wait_drained(&client, &cluster.ids()).await;
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn nothing_expires_while_any_member_has_paused_the_retention() {
    simulated(async {
        static IS_PAUSED: AtomicBool = AtomicBool::new(true);
        const PAUSING: NodeId = NodeId(3);
        let configure = |node: NodeId, config: &mut NodeConfig| {
            let is_paused = node == PAUSING && IS_PAUSED.load(Ordering::Relaxed);
            config.retention_grace_s = if is_paused { u64::MAX } else { 0 };
            config.retention_check_s = 1;
        };
        let mut cluster = Cluster::simulated_with(Plan::of(3).configured(configure), 524).await;
        let client = cluster.client().await;

        let spec = PolicySpec {
            name: "default".to_owned(),
            duration: 0,
            group_duration: HOUR,
            replication: 3,
        };
        client
            .admin()
            .change_metadata(Change::CreateDatabase { name: "db".to_owned(), policy: spec })
            .await
            .unwrap();
        write_each(&client, &["db".to_owned()], now(&mut cluster) - 3 * DAY).await;
        let one_day = PolicyChange { duration: Some(DAY), ..PolicyChange::default() };
        client.admin().change_metadata(alter(one_day)).await.unwrap();

        // The member also counts while it is down, and so certainly is not the leader.
        let groups = || policy(&client.map(), "db").groups.len();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(groups(), 1);
        cluster.kill(PAUSING);
        sleep(Duration::from_secs(15)).await;
        assert_eq!(groups(), 1);

        IS_PAUSED.store(false, Ordering::Relaxed);
        cluster.restart(PAUSING).await;
        wait_for("the expiry", TIME_LIMIT, async || match groups() {
            0 => Ok(()),
            left => Err(format!("{left} groups")),
        })
        .await;
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn what_is_over_leaves_every_disk_and_its_ids_do_not_come_back() {
    simulated(async {
        let quick = |_: NodeId, config: &mut NodeConfig| {
            config.retention_grace_s = 60;
            config.retention_check_s = 1;
            config.precreate_check_s = 1;
        };
        let plan = Plan { clock_rate: 10, ..Plan::of(3).configured(quick) };
        let mut cluster = Cluster::simulated_with(plan, 523).await;
        let client = cluster.client().await;

        let spec = PolicySpec {
            name: "default".to_owned(),
            duration: 2 * GROUP,
            group_duration: GROUP,
            replication: 3,
        };
        let create = Change::CreateDatabase { name: "db".to_owned(), policy: spec };
        client.admin().change_metadata(create).await.unwrap();

        let mut seen: BTreeSet<GroupId> = BTreeSet::new();
        let databases = ["db".to_owned()];
        for _ in 0..8 {
            let time = now(&mut cluster);
            write_each(&client, &databases, time).await;
            let map = client.map();
            seen.extend(policy(&map, "db").groups.iter().map(|group| group.id));
            // Two that are kept, this one, what was made ahead, and a grace.
            assert!(policy(&map, "db").groups.len() <= 5, "{:?}", policy(&map, "db").groups);
            sleep(Duration::from_nanos(GROUP / 10)).await;
        }
        assert!(seen.len() >= 8, "{seen:?}");

        sleep(Duration::from_nanos(4 * GROUP / 10)).await;
        wait_for("nothing in the map and on the disks", TIME_LIMIT, async || {
            let left = policy(&client.map(), "db").groups.len();
            let disks: usize = cluster
                .ids()
                .iter()
                .map(|id| std::fs::read_dir(cluster.data(*id).join("shards")).unwrap().count())
                .sum();
            if left + disks == 0 { Ok(()) } else { Err(format!("{left} groups, {disks} shards")) }
        })
        .await;

        let time = now(&mut cluster);
        write_each(&client, &databases, time).await;
        let again = policy(&client.map(), "db").groups[0].id;
        assert!(!seen.contains(&again), "{again} was used before");
        cluster.finish().await;
    });
}

#[test]
fn rp_makes_alters_and_drops_policies() {
    real(async {
        let cluster = Processes::start(env!("CARGO_BIN_EXE_quorate-under-test"), 1).await;
        let run = async |words: &[&str], code: i32, says: &str| {
            let ended = cluster.quorate(words).await;
            let said = format!("{}{}", ended.stdout, ended.stderr);
            assert_eq!(ended.code, Some(code), "{words:?}: {said}");
            assert!(said.contains(says), "{words:?}: {said}");
        };

        run(&["db", "create", "m"], 0, "").await;
        run(&["rp", "create", "m", "raw", "--retention", "2d"], 0, "is created").await;
        run(&["rp", "create", "m", "raw", "--retention", "3d"], 1, "alter it").await;
        run(&["rp", "create", "none", "raw"], 1, "db create").await;
        run(&["rp", "ls", "m"], 0, "raw").await;

        for (duration, grows) in [("auto", true), ("7d", false), ("auto", true)] {
            let says = format!(r#""groups_grow":{grows}"#);
            run(&["rp", "alter", "m", "autogen", "--shard-duration", duration], 0, "").await;
            run(&["db", "create", "m"], 0, "").await;
            let listed = cluster.quorate(&["rp", "ls", "m", "--json"]).await.stdout;
            assert!(listed.lines().next().unwrap().contains(&says), "{listed}");
        }
        run(&["rp", "ls", "m"], 0, " auto ").await;

        // Three weeks of 2020 get one group, which the file's loader knows in advance.
        let lines = "m v=1 1578268800\nm v=2 1579478400\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), lines).unwrap();
        run(&["write", "m", file.path().to_str().unwrap(), "--precision", "s"], 0, "").await;
        let longer = ["rp", "alter", "m", "autogen", "--retention", "100y"];
        run(&longer, 0, "stay up to 21 days longer").await;
        run(&["rp", "create", "m", "years", "--retention", "2y"], 0, "by up to 10 weeks").await;

        run(&["db", "create", "ahead", "--shard-duration", "100y"], 0, "").await;
        let ahead = SystemTime::now() + Duration::from_nanos(70 * DAY);
        let ahead = ahead.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs().cast_signed();
        std::fs::write(file.path(), format!("m v=1 {ahead}\n")).unwrap();
        run(&["write", "ahead", file.path().to_str().unwrap(), "--precision", "s"], 0, "").await;
        let true_day = format!("the oldest until {}", Moment(ahead + 7 * 86_400));
        run(&["rp", "alter", "ahead", "autogen", "--retention", "7d"], 0, &true_day).await;

        run(&["rp", "alter", "m", "raw"], 2, "nothing to alter").await;
        run(&["rp", "alter", "m", "raw", "--retention", "30d", "--default"], 0, "altered").await;
        run(&["rp", "ls", "m", "--json"], 0, "2592000000000000").await;

        run(&["rp", "drop", "m", "raw"], 2, "--yes").await;
        run(&["rp", "drop", "m", "raw", "--yes"], 1, "another the default").await;
        run(&["rp", "drop", "m", "autogen", "--yes"], 0, "dropped").await;
        run(&["rp", "alter", "m", "autogen", "--default"], 1, "rp ls").await;
    });
}

#[test]
fn rp_names_the_queries_and_subscriptions_that_it_leaves_behind() {
    real(async {
        let cluster = Processes::start(env!("CARGO_BIN_EXE_quorate-under-test"), 1).await;
        let run = async |words: &[&str]| {
            let ended = cluster.quorate(words).await;
            assert_eq!(ended.code, Some(0), "{words:?}: {}", ended.stderr);
            ended.stdout + &ended.stderr
        };
        let mend = async |said: &str| {
            for statements in said.lines().filter_map(|line| line.strip_prefix("  quorate ql m ")) {
                run(&["ql", "m", statements.trim_matches('"')]).await;
            }
        };
        run(&["db", "create", "m"]).await;
        for policy in ["year", "long"] {
            run(&["rp", "create", "m", policy]).await;
        }
        let set_up = "CREATE CONTINUOUS QUERY hourly ON m BEGIN SELECT mean(*) INTO year.:MEASUREMENT FROM /.*/ GROUP BY time(1h), * END;
            CREATE SUBSCRIPTION alerts ON m.autogen DESTINATIONS ALL 'udp://127.0.0.1:9';
            CREATE SUBSCRIPTION archive ON m.year DESTINATIONS ANY 'http://me:hidden@127.0.0.1:9'";
        run(&["ql", "m", set_up]).await;

        let said = run(&["rp", "alter", "m", "long", "--default"]).await;
        assert!(
            said.contains("'hourly'") && said.contains("'alerts'") && !said.contains("archive"),
            "{said}"
        );
        assert!(said.contains("quorate cq backfill m hourly --overwrite"), "{said}");
        mend(&said).await;
        assert!(run(&["ql", "m", "SHOW CONTINUOUS QUERIES"]).await.contains("FROM m.long."));
        assert!(!run(&["rp", "alter", "m", "long", "--default"]).await.contains("warning"));
        let said = run(&["rp", "drop", "m", "autogen", "--yes"]).await;
        assert!(
            said.contains("'long' has its own subscription") && !said.contains("hourly"),
            "{said}"
        );

        let said = run(&["rp", "create", "m", "new", "--default"]).await;
        assert!(said.contains("FROM m.new.") && said.contains("alerts ON m.new"), "{said}");
        run(&["rp", "alter", "m", "long", "--default"]).await;

        // In one policy with its source, the query would read its own results.
        let said = run(&["rp", "drop", "m", "year", "--yes"]).await;
        assert!(said.contains("so drop it") && said.contains("archive ON m.long"), "{said}");
        assert!(!said.contains("hidden"), "{said}");
    });
}
