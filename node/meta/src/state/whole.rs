//! Records in the cluster map which shards are not *whole*, that is, not known to be fully
//! replicated. A shard stops being whole when an owner leaves or loses its data. It is whole again
//! once enough owners have compared their copies and agree.
//!
//! Invariants: a shard's record of owners that lack data or have left is cleared only after enough
//! trusted owners have agreed. Enough means that each write that was acknowledged at quorum must be
//! on at least one of them. An agreement from an earlier epoch proves nothing in the current one.
//! Deleted shards have no record. The model check in `tests/moves/model.rs` shows that each rule is
//! needed, by leaving it out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_protocol::{
    change::Outcome,
    code::Code,
    consistency::Level,
    id::{Epoch, NodeId, PolicyId, ShardId},
    map::{ClusterMap, Group, NotWhole, Policy, Shard, ShardPlace},
    text::counted,
};

use super::{ChangeRefusal, moves, refuse};

/// Names a shard in messages, with its database and policy.
pub(super) fn name(place: &ShardPlace<'_>) -> String {
    format!("{}.{} shard {}", place.database.name, place.policy.name, place.shard.id)
}

/// Applies `change` to each live shard that `wanted` accepts, and begins a new epoch of that shard.
/// Returns the ids of the changed shards.
pub(super) fn renew(
    map: &mut ClusterMap,
    wanted: impl Fn(&Shard) -> bool,
    change: impl Fn(&mut Shard),
) -> Vec<ShardId> {
    let has_some = |group: &Group| group.shards.iter().any(&wanted);
    let any_wanted = |policy: &&Policy| policy.groups.iter().any(|group| has_some(group));
    let touched: Vec<PolicyId> =
        map.policies().filter(any_wanted).map(|policy| policy.id).collect();
    let mut renewed = Vec::new();
    for policy in touched {
        let Some(policy) = map.policy_mut(policy) else { continue };
        for group in policy.groups.iter_mut().filter(|group| has_some(group)) {
            for shard in &mut Arc::make_mut(group).shards {
                if wanted(shard) {
                    change(shard);
                    begin_epoch(shard);
                    renewed.push(shard.id);
                }
            }
        }
    }
    renewed
}

/// Gives a shard a new epoch, because its owners have changed or one of them has lost data.
pub(super) const fn begin_epoch(shard: &mut Shard) {
    // The new epoch only has to differ from the old one, so the number may wrap around.
    shard.epoch = Epoch(shard.epoch.0.wrapping_add(1));
}

/// Applies `change` to the record of why a shard is not fully replicated, and creates the record if
/// needed. The record is removed if it then has no owner that lacks data or has left.
pub(super) fn note(map: &mut ClusterMap, shard: ShardId, change: impl FnOnce(&mut NotWhole)) {
    let at = map.not_whole.partition_point(|known| known.shard < shard);
    if map.not_whole.get(at).is_none_or(|known| known.shard != shard) {
        map.not_whole.insert(at, Arc::new(NotWhole { shard, ..NotWhole::default() }));
    }
    let Some(known) = map.not_whole.get_mut(at) else { return };
    let known = Arc::make_mut(known);
    change(known);
    if known.lacking.is_empty() && known.gone == 0 {
        map.not_whole.remove(at);
    }
}

/// Records that `node` is no longer an owner of the shard.
pub(super) fn note_gone(map: &mut ClusterMap, shard: ShardId, node: NodeId) {
    note(map, shard, |known| {
        known.lacking.retain(|lacking| *lacking != node);
        known.gone = known.gone.saturating_add(1);
    });
}

/// Removes the records of deleted shards from `map.not_whole`.
pub(super) fn forget_gone(map: &mut ClusterMap) {
    if map.not_whole.is_empty() {
        return;
    }
    let listed = |shard: &ShardId| map.not_whole_of(*shard).is_some();
    let live: BTreeSet<ShardId> = map.shards().map(|place| place.shard.id).filter(listed).collect();
    if live.len() < map.not_whole.len() {
        map.not_whole.retain(|known| live.contains(&known.shard));
    }
}

/// Applies a report that the owners in `agreed` have compared these shards, in the given epochs,
/// and agree. With `confirmed`, an operator accepts the loss of data that only lost disks had, so
/// any majority of the owners is enough.
pub(super) fn whole(
    map: &mut ClusterMap,
    at_ns: u64,
    shards: &[(ShardId, Epoch)],
    agreed: &[NodeId],
    confirmed: bool,
) -> Result<Outcome, ChangeRefusal> {
    let asked: BTreeMap<ShardId, Epoch> = shards.iter().copied().collect();
    let mut enough = Vec::new();
    let mut refusals = Vec::new();
    for place in map.shards() {
        // A repeated request may name shards that are fully replicated by now, or deleted. They are
        // skipped without an error.
        let Some(epoch) = asked.get(&place.shard.id) else { continue };
        if map.not_whole_of(place.shard.id).is_none() && map.releasing(place.shard.id).is_none() {
            continue;
        }
        match refusal(map, &place, *epoch, agreed, confirmed) {
            None => enough.push(place.shard.id),
            Some(refusal) => refusals.push(refusal),
        }
    }

    for shard in &enough {
        note(map, *shard, |known| {
            known.lacking.retain(|node| !agreed.contains(node));
            known.gone = 0;
        });
    }
    moves::advance(map, at_ns, &enough, agreed);

    let more = refusals.len().saturating_sub(1);
    let Some(ChangeRefusal { code, mut detail }) = refusals.into_iter().next() else {
        return Ok(Outcome::Done);
    };
    if more > 0 {
        detail = format!("{detail}; the same holds for {}", counted(more, "other shard"));
    }
    if enough.is_empty() {
        return Err(refuse(code, detail));
    }
    Ok(Outcome::Partly { code, detail })
}

/// Says why the agreement of the owners in `agreed` is not enough to mark the shard as fully
/// replicated. Returns `None` if it is enough.
fn refusal(
    map: &ClusterMap,
    place: &ShardPlace<'_>,
    epoch: Epoch,
    agreed: &[NodeId],
    confirmed: bool,
) -> Option<ChangeRefusal> {
    let shard = place.shard;
    let name = name(place);
    if shard.epoch != epoch {
        let detail = format!(
            "{name} is not marked as in sync, because its replicas changed during the comparison \
             (from epoch {epoch} to {}); help: compare them again",
            shard.epoch
        );
        return Some(refuse(Code::StaleEpoch, detail));
    }

    let trusted = map.trusted(shard).filter(|owner| agreed.contains(owner)).count();
    let needed = map.may_lack(shard) + 1;
    if map.is_enough(shard, agreed) {
        return None;
    }

    let present = shard.owners.iter().filter(|owner| agreed.contains(owner)).count();
    let majority = Level::Quorum.required(shard.owners.len());
    if confirmed && present >= majority {
        return None;
    }

    let detail = if confirmed {
        format!(
            "{name} is not marked as in sync: {present} replicas agree, and {majority} must; \
             help: start the other nodes"
        )
    } else {
        format!(
            "{name} is not marked as in sync: {trusted} complete replicas agree, and {needed} \
             must; help: start the other nodes, or accept the loss"
        )
    };
    Some(refuse(Code::Invalid, detail))
}
