//! Causes a fault during the load, and repairs it.
//!
//! Invariant: at the end the nodes that the fault has hit run again, and nothing is in progress, so
//! that everything can be read back.

use std::time::Duration;

use clap::ValueEnum;
use quorate_client::Client;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{
    DELIVERY_TIMEOUT,
    cluster::{BenchTarget, ClusterHintTotals},
    drive::{Driven, Driving},
    watch::ResourceSampler,
};
use crate::fail::Fail;

/// Time between two checks of the hint queues.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum BenchFault {
    /// No fault
    None,
    /// A node is down during the whole load
    NodeDown,
    /// A node stops answering during the load
    NodeStopped,
    /// A node comes back during the load and receives its hints
    Drain,
}

impl BenchFault {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::NodeDown => "node-down",
            Self::NodeStopped => "node-stopped",
            Self::Drain => "drain",
        }
    }
}

/// The outcome of the hints that a fault has caused.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HintDrainResult {
    pub(super) hints: ClusterHintTotals,
    /// Rows per second, from the return of the node until nothing was pending.
    pub(super) rows_per_s: Option<f64>,
}

/// The moment when a node came back, and the task that waits for its hints to be delivered.
pub(super) struct NodeReturn {
    at: Instant,
    empty: JoinHandle<Result<QueuesEmptied, Fail>>,
}

/// The moment when all queues were found empty.
struct QueuesEmptied {
    at: Instant,
    hints: ClusterHintTotals,
    /// Whether hints were still pending at the first check.
    waited: bool,
}

/// Causes the part of a fault that comes before the load.
pub(super) async fn inject_before_load(
    fault: BenchFault,
    target: &mut BenchTarget,
) -> Result<(), Fail> {
    if matches!(fault, BenchFault::NodeDown | BenchFault::Drain) {
        let (cluster, victim) = target.victim()?;
        cluster.kill(victim).await?;
    }
    Ok(())
}

/// Causes the part of a fault that comes during the load.
pub(super) async fn inject_during_load(
    fault: BenchFault,
    target: &mut BenchTarget,
    driving: &Driving,
    sampler: &ResourceSampler,
) -> Result<Option<NodeReturn>, Fail> {
    match fault {
        BenchFault::None | BenchFault::NodeDown => Ok(None),
        BenchFault::NodeStopped => {
            driving.reached(0.25).await;
            let (cluster, victim) = target.victim()?;
            cluster.freeze(victim, true)?;
            Ok(None)
        }
        BenchFault::Drain => {
            driving.reached(1.0 / 3.0).await;
            restart_node(target, sampler).await.map(Some)
        }
    }
}

/// Ends the fault after the load: all nodes run again, and nothing is left to deliver.
pub(super) async fn recover_after_load(
    fault: BenchFault,
    target: &mut BenchTarget,
    driven: &Driven,
    sampler: &ResourceSampler,
    mut came: Option<NodeReturn>,
) -> Result<HintDrainResult, Fail> {
    match fault {
        BenchFault::None | BenchFault::Drain => {}
        BenchFault::NodeDown => came = Some(restart_node(target, sampler).await?),
        BenchFault::NodeStopped => {
            let (cluster, victim) = target.victim()?;
            cluster.freeze(victim, false)?;
            came = Some(watch_hint_drain(target));
        }
    }

    if !target.client.settle(DELIVERY_TIMEOUT).await {
        return Err(Fail::failed("some replicas have not received all writes after the load"));
    }
    // The hints for a member that was down from the start would never arrive.
    if fault == BenchFault::None && !target.are_all_up() {
        return Ok(HintDrainResult { hints: ClusterHintTotals::default(), rows_per_s: None });
    }

    let mut took = None;
    let mut first = None;
    if let Some(NodeReturn { at, empty }) = came {
        first = Some((at, empty.await.map_err(Fail::failed)??));
    }
    // The last hints of the load may have arrived after the queues were seen empty.
    let last = empty_queues(&target.client).await?;
    let hints = last.hints;
    if let Some((at, first)) = first {
        let end = if last.waited { last.at } else { first.at };
        took = Some(end.duration_since(at));
    }

    let rows = hints.delivered as f64 * driven.rows as f64 / driven.parts.max(1) as f64;
    let rows_per_s = took.map(|took| rows / took.as_secs_f64().max(0.001));
    Ok(HintDrainResult { hints, rows_per_s: rows_per_s.filter(|_| hints.delivered > 0) })
}

/// Starts the node again.
async fn restart_node(
    target: &mut BenchTarget,
    sampler: &ResourceSampler,
) -> Result<NodeReturn, Fail> {
    let (cluster, victim) = target.victim()?;
    cluster.restart(victim).await?;
    sampler.follow(target);
    Ok(watch_hint_drain(target))
}

fn watch_hint_drain(target: &BenchTarget) -> NodeReturn {
    let client = target.client.clone();
    let empty = async move { empty_queues(&client).await };
    NodeReturn { at: Instant::now(), empty: tokio::spawn(empty) }
}

/// Waits until no hint is pending.
async fn empty_queues(client: &Client) -> Result<QueuesEmptied, Fail> {
    let end = Instant::now() + DELIVERY_TIMEOUT;
    let mut waited = false;
    loop {
        // A node that just came back may not answer yet.
        match BenchTarget::hints(client).await {
            Ok(hints @ ClusterHintTotals { pending: 0, .. }) => {
                return Ok(QueuesEmptied { at: Instant::now(), hints, waited });
            }
            Ok(_) => waited = true,
            Err(error) if Instant::now() > end => return Err(error),
            Err(_) => {}
        }
        if Instant::now() > end {
            return Err(Fail::failed("hints are still pending after the load"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
