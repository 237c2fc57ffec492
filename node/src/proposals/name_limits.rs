//! Raises the limits of fields and measurements when a command first runs into one of them.
//!
//! A cluster begins with the lower limits of earlier releases. The Raft command `AllowManyFields`
//! raises the limit of fields in a measurement. `AllowManyMeasurements` raises the limit of
//! measurements in a database, and also enables a limit on the total size of all names. Members of
//! earlier releases cannot apply these commands, so they are proposed only when they are needed.
//!
//! Invariant: a command is refused because of a lower limit only while some member cannot apply the
//! higher one. A cluster with few names has no command about these limits in its log.

use bytes::Bytes;
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    message::{Failure, Propose, Proposed},
    restore::RestoreStep,
    schema::{MAX_FIELDS, MAX_MEASUREMENTS, MAX_NAME_BYTES},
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
        // With a member of an earlier release this fails, and the total size stays unlimited.
        let _ = submit(cx, request, Change::AllowManyMeasurements, deadline).await;
    }

    // Each row says whether the limit is raised already, which command raises it, what the higher
    // limit is, and what it counts.
    let limits = [
        (map.allows_many_fields, Change::AllowManyFields, MAX_FIELDS, "fields per measurement"),
        (
            map.allows_many_measurements,
            Change::AllowManyMeasurements,
            MAX_MEASUREMENTS,
            "measurements per database",
        ),
    ];
    drop(map);

    let mut answer = submit(cx, request, change.clone(), deadline).await?;
    let mut after_upgrade = Vec::new();
    for (is_raised, raise, most, unit) in limits {
        if is_raised || limit_refusal(&mut answer.0.outcome).is_none() {
            continue;
        }
        match submit(cx, request, raise, deadline).await {
            Ok(_) => answer = submit(cx, request, change.clone(), deadline).await?,
            // Some member is too old for the higher limit, so the refusal stands. `Malformed` comes
            // from a leader of an earlier release, which cannot even decode the command.
            Err(failure) if matches!(failure.code, Code::Unsupported | Code::Malformed) => {
                after_upgrade.push(format!("{most} {unit}"));
            }
            Err(failure) => return Err(failure),
        }
    }

    // The code of a refusal does not say which limit has caused it, so the text names each limit
    // that an upgrade would raise.
    if let Some(detail) = limit_refusal(&mut answer.0.outcome)
        && !after_upgrade.is_empty()
    {
        *detail = format!("{detail}; upgrading every node allows {}", after_upgrade.join(" and "));
    }
    Ok(answer)
}

/// The text of the refusal, if a limit has refused the change or a part of it.
fn limit_refusal(outcome: &mut Outcome) -> Option<&mut String> {
    match outcome {
        Outcome::Partly { code: Code::LimitExceeded, detail }
        | Outcome::Refused { code: Code::LimitExceeded, detail } => Some(detail),
        _ => None,
    }
}
