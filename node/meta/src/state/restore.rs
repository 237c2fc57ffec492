//! Builds a database from a backup under a temporary name, and gives it its final name at the end.
//!
//! Invariants: no step changes a database that is not being restored, and a step that is repeated
//! changes nothing. The name of the database is reserved from the first step on. Its policies keep
//! points for ever until the last step. [`access`] has the rules for tokens and grants.

mod access;

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    change::{NewField, Outcome, PolicyChange, PolicySpec},
    code::Code,
    id::{DatabaseId, FieldId, PolicyId, ShardId},
    map::{ClusterMap, Database, Field, NextIds, Shard, ShardPlace},
    restore::{RestoreStep, RestoredGroup, Unfinished, is_loaded, is_new, is_restoring},
    shell,
};

use super::{
    ChangeRefusal, check_database_name, deletions, fields, groups, nodes, policies, refuse,
    take_id, whole, wishes,
};

/// A restore leaves at least half of all field ids to the cluster.
pub(super) const MAX_NEXT_FIELD: u32 = u32::MAX / 2;

/// Applies one step of a restore. `index` and `at_ns` are the log index and the time of its
/// command.
pub(super) fn apply(
    map: &mut ClusterMap,
    index: u64,
    at_ns: u64,
    step: &RestoreStep,
) -> Result<Outcome, ChangeRefusal> {
    // The step works on a copy, so that a refusal half-way changes nothing.
    let mut next = map.clone();
    let outcome = apply_step(&mut next, index, at_ns, step)?;
    *map = next;
    Ok(outcome)
}

/// Applies one step. After a refusal, the map may be half changed.
fn apply_step(
    map: &mut ClusterMap,
    index: u64,
    at_ns: u64,
    step: &RestoreStep,
) -> Result<Outcome, ChangeRefusal> {
    match step {
        RestoreStep::Begin { name, origin, policies, default_policy, next_field } => {
            let restore = Unfinished { name, origin: *origin };
            return begin(map, restore, policies, default_policy, *next_field);
        }
        RestoreStep::Fields { database, fields } => add_fields(map, *database, fields)?,
        RestoreStep::Groups { database, groups } => {
            groups.iter().try_for_each(|group| add_group(map, *database, group))?;
        }
        RestoreStep::Deletions { database, deletions } => {
            deletions::restore(
                map,
                index,
                at_ns,
                *database,
                deletions,
                deletions::DeletionRules::First,
            )?;
        }
        RestoreStep::Loaded { shards } => mark_loaded(map, shards),
        RestoreStep::Finish { databases, durations, grants, tokens } => {
            let was_new = is_new(map);
            let finished = finish(map, databases, durations)?;
            if !finished.is_empty() {
                access::restore_grants(map, grants, &finished, was_new)?;
                access::restore_tokens(map, tokens, &finished, was_new)?;
            }
        }
    }
    Ok(Outcome::Done)
}

/// Refuses a name that an unfinished restore has reserved.
pub(super) fn check_unreserved(map: &ClusterMap, name: &str) -> Result<(), ChangeRefusal> {
    let similar = map.databases.iter().filter(|database| database.name.starts_with(name));
    let mut restores = similar.filter_map(|database| Unfinished::of(database));
    let Some(restore) = restores.find(|restore| restore.name == name) else { return Ok(()) };
    let detail = format!(
        "database {name} is being restored; help: finish that restore, or give it up with 'quorate \
         db drop {}'",
        shell::operand(&restore.working_name())
    );
    Err(refuse(Code::AlreadyExists, detail))
}

/// Creates the database under its temporary name, with its policies and without groups.
fn begin(
    map: &mut ClusterMap,
    restore: Unfinished<'_>,
    specs: &[PolicySpec],
    default: &str,
    next_field: FieldId,
) -> Result<Outcome, ChangeRefusal> {
    let name = restore.name;
    let working = restore.working_name();
    check_database_name(map, "database", name)?;
    if let Some(database) = map.database_named(&working) {
        return Ok(Outcome::Database(database.id));
    }

    if map.database_named(name).is_some() {
        let detail = format!(
            "database {name} exists, and a restore overwrites nothing; help: restore under another \
             name, or drop it first"
        );
        return Err(refuse(Code::AlreadyExists, detail));
    }
    check_unreserved(map, name)?;
    if next_field.0 > MAX_NEXT_FIELD {
        return Err(refuse(Code::LimitExceeded, "the field ids of the backup are too high"));
    }

    // From now on the leader gives shards the copies that they lack. Restored shards need that,
    // because each is uploaded to only one owner.
    wishes::keep_copies(map);
    map.next.field = map.next.field.max(next_field.0);
    let id = DatabaseId(take_id!(map.next.database)?);
    map.databases.push(Arc::new(Database {
        id,
        name: working.clone(),
        default_policy: PolicyId(0),
        policies: Vec::new(),
        measurements: Vec::new(),
    }));

    for spec in specs {
        let spec = PolicySpec { duration: 0, ..policies::normal(map, spec)? };
        policies::create(map, &working, &spec, false)?;
    }
    policies::set_default(map, &working, default)?;
    Ok(Outcome::Database(id))
}

/// The database with this id, if it is being restored.
fn restoring(map: &mut ClusterMap, id: DatabaseId) -> Result<&mut Database, ChangeRefusal> {
    map.database_mut(id).filter(|database| Unfinished::of(database).is_some()).ok_or_else(ended)
}

pub(super) fn ended() -> ChangeRefusal {
    refuse(Code::DatabaseNotFound, "the restore is no longer running, or its database was dropped")
}

/// Registers fields under the ids that they have in the backup, because the backup's rows use those
/// ids.
fn add_fields(
    map: &mut ClusterMap,
    database: DatabaseId,
    wanted: &[(Bytes, Field)],
) -> Result<(), ChangeRefusal> {
    let next = map.next;
    let mut allowance = fields::NameAllowance::for_stored(map);
    let database = restoring(map, database)?;
    let known = database.measurements.iter().flat_map(|measurement| &measurement.fields);

    // The wanted ids that the database does not use yet.
    let mut free: BTreeSet<FieldId> = wanted.iter().map(|(_, field)| field.id).collect();
    known.for_each(|field| _ = free.remove(&field.id));

    for (measurement, field) in wanted {
        if field.id.0 < next.field && free.remove(&field.id) {
            let measurement = measurement.clone();
            let kind = field.kind;
            let new = NewField { measurement, field: field.name.clone(), kind };

            // A temporary counter makes `register_one` assign exactly this id.
            fields::register_one(
                database,
                &mut NextIds { field: field.id.0, ..next },
                &new,
                &mut allowance,
            )?;
        }

        if database.field(measurement, &field.name) != Some(field) {
            let name = field.name.escape_ascii();
            let measurement = measurement.escape_ascii();
            let detail =
                format!("field '{name}' of '{measurement}' cannot have the id {}", field.id);
            return Err(refuse(Code::Invalid, detail));
        }
    }
    Ok(())
}

/// Creates a restored group with one owner for each shard. If the group exists, its shards that are
/// not loaded or were lost get the new owners.
fn add_group(
    map: &mut ClusterMap,
    database: DatabaseId,
    wanted: &RestoredGroup,
) -> Result<(), ChangeRefusal> {
    let RestoredGroup { policy, start, end, ref owners } = *wanted;
    let mut ids = map.next;

    // A shard whose only owner has lost its disk starts again as not loaded.
    let lost = lost_shards(map, wanted);
    for shard in &lost {
        whole::note(map, *shard, |known| known.lacking.clear());
    }

    let outsider = owners.iter().find(|id| !map.node(**id).is_some_and(|node| node.is_member()));
    if let Some(outsider) = outsider {
        return Err(nodes::not_found(*outsider));
    }

    let known = restoring(map, database)?.policy_mut(policy).ok_or_else(policies::no_policy)?;
    let at = known.groups.partition_point(|group| group.end <= start);
    match known.groups.get_mut(at).filter(|group| group.start < end) {
        Some(existing)
            if (existing.start, existing.end, existing.shards.len())
                == (start, end, owners.len()) =>
        {
            // The rows of a shard that is not loaded can be sent to any member, so no lost node
            // stops a restore.
            for (shard, owner) in Arc::make_mut(existing).shards.iter_mut().zip(owners) {
                if !is_loaded(shard) || lost.contains(&shard.id) {
                    shard.owners = vec![*owner];
                    shard.epoch = groups::FIRST_EPOCH;
                }
            }
            Ok(())
        }
        None if start < end && !owners.is_empty() => {
            let placed: Vec<_> = owners.iter().map(|owner| vec![*owner]).collect();
            known.groups.insert(at, Arc::new(groups::group(&mut ids, start, end, &placed)?));
            map.next = ids;
            Ok(())
        }
        _ => {
            let detail =
                format!("the shard group from {start} to {end} is empty or overlaps another one");
            Err(refuse(Code::Invalid, detail))
        }
    }
}

/// The shards of a group whose only owner has lost its disk.
fn lost_shards(map: &ClusterMap, wanted: &RestoredGroup) -> Vec<ShardId> {
    let policy = map.policies().find(|policy| policy.id == wanted.policy);
    let group = policy.and_then(|policy| policy.group_at(wanted.start));
    let is_lost =
        |shard: &&Shard| matches!(shard.owners[..], [only] if map.is_lacking(shard.id, only));
    group
        .into_iter()
        .flat_map(|group| &group.shards)
        .filter(is_lost)
        .map(|shard| shard.id)
        .collect()
}

/// Marks shards as loaded, by ending their first epoch. The leader moves a shard of a restore only
/// after that.
fn mark_loaded(map: &mut ClusterMap, shards: &[ShardId]) {
    let asked: BTreeSet<ShardId> = shards.iter().copied().collect();
    let is_due = |place: &ShardPlace<'_>| {
        asked.contains(&place.shard.id)
            && !is_loaded(place.shard)
            && Unfinished::of(place.database).is_some()
    };
    let due: BTreeSet<ShardId> = map.shards().filter(is_due).map(|place| place.shard.id).collect();
    whole::renew(map, |shard| due.contains(&shard.id), |_| {});
}

/// Gives the databases that are still being restored their final names and retentions, and returns
/// their ids. It refuses unless all of their shards are loaded.
fn finish(
    map: &mut ClusterMap,
    databases: &[DatabaseId],
    durations: &[(PolicyId, u64)],
) -> Result<BTreeSet<DatabaseId>, ChangeRefusal> {
    if databases.iter().any(|id| map.database(*id).is_none()) {
        return Err(ended());
    }
    let due: BTreeSet<_> = databases.iter().copied().filter(|id| is_restoring(map, *id)).collect();
    let has_rows = |shard: &Shard| is_loaded(shard) && map.trusted(shard).next().is_some();
    if let Some(place) =
        map.shards().find(|place| due.contains(&place.database.id) && !has_rows(place.shard))
    {
        return Err(refuse(Code::Invalid, format!("{} is not restored yet", whole::name(&place))));
    }

    for id in &due {
        let database = restoring(map, *id)?;
        let name = Unfinished::of(database).ok_or_else(ended)?.name.to_owned();
        database.name.clone_from(&name);
        let of_it = |(id, duration): &(PolicyId, u64)| {
            Some((database.policy(*id)?.name.clone(), *duration))
        };
        for (policy, duration) in durations.iter().filter_map(of_it).collect::<Vec<_>>() {
            let change = PolicyChange { duration: Some(duration), ..PolicyChange::default() };
            policies::alter(map, &name, &policy, &change)?;
        }
    }
    Ok(due)
}
