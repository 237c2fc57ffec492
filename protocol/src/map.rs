//! The cluster map: the metadata that lists nodes, databases, shard groups, shards and fields.
//!
//! Only the Raft state machine changes the map. Clients and nodes hold immutable snapshots, which
//! share their unchanged parts (copy-on-write). Keeping an older map, or finding the difference
//! between two, is therefore cheap however large they are.
//!
//! Invariants: lists are sorted by id, and shard groups by their start. Ids are never reused. The
//! live (not deleted) groups of a policy never overlap. A group's start and its number of shards
//! never change. Its end can only become earlier, and never so early that a stored point falls
//! outside the group. Messages refer to a node by its name, and label a node's number as an id.

mod compare;
mod deletions;
mod delta;
mod differences;
mod forgetting;
mod moves;
mod schema_cursor;
mod schemas;
mod whole;
mod wishes;

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    definition::{Checkpoint, Definition, Runs},
    deletion::Deletions,
    grant::{ClientGrants, OTHERS},
    id::{ClusterId, DatabaseId, Epoch, FieldId, GroupId, MetaIndex, NodeId, PolicyId, ShardId},
    placement::group_bounds,
    schema::FieldType,
    token::Token,
};

pub(crate) use delta::put;
pub use delta::{MapChange, MapDelta, MapUpdate, UpdateError, apply_updates};
pub use differences::GroupDifferences;
#[doc(hidden)]
pub use forgetting::{ForgetStep, Forgetting};
pub use moves::{Move, MoveReason, MoveStep, NewMove};
#[doc(hidden)]
pub use schema_cursor::SchemaCursor;
pub use schemas::{FieldInventory, PolicySchema, Schema, add_fields};
pub use whole::{NotWhole, may_lack};
pub use wishes::{Draining, GroupCopies, Wish, Wishes};

/// A snapshot of all cluster metadata at one index of the metadata log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// The index of the last metadata command that this map includes.
    #[doc(hidden)]
    pub index: MetaIndex,
    /// The cluster's id, which is chosen at random at bootstrap.
    #[doc(hidden)]
    pub cluster: ClusterId,
    /// The cluster's name, as in its certificates.
    #[doc(hidden)]
    pub name: String,
    /// Members and former members.
    #[doc(hidden)]
    pub nodes: Vec<Node>,
    /// The databases, ascending by id.
    #[doc(hidden)]
    pub databases: Vec<Arc<Database>>,
    /// The next unused id for nodes, databases, policies, groups, shards and fields.
    #[doc(hidden)]
    pub next: NextIds,
    /// The grants of each client. Only nodes hold them, so they are left out when the map is
    /// serialised.
    #[doc(hidden)]
    #[serde(skip)]
    pub grants: Vec<Arc<ClientGrants>>,
    /// The live shards that are not whole (fully replicated), ascending by id. The list is usually
    /// empty. Only nodes hold it.
    #[doc(hidden)]
    #[serde(skip)]
    pub not_whole: Vec<Arc<NotWhole>>,
    /// The tokens that gateways check HTTP requests against, ascending by name. Only nodes hold
    /// this list. A client requests the tokens that concern it separately.
    #[doc(hidden)]
    #[serde(skip)]
    pub tokens: Vec<Arc<Token>>,
    /// The deletions of each database that has any, ascending by database. Only nodes hold them.
    #[doc(hidden)]
    #[serde(skip)]
    pub deletions: Vec<Arc<Deletions>>,
    /// The shard moves in progress, ascending by shard. Only nodes hold them.
    #[doc(hidden)]
    #[serde(skip)]
    pub moves: Vec<Arc<Move>>,
    /// The operators' requests, such as a drain, from which moves are planned. Only nodes hold
    /// them.
    #[doc(hidden)]
    #[serde(skip)]
    pub wishes: Arc<Wishes>,
    /// The field lists of the policies that have their own, ascending by policy. They are sent
    /// separately from the map.
    #[doc(hidden)]
    #[serde(skip)]
    pub schemas: Vec<Arc<PolicySchema>>,
    /// Users, continuous queries and subscriptions, ascending by key. Only nodes hold this list.
    /// Clients request it separately.
    #[doc(hidden)]
    #[serde(skip)]
    pub definitions: Vec<Arc<Definition>>,
    /// Which gateway runs the continuous queries and subscriptions, and how far it has got. Only
    /// nodes hold this. This field and `checkpoint` change without advancing `index`, so that
    /// clients who watch the map are not notified of every step.
    #[doc(hidden)]
    #[serde(skip)]
    pub runs: Arc<Runs>,
    /// Whether the names of databases and policies may use
    /// [nearly any printable text](crate::name), instead of only `A-Z a-z 0-9 . _ -`. Only nodes
    /// hold this flag.
    #[doc(hidden)]
    #[serde(skip)]
    pub allows_all_names: bool,
    /// The stored state of the continuous queries. Only nodes hold it.
    #[doc(hidden)]
    #[serde(skip)]
    pub checkpoint: Arc<Checkpoint>,
    /// Whether measurements have the higher [limit of fields](crate::schema::MAX_FIELDS). Only
    /// nodes hold this flag.
    #[doc(hidden)]
    #[serde(skip)]
    pub allows_many_fields: bool,
    /// Whether databases have the higher [limit of measurements](crate::schema::MAX_MEASUREMENTS).
    /// Only nodes hold this flag.
    #[doc(hidden)]
    #[serde(skip)]
    pub allows_many_measurements: bool,
    /// The unused fields that are about to be garbage-collected. Only nodes hold them.
    #[doc(hidden)]
    #[serde(skip)]
    pub forgetting: Arc<Forgetting>,
}

/// The next unused id of each kind. Ids start at 1, since 0 means "none".
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextIds {
    /// The id of the next node.
    pub node: u64,
    /// The id of the next database.
    pub database: u32,
    /// The id of the next policy.
    pub policy: u32,
    /// The id of the next shard group.
    pub group: u64,
    /// The id of the next shard.
    pub shard: u64,
    /// The id of the next field.
    pub field: u32,
}

impl Default for NextIds {
    fn default() -> Self {
        Self { node: 1, database: 1, policy: 1, group: 1, shard: 1, field: 1 }
    }
}

/// A node's membership state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// The node may own shards.
    Active,
    /// The node has left or was removed. Its id and name stay taken.
    Removed,
    /// The node may own shards and replicates the metadata, but never votes in Raft.
    NonVoter,
}

/// A current or former member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Its name, as in its certificate.
    pub name: String,
    /// The address at which the node is reached, as `HOST:PORT`.
    pub addr: String,
    /// Its failure domain.
    pub zone: Option<String>,
    /// The node's membership state.
    pub state: NodeState,
    /// A random number that identifies the node's data directory.
    pub instance: u128,
}

impl Node {
    /// Whether the node is a current member of the cluster, voting or not.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.state != NodeState::Removed
    }
}

/// A database, with its retention policies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database {
    /// Its id.
    pub id: DatabaseId,
    /// Its name.
    pub name: String,
    /// The policy used when a write names none.
    pub default_policy: PolicyId,
    /// Its policies.
    pub policies: Vec<Arc<Policy>>,
    /// The database's measurements and their fields, sorted by measurement name. If a field has
    /// different ids or types in different policies, this list has the first that it was given.
    /// [`ClusterMap::schema`] returns the fields of one policy.
    #[doc(hidden)]
    pub measurements: Vec<Arc<Measurement>>,
}

/// A retention policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Its id.
    pub id: PolicyId,
    /// Its name.
    pub name: String,
    /// How long points are kept, in ns, or 0 to keep them forever.
    pub duration: u64,
    /// The time span of each new shard group, in ns.
    pub group_duration: u64,
    /// The replication factor: how many copies each shard should have.
    pub replication: u32,
    /// Live groups, sorted by start.
    #[doc(hidden)]
    pub groups: Vec<Arc<Group>>,
    /// Recently deleted groups, oldest first. This list is only for operators to read. The code
    /// treats a shard as deleted whenever its id has been assigned and no live group has it.
    #[doc(hidden)]
    pub deleted: Vec<Tombstone>,
}

/// The record of a deleted group, which is kept for a while for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// The id of the deleted group.
    pub group: GroupId,
    /// The start of the group's time range, in ns.
    pub start: i64,
    /// The end of the group's time range (exclusive), in ns.
    pub end: i64,
    /// Its shards.
    pub shards: Vec<ShardId>,
    /// When the group was deleted, in ns since the Unix epoch by the leader's clock.
    pub at_ns: u64,
    /// Why the group was deleted.
    pub reason: DeleteReason,
}

/// Why a group was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteReason {
    /// All of the group's points were older than the policy's retention period.
    Expired,
    /// The group was truncated and had no points.
    Emptied,
    /// An operator has deleted the group.
    Asked,
}

/// A shard group: the shards that cover one time range `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Its id.
    pub id: GroupId,
    /// The start of the time range, in ns.
    pub start: i64,
    /// The end of the time range (exclusive), in ns.
    pub end: i64,
    /// The group's shards. A series belongs to `shards[hash % len]`.
    pub shards: Vec<Shard>,
    /// The attempt to make the group end earlier, if one is in progress. An attempt that finished
    /// without changing the group's end also stays recorded here.
    pub truncation: Option<Truncation>,
}

/// An attempt to make a shard group end earlier. It completes once every member has reported the
/// time of the latest point that it has accepted for the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Truncation {
    /// The index of the command that began this truncation. Members quote it in their replies, so
    /// that late replies to an earlier truncation can be ignored.
    pub index: MetaIndex,
    /// The earliest end that the group may get, in ns. It is not before the group's start.
    pub at: i64,
    /// When the truncation began, in ns since the Unix epoch by the leader's clock.
    pub since_ns: u64,
    /// The time of the latest point that the members have reported so far. Only points at or after
    /// `at` count.
    pub highest: Option<i64>,
    /// Members that have answered, ascending.
    pub consents: Vec<NodeId>,
    /// The state of the truncation.
    pub state: TruncationState,
}

/// The state of a truncation. There is no state for success: the record is removed once the group
/// has its new end, or has been deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TruncationState {
    /// Points at or after `at` are refused until every member has answered.
    Closing,
    /// The group is unchanged, because it has points or hints right up to its end.
    Kept,
    /// A member did not answer in time, or left meanwhile, so the group is unchanged.
    Reopened,
}

/// A shard and the nodes that store it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// Its id.
    pub id: ShardId,
    /// A counter that grows with every change of the shard's owners. A client's write carries the
    /// epoch that the client knows, and is accepted only if that is the current one. Before
    /// protocol 1.1, the epoch did not grow when an owner merely left.
    pub epoch: Epoch,
    /// The nodes that store the shard, without duplicates.
    pub owners: Vec<NodeId>,
}

/// The fields of a measurement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurement {
    /// Its unescaped name.
    pub name: Bytes,
    /// Its fields, sorted by name.
    pub fields: Vec<Field>,
}

/// A field and its type, which is fixed until the field is dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// Its id.
    pub id: FieldId,
    /// Its unescaped name.
    pub name: Bytes,
    /// Its type.
    pub kind: FieldType,
}

/// A shard together with the database, policy and group that contain it.
#[derive(Clone, Copy, Debug)]
pub struct ShardPlace<'a> {
    /// Its database.
    pub database: &'a Database,
    /// Its policy.
    pub policy: &'a Policy,
    /// Its group.
    pub group: &'a Group,
    /// The shard.
    pub shard: &'a Shard,
}

impl ClusterMap {
    /// The node with this id, member or not.
    #[doc(hidden)]
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        find(&self.nodes, |node| node.id, id)
    }

    /// The members, voting or not, in order of id.
    #[doc(hidden)]
    pub fn active_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_member())
    }

    /// The current member with this name. Replaced nodes keep their names too, but are ignored
    /// here.
    #[doc(hidden)]
    #[must_use]
    pub fn member_named(&self, name: &str) -> Option<&Node> {
        self.active_nodes().find(|node| node.name == name)
    }

    /// The text that follows the word "node" in a message for people. It is the node's name, or
    /// "with id 3" if this map does not have the node. A bare id would mislead, because the node
    /// with id 3 may well be named n2.
    #[must_use]
    pub fn name_of(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| format!("with id {id}"), |node| node.name.clone())
    }

    /// Finds a node from the name or id that a user typed. A current member of that name comes
    /// first, then a former member, then the node with that id.
    #[doc(hidden)]
    #[must_use]
    pub fn node_named(&self, text: &str) -> Option<&Node> {
        let by_name = || self.nodes.iter().find(|node| node.name == text);
        let named = self.member_named(text).or_else(by_name);
        named.or_else(|| self.node(NodeId(text.parse().ok()?)))
    }

    /// The grants that limit a client: its own, or else the default grants for all other clients.
    /// `None` means that only its certificate limits it.
    #[doc(hidden)]
    #[must_use]
    pub fn limits(&self, client: &str) -> Option<&Arc<ClientGrants>> {
        self.grants_of(client).or_else(|| self.grants_of(OTHERS))
    }

    /// The grants that are stored under exactly this client name, without falling back to the
    /// default.
    #[doc(hidden)]
    #[must_use]
    pub fn grants_of(&self, client: &str) -> Option<&Arc<ClientGrants>> {
        let find = |known: &Arc<ClientGrants>| known.client.as_str().cmp(client);
        self.grants.get(self.grants.binary_search_by(find).ok()?)
    }

    /// The database with this name.
    #[must_use]
    pub fn database_named(&self, name: &str) -> Option<&Database> {
        self.databases.iter().find(|database| database.name == name).map(AsRef::as_ref)
    }

    /// The database with this id.
    #[doc(hidden)]
    #[must_use]
    pub fn database(&self, id: DatabaseId) -> Option<&Database> {
        find(&self.databases, |database| database.id, id).map(AsRef::as_ref)
    }

    /// Mutable access to the database with this id. It is copied first if another map shares it.
    #[doc(hidden)]
    pub fn database_mut(&mut self, id: DatabaseId) -> Option<&mut Database> {
        find_mut(&mut self.databases, |database| database.id, id)
    }

    /// Mutable access to the policy with this id. It is copied first if another map shares it.
    #[doc(hidden)]
    pub fn policy_mut(&mut self, id: PolicyId) -> Option<&mut Policy> {
        let mut databases = self.databases.iter_mut();
        let database = databases.find(|database| database.policy(id).is_some())?;
        Arc::make_mut(database).policy_mut(id)
    }

    /// The live group with this id, together with its policy. Takes time linear in the number of
    /// groups.
    #[doc(hidden)]
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<(&Policy, &Group)> {
        self.policies().find_map(|policy| {
            let group = policy.groups.iter().find(|group| group.id == id)?;
            Some((policy, group.as_ref()))
        })
    }

    /// Every policy of every database.
    #[doc(hidden)]
    pub fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.databases.iter().flat_map(|database| &database.policies).map(AsRef::as_ref)
    }

    /// Every live shard with its database, policy and group, in no particular order.
    #[doc(hidden)]
    pub fn shards(&self) -> impl Iterator<Item = ShardPlace<'_>> {
        self.databases.iter().flat_map(|database| {
            database.policies.iter().flat_map(move |policy| {
                policy.groups.iter().flat_map(move |group| {
                    group.shards.iter().map(move |shard| ShardPlace {
                        database,
                        policy,
                        group,
                        shard,
                    })
                })
            })
        })
    }

    /// Finds a live shard with its database, policy and group. This is linear in the number of
    /// shards, so cache the result if it is needed often.
    #[doc(hidden)]
    #[must_use]
    pub fn shard(&self, id: ShardId) -> Option<ShardPlace<'_>> {
        self.shards().find(|place| place.shard.id == id)
    }
}

impl Database {
    /// The policy with this name, or the default one.
    #[must_use]
    pub fn policy_named(&self, name: Option<&str>) -> Option<&Policy> {
        let mut policies = self.policies.iter().map(AsRef::as_ref);
        policies.find(|policy: &&Policy| match name {
            Some(name) => policy.name == name,
            None => policy.id == self.default_policy,
        })
    }

    /// The policy with this name, or the default policy, as its `Arc`. Successive maps share this
    /// `Arc` for as long as the policy and its groups are unchanged.
    #[doc(hidden)]
    #[must_use]
    pub fn shared_policy(&self, name: Option<&str>) -> Option<&Arc<Policy>> {
        let id = self.policy_named(name)?.id;
        self.policies.iter().find(|policy| policy.id == id)
    }

    /// The policy with this id.
    #[doc(hidden)]
    #[must_use]
    pub fn policy(&self, id: PolicyId) -> Option<&Policy> {
        find(&self.policies, |policy| policy.id, id).map(AsRef::as_ref)
    }

    /// Mutable access to the policy with this id. It is copied first if another map shares it.
    #[doc(hidden)]
    pub fn policy_mut(&mut self, id: PolicyId) -> Option<&mut Policy> {
        find_mut(&mut self.policies, |policy| policy.id, id)
    }

    /// The measurement with this unescaped name.
    #[doc(hidden)]
    #[must_use]
    pub fn measurement(&self, name: &[u8]) -> Option<&Measurement> {
        self.schema().measurement(name)
    }

    /// The field with these unescaped names.
    #[doc(hidden)]
    #[must_use]
    pub fn field(&self, measurement: &[u8], field: &[u8]) -> Option<&Field> {
        self.measurement(measurement)?.field(field)
    }

    /// Removes fields from the measurement with this unescaped name. Also removes the measurement
    /// if it has no fields left.
    pub(crate) fn remove_fields(&mut self, measurement: &[u8], fields: &[FieldId]) {
        schemas::remove_fields(&mut self.measurements, measurement, fields);
    }
}

impl Measurement {
    /// The field with this unescaped name.
    #[must_use]
    pub fn field(&self, name: &[u8]) -> Option<&Field> {
        let at = self.fields.binary_search_by(|f| f.name.as_ref().cmp(name)).ok()?;
        self.fields.get(at)
    }
}

#[doc(hidden)]
impl Policy {
    /// The live group that contains `time`.
    #[must_use]
    pub fn group_at(&self, time: i64) -> Option<&Group> {
        let behind = self.groups.partition_point(|group| group.start <= time);
        let group = self.groups.get(behind.checked_sub(1)?)?;
        (time < group.end).then_some(group)
    }

    /// The bounds `[start, end)` of a new group for `time`, which must not be in a live group. They
    /// follow the group duration, and are clipped so that they overlap no live group.
    #[must_use]
    pub fn new_group_at(&self, time: i64) -> (i64, i64) {
        self.clip_to_gap(time, group_bounds(time, self.group_duration))
    }

    /// Shortens the time range `[start, end)` of a new group so that it overlaps no live group. The
    /// result lies in the gap between groups that contains `time`, so `time` must not be in a live
    /// group.
    #[must_use]
    pub fn clip_to_gap(&self, time: i64, (start, end): (i64, i64)) -> (i64, i64) {
        let behind = self.groups.partition_point(|group| group.start <= time);
        let before = behind.checked_sub(1).and_then(|at| self.groups.get(at));
        let start = before.map_or(start, |group| start.max(group.end));
        (start, self.groups.get(behind).map_or(end, |group| end.min(group.start)))
    }

    /// How many more owners the shard needs to reach this policy's replication factor. Owners that
    /// are down still count as owners.
    #[must_use]
    pub fn missing_copies(&self, shard: &Shard) -> usize {
        (self.replication as usize).saturating_sub(shard.owners.len())
    }

    /// A copy of the policy with its settings and tombstones, but without its groups.
    #[must_use]
    pub fn without_groups(&self) -> Self {
        Self {
            id: self.id,
            name: self.name.clone(),
            duration: self.duration,
            group_duration: self.group_duration,
            replication: self.replication,
            groups: Vec::new(),
            deleted: self.deleted.clone(),
        }
    }

    /// Whether the group's whole time range has been past retention for at least `grace_ns`.
    /// `now_ns` is the current time since the Unix epoch.
    #[must_use]
    pub fn is_over(&self, group: &Group, now_ns: u64, grace_ns: u64) -> bool {
        let horizon = i128::from(now_ns) - i128::from(grace_ns) - i128::from(self.duration);
        self.duration > 0 && i128::from(group.end) <= horizon
    }
}

impl Tombstone {
    /// Whether the group was deleted at least `keep_ns` before `now_ns`.
    #[must_use]
    pub fn is_old(&self, now_ns: u64, keep_ns: u64) -> bool {
        self.at_ns.saturating_add(keep_ns) <= now_ns
    }
}

impl Group {
    /// The attempt in progress to make this group end earlier, if there is one.
    #[must_use]
    pub fn closing(&self) -> Option<&Truncation> {
        self.truncation.as_ref().filter(|truncation| truncation.state == TruncationState::Closing)
    }

    /// The members that have not answered the current or cancelled attempt to make this group end
    /// earlier.
    pub fn unanswered(&self, map: &ClusterMap) -> Vec<NodeId> {
        let Some(truncation) = &self.truncation else { return Vec::new() };
        let members = map.active_nodes().map(|node| node.id);
        members.filter(|node| !truncation.consents.contains(node)).collect()
    }

    /// The shard that stores the series with this hash. Returns `None` only if the group has no
    /// shards.
    #[must_use]
    pub fn shard_for(&self, series_hash: u64) -> Option<&Shard> {
        let index = series_hash.checked_rem(self.shards.len() as u64)?;
        self.shards.get(usize::try_from(index).ok()?)
    }
}

fn find<T, K: Ord>(list: &[T], key: impl Fn(&T) -> K, wanted: K) -> Option<&T> {
    let at = list.binary_search_by(|item| key(item).cmp(&wanted)).ok()?;
    list.get(at)
}

fn find_mut<T: Clone, K: Ord>(
    list: &mut [Arc<T>],
    key: impl Fn(&T) -> K,
    wanted: K,
) -> Option<&mut T> {
    let at = list.binary_search_by(|item| key(item).cmp(&wanted)).ok()?;
    list.get_mut(at).map(Arc::make_mut)
}
