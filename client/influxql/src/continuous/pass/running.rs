//! Connects one run (execution) of a continuous query to the cluster, as the `Source` of the query
//! engine. Reads go straight to the cluster. Each batch of results is first checked against the
//! *write rule* in `rule`, which decides whether a result may replace a stored value.
//!
//! Invariant: a batch of results is checked with a cluster map that is at least as new as the maps
//! of the run's reads. So the check knows of every loss of source points, such as a deletion, that
//! has affected the results.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_client::{
    Batch, Client, Level, WriteOptions,
    error::{Code, RowId},
    write::TypeConflict,
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    batch::MeasurementBuilder, hlc::MAX_CLOCK_SKEW_NS, id::Version, map::ClusterMap,
    point::key::SeriesName, select::Listed,
};

use super::{ComputePass, Executor};
use crate::{
    Run,
    continuous::{
        Purpose,
        losses::{RunScope, WindowLosses},
        mode::ComputeMode,
        signed,
        stored::{ResultCells, ResultsToWrite, TargetComparison},
    },
    error::Error,
    into::filter_times,
    source::{self, Items, Source, forward},
};

/// The memory needed to compare results with the stored values, as a multiple of the size of the
/// results' batch.
pub(super) const COMPARISON_MEMORY_FACTOR: usize = 12;

/// Results of a continuous query that still have to be checked against the stored values before
/// they are written.
pub(super) enum UncheckedResults<'a> {
    Batch(&'a Batch),
    /// The results of several runs, by series key. If several runs computed the same field and
    /// time, only the result that counts is included. Their memory is already charged to the
    /// query's budget.
    Gathered(BTreeMap<Bytes, ResultCells>),
}

/// The `Source` for one run of a continuous query. It forwards reads to the cluster. It writes a
/// result only if the result may replace the value that is stored for the same series, field and
/// time.
#[derive(Clone)]
pub(super) struct ContinuousRunSource {
    pub(super) pass: Arc<ComputePass>,
    pub(super) run: Run,
    /// The cluster map when the run began.
    pub(super) first_map: Arc<ClusterMap>,
    /// The write version that the run took when it began.
    pub(super) version: Version,
    /// The time before which the run reads no points, if its look-back for `fill(previous, 30d)`
    /// was shortened.
    pub(super) floor: Option<i64>,
}

impl ContinuousRunSource {
    /// Begins a run, before it reads anything. Checks the rights of the user that owns the query,
    /// records the current map index, and chooses the version for the run's writes.
    pub(super) async fn begin(
        pass: &Arc<ComputePass>,
        run: &Run,
        floor: Option<i64>,
    ) -> Result<Self, Error> {
        let Executor { query, computer, .. } = &*pass.executor;
        let map = computer.client.map();
        computer.check_owner(query, &map).await?;
        let recorded = computer.deletions(query, &map).await?;
        let deleted = recorded.get(&query.target.0).map(|set| set.version());
        let version = pass.executor.version_above(deleted.unwrap_or_default())?;
        Ok(Self { pass: Arc::clone(pass), run: run.clone(), first_map: map, version, floor })
    }

    fn client(&self) -> &Client {
        &self.pass.executor.computer.client
    }

    /// The windows whose source has lost a shard group since the run began. The run may have read
    /// only a part of that group.
    ///
    /// # Errors
    /// If windows depend on each other. The run is then repeated, because a look-back can lead from
    /// the oldest group to the newest window, which must still get its result.
    fn spoilt_windows(&self, map: &ClusterMap) -> Result<Vec<Range<i64>>, Error> {
        let ComputePass { executor, kept, .. } = &*self.pass;
        let schedule = &executor.query.schedule;
        let lost = executor.query.sources().flat_map(|(database, policy)| {
            source::lost_groups(&self.first_map, map, database, Some(policy))
        });

        let mut spoilt: Vec<_> = lost.map(|times| schedule.affected(times)).collect();
        spoilt.retain(|windows| windows.start < kept.end && kept.start < windows.end);
        if !spoilt.is_empty() && !schedule.has_independent_windows() {
            return Err(Error::Interrupted);
        }
        Ok(spoilt)
    }

    /// Checks results against the write rule, and writes those that it allows.
    pub(super) async fn store(
        &self,
        level: Level,
        results: UncheckedResults<'_>,
    ) -> Result<(), Error> {
        let ComputePass { executor, purpose, kept, only, .. } = &*self.pass;
        let Executor { query, computer, .. } = &**executor;

        // The run's quorum reads have brought the client's map up to date. So the map has every
        // deletion or other loss of points that has affected those reads.
        let map = self.client().map();
        computer.check_owner(query, &map).await?;
        let recorded = computer.deletions(query, &map).await?;
        let history = executor.history(&map);

        let ignores_drops =
            *purpose == Purpose::Retry && (only.is_some() || query.measurement.is_some());
        let now = computer.times()?.now;
        // An audit also judges the old results of the adjacent windows.
        let is_wide = computer.mode.is_audit() && query.may_have_old_results();
        let scope = RunScope {
            purpose: *purpose,
            ignores_drops,
            times: if is_wide { query.with_adjacent_windows(kept) } else { kept.clone() },
            begun: self.first_map.index,
            present: executor.present(now),
        };
        let losses = WindowLosses::of(query, &history, &map, &recorded, scope);
        let losses = losses.ok_or(Error::Interrupted)?.above(self.floor);

        // A window may outlast its first points, so even an open one is overwritten unchecked only
        // while the source still has its beginning.
        let purpose = match *purpose {
            Purpose::Punctual(open) => Purpose::Punctual(open.max(query.first_stored_window(&map))),
            other => other,
        };

        // Even an on-time run must read the stored values in three cases. An earlier result may
        // have a version ahead of the clocks, and would win over this write. Or the query was
        // restored, and a stored result may hold points that the source lacks. Or a window may have
        // a result on an old boundary.
        let present = computer.version_at(now);
        let may_lose = now < executor.skew_risk_until || signed(present.0) > now;
        let must_compare = (may_lose && query.schedule.overlaps_earlier_runs())
            || (kept.start < executor.defined && history.restores().next().is_some())
            || query.may_have_old_results();

        let spoilt = self.spoilt_windows(&map)?;
        let is_whole = |time: i64| !spoilt.iter().any(|windows| windows.contains(&time));

        // Fast path: an on-time run with a complete source writes without reading the target.
        if let UncheckedResults::Batch(batch) = results
            && matches!(purpose, Purpose::Punctual(open) if !must_compare && !losses.concern_source(open))
        {
            let writable = self.pass.writable_times(&self.run, kept);
            let is_kept = |time: i64| writable.contains(&time) && is_whole(time);
            if batch.rows_iter().all(|(.., time)| is_kept(time)) {
                return self.send(level, batch, self.version).await.map(drop);
            }
            let inside = filter_times(batch, is_kept);
            return self.send(level, &inside, self.version).await.map(drop);
        }

        let budget = computer.engine.governor().budget();
        let (_held, mut all) = match results {
            UncheckedResults::Batch(batch) => (
                budget.reserve(COMPARISON_MEMORY_FACTOR * batch.approximate_bytes()).await?,
                self.pass.unchecked_results(batch, &self.run, kept)?,
            ),
            UncheckedResults::Gathered(all) => (budget.hold(), all),
        };
        all.retain(|_, cells| {
            cells.retain(|(time, _), _| is_whole(*time));
            !cells.is_empty()
        });

        let reads_itself = executor.relations.locked().reads_itself;
        // Estimate the lowest version that an earlier execution of this run can have used. Versions
        // advance no faster than the clock, so subtract the time since the run was due.
        let lowest = Version(present.0.saturating_sub(now.abs_diff(self.run.due)));
        // While this gateway holds the lease for continuous queries, it executes runs in order. So
        // a forecast that it has written since it took the lease cannot come from a later run than
        // this one.
        let own = executor.first_version.get().filter(|_| query.schedule.has_forecasts());
        let executed = lowest..own.copied().unwrap_or(Version(u64::MAX));

        let comparison = TargetComparison {
            client: self.client(),
            query,
            losses: &losses,
            purpose,
            history: &history,
            executed: (purpose == Purpose::Resumed).then_some(executed),
            open: query.schedule.window(now).start,
            pending: query.schedule.pending_after(self.run.due),
            begun: self.version,
            latest: Version(present.0.saturating_add(MAX_CLOCK_SKEW_NS)),
            is_repeatable: executor.has_stable_rows(),
            reads_itself,
            mode: &computer.mode,
        };

        let mut all: Vec<_> = all
            .into_iter()
            .map(|(key, cells)| (key.clone(), SeriesName::parse(&key), cells))
            .collect();
        all.sort_by(|one, other| one.1.measurement.cmp(&other.1.measurement));

        let mut selected = ResultsToWrite::default();
        let is_read = comparison.read_together(&map, &mut all).await?;
        for series in all.chunk_by_mut(|one, other| one.1.measurement == other.1.measurement) {
            comparison.select(series, is_read, &mut selected).await?;
            if std::mem::take(&mut selected.is_blocked) {
                let why = "a stored result was written while the clocks were ahead, and cannot be \
                           replaced until the clocks reach the time of that write";
                self.pass.fail_result(&series[0].1.measurement, &why);
            }
        }

        if let ComputeMode::Audit { findings, .. } = &computer.mode {
            findings.locked().append(&mut selected.findings);
        }

        // The highest version wins, so the write needs a version above every value that it
        // replaces.
        let version = match selected.replaced {
            replaced if replaced >= self.version => executor.version_above(replaced)?,
            _ => self.version,
        };
        let refused = self.send(level, &selected.batch, version).await?;
        self.pass.outcome.locked().tally += selected.tally(&refused);
        Ok(())
    }

    /// Writes results, and returns the rows that the cluster has refused for good.
    async fn send(
        &self,
        consistency: Level,
        batch: &Batch,
        version: Version,
    ) -> Result<Vec<RowId>, Error> {
        if batch.is_empty() || !self.pass.writes {
            return Ok(Vec::new());
        }

        let (database, policy) = &self.pass.executor.query.target;
        let map = self.client().map();
        let policy = source::policy(source::database(&map, Some(database))?, Some(policy))?;
        let retention_policy = Some(policy.name.clone());
        let version = Some(version);
        let options = WriteOptions {
            consistency,
            retention_policy,
            version,
            ..self.client().options().clone()
        };

        let Err(error) = self.client().write(database, batch, &options).await else {
            return Ok(Vec::new());
        };

        // A deletion has a higher version than this run's writes. Give up, because the next attempt
        // is a new run with a new version.
        if error.failed.iter().any(|failed| failed.code == Code::Deleted) {
            return Err(Error::Interrupted);
        }
        if error.retryable() || error.blocked().is_some() {
            return Err(error.into());
        }

        for failed in &error.failed {
            let mut measurements: Vec<_> =
                failed.rows.iter().map(|row| row.measurement as usize).collect();
            measurements.dedup();
            for measurement in
                measurements.into_iter().filter_map(|at| batch.measurements().get(at))
            {
                let conflict = match failed.code {
                    Code::TypeConflict => self.explain_conflict(measurement).await,
                    _ => None,
                };
                let detail = conflict.unwrap_or_else(|| format!("{:#}", failed.explanation()));
                self.pass
                    .fail_result(measurement.name(), &format_args!("{}: {detail}", failed.code));
            }
        }

        Ok(error.rows().collect())
    }

    /// Describes the first field of some results that the target has with another type, and says
    /// what to do.
    async fn explain_conflict(&self, results: &MeasurementBuilder) -> Option<String> {
        let (database, policy) = &self.pass.executor.query.target;
        let map = self.client().map();
        let mut columns = results.columns().iter().filter(|column| !column.is_empty());
        let (field, conflict) = columns.find_map(|column| {
            let field = column.name();
            let given = column.kind();
            let conflict =
                TypeConflict::find(&map, database, Some(policy), results.name(), field, given)?;
            Some((field, conflict))
        })?;

        let read = quorate_client::Query {
            policy: Some(policy.clone()),
            measurement: Some(Bytes::copy_from_slice(results.name())),
            fields: vec![field.clone()],
            limit: Some(1),
            ..quorate_client::Query::all(database)
        };
        // Only a read that has succeeded shows that the field is empty.
        let has_values = match self.client().query(read).await {
            Ok(mut rows) => rows.next().await.is_some(),
            Err(_) => true,
        };
        Some(format!("{}; {}", conflict.describe(), conflict.advice_for_query(has_values)))
    }
}

impl Source for ContinuousRunSource {
    forward!(|running| running.client() => map, confirm, read, list, within, listing_after);

    fn write<'a>(
        &'a self,
        _: &'a str,
        _: &'a str,
        level: Level,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.store(level, UncheckedResults::Batch(batch)))
    }

    fn look_back_floor(&self) -> Option<i64> {
        self.pass.executor.query.schedule.floor_for_engine(self.floor?)
    }

    fn copies(&self, measurement: &[u8]) -> bool {
        let ComputePass { executor, only, .. } = &*self.pass;
        // A backfill may be limited to some target measurements. With `INTO :MEASUREMENT`, skip the
        // other source measurements, so that an error in one of them does not fail the backfill.
        let filter =
            executor.computer.mode.filter().filter(|_| executor.query.measurement.is_none());
        // A measurement that is computed alone could replace the rows of another one unnoticed.
        let needs_all = executor.query.is_strict && executor.query.merges_measurements();
        let only = only.as_ref().filter(|_| !needs_all);
        filter.is_none_or(|filter| filter.has_measurement(measurement))
            && only.is_none_or(|only| *only == String::from_utf8_lossy(measurement))
    }

    fn skip_failed(&self, measurement: &[u8], error: Error) -> Result<(), Error> {
        self.pass.fail(Some(measurement), &error);
        Ok(())
    }
}
