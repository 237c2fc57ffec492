//! A type for each kind of id.
//!
//! Invariant: the cluster assigns each id once, and never reuses it. Disks and messages name
//! databases, policies, shards and fields by id, never by position or name.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident($inner:ty);)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }
    )*};
}

ids! {
    /// A node's id, which is assigned when it joins and stays bound to its name. 0 means "none
    /// yet".
    NodeId(u64);
    /// The id of a database.
    DatabaseId(u32);
    /// A retention policy; unique across databases.
    PolicyId(u32);
    /// A shard group; unique across policies.
    GroupId(u64);
    /// The id of a shard, which is unique across groups.
    ShardId(u64);
    /// A field's id, which is unique across all measurements and databases.
    FieldId(u32);
    /// A deletion; unique within its database, and higher for a later one. 0 means "none".
    DeletionId(u64);
    /// A counter of the changes to a shard's owners.
    Epoch(u32);
    /// The index of the last metadata command a state includes.
    MetaIndex(u64);
    /// The version of a write: of two values for the same point, the higher version wins. It comes
    /// from a hybrid logical clock, in nanoseconds since the Unix epoch.
    Version(u64);
    /// The position of a record in a journal or a hint queue. Positions start at 1, and skipped
    /// ones are never reused.
    Sequence(u64);
    /// Identifies the part of one `write` call that goes to one shard. It stays the same when the
    /// part is sent again.
    BatchId(u128);
    /// A cluster's id, which is chosen at random at bootstrap. 0 means "not known yet".
    ClusterId(u128);
}
