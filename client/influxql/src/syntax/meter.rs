//! Accounts for the memory and the work of parsing, and enforces their limits.
//!
//! Invariant: the parser charges the meter before it allocates. Once a charge has been refused, all
//! later ones are refused too.

use crate::{error::Error, limits::Held};

/// The work that one query may take, in bytes that are allocated or an equal effort. That is a second or two.
pub(crate) const MOST_WORK: usize = 512 << 20;

/// The account of one parse.
pub(crate) struct Meter<'h> {
    held: Option<&'h mut Held>,
    /// The bytes in use, including those that `held` had before.
    bytes: usize,
    /// The work that may still be done.
    work: usize,
    /// The part of `bytes` that compiled regular expressions keep.
    pub(super) patterns: usize,
    stop: Option<Stop>,
}

/// Why a meter has refused a payment.
pub(crate) enum Stop {
    Work,
    Memory(Error),
}

impl Default for Meter<'_> {
    fn default() -> Self {
        Self { held: None, bytes: 0, work: MOST_WORK, patterns: 0, stop: None }
    }
}

impl<'h> Meter<'h> {
    /// A meter that allows so much work, and counts its memory in `held` after the first `bytes`.
    pub(crate) fn new(held: &'h mut Held, bytes: usize, work: usize) -> Self {
        Self { bytes, held: Some(held), work, ..Self::default() }
    }

    /// Pays for work that keeps no memory. Returns `None` if that is refused.
    pub(super) fn work(&mut self, work: usize) -> Option<()> {
        match self.work.checked_sub(work) {
            Some(left) => self.work = left,
            None => _ = self.stop.get_or_insert(Stop::Work),
        }
        self.stop.is_none().then_some(())
    }

    /// Pays for memory. Returns `None` if that is refused.
    pub(super) fn take(&mut self, bytes: usize) -> Option<()> {
        self.work(bytes)?;
        self.bytes += bytes;
        if let Some(held) = self.held.as_mut().filter(|held| held.bytes() < self.bytes) {
            // All queries share a counter, which need not hear of each token.
            self.stop = held.set(self.bytes.next_multiple_of(4 << 10)).err().map(Stop::Memory);
        }
        self.stop.is_none().then_some(())
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Frees what was taken since [`Self::bytes`] was `bytes`, for later payments.
    pub(super) const fn return_to(&mut self, bytes: usize) {
        self.bytes = bytes;
    }

    /// Why a payment was refused, if one was.
    pub(crate) fn into_stop(self) -> Option<Stop> {
        self.stop
    }
}
