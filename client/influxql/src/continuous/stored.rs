//! Compares computed results with the values stored in the target, and selects the results that the
//! write rule in `rule` allows to be written.
//!
//! Invariant: memory use grows with the batch of results, not with the amount of data in the
//! target.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{Batch, Client, Point, error::RowId};
use quorate_protocol::{
    definition::{History, Tally},
    deletion::Deletion,
    id::{DeletionId, Version},
    map::ClusterMap,
    message::TagMatch,
    point::{Value, ValueRef, key::SeriesName},
};

use super::{
    Finding, OldResult, Place, Purpose, Query,
    boundaries::{NearbyValues, is_shifted},
    losses::{SeriesLosses, WindowLosses},
    mode::ComputeMode,
    rule::{
        ResultFacts, StoredValue, WriteRuleVerdict, decide_beside_old_result, decide_write,
        is_same_value,
    },
    signed,
};
use crate::{error::Error, source};

/// The maximum total size of the series keys whose stored results are read with one request.
const MAX_REQUEST_KEY_BYTES: usize = 32 << 10;

/// The stored results of at least this many measurements are read with one scan. The policy may
/// then have at most `MAX_OVERREAD_FACTOR` times as many measurements.
const MANY_MEASUREMENTS: usize = 16;
const MAX_OVERREAD_FACTOR: usize = 8;

/// The most rows of a dropped field that are searched for a value that was loaded again.
const RELOAD_SAMPLE: usize = 10_000;

/// The computed values of one series, by time and field.
pub(super) type ResultCells = BTreeMap<(i64, Bytes), ResultCell>;

/// One computed value, and what the target stores for the same series, field and time.
pub(super) struct ResultCell {
    value: Value,
    stored: Option<(Version, StoredValue)>,
    /// It is rarely set, and boxed to keep the cell small.
    nearby: Option<Box<NearbyValues>>,
}

impl ResultCell {
    pub(super) const fn new(value: Value) -> Self {
        Self { value, stored: None, nearby: None }
    }
}

/// What the write rule has decided about one computed value.
struct CellDecision<'a> {
    field: &'a Bytes,
    value: &'a Value,
    /// The time at which the value is written, if it is.
    time: i64,
    /// The version of the value that is stored there.
    stored: Version,
    verdict: WriteRuleVerdict,
}

/// The results that are to be written.
#[derive(Default)]
pub(super) struct ResultsToWrite {
    pub(super) batch: Batch,
    /// The highest version among the stored values that the batch must replace.
    pub(super) replaced: Version,
    /// Counts the results that are not written.
    left_out: Tally,
    /// Counts the values that each row of the batch adds and replaces, by measurement and row.
    rows: BTreeMap<(usize, u32), Tally>,
    /// Whether a result cannot be replaced, because its version is too far ahead.
    pub(super) is_blocked: bool,
    /// The findings of an audit. An audit does not send the batch.
    pub(super) findings: Vec<Finding>,
}

impl ResultsToWrite {
    /// Counts what happened to the results, without the rows that the cluster has `refused`.
    pub(super) fn tally(mut self, refused: &[RowId]) -> Tally {
        for RowId { measurement, row } in refused {
            self.rows.remove(&(*measurement as usize, *row));
        }
        self.rows.into_values().for_each(|row| self.left_out += row);
        self.left_out
    }
}

/// Compares the results of one run with the target.
pub(super) struct TargetComparison<'a> {
    pub(super) client: &'a Client,
    pub(super) query: &'a Query,
    pub(super) losses: &'a WindowLosses<'a>,
    pub(super) purpose: Purpose,
    pub(super) history: &'a History,
    /// Set if the run may have been executed before: the versions that this run and later runs may
    /// have written at that time.
    pub(super) executed: Option<Range<Version>>,
    /// The start of the window that is open now.
    pub(super) open: i64,
    /// The start of the windows that later runs cover too.
    pub(super) pending: i64,
    /// The lowest version that the run writes.
    pub(super) begun: Version,
    /// The highest version that the nodes accept.
    pub(super) latest: Version,
    /// Whether computing a window again gives results for the same series, fields and times.
    pub(super) is_repeatable: bool,
    /// Whether the query reads its own results, directly or through other queries.
    pub(super) reads_itself: bool,
    pub(super) mode: &'a ComputeMode,
}

/// The key of a series, the same key parsed, and the computed values of the series.
type ComputedSeries = (Bytes, SeriesName, ResultCells);

impl TargetComparison<'_> {
    /// Reads the stored results of many measurements with one scan if that pays, and returns
    /// whether it did. Only a scan returns versions, and it reads either one measurement or all. So
    /// this pays only if the results cover a good share of the policy's measurements.
    pub(super) async fn read_together(
        &self,
        map: &ClusterMap,
        all: &mut [ComputedSeries],
    ) -> Result<bool, Error> {
        let count = all.chunk_by(|one, other| one.1.measurement == other.1.measurement).count();
        if !self.is_repeatable || count < MANY_MEASUREMENTS {
            return Ok(false);
        }
        let database = source::database(map, Some(&self.query.target.0))?;
        let policy = source::policy(database, Some(&self.query.target.1))?;
        if count * MAX_OVERREAD_FACTOR < map.schema(database, policy.id).measurements.len() {
            return Ok(false);
        }
        all.sort_by(|one, other| one.0.cmp(&other.0));
        self.read_target(None, all).await?;
        all.sort_by(|one, other| one.1.measurement.cmp(&other.1.measurement));
        Ok(true)
    }

    /// Selects which results of one measurement are written. The series must ascend by key. The
    /// stored results are read first, unless `is_read` says that this was done.
    pub(super) async fn select(
        &self,
        mut all: &mut [ComputedSeries],
        is_read: bool,
        selected: &mut ResultsToWrite,
    ) -> Result<(), Error> {
        while !all.is_empty() {
            // Take as many series as fit into one request. An unrepeatable query takes all, because
            // it must see every stored result of a window.
            let mut bytes = 0;
            let fits = |(key, ..): &&ComputedSeries| {
                bytes += key.len();
                bytes <= MAX_REQUEST_KEY_BYTES || !self.is_repeatable
            };
            let count = all.iter().take_while(fits).count().max(1);
            let some;
            (some, all) = all.split_at_mut(count);

            let name = some.first().map(|(_, name, _)| name.measurement.clone().into());
            let windows =
                if is_read { BTreeMap::new() } else { self.read_target(name, some).await? };

            let conversions = self.type_change_drops(some).await?;
            for series in &*some {
                let mut losses = self.losses_of(series);
                losses.ignore_deletions(&conversions);
                self.select_in(series, &losses, &windows, selected)?;
            }
        }

        Ok(())
    }

    fn losses_of(&self, series: &ComputedSeries) -> SeriesLosses<'_> {
        let (key, name, cells) = series;
        let first = cells.keys().next().map_or(0, |(time, _)| *time);
        let last = cells.keys().next_back().map_or(0, |(time, _)| *time);
        self.losses.of_series(key, name, first, last)
    }

    /// Returns the field drops that only changed the field's type. They would otherwise keep a
    /// missing result from being added.
    async fn type_change_drops(&self, all: &[ComputedSeries]) -> Result<Vec<DeletionId>, Error> {
        let mut drops = BTreeMap::new();
        for series in all {
            let (.., cells) = series;
            let mut missing = cells.iter().filter(|(_, cell)| cell.stored.is_none()).peekable();
            if missing.peek().is_none() {
                continue;
            }

            let losses = self.losses_of(series);
            if !losses.has_result_deletions() {
                continue;
            }
            for ((time, field), _) in missing {
                let window = self.query.schedule.window(*time);
                for deletion in losses.result_deletions(&window, *time, field) {
                    if deletion.request.dropped_in().is_some() {
                        drops.entry(deletion.id).or_insert_with(|| deletion.clone());
                    }
                }
            }
        }

        let mut conversions = Vec::new();
        for (id, deletion) in drops {
            if self.is_reloaded(&deletion).await? {
                conversions.push(id);
            }
        }
        Ok(conversions)
    }

    /// Whether earlier values of a dropped field were written again by another writer, as
    /// `quorate rewrite --as` does.
    async fn is_reloaded(&self, deletion: &Deletion) -> Result<bool, Error> {
        let predicate = deletion.predicate();
        let Some(field) = predicate.field.clone() else { return Ok(false) };
        let read = quorate_client::Query {
            measurement: predicate.measurement.clone(),
            fields: vec![field],
            ..scan(&self.query.target, i64::MIN..signed(deletion.at_ns))
        };

        let mut answer = self.client.query_versions(read).await?;
        let mut count = 0;
        while count < RELOAD_SAMPLE
            && let Some((_, rows)) = answer.try_next().await?
        {
            if rows.versions.iter().any(|version| !self.query.has_marked(*version)) {
                return Ok(true);
            }
            count += rows.len();
        }
        Ok(false)
    }

    /// Reads the target, and records the stored value in each cell. For a query that cannot be
    /// computed twice, it returns the highest version of an earlier result in each window.
    async fn read_target(
        &self,
        measurement: Option<Bytes>,
        all: &mut [ComputedSeries],
    ) -> Result<BTreeMap<i64, Version>, Error> {
        let schedule = &self.query.schedule;
        let mut windows = BTreeMap::new();
        let cells = all.iter().flat_map(|(_, _, cells)| cells.keys());
        let fields: BTreeSet<_> = cells.clone().map(|(_, field)| field.clone()).collect();

        // A read of many measurements names tag values and fields only if they fit into a request.
        let fits = |names: &mut dyn Iterator<Item = &Bytes>, most: usize| {
            measurement.is_some() || names.map(|name| name.len() + 8).sum::<usize>() <= most
        };
        let tag =
            narrowest_tag(all).filter(|tag| fits(&mut tag.values.iter(), MAX_REQUEST_KEY_BYTES));
        let names_fields = fits(&mut fields.iter(), MAX_REQUEST_KEY_BYTES / 2);
        let mut times = self.windows_of(cells.map(|(time, _)| *time));
        if self.query.may_have_old_results() {
            times.start = self.query.with_adjacent_windows(&times).start;
        }
        let read = quorate_client::Query {
            measurement,
            tags: tag.filter(|_| self.is_repeatable).into_iter().collect(),
            fields: fields.into_iter().filter(|_| names_fields).collect(),
            ..scan(&self.query.target, times)
        };

        let mut answer = self.client.query_versions(read).await?;
        while let Some((key, rows)) = answer.try_next().await? {
            let mut cells = all
                .binary_search_by(|(series_key, ..)| series_key.cmp(&key))
                .ok()
                .map(|at| &mut all[at].2);
            for (row, (&time, &version)) in rows.times.iter().zip(&rows.versions).enumerate() {
                // A value from another writer counts as an earlier result too, unless the query
                // reads its own target. The value may then be a source point.
                let is_earlier = if self.query.has_marked(version) {
                    version < self.begun
                } else {
                    !self.reads_itself
                };
                if !self.is_repeatable && is_earlier {
                    let highest = windows.entry(schedule.window(time).start).or_default();
                    *highest = version.max(*highest);
                }

                let Some(cells) = &mut cells else { continue };
                for column in &rows.columns {
                    let Some(value) = column.get(row) else { continue };
                    if let Some(cell) = cells.get_mut(&(time, column.name.clone())) {
                        cell.stored = Some((
                            version,
                            self.stored(time, version, is_same_value(&cell.value, value)),
                        ));
                    } else if self.query.may_have_old_results() {
                        self.note_nearby(cells, &column.name, time, version, value);
                    }
                }
            }
        }

        Ok(windows)
    }

    /// Records a stored value in the cells of the windows for which it may be an old result.
    fn note_nearby(
        &self,
        cells: &mut ResultCells,
        field: &Bytes,
        time: i64,
        version: Version,
        value: ValueRef<'_>,
    ) {
        let window = self.query.result_window(time);
        let is_foreign = !self.query.has_marked(version);
        // In a query that reads its own target, a value of another writer is a source point.
        if time == window.start || (is_foreign && self.reads_itself) {
            return;
        }

        let old = is_shifted(time, window.start).then(|| OldResult {
            time,
            value: value.to_value(),
            version,
        });
        if let Some(cell) = cells.get_mut(&(window.start, field.clone())) {
            let nearby = cell.nearby.get_or_insert_default();
            nearby.foreign_count += usize::from(is_foreign);
            nearby.own.extend(old.clone());
        }

        // The old window has reached into the next window if it began later, and otherwise into the
        // previous one.
        let Some(old) = old.filter(|_| self.mode.is_audit()) else { return };
        let adjacent =
            if time > window.start { window.end } else { self.query.schedule.window(time).start };
        if let Some(cell) = cells.get_mut(&(adjacent, field.clone())) {
            cell.nearby.get_or_insert_default().overlapping.push(old);
        }
    }

    /// Whether this query wrote the value, and not an earlier query with the same text.
    fn is_own(&self, version: Version) -> bool {
        self.query.has_marked(version) && version >= self.history.created()
    }

    /// Whether the query adopts the value with this version as its own result. An overwrite adopts
    /// any value, and an import adopts the results of InfluxDB and of earlier queries.
    fn adopts_version(&self, version: Version) -> bool {
        let is_earlier_result = match self.mode {
            ComputeMode::Import(is_imported) => {
                is_imported(version) || self.query.has_marked(version)
            }
            _ => false,
        };
        (self.purpose == Purpose::Overwrite || is_earlier_result) && !self.is_own(version)
    }

    fn stored(&self, time: i64, version: Version, equals_computed: bool) -> StoredValue {
        StoredValue {
            equals_computed,
            is_from_this_query: self.is_own(version) || self.adopts_version(version),
            is_rolled_back: self.history.is_rolled_back(version),
            may_be_from_later_run: time >= self.pending && self.may_have_written(version),
        }
    }

    /// Whether an earlier execution of this run, or a run after that, may have written this
    /// version.
    fn may_have_written(&self, version: Version) -> bool {
        self.executed.as_ref().is_some_and(|versions| versions.contains(&version))
    }

    /// Applies the write rule to one computed value. For an audit, it also returns the finding.
    fn decide<'c>(
        &self,
        key: &Bytes,
        time: i64,
        field: &'c Bytes,
        cell: &'c ResultCell,
        losses: &SeriesLosses<'_>,
        windows: &BTreeMap<i64, Version>,
    ) -> (CellDecision<'c>, Option<Finding>) {
        let schedule = &self.query.schedule;
        let window = schedule.window(time);
        let nearby = cell.nearby.as_deref();
        let old_results = nearby.into_iter().flat_map(|nearby| nearby.old_results(self.query));
        let old_results: Vec<_> = old_results.collect();

        // An old result of a window that was still open would stay partial for ever. So it takes
        // the place of the stored value, and gets the computed one at its own time.
        let newest = old_results.iter().max_by_key(|old| old.version);
        let continued = newest.filter(|old| {
            cell.stored.is_none()
                && self.purpose != Purpose::Overwrite
                && old.is_unfinished(&window)
        });
        let stored = cell.stored.or_else(|| {
            let old = continued?;
            let is_equal = is_same_value(&cell.value, old.value.as_ref());
            Some((old.version, self.stored(time, old.version, is_equal)))
        });
        let version = stored.map(|(version, _)| version);

        // A forecast counts as finished when its window has ended.
        let forecast = version.filter(|_| schedule.has_forecasts() && time < self.open);
        let earlier = windows.get(&window.start).copied().or(forecast);
        let version = version.unwrap_or_default();
        let facts = ResultFacts {
            time,
            stored: stored.map(|(_, value)| value),
            is_source_incomplete: losses.is_incomplete(&window, field, version),
            may_be_deleted: !self.mode.is_import() && losses.is_deleted(&window, time, field),
            window_written_by_this_run: earlier.map(|version| self.may_have_written(version)),
        };

        let mut verdict = decide_write(self.purpose, facts);
        // Rewrite an adopted result even if it is equal, so that the query may update it for late
        // points.
        if verdict == WriteRuleVerdict::Keep && self.adopts_version(version) {
            verdict = WriteRuleVerdict::Replace;
        }

        let has_lost_points = |old: &OldResult| {
            losses.is_incomplete(&self.query.result_window(old.time), field, old.version)
                || self.history.is_rolled_back(old.version)
        };
        // An overwrite deletes the old results that its audit names, and so meets none of them when
        // it writes. The field must be able to hold the value that replaces them.
        let mut removes_old_results = false;
        if !old_results.is_empty() && continued.is_none() {
            let is_incomplete = old_results.iter().any(|old| has_lost_points(old));
            let kind = cell.value.field_type();
            removes_old_results = self.mode.is_audit()
                && !is_incomplete
                && old_results.iter().all(|old| old.value.field_type() == kind);
            verdict = decide_beside_old_result(
                self.purpose,
                stored.is_some(),
                is_incomplete,
                removes_old_results,
            )
            .unwrap_or(verdict);
        }

        let finding = self.mode.is_audit().then(|| {
            let overlapping = nearby.into_iter().flat_map(|nearby| &nearby.overlapping);
            let overlapping = overlapping.filter(|old| {
                !has_lost_points(old) && !losses.is_incomplete(&window, field, old.version)
            });
            let is_own = if stored.is_some() { self.is_own(version) } else { newest.is_none() };
            Finding {
                series: key.clone(),
                field: field.clone(),
                time,
                value: cell.value.clone(),
                is_overwritten: verdict.writes(),
                follows_late_points: is_own && decide_write(Purpose::Again, facts).writes(),
                old_results: old_results.iter().copied().cloned().collect(),
                removes_old_results,
                overlapping: overlapping.cloned().collect(),
            }
        });

        let time = continued.map_or(time, |old| old.time);
        (CellDecision { field, value: &cell.value, time, stored: version, verdict }, finding)
    }

    /// Applies the write rule to the values of one series, and adds those to write to `selected`.
    /// `windows` is the map that `read_target` has returned.
    fn select_in(
        &self,
        series: &ComputedSeries,
        losses: &SeriesLosses<'_>,
        windows: &BTreeMap<i64, Version>,
        selected: &mut ResultsToWrite,
    ) -> Result<(), Error> {
        let (key, name, cells) = series;

        let mut decided = Vec::with_capacity(cells.len());
        for ((time, field), cell) in cells {
            let (decision, finding) = self.decide(key, *time, field, cell, losses, windows);
            decided.push(decision);
            selected.findings.extend(finding);
        }
        decided.sort_by_key(|decision| decision.time);

        for row in decided.chunk_by(|one, other| one.time == other.time) {
            let time = row[0].time;
            let mut values = Vec::new();
            let mut written = Tally::default();
            for &CellDecision { field, value, stored, verdict, .. } in row {
                // No node would accept a version that is high enough to replace this value.
                if verdict == WriteRuleVerdict::Replace && stored > self.latest {
                    selected.is_blocked = true;
                    continue;
                }
                let writes = verdict.writes();
                verdict.add_to_tally(if writes { &mut written } else { &mut selected.left_out });
                if writes {
                    if !self.mode.is_import() || self.adopts_version(stored) {
                        selected.replaced = selected.replaced.max(stored);
                    }
                    values.push((field, value.clone()));
                }
            }

            if !values.is_empty() {
                let series = name
                    .tags
                    .iter()
                    .fold(Point::builder(&name.measurement), |builder, (k, v)| builder.tag(k, v));
                let point = values
                    .into_iter()
                    .fold(series, |builder, (field, value)| builder.field(field, value));
                let point = point.at(time).map_err(|why| Error::statement(why.to_string()))?;
                selected.rows.insert(selected.batch.push_row(&point), written);
            }
        }

        Ok(())
    }

    /// Returns the time range from the window of the earliest time to the window of the latest.
    fn windows_of(&self, times: impl Iterator<Item = i64> + Clone) -> Range<i64> {
        let window = |time| self.query.schedule.window(time);
        times
            .clone()
            .min()
            .zip(times.max())
            .map_or(0..0, |(first, last)| window(first).start..window(last).end)
    }
}

fn scan(place: &Place, times: Range<i64>) -> quorate_client::Query {
    let (database, policy) = place;
    let policy = Some(policy.clone());
    let Range { start: from, end: to } = times;
    quorate_client::Query { policy, from, to, ..quorate_client::Query::all(database) }
}

fn tag_in<V: AsRef<[u8]>>(key: &[u8], values: impl IntoIterator<Item = V>) -> TagMatch {
    let values = values.into_iter().map(|value| Bytes::copy_from_slice(value.as_ref())).collect();
    TagMatch { key: Bytes::copy_from_slice(key), values, pattern: None }
}

/// Returns a tag condition that all of these series meet, and few others. Among the tags of the
/// first series, it tests the one with the most distinct values.
fn narrowest_tag(all: &[ComputedSeries]) -> Option<TagMatch> {
    let values = |key| {
        all.iter().map(|(_, name, _)| name.tag(key).unwrap_or_default()).collect::<BTreeSet<_>>()
    };
    let tags = all.first()?.1.tags.iter().map(|(key, _)| (key, values(key)));
    tags.max_by_key(|(_, values)| values.len()).map(|(key, values)| tag_in(key, values))
}
