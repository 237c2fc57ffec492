//! Decides from the latencies of the disk whether it is sick, with hysteresis. The module is pure.
//!
//! Invariants: symptoms describe the present, so a stall ends as soon as the disk is fast again.
//! The disk then stays *shaky* for a cooldown that doubles with each relapse, so that leadership
//! does not flap.

use std::time::Duration;

use tokio::time::Instant;

use crate::disk_watch::{SUSPECT, Times};

/// A stall begins when a small sync or a read has waited for this long. It ends when they take less
/// than [`SUSPECT`].
const STALL_THRESHOLD: Duration = Duration::from_secs(4);
/// The first and the longest cooldown.
const MIN_COOLDOWN: Duration = Duration::from_secs(5);
const MAX_COOLDOWN: Duration = Duration::from_secs(80);
/// A fault that begins this soon after a cooldown is a relapse.
const RELAPSE_WINDOW: Duration = Duration::from_secs(60);

/// The current faults of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DiskSymptoms {
    pub(super) has_failed: bool,
    pub(super) syncs_stall: bool,
    pub(super) reads_stall: bool,
}

impl DiskSymptoms {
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
pub(super) struct DiskDiagnosis {
    symptoms: DiskSymptoms,
    cooldown: Duration,
    /// When the cooldown will end if the disk stays healthy, or when the last one ended.
    ends: Option<Instant>,
}

impl DiskDiagnosis {
    /// Returns the symptoms that the present latencies show, and starts or extends the cooldown.
    pub(super) fn update(&mut self, times: &Times, has_failed: bool, now: Instant) -> DiskSymptoms {
        let stalls = |has_stalled: bool, wait: Duration| {
            wait >= if has_stalled { SUSPECT } else { STALL_THRESHOLD }
        };
        self.symptoms = DiskSymptoms {
            has_failed,
            syncs_stall: stalls(self.symptoms.syncs_stall, times.sync),
            reads_stall: stalls(self.symptoms.reads_stall, times.read),
        };

        let is_sick = self.symptoms.cause().is_some();
        let was_shaky = self.is_shaky(now);
        if is_sick && !was_shaky {
            let is_relapse = self.ends.is_some_and(|ended| now < ended + RELAPSE_WINDOW);
            self.cooldown =
                if is_relapse { MAX_COOLDOWN.min(2 * self.cooldown) } else { MIN_COOLDOWN };
        }
        if is_sick || (was_shaky && times.sync.max(times.read) >= SUSPECT) {
            self.ends = Some(now + self.cooldown);
        }
        self.symptoms
    }

    /// Whether the disk is sick, or is still in the cooldown after a fault.
    pub(super) fn is_shaky(&self, now: Instant) -> bool {
        self.ends.is_some_and(|ends| now < ends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_stalls_again_and_again_stays_shaky_but_is_sick_only_during_its_stalls() {
        let mut diagnosis = DiskDiagnosis::default();
        let start = Instant::now();
        let mut states: Vec<_> = (0..600)
            .map(|second| {
                let stalls = second % 15 == 0 && second < 500;
                let sync = if stalls { STALL_THRESHOLD } else { Duration::ZERO };
                let times = Times { sync, bulk: MAX_COOLDOWN, ..Times::default() };
                let now = start + Duration::from_secs(second);
                assert_eq!(
                    diagnosis.update(&times, false, now).syncs_stall,
                    stalls,
                    "at {second} s"
                );
                diagnosis.is_shaky(now)
            })
            .collect();
        states.dedup();
        assert_eq!(states, [true, false, true, false, true, false]);
    }

    #[test]
    fn a_stall_begins_at_a_longer_wait_than_it_ends_at() {
        let mut diagnosis = DiskDiagnosis::default();
        let now = Instant::now();
        let states = [SUSPECT, STALL_THRESHOLD, SUSPECT, SUSPECT / 2, SUSPECT].map(|read| {
            diagnosis.update(&Times { read, ..Times::default() }, false, now).reads_stall
        });
        assert_eq!(states, [false, true, true, false, false]);
    }
}
