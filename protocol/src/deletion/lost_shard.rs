//! Encodes the accepted loss of a shard as the record of a deletion, because continuous queries already heed those, and
//! backups keep them.
//!
//! Invariant: such a record covers no value. It has the version 0, and requires a tag that only names the shard.

use super::{Deletion, DeletionRequest, Predicate};
use crate::{
    change::Change,
    id::{ShardId, Version},
    map::ShardPlace,
    select::Condition,
};

const SHARD_TAG: &str = "_lost_shard";

impl Deletion {
    /// The command that records the accepted loss of a shard.
    #[doc(hidden)]
    #[must_use]
    pub fn record_loss(place: &ShardPlace<'_>, nonce: u128) -> Change {
        let predicate = Predicate {
            policy: Some(place.policy.id),
            measurement: None,
            field: None,
            tags: Condition::tag(SHARD_TAG, place.shard.id.to_string()),
            from: place.group.start,
            to: place.group.end,
        };
        let database = place.database.id;
        let request = DeletionRequest { nonce, database, predicate, drops: false };
        Change::Delete { request, version: Version(0) }
    }

    /// Whether this record deletes nothing, and reports that any series of its policy and times may have lost points.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_accepted_loss(&self) -> bool {
        self.version.0 == 0
    }

    /// The shard whose loss this record reports, or `None` for a real deletion.
    #[doc(hidden)]
    #[must_use]
    pub fn lost_shard(&self) -> Option<ShardId> {
        match &self.predicate().tags {
            Condition::TagIn { key, values } if self.is_accepted_loss() && key == SHARD_TAG => {
                std::str::from_utf8(values.first()?).ok()?.parse().ok().map(ShardId)
            }
            _ => None,
        }
    }
}
