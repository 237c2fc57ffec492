//! The lists of measurements and fields, with their ids and types, that the cluster map keeps for
//! each database and retention policy.
//!
//! Each database has one list, with the first id and type of every field name. While the database
//! has one policy, the list also serves that policy. Once there is a second policy, each policy
//! gets its own list, a [`PolicySchema`].
//!
//! Invariants: an id stands for one name and type, and the database lists every field name of its
//! policies. Policies use the same id for the same name and type, unless one of them has dropped
//! that field. When a policy with data gets its own list, the members fill it by searching their
//! shards, which is called an [inventory](FieldInventory). Until that ends, the policy uses the
//! database's list.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{ClusterMap, Database, Field, Measurement};
use crate::{
    encoding,
    id::{DatabaseId, FieldId, GroupId, MetaIndex, NodeId, PolicyId},
    schema::{FIELD_BYTES, MEASUREMENT_BYTES},
};

/// A view of the measurements and fields of a database or of a policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Schema<'a> {
    /// The measurements, sorted by name.
    pub measurements: &'a [Arc<Measurement>],
}

impl<'a> Schema<'a> {
    /// The measurement with this unescaped name.
    #[must_use]
    pub fn measurement(self, name: &[u8]) -> Option<&'a Measurement> {
        let at = self
            .measurements
            .binary_search_by(|measurement| measurement.name.as_ref().cmp(name))
            .ok()?;
        self.measurements.get(at).map(AsRef::as_ref)
    }

    /// The field with these unescaped names.
    #[must_use]
    pub fn field(self, measurement: &[u8], field: &[u8]) -> Option<&'a Field> {
        self.measurement(measurement)?.field(field)
    }

    /// Every field, with the name of its measurement.
    pub fn fields(self) -> impl Iterator<Item = (&'a Bytes, &'a Field)> {
        let measurements = self.measurements.iter();
        measurements.flat_map(|measurement| {
            measurement.fields.iter().map(move |field| (&measurement.name, field))
        })
    }
}

/// The fields of one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicySchema {
    /// Its database.
    pub database: DatabaseId,
    /// The policy.
    pub policy: PolicyId,
    /// Whether any field name has a different type or id here than in the database's list.
    pub has_other_types: bool,
    /// The running search for the fields that the policy stored before it got this list. It is
    /// `None` once the search has ended.
    pub inventory: Option<FieldInventory>,
    /// The policy's measurements, sorted by name.
    pub measurements: Vec<Arc<Measurement>>,
}

/// The progress of the search in which each member reports the fields that it stores for a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldInventory {
    /// The index of the command that began this search. From then on, whenever a node accepts a
    /// value, it adds the value's field to the policy's list.
    pub index: MetaIndex,
    /// When the inventory began, in ns since the Unix epoch.
    pub at_ns: u64,
    /// The id of the first shard group that was created after the search for the policy's fields
    /// began. Only earlier groups are searched.
    pub next_group: GroupId,
    /// The members that are ready for the search, because they have finished their earlier writes
    /// and delivered their hints.
    pub settled: Vec<NodeId>,
    /// The members that have searched their shards and registered the fields that they found. Each
    /// comes with the [`ClusterMap::searched_epochs`] at the time of its search, which shows
    /// whether a shard has changed owners since.
    pub searched: Vec<(NodeId, u64)>,
}

impl PolicySchema {
    /// The fields that are known so far.
    #[must_use]
    pub fn schema(&self) -> Schema<'_> {
        Schema { measurements: &self.measurements }
    }

    /// A copy of this schema without its measurements and fields.
    #[must_use]
    pub(crate) fn without_fields(&self) -> Self {
        Self { inventory: self.inventory.clone(), measurements: Vec::new(), ..*self }
    }
}

impl Database {
    /// The id and type that each field name was first given, in any policy. [`ClusterMap::schema`]
    /// returns the fields of one policy.
    #[doc(hidden)]
    #[must_use]
    pub fn schema(&self) -> Schema<'_> {
        Schema { measurements: &self.measurements }
    }
}

#[doc(hidden)]
impl ClusterMap {
    /// The fields of a policy of this database.
    #[must_use]
    pub fn schema<'a>(&'a self, database: &'a Database, policy: PolicyId) -> Schema<'a> {
        self.complete_schema(policy).map_or_else(|| database.schema(), PolicySchema::schema)
    }

    /// The fields of the policy with this name, or of the default one.
    #[must_use]
    pub fn schema_named(&self, database: &str, policy: Option<&str>) -> Option<Schema<'_>> {
        let database = self.database_named(database)?;
        Some(self.schema(database, database.policy_named(policy)?.id))
    }

    /// The policy's own list of fields, if it has one.
    #[must_use]
    pub fn policy_schema(&self, policy: PolicyId) -> Option<&PolicySchema> {
        super::find(&self.schemas, |schema| schema.policy, policy).map(AsRef::as_ref)
    }

    /// Mutable access to the policy's own list of fields. It is copied first if another map shares
    /// it.
    pub fn policy_schema_mut(&mut self, policy: PolicyId) -> Option<&mut PolicySchema> {
        super::find_mut(&mut self.schemas, |schema| schema.policy, policy)
    }

    /// The policy's own list of fields, if it has one and the members have finished searching their
    /// shards to fill it.
    #[must_use]
    pub fn complete_schema(&self, policy: PolicyId) -> Option<&PolicySchema> {
        self.policy_schema(policy).filter(|schema| schema.inventory.is_none())
    }

    /// All field lists of a database: the database's own, and those of its policies.
    pub fn schemas_of<'a>(&'a self, database: &'a Database) -> impl Iterator<Item = Schema<'a>> {
        let own = database.policies.iter().filter_map(|policy| self.policy_schema(policy.id));
        [database.schema()].into_iter().chain(own.map(PolicySchema::schema))
    }

    /// The bytes that the measurement and field names of all databases count towards their
    /// [limit](crate::schema::MAX_NAME_BYTES). Takes time linear in the number of fields.
    #[must_use]
    pub fn name_bytes(&self) -> usize {
        self.databases.iter().map(|database| self.name_bytes_of(database)).sum()
    }

    /// The share of one database in [`Self::name_bytes`].
    #[must_use]
    pub fn name_bytes_of(&self, database: &Database) -> usize {
        let bytes = |measurement: &Arc<Measurement>| {
            let fields = measurement.fields.iter().map(|field| FIELD_BYTES + field.name.len());
            MEASUREMENT_BYTES + measurement.name.len() + fields.sum::<usize>()
        };
        self.schemas_of(database).flat_map(|list| list.measurements).map(bytes).sum()
    }

    /// Whether two maps have the same databases, policies, groups and fields.
    #[must_use]
    pub fn has_same_databases(&self, other: &Self) -> bool {
        self.databases == other.databases && self.schemas == other.schemas
    }

    /// A hash of the epochs of the shards that members search for a policy's fields. It changes
    /// whenever one of those shards changes owners. The search must then be repeated, because rows
    /// may have moved from a member that has not searched yet to one that already has.
    #[must_use]
    pub fn searched_epochs(&self, policy: PolicyId, inventory: &FieldInventory) -> u64 {
        let groups = self
            .policies()
            .filter(|candidate| candidate.id == policy)
            .flat_map(|policy| &policy.groups);
        let shards =
            groups.filter(|group| group.id < inventory.next_group).flat_map(|group| &group.shards);
        let epochs: Vec<_> = shards.map(|shard| (shard.id, shard.epoch)).collect();
        crate::hash::series_hash(&encoding::to_vec(&epochs).unwrap_or_default())
    }
}

/// Adds fields to a measurement in a sorted list. Each replaces any field with the same name.
pub fn add_fields(list: &mut Vec<Arc<Measurement>>, measurement: &Bytes, fields: &[Field]) {
    let at = list.partition_point(|known| known.name < *measurement);
    if list.get(at).is_none_or(|known| known.name != *measurement) {
        // Reserve the exact size: most measurements of a large database have one field, and a
        // growing vector would allocate four.
        let fields = Vec::with_capacity(fields.len());
        list.insert(at, Arc::new(Measurement { name: measurement.clone(), fields }));
    }
    // This lookup cannot fail, because the measurement existed or was just inserted.
    let Some(known) = list.get_mut(at) else { return };
    let known = &mut Arc::make_mut(known).fields;
    for field in fields {
        super::delta::put(known, field.clone(), |known| known.name.clone());
    }
}

/// Removes fields from a measurement in a list. Also removes the measurement if it has no fields
/// left.
pub(super) fn remove_fields(
    list: &mut Vec<Arc<Measurement>>,
    measurement: &[u8],
    fields: &[FieldId],
) {
    let fields: BTreeSet<FieldId> = fields.iter().copied().collect();
    let Ok(at) = list.binary_search_by(|known| known.name[..].cmp(measurement)) else { return };
    let known = &mut Arc::make_mut(&mut list[at]).fields;
    known.retain(|field| !fields.contains(&field.id));
    if known.is_empty() {
        list.remove(at);
    }
}
