//! Pulls the rows that this node lacks in a time range from one other owner. It is optimised for
//! the case that both copies are already equal.
//!
//! Invariant: equal copies cost one digest on each side, and a finished shard answers that from its
//! stored digest.

use std::sync::Arc;

use quorate_protocol::{
    code::Code,
    hash::Slice,
    id::NodeId,
    message::{Repaired, Spanned},
};
use tokio::sync::watch;

use super::{
    RepairService, RepairTask,
    fetch::SourceReplica,
    narrow::ShardRegion,
    reconcile::{self, ReconcileError},
};

/// Why a comparison did not reach its end.
#[derive(Debug)]
pub(crate) struct IncompleteComparison {
    pub(crate) reason: String,
    /// Whether the other owner cannot provide its rows, because they are damaged there or their
    /// versions are ahead of this node's clock.
    pub(crate) is_theirs: bool,
    /// Whether the comparison has only yielded to hints or to a faster comparison, without failing.
    pub(crate) is_postponed: bool,
}

impl From<ReconcileError> for IncompleteComparison {
    fn from(error: ReconcileError) -> Self {
        let is_theirs = match &error {
            ReconcileError::There(error) => matches!(error.code(), Code::Io | Code::Poisoned),
            ReconcileError::Early(_) => true,
            _ => false,
        };
        let is_postponed = matches!(error, ReconcileError::Postponed);
        Self { reason: error.to_string(), is_theirs, is_postponed }
    }
}

/// Pulls the rows in the task's time range that `owner` has and this node lacks. If the copies
/// differed, returns the task, narrowed to the shard's time range, because the other owner may lack
/// rows too.
pub(crate) async fn include(
    repairs: &Arc<RepairService>,
    owner: NodeId,
    task: RepairTask,
) -> Result<Option<RepairTask>, IncompleteComparison> {
    let Some((start, end)) =
        repairs.cx.routing.current().shard(task.shard).map(|place| (place.start, place.end))
    else {
        return Ok(None);
    };
    let region = ShardRegion { from: task.from, to: task.to, slice: Slice::ALL };
    let Some(region) = region.within(Spanned { from: start, to: end, rows: 0 }) else {
        return Ok(None);
    };

    let (progress, seen) = watch::channel(Repaired::default());
    let source = SourceReplica::reach(repairs, owner, task.shard, &progress).await?;
    // A bucket of 0 and one part ask for a single digest of the whole region.
    let request = reconcile::digests(&source, region, 0, 1, task.up_to);
    let here = async { repairs.replicas.compare_of(request).await.map_err(ReconcileError::Here) };
    let (here, there) = tokio::try_join!(here, reconcile::ask(&source, request))?;
    if here == there {
        return Ok(None);
    }

    reconcile::reconcile(repairs, owner, task, region, &progress).await?;
    let Repaired { rows, lacking, .. } = *seen.borrow();
    if rows > 0 {
        tracing::info!(
            shard = %task.shard,
            %owner,
            lacking,
            rows,
            "repair copied rows that this replica was missing from another replica"
        );
        metrics::counter!("quorate_compare_pulled_rows_total").increment(rows);
    }
    Ok(Some(RepairTask { from: region.from, to: region.to, ..task }))
}
