//! A client reaches nodes at other addresses than they advertise, and its errors say when it must.

use std::{net::Ipv4Addr, process::Stdio};

use quorate_client::{
    Advice, Client, ClientBuilder, Error, Level, Query, WriteOptions, config::Translation,
};
use quorate_protocol::id::NodeId;
use quorate_status::Snapshot;
use quorate_tests::harness::{
    cluster::{Cluster, host},
    hosts::{Hosts, possible},
    limit::{real, simulated},
    load::{batch_of, sample},
    observe::{TIME_LIMIT, create_database, wait_for, wait_healthy},
    process::isolated,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const TWO: NodeId = NodeId(2);

/// Writes a point to all three nodes, and reads from all of them.
async fn uses_all_nodes(client: &Client) {
    wait_for("a write and a read at all", TIME_LIMIT, async || {
        write(client).await.and(read(client).await).map_err(|error| error.to_string())
    })
    .await;
}

async fn write(client: &Client) -> Result<(), Error> {
    client.write("db", &batch_of(&[sample(0, 0)]), &WriteOptions::at(Level::All)).await?;
    Ok(())
}

async fn read(client: &Client) -> Result<(), Error> {
    let mut query = Query::all("db");
    query.level = Level::All;
    client.query(query).await?.next().await.transpose()?;
    Ok(())
}

/// Waits until writes and reads at all fail with each of these words. The first dials may not have
/// ended before.
async fn fails_with(client: &Client, words: &[&str]) {
    wait_for("the errors", TIME_LIMIT, async || {
        for ended in [write(client).await, read(client).await] {
            let said = format!("{:#}", ended.expect_err("node 2 is not reached"));
            if !words.iter().all(|word| said.contains(word)) {
                return Err(said);
            }
        }
        Ok(())
    })
    .await;
}

fn builder(cluster: &mut Cluster, seed: &str) -> ClientBuilder {
    let builder = Client::builder().seed(seed).credentials(cluster.client_credentials("laptop"));
    builder.env(cluster.client_env())
}

#[test]
fn a_node_at_another_address_is_named_and_is_reached_by_a_translation() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 9_101).await;
        let operator = cluster.client().await;
        create_database(&operator, "db", 3).await;
        uses_all_nodes(&operator).await;
        cluster.net().readdress(host(TWO), Ipv4Addr::new(10, 0, 0, 99));

        let translate = Advice::TranslateAddress("10.0.0.2:7100".to_owned());
        let error = builder(&mut cluster, "10.0.0.2:7100").connect().await.unwrap_err();
        assert_eq!(error.advice(), [Advice::CheckUdp, Advice::UseGateway, translate.clone()]);
        assert!(!error.to_string().contains("UDP"), "{error}");

        // A short timeout ends before the first dial does.
        let lazy = builder(&mut cluster, "10.0.0.2:7100").connect_lazy().unwrap();
        let hurried = lazy.with_read_timeout(std::time::Duration::from_millis(40));
        let mut errors = vec![read(&hurried).await.unwrap_err()];
        for text in ["SELECT * FROM m", "CREATE DATABASE z"] {
            let query = quorate_influxql::InfluxQl::influxql(&hurried, "db", text);
            errors.push(query.execute().await.unwrap_err().into());
        }
        for error in errors {
            let facts = "for a connection to the cluster; no answer from 10.0.0.2:7100";
            assert!(error.to_string().contains(facts), "{error}");
            let advice = error.advice();
            assert!(advice.contains(&Advice::CheckUdp) && advice.contains(&translate), "{error:#}");
        }
        lazy.close().await;

        let plain = builder(&mut cluster, "10.0.0.1:7100").connect().await.unwrap();
        let advice = translate.to_string();
        fails_with(&plain, &["no answer from n2 at 10.0.0.2:7100", &advice]).await;
        plain.close().await;

        for (table, said) in [
            ("10.0.0.2:7100=10.0.0.98:7100", "n2 at 10.0.0.2:7100 (translated to 10.0.0.98:7100)"),
            // The certificate gives the other node away.
            ("10.0.0.2:7100=10.0.0.3:7100", "is not the node with id 2"),
        ] {
            let wrong = builder(&mut cluster, "10.0.0.1:7100").translate(table.parse().unwrap());
            let wrong = wrong.connect().await.unwrap();
            fails_with(&wrong, &[said, "translated to"]).await;
            wrong.close().await;
        }

        // The seed is translated too, and a name is resolved after the translation.
        cluster.net().set_name("outside", Ipv4Addr::new(10, 0, 0, 99));
        let function = Translation::function(|addr| Some(addr.replace("10.0.0.2:", "outside:")));
        let client = builder(&mut cluster, "10.0.0.2:7100").translate(function);
        let client = client.connect_lazy().unwrap();
        uses_all_nodes(&client).await;
        assert_eq!(client.map().node(TWO).unwrap().addr, "10.0.0.2:7100");
        client.close().await;
        cluster.finish().await;
    });
}

#[test]
fn errors_advise_no_translation_for_a_node_that_has_answered() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 9_102).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        uses_all_nodes(&client).await;
        let advises_nothing = |said: &str| {
            assert!(!said.contains("NAT") && !said.to_lowercase().contains("translat"), "{said}");
        };

        // Only this client loses the way to the node, so the status reports a failing direction.
        cluster.net().partition(cluster.last_client_host(), host(TWO));
        fails_with(&client, &["no answer from n2 at 10.0.0.2:7100"]).await;
        advises_nothing(&format!("{:#}", write(&client).await.unwrap_err()));
        advises_nothing(&format!("{:#}", read(&client).await.unwrap_err()));
        let unreached = Snapshot::take(&client).await.survey.unreached().concat();
        assert!(unreached.contains("this client cannot reach n2"), "{unreached}");
        advises_nothing(&unreached);

        for node in cluster.ids() {
            cluster.isolate(node);
        }
        fails_with(&client, &["UDP may be blocked"]).await;
        advises_nothing(&format!("{:#}", write(&client).await.unwrap_err()));
        advises_nothing(&format!("{:#}", read(&client).await.unwrap_err()));
        cluster.net().heal_all();
        cluster.finish().await;
    });
}

#[test]
fn a_read_without_two_of_three_nodes_says_what_it_needs_and_who_is_missing() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 9_103).await;
        let operator = cluster.client().await;
        create_database(&operator, "db", 3).await;
        uses_all_nodes(&operator).await;
        cluster.stop(TWO).await;
        cluster.stop(NodeId(3)).await;

        let newcomer = cluster.client().await;
        for client in [&operator, &newcomer] {
            let rows = async { client.query(Query::all("db")).await?.next().await.transpose() };
            let error = rows.await.map(drop).unwrap_err();
            assert!(error.advice().starts_with(&[Advice::CheckNodes, Advice::ReadOneReplica]));
            let said = error.to_string();
            let facts = "cannot read shard 1: 1 replica answered, and quorum needs 2 (no answer \
                         from n2 at 10.0.0.2:7100, n3 at 10.0.0.3:7100";
            assert!(said.starts_with(facts) && !said.contains("::"), "{said}");
        }
        cluster.finish().await;
    });
}

#[test]
fn a_mistyped_table_is_refused_by_the_command_and_by_from_env() {
    real(async {
        let application = isolated(env!("CARGO_BIN_EXE_quorate-web-service-under-test"));
        let mut command = isolated(BINARY);
        command.arg("status");
        for (mut program, name) in [(application, "QUORATE_TRANSLATE"), (command, "--translate")] {
            let ended = program.env("QUORATE_TRANSLATE", "n1:7100=7101").output().await.unwrap();
            let said = String::from_utf8_lossy(&ended.stderr);
            let words = [name, "is not HOST:PORT", "ADVERTISED=REACHABLE"];
            assert!(
                !ended.status.success() && words.iter().all(|word| said.contains(word)),
                "{said}"
            );
        }
    });
}

#[test]
fn the_library_the_command_and_the_gateway_work_through_forwarded_ports() {
    if !possible() {
        return;
    }
    real(async {
        let hosts = Hosts::start(BINARY, 3, None).await;
        let ids = hosts.ids();
        let published = hosts.publish_ports();
        let pairs = ids.iter().zip(&published).map(|(id, to)| format!("{}={to}", hosts.addr(*id)));
        let table = pairs.collect::<Vec<_>>().join(",");
        let certs = hosts.issue_client("laptop");

        let client = Client::builder().seed(&published[0]).certificates(&certs);
        let client = client.env(hosts.client_env()).translate(table.parse().unwrap());
        let client = client.connect().await.unwrap();
        wait_healthy(&client, &ids).await;
        create_database(&client, "db", 3).await;
        uses_all_nodes(&client).await;

        let quorate = |args: &[&str]| {
            let mut command = hosts.client_command();
            command.args(args).args(["--connect", published[0].as_str(), "--certs"]).arg(&certs);
            command
        };
        let query = ["query", "db", "cpu", "--consistency", "all"];
        let ended = quorate(&query).output().await.unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        let words = ["n2 at 10.77.2.2:7100", "n3 at 10.77.3.2:7100", "QUORATE_TRANSLATE"];
        assert!(!ended.status.success() && words.iter().all(|word| said.contains(word)), "{said}");
        wait_for("the command's query", TIME_LIMIT, async || {
            let ended = quorate(&query).env("QUORATE_TRANSLATE", &table).output().await.unwrap();
            let has_row = String::from_utf8_lossy(&ended.stdout).contains("north");
            has_row.then_some(()).ok_or_else(|| String::from_utf8_lossy(&ended.stderr).into_owned())
        })
        .await;

        // The client's host is empty, so the usual port is free.
        let mut gateway = quorate(&["gateway", "--translate", table.as_str()]);
        let mut gateway = gateway.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(gateway.stdout.take().unwrap()).lines();
        lines.next_line().await.unwrap().expect("the gateway starts");
        wait_for("a write at quorum over HTTP", TIME_LIMIT, async || {
            let stream = hosts.dial(([127, 0, 0, 1], 8086).into()).unwrap();
            stream.set_nonblocking(true).unwrap();
            let mut stream = TcpStream::from_std(stream).unwrap();
            let request = "POST /write?db=db HTTP/1.1\r\nHost: 127.0.0.1:8086\r\nConnection: close\r\n\
                           Content-Length: 5\r\n\r\nm v=1";
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            if answer.starts_with("HTTP/1.1 204") { Ok(()) } else { Err(answer) }
        })
        .await;

        let map = client.current_map(TIME_LIMIT).await.unwrap();
        for id in ids {
            assert_eq!(map.node(id).unwrap().addr, hosts.addr(id));
        }
        client.close().await;
    });
}
