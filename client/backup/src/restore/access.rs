//! Decides who may use the databases of a restored snapshot, when the directory has newer
//! snapshots.
//!
//! The tokens, users and passwords come from the newest snapshot. They keep a right in a database
//! only if both the restored snapshot and the last snapshot with that database grant it. The latter
//! is not always the newest snapshot: dropping a database also drops its grants, and recovering
//! such a database is the usual reason for restoring an older snapshot.
//!
//! Invariant: a restore brings back no right that a newer snapshot shows as revoked, and passes no
//! right to a different token or user of the same name.

use std::{collections::BTreeMap, sync::Arc};

use quorate_protocol::{
    definition::{Definition, User},
    grant::{Access, ClientGrants, OTHERS, granted},
    id::DatabaseId,
    map::Database,
    restore::Metadata,
    token::{Token, TokenHash},
};

/// The tokens, users and grants of one snapshot.
#[derive(Debug, Default)]
pub(super) struct SnapshotRights {
    /// The ids and names of its databases.
    databases: BTreeMap<DatabaseId, String>,
    /// The database to which the snapshot was limited. It still has the rights in all other
    /// databases.
    only_database: Option<String>,
    clients: BTreeMap<String, Arc<ClientGrants>>,
    tokens: BTreeMap<TokenHash, Arc<Token>>,
    users: BTreeMap<String, User>,
}

impl SnapshotRights {
    pub(super) fn of(metadata: &Metadata, only: Option<String>) -> Self {
        let users = metadata.definitions.iter().filter_map(|definition| definition.as_user());
        Self {
            databases: metadata
                .databases
                .iter()
                .map(|database| (database.id, database.name.clone()))
                .collect(),
            only_database: only,
            clients: metadata
                .grants
                .iter()
                .map(|grants| (grants.client.clone(), Arc::clone(grants)))
                .collect(),
            tokens: metadata.tokens.iter().map(|token| (token.hash, Arc::clone(token))).collect(),
            users: users.map(|user| (user.rights.name.clone(), user.clone())).collect(),
        }
    }

    /// Whether the snapshot has all of these databases, so that no earlier one knows more about
    /// them.
    pub(super) fn has_all(&self, databases: &[Arc<Database>]) -> bool {
        databases.iter().all(|database| self.databases.contains_key(&database.id))
    }

    /// Whether the snapshot shows that a database was dropped before it.
    fn shows_drop_of(&self, database: &Database) -> bool {
        !self.databases.contains_key(&database.id)
            && self.only_database.as_ref().is_none_or(|name| *name == database.name)
    }

    /// The entry that limits a client.
    fn limits(&self, client: &str) -> Option<&ClientGrants> {
        self.clients.get(client).or(self.clients.get(OTHERS)).map(AsRef::as_ref)
    }

    /// The rights of the same user in this snapshot. A user that was dropped and created again
    /// counts as a different user.
    fn user(&self, user: &Token) -> Option<&Token> {
        self.users
            .get(&user.name)
            .map(|known| &known.rights)
            .filter(|rights| rights.at_ns == user.at_ns)
    }

    fn token(&self, token: &Token) -> Option<&Token> {
        self.tokens.get(&token.hash).map(AsRef::as_ref)
    }
}

/// Limits the access in the restored metadata by the newer snapshots, which are in ascending order.
pub(super) fn limit(restored: &mut Metadata, newer: &[SnapshotRights]) {
    let Some(newest) = newer.last() else { return };
    let old = SnapshotRights::of(restored, None);
    let last_with = |database: &Arc<Database>| {
        let before_drop = newer.iter().take_while(|snapshot| !snapshot.shows_drop_of(database));
        (database.id, before_drop.last().unwrap_or(&old))
    };
    let limiter = RightsLimiter {
        old: &old,
        newest,
        last_snapshots: restored.databases.iter().map(last_with).collect(),
    };

    let mut clients: Vec<_> = old.clients.keys().chain(newest.clients.keys()).collect();
    clients.sort_unstable();
    clients.dedup();
    restored.grants = clients.into_iter().map(|client| Arc::new(limiter.client(client))).collect();

    restored.tokens = newest
        .tokens
        .values()
        .map(|token| Arc::new(limiter.remaining_rights(token, SnapshotRights::token)))
        .collect();
    restored.tokens.sort_by(|one, other| one.name.cmp(&other.name));
    // Earlier releases revoked the last token without leaving the lock, which keeps the gateways
    // closed.
    if restored.tokens.is_empty() && !old.tokens.is_empty() {
        restored.tokens.push(Arc::new(Token::lock()));
    }

    restored.definitions.retain(|definition| definition.as_user().is_none());
    for user in newest.users.values() {
        let rights = limiter.remaining_rights(&user.rights, SnapshotRights::user);
        restored.definitions.push(Arc::new(Definition::User(User { rights, ..user.clone() })));
    }
}

/// Computes the rights that remain when newer snapshots limit those of the restored snapshot.
struct RightsLimiter<'a> {
    old: &'a SnapshotRights,
    newest: &'a SnapshotRights,
    /// Each restored database, with the last snapshot from before it was dropped.
    last_snapshots: Vec<(DatabaseId, &'a SnapshotRights)>,
}

impl<'a> RightsLimiter<'a> {
    /// Computes the remaining rights of a token or a user of the newest snapshot. `find` looks up
    /// the same token or user in another snapshot.
    fn remaining_rights(
        &self,
        newest: &Token,
        find: fn(&'a SnapshotRights, &Token) -> Option<&'a Token>,
    ) -> Token {
        let old = find(self.old, newest);
        let mut left = Token { databases: Vec::new(), ..newest.clone() };
        for (id, last) in &self.last_snapshots {
            let named =
                find(last, newest).map_or(Access::NONE, |token| granted(&token.databases, *id));
            left.set(*id, named.and(old.map_or(Access::ALL, |token| token.access(*id))));
        }
        left
    }

    /// Computes the remaining grants of a client certificate. Its rights in all databases come from
    /// the restored and the newest snapshot, and must be in both.
    fn client(&self, client: &str) -> ClientGrants {
        let all = |entry: Option<&ClientGrants>| entry.map_or(Access::ALL, |grants| grants.all);
        let old = self.old.limits(client);
        let newest = self.newest.limits(client);
        let mut left =
            ClientGrants { all: all(old).and(all(newest)), ..ClientGrants::nothing(client) };
        for (id, last) in &self.last_snapshots {
            let last = newest.and_then(|newest| last.clients.get(&newest.client));
            let old_single = old.map(|grants| grants.single(*id));
            let last_single = last.map(|grants| grants.single(*id));
            let old_single = old_single.unwrap_or_default();
            let last_single = last_single.unwrap_or_default();

            // A right must hold on both sides, by either kind of grant. It becomes a grant for this
            // database only if one side has it as such.
            let both = old_single.with(all(old)).and(last_single.with(all(newest)));
            left.set(*id, both.and(old_single.with(last_single)));
        }
        left
    }
}
