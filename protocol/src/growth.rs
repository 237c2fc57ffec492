//! Lets a shard group cover several weeks instead of one, if a week holds little data. Each shard
//! has a fixed cost in disk space and query time, which would otherwise dominate.
//!
//! A policy *grows* its groups in this way if its group duration was never set explicitly, and is
//! the default of a week. That property is stored separately as a [`Definition::Growth`], because
//! older versions could not decode a policy with an additional field.
//!
//! Invariant: a grown group covers whole weeks before it is clipped to its neighbours. It is no
//! longer than 13 weeks, and no longer than a tenth of the retention.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    change::PolicySpec,
    definition::{Definition, DefinitionKey},
    id::PolicyId,
    map::{ClusterMap, Group, Policy},
    placement::{default_group_duration, group_bounds},
};

/// The first minor version that supports groups of several weeks.
pub const MINOR: u16 = 7;
/// A week, in ns.
pub const WEEK: u64 = 604_800_000_000_000;
/// The maximum length of a grown group, in weeks.
pub const MOST_WEEKS: u64 = 13;
/// When a group is shortened, its new end is at least this far in the future, in ns. Writes after
/// the new end must wait until all nodes have agreed on it, and this margin spares current data
/// that wait.
pub const MARGIN: i64 = 60_000_000_000;
/// The number of values that [`History`] aims to put into one group when it plans the groups of an
/// import. That many values take some tens of MiB at most.
pub(crate) const GROUP_VALUES: u64 = 8_000_000;
/// The maximum number of series in an import for which [`History`] plans groups of several weeks.
/// With more series, a longer group could reach a series limit that a group of one week would not.
pub const MOST_SERIES: usize = 10_000;

/// A request for a group that covers the week of a time, and some weeks before and after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrownGroup {
    /// A time that has no group yet, in ns.
    pub time: i64,
    /// The number of weeks before that of `time`.
    pub weeks_before: u64,
    /// The number of weeks after that of `time`.
    pub weeks_after: u64,
}

impl GrownGroup {
    /// The group's time range `[start, end)`, shortened to the length that the policy allows.
    #[must_use]
    pub fn bounds(&self, policy: &Policy) -> (i64, i64) {
        let spare = most_weeks(policy) - 1;
        let after = self.weeks_after.min(spare);
        let before = self.weeks_before.min(spare - after);
        let (start, end) = group_bounds(self.time, WEEK);
        (start.saturating_sub_unsigned(before * WEEK), end.saturating_add_unsigned(after * WEEK))
    }
}

/// The length in weeks of the longest group that a policy's retention allows. It is at least 1.
#[must_use]
pub fn most_weeks(policy: &Policy) -> u64 {
    match policy.duration {
        0 => MOST_WEEKS,
        duration => (duration / 10 / WEEK).clamp(1, MOST_WEEKS),
    }
}

/// Whether a new policy with these settings lets its groups grow to several weeks.
#[must_use]
pub const fn is_left_to_grow(spec: &PolicySpec) -> bool {
    spec.group_duration == 0 && default_group_duration(spec.duration) == WEEK
}

/// The time at which a group should end, given the policy's current settings. It is earlier than
/// the group's current end if the policy has changed and the group is now too long. `grows` says
/// whether the policy still allows groups of several weeks. Use this only for a policy that allows
/// them, or once did.
#[must_use]
pub fn allowed_end(policy: &Policy, grows: bool, group: &Group, now: i64) -> i64 {
    let longest = if grows { most_weeks(policy) * WEEK } else { policy.group_duration.max(WEEK) };
    group.start.saturating_add_unsigned(longest).max(now.saturating_add(MARGIN)).min(group.end)
}

impl Definition {
    /// Whether the policy `of` lets its groups grow to several weeks. Returns `None` unless this
    /// definition is the `Growth` record of that policy. Only a policy with such a record may have
    /// groups of several weeks.
    #[doc(hidden)]
    #[must_use]
    pub fn growth_of(&self, of: &Policy) -> Option<bool> {
        match self {
            Self::Growth { policy, is_wanted, .. } if *policy == of.id => {
                Some(*is_wanted && of.group_duration == WEEK)
            }
            _ => None,
        }
    }
}

#[doc(hidden)]
impl ClusterMap {
    /// Whether a policy's groups grow to several weeks, or `None` if they never did. Only a node's
    /// map has this information.
    #[must_use]
    pub fn growth(&self, policy: &Policy) -> Option<bool> {
        self.definition(&DefinitionKey::Growth(policy.id))?.growth_of(policy)
    }

    /// The policy with this id, if its groups grow to several weeks.
    #[must_use]
    pub fn growing_policy(&self, id: PolicyId) -> Option<&Policy> {
        self.policies()
            .find(|policy| policy.id == id)
            .filter(|policy| self.growth(policy) == Some(true))
    }
}

/// Counts the values per week of an import, so that the importer can choose the lengths of the
/// shard groups in advance. Otherwise the cluster finds a good length step by step, by doubling it
/// from one group to the next.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The statistics of each week, keyed by the week's start.
    weeks: BTreeMap<i64, WeeklyVolume>,
}

#[derive(Clone, Copy, Debug)]
struct WeeklyVolume {
    first: i64,
    last: i64,
    values: u64,
}

impl History {
    /// Adds values whose times lie from `first` to `last`. Each week in between gets an equal
    /// share.
    pub fn add(&mut self, first: i64, last: i64, values: u64) {
        let weeks = last.abs_diff(group_bounds(first, WEEK).0) / WEEK + 1;
        let mut from = first;
        loop {
            let (start, end) = group_bounds(from, WEEK);
            let to = last.min(end - 1);
            let week = self.weeks.entry(start).or_insert(WeeklyVolume {
                first: from,
                last: to,
                values: 0,
            });
            week.first = week.first.min(from);
            week.last = week.last.max(to);
            week.values = week.values.saturating_add(values.div_ceil(weeks));
            if last < end || end == i64::MAX {
                return;
            }
            from = end;
        }
    }

    /// Whether the values so far are so dense in time that two weeks of them would not fit into one
    /// group.
    #[must_use]
    pub fn is_dense(&self) -> bool {
        let weeks = self.weeks.values();
        let values: u128 = weeks.clone().map(|week| u128::from(week.values)).sum();
        let covered: u128 = weeks.map(|week| u128::from(week.last.abs_diff(week.first))).sum();
        // Require a minimum sample, because a few values say nothing about the density of the rest.
        values >= u128::from(GROUP_VALUES / 64)
            && values * u128::from(2 * WEEK) > covered * u128::from(GROUP_VALUES)
    }

    /// Plans the groups of several weeks that the import needs in a policy whose groups grow. It
    /// plans none for times that have expired at `now`, or that lie in the future.
    #[must_use]
    pub fn plan(&self, policy: &Policy, now: i64) -> Vec<GrownGroup> {
        let horizon = match policy.duration {
            0 => i64::MIN,
            duration => now.saturating_sub_unsigned(duration),
        };
        let mut groups = Vec::<GrownGroup>::new();
        let mut values = 0_u64;
        for week in self.weeks.values().filter(|week| horizon <= week.last && week.first <= now) {
            // Try both ends of the week's data, because an existing group may end within the week.
            let mut times = [week.first, week.last].into_iter();
            let Some(time) = times.find(|time| policy.group_at(*time).is_none()) else { continue };
            values = values.saturating_add(week.values);
            let next = |time: i64| policy.groups.partition_point(|group| group.start <= time);
            if let Some(last) = groups.last_mut() {
                let weeks_after = time.abs_diff(group_bounds(last.time, WEEK).0) / WEEK;
                if weeks_after < most_weeks(policy)
                    && values <= GROUP_VALUES
                    && next(last.time) == next(time)
                {
                    last.weeks_after = weeks_after;
                    continue;
                }
            }
            groups.push(GrownGroup { time, weeks_before: 0, weeks_after: 0 });
            values = week.values;
        }
        groups.retain(|group| group.weeks_after > 0);
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::GroupId;

    /// The start of a week. Week 0 begins on the first Monday of 1970.
    const fn week(number: i64) -> i64 {
        (7 * number + 4) * (WEEK / 7).cast_signed()
    }

    fn group(start: i64, end: i64) -> Group {
        Group { id: GroupId(1), start, end, shards: Vec::new(), truncation: None }
    }

    fn policy(retention_weeks: u64, groups: &[(i64, i64)]) -> Policy {
        Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: retention_weeks * WEEK,
            group_duration: WEEK,
            replication: 1,
            groups: groups.iter().map(|(start, end)| group(*start, *end).into()).collect(),
            deleted: Vec::new(),
        }
    }

    #[test]
    fn a_group_has_whole_weeks_within_thirteen_and_a_tenth_of_the_retention() {
        let bounds = |retention, weeks_before, weeks_after| {
            let wanted = GrownGroup { time: week(50) + 1, weeks_before, weeks_after };
            wanted.bounds(&policy(retention, &[]))
        };
        assert_eq!(bounds(0, 1, 2), (week(49), week(53)));
        assert_eq!(bounds(0, u64::MAX, u64::MAX), (week(50), week(63)));
        assert_eq!(bounds(1_000, 99, 0), (week(38), week(51)));
        assert_eq!(bounds(39, 0, 99), (week(50), week(53)));
        assert_eq!(bounds(40, 0, 99), (week(50), week(54)));
        assert_eq!(bounds(1, 99, 99), (week(50), week(51)));
    }

    #[test]
    fn a_group_that_is_too_long_ends_soon_but_keeps_what_the_policy_allows() {
        let end = |retention, grows, now| {
            allowed_end(&policy(retention, &[]), grows, &group(week(0), week(13)), now)
        };
        assert_eq!(end(0, true, week(5)), week(13));
        assert_eq!(end(40, true, week(1)), week(4));
        assert_eq!(end(40, true, week(5)), week(5) + MARGIN);
        assert_eq!(end(40, true, week(20)), week(13));
        assert_eq!(end(0, false, week(0)), week(1));
    }

    /// The first and the last week of each planned group, for a load of 30 weeks.
    fn planned(values: u64, policy: &Policy, now: i64) -> Vec<(i64, i64)> {
        let mut history = History::default();
        history.add(week(0), week(30) - 1, 30 * values);
        let number = |time: i64| (time - week(0)) / WEEK.cast_signed();
        let bounds = history.plan(policy, now).into_iter().map(|span| span.bounds(policy));
        bounds.map(|(start, end)| (number(start), number(end) - 1)).collect()
    }

    #[test]
    fn a_history_gets_the_longest_groups_that_stay_small() {
        let empty = policy(0, &[]);
        let now = week(99);
        assert_eq!(planned(1, &empty, now), [(0, 12), (13, 25), (26, 29)]);
        assert_eq!(planned(GROUP_VALUES / 10, &empty, now), [(0, 9), (10, 19), (20, 29)]);
        assert_eq!(planned(GROUP_VALUES / 2 + 1, &empty, now), []);
        assert_eq!(planned(1, &empty, week(3)), [(0, 3)]);
        assert_eq!(planned(1, &policy(80, &[]), now), [(19, 26), (27, 29)]);
        let known = policy(0, &[(week(3), week(20) + 5)]);
        assert_eq!(planned(1, &known, now), [(0, 2), (20, 29)]);
    }

    #[test]
    fn a_dense_load_shows_early_and_a_stray_time_does_not_hide_it() {
        let is_dense = |values, covered: u64| {
            let mut history = History::default();
            history.add(i64::MIN, i64::MIN, 1);
            history.add(i64::MAX, i64::MAX, 1);
            history.add(week(0), week(0) + covered.cast_signed(), values);
            history.is_dense()
        };
        assert!(!is_dense(1_000, 0));
        assert!(is_dense(GROUP_VALUES / 50, WEEK / 30));
        assert!(!is_dense(GROUP_VALUES / 50, WEEK / 20));
    }
}
