//! Records that let a recovered cluster apply the revocations that only its lost nodes knew about.
//!
//! A [`Recovered`] says where the surviving node's log ended, so that a returning node can tell
//! whether its own log went further. [`AccessMarks`] say which passwords and rights were set since
//! the recovery. The returning node sends [`LostAccess`]. The cluster then revokes any access that
//! is missing from it, unless that access was set since the recovery.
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

/// The last entry of a metadata log. If two logs belong to one cluster, the log with the higher
/// last entry has all committed entries of the other.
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
    /// The cluster that was lost.
    pub lost: ClusterId,
    /// The last entry in the log of the node that survived.
    pub end: LastEntry,
    /// The index of the successor cluster's first map. All of that cluster's commands have higher
    /// indexes.
    pub index: u64,
    /// The first database id that the successor cluster assigns.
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
    /// The programs that gateways serve while the cluster has no token.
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
    /// All access at once: the holder was created, or its limits were lifted.
    Whole,
    /// The password.
    Password,
    /// The right to read a database, or all of them.
    Read(Option<DatabaseId>),
    /// The right to write to a database, or to all of them.
    Write(Option<DatabaseId>),
}

/// When a password or a right was set. Later moments compare higher, also across recoveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SetAt {
    /// The index of the command that set it. For a command that only lost nodes had, this is the
    /// [`Recovered::index`].
    pub index: u64,
    /// For a command that only lost nodes had, the last entry of the log that had it. Otherwise all
    /// zeros.
    pub lost: LastEntry,
}

/// The passwords and rights that a client, token or user was given after a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessMarks {
    /// The client, token or user.
    pub holder: Holder,
    /// When each password or right was last set, ascending by part.
    pub parts: Vec<(Part, SetAt)>,
}

/// The access that one client, token or user had in the lost cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowed {
    /// The client, token or user.
    pub holder: Holder,
    /// The holder's rights, in the form of a token. For a client, only `all` and `databases` are
    /// used.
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

/// The access that a lost cluster allowed, according to the log of one of its nodes. One value
/// covers a sorted range of clients, tokens and users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostAccess {
    /// The lost cluster.
    pub cluster: ClusterId,
    /// The last entry in the log of the node that reports this.
    pub end: LastEntry,
    /// The lost cluster's databases, ascending.
    pub databases: Vec<DatabaseId>,
    /// Whether the lost cluster's gateways required a token.
    pub is_closed: bool,
    /// The lost cluster's default grants, for clients without their own.
    pub others: Option<ClientGrants>,
    /// The first client, token or user of the range, or `None` for no lower bound.
    pub from: Option<Holder>,
    /// The end of the range (exclusive), or `None` for no upper bound.
    pub to: Option<Holder>,
    /// All of the lost cluster's holders in the range, ascending.
    pub holders: Vec<Allowed>,
}

impl LostAccess {
    /// The first minor version of the protocol that has these records and their command.
    pub const MINOR: u16 = 5;
}

impl ClusterMap {
    /// The record of the recovery from this lost cluster.
    #[must_use]
    pub fn recovery(&self, lost: ClusterId) -> Option<&Recovered> {
        match self.definition(&DefinitionKey::Recovered(lost))? {
            Definition::Recovered(recovered) => Some(recovered),
            _ => None,
        }
    }

    /// Whether the map has the record of any recovery.
    #[must_use]
    pub fn has_recoveries(&self) -> bool {
        let first = DefinitionKey::Recovered(ClusterId(0));
        let at = self.definitions.partition_point(|known| known.key() < first);
        self.definitions
            .get(at)
            .is_some_and(|definition| matches!(**definition, Definition::Recovered(_)))
    }

    /// The passwords and rights that a client, token or user was given after a recovery.
    #[must_use]
    pub fn marks(&self, holder: &Holder) -> &[(Part, SetAt)] {
        match self.definition(&DefinitionKey::Marks(holder.clone())) {
            Some(Definition::Marks(marks)) => &marks.parts,
            _ => &[],
        }
    }
}
