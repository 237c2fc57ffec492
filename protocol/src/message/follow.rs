//! Messages by which a client subscribes to the writes of shards (change data capture). Such a
//! client is called a follower. An owner reports each batch to it once the batch is durable, either
//! with its content or only with its id and checksum.
//!
//! Invariant: a follower is only told about batches that the owner has synced, in journal order. If
//! it misses batches, the owner tells it how many, or at least that there may be a gap.

use serde::{Deserialize, Serialize};

use super::Request;
use crate::{
    code::Code,
    frame::Message,
    id::{BatchId, MetaIndex, Sequence, ShardId, Version},
    select::Condition,
};

/// The maximum number of shards in one [`Follow`].
pub const MAX_FOLLOWED: usize = 2_048;

/// Subscribes to the batches that a node stores in some of its shards, for as long as the stream is
/// open. Op `0x0036`, on a stream that carries only such requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follow {
    /// The metadata index of the follower's map.
    pub meta_index: MetaIndex,
    /// The shards to follow, without duplicates. There must be between one and [`MAX_FOLLOWED`].
    pub shards: Vec<FollowShard>,
}

/// A [`Follow`] with a condition on tags behind it. It has the same op.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowMatching {
    /// The fields that every such request has.
    pub follow: Follow,
    /// The node leaves the series that fail this condition out of the batches that it sends. It may
    /// keep some, so the follower must test them too.
    pub condition: Condition,
}

impl FollowMatching {
    /// The maximum size of the encoded condition. It fits into a header beside [`MAX_FOLLOWED`]
    /// shards.
    pub const MAX_CONDITION_BYTES: usize = 16 << 10;
}

impl Message for FollowMatching {
    const OP: u16 = Follow::OP;
}

impl Request for FollowMatching {
    type Reply = Followed;
}

/// One shard of a [`Follow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowShard {
    /// The shard.
    pub shard: ShardId,
    /// The record of the owner's journal after which to start, or 0 for everything that is
    /// available. With `None`, only future batches are reported.
    pub after: Option<Sequence>,
    /// Which batches are sent with their content.
    pub bodies: Bodies,
}

/// Which batches a `Follow` sends with their content. For the other batches, the subscriber gets
/// only identifying data, such as the id and checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bodies {
    /// No batch is sent with its content.
    None,
    /// Every batch is sent with its content.
    All,
    /// Only the batches that the owner stores after the request are sent with their content.
    New,
}

/// One frame of the answer to [`Follow`]. The first frame for each shard gives the starting
/// position, and has `length` 0. Each later frame reports one batch. If the content was requested,
/// the payload is the batch as it was appended, less the series that a [`FollowMatching`] excludes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Followed {
    /// The shard.
    pub shard: ShardId,
    /// The batch's position in the owner's journal. The first frame of a shard reports no batch,
    /// and gives the position after which the reporting begins.
    pub sequence: Sequence,
    /// The batch's id, or 0 if the frame reports no batch.
    pub batch: BatchId,
    /// The batch's version, or 0 if the frame reports no batch.
    pub version: Version,
    /// The checksum in the batch's header. Together with the id, it identifies the batch.
    pub checksum: u32,
    /// The batch's length in bytes, or 0 if the frame reports no batch.
    pub length: u32,
    /// How many batches of this shard were skipped since the previous frame, because the follower
    /// was too slow.
    pub missed: u64,
    /// Set in a shard's first frame if the owner can no longer report all batches since the
    /// position that the request named in `after`, so that some may be missing.
    pub gap: bool,
    /// Set if the node stops reporting this shard, with the reason.
    pub ended: Option<Code>,
}
