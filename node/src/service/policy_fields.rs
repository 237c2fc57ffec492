//! What requests must know about policies that have their own fields. A background task separates the fields of the
//! policies that still share them.

use std::time::Duration;

use quorate_protocol::{change::Change, code::Code, message::Failure};
use tokio::time::Instant;

use super::Core;
use crate::{meta::SCHEMAS_MINOR, repair::rebuild::propose};

/// Why a client before minor 4 is refused.
pub(super) const OTHER_TYPES: &str = "a field has another type in this retention policy than in another one, which this client's version cannot handle; upgrade it";

/// How long a new policy waits for the newest map.
const CATCH_UP: Duration = Duration::from_secs(1);

impl Core {
    /// Separates the schemas of a database before it gets another policy, which then needs no inventory.
    pub(super) async fn separate_schemas_before(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Change::CreatePolicy { database, policy, .. } = change else { return Ok(()) };
        if self.cx.meta.map().database_named(database).is_none() {
            // This node may not have heard of a new database yet. Otherwise the state machine refuses the policy.
            let _ = self.membership.catch_up(deadline.min(Instant::now() + CATCH_UP)).await;
        }
        let map = self.cx.meta.map();
        let known =
            map.database_named(database).filter(|it| it.policy_named(Some(&policy.name)).is_none());
        let Some(known) = known.filter(|it| map.policy_schema(it.default_policy).is_none()) else {
            return Ok(());
        };
        if !self.cx.meta.all_speak(&map, SCHEMAS_MINOR) {
            return Ok(());
        }
        match propose(&self.cx, Change::SeparateSchemas { database: known.id }).await {
            Err(failure) if failure.code != Code::Unsupported => Err(failure),
            _ => Ok(()),
        }
    }
}
