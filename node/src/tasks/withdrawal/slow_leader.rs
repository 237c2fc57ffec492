//! Transfers Raft leadership when this node's disk, network link or process slows down changes of
//! the metadata, and another voter would be faster.
//!
//! Invariants: the successor has shown that it quickly reaches a majority that does not include
//! this node, so equally slow nodes keep their leader. Each handover doubles the time until this
//! node's next one. A leader that is not slow sends no requests for this.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{id::NodeId, message::Probe};
use quorate_transport::backoff::Backoff;
use tokio::time::{Instant, sleep};

use super::{is_majority, vitals_of_others};
use crate::context::NodeContext;

/// The time between two checks on a leader, and on any other node.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const FOLLOWER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A change needs several syncs and round trips of the leader, so syncs of this length delay it by
/// most of a second.
const SLOW_SYNC: Duration = Duration::from_millis(250);
/// The syncs and round trips of a successor take at most this many milliseconds.
const MAX_SUCCESSOR_LATENCY_MS: u32 = 100;
/// A leader looks for a successor when it has been slow for this long. Time without slowness is
/// subtracted at a tenth of its length.
const MAX_SLOW_TIME: Duration = Duration::from_secs(1);
/// How long an answer may take over this node's link, which may be the slow part.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two handovers of this node, and the longest pause of any kind.
const MIN_HANDOVER_INTERVAL: Duration = Duration::from_secs(15);
const LONGEST_PAUSE: Duration = Duration::from_hours(1);

/// How long the disk or the link has been slow recently, as a leaky bucket.
#[derive(Default)]
struct SlownessBucket(Duration);

impl SlownessBucket {
    /// Adds `passed` as slow or normal time, and returns whether the limit is reached.
    fn count(&mut self, passed: Duration, is_slow: bool) -> bool {
        self.0 = if is_slow {
            (self.0 + passed).min(2 * MAX_SLOW_TIME)
        } else {
            self.0.saturating_sub(passed / 10)
        };
        self.0 >= MAX_SLOW_TIME
    }
}

/// Runs for as long as the node does.
pub(crate) async fn run(cx: Arc<NodeContext>) {
    let mut tenure = Backoff::new(MIN_HANDOVER_INTERVAL, LONGEST_PAUSE);
    loop {
        let began = Instant::now();
        while !lead(&cx).await {
            cx.ticks().next(FOLLOWER_CHECK_INTERVAL).await;
        }
        if began.elapsed() >= LONGEST_PAUSE {
            tenure.reset();
        }
        sleep(tenure.step()).await;
    }
}

/// Watches this node for as long as it leads. Returns whether it has handed over.
async fn lead(cx: &NodeContext) -> bool {
    // The next heartbeat goes out after one interval, and its answer may take another.
    let overdue = Duration::from_millis(cx.config.meta.heartbeat_ms).max(LEADER_CHECK_INTERVAL) * 2;
    let mut disk = SlownessBucket::default();
    let mut link = SlownessBucket::default();
    let mut pauses = Backoff::new(LEADER_CHECK_INTERVAL, LONGEST_PAUSE);
    let mut next = Instant::now();
    let mut known = (false, false, 0);

    while cx.meta.leads().is_some() && cx.meta.members().len() > 2 {
        let before = Instant::now();
        sleep(LEADER_CHECK_INTERVAL).await;
        let passed = before.elapsed();
        let slow_disk = disk.count(LEADER_CHECK_INTERVAL, cx.disk.times().sync >= SLOW_SYNC);
        // To the others, a process that was suspended is like a link that was down.
        let slow_link = link.count(passed, cx.meta.unconfirmed_for().max(passed / 2) >= overdue);

        // The backoff between searches for a successor starts again whenever the situation changes.
        let situation = (slow_disk, slow_link, cx.pool.up().len());
        if std::mem::replace(&mut known, situation) != situation {
            pauses.reset();
            next = before;
        }
        if !(slow_disk || slow_link) || Instant::now() < next {
            continue;
        }

        let successors = successors(cx, slow_disk).await;
        let is_due = !successors.is_empty() && cx.meta.leads().is_some();
        if is_due && cx.meta.hand_over_to(&successors).await {
            let cause = if slow_disk { "disk" } else { "link" };
            tracing::warn!(
                cause,
                "this node is far slower than the others, so it is no longer the metadata leader"
            );
            metrics::counter!("quorate_meta_slow_handovers_total", "cause" => cause).increment(1);
            return true;
        }
        next = Instant::now() + pauses.step();
    }
    false
}

/// The members that could commit quickly without this node.
async fn successors(cx: &NodeContext, slow_disk: bool) -> BTreeSet<NodeId> {
    if slow_disk {
        // The first request only makes each member probe its disk.
        vitals_of_others(cx, ANSWER_TIMEOUT).await;
        sleep(SLOW_SYNC).await;
    }
    let others: Vec<_> =
        cx.meta.members().into_iter().filter(|member| *member != cx.node).collect();
    let reaches = join_all(others.iter().map(|node| quickly_reached(cx, *node, &others)));
    let (vitals, reaches) = tokio::join!(biased; vitals_of_others(cx, ANSWER_TIMEOUT), reaches);
    let quick = vitals.into_iter().filter_map(|(node, vitals)| {
        vitals
            .filter(|vitals| !vitals.is_withdrawn && vitals.sync_ms <= MAX_SUCCESSOR_LATENCY_MS)
            .map(|_| node)
    });
    let quick: BTreeSet<NodeId> = quick.collect();

    // A successor is quick itself, and quickly reaches a majority of quick members.
    let candidates = others.iter().zip(reaches).filter_map(|(node, reached)| {
        (quick.contains(node) && is_majority(cx, &(&reached? & &quick))).then_some(*node)
    });
    candidates.collect()
}

/// The members of `to` that answer `from` quickly, including `from` itself.
async fn quickly_reached(
    cx: &NodeContext,
    from: NodeId,
    to: &[NodeId],
) -> Option<BTreeSet<NodeId>> {
    let request =
        Probe { from, forwarded: true, deadline_ms: MAX_SUCCESSOR_LATENCY_MS, to: to.to_vec() };
    let connection = cx.connection(from)?;
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let (probed, _) = connection.exchange(&request, Bytes::new(), deadline, 0).await.ok()?;
    let is_missed = |node| {
        probed.unreached.iter().any(|unreached| unreached.node == node && !unreached.by_gateway)
    };
    Some(to.iter().copied().filter(|node| !is_missed(*node)).collect())
}
