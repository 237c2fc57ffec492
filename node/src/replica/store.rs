//! A replica's side of a write: validates a batch for a shard that this node owns, and appends it
//! to the journal, which is the write-ahead log.
//!
//! Invariants: a refused batch was not appended. The node answers `ShardGone` only if its map is at
//! least as new as the batch's. While a shard group is being truncated, the node either refuses a
//! batch that lies after the proposed end, or includes that batch in the latest time that it
//! reports for the truncation ([`super::latest_times`]).

use bytes::Bytes;
use quorate_protocol::{
    batch::{BatchHeader, EncodedBatch},
    code::{Class, Code},
    id::{Epoch, MetaIndex, Sequence},
};

use super::{
    Replicas,
    check::{CheckedPart, Violation},
};
use crate::{
    journal::{Appended, JournalError},
    routing::{ShardRoute, Snapshot},
    shard::AdmitError,
};

/// The pause, in ms, before a write retries a group that is being truncated. Nodes answer a truncation in a few round
/// trips.
const CLOSING_RETRY_MS: u32 = 100;

/// Why a batch was refused.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refusal {
    pub(crate) code: Code,
    pub(crate) retry_after_ms: u32,
}

impl From<Code> for Refusal {
    fn from(code: Code) -> Self {
        Self { code, retry_after_ms: 0 }
    }
}

/// The source of a batch. Live writes are checked against the clock, and hints are not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Live {
        /// The refusal by the limit on series, if there is one.
        refused: Option<Code>,
        /// The shard's epoch in the sender's map. The epoch in the batch may be earlier.
        epoch: Epoch,
    },
    Hint,
}

impl Replicas {
    pub(crate) async fn store(
        &self,
        snapshot: &Snapshot,
        batch: CheckedPart,
        origin: Origin,
    ) -> Result<Appended, Refusal> {
        let header = batch.header();
        let part = header.part;
        // The epoch comes first, because released clients turn to the present owners only when they hear of another one.
        if let Origin::Live { epoch, .. } = origin
            && snapshot.shard(part.shard).is_some_and(|place| place.epoch != epoch)
            && !self.cx.has_left(self.cx.node)
        {
            return Err(Code::StaleEpoch.into());
        }
        self.check_ownership(snapshot, header)?;
        if let Origin::Live { refused, .. } = origin {
            self.check_not_ahead(header)?;
            if let Some(code) = refused {
                return Err(code.into());
            }
        }
        let size = batch.bytes().len() as u64;
        // The reservation lasts until the journal has handed the batch to the store.
        let room = match origin {
            Origin::Live { .. } => self.shards.admit_live(part.shard, size).await,
            Origin::Hint => self.shards.admit_hint(part.shard, size),
        };
        let _room = room.map_err(|e| match e {
            AdmitError::Busy { retry_after_ms } | AdmitError::Unread { retry_after_ms, .. } => {
                Refusal { code: Code::Busy, retry_after_ms }
            }
            AdmitError::Stalled { is_full: true, .. } => Code::DiskFull.into(),
            AdmitError::Stalled { .. } => Code::Io.into(),
            AdmitError::Gone(_) => Code::ShardGone.into(),
            _ => Code::Poisoned.into(),
        })?;
        // The batch is a slice of a buffer that may be many times as large, and would keep all of it until its fold.
        let bytes = Bytes::copy_from_slice(batch.bytes());
        // This comes after all other checks, because a noted time counts as accepted.
        let note = self.accepted.accept(part.shard, header.max_time, || {
            self.check_ownership(&self.cx.routing.current(), header)
        })?;
        // The version is raised before the record can be folded and released, because it must outlive the record.
        match origin {
            Origin::Live { .. } => self.saw_version(part.version),
            Origin::Hint => self.saw_passed_on(part.version),
        }
        self.cx.disk.simulate_sync().await;
        let appended = match origin {
            Origin::Live { .. } => self.journal.append(part.shard, bytes).await,
            // The holder deletes the hint after the answer, so it is always synced.
            Origin::Hint => self.journal.append_durable(part.shard, bytes).await,
        };
        if appended.as_ref().err().is_none_or(JournalError::definite) {
            note.end();
        }
        appended.map_err(|error| Refusal {
            code: error.code(),
            retry_after_ms: match error {
                JournalError::Busy { retry_after_ms } => retry_after_ms,
                _ => 0,
            },
        })
    }

    /// Stores a hint that another node, an earlier version or this node has accepted, without the values that deletions
    /// cover. Returns its sequence in the journal, or 0 if no value was left. The holder quarantines a hint that is
    /// refused for good, but gets only the code, so this node logs the rule.
    pub(crate) async fn take_hint(&self, batch: EncodedBatch) -> Result<Sequence, Refusal> {
        let _under_way = self.passed_on.enter();
        let snapshot = &self.cx.routing.current();
        let part = batch.header().part;
        let checked = self.check_part(snapshot, batch).await;
        let checked = checked.map_err(|Violation { code, rule }| {
            if code.class() == Class::Never {
                let shard = part.shard;
                let version = part.version;
                tracing::warn!(%shard, %version, rule, "a hint is refused for good");
            }
            code
        })?;
        let Some(batch) = checked.kept else { return Ok(Sequence(0)) };
        Ok(self.store(snapshot, batch, Origin::Hint).await?.sequence)
    }

    /// Checks that neither the version nor the times of a live write are too far ahead of the cluster's clock.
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
    fn check_ownership(&self, snapshot: &Snapshot, header: &BatchHeader) -> Result<(), Refusal> {
        let part = header.part;
        let place = snapshot.shard(part.shard).ok_or_else(|| absent(snapshot, part.meta_index))?;
        if !place.owners.contains(&self.cx.node) {
            return Err(Code::NotOwner.into());
        }
        if place.database != part.database || place.policy != part.policy {
            return Err(Code::Corrupt.into());
        }
        fits(place, header.min_time, header.max_time)
    }
}

/// Checks that a range of times lies in the shard's group, and before the end that a truncation may give the group.
pub(crate) fn fits(place: &ShardRoute, first: i64, last: i64) -> Result<(), Refusal> {
    if first < place.start || last >= place.end {
        return Err(Code::OutOfGroup.into());
    }
    if place.closing.is_some_and(|at| last >= at) {
        return Err(Refusal { code: Code::GroupClosing, retry_after_ms: CLOSING_RETRY_MS });
    }
    Ok(())
}

/// The code for a shard that the map lacks: it is gone, or not known yet. The index in the batch decides, because the
/// request may carry the index of a holder that is behind itself.
pub(crate) fn absent(snapshot: &Snapshot, resolved: MetaIndex) -> Code {
    if snapshot.map.index >= resolved { Code::ShardGone } else { Code::StaleMeta }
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
        assert_eq!(absent(&snapshot, MetaIndex(5)), Code::ShardGone);
        assert_eq!(absent(&snapshot, MetaIndex(6)), Code::StaleMeta);
    }
}
