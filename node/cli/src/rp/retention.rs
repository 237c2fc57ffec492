//! The value of `--retention`.
//!
//! Invariant: a few minutes in the unit `m`, which may be meant as months, become the retention of
//! a policy only if the user has confirmed them.

use quorate_protocol::map::Policy;

use crate::{fail::Fail, time::parse_retention};

const SECOND_NS: u64 = 1_000_000_000;
const HOUR_NS: u64 = 3_600 * SECOND_NS;

/// A retention as the user has typed it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TypedRetention {
    /// 0 keeps points forever.
    pub(crate) ns: u64,
    is_in_minutes: bool,
}

impl TypedRetention {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Ok(Self { ns: parse_retention(text)?, is_in_minutes: text.ends_with('m') })
    }

    /// Refuses a retention that may be meant as months, unless the policy has it already.
    pub(crate) fn check(self, present: Option<&Policy>) -> Result<(), Fail> {
        let is_doubtful = self.is_in_minutes && (1..HOUR_NS).contains(&self.ns);
        if !is_doubtful || present.is_some_and(|policy| policy.duration == self.ns) {
            return Ok(());
        }

        let seconds = self.ns / SECOND_NS;
        let minutes = seconds / 60;
        Err(Fail::failed(format!(
            "nothing was changed, because the unit m of {minutes}m means minutes, not months"
        ))
        .help(format!("for months, write days: --retention {}d", minutes * 31))
        .help(format!("to keep points for only minutes, write --retention {seconds}s")))
    }
}
