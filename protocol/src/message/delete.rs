//! The requests that delete values, and that list the deletions which the cluster has recorded.
//!
//! Invariant: a request to delete succeeds only once a quorum of the owners of each affected shard
//! knows the deletion. After a failure, the deletion may or may not be recorded, and the same
//! request may be sent again.

use serde::{Deserialize, Serialize};

use crate::id::{DatabaseId, DeletionId, MetaIndex, Version};

/// Asks any node to delete values. The payload is a postcard-encoded
/// [`DeletionRequest`](crate::deletion::DeletionRequest). Op `0x0028`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    /// The index of the map that the request's ids come from.
    pub meta_index: MetaIndex,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
}

/// The result of a deletion that is in force. It answers the op `Delete`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleted {
    /// The id of the deletion's record, or of a later record that includes it.
    pub id: DeletionId,
    /// The highest version that the deletion covers. The requester's next writes need a higher
    /// version.
    pub version: Version,
    /// The index of a map that contains the deletion.
    pub index: MetaIndex,
}

/// Asks for the deletions of a database. Op `0x0029`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListDeletions {
    /// The database.
    pub database: DatabaseId,
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
}

/// The answer to `ListDeletions`. The payload is a postcard-encoded list of
/// [`Deletion`](crate::deletion::Deletion), ascending by id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionList {
    /// The index of the map that the answer is based on.
    pub index: MetaIndex,
}

/// Asks for the deletions of a database that the requester does not have yet. Op `0x002f`, on its
/// own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListNewDeletions {
    /// The database.
    pub database: DatabaseId,
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
    /// The highest deletion id that the requester already has. Only later records are returned.
    pub after: DeletionId,
}

/// The answer to `ListNewDeletions`. The payload has the same format as that of [`DeletionList`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDeletions {
    /// The total number of deletion records that the database has.
    pub kept: u64,
}

/// Asks a member for the highest version that it has accepted, in copies or in hints. Op `0x002a`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadVersion {}

/// The answer to [`ReadVersion`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRead {
    /// The highest version.
    pub highest: Version,
}

/// Asks which fields and measurements were dropped at or after a version. Op `0x002b`, on its own
/// stream.
///
/// A writer asks this before it registers the fields of a batch that has waited, such as one from
/// its disk queue. If such a field was dropped meanwhile, registering it would bring the field back
/// with its old type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListDrops {
    /// The database.
    pub database: DatabaseId,
    /// The version of the batch that the requester is about to write. Only drops with this version
    /// or a higher one are listed, because only those delete that batch's values.
    pub version: Version,
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
}

/// The answer to `ListDrops`. The payload has up to two postcard-encoded lists of unescaped names.
/// Values with these names and the requested version count as deleted.
///
/// The first list has the drops in the whole database. Each entry is `(measurement, field)`, of
/// type `(Option<Bytes>, Option<Bytes>)`. `None` stands for all measurements or all fields.
///
/// A second list follows, with the drops that apply to one policy only. Each entry is `(policy,
/// measurement, field)`, of type `(PolicyId, Bytes, Option<Bytes>)`. `None` stands for all fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropList {}
