//! Reads the nodes' logs of arrivals, and tells the continuous queries which windows may have
//! received late points.
//!
//! Each node logs the time ranges of all rows that enter its shards: writes, hints, repairs, and
//! the results of other queries. A point that reaches its owners one after another is found once
//! for each owner, so it is found again after a quorum has it. A *cursor* is the position up to
//! which one node's log has been read, and the *horizon* is how late a point may be.
//!
//! Invariant: a cursor advances only after the windows before it are marked. Without a cursor, all
//! windows within the horizon for late points are marked.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt};
use quorate_client::Client;
use quorate_influxql::continuous::find;
use quorate_memory::MutexExt;
use quorate_protocol::{
    definition::Cursor,
    id::{NodeId, PolicyId},
    message::{ArrivedTimes, ArrivedTimesList},
};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::{
    POLL_INTERVAL, REQUEST_TIMEOUT, backlog::ContinuousQueryJob, clock::ScheduleClock,
    saturating_i64,
};

/// Finds late points for as long as it exists.
pub(super) struct LatePoints {
    reader: Arc<ArrivalLogReader>,
    task: Option<AbortOnDropHandle<()>>,
}

struct ArrivalLogReader {
    client: Client,
    clock: Arc<ScheduleClock>,
    /// How late a point may be, in ns.
    max_lateness_ns: i64,
    cursors: Mutex<Vec<Cursor>>,
    jobs: Mutex<Vec<Arc<ContinuousQueryJob>>>,
}

impl LatePoints {
    pub(super) fn new(
        client: Client,
        clock: Arc<ScheduleClock>,
        max_lateness_ns: Duration,
        cursors: Vec<Cursor>,
    ) -> Self {
        let max_lateness_ns = saturating_i64(max_lateness_ns.as_nanos());
        let cursors = Mutex::new(cursors);
        let reader =
            ArrivalLogReader { client, clock, max_lateness_ns, cursors, jobs: Mutex::default() };
        Self { reader: Arc::new(reader), task: None }
    }

    /// Looks for the late points of these queries from now on, instead of the previous ones.
    pub(super) fn follow(&mut self, mut jobs: Vec<Arc<ContinuousQueryJob>>) {
        jobs.retain(|job| job.executor.is_repeatable() && self.reader.max_lateness_ns > 0);
        let start = || AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self.reader).run().boxed()));
        let is_needed = !jobs.is_empty();
        *self.reader.jobs.locked() = jobs;
        self.task = is_needed.then(|| self.task.take().unwrap_or_else(start));
    }

    /// Marks all windows in which a query may have missed a late point.
    pub(super) fn mark_horizon(&self, job: &ContinuousQueryJob) {
        if self.reader.max_lateness_ns > 0 {
            self.reader.mark_horizon(job, self.reader.clock.now());
        }
    }

    /// The cursors, or `None` while the task is not running.
    pub(super) fn cursors(&self) -> Option<Vec<Cursor>> {
        self.task.as_ref().map(|_| self.reader.cursors.locked().clone())
    }
}

impl ArrivalLogReader {
    async fn run(self: Arc<Self>) {
        loop {
            let cursors = self.cursors.locked().clone();
            let asked = self.clock.now();
            let mut answers = self.client.admin().arrived_times(&cursors, REQUEST_TIMEOUT);
            while let Some((node, list, times)) = answers.next().await {
                let read = cursors
                    .iter()
                    .find(|cursor| cursor.node == node)
                    .map_or(asked, |cursor| cursor.at_ns);
                self.mark_late_windows(list, &times, read.min(asked));
                self.store_cursor(node, list.position, asked);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Marks the windows of the points that have arrived at a node since the time `read`.
    fn mark_late_windows(&self, list: ArrivedTimesList, arrived: &[ArrivedTimes], read: i64) {
        let map = self.client.map();
        let now = self.clock.now();
        let jobs = self.jobs.locked().clone();
        // The log does not cover all the time since the cursor, so any window within the horizon
        // may have changed.
        if !list.is_complete {
            for job in &jobs {
                self.mark_horizon(job, read);
            }
            return;
        }

        let trusted = self.clock.times().trusted;
        let of_policy = arrived.chunk_by(|one, other| one.policy == other.policy);
        let of_policy: BTreeMap<PolicyId, _> =
            of_policy.map(|list| (list[0].policy, list)).collect();

        for job in jobs.iter().filter(|_| !arrived.is_empty()) {
            let policies = job.executor.query.sources().filter_map(|place| find(&map, place));
            for times in
                policies.filter_map(|(_, policy)| of_policy.get(&policy.id)).copied().flatten()
            {
                let oldest = match times.from {
                    // The node does not know the first timestamp of these rows.
                    i64::MIN => read.saturating_sub(self.max_lateness_ns),
                    // The result of another query is as late as the point that caused it, whatever
                    // its own timestamp is.
                    _ if job.executor.is_fed() => i64::MIN,
                    _ => read.min(trusted).saturating_sub(self.max_lateness_ns),
                };
                let arrival = now.saturating_sub(i64::from(times.age_ms) * 1_000_000);
                job.mark_late(times.from.max(oldest)..times.to, arrival);
            }
        }
    }

    fn mark_horizon(&self, job: &ContinuousQueryJob, since: i64) {
        job.mark_late(since.saturating_sub(self.max_lateness_ns)..i64::MAX, self.clock.now());
    }

    /// Stores the new cursor of a node, and forgets the cursors of nodes that have left the
    /// cluster.
    fn store_cursor(&self, node: NodeId, position: u64, at_ns: i64) {
        let map = self.client.map();
        let mut cursors = self.cursors.locked();
        cursors.retain(|cursor| {
            cursor.node != node && map.node(cursor.node).is_none_or(|listed| listed.is_member())
        });
        cursors.push(Cursor { node, position, at_ns });
        cursors.sort_by_key(|cursor| cursor.node);
    }
}
