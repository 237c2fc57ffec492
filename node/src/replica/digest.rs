//! Computes digests of this node's replicas, for other owners and for its own repairs.
//!
//! Invariant: a result covers the whole requested range, or is a failure. A digest that left out a
//! damaged block would make replicas look different, and damaged blocks are repaired in another
//! way.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::{
    aggregate::Windows,
    code::Code,
    id::ShardId,
    message::{Compare, Digest, Failure, Span, Spanned},
};

use super::LocalReplicas;
use crate::shard::{BucketDigest, DigestFilter};

impl LocalReplicas {
    /// The range of times in which a shard has rows. If the shard cannot be read, this is all
    /// times, and the comparison reports the error.
    pub(crate) async fn span(&self, request: Span) -> Result<Spanned, Failure> {
        self.cx.held(request.shard, request.meta_index).await?;
        Ok(self.shards.span(request.shard).await.unwrap_or(Spanned::UNKNOWN))
    }

    /// The digests of the cells of a `Compare`, ascending by part and start.
    pub(crate) async fn compare_of(&self, request: Compare) -> Result<Vec<BucketDigest>, Failure> {
        if request.parts == 0 || request.slice.is_empty() {
            return Err(self.cx.failure(Code::Invalid, "the comparison covers no series"));
        }
        self.cx.held(request.shard, request.meta_index).await?;
        self.compare_copy(request).await
    }

    /// Like [`Self::compare_of`], but for any data that this node has of a shard, even if the map
    /// does not assign the shard to it.
    pub(crate) async fn compare_copy(
        &self,
        request: Compare,
    ) -> Result<Vec<BucketDigest>, Failure> {
        let Compare { shard, slice, parts, .. } = request;
        let filter = DigestFilter {
            from: request.from,
            to: request.to,
            buckets: Windows::new(request.bucket),
            up_to: request.up_to,
            slice,
            parts,
        };
        self.digests(shard, filter).await
    }

    /// The payload with which this node would answer a `Digest`.
    pub(crate) async fn digest_of(&self, request: Digest) -> Result<Bytes, Failure> {
        self.digest_all(request).await.map(|buckets| encode(&buckets))
    }

    /// The digests of all time buckets of a `Digest` request. Fails unless this node owns the
    /// shard.
    pub(crate) async fn digest_all(&self, request: Digest) -> Result<Vec<BucketDigest>, Failure> {
        self.cx.owned(request.shard, request.meta_index).await?;
        let filter = DigestFilter {
            from: request.from,
            to: request.to,
            buckets: Windows::new(request.bucket),
            up_to: request.up_to,
            ..DigestFilter::default()
        };
        self.digests(request.shard, filter).await
    }

    /// Computes digests.
    async fn digests(
        &self,
        shard: ShardId,
        filter: DigestFilter,
    ) -> Result<Vec<BucketDigest>, Failure> {
        let digesting = self.shards.digest_begin(shard, filter).await;
        let mut digesting = digesting.map_err(|error| self.shard_failure(&error))?;
        loop {
            let page = self.shards.digest_page(digesting).await;
            let (rest, done) = page.map_err(|error| self.scan_failure(&error))?;
            match done {
                Some(buckets) => return Ok(buckets),
                None => digesting = rest,
            }
        }
    }
}

/// The payload of `Digested`.
pub(crate) fn encode(buckets: &[BucketDigest]) -> Bytes {
    let mut out = BytesMut::with_capacity(buckets.len() * 32);
    for bucket in buckets {
        out.put_i64_le(bucket.start);
        out.put_u64_le(bucket.cells);
        out.put_u128_le(bucket.digest);
    }
    out.freeze()
}
