//! Decodes and verifies an encoded part: the binary form in which a batch's rows for one shard are
//! sent and journalled.
//!
//! Invariant: the result of [`EncodedBatch::decode`] obeys every rule of the format. Any other
//! input gives a typed error, using no more memory than [`super::MAX_ROWS`] and
//! [`super::MAX_CELLS`] allow. Before a node acknowledges a part, it only runs
//! [`EncodedBatch::check`], which builds no rows. The node decodes the part only later, for a query
//! or for compaction.

use std::ops::Range;

use bytes::Bytes;

use self::measurement::{DecodeBudget, MeasurementExtent};
use super::{
    BatchHeader, Column, DecodeError, HEADER_LEN, codec::Reader, header::CHECKED_FROM,
    intern::wide_hash,
};
use crate::{
    id::{BatchId, Version},
    rows::Rows,
};

mod block_index;
mod check;
mod excerpt;
mod known;
mod lazy;
mod measurement;
mod renumber;
mod samples;
mod subset;
mod tags;

pub use block_index::BlockIndex;
pub use check::{Home, PartError};
pub use excerpt::{EncodedMeasurement, Excerpt};
pub use known::KnownSeries;
pub use lazy::{EncodedColumn, EncodedSeries, LazyMeasurement};
pub use samples::{Sample, SampledField, Samples};
pub use tags::SeriesTags;

/// The bytes of one encoded part, whose checksum has been verified.
#[derive(Clone, Debug)]
pub struct EncodedBatch {
    bytes: Bytes,
    header: BatchHeader,
}

impl EncodedBatch {
    /// Verifies header and checksum; keeps the bytes as they are.
    ///
    /// # Errors
    /// The bytes are damaged, cut off, or of another format.
    pub fn parse(bytes: Bytes) -> Result<Self, DecodeError> {
        let header = BatchHeader::parse(&bytes)?;
        Ok(Self { bytes, header })
    }

    /// Like [`parse`](Self::parse), but does not verify the checksum. Use it for bytes that were
    /// parsed before, and have since stayed in memory or been protected by another checksum.
    ///
    /// # Errors
    /// Fails if the header is invalid.
    pub fn parse_verified(bytes: Bytes) -> Result<Self, DecodeError> {
        let header = BatchHeader::read(&bytes)?.0;
        header.check()?;
        Ok(Self { bytes, header })
    }

    /// The header.
    #[must_use]
    pub const fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The checksum from the header, which covers all bytes after it.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        // This cannot fail, because the constructor has already read the header.
        BatchHeader::read(&self.bytes).map_or(0, |(_, checksum)| checksum)
    }

    /// The bytes, header included.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The bytes of a part with the same rows, but another id and version.
    #[must_use]
    pub fn with_version(&self, batch: BatchId, version: Version) -> Bytes {
        let mut header = self.header;
        let mut bytes = self.bytes.to_vec();
        header.part.batch = batch;
        header.part.version = version;
        bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        let checksum = crc32fast::hash(&bytes[CHECKED_FROM..]);
        bytes[4..CHECKED_FROM].copy_from_slice(&checksum.to_le_bytes());
        bytes.into()
    }

    /// The escaped names of the part's measurements. Nothing else is decoded.
    ///
    /// # Errors
    /// The part breaks a rule of the format.
    pub fn measurement_names(&self) -> Result<Vec<&[u8]>, DecodeError> {
        let mut reader = Reader::new(self.bytes.get(HEADER_LEN..).unwrap_or_default());
        let count = reader.count_check(self.header.measurements as usize, 4)?;
        let next = |_| {
            let len = reader.u32()? as usize;
            Reader::new(reader.take(len)?).bytes()
        };
        (0..count).map(next).collect()
    }

    /// Decodes and verifies everything.
    ///
    /// # Errors
    /// The part breaks a rule of the format.
    pub fn decode(&self) -> Result<DecodedBatch, DecodeError> {
        let measurements =
            self.walk(|block, budget| measurement::decode(&self.bytes, block, budget))?;
        Ok(DecodedBatch { header: self.header, measurements })
    }

    /// Calls `read` for every measurement, checks the total rows and time range against the header,
    /// and returns the results of `read`.
    fn walk<'a, T, E: From<DecodeError>>(
        &'a self,
        mut read: impl FnMut(&'a [u8], &mut DecodeBudget) -> Result<(T, MeasurementExtent<'a>), E>,
    ) -> Result<Vec<T>, E> {
        let mut reader = Reader::new(self.bytes.get(HEADER_LEN..).unwrap_or_default());
        let mut budget = DecodeBudget::new(self.header.rows as usize);
        let count = reader.count_check(self.header.measurements as usize, 4)?;

        let mut results = Vec::new();
        let mut rows = 0;
        let mut range = (i64::MAX, i64::MIN);
        let mut names = Vec::with_capacity(count);
        for _ in 0..count {
            let len = reader.u32()? as usize;
            let (result, extent) = read(reader.take(len)?, &mut budget)?;
            results.push(result);
            rows += extent.rows;
            range = (range.0.min(extent.range.0), range.1.max(extent.range.1));
            // Names are long and often share a prefix, so sorting by hash first finds duplicates
            // faster.
            names.push((wide_hash(extent.name, 0), extent.name));
        }
        reader.finish()?;

        if rows != self.header.rows as usize {
            return Err(DecodeError::Invalid("the header has another row count").into());
        }
        if range != (self.header.min_time, self.header.max_time) {
            return Err(DecodeError::Invalid("the header has another time range").into());
        }
        names.sort_unstable();
        if names.windows(2).any(|two| two[0] == two[1]) {
            return Err(DecodeError::Invalid("a measurement occurs twice").into());
        }
        Ok(results)
    }
}

/// A decoded and verified part.
#[derive(Clone, Debug)]
pub struct DecodedBatch {
    /// The header.
    pub header: BatchHeader,
    /// The measurements, each once.
    pub measurements: Vec<DecodedMeasurement>,
}

/// One measurement of a verified part.
#[derive(Clone, Debug)]
pub struct DecodedMeasurement {
    /// The name, unescaped.
    pub name: Bytes,
    /// The measurement's name, escaped as in series keys.
    pub escaped_name: Bytes,
    /// The series, each once, in row order.
    pub series: Vec<DecodedSeries>,
    /// The time of every row; strictly ascending within a series.
    pub times: Vec<i64>,
    /// The columns, ascending by field id. Every row has a value in at least one.
    pub columns: Vec<Column>,
}

/// One series of a verified part.
#[derive(Clone, Debug)]
pub struct DecodedSeries {
    /// The canonical key. It shares a buffer with the other keys of the part, so copy it to keep it
    /// for long.
    pub key: Bytes,
    /// The hash of the key.
    pub hash: u64,
    /// The range of this series' rows in the measurement's times and columns.
    pub rows: Range<u32>,
}

impl DecodedBatch {
    /// Key, hash and versioned rows of every series.
    pub fn into_rows(self) -> impl Iterator<Item = (Bytes, u64, Rows)> {
        let version = self.header.part.version;
        self.measurements.into_iter().flat_map(move |measurement| {
            (0..measurement.series.len()).filter_map(move |at| {
                let series = measurement.series.get(at)?;
                Some((series.key.clone(), series.hash, measurement.rows(series, version)))
            })
        })
    }
}

impl DecodedMeasurement {
    /// The rows of one of this measurement's series, each with the given version.
    #[must_use]
    pub fn rows(&self, series: &DecodedSeries, version: Version) -> Rows {
        let range = series.rows.start as usize..series.rows.end as usize;
        Rows {
            times: self.times[range.clone()].to_vec(),
            versions: vec![version; range.len()],
            columns: self
                .columns
                .iter()
                .map(|column| column.slice(range.clone()))
                .filter(|column| column.present.any())
                .collect(),
        }
    }
}
