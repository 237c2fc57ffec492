//! `usage` finds what takes the space: each series once, with nodes down, within grants, and as the
//! disk says.

use std::{ops::Range, process::Command, time::Duration};

use quorate_certs::{Role, UnixTime};
use quorate_client::{
    Batch, Client, Level, Point, WriteOptions,
    admin::{Access, Change, DatabaseUsage, Figure},
    config::ClientConfig,
};
use quorate_protocol::{code::Code, id::NodeId};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{real, simulated},
    observe::{create_database, wait_healthy, wait_until},
    process::Processes,
};
use serde_json::Value;

use crate::gateway::{
    encoded::{sample, snappy},
    http::{Request, ask},
    process::{BINARY, GatewayProcess},
};

const WEEK: i64 = 7 * 86_400 * 1_000_000_000;

/// Writes one value for each number into the shard group of a week.
async fn write(client: &Client, measurement: &str, tag: &str, numbers: Range<u64>, week: i64) {
    let mut batch = Batch::new();
    for number in numbers {
        let point = Point::builder(measurement).tag(tag, number.to_string()).tag("zone", "eu");
        batch.push(&point.field("v", 1.0).at(week * WEEK).unwrap());
    }
    client.write("m", &batch, &WriteOptions::at(Level::All)).await.unwrap();
}

/// The name, series and values of a measurement, and its first tag with the number of its values.
type Counts<'a> = (&'a [u8], Figure, u64, &'a [u8], u64);

fn counts(usage: &DatabaseUsage) -> Vec<Counts<'_>> {
    let rows = usage.measurements.iter();
    rows.map(|row| {
        let (tag_key, tag_values) = &row.tags[0];
        (&*row.name, row.series, row.values.value, &**tag_key, tag_values.value)
    })
    .collect()
}

#[test]
fn series_count_once_across_shards_and_copies_also_with_nodes_down() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3901).await;
        let client = cluster.client().await;
        wait_healthy(&client, &cluster.ids()).await;
        create_database(&client, "m", 3).await;
        assert_eq!(client.admin().database_usage("m").await.unwrap().measurements, []);
        for week in 0..3 {
            write(&client, "cpu", "host", week..week + 10, week as i64).await;
            write(&client, "http", "id", 0..1500, week as i64).await;
        }
        let expected = [
            (&b"http"[..], Figure { value: 1500, is_estimate: true }, 4500, &b"id"[..], 1500),
            (b"cpu", Figure { value: 12, is_estimate: false }, 30, b"host", 12),
        ];
        let usage = client.admin().database_usage("m").await.unwrap();
        assert_eq!(counts(&usage), expected);
        assert!(usage.unmeasured.is_empty() && usage.uncounted_nodes.is_empty(), "{usage:?}");

        // This member owns none of the shards, and stays up.
        cluster.join().await;
        cluster.wait_up(&client, &cluster.ids()).await;
        let [down, others @ ..] = [1, 2, 3].map(NodeId);
        cluster.stop(down).await;
        let usage = client.admin().database_usage("m").await.unwrap();
        assert_eq!(counts(&usage), expected);
        assert_eq!(usage.uncounted_nodes, [client.map().name_of(down)]);

        for node in others {
            cluster.stop(node).await;
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        let usage = client.admin().database_usage("m").await.unwrap();
        assert_eq!((usage.measurements.len(), usage.unmeasured.len()), (0, usage.shards));
    });
}

#[test]
fn usage_needs_the_grant_to_read() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 3902).await;
        let admin = cluster.client().await;
        create_database(&admin, "m", 1).await;
        write(&admin, "cpu", "host", 0..3, 0).await;
        let grant = async |access| {
            let client = "app".to_owned();
            let database = Some("m".to_owned());
            admin.admin().change_metadata(Change::Grant { client, database, access }).await.unwrap()
        };
        grant(Access::WRITE).await;
        let roles = [Role::Read, Role::Write].into_iter().collect();
        let made = cluster.authority().issue_client_in_memory("app", roles, UnixTime::now());
        let app = cluster.client_as(made.unwrap(), ClientConfig::default()).await.unwrap();
        let code = async |name| app.admin().database_usage(name).await.unwrap_err().code();
        assert_eq!(
            [code("m").await, code("x").await],
            [Code::Unauthorised, Code::DatabaseNotFound]
        );
        grant(Access::READ).await;
        assert_eq!(app.admin().database_usage("m").await.unwrap().measurements[0].series.value, 3);
    });
}

async fn run(cluster: &Processes, words: &str) -> String {
    let ended = cluster.quorate(&words.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(ended.code, Some(0), "{words}: {}", ended.stderr);
    ended.stdout
}

async fn json(cluster: &Processes, words: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{words} --json")).await).unwrap()
}

#[test]
#[ignore = "slow"]
fn a_tag_is_no_mistake_once_its_series_have_several_points() {
    real(async {
        let cluster = Processes::start_with(BINARY, 1, "[shard]\nfold_bytes = 1\n").await;
        let client = cluster.client().await;
        client.admin().create_database("m").await.unwrap();
        for (week, is_advised) in [(0, true), (1, false)] {
            write(&client, "meter", "charger", 0..12_000, week).await;
            wait_until("a fold", async || json(&cluster, "usage m").await["fresh_bytes"] == 0)
                .await;
            let shown = run(&cluster, "usage m").await;
            assert_eq!(shown.contains("quorate delete"), is_advised, "{shown}");
        }
        client.close().await;
    });
}

#[test]
#[ignore = "slow"]
fn accidental_series_are_found_and_removed_and_sizes_agree_with_the_disk() {
    real(async {
        let cluster = Processes::start_with(BINARY, 1, "[shard]\nfold_bytes = 1\n").await;
        let client = cluster.client().await;
        client.admin().create_database("m").await.unwrap();
        write(&client, "cpu", "host", 0..5, 0).await;
        write(&client, "http", "request_id", 0..10_000, 0).await;
        client.close().await;
        wait_until("sizes that agree with du", async || {
            let listed = json(&cluster, "shard ls").await;
            let status = json(&cluster, "status").await;
            let usage = json(&cluster, "usage m").await;
            let shard = cluster.data(NodeId(1)).join("shards").join(listed["id"].to_string());
            let du = Command::new("du").arg("-sB1").arg(shard).output().unwrap().stdout;
            let du = String::from_utf8(du).unwrap();
            let du: u64 = du.split('\t').next().unwrap().parse().unwrap_or(0);
            let sizes = [
                &listed["replicas"][0]["bytes"],
                &status["nodes"][0]["shard_bytes"],
                &usage["disk_bytes"],
            ];
            usage["fresh_bytes"] == 0
                && sizes.iter().all(|size| **size == du)
                && usage["bytes"].as_u64().unwrap().abs_diff(du) < 100
        })
        .await;

        let shown = run(&cluster, "usage").await;
        let first: Vec<&str> = shown.lines().nth(2).unwrap().split_whitespace().collect();
        assert_eq!(first[..3], ["http", "10,000", "10,000"], "{shown}");
        assert_eq!(first[5..], ["request_id", "10,000,", "zone", "1"], "{shown}");
        let command = shown.lines().last().unwrap().strip_prefix("  quorate ").unwrap();
        assert_eq!(command, r#"delete m --measurement http --tag "request_id=~." --dry-run"#);
        run(&cluster, &command.replace('"', "").replace(" --dry-run", "")).await;
        wait_until("the purge", async || {
            let usage = json(&cluster, "usage m").await;
            let is_freed = usage["measurement_count"] == 1;
            assert!(is_freed || usage["unpurged_shards"] == 1, "{usage}");
            is_freed && usage["unpurged_shards"] == 0
        })
        .await;
    });
}

#[test]
fn a_gateway_shows_usage_to_readers_and_counts_points_by_token() {
    real(async {
        let cluster = Processes::start(BINARY, 1).await;
        for words in ["db create m", "db create private"] {
            run(&cluster, words).await;
        }
        let token = async |words| run(&cluster, &format!("token create {words}")).await;
        let writer = token("agent --database m --role write").await;
        let reader = token("viewer --database m --role read").await;
        let admin = token("boss --role admin").await;
        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let send = async |secret: &str, request: Request| {
            let request = request.header("Authorization", &format!("Token {}", secret.trim()));
            ask(gateway.addr(), &request).await.unwrap()
        };
        let get = async |secret: &str, path: &str| {
            send(secret, Request::new(&format!("GET {path}"))).await
        };
        let lines = |text: &str| Request::new("POST /write?db=m").body(text);
        assert_eq!(send(&writer, lines("cpu,host=a v=1\ncpu,host=b v=1\nbad")).await.status, 400);
        let remote = snappy(&sample(&[("__name__", "up")], 0, 1_700_000_000_000));
        let remote = Request::new("POST /api/v1/write?db=m").body(remote);
        assert_eq!(send(&writer, remote).await.status, 204);

        let first = get(&reader, "/api/usage").await.json();
        assert_eq!(
            (first["databases"].to_string(), &first["tokens"]),
            (r#"["m"]"#.into(), &Value::Null)
        );
        assert_eq!(first["usage"]["measurement_count"], 2, "{first}");
        for (secret, name, status) in [
            (&writer[..], "m", 403),
            (&reader, "private", 403),
            (&reader, "missing", 403),
            (&admin, "missing", 404),
            ("mistyped", "m", 401),
        ] {
            assert_eq!(
                get(secret, &format!("/api/usage?db={name}")).await.status,
                status,
                "{name}"
            );
        }
        let tokens = &get(&admin, "/api/usage?db=m").await.json()["tokens"];
        assert_eq!(*tokens, serde_json::json!([{"token": "agent", "points": 3}]));
        let metrics = get(&admin, "/metrics").await.text();
        assert!(metrics.contains("quorate_gateway_points_total{token=\"agent\"} 3\n"), "{metrics}");
    });
}
