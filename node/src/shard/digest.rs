//! Digests of a shard, by bucket of time and slice of series, to find out whether two replicas differ, and
//! where.
//!
//! Invariants: a digest depends only on the winning values (see [`Rows`]), not on batches, runs, blocks or the
//! order of arrival. It is a sum modulo 2^128 of a hash of each value, so the digests of parts add up.
//! `SPEC.md`, section 17, says what is hashed. Acknowledgements never wait for it.

use std::{collections::BTreeMap, ops::Range};

use quorate_protocol::{
    aggregate::Windows,
    batch::{Column, Values},
    hash::{Slice, series_hash},
    id::{ShardId, Version},
    rows::Rows,
};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    ShardStore,
    error::{ScanError, ShardError},
    filter::ScanFilter,
    read::Scan,
};
use crate::executor::Worker;

/// What to digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestFilter {
    /// The first time, in ns.
    pub from: i64,
    /// The time behind the last, in ns.
    pub to: i64,
    /// The buckets, aligned as windows are.
    pub buckets: Windows,
    /// Values that win with a higher version are left out.
    pub up_to: Version,
    /// Only series with these hashes.
    pub slice: Slice,
    /// Into how many equal parts the slice is cut, each with buckets of its own; nothing is in none.
    pub parts: u32,
}

impl Default for DigestFilter {
    /// Everything in one bucket.
    fn default() -> Self {
        Self {
            from: i64::MIN,
            to: i64::MAX,
            buckets: Windows::new(0),
            up_to: Version(u64::MAX),
            slice: Slice::ALL,
            parts: 1,
        }
    }
}

impl DigestFilter {
    /// The rows that have to be read.
    fn rows(&self) -> ScanFilter {
        ScanFilter { from: self.from, to: self.to, slice: self.slice, ..ScanFilter::default() }
    }
}

/// The content of a bucket that has some.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketDigest {
    /// Which part of the slice it is of, from 0.
    pub part: u32,
    /// The bucket's first time, in ns; may lie before the first time asked for.
    pub start: i64,
    /// How many values there are.
    pub cells: u64,
    /// Of all of them together.
    pub digest: u128,
}

/// A digest being computed; see [`ShardStore::digest_begin`].
pub struct Digesting {
    scan: Scan,
    filter: DigestFilter,
    limit: usize,
    page_bytes: usize,
    /// The last series.
    series: Series,
    /// The thread that reads its pages, between two of them.
    worker: Option<Worker>,
    /// By part and start.
    buckets: BTreeMap<(u32, i64), (u64, u128)>,
}

/// What the values of a series have in common.
struct Series {
    key: bytes::Bytes,
    /// Of the key, in digests.
    hash: u128,
    /// Of the slice.
    part: Option<u32>,
}

impl Series {
    fn new(key: &bytes::Bytes, filter: &DigestFilter) -> Self {
        let part = match filter.parts {
            // Nobody has to know where in the slice it is.
            1 => Some(0),
            parts => filter.slice.part_of(series_hash(key), parts),
        };
        Self { key: key.clone(), hash: xxh3_128(key), part }
    }
}

/// Bytes that are hashed before a value: series, time, version, field and type.
const HEAD: usize = 37;

/// The values of one column in some rows of a series.
struct Cells<'a> {
    series: u128,
    rows: &'a Rows,
    column: &'a Column,
    range: Range<usize>,
    up_to: Version,
}

impl Cells<'_> {
    /// How many they are, and the sum of their hashes.
    fn digest(&self) -> (u64, u128) {
        match &self.column.values {
            Values::Float(all) => self.sum_of_numbers(|row| all[row].to_le_bytes()),
            Values::Integer(all) => self.sum_of_numbers(|row| all[row].to_le_bytes()),
            Values::Unsigned(all) => self.sum_of_numbers(|row| all[row].to_le_bytes()),
            Values::Boolean(all) => self.sum_of_bytes(|row| if all[row] { &[1] } else { &[0] }),
            Values::String(all) => self.sum_of_bytes(|row| &all[row]),
        }
    }

    /// The rows whose values count.
    fn wanted(&self) -> impl Iterator<Item = usize> {
        let (present, is_full) = (&self.column.present, self.column.present.is_all());
        let rows = self.range.clone().filter(|row| self.rows.versions[*row] <= self.up_to);
        rows.filter(move |row| is_full || present.get(*row))
    }

    /// The hash reads across the parts of a cell, and a processor stalls if these were written a moment ago. So several cells
    /// are written before the first is hashed.
    fn sum_of_numbers(&self, value: impl Fn(usize) -> [u8; 8]) -> (u64, u128) {
        let (mut cells, mut wanted) = ([self.blank::<{ HEAD + 8 }>(); 16], self.wanted());
        let (mut count, mut sum) = (0, 0);
        loop {
            let mut filled = 0;
            for (cell, row) in cells.iter_mut().zip(&mut wanted) {
                self.put_row(cell, row);
                cell[HEAD..].copy_from_slice(&value(row));
                filled += 1;
            }
            count += filled as u64;
            sum = cells[..filled].iter().map(|cell| xxh3_128(cell)).fold(sum, u128::wrapping_add);
            if filled < cells.len() {
                return (count, sum);
            }
        }
    }

    fn sum_of_bytes<'v>(&self, value: impl Fn(usize) -> &'v [u8]) -> (u64, u128) {
        let mut cell = self.blank::<HEAD>().to_vec();
        self.wanted().fold((0, 0), |(count, sum), row| {
            cell.truncate(HEAD);
            self.put_row(&mut cell, row);
            cell.extend_from_slice(value(row));
            (count + 1, sum.wrapping_add(xxh3_128(&cell)))
        })
    }

    /// A cell with what all have in common.
    fn blank<const LEN: usize>(&self) -> [u8; LEN] {
        let mut cell = [0; LEN];
        cell[..16].copy_from_slice(&self.series.to_le_bytes());
        cell[32..36].copy_from_slice(&self.column.field.0.to_le_bytes());
        cell[36] = self.column.kind() as u8;
        cell
    }

    #[inline]
    fn put_row(&self, cell: &mut [u8], row: usize) {
        cell[16..24].copy_from_slice(&self.rows.times[row].to_le_bytes());
        cell[24..32].copy_from_slice(&self.rows.versions[row].0.to_le_bytes());
    }
}

impl Digesting {
    fn add(&mut self, key: &bytes::Bytes, rows: &Rows) {
        if self.series.key != *key {
            self.series = Series::new(key, &self.filter);
        }
        let (series, up_to, mut first) = (self.series.hash, self.filter.up_to, 0);
        while let Some((time, later)) = rows.times[first..].split_first() {
            let (start, end) = self.filter.buckets.bounds(*time);
            let range = first..first + 1 + later.partition_point(|time| *time < end);
            let cells = |column| Cells { series, rows, column, range: range.clone(), up_to };
            let digests = rows.columns.iter().map(|column| cells(column).digest());
            self.close(start, digests.fold((0, 0), |a, b| (a.0 + b.0, a.1.wrapping_add(b.1))));
            first = range.end;
        }
    }

    fn close(&mut self, start: i64, (cells, digest): (u64, u128)) {
        if let (1.., Some(part)) = (cells, self.series.part) {
            let known = self.buckets.entry((part, start)).or_default();
            *known = (known.0 + cells, known.1.wrapping_add(digest));
        }
    }

    /// Goes on for about a page of rows; the buckets when it is done.
    fn step(&mut self) -> Result<Option<Vec<BucketDigest>>, ScanError> {
        let mut bytes = 0;
        while bytes < self.page_bytes {
            let Some(item) = self.scan.next() else {
                let values = self.buckets.values().map(|(cells, _)| cells).sum();
                metrics::counter!("quorate_shard_digested_values_total").increment(values);
                let done = std::mem::take(&mut self.buckets).into_iter();
                let bucket =
                    |((part, start), (cells, digest))| BucketDigest { part, start, cells, digest };
                return Ok(Some(done.map(bucket).collect()));
            };
            let item = item?;
            bytes += item.rows.approximate_bytes();
            self.add(&item.key, &item.rows);
            if self.buckets.len() > self.limit {
                return Err(ShardError::TooManyBuckets { limit: self.limit }.into());
            }
        }
        Ok(None)
    }
}

impl ShardStore {
    /// The digests of all buckets that have content, ascending by part and start. Blocks.
    ///
    /// # Errors
    /// The shard was dropped, a block of it is damaged, or there are more buckets than
    /// `digest_buckets`.
    pub fn digest(
        &self,
        shard: ShardId,
        filter: DigestFilter,
    ) -> Result<Vec<BucketDigest>, ScanError> {
        let mut digesting = self.digesting(self.scan(shard, filter.rows())?, filter);
        loop {
            if let Some(done) = digesting.step()? {
                return Ok(done);
            }
        }
    }

    fn digesting(&self, scan: Scan, filter: DigestFilter) -> Digesting {
        let config = &self.inner.config;
        Digesting {
            scan,
            filter,
            limit: config.digest_buckets,
            page_bytes: config.scan_bytes,
            series: Series::new(&bytes::Bytes::new(), &filter),
            worker: None,
            buckets: BTreeMap::new(),
        }
    }

    /// Begins [`Self::digest`] for tasks, on a thread of low priority.
    ///
    /// # Errors
    /// The shard was dropped.
    pub async fn digest_begin(
        &self,
        shard: ShardId,
        filter: DigestFilter,
    ) -> Result<Digesting, ShardError> {
        let mut worker = self.repair_worker();
        let scan = self.begin_folded(shard, filter.rows(), None, Some(&mut worker)).await?;
        Ok(Digesting { worker: Some(worker), ..self.digesting(scan, filter) })
    }

    /// Goes on for about a page of rows, for tasks; the buckets come with the last call.
    ///
    /// # Errors
    /// As [`Self::digest`], or the runtime is stopping.
    pub async fn digest_page(
        &self,
        mut digesting: Digesting,
    ) -> Result<(Digesting, Option<Vec<BucketDigest>>), ScanError> {
        let mut worker = digesting.worker.take().unwrap_or_else(|| self.repair_worker());
        let next = worker.run(move || {
            let done = digesting.step();
            (digesting, done)
        });
        let (digesting, done) = next.await.map_err(ShardError::from)?;
        Ok((Digesting { worker: Some(worker), ..digesting }, done?))
    }
}

#[cfg(test)]
mod tests;
