//! Grids cover all times, and follow a zone's clock.

use proptest::prelude::*;

use crate::{aggregate::Windows, select::Grid};

const MINUTE: i64 = 60_000_000_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
/// 2024-03-31 and 2024-10-27 at 00:00 UTC. Berlin changed its clocks an hour later.
const SPRING: i64 = 19_813 * DAY;
const AUTUMN: i64 = 20_023 * DAY;

fn berlin(every: i64, offset: i64) -> Grid {
    let ahead = |time| if (SPRING + HOUR..AUTUMN + HOUR).contains(&time) { 7_200 } else { 3_600 };
    Grid::new(every.cast_unsigned(), offset).in_zone(SPRING - DAY..AUTUMN + DAY, ahead)
}

/// The lengths in minutes of consecutive windows, beginning with the one that starts at `time`.
fn lengths<const N: usize>(grid: &Grid, mut time: i64) -> [i64; N] {
    [(); N].map(|()| {
        let (start, end) = grid.bounds(time);
        assert_eq!(start, std::mem::replace(&mut time, end));
        (end - start) / MINUTE
    })
}

#[test]
fn days_have_23_and_25_hours_when_the_clock_changes() {
    assert_eq!(lengths(&berlin(DAY, 0), SPRING - DAY - HOUR), [1440, 1380, 1440]);
    assert_eq!(lengths(&berlin(DAY, 0), AUTUMN - DAY - 2 * HOUR), [1440, 1500, 1440]);
    assert_eq!(lengths(&berlin(DAY, 6 * HOUR), SPRING - DAY + 5 * HOUR), [1380, 1440]);
}

#[test]
fn a_clock_may_change_until_the_last_days_that_nanoseconds_count() {
    let day = (i64::MAX / DAY - 3) * DAY;
    let ahead = |time| if time < day + HOUR { 3_600 } else { 7_200 };
    let grid = Grid::new(DAY.cast_unsigned(), 0).in_zone(day..i64::MAX, ahead);
    assert_eq!(lengths(&grid, day - DAY - HOUR), [1440, 1380, 1440]);
}

#[test]
fn a_signature_follows_the_windows_and_not_the_range_of_the_query() {
    let ahead = |time| if time < SPRING + HOUR { 3_600 } else { 7_200 };
    let since =
        |days: i64| Grid::new(DAY.cast_unsigned(), 0).in_zone(SPRING - days * DAY..AUTUMN, ahead);
    let before = (SPRING - 3 * DAY, SPRING - DAY);
    let across = (SPRING - 3 * DAY, SPRING + 3 * DAY);
    let winter = Grid::new(DAY.cast_unsigned(), -HOUR);
    assert_eq!(since(5).signature(across), since(9).signature(across));
    assert_eq!(since(5).signature(before), winter.signature(before));
    assert_ne!(since(5).signature(across), winter.signature(across));
}

#[test]
fn a_skipped_boundary_moves_to_the_change_and_a_repeated_one_counts_once() {
    assert_eq!(lengths(&berlin(2 * HOUR, 0), SPRING - HOUR), [120, 60, 120]);
    assert_eq!(lengths(&berlin(2 * HOUR, 0), AUTUMN - 2 * HOUR), [120, 180, 120]);
    for change in [SPRING, AUTUMN] {
        assert_eq!(lengths(&berlin(HOUR, 30 * MINUTE), change - 30 * MINUTE), [60; 4]);
    }
}

proptest! {
    #[test]
    fn windows_cover_all_times_without_overlap(
        minutes in prop_oneof![1_i64..200, 1_i64..400_000], offset in -3_000_i64..3_000,
        change in prop::sample::select(vec![SPRING, AUTUMN]), distance in -2 * DAY..2 * DAY, near: bool,
    ) {
        let grid = berlin(minutes * MINUTE, offset * MINUTE);
        let time = change + HOUR + if near { distance / 24 } else { distance };
        let (start, end) = grid.bounds(time);
        prop_assert!((start..end).contains(&time));
        prop_assert_eq!([grid.bounds(start), grid.bounds(end - 1)], [(start, end); 2]);
        prop_assert_eq!((grid.bounds(start - 1).1, grid.bounds(end).0), (start, end));
        for grid in [grid.clone(), Grid::new((minutes * MINUTE).cast_unsigned(), offset * MINUTE)] {
            let end = grid.bounds(time).1;
            for later in [0, minutes * MINUTE - 1, minutes * MINUTE, distance.abs()].map(|delay| end + delay) {
                prop_assert_eq!(grid.bounds_after(end, later), grid.bounds(later));
            }
        }
        prop_assert_eq!(grid.within(time..time + 1).bounds(time), (start, end));
    }

    #[test]
    fn unequal_windows_begin_where_they_are_told_to(
        lengths in prop::collection::vec(1_i64..3_000_000, 1..20),
        first in -4_000_000_000_i64..4_000_000_000, nanos in 0_i64..1_000_000_000,
    ) {
        let seconds: Vec<_> = (0..=lengths.len()).map(|at| first + lengths[..at].iter().sum::<i64>()).collect();
        let grid = Grid::beginning_at(&seconds, nanos);
        for two in seconds.windows(2) {
            let [start, end] = [two[0], two[1]].map(|second| second * 1_000_000_000 + nanos);
            for time in [start, start.midpoint(end), end - 1] {
                let narrow = grid.within(time..time + 1);
                prop_assert_eq!([grid.bounds(time), narrow.bounds(time)], [(start, end); 2]);
                prop_assert!(narrow.changes(i64::MIN..i64::MAX).len() <= 5);
            }
        }
    }

    #[test]
    fn the_windows_of_groups_are_a_grid(every in prop_oneof![0_u64..1_000, any::<u64>()], time: i64) {
        prop_assert_eq!(Grid::from(Windows::new(every)).bounds(time), Windows::new(every).bounds(time));
    }
}
