//! Plans the moves that give each shard its number of copies, on nodes that are not being drained.
//!
//! Invariants: a drain never lowers the number of a shard's copies below the number that its group
//! requires, and never chooses a worse zone for lack of free space. A missing copy goes to any node
//! with free space, because a copy in the wrong zone is better than none.

use std::{cmp::Reverse, collections::BTreeMap};

use quorate_protocol::{
    id::ShardId,
    map::{ClusterMap, MoveReason},
};

use super::{PlacementObstacle, is_uploading, layout::PlannedLayout, wanted};

/// Plans the moves, and returns the shards that each obstacle blocks.
pub(super) fn plan(
    map: &ClusterMap,
    layout: &mut PlannedLayout<'_>,
) -> BTreeMap<PlacementObstacle, Vec<ShardId>> {
    // Each entry has the position of a shard whose owners must change, and its wanted number of
    // copies.
    let mut due: Vec<(usize, usize)> = Vec::new();
    let mut obstacles: BTreeMap<PlacementObstacle, Vec<ShardId>> = BTreeMap::new();
    for (at, planned) in layout.shards.iter().enumerate() {
        let drained =
            planned.owners.iter().map(|owner| &layout.hosts[*owner]).find(|host| host.is_draining);
        if let Some(host) = drained.filter(|_| is_uploading(&planned.place)) {
            let obstacle = PlacementObstacle::Uploading(host.node.id);
            obstacles.entry(obstacle).or_default().push(planned.place.shard.id);
        }
        let is_drained = drained.is_some();
        let wanted = wanted(map, &planned.place);
        due.extend(
            wanted
                .filter(|copies| is_drained || *copies != planned.owners.len())
                .map(|copies| (at, copies)),
        );
    }

    // Shards with the fewest copies are at the greatest risk, and the newest shards are written and
    // read most.
    due.sort_by_key(|(at, _)| {
        let planned = &layout.shards[*at];
        (planned.owners.len(), Reverse(planned.place.group.start))
    });

    for step in [add_missing, drain, trim] {
        for &(planned, wanted) in &due {
            if let Err(obstacle) = step(layout, planned, wanted) {
                obstacles.entry(obstacle).or_default().push(layout.shards[planned].place.shard.id);
            }
        }
    }
    obstacles
}

/// Adds copies, as far as there are nodes for them.
fn add_missing(
    layout: &mut PlannedLayout<'_>,
    planned: usize,
    wanted: usize,
) -> Result<(), PlacementObstacle> {
    while layout.shards[planned].owners.len() < wanted
        && layout.candidates(planned).next().is_some()
    {
        let in_group = layout.in_group(planned);
        let rank = |to: &usize| {
            let host = &layout.hosts[*to];
            (host.is_silent, layout.in_zone(planned, *to, None), in_group[*to], host.bytes)
        };
        let with_space = layout.candidates(planned).filter(|to| layout.has_room(*to, planned));
        let copies = layout.shards[planned].owners.len();
        let to = with_space.min_by_key(rank).ok_or(PlacementObstacle::NoRoomForCopy { copies })?;
        layout.plan(planned, None, Some(to), MoveReason::LostCopy);
    }
    Ok(())
}

/// Replaces the owners that are being drained.
fn drain(
    layout: &mut PlannedLayout<'_>,
    planned: usize,
    wanted: usize,
) -> Result<(), PlacementObstacle> {
    let drained = |layout: &PlannedLayout<'_>| {
        layout.shards[planned].owners.iter().copied().find(|owner| layout.hosts[*owner].is_draining)
    };
    while let Some(from) = drained(layout) {
        let is_needed = layout.shards[planned].owners.len() <= wanted;
        let to = is_needed.then(|| successor(layout, planned, from)).transpose()?;
        layout.plan(planned, Some(from), to, MoveReason::Drain);
    }
    Ok(())
}

/// The node that takes the place of a drained owner.
fn successor(
    layout: &PlannedLayout<'_>,
    planned: usize,
    from: usize,
) -> Result<usize, PlacementObstacle> {
    let node = layout.hosts[from].node.id;
    let in_zone = |host: usize| layout.in_zone(planned, host, Some(from));
    let best = layout
        .candidates(planned)
        .map(in_zone)
        .min()
        .ok_or(PlacementObstacle::TooFewNodes(node))?;
    // The zone may be as crowded as the drained owner's, or as the best candidate's if that is
    // worse.
    let worst = best.max(in_zone(from));
    let in_group = layout.in_group(planned);
    let rank = |to: &usize| {
        let host = &layout.hosts[*to];
        (in_zone(*to), host.is_silent, in_group[*to], host.bytes)
    };
    let fit = layout.candidates(planned).filter(|to| in_zone(*to) <= worst);
    let with_space = fit.filter(|to| layout.has_room(*to, planned));
    with_space.min_by_key(rank).ok_or(PlacementObstacle::NoRoomForDrain(node))
}

/// Removes the copies that an operator no longer wants: first in crowded zones, then on the fullest
/// nodes.
#[allow(clippy::unnecessary_wraps, reason = "all steps have one type")]
fn trim(
    layout: &mut PlannedLayout<'_>,
    planned: usize,
    wanted: usize,
) -> Result<(), PlacementObstacle> {
    for _ in wanted..layout.shards[planned].owners.len() {
        let rank = |from: &usize| (layout.in_zone(planned, *from, None), layout.hosts[*from].bytes);
        let from = layout.shards[planned].owners.iter().copied().max_by_key(rank);
        layout.plan(planned, from, None, MoveReason::Surplus);
    }
    Ok(())
}
