//! Accounts for the memory and the work of parsing, and enforces their limits.
//!
//! Invariant: the parser charges the meter before it allocates. Once a charge has been refused, all
//! later ones are refused too.

use crate::{error::Error, limits::Held};

/// The most work that parsing one query may take, which amounts to a second or two. One unit of
/// work is one allocated byte, or a similar effort.
pub(crate) const MOST_WORK: usize = 512 << 20;

/// Counts the memory and the work that parsing one query takes, and enforces their limits.
pub(crate) struct ParseCostMeter<'h> {
    held: Option<&'h mut Held>,
    /// The bytes in use, including those that `held` had before.
    bytes: usize,
    /// The work that may still be done.
    work: usize,
    /// The share of `bytes` that compiled regular expressions keep.
    pub(super) patterns: usize,
    stop: Option<ParseStopCause>,
}

/// The limit that has stopped the parser: the one on work, or the one on memory.
pub(crate) enum ParseStopCause {
    Work,
    Memory(Error),
}

impl Default for ParseCostMeter<'_> {
    fn default() -> Self {
        Self { held: None, bytes: 0, work: MOST_WORK, patterns: 0, stop: None }
    }
}

impl<'h> ParseCostMeter<'h> {
    /// Creates a meter that allows `work` units of work, and reserves its memory in `held`. The
    /// first `bytes` of `held` are already in use.
    pub(crate) fn new(held: &'h mut Held, bytes: usize, work: usize) -> Self {
        Self { bytes, held: Some(held), work, ..Self::default() }
    }

    /// Counts work that keeps no memory. Returns `None` if a limit has been exceeded, now or
    /// earlier.
    pub(super) fn work(&mut self, work: usize) -> Option<()> {
        match self.work.checked_sub(work) {
            Some(left) => self.work = left,
            None => _ = self.stop.get_or_insert(ParseStopCause::Work),
        }
        self.stop.is_none().then_some(())
    }

    /// Counts `bytes` of memory that the parser is about to allocate, also as work. Returns `None`
    /// if a limit has been exceeded, now or earlier.
    pub(super) fn take(&mut self, bytes: usize) -> Option<()> {
        self.work(bytes)?;
        self.bytes += bytes;
        if let Some(held) = self.held.as_mut().filter(|held| held.bytes() < self.bytes) {
            // Reserve in steps of 4 KiB, so that the memory counter that all queries share is not
            // updated for each token.
            self.stop =
                held.set(self.bytes.next_multiple_of(4 << 10)).err().map(ParseStopCause::Memory);
        }
        self.stop.is_none().then_some(())
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resets the memory in use to `bytes`, an earlier result of [`Self::bytes`]. The freed memory
    /// stays reserved, for later allocations of the parser.
    pub(super) const fn return_to(&mut self, bytes: usize) {
        self.bytes = bytes;
    }

    /// The limit, on work or on memory, that has stopped the parser. Returns `None` if no limit was
    /// exceeded.
    pub(crate) fn into_stop(self) -> Option<ParseStopCause> {
        self.stop
    }
}
