//! Answers `Compare` with digests by time and series, from which another owner finds where its copy
//! differs.
//!
//! Invariant: an answer covers everything that was asked for, or is a failure.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::message::{Compare, Compared};

use crate::{service::NodeServices, session::ReplySink, shard::BucketDigest};

/// Bytes of a cell in an answer.
const CELL_BYTES: usize = 36;

impl NodeServices {
    /// Sends the digests of all cells.
    pub(crate) async fn compare(&self, request: Compare, reply: ReplySink) {
        match self.replicas.compare_of(request).await {
            Ok(cells) => {
                // The store's limit on buckets bounds this number.
                let count = u32::try_from(cells.len()).unwrap_or(u32::MAX);
                reply.send(&Compared { cells: count }, encode(&cells)).await;
            }
            Err(failure) => reply.fail(failure).await,
        }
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
