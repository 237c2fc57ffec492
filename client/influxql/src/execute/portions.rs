//! Divides a read that is too large for memory into portions. A portion is several groups, or some
//! windows of one group.
//!
//! The sizes of the groups are not known in advance, so the portion size adapts. A portion that is
//! slightly too large completes its first groups or windows. A portion that overflows is abandoned
//! and retried with a smaller size. After a portion that leaves memory unused, the next one is
//! larger. Abandoned reads are therefore a bounded share of all reads.
//!
//! Invariants: the completed portions cover every group and time exactly once, in the order of the
//! answer. No window is split. The groups of a portion share their values for the leading
//! `GROUP BY` tags, and the portion includes every such group with certain values for the next tag.
//! A short condition therefore selects exactly these groups, and all portions together cost the
//! nodes as much as a single read.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use quorate_protocol::select::Grid;

use super::{
    collect::{GroupCollector, KeptTimes},
    group::{EncodedGroupKey, parts, shared, value_of},
};

/// The largest factor by which a portion shrinks or grows in one step.
const RESIZE_FACTOR: usize = 4;

/// The most groups in a portion.
const MAX_GROUPS: usize = 1 << 16;

/// The maximum size of a portion's tag values in a request.
const REQUEST_BYTES: usize = 16 << 10;
/// The bytes that each tag value adds to a request, besides its text.
const VALUE_OVERHEAD: usize = 8;

/// The number of groups and the time range that a read had seen when it ran out of memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct OverflowExtent {
    pub(super) groups: usize,
    pub(super) earliest: i64,
    pub(super) latest: i64,
}

/// The groups and times to read next.
#[derive(Clone)]
pub(super) struct ScanPortion {
    /// The number of groups.
    count: usize,
    /// The least and the greatest key of the groups.
    pub(super) ends: [EncodedGroupKey; 2],
    /// For each of the leading `GROUP BY` tags, the values that the groups have.
    pub(super) values: Vec<Vec<Bytes>>,
    pub(super) times: Range<i64>,
    /// The windows at whose boundaries the time range may be split further. `None` if it may not.
    split_grid: Option<Grid>,
}

impl ScanPortion {
    /// As [`RemainingPortions::refine`].
    pub(super) fn refine(&mut self, grid: &Grid) {
        self.split_grid = (grid.every() > 0).then(|| grid.clone());
    }

    /// Whether a smaller portion would leave out some of the rows read so far, which lie between
    /// `earliest` and `latest`.
    pub(super) fn is_divisible(&self, earliest: i64, latest: i64) -> bool {
        self.count > 1
            || self.split_grid.as_ref().is_some_and(|grid| grid.bounds(earliest).1 <= latest)
    }
}

/// Consecutive groups to read, and the two groups next to them in the order of the answer, which
/// must not be read.
#[derive(Default)]
pub(super) struct GroupListing {
    pub(super) before: Option<EncodedGroupKey>,
    pub(super) groups: BTreeSet<EncodedGroupKey>,
    pub(super) after: Option<EncodedGroupKey>,
}

/// The groups and times that a scan has yet to read, and the size of its next portion.
pub(super) struct RemainingPortions {
    /// The groups that remain.
    listing: GroupListing,
    /// The maximum number of groups that are read together.
    max_groups: usize,
    times: Range<i64>,
    /// The windows at whose boundaries the time range may be split.
    grid: Grid,
    descending: bool,
    /// Set while the first group is read in portions of time.
    cut: Option<GroupTimeSplit>,
}

/// The progress through a group that is too large for memory, and is read a few windows at a time.
struct GroupTimeSplit {
    /// The times that remain.
    remaining_times: Range<i64>,
    /// The next portion ends with the window that holds the time `width` after `anchor`.
    anchor: i64,
    width: u64,
    /// Whether that portion has overflowed already, and cannot be made shorter.
    is_shortest: bool,
}

impl RemainingPortions {
    pub(super) const fn new(
        listing: GroupListing,
        times: Range<i64>,
        grid: Grid,
        descending: bool,
    ) -> Self {
        Self { listing, max_groups: MAX_GROUPS, times, grid, descending, cut: None }
    }

    /// Lets the remaining times be split at the boundaries of a finer grid.
    pub(super) fn refine(&mut self, grid: Grid) {
        self.grid = grid;
        if let Some(cut) = &mut self.cut {
            cut.is_shortest = false;
        }
    }

    /// The portion to read now, or `None` at the end.
    pub(super) fn current(&self) -> Option<ScanPortion> {
        let first = self.groups().next()?;

        // The keys form a tree with one level for each `GROUP BY` tag, and a portion takes whole
        // subtrees of one parent. `shared` counts the leading tags in which two keys agree. Stay
        // within the subtree that the previous portion has begun.
        let begun = self.listing.before.as_ref().map_or(0, |before| shared(before, first));
        let fitting =
            self.groups().take(self.max_groups).take_while(|group| shared(first, group) >= begun);

        // `next` is the first group that does not fit, and `depth` is the tag whose values vary
        // within the portion. The subtree of `next` is left for later, because it does not fit
        // whole.
        let next = self.groups().nth(fitting.count()).or(self.listing.after.as_ref());
        let depth = next.map_or(0, |next| shared(first, next)).max(begun);
        let is_whole = |group: &&EncodedGroupKey| {
            next.is_none_or(|next| next != *group && shared(group, next) <= depth)
        };

        // Collect the values of that tag, as far as they fit into a request.
        let mut varying = Vec::new();
        let mut bytes = 0;
        let mut count = 0;
        let mut last = first;
        for group in self.groups().take_while(is_whole) {
            if let Some(encoded) =
                parts(group).nth(depth).filter(|encoded| varying.last() != Some(encoded))
            {
                bytes += encoded.len() + VALUE_OVERHEAD;
                if bytes > REQUEST_BYTES && count > 0 {
                    break;
                }
                varying.push(encoded);
            }
            count += 1;
            last = group;
        }

        let common = parts(first).take(depth).map(|encoded| vec![value_of(encoded)]);
        let values = common.chain([varying.into_iter().map(value_of).collect()]).collect();

        let can_cut =
            self.grid.every() > 0 && !self.cut.as_ref().is_some_and(|cut| cut.is_shortest);
        let ends = [first.min(last), first.max(last)].map(EncodedGroupKey::clone);
        let times = self.current_times();
        Some(ScanPortion {
            count,
            ends,
            values,
            times,
            split_grid: can_cut.then(|| self.grid.clone()),
        })
    }

    /// Whether the first group is being read in portions of time.
    pub(super) const fn is_within_group(&self) -> bool {
        self.cut.is_some()
    }

    /// Makes the next portion smaller than the one that has overflowed, or than a read of all
    /// groups.
    pub(super) fn shrink_after_overflow(
        &mut self,
        portion: Option<&ScanPortion>,
        extent: OverflowExtent,
    ) {
        let count =
            portion.map_or(self.listing.groups.len().max(extent.groups), |portion| portion.count);
        let tried = self.current_times();
        self.max_groups = (count / RESIZE_FACTOR).min(extent.groups / 2).clamp(1, MAX_GROUPS);

        // A single group can only be split by time.
        if count == 1 {
            let remaining_times =
                self.cut.take().map_or(self.times.clone(), |cut| cut.remaining_times);
            let anchor = if self.descending { extent.latest } else { extent.earliest };
            let width = extent.latest.abs_diff(extent.earliest) / RESIZE_FACTOR as u64;
            let mut cut = GroupTimeSplit { remaining_times, anchor, width, is_shortest: false };
            cut.is_shortest = self.times_of(&cut) == tried;
            self.cut = Some(cut);
        }
    }

    /// Moves past the current portion, which took `bytes` of memory where `fair` bytes were
    /// allowed.
    pub(super) fn completed(&mut self, portion: &ScanPortion, bytes: usize, fair: usize) {
        // Grow towards half of the allowed memory, and faster after a portion that was empty.
        let factor = (fair / 2)
            .checked_div(bytes)
            .map_or(RESIZE_FACTOR * RESIZE_FACTOR, |factor| factor.clamp(1, RESIZE_FACTOR));
        let count = portion.count;
        let read = &portion.times;

        let Some(GroupTimeSplit { remaining_times, anchor, .. }) = self.cut.take() else {
            (0..count).for_each(|_| self.pass_group());
            self.max_groups = (count * factor).clamp(self.max_groups, MAX_GROUPS);
            return;
        };

        let (remaining_times, next) = if self.descending {
            (remaining_times.start..read.start, read.start.saturating_sub(1))
        } else {
            (read.end..remaining_times.end, read.end)
        };
        if remaining_times.is_empty() {
            self.pass_group();
        } else {
            let width = next.abs_diff(anchor).saturating_mul(factor as u64).saturating_sub(1);
            self.cut =
                Some(GroupTimeSplit { remaining_times, anchor: next, width, is_shortest: false });
        }
    }

    /// Moves past the groups and times that a collector has kept after it dropped the end of a
    /// read. The next portion is a little smaller than what was kept.
    pub(super) fn advance_past_kept(&mut self, collector: &GroupCollector) {
        while self.groups().next().is_some_and(|group| !collector.has_dropped(group)) {
            self.pass_group();
        }
        let fitting = collector.groups();
        self.max_groups = (fitting - fitting / RESIZE_FACTOR).clamp(1, MAX_GROUPS);
        let Some(KeptTimes { range, width }) = collector.kept_times() else { return };
        // The dropped group may have been created after the groups were listed.
        self.listing.groups.extend(collector.first_dropped().cloned());
        let all = self.cut.take().map_or(self.times.clone(), |cut| cut.remaining_times);
        let (remaining_times, anchor) = if self.descending {
            (all.start..range.start, range.start - 1)
        } else {
            (range.end..all.end, range.end)
        };
        self.cut =
            Some(GroupTimeSplit { remaining_times, anchor, width: *width, is_shortest: false });
    }

    /// Skips the remaining times of the group that is being read, if its key begins with `key`.
    pub(super) fn skip(&mut self, key: &[u8]) {
        let is_first = self.groups().next().is_some_and(|first| first.starts_with(key));
        if is_first && self.cut.take().is_some() {
            self.pass_group();
        }
    }

    /// The groups that remain, in the order of the answer.
    fn groups(&self) -> impl Iterator<Item = &EncodedGroupKey> {
        let mut groups = self.listing.groups.iter();
        std::iter::from_fn(move || if self.descending { groups.next_back() } else { groups.next() })
    }

    fn pass_group(&mut self) {
        let GroupListing { before, groups, .. } = &mut self.listing;
        *before = if self.descending { groups.pop_last() } else { groups.pop_first() };
    }

    fn current_times(&self) -> Range<i64> {
        self.cut.as_ref().map_or(self.times.clone(), |cut| self.times_of(cut))
    }

    /// Returns the time range of the next portion of a group that is split by time.
    fn times_of(
        &self,
        GroupTimeSplit { remaining_times, anchor, width, .. }: &GroupTimeSplit,
    ) -> Range<i64> {
        if self.descending {
            self.grid.bounds(anchor.saturating_sub_unsigned(*width)).0.max(remaining_times.start)
                ..remaining_times.end
        } else {
            remaining_times.start
                ..self
                    .grid
                    .bounds(anchor.saturating_add_unsigned(*width))
                    .1
                    .min(remaining_times.end)
        }
    }
}
