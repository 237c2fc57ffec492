//! Accepts rows that another owner of a shard has and this node lacks.
//!
//! Invariants: the rows could also have come as a write: this node owns the shard by the newest map, and times,
//! series and fields belong to the shard ([`super::check`]). No row gets behind the end of a group that is being
//! truncated ([`super::accepted`]). Followers of the shard hear that there is something besides the batches. A
//! caller that gives up leaves nothing half done. Refused rows were not stored. If the result is unknown, the
//! caller repeats the request.

use std::sync::Arc;

use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId, Version},
    message::Failure,
};

use super::{
    check::{SoundRows, Unsound},
    write::{Refusal, fits},
};
use crate::{
    anti_entropy,
    core::Core,
    directory::{Place, Snapshot},
    shard::{SeriesRows, ShardError},
};

/// What was taken in, or was here already.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Taken {
    /// Rows, each version on its own.
    pub(crate) rows: u64,
    /// What they took in memory, in bytes.
    pub(crate) bytes: u64,
}

impl Taken {
    fn of(rows: &[SeriesRows]) -> Self {
        let (mut count, mut bytes) = (0, 0);
        for one in rows {
            count += one.rows.len() as u64;
            bytes += one.approximate_bytes() as u64;
        }
        Self { rows: count, bytes }
    }
}

impl Core {
    /// Makes rows live in a shard of this node, durably: at most [`crate::shard::MAX_INGEST_BYTES`] of them, in
    /// any order. `ClockSkew`: some are from the future, and welcome later.
    pub(crate) async fn take_in(
        self: &Arc<Self>,
        shard: ShardId,
        rows: Vec<SeriesRows>,
    ) -> Result<Taken, Failure> {
        let core = Arc::clone(self);
        let done = self.tasks.spawn(async move { core.take_rows(shard, rows).await }).await;
        done.unwrap_or_else(|_| Err(self.failure(Code::Internal, "the task has failed")))
    }

    async fn take_rows(
        self: &Arc<Self>,
        shard: ShardId,
        rows: Vec<SeriesRows>,
    ) -> Result<Taken, Failure> {
        let refused = |Refusal { code, retry_after_ms }| Failure {
            retry_after_ms,
            ..self.failure(code, format!("rows for shard {shard}"))
        };
        let snapshot = self.directory.current();
        owned(&snapshot, self.node, shard).map_err(refused)?;
        let sound = self.check_rows(&snapshot, shard, rows).await;
        let sound = sound.map_err(|Unsound { code, rule }| {
            self.failure(code, format!("rows for shard {shard}: {rule}"))
        })?;
        let Some(SoundRows { rows, times, highest }) = sound else {
            return Ok(Taken::default());
        };
        let taken = Taken::of(&rows);
        let credible = self.highest_credible();
        let look = || may_enter(&self.directory.current(), self.node, shard, times);
        // Once before anything is noted, since what is noted counts as accepted.
        look().and_then(|()| in_time(highest, credible)).map_err(refused)?;
        self.accepted.accept(shard, times.1, look).map_err(refused)?;
        // Before they can be seen.
        self.saw_version(highest);
        let (repairing, must_save) = self.anti_entropy.ledger.repairing(shard, times, highest);
        if must_save {
            anti_entropy::save(self).await;
        }
        let done = self.shards.ingest(shard, rows).await;
        drop(repairing);
        // Also when it has failed at work: that may have been behind the last commit.
        if !matches!(
            done,
            Err(ShardError::Gone(_) | ShardError::TooManyRows { .. } | ShardError::TooManyRuns(_))
        ) {
            self.feeds.added(shard);
        }
        match done {
            Ok(()) => Ok(taken),
            Err(error @ ShardError::Poisoned { .. }) => {
                Err(self.failure(Code::Poisoned, error.to_string()))
            }
            Err(error) => Err(self.shard_failure(&error)),
        }
    }
}

/// Whether rows between two times may enter a shard of a node.
fn may_enter(
    snapshot: &Snapshot,
    node: NodeId,
    shard: ShardId,
    times: (i64, i64),
) -> Result<(), Refusal> {
    fits(owned(snapshot, node, shard)?, times)
}

/// Whether a version is none from the future.
fn in_time(highest: Version, credible: Version) -> Result<(), Refusal> {
    if highest > credible { Err(Code::ClockSkew.into()) } else { Ok(()) }
}

/// Where a live shard stands that this node owns.
fn owned(snapshot: &Snapshot, node: NodeId, shard: ShardId) -> Result<&Place, Refusal> {
    let place = snapshot.shard(shard).ok_or_else(|| match shard.0 >= snapshot.map.next.shard {
        true => Code::StaleMeta,
        false => Code::ShardGone,
    })?;
    if place.owners.contains(&node) { Ok(place) } else { Err(Code::NotOwner.into()) }
}

#[cfg(test)]
pub(crate) mod tests;
