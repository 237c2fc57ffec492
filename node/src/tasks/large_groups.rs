//! Ends a shard group early when one of its shards has grown large, so that full compactions (dense
//! passes), repairs and moves handle pieces of bounded size. Later points get a new group, which
//! covers the rest of the old group's time range.
//!
//! A policy with little data may get groups that span several weeks. Such a group is ended at a
//! much smaller shard size, but not within its first seven days.
//!
//! Ending a group early is called a *truncation*. The owners of a shard propose it, because they
//! know the shard's size. The Raft leader refuses the proposal while a member whose consent is
//! needed does not respond.
//!
//! Invariant: writes do not have to wait for a truncation. The proposed end lies so far after the
//! shard's latest point that writers do not reach it before the truncation is decided or given up.
//! If the group contains the current time, the end also lies that far after the current time. A
//! shard whose latest timestamp does not advance, as with overwrites, is left alone, because ending
//! its group would not stop it from growing.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_protocol::{
    change::Change,
    id::{Sequence, ShardId},
    map::{ClusterMap, Group, TruncationState},
    message::Failure,
};
use tokio::time::{Instant, timeout};

use super::{
    grown_groups::first_ends,
    held_groups::{HeldGroupNotice, RETRY_NS, is_still_held},
};
use crate::{
    context::{NodeContext, held_groups::EarlyEndCause},
    proposals::{self, group_length},
    shard::{ShardSize, ShardStore},
};

/// The timeout for proposing a metadata command, in ms.
const TIMEOUT_MS: u32 = 5_000;
/// A shard counts as large only if it also has at least this many bytes for each series. Otherwise
/// ending its group would gain little, because the next group stores all series keys again.
const BYTES_PER_SERIES: u64 = 1 << 10;
/// The minimum distance between a shard's latest point and the proposed end of its group, in ns. It
/// allows for writers whose clocks differ.
const MIN_MARGIN_NS: i64 = 60_000_000_000;

/// The latest timestamp in a shard, and the moment when the node first saw that timestamp.
#[derive(Clone, Copy)]
struct LatestTimestamp {
    time: i64,
    seen: Instant,
}

/// The state that the node keeps for a large shard.
struct LargeShard {
    /// The sequence number of the shard's last journal record at the previous check. If it is
    /// unchanged, the shard is not opened again.
    last: Sequence,
    latest: Option<LatestTimestamp>,
    /// Whether a warning was already logged that the shard's group could not be ended.
    logged: bool,
}

/// Watches the sizes of this node's shards for as long as the node runs.
pub(crate) async fn end_early(cx: Arc<NodeContext>, shards: ShardStore) {
    let limit = cx.config.large_shard_bytes;
    if limit == 0 {
        return;
    }

    let mut timer = cx.ticks().every(cx.config.housekeeping());
    let mut known: BTreeMap<ShardId, LargeShard> = BTreeMap::new();
    let mut notice = HeldGroupNotice::new(EarlyEndCause::Large);
    loop {
        timer.tick().await;
        let mut before = std::mem::take(&mut known);
        let is_large = |size: &ShardSize| size.bytes >= limit.max(size.series * BYTES_PER_SERIES);
        let map = cx.meta.map();
        let now = i64::try_from(cx.clocks.now()).unwrap_or(i64::MAX);
        let grown = first_ends(&map);
        // The groups that should end and contain the present time, for the notice about those that
        // cannot.
        let mut present = Vec::new();

        for size in shards.sizes() {
            let has_outgrown = group_length::weight(&cx.config, size.bytes, size.series)
                >= group_length::limit(&cx.config);
            // The earliest allowed end: any time for a large shard, and after its first week for a
            // group of several weeks that has outgrown its smaller limit.
            let earliest = match grown.get(&size.shard) {
                _ if is_large(&size) => i64::MIN,
                Some(first_end) if has_outgrown => *first_end,
                _ => continue,
            };

            let group = map.shard(size.shard).map(|place| place.group);
            let group = group.filter(|group| (group.start..group.end).contains(&now));
            present.extend(group.map(|group| (group.id, now.max(earliest))));

            let last = shards.progress(size.shard).last;
            let new = LargeShard { last, latest: None, logged: false };
            let large =
                known.entry(size.shard).or_insert(before.remove(&size.shard).unwrap_or(new));
            if std::mem::replace(&mut large.last, last) != last {
                large.examine(&cx, &shards, size, earliest).await;
            }
        }

        notice.update(&cx, &shards, &present).await;
    }
}

impl LargeShard {
    /// Tries to end the group of a large shard that is still being written. The new end is not
    /// before `earliest`.
    async fn examine(
        &mut self,
        cx: &NodeContext,
        shards: &ShardStore,
        size: ShardSize,
        earliest: i64,
    ) {
        let Ok(Some(time)) = shards.latest(size.shard).await else { return };
        if self.latest.is_some_and(|latest| latest.time == time) {
            return;
        }
        let latest = LatestTimestamp { time, seen: Instant::now() };
        // Go on only if the latest timestamp has advanced. It can also go back, when points are
        // deleted.
        let Some(earlier) = self.latest.replace(latest).filter(|earlier| earlier.time < time)
        else {
            return;
        };
        let map = cx.meta.map();
        let Some(group) = map.shard(size.shard).map(|place| place.group) else { return };
        let margin = margin(earlier, latest, longest_truncation(cx));
        let Some(at) = wanted_end(group, time, margin, cx.clocks.now()) else { return };

        let shard = size.shard;
        let bytes = size.bytes;
        match end(cx, shards, group, at.max(earliest)).await {
            Ok(Some(end_ns)) => {
                tracing::info!(
                    group = %group.id,
                    %shard,
                    bytes,
                    end_ns,
                    "truncated a large shard group"
                );
                metrics::counter!("quorate_groups_ended_early_total").increment(1);
            }
            Err(Failure { detail, .. }) if !self.logged => {
                self.logged = true;
                tracing::warn!(
                    group = %group.id,
                    %shard,
                    bytes,
                    detail,
                    "cannot truncate a large shard group yet"
                );
            }
            Ok(None) | Err(_) => {}
        }
    }
}

/// Returns twice the time for which a proposal to end a group early may stay undecided. The factor
/// is a safety margin.
const fn longest_truncation(cx: &NodeContext) -> Duration {
    Duration::from_nanos(cx.config.truncate_patience_ns().saturating_mul(2))
}

/// Estimates how far the shard's latest timestamp will advance within `period`, in ns, from two
/// observations. This can be much more than `period`, because a backfill writes old data faster
/// than real time.
fn margin(earlier: LatestTimestamp, latest: LatestTimestamp, period: Duration) -> i64 {
    let elapsed = (latest.seen - earlier.seen).as_nanos().max(1);
    let advance = u128::from(latest.time.abs_diff(earlier.time)) * period.as_nanos() / elapsed;
    i64::try_from(advance).unwrap_or(i64::MAX).max(MIN_MARGIN_NS)
}

/// Returns the new end to propose for `group`, which lies at least `margin` after its `latest`
/// point. Returns `None` if the group ends soon anyway. Also returns `None` if an earlier attempt
/// to end it is still undecided, or was given up only recently.
fn wanted_end(group: &Group, latest: i64, margin: i64, now_ns: u64) -> Option<i64> {
    // If the group contains the current time, its end must also lie after that time. Applications
    // may be writing current points to the group's other shards.
    let now = i64::try_from(now_ns).ok().filter(|now| (group.start..group.end).contains(now));
    let at = latest.max(now.unwrap_or(latest)).checked_add(margin)?;
    (may_end(group, now_ns) && at.checked_add(margin)? < group.end).then_some(at)
}

/// Whether a new attempt to end the group early may begin. It may not while the last attempt is
/// undecided, or for `RETRY_NS` after that attempt was given up.
pub(crate) fn may_end(group: &Group, now_ns: u64) -> bool {
    group.truncation.as_ref().is_none_or(|last| match last.state {
        TruncationState::Closing => false,
        // The last attempt failed because the group had a point right at its end. The function
        // `end` checks whether that point is still there.
        TruncationState::Kept => true,
        TruncationState::Reopened => last.since_ns.saturating_add(RETRY_NS) <= now_ns,
    })
}

/// Proposes to end `group` at the time `at`, and waits for the decision. Returns the group's new
/// end, or `None` if the group is unchanged.
pub(crate) async fn end(
    cx: &NodeContext,
    shards: &ShardStore,
    group: &Group,
    at: i64,
) -> Result<Option<i64>, Failure> {
    if is_still_held(cx, shards, group).await {
        return Ok(None);
    }
    let proposed =
        proposals::propose(cx, Change::EndGroup { group: group.id, at }, TIMEOUT_MS).await?;
    let is_decided = |map: &Arc<ClusterMap>| {
        map.index >= proposed.index
            && map.group(group.id).is_none_or(|(_, group)| group.closing().is_none())
    };
    // A timeout needs no handling. The group then still has its old end, so the result is `None`.
    let _ = timeout(longest_truncation(cx), cx.meta.watch().wait_for(is_decided)).await;
    Ok(cx.meta.map().group(group.id).map(|(_, now)| now.end).filter(|end| *end < group.end))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{GroupId, MetaIndex},
        map::Truncation,
    };

    use super::*;

    const MINUTE: i64 = MIN_MARGIN_NS;

    #[test]
    fn the_margin_is_a_minute_unless_the_points_advance_faster() {
        let earlier = LatestTimestamp { time: -MINUTE, seen: Instant::now() };
        let after = |time| {
            let latest = LatestTimestamp { time, seen: earlier.seen + Duration::from_secs(5) };
            margin(earlier, latest, Duration::from_secs(20))
        };
        assert_eq!(after(1 - MINUTE), MINUTE);
        assert_eq!(after(9 * MINUTE), 40 * MINUTE);
        assert_eq!(after(i64::MAX), i64::MAX);
    }

    #[test]
    fn no_end_is_wanted_that_gains_little_or_has_just_failed() {
        let wanted = |latest, state: Option<TruncationState>, now_ns| {
            let truncation = state.map(|state| {
                let index = MetaIndex(1);

                Truncation { index, at: 0, since_ns: 7, highest: None, consents: Vec::new(), state }
            });
            let group =
                Group { id: GroupId(1), start: 0, end: 100, shards: Vec::new(), truncation };
            wanted_end(&group, latest, 10, now_ns)
        };
        assert_eq!(wanted(79, None, 0), Some(89));
        assert_eq!(wanted(80, None, 0), None);
        assert_eq!(wanted(5, None, 50), Some(60));
        assert_eq!(wanted(i64::MAX, None, 0), None);
        assert_eq!(wanted(0, Some(TruncationState::Closing), u64::MAX), None);
        assert_eq!(wanted(0, Some(TruncationState::Kept), 0), Some(10));
        assert_eq!(wanted(0, Some(TruncationState::Reopened), RETRY_NS + 6), None);
        assert_eq!(wanted(0, Some(TruncationState::Reopened), RETRY_NS + 7), Some(10));
    }
}
