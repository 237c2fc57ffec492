//! Finds out whether this node's disk serves reads much more slowly than the other members' disks,
//! and tells clients through the vitals, so that they read from other replicas.
//!
//! A disk that takes 80 ms for each page never keeps a read blocked for long, and the time of a
//! whole read says more about the query and the page cache than about the disk. So the members
//! compare the latency of a single request.
//!
//! Invariants:
//!
//! - A node compares only while its reads wait for the disk, or its disk is under suspicion. It
//!   asks the members only if its own request is slow.
//! - A disk is slow only in comparison with the others. Its latency counts without its queue, and
//!   theirs count with it, so load does not make an equally good disk look slow.
//! - The finding changes only what clients and operators are told. It causes no withdrawal.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use quorate_memory::MutexExt;
use quorate_protocol::message::{Notice, Vitals};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::{DiskHealthMonitor, millis};
use crate::{context::NodeContext, disk_watch::LatencySample, notice::notice};

/// A quicker request is never slow. This is about twice the time of a healthy hard disk.
const SLOW_REQUEST: Duration = Duration::from_millis(25);
/// A request is an outlier if it takes this many times as long as those of the other members.
const OUTLIER_FACTOR: u32 = 4;
/// The disk becomes slow when its outliers outnumber its other samples by this many, and is well
/// again when they no longer do.
const OUTLIERS_TO_BE_SLOW: u32 = 4;

/// The pause between two comparisons. The longer one spares disks that are all slow.
const COMPARISON_PAUSE: Duration = Duration::from_millis(300);
const EQUALLY_SLOW_PAUSE: Duration = Duration::from_secs(3);
/// How long the members get to measure, and to answer.
const MEASURING_TIME: Duration = Duration::from_millis(60);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// The members' requests cause at most one sample in this time.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(1);

/// The members' latency outlasts the reads, because the syncs that they have delayed still count.
const USUAL_LIFETIME: Duration = Duration::from_secs(20);

/// The latency of this node's disk for reads, and how it compares with the others.
#[derive(Default)]
pub(super) struct ReadLatency {
    sample_requested: Notify,
    state: Mutex<LatencyState>,
}

#[derive(Default)]
struct LatencyState {
    /// When the newest sample began, and whether it is still running.
    sample_began: Option<Instant>,
    is_sampling: bool,
    /// The time that the last finished sample took.
    latest: Option<Duration>,
    /// That sample, until a comparison has counted it.
    uncounted: Option<LatencySample>,
    /// The latency of the other members, as of `compared_at`.
    usual: Option<Duration>,
    compared_at: Option<Instant>,
    outliers: u32,
    is_slow: bool,
}

impl LatencyState {
    /// The time of the last sample, or the age of the running one if that is longer.
    fn latency(&self) -> Option<Duration> {
        let running = self.sample_began.filter(|_| self.is_sampling);
        self.latest.max(running.map(|began| began.elapsed()))
    }

    /// Compares the newest sample with `usual`, the latency of the other members.
    fn compare(&mut self, usual: Option<Duration>) {
        self.usual = usual;
        self.compared_at = Some(Instant::now());

        let Some(sample) = self.uncounted.take() else { return };
        let is_outlier = sample.took >= SLOW_REQUEST
            && usual.is_some_and(|usual| sample.without_queue() > usual * OUTLIER_FACTOR);
        if is_outlier {
            self.outliers = OUTLIERS_TO_BE_SLOW.min(self.outliers + 1);
            self.is_slow |= self.outliers == OUTLIERS_TO_BE_SLOW;
        } else {
            self.outliers = self.outliers.saturating_sub(1);
            self.is_slow &= self.outliers > 0;
        }
    }
}

impl ReadLatency {
    /// Starts a new sample, unless there is a recent one.
    pub(super) fn request_for_peer(&self) {
        let began = self.state.locked().sample_began;
        if began.is_none_or(|began| began.elapsed() >= SAMPLE_LIFETIME) {
            self.sample_requested.notify_waiters();
        }
    }

    /// Adds the findings about reads to the node's other vitals.
    pub(super) fn add_to(&self, vitals: Vitals) -> Vitals {
        let state = self.state.locked();
        let is_recent = state.compared_at.is_some_and(|at| at.elapsed() < USUAL_LIFETIME);
        Vitals {
            request_ms: state.latency().map(millis),
            usual_request_ms: state.usual.filter(|_| is_recent).map(millis),
            has_slow_reads: state.is_slow,
            ..vitals
        }
    }
}

impl DiskHealthMonitor {
    /// Reports that this node turns reads away. A stall has a notice of its own.
    pub(crate) fn slow_reads_notice(&self) -> Option<Notice> {
        let is_slow = self.reads.state.locked().is_slow;
        (is_slow && !self.is_sick()).then(|| {
            let detail = format!(
                "the disk of this node reads much more slowly than those of the other nodes, so \
                 clients prefer other replicas: check the disk of {}",
                self.cx.config.data.display()
            );
            notice("slow_reads", false, detail)
        })
    }
}

/// Takes samples on request, one at a time, for as long as the node runs.
pub(crate) async fn sample(disk_health: Arc<DiskHealthMonitor>) {
    let DiskHealthMonitor { cx, replicas, reads, .. } = &*disk_health;
    loop {
        reads.sample_requested.notified().await;
        {
            let mut state = reads.state.locked();
            state.sample_began = Some(Instant::now());
            state.is_sampling = true;
        }

        let sample = cx.disk.sample_latency(replicas.executor, replicas.data.join("shards")).await;
        let mut state = reads.state.locked();
        state.is_sampling = false;
        state.latest = sample.map(|sample| sample.took);
        state.uncounted = sample;
        if sample.is_none() {
            // A node that has given all its shards away must not stay slow for ever.
            state.outliers = 0;
            state.is_slow = false;
        }
    }
}

/// Compares this node's disk with those of the other members, for as long as the node runs. It
/// never waits for a sample, because the disk may hang.
pub(crate) async fn compare(disk_health: Arc<DiskHealthMonitor>) {
    let DiskHealthMonitor { cx, reads, .. } = &*disk_health;
    let is_suspected = || reads.state.locked().outliers > 0;
    loop {
        if !is_suspected() {
            cx.disk.read_waits().await;
            if cx.meta.map().active_nodes().count() < 2 {
                continue;
            }
        }

        reads.sample_requested.notify_one();
        sleep(SLOW_REQUEST).await;
        let latency = reads.state.locked().latency();
        let usual = if latency >= Some(SLOW_REQUEST) { usual_latency(cx).await } else { None };
        reads.state.locked().compare(usual);

        let are_all_slow = usual >= Some(SLOW_REQUEST) && !is_suspected();
        sleep(if are_all_slow { EQUALLY_SLOW_PAUSE } else { COMPARISON_PAUSE }).await;
    }
}

/// The lower median of the other members' latencies. It leaves out members that report none.
async fn usual_latency(cx: &NodeContext) -> Option<Duration> {
    // The first request makes each member measure, and the second fetches the result.
    let fetch = async {
        sleep(MEASURING_TIME).await;
        latencies_of_others(cx).await
    };
    let (_, mut figures) = tokio::join!(biased; latencies_of_others(cx), fetch);

    figures.sort_unstable();
    let middle = figures.len().checked_sub(1)? / 2;
    // A figure of zero was rounded down, and would make any latency an outlier.
    Some(Duration::from_millis(figures[middle].max(1).into()))
}

/// The latencies in ms of the other members that report one in time.
async fn latencies_of_others(cx: &NodeContext) -> Vec<u32> {
    let map = cx.meta.map();
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let ask = |node| async move { cx.read_vitals(node, deadline).await?.request_ms };

    let others: Vec<_> =
        map.active_nodes().map(|node| node.id).filter(|id| *id != cx.node).collect();
    join_all(others.into_iter().map(ask)).await.into_iter().flatten().collect()
}
