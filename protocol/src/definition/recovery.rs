//! Records that keep revoked access from coming back when a cluster is recovered from the loss of
//! its Raft majority. The recovered cluster continues from the log of one surviving node, and that
//! log may lack the latest revocations. A lost node that returns later can supply them.
//!
//! A [`Recovered`] says where the surviving node's log ended, so that a returning node can tell
//! whether its own log went further. The returning node sends a [`LostAccess`], which lists the
//! access that its own log allows. The cluster then revokes all other access, except for the
//! passwords and rights that were set since the recovery. [`AccessMarks`] record which ones those
//! are.
//!
//! Invariant: only nodes see these records. Neither clients nor backups get them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Definition, DefinitionKey, PasswordHash};
use crate::{
    grant::{ClientGrants, OTHERS},
    id::{ClusterId, DatabaseId},
    map::ClusterMap,
    token::Token,
};

/// Identifies the last entry of a node's Raft log. Of two logs of one cluster, the one whose last
/// entry compares higher has all committed entries of the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LastEntry {
    /// Its term.
    pub term: u64,
    /// The leader that wrote it.
    pub leader: u64,
    /// Its index.
    pub index: u64,
}

/// The record of a recovery from the loss of a Raft majority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovered {
    /// The id that the cluster had before the recovery.
    pub lost: ClusterId,
    /// The last entry in the log of the node that survived.
    pub end: LastEntry,
    /// The index of the first map after the recovery. All commands of the recovered cluster have
    /// higher indexes.
    pub index: u64,
    /// The first database id that the cluster assigns after the recovery.
    pub next_database: DatabaseId,
}

/// A principal that can hold access rights.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Holder {
    /// The client with this name in its certificate, or [`OTHERS`].
    Client(String),
    /// The token with this name.
    Token(String),
    /// The user with this name.
    User(String),
    /// The programs on a gateway's own machine, which it serves without authentication while the
    /// cluster has no token.
    Local,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(name) if name == OTHERS => f.write_str("clients without grants"),
            Self::Client(name) => write!(f, "client {name:?}"),
            Self::Token(name) => write!(f, "token {name:?}"),
            Self::User(name) => write!(f, "user {name:?}"),
            Self::Local => f.write_str("local programs without a token"),
        }
    }
}

/// One component of the access of a client, token or user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Part {
    /// The entire access of the client, token or user. It counts as set when that holder is
    /// created, or when its limits are lifted.
    Whole,
    /// The password.
    Password,
    /// The right to read a database, or all of them.
    Read(Option<DatabaseId>),
    /// The right to write to a database, or to all of them.
    Write(Option<DatabaseId>),
}

/// The position in the Raft log at which a password or a right was set. Later settings compare
/// higher, even if the cluster was recovered from a lost majority in between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SetAt {
    /// The log index of the command that set the password or right. If a recovery lost that command
    /// and a returning node supplied it, this is the [`Recovered::index`] instead.
    pub index: u64,
    /// Normally all zeros. If the command was lost in a recovery and later supplied by a returning
    /// node, this is the last entry of that node's Raft log.
    pub lost: LastEntry,
}

/// Which passwords and rights a client, token or user was given after the cluster was recovered
/// from a lost Raft majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessMarks {
    /// The client, token or user.
    pub holder: Holder,
    /// When each password or right was last set, ascending by part.
    pub parts: Vec<(Part, SetAt)>,
}

/// The access that one client, token or user had before the cluster lost its Raft majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowed {
    /// The client, token or user.
    pub holder: Holder,
    /// The rights of the client, token or user, stored as a `Token`. For a client, only `all` and
    /// `databases` are used.
    pub rights: Token,
    /// The password of a user.
    pub password: Option<PasswordHash>,
    /// When the password was set, if the lost cluster recorded that.
    pub password_set: Option<SetAt>,
}

impl Allowed {
    /// Creates the entry for a client from its grants.
    #[must_use]
    pub fn client(grants: &ClientGrants) -> Self {
        let name = String::new();
        let databases = grants.databases.clone();
        let rights =
            Token { name, hash: [0; 32], at_ns: 0, admin: false, all: grants.all, databases };
        let holder = Holder::Client(grants.client.clone());
        Self { holder, rights, password: None, password_set: None }
    }
}

/// The access that a cluster allowed before it lost its Raft majority, according to the log of one
/// of its nodes. The sorted list of all clients, tokens and users may be sent in pieces, and one
/// `LostAccess` covers the piece between `from` and `to`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostAccess {
    /// The id of the cluster that lost its majority.
    pub cluster: ClusterId,
    /// The last entry in the log of the node that reports this.
    pub end: LastEntry,
    /// The lost cluster's databases, ascending.
    pub databases: Vec<DatabaseId>,
    /// Whether the lost cluster's gateways required a token.
    pub is_closed: bool,
    /// The lost cluster's default grants, for clients without their own.
    pub others: Option<ClientGrants>,
    /// The first client, token or user that this value covers, or `None` for no lower bound.
    pub from: Option<Holder>,
    /// The client, token or user before which this value's coverage ends, or `None` for no upper
    /// bound.
    pub to: Option<Holder>,
    /// The access of each client, token and user between `from` and `to`, ascending.
    pub holders: Vec<Allowed>,
}

impl LostAccess {
    /// The first minor version of the protocol that has this type, and `Change::Withdraw`, which
    /// carries it.
    pub const MINOR: u16 = 5;
}

#[doc(hidden)]
impl ClusterMap {
    /// The record that this cluster was recovered from the cluster `lost`, which had lost its Raft
    /// majority.
    #[must_use]
    pub fn recovery(&self, lost: ClusterId) -> Option<&Recovered> {
        match self.definition(&DefinitionKey::Recovered(lost))? {
            Definition::Recovered(recovered) => Some(recovered),
            _ => None,
        }
    }

    /// Whether the map records any recovery from a lost Raft majority.
    #[must_use]
    pub fn has_recoveries(&self) -> bool {
        let first = DefinitionKey::Recovered(ClusterId(0));
        let at = self.definitions.partition_point(|known| known.key() < first);
        self.definitions
            .get(at)
            .is_some_and(|definition| matches!(**definition, Definition::Recovered(_)))
    }

    /// Lists which parts of a client's, token's or user's access, such as the password, were set
    /// after the cluster was recovered from a lost Raft majority. Each entry names one part, and
    /// says when it was set.
    #[must_use]
    pub fn marks(&self, holder: &Holder) -> &[(Part, SetAt)] {
        match self.definition(&DefinitionKey::Marks(holder.clone())) {
            Some(Definition::Marks(marks)) => &marks.parts,
            _ => &[],
        }
    }
}
