//! Digests of a shard, by bucket of time and slice of series, to find out whether two replicas differ, and
//! where.
//!
//! Invariants: a digest depends only on the winning values (see [`Rows`]), not on batches, runs, blocks or the
//! order of arrival. It is a sum modulo 2^128 of a hash of each value, so the digests of parts add up.
//! `SPEC.md`, section 17, says what is hashed. Acknowledgements never wait for it. [`cells`] hashes values, and
//! [`stored`] spares the reading of finished shards.

mod cells;
pub(crate) mod stored;

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use quorate_protocol::{
    aggregate::Windows,
    hash::{Slice, series_hash},
    id::{ShardId, Version},
    rows::Rows,
};
use xxhash_rust::xxh3::xxh3_128;

use self::cells::{Cells, Hasher, Sum};
use super::{filter::ScanFilter, scan::Scan};
use crate::{
    executor::Worker,
    shard::{
        ShardStore,
        error::{ScanError, ShardError},
    },
};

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
    /// The rows that have to be read for a range of time.
    fn rows(&self, times: Range<i64>) -> ScanFilter {
        ScanFilter { from: times.start, to: times.end, slice: self.slice, ..ScanFilter::default() }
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
    /// One scan for each range of time that no stored digest covers.
    scans: Vec<Scan>,
    /// The sum of the stored digests.
    stored: Sum,
    hasher: Hasher,
    filter: DigestFilter,
    limit: usize,
    page_bytes: usize,
    /// The last series.
    series: Series,
    /// The thread that reads its pages, between two of them.
    worker: Option<Worker>,
    /// By part and start.
    buckets: BTreeMap<(u32, i64), Sum>,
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

impl Digesting {
    fn add(&mut self, key: &bytes::Bytes, rows: &Rows) {
        if self.series.key != *key {
            self.series = Series::new(key, &self.filter);
        }
        let Some(part) = self.series.part else { return };
        let Rows { times, versions, columns } = rows;
        let (series, up_to, mut first) = (self.series.hash, self.filter.up_to, 0);
        let cells = Cells { series, times, versions, columns, up_to };
        while let Some((time, later)) = times[first..].split_first() {
            let (start, end) = self.filter.buckets.bounds(*time);
            let next = first + 1 + later.partition_point(|time| *time < end);
            let sum = self.hasher.sum(cells, first..next);
            self.add_sum(part, start, sum);
            first = next;
        }
    }

    fn add_sum(&mut self, part: u32, start: i64, sum: Sum) {
        if sum.values > 0 {
            let known = self.buckets.entry((part, start)).or_default();
            *known = known.plus(sum);
        }
    }

    /// Goes on for about a page of rows; the buckets when it is done.
    fn step(&mut self) -> Result<Option<Vec<BucketDigest>>, ScanError> {
        let mut bytes = 0;
        while bytes < self.page_bytes {
            let Some(scan) = self.scans.last_mut() else { return Ok(Some(self.finish())) };
            let Some(item) = scan.next().transpose()? else {
                self.scans.pop();
                continue;
            };
            bytes += item.rows.approximate_bytes();
            self.add(&item.key, &item.rows);
            if self.buckets.len() > self.limit {
                return Err(ShardError::TooManyBuckets { limit: self.limit }.into());
            }
        }
        Ok(None)
    }

    fn finish(&mut self) -> Vec<BucketDigest> {
        let read = self.buckets.values().map(|sum| sum.values).sum();
        metrics::counter!("quorate_shard_digested_values_total").increment(read);
        // Only a digest with one bucket has a stored part.
        let stored = std::mem::take(&mut self.stored);
        self.add_sum(0, i64::MIN, stored);
        let bucket = |((part, start), Sum { values, digest })| BucketDigest {
            part,
            start,
            cells: values,
            digest,
        };
        std::mem::take(&mut self.buckets).into_iter().map(bucket).collect()
    }
}

impl ShardStore {
    /// The digests of all buckets that have content, ascending by part and start. Blocks.
    ///
    /// A digest of all series in one bucket uses the digests that the dense pass has stored, and so does not notice
    /// damage in the blocks that they cover. Every other digest reads all values.
    ///
    /// # Errors
    /// The shard was dropped, a block of it is damaged, or there are more buckets than
    /// `digest_buckets`.
    pub fn digest(
        &self,
        shard: ShardId,
        filter: DigestFilter,
    ) -> Result<Vec<BucketDigest>, ScanError> {
        let plan = self.inner.plan_digest(shard, &filter);
        let scans = plan.unread.into_iter().map(|times| self.scan(shard, filter.rows(times)));
        let mut digesting = self.digesting(scans.collect::<Result<_, _>>()?, plan.known, filter);
        loop {
            if let Some(done) = digesting.step()? {
                return Ok(done);
            }
        }
    }

    fn digesting(&self, scans: Vec<Scan>, stored: Sum, filter: DigestFilter) -> Digesting {
        let config = &self.inner.config;
        Digesting {
            scans,
            stored,
            hasher: Hasher::default(),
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
        let (mut worker, inner) = (self.repair_worker(), Arc::clone(&self.inner));
        let plan = worker.run(move || inner.plan_digest(shard, &filter)).await?;
        let mut scans = Vec::new();
        for times in plan.unread {
            scans
                .push(self.begin_folded(shard, filter.rows(times), None, Some(&mut worker)).await?);
        }
        Ok(Digesting { worker: Some(worker), ..self.digesting(scans, plan.known, filter) })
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
