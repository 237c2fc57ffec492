//! Tokens: API keys for programs without a certificate, which present a secret to a gateway.
//!
//! Nodes store the tokens beside their cluster map, and gateways check requests against them. A
//! node shows a client only those rights of a token that the client has itself ([`Token::within`]).
//!
//! Invariants: only the holder of a token has its secret, which has 256 random bits unless its
//! creator has given one. The cluster stores and sends only the secret's SHA-256.
//!
//! Gateways require authentication while the cluster has any token, so the last token must not
//! vanish by accident. A token therefore stays when its last database is dropped, and then allows
//! nothing. Revoking a token leaves a placeholder token behind, the [lock](LOCK), which stays until
//! an operator revokes it too.

use serde::{Deserialize, Serialize};

use crate::{
    change::Change,
    grant::{Access, ClientGrants, DatabaseGrant, granted, set_granted},
    id::DatabaseId,
};

/// The SHA-256 of a token's secret, computed over the text that its holder sends.
pub type TokenHash = [u8; 32];

/// The maximum number of tokens in a cluster. Together they may name at most
/// [`MAX_GRANTS`](crate::grant::MAX_GRANTS) databases, so that their list fits in a frame.
pub const MAX_TOKENS: usize = 10_000;

/// The name of the *lock*, a placeholder token that has no secret. Gateways require authentication
/// while any token exists, so the lock keeps them from dropping that requirement when all real
/// tokens are revoked.
///
/// The lock is stored as an ordinary token, so that nodes, gateways and backups of every release
/// respect it. Listings of tokens leave it out.
pub const LOCK: &str = "_closed_until_quorate_token_open";

/// The hash of the placeholder token `LOCK`. It is a readable text that was never computed from a
/// secret, so finding a matching secret would mean inverting SHA-256.
const LOCK_HASH: TokenHash = *b"no secret has this hash: closed.";

/// The change that creates the [lock](LOCK), a placeholder token that keeps gateways requiring
/// authentication. Repeating the change is no error.
#[must_use]
pub fn create_lock() -> Change {
    let Token { name, hash, admin, all, .. } = Token::lock();
    Change::CreateToken { name, hash, admin, all, databases: Vec::new() }
}

/// A token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token's name.
    pub name: String,
    /// The hash of its secret.
    pub hash: TokenHash,
    /// When it was made, ns since the Unix epoch by the leader's clock.
    pub at_ns: u64,
    /// Whether the token may create and drop databases. If so, the field `all` gives it full access
    /// to every database.
    pub admin: bool,
    /// The token's access to every database, including future ones.
    pub all: Access,
    /// The token's additional access to single databases, ascending by id.
    pub databases: Vec<DatabaseGrant>,
}

impl Token {
    /// The [lock](LOCK), a placeholder token without a secret that keeps gateways requiring
    /// authentication. It has read access only because nodes refuse to create a token without any
    /// right.
    #[doc(hidden)]
    #[must_use]
    pub fn lock() -> Self {
        let name = LOCK.to_owned();
        let all = Access::READ;
        Self { name, hash: LOCK_HASH, at_ns: 0, admin: false, all, databases: Vec::new() }
    }

    /// Whether this is the [lock](LOCK), the placeholder token without a secret that keeps gateways
    /// requiring authentication after all real tokens are revoked.
    #[doc(hidden)]
    #[must_use]
    pub fn is_lock(&self) -> bool {
        self.hash == LOCK_HASH
    }

    /// The token's access to a database.
    #[must_use]
    pub fn access(&self, database: DatabaseId) -> Access {
        granted(&self.databases, database).with(self.all)
    }

    /// Sets the token's additional access to one database, replacing any earlier grant for it.
    #[doc(hidden)]
    pub fn set(&mut self, database: DatabaseId, access: Access) {
        set_granted(&mut self.databases, database, access);
    }

    /// This token with its rights reduced to those that a client has itself, through its
    /// certificate's `roles` and its grants in `limits`. Returns `None` if no right is left.
    #[doc(hidden)]
    #[must_use]
    pub fn within(&self, roles: Access, limits: Option<&ClientGrants>) -> Option<Self> {
        let all = self.all.and(roles).and(limits.map_or(Access::ALL, |limits| limits.all));
        let mut left = Self {
            name: self.name.clone(),
            hash: self.hash,
            at_ns: self.at_ns,
            admin: false,
            all,
            databases: Vec::new(),
        };
        let limited = limits.into_iter().flat_map(|limits| &limits.databases);
        for DatabaseGrant { database, .. } in self.databases.iter().chain(limited) {
            let most = limits.map_or(Access::ALL, |limits| limits.access(*database));
            left.set(*database, self.access(*database).and(roles).and(most).without(all));
        }
        (!left.all.is_none() || !left.databases.is_empty()).then_some(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EACH: [Access; 4] = [Access::NONE, Access::READ, Access::WRITE, Access::ALL];

    fn token(all: Access, single: Access) -> Token {
        let name = "t".to_owned();
        let hash = [7; 32];
        let mut token = Token { name, hash, at_ns: 1, admin: false, all, databases: Vec::new() };
        token.set(DatabaseId(2), single);
        token
    }

    /// Covers a database that both the token and the client name, one that only one of them names,
    /// and one that neither names.
    #[test]
    fn a_client_learns_of_a_token_what_both_may_do_and_nothing_else() {
        let databases = [1, 2, 3, 99].map(DatabaseId);
        let mut seen = 0;
        for (all, single) in EACH.into_iter().flat_map(|all| EACH.map(|single| (all, single))) {
            let token = token(all, single);
            for roles in EACH {
                for limit in EACH {
                    let mut limits = ClientGrants { all: limit, ..ClientGrants::nothing("gate") };
                    limits.set(DatabaseId(2), Access::WRITE);
                    limits.set(DatabaseId(3), Access::ALL);
                    for limits in [None, Some(&limits)] {
                        let left = token.within(roles, limits);
                        for database in databases {
                            let most = limits.map_or(Access::ALL, |limits| limits.access(database));
                            let expected = token.access(database).and(roles).and(most);
                            let found = left.as_ref().map(|left| left.access(database));
                            assert_eq!(found.unwrap_or(Access::NONE), expected, "{database}");
                            seen += usize::from(!expected.is_none());
                        }
                    }
                }
            }
        }
        assert!(seen > 100, "{seen}");
    }

    #[test]
    fn of_a_token_for_everything_only_admins_learn_that_it_makes_databases() {
        let token = Token { admin: true, ..token(Access::ALL, Access::NONE) };
        let left = token.within(Access::WRITE, None).unwrap();
        assert_eq!((left.admin, left.all, left.databases.len()), (false, Access::WRITE, 0));
        assert_eq!((left.name, left.hash), (token.name, token.hash));
    }
}
