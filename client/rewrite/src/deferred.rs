//! Finishes the corrections that an earlier run had to *defer*, because the type of their field
//! could not hold the new results. That run has saved them, and the conversion of the field stores
//! them.
//!
//! Invariant: a deferred result is replaced only while it still has its saved old value. So one
//! that the user has scaled or corrected since is left alone.

use std::sync::Arc;

use quorate_influxql::continuous::Selection;
use quorate_protocol::schema::FieldType;

use super::{
    Mend, QueryReport, Result,
    compare::{ResultComparison, ResultFilter},
    convert::{convert, is_close},
    followers::ClusterQuery,
    impact::QueryImpacts,
    job::RewriteProcedure,
    journal::ResultValues,
    kept::KeptByReason,
    owner,
    points::{PointSet, measurement_name},
    recomputed::narrowest_tag,
    runs::SavedRun,
    state::{ResultPiece, RewriteStage},
};

/// The pieces of deferred results that one query has in the policies of a conversion.
struct DeferredPieces {
    defined: Arc<ClusterQuery>,
    /// Each run, with the index of a piece among its results.
    pieces: Vec<(Arc<SavedRun>, usize)>,
}

impl Mend<'_> {
    /// Adds the deferred results that the job will store to `impacts`, and counts them.
    pub(super) async fn plan_deferred(
        &self,
        impacts: &mut QueryImpacts,
    ) -> Result<Vec<QueryReport>> {
        let mut reports = Vec::new();
        for DeferredPieces { defined, pieces } in self.deferred_pieces().await? {
            let mut report = QueryReport::new(&defined, &KeptByReason::new());
            for (run, index) in pieces {
                let saved = self.load_deferred(&run, &run.state.results[index])?;
                impacts.add_changed(defined.query.target(), &saved.new);
                report.computed += saved.new.count();
            }
            reports.push(report);
        }
        Ok(reports)
    }

    /// Stores the deferred results of the job's field, which has the type `kind` by now.
    pub(super) async fn store_deferred(&mut self, kind: FieldType) -> Result<Vec<QueryReport>> {
        // A resumed run has just taken the results that it had stored for those of another writer.
        for policy in self.policies()? {
            let own = self.count_stored_deferred(&policy).await?;
            self.state.unwritten = self.state.unwritten.saturating_sub(own);
        }

        let mut reports = Vec::new();
        for DeferredPieces { defined, pieces } in self.deferred_pieces().await? {
            let mut report = QueryReport::new(&defined, &KeptByReason::new());
            for (run, index) in pieces {
                let piece = &run.state.results[index];
                let saved = self.load_deferred(&run, piece)?;
                self.store_deferred_piece(&defined, piece, &saved, kind, &mut report).await?;
            }
            reports.push(report);
        }
        Ok(reports)
    }

    async fn store_deferred_piece(
        &mut self,
        defined: &ClusterQuery,
        piece: &ResultPiece,
        saved: &ResultValues,
        kind: FieldType,
        report: &mut QueryReport,
    ) -> Result<()> {
        let series = [saved.old.series(), saved.new.series()].concat();
        if series.is_empty() {
            return Ok(());
        }

        let query = &defined.query;
        let series: Vec<_> = series.iter().map(|key| defined.project(key)).collect();
        let selection = Selection {
            measurements: self.job().measurement.iter().cloned().collect(),
            tags: narrowest_tag(&series).into_iter().collect(),
            fields: self.job().field.iter().cloned().collect(),
        };
        let filter = ResultFilter::selected(defined, selection);
        let mut comparison =
            ResultComparison::new(self.client, filter, piece.windows.iter().collect(), true)
                .await?;

        loop {
            let mut version = self.version_for_results(query).await?;
            let Some(chunk) = comparison.next(&|_| self.step("computing")).await? else {
                return Ok(());
            };
            let unexpired_from = query.first_unexpired(&self.client.map(), self.now());

            let mut values = ResultValues::default();
            for ((track, time), pair) in chunk.windows.into_values().flatten() {
                let old = saved.old.cursor(&track).at(time);
                let new = saved.new.cursor(&track).at(time);
                let is_unchanged = match (&pair.stored, old) {
                    (Some(stored), Some(old)) => is_close(&stored.value, old),
                    (None, None) => new.is_some(),
                    _ => false,
                };
                if !is_unchanged {
                    continue;
                }

                // The points may have changed again. The saved result stands in for those that
                // have expired or moved away.
                let computed = pair.computed.as_ref();
                let computed =
                    computed.filter(|value| time >= unexpired_from && !query.may_be_filler(value));
                let new = computed.or(new).map(|value| convert(value, None, kind, false));
                let Ok(new) = new.transpose() else { continue };

                if let Some(stored) = &pair.stored {
                    version = version.max(stored.version);
                }
                values.add(&track, time, pair.stored.map(|stored| stored.value), new);
            }

            let (written, removed) = self.replace_results(defined, &values, version).await?;
            report.computed += written;
            report.removed += removed;
        }
    }

    /// Finds the results that other runs have deferred in the policies that the job converts.
    async fn deferred_pieces(&self) -> Result<Vec<DeferredPieces>> {
        let mut all = Vec::new();
        if !matches!(self.job().procedure(), RewriteProcedure::Retype(_)) {
            return Ok(all);
        }

        let map = self.map().await?;
        let is_of_cluster = |run: &&Arc<SavedRun>| {
            owner(&map, &run.state.job.database).is_ok_and(|owner| owner == run.state.owner)
        };
        for defined in self.queries().await? {
            if !self.writes_results_of(&defined.query) {
                continue;
            }

            let mut pieces = Vec::new();
            for run in self.others.iter().filter(is_of_cluster) {
                // An undo makes the results that its run has deferred void.
                let is_undone =
                    matches!(run.state.stage, RewriteStage::Undoing | RewriteStage::Undone);
                for (index, piece) in run.state.results.iter().enumerate() {
                    if piece.is_deferred
                        && piece.query == defined.id
                        && piece.is_of_undo == is_undone
                    {
                        pieces.push((Arc::clone(run), index));
                    }
                }
            }
            if !pieces.is_empty() {
                all.push(DeferredPieces { defined, pieces });
            }
        }
        Ok(all)
    }

    fn load_deferred(&self, run: &SavedRun, piece: &ResultPiece) -> Result<ResultValues> {
        let ResultValues { old, new } = run.files.load_results(piece)?;
        Ok(ResultValues { old: self.in_own_field(&old), new: self.in_own_field(&new) })
    }

    fn in_own_field(&self, results: &PointSet) -> PointSet {
        let job = self.job();
        results.filter(&|track, _| {
            job.field.as_ref().is_some_and(|field| track.field == *field)
                && job.measurement == Some(measurement_name(&track.series))
        })
    }

    /// Counts the values of the converted field in a policy that differ from their conversion only
    /// because this run has stored deferred results.
    pub(super) async fn count_stored_deferred(&self, policy: &str) -> Result<u64> {
        let place = self.place(policy);
        let mut count = 0;
        for piece in &self.state.results {
            if piece.place != place || piece.is_deferred || piece.is_of_undo {
                continue;
            }

            let ResultValues { old, new } = self.journal.files.load_results(piece)?;
            let changed = self.in_own_field(&new).missing_in(&old);
            let stored = self.source(policy).read_stored(&changed).await?;
            count += changed.count() - changed.missing_in(&stored).count();
        }
        Ok(count)
    }
}
