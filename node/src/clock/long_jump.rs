//! A jump of the clocks by more than a month, which the trusted time has followed after its waiting
//! period, but which no operator has confirmed. The module is pure.
//!
//! Invariants: retention spares the shard groups from before such a jump, because the clocks may
//! still be wrong. The set of those groups does not grow with time, so a machine that was only
//! switched off does not fill its disk.

use quorate_protocol::map::Group;
use serde::{Deserialize, Serialize};

const DAY_NS: u64 = 86_400_000_000_000;
/// A jump is long if it is larger than this.
const LONG_JUMP_NS: u64 = 31 * DAY_NS;
/// The clocks have come back once they are at most this far ahead. The machines may have been off
/// for a while before the correction.
const RETURNED_NS: u64 = 14 * DAY_NS;

/// An unconfirmed long jump, as a node saves it and reports it to the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LongJump {
    /// The time just before the jump.
    pub(super) from_ns: u64,
    /// The time just after it.
    pub(super) to_ns: u64,
    /// The current time if this jump and all earlier unconfirmed ones were wrong.
    pub(crate) unjumped_ns: u64,
}

impl LongJump {
    /// Whether a group is from before the jump. That includes those for the time that the jump has
    /// skipped, which may have been created in advance.
    pub(crate) fn spares(&self, group: &Group) -> bool {
        let began_before = i128::from(group.start) <= i128::from(self.from_ns);
        began_before || i128::from(group.end) <= i128::from(self.to_ns)
    }

    /// What remains of the jump if the trusted time is `time_ns`, which may have fallen.
    pub(super) fn remainder_at(self, time_ns: u64) -> Option<Self> {
        let from_ns = self.from_ns.min(time_ns);
        let to_ns = self.to_ns.min(time_ns);
        let has_returned = time_ns.saturating_sub(self.unjumped_ns) <= RETURNED_NS;
        (!has_returned).then_some(Self { from_ns, to_ns, ..self })
    }
}

pub(super) const fn is_long_jump(from_ns: u64, to_ns: u64) -> bool {
    to_ns.saturating_sub(from_ns) > LONG_JUMP_NS
}
