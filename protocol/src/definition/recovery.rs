//! What a recovered cluster needs to accept the revocations that only its lost nodes knew.
//!
//! A [`Recovered`] says where the survivor's log ended, so that a returning node can tell whether its own log went further.
//! [`AccessMarks`] say which passwords and rights were set since. The returning node sends [`LostAccess`], and the cluster takes
//! away whatever that lacks and no mark protects.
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

/// The last entry of a metadata log. Of two logs of one cluster, that with the higher end has all committed entries of the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LastEntry {
    /// Its term.
    pub term: u64,
    /// The leader that wrote it.
    pub leader: u64,
    /// Its index.
    pub index: u64,
}

/// A recovery from a lost majority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovered {
    /// The cluster that was lost.
    pub lost: ClusterId,
    /// The end of the survivor's log.
    pub end: LastEntry,
    /// The index of the first map of the successor. All of its commands have higher ones.
    pub index: u64,
    /// The first id that the successor gives to a database.
    pub next_database: DatabaseId,
}

/// Somebody who has rights.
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

/// A part of a holder's access.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Part {
    /// All of it: the holder was created, or its limits were lifted.
    Whole,
    /// The password.
    Password,
    /// The right to read a database, or all of them.
    Read(Option<DatabaseId>),
    /// The right to write to a database, or to all of them.
    Write(Option<DatabaseId>),
}

/// When something was set. Later times compare higher, also across recoveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SetAt {
    /// The index of the command. For a command that only lost nodes had, it is the [`Recovered::index`].
    pub index: u64,
    /// For such a command, the end of the log that had it. Otherwise zeros.
    pub lost: LastEntry,
}

/// The parts of a holder's access that were set after a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessMarks {
    /// The holder.
    pub holder: Holder,
    /// When each part was set last, ascending by part.
    pub parts: Vec<(Part, SetAt)>,
}

/// What the lost cluster allowed one holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowed {
    /// The holder.
    pub holder: Holder,
    /// Its rights. Of those of a client, only `all` and `databases` count.
    pub rights: Token,
    /// The password of a user.
    pub password: Option<PasswordHash>,
    /// When the password was set, if the lost cluster kept marks.
    pub password_set: Option<SetAt>,
}

impl Allowed {
    /// The entry of a client.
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

/// What a lost cluster allowed a range of holders, by the log of one of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostAccess {
    /// The lost cluster.
    pub cluster: ClusterId,
    /// The end of that log.
    pub end: LastEntry,
    /// Its databases, ascending.
    pub databases: Vec<DatabaseId>,
    /// Whether its gateways required a token.
    pub is_closed: bool,
    /// Its entry for clients without their own.
    pub others: Option<ClientGrants>,
    /// The first holder of the range, or `None` for no lower bound.
    pub from: Option<Holder>,
    /// The holder behind the range, or `None` for no upper bound.
    pub to: Option<Holder>,
    /// All holders in the range that it had, ascending.
    pub holders: Vec<Allowed>,
}

impl LostAccess {
    /// The minor version that these records and their command came with.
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
        self.definitions.get(at).is_some_and(|it| matches!(**it, Definition::Recovered(_)))
    }

    /// The parts of a holder's access that were set after a recovery.
    #[must_use]
    pub fn marks(&self, holder: &Holder) -> &[(Part, SetAt)] {
        match self.definition(&DefinitionKey::Marks(holder.clone())) {
            Some(Definition::Marks(marks)) => &marks.parts,
            _ => &[],
        }
    }
}
