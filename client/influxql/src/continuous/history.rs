//! Keeps the *history* of a continuous query: the time ranges in which its source has lost points
//! (`incomplete`), and those in which its target has lost results (`erased`). The cluster map shows
//! a loss only for a while, so the history must record it in time.
//!
//! Invariants: a range that was once incomplete stays incomplete, except for the results that were
//! computed after a deletion. Expiry is computed from the trusted time, which lags after the clocks
//! have jumped ahead. A wrong clock may have recorded ranges in the future. They are removed only
//! as the query reaches them, because the clock that is wrong may be the current one.

use std::ops::Range;

use quorate_protocol::{
    definition::History,
    hlc::MAX_CLOCK_SKEW_NS,
    id::{Epoch, PolicyId, Version},
    map::{ClusterMap, DeleteReason, Policy},
    ranges::Ranges,
};

use super::{Query, Times, find, is_ahead, signed};

/// Points count as expired this long after their policy's duration, in ns, unless their shard group
/// is deleted earlier. So the last run of a window still finds the window complete, even if the
/// policy keeps points for exactly one window.
pub(super) const EXPIRY_GRACE_NS: i64 = 60_000_000_000;

impl Query {
    /// Updates `history` with the losses that `map` shows. The query has written no result after
    /// `written_until`.
    pub(super) fn observe(
        &self,
        history: &mut History,
        map: &ClusterMap,
        Times { now, trusted }: Times,
        written_until: i64,
    ) {
        // The history keeps the id and duration of each policy: first the target, then the sources.
        // Id 0 stands for a policy that does not exist.
        let places = [&self.target].into_iter().chain(self.sources());

        let policies: Vec<_> =
            places.map(|place| find(map, place).map(|(_, policy)| policy)).collect();
        let seen = |policy: Option<&Policy>| {
            policy.map_or((PolicyId(0), 0), |policy| (policy.id, policy.duration))
        };
        let newest_node = map.nodes.last().map(|node| node.id).unwrap_or_default();
        if history.policies.len() != policies.len() {
            history.policies = policies.iter().copied().map(seen).collect();
            history.newest_node = newest_node;
        }

        // Results of windows that have not finished must not count as erased. `finished_at` returns
        // the end of the last window that had finished at a time.
        let History { incomplete, erased, .. } = history;
        let finished_at = |time: i64| self.schedule.window(time).start;
        erased.remove(&(finished_at(now)..now.saturating_add(signed(MAX_CLOCK_SKEW_NS))));

        for (at, (known, policy)) in history.policies.iter_mut().zip(policies).enumerate() {
            let (known_id, _) = *known;
            // Skip the policy, because this map is older than a map that the history has already
            // seen.
            if known_id.0 >= map.next.policy {
                continue;
            }

            let before = std::mem::replace(known, seen(policy));
            let is_gone = before.0 != PolicyId(0) && before.0 != known.0;
            let tombstones = policy.into_iter().flat_map(|policy| &policy.deleted);
            let tombstones = tombstones.filter(|tombstone| !is_ahead(signed(tombstone.at_ns), now));
            let asked =
                tombstones.clone().filter(|tombstone| tombstone.reason == DeleteReason::Asked);
            let dropped = asked.map(|tombstone| {
                tombstone.start..tombstone.end.min(finished_at(signed(tombstone.at_ns)))
            });

            // The first policy is the target. It loses results with a dropped shard group, and all
            // of them if the policy itself was dropped.
            if at == 0 {
                erased.extend(dropped.chain(is_gone.then(|| i64::MIN..finished_at(written_until))));
                continue;
            }

            // A source is complete only after its expired groups, within both its previous and its
            // current duration, and since its policy was last dropped.
            let expired = tombstones
                .filter(|tombstone| tombstone.reason == DeleteReason::Expired)
                .map(|tombstone| tombstone.end);
            let durations = [before.1, known.1].into_iter().filter(|duration| *duration > 0);
            let edges = durations.map(|duration| {
                trusted.saturating_sub_unsigned(duration).saturating_sub(EXPIRY_GRACE_NS)
            });
            let complete_from = expired.chain(edges).chain(is_gone.then_some(now)).max();
            incomplete.extend(dropped.chain(complete_from.map(|from| i64::MIN..from.min(now))));

            // If a node is the only owner of an old shard as soon as it appears, it has replaced a
            // lost disk, and the shard's points are gone.
            let groups = policy
                .filter(|_| newest_node > history.newest_node)
                .into_iter()
                .flat_map(|policy| &policy.groups);
            let lost = groups.filter(|group| {
                let mut shards = group.shards.iter().filter(|shard| shard.epoch > Epoch(1));
                shards.any(|shard| matches!(shard.owners[..], [only] if only > history.newest_node))
            });
            incomplete.extend(lost.map(|group| group.start..group.end.min(now)));
        }

        history.newest_node = history.newest_node.max(newest_node);
    }
}

/// Whether the ranges extend further into the future than clock skew explains.
fn reaches_ahead(set: &Ranges, now: i64) -> bool {
    set.as_slice().last().is_some_and(|last| is_ahead(last.end, now))
}

/// Records that a run has computed these windows while they were open, and has skipped no result.
/// If a fast clock has marked future times as incomplete, these windows are unmarked.
pub(super) fn mark_reached(history: &mut History, windows: &Range<i64>, now: i64) {
    if reaches_ahead(&history.incomplete, now) {
        history.incomplete.remove(windows);
    }
}

/// Caps the recorded versions of the query's creation and restores at `present`, if a fast clock
/// has put them ahead. The cluster has no result above that version.
pub(super) fn limit_versions(history: &mut History, present: Version) {
    if is_ahead(signed(history.latest_version().0), signed(present.0)) {
        history.cap_versions(present);
    }
}
