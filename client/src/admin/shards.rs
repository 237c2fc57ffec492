//! Inspects one node's copy of a shard: digests, sizes and verification.
//!
//! Invariant: the node that is asked answers for its own copy, and no other node answers in its
//! place.

use std::time::Duration;

use bytes::{Buf, Bytes};
use quorate_protocol::{
    boxed,
    code::Code,
    id::{MetaIndex, NodeId, ShardId, Version},
    map::{ClusterMap, ShardPlace},
    message::{Digest, Digested, ShardList, ShardState, Shards, Span, Spanned, Verified, Verify},
};
use quorate_transport::connection::Reply;

use super::{Admin, MAX_ANSWER, node_error};
use crate::{config::deadline_in, error::Error};

/// The encoded size of one `BucketDigest` in a node's answer, in bytes.
const BUCKET_BYTES: usize = 32;

/// Selects the values that a digest covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestRange {
    /// The start of the time range, in ns, inclusive.
    pub from: i64,
    /// The end of the time range, in ns, exclusive.
    pub to: i64,
    /// The time range is divided into buckets of this length, in ns, and each gets its own digest.
    /// Buckets are aligned as shard groups are. 0 means a single bucket.
    pub bucket: u64,
    /// Values with a later version are left out, because they may still be on their way to some
    /// replica.
    pub up_to: Version,
}

impl Default for DigestRange {
    /// Covers the whole shard with one bucket.
    fn default() -> Self {
        Self { from: i64::MIN, to: i64::MAX, bucket: 0, up_to: Version(u64::MAX) }
    }
}

impl DigestRange {
    /// Sets the length of the buckets, in ns.
    #[must_use]
    pub fn bucket(self, bucket: u64) -> Self {
        Self { bucket, ..self }
    }

    const fn request(self, shard: ShardId, meta_index: MetaIndex) -> Digest {
        let Self { from, to, bucket, up_to } = self;
        Digest { shard, meta_index, from, to, bucket, up_to }
    }
}

/// The digest of one bucket of time. Replicas that hold the same values have the same digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketDigest {
    /// The bucket's first time, in ns.
    pub start: i64,
    /// The number of values in the bucket.
    pub values: u64,
    /// The digest of all these values.
    pub digest: u128,
}

#[doc(hidden)]
impl Admin<'_> {
    /// Finds a shard in `map` by its id, and returns it with its database, policy and group. Unlike
    /// [`ClusterMap::shard`], this uses an index, so it takes no longer in a larger map. It suits
    /// programs that visit all shards.
    #[must_use]
    pub fn find_shard(self, map: &ClusterMap, shard: ShardId) -> Option<ShardPlace<'_>> {
        self.core.topology.shards.find(map, shard)
    }

    /// Returns the digests of one node's copy of a shard: one for each bucket of time that has
    /// values.
    ///
    /// # Errors
    /// [`Error::Refused`] with the node's code, such as `NotOwner`, or `Io` if stored data is
    /// damaged. [`Error::Unreachable`] if the node is down or does not answer in time.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn shard_digest(
        self,
        shard: ShardId,
        node: NodeId,
        range: DigestRange,
        timeout: Duration,
    ) -> Result<Vec<BucketDigest>, Error> {
        let request = range.request(shard, self.core.topology.map().index);
        self.buckets(node, self.exchange(node, &request, timeout).await?)
    }

    /// Returns the digests of one node's copy of a shard, as [`Self::shard_digest`] does. But the
    /// node answers only if it would also answer a read at quorum. So if a quorum of the owners
    /// returns the same digests, each of those owners has every acknowledged value.
    ///
    /// # Errors
    /// As [`Self::shard_digest`]. The code is `Io` if the copy may lack values, and `StaleEpoch` if
    /// this client's map is out of date.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn quorum_digest(
        self,
        shard: ShardId,
        node: NodeId,
        range: DigestRange,
        timeout: Duration,
    ) -> Result<Vec<BucketDigest>, Error> {
        let deadline = deadline_in(timeout);
        let connection = self.connection_for_backups(node).await?;
        let map = self.core.topology.map();
        let epoch = self.find_shard(&map, shard).map(|place| place.shard.epoch);
        let epoch =
            epoch.ok_or_else(|| Error::refused(Code::ShardGone, format!("shard {shard}")))?;
        let request = range.request(shard, map.index);
        let answer = connection.exchange_with(&request, &epoch, deadline, MAX_ANSWER).await;
        self.buckets(node, answer.map_err(|error| node_error(&self.core.name_of(node), error))?)
    }

    /// Returns the time range and the approximate number of one node's rows in a shard.
    ///
    /// # Errors
    /// As [`Self::shard_digest`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn shard_span(
        self,
        shard: ShardId,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Spanned, Error> {
        self.request(node, &Span { shard, meta_index: self.core.topology.map().index }, timeout)
            .await
    }

    fn buckets(self, node: NodeId, answer: Reply<Digest>) -> Result<Vec<BucketDigest>, Error> {
        let (Digested { buckets }, payload) = answer;
        split(payload, buckets as usize).ok_or_else(|| {
            let node = self.core.name_of(node);
            Error::refused(
                Code::Malformed,
                format!("node {node} sent a digest that cannot be read"),
            )
        })
    }

    /// Returns how much data one node has of each of its shards.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node is down.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn shard_states(
        self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Vec<ShardState>, Error> {
        let (ShardList {}, payload) = self.exchange(node, &Shards {}, timeout).await?;
        self.decode(node, &payload)
    }

    /// Asks one node to read and check its whole copy of a shard. This may take a long time.
    ///
    /// # Errors
    /// As [`Self::shard_digest`]. Damage is not an error, but part of the report.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may have done all, some or none of the work. It is safe
    /// to ask again.
    #[boxed]
    pub async fn verify_shard(
        self,
        shard: ShardId,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Verified, Error> {
        let request = Verify { shard, meta_index: self.core.topology.map().index };
        self.exchange(node, &request, timeout).await.map(|(verified, _)| verified)
    }
}

fn split(mut payload: Bytes, count: usize) -> Option<Vec<BucketDigest>> {
    if payload.len() != count.checked_mul(BUCKET_BYTES)? {
        return None;
    }
    let mut buckets = Vec::with_capacity(count);
    while payload.has_remaining() {
        buckets.push(BucketDigest {
            start: payload.get_i64_le(),
            values: payload.get_u64_le(),
            digest: payload.get_u128_le(),
        });
    }
    Some(buckets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_that_is_cut_off_is_no_digest() {
        let mut bytes = vec![0; 64];
        bytes[0] = 7;
        bytes[8] = 3;
        bytes[16] = 9;
        let found = split(Bytes::from(bytes.clone()), 2).unwrap();
        assert_eq!(found[0], BucketDigest { start: 7, values: 3, digest: 9 });
        for count in [0, 1, 3, usize::MAX] {
            assert_eq!(split(Bytes::from(bytes.clone()), count), None);
        }
    }
}
