//! The metadata that a backup keeps, and the commands that restore it.
//!
//! A restore builds each database under a *working name*, which no other database can have, and renames it at the end.
//! So no client finds a half-restored database, and the map alone says which restores are unfinished.
//!
//! Invariants: every step can be repeated. Only [`RestoreStep::Finish`] changes anything outside of the new database.
//! Until then the database keeps its points for ever, and each shard has one owner until it is loaded.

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

/// Separates the name from the origin in a working name. The names that users choose do not contain it.
pub const RESTORING: &str = "@restoring-";

/// What a cluster knows of its databases and of who may use them, at one index. Backups store this type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The cluster's name.
    pub name: String,
    /// The last command included.
    pub index: MetaIndex,
    /// The databases, ascending by id, without those that are being restored.
    pub databases: Vec<Arc<Database>>,
    /// All field ids that the cluster has given are lower, including those of dropped fields.
    pub next_field: FieldId,
    /// The deletions in these databases, ascending by database and id.
    pub deletions: Vec<Deletion>,
    /// The grants of clients, ascending by name.
    pub grants: Vec<Arc<ClientGrants>>,
    /// The tokens, ascending by name.
    pub tokens: Vec<Arc<Token>>,
    /// The complete lists of the policies that have their own fields, ascending by policy. They came with minor 4, and are
    /// encoded beside this type.
    #[serde(skip)]
    pub schemas: Vec<Arc<PolicySchema>>,
    /// The users, continuous queries and subscriptions, ascending by key. They are encoded as the schemas are.
    #[serde(skip)]
    pub definitions: Vec<Arc<Definition>>,
    /// The states of the continuous queries, ascending by id. They came with minor 5, and are encoded behind the definitions.
    #[serde(skip)]
    pub query_states: Vec<QueryState>,
}

impl Metadata {
    /// The metadata in the map of a node. The map of a client has no deletions, grants or tokens.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Self {
        let databases = map.databases.iter().filter(|it| Unfinished::of(it).is_none());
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
            schemas: map.schemas.iter().filter(|it| it.inventory.is_none()).cloned().collect(),
            // A restored cluster may have another CA.
            definitions: map
                .definitions
                .iter()
                .filter(|it| it.as_certificate().is_none() && !it.is_for_nodes())
                .map(|it| map.runs.resumable(it))
                .collect(),
            query_states: Vec::new(),
        }
    }

    /// Adds the states of the continuous queries, for a backup that begins at the version `now_ns`. A restore of it loses the
    /// points that arrive from then on, so each state has that version as the start of an open range.
    #[must_use]
    pub fn with_query_states(self, map: &ClusterMap, now_ns: u64) -> Self {
        let states = self.definitions.iter().filter_map(|it| it.as_query()).map(|query| {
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
    /// Stands for the data that is being restored, such as a snapshot. The restoring program chooses it.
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

    /// Tells a person that the database cannot be used yet, and how to finish or give up its restore.
    #[must_use]
    pub fn advice(&self) -> String {
        format!(
            "database {} is being restored; if that was interrupted, run the same 'quorate restore' again, or give it \
             up with 'quorate db drop {}'",
            self.name,
            shell::operand(&self.working_name())
        )
    }
}

/// Whether a database is being restored.
#[must_use]
pub fn is_restoring(map: &ClusterMap, database: DatabaseId) -> bool {
    map.database(database).and_then(Unfinished::of).is_some()
}

/// Whether a shard of a database that is being restored has all of its rows. See [`RestoreStep::Loaded`].
#[must_use]
pub fn is_loaded(shard: &Shard) -> bool {
    shard.epoch > Epoch(1)
}

/// Whether a cluster has never had a database, apart from those that are being restored. Only such a cluster gets the
/// tokens of a backup, because any other one may have had and revoked them. The map of a node also knows whether the
/// cluster has [stayed new](crate::change::Change::StayNew) through restores that were given up.
#[must_use]
pub fn is_new(map: &ClusterMap) -> bool {
    let restoring = map.databases.iter().filter(|it| Unfinished::of(it).is_some()).count();
    map.next.database as usize == restoring + 1
        || map.definition(&DefinitionKey::StillNew).is_some()
}

/// A shard group that is restored with its bounds and its number of shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredGroup {
    /// Its policy in the new database.
    pub policy: PolicyId,
    /// First time, in ns.
    pub start: i64,
    /// The time behind the last, in ns.
    pub end: i64,
    /// For each shard, the member that its rows are loaded into.
    pub owners: Vec<NodeId>,
}

/// A step of a restore, in their order. Lists that are too long for one command are sent in several. Variants and
/// fields are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Creates the database under its working name, or finds it again. It is refused if the name is taken.
    Begin {
        /// The name that the database gets at the end.
        name: String,
        /// See [`Unfinished::origin`].
        origin: u64,
        /// Its policies. Their durations take effect at the end.
        policies: Vec<PolicySpec>,
        /// The name of the default policy.
        default_policy: String,
        /// See [`Metadata::next_field`]. The cluster gives no lower field id from now on.
        next_field: FieldId,
    },
    /// Registers fields with the ids that they have in the stored rows.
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
    /// Records that shards have all of their rows, by beginning their second epoch. The leader then gives them the other
    /// owners that their policy wants.
    Loaded {
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Gives databases their names and their retention, all at once. It is refused while a shard is not loaded.
    Finish {
        /// The new databases.
        databases: Vec<DatabaseId>,
        /// How long each of their policies keeps points, in ns.
        durations: Vec<(PolicyId, u64)>,
        /// Clients that have an entry get these rights in the new databases. If the cluster [is new](is_new) and has no
        /// grants, the entries are created.
        grants: Vec<ClientGrants>,
        /// Tokens that exist get these rights in the new databases. If the cluster is new, the others are created.
        tokens: Vec<Token>,
    },
}
