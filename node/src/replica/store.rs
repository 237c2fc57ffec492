//! A replica's side of a write: validates a batch for a shard that this node owns, and appends it
//! to the journal, which is the write-ahead log.
//!
//! Invariants:
//!
//! - A refused batch was not appended.
//! - The node answers `ShardGone` only if its map is at least as new as the map that the batch was
//!   encoded with.
//! - Truncating a shard group (ending it early) cuts off no accepted batch. For a truncation, the
//!   node reports the latest timestamp that it has accepted ([`super::latest_times`]). A batch that
//!   lies after the proposed end is either refused, or included in that report.

use bytes::Bytes;
use quorate_protocol::{
    batch::{BatchHeader, EncodedBatch},
    code::{Class, Code},
    id::{Epoch, MetaIndex, Sequence},
};

use super::{
    LocalReplicas,
    check::{CheckedPart, RuleViolation},
};
use crate::{
    journal::{Appended, JournalError},
    routing::{RoutingSnapshot, ShardRoute},
    shard::AdmitError,
};

/// How long a writer is told to wait, in ms, before it retries a shard group that is being
/// truncated. It is short because a truncation takes only a few round trips.
const CLOSING_RETRY_MS: u32 = 100;

/// Why a batch was refused.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchRefusal {
    pub(crate) code: Code,
    pub(crate) retry_after_ms: u32,
}

impl From<Code> for BatchRefusal {
    fn from(code: Code) -> Self {
        Self { code, retry_after_ms: 0 }
    }
}

/// Where a batch comes from: a client's live write, or a delivered hint. Only live writes are
/// checked against the clock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchOrigin {
    Live {
        /// `Some` if the batch must be refused because it would exceed the limit on the number of
        /// series. It holds the error code to answer with.
        refused: Option<Code>,
        /// The shard's epoch in the sender's current map. The epoch that is encoded in the batch
        /// may be older.
        epoch: Epoch,
    },
    Hint,
}

impl LocalReplicas {
    /// Checks that this node may store the batch, reserves memory for it, and appends it to the
    /// journal.
    pub(crate) async fn store(
        &self,
        snapshot: &RoutingSnapshot,
        batch: CheckedPart,
        origin: BatchOrigin,
    ) -> Result<Appended, BatchRefusal> {
        let header = batch.header();
        let part = header.part;

        // The epoch is checked before ownership, because clients look up the shard's new owners
        // only after a `StaleEpoch`.
        if let BatchOrigin::Live { epoch, .. } = origin
            && snapshot.shard(part.shard).is_some_and(|place| place.epoch != epoch)
            && !self.cx.has_left(self.cx.node)
        {
            return Err(Code::StaleEpoch.into());
        }
        self.check_ownership(snapshot, header)?;
        if let BatchOrigin::Live { refused, .. } = origin {
            self.check_not_ahead(header)?;
            if let Some(code) = refused {
                return Err(code.into());
            }
        }

        let size = batch.bytes().len() as u64;
        // Reserve memory in the shard store. The reservation is held until the journal has handed
        // the batch to the store.
        let reservation = match origin {
            BatchOrigin::Live { .. } => self.shards.admit_live(part.shard, size).await,
            BatchOrigin::Hint => self.shards.admit_hint(part.shard, size),
        };
        let _reservation = reservation.map_err(|error| match error {
            AdmitError::Busy { retry_after_ms } | AdmitError::Unread { retry_after_ms, .. } => {
                BatchRefusal { code: Code::Busy, retry_after_ms }
            }
            AdmitError::Stalled { is_full: true, .. } => Code::DiskFull.into(),
            AdmitError::Stalled { .. } => Code::Io.into(),
            AdmitError::Gone(_) => Code::ShardGone.into(),
            _ => Code::Poisoned.into(),
        })?;

        // Copy the batch, because it is a slice of a much larger receive buffer, which would
        // otherwise stay in memory until the batch is folded into the shard's file.
        let bytes = Bytes::copy_from_slice(batch.bytes());
        // Record the batch's latest timestamp, so that a truncation cannot end the shard group
        // before that time. This must come after all other checks, because the node assumes that
        // every recorded timestamp belongs to an accepted batch.
        let recorded_time = self.accepted.accept(part.shard, header.max_time, || {
            self.check_ownership(&self.cx.routing.current(), header)
        })?;

        // The node tracks the highest write version that it has seen. Update that version before
        // appending the batch. Once appended, the batch may be deleted from the journal at any
        // time, and the node must still know its version then.
        match origin {
            BatchOrigin::Live { .. } => self.saw_version(part.version),
            BatchOrigin::Hint => self.saw_passed_on(part.version),
        }

        self.cx.disk.simulate_sync().await;
        let appended = match origin {
            BatchOrigin::Live { .. } => self.journal.append(part.shard, bytes).await,
            // A hint is always synced to disk, because the node that sent it deletes its copy once
            // this node answers.
            BatchOrigin::Hint => self.journal.append_durable(part.shard, bytes).await,
        };

        // If it is unknown whether the batch reached the journal, its latest timestamp stays
        // recorded, so that the shard group is not ended before that time.
        if appended.as_ref().err().is_none_or(JournalError::definite) {
            recorded_time.end();
        }
        appended.map_err(|error| BatchRefusal {
            code: error.code(),
            retry_after_ms: match error {
                JournalError::Busy { retry_after_ms } => retry_after_ms,
                _ => 0,
            },
        })
    }

    /// Checks and stores a hint, leaving out the values that were deleted after it was written. The
    /// hint may have been queued by any node, including this one or a node of an earlier release.
    /// Returns its sequence number in the journal, or 0 if all of its values were deleted.
    ///
    /// If the hint is refused permanently, this node logs which rule it violates. The sender cannot
    /// log that, because it receives only the error code before it quarantines the hint.
    pub(crate) async fn take_hint(&self, batch: EncodedBatch) -> Result<Sequence, BatchRefusal> {
        let _in_flight = self.passed_on.enter();
        let snapshot = &self.cx.routing.current();
        let part = batch.header().part;
        let checked = self.check_part(snapshot, batch).await;
        let checked = checked.map_err(|RuleViolation { code, rule }| {
            if code.class() == Class::Never {
                let shard = part.shard;
                let version = part.version;
                tracing::warn!(%shard, %version, rule, "permanently refused an invalid hint");
            }
            code
        })?;
        let Some(batch) = checked.kept else { return Ok(Sequence(0)) };
        Ok(self.store(snapshot, batch, BatchOrigin::Hint).await?.sequence)
    }

    /// Checks that neither the version nor the times of a live write are too far ahead of the
    /// cluster's clock.
    fn check_not_ahead(&self, header: &BatchHeader) -> Result<(), Code> {
        if !self.cx.admit_version(header.part.version) {
            return Err(Code::ClockSkew);
        }
        if header.max_time > self.cx.future_limit() {
            return Err(Code::FutureTime);
        }
        Ok(())
    }

    /// Checks that this node owns the batch's shard, and that the batch belongs there.
    fn check_ownership(
        &self,
        snapshot: &RoutingSnapshot,
        header: &BatchHeader,
    ) -> Result<(), BatchRefusal> {
        let part = header.part;
        let place = snapshot
            .shard(part.shard)
            .ok_or_else(|| missing_shard_code(snapshot, part.meta_index))?;
        if !place.owners.contains(&self.cx.node) {
            return Err(Code::NotOwner.into());
        }
        if place.database != part.database || place.policy != part.policy {
            return Err(Code::Corrupt.into());
        }
        check_time_range(place, header.min_time, header.max_time)
    }
}

/// Checks that the times `first..=last` lie within the shard's group. While the group is being
/// truncated, they must also lie before the proposed end.
pub(crate) fn check_time_range(
    place: &ShardRoute,
    first: i64,
    last: i64,
) -> Result<(), BatchRefusal> {
    if first < place.start || last >= place.end {
        return Err(Code::OutOfGroup.into());
    }
    if place.closing.is_some_and(|at| last >= at) {
        return Err(BatchRefusal { code: Code::GroupClosing, retry_after_ms: CLOSING_RETRY_MS });
    }
    Ok(())
}

/// Chooses the error code for a shard that is missing from this node's map: `ShardGone` if the
/// shard was deleted, or `StaleMeta` if the map may be too old to know it.
///
/// `batch_index` is the index of the map that the batch was encoded with, so that map had the
/// shard. The map index in the request cannot be used instead, because a node that delivers a hint
/// may have an outdated map too.
pub(crate) fn missing_shard_code(snapshot: &RoutingSnapshot, batch_index: MetaIndex) -> Code {
    if snapshot.map.index >= batch_index { Code::ShardGone } else { Code::StaleMeta }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_protocol::{id::NodeId, map::ClusterMap};

    use super::*;
    use crate::routing::RoutingTable;

    #[test]
    fn a_shard_is_gone_only_for_a_map_that_must_have_known_it() {
        let routing = RoutingTable::new(NodeId(1));
        routing.install(Arc::new(ClusterMap { index: MetaIndex(5), ..ClusterMap::default() }));
        let snapshot = routing.current();
        assert_eq!(missing_shard_code(&snapshot, MetaIndex(5)), Code::ShardGone);
        assert_eq!(missing_shard_code(&snapshot, MetaIndex(6)), Code::StaleMeta);
    }
}
