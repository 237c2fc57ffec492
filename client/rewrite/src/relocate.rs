//! The procedure that moves values to another place, and its undo. A deletion is a move without a
//! target.
//!
//! `quorate rewrite` has saved the values to files, in chunks that are called *pieces*. For each
//! piece, `before` has the old values, `after` has the new values, and `replaced` has the values of
//! the target that the new values overwrite.
//!
//! Invariant: a value is deleted from one place only after it was written to the other place and
//! read back.

use super::{
    Error, Mend, Result, apply::PieceAttempt, journal::SavedFiles, metrics::annotations_of,
    points::PointSet, side::StorageLocation, state::RewritePiece,
};

/// The values that the cluster stores now in the source and in the target of a piece.
struct StoredPieceValues {
    source: PointSet,
    target: PointSet,
}

impl Mend<'_> {
    /// Writes the new values of a piece, and deletes the old values. Returns the number of new
    /// values that were not written.
    pub(super) async fn apply_relocation(
        &self,
        piece: &RewritePiece,
        attempt: PieceAttempt,
    ) -> Result<u64> {
        let SavedFiles { before, mut after, replaced } = self.journal.files.load(piece)?;
        let source = self.source(&piece.policy);
        let mut to_delete = before.points;

        // A finished piece is skipped if the old values are still gone and the new values are
        // there.
        if attempt == PieceAttempt::Finished {
            let stored = self.check_none_vanished(piece, &to_delete, &after.points).await?;
            let has_left = to_delete.missing_in(&stored.source).count() == to_delete.count();
            if has_left && after.points.missing_in(&stored.target).is_empty() {
                return Ok(0);
            }
        }

        let unwritten = self.put(self.target(&piece.policy), &mut after, &replaced.points).await?;

        self.step("comparing");
        let stored = source.read_stored(&to_delete).await?;

        // More values in the gaps than the survey saw mean that a sender writes past timestamps.
        if !piece.is_recent
            && to_delete.count_in_gaps(&self.without_planned(source, &stored)) > piece.between
        {
            let first = to_delete.example().unwrap_or_default();
            self.check_change_is_kept(&format!(
                "new values were written among the selected values, from {first} on"
            ))?;
        }

        // An old value stays if its new value was not written.
        if !unwritten.is_empty() {
            for track in to_delete.tracks.keys().cloned().collect::<Vec<_>>() {
                to_delete.remove(&track, unwritten.of(&self.job().target(&track)?));
            }
        }

        // A killed process may have deleted some values, and others may have expired.
        let may_lack_before =
            if attempt == PieceAttempt::First { source.earliest_accepted_time() } else { i64::MAX };
        self.keep_only_stored(source, &mut to_delete, &stored, may_lack_before)?;

        // A metric's annotations stay in every row that keeps a value.
        let staying = stored.select(&to_delete, |_, to_delete| to_delete.is_none());
        to_delete.subtract(&annotations_of(self.job(), &to_delete, &staying));

        self.delete(source, piece, &to_delete, &stored).await?;
        Ok(unwritten.count())
    }

    /// Restores the old values of a piece, and deletes the new values. Returns the number of old
    /// values that were not written, whose new values stay.
    pub(super) async fn undo_relocation(&self, piece: &RewritePiece) -> Result<u64> {
        let SavedFiles { mut before, after, mut replaced } = self.journal.files.load(piece)?;
        let target = self.target(&piece.policy);
        let mut to_delete = after.points;
        let unwritten =
            self.put(self.source(&piece.policy), &mut before, &PointSet::default()).await?;
        let not_restored = self.put(target, &mut replaced, &to_delete).await?;
        to_delete.subtract(&replaced.points);
        to_delete.subtract(&not_restored);
        to_delete.subtract(&self.job().at_targets(&unwritten)?);
        self.step("comparing");
        let stored = target.read_stored(&to_delete).await?;

        // A stored value that differs only by a rounding error counts as the new value.
        to_delete.absorb(stored.select(&to_delete, |found, new| {
            new.is_some_and(|new| *new != found.value && self.is_unchanged(&found.value, new))
        }));
        self.keep_only_stored(target, &mut to_delete, &stored, i64::MAX)?;
        self.delete(target, piece, &to_delete, &stored).await?;
        Ok(unwritten.count() + not_restored.count())
    }

    /// Refuses an undo before it begins, if it would restore values that another command has moved
    /// or deleted since.
    pub(super) async fn check_undo_of_relocation(&self) -> Result<()> {
        if self.job().change.is_none() || self.choices.keep_changed {
            return Ok(());
        }
        for piece in self.state.begun_pieces() {
            self.step("checking");
            let SavedFiles { before, after, .. } = self.journal.files.load(piece)?;
            self.check_none_vanished(piece, &before.points, &after.points).await?;
        }
        Ok(())
    }

    /// Refuses an undo if [`Self::undo_relocation`] would stop at a value that has changed.
    pub(super) async fn check_places_of_relocation(&self) -> Result<()> {
        for piece in self.state.begun_pieces() {
            self.step("checking");
            let SavedFiles { before, after, replaced } = self.journal.files.load(piece)?;
            let source = self.source(&piece.policy);
            let target = self.target(&piece.policy);
            let unwritten = self.check_put(source, &before.points, &PointSet::default()).await?;
            self.check_put(target, &replaced.points, &after.points).await?;

            let mut to_delete = after.points;
            to_delete.subtract(&replaced.points);
            to_delete.subtract(&self.job().at_targets(&unwritten)?);
            let stored = target.read_stored(&to_delete).await?;
            let changed = to_delete.select(&stored, |new, found| {
                found.is_some_and(|found| !self.is_unchanged(found, &new.value))
            });
            if let Some(line) = self.without_planned(target, &changed).example() {
                self.check_undo_keeps(&line)?;
            }
        }
        Ok(())
    }

    /// The number of selected values that are still in the source.
    pub(super) async fn left_by_relocation(&self) -> Result<u64> {
        let mut left = 0;
        for policy in self.policies()? {
            left += self.count(self.job().query(&policy)).await?;
        }
        Ok(left)
    }

    /// Fails if a value is in neither its source nor its target. Another command may have moved it
    /// elsewhere, and writing it again would duplicate it.
    async fn check_none_vanished(
        &self,
        piece: &RewritePiece,
        before: &PointSet,
        after: &PointSet,
    ) -> Result<StoredPieceValues> {
        let target = self.target(&piece.policy);
        let stored = StoredPieceValues {
            source: self.source(&piece.policy).read_stored(before).await?,
            target: target.read_stored(after).await?,
        };

        // A value has vanished if it is gone from the source, and absent from the target although
        // it cannot have expired there.
        let horizon = target.earliest_accepted_time();
        let gone =
            self.job().at_targets(&before.select(&stored.source, |_, found| found.is_none()))?;
        let absent =
            after.select(&stored.target, |new, found| found.is_none() && new.time >= horizon);
        let vanished = absent.select(&gone, |_, gone| gone.is_some());
        let vanished = self.without_planned(target, &vanished).example();
        if let Some(line) = vanished.filter(|_| !self.choices.keep_changed) {
            return Err(Error::new(format!(
                "{line} is in neither its old place nor its new one, so another command has moved \
                 or deleted it"
            ))
            .help("undo that command first")
            .help("or add --keep-changed to write the saved values anyway"));
        }
        Ok(stored)
    }

    /// Removes the values that are no longer `stored` from `to_delete`. A missing value counts as a
    /// change by another writer, unless its time is before `may_lack_before`.
    fn keep_only_stored(
        &self,
        location: StorageLocation<'_>,
        to_delete: &mut PointSet,
        stored: &PointSet,
        may_lack_before: i64,
    ) -> Result<()> {
        let missing = to_delete.missing_in(stored);
        let changed =
            missing.select(stored, |old, found| found.is_some() || old.time >= may_lack_before);
        if let Some(line) = self.without_planned(location, &changed).example() {
            self.check_change_is_kept(&format!("{line} has changed since it was saved"))?;
        }
        to_delete.subtract(&missing);
        Ok(())
    }

    async fn delete(
        &self,
        location: StorageLocation<'_>,
        piece: &RewritePiece,
        to_delete: &PointSet,
        stored: &PointSet,
    ) -> Result<()> {
        let records = location.records(to_delete, stored, piece.is_recent);
        location.delete(records, to_delete, None, &|count| self.report("deleting", count)).await
    }
}
