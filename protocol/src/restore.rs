//! The metadata that a backup keeps, and the commands that restore it.
//!
//! A restore builds each database under a *working name*, which no other database can have, and
//! renames it at the end. So no client finds a half-restored database, and the map alone says which
//! restores are unfinished.
//!
//! Invariants: every step can be repeated. Only [`RestoreStep::Finish`] changes anything outside of
//! the new database. Until that step, the database has unlimited retention. Each shard has a single
//! owner until all its rows are loaded.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    change::PolicySpec,
    definition::{Definition, DefinitionKey, QueryState},
    deletion::Deletion,
    grant::ClientGrants,
    id::{ClusterId, DatabaseId, Epoch, FieldId, MetaIndex, NodeId, PolicyId, ShardId},
    map::{ClusterMap, Database, Field, PolicySchema, Shard},
    shell,
    token::Token,
};

/// The separator in the temporary name that a database has during its restore,
/// `NAME@restoring-ORIGIN`. The names that users choose cannot contain it.
pub const RESTORING: &str = "@restoring-";

/// A cluster's databases and access rights at one index, in the form in which backups store them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The cluster's name.
    pub name: String,
    /// The index of the last metadata command that this includes.
    pub index: MetaIndex,
    /// The databases, ascending by id, without those that are being restored.
    pub databases: Vec<Arc<Database>>,
    /// The next unused field id. It is higher than every id that the cluster has assigned,
    /// including those of dropped fields.
    pub next_field: FieldId,
    /// The deletions in these databases, ascending by database and id.
    pub deletions: Vec<Deletion>,
    /// The grants of clients, ascending by name.
    pub grants: Vec<Arc<ClientGrants>>,
    /// The tokens, ascending by name.
    pub tokens: Vec<Arc<Token>>,
    /// The lists of fields of individual policies, ascending by policy. A policy appears only if it
    /// has its own list and that list is complete. They are encoded separately from this type.
    #[serde(skip)]
    pub schemas: Vec<Arc<PolicySchema>>,
    /// The users, continuous queries and subscriptions, ascending by key. Like `schemas`, they are
    /// encoded separately.
    #[serde(skip)]
    pub definitions: Vec<Arc<Definition>>,
    /// The states of the continuous queries, ascending by id. They are encoded after the
    /// definitions.
    #[serde(skip)]
    pub query_states: Vec<QueryState>,
}

impl Metadata {
    /// Extracts the metadata for a backup from a cluster map. This needs a node's map, because a
    /// client's map has no deletions, grants or tokens.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Self {
        let databases = map.databases.iter().filter(|database| Unfinished::of(database).is_none());
        let deletions = map.deletions.iter().filter(|set| !is_restoring(map, set.database()));

        Self {
            cluster: map.cluster,
            name: map.name.clone(),
            index: map.index,
            databases: databases.cloned().collect(),
            next_field: FieldId(map.next.field),
            deletions: deletions.flat_map(|set| set.iter()).cloned().collect(),
            grants: map.grants.clone(),
            tokens: map.tokens.clone(),
            schemas: map
                .schemas
                .iter()
                .filter(|schema| schema.inventory.is_none())
                .cloned()
                .collect(),
            // Leave out the certificates, because a restored cluster may have another CA.
            definitions: map
                .definitions
                .iter()
                .filter(|definition| {
                    definition.as_certificate().is_none() && !definition.is_for_nodes()
                })
                .map(|definition| map.runs.resumable(definition))
                .collect(),
            query_states: Vec::new(),
        }
    }

    /// Adds the states of the continuous queries, for a backup that begins at the version `now_ns`.
    /// The backup may miss points that arrive later, and yet hold query results that were computed
    /// from those points. So each state records that results from `now_ns` onwards may be wrong.
    /// Restoring the backup sets the end of that range of versions.
    #[must_use]
    pub fn with_query_states(self, map: &ClusterMap, now_ns: u64) -> Self {
        let states =
            self.definitions.iter().filter_map(|definition| definition.as_query()).map(|query| {
                let mut state = map.checkpoint.of(query.id).cloned().unwrap_or_default();
                state.history.back_up(now_ns.into());
                QueryState { id: query.id, backfill: Default::default(), ..state }
            });
        Self { query_states: states.collect(), ..self }
    }
}

/// A restore that has begun and not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unfinished<'a> {
    /// The name that the database will get.
    pub name: &'a str,
    /// Identifies the data that is being restored, such as a snapshot. The restoring program
    /// chooses the number.
    pub origin: u64,
}

impl<'a> Unfinished<'a> {
    /// The restore that is building this database, if there is one.
    #[must_use]
    pub fn of(database: &'a Database) -> Option<Self> {
        let (name, origin) = database.name.split_once(RESTORING)?;
        Some(Self { name, origin: u64::from_str_radix(origin, 16).ok()? })
    }

    /// The name of the database until the restore ends.
    #[must_use]
    pub fn working_name(&self) -> String {
        format!("{}{RESTORING}{:016x}", self.name, self.origin)
    }

    /// Tells a person that the database cannot be used yet, and how to finish or give up its
    /// restore.
    #[must_use]
    pub fn advice(&self) -> String {
        format!("database {} is being restored; help: {}", self.name, self.remedy())
    }

    /// How to finish or give up the restore.
    #[doc(hidden)]
    #[must_use]
    pub fn remedy(&self) -> String {
        format!(
            "if that was interrupted, run the same 'quorate restore' again, or give it up with \
             'quorate db drop {}'",
            shell::operand(&self.working_name())
        )
    }
}

/// Whether a database is being restored.
#[must_use]
pub fn is_restoring(map: &ClusterMap, database: DatabaseId) -> bool {
    map.database(database).and_then(Unfinished::of).is_some()
}

/// Whether a shard of a database that is being restored has all of its rows. See
/// [`RestoreStep::Loaded`].
#[must_use]
pub fn is_loaded(shard: &Shard) -> bool {
    shard.epoch > Epoch(1)
}

/// Whether a cluster is new, which means that it has never had a database except for unfinished
/// restores. Only a new cluster gets the tokens of a backup, because any other cluster may have had
/// those tokens and revoked them.
///
/// A cluster that has abandoned its restores can also have
/// [stayed new](crate::change::Change::StayNew). Only a node's map records that.
#[must_use]
pub fn is_new(map: &ClusterMap) -> bool {
    let restoring =
        map.databases.iter().filter(|database| Unfinished::of(database).is_some()).count();
    map.next.database as usize == restoring + 1
        || map.definition(&DefinitionKey::StillNew).is_some()
}

/// A shard group that is restored with its bounds and its number of shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredGroup {
    /// Its policy in the new database.
    pub policy: PolicyId,
    /// The start of the time range, in ns.
    pub start: i64,
    /// The end of the time range (exclusive), in ns.
    pub end: i64,
    /// For each shard, the member that its rows are loaded into.
    pub owners: Vec<NodeId>,
}

/// The steps of a restore, in the order in which they happen. A list that is too long for one
/// command is sent in several. Variants and fields are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Creates the database under the temporary name that it has during the restore, or finds it
    /// again if this step is repeated. It is refused if `name` is taken.
    Begin {
        /// The name that the database gets at the end.
        name: String,
        /// See [`Unfinished::origin`].
        origin: u64,
        /// The database's policies. Their retention takes effect only when the restore finishes.
        policies: Vec<PolicySpec>,
        /// The name of the default policy.
        default_policy: String,
        /// See [`Metadata::next_field`]. The cluster gives no lower field id from now on.
        next_field: FieldId,
    },
    /// Registers fields with the ids that they have in the backup's rows.
    Fields {
        /// The new database.
        database: DatabaseId,
        /// Each field with the unescaped name of its measurement.
        fields: Vec<(Bytes, Field)>,
    },
    /// Creates the shard groups that do not exist yet.
    Groups {
        /// The new database.
        database: DatabaseId,
        /// The groups.
        groups: Vec<RestoredGroup>,
    },
    /// Adds deletions, which get new ids.
    Deletions {
        /// The new database.
        database: DatabaseId,
        /// The deletions, with the ids of the new database's policies.
        deletions: Vec<Deletion>,
    },
    /// Records that shards have all of their rows, by advancing them to epoch 2. The leader then
    /// adds owners until they reach their policy's replication factor.
    Loaded {
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Gives the restored databases their final names and their retention, all at once. It is
    /// refused while any of their shards is still waiting for its rows.
    Finish {
        /// The new databases.
        databases: Vec<DatabaseId>,
        /// How long each of their policies keeps points, in ns.
        durations: Vec<(PolicyId, u64)>,
        /// The grants of clients in the new databases. Normally they are applied only to clients
        /// that already have grants. They are applied to all listed clients if the cluster
        /// [has never had another database](is_new) and has no grants at all.
        grants: Vec<ClientGrants>,
        /// The rights of tokens in the new databases. Tokens that do not exist are created only if
        /// the cluster has never had another database.
        tokens: Vec<Token>,
    },
}
