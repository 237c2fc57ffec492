//! Tunable consistency, as in Dynamo and Cassandra: the levels, and the tracker that counts
//! acknowledgements until a write has reached its level or cannot reach it any more.
//!
//! The tracker is a state machine without sockets or a clock. The client reports the result of each
//! owner's copy, and asks for the verdict.
//!
//! Invariants: each owner counts once. A hint counts only for [`Level::Any`]. A verdict other than
//! [`Verdict::Waiting`] is final. A lost answer never counts as a definite failure.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// How many durable copies a write waits for.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub enum Level {
    /// One owner must store the write. If no owner can, durable hints on other nodes are enough.
    Any,
    /// One owner must store the write.
    One,
    /// More than half of the owners must store the write.
    #[default]
    Quorum,
    /// Every owner must store the write.
    All,
}

impl Level {
    /// How many of `owners` owners must store the write. [`Level::Any`] needs one, unless hints
    /// take its place.
    #[doc(hidden)]
    #[must_use]
    pub const fn required(self, owners: usize) -> usize {
        match self {
            Self::Any | Self::One => 1,
            Self::Quorum => owners / 2 + 1,
            Self::All => owners,
        }
    }

    /// The level's name in configuration, on the command line and in output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::One => "one",
            Self::Quorum => "quorum",
            Self::All => "all",
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The text is not a consistency level.
#[derive(Debug, thiserror::Error)]
#[error("unknown consistency level {0:?}; use any, one, quorum or all")]
pub struct UnknownLevel(String);

impl FromStr for Level {
    type Err = UnknownLevel;

    fn from_str(text: &str) -> Result<Self, UnknownLevel> {
        match text.to_ascii_lowercase().as_str() {
            "any" => Ok(Self::Any),
            "one" => Ok(Self::One),
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All),
            _ => Err(UnknownLevel(text.to_owned())),
        }
    }
}

/// The state of one owner's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Copy {
    /// The owner has not answered yet.
    Outstanding,
    /// The owner has stored the copy durably.
    Stored,
    /// This attempt has certainly not stored the copy: the owner never received it, or refused it.
    Refused,
    /// The owner may or may not have stored the copy, because its answer was lost.
    Lost,
}

/// Whether a write has reached its consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The level is neither reached nor impossible yet.
    Waiting,
    /// The level has been reached.
    Reached,
    /// The level can no longer be reached.
    Impossible,
}

/// Counts the owners' answers to a write to one shard, and decides whether its level is reached.
#[derive(Clone, Debug, Hash)]
pub struct Tracker {
    level: Level,
    copies: Vec<Copy>,
    /// The number of durable hints that satisfy level `any` when no owner has stored the write.
    hints_needed: usize,
    /// The number of nodes that have durably stored a hint.
    hints_durable: usize,
    /// Whether further hints may still be stored.
    hints_possible: bool,
    verdict: Verdict,
}

impl Tracker {
    /// Creates a tracker for a shard with `owners` owners. `hint_copies` is how many nodes must
    /// have stored a hint durably before hints alone satisfy [`Level::Any`].
    #[must_use]
    pub fn new(level: Level, owners: usize, hint_copies: usize) -> Self {
        let mut tracker = Self {
            level,
            copies: vec![Copy::Outstanding; owners],
            hints_needed: hint_copies.max(1),
            hints_durable: 0,
            hints_possible: level == Level::Any,
            verdict: Verdict::Waiting,
        };
        tracker.decide();
        tracker
    }

    /// Records the state of an owner's copy. `Stored` is final. `Lost` can only become `Stored`,
    /// because the copy may exist even if a later attempt is refused.
    pub fn copy(&mut self, owner: usize, copy: Copy) -> Verdict {
        if let Some(slot) = self.copies.get_mut(owner) {
            match (*slot, copy) {
                (Copy::Stored, _) | (Copy::Lost, Copy::Refused | Copy::Outstanding) => {}
                _ => *slot = copy,
            }
        }
        self.decide()
    }

    /// Records that one more node has durably stored a hint for this batch.
    pub fn hinted(&mut self) -> Verdict {
        self.hints_durable += 1;
        self.decide()
    }

    /// Lowers the number of hints needed to `copies`, because fewer nodes are up than when the
    /// write began. It never raises the number.
    pub fn hints_suffice(&mut self, copies: usize) -> Verdict {
        self.hints_needed = self.hints_needed.min(copies.max(1));
        self.decide()
    }

    /// Records that no further hint can be stored on any node.
    pub fn no_more_hints(&mut self) -> Verdict {
        self.hints_possible = false;
        self.decide()
    }

    /// The verdict so far.
    #[must_use]
    pub const fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// The number of owners that have stored their copy.
    #[must_use]
    pub fn stored(&self) -> usize {
        self.count(|copy| copy == Copy::Stored)
    }

    /// Whether the write has definitely had no effect on this shard: every copy was refused, and no
    /// hint was stored.
    #[must_use]
    pub fn definite(&self) -> bool {
        self.hints_durable == 0 && self.count(|copy| copy == Copy::Refused) == self.copies.len()
    }

    /// Whether the write may still turn out to have [definitely had no effect](Self::definite).
    /// That happens if all outstanding copies are refused.
    #[must_use]
    pub fn may_be_definite(&self) -> bool {
        let refused = |copy| matches!(copy, Copy::Refused | Copy::Outstanding);
        self.hints_durable == 0 && self.count(refused) == self.copies.len()
    }

    fn count(&self, is: impl Fn(Copy) -> bool) -> usize {
        self.copies.iter().filter(|copy| is(**copy)).count()
    }

    fn decide(&mut self) -> Verdict {
        if self.verdict != Verdict::Waiting {
            return self.verdict;
        }
        let required = self.level.required(self.copies.len());
        let stored = self.stored();
        let open = self.count(|copy| copy == Copy::Outstanding);
        let by_hints = self.level == Level::Any && self.hints_durable >= self.hints_needed;
        self.verdict = if self.copies.is_empty() {
            Verdict::Impossible
        } else if stored >= required || by_hints {
            Verdict::Reached
        } else if stored + open < required && !self.hints_possible {
            Verdict::Impossible
        } else {
            Verdict::Waiting
        };
        self.verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_of_three_fails_with_the_second_loss() {
        let mut tracker = Tracker::new(Level::Quorum, 3, 1);
        assert_eq!(tracker.copy(0, Copy::Lost), Verdict::Waiting);
        assert_eq!(tracker.copy(1, Copy::Refused), Verdict::Impossible);
        assert!(!tracker.definite());
    }

    #[test]
    fn a_refusal_after_a_lost_answer_is_not_definite() {
        let mut tracker = Tracker::new(Level::One, 2, 1);
        tracker.copy(0, Copy::Lost);
        tracker.copy(0, Copy::Refused);
        assert_eq!(tracker.copy(1, Copy::Refused), Verdict::Impossible);
        assert!(!tracker.definite());

        let mut tracker = Tracker::new(Level::One, 2, 1);
        tracker.copy(0, Copy::Lost);
        assert_eq!(tracker.copy(0, Copy::Stored), Verdict::Reached);
    }

    #[test]
    fn a_hint_counts_only_for_any() {
        for level in [Level::One, Level::Quorum, Level::All] {
            let mut tracker = Tracker::new(level, 1, 1);
            assert_eq!(tracker.hinted(), Verdict::Waiting);
        }
        let mut tracker = Tracker::new(Level::Any, 3, 2);
        assert_eq!(tracker.hinted(), Verdict::Waiting);
        assert_eq!(tracker.hinted(), Verdict::Reached);
        let mut tracker = Tracker::new(Level::Any, 3, 2);
        assert_eq!(tracker.hinted(), Verdict::Waiting);
        assert_eq!(tracker.hints_suffice(3), Verdict::Waiting);
        assert_eq!(tracker.hints_suffice(1), Verdict::Reached);
    }

    #[test]
    fn any_is_lost_only_when_hints_are() {
        let mut tracker = Tracker::new(Level::Any, 1, 1);
        assert_eq!(tracker.copy(0, Copy::Refused), Verdict::Waiting);
        assert_eq!(tracker.no_more_hints(), Verdict::Impossible);
        assert!(tracker.definite());
    }

    #[test]
    fn no_owners_is_impossible_at_once() {
        assert_eq!(Tracker::new(Level::One, 0, 1).verdict(), Verdict::Impossible);
    }

    #[test]
    fn a_write_may_be_definite_until_something_may_have_been_stored() {
        for (copy, may_be_definite) in [
            (Copy::Outstanding, true),
            (Copy::Refused, true),
            (Copy::Lost, false),
            (Copy::Stored, false),
        ] {
            let mut tracker = Tracker::new(Level::All, 2, 1);
            tracker.copy(0, copy);
            assert_eq!(tracker.may_be_definite(), may_be_definite, "{copy:?}");

            tracker.hinted();
            assert!(!tracker.may_be_definite(), "{copy:?} and a hint");
        }
    }

    #[test]
    fn a_level_is_printed_as_it_is_read() {
        for name in ["any", "one", "quorum", "all"] {
            assert_eq!(name.parse::<Level>().unwrap().to_string(), name);
        }
    }
}
