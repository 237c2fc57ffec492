//! An integer in line protocol takes the type of its field, if that type holds it exactly.
//!
//! `later_lines` compares large requests and datagrams that mix types with a model.

use std::time::Duration;

use quorate_client::{Client, Query, error::Code};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_loader::{LoadOptions, Loader, MixedTypes, Source, dry_run};
use quorate_protocol::{id::NodeId, schema::FieldType};
use quorate_rewrite::{Change, Choices, Job, Mend, Roots};
use quorate_tests::harness::{
    cluster::{Cluster, host},
    limit::{real, simulated},
    observe::{create_database, export, export_query, wait_until},
    ql::{put, ql},
};
use tokio::{net::UdpSocket, time::timeout};

use super::{
    distance::{gateway, one_node},
    http::{Answer, Request, ask},
    later_lines::{INEXACT, batch, post, post_in_company},
};

async fn stored(client: &Client) -> String {
    export(client, "metrics", None).await.unwrap()
}

async fn accept(gateway: &Gateway, lines: &str) {
    let answer = post(gateway, lines).await;
    assert_eq!(answer.status, 204, "{lines}: {}", answer.text());
}

async fn post_to(gateway: &Gateway, url: &str, lines: &str) -> Answer {
    ask(gateway.addr(), &Request::new(&format!("POST {url}")).body(lines)).await.unwrap()
}

#[test]
fn exact_integers_are_converted_and_counted_and_all_other_mismatches_are_conflicts() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    simulated(async {
        let (cluster, client) = one_node(11_101).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        accept(&gateway, "m b=true,f=0.5,i=1i,u=1u 1").await;
        accept(&gateway, "m f=9.5 2\nm f=0i,i=7u,u=7i 2\nm f=9u 3\nm f=1.5 3").await;
        assert_eq!(post_in_company(&gateway, "m f=-9007199254740992i 4").await.status, 204);
        let inexact = format!("f={INEXACT}");
        for field in [&inexact, "i=9223372036854775808u", "u=-1i", "i=7", "u=7", "b=1i"] {
            // The error must not blame the field that can be converted.
            let answer = post(&gateway, &format!("m f=1i,{field} 5")).await;
            let error = answer.error();
            assert_eq!(answer.status, 400);
            assert!(error.contains(&format!("input field \"{}\"", &field[..1])), "{error}");
            assert_eq!(error.contains("rewrite --as float"), field.ends_with("=7"), "{error}");
        }
        let strict = client.write("metrics", &batch("m f=1i 6"), client.options()).await;
        assert_eq!(strict.unwrap_err().code(), Code::TypeConflict);
        assert_eq!(
            stored(&client).await,
            "m b=true,f=0.5,i=1i,u=1u 1\nm f=0,i=7i,u=7u 2\nm f=1.5 3\nm f=-9007199254740992 4\n"
        );
        let metrics = recorder.handle().render();
        assert!(metrics.contains("quorate_client_converted_values_total 5\n"), "{metrics}");
        cluster.finish().await;
    });
}

#[test]
fn a_request_for_all_or_nothing_converts_to_stored_and_new_fields() {
    simulated(async {
        let (cluster, client) = one_node(11_102).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let url = "/api/v3/write_lp?db=metrics&accept_partial=false&precision=nanosecond";
        accept(&gateway, "m a=0.5 1").await;
        let lines = "m a=1i,b=0.5 2\nm b=1i,c=1i 3\nm c=2u 4";
        for conflict in [&format!("a={INEXACT}"), &format!("b={INEXACT}"), "c=1"] {
            let answer = post_to(&gateway, url, &format!("{lines}\nm {conflict} 5")).await;
            assert_eq!(answer.status, 400);
            assert_eq!(stored(&client).await, "m a=0.5 1\n");
        }
        assert_eq!(post_to(&gateway, url, lines).await.status, 204);
        assert_eq!(stored(&client).await, "m a=0.5 1\nm a=1,b=0.5 2\nm b=1,c=1i 3\nm c=2i 4\n");
        cluster.finish().await;
    });
}

#[test]
fn each_policy_converts_to_its_own_type() {
    simulated(async {
        let (cluster, client) = one_node(11_103).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        for (policy, first, expected) in
            [("a", "v=1", "2"), ("b", "v=1u", "2u"), ("c", "w=1", "2i")]
        {
            let create =
                format!("CREATE RETENTION POLICY {policy} ON metrics DURATION INF REPLICATION 1");
            ql(&client, &create).await;
            put(&client, policy, &format!("m {first} 0")).await.unwrap();
            let url = format!("/write?db=metrics&rp={policy}");
            assert_eq!(post_to(&gateway, &url, "m v=2i 2").await.status, 204);
            let query = Query::builder("metrics").policy(policy).build().unwrap();
            let lines = export_query(&client, query).await.unwrap();
            assert_eq!(lines, format!("m {first} 0\nm v={expected} 2\n"));
        }
        cluster.finish().await;
    });
}

/// Converts the field `v` of `m`, as `quorate rewrite --as float` does.
async fn rewrite_as_float(client: &Client) {
    let job = Job {
        measurement: Some("m".into()),
        field: Some("v".into()),
        change: Some(Change { kind: Some(FieldType::Float), ..Change::default() }),
        ..Job::all("metrics")
    };
    let directory = tempfile::tempdir().unwrap();
    let roots = Roots { chosen: directory.path().to_owned(), usual: Vec::new() };
    let opening = Mend::open(client, job, &roots, Choices::default(), &|_, _, _| {});
    let mut mend = opening.await.unwrap();
    let preview = mend.survey().await.unwrap();
    mend.begin(&preview).await.unwrap();
    mend.apply().await.unwrap();
}

#[test]
fn a_gateway_whose_map_is_older_than_a_drop_or_a_rewrite_uses_the_present_type() {
    simulated(async {
        let (mut cluster, admin) = one_node(11_104).await;
        // The clock is ahead, so that the writes are newer than the drops which this client has
        // missed.
        let stale = cluster.client_ahead(20_000).await;
        let stale_host = cluster.last_client_host();
        let gateway = gateway(&stale, GatewayConfig::default()).await;
        admin.write("metrics", &batch("m v=1i 1\nn v=0.5 1"), admin.options()).await.unwrap();
        wait_until("the fields", async || stale.map().index == admin.map().index).await;

        cluster.net().partition(host(NodeId(1)), stale_host);
        admin.admin().drop_field("metrics", "n", "v").await.unwrap();
        rewrite_as_float(&admin).await;
        let heal = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert!(stale.map().index < admin.map().index);
            cluster.net().heal_all();
        };
        tokio::join!(accept(&gateway, "m v=2i 2\nm v=3u 3\nn v=2i 2"), heal);
        accept(&gateway, "m v=4.5 4").await;
        assert_eq!(stored(&admin).await, "m v=1 1\nm v=2 2\nm v=3 3\nm v=4.5 4\nn v=2i 2\n");
        cluster.finish().await;
    });
}

#[test]
fn a_subscription_gets_the_converted_value() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        put(&client, "default", "m v=0.5 1").await.unwrap();
        let receiver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let url = format!("udp://{}", receiver.local_addr().unwrap());
        let create =
            format!("CREATE SUBSCRIPTION s ON metrics.\"default\" DESTINATIONS ALL '{url}'");
        ql(&client, &create).await;
        // A subscription begins a moment after its statement.
        wait_until("the converted value", async || {
            post(&gateway, "m v=7i 2").await;
            let mut datagram = [0; 100];
            let _ = timeout(Duration::from_millis(500), receiver.recv(&mut datagram)).await;
            datagram.starts_with(b"m v=7 2\n")
        })
        .await;
        cluster.finish().await;
    });
}

/// With batches of one line, the second line chooses its fields while the first one registers its
/// own.
#[test]
fn a_load_converts_as_its_dry_run_predicts_unless_it_splits() {
    const LINES: &str = "m a=0.5 1\nm a=2i,b=2i 2\nm b=3u 3\n";
    const CONVERTED: &str = "m a=0.5 1\nm a=2,b=2i 2\nm b=3i 3\n";
    const SPLIT: &str = "m a_float=0.5 1\nm a=2i,b_integer=2i 2\nm b=3u 3\n";
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, LINES).unwrap();
        for (database, options, expected) in [
            ("whole", LoadOptions::new("whole"), CONVERTED),
            ("single", LoadOptions::new("single").batch(1).retry(Duration::ZERO), CONVERTED),
            ("split", LoadOptions::new("split").mixed_types(MixedTypes::Split), SPLIT),
        ] {
            create_database(&client, database, 1).await;
            let loader = Loader::open(Source::file(file.path()), &options).unwrap();
            assert!(loader.load(&client).await.unwrap().tally.is_complete(), "{database}");
            assert_eq!(export(&client, database, None).await.unwrap(), expected);
        }
        for (more, conflicts) in [("", 0), ("m b=1 4", 1), (&format!("m a={INEXACT} 4"), 1)] {
            std::fs::write(&file, format!("{LINES}{more}")).unwrap();
            let options = LoadOptions::new("whole");
            let report = dry_run(Source::file(file.path()), &options, Vec::new()).await.unwrap();
            assert_eq!(report.type_conflicts.len(), conflicts, "{more}");
        }
        cluster.finish().await;
    });
}
