//! Gives the caller the result of a part, and ensures that a later write wins over an earlier one.
//!
//! Invariants: a part is acknowledged only with its final version ([`crate::core::versions`]). If
//! an owner has reported an earlier write with a higher version, the part gets a new version, and
//! must reach its level again with it. This does not apply if the caller supplied the version. A
//! row that a deletion covers never gets a new version.

use quorate_protocol::{batch::EncodedBatch, code::Code, id::Version};
use tokio::time::sleep;

use super::{Attempt, OutgoingPart, PartFailure, PartResult};
use crate::{
    core::versions::WriteOrderTicket,
    error::{Advice, Explanation},
    history::Step,
    receipt::{OwnerCopy, PartReceipt},
    write::quorum::{Cause, Event, Failure, Miss},
};

impl Attempt {
    /// Makes the version of a part final that has reached its level.
    pub(super) fn settle_version(&self) -> Event {
        self.backlog_entry.reached();

        let version = match self.ticket() {
            Some(ticket) => ticket.settle(self.part.shard, self.reported),
            None => self.requirements.least_version.max(self.part.version),
        };
        Event::VersionSettled { version, has_covered_rows: !self.coverage.is_empty() }
    }

    /// Hands the part over to an attempt with a higher version.
    pub(super) fn raise(&mut self, version: Version) {
        // The client has encoded these bytes itself, so they always parse. A caller without an
        // answer would report an indefinite failure.
        let Ok(encoded) = EncodedBatch::parse_verified(self.part.bytes.clone()) else {
            self.caller = None;
            return;
        };

        metrics::counter!("quorate_client_new_versions_total").increment(1);
        self.part.recorder.add(|| Step::NewVersion { version });

        let batch = self.core.next_batch_id();
        let bytes = encoded.with_version(batch, version);
        let is_ahead = self.core.versions.is_ahead(version);
        self.repeat(OutgoingPart { batch, version, is_ahead, bytes, ..self.part.clone() });
    }

    /// Answers the caller.
    pub(super) fn reply(
        &mut self,
        copies: Vec<OwnerCopy>,
        miss: Option<Miss>,
        needs_version: bool,
    ) {
        let OutgoingPart { batch, shard, rows, version, from, to, .. } = self.part;
        let covered = self.coverage.take(&self.part, &copies);
        let reached = miss.is_none();
        if let Some(ticket) = self.ticket().filter(|_| !reached && covered.is_some()) {
            ticket.note_covered_rows();
        }

        let failure = miss.map(|miss| self.part_failure(&miss));
        self.part.recorder.add(|| match &failure {
            None => Step::Reached,
            Some(failure) => Step::Missed { code: failure.code, certainty: failure.certainty },
        });
        self.span.record("outcome", if reached { "reached" } else { "missed" });

        let tracker = self.progress.tracker(from, to);
        let receipt = PartReceipt { batch, shard, rows, reached, copies, tracker };
        self.answer(PartResult { receipt, failure, covered, version, needs_version });
    }

    fn ticket(&self) -> Option<&WriteOrderTicket> {
        self.caller.as_ref()?.ticket.as_deref()
    }

    /// Sends the result to the caller. If the part's version is slightly ahead of the clock, this
    /// first waits until the clock has reached that version. Without the wait, a later write could
    /// get a lower version and lose, because owners warn later writes only of versions that are far
    /// ahead.
    fn answer(&mut self, result: PartResult) {
        let Some(caller) = self.caller.take() else { return };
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

    fn part_failure(&mut self, miss: &Miss) -> PartFailure {
        let code = miss.failure.code;
        let mut detail = self.explain(&miss.failure);
        if miss.are_queues_full {
            detail = detail.map_facts(|facts| {
                format!("{facts}, and the hint queues of the other nodes are full")
            });
        }

        let refused = self.refusals.take(&self.part, code, self.requirements.level);
        PartFailure { code, certainty: miss.certainty, detail, moved: miss.moved, refused }
    }

    /// Puts a failure into words.
    pub(super) fn explain(&self, failure: &Failure) -> Explanation {
        let OutgoingPart { shard, ref owners, .. } = self.part;
        let count = owners.len();
        let level = self.requirements.level;
        match &failure.cause {
            Cause::Answer(node) => {
                refusal_detail(&format!("node {}", self.core.name_of(*node)), failure.code)
            }
            Cause::Request(text) => Explanation::from_node(text),
            Cause::Down(node) => format!("node {} is down", self.core.name_of(*node)).into(),
            Cause::HintRefused => refusal_detail(&format!("shard {shard}"), failure.code),
            // The owners may be up and refuse only this client.
            Cause::TooFewUp { down } => match self.core.refusal(owners) {
                Some(why) => why.map_facts(|why| format!("shard {shard}: {why}")),
                None => {
                    let facts = format!(
                        "{down} of {count} replicas of shard {shard} are down, consistency {level}"
                    );
                    self.core.with_silent_nodes(facts.into())
                }
            },
            Cause::TooFewAnswers { stored } => {
                format!("{stored} of {count} replicas answered in time, consistency {level}").into()
            }
            Cause::Unknown => Explanation::default(),
        }
    }
}

/// The detail of a refusal by `place`, which is a node or a shard.
pub(crate) fn refusal_detail(place: &str, code: Code) -> Explanation {
    let advice = match code {
        Code::SeriesLimit => Some(Advice::ReduceSeries),
        Code::ClockSkew => Some(Advice::SetClock),
        _ => None,
    };
    Explanation::new(place).advise(advice)
}
