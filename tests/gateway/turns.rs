//! Who has the turn during a partition, and the time in which nobody has it.

use quorate_client::{admin::Change, error::Code};
use quorate_tests::harness::{
    cluster::{Cluster, host},
    gauges::Gauges,
    limit::simulated,
    observe::wait_for,
};

use super::downsampling::{MINUTE, SECOND, SUMS, Scene, pass, plan};

/// That command ignores the renewals in the nodes' memory, so two gateways could have the turn.
#[test]
fn the_command_of_old_logs_gives_nobody_the_turn() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6_290).await;
        let client = cluster.client().await;
        let name = "earlier".to_owned();
        let change = Change::Run { runner: 13, name, for_ns: 18 * SECOND, progress: Vec::new() };
        let refusal = client.admin().change_metadata(change).await.unwrap_err();
        assert_eq!(refusal.code(), Code::AlreadyExists);
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_gateway_keeps_the_turn_with_a_majority_and_the_gap_after_it_is_counted() {
    simulated(async {
        let gauges = Gauges::install();
        let mut scene = Scene::of(plan(3), 6_291).await;
        scene.create("sums", SUMS).await;
        scene
            .ql("CREATE SUBSCRIPTION s ON metrics.long DESTINATIONS ANY 'udp://127.0.0.1:9'")
            .await;
        assert_eq!(scene.runner().await, 0);
        scene.add_gateway(0).await;
        let first = scene.gateways[0].1.addr;
        let nodes = scene.cluster.ids();
        let turn = async || {
            let known = scene.client.admin().definitions().await.unwrap();
            known.runs.turn.map(|turn| turn.runner)
        };
        let before = turn().await;
        scene.cluster.net().partition(first, host(nodes[2]));
        pass(60).await;
        assert_eq!(turn().await, before);
        let gap = || gauges.count("quorate_gateway_subscription_gap_seconds_total");
        assert_eq!(gap(), 0);

        for node in &nodes[..2] {
            scene.cluster.net().partition(first, host(*node));
        }
        wait_for("a takeover", MINUTE / 2, async || {
            (gap() > 0).then_some(()).ok_or_else(|| "no gap is counted".to_owned())
        })
        .await;
        assert!((15..=30).contains(&gap()), "{}", gap());
        scene.cluster.net().heal_all();
        pass(30).await;
        assert_eq!(scene.runner().await, 1);
        scene.finish().await;
    });
}
