//! The difference between two maps: how maps travel and how they are stored.
//!
//! Pure. Invariants: a delta turns the map at its `from` into exactly the map at its `index`. It is as large as
//! the difference, whatever the size of the map, because parts that both maps share are skipped. Nodes make
//! deltas of their commands, for watchers and for their disks. Clients and nodes apply them.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    ClusterMap, Database, Field, Group, Measurement, Move, NextIds, Node, NotWhole, Policy, Wishes,
    differences::{Differences, groups},
};
use crate::deletion::{Deletion, Deletions};
use crate::grant::ClientGrants;
use crate::id::{
    ClusterId, DatabaseId, DeletionId, FieldId, GroupId, MetaIndex, PolicyId, ShardId,
};
use crate::token::Token;

/// The difference between the maps at two indexes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapDelta {
    /// The index of the older map.
    pub from: MetaIndex,
    /// The index of the newer map.
    pub index: MetaIndex,
    /// The next ids of the newer map.
    pub next: NextIds,
    /// In an order in which they can be applied.
    pub changes: Vec<MapChange>,
}

/// One part that differs. Variants are only ever appended.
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
    /// A policy is new, or its settings are different. Its groups stay.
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
    /// Fields are new.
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
    /// A shard is not whole, or not whole for another reason than before. Never sent to clients.
    NotWhole(NotWhole),
    /// A shard is whole again, or gone. Never sent to clients.
    WholeAgain(ShardId),
    /// A token is new or different. Never sent to clients.
    Token(Token),
    /// The token of this name is gone. Never sent to clients.
    TokenGone(String),
    /// Fields are dropped, and their measurement too if it has no others. Clients before minor 4 get the whole map instead,
    /// because some of them could not read this.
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
    /// Deletions are forgotten. Never sent to clients.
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
    /// The wishes are different. Never sent to clients.
    Wishes(Wishes),
}

/// How a map, or news of it, travels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapUpdate {
    /// The whole map.
    Whole(ClusterMap),
    /// What differs from the map before.
    Delta(MapDelta),
}

/// Why news of a map could not be used: the whole map must be asked for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// The bytes are no updates.
    #[error("map update cannot be read: {0}")]
    Encoding(#[from] postcard::Error),
    /// There is something between the map and the delta.
    #[error("map is at index {have}, the delta starts at {from}")]
    Gap {
        /// The map's index.
        have: MetaIndex,
        /// The delta's start.
        from: MetaIndex,
    },
    /// The delta speaks of something that the map does not have.
    #[error("map has no {0} that the delta speaks of")]
    Unknown(&'static str),
}

/// Applies updates, one after the other in `encoded`, to a map; those that are not newer are passed
/// over. The map at the end, or none if nothing was newer.
///
/// # Errors
/// See [`UpdateError`].
pub fn apply_updates(
    map: &Arc<ClusterMap>,
    mut encoded: &[u8],
) -> Result<Option<Arc<ClusterMap>>, UpdateError> {
    let mut newest: Option<Arc<ClusterMap>> = None;
    while !encoded.is_empty() {
        let (update, rest) = postcard::take_from_bytes::<MapUpdate>(encoded)?;
        encoded = rest;
        let current = newest.as_ref().unwrap_or(map);
        match update {
            MapUpdate::Whole(whole) if whole.index > current.index => {
                newest = Some(Arc::new(whole));
            }
            MapUpdate::Delta(delta) if delta.index > current.index => {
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
    /// What makes `new` of `old`. Nodes are never removed from a map.
    #[must_use]
    pub fn between(old: &ClusterMap, new: &ClusterMap) -> Self {
        let mut changes = Vec::new();
        if (old.cluster, &old.name) != (new.cluster, &new.name) {
            changes.push(MapChange::Cluster { cluster: new.cluster, name: new.name.clone() });
        }
        let nodes = new.nodes.iter().filter(|node| old.node(node.id) != Some(node));
        changes.extend(nodes.cloned().map(MapChange::Node));
        let databases = Differences::of(&old.databases, &new.databases, |database| database.id);
        changes.extend(databases.gone.iter().map(|gone| MapChange::DatabaseGone(gone.id)));
        for (old, new) in databases.changed {
            database(old, new, &mut changes);
        }
        let grants = Differences::of(&old.grants, &new.grants, |grants| grants.client.clone());
        changes.extend(grants.gone.iter().map(|it| MapChange::GrantsGone(it.client.clone())));
        let changed = grants.changed.into_iter().map(|(_, new)| new.as_ref().clone());
        changes.extend(changed.map(MapChange::Grants));
        let not_whole = Differences::of(&old.not_whole, &new.not_whole, |known| known.shard);
        changes.extend(not_whole.gone.iter().map(|gone| MapChange::WholeAgain(gone.shard)));
        let changed = not_whole.changed.into_iter().map(|(_, new)| new.as_ref().clone());
        changes.extend(changed.map(MapChange::NotWhole));
        let tokens = Differences::of(&old.tokens, &new.tokens, |token| token.name.clone());
        changes.extend(tokens.gone.iter().map(|gone| MapChange::TokenGone(gone.name.clone())));
        let changed = tokens.changed.into_iter().map(|(_, new)| new.as_ref().clone());
        changes.extend(changed.map(MapChange::Token));
        let sets = Differences::of(&old.deletions, &new.deletions, |set| set.database());
        for gone in sets.gone {
            deletions(Some(gone), &Deletions::new(gone.database()), &mut changes);
        }
        for (old, new) in sets.changed {
            deletions(old, new, &mut changes);
        }
        let moves = Differences::of(&old.moves, &new.moves, |known| known.shard);
        changes.extend(moves.gone.iter().map(|gone| MapChange::MoveGone(gone.shard)));
        changes.extend(moves.changed.into_iter().map(|(_, new)| MapChange::Move(**new)));
        if old.wishes != new.wishes {
            changes.push(MapChange::Wishes(new.wishes.as_ref().clone()));
        }
        Self { from: old.index, index: new.index, next: new.next, changes }
    }

    /// Makes the newer map of the older. After an error the map is in between and must be dropped.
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
    /// The database that it is about.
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
            | Self::Wishes(_) => None,
        }
    }

    /// Whether only nodes may get this change. No client's map has its subject, and earlier clients could not read it.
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

    /// Makes this one change.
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
                let known = &mut database_of(map, *database)?.measurements;
                let at = known.partition_point(|known| known.name < *measurement);
                if known.get(at).is_none_or(|known| known.name != *measurement) {
                    let new = Measurement { name: measurement.clone(), fields: Vec::new() };
                    known.insert(at, Arc::new(new));
                }
                // The entry existed, or was just created.
                let Some(known) = known.get_mut(at) else { return Ok(()) };
                let known = &mut Arc::make_mut(known).fields;
                for field in fields {
                    put(known, field.clone(), |known| known.name.clone());
                }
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

fn database(old: Option<&Arc<Database>>, new: &Database, changes: &mut Vec<MapChange>) {
    let id = new.id;
    let head = |database: &Database| (database.name.clone(), database.default_policy);
    if old.map(|old| head(old)) != Some(head(new)) {
        let (name, default_policy) = head(new);
        changes.push(MapChange::Database { id, name, default_policy });
    }
    let known = old.map_or(&[][..], |old| &old.policies[..]);
    let policies = Differences::of(known, &new.policies, |policy| policy.id);
    let gone = policies.gone.iter();
    changes.extend(gone.map(|gone| MapChange::PolicyGone { database: id, policy: gone.id }));
    for (old, new) in policies.changed {
        policy(id, old, new, changes);
    }
    let known = old.map_or(&[][..], |old| &old.measurements[..]);
    let measurements = Differences::of(known, &new.measurements, |known| known.name.clone());
    let gone = measurements.gone.into_iter().map(|old| (old, None));
    let changed = measurements.changed.iter().filter_map(|(old, new)| Some(((*old)?, Some(*new))));
    for (old, new) in gone.chain(changed) {
        let stays = |field: &&Field| new.and_then(|new| new.field(&field.name)) == Some(field);
        let fields: Vec<_> = old.fields.iter().filter(|it| !stays(it)).map(|it| it.id).collect();
        if !fields.is_empty() {
            let measurement = old.name.clone();
            changes.push(MapChange::FieldsGone { database: id, measurement, fields });
        }
    }
    for (old, new) in measurements.changed {
        let known = |field: &&Field| old.and_then(|old| old.field(&field.name)) == Some(field);
        let fields: Vec<Field> = new.fields.iter().filter(|field| !known(field)).cloned().collect();
        if !fields.is_empty() {
            let measurement = new.name.clone();
            changes.push(MapChange::Fields { database: id, measurement, fields });
        }
    }
}

/// A record never changes, so its id stands for it.
fn deletions(old: Option<&Arc<Deletions>>, new: &Deletions, changes: &mut Vec<MapChange>) {
    let none = Deletions::default();
    let old = old.map_or(&none, Arc::as_ref);
    changes.extend(new.missing_in(old).map(|it| MapChange::Deletion(Box::new(it.clone()))));
    let gone: Vec<DeletionId> = old.missing_in(new).map(|it| it.id).collect();
    if !gone.is_empty() {
        changes.push(MapChange::DeletionsGone { database: new.database(), deletions: gone });
    }
}

fn policy(
    database: DatabaseId,
    old: Option<&Arc<Policy>>,
    new: &Policy,
    changes: &mut Vec<MapChange>,
) {
    let bare = new.without_groups();
    if old.map(|old| old.without_groups()) != Some(bare.clone()) {
        changes.push(MapChange::Policy { database, policy: bare });
    }
    let policy = new.id;
    let groups = groups(old, new);
    if !groups.gone.is_empty() {
        let groups = groups.gone.iter().map(|gone| gone.id).collect();
        changes.push(MapChange::GroupsGone { database, policy, groups });
    }
    let changed = groups.changed.into_iter().map(|(_, group)| Arc::clone(group));
    changes.extend(changed.map(|group| MapChange::Group { database, policy, group }));
}

fn database_of(map: &mut ClusterMap, id: DatabaseId) -> Result<&mut Database, UpdateError> {
    map.database_mut(id).ok_or(UpdateError::Unknown("database"))
}

fn policy_of(
    map: &mut ClusterMap,
    database: DatabaseId,
    id: PolicyId,
) -> Result<&mut Policy, UpdateError> {
    database_of(map, database)?.policy_mut(id).ok_or(UpdateError::Unknown("policy"))
}

/// Puts an item into a list in ascending order of a key, in the place of the one with the same key.
fn put<T, K: Ord>(list: &mut Vec<T>, item: T, key: impl Fn(&T) -> K) {
    let at = list.partition_point(|known| key(known) < key(&item));
    match list.get_mut(at) {
        Some(known) if key(known) == key(&item) => *known = item,
        _ => list.insert(at, item),
    }
}
