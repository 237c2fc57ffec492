//! The procedure that scales values in their place, and its undo.
//!
//! Invariant: a new value replaces only its saved old one, so no repetition of a piece scales a value twice.

use super::{Mend, Result, apply::Attempt, journal::Parts, state::Piece};

impl Mend<'_> {
    /// Returns the number of saved values that have got no new value.
    pub(super) async fn apply_overwrite(&self, piece: &Piece, attempt: Attempt) -> Result<u64> {
        let Parts { before, mut after, .. } = self.journal.files.load(piece)?;
        let side = self.source(&piece.policy);
        if attempt == Attempt::Finished && side.has_all(&after.points).await? {
            return Ok(0);
        }
        Ok(self.put(side, &mut after, &before.points).await?.count())
    }

    /// Returns the number of old values that were not written.
    pub(super) async fn undo_overwrite(&self, piece: &Piece) -> Result<u64> {
        let Parts { mut before, after, .. } = self.journal.files.load(piece)?;
        Ok(self.put(self.source(&piece.policy), &mut before, &after.points).await?.count())
    }

    /// Refuses an undo if [`Self::undo_overwrite`] would stop at a value that has changed.
    pub(super) async fn check_undo_of_overwrite(&self) -> Result<()> {
        for piece in self.state.begun_pieces() {
            self.step("checking");
            let Parts { before, after, .. } = self.journal.files.load(piece)?;
            self.check_put(self.source(&piece.policy), &before.points, &after.points).await?;
        }
        Ok(())
    }

    /// The number of selected values that have not been scaled.
    pub(super) async fn left_by_overwrite(&self) -> Result<u64> {
        let mut stored = 0;
        for policy in self.policies()? {
            // A scaled value may or may not meet the condition still.
            stored += self.count(self.job().unfiltered(&policy)).await?;
        }
        let saved: u64 = self.state.pieces.iter().map(|piece| piece.values).sum();
        Ok(stored.saturating_sub(saved + self.state.spared))
    }
}
