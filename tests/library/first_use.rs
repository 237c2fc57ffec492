//! The first hours of an application: it is there before its cluster, makes its database, writes
//! its own types, and follows what it cares about.

use std::time::{Duration, SystemTime};

use quorate_client::{
    Batch, Client, Error, Point, Query, ToPoint, WriteOptions,
    admin::PolicyOptions,
    certs::{Role, UnixTime},
    error::Code,
    read::{Function, SeriesName, system_time},
    subscribe::{Event, SubscribeOptions},
    write::Value,
    writer::{Pushed, WriterConfig},
};
use quorate_tests::harness::{cluster::Cluster, limit::simulated, load::EPOCH};

#[derive(ToPoint)]
#[point(measurement = "cpu")]
struct Load {
    #[point(tag)]
    host: String,
    usage: f64,
    #[point(time)]
    at: SystemTime,
}

fn load(host: &str, usage: f64) -> Load {
    Load { host: host.to_owned(), usage, at: system_time(EPOCH) }
}

fn batch_of(points: &[&Point]) -> Batch {
    let mut batch = Batch::new();
    for point in points {
        batch.push(point);
    }
    batch
}

/// Options of writes that may wait for so long.
fn patient(seconds: u64) -> WriteOptions {
    WriteOptions { timeout: Duration::from_secs(seconds), ..WriteOptions::default() }
}

#[test]
fn an_application_may_be_there_before_its_cluster() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 2501).await;
        let seeds = cluster.seeds();
        cluster.client().await.admin().create_database("app").await.unwrap();
        for id in cluster.ids() {
            cluster.stop(id).await;
        }

        let credentials = cluster.client_credentials("early");
        let builder = Client::builder().seeds(&seeds).credentials(credentials);
        let early = builder.env(cluster.client_env()).connect_lazy().unwrap();
        let batch = batch_of(&[&load("a", 1.0).to_point().unwrap()]);
        let error = early.write("app", &batch, &patient(1)).await.unwrap_err();
        assert_eq!((error.code(), error.retryable()), (Code::DeadlineExceeded, true));
        assert!(error.to_string().contains(&seeds.join(",")), "{error}");

        // What waits while the cluster comes up is written.
        let client = early.clone();
        let written = tokio::spawn(async move { client.write("app", &batch, &patient(120)).await });
        let config = WriterConfig { options: patient(120), ..WriterConfig::default() };
        let writer = early.writer("app", config);
        let pushed = writer.push(&load("b", 2.0).to_point().unwrap()).await.unwrap();
        for id in cluster.ids() {
            cluster.restart(id).await;
        }
        assert_eq!(written.await.unwrap().unwrap().rows(), 1);
        assert!(matches!(pushed.await, Ok(Pushed::Written(_))));
        early.connected(Duration::ZERO).await.unwrap();
        let mut rows = early.query(Query::all("app")).await.unwrap();
        let mut hosts = Vec::new();
        while let Some(series) = rows.next().await {
            let (key, rows) = series.unwrap();
            let host = SeriesName::parse(&key).tag(b"host").unwrap().to_vec();
            let usage = rows.column_named("usage").unwrap().get(0).unwrap().as_f64();
            hosts.push((String::from_utf8(host).unwrap(), usage));
        }
        assert_eq!(hosts, [("a".to_owned(), Some(1.0)), ("b".to_owned(), Some(2.0))]);
        early.close().await;
        cluster.finish().await;
    });
}

#[test]
fn a_database_is_made_once_and_asked_for_at_every_start() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 2502).await;
        let client = cluster.client().await;
        let day = Duration::from_secs(86_400);
        let options = |retention, replication| PolicyOptions {
            retention: Some(retention),
            replication,
            ..Default::default()
        };
        client.admin().create_database_with("app", &options(7 * day, Some(1))).await.unwrap();
        // Whatever it is like; and as it is.
        client.admin().create_database("app").await.unwrap();
        client.admin().create_database_with("app", &options(7 * day, None)).await.unwrap();
        let error =
            client.admin().create_database_with("app", &options(day, None)).await.unwrap_err();
        assert_eq!(error.code(), Code::AlreadyExists);
        assert!(error.to_string().contains("retention is 604800s, not 86400s"), "{error}");
        client.admin().alter_policy("app", "autogen", &options(day, None)).await.unwrap();
        client.admin().create_database_with("app", &options(day, Some(1))).await.unwrap();

        // Whoever may only write needs no more rights for what is there.
        let now = UnixTime::now();
        let writer = cluster.authority().issue_client_in_memory("writer", Role::Write.into(), now);
        let writer = cluster.client_as(writer.unwrap(), Default::default()).await.unwrap();
        writer.admin().create_database("app").await.unwrap();
        let error = writer.admin().create_database("other").await.unwrap_err();
        assert_eq!(error.code(), Code::Unauthorised);
        assert!(error.to_string().contains("needs a certificate with role admin"), "{error}");
        writer.close().await;

        client.admin().create_policy("app", "raw", &options(day, None)).await.unwrap();
        client.admin().create_policy("app", "raw", &PolicyOptions::default()).await.unwrap();
        client.admin().set_default_policy("app", "raw").await.unwrap();
        client.admin().drop_policy("app", "autogen").await.unwrap();
        assert_eq!(client.admin().databases().await.unwrap(), ["app"]);
        client.admin().drop_database("app").await.unwrap();
        assert!(client.admin().databases().await.unwrap().is_empty());
        let gone = client.admin().drop_database("app").await;
        assert!(matches!(gone, Err(Error::Refused { code: Code::DatabaseNotFound, .. })));
        cluster.finish().await;
    });
}

#[test]
fn a_subscriber_hears_of_the_measurements_it_wants() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 2503).await;
        let client = cluster.client().await;
        client.admin().create_database("app").await.unwrap();
        let options = SubscribeOptions::default().measurement("cpu");
        let mut followed = client.subscribe_with("app", None, options).await.unwrap();
        let disk = Point::builder("disk").tag("host", "a").field("used", 5_i64);
        let disk = disk.at_time(system_time(EPOCH)).unwrap();
        let options = client.options();
        client.write("app", &batch_of(&[&disk]), options).await.unwrap();
        let both = batch_of(&[&disk, &load("a", 1.5).to_point().unwrap()]);
        let receipt = client.write("app", &both, options).await.unwrap();
        let Some(Ok(Event::Batch(batch))) = followed.next().await else { panic!("no batch") };
        assert_eq!(batch.version(), receipt.version);
        assert_eq!(batch.lines().unwrap(), format!("cpu,host=a usage=1.5 {EPOCH}\n").as_bytes());
        assert!(followed.try_next().is_none());

        let from = system_time(EPOCH);
        let hour = Duration::from_secs(3_600);
        let query = Query::builder("app").measurement("cpu").between(from..from + hour);
        let mut windows = client.aggregate_every(query.build().unwrap(), hour).await.unwrap();
        let series = windows.next().await.unwrap().unwrap();
        let (_, partial) = &series.fields[0].windows[0];
        assert_eq!(partial.result(Function::Mean).unwrap(), Some(Value::Float(1.5)));
        cluster.finish().await;
    });
}
