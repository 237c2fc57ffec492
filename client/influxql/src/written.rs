//! Counts the rows that a `SELECT INTO` has written, so that an error can report how far the
//! statement got.
//!
//! Invariant: a batch is counted as uncertain before it is sent. The counts are therefore correct
//! wherever the statement is cancelled, for example by its time limit or by `KILL QUERY`.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard},
};

use quorate_client::error::{Certainty, Code};
use quorate_memory::MutexExt;

use crate::{Command, Statement, error::Error, source::CompletionFuture};

/// The rows that a `SELECT INTO` had written when it failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The rows that have reached their consistency level.
    pub rows: usize,
    /// Further rows that may be stored, now or later.
    pub uncertain_rows: usize,
    /// Whether the statement reads a measurement that it writes, so that a second run may compute
    /// other values.
    pub reads_target: bool,
}

impl fmt::Display for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "INTO has written {} {}",
            self.rows,
            if self.rows == 1 { "row" } else { "rows" }
        )?;
        if self.uncertain_rows > 0 {
            write!(f, ", and may have written {} more", self.uncertain_rows)?;
        }
        if self.reads_target {
            f.write_str(
                "; its target is also its source, so do not run it again, or those rows may be \
                 changed twice",
            )?;
        }
        Ok(())
    }
}

/// The counts of one statement. Clones share them.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct WriteCounter(Arc<Mutex<Written>>);

impl WriteCounter {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Written> {
        self.0.locked()
    }

    /// Awaits the write of a batch of `rows` rows, and counts its outcome.
    pub(crate) async fn count(
        &self,
        rows: usize,
        write: CompletionFuture<'_>,
    ) -> Result<(), Error> {
        self.lock().uncertain_rows = rows;
        let outcome = write.await;
        // `unconfirmed` rows have not reached their level. `uncertain` of them may be stored
        // anyway.
        let (unconfirmed, uncertain) = match &outcome {
            Ok(()) => (0, 0),
            Err(Error::BeyondRetention(dropped)) => (*dropped, 0),
            Err(Error::Write(error)) => {
                // A row that met a deletion is uncertain too, because the deletion may cover only
                // some of its fields.
                let open = error.failed.iter().filter(|failure| {
                    failure.certainty != Certainty::Definite || failure.code == Code::Deleted
                });
                let dropped = error.receipt.dropped.map_or(0, |dropped| dropped.points);
                (error.rows().count() + dropped, open.map(|failure| failure.rows.len()).sum())
            }
            Err(Error::Limit { .. }) => (rows, 0),
            Err(_) => (rows, rows),
        };
        let mut written = self.lock();
        written.rows += rows.saturating_sub(unconfirmed);
        written.uncertain_rows = uncertain;
        outcome
    }

    /// Adds the counts to the error that has ended the statement, unless it has written nothing.
    #[must_use]
    pub fn explain(&self, cause: Error) -> Error {
        match *self.lock() {
            Written { rows: 0, uncertain_rows: 0, .. } => cause,
            written => Error::Unfinished { cause: Box::new(cause), written },
        }
    }
}

impl Command {
    /// Whether the command is a `SELECT INTO`.
    #[doc(hidden)]
    #[must_use]
    pub fn has_into(&self) -> bool {
        matches!(self.as_statement(), Some(Statement::Select(select)) if select.into.is_some())
    }

    /// Returns a note to show to a person after the command's error. An `INTO` that has written
    /// nothing keeps the plain error, because programs match on it.
    #[doc(hidden)]
    #[must_use]
    pub fn note_after(&self, error: &Error) -> &'static str {
        let is_untold = self.has_into() && !matches!(error, Error::Unfinished { .. });
        if is_untold { "; INTO has written 0 rows" } else { "" }
    }
}
