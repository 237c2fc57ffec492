//! A write whose hint finds no space leaves a repair mark instead, and costs no further upload.

use std::time::Duration;

use quorate_client::{
    Client, Level, WriteOptions,
    error::{Code, Lacking, WriteErrorKind},
    write::{Receipt, Step},
};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::{large, sample, write},
    observe::{CONVERGENCE, TIME_LIMIT, compared, create_database, exports, wait_for, wait_until},
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
/// Longer than any answer takes, and shorter than the pauses of a client that keeps trying.
const AT_ONCE: Duration = Duration::from_millis(500);

/// Starts three nodes, and stops the third.
async fn outage(plan: Plan, seed: u64, ledger: &Ledger) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    write(&client, "db", &[large(0, 10)], &WriteOptions::at(Level::All), ledger).await.unwrap();
    cluster.stop(THREE).await;
    cluster.wait_up(&client, &[ONE, TWO]).await;
    (cluster, client)
}

/// How often the client has sent the bytes of a write.
fn uploads(receipt: &Receipt) -> usize {
    let entries = receipt.history.as_ref().unwrap().entries();
    let steps = entries.iter().map(|entry| &entry.step);
    steps
        .filter(|step| matches!(step, Step::Sent { .. } | Step::HintAsked { with_copy: false, .. }))
        .count()
}

/// The texts of the notices about full queues on these nodes.
async fn notices(client: &Client) -> Vec<String> {
    let members = client.admin().cluster_status(TIME_LIMIT).await.unwrap().members;
    let reports = members.into_iter().filter_map(|(_, report)| Some(report.ok()?.notices));
    let full = reports.flatten().filter(|notice| notice.kind == "hints_full");
    full.map(|notice| notice.detail).collect()
}

#[test]
fn full_queues_cost_no_upload_and_repair_brings_the_points() {
    simulated(async {
        let ledger = Ledger::new();
        let plan = Plan::of(3).configured(|_, config| {
            config.handoff.segment_bytes = 4 << 10;
            config.handoff.max_bytes = 8 << 10;
            // Only the marks can bring the node what it lacks.
            config.compare_s = 0;
        });
        let (mut cluster, client) = outage(plan, 10_801, &ledger).await;
        let options = WriteOptions::default().with_history();
        let mut last = write(&client, "db", &[large(1, 1_500)], &options, &ledger).await.unwrap();
        assert_eq!(notices(&client).await, Vec::<String>::new(), "the queues have room");
        for n in 2..40 {
            last = write(&client, "db", &[large(n, 1_500)], &options, &ledger).await.unwrap();
            assert!(client.settle(AT_ONCE).await, "write {n} does not end");
            assert_eq!(uploads(&last), 2, "{}", last.history.as_ref().unwrap());
        }
        let lacking = client.converged(&last, TIME_LIMIT).await.unwrap_err();
        assert!(matches!(lacking.reason, Lacking::Marked { .. }), "{lacking}");
        let full = notices(&client).await;
        assert_eq!(full.len(), 2, "{full:?}");
        assert!(full[0].contains("handoff.max_bytes") && full[0].contains("n3"), "{full:?}");
        // The holder's own mark and the client's are one.
        for holder in [ONE, TWO] {
            assert_eq!(client.admin().repair_marks(holder, TIME_LIMIT).await.unwrap().len(), 1);
        }

        cluster.restart(THREE).await;
        wait_for("the end of the marks and notices", CONVERGENCE, async || {
            let members = client.admin().cluster_status(TIME_LIMIT).await.unwrap().members;
            for (node, report) in members {
                let report = report?;
                if !report.lacking.is_empty() {
                    return Err(format!("node {node} reports {:?}", report.lacking));
                }
            }
            Ok(())
        })
        .await;
        assert_eq!(notices(&client).await, Vec::<String>::new());
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn hints_that_fill_the_total_still_move_to_the_successor_of_their_target() {
    simulated(async {
        let ledger = Ledger::new();
        let plan = Plan::of(3).configured(|_, config| {
            config.handoff.segment_bytes = 4 << 10;
            config.handoff.max_total_bytes = 16 << 10;
        });
        let (mut cluster, client) = outage(plan, 10_804, &ledger).await;
        for n in 1..40 {
            write(&client, "db", &[large(n, 1_500)], &WriteOptions::default(), &ledger)
                .await
                .unwrap();
        }
        let full = notices(&client).await;
        assert!(full.len() == 2 && full[0].contains("handoff.max_total_bytes"), "{full:?}");

        cluster.replace(THREE).await;
        wait_for("a compared cluster", CONVERGENCE, async || compared(&client).await).await;
        assert_eq!(notices(&client).await, Vec::<String>::new());
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn a_mark_counts_towards_no_level() {
    simulated(async {
        let ledger = Ledger::new();
        let plan = Plan::of(3).configured(|_, config| config.handoff.max_bytes = 1);
        let mut cluster = Cluster::simulated_with(plan, 10_802).await;
        let client = cluster.client().await;
        let all = WriteOptions::at(Level::All);
        let points: Vec<_> = (0..30).map(|n| sample(n, n)).collect();
        create_database(&client, "db", 3).await;
        create_database(&client, "single", 1).await;
        write(&client, "db", &points, &all, &ledger).await.unwrap();
        write(&client, "single", &points, &all, &Ledger::new()).await.unwrap();

        // The client does not know yet that the node is gone, so the other owners store the point
        // and mark it.
        cluster.isolate(THREE);
        let error = write(&client, "db", &[sample(1, 100)], &all, &ledger).await.unwrap_err();
        assert_eq!(error.kind(), WriteErrorKind::Indefinite, "{error}");
        assert!(client.settle(AT_ONCE).await);

        // No owner has these rows, so no mark could bring them.
        let any = WriteOptions::at(Level::Any);
        let error = write(&client, "single", &points, &any, &Ledger::new()).await.unwrap_err();
        assert_eq!((error.code(), error.kind()), (Code::Unavailable, WriteErrorKind::Partial));
        assert!(error.to_string().contains("hint queues of the other nodes are full"), "{error}");
        wait_until("both notices", async || notices(&client).await.len() == 2).await;

        cluster.rejoin(THREE);
        wait_for("a compared cluster", CONVERGENCE, async || compared(&client).await).await;
        assert_eq!(notices(&client).await, Vec::<String>::new(), "no hint is needed any more");
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}
