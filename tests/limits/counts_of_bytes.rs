//! The sizes of single names, points, parts and commands, each at its limit and one step beyond it.
//!
//! Invariant: the limits are the numbers of the manual, and whatever is accepted at a limit is read
//! back.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_certs::{Authority, Config as CertsConfig, Role, UnixTime};
use quorate_client::{Client, Env, admin::DeleteQuery, config::ClientConfig, write::LineOptions};
use quorate_node::{
    config::NodeConfig,
    start::{Node, NodeEnv, StartMode},
};
use quorate_protocol::{
    change::{Change, PolicySpec},
    definition::Edit,
    deletion::weight_of,
    grant::Access,
    id::NodeId,
    message::Hints,
    select::Condition,
};
use quorate_segment::disk::SystemDisk;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{real, simulated, soak_or},
    observe::{TIME_LIMIT, create_database, export, wait_for, wait_healthy},
    process::Processes,
    ql::{put, ql, try_ql},
};

use crate::gateway::process::BINARY;

const SECOND: i64 = 1_000_000_000;
const DAY: i64 = 86_400 * SECOND;
const ONE: NodeId = NodeId(1);

/// A limit, the words of its refusal, and what has a given size.
type Size<T> = (usize, &'static str, fn(usize) -> T);

fn text(bytes: usize) -> String {
    "x".repeat(bytes)
}

fn policy(name: String) -> PolicySpec {
    PolicySpec { name, duration: 0, group_duration: 0, replication: 1 }
}

fn query(name: String, text: String) -> Change {
    let database = "metrics".to_owned();
    Change::Define { edit: Edit::CreateQuery { database, name, text, due: 0, from: 0 } }
}

/// No gateway runs in these tests, so nothing is sent to the destinations.
fn subscription(name: String, destinations: usize) -> Change {
    let destinations = (0..destinations).map(|n| format!("http://127.0.0.1/{n}")).collect();
    let database = "metrics".to_owned();
    let policy = "default".to_owned();
    let edit = Edit::CreateSubscription { database, policy, name, to_all: true, destinations };
    Change::Define { edit }
}

const CHANGES: [Size<Change>; 10] = [
    (255, "1 to 255 bytes", |n| Change::CreateDatabase { name: text(n), policy: policy(text(1)) }),
    (255, "1 to 255 bytes", |n| Change::CreatePolicy {
        database: "metrics".to_owned(),
        policy: policy(text(n)),
        default: false,
    }),
    (255, "1 to 255 bytes", |n| Change::Define {
        edit: Edit::CreateUser { name: text(n), password: None, admin: false },
    }),
    (255, "1 to 255 bytes", |n| query(text(n), text(1))),
    (255, "1 to 255 bytes", |n| subscription(text(n), 1)),
    (64, "1 to 64", |n| Change::SetZone { node: ONE, zone: Some(text(n)) }),
    (64, "1 to 64", |n| Change::Grant { client: text(n), database: None, access: Access::READ }),
    (64, "1 to 64", |n| Change::CreateToken {
        name: text(n),
        hash: [7; 32],
        admin: true,
        all: Access::ALL,
        databases: Vec::new(),
    }),
    (64 << 10, "64 KiB each", |n| query(n.to_string(), text(n))),
    (16, "1 to 16 destinations", |n| subscription(n.to_string(), n)),
];

/// Lines as an export has them.
const LINES: [Size<String>; 5] = [
    (65_535, "longer than 65535 bytes", |n| {
        format!("key,t={} v=1 1", text(n - "key,t=v".len() - 4))
    }),
    (65_535, "longer than 65535 bytes", |n| format!("{} v=1 1", text(n - "v".len() - 4))),
    (65_535, "longer than 65535 bytes", |n| format!("name {}=1 1", text(n - "name".len() - 4))),
    (1 << 20, "longer than 1 MiB", |n| format!("string v=\"{}\" 1", text(n))),
    (16_384, "more than 16384 fields", |n| {
        format!("wide {} 1", (0..n).map(|n| format!("f{n:05}=1")).collect::<Vec<_>>().join(","))
    }),
];

#[test]
#[ignore = "slow"]
fn names_definitions_and_lines_have_their_stated_sizes() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6701).await;
        let client = cluster.client().await;
        let admin = client.admin();
        create_database(&client, "metrics", 1).await;
        for (limit, words, change) in CHANGES {
            admin.change_metadata(change(limit)).await.unwrap();
            let refusal = admin.change_metadata(change(limit + 1)).await.unwrap_err().to_string();
            assert!(refusal.contains(words), "{refusal}");
        }
        let mut lines = BTreeSet::new();
        for (limit, words, line) in LINES {
            let both = [line(limit + 1), line(limit)].join("\n");
            let options = LineOptions::default();
            let written = client.write_lines("metrics", both, &options).await.unwrap();
            let refusals: Vec<_> = written.rejected.iter().map(ToString::to_string).collect();
            assert!(matches!(&refusals[..], [one] if one.contains(words)), "{refusals:?}");
            lines.insert(line(limit));
        }

        let before = admin.export_metadata(TIME_LIMIT).await.unwrap();
        cluster.node(ONE).fold().await;
        cluster.stop(ONE).await;
        cluster.restart(ONE).await;
        wait_healthy(&client, &[ONE]).await;
        let after = admin.export_metadata(TIME_LIMIT).await.unwrap();
        assert!(after.databases == before.databases && after.definitions == before.definitions);
        // Two of the definitions say that the new policies grow.
        assert_eq!((after.definitions.len(), after.grants.len(), after.tokens.len()), (7, 1, 1));
        assert_eq!(client.map().node(ONE).unwrap().zone, Some(text(64)));
        let stored = export(&client, "metrics", None).await.unwrap();
        assert!(stored.lines().map(str::to_owned).collect::<BTreeSet<_>>() == lines);
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn groups_tombstones_conditions_and_times_have_their_stated_bounds() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6702).await;
        let client = cluster.client().await;
        let admin = client.admin();
        create_database(&client, "metrics", 1).await;
        let policy = || client.map().policies().next().unwrap().clone();

        let groups = |weeks: std::ops::Range<i64>| {
            let times = weeks.map(|week| week * 7 * DAY).collect();
            admin.change_metadata(Change::CreateGroups { policy: policy().id, times })
        };
        let refusal = groups(0..33).await.unwrap_err().to_string();
        assert!(refusal.contains("more than 32 new") && policy().groups.is_empty(), "{refusal}");
        for first in (0..201).step_by(32) {
            groups(first..first + 32).await.unwrap();
        }
        // The oldest tombstone makes room for the next.
        let gone: Vec<_> = policy().groups.iter().take(201).map(|group| group.id).collect();
        for group in gone.iter().copied() {
            admin.change_metadata(Change::DeleteGroup { group }).await.unwrap();
        }
        assert!(policy().deleted.iter().map(|tombstone| &tombstone.group).eq(&gone[1..]));

        let deletion = |weight: usize| {
            let mut values: Vec<_> = (0..1_023).map(|n| format!("{n:x<1016}").into()).collect();
            let of = |values| {
                DeleteQuery::all("metrics").condition(Condition::TagIn { key: "t".into(), values })
            };
            values.push(text(weight - weight_of(&of(values.clone()).condition) - 8).into());
            of(values)
        };
        let refusal = admin.delete(&deletion((1 << 20) + 1)).await.unwrap_err().to_string();
        assert!(refusal.contains("more than 1 MiB"), "{refusal}");
        admin.delete(&deletion(1 << 20)).await.unwrap();

        let last = (client.env().clock.wall_ns().cast_signed() + 3_650 * DAY) / SECOND;
        put(&client, "default", &format!("m v=1 {}", last - 60)).await.unwrap();
        let refusal = put(&client, "default", &format!("m v=2 {}", last + 60)).await.unwrap_err();
        assert!(refusal.contains("too far in the future"), "{refusal}");
        assert_eq!(ql(&client, "SELECT v FROM m").await, format!("{} 1.0", last - 60));
        cluster.finish().await;
    });
}

#[test]
fn the_list_of_hints_names_eight_measurements_of_each() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6703).await;
        let client = cluster.client().await;
        let target = NodeId(3);
        create_database(&client, "metrics", 3).await;
        cluster.stop(target).await;
        cluster.wait_up(&client, &[ONE, NodeId(2)]).await;
        let lines: String = (0..9).map(|n| format!("m{n} v=1 1\n")).collect();
        wait_for("a write", TIME_LIMIT, async || put(&client, "default", &lines).await).await;
        assert!(client.settle(TIME_LIMIT).await);
        let mut listed = Vec::new();
        for holder in client.admin().connected_nodes() {
            let request = Hints { target, quarantined: false, content: false, limit: 0 };
            let mut hints = client.admin().hints(holder, request, TIME_LIMIT).await.unwrap();
            let batch = hints.next().await.and_then(|hint| hint.unwrap().0.batch);
            listed.extend(batch.map(|batch| (batch.measurements, batch.names.len())));
        }
        listed.dedup();
        assert_eq!(listed, [(9, 8)]);
        cluster.finish().await;
    });
}

#[test]
fn a_cluster_a_node_and_a_client_may_have_names_of_64_bytes() {
    real(async {
        let now = UnixTime::now();
        let sans = ["127.0.0.1".to_owned()];
        let authority = |n| Authority::ephemeral(&text(n), CertsConfig::default(), now);
        let ours = authority(64).unwrap();
        let node = |n| ours.issue_node_in_memory(&text(n), &sans, now);
        let roles = [Role::Admin, Role::Write, Role::Read];
        let client =
            |n| ours.issue_client_in_memory(&"c".repeat(n), roles.into_iter().collect(), now);
        for refusal in [authority(65).err(), node(65).err(), client(65).err()] {
            let refusal = refusal.unwrap().to_string();
            assert!(refusal.contains("1 to 64 bytes"), "{refusal}");
        }

        let data = tempfile::TempDir::new().unwrap();
        let listen = ([127, 0, 0, 1], 0).into();
        let config = NodeConfig { data: data.path().to_owned(), listen, ..NodeConfig::default() };
        let env = Env::system();
        let disk = Arc::new(SystemDisk);
        let world = NodeEnv { env, disk, ..NodeEnv::system() };
        let node = Node::start(config, node(64).unwrap(), world, StartMode::Bootstrap);
        let node = node.await.unwrap();
        let builder = Client::builder().seeds([node.addr().to_string()]);
        let client = builder.credentials(client(64).unwrap()).connect().await.unwrap();
        create_database(&client, "metrics", 1).await;
        put(&client, "default", "m v=1 1").await.unwrap();
        assert_eq!(ql(&client, "SELECT v FROM m").await, "1 1.0");
        assert_eq!((&client.map().name, client.map().name_of(ONE)), (&text(64), text(64)));
        client.close().await;
        node.shutdown().await;
    });
}

/// Makes the row of a measurement that has this number.
type Row = fn(&str, usize) -> String;

/// The rows that reach each limit of a part.
const PARTS: [(usize, Row); 3] = [
    (1_048_576, |name, n| format!("{name} f0=t {n}\n")),
    (8_388_608 / 32, |name, n| {
        let fields: Vec<_> = (0..32).map(|n| format!("f{n}=t")).collect();
        format!("{name} {} {n}\n", fields.join(","))
    }),
    (67_108_864 / 32_768, |name, n| {
        format!("{:x<32768} f0=t {n}\n", format!("{name},a={n:04},b="))
    }),
];

/// The client splits a batch that is beyond a limit, so its user sees no refusal.
#[test]
fn a_part_may_have_its_stated_rows_cells_and_keys() {
    real(async {
        let binary = std::env::var("QUORATE").unwrap_or_else(|_| BINARY.to_owned());
        let mut cluster = Processes::start(&binary, 1).await;
        let config = ClientConfig { max_part_rows: 2 << 20, ..ClientConfig::default() };
        let builder = Client::builder().seeds([cluster.addr(ONE)]).config(config);
        let client = builder.credentials(cluster.client_credentials()).connect().await.unwrap();
        create_database(&client, "metrics", 1).await;

        let mut options = LineOptions::default();
        options.write.timeout = Duration::from_secs(120);
        let mut written = Vec::new();
        for (limit, line) in PARTS {
            let size = soak_or(limit / 256, limit);
            for rows in [size, size + 1] {
                let name = format!("m{}", written.len());
                let lines: String = (0..rows).map(|n| line(&name, n)).collect();
                let done = client.write_lines("metrics", lines, &options).await.unwrap().receipt;
                assert_eq!((done.rows(), done.parts.len() > 1), (rows, rows > limit), "{name}");
                written.push((name, rows));
            }
        }

        cluster.kill(ONE).await;
        cluster.restart(ONE).await;
        wait_for("a write", TIME_LIMIT, async || put(&client, "default", "m v=1 1").await).await;
        for (name, rows) in written {
            let text = format!("SELECT count(f0) FROM {name}");
            let found = wait_for(&text, TIME_LIMIT, async || try_ql(&client, &text).await).await;
            assert_eq!(found, format!("0 {rows}"));
        }
        client.close().await;
    });
}
