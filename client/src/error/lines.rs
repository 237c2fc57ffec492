//! The error of writing line protocol.
//!
//! Invariant: the rejected lines are reported even though the write of the valid lines has failed.

use std::fmt;

use quorate_protocol::{batch::Batch, line::LineError};

use super::{advice::Advice, explanation::write_advice, write::WriteError};

/// Some of the valid lines did not reach their level.
#[non_exhaustive]
pub struct LinesError {
    /// The rows that failed, as positions in `batch`, with the reasons.
    pub write: WriteError,
    /// The valid lines, for [`Client::resend`](crate::Client::resend).
    pub batch: Box<Batch>,
    /// The number of lines that were neither blank nor comments.
    pub lines: usize,
    /// The invalid lines, in order. Nothing of them was written.
    pub rejected: Vec<LineError>,
}

impl LinesError {
    /// What may remedy the failure of the valid lines.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        self.write.advice()
    }
}

impl fmt::Display for LinesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.write)?;
        match self.rejected.first() {
            Some(only) if self.rejected.len() == 1 => write!(f, "; 1 line rejected: {only}")?,
            Some(first) => write!(f, "; {} lines rejected, first {first}", self.rejected.len())?,
            None => {}
        }
        write_advice(f, || self.advice())
    }
}

impl fmt::Debug for LinesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return write!(f, "{self:#}");
        }
        f.debug_struct("LinesError")
            .field("write", &self.write)
            .field("lines", &self.lines)
            .field("rejected", &self.rejected)
            .finish_non_exhaustive()
    }
}

impl std::error::Error for LinesError {}
