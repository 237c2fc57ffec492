//! Changes of metadata, as clients and nodes request them and as the Raft log stores them.
//!
//! Invariant: variants and fields are only ever appended, because logs on disks contain them. The result of a
//! change is decided when it is applied, from the state at that index, so simultaneous requests cannot
//! contradict each other.

mod minor;
mod outcome;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::outcome::Outcome;
use crate::{
    definition::{Cursor, Definition, Edit, LostAccess, Progress, QueryState},
    deletion::{Deletion, DeletionRequest},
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

/// A node's reply to the truncation of a group, with the latest time that it has already accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consent {
    /// The group.
    pub group: GroupId,
    /// The index of the command that began the truncation.
    pub truncation: MetaIndex,
    /// The latest time, at or after the requested end, that the node has stored or holds a hint for
    /// in any shard of the group. From now on, the node accepts no later time for the group.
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
    /// Adds a member. Repeating this with the same name and instance returns the same id.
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
    /// A member has another address or zone after a restart.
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
    /// Makes sure that there is a live group for each of these times. Refused for more than
    /// [`MAX_NEW_GROUPS`] new ones.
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
    /// If the member is running, the other owners first pull the points that only it has. The change is refused with
    /// `NotReady` while that goes on, so ask again, and with `Invalid` if no other owner of a shard can pull now.
    /// [`Change::Leave`] skips this step. Nodes of protocol 1.2 and earlier always skip it.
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
    /// Creates the missing groups for these times, for many policies at once. A policy that was dropped meanwhile is
    /// skipped.
    PrecreateGroups {
        /// The groups to create, each as a policy and a time in ns.
        wanted: Vec<(PolicyId, i64)>,
    },
    /// Deletes the groups whose whole time range is older than their policy's retention period.
    ExpireGroups {
        /// How long a group must already have been expired at the time of the command, in ns.
        grace_ns: u64,
    },
    /// Begins to truncate every live group of a policy that reaches beyond `at`. Each gets an end as near to `at` as
    /// its accepted points allow. A truncation that has begun already continues unchanged.
    TruncateGroups {
        /// The database's name.
        database: String,
        /// The policy's name.
        name: String,
        /// The wanted end, in ns.
        at: i64,
    },
    /// Records a member's replies for groups that are being truncated. The reply of the last member
    /// completes a truncation.
    ConsentGroups {
        /// The member.
        node: NodeId,
        /// For each group, the latest time that the member has accepted.
        groups: Vec<Consent>,
    },
    /// Abandons the truncations that not every member has answered. Their groups stay unchanged.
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
    /// Removes all of a client's grants. The client then falls under the default grants for other
    /// clients, or is limited only by its certificate if there are none.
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
        /// The name in the new node's certificate. It is the old node's name, or a name that no node has had.
        name: String,
        /// The address at which the new node is reached, as `HOST:PORT`.
        addr: String,
        /// The node's failure domain.
        zone: Option<String>,
        /// A random number that identifies the new node's data directory.
        instance: u128,
    },
    /// Marks shards as whole, because their owners have compared their copies in these epochs and
    /// agree. No owner counts as lacking afterwards. A shard is skipped if too few of its owners
    /// have agreed.
    Whole {
        /// The shards, each with the epoch in which its copies were compared.
        shards: Vec<(ShardId, Epoch)>,
        /// The nodes whose copies agree, ascending. For each shard, only its owners count, plus a
        /// former owner that a move is still releasing.
        agreed: Vec<NodeId>,
        /// Whether an operator has accepted the loss of any data that only the lost disks had. The
        /// agreement of a majority of a shard's owners is then enough.
        confirmed: bool,
    },
    /// Like `LeaveNode`, but the shards' epochs grow, and they are not whole until their owners
    /// have agreed. It is also refused while a shard cannot safely lose the node. Nodes propose it
    /// instead of `LeaveNode` once every member supports it. A client that sends this change itself
    /// gives up the points that only this member has.
    Leave {
        /// The member.
        node: NodeId,
    },
    /// Creates a token, which gives this access to any HTTP client that presents its secret to a
    /// gateway. Repeating the same request is not an error.
    CreateToken {
        /// The token's name: 1 to 64 characters of `A-Z a-z 0-9 . _ -`.
        name: String,
        /// The hash of its secret, which must have 256 random bits.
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
    /// A member reports that it has lost the files of shards. It then counts as missing all their
    /// data, and their epochs grow. A shard without another owner is unchanged.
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
    /// Begins shard moves, which the leader proposes. A move is skipped if its shard's epoch has
    /// changed, if the shard is already moving, or if the move would change the owners at once and
    /// that is not safe yet.
    BeginMoves {
        /// The moves.
        moves: Vec<NewMove>,
    },
    /// Begins to truncate one group, as [`Self::TruncateGroups`] does for a whole policy. An owner asks for this when
    /// a shard has grown large. The leader proposes it only if every member answers.
    EndGroup {
        /// The group.
        group: GroupId,
        /// The wanted end, in ns.
        at: i64,
    },
    /// Records a deletion, and removes the fields that it drops. A request that is recorded already changes nothing. The
    /// node that answers [`Delete`](crate::message::Delete) proposes this, once it has chosen the version.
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
    /// Promotes the targets of moves to owners, once they have copied their shards. A shard is
    /// skipped if its epoch has changed, or if an owner is missing its data. When the shard is
    /// whole again, [`Self::Whole`] takes the next step of the move.
    CountMoves {
        /// Each shard, the epoch in which enough of its owners have answered a fence, and its new owner.
        shards: Vec<(ShardId, Epoch, NodeId)>,
    },
    /// Cancels moves. A target that has already become an owner is removed again, if the shard can
    /// safely lose it. A move that is already releasing its former owner continues.
    CancelMoves {
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Records an operator's wish, such as a drain, which the leader fulfils by moving shards. The
    /// node that answers [`MakeWish`](crate::message::MakeWish) proposes this, once it has found a
    /// plan.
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
    /// Gives each policy of a database its own list of fields, if it has none. Nodes propose this before a database gets its
    /// second policy, and for databases that had several before minor 4.
    SeparateSchemas {
        /// The database.
        database: DatabaseId,
    },
    /// Registers the types of new fields in a policy that has its own list. Fields that it has already keep their types.
    RegisterPolicyFields {
        /// The database.
        database: DatabaseId,
        /// The policy.
        policy: PolicyId,
        /// The fields.
        fields: Vec<NewField>,
    },
    /// A member reports a step of an [inventory](crate::map::FieldInventory). The last report ends it.
    ReportInventory {
        /// The member.
        node: NodeId,
        /// The policy.
        policy: PolicyId,
        /// The hash of the shard epochs at which the member searched its fields. It is `None` if
        /// the member has so far only finished its earlier writes and delivered its hints.
        searched: Option<u64>,
    },
    /// Gives a policy of a database that is being restored its own list of fields, and adds fields
    /// with the ids that they have in the backup.
    RestoreSchema {
        /// The new database.
        database: DatabaseId,
        /// Its policy.
        policy: PolicyId,
        /// Each field with the unescaped name of its measurement.
        fields: Vec<(Bytes, Field)>,
    },
    /// Lets databases and policies have [all names](crate::name). Nodes propose this before
    /// creating the first database or policy that needs it.
    AllowAllNames,
    /// Changes a user, a continuous query or a subscription.
    Define {
        /// The change.
        edit: Edit,
    },
    /// Adds the definitions of a backup to the databases that are being restored. Users are created
    /// only in a cluster that [is new](crate::restore::is_new). A user that already exists with the
    /// same password gets its rights back.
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
        /// How long the turn lasts from the time of the command, in ns. With 0, the gateway gives it up.
        for_ns: u64,
        /// The progress records that have changed.
        progress: Vec<Progress>,
    },
    /// Like [`Self::Run`], for a gateway that renews its turn with [`KeepTurn`](crate::message::KeepTurn). It also stores the
    /// state of continuous queries.
    Checkpoint {
        /// A random number that the gateway chooses for each turn.
        runner: u128,
        /// The gateway's display name.
        name: String,
        /// How long the turn lasts without a renewal, in ns. With 0, the gateway gives it up.
        for_ns: u64,
        /// The progress records that have changed.
        progress: Vec<Progress>,
        /// The states of continuous queries that have changed.
        queries: Vec<QueryState>,
        /// The new position in each node's log of arrivals, or `None` to keep the stored positions.
        cursors: Option<Vec<Cursor>>,
    },
    /// Gives the continuous queries of databases that are being restored their states from the backup.
    RestoreQueryStates {
        /// The new database, the name and the state of each query.
        states: Vec<(DatabaseId, String, QueryState)>,
    },
    /// Revokes the access that the lost predecessor of this cluster had revoked, unless that access
    /// was set again after the recovery. A node of the lost cluster proposes this when it returns.
    Withdraw {
        /// The access that the lost cluster still allowed.
        lost: LostAccess,
    },
    /// Raises the [limit of fields](crate::schema::MAX_FIELDS). A node proposes this when a command
    /// reaches the lower limit.
    AllowManyFields,
    /// Raises the [limit of measurements](crate::schema::MAX_MEASUREMENTS), and bounds the
    /// [bytes of all names](crate::schema::MAX_NAME_BYTES). A node proposes this when the cluster first needs either.
    AllowManyMeasurements,
    /// Like [`Self::Define`] for an [`Edit::CreateQuery`], but with a version. The leader proposes
    /// this variant instead.
    DefineAt {
        /// The edit that creates the continuous query.
        edit: Edit,
        /// Values with a lower version are not results of this query.
        version: Version,
    },
    /// Like [`Self::RestoreQueryStates`], but with a version. The leader proposes this variant
    /// instead.
    RestoreQueryStatesAt {
        /// The new database, the name and the state of each query.
        states: Vec<(DatabaseId, String, QueryState)>,
        /// The version at which the restore happens. It may be ahead of the clock.
        version: Version,
    },
    /// Like [`Self::Delete`], but uses the more compact records and the size accounting of minor
    /// version 6. The leader proposes this variant instead.
    DeleteShared {
        /// The request.
        request: DeletionRequest,
        /// The highest version that it covers.
        version: Version,
    },
    /// Like [`RestoreStep::Deletions`], but uses the size accounting of minor version 6. The leader
    /// proposes this variant instead.
    RestoreSharedDeletions {
        /// The new database.
        database: DatabaseId,
        /// The records.
        deletions: Vec<Deletion>,
    },
    /// Lets a cluster that has never had a database still count as [new](crate::restore::is_new)
    /// after its restores are abandoned. A cluster that is not new refuses this.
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
    /// Creates groups that cover several weeks, if the policy lets its groups grow. Otherwise it
    /// does nothing.
    #[doc(hidden)]
    CreateGrownGroups {
        /// The policy.
        policy: PolicyId,
        /// The groups, at most [`MAX_NEW_GROUPS`] new ones.
        groups: Vec<GrownGroup>,
    },
    /// Like [`Self::CreateDatabase`], but the new policy lets its groups grow to several weeks. The
    /// leader proposes this variant instead.
    #[doc(hidden)]
    CreateGrowingDatabase {
        /// Its name.
        name: String,
        /// Its first policy.
        policy: PolicySpec,
    },
    /// Like [`Self::CreatePolicy`], but the new policy lets its groups grow to several weeks. The
    /// leader proposes this variant instead.
    #[doc(hidden)]
    CreateGrowingPolicy {
        /// The database's name.
        database: String,
        /// The policy.
        policy: PolicySpec,
        /// Whether the policy becomes the database's default.
        default: bool,
    },
}

impl Change {
    /// The change that registers fields for a policy. They go into the policy's own list if `map`
    /// has a complete one, and otherwise into the database's list.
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
    pub fn encode(&self) -> Result<Bytes, postcard::Error> {
        postcard::to_allocvec(self).map(Bytes::from)
    }

    /// Reads what [`Change::encode`] has written.
    ///
    /// # Errors
    /// Fails if the bytes are not a change that this version knows.
    pub fn decode(bytes: &[u8]) -> Result<Self, postcard::Error> {
        postcard::take_from_bytes(bytes).map(|(change, _)| change)
    }
}
