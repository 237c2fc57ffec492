//! An error says whether the same call can succeed later, what to change if it cannot, and converts
//! into one type.

use std::{error::Error as _, sync::Arc, time::Duration};

use quorate_client::{
    Client, Error, Level, Point, Query, ToPoint, WriteOptions,
    admin::PolicyOptions,
    config::ClientConfig,
    error::{Blocked, Code, SpoolError},
    read::Row,
    spool::Spool,
    write::LineOptions,
    writer::{Pushed, WriterConfig},
};
use quorate_influxql::InfluxQl;
use quorate_protocol::id::NodeId;
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::{Cluster, client_host},
    limit::simulated,
    load::{EPOCH, batch_of, sample},
    observe::{TIME_LIMIT, create_database, export, wait_until},
};

use crate::access::revoked_certificates::revocation;

async fn read(client: &Client) -> Result<(), Error> {
    client.query(Query::all("db")).await?.next().await.transpose().map(drop)
}

/// Makes each kind of call, all of which must fail.
pub(super) async fn failures(client: &Client) -> Vec<Error> {
    let point = sample(0, 1);
    let once = WriterConfig::default().attempts(1);
    let batch = batch_of(std::slice::from_ref(&point));
    let lines = client.write_lines("db", "m v=1 1", &LineOptions::default()).await;
    vec![
        client.write("db", &batch, client.options()).await.unwrap_err().into(),
        client.send("db", &batch, client.options()).await.outcome().await.unwrap_err().into(),
        lines.unwrap_err().into(),
        client.writer("db", once).write(&point).await.unwrap_err().into(),
        read(client).await.unwrap_err(),
        client.influxql("db", "SELECT * FROM cpu").execute().await.unwrap_err().into(),
        client.subscribe("db", None).await.unwrap_err(),
        client.admin().create_database("other").await.unwrap_err(),
        client.admin().tokens(TIME_LIMIT).await.unwrap_err(),
        client.admin().node_status(NodeId(1), TIME_LIMIT).await.unwrap_err(),
    ]
}

#[track_caller]
pub(super) fn assert_blocked(errors: &[Error], blocked: Blocked, words: &str) {
    for (call, error) in errors.iter().enumerate() {
        let text = error.to_string();
        assert_eq!((error.retryable(), error.blocked()), (false, Some(blocked)), "{call}: {text}");
        let blames =
            ["are down", "shutting down", "replicas", "deadline"].map(|words| text.contains(words));
        assert!(text.contains(words) && !blames.contains(&true), "{call}: {text}");
    }
}

#[test]
fn the_calls_of_a_closed_client_say_so_and_are_not_retryable() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6_601).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let writer = client.writer("db", client.writer_config());
        writer.write(&sample(0, 0)).await.unwrap();
        assert!(client.close().await);
        let mut errors = failures(&client).await;
        errors.push(writer.write(&sample(0, 1)).await.unwrap_err().into());
        assert_blocked(&errors, Blocked::Closed, "is closed");
        cluster.finish().await;
    });
}

#[test]
fn a_revoked_client_is_locked_out_until_it_is_renewed_and_its_writers_keep_their_points() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6_602).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 3).await;
        let credentials = cluster.client_credentials("device");
        let client = cluster.client_as(credentials.clone(), ClientConfig::default()).await.unwrap();
        let plain = client.writer("db", client.writer_config());
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
        let spooled = client.spooled_writer("db", spool).unwrap();
        plain.write(&sample(0, 0)).await.unwrap();

        // A node that is down refuses nobody, and does not hide the lockout.
        cluster.stop(NodeId(3)).await;
        wait_until("the revocation", async || {
            admin.admin().define(revocation(&credentials)).await.is_ok()
        })
        .await;
        wait_until("a lasting error", async || {
            read(&client).await.is_err_and(|error| !error.retryable())
        })
        .await;
        assert_blocked(&failures(&client).await, Blocked::LockedOut, "revoked");
        let waiting = plain.push(&sample(1, 0)).await.unwrap();
        assert!(matches!(spooled.write(&sample(2, 0)).await, Ok(Pushed::Spooled(_))));

        client.set_credentials(cluster.client_credentials("device")).unwrap();
        while let Err(error) = read(&client).await {
            assert!(error.retryable(), "{error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        waiting.await.unwrap();
        wait_until("an empty spool", async || spooled.spool().points == 0).await;
        assert_eq!(export(&admin, "db", None).await.unwrap().lines().count(), 3);
        client.close().await;
        cluster.finish().await;
    });
}

#[test]
fn a_foreign_ca_is_not_retryable_but_an_outage_is() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6_603).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        client.write("db", &batch_of(&[sample(0, 0)]), client.options()).await.unwrap();
        let error = cluster.client_of_other_ca("elsewhere").await.unwrap_err();
        assert_blocked(&[error], Blocked::LockedOut, "another CA");

        // This client takes the node's certificate for one of the future, until its clock is set.
        let env = cluster.client_env();
        let host = client_host(2);
        cluster.set_client_clock(host, -1_000 * 86_400 * 400);
        let credentials = cluster.client_credentials("early").with_time(env.certificate_time());
        let early = Client::builder().seeds(cluster.seeds()).env(env).credentials(credentials);
        let error = early.connect().await.unwrap_err();
        assert!(error.retryable() && error.to_string().contains("not valid yet"), "{error}");
        assert!(format!("{error:#}").contains("this machine's clock"), "{error:#}");

        cluster.stop(NodeId(1)).await;
        for (call, error) in failures(&client).await.iter().enumerate() {
            assert_eq!((error.retryable(), error.blocked()), (true, None), "{call}: {error}");
        }
        cluster.finish().await;
    });
}

#[test]
fn an_invalid_value_is_named() {
    let point = || Point::builder("room").field("open", true);
    let nan = point().field("celsius", f64::NAN);
    let empty = point().tag("floor", "");
    let errors: [(Error, &str); 2] = [
        (nan.at(0).unwrap_err().into(), "field \"celsius\""),
        (empty.at(0).unwrap_err().into(), "\"floor\""),
    ];
    for (error, name) in errors {
        assert!(error.to_string().contains(name) && !error.retryable(), "{error}");
    }
}

#[test]
fn reports_print_a_cause_once_and_a_client_gets_advice_for_a_client() {
    let error = SpoolError::Io { folder: "spool".into(), source: std::io::Error::other("broken") };
    assert!(error.to_string().ends_with(": broken") && error.source().is_none(), "{error}");
    let directory = tempfile::tempdir().unwrap();
    let builder = Client::builder().seed("127.0.0.1:1").certificates(directory.path().join("app"));
    let error = builder.connect_lazy().unwrap_err();
    assert!(!error.to_string().contains("quorate certs"), "{error}");
    let text = format!("{error:#}");
    assert!(text.contains("certs client") && !text.contains("certs node"), "{text}");
}

#[test]
fn an_unsigned_member_is_told_how_to_be_signed() {
    #[derive(ToPoint)]
    #[point(measurement = "http")]
    struct Unsigned {
        status: u16,
    }
    #[derive(ToPoint)]
    #[point(measurement = "http")]
    struct Signed {
        #[point(signed)]
        status: u16,
        #[point(signed, rename = "bytes")]
        length: Option<u64>,
    }

    simulated(async {
        let mut cluster = Cluster::simulated(1, 6_604).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let line = format!("http status=200i,bytes=1i {EPOCH}");
        client.write_lines("db", line, &LineOptions::default()).await.unwrap();

        let writer = client.writer("db", client.writer_config());
        let text = format!("{:#}", writer.write(&Unsigned { status: 404 }).await.unwrap_err());
        assert!(text.contains("#[point(signed)]") && !text.contains("drop-field"), "{text}");

        writer.write(&Signed { status: 404, length: Some(7) }).await.unwrap();
        let too_large = writer.write(&Signed { status: 404, length: Some(u64::MAX) }).await;
        assert_eq!(too_large.unwrap_err().code, Code::TypeConflict);
        let stored = export(&client, "db", None).await.unwrap();
        assert!(stored.contains("bytes=7i,status=404i"), "{stored}");
        cluster.finish().await;
    });
}

/// Writes in each way, and reads back, with one type of error.
async fn write_and_read(client: &Client) -> Result<usize, Error> {
    client.admin().create_database("db").await?;
    client.admin().create_policy("db", "other", &PolicyOptions::default()).await?;
    let point = |n| Point::builder("m").field("v", 1.0).at(EPOCH + n);
    let receipt = client.write("db", &batch_of(&[point(0)?]), client.options()).await?;
    client.converged(&receipt, TIME_LIMIT).await?;
    client.write_lines("db", format!("m v=1 {}", EPOCH + 1), &client.options().into()).await?;
    let writer = client.writer("db", client.writer_config());
    writer.write(&point(2)?).await?;
    writer.finish().await?;
    let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
    let writer = client.spooled_writer("db", spool.writer(client.writer_config()))?;
    writer.write(&point(3)?).await?;
    writer.finish().await?;
    Ok(client.influxql("db", "SELECT v FROM m").policy("other").fetch_all::<Row>().await?.len())
}

#[test]
fn one_error_type_serves_all_calls_and_writers_can_take_the_options_of_their_client() {
    const fn fits_anyhow<E: std::error::Error + Send + Sync + 'static>() {}
    fits_anyhow::<Error>();
    fits_anyhow::<quorate_influxql::Error>();
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6_605).await;
        let options = WriteOptions::at(Level::All).retention_policy("other");
        let client = cluster.client_with(ClientConfig::default().write(options)).await;
        assert_eq!(write_and_read(&client).await.unwrap(), 4);
        let taken = client.writer_config().options;
        let usual = WriterConfig::default().options;
        assert_eq!((taken.consistency, taken.retry_for), (Level::All, usual.retry_for));
        cluster.finish().await;
    });
}
