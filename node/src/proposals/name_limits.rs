//! Raises the limits of fields and measurements when a command first runs into one of them.
//!
//! A cluster begins with the lower limits of earlier releases. The Raft command `AllowManyFields`
//! raises the limit of fields in a measurement. `AllowManyMeasurements` raises the limit of
//! measurements in a database, and also enables a limit on the total size of all names. They are
//! proposed only when they are needed.
//!
//! Invariant: no command is refused because of a lower limit. A cluster with few names has no
//! command about these limits in its log.

use bytes::Bytes;
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    message::{Failure, Propose, Proposed},
    restore::RestoreStep,
    schema::MAX_NAME_BYTES,
};
use tokio::time::Instant;

use super::submit;
use crate::context::NodeContext;

/// Once the names take this many bytes, the cluster enables the limit on their total size, even if
/// it has reached no other limit.
const BOUNDED_FROM: usize = MAX_NAME_BYTES / 32;

/// Submits a change. If it adds fields and meets a limit, this raises the limit and submits it
/// again. Only the outcome shows that reliably, because other commands may add fields at the same
/// time.
pub(crate) async fn submit_raising_limits(
    cx: &NodeContext,
    request: Propose,
    change: Change,
    deadline: Instant,
) -> Result<(Proposed, Option<Bytes>), Failure> {
    let adds_fields = matches!(
        change,
        Change::RegisterFields { .. }
            | Change::RegisterPolicyFields { .. }
            | Change::Restore { step: RestoreStep::Fields { .. } }
    );
    if !adds_fields || request.forwarded {
        return submit(cx, request, change, deadline).await;
    }
    Box::pin(submit_fields(cx, request, change, deadline)).await
}

/// Submits a change that adds fields. While a limit refuses it, raises the next limit that is still
/// low, and submits the change again.
async fn submit_fields(
    cx: &NodeContext,
    request: Propose,
    change: Change,
    deadline: Instant,
) -> Result<(Proposed, Option<Bytes>), Failure> {
    let map = cx.meta.map();
    if !map.allows_many_measurements && map.name_bytes() >= BOUNDED_FROM {
        // If this fails, the next change that adds fields tries again.
        let _ = submit(cx, request, Change::AllowManyMeasurements, deadline).await;
    }

    // Each row says whether the limit is raised already, and which command raises it.
    let limits = [
        (map.allows_many_fields, Change::AllowManyFields),
        (map.allows_many_measurements, Change::AllowManyMeasurements),
    ];
    drop(map);

    let mut answer = submit(cx, request, change.clone(), deadline).await?;
    for (is_raised, raise) in limits {
        if !is_raised && has_met_limit(&answer.0.outcome) {
            submit(cx, request, raise, deadline).await?;
            answer = submit(cx, request, change.clone(), deadline).await?;
        }
    }
    Ok(answer)
}

/// Whether a limit has refused the change or a part of it.
const fn has_met_limit(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Partly { code: Code::LimitExceeded, .. }
            | Outcome::Refused { code: Code::LimitExceeded, .. }
    )
}
