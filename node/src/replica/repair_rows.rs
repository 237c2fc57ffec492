//! Accepts rows that another owner of a shard has and this node lacks.
//!
//! Invariants: the rows could also have come as a write: this node owns the shard by the newest
//! map, and times, series and fields belong to the shard ([`super::check`]). No row is stored after
//! the end of a group that is being truncated ([`super::latest_times`]). Followers of the shard are
//! told that rows have entered it without a batch. A caller that gives up leaves nothing half done.
//! Refused rows were not stored. If the result is unknown, the caller repeats the request.

use std::sync::Arc;

use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId, Version},
    message::Failure,
};

use super::{
    LocalReplicas,
    check::{CheckedRows, RuleViolation},
    store::{BatchRefusal, check_time_range},
};
use crate::{
    routing::{RoutingSnapshot, ShardRoute},
    shard::{SeriesRows, ShardError, healing},
};

/// The size of ingested rows, including those that the shard had already.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IngestedSize {
    /// The number of rows. Each version of a row counts.
    pub(crate) rows: u64,
    /// Their size in memory, in bytes.
    pub(crate) bytes: u64,
}

impl IngestedSize {
    fn of(rows: &[SeriesRows]) -> Self {
        let mut count = 0;
        let mut bytes = 0;
        for one in rows {
            count += one.rows.len() as u64;
            bytes += one.approximate_bytes() as u64;
        }
        Self { rows: count, bytes }
    }
}

impl LocalReplicas {
    /// Ingests at most [`crate::shard::MAX_INGEST_BYTES`] of rows, in any order, durably.
    /// `ClockSkew` means that some rows are from the future, and will be accepted later.
    pub(crate) async fn ingest_rows(
        self: &Arc<Self>,
        shard: ShardId,
        rows: Vec<SeriesRows>,
    ) -> Result<IngestedSize, Failure> {
        let replicas = Arc::clone(self);
        let take = async move { replicas.take_rows(shard, rows).await };
        let done = self.cx.tasks.spawn(healing::scope(healing::is_healing(), take)).await;
        done.unwrap_or_else(|_| Err(self.cx.failure(Code::Internal, "the task has failed")))
    }

    /// Checks the rows against the map, and stores those that no deletion covers.
    async fn take_rows(
        self: &Arc<Self>,
        shard: ShardId,
        rows: Vec<SeriesRows>,
    ) -> Result<IngestedSize, Failure> {
        let _under_way = self.passed_on.enter();
        let snapshot = self.cx.routing.current();
        owned(&snapshot, self.cx.node, shard)
            .map_err(|refusal| self.refuse_rows(shard, refusal))?;

        let checked = match self.admit_fields_of(shard, &rows).await {
            Ok(listing) => self.checker.check_rows(&listing, shard, rows).await,
            Err(violation) => Err(violation),
        };
        let checked = checked.map_err(|RuleViolation { code, rule }| {
            self.cx.failure(code, format!("rows for shard {shard}: {rule}"))
        })?;
        let Some(CheckedRows { rows, times: (first, last), highest }) = checked else {
            return Ok(IngestedSize::default());
        };

        let taken = IngestedSize::of(&rows);
        // No reader depends on a replica that is still being filled, so it must not use up the disk
        // space that live writes need.
        if snapshot.map.filling(shard) == Some(self.cx.node) {
            self.check_free_space(shard, taken.bytes).await?;
        }
        self.enter(shard, first, last, highest, self.shards.ingest(shard, rows))
            .await
            .map(|()| taken)
    }

    fn refuse_rows(
        &self,
        shard: ShardId,
        BatchRefusal { code, retry_after_ms }: BatchRefusal,
    ) -> Failure {
        let why = if code == Code::ClockSkew {
            " are from the future; help: check the clocks"
        } else {
            ""
        };
        Failure { retry_after_ms, ..self.cx.failure(code, format!("rows for shard {shard}{why}")) }
    }

    /// Runs `store`, which adds rows with the times `first..=last` and this highest version to a
    /// shard, if the map allows them.
    pub(super) async fn enter(
        self: &Arc<Self>,
        shard: ShardId,
        first: i64,
        last: i64,
        highest: Version,
        store: impl Future<Output = Result<(), ShardError>>,
    ) -> Result<(), Failure> {
        let refused = |refusal| self.refuse_rows(shard, refusal);

        let check = || may_enter(&self.cx.routing.current(), self.cx.node, shard, first, last);

        // The checks run once before the time is noted, because a noted time counts as accepted.
        check().map_err(refused)?;
        self.cx.learn_floor_for(highest).await;
        self.pass_restored(shard, highest).await?;
        check_not_future(highest, self.cx.highest_credible()).map_err(refused)?;
        let note = self.accepted.accept(shard, last, check).map_err(refused)?;

        // The version is raised before the rows become visible.
        self.saw_passed_on(highest);
        let (repairing, must_save) = self.ledger.repairing(shard, first, last, highest);
        if must_save {
            self.save_ledger().await;
        }

        let done = store.await;
        note.end();
        self.shards.note_arrival(shard);
        drop(repairing);

        // Followers are also told after a failure, because it may have come after the last commit.
        if !matches!(
            done,
            Err(ShardError::Gone(_) | ShardError::TooManyRows { .. } | ShardError::TooManyRuns(_))
        ) {
            self.feeds.added(shard);
        }

        match done {
            Ok(()) => Ok(()),
            Err(error @ ShardError::Poisoned { .. }) => {
                Err(self.cx.failure(Code::Poisoned, error.to_string()))
            }
            Err(error) => Err(self.shard_failure(&error)),
        }
    }
}

/// Whether rows between two times may enter a shard of a node.
fn may_enter(
    snapshot: &RoutingSnapshot,
    node: NodeId,
    shard: ShardId,
    first: i64,
    last: i64,
) -> Result<(), BatchRefusal> {
    check_time_range(owned(snapshot, node, shard)?, first, last)
}

/// Checks that a version is not from the future.
fn check_not_future(highest: Version, credible: Version) -> Result<(), BatchRefusal> {
    if highest > credible { Err(Code::ClockSkew.into()) } else { Ok(()) }
}

/// The route of a live shard that this node owns, or that is being moved to it.
fn owned(
    snapshot: &RoutingSnapshot,
    node: NodeId,
    shard: ShardId,
) -> Result<&ShardRoute, BatchRefusal> {
    let place = snapshot.shard(shard).ok_or_else(|| {
        if shard.0 >= snapshot.map.next.shard { Code::StaleMeta } else { Code::ShardGone }
    })?;
    let takes = place.owners.contains(&node) || snapshot.map.filling(shard) == Some(node);
    if takes { Ok(place) } else { Err(Code::NotOwner.into()) }
}

#[cfg(test)]
pub(crate) mod tests;
