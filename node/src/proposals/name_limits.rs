//! Raises the limits on names before the first new name.
//!
//! The state machine begins with narrow limits, because the commands of an old log must give the
//! same results again. Three commands raise them: `AllowAllNames` for the characters in names of
//! databases and policies, `AllowManyFields` and `AllowManyMeasurements`.
//!
//! Invariant: no command that this node is asked for is refused because of a narrow limit.

use quorate_protocol::{
    change::Change,
    message::{Failure, Propose},
};
use tokio::time::Instant;

use super::submit;
use crate::context::NodeContext;

/// Raises each limit that is still narrow, if `change` may add a name. A member that forwards a
/// change has done that already.
pub(crate) async fn raise_before(
    cx: &NodeContext,
    request: Propose,
    change: &Change,
    deadline: Instant,
) -> Result<(), Failure> {
    let adds_names = matches!(
        change,
        Change::CreateDatabase { .. }
            | Change::CreatePolicy { .. }
            | Change::RegisterFields { .. }
            | Change::RegisterPolicyFields { .. }
            | Change::Restore { .. }
    );
    if !adds_names || request.forwarded {
        return Ok(());
    }

    let map = cx.meta.map();
    let limits = [
        (map.allows_all_names, Change::AllowAllNames),
        (map.allows_many_fields, Change::AllowManyFields),
        (map.allows_many_measurements, Change::AllowManyMeasurements),
    ];
    drop(map);

    for (is_raised, raise) in limits {
        if !is_raised {
            Box::pin(submit(cx, request, raise, deadline)).await?;
        }
    }
    Ok(())
}
