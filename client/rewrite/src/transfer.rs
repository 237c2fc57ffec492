//! Writes the values that `quorate rewrite` has saved in its files to the cluster, both to apply a
//! change and to undo it. Each write works like a compare-and-set that is not atomic: it reads and
//! compares first, and verifies afterwards.
//!
//! Invariant: a value is written only where the cluster has the content that the files expect, or
//! already has that value. It counts as written only after it was acknowledged and read back, both
//! at quorum and by the same process.

use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_client::WriteOptions;
use quorate_protocol::point::Value;

use super::{
    Error, Mend, Result,
    convert::is_close,
    journal::SavedValues,
    points::{PointSet, parse},
    side::StorageLocation,
};

/// How long a write is retried. This covers the loss of a node and an election.
pub(super) const WRITE_RETRY_LIMIT: Duration = Duration::from_secs(60);

/// The saved values that cannot be written.
struct BlockedValues {
    values: PointSet,
    /// An example of a blocked value where another writer has changed the stored value. If there is
    /// none, all blocked values have expired or will be computed again.
    changed_example: Option<String>,
}

impl Mend<'_> {
    /// Overwrites stored values that equal `expected`, and stops if a stored value differs. The
    /// values that cannot be written are removed from `new`, and returned.
    pub(super) async fn put(
        &self,
        location: StorageLocation<'_>,
        new: &mut SavedValues,
        expected: &PointSet,
    ) -> Result<PointSet> {
        self.announce_write(&new.points);
        let blocked = self.find_blocked(location, &new.points, expected).await?;
        if let Some(line) = &blocked.changed_example {
            self.check_change_is_kept(&format!(
                "the value stored in place of {line} has changed since it was saved"
            ))?;
        }
        self.write(location, new, &blocked.values).await?;
        Ok(blocked.values)
    }

    /// Like [`Self::put`], but writes only where no value is stored. A different stored value
    /// stays, and is not an error.
    pub(super) async fn fill(
        &self,
        location: StorageLocation<'_>,
        new: &mut SavedValues,
    ) -> Result<PointSet> {
        self.announce_write(&new.points);
        let blocked = self.find_blocked(location, &new.points, &PointSet::default()).await?;
        self.write(location, new, &blocked.values).await?;
        Ok(blocked.values)
    }

    /// Refuses an undo if [`Self::put`] would stop at one of these values. Returns the values that
    /// it would leave out.
    pub(super) async fn check_put(
        &self,
        location: StorageLocation<'_>,
        old: &PointSet,
        expected: &PointSet,
    ) -> Result<PointSet> {
        let blocked = self.find_blocked(location, old, expected).await?;
        if let Some(line) = &blocked.changed_example {
            self.check_undo_keeps(&format!("the value stored in place of {line}"))?;
        }
        location.check_old_types(old)?;
        Ok(blocked.values)
    }

    /// Refuses an undo that would find a changed value, unless the user has chosen
    /// `--keep-changed`.
    pub(super) fn check_undo_keeps(&self, what: &str) -> Result<()> {
        if !self.choices.keep_changed {
            return Err(Error::new(format!(
                "{what} has changed since the run, by a backfill or another writer"
            ))
            .help(
                "add --keep-changed to leave such values as they are now, and to undo all others",
            ));
        }
        Ok(())
    }

    fn announce_write(&self, new: &PointSet) {
        if !new.is_empty() {
            self.step("writing");
        }
    }

    /// Finds the values of `new` that must not be written, because they have expired or the stored
    /// value is not the `expected` one. A value that is already stored is never blocked.
    async fn find_blocked(
        &self,
        location: StorageLocation<'_>,
        new: &PointSet,
        expected: &PointSet,
    ) -> Result<BlockedValues> {
        let stored = location.read_stored(new).await?;
        let horizon = location.earliest_accepted_time();
        let mut values = PointSet::default();
        for (track, own) in &new.tracks {
            let mut stored = stored.cursor(track);
            let mut expected = expected.cursor(track);
            let blocked = own.iter().filter(|timed| {
                let found = stored.at(timed.time);
                let is_expected = match (found, expected.at(timed.time)) {
                    (Some(found), Some(expected)) => self.is_unchanged(found, expected),
                    (found, expected) => found == expected,
                };

                // An earlier attempt may have written this value already.
                let is_repeated = found.is_some_and(|found| self.is_unchanged(found, &timed.value));
                let can_be_written = timed.time >= horizon && (is_expected || is_repeated);
                !can_be_written && found != Some(&timed.value)
            });
            values.add(track.clone(), blocked.cloned().collect());
        }
        let unexpired = values.filter(&|_, time| time >= horizon);
        let changed = self.without_planned(location, &unexpired).example();
        Ok(BlockedValues { values, changed_example: changed })
    }

    /// Writes the values of `new` except `left_out`, and reads them back.
    async fn write(
        &self,
        location: StorageLocation<'_>,
        new: &mut SavedValues,
        left_out: &PointSet,
    ) -> Result<()> {
        if new.points.is_empty() {
            return Ok(());
        }
        if !left_out.is_empty() {
            new.points.subtract(left_out);
            new.batches = parse(&new.points.to_lines())?;
        }
        // A value that is already there is written too, because a killed process may have stored
        // only one copy of it.
        let options =
            WriteOptions::default().retention_policy(location.policy).retry_for(WRITE_RETRY_LIMIT);
        let mut writes = Vec::new();
        for batch in &new.batches {
            writes.push(self.client.write(location.database, batch, &options));
        }
        try_join_all(writes).await.map_err(|error| self.write_failed(&error))?;

        self.step("verifying");
        let missing = new.points.missing_in(&location.read_stored(&new.points).await?);
        if let Some(line) = self.without_planned(location, &missing).example() {
            return Err(Error::new(format!("{line} was written, but could not be read back"))
                .help("stop the clients that write points with old timestamps"));
        }
        Ok(())
    }

    /// Whether a stored value equals the saved value. A scaling tolerates rounding errors, because
    /// a backfill may have recomputed a scaled result with another last digit.
    pub(super) fn is_unchanged(&self, stored: &Value, saved: &Value) -> bool {
        stored == saved || (self.job().scale().is_some() && is_close(stored, saved))
    }

    /// Fails because of a change by another writer, unless the user has chosen `--keep-changed`.
    pub(super) fn check_change_is_kept(&self, change: &str) -> Result<()> {
        if !self.choices.keep_changed {
            return Err(Error::new(change).help(
                "stop the clients that write points with old timestamps, and add --keep-changed to \
                 leave such values as they are now",
            ));
        }
        Ok(())
    }
}
