//! Changes the type of a field in its place, which takes a drop of the whole field.
//!
//! Invariants: a field is dropped only if it has just been found to hold nothing but saved values. The map tells what an earlier
//! process has done, because a field that a sender registers after a drop has a new id. The pieces of a dropped id are the only
//! copy of its values, and are never given up.

use std::{collections::BTreeSet, time::Duration};

use quorate_client::WriteError;
use quorate_protocol::{code::Code, id::FieldId, schema::FieldType};
use tokio::time::{Instant, sleep_until};

use super::{
    Error, Mend, Preview, Result,
    job::Removal,
    journal::{Piece, Stage},
    points::Points,
    stop,
};

/// The least time for which a field is watched, to notice a sender of old times.
const WATCH: Duration = Duration::from_secs(1);

impl Mend<'_> {
    /// Saves the field in each policy in which it has another type than `kind`, also if an earlier process has done so.
    pub(super) async fn survey_for_drop(
        &mut self,
        kind: FieldType,
        preview: &mut Preview,
    ) -> Result<()> {
        for policy in self.policies()? {
            let Some(field) = self.field_in(&*self.map().await?, &policy).cloned() else {
                continue;
            };
            if field.kind == kind {
                if self.is_new() && self.job().scale().is_some() {
                    stop!(
                        "the field already has that type in policy {policy:?}; leave out --as, or choose a policy with --rp"
                    );
                }
                preview.notes.extend(
                    self.is_new()
                        .then(|| format!("the field already has that type in policy {policy:?}")),
                );
                continue;
            }
            self.check_quiet(&policy).await?;
            let (count, began) = (self.count(self.job().query(&policy)).await?, Instant::now());
            let known = (self.state.pieces.len(), self.state.counts.len());
            self.survey_policy(&policy, preview).await?;
            sleep_until(began + WATCH).await;
            if self.count(self.job().query(&policy)).await? != count
                || self.field_in(&*self.map().await?, &policy) != Some(&field)
            {
                stop!(
                    "the field is being written in policy {policy:?}; stop or correct its senders, and repeat the command"
                );
            }
            // The survey has read all that this id has, and so replaces an earlier one. The newest values are written first, and win.
            let state = &mut self.state;
            let (pieces, counts) =
                (state.pieces.split_off(known.0), state.counts.split_off(known.1));
            state
                .pieces
                .iter_mut()
                .filter(|it| it.policy == policy && it.field == Some(field.id))
                .for_each(|it| it.values = 0);
            state.counts.retain(|it| it.policy != policy || it.field != Some(field.id));
            state.pieces.splice(..0, pieces);
            state.counts.extend(counts);
            (state.done, state.unwritten) = (0, 0);
        }
        // The replaced pieces have stayed until now, so that no survey wrote over bytes that the stored state names.
        self.state.pieces.retain(|it| it.values > 0);
        Ok(())
    }

    /// The policies in which the field has a type that must go, each with the id of the field.
    async fn to_drop(&self, is_undo: bool) -> Result<BTreeSet<(&str, FieldId)>> {
        let Removal::Drop(kind) = self.job().removal() else { return Ok(BTreeSet::new()) };
        let map = self.map().await?;
        let fields = self
            .state
            .counts
            .iter()
            .filter_map(|it| Some((&*it.policy, self.field_in(&map, &it.policy)?)));
        Ok(fields.filter(|it| (it.1.kind == kind) == is_undo).map(|it| (it.0, it.1.id)).collect())
    }

    /// Refuses an undo before it begins, if its drop would take values that senders have written since.
    pub(super) async fn check_undo_of_drop(&self) -> Result<()> {
        for (policy, id) in self.to_drop(true).await? {
            self.compare_field(policy, id, true).await?;
        }
        Ok(())
    }

    pub(super) async fn drop_fields(&self) -> Result<()> {
        let (job, is_undo) = (self.job(), self.state.stage == Stage::Undoing);
        let (Some(measurement), Some(field)) = (&job.measurement, &job.field) else {
            return Ok(());
        };
        for (policy, id) in self.to_drop(is_undo).await? {
            self.compare_field(policy, id, is_undo).await?;
            self.step("dropping");
            self.client
                .admin()
                .drop_field_in_policy(&job.database, policy, measurement, field)
                .await?;
        }
        Ok(())
    }

    /// Checks that the field has exactly the saved values of its id, or for an undo no others than the converted ones.
    async fn compare_field(&self, policy: &str, id: FieldId, is_undo: bool) -> Result<()> {
        let load = |piece: &Piece| -> Result<Points> {
            let [before, after, _] = self.journal.load(piece)?;
            Ok(if is_undo { after.points } else { before.points })
        };
        let pieces = Vec::from_iter(
            self.state
                .pieces
                .iter()
                .filter(|it| it.policy == policy && (is_undo || it.field == Some(id))),
        );
        let (mut saved, mut missing) = (0, 0);
        for (at, piece) in pieces.iter().enumerate() {
            self.step("comparing");
            let mut points = load(piece)?;
            // A sender may have repeated a point after the drop, and it must count once.
            for newer in pieces[..at].iter().filter(|it| it.field != piece.field) {
                points.subtract(&load(newer)?);
            }
            saved += points.count();
            missing += points.missing_in(&self.sides(policy)[0].around(&points).await?).count();
        }
        let others = self.count(self.job().query(policy)).await?.abs_diff(saved - missing);
        if is_undo && others > 0 {
            stop!(
                "the field has {others} newer values in policy {policy:?}, which a change of its type would delete; stop its senders, and \
                 move those values away with 'quorate rewrite', --from and --to-field"
            );
        }
        if !is_undo && others + missing > 0 {
            stop!(
                "the field has changed in policy {policy:?} since it was saved; stop or correct its senders"
            );
        }
        Ok(())
    }

    pub(super) fn write_failed(&self, error: &WriteError) -> Error {
        let is_conflict = error.failed.iter().any(|it| it.code == Code::TypeConflict);
        Error(match self.job().removal() {
            // The usual advice, to drop the field, would lose the sender's values.
            Removal::Drop(_) if is_conflict => "a sender has registered the dropped type again; stop or correct it, and leave its values as they are".to_owned(),
            _ => error.to_string(),
        })
    }
}
