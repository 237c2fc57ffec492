//! What peers notice of a node that was killed and is there again.

use quorate_client::{config::TransportConfig, transport::connection::Lost};
use quorate_node::endpoint::ResetKey;
use tokio::time::Instant;

use super::world::{Node, connect, dialer_with, host, node_credentials, on, sim_dialer, simulate};

#[test]
fn connections_of_a_killed_node_end_as_soon_as_it_is_back() {
    simulate(90, async |net| {
        let data = tempfile::tempdir().unwrap();
        let env = net.env(host(1));
        let key = || ResetKey::open(data.path(), &*env.entropy).unwrap();
        let (first, endpoint, port) = Node::keyed(&env, on(1), &key());
        let config = TransportConfig::default();
        let dialler = dialer_with(&net.env(host(2)), node_credentials("n2"), config);
        let client = connect(&sim_dialer(&net), &first).await;
        let connection = connect(&dialler, &first).await;
        // Nothing of its end is heard.
        net.partition(host(1), host(2));
        net.partition(host(1), host(200));
        drop(first);
        port.release(endpoint).await;
        let _second = Node::keyed(&env, on(1), &key());
        net.heal_all();
        let begun = Instant::now();
        assert_eq!(connection.closed().await, Lost::Reset);
        let took = begun.elapsed();
        assert!(took < dialler.config().mute_after, "{took:?}");
        // An idle client hears of it with its next sign of life.
        assert_eq!(client.closed().await, Lost::Reset);
    });
}
