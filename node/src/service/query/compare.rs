//! Answers comparisons: at which times, and in which series, the copy of another owner differs.
//!
//! Invariant: an answer covers everything that was asked for, or is a failure.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::{
    aggregate::Windows,
    code::Code,
    message::{Compare, Compared, Failure, Span, Spanned},
};

use crate::{
    core::Core,
    session::ReplySink,
    shard::{BucketDigest, DigestFilter},
};

/// Bytes of a cell in an answer.
const CELL_BYTES: usize = 36;

impl Core {
    /// The times that are worth comparing. If the shard cannot be read, these are all, and the comparison says why.
    pub(crate) async fn span(&self, request: Span) -> Result<Spanned, Failure> {
        self.owned(request.shard, request.meta_index).await?;
        Ok(self.shards.span(request.shard).await.unwrap_or(Spanned::UNKNOWN))
    }

    /// Sends the digests of all cells.
    pub(crate) async fn compare(&self, request: Compare, reply: ReplySink) {
        match self.compare_of(request).await {
            Ok(cells) => {
                // Bounded by the store's limit on buckets.
                let count = u32::try_from(cells.len()).unwrap_or(u32::MAX);
                reply.send(&Compared { cells: count }, encode(&cells)).await;
            }
            Err(failure) => reply.fail(failure).await,
        }
    }

    /// What this node answers itself, ascending by part and start.
    pub(crate) async fn compare_of(&self, request: Compare) -> Result<Vec<BucketDigest>, Failure> {
        let Compare { shard, slice, parts, .. } = request;
        if parts == 0 || slice.is_empty() {
            return Err(self.failure(Code::Invalid, "a comparison of no series"));
        }
        self.owned(shard, request.meta_index).await?;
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
}

fn encode(cells: &[BucketDigest]) -> Bytes {
    let mut out = BytesMut::with_capacity(cells.len() * CELL_BYTES);
    for cell in cells {
        out.put_u32_le(cell.part);
        out.put_i64_le(cell.start);
        out.put_u64_le(cell.cells);
        out.put_u128_le(cell.digest);
    }
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_is_written_as_the_specification_has_it() {
        let digest = u128::from_le_bytes(std::array::from_fn(|at| 0x10 + at as u8));
        let cell = BucketDigest { part: 3, start: 6_000_000_000, cells: 2, digest };
        let payload = encode(&[cell]);
        assert_eq!(payload.len(), CELL_BYTES);
        assert!(crate::spec::vector("frame", "compared").bytes.ends_with(&payload), "{payload:?}");
    }
}
