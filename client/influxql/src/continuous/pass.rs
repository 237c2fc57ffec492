//! Executes the runs of continuous queries at quorum, and writes the results that the write rule in
//! `rule` allows. A *run* is one execution of a query over a time range. A *pass* is the runs that
//! together compute some windows.
//!
//! Invariants:
//!
//! - A run writes only the results of its own time range, whatever its purpose.
//! - The version of a result follows the cluster's versions, and carries a mark that identifies its
//!   query. It is ahead of the cluster's versions only as far as is needed to win over a replaced
//!   value or a deletion.
//! - A run takes each version while its gateway holds the turn (the lease on continuous queries),
//!   and after the reads that the version depends on. A gateway that was paused therefore cannot
//!   overwrite the results of its successor.
//! - A query with an owner checks the owner's rights before it reads. It checks them again before
//!   it writes, against the cluster map that its reads have confirmed.

mod cache;
mod gathered;
mod probe;
mod running;

use std::{
    collections::{BTreeMap, HashSet},
    ops::Range,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{
    Batch, Client, Point,
    admin::{ClusterMap, Definitions},
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    boxed,
    definition::{self, History, Tally},
    deletion::Deletions,
    hash::series_hash,
    hlc::MAX_CLOCK_SKEW_NS,
    id::{MetaIndex, Version},
};

use self::running::ContinuousRunSource;
pub(super) use self::{cache::ReadThroughCache, probe::TimestampProbe};
use super::{
    FORECAST_REASON, Finding, MARK_BITS, Purpose, Query, Relations, find, history, is_ahead,
    losses::{DeletionsByDatabase, MAX_FLOORS, PresentTimes, RunScope, WindowLosses},
    mode::ComputeMode,
    signed,
    stored::{ResultCell, ResultCells},
    stride::{BackfillAction, ProbeResult, Step, Stride},
};
use crate::{
    Context, Engine, Held, Run, Statement, WriteCounter, error::Error, schedule::LookBackCut,
    source::Source,
};

/// The maximum number of failed measurements that an outcome names.
const MAX_NAMED_FAILURES: usize = 16;
/// How long a node may take to list the users.
const USER_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a state of the cluster map: how often the client had reloaded the map, and the map's
/// index.
type AsOf = (u64, MetaIndex);

/// The cluster's times, in ns since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// The median of the nodes' clocks. It decides when runs are due.
    pub now: i64,
    /// The trusted time, which decides when points expire.
    pub trusted: i64,
}

/// The client, engine, clock and caches that all continuous queries of a gateway share.
pub struct Computer {
    client: Client,
    engine: Engine,
    clock: Box<dyn Fn() -> Option<Times> + Send + Sync>,
    /// The cached deletions of each database, with the state of the map for which they were
    /// fetched.
    deletions: Mutex<BTreeMap<String, (AsOf, Arc<Deletions>)>>,
    /// The cached users. They are fetched when a query with an owner first runs.
    users: tokio::sync::Mutex<Definitions>,
    pub(super) mode: ComputeMode,
}

impl Computer {
    /// Creates the shared state. `clock` returns the cluster's times, or `None` once writing must
    /// stop. The caller keeps the client's lower bound for versions up to date.
    pub fn new(
        client: Client,
        engine: Engine,
        clock: impl Fn() -> Option<Times> + Send + Sync + 'static,
    ) -> Self {
        Self {
            client,
            engine,
            clock: Box::new(clock),
            deletions: Mutex::default(),
            users: tokio::sync::Mutex::default(),
            mode: ComputeMode::Gateway,
        }
    }

    fn version_at(&self, now: i64) -> Version {
        self.client.version_at(now.max(0).unsigned_abs())
    }

    fn times(&self) -> Result<Times, Error> {
        (self.clock)().ok_or(Error::Interrupted)
    }

    /// Fails if the owner of a query lacks a right that the query needs, as of `map` or a later
    /// map.
    async fn check_owner(&self, query: &Query, map: &ClusterMap) -> Result<(), Error> {
        let Some((owner, needs)) = &query.owner else { return Ok(()) };
        let admin = self.client.admin();
        let mut users = self.users.lock().await;
        if (users.map_reloads, users.index) < (admin.map_reloads(), map.index) {
            // Take the cached users out first, so that a failed update leaves nothing that looks
            // current.
            let mut newer = std::mem::take(&mut *users);
            Box::pin(admin.update_definitions(&mut newer, USER_LIST_TIMEOUT)).await?;
            *users = newer;
        }
        owner.check(needs, &users, map)
    }

    /// Returns the deletions of the databases that the query reads and writes, as of `map` or
    /// later.
    async fn deletions(
        &self,
        query: &Query,
        map: &ClusterMap,
    ) -> Result<DeletionsByDatabase, Error> {
        let mut all = DeletionsByDatabase::new();
        let as_of = (self.client.admin().map_reloads(), map.index);
        for (name, _) in query.sources().chain([&query.target]) {
            let Some(database) = map.database_named(name) else { continue };
            let known = self.deletions.locked().get(name).cloned();
            let set = match known.filter(|(_, set)| set.database() == database.id) {
                Some((cached, set)) if cached >= as_of => set,
                known => {
                    // Discard the cached set after a reload, because the map may be that of a
                    // recovered cluster, which has other records.
                    let known = known.filter(|(cached, _)| cached.0 == as_of.0).map(|(_, set)| set);
                    let set = Box::pin(self.client.admin().deletion_set(database, known)).await?;
                    let mut cache = self.deletions.locked();
                    cache.insert(name.clone(), (as_of, Arc::clone(&set)));
                    if cache.len() > map.databases.len() {
                        cache.retain(|name, _| map.database_named(name).is_some());
                    }
                    set
                }
            };
            all.insert(name.clone(), set);
        }
        Ok(all)
    }
}

/// The outcome of one or more runs.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Counts what happened to the results that were compared with the target.
    pub tally: Tally,
    /// An error message for each measurement that has failed. The empty name stands for failures
    /// that are not listed under a measurement.
    pub failures: BTreeMap<String, String>,
}

/// Computes the windows of one query.
pub struct Executor {
    /// The query.
    pub query: Query,
    computer: Arc<Computer>,
    history: Mutex<History>,
    relations: Mutex<Relations>,
    /// The first version that this executor has taken for its writes.
    first_version: OnceLock<Version>,
    /// The latest version that this executor has taken.
    version: Mutex<Version>,
    /// Until this time, a result that another gateway wrote may have a version ahead of the clocks.
    skew_risk_until: i64,
    /// When the query was created or restored.
    defined: i64,
    /// The time from which the query has continued under the current lease.
    resumed: i64,
}

impl Executor {
    /// Creates an executor that continues from a stored history, at the time `resumed`. No other
    /// gateway has written a result after `written_until`.
    #[must_use]
    pub fn new(
        computer: Arc<Computer>,
        (query, definition): (Query, &definition::ContinuousQuery),
        history: Option<History>,
        (resumed, written_until): (i64, i64),
    ) -> Arc<Self> {
        let mut history = history.unwrap_or_else(|| {
            // A backup from 0.1.3 has no history. Its restore shows in a due time that lies well
            // before the query's definition.
            let mut history = History::default();
            if query.target.0 != query.database
                && is_ahead(signed(definition.at_ns), definition.due)
            {
                let backup = query.schedule.times(definition.due).start;
                history
                    .add_restore(Version(backup.max(0).unsigned_abs()), Version(definition.at_ns));
            }
            history
        });

        if let Ok(times) = computer.times() {
            query.observe(
                &mut history,
                &computer.client.map(),
                times,
                written_until.min(times.now),
            );
        }

        Arc::new(Self {
            query,
            computer,
            history: Mutex::new(history),
            relations: Mutex::default(),
            first_version: OnceLock::new(),
            version: Mutex::default(),
            defined: signed(definition.at_ns),
            resumed,
            skew_risk_until: written_until.saturating_add(signed(MAX_CLOCK_SKEW_NS)),
        })
    }

    /// Sets the query's dependencies on the other queries.
    pub fn relate(&self, relations: Relations) {
        *self.relations.locked() = relations;
    }

    /// Whether the query's windows can be computed twice.
    pub fn is_repeatable(&self) -> bool {
        self.relations.locked().unrepeatable.is_none()
    }

    /// Whether computing a window again gives results for the same series, fields and times,
    /// whatever has been written meanwhile.
    fn has_stable_rows(&self) -> bool {
        let relations = self.relations.locked();
        relations.unrepeatable.is_none_or(|why| why == FORECAST_REASON && !relations.reads_itself)
    }

    /// Whether the query reads the results of a continuous query.
    pub fn is_fed(&self) -> bool {
        !self.relations.locked().upstream.is_empty()
    }

    /// Updates the query's history with the losses that `map` shows, and returns a copy.
    pub fn history(&self, map: &ClusterMap) -> History {
        let mut history = self.history.locked();
        if let Ok(times) = self.computer.times() {
            self.query.observe(&mut history, map, times, times.now);
        }
        history.clone()
    }

    /// Executes one scheduled run, and writes those of its results that lie in `kept`.
    ///
    /// # Errors
    /// The run has failed as a whole. It may have written some results.
    ///
    /// # Cancel safety
    /// If the call is cancelled, some of the results may be written. It is safe to compute them
    /// again.
    #[boxed]
    pub async fn run(
        self: &Arc<Self>,
        purpose: Purpose,
        run: Run,
        kept: Range<i64>,
    ) -> Result<Outcome, Error> {
        let newest = self.query.schedule.open_before(run.due)..kept.end.min(run.times.end);
        let outcome = self.pass(ComputePass::new(self, purpose, kept), &[run], &[]).await?;
        let now = self.computer.times()?.now;
        if outcome.tally.incomplete == 0 && !is_ahead(now, newest.end) {
            history::mark_reached(&mut self.history.locked(), &newest, now);
        }
        Ok(outcome)
    }

    /// Computes these windows as the runs before `due` would, for one measurement of the source or
    /// for all.
    ///
    /// # Errors
    /// As [`Self::run`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, some of the results may be written. It is safe to compute them
    /// again.
    #[boxed]
    pub async fn repeat(
        self: &Arc<Self>,
        purpose: Purpose,
        (windows, due): (Range<i64>, i64),
        only: Option<&str>,
    ) -> Result<Outcome, Error> {
        let step = Step::of(&self.query.schedule, windows, due.saturating_sub(1));
        self.compute(purpose, step, only).await
    }

    /// Chooses the first step of a backfill of these times, as the runs before `due` would compute
    /// them. It writes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn next_step(&self, stride: &mut Stride, (times, due): (Range<i64>, i64)) -> Step {
        let schedule = &self.query.schedule;
        loop {
            match stride.next(schedule, times.clone(), due.saturating_sub(1)) {
                BackfillAction::Step(step) if self.has_stable_rows() => {
                    return stride.gather(schedule, step, times.end, due.saturating_sub(1));
                }
                BackfillAction::Step(step) => return step,
                // Treat a failed probe like one that found too many points. If the failure
                // persists, the steps get short, and then report it themselves.
                BackfillAction::Probe(times) => {
                    let found = self.probe(&times, due).await.ok();
                    stride.learn(schedule, times.end, found);
                }
            }
        }
    }

    /// Lists the points that the runs within `times` would read. Fails if there are too many.
    async fn probe(&self, times: &Range<i64>, now: i64) -> Result<ProbeResult, Error> {
        let client = &self.computer.client;
        self.computer.check_owner(&self.query, &client.map()).await?;
        let Query { schedule, lineage, .. } = &self.query;
        let probe = TimestampProbe::new(Arc::new(client.clone()));
        let statement = schedule.widest_statement(times)?;
        self.execute(Arc::new(probe.clone()), &statement, now).await?;
        let floors = self.floors(Purpose::Again, times).await?.len();
        Ok(ProbeResult {
            values: probe.into_values(),
            tests_fields: lineage.tests_fields(&client.map()),
            has_losses: floors == MAX_FLOORS
                || (floors > 0 && schedule.lookback_cut() == Some(LookBackCut::BeforeRun)),
        })
    }

    /// Like [`Self::repeat`], for a step of a backfill.
    #[doc(hidden)]
    #[boxed]
    pub async fn compute(
        self: &Arc<Self>,
        purpose: Purpose,
        step: Step,
        only: Option<&str>,
    ) -> Result<Outcome, Error> {
        let Step { windows, runs, substeps } = step;
        self.pass(
            ComputePass {
                only: only.map(str::to_owned),
                ..ComputePass::new(self, purpose, windows)
            },
            &runs,
            &substeps,
        )
        .await
    }

    /// Counts what [`Purpose::Overwrite`] would do, and writes nothing.
    #[boxed]
    pub(super) async fn preview(self: &Arc<Self>, step: Step) -> Result<Outcome, Error> {
        let Step { windows, runs, substeps } = step;
        self.pass(
            ComputePass { writes: false, ..ComputePass::new(self, Purpose::Overwrite, windows) },
            &runs,
            &substeps,
        )
        .await
    }

    /// Takes the findings of the steps that were previewed for an audit.
    pub(super) fn take_findings(&self) -> Vec<Finding> {
        let ComputeMode::Audit { findings, .. } = &self.computer.mode else { return Vec::new() };
        std::mem::take(&mut *findings.locked())
    }

    /// Executes `runs` one by one, and then `substeps` with shared reads and writes.
    async fn pass(
        self: &Arc<Self>,
        mut pass: ComputePass,
        runs: &[Run],
        substeps: &[Step],
    ) -> Result<Outcome, Error> {
        let Computer { client, engine, .. } = &*self.computer;

        // Leave out the results that the target's policy would treat as expired.
        let duration =
            find(&client.map(), &self.query.target).map_or(0, |(_, policy)| policy.duration);
        if duration > 0 {
            pass.kept.start = pass
                .kept
                .start
                .max(self.computer.times()?.trusted.saturating_sub_unsigned(duration));
        }

        if pass.kept.is_empty() || (runs.is_empty() && substeps.is_empty()) {
            return Ok(Outcome::default());
        }

        let schedule = &self.query.schedule;
        let floors = self.floors(pass.purpose, &pass.kept).await?;

        // If a result may be computed twice, remember each decided result, so that only the first
        // computation counts.
        if runs.windows(2).any(|two| schedule.written_by(&two[0]).end > two[1].times.start)
            || self.query.lineage.may_collide()
            || !floors.is_empty()
            || !substeps.is_empty()
        {
            pass.checked_results =
                Some(Mutex::new((HashSet::new(), engine.governor().budget().hold())));
        }

        let pass = Arc::new(pass);
        for (run, floor, statement) in self.statements(runs, &floors) {
            let source = ContinuousRunSource::begin(&pass, run, floor).await?;
            self.execute(Arc::new(source), &statement, schedule.now_for_run(run)).await?;
        }
        Box::pin(gathered::run(&pass, substeps, !floors.is_empty())).await?;

        Ok(pass.outcome.locked().clone())
    }

    /// Returns the statements of these runs, each with the floor of its look-back. If two
    /// statements give the same result cell, the first one wins. So later runs come first, and
    /// within a run the shortest look-back comes first.
    fn statements<'a>(
        &'a self,
        runs: &'a [Run],
        floors: &'a [i64],
    ) -> Box<dyn Iterator<Item = (&'a Run, Option<i64>, Statement)> + Send + 'a> {
        let schedule = &self.query.schedule;
        Box::new(runs.iter().rev().flat_map(move |run| {
            let cut = move |floor: &i64| {
                Some((run, Some(*floor), schedule.statement_with_floor(&run.times, *floor)?))
            };
            floors.iter().filter_map(cut).chain([(run, None, schedule.statement(&run.times))])
        }))
    }

    /// Returns the *floors* of these windows: the times at which their runs first try cutting the
    /// look-back of `fill(previous, 30d)`. That way, a result depends only on the losses since the
    /// value that it repeats.
    async fn floors(&self, purpose: Purpose, windows: &Range<i64>) -> Result<Vec<i64>, Error> {
        let Self { query, computer, .. } = self;
        if query.schedule.lookback_cut().is_none()
            || purpose == Purpose::Overwrite
            || !self.is_repeatable()
            || query.lineage.may_collide()
        {
            return Ok(Vec::new());
        }
        let map = computer.client.map();
        let recorded = computer.deletions(query, &map).await?;
        let history = self.history(&map);
        let scope = RunScope {
            purpose,
            ignores_drops: false,
            times: windows.clone(),
            begun: map.index,
            present: self.present(computer.times()?.now),
        };
        let losses = WindowLosses::of(query, &history, &map, &recorded, scope);
        Ok(losses.ok_or(Error::Interrupted)?.floors())
    }

    /// Runs a statement to its end on `source`, which receives the results as writes.
    async fn execute(
        &self,
        source: Arc<dyn Source>,
        statement: &Statement,
        now: i64,
    ) -> Result<(), Error> {
        let database = Some(self.query.target.0.clone());
        let allows_collisions = !self.query.is_strict;
        let context = Context { database, now, allows_collisions, ..Context::default() };
        // Run without tracking partial writes, because the write rule decides which rows are
        // written and makes it safe to repeat a run.
        let answer = self.computer.engine.through(source).run_plainly(
            statement,
            &context,
            WriteCounter::default(),
        );
        answer.try_for_each(|_| std::future::ready(Ok(()))).await
    }

    const fn present(&self, now: i64) -> PresentTimes {
        PresentTimes { now, resumed: self.resumed, defined: self.defined }
    }

    /// Takes a new version with the query's mark. It is above `other`, above the versions in the
    /// history, and above the executor's previous version.
    fn version_above(&self, other: Version) -> Result<Version, Error> {
        let Version(now) = self.computer.version_at(self.computer.times()?.now);
        let other = {
            let mut history = self.history.locked();
            history::limit_versions(&mut history, Version(now));
            other.max(history.latest_version())
        };
        let mut last = self.version.locked();
        // Ignore the last version if no node would accept it. It was taken while the cluster's
        // clock was ahead.
        let own = Some(*last).filter(|last| last.0 <= now.saturating_add(MAX_CLOCK_SKEW_NS));
        let above = other.max(own.unwrap_or_default()).0.saturating_add(1);
        *last = self.query.version_from(above.max(now.saturating_sub(1 << MARK_BITS)));
        self.first_version.get_or_init(|| *last);
        Ok(*last)
    }
}

/// The runs that compute some windows for one purpose. Their results outside the time range `kept`
/// are discarded.
struct ComputePass {
    executor: Arc<Executor>,
    purpose: Purpose,
    kept: Range<i64>,
    /// If set, only this measurement of the source is computed.
    only: Option<String>,
    /// False for a preview, which only counts what it would write.
    writes: bool,
    /// Hashes of the results that were already checked against the write rule. It is set only if a
    /// result may be computed twice.
    checked_results: Option<Mutex<(HashSet<u64>, Held)>>,
    outcome: Mutex<Outcome>,
}

impl ComputePass {
    fn new(executor: &Arc<Executor>, purpose: Purpose, kept: Range<i64>) -> Self {
        let executor = Arc::clone(executor);
        Self {
            executor,
            purpose,
            kept,
            only: None,
            writes: true,
            checked_results: None,
            outcome: Mutex::default(),
        }
    }

    /// Records a failure in the outcome. Only the first message for each measurement is kept.
    fn fail(&self, measurement: Option<&[u8]>, why: &dyn std::fmt::Display) {
        let failures = &mut self.outcome.locked().failures;
        let name = measurement.map(String::from_utf8_lossy).unwrap_or_default();
        let text = if name.is_empty() {
            format!("{why:#}")
        } else {
            format!("measurement {name:?}: {why:#}")
        };
        let name =
            if failures.len() < MAX_NAMED_FAILURES { name.into_owned() } else { String::new() };
        failures.entry(name).or_insert(text);
    }

    /// Records the failure of a result in this measurement of the target.
    fn fail_result(&self, measurement: &[u8], why: &dyn std::fmt::Display) {
        self.fail(self.executor.query.measurement.is_none().then_some(measurement), why);
    }

    /// Returns the times within `windows` at which a run may write. If a subquery's windows
    /// straddle the outer ones, the run also gets a row before its own times, computed from only
    /// some of that window's points. That row is excluded.
    fn writable_times(&self, run: &Run, windows: &Range<i64>) -> Range<i64> {
        let own = self.executor.query.schedule.written_by(run);
        own.start.max(windows.start)..own.end.min(windows.end)
    }

    /// Returns the results of a run's batch that still have to be checked against the write rule,
    /// by series. Results that are not selected, or that the run may not write within `windows`,
    /// are left out.
    fn unchecked_results(
        &self,
        batch: &Batch,
        run: &Run,
        windows: &Range<i64>,
    ) -> Result<BTreeMap<Bytes, ResultCells>, Error> {
        let writable = self.writable_times(run, windows);
        let filter = self.executor.computer.mode.filter();
        let is_wanted = |point: &Point| {
            writable.contains(&point.time())
                && filter.is_none_or(|filter| filter.has_series(point.key()))
        };

        let mut all = BTreeMap::<Bytes, ResultCells>::new();
        for point in batch.points().filter(is_wanted) {
            let cells = point
                .fields()
                .iter()
                .filter(|(name, _)| filter.is_none_or(|filter| filter.has_field(name)))
                .map(|(name, value)| {
                    ((point.time(), name.clone()), ResultCell::new(value.clone()))
                });
            all.entry(point.key().clone()).or_default().extend(cells);
        }
        all.retain(|_, cells| !cells.is_empty());

        if let Some(checked_results) = &self.checked_results {
            let (known, held) = &mut *checked_results.locked();
            let count = known.len() + all.values().map(ResultCells::len).sum::<usize>();
            held.set(3 * size_of::<u64>() * count)?;
            all.retain(|key, cells| {
                cells.retain(|(time, field), _| {
                    known.insert(series_hash(&[key, &time.to_le_bytes()[..], field].concat()))
                });
                !cells.is_empty()
            });
        }

        Ok(all)
    }
}
