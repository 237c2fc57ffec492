//! The cluster map: the metadata that lists nodes, databases, shard groups, shards and fields.
//!
//! Only the Raft state machine changes the map. Clients and nodes hold immutable snapshots, which
//! share their unchanged parts (copy-on-write). Keeping an older map, or finding the difference
//! between two, is therefore cheap however large they are.
//!
//! Invariants: lists are sorted by id, and groups by their start. Ids are never reused. The live
//! groups of a policy never overlap. A group's start and its number of shards never change. Its end
//! only moves earlier, and never before a stored point.

mod compare;
mod deletions;
mod delta;
mod differences;
mod forgetting;
mod moves;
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
pub use schemas::{FieldInventory, PolicySchema, Schema, add_fields};
pub use whole::{NotWhole, may_lack};
pub use wishes::{Draining, GroupCopies, Wish, Wishes};

/// Everything metadata knows, at one index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// The last command included.
    pub index: MetaIndex,
    /// The cluster, drawn at bootstrap.
    pub cluster: ClusterId,
    /// The cluster's name, as in its certificates.
    pub name: String,
    /// Members and former members.
    pub nodes: Vec<Node>,
    /// Databases.
    pub databases: Vec<Arc<Database>>,
    /// The next id of each kind.
    pub next: NextIds,
    /// The grants of each client. Only nodes know them, so no encoding of the map has them.
    #[serde(skip)]
    pub grants: Vec<Arc<ClientGrants>>,
    /// The live shards that are not whole, ascending; as a rule none. Known to nodes alone, as grants are:
    /// earlier clients could not read it.
    #[serde(skip)]
    pub not_whole: Vec<Arc<NotWhole>>,
    /// What gateways let senders do, ascending by name. Known to nodes alone, as grants are: clients ask for what
    /// concerns them.
    #[serde(skip)]
    pub tokens: Vec<Arc<Token>>,
    /// The deletions of each database that has any, ascending by database. Known to nodes alone, as grants are.
    #[serde(skip)]
    pub deletions: Vec<Arc<Deletions>>,
    /// The moves that are under way, ascending by shard. Known to nodes alone.
    #[serde(skip)]
    pub moves: Vec<Arc<Move>>,
    /// What moves are to reach. Known to nodes alone.
    #[serde(skip)]
    pub wishes: Arc<Wishes>,
    /// The fields of the policies that have their own, ascending by policy. They travel beside the map, to clients from
    /// minor 4 on.
    #[serde(skip)]
    pub schemas: Vec<Arc<PolicySchema>>,
    /// Users, continuous queries and subscriptions, ascending by key. Known to nodes alone: clients ask for them.
    #[serde(skip)]
    pub definitions: Vec<Arc<Definition>>,
    /// Which gateway runs those, and how far it is. Known to nodes alone. This and the checkpoint change without a new
    /// index, so that no client is woken for them.
    #[serde(skip)]
    pub runs: Arc<Runs>,
    /// Whether databases and policies may have [all names](crate::name). Known to nodes alone.
    #[serde(skip)]
    pub allows_all_names: bool,
    /// The state of the continuous queries. Known to nodes alone.
    #[serde(skip)]
    pub checkpoint: Arc<Checkpoint>,
    /// Whether measurements have the higher [limit of fields](crate::schema::MAX_FIELDS). Known to nodes alone.
    #[serde(skip)]
    pub allows_many_fields: bool,
    /// Whether databases have the higher [limit of measurements](crate::schema::MAX_MEASUREMENTS). Known to nodes alone.
    #[serde(skip)]
    pub allows_many_measurements: bool,
    /// The fields that are about to be forgotten. Known to nodes alone.
    #[doc(hidden)]
    #[serde(skip)]
    pub forgetting: Arc<Forgetting>,
}

/// The next id of each kind; 1 at first, since 0 means "none".
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextIds {
    /// Next node.
    pub node: u64,
    /// Next database.
    pub database: u32,
    /// Next policy.
    pub policy: u32,
    /// Next group.
    pub group: u64,
    /// Next shard.
    pub shard: u64,
    /// Next field.
    pub field: u32,
}

impl Default for NextIds {
    fn default() -> Self {
        Self { node: 1, database: 1, policy: 1, group: 1, shard: 1, field: 1 }
    }
}

/// Whether a node takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// The node may own shards.
    Active,
    /// The node has left or was removed. Its id and name stay taken.
    Removed,
    /// The node may own shards and follows the metadata, but never votes.
    NonVoter,
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Its name, as in its certificate.
    pub name: String,
    /// Where to dial it, `HOST:PORT`.
    pub addr: String,
    /// Its failure domain.
    pub zone: Option<String>,
    /// Whether it takes part.
    pub state: NodeState,
    /// Drawn once per data directory.
    pub instance: u128,
}

impl Node {
    /// Whether it is a member of the cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.state != NodeState::Removed
    }
}

/// A database.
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
    /// The first id and type of each field name, sorted by measurement name. See [`ClusterMap::schema`].
    pub measurements: Vec<Arc<Measurement>>,
}

/// A retention policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Its id.
    pub id: PolicyId,
    /// Its name.
    pub name: String,
    /// How long points are kept, in ns; 0 for ever.
    pub duration: u64,
    /// Length of new groups, in ns.
    pub group_duration: u64,
    /// Copies of each shard that are wanted.
    pub replication: u32,
    /// Live groups, sorted by start.
    pub groups: Vec<Arc<Group>>,
    /// Groups that were deleted lately, oldest first. Nothing depends on them: a shard that is not live
    /// and has an id that was given is gone.
    pub deleted: Vec<Tombstone>,
}

/// The record of a deleted group, which is kept for a while for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// Its id.
    pub group: GroupId,
    /// First time it had, in ns.
    pub start: i64,
    /// The time behind the last, in ns.
    pub end: i64,
    /// Its shards.
    pub shards: Vec<ShardId>,
    /// When it was deleted, ns since the Unix epoch by the leader's clock.
    pub at_ns: u64,
    /// Why.
    pub reason: DeleteReason,
}

/// Why a group was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteReason {
    /// All of its points were beyond the policy's duration.
    Expired,
    /// The group was truncated and had no points.
    Emptied,
    /// An operator has deleted the group.
    Asked,
}

/// The shards of one time range `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Its id.
    pub id: GroupId,
    /// First time, in ns.
    pub start: i64,
    /// The time behind the last, in ns.
    pub end: i64,
    /// Its shards; a series is in `shards[hash % len]`.
    pub shards: Vec<Shard>,
    /// The truncation in progress, or the reason why the last one changed nothing.
    pub truncation: Option<Truncation>,
}

/// An end that a group may get once every member has said what it has accepted for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Truncation {
    /// The command that began it: consents to an earlier one do not count.
    pub index: MetaIndex,
    /// The earliest end that the group may get, in ns; not before its start.
    pub at: i64,
    /// When it began, ns since the Unix epoch by the leader's clock.
    pub since_ns: u64,
    /// The latest time at or after `at` that a member has accepted, among the members that have answered.
    pub highest: Option<i64>,
    /// Members that have answered, ascending.
    pub consents: Vec<NodeId>,
    /// How it stands.
    pub state: TruncationState,
}

/// How a truncation stands. One that has ended with another end, or with the group deleted, is not
/// kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TruncationState {
    /// Points at or behind `at` are refused until every member has answered.
    Closing,
    /// There are points or hints up to the group's end: it stayed as it was.
    Kept,
    /// A member did not answer in time, or left meanwhile, so the group is unchanged.
    Reopened,
}

/// A shard and who keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// Its id.
    pub id: ShardId,
    /// Grows with every change of its owners; with those that only leave since minor 1 of the protocol. A live
    /// write is taken at the epoch that it was made for, and at no other.
    pub epoch: Epoch,
    /// Owners, each once.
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

/// Where a shard stands in the map.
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
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        find(&self.nodes, |node| node.id, id)
    }

    /// The members, voting or not, in order of id.
    pub fn active_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_member())
    }

    /// The member with this name. Nodes that were replaced keep theirs, beside the member that has it now.
    #[must_use]
    pub fn member_named(&self, name: &str) -> Option<&Node> {
        self.active_nodes().find(|node| node.name == name)
    }

    /// What messages call a node after the word "node": its name, or "with id 3" if this map does not have it. A bare
    /// id would mislead, because node 3 may well be named n2.
    #[must_use]
    pub fn name_of(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| format!("with id {id}"), |node| node.name.clone())
    }

    /// The node a person means by a number or a name: the member of that name, if there is one.
    #[must_use]
    pub fn node_named(&self, text: &str) -> Option<&Node> {
        let by_name = || self.nodes.iter().find(|node| node.name == text);
        let named = self.member_named(text).or_else(by_name);
        named.or_else(|| self.node(NodeId(text.parse().ok()?)))
    }

    /// The grants that limit a client: its own, or else those for all clients without their own. With `None`, only its
    /// certificate limits it.
    #[must_use]
    pub fn limits(&self, client: &str) -> Option<&Arc<ClientGrants>> {
        self.grants_of(client).or_else(|| self.grants_of(OTHERS))
    }

    /// The grants under exactly this name.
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
    #[must_use]
    pub fn database(&self, id: DatabaseId) -> Option<&Database> {
        find(&self.databases, |database| database.id, id).map(AsRef::as_ref)
    }

    /// The database with this id, to be changed: no other map sees it.
    pub fn database_mut(&mut self, id: DatabaseId) -> Option<&mut Database> {
        find_mut(&mut self.databases, |database| database.id, id)
    }

    /// The policy with this id, to be changed: no other map sees it.
    pub fn policy_mut(&mut self, id: PolicyId) -> Option<&mut Policy> {
        let mut databases = self.databases.iter_mut();
        let database = databases.find(|database| database.policy(id).is_some())?;
        Arc::make_mut(database).policy_mut(id)
    }

    /// The policy that has this live group, and the group. Linear in the number of groups.
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<(&Policy, &Group)> {
        self.policies().find_map(|policy| {
            let group = policy.groups.iter().find(|group| group.id == id)?;
            Some((policy, group.as_ref()))
        })
    }

    /// Every policy of every database.
    pub fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.databases.iter().flat_map(|database| &database.policies).map(AsRef::as_ref)
    }

    /// Every live shard with its place, in no particular order.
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

    /// The place of a live shard. Linear in the number of shards: keep the result where it is
    /// needed often.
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

    /// As [`Self::policy_named`], shared with every map in which the policy and its groups are the same.
    #[must_use]
    pub fn shared_policy(&self, name: Option<&str>) -> Option<&Arc<Policy>> {
        let id = self.policy_named(name)?.id;
        self.policies.iter().find(|policy| policy.id == id)
    }

    /// The policy with this id.
    #[must_use]
    pub fn policy(&self, id: PolicyId) -> Option<&Policy> {
        find(&self.policies, |policy| policy.id, id).map(AsRef::as_ref)
    }

    /// The policy with this id, to be changed: no other map sees it.
    pub fn policy_mut(&mut self, id: PolicyId) -> Option<&mut Policy> {
        find_mut(&mut self.policies, |policy| policy.id, id)
    }

    /// The measurement with this unescaped name.
    #[must_use]
    pub fn measurement(&self, name: &[u8]) -> Option<&Measurement> {
        self.schema().measurement(name)
    }

    /// The field with these unescaped names.
    #[must_use]
    pub fn field(&self, measurement: &[u8], field: &[u8]) -> Option<&Field> {
        self.measurement(measurement)?.field(field)
    }

    /// Removes fields from the measurement with this unescaped name, and the measurement if it has no others.
    pub fn remove_fields(&mut self, measurement: &[u8], fields: &[FieldId]) {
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

impl Policy {
    /// The live group that contains `time`.
    #[must_use]
    pub fn group_at(&self, time: i64) -> Option<&Group> {
        let behind = self.groups.partition_point(|group| group.start <= time);
        let group = self.groups.get(behind.checked_sub(1)?)?;
        (time < group.end).then_some(group)
    }

    /// The bounds `[start, end)` that a new group for `time` gets, which is in no live group: those of the
    /// group duration, clipped to the gap between the live groups.
    #[must_use]
    pub fn new_group_at(&self, time: i64) -> (i64, i64) {
        self.clip_to_gap(time, group_bounds(time, self.group_duration))
    }

    /// Clips bounds around `time`, which is in no live group, to the gap between the live groups.
    #[doc(hidden)]
    #[must_use]
    pub fn clip_to_gap(&self, time: i64, (start, end): (i64, i64)) -> (i64, i64) {
        let behind = self.groups.partition_point(|group| group.start <= time);
        let before = behind.checked_sub(1).and_then(|at| self.groups.get(at));
        let start = before.map_or(start, |group| start.max(group.end));
        (start, self.groups.get(behind).map_or(end, |group| end.min(group.start)))
    }

    /// How many copies a shard of this policy has less than it wants, nodes that are down counted as there.
    #[must_use]
    pub fn missing_copies(&self, shard: &Shard) -> usize {
        (self.replication as usize).saturating_sub(shard.owners.len())
    }

    /// The policy's settings and tombstones alone.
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

    /// Whether all points that a group can hold have been beyond the policy's duration for
    /// `grace_ns`, at this time since the Unix epoch.
    #[must_use]
    pub fn is_over(&self, group: &Group, now_ns: u64, grace_ns: u64) -> bool {
        let horizon = i128::from(now_ns) - i128::from(grace_ns) - i128::from(self.duration);
        self.duration > 0 && i128::from(group.end) <= horizon
    }
}

impl Tombstone {
    /// Whether the group was deleted `keep_ns` ago, at this time since the Unix epoch.
    #[must_use]
    pub fn is_old(&self, now_ns: u64, keep_ns: u64) -> bool {
        self.at_ns.saturating_add(keep_ns) <= now_ns
    }
}

impl Group {
    /// The truncation in progress.
    #[must_use]
    pub fn closing(&self) -> Option<&Truncation> {
        self.truncation.as_ref().filter(|it| it.state == TruncationState::Closing)
    }

    /// The members that have not answered the present or the cancelled truncation.
    pub fn unanswered(&self, map: &ClusterMap) -> Vec<NodeId> {
        let Some(truncation) = &self.truncation else { return Vec::new() };
        let members = map.active_nodes().map(|node| node.id);
        members.filter(|node| !truncation.consents.contains(node)).collect()
    }

    /// The shard of the series with this hash; none only if the group has no shards.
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
