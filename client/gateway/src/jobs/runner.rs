//! Keeps one task for each continuous query and each subscription, while the gateway has the turn.
//!
//! Invariants: dropping the runner ends all of its tasks. A task starts from the progress that the cluster has, and a query
//! waits only for older queries, so no two wait for each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::admin::Definitions;
use quorate_protocol::{
    definition::{ContinuousQuery, Progress},
    restore::Unfinished,
};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{
    brief,
    compute::Computer,
    forward::Forwarding,
    late, lock,
    query::{self, Place, Query},
};
use crate::shared::Shared;

/// A task, and the record that it keeps current.
struct Job {
    progress: Arc<Mutex<Progress>>,
    /// The record as the cluster has it.
    recorded: Progress,
    query: Option<Arc<Query>>,
    _task: Option<AbortOnDropHandle<()>>,
}

pub(super) struct Runner {
    computer: Arc<Computer>,
    horizon: Duration,
    forwarding: Forwarding,
    /// The records of subscriptions as the cluster has them.
    forwarded: BTreeMap<u64, Progress>,
    buffer_bytes: usize,
    jobs: BTreeMap<u64, Job>,
    /// For each policy that queries read, those queries, and the task that follows its writes.
    followers: BTreeMap<Place, (late::Readers, AbortOnDropHandle<()>)>,
}

impl Runner {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            computer: Arc::new(Computer::new(shared.store.client().clone(), shared.engine.clone())),
            horizon: Duration::from_secs(shared.config.late_points_s),
            forwarding: Forwarding::new(shared),
            forwarded: BTreeMap::new(),
            buffer_bytes: (shared.memory_budget.total() / 16).min(4 << 20),
            jobs: BTreeMap::new(),
            followers: BTreeMap::new(),
        }
    }

    pub(super) fn has_turn(&self) -> bool {
        self.computer.has_turn()
    }

    /// The records that the cluster does not have yet. This also brings the metrics up to date.
    pub(super) fn changed_progress(&self) -> Vec<Progress> {
        let now = super::now(&self.computer.client);
        self.jobs
            .values()
            .filter_map(|job| job.query.as_ref())
            .for_each(|query| query.publish(Some(now)));
        let changed =
            |job: &Job| Some(lock(&job.progress).clone()).filter(|it| *it != job.recorded);
        let forwarded = self.forwarding.progress().into_iter();
        let forwarded = forwarded.filter(|it| self.forwarded.get(&it.id) != Some(it));
        self.jobs.values().filter_map(changed).chain(forwarded).collect()
    }

    /// Ends the queries, delivers the queues of subscriptions, and returns the last records.
    pub(super) async fn finish(self, deadline: Instant) -> Vec<Progress> {
        let mut progress = Vec::from_iter(self.jobs.values().map(|it| lock(&it.progress).clone()));
        drop((self.jobs, self.followers));
        progress.extend(self.forwarding.drain(deadline).await);
        progress
    }

    /// Notes that the turn lasts until `end`, and that the cluster has these records.
    pub(super) fn renewed(&mut self, end: Instant, recorded: Vec<Progress>) {
        self.computer.extend_turn(end);
        for progress in recorded {
            if let Some(job) = self.jobs.get_mut(&progress.id) {
                job.recorded = progress;
            } else {
                self.forwarded.insert(progress.id, progress);
            }
        }
    }

    /// Starts and ends tasks, so that they are those of these definitions.
    pub(super) fn follow(&mut self, known: &Definitions) {
        let map = self.computer.client.map();
        let is_ready =
            |id| map.database(id).is_some_and(|database| Unfinished::of(database).is_none());
        let before = Vec::from_iter(self.jobs.keys().copied());
        let ids = BTreeSet::from_iter(
            known.queries().map(|it| it.id).chain(known.subscriptions().map(|it| it.id)),
        );
        self.jobs.retain(|id, _| ids.contains(id));
        let recorded =
            |id| known.runs.of(id).cloned().unwrap_or(Progress { id, ..Progress::default() });
        for query in known.queries().filter(|it| is_ready(it.database)) {
            if !self.jobs.contains_key(&query.id) {
                self.jobs.insert(query.id, self.start_query(query, recorded(query.id)));
            }
            if let Some(running) = self.jobs.get(&query.id).and_then(|job| job.query.as_ref()) {
                running.ask_for_backfill(query.backfill);
            }
        }
        self.forwarded.retain(|id, _| ids.contains(id));
        self.forwarding.follow(known, &map);
        if !self.horizon.is_zero() && !self.jobs.keys().eq(&before) {
            self.follow_sources();
        }
    }

    fn queries(&self) -> impl Iterator<Item = &Arc<Query>> {
        self.jobs.values().filter_map(|job| job.query.as_ref())
    }

    fn start_query(&self, definition: &ContinuousQuery, recorded: Progress) -> Job {
        let progress = Arc::new(Mutex::new(Progress {
            due: recorded.due.max(definition.due),
            ..recorded.clone()
        }));
        let (query, done) = match Query::new(definition, Arc::clone(&progress)) {
            Ok(both) => both,
            Err(error) => {
                lock(&progress).error = Some(brief(&error));
                return Job { progress, recorded, query: None, _task: None };
            }
        };
        let upstream = self.queries().filter(|older| older.id < query.id && older.feeds(&query));
        let upstream = upstream.map(|older| older.done.clone()).collect();
        let task = tokio::spawn(query::run(
            Arc::clone(&query),
            Arc::clone(&self.computer),
            upstream,
            done,
        ));
        Job { progress, recorded, query: Some(query), _task: Some(AbortOnDropHandle::new(task)) }
    }

    /// Follows the writes of every policy that a query reads.
    fn follow_sources(&mut self) {
        let queries = Vec::from_iter(self.queries().cloned());
        let mut wanted = BTreeMap::<Place, Vec<late::Reader>>::new();
        for query in &queries {
            let loops = Arc::new(late::loops(query, &queries));
            for place in BTreeSet::from_iter(query.sources.iter().map(|(place, _)| place)) {
                wanted
                    .entry(place.clone())
                    .or_default()
                    .push(late::Reader::new(Arc::clone(query), Arc::clone(&loops)));
            }
        }
        self.followers.retain(|place, _| wanted.contains_key(place));
        for (place, readers) in wanted {
            let (known, _) = self.followers.entry(place.clone()).or_insert_with(|| {
                let readers = late::Readers::default();
                let task = tokio::spawn(late::follow(
                    Arc::clone(&self.computer),
                    place,
                    Arc::clone(&readers),
                    (self.horizon, self.buffer_bytes),
                ));
                (readers, AbortOnDropHandle::new(task))
            });
            *lock(known) = readers;
        }
    }
}
