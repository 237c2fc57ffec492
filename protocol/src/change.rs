//! The commands that change the cluster's metadata, such as creating a database. Clients and nodes
//! request them, and the Raft log stores them.
//!
//! Invariant: variants and fields are only ever appended, because Raft logs on disks contain the
//! existing encoding. The result of a change is decided only when it is applied, from the metadata
//! at its log index. So simultaneous requests cannot contradict each other.

mod minor;
mod outcome;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::outcome::Outcome;
use crate::{
    definition::{Cursor, Definition, Edit, LostAccess, Progress, QueryState},
    deletion::{Deletion, DeletionRequest},
    encoding::{self, EncodingError},
    grant::{Access, GrantScope},
    growth::GrownGroup,
    id::{ClusterId, DatabaseId, Epoch, GroupId, MetaIndex, NodeId, PolicyId, ShardId, Version},
    map::{ClusterMap, Field, ForgetStep, NewMove, Wish},
    restore::RestoreStep,
    schema::FieldType,
    token::TokenHash,
};

/// The maximum number of shard groups that one [`Change::CreateGroups`] may create.
pub const MAX_NEW_GROUPS: usize = 32;

/// The settings of a retention policy that is to be created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicySpec {
    /// Its name.
    pub name: String,
    /// How long points are kept, in ns, or 0 to keep them forever.
    pub duration: u64,
    /// The time span of each shard group in ns, or 0 to derive it from `duration`.
    pub group_duration: u64,
    /// The replication factor, or 0 for the default of 3.
    pub replication: u32,
}

/// The settings to change in a retention policy. A setting that is `None` keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyChange {
    /// How long points are kept, in ns, or 0 to keep them forever.
    pub duration: Option<u64>,
    /// The time span of new shard groups in ns, or 0 to derive it from the policy's duration.
    pub group_duration: Option<u64>,
    /// The replication factor of new groups, or 0 for the default of 3.
    pub replication: Option<u32>,
}

/// A field to be registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewField {
    /// Unescaped measurement name.
    pub measurement: Bytes,
    /// Unescaped field name.
    pub field: Bytes,
    /// The field's type, as given by its first write.
    pub kind: FieldType,
}

impl NewField {
    /// Splits fields into commands of about 32 KiB each, because a large command would delay all
    /// other metadata changes.
    pub fn in_commands(fields: impl IntoIterator<Item = Self>) -> Vec<Vec<Self>> {
        let mut commands = Vec::<Vec<Self>>::new();
        let mut bytes = 0;
        for field in fields {
            let size = field.measurement.len() + field.field.len();
            bytes += size;
            match commands.last_mut() {
                Some(last) if bytes <= 32 << 10 => last.push(field),
                _ => {
                    commands.push(vec![field]);
                    bytes = size;
                }
            }
        }
        commands
    }
}

/// A node's reply to a truncation, which is an attempt to end a shard group earlier. The reply has
/// the latest point time that the node has already accepted, because the group must not end before
/// that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consent {
    /// The group.
    pub group: GroupId,
    /// The index of the command that began the truncation.
    pub truncation: MetaIndex,
    /// The time of the latest point that the node has accepted for the group, in a shard or in a
    /// hint. Only points at or after the requested end count. From now on, the node accepts no
    /// later point for the group.
    pub highest: Option<i64>,
}

/// A command that changes the cluster's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Change {
    /// The first command of a cluster.
    Bootstrap {
        /// The cluster's id, which the bootstrapping node chooses at random.
        cluster: ClusterId,
        /// The cluster's name, as in its certificates.
        name: String,
    },
    /// Adds a member. Repeating this with the same `name` and `instance` returns the same node id.
    AddNode {
        /// The node's name, as in its certificate.
        name: String,
        /// The address at which the node is reached, as `HOST:PORT`.
        addr: String,
        /// The node's failure domain.
        zone: Option<String>,
        /// A random number that identifies the node's data directory.
        instance: u128,
    },
    /// Records that a member has another address or zone after a restart.
    UpdateNode {
        /// The member.
        node: NodeId,
        /// The address at which the node is reached, as `HOST:PORT`.
        addr: String,
        /// The node's failure domain.
        zone: Option<String>,
    },
    /// Creates a database with one policy, which is its default. Repeating the same request is not
    /// an error.
    CreateDatabase {
        /// Its name; see [`crate::name`].
        name: String,
        /// Its first policy.
        policy: PolicySpec,
    },
    /// Drops a database with everything in it.
    DropDatabase {
        /// The database's name.
        name: String,
    },
    /// Makes sure that each of these times lies in a live (not deleted) shard group. It is refused
    /// if that takes more than [`MAX_NEW_GROUPS`] new groups.
    CreateGroups {
        /// The policy.
        policy: PolicyId,
        /// The times that need a group, in ns.
        times: Vec<i64>,
    },
    /// Registers the types of new fields. Fields that are registered already keep their types.
    RegisterFields {
        /// The database.
        database: DatabaseId,
        /// All new fields of a batch.
        fields: Vec<NewField>,
    },
    /// Removes a member permanently. This is refused while the member owns a live shard.
    RemoveNode {
        /// The member.
        node: NodeId,
    },
    /// Removes a member permanently, and leaves each of its live shards to the other owners. This
    /// is refused while it is the only owner of a shard.
    ///
    /// If the member is running, the other owners first pull the points that only this member has.
    /// While they do, the change is refused with `NotReady`, and the caller should ask again. It is
    /// refused with `Invalid` if no other owner of a shard can pull now. [`Change::Leave`] skips
    /// the pulling.
    LeaveNode {
        /// The member.
        node: NodeId,
    },
    /// Sets whether a member may vote in the metadata's Raft group.
    SetVoting {
        /// The member.
        node: NodeId,
        /// Whether the member may vote.
        votes: bool,
    },
    /// Sets a member's failure domain. This affects only groups that are created from now on.
    SetZone {
        /// The member.
        node: NodeId,
        /// The failure domain. With `None`, the node is a domain of its own.
        zone: Option<String>,
    },
    /// Creates a policy in a database. Repeating the same request is not an error.
    CreatePolicy {
        /// The database's name.
        database: String,
        /// The policy.
        policy: PolicySpec,
        /// Whether the policy becomes the database's default.
        default: bool,
    },
    /// Changes a policy, for groups that are made from now on.
    AlterPolicy {
        /// The database's name.
        database: String,
        /// The policy's name.
        name: String,
        /// The settings to change.
        change: PolicyChange,
    },
    /// Drops a policy with everything in it. Refused for the default one.
    DropPolicy {
        /// The database's name.
        database: String,
        /// The policy's name.
        name: String,
    },
    /// Makes a policy the one that is used when a write names none.
    SetDefaultPolicy {
        /// The database's name.
        database: String,
        /// The policy's name.
        name: String,
    },
    /// Creates the missing groups for these times, for many policies at once. A policy that was
    /// dropped meanwhile is skipped.
    PrecreateGroups {
        /// The groups to create, each as a policy and a time in ns.
        wanted: Vec<(PolicyId, i64)>,
    },
    /// Deletes the groups whose whole time range is older than their policy's retention period.
    ExpireGroups {
        /// How long a group must already have been expired at the time of the command, in ns.
        grace_ns: u64,
    },
    /// Begins to truncate (end earlier) every live shard group of a policy that reaches beyond
    /// `at`. Each group gets an end as near to `at` as its accepted points allow. A truncation that
    /// has begun already continues unchanged.
    TruncateGroups {
        /// The database's name.
        database: String,
        /// The policy's name.
        name: String,
        /// The wanted end, in ns.
        at: i64,
    },
    /// Records a member's replies for shard groups that are being truncated (ended earlier). A
    /// truncation is complete once every member has replied.
    ConsentGroups {
        /// The member.
        node: NodeId,
        /// For each group, the time of the latest point that the member has accepted.
        groups: Vec<Consent>,
    },
    /// Abandons the truncations (attempts to end a shard group earlier) that not every member has
    /// answered. Those groups keep their ends.
    ReopenGroups {
        /// The minimum age of a truncation at the time of the command, in ns.
        older_ns: u64,
    },
    /// Deletes a live group with everything in it.
    DeleteGroup {
        /// The group.
        group: GroupId,
    },
    /// Removes the tombstones of groups that were deleted long ago.
    PruneTombstones {
        /// How long a tombstone is kept, in ns, measured at the time of the command.
        keep_ns: u64,
    },
    /// Grants a client access to a database, within the limits of its certificate. Once a client
    /// has any grant, it may do only what is granted.
    Grant {
        /// The name in the client's certificate, or [`OTHERS`](crate::grant::OTHERS).
        client: String,
        /// The database's name. `None` means all databases, including future ones.
        database: Option<String>,
        /// The access to add, which must not be empty.
        access: Access,
    },
    /// Revokes access that was granted. The client is then limited to its remaining grants, even if
    /// none remain.
    Revoke {
        /// The client's name, as in `Grant`.
        client: String,
        /// The databases in which the access is revoked.
        scope: GrantScope,
        /// The access to revoke, which must not be empty.
        access: Access,
    },
    /// Removes all of a client's grants. The client then gets the default grants, which apply to
    /// every client without its own. If there are no default grants, only its certificate limits
    /// the client.
    ForgetGrants {
        /// The client's name, as in `Grant`.
        client: String,
    },
    /// Replaces a member whose disk is lost with a new node, which sends this request. The new node
    /// gets a new id and becomes an owner of the old node's shards, initially without their data.
    /// The epochs of these shards grow, and the old node is no longer a member. Repeating the
    /// request returns the same id.
    Replace {
        /// The member that is lost.
        old: NodeId,
        /// The name in the new node's certificate. It is the old node's name, or a name that no
        /// node has had.
        name: String,
        /// The address at which the new node is reached, as `HOST:PORT`.
        addr: String,
        /// The node's failure domain.
        zone: Option<String>,
        /// A random number that identifies the new node's data directory.
        instance: u128,
    },
    /// Marks shards as whole (fully replicated), because their owners have compared their copies
    /// and found them equal. Afterwards the map no longer lists those owners as possibly missing
    /// data. A shard is skipped if too few of its owners have agreed.
    Whole {
        /// The shards, each with the epoch in which its copies were compared.
        shards: Vec<(ShardId, Epoch)>,
        /// The nodes whose copies were found equal, ascending. For each shard, only its owners
        /// count. A former owner counts too, while it still keeps its copy in the last step of a
        /// move.
        agreed: Vec<NodeId>,
        /// Whether an operator has accepted the loss of any data that only the lost disks had. The
        /// agreement of a majority of a shard's owners is then enough.
        confirmed: bool,
    },
    /// Removes a member like `LeaveNode`, and also increases the epochs of its shards. Those shards
    /// do not count as fully replicated until the remaining owners have found their copies equal.
    /// The change is also refused while a shard cannot safely lose the node.
    ///
    /// Nodes propose this instead of `LeaveNode` once every member supports it. A client that sends
    /// this change itself gives up the points that only this member has.
    Leave {
        /// The member.
        node: NodeId,
    },
    /// Creates a token, which gives this access to any HTTP client that presents its secret to a
    /// gateway. Repeating the same request is not an error.
    CreateToken {
        /// The token's name: 1 to 64 characters of `A-Z a-z 0-9 . _ -`.
        name: String,
        /// The hash of its secret, which should have 256 random bits.
        hash: TokenHash,
        /// Whether the token may create and drop databases, and read and write all of them.
        admin: bool,
        /// The token's access to every database, including future ones.
        all: Access,
        /// Additional access to single databases, by name. No entry may have empty access.
        databases: Vec<(String, Access)>,
    },
    /// Revokes a token, so that its secret no longer gives any access.
    RevokeToken {
        /// Its name.
        name: String,
    },
    /// A member reports that it has lost the files of some shards. The map then lists the member as
    /// missing all data of those shards, and their epochs grow. A shard without another owner is
    /// unchanged.
    Lose {
        /// The member.
        node: NodeId,
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Adds access to an existing token. Its secret stays the same.
    GrantToken {
        /// Its name.
        name: String,
        /// The access to add for every database, including future ones.
        all: Access,
        /// The access to add for single databases, by name. No entry may have empty access.
        databases: Vec<(String, Access)>,
    },
    /// Begins shard moves that the leader has planned. A move is skipped if its shard's epoch has
    /// changed since the planning, or if the shard is already moving. A move whose first step
    /// changes the owners is also skipped if that change is not safe yet.
    BeginMoves {
        /// The moves.
        moves: Vec<NewMove>,
    },
    /// Begins to truncate one group, as [`Self::TruncateGroups`] does for a whole policy. An owner
    /// asks for this when a shard has grown large. The leader proposes it only if every member
    /// answers.
    EndGroup {
        /// The group.
        group: GroupId,
        /// The wanted end, in ns.
        at: i64,
    },
    /// Records a deletion, and removes the fields that it drops. A request that is recorded already
    /// changes nothing. The node that answers [`Delete`](crate::message::Delete) proposes this,
    /// once it has chosen the version.
    Delete {
        /// The deletion that the admin has requested.
        request: DeletionRequest,
        /// The highest version that the deletion covers.
        version: Version,
    },
    /// Takes one step of restoring a database from a backup.
    Restore {
        /// The step.
        step: RestoreStep,
    },
    /// Makes nodes owners of the shards that they have copied in a move. A shard is skipped if its
    /// epoch has changed, or if one of its owners is missing its data. Once the owners have found
    /// their copies equal, [`Self::Whole`] takes the next step of the move.
    CountMoves {
        /// Each shard, with its expected epoch and its new owner. In that epoch, enough owners must
        /// have answered a `Fence`, which confirms that their writes under older maps have ended.
        shards: Vec<(ShardId, Epoch, NodeId)>,
    },
    /// Cancels shard moves. If the receiving node has already become an owner, it is removed again,
    /// provided that the shard can safely lose it. A move that has already removed the old owner is
    /// not cancelled.
    CancelMoves {
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Records an operator's wish, such as to drain a node, which the leader fulfils by moving
    /// shards. The node that answers [`MakeWish`](crate::message::MakeWish) proposes this, once it
    /// has found moves that would fulfil the wish.
    Wish {
        /// The wish.
        wish: Wish,
    },
    /// A member reports that its disk is nearly full, or has free space again. New groups avoid
    /// members that are nearly full.
    SetRoom {
        /// The member.
        node: NodeId,
        /// Whether the member's disk has enough free space.
        has_room: bool,
    },
    /// Gives each policy of a database its own list of fields, instead of the list that the whole
    /// database shares. Nodes propose this before a database gets its second policy. They also
    /// propose it for databases that already had several policies before protocol 1.4. A policy
    /// that has its own list keeps it.
    SeparateSchemas {
        /// The database.
        database: DatabaseId,
    },
    /// Registers the types of new fields in a policy that has its own list of fields. Fields that
    /// are registered already keep their types.
    RegisterPolicyFields {
        /// The database.
        database: DatabaseId,
        /// The policy.
        policy: PolicyId,
        /// The fields.
        fields: Vec<NewField>,
    },
    /// Reports a member's progress in an [inventory](crate::map::FieldInventory). In an inventory,
    /// every member searches its shards of a policy to find out which fields they hold. The
    /// inventory ends when all members have reported that they have searched.
    ReportInventory {
        /// The member.
        node: NodeId,
        /// The policy.
        policy: PolicyId,
        /// A hash of the epochs that the policy's shards had when the member searched them for
        /// fields. It is `None` if the member has not searched yet, and has only finished its
        /// earlier writes and delivered its hints.
        searched: Option<u64>,
    },
    /// A step of a restore that gives one policy of the new database its own list of fields. It
    /// adds fields to that list with the ids that they have in the backup.
    RestoreSchema {
        /// The new database.
        database: DatabaseId,
        /// Its policy.
        policy: PolicyId,
        /// Each field with the unescaped name of its measurement.
        fields: Vec<(Bytes, Field)>,
    },
    /// Lets the names of databases and policies use [nearly any printable text](crate::name),
    /// instead of only `A-Z a-z 0-9 . _ -`. Nodes propose this before the first new name.
    AllowAllNames,
    /// Changes a user, a continuous query or a subscription.
    Define {
        /// The change.
        edit: Edit,
    },
    /// Restores the users, continuous queries and subscriptions of a backup, for the databases that
    /// are being restored. Users are created only in a cluster that
    /// [has never had another database](crate::restore::is_new). A user that already exists with
    /// the same password gets its rights back.
    RestoreDefinitions {
        /// The definitions, with the ids of the new databases and policies.
        definitions: Vec<Definition>,
    },
    /// Acquires or renews a gateway's turn, which is its lease on running continuous queries and
    /// subscriptions, and records their progress. It is refused with `AlreadyExists` while another
    /// gateway has the turn. This command does not advance the index of the map.
    Run {
        /// A random number that the gateway chooses when it starts.
        runner: u128,
        /// The gateway's display name.
        name: String,
        /// How long the gateway's lease lasts from the time of the command, in ns. With 0, the
        /// gateway gives the lease up.
        for_ns: u64,
        /// The progress records that have changed.
        progress: Vec<Progress>,
    },
    /// Acquires or renews a gateway's lease on running the continuous queries, and stores the state
    /// of those queries. Gateways that also renew the lease with
    /// [`KeepTurn`](crate::message::KeepTurn) send this change instead of [`Self::Run`].
    Checkpoint {
        /// A random number that the gateway chooses each time it acquires the lease on running the
        /// queries.
        runner: u128,
        /// The gateway's display name.
        name: String,
        /// How long the gateway's lease lasts without a renewal, in ns. With 0, the gateway gives
        /// the lease up.
        for_ns: u64,
        /// The progress records that have changed.
        progress: Vec<Progress>,
        /// The states of continuous queries that have changed.
        queries: Vec<QueryState>,
        /// How far the gateway has read each node's log of the data that has entered its shards.
        /// With `None`, the stored positions stay.
        cursors: Option<Vec<Cursor>>,
    },
    /// Restores the states of continuous queries from a backup, for the databases that are being
    /// restored.
    RestoreQueryStates {
        /// The new database, the name and the state of each query.
        states: Vec<(DatabaseId, String, QueryState)>,
    },
    /// Repeats revocations that were lost when this cluster was recovered from the loss of its Raft
    /// majority. A node of the old cluster proposes this when it returns, with the access that its
    /// own log allows. Any other access is revoked, unless it was granted again after the recovery.
    Withdraw {
        /// The access that the old cluster still allowed, according to the returning node.
        lost: LostAccess,
    },
    /// Raises the [limit of fields](crate::schema::MAX_FIELDS) per measurement. A node proposes
    /// this before the first new name.
    AllowManyFields,
    /// Raises the [limit of measurements](crate::schema::MAX_MEASUREMENTS), and bounds the
    /// [bytes of all names](crate::schema::MAX_NAME_BYTES). A node proposes this before the first
    /// new name.
    AllowManyMeasurements,
    /// Creates a continuous query, like [`Self::Define`] with an [`Edit::CreateQuery`], and also
    /// records the write version at which that happens. The leader proposes this variant in place
    /// of `Define`.
    DefineAt {
        /// The edit that creates the continuous query.
        edit: Edit,
        /// The write version at the query's creation. Stored values with a lower version cannot be
        /// results of this query.
        version: Version,
    },
    /// Restores the states of continuous queries from a backup, and records the write version at
    /// which that happens. The leader proposes this variant in place of
    /// [`Self::RestoreQueryStates`].
    RestoreQueryStatesAt {
        /// The new database, the name and the state of each query.
        states: Vec<(DatabaseId, String, QueryState)>,
        /// The version at which the restore happens. It may be ahead of the clock.
        version: Version,
    },
    /// Records a deletion by the rules of protocol 1.6. Under those rules, deletion records are
    /// smaller, so more of them fit within the size limit. The leader proposes this variant in
    /// place of [`Self::Delete`].
    DeleteShared {
        /// The request.
        request: DeletionRequest,
        /// The highest version that it covers.
        version: Version,
    },
    /// Restores the deletion records of a backup by the rules of protocol 1.6, under which more
    /// records fit within the size limit. The leader proposes this variant in place of
    /// [`RestoreStep::Deletions`].
    RestoreSharedDeletions {
        /// The new database.
        database: DatabaseId,
        /// The records.
        deletions: Vec<Deletion>,
    },
    /// Lets a cluster that has never had a database keep counting as [new](crate::restore::is_new),
    /// even if it begins a restore and abandons it. That matters because only a new cluster gets
    /// the tokens and users of a backup. A cluster that is not new refuses this.
    StayNew,
    /// Takes one step in the garbage collection of fields that no longer have values.
    #[doc(hidden)]
    Forget {
        /// The step.
        step: ForgetStep,
    },
    /// Lets the new groups of a policy cover several weeks as long as they hold little data. This
    /// has an effect only while the policy's group duration is seven days, and ends when
    /// [`Self::AlterPolicy`] sets a group duration.
    LetGroupsGrow {
        /// The policy.
        policy: PolicyId,
    },
    /// Creates shard groups that cover several weeks. It does nothing if the policy does not allow
    /// such long groups.
    #[doc(hidden)]
    CreateGrownGroups {
        /// The policy.
        policy: PolicyId,
        /// The groups to create. At most [`MAX_NEW_GROUPS`] of them may be new.
        groups: Vec<GrownGroup>,
    },
    /// Like [`Self::CreateDatabase`], but the new policy allows shard groups of several weeks while
    /// they hold little data. The leader proposes this variant in place of `CreateDatabase`.
    #[doc(hidden)]
    CreateGrowingDatabase {
        /// Its name.
        name: String,
        /// Its first policy.
        policy: PolicySpec,
    },
    /// Like [`Self::CreatePolicy`], but the new policy allows shard groups of several weeks while
    /// they hold little data. The leader proposes this variant in place of `CreatePolicy`.
    #[doc(hidden)]
    CreateGrowingPolicy {
        /// The database's name.
        database: String,
        /// The policy.
        policy: PolicySpec,
        /// Whether the policy becomes the database's default.
        default: bool,
    },
    /// Like [`Self::ExpireGroups`], but deletes only groups that it lists. The leader proposes this
    /// variant in its place while other groups wait for the time to be confirmed.
    #[doc(hidden)]
    ExpireListedGroups {
        /// How long a group must already have been expired at the time of the command, in ns.
        grace_ns: u64,
        /// The groups that may be deleted.
        groups: Vec<GroupId>,
    },
}

impl Change {
    /// The change that registers new fields for a policy. The fields go into the policy's own list
    /// of fields if `map` has a complete one, and otherwise into the list that the whole database
    /// shares.
    #[must_use]
    pub fn register_fields(
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
        fields: Vec<NewField>,
    ) -> Self {
        match map.complete_schema(policy) {
            Some(_) => Self::RegisterPolicyFields { database, policy, fields },
            None => Self::RegisterFields { database, fields },
        }
    }

    /// Encodes the change with postcard. Later versions may append fields.
    ///
    /// # Errors
    /// Fails only if memory runs out.
    pub fn encode(&self) -> Result<Bytes, EncodingError> {
        encoding::to_vec(self).map(Bytes::from)
    }

    /// Reads what [`Change::encode`] has written.
    ///
    /// # Errors
    /// Fails if the bytes are not a change that this version knows.
    pub fn decode(bytes: &[u8]) -> Result<Self, EncodingError> {
        encoding::take_from_bytes(bytes).map(|(change, _)| change)
    }
}
