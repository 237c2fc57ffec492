//! A gateway takes line protocol over UDP, Graphite and collectd, and counts what it does not
//! store.
//!
//! Invariant: each test has a loopback address of its own, so that its ports stay free until the
//! gateway takes them.

mod formats;
mod notices;
mod outages;

use std::net::{SocketAddr, TcpListener, UdpSocket};

use quorate_gateway::GatewayConfig;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    limit::{real, soak_or},
    observe::wait_until,
    process::Processes,
    ql::{notices, ql, try_ql, try_ql_in},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use self::formats::{TYPES, gauges, names, part};
use super::{
    http::{Request, ask},
    process::{GatewayProcess, start_cluster},
};

/// An address that is free for both TCP and UDP.
fn free(host: &str) -> SocketAddr {
    let both = || UdpSocket::bind(TcpListener::bind((host, 0))?.local_addr()?)?.local_addr();
    (0..100).find_map(|_| both().ok()).unwrap()
}

async fn start(cluster: &Processes, settings: &str) -> GatewayProcess {
    let file = cluster.root().join("gateway.toml");
    std::fs::write(&file, settings).unwrap();
    GatewayProcess::start(cluster, &["--config", file.to_str().unwrap()]).await
}

fn send(to: SocketAddr, datagram: impl AsRef<[u8]>) {
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(datagram.as_ref(), to).unwrap();
}

async fn dropped(gateway: &GatewayProcess, reason: &str) -> usize {
    let page = ask(gateway.addr(), &Request::new("GET /metrics")).await.unwrap().text();
    let name = format!("quorate_gateway_udp_dropped_total{{reason=\"{reason}\"}} ");
    page.lines().find_map(|line| line.strip_prefix(&name)).map_or(0, |count| count.parse().unwrap())
}

#[test]
fn a_burst_of_datagrams_is_stored_or_counted() {
    real(async {
        let cluster = start_cluster(1).await;
        let client = cluster.client().await;
        let limit = std::fs::read_to_string("/proc/sys/net/core/rmem_max").unwrap();
        let has_room = limit.trim().parse::<u64>().unwrap() >= 2 << 20;
        for (name, buffer) in [("small", "udp_read_buffer_bytes = 65536"), ("usual", "")] {
            let udp = free("127.0.0.52");
            let settings =
                format!("udp = '{udp}'\nudp_database = 'metrics'\nudp_precision = 's'\n{buffer}");
            let gateway = start(&cluster, &settings).await;

            gateway.pause(true);
            for second in 0..500 {
                let line = |host| format!("{name},host=number-{host} v=1 {second}\n");
                send(udp, (0..35).map(line).collect::<String>());
            }
            gateway.pause(false);

            let count = format!("SELECT count(v) FROM {name} WHERE time < 500s");
            wait_until("each line to be stored or counted", async || {
                let stored = ql(&client, &count).await;
                let stored = stored.strip_prefix("0 ").map_or(0, |count| count.parse().unwrap());
                stored + 35 * dropped(&gateway, "overflow").await == 17_500
            })
            .await;
            assert_eq!(
                ql(&client, &format!("SELECT v FROM {name} WHERE time > 0 AND time < 1s")).await,
                ""
            );

            if dropped(&gateway, "overflow").await > 0 {
                assert!(name == "small" || !has_room, "{}", gateway.log());
                wait_until("the warning", async || gateway.log().contains("net.core.rmem_max"))
                    .await;
            }
        }
    });
}

#[test]
fn graphite_and_collectd_are_stored_beside_what_is_refused() {
    real(async {
        let cluster = start_cluster(1).await;
        let client = cluster.client().await;
        let graphite = free("127.0.0.53");
        let collectd = free("127.0.0.54");
        let types = cluster.root().join("types");
        std::fs::create_dir(&types).unwrap();
        std::fs::write(types.join("types.db"), TYPES).unwrap();
        std::os::unix::fs::symlink("gone", types.join("dead.db")).unwrap();
        let settings = format!(
            "graphite = '{graphite}'\ngraphite_database = 'metrics'\ngraphite_retention_policy = 'autogen'\n\
             graphite_templates = ['host.measurement.field']\ncreate_databases = true\n\
             collectd = '{collectd}'\ncollectd_typesdb = {types:?}\n"
        );
        let mut gateway = start(&cluster, &settings).await;
        assert_eq!(gateway.log().matches("without authentication").count(), 2, "{}", gateway.log());
        assert!(gateway.log().contains("dead.db"), "{}", gateway.log());

        // A line may come in pieces, but one that the sender never ends is not taken.
        let mut stream = TcpStream::connect(graphite).await.unwrap();
        stream.write_all(b"a.cpu.user 1 10\r\nnonsense\na.cpu.us").await.unwrap();
        wait_until("the first line", async || ql(&client, "SELECT * FROM cpu").await == "10 a 1.0")
            .await;
        stream.write_all(b"er 2 20\na.cpu.user nan 25\na.cpu.user 3 3").await.unwrap();
        drop(stream);
        // A sender whose clock is far ahead costs the others nothing.
        send(graphite, "b.cpu.user 4 9000000000\nb.cpu.time 6 40\nb.cpu.user 5 40");
        let stored =
            async || ql(&client, "SELECT * FROM cpu").await == "10 a 1.0\n20 a 2.0\n40 b 5.0";
        wait_until("Graphite's points", stored).await;

        send(collectd, part(0x210, b"secret"));
        let signed = part(0x200, &[7; 36]);
        send(
            collectd,
            [signed, names("load"), part(1, &50_u64.to_be_bytes()), gauges(&[1.5, 2.0])].concat(),
        );
        wait_until("collectd's points", async || {
            let rows = try_ql_in(&client, "collectd", "SELECT * FROM p_short, p_long").await;
            rows.is_ok_and(|rows| rows == "50 h load 2.0\n50 h load 1.5")
        })
        .await;
        for (reason, count) in [("malformed", 2), ("not_finite", 1), ("refused", 3)] {
            wait_until(reason, async || dropped(&gateway, reason).await == count).await;
        }
        wait_until("the warning", async || gateway.log().contains("is encrypted")).await;
        gateway.terminate().await;
    });
}

#[test]
fn senders_over_tcp_wait_for_room_and_lose_nothing() {
    real(async {
        let cluster = start_cluster(1).await;
        let client = cluster.client().await;
        let graphite = free("127.0.0.55");
        // The queue has 64 KiB.
        let settings = format!(
            "graphite = '{graphite}'\ngraphite_database = 'metrics'\nbuffer_bytes = 1048576"
        );
        let gateway = start(&cluster, &settings).await;
        let senders = (0..5).map(async |sender| {
            let lines = (0..4_000).map(|at| format!("a.rather.long.name 1 {}\n", 5 * at + sender));
            let mut stream = TcpStream::connect(graphite).await.unwrap();
            stream.write_all(lines.collect::<String>().as_bytes()).await.unwrap();
        });
        futures_util::future::join_all(senders).await;
        let count = "SELECT count(value) FROM \"a.rather.long.name\"";
        wait_until("all points", async || {
            try_ql(&client, count).await.is_ok_and(|answer| answer == "0 20000")
        })
        .await;
        assert!(!gateway.log().contains("has dropped"), "{}", gateway.log());
    });
}

#[test]
fn graphite_reads_all_of_its_connections_and_closes_further_ones() {
    real(async {
        // These are the shares of a gateway in a node with the default memory, and with 256 MiB.
        let (mebibytes, promised) = soak_or((87, 2_000), (490, 10_000));
        let buffer_bytes = GatewayConfig::for_memory(mebibytes << 20).buffer_bytes;
        let most = u64::from(buffer_bytes >> 13);
        assert!(most >= promised);

        let maximum = getrlimit(Resource::Nofile).maximum;
        if maximum.is_some_and(|files| files < most + 5_200) {
            return println!("SKIPPED: a process may open too few files");
        }
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();

        let cluster = start_cluster(1).await;
        let client = cluster.client().await;
        let graphite = free("127.0.0.57");
        let settings = format!(
            "graphite = '{graphite}'\ngraphite_database = 'metrics'\nbuffer_bytes = {buffer_bytes}"
        );
        let gateway = start(&cluster, &settings).await;

        let mut hosts = Vec::new();
        for _ in 0..most {
            hosts.push(TcpStream::connect(graphite).await.unwrap());
        }

        let mut further = TcpStream::connect(graphite).await.unwrap();
        assert_eq!(further.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(dropped(&gateway, "connection").await, 1);

        // Every connection has an unfinished line at the same time.
        for host in &mut hosts {
            host.write_all(b"load 0.5 ").await.unwrap();
        }
        let write = Request::new("POST /write?db=metrics").body("small v=1");
        assert_eq!(ask(gateway.addr(), &write).await.unwrap().status, 204);
        for (second, host) in hosts.iter_mut().enumerate() {
            host.write_all(format!("{second}\n").as_bytes()).await.unwrap();
        }

        let all = format!("0 {most}");
        let count = async || try_ql(&client, "SELECT count(value) FROM load").await;
        wait_until("every host", async || count().await.is_ok_and(|answer| answer == all)).await;
        let words = format!("from 127.0.0.1: the listener is at its limit of {most} connections");
        wait_until(&words, async || notices(&client, "listener_loss").await.contains(&words)).await;
    });
}

#[test]
fn a_stop_during_an_outage_logs_every_point_that_is_left() {
    real(async {
        let mut cluster = start_cluster(1).await;
        let graphite = free("127.0.0.56");
        let settings = format!(
            "graphite = '{graphite}'\ngraphite_database = 'metrics'\nstop_timeout_ms = 200"
        );
        let mut gateway = start(&cluster, &settings).await;
        cluster.kill(NodeId(1)).await;
        let lines: String = (0..7_000).map(|at| format!("a.b 1 {at}\n")).collect();
        let mut stream = TcpStream::connect(graphite).await.unwrap();
        stream.write_all((lines + "unfinished").as_bytes()).await.unwrap();
        drop(stream);
        wait_until("the end of the lines", async || gateway.log().contains("final newline")).await;
        gateway.terminate().await;
        let log = gateway.log();
        let counts = log.lines().filter(|line| line.contains("\"busy\"")).filter_map(|line| {
            line.split_once("dropped=")?.1.split(' ').next()?.parse::<usize>().ok()
        });
        assert_eq!(counts.sum::<usize>(), 7_000, "{log}");
    });
}
