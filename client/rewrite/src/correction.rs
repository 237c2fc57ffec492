//! Computes the results that `matching` has planned again, after their points have changed. It also
//! restores them for an undo.
//!
//! Invariants: the old and the new results are durable in the run's files before they are written.
//! A correction depends only on its plan and on the cluster, so repeating it is harmless.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
};

use futures_util::future::try_join_all;
use quorate_client::{Bytes, WriteOptions, admin::ClusterMap};
use quorate_influxql::continuous::{PRUNED_TAG, Place, Query};
use quorate_protocol::{id::Version, point::Value, schema::FieldType};

use super::{
    Advice, Error, Mend, Result,
    compare::{ResultComparison, ResultFilter, ResultPair, WindowResults},
    convert::{convert, is_close},
    followers::ClusterQuery,
    impact::WindowsBySeries,
    journal::ResultValues,
    kept::{Conversion, KeptByReason, KeptResultReason, QueryReport},
    matching::{KeptUpstreamResults, LATE_POINT_RANGE, QueryPlan, RunDirection, open_from},
    points::{PointSet, SeriesField, TimedValue, measurement_name, parse},
    side::StorageLocation,
    state::{ResultPiece, RewriteStage},
    transfer::WRITE_RETRY_LIMIT,
    windows::WindowSet,
};

/// The windows that an undo has restored from the files, by the id of their query.
pub(super) type RestoredWindows = BTreeMap<u64, WindowSet>;

impl ResultValues {
    /// Adds one result. The results of a track must come in the order of their times.
    pub(super) fn add(
        &mut self,
        track: &SeriesField,
        time: i64,
        old: Option<Value>,
        new: Option<Value>,
    ) {
        for (points, value) in [(&mut self.old, old), (&mut self.new, new)] {
            if let Some(value) = value {
                points.add(track.clone(), vec![TimedValue { time, value }]);
            }
        }
    }

    /// The old results that have no new value.
    pub(super) fn removed(&self) -> PointSet {
        self.old.select(&self.new, |_, new| new.is_none())
    }
}

/// The correction of one query.
struct QueryCorrection<'a> {
    defined: &'a ClusterQuery,
    plan: &'a QueryPlan,
    /// The results that are computed from results that stay.
    dependent: &'a WindowsBySeries,
    restored: &'a WindowSet,
    /// Whether only another writer can have given a result a new version without the query's mark.
    is_untouched: bool,
    /// The starts of the first window that is open now, and of the first that has all its points.
    open_from: i64,
    unexpired_from: i64,
    kept: KeptByReason,
    conversions: Vec<Conversion>,
    /// Whether all new results fit the types of their fields, once a type has differed.
    all_fit: Option<bool>,
}

impl QueryCorrection<'_> {
    /// Takes the results of those fields out of a window whose type is not that of their computed
    /// values, and notes the conversions of those fields.
    fn take_other_types(&mut self, map: &ClusterMap, results: &mut WindowResults) -> WindowResults {
        let place = self.defined.query.target();
        let mut fields = BTreeSet::new();
        for ((track, _), pair) in results.iter() {
            let Some(kind) = pair.computed.as_ref().map(Value::field_type) else { continue };
            if self.field_type(map, track).is_none_or(|known| known == kind) {
                continue;
            }

            fields.insert((track.measurement(), track.field.clone()));
            let conversion = Conversion {
                place: place.clone(),
                measurement: measurement_name(&track.series),
                field: String::from_utf8_lossy(&track.field).into_owned(),
                kind,
            };
            if !self.conversions.contains(&conversion) {
                self.conversions.push(conversion);
            }
        }
        if fields.is_empty() {
            return WindowResults::new();
        }

        let (others, rest) = take(results).into_iter().partition(|((track, _), _)| {
            fields.contains(&(track.measurement(), track.field.clone()))
        });
        *results = rest;
        others
    }

    fn field_type(&self, map: &ClusterMap, track: &SeriesField) -> Option<FieldType> {
        let (database, policy) = self.defined.query.target();
        let schema = map.schema_named(database, Some(policy))?;
        schema.field(&track.measurement(), &track.field).map(|field| field.kind)
    }

    /// Gives computed values the types of their fields. Returns whether that keeps all values.
    fn adapt_types(&self, map: &ClusterMap, results: &mut WindowResults) -> bool {
        for ((track, _), pair) in results {
            let Some((value, kind)) = pair.computed.as_mut().zip(self.field_type(map, track))
            else {
                continue;
            };
            match convert(value, None, kind, false) {
                Ok(adapted) if is_close(&adapted, value) => *value = adapted,
                _ => return false,
            }
        }
        true
    }

    /// Returns the reason why a window stays, if it does.
    fn reason_to_keep(&self, start: i64, results: &WindowResults) -> Option<KeptResultReason> {
        let Self { defined, plan, .. } = *self;
        if !plan.matched.contains(start) {
            return Some(plan.obstacle(defined, start).unwrap_or(KeptResultReason::Unmatched));
        }
        if start < self.unexpired_from {
            return Some(KeptResultReason::Expiring);
        }

        // The plan has not compared this value of another writer.
        let is_unchecked = |track: &SeriesField, pair: &ResultPair| {
            pair.stored.as_ref().is_some_and(|stored| {
                let is_newer = stored.version.0 > plan.compared_at.unsigned_abs();
                !defined.query.has_marked(stored.version)
                    && ((self.is_untouched && is_newer) || !plan.fields.contains(&track.field))
                    && !pair.matches(defined)
            })
        };
        if results.iter().any(|((track, _), pair)| is_unchecked(track, pair)) {
            return Some(KeptResultReason::Unmatched);
        }

        // If some of its source stays under the old name, a new result would lack that part.
        let adds = results.values().any(|pair| pair.stored.is_none() && !pair.matches(defined));
        let is_dependent =
            |(track, time): &(SeriesField, i64)| self.dependent.has(&track.series, *time);
        (adds && results.keys().any(is_dependent)).then_some(KeptResultReason::Partial)
    }

    fn keep(&mut self, reason: KeptResultReason, start: i64, results: &WindowResults) {
        let is_unlisted = self.plan.unlisted.contains(start) && !self.plan.matched.contains(start);
        if is_unlisted || self.restored.contains(start) {
            return;
        }

        let kept = self.kept.entry(reason).or_default();
        for ((track, time), pair) in results {
            if pair.stored.is_some() && !pair.matches(self.defined) {
                kept.add(&self.defined.query, track, *time);
            }
        }
    }

    /// Adds the old and the new results of a window to `values`. An equal result is written again
    /// too, because only a result that is newer than the run's deletions follows late points.
    fn replace(&self, start: i64, results: WindowResults, values: &mut ResultValues) {
        if start >= self.open_from && results.values().all(|pair| pair.stored.is_none()) {
            return;
        }

        let is_restored = self.restored.contains(start)
            && results.values().all(|pair| pair.matches(self.defined));
        for ((track, time), pair) in results {
            if pair.has_only_old_result() {
                continue;
            }

            let old = pair.stored.map(|stored| stored.value);
            let is_equal = old
                .as_ref()
                .zip(pair.computed.as_ref())
                .is_some_and(|(old, new)| is_close(old, new));

            // A new version would tell a later scaling that this result has the new unit.
            if is_equal && self.dependent.has(&track.series, time) {
                continue;
            }

            // A deferred result has another type than the stored one, and must keep it.
            let is_deferred = old
                .as_ref()
                .zip(pair.computed.as_ref())
                .is_some_and(|(old, new)| old.field_type() != new.field_type());
            let keeps_old = (is_restored || is_equal) && !is_deferred;
            let new = if keeps_old { old.clone() } else { pair.computed };
            values.add(&track, time, old, new);
        }
    }
}

impl Mend<'_> {
    /// Corrects the results of all planned queries, each after those that feed it.
    pub(super) async fn correct_results(
        &mut self,
        direction: RunDirection,
        restored: &RestoredWindows,
    ) -> Result<Advice> {
        let plans = self.plans.clone().unwrap_or_default();
        let queries = self.queries().await?;
        let none = WindowSet::default();
        let mut advice = Advice::default();
        let mut upstream = KeptUpstreamResults::default();

        for plan in plans.iter() {
            let Some(defined) = queries.iter().find(|defined| defined.id == plan.query) else {
                continue;
            };
            let query = &defined.query;
            let now = self.cluster_time().await?;
            let dependent = upstream.dependent(query);
            let mut correction = QueryCorrection {
                defined,
                plan,
                dependent: &dependent,
                restored: restored.get(&plan.query).unwrap_or(&none),
                is_untouched: direction == RunDirection::Apply && !self.writes_results_of(query),
                open_from: open_from(query, now),
                unexpired_from: query.first_unexpired(&*self.map().await?, now),
                kept: KeptByReason::from([(KeptResultReason::Older, plan.older.clone())]),
                conversions: Vec::new(),
                all_fit: None,
            };

            let affected = plan.impact.results.windows();
            let (computed, removed) = self.correct(&mut correction, &affected, false).await?;
            let mut kept = take(&mut correction.kept);
            let conversions = take(&mut correction.conversions);

            // A gateway may have left out a late point that arrived meanwhile, because the result
            // was not yet its own.
            let recent = query.schedule.window(now - LATE_POINT_RANGE).start..i64::MAX;
            self.correct(&mut correction, &plan.matched.within(recent).collect(), true).await?;

            kept.extend(plan.listed.clone());
            self.add_dependent(defined, plan, &dependent, &mut kept).await?;
            advice.results.push(QueryReport {
                computed,
                removed,
                ..QueryReport::new(defined, &kept)
            });
            advice.conversions.retain(|known| !conversions.contains(known));
            advice.conversions.extend(conversions);
            upstream.push(defined, kept);
        }
        Ok(advice)
    }

    /// Corrects some windows of one query. Returns how many results it has written, and how many it
    /// has removed. With `skips_equal`, it leaves the windows alone whose results match.
    async fn correct(
        &mut self,
        correction: &mut QueryCorrection<'_>,
        windows: &WindowSet,
        skips_equal: bool,
    ) -> Result<(u64, u64)> {
        let QueryCorrection { defined, plan, .. } = *correction;
        let query = &defined.query;
        let mut written = 0;
        let mut removed = 0;
        if windows.iter().next().is_none() {
            return Ok((written, removed));
        }

        let filter = ResultFilter::affected(defined, &plan.impact, &plan.impact.results);
        let mut comparison =
            ResultComparison::new(self.client, filter, windows.iter().collect(), true).await?;
        loop {
            let mut version = self.version_for_results(query).await?;
            let Some(chunk) = comparison.next(&|_| self.step("computing")).await? else {
                return Ok((written, removed));
            };

            // Groups may have expired while the chunk was computed.
            let map = self.client.map();
            let unexpired_from = query.first_unexpired(&map, plan.compared_at);
            correction.unexpired_from = correction.unexpired_from.max(unexpired_from);

            let failure = chunk.outcome.failures.into_values().next().map(KeptResultReason::Failed);
            let mut values = ResultValues::default();
            let mut deferred = ResultValues::default();
            for (start, mut results) in chunk.windows {
                results.retain(|(track, _), pair| {
                    failure.is_some()
                        || pair.computed.is_some()
                        || plan.fields.contains(&track.field)
                });
                let reason = failure.clone().or_else(|| correction.reason_to_keep(start, &results));
                let mut others = correction.take_other_types(&map, &mut results);
                if let Some(reason) = reason {
                    results.append(&mut others);
                    correction.keep(reason, start, &results);
                    continue;
                }

                let fits = others.is_empty()
                    || (self.all_fit(correction).await?
                        && correction.adapt_types(&map, &mut others));
                if fits {
                    results.append(&mut others);
                } else if !skips_equal {
                    correction.keep(KeptResultReason::OtherType, start, &others);
                    correction.replace(start, others, &mut deferred);
                }

                if !skips_equal || !results.values().all(|pair| pair.matches(defined)) {
                    let stored = results.values().filter_map(|pair| pair.stored.as_ref());
                    version = stored.fold(version, |highest, stored| highest.max(stored.version));
                    correction.replace(start, results, &mut values);
                }
            }

            self.save_results(defined, &deferred, None)?;
            let (new, emptied) = self.replace_results(defined, &values, version).await?;
            written += new;
            removed += emptied;
        }
    }

    /// Saves results, and stores the new ones with the query's mark, above the version `highest`.
    /// Returns how many it has written, and how many it has removed.
    pub(super) async fn replace_results(
        &mut self,
        defined: &ClusterQuery,
        values: &ResultValues,
        highest: Version,
    ) -> Result<(u64, u64)> {
        let query = &defined.query;
        let emptied = values.removed();
        let counts = (values.new.count(), emptied.count());
        let version = query.version_from(highest.0 + 1);

        self.save_results(defined, values, Some(version))?;
        self.step("correcting");
        self.write_results(query.target(), &values.new, version).await?;
        self.remove_results(query.target(), emptied).await?;
        Ok(counts)
    }

    /// Whether the fields can hold the new results of all matched windows. Otherwise none of
    /// another type is stored, because those that fit by chance would give a field two units.
    async fn all_fit(&self, correction: &mut QueryCorrection<'_>) -> Result<bool> {
        if let Some(known) = correction.all_fit {
            return Ok(known);
        }

        let QueryCorrection { defined, plan, .. } = *correction;
        let filter = ResultFilter::affected(defined, &plan.impact, &plan.impact.results);
        let mut comparison =
            ResultComparison::new(self.client, filter, plan.matched.iter().collect(), true).await?;
        let mut fits = true;
        while fits && let Some(chunk) = comparison.next(&|_| self.step("computing")).await? {
            let map = self.client.map();
            for mut results in chunk.windows.into_values() {
                let mut others = correction.take_other_types(&map, &mut results);
                fits &= correction.adapt_types(&map, &mut others);
            }
        }

        correction.all_fit = Some(fits);
        Ok(fits)
    }

    /// Whether the job itself writes or deletes values among the results of a query.
    pub(super) fn writes_results_of(&self, query: &Query) -> bool {
        self.touched_measurements()
            .iter()
            .any(|side| query.writes(&side.place, side.measurement, side.field))
    }

    /// Returns the lowest version for new results. It must be taken before their points are read,
    /// so that a later run of the query wins.
    pub(super) async fn version_for_results(&self, query: &Query) -> Result<Version> {
        self.version_above_deletions(query.sources().chain([query.target()]).collect()).await
    }

    /// Returns a version that is at least the present one, and that of every deletion in the
    /// databases of these places.
    async fn version_above_deletions(&self, places: Vec<&Place>) -> Result<Version> {
        self.client.read_version_floor().await;
        let map = self.map().await?;
        let mut version = self.client.version_at(self.cluster_time().await?.unsigned_abs());
        for database in &map.databases {
            if places.iter().any(|(name, _)| *name == database.name) {
                version =
                    version.max(self.client.admin().deletion_set(database, None).await?.version());
            }
        }
        Ok(version)
    }

    /// Makes results durable in the run's files. The new ones will get this version. Without one,
    /// they are [deferred](super::deferred).
    pub(super) fn save_results(
        &mut self,
        defined: &ClusterQuery,
        values: &ResultValues,
        version: Option<Version>,
    ) -> Result<()> {
        if values.old.is_empty() && values.new.is_empty() {
            return Ok(());
        }

        let mut windows = WindowSet::default();
        for timed in values.old.tracks.values().chain(values.new.tracks.values()).flatten() {
            if !windows.contains(timed.time) || defined.query.may_have_old_results() {
                windows.add(defined.query.result_window(timed.time));
            }
        }

        let place = defined.query.target().clone();
        let frames = self.journal.append_results(self.state.results.last(), &place, values)?;
        let is_of_undo = self.state.stage == RewriteStage::Undoing;
        self.state.results.push(ResultPiece {
            query: defined.id,
            place,
            windows,
            version: version.unwrap_or_default(),
            old_values: values.old.count(),
            is_of_undo,
            is_deferred: version.is_none(),
            frames,
        });
        self.store(self.state.stage)
    }

    async fn write_results(
        &self,
        place: &Place,
        results: &PointSet,
        version: Version,
    ) -> Result<()> {
        let (database, policy) = place;
        let options = WriteOptions::default().retention_policy(policy).retry_for(WRITE_RETRY_LIMIT);
        let options = WriteOptions { version: Some(version), ..options };
        let batches = parse(&results.to_lines())?;
        let writes = batches.iter().map(|batch| self.client.write(database, batch, &options));
        try_join_all(writes).await.map(drop).map_err(|error| Error::of_write(&error))
    }

    /// Deletes results with records that count as no loss, so their query may write them again.
    pub(super) async fn remove_results(&self, place: &Place, results: PointSet) -> Result<()> {
        let (database, policy) = place;
        let side = StorageLocation { client: self.client, database, policy, field: None };
        for mut to_delete in by_measurement(results) {
            let stored = side.read_stored(&to_delete).await?;
            to_delete.subtract(&to_delete.missing_in(&stored));
            let records = side.records(&to_delete, &stored, false);
            side.delete(records, &to_delete, Some(PRUNED_TAG), &|_| {}).await?;
        }
        Ok(())
    }

    /// Brings back the results that the run has replaced, in each window that nobody has changed
    /// since. Returns those windows.
    pub(super) async fn restore_results(&mut self) -> Result<RestoredWindows> {
        let queries = self.queries().await?;
        let mut restored = RestoredWindows::new();
        let is_written = |piece: &&ResultPiece| !piece.is_of_undo && !piece.is_deferred;
        for piece in self.state.results.iter().rev().filter(is_written) {
            self.step("restoring");
            let (database, policy) = &piece.place;
            if self.map().await?.schema_named(database, Some(policy)).is_none() {
                continue;
            }
            let side = StorageLocation { client: self.client, database, policy, field: None };
            let ResultValues { old, new } = self.journal.files.load_results(piece)?;
            let mut stored = PointSet::default();
            for saved in [&old, &new] {
                for points in by_measurement(saved.filter(&|_, _| true)) {
                    stored.absorb(
                        side.read_stored(&points).await?.select(&points, |_, own| own.is_some()),
                    );
                }
            }

            // After an interruption, a result may have either its old or its new value.
            let differs = |found: &TimedValue, saved: Option<&Value>| {
                saved.is_none_or(|saved| !is_close(&found.value, saved))
            };
            let mut changed = stored.select(&old, differs).select(&new, differs);
            let replaced = old.select(&new, |_, new| new.is_some());
            changed.absorb(replaced.select(&stored, |_, found| found.is_none()));
            changed.absorb(side.with_other_types(&old));

            // Without its query, a result is its own unit.
            let defined = queries.iter().find(|defined| defined.id == piece.query);
            let window =
                |time: i64| defined.map_or(time..time + 1, |own| own.query.result_window(time));
            let mut skipped: WindowSet =
                changed.tracks.values().flatten().map(|timed| window(timed.time)).collect();
            let horizon = side.earliest_accepted_time();
            skipped.add(i64::MIN..horizon);

            // A result on an old boundary may lie before its window, whose fate it must share.
            let is_skipped =
                |time: i64| time < horizon || skipped.contains(time.max(window(time).start));
            let is_restored = |_: &SeriesField, time| !is_skipped(time);

            // Remove first. Between restored values, each result would need a record of its own.
            stored.subtract(&old);
            self.remove_results(&piece.place, stored.filter(&is_restored)).await?;

            // The old values get no mark, because they may be corrections by hand.
            let present = self.version_above_deletions(vec![&piece.place]).await?;
            let version = Version(present.0.max(piece.version.0) + 1);
            self.write_results(&piece.place, &old.filter(&is_restored), version).await?;

            let windows = restored.entry(piece.query).or_default();
            windows.extend(piece.windows.iter().flat_map(|times| skipped.gaps(times)));
            if self.is_backfilled(piece.query) {
                self.state.unwritten += old.filter(&|_, time| is_skipped(time)).count();
            }
        }
        Ok(restored)
    }
}

/// Splits results, because a read or a deletion covers one measurement.
fn by_measurement(results: PointSet) -> Vec<PointSet> {
    let mut all = BTreeMap::<Bytes, PointSet>::new();
    for (track, values) in results.tracks {
        all.entry(track.measurement()).or_default().add(track, values);
    }
    all.into_values().collect()
}
