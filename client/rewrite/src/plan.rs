//! Computes the new values of a piece, and records the problems that the old values cause.
//!
//! A *piece* is the chunk of values that `quorate rewrite` handles at a time. A *track* is one
//! field of one series, and the *target* is the track that receives a value.
//!
//! Invariants: each old value gets a new value, or is skipped. The running time depends only on the
//! number of values, however many series are merged. The module is pure.

use std::collections::{BTreeMap, HashSet};

use quorate_protocol::point::Value;

use super::{
    Choices, Job, OnConflict, Preview, Result,
    convert::{ConversionError, convert},
    impact::QueryImpacts,
    job::RewriteProcedure,
    points::{PointSet, PointSetBuilder, SeriesField, TimedValue},
    preview::ValueProblem,
    scaled::SuspectValues,
};

/// The new values of a piece, and the old values that are skipped.
#[derive(Default)]
pub(super) struct PiecePlan {
    pub(super) after: PointSet,
    /// The old values that get no new value.
    pub(super) skipped: PointSet,
}

/// Plans the values of one piece.
pub(super) struct PiecePlanner<'a> {
    pub(super) job: &'a Job,
    pub(super) choices: Choices,
    pub(super) policy: &'a str,
    /// The first time that the target accepts.
    pub(super) earliest_accepted_time: i64,
    /// The values that the target already stores.
    pub(super) taken: &'a PointSet,
    /// The values that may be scaled already.
    pub(super) suspects: &'a SuspectValues,
    pub(super) preview: &'a mut Preview,
    /// Receives the collisions of results, which are judged once their queries have plans. They
    /// stay in place without `overwrite`, in case their window cannot be computed after all.
    pub(super) impacts: &'a mut QueryImpacts,
}

impl PiecePlanner<'_> {
    pub(super) fn plan(&mut self, old: &PointSet) -> Result<PiecePlan> {
        let mut after = PointSetBuilder::default();
        let mut skipped = PointSet::default();
        let taken = self.taken;
        // Only a change of tags can give two series one target.
        let may_merge = self.job.change.as_ref().is_some_and(|change| !change.tags.is_empty());
        let place = (self.job.database.clone(), self.job.target_policy(self.policy).to_owned());

        // The times at which each target already gets a value from this piece.
        let mut filled = BTreeMap::<SeriesField, HashSet<i64>>::new();

        for (track, values) in &old.tracks {
            let target = self.job.target(track)?;
            let filled = filled.entry(target.clone()).or_default();
            let mut stored = taken.cursor(&target);
            let mut new = Vec::with_capacity(values.len());
            let mut left = Vec::new();
            let mut collisions = Vec::new();

            // The annotations of two merged points do not count as a separate conflict.
            let is_companion = self.job.moves_companion(&track.field);
            let is_result = !is_companion && !self.impacts.of_writers(&place, &target).is_empty();

            // The totals of two series or fields are two parts of a whole, even if they are equal.
            let joins_totals =
                is_result && target != *track && self.impacts.has_totals(&place, &target);

            for timed in values {
                let value = self.convert(track, timed).filter(|value| {
                    let problem = if filled.contains(&timed.time) && !is_companion {
                        ValueProblem::Merged
                    } else if stored
                        .at(timed.time)
                        .is_some_and(|other| joins_totals || other != value)
                    {
                        ValueProblem::Taken
                    } else {
                        return true;
                    };

                    if is_result {
                        collisions.push(timed.time);
                    } else {
                        self.preview.record_problem(problem, track, timed);
                    }
                    self.choices.on_conflict == Some(OnConflict::Overwrite)
                });

                let Some(value) = value else {
                    left.push(timed.clone());
                    continue;
                };
                if may_merge {
                    filled.insert(timed.time);
                }
                new.push(TimedValue { time: timed.time, value });
            }

            if !collisions.is_empty() {
                for impact in self.impacts.of_writers(&place, &target) {
                    impact.collisions.entry(track.clone()).or_default().extend(&collisions);
                }
            }
            after.add(target, new);
            skipped.add(track.clone(), left);
        }
        Ok(PiecePlan { after: after.finish(), skipped })
    }

    /// Returns the new value for an old value, or `None` if it must be skipped.
    fn convert(&mut self, track: &SeriesField, timed: &TimedValue) -> Option<Value> {
        let job = self.job;
        let mut scale = job.scale();
        if let Some(problem) = self.suspects.of(track, timed.time) {
            self.preview.record_problem(problem, track, timed);
            match (problem, job.procedure()) {
                (ValueProblem::Corrected, RewriteProcedure::Overwrite) => return None,
                // The value has the new unit already, but it still needs its new name or type.
                (ValueProblem::Corrected, _) => scale = None,
                (ValueProblem::Unclear, _) => {}
                _ if job.skips_scaled(self.choices) => return None,
                _ => {}
            }
        }

        if timed.time < self.earliest_accepted_time {
            let stays_in_policy = job.target_policy(self.policy) == self.policy;
            let is_rename = job.procedure() == RewriteProcedure::Relocate && stays_in_policy;
            let problem = if is_rename { ValueProblem::Outlived } else { ValueProblem::Expired };
            self.preview.record_problem(problem, track, timed);
            return None;
        }

        if job.moves_companion(&track.field) {
            return Some(timed.value.clone());
        }

        let kind = job.change.as_ref().and_then(|change| change.kind);
        let kind = kind.unwrap_or(timed.value.field_type());

        // The first attempt forbids rounding, so that the preview counts the inexact values even
        // with `--round`.
        match convert(&timed.value, scale, kind, false) {
            Ok(value) => Some(value),
            Err(ConversionError::Invalid) => {
                self.preview.record_problem(ValueProblem::Invalid, track, timed);
                None
            }
            Err(ConversionError::Inexact) => {
                self.preview.record_problem(ValueProblem::Inexact, track, timed);
                convert(&timed.value, scale, kind, self.choices.round).ok()
            }
        }
    }
}
