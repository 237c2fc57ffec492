//! Nodes that are elsewhere than the map says, and names that lead elsewhere than before: they are
//! found again by whoever has heard of a place to look, and nobody is taken for another.

use std::{sync::Arc, time::Duration};

use quorate_client::transport::pool::{Member, Pool};
use quorate_protocol::id::NodeId;
use tokio::time::{Instant, sleep, timeout};

use super::world::{Node, host, node_credentials, on, sim_dialer, sim_node, simulate};
use quorate_client::config::TransportConfig;
use quorate_tests::harness::net::SimNet;

/// Node `id` at the address of host `n`.
fn node_at(net: &SimNet, id: u64, n: u8) -> Node {
    let credentials = node_credentials(&format!("n{id}"));
    Node::with(&net.env(host(n)), on(n), id, credentials, TransportConfig::default())
}

fn member(id: u64, addr: impl ToString) -> Member {
    Member { node: NodeId(id), name: Some(format!("n{id}")), addr: addr.to_string() }
}

fn dials(pool: &Pool) -> u64 {
    pool.dialer().endpoint().stats().outgoing_handshakes
}

async fn up(pool: &Pool, id: u64) {
    let peer = pool.peer(NodeId(id)).unwrap();
    let up = timeout(Duration::from_secs(10), peer.wait_up()).await;
    assert!(matches!(up, Ok(Some(_))), "node {id} is {:?}", peer.state());
}

#[test]
fn a_node_is_found_where_somebody_says_that_it_is() {
    simulate(80, async |net| {
        let moved = node_at(&net, 1, 11);
        let pool = Pool::new(sim_dialer(&net));
        pool.update([member(1, on(1)), member(2, on(2))]);
        let _two = sim_node(&net, 2);
        up(&pool, 2).await;
        let peer = pool.peer(NodeId(1)).unwrap();
        assert!(timeout(Duration::from_secs(20), peer.wait_up()).await.is_err());
        // A place where another node answers leads nowhere.
        peer.add_addr(&on(2).to_string());
        assert!(timeout(Duration::from_secs(20), peer.wait_up()).await.is_err());
        let told = Instant::now();
        peer.add_addr(&moved.addr.to_string());
        up(&pool, 1).await;
        assert!(told.elapsed() < Duration::from_millis(100), "{:?}", told.elapsed());
        // It is known from then on.
        let before = dials(&pool);
        peer.evict(&peer.connection().unwrap());
        up(&pool, 1).await;
        assert_eq!(dials(&pool), before + 1);
        pool.shutdown().await;
    });
}

#[test]
fn where_all_is_well_each_node_is_dialled_once() {
    simulate(81, async |net| {
        let _nodes = [sim_node(&net, 1), sim_node(&net, 2)];
        net.set_name("one", host(1));
        let pool = Pool::new(sim_dialer(&net));
        pool.further(["one:7000".to_owned(), on(2).to_string(), on(9).to_string()]);
        pool.update([member(1, on(1)), member(2, on(2))]);
        pool.peer(NodeId(1)).unwrap().add_addr("one:7000");
        sleep(Duration::from_secs(120)).await;
        assert_eq!((pool.up().len(), dials(&pool)), (2, 2));
        pool.shutdown().await;
    });
}

#[test]
fn nodes_that_have_taken_each_others_addresses_are_told_apart() {
    simulate(82, async |net| {
        let _nodes = [node_at(&net, 1, 2), node_at(&net, 2, 3), node_at(&net, 3, 1)];
        let pool = Pool::new(sim_dialer(&net));
        pool.further([]);
        pool.update([member(1, on(1)), member(2, on(2)), member(3, on(3))]);
        for id in 1..=3 {
            up(&pool, id).await;
        }
        pool.shutdown().await;
    });
}

#[test]
fn further_addresses_are_dialled_while_one_node_is_missing() {
    simulate(83, async |net| {
        let _nodes = [sim_node(&net, 1), node_at(&net, 2, 12)];
        let pool = Pool::new(sim_dialer(&net));
        pool.further([on(12).to_string()]);
        pool.update([member(1, on(1)), member(2, on(2))]);
        let begun = Instant::now();
        up(&pool, 2).await;
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
        sleep(Duration::from_secs(5)).await;
        assert!(pool.seeds().is_empty(), "nobody is missing any more");
        pool.shutdown().await;
    });
}

/// A client that runs on while all nodes move: the names it was given lead to them again.
#[test]
fn a_client_looks_at_its_seeds_again_when_no_node_is_up() {
    simulate(84, async |net| {
        let old = [sim_node(&net, 1), sim_node(&net, 2)];
        net.set_name("db", host(1));
        let pool = Arc::new(Pool::new(sim_dialer(&net)));
        pool.seed(["db:7000".to_owned()]);
        let mut changes = pool.changes();
        while pool.up().is_empty() {
            changes.changed().await.unwrap();
        }
        pool.update([member(1, on(1)), member(2, on(2))]);
        up(&pool, 2).await;
        let [one, two] = old;
        one.server.shutdown().await;
        sleep(Duration::from_secs(20)).await;
        assert!(pool.seeds().is_empty(), "one node is still there");
        two.server.shutdown().await;
        drop((one, two));
        let _new = [node_at(&net, 1, 11), node_at(&net, 2, 12)];
        net.set_name("db", host(12));
        up(&pool, 2).await;
        // Where the map says that it is, once the map says so.
        pool.update([member(1, on(11)), member(2, on(12))]);
        up(&pool, 1).await;
        sleep(Duration::from_secs(1)).await;
        assert!(pool.seeds().is_empty());
        pool.shutdown().await;
    });
}

#[test]
fn a_node_is_followed_to_where_the_map_says_without_a_gap() {
    simulate(85, async |net| {
        let old = node_at(&net, 1, 1);
        let new = node_at(&net, 1, 11);
        let pool = Pool::new(sim_dialer(&net));
        pool.update([member(1, on(1))]);
        up(&pool, 1).await;
        let peer = pool.peer(NodeId(1)).unwrap();
        // Nobody is there: it stays where it is reached, and says so.
        pool.update([member(1, on(9))]);
        for _ in 0..100 {
            sleep(Duration::from_millis(50)).await;
            assert!(peer.connection().is_some());
        }
        assert_eq!(peer.connection().unwrap().remote_addr(), old.addr);
        assert!(peer.astray().unwrap().to_string().contains("10.0.0.9"));
        pool.update([member(1, new.addr)]);
        while peer.connection().unwrap().remote_addr() != new.addr {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(1)).await;
        assert!(peer.astray().is_none());
        pool.shutdown().await;
    });
}
