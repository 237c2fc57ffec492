//! Starts and stops the tasks of the continuous queries and subscriptions, while this gateway holds
//! the *turn*, which is the lease to run them.
//!
//! Invariants: dropping the runner ends all of its tasks. A task starts from the records that the
//! cluster has stored. A query waits only for older queries, so queries cannot deadlock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use quorate_client::{
    Client,
    admin::{ClusterMap, Definitions},
};
use quorate_influxql::continuous::{Computer, Query, Relations};
use quorate_protocol::{
    definition::{Checkpoint, ContinuousQuery, Progress, Runs},
    id::MetaIndex,
    restore::Unfinished,
};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{
    backlog::{ContinuousQueryJob, TurnTimes},
    clock::ScheduleClock,
    forward::{HandoversByNode, InheritedPositions, SubscriptionForwarder},
    late::LatePoints,
    query::{self, QueryRunSlots},
    records::ChangedJobRecords,
    truncated_error,
    turn::LeaseExpiry,
};
use crate::shared::SharedGatewayState;

pub(super) struct JobRunner {
    client: Client,
    clock: Arc<ScheduleClock>,
    computer: Arc<Computer>,
    slots: Arc<QueryRunSlots>,
    /// The records from which new tasks start.
    pub(super) stored: (Runs, Checkpoint),
    /// The end of the turn before this one. Runs that were due until then may have been executed.
    previous_end: i64,
    /// The start of this turn.
    began: i64,
    /// The edition of the definitions and the index of the map that the tasks follow.
    applied_versions: Option<(u64, MetaIndex)>,
    jobs: BTreeMap<u64, (Arc<ContinuousQueryJob>, AbortOnDropHandle<()>)>,
    /// The records of the queries whose text this gateway cannot parse.
    unparsable_queries: BTreeMap<u64, Progress>,
    late: LatePoints,
    forwarding: SubscriptionForwarder,
}

impl JobRunner {
    pub(super) fn new(
        shared: &SharedGatewayState,
        clock: Arc<ScheduleClock>,
        lease: Arc<LeaseExpiry>,
        runs: Runs,
        checkpoint: Checkpoint,
        previous_end: i64,
        inherited: InheritedPositions,
    ) -> Self {
        let client = shared.store.client().clone();
        let time = Arc::clone(&clock);
        // The queries get the time only while the lease lasts.
        let while_lasting = move || lease.lasts().then(|| time.times());
        let horizon = Duration::from_secs(shared.config.late_points_s);

        Self {
            computer: Arc::new(Computer::new(client.clone(), shared.engine.clone(), while_lasting)),
            slots: Arc::new(QueryRunSlots::new(shared.engine.governor().limits())),
            late: LatePoints::new(
                client.clone(),
                Arc::clone(&clock),
                horizon,
                checkpoint.cursors.clone(),
            ),
            forwarding: SubscriptionForwarder::new(shared, inherited),
            began: clock.now(),
            client,
            clock,
            stored: (runs, checkpoint),
            previous_end,
            applied_versions: None,
            jobs: BTreeMap::new(),
            unparsable_queries: BTreeMap::new(),
        }
    }

    /// Builds the current records of all queries and subscriptions, and updates their metrics.
    pub(super) fn snapshot(&self) -> ChangedJobRecords {
        let mut all = self.of_queries();
        all.progress.extend(self.forwarding.progress());
        all
    }

    pub(super) fn handovers(&self) -> HandoversByNode {
        self.forwarding.handovers()
    }

    /// Ends the queries, delivers the queues of subscriptions, and returns the last records and
    /// handovers.
    pub(super) async fn finish(
        mut self,
        deadline: Instant,
    ) -> (ChangedJobRecords, HandoversByNode) {
        let mut all = self.of_queries();
        self.jobs.clear();
        let (progress, handovers) = self.forwarding.drain(deadline).await;
        all.progress.extend(progress);
        (all, handovers)
    }

    fn of_queries(&self) -> ChangedJobRecords {
        // The cursors are read first, so that the states contain the windows of all arrivals before
        // those cursors.
        let cursors = self.late.cursors().filter(|_| !self.jobs.is_empty());
        let map = self.client.map();
        let now = self.clock.now();
        let records = self.jobs.values().map(|(job, _)| job.records(&map, now));
        let (mut progress, queries): (Vec<_>, _) = records.unzip();
        progress.extend(self.unparsable_queries.values().cloned());
        ChangedJobRecords { progress, queries, cursors }
    }

    /// Whether [`Self::follow`] would start a query.
    pub(super) fn has_new_queries(&self, known: &Definitions, map: &ClusterMap) -> bool {
        let is_known =
            |id| self.jobs.contains_key(&id) || self.unparsable_queries.contains_key(&id);
        runnable_queries(known, map).any(|query| !is_known(query.id))
    }

    /// Starts and stops tasks to match these definitions.
    pub(super) fn follow(&mut self, known: &Definitions, map: &ClusterMap) {
        self.forwarding.follow(known, map);
        let before = self.applied_versions.replace((known.edition, map.index));
        if before == self.applied_versions {
            return;
        }

        // A query's *history* lists the known losses of data in its source and target. A loss
        // counts until the time at which the history notices it, so update the histories promptly.
        for (job, _) in self.jobs.values() {
            drop(job.executor.history(map));
        }

        let ids: BTreeSet<_> = known.queries().map(|query| query.id).collect();
        let count = self.jobs.len();
        self.jobs.retain(|id, _| ids.contains(id));
        self.unparsable_queries.retain(|id, _| ids.contains(id));

        let mut new = Vec::new();
        let has_fewer = self.jobs.len() < count;
        for definition in runnable_queries(known, map) {
            if let Some((job, _)) = self.jobs.get(&definition.id) {
                job.ask_for_backfill(definition.backfill);
                continue;
            }

            let id = definition.id;
            let (runs, checkpoint) = &self.stored;
            let query = match Query::parse(&definition.text) {
                Ok(query) => query,
                Err(error) => {
                    let recorded = runs.of(id).cloned().unwrap_or_default();
                    self.unparsable_queries.insert(
                        id,
                        Progress { id, error: Some(truncated_error(&error)), ..recorded },
                    );
                    continue;
                }
            };

            let progress = runs.of(id);
            let state = checkpoint.of(id);
            let now = self.clock.now();
            let ran_ahead = progress.and_then(|_| query::may_have_run_until(&self.client, now));
            let previous_end = self.previous_end.max(ran_ahead.unwrap_or(i64::MIN));
            let times = TurnTimes { previous_end, began: self.began, now };
            // The stored cursors cover only a query that has run before and starts with this turn.
            // For any other query, `start` marks all windows that may have got late points.
            let has_cursors =
                before.is_none() && state.is_some_and(|state| !state.history.policies.is_empty());
            let job =
                ContinuousQueryJob::new(&self.computer, query, definition, progress, state, times);
            new.push((job, has_cursors));
        }

        if has_fewer || !new.is_empty() {
            self.start(new);
        }
    }

    /// Starts the tasks of new queries, and tells all queries which of them feed each other. The
    /// flag of a new query says whether the stored cursors cover its late points.
    fn start(&mut self, new: Vec<((Arc<ContinuousQueryJob>, query::NextDueSender), bool)>) {
        let mut all: Vec<_> = self.jobs.values().map(|(job, _)| Arc::clone(job)).collect();
        let running = all.len();
        all.extend(new.iter().map(|((job, _), _)| Arc::clone(job)));

        let relations =
            Relations::of(&all.iter().map(|job| &job.executor.query).collect::<Vec<_>>());
        for (job, relations) in all.iter().zip(&relations) {
            job.executor.relate(relations.clone());
        }

        for (((job, done), has_cursors), relations) in new.into_iter().zip(&relations[running..]) {
            if !has_cursors {
                self.late.mark_horizon(&job);
            }
            let older =
                relations.upstream.iter().map(|at| &all[*at]).filter(|feeder| feeder.id < job.id);
            let upstream = older.map(|feeder| feeder.done.clone()).collect();
            let client = self.client.clone();
            let clock = Arc::clone(&self.clock);
            let slots = Arc::clone(&self.slots);
            let work = query::run(Arc::clone(&job), client, clock, slots, upstream, done);
            let task = tokio::spawn(work.boxed());
            self.jobs.insert(job.id, (job, AbortOnDropHandle::new(task)));
        }

        self.late.follow(all);
    }
}

/// The queries whose databases are not being restored.
fn runnable_queries<'k>(
    known: &'k Definitions,
    map: &ClusterMap,
) -> impl Iterator<Item = &'k ContinuousQuery> {
    known.queries().filter(|query| {
        map.database(query.database).is_some_and(|database| Unfinished::of(database).is_none())
    })
}
