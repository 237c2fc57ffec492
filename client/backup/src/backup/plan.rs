//! Decides which times of a shard must be copied as rows, by comparing digests bucket by bucket.
//!
//! A *bucket* is a time range of fixed length, and the *grid* divides time into buckets. A
//! `RowsFileEntry` is one rows file of the backup, with the digests of its buckets.
//!
//! Bucket lengths are powers of two, so the short buckets of earlier runs add up to the longer ones
//! of a shard that has grown. A rows file stays in use for those of its buckets that have not
//! changed.
//!
//! Invariant: a bucket is left out only if a quorum of the owners has exactly the values that the
//! backup has for it.

use std::{collections::BTreeMap, ops::Range};

use quorate_protocol::{aggregate::Windows, rows::digest::Sum};

use crate::format::RowsFileEntry;

/// The time range of a shard is divided into at most about this many buckets, and at least half as
/// many.
const TARGET_BUCKETS: u64 = 256;
/// The most values in a file, unless one bucket has more. An interruption costs at most one file of
/// each shard in progress.
const MAX_PIECE_VALUES: u64 = 16 << 20;

/// Digests by the start of their bucket.
pub(super) type DigestsByBucket = BTreeMap<i64, Sum>;

/// The buckets for a shard with rows at these times. They are no shorter than those of any piece.
pub(super) fn bucket_grid(span: &Range<i64>, pieces: &[RowsFileEntry]) -> Windows {
    let length = if span.is_empty() { 0 } else { span.end.abs_diff(span.start) };
    let bucket = length.div_ceil(TARGET_BUCKETS).next_power_of_two();
    Windows::new(pieces.iter().map(|piece| piece.bucket).fold(bucket, u64::max))
}

/// Removes the changed buckets from `pieces`, and returns the time ranges that must be copied, one
/// for each new file. `owners` has the digests of at least `quorum` owners.
pub(super) fn plan(
    pieces: &mut Vec<RowsFileEntry>,
    grid: Windows,
    owners: &[DigestsByBucket],
    quorum: usize,
) -> Vec<Range<i64>> {
    // `outer` maps the start of a piece's bucket to the start of the grid's bucket around it.
    let outer = |start: i64| grid.bounds(start).0;
    let stored = digests(pieces, grid);
    let at =
        |buckets: &DigestsByBucket, start: i64| buckets.get(&start).copied().unwrap_or_default();
    let values = |start: i64| owners.iter().map(|owner| at(owner, start).values).max().unwrap_or(0);

    // A bucket has changed unless a quorum of the owners has the backup's digest for it.
    let starts = owners.iter().chain([&stored]).flat_map(DigestsByBucket::keys).copied();
    let agreeing =
        |start: i64| owners.iter().filter(|owner| at(owner, start) == at(&stored, start)).count();
    let mut changed: BTreeMap<i64, bool> =
        starts.map(|start| (start, agreeing(start) < quorum)).collect();
    let is_changed =
        |changed: &BTreeMap<i64, bool>, start: i64| changed.get(&outer(start)) == Some(&true);

    // A file is abandoned if it has values that were deleted since, or if most of it is superseded.
    let is_obsolete = |piece: &&RowsFileEntry| {
        let has_shrunk = |start: i64| values(outer(start)) < at(&stored, outer(start)).values;
        let kept = piece.buckets.iter().filter(|(start, _)| !is_changed(&changed, *start));
        piece.buckets.iter().any(|(start, _)| has_shrunk(*start))
            || kept.map(|(_, sum)| sum.values).sum::<u64>() < piece.values / 2
    };
    let obsolete: Vec<&RowsFileEntry> = pieces.iter().filter(is_obsolete).collect();
    changed.extend(
        obsolete.iter().flat_map(|piece| &piece.buckets).map(|(start, _)| (outer(*start), true)),
    );

    pieces.retain_mut(|piece| {
        piece.buckets.retain(|(start, _)| !is_changed(&changed, *start));
        !piece.buckets.is_empty()
    });
    ranges(
        grid,
        changed.into_iter().map(|(start, is_changed)| is_changed.then(|| (start, values(start)))),
    )
}

/// The digests of all pieces, in buckets that are no shorter than theirs.
fn digests(pieces: &[RowsFileEntry], grid: Windows) -> DigestsByBucket {
    let mut buckets = DigestsByBucket::new();
    for (start, sum) in pieces.iter().flat_map(|piece| &piece.buckets) {
        let bucket = buckets.entry(grid.bounds(*start).0).or_default();
        *bucket = bucket.plus(*sum);
    }
    buckets
}

/// Joins neighbouring buckets into ranges. Each bucket is given with its start and its number of
/// values. `None` stands for an unchanged bucket.
fn ranges(grid: Windows, buckets: impl Iterator<Item = Option<(i64, u64)>>) -> Vec<Range<i64>> {
    let mut ranges: Vec<Range<i64>> = Vec::new();
    // The number of values that the last range can still take.
    let mut capacity = 0;
    for bucket in buckets {
        match (bucket, ranges.last_mut()) {
            (None, _) => capacity = 0,
            (Some((_, 0)), _) => {}
            (Some((start, values)), Some(last)) if values <= capacity => {
                last.end = grid.bounds(start).1;
                capacity -= values;
            }
            (Some((start, values)), _) => {
                ranges.push(start..grid.bounds(start).1);
                capacity = MAX_PIECE_VALUES.saturating_sub(values);
            }
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::format::FileFingerprint;

    /// A replica, as the times of its values and the hash of each.
    type Replica = BTreeMap<i64, u128>;

    fn buckets<'a>(
        values: impl IntoIterator<Item = (&'a i64, &'a u128)>,
        grid: Windows,
    ) -> DigestsByBucket {
        let mut buckets = DigestsByBucket::new();
        for (time, digest) in values {
            let bucket = buckets.entry(grid.bounds(*time).0).or_default();
            *bucket = bucket.plus(Sum { values: 1, digest: *digest });
        }
        buckets
    }

    /// A backup of one shard. The checksum of a piece is its position in `files`.
    #[derive(Default)]
    struct Model {
        pieces: Vec<RowsFileEntry>,
        files: Vec<Replica>,
    }

    impl Model {
        /// Backs up what two owners have, and returns the number of values that were copied.
        fn run(&mut self, owners: [&Replica; 2]) -> usize {
            let merged: Replica = owners.into_iter().flat_map(Replica::clone).collect();
            let first = merged.keys().next().map_or(0, |time| *time);
            let grid = bucket_grid(
                &(first..merged.keys().last().map_or(0, |time| time + 1)),
                &self.pieces,
            );
            let mut copied = 0;
            for range in plan(&mut self.pieces, grid, &owners.map(|owner| buckets(owner, grid)), 2)
            {
                let file: Replica =
                    merged.range(range).map(|(time, hash)| (*time, *hash)).collect();
                self.pieces.push(RowsFileEntry {
                    file: FileFingerprint { bytes: 0, checksum: self.files.len() as u128 },
                    values: file.len() as u64,
                    bucket: grid.every(),
                    buckets: buckets(&file, grid).into_iter().collect(),
                });
                copied += file.len();
                self.files.push(file);
            }
            assert_eq!(self.restored(), merged.into_iter().collect::<Vec<_>>());
            copied
        }

        fn restored(&self) -> Vec<(i64, u128)> {
            let mut values = Vec::new();
            for piece in &self.pieces {
                let file = self.files[piece.file.checksum as usize].clone();
                values.extend(file.into_iter().filter(|(time, _)| piece.has(*time)));
            }
            values.sort_unstable();
            values
        }
    }

    fn written(times: Range<i64>) -> impl Iterator<Item = (i64, u128)> {
        times.map(|time| (time, (time as u128).wrapping_mul(time as u128 ^ 0x9e37_79b9)))
    }

    #[test]
    fn a_growing_shard_is_copied_little_more_than_once() {
        let mut model = Model::default();
        let mut shard = Replica::new();
        let mut copied = 0;
        for hour in 0..40 {
            shard.extend(written(hour * 100..hour * 100 + 100));
            copied += model.run([&shard, &shard]);
        }
        assert!(copied < shard.len() * 11 / 10, "{copied}");
        assert_eq!(model.run([&shard, &shard]), 0);
        shard.insert(2_050, 1);
        assert!(model.run([&shard, &shard]) <= 16);
    }

    #[test]
    fn a_file_with_deleted_values_is_given_up() {
        let mut model = Model::default();
        let mut shard: Replica = written(0..1_000).collect();
        model.run([&shard, &shard]);
        shard.remove(&500);
        assert_eq!(model.run([&shard, &shard]), 999);
    }

    #[test]
    fn large_changes_are_cut_into_files() {
        let grid = Windows::new(1);
        let half = |start| Some((start, MAX_PIECE_VALUES / 2));
        let buckets =
            [half(0), half(5), half(6), None, Some((8, 0)), half(9), Some((10, u64::MAX))];
        assert_eq!(ranges(grid, buckets.into_iter()), [0..6, 6..7, 9..10, 10..11]);
        assert_eq!(bucket_grid(&(i64::MIN..i64::MAX), &[]).every(), 1 << 56);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn every_run_has_exactly_what_the_owners_have(
            steps in prop::collection::vec((0_u8..4, -600_i64..600, 1_i64..60, any::<u128>()), 1..10),
        ) {
            let mut model = Model::default();
            let mut owners = [Replica::new(), Replica::new()];
            for (kind, from, length, salt) in steps {
                let times: BTreeSet<_> = (from..from + length).collect();
                // The second owner misses some writes.
                for owner in &mut owners[..if kind == 1 { 1 } else { 2 }] {
                    match kind {
                        0 => owner.retain(|time, _| !times.contains(time)),
                        _ => owner.extend(written(from..from + length).map(|(time, hash)| (time, hash ^ salt))),
                    }
                }
                model.run([&owners[1], &owners[0]]);
            }
        }
    }
}
