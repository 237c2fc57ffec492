//! Remembers the latest hints that ended without delivery, so that the node can say what happened
//! to a certain hint.
//!
//! The hints are stored as ranges of consecutive sequence numbers that have the same outcome, such
//! as expired or discarded.
//!
//! Invariant: ranges ascend and do not overlap. A hint was delivered if it is no longer pending,
//! its sequence number is at least `forgotten_below`, and no range contains it. The size is
//! bounded, because the ranges with the lowest sequence numbers are forgotten first.
//! [`super::accounts`] counts all hints in any case.

use std::collections::BTreeMap;

use super::outcome::Terminal;

/// The most ranges of undelivered hints that are remembered.
const MAX_RUNS: usize = 1024;

/// The outcomes of the latest hints that left a queue without being delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UndeliveredHints {
    /// The outcomes of hints with a lower sequence number than this are no longer known.
    forgotten_below: u64,
    /// Ranges of consecutive hints with the same outcome. The key is the first sequence number of a
    /// range. The value is the sequence number after the range, and the outcome.
    runs: BTreeMap<u64, (u64, Terminal)>,
}

impl Default for UndeliveredHints {
    fn default() -> Self {
        Self::forgotten(1)
    }
}

impl UndeliveredHints {
    /// Creates an empty record, in which the outcomes of all hints below `sequence` are unknown.
    pub(super) const fn forgotten(sequence: u64) -> Self {
        Self { forgotten_below: sequence, runs: BTreeMap::new() }
    }

    /// Records `terminal` as the outcome of the hints `first..end`, which were pending until now.
    pub(super) fn add(&mut self, first: u64, mut end: u64, terminal: Terminal) {
        let mut first = first.max(self.forgotten_below);
        if terminal == Terminal::Delivered || first >= end {
            return;
        }
        if let Some((start, (stop, same))) = self.runs.range(..first).next_back()
            && (*stop, *same) == (first, terminal)
        {
            first = *start;
        }
        if let Some((stop, same)) = self.runs.get(&end).copied()
            && same == terminal
        {
            self.runs.remove(&end);
            end = stop;
        }
        self.runs.insert(first, (end, terminal));
        while self.runs.len() > MAX_RUNS
            && let Some((_, (end, _))) = self.runs.pop_first()
        {
            self.forgotten_below = end;
        }
    }

    /// The outcome of the hint with this sequence number, such as delivered or expired. The hint
    /// must no longer be pending. Returns `None` if the hint is so old that its outcome is no
    /// longer remembered.
    pub(super) fn of(&self, sequence: u64) -> Option<Terminal> {
        if sequence < self.forgotten_below {
            return None;
        }
        let run = self.runs.range(..=sequence).next_back();
        let run = run.filter(|(_, (end, _))| sequence < *end);
        Some(run.map_or(Terminal::Delivered, |(_, (_, terminal))| *terminal))
    }

    /// Encodes this record for the disk. Returns `None` if there is nothing to store, because no
    /// hint has ended undelivered and no outcome was forgotten.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        if *self == Self::default() {
            return None;
        }
        let mut out = Vec::with_capacity(8 + 32 * self.runs.len());
        out.extend_from_slice(&self.forgotten_below.to_le_bytes());
        for (first, (end, terminal)) in &self.runs {
            for word in [*first, end - first, terminal.code().into(), 0] {
                out.extend_from_slice(&word.to_le_bytes());
            }
        }
        Some(out)
    }

    /// Decodes the bytes that `encode` wrote. Returns `None` if they are malformed or inconsistent.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks::<8>() else {
            return None;
        };
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
        let mut all = Self::forgotten(words.next()?);
        let mut at = all.forgotten_below;
        while let Some(first) = words.next() {
            let count = words.next()?;
            let code = words.next()?;
            let _shard = words.next()?;
            let terminal = Terminal::from_code(u32::try_from(code).ok()?)?;
            let end = first.checked_add(count)?;
            if first < at || count == 0 || all.runs.len() == MAX_RUNS {
                return None;
            }
            at = end;
            all.runs.insert(first, (end, terminal));
        }
        Some(all)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::outcome::{DiscardReason, QuarantineReason};
    use super::*;

    const ENDS: [Terminal; 4] = [
        Terminal::Delivered,
        Terminal::Expired,
        Terminal::Quarantined(QuarantineReason::Damaged),
        Terminal::Discarded(DiscardReason::ShardGone),
    ];

    proptest! {
        /// Compares the ranges with a plain list that has the outcome of each hint.
        #[test]
        fn each_sequence_is_told_as_it_ended(
            ends in prop::collection::vec((1_u64..200, 1_u64..5, 0_usize..4), 0..80),
        ) {
            let mut all = UndeliveredHints::default();
            let mut model = vec![None; 300];
            for (first, count, end) in ends {
                let range = first as usize..(first + count) as usize;
                if model[range.clone()].iter().any(Option::is_some) {
                    continue;
                }
                all.add(first, first + count, ENDS[end]);
                model[range].fill(Some(ENDS[end]));
            }
            for (sequence, end) in model.into_iter().enumerate() {
                if let Some(end) = end {
                    prop_assert_eq!(all.of(sequence as u64), Some(end));
                }
            }
            let back = all.encode().map_or(Some(UndeliveredHints::default()), |bytes| UndeliveredHints::decode(&bytes));
            prop_assert_eq!(back, Some(all));
        }

        #[test]
        fn bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = UndeliveredHints::decode(&bytes);
        }
    }

    #[test]
    fn the_oldest_are_forgotten_and_said_to_be() {
        let mut all = UndeliveredHints::default();
        for at in 0..2 * MAX_RUNS as u64 {
            all.add(10 + 2 * at, 11 + 2 * at, Terminal::Expired);
        }
        let last = 10 + 2 * (2 * MAX_RUNS as u64 - 1);
        assert_eq!(all.of(last), Some(Terminal::Expired));
        assert_eq!(all.of(last - 1), Some(Terminal::Delivered));
        assert_eq!((all.of(10), all.of(11)), (None, None));
        assert_eq!(all.runs.len(), MAX_RUNS);
        assert_eq!(UndeliveredHints::decode(&all.encode().unwrap()), Some(all));
    }
}
