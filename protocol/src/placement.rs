//! Decides where points are stored: the time ranges of shard groups, the number of shards in a
//! group, and the owners of each shard.
//!
//! These are pure functions of the map at one log index, so that every node computes the same
//! result. The starts of groups follow Go's `time.Truncate`, counted from 0001-01-01 00:00 UTC.

use crate::id::NodeId;

const SECOND: u64 = 1_000_000_000;
const HOUR: u64 = 3600 * SECOND;
const DAY: u64 = 24 * HOUR;

/// Seconds from 0001-01-01 00:00 UTC to the Unix epoch.
const YEAR_ONE_TO_UNIX: i128 = 62_135_596_800;

/// The time range `[start, end)` of the shard group that contains `time`. `group_duration` is the
/// policy's group duration in ns, and must not be 0. Both bounds are clamped to the range of `i64`.
#[must_use]
pub fn group_bounds(time: i64, group_duration: u64) -> (i64, i64) {
    let duration = i128::from(group_duration.max(1));
    let time = i128::from(time);
    let since_year_one = time + YEAR_ONE_TO_UNIX * i128::from(SECOND);
    let start = time - since_year_one.rem_euclid(duration);
    (clamp(start), clamp(start + duration))
}

fn clamp(time: i128) -> i64 {
    i64::try_from(time).unwrap_or(if time < 0 { i64::MIN } else { i64::MAX })
}

/// The default group duration of a policy that keeps points for `duration` ns (0 = for ever).
#[must_use]
pub const fn default_group_duration(duration: u64) -> u64 {
    if duration == 0 || duration >= 180 * DAY {
        7 * DAY
    } else if duration >= 2 * DAY {
        DAY
    } else {
        HOUR
    }
}

/// The number of copies of each shard: the replication factor, limited to the number of nodes.
#[must_use]
pub fn replicas(replication: u32, nodes: usize) -> usize {
    (replication.max(1) as usize).min(nodes)
}

/// The number of shards in a new group. It is the smallest number that gives every node the same
/// number of copies, and at least one copy.
#[must_use]
pub fn shard_count(replicas: usize, nodes: usize) -> usize {
    if replicas == 0 {
        return 0;
    }
    (1..=nodes)
        .find(|n| n * replicas >= nodes && (n * replicas).is_multiple_of(nodes))
        .unwrap_or(nodes)
}

/// Chooses the owners of each shard of a new group. `nodes` are the active members with their
/// zones, in order of id. `offset` is the log index, which makes successive groups start their
/// round-robin at different nodes. Spreading a shard over zones takes priority over balance.
#[must_use]
pub fn owners(nodes: &[(NodeId, Option<&str>)], replication: u32, offset: u64) -> Vec<Vec<NodeId>> {
    let count = nodes.len();
    if count == 0 {
        return Vec::new();
    }
    let replicas = replicas(replication, count);
    let first = usize::try_from(offset % count as u64).unwrap_or(0);
    let mut load = vec![0usize; count];
    (0..shard_count(replicas, count))
        .map(|shard| {
            let start = first + shard * replicas;
            let mut chosen: Vec<usize> = Vec::with_capacity(replicas);
            while chosen.len() < replicas {
                let in_zone = |node: usize| {
                    chosen.iter().filter(|c| same_zone(nodes[**c].1, nodes[node].1)).count()
                };
                let best = (0..count)
                    .map(|step| (start + chosen.len() + step) % count)
                    .filter(|node| !chosen.contains(node))
                    .min_by_key(|node| (in_zone(*node), load[*node]));
                // `replicas <= count`, so there is always a node that was not chosen.
                let Some(node) = best else { break };
                load[node] += 1;
                chosen.push(node);
            }
            chosen.into_iter().map(|node| nodes[node].0).collect()
        })
        .collect()
}

/// Chooses the owners of each shard of a new group, as [`owners`] does, but avoids nearly full
/// disks. `roomy` lists the members with free disk space, and `full` lists the nearly full members.
///
/// If `roomy` has too few members for all copies, each of them owns every shard, and the remaining
/// copies go round-robin to the members in `full`. Among the full members, only those in zones that
/// have no member of `roomy` are used, provided that there are enough of them.
#[must_use]
pub fn owners_with_room(
    roomy: &[(NodeId, Option<&str>)],
    full: &[(NodeId, Option<&str>)],
    replication: u32,
    offset: u64,
) -> Vec<Vec<NodeId>> {
    let missing = replicas(replication, roomy.len() + full.len()).saturating_sub(roomy.len());
    if missing == 0 {
        return owners(roomy, replication, offset);
    }
    let mut apart = full.to_vec();
    apart.retain(|(_, zone)| !roomy.iter().any(|(_, taken)| same_zone(*zone, *taken)));
    let others = if apart.len() >= missing { &apart[..] } else { full };
    let shards = owners(others, u32::try_from(missing).unwrap_or(u32::MAX), offset).into_iter();
    shards.map(|rest| roomy.iter().map(|(node, _)| *node).chain(rest).collect()).collect()
}

/// Whether two nodes are in the same zone. A node without a zone is a failure domain of its own.
fn same_zone(a: Option<&str>, b: Option<&str>) -> bool {
    matches!((a, b), (Some(a), Some(b)) if a == b)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_shard_gets_all_of_too_few_nodes_with_room() {
        let nodes = [(1, "a"), (2, "b"), (3, "c"), (4, "c"), (5, "a")];
        let nodes = nodes.map(|(id, zone)| (NodeId(id), Some(zone)));
        let placed = |roomy: usize, copies| -> Vec<Vec<u64>> {
            let shards = owners_with_room(&nodes[..roomy], &nodes[roomy..], copies, 0);
            shards.iter().map(|owners| owners.iter().map(|node| node.0).collect()).collect()
        };
        assert_eq!(placed(2, 1), [[1], [2]]);
        assert_eq!(placed(2, 3), [[1, 2, 3], [1, 2, 4]]);
        assert_eq!(placed(4, 9), [[1, 2, 3, 4, 5]]);
        assert_eq!(owners_with_room(&[], &nodes, 3, 7), owners(&nodes, 3, 7));
    }

    #[test]
    fn a_group_has_the_fewest_shards_that_load_all_nodes_equally() {
        for (copies, nodes, shards) in [(1, 4, 4), (2, 4, 2), (3, 3, 1), (3, 5, 5), (4, 6, 3)] {
            assert_eq!(shard_count(copies, nodes), shards, "{copies} copies on {nodes} nodes");
        }
    }

    /// Nodes of different versions apply the same log, so even an equally good choice is wrong.
    #[test]
    fn the_choice_of_owners_never_changes() {
        let nodes = [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c"), (6, "c")];
        let nodes = nodes.map(|(id, zone)| (NodeId(id), Some(zone)));
        let placed = |copies, offset| -> Vec<Vec<u64>> {
            let shards = owners(&nodes, copies, offset);
            shards.iter().map(|owners| owners.iter().map(|node| node.0).collect()).collect()
        };
        assert_eq!(placed(2, 1), [[2, 3], [4, 5], [6, 1]]);
        assert_eq!(placed(3, 1), [[2, 3, 5], [6, 1, 4]]);
        assert_eq!(placed(2, u64::MAX), [[4, 5], [6, 1], [2, 3]]);
    }

    proptest! {
        #[test]
        fn no_node_is_idle_and_all_carry_the_same(count in 1usize..12, replication in 0u32..6, offset: u64) {
            let nodes: Vec<_> = (1..=count as u64).map(|id| (NodeId(id), None)).collect();
            let shards = owners(&nodes, replication, offset);
            let mut load = vec![0; count + 1];
            for owners in &shards {
                let mut unique = owners.clone();
                unique.sort();
                unique.dedup();
                prop_assert_eq!(unique.len(), replicas(replication, count));
                for owner in owners {
                    load[owner.0 as usize] += 1;
                }
            }
            prop_assert!(load[1..].iter().all(|l| *l == load[1] && *l > 0));
        }

        #[test]
        fn replicas_are_spread_over_zones(zones in prop::collection::vec(0u8..4, 1..9), replication in 1u32..4, offset: u64) {
            let names: Vec<String> = zones.iter().map(|zone| format!("z{zone}")).collect();
            let nodes: Vec<_> =
                names.iter().enumerate().map(|(i, zone)| (NodeId(i as u64 + 1), Some(zone.as_str()))).collect();
            let mut all = zones.clone();
            all.sort_unstable();
            all.dedup();
            for owners in owners(&nodes, replication, offset) {
                let mut used: Vec<u8> = owners.iter().map(|owner| zones[owner.0 as usize - 1]).collect();
                used.sort_unstable();
                used.dedup();
                prop_assert_eq!(used.len(), owners.len().min(all.len()));
            }
        }

        #[test]
        fn bounds_contain_their_time(time in i64::MIN + 1..i64::MAX, duration in 1u64..u64::MAX) {
            let (start, end) = group_bounds(time, duration);
            prop_assert!(start <= time && time < end);
            prop_assert_eq!(group_bounds(start.max(i64::MIN + 1), duration).1, end);
        }
    }
}
