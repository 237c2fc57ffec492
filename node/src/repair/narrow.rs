//! The search of range-based set reconciliation: recursively narrows down the times and series in
//! which two copies of a shard differ.
//!
//! A comparison divides a region into [`FAN_OUT`] ranges of time and as many slices of series, and
//! compares the digests of both copies cell by cell. A cell that differs is fetched if that costs
//! no more than a finer comparison, and is divided again otherwise. So the work follows the
//! difference: a lost batch narrows the times, and a lost series narrows the slices.
//!
//! Invariants: every cell that differs and has values on the other side is fetched or divided. A
//! divided region is smaller than its parent, so narrowing ends. This file is pure;
//! [`super::reconcile`] does the I/O.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{aggregate::Windows, hash::Slice, message::Spanned};

use crate::shard::BucketDigest;

/// The number of time ranges, and of series slices, into which a region is divided in one step.
const FAN_OUT: u32 = 16;
/// A region with at most this many values is fetched at once, because a finer comparison would cost
/// about as many bytes.
const FETCH_AT_ONCE_VALUES: u64 = 1_024;
/// Differences are scattered if they are in at least this many cells, and in three quarters of all
/// cells.
const MIN_SCATTERED_CELLS: usize = 64;
/// Scattered differences are fetched together with everything between them if at least one value in
/// this many is missing, as after an interrupted refill. Finding each difference would read the
/// region many times.
const DENSE_DIVISOR: u64 = 32;

/// A time range and a slice of the series of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShardRegion {
    /// The first time, in ns.
    pub(super) from: i64,
    /// The exclusive end of the time range, in ns.
    pub(super) to: i64,
    pub(super) slice: Slice,
}

/// A region and how it is divided.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegionGrid {
    pub(super) region: ShardRegion,
    /// Length of a cell in time, in ns.
    pub(super) bucket: u64,
    /// The number of slices.
    pub(super) parts: u32,
}

/// The result of comparing one region.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RegionDifferences {
    /// The regions to fetch, each with the number of values that the other copy has there.
    pub(super) fetch: Vec<CountedRegion>,
    /// The regions to compare more finely.
    pub(super) divide: Vec<ShardRegion>,
    /// Values of the other copy that this one does not have, in the cells that are fetched.
    pub(super) lacking: u64,
}

impl RegionGrid {
    /// Divides a region into about `FAN_OUT` ranges of time, and up to as many slices.
    pub(super) fn over(region: ShardRegion) -> Self {
        let span = region.to.abs_diff(region.from);
        let width = (region.slice.last - region.slice.first).saturating_add(1);
        let parts = u32::try_from(width.min(FAN_OUT.into())).unwrap_or(FAN_OUT);
        Self { region, bucket: span.div_ceil(FAN_OUT.into()).max(1), parts }
    }

    /// A grid with as many cells as [`Self::over`], but divided by time only.
    pub(super) fn over_times(region: ShardRegion) -> Self {
        let span = region.to.abs_diff(region.from);
        Self { region, bucket: span.div_ceil((FAN_OUT * FAN_OUT).into()).max(1), parts: 1 }
    }

    fn is_one_cell(&self) -> bool {
        self.bucket == 1 && self.parts == 1
    }

    /// The part of the region that a cell covers.
    pub(super) fn cell(&self, part: u32, start: i64) -> Option<ShardRegion> {
        let (_, end) = Windows::new(self.bucket).bounds(start);
        let ShardRegion { from, to, slice } = self.region;
        let slice = slice.part(part, self.parts)?;
        Some(ShardRegion { from: start.max(from), to: end.min(to), slice })
    }

    /// Compares the digests of this copy with those of another.
    pub(super) fn compare(
        &self,
        here: &[BucketDigest],
        there: &[BucketDigest],
    ) -> RegionDifferences {
        // A cell of which this copy has at most half, or that cannot be divided, is `missing` and
        // is fetched whole. Other unequal cells are `differing`.
        let known: BTreeMap<_, _> =
            here.iter().map(|cell| ((cell.part, cell.start), (cell.cells, cell.digest))).collect();
        let mut missing = Vec::new();
        let mut differing = Vec::new();
        let mut lacking = 0;
        for cell in there.iter().filter(|cell| cell.cells > 0) {
            let (values, digest) = known.get(&(cell.part, cell.start)).copied().unwrap_or_default();
            if (values, digest) == (cell.cells, cell.digest) {
                continue;
            }
            let Some(region) = self.cell(cell.part, cell.start) else { continue };
            if values <= cell.cells / 2 || self.is_one_cell() {
                missing.push((region, cell.cells));
                lacking += missing_values(values, cell.cells);
            } else {
                differing.push((region, cell.cells, missing_values(values, cell.cells)));
            }
        }

        // Split the differing cells into `small` ones, to fetch, and `large` ones, to divide.
        let lacking_in = |region: &ShardRegion| -> u64 {
            let within = differing.iter().filter(|(cell, ..)| region.includes(cell));
            within.map(|(.., lacking_in)| lacking_in).sum()
        };
        let cells: Vec<CountedRegion> =
            differing.iter().map(|(region, values, _)| (*region, *values)).collect();
        let is_scattered = cells.len() >= MIN_SCATTERED_CELLS.max(there.len() * 3 / 4);
        let values: u64 = cells.iter().map(|(_, values)| values).sum();
        let (small, large): (Vec<_>, Vec<_>) = if is_scattered
            && lacking_in(&self.region) >= values / DENSE_DIVISOR
        {
            (cells, Vec::new())
        } else {
            let joined = self.joined(&cells);
            // Lost series are missing evenly over time, and lost batches evenly over the slices. So
            // join the cells in the way that gives the most uneven result.
            let best = if is_scattered {
                joined
                    .max_by(|a, b| unevenness(a, lacking_in).total_cmp(&unevenness(b, lacking_in)))
            } else {
                joined.min_by_key(Vec::len)
            };
            best.unwrap_or(cells)
                .into_iter()
                .partition(|(_, values)| *values <= FETCH_AT_ONCE_VALUES)
        };

        lacking += small.iter().map(|(region, _)| lacking_in(region)).sum::<u64>();
        missing.extend(small);
        let regions = |all: Vec<CountedRegion>| all.into_iter().map(|(region, _)| region).collect();

        // Each fetch costs a round trip and a commit, so times at which the other copy is empty do
        // not split a fetch.
        let filled: BTreeSet<i64> = there.iter().map(|cell| cell.start).collect();
        let is_empty = |from, to| from <= to && filled.range(from..to).next().is_none();
        RegionDifferences {
            fetch: along_times(along_slices(missing), is_empty),
            divide: regions(large),
            lacking,
        }
    }

    /// The ways to join neighbouring cells in one direction. A way that gives the whole region
    /// again is left out, because narrowing would not end.
    fn joined(&self, cells: &[CountedRegion]) -> impl Iterator<Item = Vec<CountedRegion>> + use<> {
        let whole = self.region;
        let ways =
            [along_slices(cells.to_vec()), along_times(cells.to_vec(), |end, next| end == next)];
        ways.into_iter().filter(move |all| all.iter().all(|(region, _)| *region != whole))
    }
}

/// The spread between the largest and the smallest share that this copy lacks of a region.
fn unevenness(regions: &[CountedRegion], lacking: impl Fn(&ShardRegion) -> u64) -> f64 {
    let shares = regions.iter().map(|(region, values)| lacking(region) as f64 / *values as f64);
    let (least, most) =
        shares.fold((1.0, 0.0), |(least, most), share| (share.min(least), share.max(most)));
    most - least
}

/// The number of values that this copy lacks in a cell that differs. It is at least one, because
/// values may differ. It is zero if this copy has more values, because then the other copy is
/// behind.
fn missing_values(here: u64, there: u64) -> u64 {
    if here > there { 0 } else { (there - here).max(1) }
}

impl ShardRegion {
    /// The part of this region in which a copy has rows, if there is one.
    pub(super) fn within(self, span: Spanned) -> Option<Self> {
        let from = self.from.max(span.from);
        let to = self.to.min(span.to);
        (from < to).then_some(Self { from, to, ..self })
    }

    fn includes(&self, other: &Self) -> bool {
        self.from <= other.from
            && other.to <= self.to
            && self.slice.first <= other.slice.first
            && other.slice.last <= self.slice.last
    }
}

/// A region, and how many values the other copy has there.
pub(super) type CountedRegion = (ShardRegion, u64);

/// Joins cells that have the same times and adjacent slices of series.
fn along_slices(mut cells: Vec<CountedRegion>) -> Vec<CountedRegion> {
    cells.sort_by_key(|(cell, _)| (cell.from, cell.to, cell.slice.first));
    cells.dedup_by(|(next, values), (last, all)| {
        let joins = (next.from, next.to) == (last.from, last.to)
            && last.slice.last.checked_add(1) == Some(next.slice.first);
        if joins {
            last.slice.last = next.slice.last;
            *all += *values;
        }
        joins
    });
    cells
}

/// Joins cells of the same series where `may_join` accepts the end of one and the beginning of the
/// next.
fn along_times(
    mut cells: Vec<CountedRegion>,
    may_join: impl Fn(i64, i64) -> bool,
) -> Vec<CountedRegion> {
    cells.sort_by_key(|(cell, _)| (cell.slice.first, cell.slice.last, cell.from));
    cells.dedup_by(|(next, values), (last, all)| {
        let joins = next.slice == last.slice && may_join(last.to, next.from);
        if joins {
            last.to = next.to;
            *all += *values;
        }
        joins
    });
    cells
}

#[cfg(test)]
mod tests;
