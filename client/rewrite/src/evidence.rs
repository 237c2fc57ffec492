//! Decides whether the source points of a stored result were deleted, so that
//! `quorate cq backfill --prune` may delete it. An empty window alone proves nothing: its points
//! may have expired, may have been renamed, or may never have been in this source.
//!
//! Invariant: the evidence is a deletion record that is newer than the result, has a time range,
//! and does not come from a saved `quorate rewrite` or `quorate delete --where`. Such a run has
//! removed the results itself that matched their points.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use quorate_client::{Bytes, Client};
use quorate_influxql::continuous::{Place, Query, find};
use quorate_protocol::{
    deletion::{Deletion, MEASUREMENT_KEY, Predicate},
    id::Version,
    select::{Condition, Matcher},
};

use super::{
    Result, overlap,
    points::{SeriesField, measurement_name},
    runs::SavedRun,
    state::RewriteStage,
};

/// A deletion record of a query's source.
struct SourceDeletion<'e> {
    place: &'e Place,
    measurements: Vec<String>,
    field: Option<String>,
    /// The terms of its condition that test only tags which the query keeps in its results.
    kept_tags: Matcher,
    times: Range<i64>,
    version: Version,
    is_of_run: bool,
    /// Whether a saved run that is still in effect may have made it as half of a rename.
    may_be_rename: bool,
}

impl<'e> SourceDeletion<'e> {
    /// Describes a deletion in `place` for one query. `stored` lists the measurements of that
    /// policy.
    fn of(
        runs: &[Arc<SavedRun>],
        query: &Query,
        place: &'e Place,
        stored: &[Bytes],
        deletion: &Deletion,
    ) -> Option<Self> {
        let predicate = deletion.predicate();
        let text = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
        let terms = conjuncts(&predicate.tags).iter();
        let kept = terms.filter(|term| tests_only_kept_tags(term, query)).cloned().collect();

        // The records of a saved run always name their policy and their measurement.
        let is_narrow = predicate.policy.is_some() && predicate.measurement.is_some();
        let mut makers = runs.iter().map(|run| &run.state).filter(|state| {
            is_narrow
                && state.job.backfill.is_none()
                && state.may_have_deleted(deletion.at_ns.cast_signed())
        });
        let is_of_run = makers.clone().next().is_some();
        let may_be_rename = makers.any(|state| {
            state.job.change.is_some()
                && (state.stage != RewriteStage::Undone || state.unwritten > 0)
        });

        Some(Self {
            place,
            measurements: measurements(predicate, stored).iter().map(text).collect(),
            field: predicate.field.as_ref().map(text),
            kept_tags: Matcher::new(&Condition::All(kept)).ok()?,
            times: predicate.from..predicate.to,
            version: deletion.version,
            is_of_run,
            may_be_rename,
        })
    }

    /// Whether this record covers source points of the results in `track`.
    fn concerns(&self, query: &Query, track: &SeriesField) -> bool {
        let (database, policy) = self.place;
        let result_measurement = measurement_name(&track.series);
        let result_field = String::from_utf8_lossy(&track.field);
        let is_source = |name: &String| {
            let is_read = match &self.field {
                Some(field) => query.derives(self.place, name, field, &result_field),
                None => query.reads((database, policy), name, None),
            };
            is_read && query.result_measurement(name) == result_measurement
        };

        self.kept_tags.decide(&track.series) == Some(true)
            && self.measurements.iter().any(is_source)
    }
}

/// The deletion records that show which points the source of one query has lost.
pub(super) struct DeletionEvidence<'e> {
    query: &'e Query,
    records: Vec<SourceDeletion<'e>>,
    /// The positions of the records that concern each track.
    records_by_field: BTreeMap<SeriesField, Vec<usize>>,
}

impl<'e> DeletionEvidence<'e> {
    pub(super) async fn collect(
        client: &Client,
        query: &'e Query,
        times: &Range<i64>,
        runs: &[Arc<SavedRun>],
    ) -> Result<Self> {
        let map = client.map();
        let sources: Vec<&Place> = query.sources().collect();

        let mut records = Vec::new();
        for place in sources {
            let Some((database, policy)) = find(&map, place) else { continue };
            let deletions = client.admin().deletions(&database.name).await?;
            let schema = map.schema(database, policy.id);
            let stored: Vec<Bytes> =
                schema.measurements.iter().map(|own| own.name.clone()).collect();
            for deletion in &deletions {
                let is_near = deletion.predicate().overlaps(policy.id, times.start, times.end);
                if is_near && !deletion.is_accepted_loss() {
                    records.extend(SourceDeletion::of(runs, query, place, &stored, deletion));
                }
            }
        }
        Ok(Self { query, records, records_by_field: BTreeMap::new() })
    }

    /// Whether a deletion has removed source points of a result since it was written.
    pub(super) fn shows_deletion(
        &mut self,
        track: &SeriesField,
        time: i64,
        version: Version,
    ) -> bool {
        let Self { query, records, records_by_field: concerning } = self;
        let window = query.schedule.window(time);
        let positions = concerning.entry(track.clone()).or_insert_with(|| {
            (0..records.len()).filter(|at| records[*at].concerns(query, track)).collect()
        });

        let mut is_deleted = false;
        for record in positions.iter().map(|at| &records[*at]) {
            if record.version < version || overlap(&record.times, &window).is_empty() {
                continue;
            }
            if record.may_be_rename {
                return false;
            }

            // A record for all times does not show that this window had any points.
            is_deleted |= !record.is_of_run && record.times != (i64::MIN..i64::MAX);
        }
        is_deleted
    }
}

/// Returns the terms of a top-level AND, or else the condition itself.
fn conjuncts(condition: &Condition) -> &[Condition] {
    match condition {
        Condition::All(terms) => terms,
        other => std::slice::from_ref(other),
    }
}

/// Returns the measurements that a predicate certainly covers. `stored` lists the measurements of
/// the policy.
fn measurements<'p>(predicate: &'p Predicate, stored: &'p [Bytes]) -> &'p [Bytes] {
    if let Some(name) = &predicate.measurement {
        return std::slice::from_ref(name);
    }
    if !predicate.tests_measurement() {
        return stored;
    }

    let listed = conjuncts(&predicate.tags).iter().find_map(|term| match term {
        Condition::TagIn { key, values } if key == MEASUREMENT_KEY => Some(&values[..]),
        _ => None,
    });
    listed.unwrap_or_default()
}

/// Whether a condition tests only tags that the query keeps. It then holds either for all source
/// series of a result, or for none of them.
pub(super) fn tests_only_kept_tags(condition: &Condition, query: &Query) -> bool {
    let is_kept = |key: &[u8]| key != MEASUREMENT_KEY && query.keeps_tag(key);
    match condition {
        Condition::All(terms) | Condition::Any(terms) => {
            terms.iter().all(|term| tests_only_kept_tags(term, query))
        }
        Condition::Not(inner) => tests_only_kept_tags(inner, query),
        Condition::TagIn { key, .. } | Condition::TagMatches { key, .. } => is_kept(key),
        Condition::TagsEqual(one, other) => is_kept(one) && is_kept(other),
        Condition::Field { .. } | Condition::FieldMatches { .. } | Condition::MeasurementIn(_) => {
            false
        }
    }
}
