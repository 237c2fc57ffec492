//! Keeps a cluster new through restores that are given up.
//!
//! Invariant: a cluster with a member of an earlier version gets no such command, and restores work there without it.

use quorate_protocol::{boxed, change::Change, code::Code};

use super::Admin;
use crate::error::Error;

impl Admin<'_> {
    /// Proposes [`Change::StayNew`], and returns whether the cluster has taken it.
    ///
    /// # Errors
    /// As [`Self::change_metadata`].
    #[doc(hidden)]
    #[boxed]
    pub async fn stay_new(self) -> Result<bool, Error> {
        if self.core.pool.up().iter().any(|it| it.welcome().minor < Change::StayNew.minor()) {
            return Ok(false);
        }
        match self.change_metadata(Change::StayNew).await {
            // An earlier leader cannot even read the command.
            Err(error)
                if matches!(error.code(), Code::Invalid | Code::Unsupported | Code::Malformed) =>
            {
                Ok(false)
            }
            taken => taken.map(|_| true),
        }
    }
}
