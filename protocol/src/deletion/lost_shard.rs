//! Records that an operator has accepted the loss of a shard's data. Continuous queries must know
//! that their input may be incomplete there. The loss is stored in the form of a deletion record,
//! because continuous queries already take deletions into account, and backups keep them.
//!
//! Invariant: the record of a loss deletes no value. It has version 0, and its condition requires
//! an artificial tag whose value is the shard's id.

use super::{Deletion, DeletionRequest, Predicate};
use crate::{
    change::Change,
    id::{ShardId, Version},
    map::ShardPlace,
    select::Condition,
};

const SHARD_TAG: &str = "_lost_shard";

impl Deletion {
    /// The metadata command which records that an operator has accepted the loss of this shard's
    /// data.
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

    /// Whether this record only notes that an operator has accepted the loss of a shard. Such a
    /// record deletes nothing. It means that any series in its policy and time range may have lost
    /// points.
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
