//! Answers `Compare` with digests by time and series, from which another owner finds where its copy
//! differs.
//!
//! Invariant: an answer covers everything that was asked for, or is a failure.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::message::{Compare, Compared};

use crate::{service::NodeServices, session::ReplySink, shard::BucketDigest};

/// Bytes of a bucket in an answer.
const BUCKET_DIGEST_BYTES: usize = 36;

impl NodeServices {
    /// Sends the digests of all buckets.
    pub(crate) async fn compare(&self, request: Compare, reply: ReplySink) {
        match self.replicas.compare_of(request).await {
            Ok(buckets) => {
                // The store's limit on buckets bounds this number.
                let count = u32::try_from(buckets.len()).unwrap_or(u32::MAX);
                reply.send(&Compared { cells: count }, encode(&buckets)).await;
            }
            Err(failure) => reply.fail(failure).await,
        }
    }
}

fn encode(buckets: &[BucketDigest]) -> Bytes {
    let mut out = BytesMut::with_capacity(buckets.len() * BUCKET_DIGEST_BYTES);
    for bucket in buckets {
        out.put_u32_le(bucket.part);
        out.put_i64_le(bucket.start);
        out.put_u64_le(bucket.cells);
        out.put_u128_le(bucket.digest);
    }
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_is_written_as_the_specification_has_it() {
        let digest = u128::from_le_bytes(std::array::from_fn(|at| 0x10 + at as u8));
        let bucket = BucketDigest { part: 3, start: 6_000_000_000, cells: 2, digest };
        let payload = encode(&[bucket]);
        assert_eq!(payload.len(), BUCKET_DIGEST_BYTES);
        assert!(
            quorate_test_support::spec::vector("frame", "compared").bytes.ends_with(&payload),
            "{payload:?}"
        );
    }
}
