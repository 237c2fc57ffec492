//! Executes the runs of continuous queries, at quorum.
//!
//! Invariants: a run takes the version of its writes while the gateway has the turn, before it reads, and never takes another.
//! So a gateway that was paused cannot overwrite what its successor has computed. A finished window is not computed again
//! once a part of its source has expired or was deleted, or its result was deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{TryStreamExt, future::BoxFuture};
use quorate_client::{
    Batch, Client, ClusterMap, Code, Level, WriteOptions,
    admin::Deletion,
    read::{Rows, SeriesWindows},
};
use quorate_influxql::{
    Context, Engine, Error, Run,
    source::{self, Items, Source},
};
use quorate_protocol::{
    id::{MetaIndex, Version},
    map::{DeleteReason, Policy},
    select::{Grid, Listed},
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep, timeout},
};

use super::{
    lock, now,
    query::{Place, Query},
    ranges::Ranges,
};

/// The runs that begin at once, and how long one keeps the next from beginning. A slow run then delays no other query.
const SLOTS: (usize, Duration) = (16, Duration::from_millis(500));
/// The pause before each step of the work that can wait.
const IDLE_PAUSE: Duration = Duration::from_millis(2);
/// The versions of runs that are remembered.
const VERSIONS: usize = 16_384;
/// A source that expires within this time, in ns, counts as expired, because a run takes a while to read it.
const MARGIN: i64 = 10_000_000_000;

/// The deletions of a database, as of an index.
type Deletions = (MetaIndex, Arc<[Deletion]>);

pub(super) struct Computer {
    pub(super) client: Client,
    engine: Engine,
    turn_ends: Mutex<Instant>,
    slots: Semaphore,
    /// Work that can wait takes turns here.
    idle: Semaphore,
    /// The query of each recent version.
    versions: Mutex<BTreeMap<Version, u64>>,
    deletions: Mutex<BTreeMap<String, Deletions>>,
}

impl Computer {
    pub(super) fn new(client: Client, engine: Engine) -> Self {
        let (slots, idle, turn_ends) =
            (Semaphore::new(SLOTS.0), Semaphore::new(1), Mutex::new(Instant::now()));
        Self {
            client,
            engine,
            turn_ends,
            slots,
            idle,
            versions: Mutex::default(),
            deletions: Mutex::default(),
        }
    }

    pub(super) fn has_turn(&self) -> bool {
        Instant::now() < *lock(&self.turn_ends)
    }

    pub(super) fn extend_turn(&self, end: Instant) {
        *lock(&self.turn_ends) = end;
    }

    /// The query that has written with this version, if it was one of this gateway's.
    pub(super) fn author(&self, version: Version) -> Option<u64> {
        lock(&self.versions).get(&version).copied()
    }

    /// Waits until one step of work that can wait may begin. That is while no other run waits for a slot.
    pub(super) async fn idle_slot(&self) -> Option<SemaphorePermit<'_>> {
        let slot = self.idle.acquire().await.ok();
        sleep(IDLE_PAUSE).await;
        while self.slots.available_permits() == 0 {
            sleep(SLOTS.1 / 10).await;
        }
        slot
    }

    /// Executes a run, and writes those of its results that lie in `kept`. With `unless_deleted_after`, it stops if its
    /// source or its target has got a later deletion than that.
    pub(super) async fn run(
        self: &Arc<Self>,
        query: &Arc<Query>,
        run: &Run,
        mut kept: Range<i64>,
        unless_deleted_after: Option<MetaIndex>,
    ) -> Result<(), Error> {
        let map = self.client.map();
        let duration = policy(&map, &query.target.0).map_or(0, |policy| policy.duration);
        if duration > 0 {
            kept.start = kept.start.max(now(&self.client).saturating_sub_unsigned(duration));
        }
        if kept.is_empty() {
            return Ok(());
        }
        let slot = self.slots.acquire().await;
        let version = self.client.new_version();
        if !self.has_turn() {
            return Err(Error::Interrupted);
        }
        {
            let mut versions = lock(&self.versions);
            versions.insert(version, query.id);
            if versions.len() > VERSIONS {
                versions.pop_first();
            }
        }
        let source = Pinned {
            computer: Arc::clone(self),
            query: Arc::clone(query),
            version,
            kept,
            unless_deleted_after,
        };
        let context = Context {
            database: Some(query.target.0.0.clone()),
            now: run.due,
            ..Context::default()
        };
        let answer = self
            .engine
            .through(Arc::new(source))
            .run(&query.schedule.statement(&run.times), &context);
        let mut ended = pin!(answer.try_for_each(|_| std::future::ready(Ok(()))));
        metrics::counter!("quorate_gateway_continuous_runs_total").increment(1);
        match timeout(SLOTS.1, &mut ended).await {
            Ok(outcome) => outcome,
            Err(_) => {
                drop(slot);
                ended.await
            }
        }
    }

    /// Executes the runs before `due` that write into these windows, for these windows only.
    pub(super) async fn make_up(
        self: &Arc<Self>,
        query: &Arc<Query>,
        windows: Range<i64>,
        due: i64,
        unless_deleted_after: Option<MetaIndex>,
    ) -> Result<(), Error> {
        if windows.is_empty() {
            return Ok(());
        }
        for run in query.schedule.runs_into(windows.clone(), due.saturating_sub(1)) {
            self.run(query, &run, windows.clone(), unless_deleted_after).await?;
        }
        Ok(())
    }

    /// Like [`Self::make_up`], for windows that may be finished. It leaves out those that would get a wrong result.
    pub(super) async fn repeat(
        self: &Arc<Self>,
        query: &Arc<Query>,
        windows: Range<i64>,
        due: i64,
    ) -> Result<(), Error> {
        let mut windows = Ranges::from(windows.start.max(self.unexpired(query))..windows.end);
        let index = self.client.map().index;
        for (_, deleted) in self.deleted(query).await? {
            windows.remove(&deleted);
        }
        for windows in windows.as_slice() {
            self.make_up(query, windows.clone(), due, Some(index)).await?;
        }
        Ok(())
    }

    /// The start of the first window of which no source has expired.
    pub(super) fn unexpired(&self, query: &Query) -> i64 {
        let (map, now) = (self.client.map(), now(&self.client));
        let durations =
            query.sources.iter().filter_map(|(place, _)| policy(&map, place)).map(|it| it.duration);
        let Some(shortest) = durations.filter(|duration| *duration > 0).min() else {
            return i64::MIN;
        };
        let edge = now.saturating_sub_unsigned(shortest).saturating_add(MARGIN);
        query.schedule.affected(edge - 1..edge).end
    }

    /// The start of the first window that can have a result.
    pub(super) fn first_point(&self, query: &Query) -> i64 {
        let map = self.client.map();
        let starts = query
            .sources
            .iter()
            .filter_map(|(place, _)| Some(policy(&map, place)?.groups.first()?.start));
        let first = starts.min().map_or(i64::MAX, |start| {
            query.schedule.affected(start..start.saturating_add(1)).start
        });
        first.max(self.unexpired(query))
    }

    /// The windows that were finished when a deletion took points of their source or of the target, each with its index.
    async fn deleted(&self, query: &Query) -> Result<Vec<(MetaIndex, Range<i64>)>, Error> {
        let (map, schedule, mut all) = (self.client.map(), &query.schedule, Vec::new());
        let finished = |times: Range<i64>, at_ns: u64| {
            let (windows, at) =
                (schedule.affected(times), i64::try_from(at_ns).unwrap_or(i64::MAX));
            windows.start.max(query.from)..windows.end.min(schedule.window(at).start)
        };
        let places = query.sources.iter().map(|(place, _)| place).chain([&query.target.0]);
        for place in BTreeSet::from_iter(places) {
            let Some(policy) = policy(&map, place) else { continue };
            let dropped = policy.deleted.iter().filter(|it| it.reason == DeleteReason::Asked);
            all.extend(dropped.map(|it| (MetaIndex(0), finished(it.start..it.end, it.at_ns))));
            for deletion in &*self.deletions(&place.0, map.index).await? {
                let predicate = deletion.predicate();
                let name = predicate.measurement.as_ref().map(|name| String::from_utf8_lossy(name));
                let is_read = |name: &str| {
                    query.sources.iter().any(|(at, read)| at == place && read.matches(name))
                };
                let is_written = |name: &str| {
                    query.target.0 == *place
                        && query.target.1.as_ref().is_none_or(|own| own == name)
                };
                if predicate.policy.is_none_or(|id| id == policy.id)
                    && name.is_none_or(|name| is_read(&name) || is_written(&name))
                {
                    all.push((
                        deletion.index,
                        finished(predicate.from..predicate.to, deletion.at_ns),
                    ));
                }
            }
        }
        Ok(all)
    }

    async fn deletions(&self, database: &str, index: MetaIndex) -> Result<Arc<[Deletion]>, Error> {
        if let Some((_, known)) = lock(&self.deletions).get(database).filter(|(at, _)| *at >= index)
        {
            return Ok(Arc::clone(known));
        }
        let list: Arc<[Deletion]> = self.client.admin().deletions(database).await?.into();
        lock(&self.deletions).insert(database.to_owned(), (index, Arc::clone(&list)));
        Ok(list)
    }
}

fn policy<'m>(map: &'m ClusterMap, (database, policy): &Place) -> Option<&'m Policy> {
    source::policy(map.database_named(database)?, Some(policy)).ok()
}

/// The cluster as one run sees it: all writes have one version, and keep to some times.
struct Pinned {
    computer: Arc<Computer>,
    query: Arc<Query>,
    version: Version,
    kept: Range<i64>,
    unless_deleted_after: Option<MetaIndex>,
}

impl Pinned {
    fn client(&self) -> &dyn Source {
        &self.computer.client
    }

    async fn store(
        &self,
        database: &str,
        policy: &str,
        level: Level,
        batch: &Batch,
    ) -> Result<(), Error> {
        // A read at quorum has brought the map up to date, so the map has every deletion that the read has seen.
        if let Some(index) =
            self.unless_deleted_after.filter(|index| *index < self.client().map().index)
            && self.computer.deleted(&self.query).await?.iter().any(|(at, _)| *at > index)
        {
            return Err(Error::Interrupted);
        }
        let mut inside = Batch::new();
        let has_others = batch.rows_iter().any(|(.., time)| !self.kept.contains(&time));
        if has_others {
            batch
                .points()
                .filter(|point| self.kept.contains(&point.time()))
                .for_each(|point| inside.push(&point));
        }
        let (client, retention_policy) = (&self.computer.client, Some(policy.to_owned()));
        let options = WriteOptions {
            consistency: level,
            retention_policy,
            version: Some(self.version),
            ..client.options().clone()
        };
        match client.write(database, if has_others { &inside } else { batch }, &options).await {
            // A deletion is newer than this run. The next attempt is another run, with another version.
            Err(error) if error.failed.iter().all(|failed| failed.code == Code::Deleted) => {
                Err(Error::Interrupted)
            }
            written => Ok(written.map(drop)?),
        }
    }
}

impl Source for Pinned {
    fn map(&self) -> Arc<ClusterMap> {
        self.client().map()
    }

    fn confirm(&self, level: Level) -> BoxFuture<'_, Result<(), Error>> {
        self.client().confirm(level)
    }

    fn rows(&self, query: quorate_client::Query) -> Items<(Bytes, Rows)> {
        self.client().rows(query)
    }

    fn windows(&self, query: quorate_client::Query, grid: Grid) -> Items<SeriesWindows> {
        self.client().windows(query, grid)
    }

    fn list(&self, query: quorate_client::Query, listed: Listed) -> Items<Bytes> {
        self.client().list(query, listed)
    }

    fn within(
        &self,
        query: &quorate_client::Query,
        bytes: usize,
    ) -> Option<(Arc<dyn Source>, usize)> {
        self.client().within(query, bytes)
    }

    fn write<'a>(
        &'a self,
        database: &'a str,
        policy: &'a str,
        level: Level,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.store(database, policy, level, batch))
    }
}
