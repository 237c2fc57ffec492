//! Warns of a policy with two copies, which programs ask for because a single InfluxDB ignores the
//! number.
//!
//! Invariant: the warning depends on the policy's actual settings, so a statement that has matched
//! an existing policy with three copies gets none.

use quorate_client::admin::ClusterMap;
use quorate_protocol::shell;

use super::settings;
use crate::{Command, Statement, admin::Admin, ast::Manage, source};

/// Explains what two copies mean for a policy, and how to give it three.
#[must_use]
pub fn two_copies_warning(database: &str, policy: &str) -> String {
    let arguments = shell::arguments(&[database, policy], "--replication 3 --existing");
    format!(
        "policy {policy:?} of database {database:?} has two replicas, and a quorum needs both, so \
         its writes and reads stop while either replica is down. On three or more nodes, \
         'quorate rp alter {arguments}' raises the replication factor to 3"
    )
}

impl Command {
    /// Returns a warning for the author of a statement that has succeeded, if any. `map` is the
    /// cluster map after the statement.
    #[doc(hidden)]
    #[must_use]
    pub fn warning(&self, map: &ClusterMap) -> Option<String> {
        match self {
            Self::Admin(Admin::CreateQuery(query)) => query.warning(map),
            Self::Statement(Statement::Manage(statement)) => warning(statement, map),
            _ => None,
        }
    }
}

fn warning(statement: &Manage, map: &ClusterMap) -> Option<String> {
    let (name, options) = settings(&statement.action)?;
    let database = map.database_named(&statement.database)?;
    let policy = source::policy(database, name).ok()?;

    let has_got_two = options.replication == Some(2) && policy.replication == 2;
    has_got_two.then(|| two_copies_warning(&database.name, &policy.name))
}
