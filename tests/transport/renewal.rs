//! Certificates that change while connections are open.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::{
    Authority, Config, Credentials, Existing, Revocations, Roles, Serial, UnixTime,
};
use quorate_client::{
    config::TransportConfig,
    transport::{
        connection::{ConnectError, Lost},
        pool::{Member, PeerState, Pool},
    },
};
use quorate_protocol::{code::Close, id::NodeId, message::Ping};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::world::{
    authorities, connect, dialer_with, host, later, node_credentials, shard, sim_dialer, sim_node,
    simulate, simulate_both, write_to,
};

/// A certificate that nobody else has.
fn fresh_client() -> Credentials {
    let ours = &authorities().0;
    ours.issue_client_in_memory("app", Roles::default(), UnixTime::now()).unwrap()
}

/// These, which refuse the holder of those.
fn without(credentials: Credentials, other: &Credentials) -> Credentials {
    let revoked: Revocations = other.chain().iter().filter_map(Serial::of).collect();
    credentials.revoking(&revoked)
}

#[test]
fn who_is_revoked_is_closed_and_told_why_and_nobody_else_is() {
    simulate_both(40, async |net| {
        let node = sim_node(&net, 1);
        let good = fresh_client();
        let bad = fresh_client();
        let stays = sim_dialer(&net);
        stays.set_credentials(good).unwrap();
        let goes = dialer_with(&net.env(host(201)), bad.clone(), TransportConfig::default());
        let stays = connect(&stays, &node).await;
        let other = connect(&goes, &node).await;

        let never = write_to(shard::NEVER, 0);
        let asked = other.request(&never, Bytes::new(), later());
        let asked = async {
            let closed = timeout(Duration::from_secs(10), other.closed());
            tokio::join!(timeout(Duration::from_secs(10), asked), closed)
        };
        let revoke = async {
            sleep(Duration::from_millis(50)).await;
            node.server.set_credentials(without(node_credentials("n1"), &bad)).unwrap();
        };
        let ((answer, lost), ()) = tokio::join!(asked, revoke);

        assert!(matches!(answer, Ok(Err(_))), "{answer:?}");
        let Ok(Lost::Closed { code: Close::Unauthorised, reason }) = lost else {
            panic!("{lost:?}");
        };
        assert!(reason.contains("was revoked (serial number"), "{reason}");

        stays.request(&Ping {}, Bytes::new(), later()).await.unwrap();
        let error = goes.dial(&node.addr.to_string(), NodeId(0)).await.unwrap_err();
        assert!(matches!(error, ConnectError::CertificateRefused { .. }), "{error:?}");
        assert!(error.to_string().contains("revoked"), "{error}");
        assert!(!error.retryable());

        // A peer with another certificate is not affected.
        goes.set_credentials(fresh_client()).unwrap();
        connect(&goes, &node).await;
        node.idle().await;
    });
}

#[test]
fn a_node_that_is_revoked_is_left_and_not_dialled_again() {
    simulate_both(41, async |net| {
        let node = sim_node(&net, 1);
        let theirs = node_credentials("n1");
        node.server.set_credentials(theirs.clone()).unwrap();
        let dialer = sim_dialer(&net);
        let connection = connect(&dialer, &node).await;
        dialer.set_credentials(without(fresh_client(), &theirs)).unwrap();
        assert_eq!(timeout(Duration::from_secs(1), connection.closed()).await, Ok(Lost::Local));
        let error = dialer.dial(&node.addr.to_string(), NodeId(0)).await.unwrap_err();
        assert!(matches!(error, ConnectError::Untrusted { .. }), "{error:?}");
        assert!(error.to_string().contains("revoked"), "{error}");
        node.idle().await;
    });
}

#[test]
fn a_renewed_certificate_takes_the_place_of_the_old_one_without_losing_an_answer() {
    simulate(42, async |net| {
        let node = sim_node(&net, 1);
        let config = TransportConfig::default();
        let dialer = dialer_with(&net.env(host(200)), fresh_client(), config.clone());
        let pool = Pool::new(Arc::clone(&dialer));
        pool.update([(NodeId(1), node.addr.to_string())]);
        let peer = pool.peer(NodeId(1)).unwrap();
        let before = peer.wait_up().await.unwrap();
        let id = before.stable_id();
        let mut states = peer.watch();

        // Longer than everything else here takes.
        let wait = config.renew_spread + config.connect_timeout * 2;
        let slow = write_to(shard::SLOW, u64::try_from(wait.as_millis()).unwrap());
        let slow = tokio::spawn(async move { before.request(&slow, Bytes::new(), later()).await });

        dialer.set_credentials(fresh_client()).unwrap();
        let start = Instant::now();
        loop {
            assert!(start.elapsed() < wait, "not replaced");
            let _ = timeout(wait, states.changed()).await;
            match &*states.borrow_and_update() {
                PeerState::Up(now) if now.stable_id() != id => break,
                PeerState::Up(_) => {}
                other => panic!("{other:?}"),
            }
        }
        assert!(start.elapsed() < config.renew_spread + config.connect_timeout, "in time");

        let after = peer.connection().unwrap();
        assert!(!slow.is_finished(), "the old one is in use still");
        assert_eq!(node.server.sessions(), 2);
        after.request(&Ping {}, Bytes::new(), later()).await.unwrap();

        slow.await.unwrap().unwrap();
        while node.server.sessions() > 1 {
            sleep(Duration::from_millis(10)).await;
        }
        after.request(&Ping {}, Bytes::new(), later()).await.unwrap();

        // The same once more changes nothing.
        dialer.set_credentials(dialer.credentials()).unwrap();
        sleep(wait).await;
        assert_eq!(peer.connection().unwrap().stable_id(), after.stable_id());
        pool.shutdown().await;
    });
}

/// The new connection must be checked against the dialled name, like the first one.
#[test]
fn a_renewed_certificate_brings_no_other_node_in_the_place_of_the_one_that_was_dialled() {
    simulate(44, async |net| {
        let node = sim_node(&net, 1);
        let config = TransportConfig::default();
        let dialer = dialer_with(&net.env(host(200)), fresh_client(), config.clone());
        let pool = Pool::new(Arc::clone(&dialer));
        let name = Some("n1".to_owned());
        pool.update([Member { node: NodeId(1), name, addr: node.addr.to_string() }]);
        let peer = pool.peer(NodeId(1)).unwrap();
        let before = peer.wait_up().await.unwrap();
        // A node of the cluster too, and it still says that it is node 1.
        node.server.set_credentials(node_credentials("n3")).unwrap();
        dialer.set_credentials(fresh_client()).unwrap();
        sleep(config.renew_spread + config.connect_timeout).await;
        let now = peer.wait_up().await.unwrap();
        assert_eq!((now.identity().name(), now.stable_id()), ("n1", before.stable_id()));
        // Once the node has its own identity again, the new certificate is used.
        node.server.set_credentials(node_credentials("n1")).unwrap();
        sleep(config.backoff_max + config.renew_spread + config.connect_timeout).await;
        let now = peer.wait_up().await.unwrap();
        assert_ne!(now.stable_id(), before.stable_id());
        pool.shutdown().await;
    });
}

/// Waits until a peer has another connection than before; it must have one all the time.
async fn replaced(mut states: watch::Receiver<PeerState>, before: u64, limit: Duration) {
    loop {
        timeout(limit, states.changed()).await.expect("replaced").unwrap();
        match &*states.borrow_and_update() {
            PeerState::Up(now) if now.stable_id() != before => return,
            PeerState::Up(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_node_may_take_its_certificate_a_moment_after_the_old_ca_was_given_up() {
    simulate(46, async |net| {
        let node = sim_node(&net, 1);
        let config = TransportConfig::default();
        let dialer = dialer_with(&net.env(host(200)), fresh_client(), config.clone());
        let directory = tempfile::tempdir().unwrap();
        let now = UnixTime::now();
        let dir = directory.path();
        let load = |name| Credentials::load(&dir.join(name), UnixTime::now()).unwrap();
        let ca = Authority::create(dir, "prod", Config::default(), now, Existing::Refuse).unwrap();
        ca.issue_node(dir, "n1", &[], now, Existing::Refuse).unwrap();
        ca.issue_client(dir, "app", Roles::default(), now, Existing::Refuse).unwrap();
        let ca = ca.roll_over(dir, now).unwrap();
        node.server.set_credentials(load("n1")).unwrap();
        ca.renew(dir, "app", now).unwrap();
        dialer.set_credentials(load("app")).unwrap();
        let pool = Pool::new(Arc::clone(&dialer));
        pool.update([(NodeId(1), node.addr.to_string())]);
        let peer = pool.peer(NodeId(1)).unwrap();
        let before = peer.wait_up().await.unwrap().stable_id();
        ca.renew(dir, "n1", now).unwrap();
        ca.finish_rollover(dir, Config::default()).unwrap();

        let states = peer.watch();
        dialer.set_credentials(load("app")).unwrap();
        sleep(config.connect_timeout / 4).await;
        node.server.set_credentials(load("n1")).unwrap();
        replaced(states, before, config.connect_timeout).await;
        pool.shutdown().await;
    });
}

/// A node that took its new certificate after the client had connected anew still shows the old one
/// there.
#[test]
fn the_end_of_the_old_ca_cuts_off_only_nodes_that_have_no_other_certificate() {
    simulate(45, async |net| {
        let node = sim_node(&net, 1);
        let config = TransportConfig::default();
        let dialer = dialer_with(&net.env(host(200)), fresh_client(), config.clone());
        let directory = tempfile::tempdir().unwrap();
        let now = UnixTime::now();
        let dir = directory.path();
        let load = |name| Credentials::load(&dir.join(name), UnixTime::now()).unwrap();
        let ca = Authority::create(dir, "prod", Config::default(), now, Existing::Refuse).unwrap();
        ca.issue_node(dir, "n1", &[], now, Existing::Refuse).unwrap();
        ca.issue_client(dir, "app", Roles::default(), now, Existing::Refuse).unwrap();
        let ca = ca.roll_over(dir, now).unwrap();
        let late = load("n1");
        node.server.set_credentials(late.clone()).unwrap();
        ca.renew(dir, "app", now).unwrap();
        dialer.set_credentials(load("app")).unwrap();
        let pool = Pool::new(Arc::clone(&dialer));
        pool.update([(NodeId(1), node.addr.to_string())]);
        let peer = pool.peer(NodeId(1)).unwrap();
        let before = peer.wait_up().await.unwrap().stable_id();
        ca.renew(dir, "n1", now).unwrap();
        let both = load("app");
        node.server.set_credentials(load("n1")).unwrap();
        ca.finish_rollover(dir, Config::default()).unwrap();

        let states = peer.watch();
        dialer.set_credentials(load("app")).unwrap();
        replaced(states, before, config.connect_timeout).await;
        peer.connection().unwrap().request(&Ping {}, Bytes::new(), later()).await.unwrap();

        // Back to where the node has nothing but the old one.
        dialer.set_credentials(both).unwrap();
        node.server.set_credentials(late).unwrap();
        let old = dialer.dial(&node.addr.to_string(), NodeId(1)).await.unwrap();
        dialer.set_credentials(load("app")).unwrap();
        let lost = timeout(config.connect_timeout + Duration::from_secs(1), old.closed()).await;
        assert_eq!(lost, Ok(Lost::Local));
        let refused = dialer.dial(&node.addr.to_string(), NodeId(1)).await.unwrap_err();
        assert!(matches!(refused, ConnectError::Untrusted { .. }), "{refused:?}");
        pool.shutdown().await;
    });
}
