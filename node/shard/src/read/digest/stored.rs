//! Stores digests with a finished shard, so that replicas can compare it without reading its
//! values.
//!
//! The *dense pass*, a shard's final compaction, writes all rows as one *dense run*. It also writes
//! a record with one digest for each of 64 time buckets. A later digest adds up the buckets that
//! are still valid, and scans only the remaining times.
//!
//! Invariants: the record describes one dense run, and counts only while the state record lists
//! exactly that run. A run changes only by losing blocks, and every dense pass writes a new file,
//! so an outdated record never matches. A bucket counts only while no other run, no fresh batch and
//! no pending deletion reaches into it. A shard with known damage uses no stored digest. Format:
//! `docs/spec/shards.md`, section 17.

use std::{collections::VecDeque, ops::Range};

use bytes::Buf;
use quorate_protocol::{
    hash::Slice,
    id::{Sequence, ShardId, Version},
    rows::{
        Rows,
        digest::{Cells, Hasher, Sum},
    },
};
use xxhash_rust::xxh3::xxh3_128;

use super::DigestFilter;
use crate::{
    StoreState,
    build::assemble::{EncodedGroup, RowGroupSink},
    error::ShardError,
    format::{
        block::RowGroup,
        series::SeriesId,
        state::{SortedRun, StateRecord},
    },
    lmdb::AccessPattern,
    store::handle::OpenShard,
};

/// The key of the record in the `state` table.
pub(crate) const KEY: &[u8] = b"digests";
/// The number of buckets. After a late row, a comparison has to read the bucket of that row.
const BUCKET_COUNT: usize = 64;

/// The digests of a run, by bucket of time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DigestBuckets {
    /// No row has a higher version.
    highest_version: Version,
    /// The first time of the first bucket, in ns.
    origin: i64,
    /// The length of a bucket is two to the power of `bucket_length_log2`, in ns.
    bucket_length_log2: u8,
    sums: [Sum; BUCKET_COUNT],
}

impl DigestBuckets {
    /// Empty buckets that cover the times of all runs.
    pub(crate) fn over(state: &StateRecord) -> Self {
        let origin = state.runs.iter().map(|run| run.min_time).min().unwrap_or(0);
        let last = state.runs.iter().map(|run| run.max_time).max().unwrap_or(0);
        let bits = u64::BITS - last.abs_diff(origin).leading_zeros();
        let shift = bits.saturating_sub(BUCKET_COUNT.ilog2()) as u8;
        Self {
            highest_version: state.highest_version,
            origin,
            bucket_length_log2: shift,
            sums: [Sum::default(); BUCKET_COUNT],
        }
    }

    /// The index of the bucket that has `time`.
    const fn index(&self, time: i64) -> u64 {
        time.wrapping_sub(self.origin).cast_unsigned() >> self.bucket_length_log2
    }

    /// The first time of the bucket with this index.
    fn start(&self, index: usize) -> i64 {
        let start = i128::from(self.origin) + ((index as i128) << self.bucket_length_log2);
        i64::try_from(start).unwrap_or(i64::MAX)
    }

    /// Adds or subtracts the values in some rows of one series. Returns `None` if a time lies
    /// outside of all buckets.
    fn change(
        &mut self,
        hasher: &mut Hasher,
        cells: Cells<'_>,
        mut rows: Range<usize>,
        combine: fn(Sum, Sum) -> Sum,
    ) -> Option<()> {
        while let Some(first) = cells.times[rows.clone()].first() {
            let index = self.index(*first);
            let count =
                cells.times[rows.clone()].partition_point(|time| self.index(*time) <= index);
            let sum = self.sums.get_mut(usize::try_from(index).ok()?)?;
            *sum = combine(*sum, hasher.sum(cells, rows.start..rows.start + count));
            rows.start += count;
        }
        Some(())
    }

    /// Updates the digests of the series with this key: subtracts the `old` rows, and adds the
    /// `new` ones. Returns `None` if a time lies outside all buckets.
    pub(crate) fn replace(&mut self, key: &[u8], old: &Rows, new: &Rows) -> Option<()> {
        let series = xxh3_128(key);
        let mut hasher = Hasher::default();
        let mut change = |Rows { times, versions, columns }: &Rows,
                          combine: fn(Sum, Sum) -> Sum| {
            let cells = Cells { series, times, versions, columns, up_to: Version(u64::MAX) };
            self.change(&mut hasher, cells, 0..times.len(), combine)
        };
        change(old, minus)?;
        change(new, Sum::plus)
    }

    /// The stored digests of a run, if it has any.
    pub(crate) fn read(shard: &OpenShard, run: &SortedRun) -> Result<Option<Self>, ShardError> {
        shard.env.read(|txn, tables| {
            let record = tables.state.get(txn, KEY).map_err(|error| shard.env.wrap(error))?;
            Ok(record.filter(|_| run.dense).and_then(|record| Self::decode(record, run)))
        })
    }

    /// The record for the run that these digests describe.
    pub(crate) fn encode(&self, run: &SortedRun) -> Vec<u8> {
        let mut out = vec![0; 4];
        out.extend(identity(run));
        out.extend(self.highest_version.0.to_le_bytes());
        out.extend(self.origin.to_le_bytes());
        out.push(self.bucket_length_log2);
        for sum in &self.sums {
            out.extend(sum.values.to_le_bytes());
            out.extend(sum.digest.to_le_bytes());
        }
        let (head, rest) = out.split_at_mut(4);
        head.copy_from_slice(&crc32fast::hash(rest).to_le_bytes());
        out
    }

    /// Reads a record. Returns `None` if it is damaged or describes another run.
    fn decode(mut record: &[u8], run: &SortedRun) -> Option<Self> {
        if record.try_get_u32_le().ok()? != crc32fast::hash(record) {
            return None;
        }
        let mut rest = record.strip_prefix(&identity(run)[..])?;
        let highest = Version(rest.try_get_u64_le().ok()?);
        let origin = rest.try_get_i64_le().ok()?;
        let shift = rest.try_get_u8().ok()?;
        let mut sums = [Sum::default(); BUCKET_COUNT];
        for sum in &mut sums {
            *sum =
                Sum { values: rest.try_get_u64_le().ok()?, digest: rest.try_get_u128_le().ok()? };
        }
        (rest.is_empty() && shift < 64).then_some(Self {
            highest_version: highest,
            origin,
            bucket_length_log2: shift,
            sums,
        })
    }

    /// Uses the buckets that lie within `wanted` and outside of `late`, and plans to read the rest.
    /// `late` is the time range of all other runs, fresh batches and pending deletions.
    fn plan(&self, run: &SortedRun, wanted: Range<i64>, late: Option<Range<i64>>) -> DigestPlan {
        let rows = times(run.min_time, run.max_time);
        let is_late = |times: &Range<i64>| late.as_ref().is_some_and(|late| overlap(late, times));
        let mut plan = DigestPlan { stored_sum: Sum::default(), unread: Vec::new() };
        let mut next = wanted.start;
        for (index, sum) in self.sums.iter().enumerate() {
            let bucket = self.start(index).max(rows.start)..self.start(index + 1).min(rows.end);
            let is_wanted = wanted.start <= bucket.start && bucket.end <= wanted.end;
            if !bucket.is_empty() && is_wanted && !is_late(&bucket) {
                plan.stored_sum = plan.stored_sum.plus(*sum);
                plan.unread.push(next..bucket.start);
                next = bucket.end;
            }
        }
        plan.unread.push(next..wanted.end);

        // A gap needs no scan if neither the dense run nor late data reaches into it.
        plan.unread.retain(|gap| overlap(gap, &rows) || is_late(gap));
        plan
    }
}

/// The bytes that identify the run of a record.
fn identity(run: &SortedRun) -> Vec<u8> {
    let counts = [run.blocks, run.rows, run.bytes].into_iter().flat_map(u64::to_le_bytes);
    let times = [run.min_time, run.max_time].into_iter().flat_map(i64::to_le_bytes);
    run.id.to_le_bytes().into_iter().chain(counts).chain(times).collect()
}

const fn minus(sum: Sum, subtracted: Sum) -> Sum {
    Sum {
        values: sum.values.wrapping_sub(subtracted.values),
        digest: sum.digest.wrapping_sub(subtracted.digest),
    }
}

/// Converts inclusive bounds to a half-open range.
const fn times(first: i64, last: i64) -> Range<i64> {
    first..last.saturating_add(1)
}

fn overlap(a: &Range<i64>, b: &Range<i64>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}

/// Divides a digest into the sum that is stored, and the times that have to be read.
#[derive(Debug)]
pub(super) struct DigestPlan {
    /// The sum of the stored buckets that count.
    pub(super) stored_sum: Sum,
    /// The times that have to be read: three ranges at most.
    pub(super) unread: Vec<Range<i64>>,
}

impl StoreState {
    /// Decides which part of a digest is stored, and which has to be read. This call blocks.
    pub(super) fn plan_digest(&self, shard: ShardId, filter: &DigestFilter) -> DigestPlan {
        let is_total =
            filter.slice == Slice::ALL && filter.parts == 1 && filter.buckets.every() == 0;
        let stored = if is_total { self.plan_stored(shard, filter) } else { None };
        let all = || std::iter::once(filter.from..filter.to).collect();
        stored.unwrap_or_else(|| DigestPlan { stored_sum: Sum::default(), unread: all() })
    }

    /// Plans a digest that uses the stored buckets, if the shard has valid ones. Returns `None` on
    /// errors too: the scan that follows meets them again and reports them.
    fn plan_stored(&self, shard: ShardId, filter: &DigestFilter) -> Option<DigestPlan> {
        let slot = self.slot(shard)?;
        if slot.health.poisoned().is_some() || self.losses.suspicion(shard).is_some() {
            return None;
        }

        // Fresh batches are read first, because a concurrent fold moves rows from them into the
        // runs.
        let fresh = slot.fresh().within(filter.from, filter.to, Sequence(u64::MAX));
        let deletions = self.deletions(shard).ok()?;
        let open = self.open.pin(shard).ok()??;
        let pending = deletions
            .iter()
            .flat_map(|deletions| deletions.pending(self.open.marks.purged(shard, deletions)));
        let deleted: Vec<_> =
            pending.map(|deletion| deletion.predicate().from..deletion.predicate().to).collect();

        open.env.prefetch_if_cold();
        let found = open.env.read_as(AccessPattern::Lookup, |txn, tables| {
            let record = tables.state.get(txn, KEY).map_err(|error| open.env.wrap(error))?;
            Ok::<_, ShardError>((open.state_in(txn, tables)?.runs, record.map(<[u8]>::to_vec)))
        });

        let (runs, record) = found.ok()?;
        let dense = runs.iter().find(|run| run.dense)?;
        let buckets = DigestBuckets::decode(&record?, dense)?;
        if runs.iter().any(|run| run.damaged) || filter.up_to < buckets.highest_version {
            return None;
        }

        let fresh = fresh.iter().map(|entry| entry.batch.header());
        let fresh = fresh.map(|header| times(header.min_time, header.max_time));
        let others = runs.iter().filter(|run| run.id != dense.id);
        let late = others.map(|run| times(run.min_time, run.max_time)).chain(fresh).chain(deleted);
        let late = late.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end));
        Some(buckets.plan(dense, filter.from..filter.to, late))
    }
}

/// Digests the row groups of a dense pass on their way to the writer.
pub(crate) struct DigestingSink<S> {
    pub(crate) sink: S,
    /// `None` if no digests are wanted, or if rows have passed that could not be digested.
    pub(crate) buckets: Option<DigestBuckets>,
    /// The series whose rows may still come, with the hashes of their keys.
    series: VecDeque<(SeriesId, u128)>,
    hasher: Hasher,
}

impl<S> DigestingSink<S> {
    /// `of` is the state of the shard that is being rewritten. Without it, no digests are computed.
    pub(crate) fn new(sink: S, of: Option<&StateRecord>) -> Self {
        let buckets = of.map(DigestBuckets::over);
        Self { sink, buckets, series: VecDeque::new(), hasher: Hasher::default() }
    }

    /// Announces the next series, before its rows arrive.
    pub(crate) fn begin(&mut self, id: SeriesId, key: &[u8]) {
        if self.buckets.is_some() {
            self.series.push_back((id, xxh3_128(key)));
        }
    }

    /// Adds the values of a group to their buckets. Returns `None` if they cannot be digested.
    fn add(&mut self, group: &RowGroup) -> Option<()> {
        let buckets = self.buckets.as_mut()?;
        let RowGroup { spans, times, versions, columns } = group;
        for span in spans {
            while self.series.front()?.0 != span.series {
                self.series.pop_front();
            }
            let series = self.series.front()?.1;
            let cells = Cells { series, times, versions, columns, up_to: Version(u64::MAX) };
            buckets.change(&mut self.hasher, cells, span.range(), Sum::plus)?;
        }
        Some(())
    }
}

impl<S: RowGroupSink> RowGroupSink for DigestingSink<S> {
    fn put(&mut self, group: RowGroup) -> Result<(), ShardError> {
        if self.add(&group).is_none() {
            self.buckets = None;
        }
        self.sink.put(group)
    }

    fn takes_bundles(&self) -> bool {
        self.sink.takes_bundles()
    }

    fn put_bundles(&mut self, bundles: Vec<RowGroup>) -> Result<(), ShardError> {
        if bundles.iter().try_for_each(|bundle| self.add(bundle)).is_none() {
            self.buckets = None;
        }
        self.sink.put_bundles(bundles)
    }

    fn put_encoded(&mut self, block: EncodedGroup) -> Result<(), ShardError> {
        // The rows of an encoded block are not seen here, so the digests would be incomplete.
        self.buckets = None;
        self.sink.put_encoded(block)
    }
}

#[cfg(test)]
mod tests;
