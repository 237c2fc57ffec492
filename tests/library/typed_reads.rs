//! Streams of rows, typed rows, and the calls of operators.

use std::{
    net::IpAddr,
    time::{Duration, SystemTime},
};

use futures_util::{StreamExt, TryStreamExt};
use quorate_client::{
    Batch, Client, Error, FromRow, Level, Query, ToPoint, WriteOptions,
    admin::{Access, PolicyOptions, TokenRights},
    error::RowErrorKind,
    read::{Row, system_time},
    write::LineOptions,
};
use quorate_protocol::{id::NodeId, message::Hints};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    load::EPOCH,
    observe::{TIME_LIMIT, create_database},
};

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Debug, PartialEq, ToPoint, FromRow)]
#[point(measurement = "http")]
struct Request {
    #[point(tag)]
    host: String,
    #[point(tag, rename = "port")]
    listener: Option<u16>,
    status: u16,
    took: Duration,
    peer: Option<IpAddr>,
    #[point(time)]
    at: SystemTime,
}

/// Writes six requests of two series into three shard groups, and a point of another measurement.
/// Returns the requests in the order of a query.
async fn write_requests(client: &Client) -> Vec<Request> {
    let policy = PolicyOptions::default().shard_duration(HOUR);
    client.admin().create_database_with("db", &policy).await.unwrap();
    let request = |n: u16| Request {
        host: if n < 3 { "a, b=c" } else { "z" }.to_owned(),
        listener: (n < 3).then_some(443),
        status: 200 + n,
        took: Duration::from_micros(n.into()),
        peer: (n != 1).then(|| [10, 0, 0, 1].into()),
        at: system_time(EPOCH) - HOUR * u32::from(2 - n % 3),
    };
    let requests: Vec<Request> = (0..6).map(request).collect();
    let mut batch = Batch::new();
    for request in &requests {
        batch.push(&request.to_point().unwrap());
    }
    let all = WriteOptions::at(Level::All);
    client.write("db", &batch, &all).await.unwrap();
    client.write_lines("db", format!("cpu usage=1.5 {EPOCH}"), &(&all).into()).await.unwrap();
    requests
}

#[test]
fn a_struct_reads_back_as_it_was_written_and_every_result_is_a_stream() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3_601).await;
        let client = cluster.client().await;
        let requests = write_requests(&client).await;
        let all = || Query::builder("db");

        // The struct's measurement leaves `cpu` out.
        let typed = client.query_as::<Request>(all().build().unwrap()).await.unwrap();
        assert_eq!(typed.try_collect::<Vec<_>>().await.unwrap(), requests);

        let rows = client.query_as::<Row>(all().limit(3).build().unwrap()).await.unwrap();
        let rows: Vec<Row> = rows.try_collect().await.unwrap();
        let seen =
            rows.iter().map(|row| (row.measurement(), row.tag("host"), row.fields().count()));
        let host = Some("a, b=c");
        assert_eq!(
            seen.collect::<Vec<_>>(),
            [("cpu", None, 1), ("http", host, 3), ("http", host, 2)]
        );

        let series = client.query(all().build().unwrap()).await.unwrap();
        assert_eq!(series.map(|series| series.unwrap().1.len()).collect::<Vec<_>>().await, [1; 7]);

        // At level one the nodes aggregate, and at quorum the client does.
        for level in [Level::One, Level::Quorum] {
            let query = all().measurement("http").field("status").level(level).build().unwrap();
            let windows = client.aggregate_every(query, Duration::ZERO).await.unwrap();
            let counts = windows.map_ok(|series| {
                (series.tags().get("host").unwrap().to_owned(), series.fields[0].windows[0].1.count)
            });
            let counts: Vec<_> = counts.try_collect().await.unwrap();
            assert_eq!(counts, [("a, b=c".to_owned(), 3), ("z".to_owned(), 3)], "{level}");
        }
        cluster.finish().await;
    });
}

#[test]
fn a_row_that_does_not_fit_is_named_and_costs_no_other_row() {
    #[derive(Debug, FromRow)]
    struct Disk {
        used: u8,
        #[point(time)]
        at: u64,
    }
    simulated(async {
        let mut cluster = Cluster::simulated(1, 3_602).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let fields = ["used=300i", "free=1i", "used=7i"];
        let lines =
            (EPOCH..).zip(fields).map(|(time, field)| format!("sda,host=a {field} {time}\n"));
        client.write_lines("db", lines.collect::<String>(), &LineOptions::default()).await.unwrap();

        // The query's measurement wins over the struct's.
        let query = Query::builder("db").measurement("sda").build().unwrap();
        let disks: Vec<_> = client.query_as::<Disk>(query).await.unwrap().collect().await;
        let [Err(large), Err(Error::Row(missing)), Ok(good)] = &disks[..] else {
            panic!("{disks:?}")
        };
        let reason = "field \"used\" has the integer value 300, but the type expects an integer that fits u8";
        assert_eq!(large.to_string(), format!("row of sda,host=a at time {EPOCH}: {reason}"));
        assert!(!large.retryable());
        assert_eq!(
            (missing.kind, &*missing.name, missing.time),
            (RowErrorKind::MissingField, "used", EPOCH + 1)
        );
        assert_eq!((good.used, good.at), (7, EPOCH.unsigned_abs() + 2));
        cluster.finish().await;
    });
}

#[test]
fn an_operator_sees_a_missing_node_by_its_name_and_streams_its_hints() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3_603).await;
        let client = cluster.client().await;
        let admin = client.admin();
        let down = NodeId(3);
        create_database(&client, "db", 3).await;
        admin
            .create_token("agent", &TokenRights::default().database("db", Access::WRITE))
            .await
            .unwrap();
        let news = admin.tokens_if_changed(0, TIME_LIMIT).await.unwrap();
        assert_eq!(news.tokens.unwrap().len(), 1);
        assert_eq!(admin.tokens_if_changed(news.edition, TIME_LIMIT).await.unwrap().tokens, None);

        cluster.stop(down).await;
        cluster.wait_up(&client, &[NodeId(1), NodeId(2)]).await;
        let mut receipts = Vec::new();
        for time in EPOCH..EPOCH + 4 {
            let written =
                client.write_lines("db", format!("m f=1 {time}"), &LineOptions::default()).await;
            receipts.push(written.unwrap().receipt);
        }
        assert!(client.settle(TIME_LIMIT).await);
        let mut batches = Vec::new();
        for holder in admin.connected_nodes() {
            let request = Hints { target: down, quarantined: false, content: true, limit: 0 };
            let hints = admin.hints(holder, request, TIME_LIMIT).await.unwrap();
            batches.extend(hints.map(|hint| hint.unwrap().1).collect::<Vec<_>>().await);
        }
        assert!(batches.len() == 4 && batches.iter().all(|batch| !batch.is_empty()), "{batches:?}");

        let lacks = client.converged(&receipts[0], Duration::from_secs(1)).await.unwrap_err();
        let named = lacks.describe(&client.map());
        assert!(
            named.starts_with("node n3 does not have") && named.contains("waits on node n"),
            "{named}"
        );
        assert!(lacks.to_string().starts_with("node with id 3 does not have"), "{lacks}");
        let error = admin.node_status(down, Duration::from_secs(1)).await.unwrap_err();
        assert!(error.to_string().contains("node n3"), "{error}");
        cluster.finish().await;
    });
}
