//! Records which policies let their small groups grow, and creates such *grown* groups. A grown
//! group covers several weeks instead of one, so that little data needs few shards.
//!
//! Invariants: a policy gets its record only by a command of minor 7, so replaying an old log gives
//! the same result as before. The record stays when an operator chooses a duration.

use quorate_protocol::{
    change::Outcome,
    definition::{Definition, DefinitionKey},
    growth::GrownGroup,
    id::PolicyId,
    map::ClusterMap,
};

use super::{ChangeRefusal, groups, policies};

/// Records whether the groups of a policy shall grow.
pub(super) fn record(
    map: &mut ClusterMap,
    policy: PolicyId,
    is_wanted: bool,
) -> Result<Outcome, ChangeRefusal> {
    let database = map.databases.iter().find(|database| database.policy(policy).is_some());
    let database = database.ok_or_else(policies::no_policy)?.id;
    map.define(Definition::Growth { database, policy, is_wanted });
    Ok(Outcome::Done)
}

/// Stops the growth of a policy's groups, because an operator has chosen their duration.
pub(super) fn end(map: &mut ClusterMap, policy: PolicyId) -> Result<Outcome, ChangeRefusal> {
    match map.definition(&DefinitionKey::Growth(policy)) {
        Some(_) => record(map, policy, false),
        None => Ok(Outcome::Done),
    }
}

/// Applies `creation`, which creates a database or a policy. If that makes a new policy, its groups
/// may grow.
pub(super) fn create(
    map: &mut ClusterMap,
    creation: impl FnOnce(&mut ClusterMap) -> Result<Outcome, ChangeRefusal>,
) -> Result<Outcome, ChangeRefusal> {
    let id = map.next.policy;
    let outcome = creation(map)?;
    if map.next.policy > id {
        record(map, PolicyId(id), true)?;
    }
    Ok(outcome)
}

/// Creates grown groups. Their bounds follow the current policy, which may have changed since they
/// were planned.
pub(super) fn create_groups(
    map: &mut ClusterMap,
    index: u64,
    policy: PolicyId,
    wanted: &[GrownGroup],
) -> Result<Outcome, ChangeRefusal> {
    let Some(known) = map.growing_policy(policy) else { return Ok(Outcome::Done) };
    let wanted: Vec<_> = wanted.iter().map(|group| (group.time, group.bounds(known))).collect();
    groups::create_within(map, index, policy, &wanted)
}
