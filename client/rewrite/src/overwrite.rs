//! The procedure that scales values in place, and its undo.
//!
//! `quorate rewrite` has saved the old values (`before`) and the scaled values (`after`) to files,
//! in chunks that are called *pieces*. Each function here writes or checks those saved values.
//!
//! Invariant: a new value replaces only the saved old value, so repeating a piece never scales a
//! value twice.

use super::{Mend, Result, apply::PieceAttempt, journal::SavedFiles, state::RewritePiece};

impl Mend<'_> {
    /// Writes the scaled values of a piece. Returns the number of values that were not written.
    pub(super) async fn apply_overwrite(
        &self,
        piece: &RewritePiece,
        attempt: PieceAttempt,
    ) -> Result<u64> {
        let SavedFiles { before, mut after, .. } = self.journal.files.load(piece)?;
        let location = self.source(&piece.policy);
        if attempt == PieceAttempt::Finished && location.has_all(&after.points).await? {
            return Ok(0);
        }
        Ok(self.put(location, &mut after, &before.points).await?.count())
    }

    /// Restores the old values of a piece. Returns the number of values that were not written.
    pub(super) async fn undo_overwrite(&self, piece: &RewritePiece) -> Result<u64> {
        let SavedFiles { mut before, after, .. } = self.journal.files.load(piece)?;
        Ok(self.put(self.source(&piece.policy), &mut before, &after.points).await?.count())
    }

    /// Refuses an undo if [`Self::undo_overwrite`] would stop at a value that has changed.
    pub(super) async fn check_undo_of_overwrite(&self) -> Result<()> {
        for piece in self.state.begun_pieces() {
            self.step("checking");
            let SavedFiles { before, after, .. } = self.journal.files.load(piece)?;
            self.check_put(self.source(&piece.policy), &before.points, &after.points).await?;
        }
        Ok(())
    }

    /// The number of selected values that have not been scaled.
    pub(super) async fn left_by_overwrite(&self) -> Result<u64> {
        let mut stored = 0;
        for policy in self.policies()? {
            // The condition on fields is left out, because a scaled value may no longer meet it.
            stored += self.count(self.job().unfiltered_query(&policy)).await?;
        }

        // `spared` counts the values that the run has left unchanged on purpose.
        let saved: u64 = self.state.pieces.iter().map(|piece| piece.values).sum();
        let cut: u64 = self.state.cut_results.iter().map(|counts| counts.values).sum();
        Ok(stored.saturating_sub(saved + self.state.spared + cut))
    }
}
