//! Decides on the leader how many weeks a new group of a growing policy covers.
//!
//! The leader proposes these longer groups just before the command that asks for new groups. That
//! command then creates the remaining groups with the ordinary length.
//!
//! Invariants: the decision uses the sizes that were reported before. It waits for them, for half a
//! second at most, only if the leader or the members that are up have changed since. A neighbour of
//! unknown size counts as large. A failure here fails no write.

use std::time::Duration;

use quorate_protocol::{
    change::{Change, MAX_NEW_GROUPS},
    growth::{GrownGroup, MOST_WEEKS, WEEK, most_weeks},
    id::PolicyId,
    map::{Group, Policy},
};
use tokio::time::{Instant, timeout};

use crate::{
    config::NodeConfig,
    context::{
        NodeContext,
        shard_weights::{LeaderReach, ReportedWeights},
    },
};

/// The minimum weight of a series, which accounts for its key and its index entries.
const SERIES_BYTES: u64 = 256;
/// How long a new group waits for the sizes of its neighbours.
const SIZES_TIMEOUT: Duration = Duration::from_millis(500);

/// The weight at which a grown group ends early, 64 MiB by default. With 0, the leader lets no
/// group grow.
pub(crate) const fn limit(config: &NodeConfig) -> u64 {
    config.large_shard_bytes / 64
}

/// The size in bytes that a shard counts as when group lengths are chosen. An eighth of the allowed
/// series weighs as much as the [`limit`], so that short-lived series do not fill a grown group
/// when they would have fitted into weekly groups.
pub(crate) fn weight(config: &NodeConfig, bytes: u64, series: u64) -> u64 {
    let share = (8 * limit(config)).checked_div(config.shard.max_series_per_database);
    bytes.max(series.saturating_mul(share.unwrap_or(0).max(SERIES_BYTES)))
}

/// The term and the members that are up, if this node leads. Collected sizes count as current while
/// this is unchanged.
pub(crate) fn lead(cx: &NodeContext) -> LeaderReach {
    let term = cx.meta.leads()?;
    let map = cx.meta.map();
    Some((term, map.active_nodes().map(|node| node.id).filter(|id| cx.is_up(*id)).collect()))
}

/// Requests a collection of the shard sizes, and waits briefly for it, if they are unknown after a
/// start or an election.
async fn learn_sizes(cx: &NodeContext, deadline: Instant) {
    let mut collected = cx.shard_weights.lead.subscribe();
    if *collected.borrow() != lead(cx) {
        cx.shard_weights.collect_now.notify_one();
        let max_wait = SIZES_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let _ = timeout(max_wait, collected.wait_for(|collected| *collected == lead(cx))).await;
    }
}

/// Proposes longer groups for the times that a change asks for, before that change. This node must
/// be the leader.
pub(super) async fn grow_before(cx: &NodeContext, change: &Change, deadline: Instant) {
    let asked: Vec<(PolicyId, Vec<i64>)> = match change {
        Change::CreateGroups { policy, times } if times.len() <= MAX_NEW_GROUPS => {
            vec![(*policy, times.clone())]
        }
        Change::PrecreateGroups { wanted } => {
            wanted.iter().map(|(policy, time)| (*policy, vec![*time])).collect()
        }
        _ => return,
    };
    if asked.iter().any(|(policy, _)| cx.meta.map().growing_policy(*policy).is_some()) {
        learn_sizes(cx, deadline).await;
    }
    for (policy, times) in asked {
        let groups = grown_groups(cx, policy, &times);
        if !groups.is_empty() {
            let grown = Change::CreateGrownGroups { policy, groups };
            // The change itself will hit the same error, and report it.
            if cx.meta.propose_at(cx.clocks.now(), grown, deadline).await.is_err() {
                return;
            }
        }
    }
}

fn grown_groups(cx: &NodeContext, policy: PolicyId, times: &[i64]) -> Vec<GrownGroup> {
    let map = cx.meta.map();
    let Some(policy) = map.growing_policy(policy) else { return Vec::new() };
    let now = i64::try_from(cx.clocks.now()).unwrap_or(i64::MAX);
    let limit = limit(&cx.config);
    times.iter().filter_map(|time| grown(policy, *time, now, &cx.shard_weights, limit)).collect()
}

/// The group to create for a time that has none, if it should be longer than a week. It is twice as
/// long as its neighbour, unless the write rate of a nearby group would then fill more than half of
/// the limit.
fn grown(
    policy: &Policy,
    time: i64,
    now: i64,
    shard_weights: &ReportedWeights,
    limit: u64,
) -> Option<GrownGroup> {
    if policy.group_at(time).is_some() {
        return None;
    }

    let (earlier, later) =
        policy.groups.split_at(policy.groups.partition_point(|group| group.start <= time));
    let is_near = |edge: i64| edge.abs_diff(time) < MOST_WEEKS * WEEK;
    let before = earlier.last().filter(|group| is_near(group.end));
    let after = later.first().filter(|group| is_near(group.start));
    let span = |group: &Group| group.end.abs_diff(group.start);
    let mut weeks = (span(before.or(after)?).saturating_mul(2) / WEEK).min(most_weeks(policy));

    // A group that has not ended may only look small, so the last one that has ended counts too.
    let ended = earlier.iter().rposition(|group| group.end <= now).unwrap_or(0);
    let samples = if before.is_some() { &earlier[ended..] } else { &earlier[..0] };
    for group in samples.iter().chain(after) {
        // A group that has ended early may have received most of its data in its last hour, so its
        // mean rate is meaningless.
        let weight = shard_weights.of(group).filter(|weight| *weight < limit / 4 * 3)?;
        // The length in which this group's write rate would fill half of the limit.
        let fitting = u128::from(span(group)) * u128::from(limit / 2) / u128::from(weight.max(1));
        weeks = weeks.min(u64::try_from(fitting / u128::from(WEEK)).unwrap_or(u64::MAX));
    }

    let more = weeks.checked_sub(1).filter(|more| *more > 0)?;
    // The group grows away from its neighbour, which is the direction of the writes.
    let (weeks_before, weeks_after) = if before.is_some() { (0, more) } else { (more, 0) };
    Some(GrownGroup { time, weeks_before, weeks_after })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_protocol::{
        id::{Epoch, GroupId, ShardId},
        map::Shard,
    };

    use super::*;
    use crate::context::shard_weights::ShardWeights;

    const LIMIT: u64 = 6_400;

    /// The weeks before and after week 100, beside groups with their first week, their weeks and
    /// their weight.
    fn weeks(groups: &[(i64, i64, Option<u64>)], now: i64) -> Option<(u64, u64)> {
        let week = WEEK.cast_signed();
        let mut weights = ShardWeights::new();
        let mut known = Vec::new();
        for (&(first, weeks, weight), id) in groups.iter().zip(1..) {
            weights.extend(weight.map(|weight| (ShardId(id), weight)));
            let shards = vec![Shard { id: ShardId(id), epoch: Epoch(1), owners: Vec::new() }];
            let start = first * week;
            let end = (first + weeks) * week;
            known.push(Arc::new(Group { id: GroupId(id), start, end, shards, truncation: None }));
        }
        let policy = Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: 0,
            group_duration: WEEK,
            replication: 1,
            groups: known,
            deleted: Vec::new(),
        };
        let shard_weights = ReportedWeights::default();
        shard_weights.replace(weights);
        let grown = grown(&policy, 100 * week, now * week, &shard_weights, LIMIT);
        grown.map(|growth| (growth.weeks_before, growth.weeks_after))
    }

    #[test]
    fn a_group_doubles_only_beside_groups_that_are_known_to_be_small() {
        assert_eq!(weeks(&[], 100), None);
        assert_eq!(weeks(&[(99, 1, None)], 100), None);
        assert_eq!(weeks(&[(99, 1, Some(1_600))], 100), Some((0, 1)));
        assert_eq!(weeks(&[(99, 1, Some(1_601))], 100), None);
        assert_eq!(weeks(&[(92, 8, Some(0))], 100), Some((0, 12)));
        assert_eq!(weeks(&[(92, 8, Some(3_200))], 100), Some((0, 7)));
        assert_eq!(weeks(&[(92, 8, Some(4_800))], 100), None);
        assert_eq!(weeks(&[(80, 7, Some(0))], 100), None, "too far away");
        assert_eq!(weeks(&[(100, 1, Some(0))], 100), None, "it exists");
    }

    #[test]
    fn a_backfill_grows_backwards_and_no_gap_beside_a_large_group_grows() {
        assert_eq!(weeks(&[(101, 2, Some(0))], 200), Some((3, 0)));
        assert_eq!(weeks(&[(99, 1, Some(0)), (105, 1, Some(0))], 200), Some((0, 1)));
        assert_eq!(weeks(&[(99, 1, Some(0)), (105, 1, Some(LIMIT))], 200), None);
    }

    #[test]
    fn the_forecasts_of_a_fleet_do_not_look_like_a_small_home() {
        let groups = [(97, 1, Some(LIMIT)), (98, 1, Some(0)), (99, 1, Some(0))];
        assert_eq!(weeks(&groups, 98), None);
        assert_eq!(weeks(&groups, 99), Some((0, 1)));
    }

    #[test]
    fn series_weigh_more_under_a_lower_limit() {
        let mut config = NodeConfig::default();
        assert_eq!((weight(&config, 9_000, 10), weight(&config, 0, 10)), (9_000, 2_560));
        config.shard.max_series_per_database = 1_024;
        assert_eq!(weight(&config, 0, 128), limit(&config));
    }
}
