//! Raises the limit of fields when a command first meets it.
//!
//! Invariant: a command is refused for the lower limit only while a member cannot apply the higher one. A cluster that
//! never needs the higher limit has no command for it in its log.

use bytes::Bytes;
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    message::{Failure, Propose, Proposed},
    restore::RestoreStep,
    schema::MAX_FIELDS,
};
use tokio::time::Instant;

use super::Core;
use crate::repair::rebuild;

impl Core {
    /// Submits a change. If it adds fields and meets a limit, this raises the limit and submits it again. Only the outcome
    /// shows that reliably, because other commands may add fields at the same time.
    pub(super) async fn submit_with_room(
        &self,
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
        if !adds_fields || request.forwarded || self.cx.meta.map().allows_many_fields {
            return self.cx.submit(request, change, deadline).await;
        }
        let (mut proposed, updates) = self.cx.submit(request, change.clone(), deadline).await?;
        let (Outcome::Partly { code: Code::LimitExceeded, detail }
        | Outcome::Refused { code: Code::LimitExceeded, detail }) = &mut proposed.outcome
        else {
            return Ok((proposed, updates));
        };
        match rebuild::propose(&self.cx, Change::AllowManyFields).await {
            Ok(_) => self.cx.submit(request, change, deadline).await,
            // An earlier leader cannot even read the command.
            Err(failure) if matches!(failure.code, Code::Unsupported | Code::Malformed) => {
                if detail.ends_with(" fields") {
                    *detail = format!("{detail}, and {MAX_FIELDS} once every node is upgraded");
                }
                Ok((proposed, updates))
            }
            Err(failure) => Err(failure),
        }
    }
}
