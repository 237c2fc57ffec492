//! Finds the points in the future that keep a group from ending, and decides when its end is worth
//! another attempt.
//!
//! Deleted points count until they are purged, so no rows remain beyond the new end. Hints are
//! discovered only by an attempt, so the attempts back off exponentially from the last deletion on.
//!
//! Invariants: nothing is proposed while an owner is known to store a point at the end of the
//! group. The deletion that a notice suggests covers only the series and the times that the notice
//! names.
//!
//! Such a group is *held*. A *truncation* is an attempt to end a group early.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_certs::validity::Moment;
use quorate_protocol::{
    future_points::{Finder, FuturePoints},
    id::{GroupId, ShardId},
    map::{ClusterMap, Group, ShardPlace, Truncation, TruncationState},
    message::Span,
    name::shell_word,
    shell,
};
use tokio::time::Instant;

use crate::{
    context::{NodeContext, held_groups::EarlyEndCause},
    shard::{ScanFilter, ShardStore},
};

const SECOND: i64 = 1_000_000_000;
/// A point that delays the end by less than this, in ns, causes no notice.
const MIN_REPORTED_DELAY_NS: i64 = 3_600 * SECOND;
/// The longest pause between two attempts to end a group, in ns.
pub(super) const RETRY_NS: u64 = 600_000_000_000;
/// The least time between two searches of a shard, unless there was a deletion.
const MIN_SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout and the largest size of an owner's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_BYTES: usize = 1024;

/// The last truncation of a group, if it failed because the group had points up to its end.
fn failed_truncation(group: &Group) -> Option<&Truncation> {
    group.truncation.as_ref().filter(|last| last.state == TruncationState::Kept)
}

/// When the last deletion was made that reaches a shard at or after `from`.
fn last_deletion(map: &ClusterMap, shard: ShardId, from: i64) -> Option<u64> {
    let ShardPlace { database, policy, group, .. } = map.shard(shard)?;
    let mut deletions = map.deletions_in(database.id);
    deletions
        .rfind(|deletion| deletion.predicate().overlaps(policy.id, from, group.end))
        .map(|deletion| deletion.at_ns)
}

/// Folds the fresh rows at or after `from` if some of them may be deleted. Until they are folded,
/// deleted rows still delay the end of a group.
pub(super) async fn fold_deleted(cx: &NodeContext, shards: &ShardStore, shard: ShardId, from: i64) {
    if shards.latest_known(shard) >= Some(from)
        && last_deletion(&cx.meta.map(), shard, from).is_some()
    {
        // After a failure the rows still count, and failing folds have a notice of their own.
        let _ = shards.find_strays(shard, from).await;
    }
}

/// Whether a group could not end because of its last point, and another attempt would probably fail
/// too.
pub(super) async fn is_still_held(cx: &NodeContext, shards: &ShardStore, group: &Group) -> bool {
    let Some(last) = failed_truncation(group) else { return false };
    let map = cx.meta.map();
    let point = group.end.saturating_sub(1);
    // Only an attempt reveals hints. The pauses between attempts double, beginning at the last
    // deletion.
    let deleted = group.shards.first().and_then(|shard| last_deletion(&map, shard.id, point));
    let pause = last.since_ns.saturating_sub(deleted.unwrap_or(0)).min(RETRY_NS);
    if cx.clocks.now().abs_diff(last.since_ns) < pause
        || group.shards.iter().any(|shard| shards.latest_known(shard.id) >= Some(point))
    {
        return true;
    }

    // The other owners may still store that point.
    for shard in &group.shards {
        let request = Span { shard: shard.id, meta_index: map.index };
        for owner in shard.owners.iter().filter(|owner| **owner != cx.node) {
            let Some(connection) = cx.connection(*owner) else { continue };
            let answer = connection.exchange(
                &request,
                Bytes::new(),
                Instant::now() + ANSWER_TIMEOUT,
                ANSWER_BYTES,
            );
            if answer.await.is_ok_and(|(span, _)| span.to > point) {
                return true;
            }
        }
    }
    false
}

/// The last search of a shard, with the shard's latest time and deletion as they were then.
struct FuturePointSearch {
    at: Instant,
    latest: Option<i64>,
    deleted: Option<u64>,
    found: Option<FuturePoints>,
}

/// Keeps the notice up to date for the groups that should end for one cause.
pub(super) struct HeldGroupNotice {
    cause: EarlyEndCause,
    searches: BTreeMap<ShardId, FuturePointSearch>,
}

impl HeldGroupNotice {
    pub(super) const fn new(cause: EarlyEndCause) -> Self {
        Self { cause, searches: BTreeMap::new() }
    }

    /// Reports which of the `wanted` groups cannot end at the requested time.
    pub(super) async fn update(
        &mut self,
        cx: &NodeContext,
        shards: &ShardStore,
        wanted: &[(GroupId, i64)],
    ) {
        let map = cx.meta.map();
        let mut texts = BTreeMap::new();
        let mut before = std::mem::take(&mut self.searches);
        for &(id, at) in wanted {
            let Some((_, group)) = map.group(id) else { continue };
            let from = at.saturating_add(MIN_REPORTED_DELAY_NS);
            for shard in group.shards.iter().map(|shard| shard.id) {
                let latest = shards.latest_known(shard);
                if latest < Some(from) || self.searches.contains_key(&shard) {
                    continue;
                }

                let deleted = last_deletion(&map, shard, from);
                // A search is reused unless there was a deletion. It must also be recent, or still
                // describe the shard.
                let is_current = |last: &FuturePointSearch| {
                    let are_ahead =
                        last.found.as_ref().is_none_or(|found| *found.times.start() >= from);
                    last.deleted == deleted
                        && ((last.latest == latest && are_ahead)
                            || last.at.elapsed() < MIN_SEARCH_INTERVAL)
                };
                let search = if let Some(last) = before.remove(&shard).filter(is_current) {
                    last
                } else {
                    fold_deleted(cx, shards, shard, from).await;
                    let found = search(shards, shard, from).await;
                    FuturePointSearch { at: Instant::now(), latest, deleted, found }
                };
                self.searches.insert(shard, search);
            }

            texts.extend(self.describe(&map, group, from).map(|text| (id, text)));
        }
        cx.held_groups.replace(self.cause, texts);
    }

    /// The notice's text for a group, if it is known to have a point at or after `from`.
    fn describe(&self, map: &ClusterMap, group: &Group, from: i64) -> Option<String> {
        let ShardPlace { database, policy, .. } = map.shard(group.shards.first()?.id)?;
        let date = |time: i64| Moment(time.div_euclid(SECOND)).to_string();
        let found =
            group.shards.iter().filter_map(|shard| self.searches.get(&shard.id)?.found.as_ref());

        let holder;
        let advice;
        if let Some(points) = found.max_by_key(|points| points.times.end()) {
            holder = format!("it has {}", points.describe(date));
            let deletion = points.deletion(&database.name, &policy.name, date);
            advice = format!("if that data is a mistake, {deletion} lets the group end sooner");
        } else {
            // This node does not know the series, so any deletion that it suggested could cover
            // other data.
            let last = failed_truncation(group)?.highest.filter(|time| *time >= from)?;
            holder = format!("a member has reported a point or a hint at {}", date(last));
            let options = format!("{} --from {}", shell::option("--rp", &policy.name), date(last));
            advice = format!(
                "'quorate export {}' shows what to delete if that is a mistake",
                shell::arguments(&[&database.name], &options)
            );
        }

        let why = match self.cause {
            EarlyEndCause::Outdated => "its policy or the cluster has changed",
            EarlyEndCause::Large => "it is large",
        };
        let expiry = match policy.duration {
            0 => String::new(),
            duration => format!(
                ", so all its points stay until {}",
                date(group.end.saturating_add_unsigned(duration))
            ),
        };
        let database = shell_word(&database.name);
        let policy = shell_word(&policy.name);
        Some(format!(
            "shard group {} of {database}.{policy} should end because {why}, but \
             {holder}{expiry}; {advice}",
            group.id
        ))
    }
}

/// The last points of a shard at or after `from` that are not deleted, as far as they can be read.
async fn search(shards: &ShardStore, shard: ShardId, from: i64) -> Option<FuturePoints> {
    let filter = ScanFilter { from, takes_bundles: true, ..ScanFilter::default() };
    let mut scan = shards.scan_begin(shard, filter).await.ok()?;
    let mut finder = Finder::default();
    loop {
        let page;
        (scan, page) = shards.scan_page(scan).await.ok()?;
        if page.is_empty() {
            return finder.finish();
        }
        for item in page.into_iter().flatten() {
            finder.add(&item.key, &item.rows.times);
        }
    }
}
