//! What the cluster stores for its gateways: users, continuous queries and subscriptions.
//!
//! Nodes keep these beside their cluster map, and give them no meaning. Gateways check the users, and one gateway at a time
//! [runs](Runs) the queries and the subscriptions. The records of [certificates](Certificate) and of
//! [recoveries](Recovered) are kept in the same list, and nodes do act on those.
//!
//! Invariants: the cluster never stores a password, and a hash leaves the nodes only in a backup. The id of a query or a
//! subscription is never given again, and ids ascend in the order of creation.

mod checkpoint;
mod edit;
mod recovery;
mod runs;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::{
    checkpoint::{Checkpoint, Cursor, History, QueryState, Tally},
    edit::Edit,
    recovery::{AccessMarks, Allowed, Holder, LastEntry, LostAccess, Part, Recovered, SetAt},
    runs::{DroppedBatches, LeftAlone, Progress, Runs, SkipReason, Turn},
};
use crate::{
    id::{ClusterId, DatabaseId, PolicyId},
    map::ClusterMap,
    token::Token,
};

/// One stored item. Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Definition {
    /// A user.
    User(User),
    /// A continuous query.
    Query(ContinuousQuery),
    /// A subscription.
    Subscription(Subscription),
    /// A statement has named the number of copies of this policy, which happens to be the default one.
    StatedCopies {
        /// The database.
        database: DatabaseId,
        /// The policy.
        policy: PolicyId,
    },
    /// A certificate that was issued or revoked.
    Certificate(Certificate),
    /// A recovery from a lost majority.
    Recovered(Recovered),
    /// What a holder was given after a recovery.
    Marks(AccessMarks),
    /// The cluster has had only unfinished restores, and has revoked nothing since the first of them.
    StillNew,
    /// A policy lets its small groups grow, or did so once. Clients before minor 7 do not get this.
    #[doc(hidden)]
    Growth {
        /// The database.
        database: DatabaseId,
        /// The policy.
        policy: PolicyId,
        /// It is false once somebody has chosen a group duration.
        is_wanted: bool,
    },
}

/// Identifies a definition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DefinitionKey {
    /// The user with this name.
    User(String),
    /// The continuous query or the subscription with this id.
    Job(u64),
    /// The note about the copies of this policy.
    StatedCopies(PolicyId),
    /// The certificate with this serial number.
    Certificate(Vec<u8>),
    /// The recovery from this lost cluster.
    Recovered(ClusterId),
    /// The marks of this holder.
    Marks(Holder),
    /// The note that the cluster is still new.
    StillNew,
    /// The record of this policy's growth.
    #[doc(hidden)]
    Growth(PolicyId),
}

/// What the cluster knows of a certificate, so that an admin can revoke it by name and without the CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Its serial number, big-endian and without leading zeros.
    pub serial: Vec<u8>,
    /// The name of its holder, or an empty text if that is unknown.
    pub name: String,
    /// Whether nodes refuse it. This is never taken back.
    pub is_revoked: bool,
}

/// A sender who logs in with a name and a password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The name and the rights, which mean what they mean for a token. In the place of a secret's hash stands the
    /// [stamp](PasswordHash::stamp) of the password, or zeros while the user is locked.
    pub rights: Token,
    /// `None` for a locked user, and in every list that a client gets.
    pub password: Option<PasswordHash>,
}

impl User {
    /// Whether the user has no password yet, and so cannot log in.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.rights.hash == [0; 32]
    }
}

/// The PBKDF2-HMAC-SHA256 of a password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash {
    /// The number of iterations.
    pub rounds: u32,
    /// Random bytes, drawn for each password.
    pub salt: [u8; 16],
    /// The derived key.
    pub key: [u8; 32],
    /// Further random bytes. They tell a gateway that the password has changed, and nothing else.
    pub stamp: [u8; 32],
}

impl PasswordHash {
    /// The iterations of a new hash, as OWASP recommends them.
    pub const ROUNDS: u32 = 600_000;
    /// The most iterations that a node accepts, because it computes them for each login.
    pub const MAX_ROUNDS: u32 = 10 * Self::ROUNDS;
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordHash").finish_non_exhaustive()
    }
}

/// A `SELECT INTO` that runs on a schedule. Times are in ns since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContinuousQuery {
    /// Its id.
    pub id: u64,
    /// The database in whose list it stands.
    pub database: DatabaseId,
    /// Its name, unique in that database.
    pub name: String,
    /// Its `CREATE CONTINUOUS QUERY`, with the names of all databases and policies.
    pub text: String,
    /// When it was created or restored.
    pub at_ns: u64,
    /// When its first run is due.
    pub due: i64,
    /// The start of its first window. Only a backfill writes earlier ones.
    pub from: i64,
    /// The latest backfill that was asked for.
    pub backfill: Option<Backfill>,
}

/// Past windows that a continuous query is to compute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backfill {
    /// The index of the command that asked for it.
    pub id: u64,
    /// The first time, in ns.
    pub from: i64,
    /// The end of the times, exclusive.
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
    /// URLs, which may contain passwords.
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
            Self::Certificate(it) => DefinitionKey::Certificate(it.serial.clone()),
            Self::Recovered(it) => DefinitionKey::Recovered(it.lost),
            Self::Marks(it) => DefinitionKey::Marks(it.holder.clone()),
            Self::StillNew => DefinitionKey::StillNew,
            Self::Growth { policy, .. } => DefinitionKey::Growth(*policy),
        }
    }

    /// The database that it belongs to. Users, certificates and the records of recoveries belong to none.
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

    /// Whether only nodes may get it. Clients of earlier versions could not read it.
    #[must_use]
    pub const fn is_for_nodes(&self) -> bool {
        matches!(self, Self::Recovered(_) | Self::Marks(_) | Self::StillNew)
    }

    /// Whether this is the record of a policy's growth.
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

impl ClusterMap {
    /// The definition with this key. Only the map of a node has any.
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

    /// Adds a definition, in the place of one with the same key.
    pub fn define(&mut self, definition: Definition) {
        crate::map::put(&mut self.definitions, definition.into(), |known| known.key());
    }
}
