//! The last steps for a part that has reached its level. They ensure that a later write wins over
//! an earlier one.
//!
//! Invariants: a part is acknowledged only with its final version ([`crate::core::versions`]). If
//! an owner has reported an earlier write with a higher version, the part gets a new version, and
//! must reach its level again with it. This does not apply if the caller supplied the version. A
//! row that a deletion covers never gets a new version.

use std::sync::Arc;

use quorate_protocol::{batch::EncodedBatch, code::Code, id::Version};
use tokio::time::sleep;

use super::{AckCollector, OutgoingPart, PartResult, WaitingWrite, begin};
use crate::history::Step;

impl AckCollector {
    /// The version that the part must have, now that it has reached its level.
    pub(super) fn final_version(&self, caller: &WaitingWrite) -> Version {
        let OutgoingPart { shard, version, reported, .. } = &*self.part;
        let given = self.requirements.least_version.max(*version);
        caller.ticket.as_ref().map_or(given, |ticket| ticket.settle(*shard, reported))
    }

    /// The same rows with another version.
    pub(super) fn with_version(&self, version: Version) -> Option<OutgoingPart> {
        let batch = self.core.next_batch_id();
        let encoded = EncodedBatch::parse_verified(self.part.bytes.clone()).ok()?;
        let bytes = encoded.with_version(batch, version);
        let is_ahead = self.core.versions.is_ahead(version);
        Some(OutgoingPart { batch, version, is_ahead, bytes, ..self.part.again() })
    }

    /// Starts a new attempt with `part`, which [`Self::with_version`] has given a new version. The
    /// new attempt answers the caller. The current attempt places no more hints, because copies
    /// with the old version are no longer needed.
    pub(super) fn send_with_version(&self, part: OutgoingPart, caller: WaitingWrite) {
        metrics::counter!("quorate_client_new_versions_total").increment(1);
        part.recorder.add(|| Step::NewVersion { version: part.version });
        self.part.hint_gate.hand_over();
        begin(&self.core, part, self.requirements, Arc::clone(&self.reservation), caller);
    }

    /// Sends the result to the caller. If the part's version is slightly ahead of the clock, this
    /// first waits until the clock has reached that version. Without the wait, a later write could
    /// get a lower version and lose, because owners warn later writes only of versions that are far
    /// ahead.
    pub(super) fn answer(&self, caller: WaitingWrite, result: PartResult) {
        let versions = &self.core.versions;
        if result.failure.as_ref().is_some_and(|failure| failure.code == Code::ClockSkew) {
            versions.note_refused(self.part.version);
        }
        let lead = versions.lead(self.part.version);
        let is_declared = self.part.is_ahead || versions.is_ahead(self.part.version);
        // Ignore a failed send: the caller may have dropped the write.
        if is_declared || lead.is_zero() || result.failure.is_some() {
            let _ = caller.answer.send(result);
        } else {
            self.core.spawn_cold(async move {
                sleep(lead).await;
                let _ = caller.answer.send(result);
            });
        }
    }
}
