//! Computes the results of a continuous query without storing them, and pairs them with the stored
//! results.
//!
//! Invariants: nothing is written. A chunk has whole windows, and its stored values are read after
//! its computed ones.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use quorate_client::{Bytes, Client, Query as Read};
use quorate_influxql::continuous::{AuditStep, OldResult, Outcome, Overwrite, Selection, Stride};
use quorate_protocol::{id::Version, point::Value, ranges::Ranges};

use super::{
    Error, Result,
    convert::is_close,
    followers::{ClusterQuery, MAX_RANGES},
    impact::{QueryImpact, WindowsBySeries},
    points::SeriesField,
    stop,
};

/// The number of computed results after which a chunk ends.
const CHUNK_RESULTS: usize = 100_000;
/// The maximum number of attempts of a step. Any deletion in the source interrupts an attempt.
const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A result as the target stores it.
pub(super) struct StoredResult {
    pub(super) value: Value,
    pub(super) version: Version,
}

/// The stored and the computed value for one series, field and time. At least one exists.
#[derive(Default)]
pub(super) struct ResultPair {
    pub(super) stored: Option<StoredResult>,
    pub(super) computed: Option<Value>,
    /// Whether a backfill with `--overwrite` would write the computed value.
    pub(super) is_overwritten: bool,
    /// Whether the query itself would write the computed value after a late point.
    pub(super) follows_late_points: bool,
    /// The window's results on old boundaries of the time zone, and whether a backfill with
    /// `--overwrite` would delete them.
    pub(super) old_results: Vec<OldResult>,
    pub(super) removes_old_results: bool,
    /// The old results of adjacent windows that may count some of the same points.
    pub(super) overlapping: Vec<OldResult>,
}

impl ResultPair {
    /// Whether the only stored result lies on an old boundary, so the computed value would be a
    /// second one.
    pub(super) const fn has_only_old_result(&self) -> bool {
        self.stored.is_none() && !self.old_results.is_empty()
    }

    /// Whether both values are equal. A filler such as that of `fill(0)` also matches a missing
    /// value, because it depends on the range of a run whether a series gets one.
    pub(super) fn matches(&self, defined: &ClusterQuery) -> bool {
        match (&self.stored, &self.computed) {
            _ if self.has_only_old_result() => false,
            (Some(stored), Some(computed)) => is_close(&stored.value, computed),
            (Some(StoredResult { value, .. }), None) | (None, Some(value)) => {
                defined.query.may_be_filler(value)
            }
            (None, None) => true,
        }
    }
}

/// The results of one window, by track and time.
pub(super) type WindowResults = BTreeMap<(SeriesField, i64), ResultPair>;

/// Some consecutive windows.
#[derive(Default)]
pub(super) struct ComparedWindows {
    pub(super) times: Range<i64>,
    /// The windows that have results, by their start.
    pub(super) windows: BTreeMap<i64, WindowResults>,
    pub(super) outcome: Outcome,
}

/// Decides which values of a query's target are of interest.
pub(super) struct ResultFilter<'a> {
    defined: &'a ClusterQuery,
    selection: Selection,
    /// If set, only the fields that it concerns pass.
    impact: Option<&'a QueryImpact>,
    /// If set, only these series and windows pass.
    results: Option<&'a WindowsBySeries>,
    /// Whether values pass that do not lie at the start of a window.
    has_any_time: bool,
    /// The verdicts on the fields so far.
    fields: BTreeMap<Bytes, bool>,
    /// The last series, and its key with only the tags that the query keeps.
    last_projection: (Bytes, Bytes),
}

impl<'a> ResultFilter<'a> {
    pub(super) fn selected(defined: &'a ClusterQuery, selection: Selection) -> Self {
        let fields = BTreeMap::new();
        let projected = Default::default();
        Self {
            defined,
            selection,
            impact: None,
            results: None,
            has_any_time: false,
            fields,
            last_projection: projected,
        }
    }

    /// Passes all results, also those on old boundaries of the query's time zone.
    pub(super) fn at_any_time(defined: &'a ClusterQuery) -> Self {
        Self { has_any_time: true, ..Self::selected(defined, Selection::default()) }
    }

    /// Passes these results, in the fields that `impact` concerns.
    pub(super) fn affected(
        defined: &'a ClusterQuery,
        impact: &'a QueryImpact,
        results: &'a WindowsBySeries,
    ) -> Self {
        let filter = Self::selected(defined, results.selection()).concerning(impact);
        Self { results: Some(results), ..filter }
    }

    pub(super) const fn concerning(mut self, impact: &'a QueryImpact) -> Self {
        self.impact = Some(impact);
        self
    }

    fn passes(&mut self, track: &SeriesField, time: i64) -> bool {
        let query = &self.defined.query;
        let is_wanted = *self.fields.entry(track.field.clone()).or_insert_with(|| {
            let name = String::from_utf8_lossy(&track.field).into_owned();
            (self.selection.fields.is_empty() || self.selection.fields.contains(&name))
                && query.may_write_field(&name)
                && self.impact.is_none_or(|impact| impact.concerns(query, &track.field))
        });
        if !is_wanted {
            return false;
        }

        if self.last_projection.0 != track.series {
            self.last_projection = (track.series.clone(), self.defined.project(&track.series));
        }
        let (_, series) = &self.last_projection;

        // Only a query that chooses its own rows, as with `top`, writes further tags or other
        // times than the start of a window. Otherwise such a value belongs to another writer.
        let is_on_time = self.has_any_time || query.schedule.window(time).start == time;
        let is_regular = *series == track.series && is_on_time;
        (is_regular || !self.defined.is_repeatable)
            && self.results.is_none_or(|results| results.has(series, time))
    }

    /// Calls `visit` for each stored value within `times` that passes.
    pub(super) async fn read_stored(
        &mut self,
        client: &Client,
        times: &Range<i64>,
        visit: &mut (dyn FnMut(&SeriesField, i64, StoredResult) + Send),
    ) -> Result<()> {
        if times.is_empty() {
            return Ok(());
        }
        let query = &self.defined.query;
        let (database, policy) = query.target();
        let map = client.current_map(client.options().timeout).await?;
        let schema = map.schema_named(database, Some(policy)).unwrap_or_default();

        for measurement in schema.measurements {
            let name = String::from_utf8_lossy(&measurement.name).into_owned();
            let listed = &self.selection.measurements;
            let is_selected = listed.is_empty() || listed.contains(&name);
            if !is_selected || !query.writes(query.target(), &name, None) {
                continue;
            }

            let read = Read {
                policy: Some(policy.clone()),
                measurement: Some(measurement.name.clone()),
                tags: self.selection.tags.clone(),
                fields: self.selection.fields.iter().cloned().map(Bytes::from).collect(),
                from: times.start,
                to: times.end,
                ..Read::all(database)
            };
            let mut stream = client.query_versions(read).await?;
            while let Some((key, rows)) = stream.next().await.transpose()? {
                // A slice would keep the whole page of the answer in memory.
                let series = Bytes::copy_from_slice(&key);
                for column in &rows.columns {
                    let field = Bytes::copy_from_slice(&column.name);
                    let track = SeriesField { series: series.clone(), field };
                    let cells = rows.times.iter().zip(&rows.versions).enumerate();
                    for (row, (&time, &version)) in cells {
                        if let Some(value) = column.get(row).filter(|_| self.passes(&track, time)) {
                            visit(&track, time, StoredResult { value: value.to_value(), version });
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

/// Goes through some windows of a query, one [`ComparedWindows`] at a time.
pub(super) struct ResultComparison<'a> {
    client: &'a Client,
    filter: ResultFilter<'a>,
    audit: Overwrite,
    stride: Stride,
    /// The time ranges that are left, the last one first.
    spans: Vec<Range<i64>>,
    /// Whether a window without any computed result is compared too.
    pub(super) includes_empty_windows: bool,
}

impl<'a> ResultComparison<'a> {
    /// Prepares to compare the results that pass `filter` in `windows`. With `includes_open`, it
    /// also computes the present window if no run has reached it yet.
    pub(super) async fn new(
        client: &'a Client,
        filter: ResultFilter<'a>,
        windows: Vec<Range<i64>>,
        includes_open: bool,
    ) -> Result<Self> {
        let known = client.admin().definitions().await?;
        let Some(stored) = known.queries().find(|stored| stored.id == filter.defined.id) else {
            stop!("the continuous query {:?} was dropped during this command", filter.defined.name);
        };

        // Scattered windows are computed apart from each other, but in a few ranges only.
        let end = filter.defined.query.schedule.window(known.now_ns.cast_signed()).end;
        let mut spans = Ranges::default();
        spans.extend(windows);
        spans.coarsen(MAX_RANGES);
        let spans: Vec<Range<i64>> = spans.within(i64::MIN..end).rev().collect();

        let times = spans.last().map_or(0, |first| first.start)..end;
        let audit = Overwrite::for_audit(client, &known, stored, times, &filter.selection).await;
        let mut audit = audit.map_err(Error::new)?;
        if includes_open {
            audit = audit.ahead_of_schedule(end);
        }
        let stride = Stride::default();
        Ok(Self { client, filter, audit, stride, spans, includes_empty_windows: true })
    }

    /// Returns the next chunk. `progress` gets the time that the computation has reached.
    pub(super) async fn next(
        &mut self,
        progress: &(dyn Fn(i64) + Sync),
    ) -> Result<Option<ComparedWindows>> {
        let Some(span) = self.spans.pop() else { return Ok(None) };
        let schedule = &self.filter.defined.query.schedule;
        let mut chunk =
            ComparedWindows { times: span.start..span.start, ..ComparedWindows::default() };

        let mut count = 0;
        while chunk.times.end < span.end && count < CHUNK_RESULTS {
            progress(chunk.times.end);
            let step = self.step(chunk.times.end..span.end).await?;
            chunk.times.end = step.end.min(span.end);
            chunk.outcome.tally += step.outcome.tally;
            chunk.outcome.failures.extend(step.outcome.failures);

            for finding in step.findings {
                let track = SeriesField { series: finding.series, field: finding.field };
                if self.filter.passes(&track, finding.time) {
                    count += 1;
                    let pair = ResultPair {
                        stored: None,
                        computed: Some(finding.value),
                        is_overwritten: finding.is_overwritten,
                        follows_late_points: finding.follows_late_points,
                        old_results: finding.old_results,
                        removes_old_results: finding.removes_old_results,
                        overlapping: finding.overlapping,
                    };
                    let window = chunk.windows.entry(schedule.window(finding.time).start);
                    window.or_default().insert((track, finding.time), pair);
                }
            }
        }

        if chunk.times.end < span.end {
            self.spans.push(chunk.times.end..span.end);
        } else {
            self.stride = Stride::default();
        }

        let includes_empty_windows = self.includes_empty_windows;
        let mut pair_up = |track: &SeriesField, time, stored| {
            let start = schedule.window(time).start;
            if includes_empty_windows || chunk.windows.contains_key(&start) {
                let window = chunk.windows.entry(start).or_default();
                window.entry((track.clone(), time)).or_default().stored = Some(stored);
            }
        };
        self.filter.read_stored(self.client, &chunk.times, &mut pair_up).await?;
        Ok(Some(chunk))
    }

    /// Computes the first windows of `times`. An error that would not pass becomes a failure of
    /// all these windows.
    async fn step(&mut self, times: Range<i64>) -> Result<AuditStep> {
        let mut attempts = 1;
        loop {
            match self.audit.audit(&mut self.stride, times.clone()).await {
                Ok(step) => return Ok(step),
                Err(error) if !error.may_pass() => {
                    let mut step = AuditStep { end: times.end, ..AuditStep::default() };
                    step.outcome.failures.insert(String::new(), error.to_string());
                    return Ok(step);
                }
                Err(error) if attempts == MAX_ATTEMPTS => return Err(Error::new(error)),
                Err(_) => attempts += 1,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
