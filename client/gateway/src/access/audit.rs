//! Writes the audit log, which says which sender made which change. The node's own log can name
//! only the gateway.
//!
//! Invariants: every change that has begun gets one line, even if its sender disconnects before the
//! response. A line has the name of the token, and never a secret. Its texts are escaped and
//! bounded, so no sender can forge a line.

use std::{borrow::Cow, fmt::Display, net::SocketAddr};

use quorate_client::admin::ClusterMap;
use quorate_influxql::{
    Command, Statement,
    ast::{Action, Manage},
};
use quorate_protocol::text::abridged;

use super::{CallerIdentity, senders::NO_TOKEN};

/// The sender of a request.
#[derive(Clone)]
pub(crate) struct RequestAuthor {
    pub(crate) caller: CallerIdentity,
    pub(crate) address: SocketAddr,
}

/// A change that is under way. Dropping it writes its line.
pub(crate) struct PendingAuditEntry {
    author: RequestAuthor,
    action: String,
    outcome: Cow<'static, str>,
}

impl RequestAuthor {
    pub(crate) fn begin(&self, action: String) -> PendingAuditEntry {
        PendingAuditEntry {
            author: self.clone(),
            action,
            outcome: "unknown: the request was abandoned".into(),
        }
    }

    /// Begins the entry of a statement that manages or deletes. `database` is the default of its
    /// request.
    pub(crate) fn begin_statement(
        &self,
        command: &Command,
        database: Option<&str>,
        map: &ClusterMap,
    ) -> Option<PendingAuditEntry> {
        let Some(statement) = command.as_statement() else {
            return command.changes().then(|| self.begin(command.to_string()));
        };
        let action = match statement {
            // Telegraf sends this at every start, and it changes nothing.
            Statement::Manage(Manage { database, action: Action::CreateDatabase { .. } })
                if map.database_named(database).is_some() =>
            {
                return None;
            }
            Statement::Manage(_) => statement.to_string(),
            Statement::Delete(_) => format!("in database {}: {statement}", database?),
            _ => return None,
        };
        Some(self.begin(action))
    }
}

impl PendingAuditEntry {
    /// Records the outcome of the change. A failed change may still have taken effect.
    pub(crate) fn end(mut self, error: Option<impl Display>) {
        self.outcome = error.map_or("done".into(), |error| format!("failed: {error}").into());
    }
}

impl Drop for PendingAuditEntry {
    fn drop(&mut self) {
        let action = &*abridged(&self.action);
        let outcome = &*abridged(&self.outcome);
        let token = self.author.caller.token_name().unwrap_or(NO_TOKEN);
        let address = self.author.address.to_string();
        tracing::info!(target: "quorate::audit", action, token, address, outcome, "change");
    }
}
