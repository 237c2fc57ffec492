use std::collections::BTreeSet;

use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_128;

use super::*;

/// One value: its series' hash and its time.
type Copy = BTreeSet<(u64, i64)>;

fn digests(copy: &Copy, grid: &RegionGrid) -> Vec<BucketDigest> {
    let mut cells: BTreeMap<(u32, i64), (u64, u128)> = BTreeMap::new();
    for (hash, time) in copy.iter().filter(|value| is_in(&grid.region, value)) {
        let part = grid.region.slice.part_of(*hash, grid.parts).unwrap();
        let start = Windows::new(grid.bucket).bounds(*time).0;
        let cell = cells.entry((part, start)).or_default();
        let value = xxh3_128(&[hash.to_le_bytes(), time.to_le_bytes()].concat());
        *cell = (cell.0 + 1, cell.1.wrapping_add(value));
    }
    let digest = |((part, start), (cells, digest))| BucketDigest { part, start, cells, digest };
    cells.into_iter().map(digest).collect()
}

fn is_in(region: &ShardRegion, value: &(u64, i64)) -> bool {
    let (hash, time) = value;
    region.slice.contains(*hash) && region.from <= *time && *time < region.to
}

/// Narrows down and fetches until nothing is left to be looked at; how many values came, and
/// comparisons.
fn repair(here: &mut Copy, there: &Copy, region: ShardRegion) -> (usize, usize) {
    let mut open = vec![region];
    let mut fetched = 0;
    let mut compared = 0;
    while let Some(region) = open.pop() {
        compared += 1;
        assert!(compared < 10_000, "narrowing does not end");
        let grid = RegionGrid::over(region);
        let found = grid.compare(&digests(here, &grid), &digests(there, &grid));
        open.extend(found.divide);
        for (region, values) in found.fetch {
            let rows: Vec<_> =
                there.iter().filter(|value| is_in(&region, value)).copied().collect();
            assert_eq!(rows.len() as u64, values);
            fetched += rows.len();
            here.extend(rows);
        }
    }
    (fetched, compared)
}

const WEEK: i64 = 7 * 24 * 3_600 * 1_000_000_000;
const ALL: ShardRegion = ShardRegion { from: 0, to: WEEK, slice: Slice::ALL };

/// Values of so many series at so many times, a regular load.
fn regular(series: u64, times: i64) -> Copy {
    let hash = |series: u64| series.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let at = |time| time * (WEEK / times);
    (0..series).flat_map(|one| (0..times).map(move |time| (hash(one), at(time)))).collect()
}

#[test]
fn a_lost_batch_costs_little_more_than_itself() {
    let there = regular(200, 1_000);
    let time = there.first().unwrap().1 + 17 * (WEEK / 1_000);
    let mut here = there.clone();
    here.retain(|(_, at)| *at != time);
    let (fetched, compared) = repair(&mut here, &there, ALL);
    assert_eq!(here, there);
    assert!(fetched <= 3 * 200 + FETCH_AT_ONCE_VALUES as usize, "{fetched} values for 200");
    assert!(compared <= 4, "{compared}");
}

#[test]
fn a_lost_series_costs_little_more_than_itself() {
    let there = regular(1_000, 200);
    let hash = there.iter().nth(77_777).unwrap().0;
    let mut here = there.clone();
    here.retain(|(series, _)| *series != hash);
    let (fetched, compared) = repair(&mut here, &there, ALL);
    assert_eq!(here, there);
    assert!(fetched <= 3 * 200 + FETCH_AT_ONCE_VALUES as usize, "{fetched} values for 200");
    assert!(compared <= 4, "{compared}");
}

#[test]
#[ignore = "slow"]
fn differences_in_every_cell_take_few_comparisons() {
    let there = regular(4_000, 100);
    let without = |one_in: u128| -> Copy {
        let is_here =
            |(hash, _): &(u64, i64)| !xxh3_128(&hash.to_le_bytes()).is_multiple_of(one_in);
        there.iter().copied().filter(is_here).collect()
    };
    // A refill goes by keys, so after an interruption series lack in all slices.
    let mut here = without(5);
    assert_eq!(repair(&mut here, &there, ALL).1, 1);
    assert_eq!(here, there);
    // Few of them are worth finding, and dividing the times would never find them.
    let mut here = without(50);
    let grid = RegionGrid::over(ALL);
    let divide = grid.compare(&digests(&here, &grid), &digests(&there, &grid)).divide;
    assert!(divide.iter().all(|region| (region.from, region.to) == (0, WEEK)), "{divide:?}");
    let (fetched, _) = repair(&mut here, &there, ALL);
    assert!(here == there && fetched < there.len() / 8, "{fetched}");
}

#[test]
fn who_has_more_lacks_nothing() {
    let more = regular(20, 100);
    let mut less = more.clone();
    less.pop_first();
    let grid = RegionGrid::over(ALL);
    let lacking = |here: &Copy, there: &Copy| {
        grid.compare(&digests(here, &grid), &digests(there, &grid)).lacking
    };
    assert_eq!((lacking(&more, &less), lacking(&less, &more)), (0, 1));
}

/// Many series at one time, and one series at many times, cannot be divided in both directions.
#[test]
fn what_has_one_time_or_one_series_is_narrowed_down_too() {
    let there: Copy = (0..40_000_u64).map(|series| (series << 40, 5)).collect();
    let mut here: Copy = there.iter().copied().filter(|(hash, _)| hash >> 40 != 123).collect();
    repair(&mut here, &there, ALL);
    assert_eq!(here, there);
    let there: Copy = (0..40_000).map(|time| (9, time)).collect();
    let mut here: Copy = there.iter().copied().filter(|(_, time)| *time != 123).collect();
    repair(
        &mut here,
        &there,
        ShardRegion { from: 0, to: 40_000, slice: Slice { first: 9, last: 9 } },
    );
    assert_eq!(here, there);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(
        if std::env::var_os("QUORATE_SOAK").is_some() { 2_000 } else { 32 }
    ))]

    #[test]
    fn a_copy_includes_the_other_afterwards(
        values in prop::collection::vec((any::<u64>(), -50_000_i64..50_000, 0_u8..4), 0..6_000),
        shift in 0_u32..60,
    ) {
        let copy = |side: u8| -> Copy {
            let here = values.iter().filter(|(.., who)| who & side == 0);
            here.map(|(hash, time, _)| (hash >> shift, *time)).collect()
        };
        let mut here = copy(1);
        let there = copy(2);
        let region = ShardRegion { from: -50_000, to: 50_000, slice: Slice::ALL };
        repair(&mut here, &there, region);
        prop_assert!(here.is_superset(&there));
    }
}

#[test]
fn sparse_times_are_fetched_at_once_up_to_those_that_are_equal() {
    let from = Windows::new(10).bounds(0).0;
    let grid = RegionGrid::over_times(ShardRegion { from, to: from + 2_560, slice: Slice::ALL });
    let cell = |at: i64| BucketDigest { part: 0, start: from + 50 * at, cells: 2, digest: 7 };
    let there: Vec<BucketDigest> = (0..50).map(cell).collect();
    let fetched = |here: &[BucketDigest]| -> Vec<(i64, i64, u64)> {
        let all = grid.compare(here, &there).fetch.into_iter();
        all.map(|(region, values)| (region.from - from, region.to - from, values)).collect()
    };
    assert_eq!(fetched(&[]), [(0, 2_460, 100)]);
    assert_eq!(fetched(&[cell(20)]), [(0, 960, 40), (1_050, 2_460, 58)]);
}
