//! The log of the writes that have entered one shard. It is precise for the last minutes, and
//! merges entries as they age.
//!
//! Invariants: every recorded write is covered by an entry whose last position is at or after the
//! write's, and whose time range includes its rows. So reading from a cursor may return too much,
//! but never too little. If the times of a write are unknown, its entry covers all times. The log
//! has a bounded number of recent entries, and a number of older ones that grows with the logarithm
//! of its age.

use std::{collections::VecDeque, ops::Range};

use quorate_protocol::{id::Version, message::Arrival, ranges::Ranges};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Batches share an entry if their versions differ only in this many low bits, which is about two
/// seconds. Owners receive batches in different orders, but they all put a given batch into the
/// same entry.
const INTERVAL_BITS: u32 = 31;
/// The number of entries that keep their sum of batch hashes: nine minutes of steady writing.
const RECENT_ENTRIES: usize = 256;
/// The number of separate time ranges that a recent entry keeps, so that one late batch does not
/// make the entry cover all times between it and the others.
const MAX_RANGES: usize = 4;

/// The time range and the highest version of the rows of a batch or a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteExtent {
    pub(super) from: i64,
    /// The exclusive end of the time range.
    pub(super) to: i64,
    pub(super) highest: Version,
}

impl WriteExtent {
    /// Covers all rows that a shard may hold.
    pub(crate) const ALL: Self = Self { from: i64::MIN, to: i64::MAX, highest: Version(u64::MAX) };

    fn join(self, other: Self) -> Self {
        let from = self.from.min(other.from);
        let to = self.to.max(other.to);
        Self { from, to, highest: self.highest.max(other.highest) }
    }

    /// An arrival at `position` that has no sum of hashes, and the highest possible age.
    pub(crate) const fn at(self, position: u64) -> Arrival {
        let Self { from, to, highest } = self;
        Arrival { first: 0, last: position, from, to, highest, sum: 0, age_ms: u32::MAX }
    }
}

/// An entry that still has its sum of hashes. It covers the writes from position `first` to `last`.
#[derive(Clone, Debug)]
struct RecentArrival {
    first: u64,
    last: u64,
    extent: WriteExtent,
    /// The times within the extent that have rows.
    times: Ranges,
    /// The sum of the batches' hashes, or 0 for rows that came without a batch.
    sum: u64,
    changed: Instant,
}

impl RecentArrival {
    /// Whether a batch of this version belongs in this entry.
    const fn has_batches_like(&self, version: Version) -> bool {
        self.sum != 0 && self.extent.highest.0 >> INTERVAL_BITS == version.0 >> INTERVAL_BITS
    }
}

/// An entry without a sum of hashes. It covers writes up to position `last`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct MergedArrival {
    last: u64,
    extent: WriteExtent,
    /// The entry stands for 2 to the power of this many recent ones.
    level: u8,
}

/// The entries without sums, oldest first. This is also the form in which a whole log is stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ArrivalHistory(Vec<MergedArrival>);

impl ArrivalHistory {
    /// Adds an entry. Whenever three entries have the same level, the older two are merged. So a
    /// reader gets at most about twice as much as has arrived after its cursor.
    fn push(&mut self, &RecentArrival { last, extent, .. }: &RecentArrival) {
        self.0.push(MergedArrival { last, extent, level: 0 });
        let mut newest = self.0.len() - 1;
        while newest >= 2 && self.0[newest - 2].level == self.0[newest].level {
            let oldest = self.0.remove(newest - 2);
            newest -= 2;
            let joined = &mut self.0[newest];
            joined.extent = joined.extent.join(oldest.extent);
            joined.level += 1;
        }
    }
}

/// The log of one shard.
#[derive(Debug, Default)]
pub(super) struct ArrivalLog {
    history: ArrivalHistory,
    /// In the order of their last positions.
    recent: VecDeque<RecentArrival>,
}

impl ArrivalLog {
    pub(super) const fn of(history: ArrivalHistory) -> Self {
        Self { history, recent: VecDeque::new() }
    }

    /// Logs a write. `hash` is the hash of a batch's header, or `None` for other rows. `position`
    /// must be higher than all earlier ones.
    pub(super) fn note(
        &mut self,
        position: u64,
        extent: WriteExtent,
        hash: Option<u64>,
        now: Instant,
    ) {
        let sum = hash.unwrap_or(0);
        let times = Ranges::default();
        let mut entry =
            RecentArrival { first: position, last: position, extent, times, sum, changed: now };

        // A batch joins the entry of its interval of versions, which then moves to the back.
        let same = |known: &RecentArrival| sum != 0 && known.has_batches_like(extent.highest);
        if let Some(known) = self.recent.iter().rposition(same).and_then(|i| self.recent.remove(i))
        {
            entry.first = known.first;
            entry.extent = extent.join(known.extent);
            entry.sum = sum.wrapping_add(known.sum);
            entry.times = known.times;
        }

        entry.times.add(extent.from..extent.to);
        entry.times.coarsen(MAX_RANGES);
        self.recent.push_back(entry);
        if self.recent.len() > RECENT_ENTRIES
            && let Some(oldest) = self.recent.pop_front()
        {
            self.history.push(&oldest);
        }
    }

    /// The entries that cover all writes after a cursor.
    pub(super) fn since(&self, cursor: u64, now: Instant) -> Vec<Arrival> {
        let old = self.history.0.iter().rev().take_while(|old| old.last > cursor);
        let recent = self.recent.iter().rev().take_while(|recent| recent.last > cursor);
        let recent = recent.map(|recent| Arrival {
            first: recent.first,
            sum: recent.sum,
            age_ms: u32::try_from((now - recent.changed).as_millis()).unwrap_or(u32::MAX),
            ..recent.extent.at(recent.last)
        });
        recent.chain(old.map(|old| old.extent.at(old.last))).collect()
    }

    /// Time ranges that cover all rows that arrived after a cursor, each with its minimum age in
    /// ms.
    pub(super) fn times_after(
        &self,
        cursor: u64,
        now: Instant,
    ) -> impl Iterator<Item = (Range<i64>, u32)> {
        let old = self.history.0.iter().rev().take_while(move |old| old.last > cursor);
        let recent = self.recent.iter().rev().take_while(move |recent| recent.last > cursor);
        let recent = recent.flat_map(move |recent| {
            let age_ms = u32::try_from((now - recent.changed).as_millis()).unwrap_or(u32::MAX);
            recent.times.as_slice().iter().map(move |times| (times.clone(), age_ms))
        });
        recent.chain(old.map(|old| (old.extent.from..old.extent.to, 0)))
    }

    /// Whether this log has exactly the batches of a co-owner's entry.
    pub(super) fn has(&self, arrival: &Arrival) -> bool {
        let mut recent = self.recent.iter().rev();
        recent.any(|own| own.sum == arrival.sum && own.has_batches_like(arrival.highest))
    }

    /// The whole log without its sums.
    pub(super) fn history(&self) -> ArrivalHistory {
        let mut history = self.history.clone();
        for recent in &self.recent {
            history.push(recent);
        }
        history
    }

    /// Merges all entries into one. That is enough for a finished shard, which is compared as a
    /// whole by its stored digest.
    pub(super) fn collapse(&mut self) {
        let join = |older: MergedArrival, newer: MergedArrival| MergedArrival {
            last: newer.last,
            extent: older.extent.join(newer.extent),
            level: older.level,
        };
        *self = Self::of(ArrivalHistory(
            self.history().0.into_iter().reduce(join).into_iter().collect(),
        ));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn batch(interval: u64, time: i64) -> WriteExtent {
        WriteExtent { from: time, to: time + 1, highest: Version(interval << INTERVAL_BITS) }
    }

    fn log_of(batches: impl IntoIterator<Item = (u64, i64)>) -> ArrivalLog {
        let mut log = ArrivalLog::default();
        let now = Instant::now();
        for (position, (interval, time)) in (1..).zip(batches) {
            let hash = xxhash_rust::xxh3::xxh3_64(&time.to_le_bytes());
            log.note(position, batch(interval, time), Some(hash), now);
        }
        log
    }

    #[test]
    fn the_same_batches_match_in_any_order_and_a_missing_one_does_not() {
        let theirs = log_of([(1, 10), (1, 11), (2, 12), (2, 13)]).since(0, Instant::now());
        let unmatched = |own: ArrivalLog| -> Vec<(i64, i64)> {
            theirs
                .iter()
                .filter(|arrival| !own.has(arrival))
                .map(|arrival| (arrival.from, arrival.to))
                .collect()
        };
        assert_eq!(unmatched(log_of([(2, 13), (1, 11), (2, 12), (1, 10)])), []);
        assert_eq!(unmatched(log_of([(1, 10), (1, 11), (2, 13)])), [(12, 14)]);
        let restarted = ArrivalLog::of(log_of([(1, 10), (1, 11), (2, 12), (2, 13)]).history());
        assert_eq!(unmatched(restarted).len(), 2, "sums do not outlive the process");
    }

    #[test]
    fn a_week_of_writing_is_a_small_log_that_stays_precise_for_late_cursors() {
        let history = log_of((0..300_000_u64).map(|n| (n, n.cast_signed()))).history();
        assert!(history.0.len() <= 40, "{}", history.0.len());
        let log = ArrivalLog::of(history);
        for behind in [1, 10, 1_000, 50_000] {
            let entries = log.since(300_000 - behind, Instant::now());
            let covered: u64 =
                entries.iter().map(|arrival| arrival.to.abs_diff(arrival.from)).sum();
            assert!((behind..=2 * behind + 1).contains(&covered), "{behind}: {covered}");
        }
    }

    proptest! {
        #[test]
        fn everything_behind_a_cursor_is_covered(
            batches in prop::collection::vec((0..400_u64, -999..999_i64), 1..700),
            cursor in 0..700_usize,
            form in 0..3,
        ) {
            let mut log = log_of(batches.clone());
            match form {
                0 => log.collapse(),
                1 => log = ArrivalLog::of(log.history()),
                _ => {}
            }
            let entries = log.since(cursor as u64, Instant::now());
            for (position, (interval, time)) in (1..).zip(batches).skip(cursor) {
                let covers = |arrival: &Arrival| {
                    (arrival.first..=arrival.last).contains(&position)
                        && (arrival.from..arrival.to).contains(&time)
                        && batch(interval, time).highest <= arrival.highest
                };
                prop_assert!(entries.iter().any(covers));
                let mut times = log.times_after(cursor as u64, Instant::now());
                prop_assert!(times.any(|(times, _)| times.contains(&time)));
            }
        }
    }
}
