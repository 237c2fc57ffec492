//! Definitions: the users, continuous queries and subscriptions that the cluster stores for its
//! gateways.
//!
//! Nodes store these definitions beside their cluster map, and do not interpret them. Gateways
//! authenticate the users, and one gateway at a time [runs](Runs) the queries and the
//! subscriptions. The same list also has records that nodes do act on: those of
//! [certificates](Certificate), and those of [recoveries](Recovered) from a lost Raft majority.
//!
//! Invariants: the cluster never stores a password, and a password hash leaves the nodes only in a
//! backup. The id of a query or a subscription is never reused, and ids ascend in the order of
//! creation.

mod checkpoint;
mod edit;
mod password;
mod recovery;
mod runs;

use serde::{Deserialize, Serialize};

pub use self::{
    checkpoint::{Checkpoint, Cursor, History, QueryState, Tally},
    edit::Edit,
    password::{HashKind, PasswordHash},
    recovery::{AccessMarks, Allowed, Holder, LastEntry, LostAccess, Part, Recovered, SetAt},
    runs::{DroppedBatches, LeftAlone, Progress, Runs, SkipReason, Turn},
};
use crate::{
    id::{ClusterId, DatabaseId, PolicyId},
    map::ClusterMap,
    token::Token,
};

/// A record that the cluster stores beside its map, such as a user or a continuous query. Variants
/// are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Definition {
    /// A user.
    User(User),
    /// A continuous query.
    Query(ContinuousQuery),
    /// A subscription.
    Subscription(Subscription),
    /// A note that an InfluxQL statement has explicitly set this policy's replication factor, to a
    /// value that happens to equal the default.
    StatedCopies {
        /// The database.
        database: DatabaseId,
        /// The policy.
        policy: PolicyId,
    },
    /// A certificate that was issued or revoked.
    Certificate(Certificate),
    /// The record of a recovery from the loss of a Raft majority.
    Recovered(Recovered),
    /// A record of which passwords and rights a client, token or user was given after the cluster
    /// was recovered from a lost Raft majority.
    Marks(AccessMarks),
    /// A note that the cluster still counts as new, which allows a restore to create the tokens and
    /// users of a backup. It means that every database so far came from an unfinished restore, and
    /// that no access was revoked since the first such restore.
    StillNew,
    /// A note that a policy allows shard groups of several weeks while they hold little data, or
    /// that it once did.
    #[doc(hidden)]
    Growth {
        /// The database.
        database: DatabaseId,
        /// The policy.
        policy: PolicyId,
        /// Whether groups may still grow. It becomes false once a group duration is set explicitly.
        is_wanted: bool,
    },
}

/// Identifies a *definition*: a record that the cluster stores beside its map, such as a user or a
/// continuous query.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DefinitionKey {
    /// The user with this name.
    User(String),
    /// The continuous query or the subscription with this id.
    Job(u64),
    /// The note that this policy's replication factor was set explicitly.
    StatedCopies(PolicyId),
    /// The certificate with this serial number.
    Certificate(Vec<u8>),
    /// The record that this cluster was recovered from the cluster with this id, which had lost its
    /// Raft majority.
    Recovered(ClusterId),
    /// The record of the access that this client, token or user was given after the cluster was
    /// recovered from a lost Raft majority.
    Marks(Holder),
    /// The note that the cluster still counts as new, because it has had only unfinished restores.
    StillNew,
    /// The note on whether this policy's groups grow to several weeks.
    #[doc(hidden)]
    Growth(PolicyId),
}

/// What the cluster knows of a certificate, so that an admin can revoke it by name and without the
/// CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Its serial number, big-endian and without leading zeros.
    pub serial: Vec<u8>,
    /// The name of its holder, or an empty text if that is unknown.
    pub name: String,
    /// Whether the certificate is revoked, so that nodes refuse it. A revocation is permanent.
    pub is_revoked: bool,
}

/// A user who logs in to a gateway with a name and a password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user's name and rights, stored as a `Token`. Its `hash` field holds the
    /// [stamp](PasswordHash::stamp), a random value that changes with the password. That field is
    /// all zeros while the user has no password.
    pub rights: Token,
    /// The password hash. It is `None` if the user has no password yet, and in every list that is
    /// sent to a client.
    pub password: Option<PasswordHash>,
}

impl User {
    /// Whether the user has no password yet, and so cannot log in.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.rights.hash == [0; 32]
    }
}

/// A `SELECT INTO` that runs on a schedule. Times are in ns since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContinuousQuery {
    /// Its id.
    pub id: u64,
    /// The database in which the query is defined.
    pub database: DatabaseId,
    /// Its name, unique in that database.
    pub name: String,
    /// The query's `CREATE CONTINUOUS QUERY` statement, with all databases and policies named
    /// explicitly.
    pub text: String,
    /// When it was created or restored.
    pub at_ns: u64,
    /// When its first run is due.
    pub due: i64,
    /// The start of the first time window that the query computes. Earlier windows are computed
    /// only by a backfill.
    pub from: i64,
    /// The latest backfill that was asked for.
    pub backfill: Option<Backfill>,
}

/// Past windows that a continuous query is to compute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backfill {
    /// The backfill's id, which is the index of the command that requested it.
    pub id: u64,
    /// The first time, in ns.
    pub from: i64,
    /// The end of the time range (exclusive), in ns.
    pub to: i64,
}

/// Forwards the writes of a policy as line protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// Its id.
    pub id: u64,
    /// The database.
    pub database: DatabaseId,
    /// The policy.
    pub policy: PolicyId,
    /// Its name, unique in that policy.
    pub name: String,
    /// When it was created or restored, in ns since the Unix epoch.
    pub at_ns: u64,
    /// Whether each write goes to every destination, and not to one of them.
    pub to_all: bool,
    /// The URLs of the destinations, which may contain passwords.
    pub destinations: Vec<String>,
}

impl Definition {
    /// Its key.
    #[must_use]
    pub fn key(&self) -> DefinitionKey {
        match self {
            Self::User(user) => DefinitionKey::User(user.rights.name.clone()),
            Self::Query(ContinuousQuery { id, .. })
            | Self::Subscription(Subscription { id, .. }) => DefinitionKey::Job(*id),
            Self::StatedCopies { policy, .. } => DefinitionKey::StatedCopies(*policy),
            Self::Certificate(certificate) => {
                DefinitionKey::Certificate(certificate.serial.clone())
            }
            Self::Recovered(recovered) => DefinitionKey::Recovered(recovered.lost),
            Self::Marks(marks) => DefinitionKey::Marks(marks.holder.clone()),
            Self::StillNew => DefinitionKey::StillNew,
            Self::Growth { policy, .. } => DefinitionKey::Growth(*policy),
        }
    }

    /// The database that it belongs to. Users, certificates and the records of recoveries belong to
    /// none.
    #[must_use]
    pub const fn database(&self) -> Option<DatabaseId> {
        match self {
            Self::User(_)
            | Self::Certificate(_)
            | Self::Recovered(_)
            | Self::Marks(_)
            | Self::StillNew => None,
            Self::Query(ContinuousQuery { database, .. })
            | Self::Subscription(Subscription { database, .. })
            | Self::StatedCopies { database, .. }
            | Self::Growth { database, .. } => Some(*database),
        }
    }

    /// Whether this definition is sent only to nodes, because clients have no use for it.
    #[must_use]
    pub const fn is_for_nodes(&self) -> bool {
        matches!(self, Self::Recovered(_) | Self::Marks(_) | Self::StillNew)
    }

    /// Whether this is the note on whether a policy's groups grow to several weeks.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_growth(&self) -> bool {
        matches!(self, Self::Growth { .. })
    }

    /// The user, if this is one.
    #[must_use]
    pub const fn as_user(&self) -> Option<&User> {
        if let Self::User(user) = self { Some(user) } else { None }
    }

    /// The certificate, if this is one.
    #[must_use]
    pub const fn as_certificate(&self) -> Option<&Certificate> {
        if let Self::Certificate(certificate) = self { Some(certificate) } else { None }
    }

    /// The continuous query, if this is one.
    #[must_use]
    pub const fn as_query(&self) -> Option<&ContinuousQuery> {
        if let Self::Query(query) = self { Some(query) } else { None }
    }

    /// The subscription, if this is one.
    #[must_use]
    pub const fn as_subscription(&self) -> Option<&Subscription> {
        if let Self::Subscription(subscription) = self { Some(subscription) } else { None }
    }
}

#[doc(hidden)]
impl ClusterMap {
    /// The definition with this key. Only a node's map has definitions, so a client's map returns
    /// `None`.
    #[must_use]
    pub fn definition(&self, key: &DefinitionKey) -> Option<&Definition> {
        let at = self.definitions.binary_search_by(|known| known.key().cmp(key)).ok()?;
        self.definitions.get(at).map(AsRef::as_ref)
    }

    /// The user with this name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.definition(&DefinitionKey::User(name.to_owned()))?.as_user()
    }

    /// Adds a definition, replacing any definition with the same key.
    pub fn define(&mut self, definition: Definition) {
        crate::map::put(&mut self.definitions, definition.into(), |known| known.key());
    }
}
