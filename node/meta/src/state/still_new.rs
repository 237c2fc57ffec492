//! Keeps a cluster new while it has had only unfinished restores, so that the next restore creates
//! users and tokens. Only a *new* cluster gets those from a backup, because any other may have
//! revoked them.
//!
//! Invariants: the `StillNew` record is created only before the first database, so it never returns
//! once it is removed. It is removed with the first usable database, and with the first revocation,
//! which may concern a user that an unfinished restore has created.

use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    definition::{Definition, Edit},
    grant::Access,
    map::ClusterMap,
    restore::{RestoreStep, is_new},
};

use super::{ChangeRefusal, refuse};

pub(super) fn begin(map: &mut ClusterMap) -> Result<Outcome, ChangeRefusal> {
    if !is_new(map) {
        return Err(refuse(Code::Invalid, "the cluster is not new"));
    }
    if map.databases.is_empty() {
        map.define(Definition::StillNew);
    }
    Ok(Outcome::Done)
}

/// Removes the `StillNew` record if this accepted command makes a usable database or revokes a
/// right.
pub(super) fn note(map: &mut ClusterMap, change: &Change) {
    let ends = match change {
        Change::CreateDatabase { .. }
        | Change::CreateGrowingDatabase { .. }
        | Change::Restore { step: RestoreStep::Finish { .. } }
        | Change::RevokeToken { .. }
        | Change::Revoke { .. }
        | Change::ForgetGrants { .. }
        | Change::Define { edit: Edit::DropUser { .. } | Edit::SetAdmin { admin: false, .. } } => {
            true
        }
        Change::Define { edit: Edit::SetAccess { removed, added, .. } } => {
            removed.without(*added) != Access::NONE
        }
        _ => false,
    };
    if ends {
        map.definitions.retain(|definition| **definition != Definition::StillNew);
    }
}
