//! Decides from the times of the disk whether it is sick. This is pure.
//!
//! Invariant: a sickness begins at a much longer wait than it ends at, and ends only after a calm time that doubles with
//! each relapse. So a node does not flap.

use std::time::Duration;

use tokio::time::Instant;

use crate::disk_watch::{SUSPECT, Times};

/// A small sync or a read that waits for this long is a stall.
const STALL: Duration = Duration::from_secs(4);
/// The first and the longest calm time.
const CALM: Duration = Duration::from_secs(5);
const LONGEST_CALM: Duration = Duration::from_secs(80);
/// A sickness that begins this soon after the last one is a relapse.
const RELAPSE: Duration = Duration::from_secs(60);

/// What was wrong since the disk was last well.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Symptoms {
    pub(super) has_failed: bool,
    pub(super) syncs_stall: bool,
    pub(super) reads_stall: bool,
}

impl Symptoms {
    /// The worst symptom in words, if there is one.
    pub(super) const fn cause(self) -> Option<&'static str> {
        match self {
            Self { has_failed: true, .. } => Some("the disk of this node has failed a sync"),
            Self { syncs_stall: true, .. } => Some("syncs stall on the disk of this node"),
            Self { reads_stall: true, .. } => Some("reads stall on the disk of this node"),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct Diagnosis {
    symptoms: Symptoms,
    calm: Duration,
    /// When the present sickness will end if the disk stays calm, or when the last one ended.
    ends: Option<Instant>,
}

impl Diagnosis {
    pub(super) fn update(&mut self, times: &Times, has_failed: bool, now: Instant) -> Symptoms {
        let was_well = self.symptoms.cause().is_none();
        self.symptoms.has_failed |= has_failed;
        self.symptoms.syncs_stall |= times.sync >= STALL;
        self.symptoms.reads_stall |= times.read >= STALL;
        if self.symptoms.cause().is_none() {
            return self.symptoms;
        }
        if was_well {
            let is_relapse = self.ends.is_some_and(|ended| now < ended + RELAPSE);
            self.calm = if is_relapse { LONGEST_CALM.min(2 * self.calm) } else { CALM };
        }
        if has_failed || times.sync.max(times.read) >= SUSPECT {
            self.ends = Some(now + self.calm);
        } else if self.ends.is_none_or(|ends| ends <= now) {
            self.symptoms = Symptoms::default();
        }
        self.symptoms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_stalls_again_and_again_stays_sick() {
        let (mut diagnosis, start) = (Diagnosis::default(), Instant::now());
        let mut states = Vec::from_iter((0..600).map(|second| {
            let sync = if second % 15 == 0 && second < 500 { STALL } else { Duration::ZERO };
            let times = Times { sync, bulk: LONGEST_CALM, ..Times::default() };
            diagnosis.update(&times, false, start + Duration::from_secs(second)).syncs_stall
        }));
        states.dedup();
        assert_eq!(states, [true, false, true, false, true, false]);
    }
}
