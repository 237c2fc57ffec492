//! A batch as a subscription delivers it. The bytes are decoded only on demand.

use bytes::Bytes;
use quorate_protocol::{
    batch::{BatchHeader, DecodeError, EncodedBatch},
    id::{BatchId, NodeId, Sequence, ShardId, Version},
    message::BatchName,
    point::text::write_line,
    rows::Rows,
};

use super::filter::MeasurementFilter;

/// A batch that an owner has stored: some or all of the rows that one write sent to one shard.
/// [`Self::series`] and [`Self::lines`] apply the subscription's measurement filter;
/// [`Self::header`] and [`Self::bytes`] cover all measurements. If the subscription has a condition
/// on tags, the batch has only the series that meet it.
#[derive(Clone, Debug)]
pub struct StoredBatch {
    pub(super) encoded: EncodedBatch,
    pub(super) node: NodeId,
    pub(super) sequence: Sequence,
    pub(super) filter: MeasurementFilter,
}

impl StoredBatch {
    /// The batch id, which also appears in the receipt of the write.
    #[must_use]
    pub const fn id(&self) -> BatchId {
        self.header().part.batch
    }

    /// The version of all rows in the batch. For the same series, time and field, the highest
    /// version wins.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.header().part.version
    }

    /// The shard that the batch belongs to.
    #[must_use]
    pub const fn shard(&self) -> ShardId {
        self.header().part.shard
    }

    /// The header, with the counts of rows and measurements, and the first and last time in ns.
    #[doc(hidden)]
    #[must_use]
    pub const fn header(&self) -> &BatchHeader {
        self.encoded.header()
    }

    /// The owner that sent the batch.
    #[doc(hidden)]
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The position of the batch in that owner's journal.
    #[doc(hidden)]
    #[must_use]
    pub const fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// The encoded batch, which is identical on every owner (SPEC.md section 10).
    #[doc(hidden)]
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        self.encoded.bytes()
    }

    /// The batch's identifier, which is the same on all owners.
    #[doc(hidden)]
    #[must_use]
    pub fn name(&self) -> BatchName {
        // A batch fits into a frame, so its length fits into a `u32`.
        let length = u32::try_from(self.bytes().len()).unwrap_or(u32::MAX);
        BatchName { batch: self.id(), checksum: self.encoded.checksum(), length }
    }

    /// Whether the batch has a measurement that passes the filter.
    pub(super) fn is_wanted(&self) -> bool {
        self.filter.matches_batch(&self.encoded)
    }

    /// Decodes the batch. Yields the canonical key of each series with its rows in order of time.
    /// Each column carries the name of its field.
    ///
    /// # Errors
    /// If the batch is malformed, which only a defect of its writer can cause.
    pub fn series(&self) -> Result<impl Iterator<Item = (Bytes, Rows)> + use<>, DecodeError> {
        let mut decoded = self.encoded.decode()?;
        decoded.measurements.retain(|measurement| self.filter.wants(&measurement.escaped_name));
        Ok(decoded.into_rows().map(|(key, _, rows)| (key, rows)))
    }

    /// Decodes the batch into canonical line protocol, one line per row.
    ///
    /// # Errors
    /// As [`Self::series`].
    pub fn lines(&self) -> Result<Vec<u8>, DecodeError> {
        let mut out = Vec::new();
        for (key, rows) in self.series()? {
            let mut columns: Vec<_> = rows.columns.iter().collect();
            columns.sort_by(|a, b| a.name.cmp(&b.name));
            for (row, time) in rows.times.iter().enumerate() {
                let value = |column| {
                    let column: &quorate_protocol::rows::Column = column;
                    Some((&column.name[..], column.get(row)?))
                };
                write_line(&mut out, &key, columns.iter().copied().filter_map(value), *time);
                out.push(b'\n');
            }
        }
        Ok(out)
    }
}
