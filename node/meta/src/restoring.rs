//! Refuses all changes to a database that is being restored, except those of the restore itself.
//!
//! Invariant: a restored database equals its snapshot when it gets its name. The leader refuses
//! changes before it proposes them, because the state machine must go on accepting those that are
//! in old logs. Owners refuse reads and writes.

use quorate_protocol::{
    change::Change,
    definition::Edit,
    id::DatabaseId,
    map::{ClusterMap, Database},
    restore::Unfinished,
};
use tokio::time::{Instant, timeout_at};

use super::Meta;

/// Says that a database is being restored, and how to finish or give up the restore. Returns `None`
/// for any other database.
pub fn unfinished_restore(map: &ClusterMap, database: DatabaseId) -> Option<String> {
    Some(Unfinished::of(map.database(database)?)?.advice())
}

/// The database whose points, fields or policies a change alters. Dropping it and the steps of a
/// restore do not count.
fn altered_database(map: &ClusterMap, change: &Change) -> Option<DatabaseId> {
    let of_policy =
        |policy| map.databases.iter().find(|database| database.policy(policy).is_some());
    let database: &Database = match change {
        Change::RegisterFields { database, .. }
        | Change::RegisterPolicyFields { database, .. }
        | Change::SeparateSchemas { database } => return Some(*database),
        Change::Delete { request, .. } | Change::DeleteShared { request, .. } => {
            return Some(request.database);
        }
        Change::CreateGroups { policy, .. } | Change::CreateGrownGroups { policy, .. } => {
            of_policy(*policy)?
        }
        Change::DeleteGroup { group } => of_policy(map.group(*group)?.0.id)?,
        Change::CreatePolicy { database, .. }
        | Change::CreateGrowingPolicy { database, .. }
        | Change::AlterPolicy { database, .. }
        | Change::DropPolicy { database, .. }
        | Change::SetDefaultPolicy { database, .. }
        | Change::Define {
            edit: Edit::CreateQuery { database, .. } | Edit::CreateSubscription { database, .. },
        }
        | Change::DefineAt { edit: Edit::CreateQuery { database, .. }, .. }
        | Change::TruncateGroups { database, .. } => map.database_named(database)?,
        _ => return None,
    };
    Some(database.id)
}

impl Meta {
    /// The reason, if any, why this leader refuses a change of a database that is being restored.
    pub(super) async fn restore_refusal(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Option<String> {
        let why = || {
            let map = self.map();
            unfinished_restore(&map, altered_database(&map, change)?)
        };
        why()?;
        // A new leader may not have applied the last step of the restore yet.
        let _ = timeout_at(deadline, self.applies_beyond(self.log().last.saturating_sub(1))).await;
        why()
    }
}
