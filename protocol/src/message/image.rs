//! The requests by which backups and restores copy whole shards and the metadata.
//!
//! An *image* is the file of a shard that has had its dense pass (final compaction). Invariants:
//! the receiver of an image checks it against the checksum that its sender has computed. A node
//! that sends an image keeps no state and blocks no other work, so the transfer simply fails if the
//! file changes. A node installs an image only in a shard that has no stored rows.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, ShardId, Version};

/// The maximum number of bytes of a shard's file that one request or answer carries.
pub const IMAGE_PIECE: u32 = 1 << 20;

/// Identifies one state of a shard's file on one node.
pub type ImageStamp = [u8; 8];

/// Describes an *image*, which is the file of a shard after its final compaction. When this
/// description was made, the file held all rows of the node's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The state of the file that the other fields describe.
    pub stamp: ImageStamp,
    /// The length of the file.
    pub bytes: u64,
    /// The XXH3-128 of the file.
    pub checksum: u128,
    /// The number of values, as a [`Digest`](super::Digest) of the whole shard counts them.
    pub values: u64,
    /// The digest of these values.
    pub digest: u128,
    /// An upper bound on the versions of the rows in the file.
    pub highest_version: Version,
}

/// Asks an owner to verify the file of a shard, and to describe it. Op `0x0071`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeImage {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
}

/// The answer to [`DescribeImage`]. The payload is the format of the file as a little-endian `u32`,
/// or empty for format 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageDescribed {
    /// The description of the file. It is `None` if the shard has not had its final compaction, or
    /// is being changed. The shard can then still be read as rows.
    pub image: Option<Image>,
}

/// Reads a range of bytes from a shard's file. Op `0x0072`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadImage {
    /// The shard.
    pub shard: ShardId,
    /// The `stamp` from the [`Image`], which identifies the state of the file when it was
    /// described. The request fails with `NotReady` if the file has changed since.
    pub stamp: ImageStamp,
    /// The position of the piece in the file.
    pub offset: u64,
    /// Its length, at most [`IMAGE_PIECE`].
    pub length: u32,
}

/// The answer to `ReadImage`. The payload holds the requested bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRead {}

/// Begins the upload of a shard's file to an owner, which reserves disk space for it. This ends any
/// earlier upload to the shard. Op `0x0073`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginUpload {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// The length of the file.
    pub bytes: u64,
}

/// The answer to [`BeginUpload`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadBegun {
    /// The number that identifies the upload. It is `None` if the shard already has rows, because
    /// an uploaded file never replaces those.
    pub upload: Option<u64>,
}

/// Uploads one piece of a shard's file, which is the payload. Pieces may come in any order.
/// Op `0x0074`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteImage {
    /// The shard.
    pub shard: ShardId,
    /// The number of the upload.
    pub upload: u64,
    /// The position of the piece in the file.
    pub offset: u64,
}

/// The answer to `WriteImage`: the piece is written, but will not survive a restart of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageWritten {}

/// Ends an upload: the node verifies the file, and installs it as the shard's file. Op `0x0075`, on
/// its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstallImage {
    /// The shard.
    pub shard: ShardId,
    /// The number of the upload.
    pub upload: u64,
    /// The XXH3-128 of the file.
    pub checksum: u128,
}

/// The answer to `InstallImage`: the rows of the uploaded file are durable and visible on this
/// owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInstalled {}

/// Adds rows to one owner's copy of a shard, and keeps their original versions. The payload has the
/// same format as that of [`Rows`](super::Rows). Op `0x0076`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ingest {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
}

/// The answer to `Ingest`: all rows are durable and visible on this owner. After a failure only
/// some may be, and the request can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ingested {}

/// Asks for the complete map, including the parts that only nodes hold. Op `0x002c`, on its own
/// stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaExport {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
}

/// The answer to `MetaExport`. The payload is a postcard-encoded
/// [`Metadata`](crate::restore::Metadata), followed by the list of shards that are
/// [not fully replicated](crate::map::NotWhole). It may take several frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaExported {}
