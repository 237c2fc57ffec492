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

/// New shard groups that one [`Change::CreateGroups`] may make.
pub const MAX_NEW_GROUPS: usize = 32;

/// A wanted retention policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicySpec {
    /// Its name.
    pub name: String,
    /// How long points are kept, in ns; 0 for ever.
    pub duration: u64,
    /// Length of its groups in ns; 0 for the default of `duration`.
    pub group_duration: u64,
    /// Copies wanted; 0 for the default, 3.
    pub replication: u32,
}

/// The settings to change in a retention policy. The others stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyChange {
    /// How long points are kept, in ns; 0 for ever.
    pub duration: Option<u64>,
    /// Length of new groups in ns; 0 for the default of the duration.
    pub group_duration: Option<u64>,
    /// Copies wanted in new groups; 0 for the default, 3.
    pub replication: Option<u32>,
}

/// A field to be registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewField {
    /// Unescaped measurement name.
    pub measurement: Bytes,
    /// Unescaped field name.
    pub field: Bytes,
    /// The type its first write has.
    pub kind: FieldType,
}

impl NewField {
    /// Divides fields among commands of about 32 KiB, because other changes of metadata wait behind each command.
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

/// What a node has accepted for a group that is being truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consent {
    /// The group.
    pub group: GroupId,
    /// Which truncation this answers: the index of its command.
    pub truncation: MetaIndex,
    /// The latest time at or behind the truncation's that it has stored, or keeps a hint of, for any
    /// shard of the group; it takes no later ones from now on.
    pub highest: Option<i64>,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Change {
    /// The first command of a cluster.
    Bootstrap {
        /// The cluster's id, drawn by the bootstrapping node.
        cluster: ClusterId,
        /// The cluster's name, as in its certificates.
        name: String,
    },
    /// Adds a member, or finds it again: the same name and instance give the same id.
    AddNode {
        /// Name as in the certificate.
        name: String,
        /// Where to dial it.
        addr: String,
        /// Failure domain.
        zone: Option<String>,
        /// Drawn once per data directory.
        instance: u128,
    },
    /// A member has another address or zone after a restart.
    UpdateNode {
        /// The member.
        node: NodeId,
        /// Where to dial it.
        addr: String,
        /// Failure domain.
        zone: Option<String>,
    },
    /// Makes a database with one policy, the default one. Asking again for the same is no error.
    CreateDatabase {
        /// Its name; see [`crate::name`].
        name: String,
        /// Its first policy.
        policy: PolicySpec,
    },
    /// Drops a database with everything in it.
    DropDatabase {
        /// Name.
        name: String,
    },
    /// Makes sure that there is a live group for each of these times. Refused for more than
    /// [`MAX_NEW_GROUPS`] new ones.
    CreateGroups {
        /// The policy.
        policy: PolicyId,
        /// Times in ns.
        times: Vec<i64>,
    },
    /// Registers the types of new fields. Fields that are registered already keep their types.
    RegisterFields {
        /// The database.
        database: DatabaseId,
        /// All new fields of a batch.
        fields: Vec<NewField>,
    },
    /// A member leaves for good. Refused while it owns a live shard.
    RemoveNode {
        /// The member.
        node: NodeId,
    },
    /// A member leaves for good, and every live shard goes on with its other owners. Refused while a
    /// shard has no other.
    ///
    /// If the member is running, the other owners first pull the points that only it has. The change is refused with
    /// `NotReady` while that goes on, so ask again, and with `Invalid` if no other owner of a shard can pull now.
    /// [`Change::Leave`] skips this step. Nodes of protocol 1.2 and earlier always skip it.
    LeaveNode {
        /// The member.
        node: NodeId,
    },
    /// Whether a member may vote on metadata.
    SetVoting {
        /// The member.
        node: NodeId,
        /// Whether it may.
        votes: bool,
    },
    /// A member's failure domain, for groups that are made from now on.
    SetZone {
        /// The member.
        node: NodeId,
        /// The failure domain. With `None`, the node is a domain of its own.
        zone: Option<String>,
    },
    /// Makes a policy of a database. Asking again for the same is no error.
    CreatePolicy {
        /// The database's name.
        database: String,
        /// The policy.
        policy: PolicySpec,
        /// Whether it becomes the default one.
        default: bool,
    },
    /// Changes a policy, for groups that are made from now on.
    AlterPolicy {
        /// The database's name.
        database: String,
        /// The policy's name.
        name: String,
        /// What becomes different.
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
        /// Policies and times in ns.
        wanted: Vec<(PolicyId, i64)>,
    },
    /// Deletes the groups whose points are all beyond their policy's duration.
    ExpireGroups {
        /// For how long they have been, in ns, by the command's time.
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
    /// A member answers for groups that are being truncated. The last answer decides.
    ConsentGroups {
        /// The member.
        node: NodeId,
        /// What it has accepted.
        groups: Vec<Consent>,
    },
    /// Gives truncations up that not every member has answered: their groups stay as they are.
    ReopenGroups {
        /// The minimum age of the truncations, in ns, by the command's time.
        older_ns: u64,
    },
    /// Deletes a live group with everything in it.
    DeleteGroup {
        /// The group.
        group: GroupId,
    },
    /// Forgets groups that were deleted long ago.
    PruneTombstones {
        /// For how long they are kept, in ns, by the command's time.
        keep_ns: u64,
    },
    /// Allows a client something in a database, as far as its certificate does. From the first grant
    /// on it may do nothing that is not granted.
    Grant {
        /// The name in its certificate, or [`OTHERS`](crate::grant::OTHERS).
        client: String,
        /// The database's name. `None` means all databases, including future ones.
        database: Option<String>,
        /// The access to add, which must not be empty.
        access: Access,
    },
    /// Takes something that was granted away. What is left is what the client may do, also if that is
    /// nothing.
    Revoke {
        /// As in `Grant`.
        client: String,
        /// From where.
        scope: GrantScope,
        /// What it may do no longer; not nothing.
        access: Access,
    },
    /// Forgets a client's grants: it may do what its certificate says, or what those may that have no
    /// grants of their own.
    ForgetGrants {
        /// As in `Grant`.
        client: String,
    },
    /// A node takes the place of one whose disk is lost: it gets a new id, the shards of the old one, which it
    /// lacks at first, and their epochs grow; the old one is no member any more. Asked for by the new node. Asking
    /// again gives the same id.
    Replace {
        /// The member that is lost.
        old: NodeId,
        /// The name in the new node's certificate. It is the old node's name, or a name that no node has had.
        name: String,
        /// Where to dial it.
        addr: String,
        /// Failure domain.
        zone: Option<String>,
        /// Drawn once per data directory.
        instance: u128,
    },
    /// Owners of shards have agreed on all that they have since these epochs began: those that lacked something
    /// lack it no more. Shards for which they are too few are passed over.
    Whole {
        /// The shards, with the epoch in which all of this was done.
        shards: Vec<(ShardId, Epoch)>,
        /// The nodes that have agreed, ascending. For each shard, only its owners count, and a former owner that
        /// a move is releasing.
        agreed: Vec<NodeId>,
        /// Whether an operator has confirmed that what the lost disks alone had is lost: a majority of a shard's
        /// owners is enough then.
        confirmed: bool,
    },
    /// Like `LeaveNode`, but the epochs grow, and the shards are not whole until their owners have agreed. It is also
    /// refused while a shard cannot spare the node. Nodes propose it in place of `LeaveNode` once every member knows
    /// it. A client that sends this change itself gives up the points that only the member has.
    Leave {
        /// The member.
        node: NodeId,
    },
    /// Creates a token, which gives this access to a sender that shows its secret to a gateway. Repeating the same
    /// request is no error.
    CreateToken {
        /// Its name: 1 to 64 of `A-Z a-z 0-9 . _ -`.
        name: String,
        /// The hash of its secret, which must have 256 random bits.
        hash: TokenHash,
        /// Whether it may create and drop databases, and read and write all of them.
        admin: bool,
        /// What it may do in every database, those to come included.
        all: Access,
        /// Names of databases, with what it may do in each besides; not nothing.
        databases: Vec<(String, Access)>,
    },
    /// Takes a token back: its secret allows nothing any more.
    RevokeToken {
        /// Its name.
        name: String,
    },
    /// A member reports that it has lost the files of shards. It then lacks these shards as if its disk were empty, and
    /// their epochs grow. A shard without another owner is unchanged.
    Lose {
        /// The member.
        node: NodeId,
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Lets a token do this besides what it may do already. Its secret stays the same.
    GrantToken {
        /// Its name.
        name: String,
        /// What it may do in every database, those to come included.
        all: Access,
        /// Names of databases, with what it may do in each besides; not nothing.
        databases: Vec<(String, Access)>,
    },
    /// Begins moves. The leader proposes this. A move is skipped if its shard has another epoch or another move, or if it
    /// would change the owners at once and the shard does not allow that yet.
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
        /// What the admin has asked for.
        request: DeletionRequest,
        /// The highest version that the deletion covers.
        version: Version,
    },
    /// Takes one step of restoring a database from a backup.
    Restore {
        /// The step.
        step: RestoreStep,
    },
    /// Makes owners of nodes that have filled up. A shard is skipped if it has another epoch, or an owner lacks it. When
    /// the shard is whole again, [`Self::Whole`] takes the next step of the move.
    CountMoves {
        /// Each shard, the epoch in which enough of its owners have answered a fence, and its new owner.
        shards: Vec<(ShardId, Epoch, NodeId)>,
    },
    /// Cancels moves. A new owner that counts already is released, if the shard can spare it. A move whose former owner is
    /// being released goes on.
    CancelMoves {
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Records what the leader is to reach by moving shards. The node that answers
    /// [`MakeWish`](crate::message::MakeWish) proposes this, once it has found a plan.
    Wish {
        /// The wish.
        wish: Wish,
    },
    /// A member reports that its disk is nearly full, or has room again. New groups avoid members without room.
    SetRoom {
        /// The member.
        node: NodeId,
        /// Whether it has room.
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
        /// The epochs of its search, or `None` if it has only settled its writes and hints.
        searched: Option<u64>,
    },
    /// Gives a policy of a database that is being restored its own list, and adds fields with their stored ids.
    RestoreSchema {
        /// The new database.
        database: DatabaseId,
        /// Its policy.
        policy: PolicyId,
        /// Each field with the unescaped name of its measurement.
        fields: Vec<(Bytes, Field)>,
    },
    /// Lets databases and policies have [all names](crate::name). Nodes propose this before the first one that needs it.
    AllowAllNames,
    /// Changes a user, a continuous query or a subscription.
    Define {
        /// The change.
        edit: Edit,
    },
    /// Adds the definitions of a backup to the databases that are being restored. Users are created only in a cluster that
    /// [is new](crate::restore::is_new); one that exists with the same password gets its rights back.
    RestoreDefinitions {
        /// The definitions, with the ids of the new databases and policies.
        definitions: Vec<Definition>,
    },
    /// Takes or keeps the turn to run continuous queries and subscriptions, and records their progress. It is refused with
    /// `AlreadyExists` while another gateway has the turn. This command leaves the index of the map as it is.
    Run {
        /// A random number that the gateway draws at its start.
        runner: u128,
        /// What people call the gateway.
        name: String,
        /// How long the turn lasts from the time of the command, in ns. With 0, the gateway gives it up.
        for_ns: u64,
        /// The records that have changed.
        progress: Vec<Progress>,
    },
    /// Like [`Self::Run`], for a gateway that renews its turn with [`KeepTurn`](crate::message::KeepTurn). It also stores the
    /// state of continuous queries.
    Checkpoint {
        /// A random number that the gateway draws for each turn.
        runner: u128,
        /// What people call the gateway.
        name: String,
        /// How long the turn lasts without a renewal, in ns. With 0, the gateway gives it up.
        for_ns: u64,
        /// The records that have changed.
        progress: Vec<Progress>,
        /// The states that have changed.
        queries: Vec<QueryState>,
        /// All cursors, or `None` to keep the stored ones.
        cursors: Option<Vec<Cursor>>,
    },
    /// Gives the continuous queries of databases that are being restored their states from the backup.
    RestoreQueryStates {
        /// The new database, the name and the state of each query.
        states: Vec<(DatabaseId, String, QueryState)>,
    },
    /// Takes away the access that a lost cluster had revoked, unless it was set after the recovery. A node proposes this when
    /// it returns.
    Withdraw {
        /// What the lost cluster allowed.
        lost: LostAccess,
    },
    /// Raises the [limit of fields](crate::schema::MAX_FIELDS). A node proposes this when a command meets the lower one.
    AllowManyFields,
    /// Raises the [limit of measurements](crate::schema::MAX_MEASUREMENTS), and bounds the
    /// [bytes of all names](crate::schema::MAX_NAME_BYTES). A node proposes this when the cluster first needs either.
    AllowManyMeasurements,
    /// Like [`Self::Define`], only for [`Edit::CreateQuery`]. The leader proposes it in the place of that.
    DefineAt {
        /// The creation.
        edit: Edit,
        /// The query owns no result below this version.
        version: Version,
    },
    /// Like [`Self::RestoreQueryStates`], in whose place the leader proposes it.
    RestoreQueryStatesAt {
        /// The new database, the name and the state of each query.
        states: Vec<(DatabaseId, String, QueryState)>,
        /// The version of the restore, which may be ahead of its time.
        version: Version,
    },
    /// Like [`Self::Delete`], with the smaller records and weights of minor 6. The leader proposes it in the place of that.
    DeleteShared {
        /// The request.
        request: DeletionRequest,
        /// The highest version that it covers.
        version: Version,
    },
    /// Like [`RestoreStep::Deletions`], with the weights of minor 6. The leader proposes it in the place of that.
    RestoreSharedDeletions {
        /// The new database.
        database: DatabaseId,
        /// The records.
        deletions: Vec<Deletion>,
    },
    /// Lets a cluster without any database so far stay [new](crate::restore::is_new) if its restores are given up. A cluster
    /// that is not new refuses it.
    StayNew,
    /// Takes one step of forgetting the fields that have no values any more.
    #[doc(hidden)]
    Forget {
        /// The step.
        step: ForgetStep,
    },
    /// Lets the new groups of a policy grow while they stay small. That has an effect only while its group duration is seven
    /// days, and ends when [`Self::AlterPolicy`] names one.
    LetGroupsGrow {
        /// The policy.
        policy: PolicyId,
    },
    /// Makes groups of several weeks in a policy that grows. Any other policy stays as it is.
    #[doc(hidden)]
    CreateGrownGroups {
        /// The policy.
        policy: PolicyId,
        /// The groups, at most [`MAX_NEW_GROUPS`] new ones.
        groups: Vec<GrownGroup>,
    },
    /// Like [`Self::CreateDatabase`], but a new policy grows. The leader proposes it in the place of that.
    #[doc(hidden)]
    CreateGrowingDatabase {
        /// Its name.
        name: String,
        /// Its first policy.
        policy: PolicySpec,
    },
    /// Like [`Self::CreatePolicy`], but a new policy grows. The leader proposes it in the place of that.
    #[doc(hidden)]
    CreateGrowingPolicy {
        /// The database's name.
        database: String,
        /// The policy.
        policy: PolicySpec,
        /// Whether it becomes the default one.
        default: bool,
    },
}

impl Change {
    /// The change that registers fields for a policy: in its own list if this map has that, and else in its database's.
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

    /// How it travels: in postcard, which later versions may append to.
    ///
    /// # Errors
    /// None but of memory.
    pub fn encode(&self) -> Result<Bytes, postcard::Error> {
        postcard::to_allocvec(self).map(Bytes::from)
    }

    /// Reads what [`Change::encode`] has written.
    ///
    /// # Errors
    /// If it is no change that this version knows.
    pub fn decode(bytes: &[u8]) -> Result<Self, postcard::Error> {
        postcard::take_from_bytes(bytes).map(|(change, _)| change)
    }
}
