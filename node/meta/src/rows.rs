//! Stores the cluster map as rows, so that a command writes only the parts that it changes.
//!
//! Invariants: each row is the [`MapChange`] that creates its part, so applying the rows in key
//! order to an empty map rebuilds the map. A step writes only the rows that it changes, however
//! large the map is. The state machine calls this module inside its transactions.
//!
//! ```text
//! 01                                            index and next ids
//! 02                                            cluster
//! 03 | node u64 BE                              node
//! 04 | database u32 BE                          database
//! 05 | database u32 BE | policy u32 BE          policy
//! 06 | database u32 BE | policy u32 BE | group u64 BE
//! 07 | database u32 BE | field u32 BE           one field, with its measurement
//! 08 | client                                   a client's grants
//! 09 | shard u64 BE                             a shard that is not whole
//! 0a | name                                     a token
//! 0b | database u32 BE | deletion u64 BE        a deletion
//! 0c | shard u64 BE                             a move
//! 0d                                            the wishes
//! 0e | policy u32 BE                            the state of a policy's own list of fields
//! 0f | policy u32 BE | field u32 BE             one field of such a list
//! 10 | key in postcard                          a definition
//! 11                                            the turn and the progress
//! 12                                            all names are allowed
//! 13                                            the state of the continuous queries
//! 14                                            many fields are allowed
//! 15                                            many measurements are allowed
//! 16                                            the fields that are about to be forgotten
//! ```

use bytes::Bytes;
use heed::{RoTxn, RwTxn};
use quorate_protocol::{
    definition::DefinitionKey,
    encoding,
    id::{DatabaseId, DeletionId, FieldId, MetaIndex, PolicyId, ShardId},
    map::{ClusterMap, MapChange, MapDelta, NextIds, Wishes},
};
use serde::{Deserialize, Serialize};

use super::{
    error::StoreError,
    store::{MetaTables, seal, unseal},
};

/// The first byte of the head's key. The constants below are the other first bytes in the table
/// above.
const HEAD_TAG: u8 = 1;
const CLUSTER_TAG: u8 = 2;
const NODE_TAG: u8 = 3;
const DATABASE_TAG: u8 = 4;
const POLICY_TAG: u8 = 5;
const GROUP_TAG: u8 = 6;
const FIELD_TAG: u8 = 7;
const GRANTS_TAG: u8 = 8;
const NOT_WHOLE: u8 = 9;
const TOKEN_TAG: u8 = 10;
const DELETION_TAG: u8 = 11;
const MOVE_TAG: u8 = 12;
const WISHES_TAG: u8 = 13;
const SCHEMA_TAG: u8 = 14;
const POLICY_FIELD: u8 = 15;
const DEFINITION_TAG: u8 = 16;
const RUNS_TAG: u8 = 17;
const ALL_NAMES: u8 = 18;
const CHECKPOINT_TAG: u8 = 19;
const MANY_FIELDS: u8 = 20;
const MANY_MEASUREMENTS: u8 = 21;
const FORGETTING_TAG: u8 = 22;

#[derive(Serialize, Deserialize)]
struct MapHeadRow {
    index: MetaIndex,
    next: NextIds,
}

/// Writes the rows that these deltas of the map change, and the new head.
pub(super) fn save(
    store: &MetaTables,
    txn: &mut RwTxn<'_>,
    steps: &[MapDelta],
) -> Result<(), StoreError> {
    for change in steps.iter().flat_map(|step| &step.changes) {
        write(store, txn, change)?;
    }
    let Some(last) = steps.last() else { return Ok(()) };
    let head = MapHeadRow { index: last.index, next: last.next };
    Ok(store.map.put(txn, &[HEAD_TAG], &seal("map head", &head)?)?)
}

/// Replaces all rows, whatever they were.
pub(super) fn replace(
    store: &MetaTables,
    txn: &mut RwTxn<'_>,
    new: &ClusterMap,
) -> Result<(), StoreError> {
    store.map.clear(txn)?;
    save(store, txn, &[MapDelta::between(&ClusterMap::default(), new)])
}

/// The stored map; the empty one in a new environment.
pub(super) fn load(store: &MetaTables, txn: &RoTxn<'_>) -> Result<ClusterMap, StoreError> {
    assemble(store.map.iter(txn)?.map(|entry| entry.map_err(StoreError::from)))
}

/// Builds a map from its rows, which are pairs of key and record in key order.
pub(super) fn assemble<'r>(
    rows: impl Iterator<Item = Result<(&'r [u8], &'r [u8]), StoreError>>,
) -> Result<ClusterMap, StoreError> {
    let mut map = ClusterMap::default();
    let mut fields = Vec::new();
    for row in rows {
        let (key, record) = row?;
        add(&mut map, &mut fields, key, record)?;
    }

    // Fields are added last, sorted by measurement. In the order of their ids, each new measurement
    // would shift half of the sorted list of measurements.
    fields.sort_by(|one, other| one.0.cmp(&other.0));
    for (_, record) in fields {
        let change: MapChange = unseal("map row", record)?;
        change.apply(&mut map).map_err(|_| StoreError::Corrupt { what: "map row" })?;
    }
    Ok(map)
}

/// Applies the next row to a map. The row of a field is put into `fields` instead, with the name of
/// its measurement, to be applied later. The checksum does not cover the key, so the key is
/// compared with the row.
fn add<'r>(
    map: &mut ClusterMap,
    fields: &mut Vec<(Bytes, &'r [u8])>,
    key: &[u8],
    record: &'r [u8],
) -> Result<(), StoreError> {
    let corrupt = StoreError::Corrupt { what: "map row" };
    if key == [HEAD_TAG] {
        let head: MapHeadRow = unseal("map head", record)?;
        map.index = head.index;
        map.next = head.next;
        return Ok(());
    }

    // The head sorts first. Another row in its place means that the head's key is damaged.
    if map.index == MetaIndex(0) {
        return Err(corrupt);
    }
    let change: MapChange = unseal("map row", record)?;
    if key_of(&change).as_deref() != Some(key) {
        return Err(corrupt);
    }
    if let MapChange::Fields { measurement, .. } | MapChange::PolicyFields { measurement, .. } =
        change
    {
        fields.push((measurement, record));
        return Ok(());
    }
    change.apply(map).map_err(|_| corrupt)
}

/// The key of a change that is stored as one row.
fn key_of(change: &MapChange) -> Option<Vec<u8>> {
    Some(match change {
        MapChange::Cluster { .. } => vec![CLUSTER_TAG],
        MapChange::Node(node) => [&[NODE_TAG], &node.id.0.to_be_bytes()[..]].concat(),
        MapChange::Database { id, .. } => of_database(DATABASE_TAG, *id),
        MapChange::Policy { database, policy } => of_policy(POLICY_TAG, *database, policy.id),
        MapChange::Group { database, policy, group } => {
            [&of_policy(GROUP_TAG, *database, *policy)[..], &group.id.0.to_be_bytes()].concat()
        }
        MapChange::Fields { database, fields, .. } => of_field(*database, fields.first()?.id),
        MapChange::Grants(grants) => [&[GRANTS_TAG], grants.client.as_bytes()].concat(),
        MapChange::NotWhole(known) => of_shard(NOT_WHOLE, known.shard),
        MapChange::Move(known) => of_shard(MOVE_TAG, known.shard),
        MapChange::Wishes(_) => vec![WISHES_TAG],
        MapChange::Token(token) => [&[TOKEN_TAG], token.name.as_bytes()].concat(),
        MapChange::Deletion(deletion) => of_deletion(deletion.request.database, deletion.id),
        MapChange::Schema(schema) => of_schema(SCHEMA_TAG, schema.policy),
        MapChange::PolicyFields { policy, fields, .. } => {
            of_policy_field(*policy, fields.first()?.id)
        }
        MapChange::Definition(definition) => of_definition(&definition.key()),
        MapChange::Runs(_) => vec![RUNS_TAG],
        MapChange::Forgetting(_) => vec![FORGETTING_TAG],
        MapChange::AllNames => vec![ALL_NAMES],
        MapChange::Checkpoint(_) => vec![CHECKPOINT_TAG],
        MapChange::ManyFields => vec![MANY_FIELDS],
        MapChange::ManyMeasurements => vec![MANY_MEASUREMENTS],
        _ => return None,
    })
}

fn put(store: &MetaTables, txn: &mut RwTxn<'_>, row: &MapChange) -> Result<(), StoreError> {
    // Without a key it is a variant that was added to the protocol and forgotten here.
    let key = key_of(row).ok_or(StoreError::Corrupt { what: "map change" })?;
    Ok(store.map.put(txn, &key, &seal("map row", row)?)?)
}

/// Stores one change: a removal deletes rows, a list of fields gets one row for each field, and any
/// other change is one row.
fn write(store: &MetaTables, txn: &mut RwTxn<'_>, change: &MapChange) -> Result<(), StoreError> {
    match change {
        MapChange::Fields { database, measurement, fields } => {
            for field in fields {
                let measurement = measurement.clone();
                let fields = vec![field.clone()];
                put(store, txn, &MapChange::Fields { database: *database, measurement, fields })?;
            }
        }
        MapChange::DatabaseGone(id) => {
            for kind in [DATABASE_TAG, POLICY_TAG, GROUP_TAG, FIELD_TAG] {
                remove(store, txn, &of_database(kind, *id))?;
            }
        }
        MapChange::PolicyGone { database, policy } => {
            for kind in [POLICY_TAG, GROUP_TAG] {
                remove(store, txn, &of_policy(kind, *database, *policy))?;
            }
        }
        MapChange::GroupsGone { database, policy, groups } => {
            for group in groups {
                let mut key = of_policy(GROUP_TAG, *database, *policy);
                key.extend(group.0.to_be_bytes());
                store.map.delete(txn, &key)?;
            }
        }
        MapChange::GrantsGone(client) => {
            store.map.delete(txn, &[&[GRANTS_TAG], client.as_bytes()].concat())?;
        }
        MapChange::WholeAgain(shard) => {
            store.map.delete(txn, &of_shard(NOT_WHOLE, *shard))?;
        }
        MapChange::MoveGone(shard) => {
            store.map.delete(txn, &of_shard(MOVE_TAG, *shard))?;
        }
        MapChange::TokenGone(name) => {
            store.map.delete(txn, &[&[TOKEN_TAG], name.as_bytes()].concat())?;
        }
        MapChange::FieldsGone { database, fields, .. } => {
            for field in fields {
                store.map.delete(txn, &of_field(*database, *field))?;
            }
        }
        MapChange::DeletionsGone { database, deletions } => {
            for deletion in deletions {
                store.map.delete(txn, &of_deletion(*database, *deletion))?;
            }
        }
        MapChange::Wishes(wishes) if *wishes == Wishes::default() => {
            store.map.delete(txn, &[WISHES_TAG])?;
        }
        MapChange::PolicyFields { database, policy, measurement, fields } => {
            for field in fields {
                let database = *database;
                let policy = *policy;
                let measurement = measurement.clone();
                let fields = vec![field.clone()];
                put(
                    store,
                    txn,
                    &MapChange::PolicyFields { database, policy, measurement, fields },
                )?;
            }
        }
        MapChange::PolicyFieldsGone { policy, fields, .. } => {
            for field in fields {
                store.map.delete(txn, &of_policy_field(*policy, *field))?;
            }
        }
        MapChange::SchemaGone { policy, .. } => {
            for kind in [SCHEMA_TAG, POLICY_FIELD] {
                remove(store, txn, &of_schema(kind, *policy))?;
            }
        }
        MapChange::DefinitionGone(key) => {
            store.map.delete(txn, &of_definition(key))?;
        }
        row => put(store, txn, row)?,
    }
    Ok(())
}

/// Removes all rows whose keys start with `prefix`.
fn remove(store: &MetaTables, txn: &mut RwTxn<'_>, prefix: &[u8]) -> Result<(), StoreError> {
    while let Some((key, _)) = store.map.get_greater_than_or_equal_to(txn, prefix)?
        && key.starts_with(prefix)
    {
        let key = key.to_vec();
        store.map.delete(txn, &key)?;
    }
    Ok(())
}

fn of_database(kind: u8, database: DatabaseId) -> Vec<u8> {
    [&[kind], &database.0.to_be_bytes()[..]].concat()
}

fn of_field(database: DatabaseId, field: FieldId) -> Vec<u8> {
    [&of_database(FIELD_TAG, database)[..], &field.0.to_be_bytes()].concat()
}

fn of_deletion(database: DatabaseId, deletion: DeletionId) -> Vec<u8> {
    [&of_database(DELETION_TAG, database)[..], &deletion.0.to_be_bytes()].concat()
}

fn of_schema(kind: u8, policy: PolicyId) -> Vec<u8> {
    [&[kind], &policy.0.to_be_bytes()[..]].concat()
}

fn of_policy_field(policy: PolicyId, field: FieldId) -> Vec<u8> {
    [&of_schema(POLICY_FIELD, policy)[..], &field.0.to_be_bytes()].concat()
}

fn of_definition(key: &DefinitionKey) -> Vec<u8> {
    // A key is plain data: encoding fails only where memory does.
    encoding::to_extend(key, vec![DEFINITION_TAG]).unwrap_or_default()
}

fn of_shard(kind: u8, shard: ShardId) -> Vec<u8> {
    [&[kind], &shard.0.to_be_bytes()[..]].concat()
}

fn of_policy(kind: u8, database: DatabaseId, policy: PolicyId) -> Vec<u8> {
    let mut key = of_database(kind, database);
    key.extend(policy.0.to_be_bytes());
    key
}
