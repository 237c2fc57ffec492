//! Grants, which limit the databases in which a client may use the roles of its certificate.
//!
//! This module is pure. Invariants: a grant never allows more than the certificate does. When a
//! client's last grant is revoked, the client keeps an empty entry that allows nothing. Removing
//! the entry could lift its limits, and so widen its access. Nodes keep grants in their cluster
//! map, and check them for every request that touches a database.

use serde::{Deserialize, Serialize};

use crate::id::DatabaseId;

/// The client name under which the default grants are stored. They apply to every client without
/// grants of its own. No real client can have this name.
pub const OTHERS: &str = "*";
/// The maximum number of clients with grants in a cluster.
pub const MAX_CLIENTS: usize = 10_000;
/// The maximum number of per-database grants of all clients together, so that the list of grants
/// fits into one frame.
pub const MAX_GRANTS: usize = 100_000;

/// What may be done in a database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The right to query, export, subscribe and compare replicas.
    pub read: bool,
    /// The right to write points.
    pub write: bool,
}

impl Access {
    /// No access.
    pub const NONE: Self = Self { read: false, write: false };
    /// Read and write access.
    pub const ALL: Self = Self { read: true, write: true };
    /// Read-only access.
    pub const READ: Self = Self { read: true, write: false };
    /// Write-only access.
    pub const WRITE: Self = Self { read: false, write: true };

    /// The union of two sets of rights.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self { read: self.read || other.read, write: self.write || other.write }
    }

    /// These rights without those of `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self { read: self.read && !other.read, write: self.write && !other.write }
    }

    /// The intersection of two sets of rights.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self { read: self.read && other.read, write: self.write && other.write }
    }

    /// Whether this allows all that the other does.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        other.without(self).is_none()
    }

    /// Whether nothing is allowed.
    #[must_use]
    pub const fn is_none(self) -> bool {
        !self.read && !self.write
    }
}

/// What a client may do in one database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseGrant {
    /// The database.
    pub database: DatabaseId,
    /// The access, which is never empty.
    pub access: Access,
}

/// All grants of one client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientGrants {
    /// The name in the client's certificate, or `"*"` for all clients without grants of their own.
    pub client: String,
    /// The client's access to every database, including future ones.
    pub all: Access,
    /// The client's additional access to single databases, ascending by id.
    pub databases: Vec<DatabaseGrant>,
}

impl ClientGrants {
    /// An entry that allows nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn nothing(client: &str) -> Self {
        Self { client: client.to_owned(), all: Access::NONE, databases: Vec::new() }
    }

    /// The access to a database.
    #[must_use]
    pub fn access(&self, database: DatabaseId) -> Access {
        self.single(database).with(self.all)
    }

    /// The access that was granted for this database by name.
    #[doc(hidden)]
    #[must_use]
    pub fn single(&self, database: DatabaseId) -> Access {
        granted(&self.databases, database)
    }

    /// Sets the access to a database, replacing any earlier grant for it.
    #[doc(hidden)]
    pub fn set(&mut self, database: DatabaseId, access: Access) {
        set_granted(&mut self.databases, database, access);
    }
}

/// Looks up the access to a database in a list of grants that is sorted by database id.
#[must_use]
pub fn granted(grants: &[DatabaseGrant], database: DatabaseId) -> Access {
    let at = grants.binary_search_by_key(&database, |grant| grant.database);
    let found = at.ok().and_then(|at| grants.get(at));
    found.map_or(Access::NONE, |grant| grant.access)
}

/// Sets the access to a database in a list of grants that is sorted by database id. Empty access
/// removes the entry.
pub(crate) fn set_granted(grants: &mut Vec<DatabaseGrant>, database: DatabaseId, access: Access) {
    match grants.binary_search_by_key(&database, |grant| grant.database) {
        Ok(at) if access.is_none() => drop(grants.remove(at)),
        Ok(at) => grants[at].access = access,
        Err(_) if access.is_none() => {}
        Err(at) => grants.insert(at, DatabaseGrant { database, access }),
    }
}

/// Which of a client's grants a revocation applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum GrantScope {
    /// The grant for the database with this name.
    Database(String),
    /// The grant that covers all databases. Grants for single databases stay.
    AllDatabases,
    /// All of the client's grants.
    Everything,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_allows_what_it_says_of_a_database_and_of_all() {
        let one = DatabaseId(1);
        let two = DatabaseId(2);
        let mut grants = ClientGrants::nothing("app");
        assert_eq!(grants.access(one), Access::NONE);
        grants.set(two, Access::WRITE);
        grants.set(one, Access::READ);
        assert_eq!(
            grants.databases.iter().map(|grant| grant.database).collect::<Vec<_>>(),
            [one, two]
        );
        assert_eq!((grants.access(one), grants.access(two)), (Access::READ, Access::WRITE));
        grants.all = Access::READ;
        assert_eq!((grants.access(one), grants.access(two)), (Access::READ, Access::ALL));
        assert_eq!(grants.access(DatabaseId(3)), Access::READ);
        grants.set(two, Access::NONE);
        assert_eq!((grants.databases.len(), grants.access(two)), (1, Access::READ));
    }

    #[test]
    fn access_is_a_set_of_two() {
        let all = [Access::NONE, Access::READ, Access::WRITE, Access::ALL];
        for a in all {
            for b in all {
                assert_eq!(a.without(b).with(a.and(b)), a);
                assert_eq!(a.covers(b), a.with(b) == a);
            }
        }
    }
}
