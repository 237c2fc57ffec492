//! Lets a node stop its stores from changing files by name, for example when its data directory is
//! gone.
//!
//! Invariant: a store checks the precondition before it creates, renames or removes a file, and
//! before it opens one for writing.

use std::{fmt, io, sync::Arc};

use super::DiskWatch;

/// A condition that must hold for every change of a directory.
pub trait Precondition: fmt::Debug + Send + Sync {
    /// Checks the condition. The call may block on the disk.
    ///
    /// # Errors
    /// The reason for which no file may change.
    fn check(&self) -> io::Result<()>;
}

impl DiskWatch {
    /// Sets the precondition. Only the first call counts.
    pub fn require(&self, precondition: Arc<dyn Precondition>) {
        let _ = self.0.precondition.set(precondition);
    }

    /// Checks the precondition, if there is one.
    ///
    /// # Errors
    /// See [`Precondition::check`].
    pub fn check_precondition(&self) -> io::Result<()> {
        self.0.precondition.get().map_or(Ok(()), |precondition| precondition.check())
    }
}
