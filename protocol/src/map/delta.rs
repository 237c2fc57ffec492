//! Deltas between two cluster maps, which are the form in which map changes are sent and stored.
//!
//! A node computes a delta when it applies metadata commands. It writes the delta to disk, and
//! sends it to the peers that watch the map. Both clients and nodes apply deltas. This module is
//! pure.
//!
//! Invariants: a delta turns the map with the index `from` into exactly the map with the index
//! `index`. Its size depends only on the difference, because data that both maps share is skipped.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    ClusterMap, Database, Field, Forgetting, Group, Measurement, Move, NextIds, Node, NotWhole,
    Policy, PolicySchema, Wishes,
    schemas::{add_fields, remove_fields},
};
use crate::{
    definition::{Checkpoint, Definition, DefinitionKey, Runs},
    deletion::Deletion,
    encoding::{self, EncodingError},
    grant::ClientGrants,
    id::{ClusterId, DatabaseId, DeletionId, FieldId, GroupId, MetaIndex, PolicyId, ShardId},
    token::Token,
};

/// The difference between the maps at two indexes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapDelta {
    /// The index of the older map.
    pub from: MetaIndex,
    /// The index of the newer map.
    pub index: MetaIndex,
    /// The next unused ids in the newer map.
    pub next: NextIds,
    /// The changes, in the order in which they must be applied.
    pub changes: Vec<MapChange>,
}

/// One difference between two maps. Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MapChange {
    /// The cluster's id and name.
    Cluster {
        /// Its id.
        cluster: ClusterId,
        /// Its name.
        name: String,
    },
    /// A node is new or different.
    Node(Node),
    /// A database is new, or its name or default policy is different.
    Database {
        /// Its id.
        id: DatabaseId,
        /// Its name.
        name: String,
        /// Its default policy.
        default_policy: PolicyId,
    },
    /// A database is gone with everything in it.
    DatabaseGone(DatabaseId),
    /// A policy is new, or its settings have changed. Its groups are unaffected.
    Policy {
        /// Its database.
        database: DatabaseId,
        /// The policy, with an empty list of groups.
        policy: Policy,
    },
    /// A policy is gone with everything in it.
    PolicyGone {
        /// Its database.
        database: DatabaseId,
        /// The policy.
        policy: PolicyId,
    },
    /// Groups are gone.
    GroupsGone {
        /// Their database.
        database: DatabaseId,
        /// Their policy.
        policy: PolicyId,
        /// The groups.
        groups: Vec<GroupId>,
    },
    /// A group is new or different.
    Group {
        /// Its database.
        database: DatabaseId,
        /// Its policy.
        policy: PolicyId,
        /// The group.
        group: Arc<Group>,
    },
    /// Fields were added to a measurement.
    Fields {
        /// Their database.
        database: DatabaseId,
        /// The unescaped name of their measurement.
        measurement: Bytes,
        /// The fields, sorted by name.
        fields: Vec<Field>,
    },
    /// A client's grants are new or different. Never sent to clients.
    Grants(ClientGrants),
    /// A client has no grants of its own any more. Never sent to clients.
    GrantsGone(String),
    /// A shard is no longer whole (fully replicated), or the reason for that has changed. Never
    /// sent to clients.
    NotWhole(NotWhole),
    /// A shard is whole (fully replicated) again, or was deleted. Never sent to clients.
    WholeAgain(ShardId),
    /// A token is new or different. Never sent to clients.
    Token(Token),
    /// The token of this name is gone. Never sent to clients.
    TokenGone(String),
    /// Fields were dropped, and their measurement too if it has no others.
    FieldsGone {
        /// Their database.
        database: DatabaseId,
        /// The unescaped name of their measurement.
        measurement: Bytes,
        /// The fields.
        fields: Vec<FieldId>,
    },
    /// A deletion is new. Never sent to clients.
    Deletion(Box<Deletion>),
    /// Deletion records were removed from the map. Never sent to clients.
    DeletionsGone {
        /// Their database.
        database: DatabaseId,
        /// The deletions.
        deletions: Vec<DeletionId>,
    },
    /// A move is new or different. Never sent to clients.
    Move(Move),
    /// The move of this shard has ended. Never sent to clients.
    MoveGone(ShardId),
    /// The operators' wishes, such as drains, have changed. Never sent to clients.
    Wishes(Wishes),
    /// A policy now has its own list of fields, or the properties of that list have changed, such
    /// as whether it is complete. The fields in the list are unaffected.
    Schema(PolicySchema),
    /// A policy's own list of fields was removed.
    SchemaGone {
        /// Its database.
        database: DatabaseId,
        /// The policy.
        policy: PolicyId,
    },
    /// Fields are new in a policy.
    PolicyFields {
        /// Their database.
        database: DatabaseId,
        /// Their policy.
        policy: PolicyId,
        /// The unescaped name of their measurement.
        measurement: Bytes,
        /// The fields, sorted by name.
        fields: Vec<Field>,
    },
    /// Fields were dropped from a policy. Their measurement is dropped too if it has no fields
    /// left.
    PolicyFieldsGone {
        /// Their database.
        database: DatabaseId,
        /// Their policy.
        policy: PolicyId,
        /// The unescaped name of their measurement.
        measurement: Bytes,
        /// The fields.
        fields: Vec<FieldId>,
    },
    /// A definition is new or different. Never sent to clients.
    Definition(Box<Definition>),
    /// A definition is gone. Never sent to clients.
    DefinitionGone(DefinitionKey),
    /// The record of which gateway runs the continuous queries, or of its progress, has changed.
    /// Never sent to clients.
    Runs(Arc<Runs>),
    /// From now on, the names of databases and policies may use nearly any printable text. Never
    /// sent to clients.
    AllNames,
    /// The state of the continuous queries is different. Never sent to clients.
    Checkpoint(Arc<Checkpoint>),
    /// Measurements have the higher limit of fields from now on. Never sent to clients.
    ManyFields,
    /// Databases have the higher limit of measurements from now on. Never sent to clients.
    ManyMeasurements,
    /// The set of fields that are about to be garbage-collected has changed. Never sent to clients.
    #[doc(hidden)]
    Forgetting(Arc<Forgetting>),
}

/// A map update as it is sent over the network: either a whole map or a delta.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "an update is applied as soon as it is decoded")]
pub enum MapUpdate {
    /// The whole map.
    Whole(ClusterMap),
    /// The changes since the previous map.
    Delta(MapDelta),
}

/// Why a map update could not be applied. The receiver must then request the whole map.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// The bytes do not decode as map updates.
    #[error("map update cannot be read: {0}")]
    Encoding(#[from] EncodingError),
    /// The delta does not start at the map's index, so some updates are missing.
    #[error("the cluster map is at index {have}, but its update starts at {from}")]
    Gap {
        /// The map's index.
        have: MetaIndex,
        /// The index at which the delta starts.
        from: MetaIndex,
    },
    /// The delta refers to something that the map does not have.
    #[error("an update refers to a {0} that the cluster map does not have")]
    Unknown(&'static str),
}

/// Applies the sequence of updates in `encoded` to a map, and skips any that are not newer. Returns
/// the resulting map, or `None` if no update was newer.
///
/// # Errors
/// See [`UpdateError`].
pub fn apply_updates(
    map: &Arc<ClusterMap>,
    mut encoded: &[u8],
) -> Result<Option<Arc<ClusterMap>>, UpdateError> {
    let mut newest = None::<Arc<ClusterMap>>;
    let mut took_whole = false;
    while !encoded.is_empty() {
        let (update, rest) = encoding::take_from_bytes::<MapUpdate>(encoded)?;
        encoded = rest;

        let current = newest.as_ref().unwrap_or(map);
        let follows_whole = std::mem::take(&mut took_whole);
        match update {
            MapUpdate::Whole(whole) if whole.index > current.index => {
                newest = Some(Arc::new(whole));
                took_whole = true;
            }
            // The encoding of a whole map omits the policies' own lists of fields. They follow as a
            // delta with the same index as the map, which must not be skipped as old.
            MapUpdate::Delta(delta)
                if delta.index > current.index
                    || (follows_whole && delta.from == current.index) =>
            {
                let mut next = newest.take().unwrap_or_else(|| Arc::clone(map));
                delta.apply(Arc::make_mut(&mut next))?;
                newest = Some(next);
            }
            MapUpdate::Whole(_) | MapUpdate::Delta(_) => {}
        }
    }
    Ok(newest)
}

impl MapDelta {
    /// Applies the delta to `map`. After an error the map is partly updated, and must be discarded.
    ///
    /// # Errors
    /// See [`UpdateError`].
    pub fn apply(&self, map: &mut ClusterMap) -> Result<(), UpdateError> {
        if self.from != map.index {
            return Err(UpdateError::Gap { have: map.index, from: self.from });
        }
        for change in &self.changes {
            change.apply(map)?;
        }
        map.next = self.next;
        map.index = self.index;
        Ok(())
    }
}

impl MapChange {
    /// The database that this change affects, if any.
    #[must_use]
    pub fn database(&self) -> Option<DatabaseId> {
        match self {
            Self::Database { id, .. } | Self::DatabaseGone(id) => Some(*id),
            Self::Policy { database, .. }
            | Self::PolicyGone { database, .. }
            | Self::GroupsGone { database, .. }
            | Self::Group { database, .. }
            | Self::Fields { database, .. }
            | Self::FieldsGone { database, .. }
            | Self::Schema(PolicySchema { database, .. })
            | Self::SchemaGone { database, .. }
            | Self::PolicyFields { database, .. }
            | Self::PolicyFieldsGone { database, .. }
            | Self::DeletionsGone { database, .. } => Some(*database),
            Self::Deletion(deletion) => Some(deletion.request.database),
            Self::Cluster { .. }
            | Self::Node(_)
            | Self::Grants(_)
            | Self::GrantsGone(_)
            | Self::NotWhole(_)
            | Self::WholeAgain(_)
            | Self::Token(_)
            | Self::TokenGone(_)
            | Self::Move(_)
            | Self::MoveGone(_)
            | Self::Definition(_)
            | Self::DefinitionGone(_)
            | Self::Runs(_)
            | Self::Checkpoint(_)
            | Self::AllNames
            | Self::ManyFields
            | Self::ManyMeasurements
            | Self::Forgetting(_)
            | Self::Wishes(_) => None,
        }
    }

    /// Whether this change is sent only to nodes. It concerns data that a client's map does not
    /// have.
    #[must_use]
    pub const fn is_for_nodes(&self) -> bool {
        matches!(
            self,
            Self::Grants(_)
                | Self::GrantsGone(_)
                | Self::NotWhole(_)
                | Self::WholeAgain(_)
                | Self::Token(_)
                | Self::TokenGone(_)
                | Self::Deletion(_)
                | Self::DeletionsGone { .. }
                | Self::Move(_)
                | Self::MoveGone(_)
                | Self::Wishes(_)
                | Self::Definition(_)
                | Self::DefinitionGone(_)
                | Self::Runs(_)
                | Self::Checkpoint(_)
                | Self::AllNames
                | Self::ManyFields
                | Self::Forgetting(_)
                | Self::ManyMeasurements
        )
    }

    /// The client whose grants this changes.
    #[must_use]
    pub fn client(&self) -> Option<&str> {
        match self {
            Self::Grants(grants) => Some(&grants.client),
            Self::GrantsGone(client) => Some(client),
            _ => None,
        }
    }

    /// Applies this change to `map`.
    ///
    /// # Errors
    /// [`UpdateError::Unknown`].
    pub fn apply(&self, map: &mut ClusterMap) -> Result<(), UpdateError> {
        match self {
            Self::Cluster { cluster, name } => {
                map.cluster = *cluster;
                map.name.clone_from(name);
            }
            Self::Node(node) => put(&mut map.nodes, node.clone(), |known| known.id),
            Self::Database { id, name, default_policy } => {
                let known = map.database_mut(*id);
                if let Some(known) = known {
                    known.name.clone_from(name);
                    known.default_policy = *default_policy;
                } else {
                    let new = Database {
                        id: *id,
                        name: name.clone(),
                        default_policy: *default_policy,
                        policies: Vec::new(),
                        measurements: Vec::new(),
                    };
                    put(&mut map.databases, Arc::new(new), |known| known.id);
                }
            }
            Self::DatabaseGone(id) => map.databases.retain(|known| known.id != *id),
            Self::Policy { database, policy } => {
                let policies = &mut database_of(map, *database)?.policies;
                let known = policies.iter().find(|known| known.id == policy.id);
                let mut new = policy.clone();
                new.groups = known.map(|known| known.groups.clone()).unwrap_or_default();
                put(policies, Arc::new(new), |known| known.id);
            }
            Self::PolicyGone { database, policy } => {
                database_of(map, *database)?.policies.retain(|known| known.id != *policy);
            }
            Self::GroupsGone { database, policy, groups } => {
                let mut gone = groups.clone();
                gone.sort_unstable();
                let known = policy_of(map, *database, *policy)?;
                known.groups.retain(|group| gone.binary_search(&group.id).is_err());
            }
            Self::Group { database, policy, group } => {
                let known = policy_of(map, *database, *policy)?;
                put(&mut known.groups, Arc::clone(group), |known| known.start);
            }
            Self::Fields { database, measurement, fields } => {
                add_fields(&mut database_of(map, *database)?.measurements, measurement, fields);
            }
            Self::Grants(grants) => {
                put(&mut map.grants, Arc::new(grants.clone()), |known| known.client.clone());
            }
            Self::GrantsGone(client) => map.grants.retain(|known| known.client != *client),
            Self::NotWhole(known) => {
                put(&mut map.not_whole, Arc::new(known.clone()), |known| known.shard);
            }
            Self::WholeAgain(shard) => map.not_whole.retain(|known| known.shard != *shard),
            Self::Token(token) => {
                put(&mut map.tokens, Arc::new(token.clone()), |known| known.name.clone());
            }
            Self::TokenGone(name) => map.tokens.retain(|known| known.name != *name),
            Self::Move(known) => put(&mut map.moves, Arc::new(*known), |known| known.shard),
            Self::MoveGone(shard) => map.moves.retain(|known| known.shard != *shard),
            Self::Wishes(wishes) => map.wishes = Arc::new(wishes.clone()),
            Self::FieldsGone { database, measurement, fields } => {
                database_of(map, *database)?.remove_fields(measurement, fields);
            }
            Self::Schema(head) => {
                let known = map.policy_schema_mut(head.policy);
                let measurements = known
                    .map(|schema| std::mem::take(&mut schema.measurements))
                    .unwrap_or_default();
                let new = PolicySchema { measurements, ..head.without_fields() };
                put(&mut map.schemas, Arc::new(new), |known| known.policy);
            }
            Self::SchemaGone { policy, .. } => map.schemas.retain(|known| known.policy != *policy),
            Self::PolicyFields { policy, measurement, fields, .. } => {
                add_fields(fields_of(map, *policy)?, measurement, fields);
            }
            Self::PolicyFieldsGone { policy, measurement, fields, .. } => {
                remove_fields(fields_of(map, *policy)?, measurement, fields);
            }
            Self::Definition(definition) => map.define(Definition::clone(definition)),
            Self::DefinitionGone(key) => map.definitions.retain(|known| known.key() != *key),
            Self::Runs(runs) => map.runs = Arc::clone(runs),
            Self::Checkpoint(checkpoint) => map.checkpoint = Arc::clone(checkpoint),
            Self::Forgetting(state) => map.forgetting = Arc::clone(state),
            Self::AllNames => map.allows_all_names = true,
            Self::ManyFields => map.allows_many_fields = true,
            Self::ManyMeasurements => map.allows_many_measurements = true,
            Self::Deletion(deletion) => {
                let inserted = map.insert_deletion(deletion.as_ref().clone());
                inserted.map_err(|_| UpdateError::Unknown("predicate"))?;
            }
            Self::DeletionsGone { database, deletions } => {
                map.remove_deletions(*database, deletions)
            }
        }
        Ok(())
    }
}

fn database_of(map: &mut ClusterMap, id: DatabaseId) -> Result<&mut Database, UpdateError> {
    map.database_mut(id).ok_or(UpdateError::Unknown("database"))
}

fn fields_of(
    map: &mut ClusterMap,
    policy: PolicyId,
) -> Result<&mut Vec<Arc<Measurement>>, UpdateError> {
    Ok(&mut map.policy_schema_mut(policy).ok_or(UpdateError::Unknown("schema"))?.measurements)
}

fn policy_of(
    map: &mut ClusterMap,
    database: DatabaseId,
    id: PolicyId,
) -> Result<&mut Policy, UpdateError> {
    database_of(map, database)?.policy_mut(id).ok_or(UpdateError::Unknown("policy"))
}

/// Inserts an item into a list that is sorted by `key`. It replaces any item with the same key.
pub(crate) fn put<T, K: Ord>(list: &mut Vec<T>, item: T, key: impl Fn(&T) -> K) {
    let at = list.partition_point(|known| key(known) < key(&item));
    match list.get_mut(at) {
        Some(known) if key(known) == key(&item) => *known = item,
        _ => list.insert(at, item),
    }
}
