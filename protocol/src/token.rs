//! Tokens: the access of senders without a certificate, who show a secret to a gateway.
//!
//! Nodes keep tokens beside their cluster map, and give a client the part that [`Token::within`] leaves. Gateways check
//! them. Invariants: only the holder of a token has its secret. The cluster stores and sends only the SHA-256 of the
//! secret's 256 random bits. A token whose last database was dropped stays and allows nothing, and the [lock](LOCK) takes
//! the place of a revoked one. Gateways therefore keep requiring tokens until an operator revokes the lock.

use serde::{Deserialize, Serialize};

use crate::{
    change::Change,
    grant::{Access, ClientGrants, DatabaseGrant, granted, set_granted},
    id::DatabaseId,
};

/// The SHA-256 of a secret, as the text that its holder sends.
pub type TokenHash = [u8; 32];

/// Tokens that a cluster may have. The databases that they may name together are
/// [`MAX_GRANTS`](crate::grant::MAX_GRANTS), so that the list of them fits in a frame.
pub const MAX_TOKENS: usize = 10_000;

/// The name of the lock: a token that has no secret, and keeps gateways closed when all other tokens are gone.
///
/// The lock is an ordinary token, so that nodes, gateways and backups of every release respect it. Lists leave it out.
pub const LOCK: &str = "_closed_until_quorate_token_open";

/// The hash of the lock. It is a text, so finding a secret for it would mean inverting SHA-256.
const LOCK_HASH: TokenHash = *b"no secret has this hash: closed.";

/// The change that creates the [lock](LOCK). Repeating it is no error.
#[must_use]
pub fn create_lock() -> Change {
    let Token { name, hash, admin, all, .. } = Token::lock();
    Change::CreateToken { name, hash, admin, all, databases: Vec::new() }
}

/// A token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// What people call it.
    pub name: String,
    /// The hash of its secret.
    pub hash: TokenHash,
    /// When it was made, ns since the Unix epoch by the leader's clock.
    pub at_ns: u64,
    /// Whether it may create and drop databases; then `all` is everything.
    pub admin: bool,
    /// In every database, those included that are made later.
    pub all: Access,
    /// What it may do besides in single databases, ascending by id.
    pub databases: Vec<DatabaseGrant>,
}

impl Token {
    /// The [lock](LOCK). It has a right only because nodes refuse to create a token without any.
    #[must_use]
    pub fn lock() -> Self {
        let name = LOCK.to_owned();
        let all = Access::READ;
        Self { name, hash: LOCK_HASH, at_ns: 0, admin: false, all, databases: Vec::new() }
    }

    /// Whether this is the [lock](LOCK).
    #[must_use]
    pub fn is_lock(&self) -> bool {
        self.hash == LOCK_HASH
    }

    /// The token's access to a database.
    #[must_use]
    pub fn access(&self, database: DatabaseId) -> Access {
        granted(&self.databases, database).with(self.all)
    }

    /// Allows exactly this in a database besides what holds for all, whatever it was.
    pub fn set(&mut self, database: DatabaseId, access: Access) {
        set_granted(&mut self.databases, database, access);
    }

    /// The part of this token that a client with these roles and grants may use itself. Returns `None` if no part is
    /// left.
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

    /// In a database that both name, in one that only either names, and in one that is made later.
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
                            let most = limits.map_or(Access::ALL, |it| it.access(database));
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
