//! Takes a run of `quorate rewrite` or `quorate delete --where` through its stages. The run has
//! saved its values to files in chunks, called *pieces*. This module applies the pieces by the
//! job's procedure, or undoes them.
//!
//! Invariants: the state is stored before the first change, and after each piece. The state says
//! which pieces may have been applied, but not whether they are still in effect. So a resumed run
//! checks each of them again.

use quorate_protocol::boxed;

use super::{
    Advice, Mend, Outcome, Preview, QueryReport, Result, correction::RestoredWindows,
    job::RewriteProcedure, matching::RunDirection, state::RewriteStage, stop,
};

/// How far earlier processes got with a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PieceAttempt {
    First,
    /// An earlier process may have applied some of its values.
    Interrupted,
    /// An earlier process has applied it, but a backup may have been restored over it since.
    Finished,
}

impl Mend<'_> {
    /// Makes the saved values durable. From then on the run can be continued and undone, though it
    /// has changed nothing yet.
    #[boxed]
    pub async fn begin(&mut self, preview: &Preview) -> Result<()> {
        preview.check()?;
        if self.state.stage == RewriteStage::New {
            // The cluster is checked again, because the user's confirmation may have taken a long
            // time.
            self.check_cluster().await?;

            let known = self.client.admin().definitions().await?;
            self.state.began = Some(known.now_ns.cast_signed());
            if self.job().scale().is_some() {
                self.state.queries = known.queries().map(|query| query.text.clone()).collect();
            }
        }
        self.start(RunDirection::Apply)
    }

    /// Stores all that a later process needs, before the first change.
    pub(super) fn start(&mut self, direction: RunDirection) -> Result<()> {
        self.journal.seal(&self.state.pieces)?;
        self.journal.store_plans(direction, self.plans.as_deref().unwrap_or_default())?;
        self.store(match direction {
            RunDirection::Apply => RewriteStage::Applying,
            RunDirection::Undo => RewriteStage::Undoing,
        })
    }

    /// Stores that the run is finished or undone.
    pub(super) async fn finish(&mut self, stage: RewriteStage) -> Result<()> {
        let now = Some(self.cluster_time().await?);
        match stage {
            RewriteStage::Undone => self.state.undo_ended = now,
            _ => self.state.ended = now,
        }
        self.store(stage)
    }

    /// Makes the changes, after [`Self::begin`]. The call may be cancelled at any moment.
    #[boxed]
    pub async fn apply(&mut self) -> Result<Outcome> {
        if self.state.stage != RewriteStage::Applying {
            stop!("the run has not begun");
        }
        self.apply_pieces().await.map_err(|why| {
            why.with_progress(format!(
                "at least {} of {} values are processed, and all original values are saved",
                self.applied_values(),
                self.saved_values()
            ))
            .help(format!(
                "repeat the same command to continue, or undo it with '{}'",
                self.undo_command()
            ))
        })
    }

    async fn apply_pieces(&mut self) -> Result<Outcome> {
        let procedure = self.job().procedure();
        if let RewriteProcedure::Retype(kind) = procedure {
            self.drop_old_type(kind).await?;
        }

        // `unwritten` is counted anew, because the loop also visits the finished pieces.
        let finished = self.state.done;
        self.state.unwritten = 0;
        for index in 0..self.state.pieces.len() {
            let attempt = if index < finished {
                self.step("checking");
                PieceAttempt::Finished
            } else if index == finished && self.is_resumed {
                PieceAttempt::Interrupted
            } else {
                PieceAttempt::First
            };

            let piece = &self.state.pieces[index];
            let unwritten = match procedure {
                RewriteProcedure::Relocate => self.apply_relocation(piece, attempt).await?,
                RewriteProcedure::Overwrite => self.apply_overwrite(piece, attempt).await?,
                RewriteProcedure::Retype(_) => self.apply_retype(piece, attempt).await?,
            };

            self.state.unwritten += unwritten;
            if attempt != PieceAttempt::Finished {
                self.state.done += 1;
                self.store(RewriteStage::Applying)?;
            }
        }

        self.step("finishing");
        let mut left = match procedure {
            RewriteProcedure::Relocate => self.left_by_relocation().await?,
            RewriteProcedure::Overwrite => self.left_by_overwrite().await?,
            RewriteProcedure::Retype(_) => 0,
        };
        let reruns = self.follow_ups().await?;
        let mut results = match procedure {
            RewriteProcedure::Retype(kind) => self.store_deferred(kind).await?,
            _ => Vec::new(),
        };
        let advice = self.correct_results(RunDirection::Apply, &RestoredWindows::new()).await?;
        results.extend(advice.results);

        // A result that was skipped for a collision is gone or right once it is computed again.
        if left > 0 && self.job().moves_values() && !results.is_empty() {
            let in_source = self.left_by_relocation().await?;
            left = left.min(in_source.saturating_sub(self.recomputed_in_source().await?));
        }

        let advice = Advice { reruns, results, conversions: advice.conversions };
        self.finish(RewriteStage::Finished).await?;
        Ok(Outcome { left, unwritten: self.state.unwritten, advice })
    }

    /// Decides which results of continuous queries the undo computes again, and returns that.
    #[boxed]
    pub async fn plan_undo(&mut self) -> Result<Vec<QueryReport>> {
        let impacts = self.saved_impacts(RunDirection::Undo).await?;
        self.plan_results(RunDirection::Undo, impacts).await
    }

    /// Refuses an undo that would damage later changes, would need too many deletion records, or
    /// would stop half-way. It must follow [`Self::plan_undo`].
    #[boxed]
    pub async fn check_undo(&self) -> Result<()> {
        self.check_no_later_run()?;
        if self.state.stage != RewriteStage::Undoing {
            self.check_start_of_undo().await?;
        }
        match self.job().procedure() {
            RewriteProcedure::Relocate => self.check_places_of_relocation().await,
            RewriteProcedure::Overwrite => self.check_undo_of_overwrite().await,
            RewriteProcedure::Retype(kind) => self.check_undo_of_retype(kind).await,
        }
    }

    /// Runs the checks that apply only before an undo begins. An interrupted undo has passed them
    /// already, and its own changes could make them fail.
    async fn check_start_of_undo(&self) -> Result<()> {
        if self.job().backfill.is_some() {
            return Ok(());
        }
        self.check_cluster().await?;

        // The weight of a deletion record is its size, of which the cluster limits the total.
        let needed = self.state.begun_pieces().iter().map(|piece| piece.undo_weight).sum();
        let capacity = self.deletion_capacity().await?;
        if needed > capacity {
            let advice = "'quorate write' loads the old values from before.lp.zst in any case";
            return Err(self.capacity_error(needed, capacity).help(advice));
        }
        if self.job().procedure() == RewriteProcedure::Relocate {
            self.check_undo_of_relocation().await?;
        }
        Ok(())
    }

    /// Brings the old values back, and removes the new ones. The call may be cancelled at any
    /// moment.
    #[boxed]
    pub async fn undo(&mut self) -> Result<Outcome> {
        self.journal.seal(&self.state.pieces)?;
        if self.plans.is_none() {
            self.plan_undo().await?;
        }
        self.check_undo().await?;
        if self.state.stage != RewriteStage::Undoing {
            self.state.undo_began = Some(self.cluster_time().await?);
        }

        // During an undo, `done` counts down. A resumed undo starts again from the last piece.
        let pieces = self.state.begun_pieces().len();
        self.state.undo_from = Some(pieces);
        self.state.done = pieces;
        self.state.unwritten = 0;
        self.start(RunDirection::Undo)?;
        self.undo_pieces().await.map_err(|why| {
            why.with_progress(format!(
                "up to {} values are not restored yet",
                self.applied_values()
            ))
            .help("repeat the same command to continue")
        })
    }

    async fn undo_pieces(&mut self) -> Result<Outcome> {
        // The run has changed the results last, and they may be among its selected values.
        let restored = self.restore_results().await?;

        let procedure = self.job().procedure();
        if let RewriteProcedure::Retype(kind) = procedure {
            self.drop_new_type(kind).await?;
        }

        // The pieces are undone in reverse order.
        while let Some(piece) = self.state.pieces[..self.state.done].last() {
            let unwritten = match procedure {
                RewriteProcedure::Relocate => self.undo_relocation(piece).await?,
                RewriteProcedure::Overwrite => self.undo_overwrite(piece).await?,
                RewriteProcedure::Retype(_) => self.undo_retype(piece).await?,
            };
            self.state.unwritten += unwritten;
            self.state.done -= 1;
            self.store(RewriteStage::Undoing)?;
        }

        let advice = self.correct_results(RunDirection::Undo, &restored).await?;
        self.finish(RewriteStage::Undone).await?;
        Ok(Outcome { left: 0, unwritten: self.state.unwritten, advice })
    }

    pub(super) fn store(&mut self, stage: RewriteStage) -> Result<()> {
        self.state.stage = stage;
        self.state.at = self.now();
        self.journal.store(&self.state)
    }

    pub(super) fn applied_values(&self) -> u64 {
        self.state.pieces.iter().take(self.state.done).map(|piece| piece.values).sum()
    }

    /// The number of saved old values. For a backfill, those are the results of its own query.
    pub fn saved_values(&self) -> u64 {
        let results = self.state.results.iter().filter(|piece| self.is_backfilled(piece.query));
        let results = results.map(|piece| piece.old_values);
        self.state.pieces.iter().map(|piece| piece.values).chain(results).sum()
    }

    /// Reports the beginning of a step to the progress callback.
    pub(super) fn step(&self, name: &'static str) {
        self.report(name, 0);
    }

    /// Reports the progress of a step that has finished `within_piece` values of the current piece.
    pub(super) fn report(&self, name: &'static str, within_piece: u64) {
        let total = self.saved_values();
        let applied = self.applied_values();
        let done =
            if self.state.stage == RewriteStage::Undoing { total - applied } else { applied };
        (self.progress)(name, total.min(done + within_piece), total);
    }
}
