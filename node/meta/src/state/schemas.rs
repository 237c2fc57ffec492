//! Gives each policy its own list of fields, a [`quorate_protocol::map::PolicySchema`]. Before
//! that, the policies of a database share one list. An *inventory* is the search in which all
//! members report the fields that a policy had stored until then. A field id is *retired* once the
//! field was dropped.
//!
//! Invariants: policies share the id of a name and type, but no policy lists an id that is retired
//! in it. An inventory ends only when every member has searched under the present owners of all
//! shards, so a policy lists every field that an owner or a hint can hold.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    change::{NewField, Outcome},
    code::Code,
    id::{DatabaseId, FieldId, GroupId, MetaIndex, NodeId, PolicyId},
    map::{ClusterMap, Database, Field, FieldInventory, Measurement, PolicySchema, add_fields},
    restore::is_restoring,
};

use super::{ChangeRefusal, fields, policies, refuse, take_id};

fn database(map: &ClusterMap, id: DatabaseId) -> Result<&Database, ChangeRefusal> {
    map.database(id).ok_or_else(|| refuse(Code::DatabaseNotFound, "no such database"))
}

/// Adds a policy's list, unless the policy has one.
fn insert(map: &mut ClusterMap, schema: PolicySchema) {
    if let Err(at) = map.schemas.binary_search_by_key(&schema.policy, |known| known.policy) {
        map.schemas.insert(at, Arc::new(schema));
    }
}

/// Gives each policy of a database its own list. An only policy gets a copy of the database's list.
/// Of several policies, each that has groups begins an inventory.
pub(super) fn separate(
    map: &mut ClusterMap,
    index: u64,
    at_ns: u64,
    id: DatabaseId,
) -> Result<Outcome, ChangeRefusal> {
    let database = database(map, id)?.clone();
    for policy in &database.policies {
        let mut schema =
            PolicySchema { database: id, policy: policy.id, ..PolicySchema::default() };
        if database.policies.len() == 1 {
            schema.measurements.clone_from(&database.measurements);
        } else if !policy.groups.is_empty() {
            let index = MetaIndex(index);
            let next_group = GroupId(map.next.group);
            schema.inventory =
                Some(FieldInventory { index, at_ns, next_group, ..FieldInventory::default() });
        }
        insert(map, schema);
    }
    Ok(Outcome::Done)
}

/// Gives a new policy an empty list, if other policies of its database have their own.
pub(super) fn add_policy(map: &mut ClusterMap, database: DatabaseId, policy: PolicyId) {
    if map.schemas.iter().any(|known| known.database == database) {
        insert(map, PolicySchema { database, policy, ..PolicySchema::default() });
    }
}

/// Forgets the lists of policies that are gone.
pub(super) fn forget_gone(map: &mut ClusterMap) {
    let live: BTreeSet<_> = map.policies().map(|policy| policy.id).collect();
    map.schemas.retain(|schema| live.contains(&schema.policy));
}

/// Registers fields in a policy's list, or only in the database's if the policy has none.
pub(super) fn register(
    map: &mut ClusterMap,
    id: DatabaseId,
    policy: PolicyId,
    wanted: &[NewField],
) -> Result<Outcome, ChangeRefusal> {
    database(map, id)?.policy(policy).ok_or_else(policies::no_policy)?;
    if map.policy_schema(policy).is_none() {
        return fields::register(map, id, wanted);
    }

    // During an inventory, the fields may belong to points that are stored already.
    let mut allowance = match map.complete_schema(policy) {
        Some(_) => fields::NameAllowance::for_new(map, id, wanted),
        None => fields::NameAllowance::for_stored(map),
    };
    Ok(fields::register_each(wanted, |new| register_one(map, id, policy, new, &mut allowance)))
}

fn register_one(
    map: &mut ClusterMap,
    id: DatabaseId,
    policy: PolicyId,
    new: &NewField,
    allowance: &mut fields::NameAllowance,
) -> Result<(), ChangeRefusal> {
    let database = database(map, id)?;
    let own = map.policy_schema(policy).ok_or_else(policies::no_policy)?;
    let measurement = own.schema().measurement(&new.measurement);
    if measurement.is_some_and(|measurement| measurement.field(&new.field).is_some()) {
        return Ok(());
    }
    allowance.take(database, new, &[measurement, database.measurement(&new.measurement)])?;

    // Find the fields of the same name in the database's other lists, whose id can be shared.
    let namesakes =
        map.schemas_of(database).filter_map(|schema| schema.field(&new.measurement, &new.field));
    let is_retired = |field| {
        map.deletions_of(id).is_some_and(|deletions| {
            deletions.retires(policy, &new.measurement, (field, &new.field[..]))
        })
    };
    let namesakes: Vec<_> = namesakes.filter(|field| !is_retired(field.id)).collect();

    // Until its inventory ends, the policy may already store values under the name's first id. So
    // it takes that id whatever the type.
    let is_bound = own.inventory.is_some();
    let field = match namesakes.iter().find(|namesake| is_bound || namesake.kind == new.kind) {
        Some(known) => Field::clone(known),
        None => Field {
            id: FieldId(take_id!(map.next.field)?),
            name: fields::owned(&new.field),
            kind: new.kind,
        },
    };
    add(map, id, policy, &fields::owned(&new.measurement), &field);
    Ok(())
}

/// Adds a field to a policy, and to its database if that lacks the name.
fn add(map: &mut ClusterMap, id: DatabaseId, policy: PolicyId, measurement: &Bytes, field: &Field) {
    let first = map
        .database(id)
        .and_then(|database| database.field(measurement, &field.name))
        .map(|field| field.id);
    if first.is_none()
        && let Some(database) = map.database_mut(id)
    {
        add_fields(&mut database.measurements, measurement, std::slice::from_ref(field));
    }
    if let Some(own) = map.policy_schema_mut(policy) {
        own.has_other_types |= first.is_some_and(|first| first != field.id);
        add_fields(&mut own.measurements, measurement, std::slice::from_ref(field));
    }
}

/// Refuses a drop in one policy while it is not known which fields each policy stores.
pub(super) fn check_separate(map: &ClusterMap, database: &Database) -> Result<(), ChangeRefusal> {
    let is_known = |policy| match map.policy_schema(policy) {
        Some(own) => own.inventory.is_none(),
        None => database.policies.len() == 1,
    };
    if database.policies.iter().all(|policy| is_known(policy.id)) {
        return Ok(());
    }
    let detail = "nothing was dropped, because the upgrade has not yet separated the fields of \
                  this database's policies; help: try again later, or see 'quorate status'";
    Err(refuse(Code::Invalid, detail))
}

/// Removes dropped fields from one policy of a database, or from all.
pub(super) fn drop_fields(
    map: &mut ClusterMap,
    id: DatabaseId,
    policy: Option<PolicyId>,
    dropped: &BTreeSet<FieldId>,
) {
    let Some(database) =
        map.databases.iter_mut().find(|database| database.id == id).map(Arc::make_mut)
    else {
        return;
    };
    let lists = map.schemas.iter_mut().filter(|schema| schema.database == id).map(Arc::make_mut);
    let (mut affected, mut spared): (Vec<_>, Vec<_>) =
        lists.partition(|schema| policy.is_none_or(|only| only == schema.policy));
    for own in affected.iter_mut() {
        remove(&mut own.measurements, dropped);
    }

    // The database keeps an id that a spared policy uses, and otherwise lists the name as such a
    // policy does.
    let kept = || spared.iter().flat_map(|own| own.schema().fields());
    let used: BTreeSet<_> = kept().map(|(_, field)| field.id).collect();
    remove(&mut database.measurements, &(dropped - &used));
    for (measurement, field) in kept() {
        if database.field(measurement, &field.name).is_none() {
            add_fields(&mut database.measurements, measurement, std::slice::from_ref(field));
        }
    }

    // The database's list has changed, so a policy may have stopped differing from it.
    for own in affected.iter_mut().chain(&mut spared) {
        let differs =
            |(name, field): (&Bytes, &Field)| database.field(name, &field.name) != Some(field);
        own.has_other_types = own.has_other_types && own.schema().fields().any(differs);
    }
}

/// Removes fields from a list, and the measurements that are left without any.
fn remove(list: &mut Vec<Arc<Measurement>>, dropped: &BTreeSet<FieldId>) {
    list.retain_mut(|known| {
        if known.fields.iter().any(|field| dropped.contains(&field.id)) {
            Arc::make_mut(known).fields.retain(|field| !dropped.contains(&field.id));
        }
        !known.fields.is_empty()
    });
}

/// Records a member's progress in a policy's inventory. `searched` is `None` if the member is only
/// ready to search. Otherwise it is the hash of the shards' epochs under which it has searched. The
/// inventory ends when all members have searched under the current epochs.
pub(super) fn report(
    map: &mut ClusterMap,
    node: NodeId,
    policy: PolicyId,
    searched: Option<u64>,
) -> Outcome {
    let Some(mut inventory) = map.policy_schema(policy).and_then(|schema| schema.inventory.clone())
    else {
        return Outcome::Done;
    };
    if !inventory.settled.contains(&node) {
        inventory.settled.push(node);
    }
    if let Some(epochs) = searched {
        inventory.searched.retain(|(known, _)| *known != node);
        inventory.searched.push((node, epochs));
    }
    let epochs = map.searched_epochs(policy, &inventory);
    let goes_on = map.active_nodes().any(|node| !inventory.searched.contains(&(node.id, epochs)));
    if let Some(own) = map.policy_schema_mut(policy) {
        own.inventory = goes_on.then_some(inventory);
    }
    Outcome::Done
}

/// Adds the fields of a backup, with their ids, to the list of a policy that is being restored.
pub(super) fn restore(
    map: &mut ClusterMap,
    id: DatabaseId,
    policy: PolicyId,
    wanted: &[(Bytes, Field)],
) -> Result<Outcome, ChangeRefusal> {
    if !is_restoring(map, id) || database(map, id)?.policy(policy).is_none() {
        return Err(super::restore::ended());
    }
    if let Some((_, field)) = wanted.iter().find(|(_, field)| field.id.0 >= map.next.field) {
        return Err(refuse(Code::Invalid, format!("a field cannot have the id {}", field.id)));
    }
    insert(map, PolicySchema { database: id, policy, ..PolicySchema::default() });
    for (measurement, field) in wanted {
        let field = Field { name: fields::owned(&field.name), ..field.clone() };
        add(map, id, policy, &fields::owned(measurement), &field);
    }
    Ok(Outcome::Done)
}
