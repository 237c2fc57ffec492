//! Computes digests of a shard, by time bucket and by *slice*, which is a range of series hashes.
//! Anti-entropy compares them to find out whether and where two replicas differ.
//!
//! Invariants: a digest depends only on the winning values (see [`Rows`]), not on batches, runs,
//! blocks or the order of arrival. It is the sum modulo 2^128 of a hash of each value, an
//! incremental multiset hash, so the digests of parts add up. `docs/spec/shards.md`, section 17,
//! defines the hash. Acknowledgements never wait for a digest. [`Hasher`] hashes the values, and
//! [`stored`] avoids reading finished shards.

pub(crate) mod stored;

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use quorate_protocol::{
    aggregate::Windows,
    boxed,
    hash::{Slice, series_hash},
    id::{ShardId, Version},
    rows::{
        Rows,
        digest::{Cells, Hasher, Sum},
    },
};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    concurrent::ConcurrentShards,
    memory::{CACHE_BYTES, Lease},
    scan::Scan,
};
use crate::{
    ShardStore,
    error::{ScanError, ShardError},
    request::filter::ScanFilter,
};

/// The memory of a bucket.
const BUCKET_BYTES: usize = 100;

/// Selects the values of a digest, and its buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestFilter {
    /// The first time, in ns.
    pub from: i64,
    /// The end of the time range, exclusive, in ns.
    pub to: i64,
    /// The time buckets, which are aligned like the windows of an aggregation.
    pub buckets: Windows,
    /// Winning values with a higher version are left out.
    pub up_to: Version,
    /// Only series with these hashes.
    pub slice: Slice,
    /// The number of equal parts into which the slice is cut. Each part has its own buckets. With
    /// 0, the digest is empty.
    pub parts: u32,
}

impl Default for DigestFilter {
    /// Selects all values, in one bucket.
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
    /// The filter that scans one time range for this digest.
    fn rows(&self, times: Range<i64>) -> ScanFilter {
        ScanFilter {
            from: times.start,
            to: times.end,
            slice: self.slice,
            takes_bundles: true,
            ..ScanFilter::default()
        }
    }
}

/// The digest of a bucket that has at least one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketDigest {
    /// The part of the slice, counted from 0.
    pub part: u32,
    /// The start of the bucket, in ns. It may lie before the requested time range.
    pub start: i64,
    /// The number of values.
    pub cells: u64,
    /// The sum of their hashes.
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
    /// The maximum number of buckets.
    limit: usize,
    page_bytes: usize,
    /// The series of the last rows.
    series: HashedSeries,
    /// The sums so far, by part and start time.
    buckets: BTreeMap<(u32, i64), Sum>,
    /// The memory of `buckets`.
    lease: Lease,
}

/// The inputs of a digest that are the same for all values of a series.
struct HashedSeries {
    key: bytes::Bytes,
    /// The hash of the key, as digests use it.
    hash: u128,
    /// The part of the slice that has the series.
    part: Option<u32>,
}

impl HashedSeries {
    fn new(key: &bytes::Bytes, filter: &DigestFilter) -> Self {
        let part = match filter.parts {
            // With one part, the series hash need not be computed.
            1 => Some(0),
            parts => filter.slice.part_of(series_hash(key), parts),
        };
        Self { key: key.clone(), hash: xxh3_128(key), part }
    }
}

impl Digesting {
    /// Hashes rows of one series, and adds each to the sum of its time bucket.
    fn add(&mut self, key: &bytes::Bytes, rows: &Rows) {
        if self.series.key != *key {
            self.series = HashedSeries::new(key, &self.filter);
        }
        let Some(part) = self.series.part else { return };
        let Rows { times, versions, columns } = rows;
        let series = self.series.hash;
        let up_to = self.filter.up_to;
        let mut first = 0;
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

    /// Digests about one page of rows. Returns the buckets after the last page.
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
        self.lease.hold(self.buckets.len() * BUCKET_BYTES);
        Ok(None)
    }

    fn finish(&mut self) -> Vec<BucketDigest> {
        let read = self.buckets.values().map(|sum| sum.values).sum();
        metrics::counter!("quorate_shard_digested_values_total").increment(read);
        // Stored digests are used only for a digest with a single bucket.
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
    /// For each shard, the digest of all its values, if the dense pass has stored it and no row has
    /// arrived since.
    ///
    /// # Errors
    /// The runtime is stopping.
    #[boxed]
    pub async fn stored_digests(
        &self,
        shards: Vec<ShardId>,
    ) -> Result<Vec<Option<u128>>, ShardError> {
        let inner = Arc::clone(&self.inner);
        let read = move || {
            ConcurrentShards::new(&inner, CACHE_BYTES, false).all(shards, |shard| {
                let plan = inner.plan_digest(shard, &DigestFilter::default());
                let is_whole = inner.slot(shard).is_some_and(|slot| !slot.health.is_lacking());
                (is_whole && plan.unread.is_empty()).then_some(plan.stored_sum.digest)
            })
        };
        Ok(self.inner.run_read(read).await?)
    }

    /// The digests of all buckets that have values, ascending by part and start. This call blocks.
    ///
    /// A digest of all series in one bucket uses the digests that the dense pass has stored, and so
    /// does not notice damage in the blocks that they cover. Every other digest reads all values.
    ///
    /// # Errors
    /// The shard was dropped, one of its blocks is damaged, or there are more buckets than
    /// `digest_buckets`.
    pub fn digest(
        &self,
        shard: ShardId,
        filter: DigestFilter,
    ) -> Result<Vec<BucketDigest>, ScanError> {
        let plan = self.inner.plan_digest(shard, &filter);
        let scans = plan.unread.into_iter().map(|times| self.scan(shard, filter.rows(times)));
        let mut digesting =
            self.digesting(scans.collect::<Result<_, _>>()?, plan.stored_sum, filter);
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
            series: HashedSeries::new(&bytes::Bytes::new(), &filter),
            buckets: BTreeMap::new(),
            lease: self.lease(),
        }
    }

    /// Begins the asynchronous form of [`Self::digest`], which runs on a thread of low priority.
    ///
    /// # Errors
    /// The shard was dropped.
    #[boxed]
    pub async fn digest_begin(
        &self,
        shard: ShardId,
        filter: DigestFilter,
    ) -> Result<Digesting, ShardError> {
        let inner = Arc::clone(&self.inner);
        let plan = self.read_for_repair(move || inner.plan_digest(shard, &filter)).await?;
        let mut scans = Vec::new();
        for times in plan.unread {
            let scope = filter.rows(times).into();
            scans.push(Scan::new(self.begin_folded(shard, scope).await?));
        }
        Ok(self.digesting(scans, plan.stored_sum, filter))
    }

    /// Digests about one page of rows. The last call returns the buckets.
    ///
    /// # Errors
    /// As [`Self::digest`], or the runtime is stopping.
    #[boxed]
    pub async fn digest_page(
        &self,
        mut digesting: Digesting,
    ) -> Result<(Digesting, Option<Vec<BucketDigest>>), ScanError> {
        let next = self.read_for_repair(move || {
            let done = digesting.step();
            (digesting, done)
        });
        let (digesting, done) = next.await.map_err(ShardError::from)?;
        Ok((digesting, done?))
    }
}

#[cfg(test)]
mod tests;
