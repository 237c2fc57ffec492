//! What peers notice of a node that was killed and is there again.

use quorate_client::connection::Lost;
use quorate_node::endpoint::ResetKey;
use tokio::time::Instant;

use super::world::{Node, connect, host, on, sim_dialer, simulate};

#[test]
fn connections_of_a_killed_node_end_as_soon_as_it_is_back() {
    simulate(90, async |net| {
        let data = tempfile::tempdir().unwrap();
        let env = net.env(host(1));
        let key = || ResetKey::open(data.path(), &*env.entropy).unwrap();
        let (first, endpoint, port) = Node::keyed(&env, on(1), &key());
        let dialler = sim_dialer(&net);
        let connection = connect(&dialler, &first).await;
        // Nothing of its end is heard.
        net.partition(host(1), host(200));
        drop(first);
        port.release(endpoint).await;
        let _second = Node::keyed(&env, on(1), &key());
        net.heal_all();
        let begun = Instant::now();
        assert_eq!(connection.closed().await, Lost::Reset);
        let took = begun.elapsed();
        assert!(took < dialler.config().mute_after, "{took:?}");
    });
}
