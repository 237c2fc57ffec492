//! Lets a read that does not fit into memory finish its first groups, by dropping those that come last in the answer.
//!
//! A read that is a little too large thus repeats only a little. One that is much too large stops early instead.
//!
//! Invariant: every group before the first dropped one has had all its input so far, and no other group is kept.

use super::{Collector, Key, State};

/// What a collector does when its groups would take more than a fair share of memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::execute) enum WhenFull {
    /// No smaller read would help, so it takes more.
    Grow,
    /// It drops its last groups.
    Drop,
    /// The read can tell which series it has delivered whole. It loses little by stopping if groups arrive in their order.
    StopOrDrop,
}

#[derive(Default)]
pub(super) struct Dropped {
    /// The dropped group that comes first in the answer.
    first: Option<Key>,
    /// How many rows or cells the read has delivered, and how many of those belong to the groups that are kept.
    inputs: usize,
    pub(super) kept_inputs: usize,
}

impl Dropped {
    pub(super) const fn note_kept(&mut self, group: &mut State, count: usize) {
        self.inputs += count;
        self.kept_inputs += count;
        group.inputs += count;
        group.last_input = self.inputs;
    }

    /// Notes some input of a dropped group, and returns whether the read is still worth finishing.
    pub(super) const fn note_ignored(&mut self, count: usize) -> bool {
        self.inputs += count;
        self.is_worth_finishing()
    }

    /// The bound is a little below a half, so that one of two equal groups may be dropped.
    const fn is_worth_finishing(&self) -> bool {
        self.kept_inputs >= self.inputs / 5 * 2
    }
}

impl Collector {
    /// This group and all that follow it in the answer must be read again.
    pub(in crate::execute) const fn first_dropped(&self) -> Option<&Key> {
        self.dropped.first.as_ref()
    }

    pub(in crate::execute) fn has_dropped(&self, group: &[u8]) -> bool {
        self.first_dropped().is_some_and(|first| !self.headroom.run.precedes(group, first))
    }

    /// Makes room by dropping a group. Returns false if the read should stop instead.
    pub(super) fn drop_last(&mut self, when_full: WhenFull) -> bool {
        let may_stop = when_full == WhenFull::StopOrDrop && self.dropped.first.is_none();
        if self.groups.len() == 1 || may_stop && self.arrive_in_order() {
            return false;
        }
        self.dropped.first = self.forget_last();
        self.dropped.is_worth_finishing()
    }

    /// Whether the first quarter of the groups has had nothing from the later half of the read.
    fn arrive_in_order(&self) -> bool {
        let (mut groups, count) = (self.groups.values(), self.groups.len().div_ceil(4));
        let next = || if self.headroom.run.descending { groups.next_back() } else { groups.next() };
        std::iter::from_fn(next).take(count).all(|it| it.last_input <= self.dropped.inputs / 2)
    }
}
