//! Creates, alters and drops the retention policies of a database.
//!
//! Invariant: changing a policy never touches an existing group, whose bounds, shards and owners
//! stay. Only groups that are created afterwards follow the new settings. So points that are in
//! flight during the change still reach the right shard. A database always has its default policy.

use std::sync::Arc;

use quorate_protocol::{
    change::{Outcome, PolicyChange, PolicySpec},
    code::Code,
    id::PolicyId,
    map::{ClusterMap, Database, Policy},
    placement,
};

use super::{ChangeRefusal, check_database_name, growth, refuse, schemas, take_id, wishes};

/// Name of a policy whose spec has none.
const DEFAULT_POLICY: &str = "default";

/// Copies of a policy whose spec names no number.
const DEFAULT_REPLICATION: u32 = 3;

/// Policies that one database may have.
pub(super) const MAX_POLICIES: usize = 100;

/// Shortest duration of a policy and of a group, in ns: one minute. Shorter groups would be more
/// metadata than data.
const MIN_DURATION: u64 = 60_000_000_000;

/// Longest duration of a policy and of a group, in ns, so that times minus durations fit.
const MAX_DURATION: u64 = i64::MAX as u64;

pub(super) fn create(
    map: &mut ClusterMap,
    database: &str,
    spec: &PolicySpec,
    default: bool,
) -> Result<Outcome, ChangeRefusal> {
    let spec = normal(map, spec)?;
    let mut ids = map.next;
    let database = find(map, database)?;

    let known = database.policies.iter().find(|policy| policy.name == spec.name);
    let is_new = known.is_none();
    let id = match known {
        Some(known) if is_as_specified(known, &spec) => known.id,
        Some(known) => {
            return Err(refuse(
                Code::AlreadyExists,
                format!("policy {} exists with other settings; help: alter it", known.name),
            ));
        }
        None if database.policies.len() >= MAX_POLICIES => {
            let detail = format!("a database may have {MAX_POLICIES} policies");
            return Err(refuse(Code::LimitExceeded, detail));
        }
        None => {
            let id = PolicyId(take_id!(ids.policy)?);
            database.policies.push(Arc::new(new(id, spec)));
            id
        }
    };

    if default {
        database.default_policy = id;
    }
    let database = database.id;
    map.next = ids;
    if is_new {
        schemas::add_policy(map, database, id);
    }
    Ok(Outcome::Done)
}

/// Changes the settings that `change` gives, and keeps the others. If the groups would be longer
/// than a new retention, they get the default duration for that retention.
pub(super) fn alter(
    map: &mut ClusterMap,
    database: &str,
    name: &str,
    change: &PolicyChange,
) -> Result<Outcome, ChangeRefusal> {
    let policy = policy(find(map, database)?, name)?.without_groups();
    let id = policy.id;
    let replication = policy.replication;

    let duration = change.duration.unwrap_or(policy.duration);
    let fits = duration == 0 || policy.group_duration <= duration;

    // A group duration of 0 makes `normal` choose the default.
    let kept = if fits { policy.group_duration } else { 0 };
    let spec = normal(
        map,
        &PolicySpec {
            name: policy.name.clone(),
            duration,
            group_duration: change.group_duration.unwrap_or(kept),
            replication: change.replication.unwrap_or(policy.replication),
        },
    )?;

    // Existing groups keep their number of copies.
    if spec.replication != replication {
        wishes::pin_copies(map, id);
    }
    let policy = map.policy_mut(id).ok_or_else(no_policy)?;
    policy.duration = spec.duration;
    policy.group_duration = spec.group_duration;
    policy.replication = spec.replication;

    if change.group_duration.is_some_and(|chosen| chosen > 0) {
        return growth::end(map, id);
    }
    Ok(Outcome::Done)
}

pub(super) fn drop(
    map: &mut ClusterMap,
    database: &str,
    name: &str,
) -> Result<Outcome, ChangeRefusal> {
    let database = find(map, database)?;
    let id = policy(database, name)?.id;
    if id == database.default_policy {
        let detail = format!("{name} is the default policy; help: make another the default first");
        return Err(refuse(Code::Invalid, detail));
    }
    database.policies.retain(|policy| policy.id != id);
    Ok(Outcome::Done)
}

pub(super) fn set_default(
    map: &mut ClusterMap,
    database: &str,
    name: &str,
) -> Result<Outcome, ChangeRefusal> {
    let database = find(map, database)?;
    database.default_policy = policy(database, name)?.id;
    Ok(Outcome::Done)
}

/// A policy without groups.
pub(super) fn new(id: PolicyId, spec: PolicySpec) -> Policy {
    Policy {
        id,
        name: spec.name,
        duration: spec.duration,
        group_duration: spec.group_duration,
        replication: spec.replication,
        groups: Vec::new(),
        deleted: Vec::new(),
    }
}

/// The spec with defaults filled in, if it is valid.
pub(super) fn normal(map: &ClusterMap, spec: &PolicySpec) -> Result<PolicySpec, ChangeRefusal> {
    let name = if spec.name.is_empty() { DEFAULT_POLICY } else { &spec.name };
    check_database_name(map, "policy", name)?;
    let valid = MIN_DURATION..=MAX_DURATION;
    if spec.duration != 0 && !valid.contains(&spec.duration) {
        return Err(refuse(
            Code::Invalid,
            "retention must be at least a minute and at most 292 years, or 0 for ever",
        ));
    }

    let group_duration = match spec.group_duration {
        0 => placement::default_group_duration(spec.duration),
        given if !valid.contains(&given) => {
            return Err(refuse(
                Code::Invalid,
                "shard group duration must be at least a minute and at most 292 years",
            ));
        }
        given if spec.duration != 0 && given > spec.duration => {
            return Err(refuse(
                Code::Invalid,
                "shard group duration must not be longer than the retention",
            ));
        }
        given => given,
    };

    Ok(PolicySpec {
        name: name.to_owned(),
        duration: spec.duration,
        group_duration,
        replication: match spec.replication {
            0 => DEFAULT_REPLICATION,
            given => given,
        },
    })
}

pub(super) fn is_as_specified(policy: &Policy, spec: &PolicySpec) -> bool {
    policy.name == spec.name
        && policy.duration == spec.duration
        && policy.group_duration == spec.group_duration
        && policy.replication == spec.replication
}

pub(super) fn find<'a>(
    map: &'a mut ClusterMap,
    name: &str,
) -> Result<&'a mut Database, ChangeRefusal> {
    let id = map.database_named(name).map(|database| database.id);
    id.and_then(|id| map.database_mut(id))
        .ok_or_else(|| refuse(Code::DatabaseNotFound, "no database has this name"))
}

pub(super) fn policy<'a>(database: &'a Database, name: &str) -> Result<&'a Policy, ChangeRefusal> {
    database.policy_named(Some(name)).ok_or_else(no_policy)
}

pub(super) fn no_policy() -> ChangeRefusal {
    refuse(Code::PolicyNotFound, "no policy of this database has this name")
}
