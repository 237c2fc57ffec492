//! The procedure that changes the type of a field in place, and its undo. Both drop the whole
//! field, and load it again.
//!
//! `quorate rewrite --as` first saves the old and the converted values to files, in chunks that are
//! called *pieces*. That step is the *survey*. A *sender* is an application that writes the field.
//!
//! Invariants: a field is dropped only if it has just been found to hold nothing but saved values.
//! The map shows how far an earlier process got, because a field that a sender registers after a
//! drop has a new id. The saved pieces of a dropped id are the only copy of its values, and are
//! never discarded.

use std::time::Duration;

use quorate_client::error::WriteError;
use quorate_protocol::{code::Code, id::FieldId, map::Field, schema::FieldType};
use tokio::time::{Instant, sleep_until};

use super::{
    Counts, Error, Mend, Result, apply::PieceAttempt, job::RewriteProcedure, journal::SavedFile,
    state::RewritePiece, survey::RewriteSurvey,
};

/// The minimum time for which a field is watched, to notice programs that write past timestamps.
const MIN_WATCH_TIME: Duration = Duration::from_secs(1);

/// The job's field in one policy.
struct PolicyField {
    policy: String,
    field: Field,
}

/// How a field differs from some saved values.
struct FieldDifference {
    /// The number of saved values that the field lacks.
    missing: u64,
    /// The number of the field's values that are not saved.
    others: u64,
}

impl Mend<'_> {
    /// Saves the field in each policy in which its type is not `kind`, even if an earlier process
    /// has already saved it.
    pub(super) async fn survey_for_retype(
        &mut self,
        kind: FieldType,
        survey: &mut RewriteSurvey,
    ) -> Result<()> {
        for policy in self.policies()? {
            let Some(field) = self.field_in(&*self.map().await?, &policy).cloned() else {
                continue;
            };
            if field.kind != kind {
                self.survey_field(&policy, &field, survey).await?;
            } else if self.is_new() {
                let found = format!("the field already has that type in policy {policy:?}");
                if self.job().scale().is_some() {
                    let why =
                        Error::new(found).help("leave out --as, or choose a policy with --rp");
                    survey.preview.obstacles.push(why);
                } else {
                    survey.preview.notes.push(found);
                }
            }
        }
        // The replaced pieces were kept until now, so that the survey did not overwrite bytes to
        // which the stored state refers.
        self.state.pieces.retain(|piece| piece.values > 0);
        Ok(())
    }

    async fn survey_field(
        &mut self,
        policy: &str,
        field: &Field,
        survey: &mut RewriteSurvey,
    ) -> Result<()> {
        self.check_no_live_writes(policy, &mut survey.preview).await?;
        self.check_unless_dry_run(&survey.preview)?;

        // Count the values before and after the survey, to notice writes in between.
        let count = self.count(self.job().query(policy)).await?;
        let began = Instant::now();
        let known_pieces = self.state.pieces.len();
        let known_counts = self.state.counts.len();
        self.survey_policy(policy, survey).await?;
        sleep_until(began + MIN_WATCH_TIME).await;
        if self.count(self.job().query(policy)).await? != count
            || self.field_in(&*self.map().await?, policy) != Some(field)
        {
            survey.preview.add_obstacle(
                "written",
                Error::new(format!("the field is being written in policy {policy:?}"))
                    .help("stop or correct the field's senders, and repeat the command"),
            );
        }
        if self.state.counts.len() == known_counts {
            self.note_empty_field(policy, field)?;
        }

        // This survey has read all values of this field id, so it replaces any earlier survey of
        // that id. Its pieces go first, because the newest values must be written first to win.
        let state = &mut self.state;
        let pieces = state.pieces.split_off(known_pieces);
        let counts = state.counts.split_off(known_counts);

        // Zero values mark a piece as replaced. `survey_for_retype` removes it at the end.
        for piece in &mut state.pieces {
            if piece.policy == policy && piece.field == Some(field.id) {
                piece.values = 0;
            }
        }
        state.counts.retain(|counts| counts.policy != policy || counts.field != Some(field.id));
        state.pieces.splice(..0, pieces);
        state.counts.extend(counts);
        state.done = 0;
        Ok(())
    }

    /// Makes the run drop a field that has no values left, because its type outlives them.
    fn note_empty_field(&mut self, policy: &str, field: &Field) -> Result<()> {
        let measurement = self.job().measurement.clone().unwrap_or_default();
        self.state.counts.push(Counts {
            policy: policy.to_owned(),
            measurement,
            field: Some(field.id),
            ..Counts::default()
        });
        if !self.choices.dry_run {
            self.journal.create_files(&self.state)?;
        }
        Ok(())
    }

    /// Drops the field in each policy in which its type is not `kind`. Fails if the field there
    /// does not hold exactly the values that were saved from its id.
    pub(super) async fn drop_old_type(&self, kind: FieldType) -> Result<()> {
        for PolicyField { policy, field } in self.registered_fields().await? {
            if field.kind == kind {
                continue;
            }
            let difference = self.compare_field(&policy, Some(field.id), SavedFile::Before).await?;
            if difference.missing + difference.others > 0 {
                return Err(Error::new(format!(
                    "the field has changed in policy {policy:?} since it was saved"
                ))
                .help("stop or correct the field's senders"));
            }
            self.drop_field(&policy).await?;
        }
        Ok(())
    }

    /// Writes the converted values of a piece. Returns the number of saved values for which no new
    /// value was written.
    pub(super) async fn apply_retype(
        &self,
        piece: &RewritePiece,
        attempt: PieceAttempt,
    ) -> Result<u64> {
        let mut after = self.journal.files.load_file(piece, SavedFile::After)?;
        let location = self.target(&piece.policy);
        if attempt != PieceAttempt::Finished || !location.has_all(&after.points).await? {
            // Any value that was written to the field since its drop is newer than the saved value,
            // and stays.
            self.fill(location, &mut after).await?;
        }
        Ok(piece.values - after.points.count())
    }

    /// Refuses an undo before it begins, if its drop would delete values that senders have written
    /// since, or if the field has a third type by now.
    pub(super) async fn check_undo_of_retype(&self, kind: FieldType) -> Result<()> {
        for PolicyField { policy, field } in self.registered_fields().await? {
            if field.kind == kind {
                // The undo restores these results before it drops the field.
                let restored = self.count_stored_deferred(&policy).await?;
                self.check_only_converted(&policy, restored).await?;
                continue;
            }
            for piece in self.state.pieces.iter().filter(|piece| piece.policy == policy) {
                let before = self.journal.files.load_file(piece, SavedFile::Before)?;
                self.source(&policy).check_old_types(&before.points)?;
            }
        }
        Ok(())
    }

    /// Drops the field in each policy in which it has the type `kind`. Fails if the field there has
    /// values other than the converted values.
    pub(super) async fn drop_new_type(&self, kind: FieldType) -> Result<()> {
        for PolicyField { policy, field } in self.registered_fields().await? {
            if field.kind == kind {
                self.check_only_converted(&policy, 0).await?;
                self.drop_field(&policy).await?;
            }
        }
        Ok(())
    }

    /// Restores the old values of a piece. Returns the number of values that were not written.
    pub(super) async fn undo_retype(&self, piece: &RewritePiece) -> Result<u64> {
        let mut before = self.journal.files.load_file(piece, SavedFile::Before)?;
        Ok(self.fill(self.source(&piece.policy), &mut before).await?.count())
    }

    /// The field as it is now in each policy with saved values.
    async fn registered_fields(&self) -> Result<Vec<PolicyField>> {
        let map = self.map().await?;
        let mut all = Vec::<PolicyField>::new();
        for policy in self.state.counts.iter().map(|counts| &counts.policy) {
            if let Some(field) = self.field_in(&map, policy)
                && all.iter().all(|known| known.policy != *policy)
            {
                all.push(PolicyField { policy: policy.clone(), field: field.clone() });
            }
        }
        Ok(all)
    }

    async fn drop_field(&self, policy: &str) -> Result<()> {
        let job = self.job();
        if let Some((measurement, field)) = job.measurement.as_ref().zip(job.field.as_ref()) {
            self.step("dropping");
            let admin = self.client.admin();
            admin.drop_field_in_policy(&job.database, policy, measurement, field).await?;
        }
        Ok(())
    }

    async fn check_only_converted(&self, policy: &str, exempt: u64) -> Result<()> {
        let FieldDifference { others, .. } =
            self.compare_field(policy, None, SavedFile::After).await?;
        let others = others.saturating_sub(exempt);
        if others > 0 {
            return Err(Error::new(format!(
                "the field has {others} newer values in policy {policy:?}, which a change of its \
                 type would delete"
            ))
            .help(
                "stop the field's senders, and move those values away with 'quorate rewrite', \
                 --from and --to-field",
            ));
        }
        Ok(())
    }

    /// Compares the stored field with the old or the new values of the pieces that were saved from
    /// field `id`. Without an id, all pieces of the policy count.
    async fn compare_field(
        &self,
        policy: &str,
        id: Option<FieldId>,
        which: SavedFile,
    ) -> Result<FieldDifference> {
        let is_compared =
            |piece: &&RewritePiece| piece.policy == policy && (id.is_none() || piece.field == id);
        let pieces: Vec<&RewritePiece> = self.state.pieces.iter().filter(is_compared).collect();
        let mut saved = 0;
        let mut missing = 0;
        for (index, piece) in pieces.iter().enumerate() {
            self.step("comparing");
            let mut points = self.journal.files.load_file(piece, which)?.points;
            // A sender may have repeated a point after the drop, and it must count once.
            for newer in pieces[..index].iter().filter(|newer| newer.field != piece.field) {
                points.subtract(&self.journal.files.load_file(newer, which)?.points);
            }
            saved += points.count();
            missing += points.missing_in(&self.source(policy).read_stored(&points).await?).count();
        }

        let others = self.count(self.job().query(policy)).await?.abs_diff(saved - missing);
        Ok(FieldDifference { missing, others })
    }

    /// Turns a failed write into a message for the user.
    pub(super) fn write_failed(&self, error: &WriteError) -> Error {
        let is_conflict = error.failed.iter().any(|failed| failed.code == Code::TypeConflict);
        match self.job().procedure() {
            RewriteProcedure::Retype(_) if is_conflict => {
                Error::new("a sender has recreated the field with its old type")
                    .help("stop or correct that sender, and leave its values as they are")
            }
            _ => Error::of_write(error),
        }
    }
}
