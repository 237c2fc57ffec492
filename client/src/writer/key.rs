//! The key by which a writer groups points into batches.
//!
//! Invariants: a key only groups points; each batch is routed again when it is written. Points that
//! need a change of metadata get batches of their own, so that they do not delay other points. A
//! batch needs no more new shard groups than one command creates. This module does no I/O.

use quorate_protocol::{
    change::MAX_NEW_GROUPS,
    id::ShardId,
    map::{Policy, Schema},
    placement::group_bounds,
    point::{Point, key},
};

/// The property that all points of a batch have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum BatchingKey {
    /// The points go to this shard.
    Shard(ShardId),
    /// The points go to this shard, and have fields that are not registered yet.
    Fields(ShardId),
    /// The points need new shard groups. They lie in a time range that is short enough for one
    /// command to create all its groups. The value is the start of that range, in ns.
    Groups(i64),
    /// The database or policy of the points is not in the map.
    Unknown,
}

impl BatchingKey {
    /// Whether the points can be written without a change of metadata.
    pub(super) const fn is_known(self) -> bool {
        matches!(self, Self::Shard(_))
    }

    /// The shard of the points, if it exists.
    pub(super) const fn shard(self) -> Option<ShardId> {
        match self {
            Self::Shard(shard) | Self::Fields(shard) => Some(shard),
            Self::Groups(_) | Self::Unknown => None,
        }
    }

    /// The key of a point whose series has this hash.
    pub(super) fn of(schema: Schema<'_>, policy: &Policy, point: &Point, hash: u64) -> Self {
        let Some(group) = policy.group_at(point.time()) else {
            let together = policy.group_duration.saturating_mul(MAX_NEW_GROUPS as u64);
            return Self::Groups(group_bounds(point.time(), together).0);
        };
        let Some(shard) = group.shard_for(hash) else { return Self::Unknown };
        let name = key::unescape_measurement(key::measurement_of(point.key()));
        let known = schema.measurement(&name);
        let is_known = |field: &[u8]| known.is_some_and(|known| known.field(field).is_some());
        if point.fields().iter().all(|(field, _)| is_known(field)) {
            Self::Shard(shard.id)
        } else {
            Self::Fields(shard.id)
        }
    }
}
