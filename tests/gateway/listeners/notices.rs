//! What a listener tells the cluster of its losses, when it writes, and at which addresses it
//! listens.
//!
//! Invariant: the cluster and the clock are simulated, and only the listeners' sockets are real.

use std::{
    io::Write,
    net::{SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use quorate_gateway::{Gateway, GatewayConfig};
use quorate_tests::harness::{
    limit::simulated,
    observe::wait_until,
    ql::{notices, ql},
};
use tokio::time::sleep;

use super::{
    formats::{TYPES, gauges, names, part},
    free, send,
};
use crate::gateway::distance::{gateway, one_node};

const KIND: &str = "listener_loss";

fn send_from(host: &str, to: SocketAddr, datagram: impl AsRef<[u8]>) {
    UdpSocket::bind((host, 0)).unwrap().send_to(datagram.as_ref(), to).unwrap();
}

#[test]
#[ignore = "slow"]
fn each_loss_is_a_notice_with_its_cause_and_its_sender() {
    simulated(async {
        let (cluster, client) = one_node(7701).await;
        let [udp, graphite, collectd] = ["127.0.0.58", "127.0.0.59", "127.0.0.60"].map(free);
        let types = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&types, TYPES).unwrap();
        let settings = format!(
            "udp = '{udp}'\nudp_database = 'metrics'\ngraphite = '{graphite}'\ngraphite_database = 'my nas'\n\
             collectd = '{collectd}'\ncollectd_database = 'metrics'\ncollectd_retention_policy = 'year'\n\
             collectd_typesdb = {:?}",
            types.path()
        );
        let gateway = gateway(&client, toml::from_str(&settings).unwrap()).await;
        send(udp, "m v=1 1");
        send(graphite, "no.value nan");
        sleep(Duration::from_secs(5)).await;
        assert_eq!(notices(&client, KIND).await, "");

        // These three share a batch.
        send_from("127.0.0.3", udp, "m v=2 2");
        send_from("127.0.0.4", udp, "m v=\"text\" 3");
        send_from("127.0.0.3", udp, "m v=4 4");
        send_from("127.0.0.5", udp, "\x1b[2Jnonsense");
        send_from("127.0.0.6", graphite, "disk 1\ndisk inf");
        send_from("127.0.0.7", collectd, part(0x210, b"secret"));
        send_from("127.0.0.8", collectd, [names("other"), gauges(&[1.0])].concat());
        send_from("127.0.0.9", collectd, [names("load"), gauges(&[1.0, 2.0])].concat());
        for words in [
            "(1 refused), most recently from 127.0.0.4: field type conflict",
            "(1 malformed), most recently from 127.0.0.5",
            "127.0.0.6: database not found: \"my nas\"; create it with: quorate db create \"my nas\"",
            "(1 not_finite), most recently from 127.0.0.6",
            "127.0.0.7: a packet is encrypted",
            "127.0.0.8: collectd_typesdb has no type \"other\"",
            "127.0.0.9: retention policy not found: year; create it with: quorate rp create metrics year",
        ] {
            wait_until(words, async || notices(&client, KIND).await.contains(words)).await;
        }
        assert!(!notices(&client, KIND).await.contains('\x1b'));
        assert_eq!(ql(&client, "SELECT count(v) FROM m").await, "0 3");
        assert_eq!(client.map().databases.len(), 1);
        sleep(Duration::from_secs(600)).await;
        assert_eq!(notices(&client, KIND).await, "");

        // The notice outlasts a gateway that stops at once.
        send(udp, "last words");
        gateway.stop().await;
        assert!(notices(&client, KIND).await.contains("last words"));
        cluster.finish().await;
    });
}

#[test]
fn points_are_gathered_for_a_second_and_a_stop_writes_all_that_has_arrived() {
    simulated(async {
        let (cluster, client) = one_node(7702).await;
        let graphite = free("127.0.0.61");
        let settings = format!("graphite = '{graphite}'\ngraphite_database = 'metrics'");
        let gateway = gateway(&client, toml::from_str(&settings).unwrap()).await;
        let count = async || ql(&client, "SELECT count(value) FROM m").await;
        let mut open = TcpStream::connect(graphite).unwrap();
        for second in 0..4 {
            send(graphite, format!("m 1 {second}"));
            sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(count().await, "");
        wait_until("the batch", async || count().await == "0 4").await;

        // The gateway shares this thread, so it has seen none of these before its stop.
        send(graphite, "m 1 10");
        open.write_all(b"m 1 11\n").unwrap();
        TcpStream::connect(graphite).unwrap().write_all(b"m 1 12\n").unwrap();
        gateway.stop().await;
        assert_eq!(count().await, "0 7");
        cluster.finish().await;
    });
}

#[test]
fn an_address_in_a_file_keeps_its_form() {
    let text = "udp = ':8089'\ngraphite = 'localhost:2003'\ncollectd = '0.0.0.0:25826'";
    let config: GatewayConfig = toml::from_str(text).unwrap();
    let addresses = [&config.udp, &config.graphite, &config.collectd]
        .map(|address| address.as_ref().unwrap().to_string());
    assert_eq!(addresses, [":8089", "localhost:2003", "0.0.0.0:25826"]);
    assert_eq!(toml::Table::try_from(&config).unwrap().try_into(), Ok(config));
    let wrong = toml::from_str::<GatewayConfig>("graphite = '2003'").unwrap_err();
    assert!(wrong.message().contains(":PORT for all addresses"), "{wrong}");
    // Only loopback addresses are served without TLS, whatever their form.
    let check = |text: &str| Gateway::check(&text.parse().unwrap(), &GatewayConfig::default());
    assert!(check("localhost:0").is_ok() && check(":0").is_err());
}
