//! Decides for each result of a continuous query what it needs after a change of its source, by comparing it with what
//! the source gives then.
//!
//! Invariants: a result needs `--overwrite` only if its inputs have changed, if it differs, and if its baseline does not
//! keep it. Any other result that differs is barred, so that no advised backfill covers it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use quorate_client::{Bytes, ClusterMap};
use quorate_influxql::continuous::{Finding, Query};
use quorate_protocol::schema::FieldType;

use super::{
    Advice, Result,
    auditor::{Auditor, Reason, selection_of},
    backfills::{Conversion, LeftOut, Needs},
    baseline::Baseline,
    followers::{Defined, Footprint},
    impact::Impact,
    points::measurement_name,
    windows::Windows,
};

/// What one result needs.
enum Need {
    /// A backfill may cover it, but does not have to.
    Nothing,
    Add,
    Overwrite,
    /// It must stay as it is. The user is told so if there is a reason.
    Keep(Option<Reason>),
}

/// The results that the advice leaves out, by reason.
#[derive(Default)]
struct Omissions(BTreeMap<Reason, Omitted>);

#[derive(Default)]
struct Omitted {
    series: BTreeSet<Bytes>,
    windows: Windows,
}

impl Omissions {
    fn add(&mut self, reason: Reason, series: &Bytes, windows: Range<i64>) {
        let omitted = self.0.entry(reason).or_default();
        omitted.series.insert(series.clone());
        omitted.windows.add(windows);
    }

    /// Adds the windows of these results that lie before `end`.
    fn add_before(&mut self, reason: Reason, results: &Footprint, series: &Bytes, end: i64) {
        for windows in results.series.get(series).iter().flat_map(|own| own.within(i64::MIN..end)) {
            self.add(reason, series, windows);
        }
    }

    /// `failure` says why some results cannot be computed.
    fn name(self, defined: &Defined, failure: Option<&str>, advice: &mut Advice) {
        for (reason, Omitted { series, windows }) in self.0 {
            let why = match failure.filter(|_| reason == Reason::Unchecked) {
                Some(failure) => format!("{}: {failure}", reason.words()),
                None => reason.words().to_owned(),
            };
            let series = series.iter().map(|key| String::from_utf8_lossy(key).into_owned());
            advice.left_out.push(LeftOut {
                database: defined.query.database().to_owned(),
                name: defined.name.clone(),
                series: series.collect(),
                windows: windows.iter().collect(),
                why,
            });
        }
    }
}

/// The review of one query.
struct Review<'r> {
    auditor: &'r Auditor<'r>,
    query: &'r Query,
    impact: &'r Impact,
    baseline: &'r Baseline,
    changed: BTreeSet<Bytes>,
    /// The start of the windows that a scheduled run is still to finish.
    open_from: i64,
}

impl Review<'_> {
    /// `is_concerned` says whether the changed values may go into the field of the result.
    fn need(&self, series: &Bytes, finding: &Finding, is_concerned: bool) -> Need {
        let Self { auditor, impact, baseline, .. } = self;
        let window = &finding.window;
        let is_open = window.start >= self.open_from;
        if finding.stored.is_some_and(|stored| stored.is_equal) {
            return Need::Nothing;
        }
        if is_open && (finding.stored.is_none() || !impact.changes_values) {
            return Need::Nothing;
        }
        if !is_concerned || !impact.results.has(series, window) {
            return Need::Keep(None);
        }

        // A run of the query during a move may have met a point under both names.
        let may_count_twice = is_computed_since(finding, baseline.taken_at);
        let is_deleted = finding.stored.is_none() && !finding.result_deletions.is_empty();
        let is_missing = finding.stored.is_none() && !is_deleted;
        if !self.changed.contains(series) && !may_count_twice && !is_missing {
            let mut origins = impact.origins.get(series).into_iter().flatten();
            let was_outdated = origins.any(|origin| baseline.is_outdated(origin, finding));
            return Need::Keep(was_outdated.then_some(Reason::Outdated));
        }

        // The times of the changed values are known only roughly, and this result has turned out to lie between them.
        if !may_count_twice && baseline.is_outdated(series, finding) {
            return Need::Keep(None);
        }

        let is_emptied = impact.renames_field && finding.may_be_filler;
        if impact.moved_out.has(series, window) || (is_emptied && finding.stored.is_some()) {
            return Need::Keep(Some(Reason::MovedOut).filter(|_| finding.stored.is_some()));
        }
        if let Some(reason) = self.reason_to_keep(series, finding) {
            return Need::Keep(Some(reason));
        }

        if finding.stored.is_none() && auditor.is_deleted(finding) {
            Need::Keep(Some(Reason::Deleted))
        } else if is_missing {
            Need::Add
        } else if impact.only_adds {
            Need::Keep(Some(Reason::Added))
        } else {
            Need::Overwrite
        }
    }

    /// A result that is missing or was moved inherits the reasons of the series whose values it has got. One that the query
    /// has computed in its place has its own baseline.
    fn reason_to_keep(&self, series: &Bytes, finding: &Finding) -> Option<Reason> {
        let Self { auditor, query, impact, baseline, .. } = self;
        let is_own = finding.stored.is_some_and(|stored| stored.is_own);
        let origins = impact.origins.get(series).filter(|_| !is_own).into_iter().flatten();
        let mut all = [series].into_iter().chain(origins).flat_map(|key| baseline.of_series(key));
        let kept = all.find(|kept| {
            (kept.field == finding.field || (impact.renames_field && !is_own))
                && kept.windows.overlaps(&finding.window)
        });
        if let Some(kept) = kept {
            return Some(kept.reason);
        }

        let is_doubtful = !baseline.is_whole && auditor.reason_to_keep(query, finding).is_some();
        is_doubtful.then_some(Reason::Unchecked)
    }
}

/// Whether the query has written the stored result since this time.
fn is_computed_since(finding: &Finding, time: i64) -> bool {
    finding.stored.is_some_and(|stored| stored.is_own && stored.version.0 >= time.unsigned_abs())
}

/// The types that a query computes, by the measurement and the field of its results.
type Kinds = BTreeMap<(String, Bytes), FieldType>;

impl Auditor<'_> {
    /// Adds the advice for a query whose source has changed. Returns the results that it advises to overwrite.
    pub(super) async fn review(
        &self,
        defined: &Defined,
        impact: &Impact,
        baseline: &Baseline,
        advice: &mut Advice,
    ) -> Result<Footprint> {
        let query = &defined.query;
        let review = Review {
            auditor: self,
            query,
            impact,
            baseline,
            changed: impact.really_changed(baseline),
            open_from: query.schedule.open_before(query.schedule.next_due(self.now())),
        };

        let mut needs = Needs::default();
        let mut omissions = Omissions::default();
        let mut kinds = self.kinds_after_conversion(defined, impact).await?;
        let mut concerned = BTreeMap::<Bytes, bool>::new();
        let mut visit = |series: &Bytes, finding: &Finding| {
            let Finding { field, window, .. } = finding;
            let is_concerned =
                *concerned.entry(field.clone()).or_insert_with(|| impact.concerns(query, field));
            if is_concerned && !needs.has(series, field) {
                kinds.entry((measurement_name(series), field.clone())).or_insert(finding.kind);
            }

            let own = needs.of(series, field);
            match review.need(series, finding, is_concerned) {
                Need::Nothing => {}
                Need::Add => own.missing.add(window.clone()),
                Need::Overwrite => own.outdated.add(window.clone()),
                Need::Keep(reason) => {
                    own.barred.add(window.clone());
                    if let Some(reason) = reason {
                        omissions.add(reason, series, window.clone());
                    }
                }
            }
        };
        let failure = self.audit(defined, &impact.results, &mut visit).await?;

        let first_unexpired = self.first_unexpired(query);
        for series in &review.changed {
            omissions.add_before(Reason::Expired, &impact.results, series, first_unexpired);
            if failure.is_some() && !needs.has_series(series) {
                omissions.add_before(Reason::Unchecked, &impact.results, series, i64::MAX);
            }
        }
        omissions.name(defined, failure.as_deref(), advice);
        add_conversions(&self.client.map(), defined, kinds, advice);
        self.plan(defined, &impact.results, &needs, advice).await
    }

    /// Adds the advice to overwrite these results, as far as their baseline allows, whether or not they differ now. Returns
    /// the results that it covers.
    pub(super) async fn review_in_advance(
        &self,
        defined: &Defined,
        results: Footprint,
        advice: &mut Advice,
    ) -> Result<Footprint> {
        let impact = Impact::of_new_values(results, Vec::new());
        let baseline = self.baseline(defined, &impact).await;
        let first_unexpired = self.first_unexpired(&defined.query);

        let mut needs = Needs::default();
        let mut omissions = Omissions::default();
        for track in baseline.computed.keys() {
            needs.of(&track.series, &track.field);
        }
        for (series, times) in &impact.results.series {
            omissions.add_before(Reason::Expired, &impact.results, series, first_unexpired);
            if !baseline.is_whole {
                omissions.add_before(Reason::Unchecked, &impact.results, series, i64::MAX);
                continue;
            }

            for kept in baseline.of_series(series) {
                if !needs.has(series, &kept.field) {
                    continue;
                }
                let barred = &mut needs.of(series, &kept.field).barred;
                barred.extend(kept.windows.as_slice().iter().cloned());
                for windows in
                    times.as_slice().iter().flat_map(|own| kept.windows.within(own.clone()))
                {
                    omissions.add(kept.reason, series, windows);
                }
            }
            needs.outdate_all(series, times.within(first_unexpired..i64::MAX).collect());
        }

        omissions.name(defined, None, advice);
        self.plan(defined, &impact.results, &needs, advice).await
    }

    /// The types of the results of the last converted value. Its window may still be open, or have begun to expire.
    async fn kinds_after_conversion(&self, defined: &Defined, impact: &Impact) -> Result<Kinds> {
        let mut kinds = Kinds::new();
        let Some(last) = impact.last_converted.filter(|_| !impact.results.series.is_empty()) else {
            return Ok(kinds);
        };

        let query = &defined.query;
        let mut visit = |series: &Bytes, finding: &Finding| {
            if impact.concerns(query, &finding.field) {
                kinds.insert((measurement_name(series), finding.field.clone()), finding.kind);
            }
        };
        let window = query.schedule.window(last);
        let selection = selection_of(&impact.results);
        self.audit_times(defined, &window, &selection, true, &mut visit).await?;
        Ok(kinds)
    }
}

/// Adds a conversion for each field of results that has another type than the query gives now.
fn add_conversions(map: &ClusterMap, defined: &Defined, kinds: Kinds, advice: &mut Advice) {
    let (database, policy) = defined.query.target();
    let schema = map.schema_named(database, Some(policy)).unwrap_or_default();
    for ((measurement, field), kind) in kinds {
        let stored = schema.field(measurement.as_bytes(), &field);
        if stored.is_none_or(|stored| stored.kind == kind) {
            continue;
        }

        let field = String::from_utf8_lossy(&field).into_owned();
        let conversion =
            Conversion { place: defined.query.target().clone(), measurement, field, kind };
        if !advice.conversions.contains(&conversion) {
            advice.conversions.push(conversion);
        }
    }
}
