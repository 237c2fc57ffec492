//! Applies the saved pieces to the cluster, or takes them back.
//!
//! Invariants: a value is written only where the cluster has what the files expect, or that value itself. It leaves its old place
//! only after it was acknowledged in the new one and read back, both at quorum and by the same process.

use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_client::WriteOptions;
use quorate_protocol::boxed;

use super::{
    Error, Job, Mend, Outcome, Preview, Result,
    job::Removal,
    journal::{Piece, Saved, Stage},
    points::{Cursor, Points, Side, parse},
    stop,
};

/// How long a write is sent again, which covers the loss of a node and an election.
const RETRY: Duration = Duration::from_secs(60);

impl Mend<'_> {
    /// Makes the changes that the survey has saved. The call may be cancelled at any moment.
    #[boxed]
    pub async fn apply(&mut self, preview: &Preview) -> Result<Outcome> {
        preview.check()?;
        // A killed process may have deleted some values of the piece that it was at.
        let begun = (!self.is_new()).then_some(self.state.done);
        if self.is_new() {
            // The user may have taken long to answer.
            self.check_cluster().await?;
        }
        self.journal.seal(&self.state.pieces)?;
        self.store(Stage::Applying)?;
        self.apply_pieces(begun).await.map_err(|why| {
            let ((done, total), undo) = (self.position(), self.undo_command());
            Error(format!(
                "{why}; at least {done} of {total} values are done, and all are saved; the same command goes on from there, \
                 and '{undo}' takes it back"
            ))
        })
    }

    async fn apply_pieces(&mut self, begun: Option<usize>) -> Result<Outcome> {
        let removal = self.job().removal();
        self.drop_fields().await?;
        while let Some(piece) = self.state.pieces.get(self.state.done) {
            self.state.unwritten += self.apply_piece(piece, begun == Some(self.state.done)).await?;
            self.state.done += 1;
            self.store(Stage::Applying)?;
        }
        self.step("finishing");
        let mut left = 0;
        if !matches!(removal, Removal::Drop(_)) {
            for policy in self.policies()? {
                // A scaled value may or may not meet the condition still.
                let query =
                    if removal == Removal::Overwrite { Job::unfiltered } else { Job::query };
                left += self.count(query(self.job(), &policy)).await?;
            }
        }
        if removal == Removal::Overwrite {
            left = left.saturating_sub(self.position().1 + self.state.spared);
        }
        self.store(Stage::Finished)?;
        Ok(Outcome { left, unwritten: self.state.unwritten })
    }

    /// Returns the number of saved values that have got no new value.
    async fn apply_piece(&self, piece: &Piece, was_begun: bool) -> Result<u64> {
        let ([before, mut after, replaced], [source, target]) =
            (self.journal.load(piece)?, self.sides(&piece.policy));
        let mut doomed = before.points;
        let expected = if self.job().scales_in_place() { &doomed } else { &replaced.points };
        let unwritten = self.put(target, &mut after, expected).await?;
        if self.job().removal() == Removal::Delete {
            self.step("comparing");
            let stored = source.around(&doomed).await?;
            if !piece.is_recent && doomed.between(&stored) > piece.between {
                self.changed(
                    doomed
                        .example()
                        .map(|it| format!("new values have arrived among those from {it} on")),
                )?;
            }
            for track in Vec::from_iter(doomed.0.keys().cloned()) {
                doomed.remove(&track, unwritten.of(&self.job().target(&track)?));
            }
            let may_lack_before = if was_begun { i64::MAX } else { source.horizon() };
            self.remove(source, piece, (doomed, &stored), may_lack_before).await?;
            return Ok(unwritten.count());
        }
        Ok(piece.values - after.points.count())
    }

    /// Brings the old values back, and removes the new ones. The call may be cancelled at any moment.
    #[boxed]
    pub async fn undo(&mut self) -> Result<Outcome> {
        self.journal.seal(&self.state.pieces)?;
        if self.state.stage != Stage::Undoing {
            self.check_cluster().await?;
            let all = self.state.pieces.len();
            let begun = if matches!(self.job().removal(), Removal::Drop(_)) {
                all
            } else {
                all.min(self.state.done + 1)
            };
            let (needed, room) = (
                self.state.pieces[..begun].iter().map(|it| it.undo_weight).sum(),
                self.room().await?,
            );
            if needed > room {
                stop!(
                    "{}; 'quorate write' loads the old values from before.lp.zst in any case",
                    self.no_room(needed, room)
                );
            }
            self.check_undo_of_drop().await?;
            (self.state.done, self.state.unwritten) = (begun, 0);
            self.store(Stage::Undoing)?;
        }
        self.undo_pieces().await.map_err(|why| {
            Error(format!(
                "{why}; up to {} values are not back yet, and the same command goes on from there",
                self.position().0
            ))
        })
    }

    async fn undo_pieces(&mut self) -> Result<Outcome> {
        self.drop_fields().await?;
        while let Some(piece) = self.state.pieces[..self.state.done].last() {
            self.state.unwritten += self.undo_piece(piece).await?;
            self.state.done -= 1;
            self.store(Stage::Undoing)?;
        }
        self.store(Stage::Undone)?;
        Ok(Outcome { left: 0, unwritten: self.state.unwritten })
    }

    /// Returns the number of old values that were not written. Their new values stay.
    async fn undo_piece(&self, piece: &Piece) -> Result<u64> {
        let ([mut before, after, mut replaced], [source, target]) =
            (self.journal.load(piece)?, self.sides(&piece.policy));
        let (mut doomed, nothing) = (after.points, Points::default());
        let expected = if self.job().scales_in_place() { &doomed } else { &nothing };
        let unwritten = self.put(source, &mut before, expected).await?;
        if self.job().removal() != Removal::Delete {
            return Ok(unwritten.count());
        }
        let not_restored = self.put(target, &mut replaced, &doomed).await?;
        doomed.subtract(&replaced.points);
        doomed.subtract(&not_restored);
        for (track, values) in &unwritten.0 {
            doomed.remove(&self.job().target(track)?, values);
        }
        self.step("comparing");
        let stored = target.around(&doomed).await?;
        self.remove(target, piece, (doomed, &stored), i64::MAX).await?;
        Ok(unwritten.count() + not_restored.count())
    }

    /// Writes values over the `expected` ones, and reads them back. Takes those that it has to leave out from `new`, and returns them.
    async fn put(&self, side: Side<'_>, new: &mut Saved, expected: &Points) -> Result<Points> {
        let mut unwritten = Points::default();
        if new.batches.is_empty() {
            return Ok(unwritten);
        }
        self.step("writing");
        let (stored, horizon) = (side.around(&new.points).await?, side.horizon());
        for (track, values) in &new.points.0 {
            let (mut stored, mut expected) = (Cursor(stored.of(track)), Cursor(expected.of(track)));
            let blocked = values.iter().filter(|(time, value)| {
                let found = stored.at(*time);
                (found != expected.at(*time) || *time < horizon) && found != Some(value)
            });
            unwritten.add(track.clone(), blocked.cloned().collect());
        }
        // Whatever a dropped field has got since is newer than the saved value.
        if !matches!(self.job().removal(), Removal::Drop(_)) {
            let changed = unwritten.select(&stored, |it, _| it.0 >= horizon).example();
            self.changed(
                changed.map(|it| format!("the place of {it} has changed since it was saved")),
            )?;
        }
        if unwritten.count() > 0 {
            new.points.subtract(&unwritten);
            new.batches = parse(&new.points.to_lines())?;
        }
        // A value that is already there is written too, because a killed process may have stored only one copy of it.
        let options = WriteOptions::default().retention_policy(side.policy).retry_for(RETRY);
        let mut writes = Vec::new();
        for batch in &new.batches {
            writes.push(self.client.write(side.database, batch, &options));
        }
        try_join_all(writes).await.map_err(|error| self.write_failed(&error))?;
        self.step("verifying");
        if let Some(line) = new.points.missing_in(&side.around(&new.points).await?).example() {
            stop!("{line} was written, but a read does not show it; stop the senders of old times");
        }
        Ok(unwritten)
    }

    /// Deletes the values of `doomed` that are still `stored`. The absence of one is a change, unless it lies before `may_lack_before`.
    async fn remove(
        &self,
        side: Side<'_>,
        piece: &Piece,
        (mut doomed, stored): (Points, &Points),
        may_lack_before: i64,
    ) -> Result<()> {
        let missing = doomed.missing_in(stored);
        let changed =
            missing.select(stored, |it, found| found.is_some() || it.0 >= may_lack_before);
        self.changed(changed.example().map(|it| format!("{it} has changed since it was saved")))?;
        doomed.subtract(&missing);
        let records = side.records(&doomed, stored, piece.is_recent);
        side.delete(records, &doomed, &|count| self.report("deleting", count)).await
    }

    /// Stops at a change by somebody else, unless the user has decided to keep it.
    fn changed(&self, what: Option<String>) -> Result<()> {
        if let Some(what) = what.filter(|_| !self.choices.keep_changed) {
            stop!(
                "{what}; stop the senders of old times, and add --keep-changed to leave such values as they are now"
            );
        }
        Ok(())
    }

    fn store(&mut self, stage: Stage) -> Result<()> {
        (self.state.stage, self.state.at) = (stage, self.now());
        self.journal.store(&self.state)
    }

    /// The number of applied values, and of all.
    fn position(&self) -> (u64, u64) {
        let values = self.state.pieces.iter().map(|it| it.values);
        (values.clone().take(self.state.done).sum(), values.sum())
    }

    pub(super) fn step(&self, name: &'static str) {
        self.report(name, 0);
    }

    fn report(&self, name: &'static str, within_piece: u64) {
        let (applied, total) = self.position();
        let done = if self.state.stage == Stage::Undoing { total - applied } else { applied };
        (self.progress)(name, done + within_piece, total);
    }
}
