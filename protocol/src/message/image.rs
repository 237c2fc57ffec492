//! Copies of whole shards and of the metadata, for backups and restores. These ops were added in
//! minor version 3.
//!
//! An *image* is the file of a finished shard. Invariants: the receiver of an image compares it
//! with the checksum that its sender has computed. A node that sends an image keeps no state and
//! blocks no other work: if the file changes, the transfer fails. A node installs an image only in
//! a shard that has no stored rows.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, ShardId, Version};

/// The maximum number of image bytes in one request or answer.
pub const IMAGE_PIECE: u32 = 1 << 20;

/// Identifies one state of a shard's file on one node.
pub type ImageStamp = [u8; 8];

/// The file of a finished shard, at a moment when it held all rows of the node's copy.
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
    /// An upper bound on the versions of the image's rows.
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

impl DescribeImage {
    /// The first minor version of the protocol that has this op and the others for images.
    pub const MINOR: u16 = 3;
}

/// The answer to [`DescribeImage`]. The payload is the format of the file as a little-endian `u32`, or empty for format 1.
/// A peer is offered only the formats that its minor version knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageDescribed {
    /// The description, or `None` if the shard is not finished or is being changed. The shard can
    /// then still be read as rows.
    pub image: Option<Image>,
}

/// Reads a piece of an image. Op `0x0072`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadImage {
    /// The shard.
    pub shard: ShardId,
    /// The stamp of the [`Image`]. The request fails with `NotReady` if the file has changed since.
    pub stamp: ImageStamp,
    /// The position of the piece in the file.
    pub offset: u64,
    /// Its length, at most [`IMAGE_PIECE`].
    pub length: u32,
}

/// The answer to `ReadImage`. The payload holds the requested bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRead {}

/// Asks an owner to reserve disk space for an image. This ends any earlier upload to the shard. Op
/// `0x0073`, on its own stream.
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
    /// The number of the upload. It is `None` if the shard has stored rows, which an image never replaces.
    pub upload: Option<u64>,
}

/// Uploads one piece of an image, which is the payload. Pieces may come in any order. Op `0x0074`,
/// on its own stream.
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

/// The answer to `InstallImage`: the rows of the image are durable and visible on this owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInstalled {}

/// Adds rows to one owner's copy of a shard, with the versions that they have. The payload is that of
/// [`Rows`](super::Rows). Op `0x0076`, on its own stream.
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

impl MetaExport {
    /// The first minor version of the protocol that has this op.
    pub const MINOR: u16 = 3;
}

/// The payload is a postcard-encoded [`Metadata`](crate::restore::Metadata), followed by the list
/// of shards that are [not whole](crate::map::NotWhole). It may take several frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaExported {}
