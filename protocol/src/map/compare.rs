//! Finds the [`MapDelta`] between two maps.
//!
//! Invariant: data that both maps share through the same `Arc` is skipped, so the work is
//! proportional to the difference.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    ClusterMap, Database, Field, MapChange, MapDelta, Measurement, Policy, PolicySchema,
    differences::{SortedListDiff, groups},
};
use crate::{
    definition::Definition,
    deletion::Deletions,
    id::{DatabaseId, DeletionId, FieldId},
};

impl MapDelta {
    /// Computes the delta that turns `old` into `new`. It relies on nodes never being removed from
    /// a map.
    #[must_use]
    pub fn between(old: &ClusterMap, new: &ClusterMap) -> Self {
        let mut changes = Vec::new();
        if (old.cluster, &old.name) != (new.cluster, &new.name) {
            changes.push(MapChange::Cluster { cluster: new.cluster, name: new.name.clone() });
        }
        let nodes = new.nodes.iter().filter(|node| old.node(node.id) != Some(node));
        changes.extend(nodes.cloned().map(MapChange::Node));

        let databases = SortedListDiff::of(&old.databases, &new.databases, |database| database.id);
        changes.extend(databases.gone.iter().map(|gone| MapChange::DatabaseGone(gone.id)));
        for (old, new) in databases.changed {
            database(old, new, &mut changes);
        }

        let grants = SortedListDiff::of(&old.grants, &new.grants, |grants| grants.client.clone());
        changes.extend(grants.gone.iter().map(|gone| MapChange::GrantsGone(gone.client.clone())));
        let changed = grants.changed.into_iter().map(|(_, new)| new.as_ref().clone());
        changes.extend(changed.map(MapChange::Grants));

        let not_whole = SortedListDiff::of(&old.not_whole, &new.not_whole, |known| known.shard);
        changes.extend(not_whole.gone.iter().map(|gone| MapChange::WholeAgain(gone.shard)));
        let changed = not_whole.changed.into_iter().map(|(_, new)| new.as_ref().clone());
        changes.extend(changed.map(MapChange::NotWhole));

        let tokens = SortedListDiff::of(&old.tokens, &new.tokens, |token| token.name.clone());
        changes.extend(tokens.gone.iter().map(|gone| MapChange::TokenGone(gone.name.clone())));
        let changed = tokens.changed.into_iter().map(|(_, new)| new.as_ref().clone());
        changes.extend(changed.map(MapChange::Token));

        let sets = SortedListDiff::of(&old.deletions, &new.deletions, |set| set.database());
        for gone in sets.gone {
            deletions(Some(gone), &Deletions::new(gone.database()), &mut changes);
        }
        for (old, new) in sets.changed {
            deletions(old, new, &mut changes);
        }

        let moves = SortedListDiff::of(&old.moves, &new.moves, |known| known.shard);
        changes.extend(moves.gone.iter().map(|gone| MapChange::MoveGone(gone.shard)));
        changes.extend(moves.changed.into_iter().map(|(_, new)| MapChange::Move(**new)));
        if old.wishes != new.wishes {
            changes.push(MapChange::Wishes(new.wishes.as_ref().clone()));
        }

        schemas(&old.schemas, &new.schemas, &mut changes);
        let defined =
            SortedListDiff::of(&old.definitions, &new.definitions, |definition| definition.key());
        changes.extend(defined.gone.iter().map(|gone| MapChange::DefinitionGone(gone.key())));
        let changed = defined.changed.into_iter().map(|(_, new)| Box::new(Definition::clone(new)));
        changes.extend(changed.map(MapChange::Definition));

        if old.runs != new.runs {
            changes.push(MapChange::Runs(Arc::clone(&new.runs)));
        }
        if new.allows_all_names && !old.allows_all_names {
            changes.push(MapChange::AllNames);
        }
        if old.checkpoint != new.checkpoint {
            changes.push(MapChange::Checkpoint(Arc::clone(&new.checkpoint)));
        }
        if new.allows_many_fields && !old.allows_many_fields {
            changes.push(MapChange::ManyFields);
        }
        if new.allows_many_measurements && !old.allows_many_measurements {
            changes.push(MapChange::ManyMeasurements);
        }
        if old.forgetting != new.forgetting {
            changes.push(MapChange::Forgetting(Arc::clone(&new.forgetting)));
        }

        Self { from: old.index, index: new.index, next: new.next, changes }
    }

    /// The delta that adds the policies' own lists of fields to a decoded map. The encoding of a
    /// map omits those lists, so this delta is sent after it. Returns `None` if no policy has its
    /// own list.
    #[must_use]
    pub fn of_schemas(map: &ClusterMap) -> Option<Self> {
        let mut changes = Vec::new();
        schemas(&[], &map.schemas, &mut changes);
        (!changes.is_empty()).then_some(Self {
            from: map.index,
            index: map.index,
            next: map.next,
            changes,
        })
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
    let policies = SortedListDiff::of(known, &new.policies, |policy| policy.id);
    let gone = policies.gone.iter();
    changes.extend(gone.map(|gone| MapChange::PolicyGone { database: id, policy: gone.id }));
    for (old, new) in policies.changed {
        policy(id, old, new, changes);
    }
    let known = old.map_or(&[][..], |old| &old.measurements[..]);
    let gone = |measurement, fields| MapChange::FieldsGone { database: id, measurement, fields };
    let added = |measurement, fields| MapChange::Fields { database: id, measurement, fields };
    fields(known, &new.measurements, gone, added, changes);
}

fn schemas(old: &[Arc<PolicySchema>], new: &[Arc<PolicySchema>], changes: &mut Vec<MapChange>) {
    let schemas = SortedListDiff::of(old, new, |schema| schema.policy);
    let gone = schemas.gone.iter();
    changes.extend(
        gone.map(|schema| MapChange::SchemaGone {
            database: schema.database,
            policy: schema.policy,
        }),
    );

    for (old, new) in schemas.changed {
        let head = new.without_fields();
        let database = new.database;
        let policy = new.policy;
        if old.is_none_or(|old| old.without_fields() != head) {
            changes.push(MapChange::Schema(head));
        }

        let gone = |measurement, fields| MapChange::PolicyFieldsGone {
            database,
            policy,
            measurement,
            fields,
        };
        let added =
            |measurement, fields| MapChange::PolicyFields { database, policy, measurement, fields };
        fields(
            old.map_or(&[][..], |old| &old.measurements[..]),
            &new.measurements,
            gone,
            added,
            changes,
        );
    }
}

/// Adds a change for each measurement that has lost fields, and then a change for each measurement
/// that has gained fields.
fn fields(
    old: &[Arc<Measurement>],
    new: &[Arc<Measurement>],
    removed: impl Fn(Bytes, Vec<FieldId>) -> MapChange,
    added: impl Fn(Bytes, Vec<Field>) -> MapChange,
    changes: &mut Vec<MapChange>,
) {
    let measurements = SortedListDiff::of(old, new, |known| known.name.clone());
    let gone = measurements.gone.into_iter().map(|old| (old, None));
    let changed = measurements.changed.iter().filter_map(|(old, new)| Some(((*old)?, Some(*new))));
    for (old, new) in gone.chain(changed) {
        let fields: Vec<_> = only_in(old, new.map(AsRef::as_ref)).map(|field| field.id).collect();
        if !fields.is_empty() {
            changes.push(removed(old.name.clone(), fields));
        }
    }
    for (old, new) in measurements.changed {
        let fields: Vec<Field> = only_in(new, old.map(AsRef::as_ref)).cloned().collect();
        if !fields.is_empty() {
            changes.push(added(new.name.clone(), fields));
        }
    }
}

/// The fields of `one` that `other` lacks. Both lists are sorted by name, so a single pass finds
/// them.
fn only_in<'a>(
    one: &'a Measurement,
    other: Option<&'a Measurement>,
) -> impl Iterator<Item = &'a Field> {
    let mut others = other.into_iter().flat_map(|measurement| &measurement.fields).peekable();
    one.fields.iter().filter(move |field| {
        while others.next_if(|candidate| candidate.name < field.name).is_some() {}
        others.next_if_eq(field).is_none()
    })
}

/// Adds the changes between two sets of deletions. A deletion record is immutable, so comparing ids
/// is enough.
fn deletions(old: Option<&Arc<Deletions>>, new: &Deletions, changes: &mut Vec<MapChange>) {
    let none = Deletions::default();
    let old = old.map_or(&none, Arc::as_ref);
    changes.extend(
        new.missing_in(old).map(|deletion| MapChange::Deletion(Box::new(deletion.clone()))),
    );
    let gone: Vec<DeletionId> = old.missing_in(new).map(|deletion| deletion.id).collect();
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
