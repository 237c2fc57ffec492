//! Sends a part to the owners that their circuit breakers have held back, once the level turns out
//! to depend on them.
//!
//! A node that has just returned gets only a few writes at a time, and hints for the rest. That is
//! safe while the other owners reach the level. But one of those may have died unnoticed. So the
//! part goes to the owners on standby if another owner fails, or if half of the write's time has
//! passed.
//!
//! Invariant: a write does not fail for want of an owner that is connected and was never asked. An
//! owner on standby counts as outstanding, and gets its hint in any case.

use quorate_protocol::consistency::{Copy, Level, Verdict};
use tokio::{sync::mpsc, time::Instant};
use tracing::{Instrument, field::Empty};

use super::AckCollector;
use crate::{receipt::CopyState, write::copy::ReplicaWriteEvent};

/// The connected owners of a part that have not been sent their copies.
pub(super) struct StandbyOwners {
    /// Their indexes among the part's owners.
    owners: Vec<usize>,
    events: mpsc::Sender<ReplicaWriteEvent>,
    /// When they are asked at the latest, because another owner may hang instead of failing.
    pub(super) due: Instant,
}

impl StandbyOwners {
    pub(super) fn contains(&self, owner: usize) -> bool {
        self.owners.contains(&owner)
    }
}

impl AckCollector {
    /// Finds the connected owners that have no pass. `has_pass` has an entry for each owner.
    pub(super) fn find_standby(
        &self,
        has_pass: &[bool],
        events: &mpsc::Sender<ReplicaWriteEvent>,
    ) -> Option<StandbyOwners> {
        // At this level, the hint of such an owner serves as well as its copy.
        if self.requirements.level == Level::Any {
            return None;
        }
        let is_held_back = |at: &usize| !has_pass[*at] && self.core.is_live(self.part.owners[*at]);
        let owners: Vec<usize> = (0..has_pass.len()).filter(is_held_back).collect();
        if owners.is_empty() {
            return None;
        }

        let now = Instant::now();
        let due = now + self.requirements.deadline.saturating_duration_since(now) / 2;
        Some(StandbyOwners { owners, events: events.clone(), due })
    }

    /// Acts on the owners on standby if the others can no longer reach the level.
    pub(super) fn review_standby(&mut self) {
        let Some(standby) = &self.standby else { return };
        let mut without_them = self.tracker.clone();
        for owner in &standby.owners {
            without_them.copy(*owner, Copy::Refused);
        }
        if without_them.verdict() != Verdict::Impossible {
            return;
        }

        // A refusal is about the part, so a doubtful node would only delay the same answer.
        if self.states.contains(&CopyState::Refused) {
            self.tracker = without_them;
            self.standby = None;
        } else {
            self.ask_standby();
        }
    }

    /// Sends their copies to the owners on standby.
    pub(super) fn ask_standby(&mut self) {
        let Some(StandbyOwners { owners, events, .. }) = self.standby.take() else { return };
        for index in owners {
            let owner = self.part.owners[index];
            let span = tracing::debug_span!("copy", %owner, outcome = Empty);
            let task = self.copy(index, events.clone(), span.clone());
            self.core.spawn_cold(task.store_after_standby().instrument(span));
        }
    }
}
