//! A node that has lost its disk returns although its command line names only the first node, which
//! was removed. It tells its own cluster from another one that answers at an old address.

use std::{fs, time::Duration};

use quorate_node::start::{Node, StartMode};
use quorate_protocol::{change::Change, id::NodeId};
use quorate_tests::harness::{
    limit::simulated,
    observe::{TIME_LIMIT, wait_for, wait_healthy},
};
use tokio::time::sleep;

use super::{Machine, Scene, World, addr, join};

/// The nodes n2 to n4, which have all joined through n1. That node was removed, and n2 is down and
/// has lost its disk.
async fn without_the_first_node(seed: u64) -> Scene {
    let mut scene = Scene::start(seed).await;
    scene.nodes.push(scene.world.start(&scene.world.machine(4), join(1)).await.unwrap());
    wait_healthy(&scene.client, &[1, 2, 3, 4].map(NodeId)).await;

    scene.nodes.remove(0).shutdown().await;
    remove(&scene, NodeId(1)).await;
    wait_healthy(&scene.client, &[2, 3, 4].map(NodeId)).await;
    wait_for("the cluster file", TIME_LIMIT, async || {
        let text = fs::read_to_string(scene.world.file(&scene.machines[1])).unwrap();
        if text.contains("\"n1\"") { Err(text) } else { Ok(()) }
    })
    .await;

    scene.nodes.remove(0).shutdown().await;
    scene.world.wipe(&mut scene.machines[1]);
    scene
}

async fn remove(scene: &Scene, node: NodeId) {
    wait_for("the removal", TIME_LIMIT, async || {
        let removed = scene.client.admin().change_metadata(Change::Leave { node }).await;
        removed.map_err(|error| error.to_string())
    })
    .await;
}

/// Founds another cluster of the same name and CA, at the address of a machine whose node is down.
async fn stranger_at(world: &World, number: u64) -> Node {
    let machine = Machine { name: "stranger".to_owned(), ..world.machine(number) };
    let _ = fs::remove_dir_all(world.data(&machine));
    world.start(&machine, StartMode::Bootstrap).await.unwrap()
}

/// The node n2 with its cluster file, at a new address where no member looks for it.
fn second_elsewhere(scene: &Scene) -> Machine {
    let machine = Machine { name: "n2".to_owned(), ..scene.world.machine(9) };
    fs::copy(scene.world.file(&scene.machines[1]), scene.world.file(&machine)).unwrap();
    machine
}

/// Checks that this node has taken the place of n2.
async fn has_returned(mut scene: Scene, node: Node) {
    let nodes = [NodeId(3), NodeId(4), node.id()];
    scene.nodes.push(node);
    wait_healthy(&scene.client, &nodes).await;
    scene.finish().await;
}

#[test]
fn the_members_in_its_cluster_file_let_it_in() {
    simulated(async {
        let scene = without_the_first_node(9_400).await;
        let node = scene.world.start(&second_elsewhere(&scene), join(1)).await.unwrap();
        has_returned(scene, node).await;
    });
}

#[test]
fn without_that_file_it_asks_the_members_that_dial_it() {
    simulated(async {
        let scene = without_the_first_node(9_401).await;
        fs::remove_file(scene.world.file(&scene.machines[1])).unwrap();
        let node = scene.world.start(&scene.machines[1], join(1)).await.unwrap();
        has_returned(scene, node).await;
    });
}

#[test]
fn a_cluster_with_another_ca_at_the_first_address_does_not_stop_it() {
    simulated(async {
        let scene = without_the_first_node(9_402).await;
        let other = World { net: scene.world.net.clone(), ..World::new(9_452) };
        let stranger = stranger_at(&other, 1).await;

        let node = scene.world.start(&second_elsewhere(&scene), join(1)).await.unwrap();
        stranger.shutdown().await;
        has_returned(scene, node).await;
    });
}

#[test]
fn it_prefers_its_own_cluster_to_one_with_the_same_ca_at_the_first_address() {
    simulated(async {
        let scene = without_the_first_node(9_403).await;
        let stranger = stranger_at(&scene.world, 1).await;

        let node = scene.world.start(&scene.machines[1], join(1)).await.unwrap();
        assert_eq!(stranger.map().nodes.len(), 1);
        stranger.shutdown().await;
        has_returned(scene, node).await;
    });
}

#[test]
fn an_address_of_its_cluster_file_leads_to_no_other_cluster() {
    simulated(async {
        let mut scene = without_the_first_node(9_404).await;
        for node in std::mem::take(&mut scene.nodes) {
            node.shutdown().await;
        }
        scene.nodes.push(stranger_at(&scene.world, 3).await);

        for mode in [join(1), StartMode::Bootstrap] {
            let Err(error) = scene.world.start(&scene.machines[1], mode).await else {
                panic!("it has started");
            };
            let advice = format!("{} is not in the cluster that", addr(3));
            assert!(error.to_string().contains(&advice), "{error}");
            assert_eq!(scene.nodes[0].map().nodes.len(), 1);
        }

        // The operator follows the advice.
        scene.nodes.push(scene.world.start(&scene.machines[1], join(3)).await.unwrap());
        assert_eq!(scene.nodes[0].map().nodes.len(), 2);
        scene.finish().await;
    });
}

#[test]
fn a_new_address_on_its_command_line_leads_to_any_cluster() {
    simulated(async {
        let mut scene = without_the_first_node(9_405).await;
        let stranger = stranger_at(&scene.world, 8).await;

        scene.nodes.push(scene.world.start(&scene.machines[1], join(8)).await.unwrap());
        assert_eq!(stranger.map().nodes.len(), 2);
        scene.nodes.push(stranger);
        scene.finish().await;
    });
}

#[test]
fn a_removed_node_waits_for_the_new_cluster_that_its_command_line_names() {
    simulated(async {
        let mut scene = Scene::start(9_406).await;
        scene.nodes.remove(1).shutdown().await;
        remove(&scene, NodeId(2)).await;
        scene.world.wipe(&mut scene.machines[1]);

        // Meanwhile the members in its cluster file refuse it for good.
        let late_founder = async {
            sleep(Duration::from_secs(10)).await;
            stranger_at(&scene.world, 8).await
        };
        let (stranger, node) =
            tokio::join!(late_founder, scene.world.start(&scene.machines[1], join(8)));
        scene.nodes.push(node.unwrap());
        assert_eq!(stranger.map().nodes.len(), 2);
        scene.nodes.push(stranger);
        scene.finish().await;
    });
}
