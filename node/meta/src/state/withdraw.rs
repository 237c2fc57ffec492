//! Applies revocations of access rights that would otherwise be forgotten after a cluster has lost
//! its Raft majority.
//!
//! Such a cluster is recovered from the Raft log of one node, the *survivor*. That log may lack the
//! last commands of the old cluster, such as one that revoked a token. If one of the *lost nodes*
//! returns with a longer log, it reports the rights that its log allows. Each client, token and
//! user then keeps only the rights that both logs allow, and the rights that were set since the
//! recovery ([`super::set_since_recovery`]).
//!
//! Invariants:
//!
//! - Nobody gains a right. The only thing that is added is a password with which the lost node's
//!   log had replaced an older one.
//! - A right or password that was set after the recovery never changes.
//! - A report changes nothing if its log is no longer than the survivor's, or if it was applied
//!   before.

use std::{collections::BTreeSet, sync::Arc};

use quorate_protocol::{
    change::Outcome,
    code::Code,
    definition::{Allowed, Holder, LostAccess, Part, Recovered, SetAt, User},
    grant::{Access, ClientGrants, OTHERS, granted},
    id::DatabaseId,
    map::ClusterMap,
    token::{LOCK, Token},
};

use super::{ChangeRefusal, grants, refuse, set_since_recovery, users};

/// The maximum number of messages from `Withdrawn::doubts` that the outcome of one command
/// includes.
const MAX_DOUBTS: usize = 20;

/// The result of applying the revocations that a recovered cluster had missed.
#[derive(Debug, Default)]
pub struct Withdrawn {
    /// The clients, tokens and users that have lost rights.
    pub holders: BTreeSet<Holder>,
    /// A message for each case that could not be resolved automatically, so that an operator must
    /// decide it.
    pub doubts: BTreeSet<String>,
}

pub(super) fn apply(map: &mut ClusterMap, lost: &LostAccess) -> Result<Outcome, ChangeRefusal> {
    let detail =
        "this cluster has no record of being recovered from the cluster that the request names";
    let recovery = *map.recovery(lost.cluster).ok_or_else(|| refuse(Code::Invalid, detail))?;
    let mut done = Withdrawn::default();
    withdraw(map, &recovery, lost, &mut done);
    if done.doubts.is_empty() {
        return Ok(Outcome::Done);
    }
    let detail = done.doubts.into_iter().take(MAX_DOUBTS).collect::<Vec<_>>().join("; ");
    Ok(Outcome::Partly { code: Code::Invalid, detail })
}

/// Removes the rights from `map` that the old cluster had revoked before it lost its majority.
/// `lost` has the rights that a node of that cluster still allowed. The affected clients, tokens
/// and users are added to `done`.
pub fn withdraw(
    map: &mut ClusterMap,
    recovery: &Recovered,
    lost: &LostAccess,
    done: &mut Withdrawn,
) {
    if lost.end <= recovery.end {
        return;
    }
    let before = map.clone();
    let mut pass = RevocationPass { before: &before, recovery, lost, map, done };
    let lost_clients = lost.holders.iter().filter_map(|allowed| match &allowed.holder {
        Holder::Client(name) => Some(name),
        _ => None,
    });
    let clients = before.grants.iter().map(|grants| &grants.client).chain(lost_clients);
    let clients: BTreeSet<_> = clients.collect();
    for client in clients {
        pass.client(client);
    }
    before.tokens.iter().filter(|token| !token.is_lock()).for_each(|token| pass.token(token));
    before
        .definitions
        .iter()
        .filter_map(|definition| definition.as_user())
        .for_each(|user| pass.user(user));
    pass.close_gateways();
}

/// The state of one call of `withdraw`. Each client, token and user is checked against the
/// unchanged map `before`, so the order in which they are handled does not matter.
struct RevocationPass<'a> {
    before: &'a ClusterMap,
    recovery: &'a Recovered,
    lost: &'a LostAccess,
    map: &'a mut ClusterMap,
    done: &'a mut Withdrawn,
}

impl<'a> RevocationPass<'a> {
    /// The position of the last entry in the lost node's Raft log, in a form that can be compared
    /// with the moment when a right was set.
    const fn end(&self) -> SetAt {
        SetAt { index: self.recovery.index, lost: self.lost.end }
    }

    /// When a right or password of `holder` was set, if that was after a recovery.
    fn set_at(&self, holder: &Holder, part: Part) -> Option<SetAt> {
        self.before.marks(holder).iter().find(|(known, _)| *known == part).map(|(_, at)| *at)
    }

    /// Whether a right or password was set after the end of the lost node's log.
    fn is_later(&self, holder: &Holder, part: Part) -> bool {
        self.set_at(holder, part) > Some(self.end())
    }

    fn has_later_parts(&self, holder: &Holder) -> bool {
        self.before.marks(holder).iter().any(|(_, at)| *at > self.end())
    }

    /// Whether this command applies to `holder`, which is a client, token or user. The holder must
    /// lie in the range of names that the command covers, and must have been created before the
    /// cluster was recovered.
    fn concerns(&self, holder: &Holder) -> bool {
        self.lost.from.as_ref().is_none_or(|from| from <= holder)
            && self.lost.to.as_ref().is_none_or(|to| holder < to)
            && !self.is_later(holder, Part::Whole)
    }

    /// The rights that the lost node's log gives `holder`, if it has the holder.
    fn allowed(&self, holder: &Holder) -> Option<&'a Allowed> {
        let holders = &self.lost.holders;
        holders.get(holders.binary_search_by(|allowed| allowed.holder.cmp(holder)).ok()?)
    }

    /// The rights in a database, or in all of them, that were granted after the recovery.
    fn regranted(&self, holder: &Holder, database: Option<DatabaseId>) -> Access {
        let is_later = |part| self.is_later(holder, part);
        Access { read: is_later(Part::Read(database)), write: is_later(Part::Write(database)) }
    }

    /// Returns the rights that a client, token or user keeps. `now` has its current rights, and
    /// `most` has those that the old cluster allowed it before the recovery.
    fn narrow(&mut self, holder: &Holder, now: &Token, most: Option<&Token>) -> Token {
        let is_user = matches!(holder, Holder::User(_));
        let most_all = most.map_or(Access::NONE, |rights| rights.all);
        let all = now.all.and(most_all.with(self.regranted(holder, None)));
        let admin = now.admin
            && if is_user { all == Access::ALL } else { most.is_some_and(|rights| rights.admin) };
        let mut left = Token { admin, all, databases: Vec::new(), ..now.clone() };

        // If a right for all databases is taken away, it may still be allowed in individual
        // databases.
        let spread = now.all.without(all);
        let ids: Vec<DatabaseId> = if spread.is_none() {
            now.databases.iter().map(|grant| grant.database).collect()
        } else {
            self.before.databases.iter().map(|database| database.id).collect()
        };

        for id in ids {
            let single = granted(&now.databases, id);
            let named = most.map_or(Access::NONE, |rights| granted(&rights.databases, id));
            let named = named.with(self.regranted(holder, Some(id)));
            // A user's rights in individual databases stay when its role for all databases is
            // revoked. So for a user, unlike a client or token, a right in `most_all` does not
            // justify keeping them.
            let mut kept = single.and(if is_user { named } else { named.with(most_all) });
            if id >= self.recovery.next_database {
                kept = single;
            } else if kept != single
                && most.is_some()
                && self.lost.databases.binary_search(&id).is_err()
            {
                let name = self.before.database(id).map_or("", |database| &database.name);
                self.done.doubts.insert(format!(
                    "{holder} keeps its rights in database {name:?}, which the lost nodes had dropped"
                ));
                kept = single;
            }
            left.set(id, kept.with(spread.and(named)));
        }
        left
    }

    fn client(&mut self, client: &str) {
        let holder = Holder::Client(client.to_owned());
        let others = self.lost.others.as_ref().map(Allowed::client);
        let most = self.allowed(&holder).or(others.as_ref());
        let Some(most) = most.filter(|_| self.concerns(&holder)) else { return };
        let free = ClientGrants { all: Access::ALL, ..ClientGrants::nothing(OTHERS) };
        let now = Allowed::client(self.before.limits(client).map_or(&free, AsRef::as_ref)).rights;
        let Token { all, databases, .. } = self.narrow(&holder, &now, Some(&most.rights));
        let left = ClientGrants { client: client.to_owned(), all, databases };
        // A client without its own entry in the grants uses the default entry. Always give it its
        // own, because otherwise it would also lose the rights that are taken from the default
        // entry.
        if self.before.grants_of(client).is_none_or(|known| **known != left) {
            let stored = grants::put(self.map, left).map(drop);
            self.note(holder, stored);
        }
    }

    fn token(&mut self, now: &Token) {
        let holder = Holder::Token(now.name.clone());
        if !self.concerns(&holder) {
            return;
        }

        // A token with the same name but a different secret counts as a different token.
        let most = self
            .allowed(&holder)
            .map(|allowed| &allowed.rights)
            .filter(|rights| rights.hash == now.hash);
        let Ok(at) = self.map.tokens.binary_search_by(|known| known.name.cmp(&now.name)) else {
            return;
        };

        if most.is_none() && !self.has_later_parts(&holder) {
            self.map.tokens.remove(at);
            self.lock();
            set_since_recovery::forget(self.map, holder.clone());
            return self.note(holder, Ok(()));
        }
        if most.is_none() {
            self.done.doubts.insert(format!(
                "{holder} was revoked on the lost nodes, but was granted rights after the \
                 recovery, and keeps only those rights"
            ));
        }

        let left = self.narrow(&holder, now, most);
        if left != *now {
            self.map.tokens[at] = Arc::new(left);
            self.note(holder, Ok(()));
        }
    }

    fn user(&mut self, now: &User) {
        let holder = Holder::User(now.rights.name.clone());
        if !self.concerns(&holder) {
            return;
        }

        let most = self.allowed(&holder);

        // A user with another creation time was dropped and created again.
        let was_dropped = most.is_none_or(|allowed| allowed.rights.at_ns != now.rights.at_ns);
        if was_dropped && self.has_later_parts(&holder) {
            self.done.doubts.insert(format!(
                "{holder} was dropped on the lost nodes, but keeps the password or rights that \
                 were set after the recovery"
            ));
        } else if most.is_none() {
            users::drop(self.map, &now.rights.name);
            set_since_recovery::forget(self.map, holder.clone());
            return self.note(holder, Ok(()));
        }

        let rights = self.narrow(&holder, &now.rights, most.map(|allowed| &allowed.rights));
        let mut left = User { rights, password: now.password.clone() };

        // If the passwords differ, the one that was set later wins.
        if let Some(most) = most.filter(|allowed| allowed.password != now.password) {
            let set = most.password_set.unwrap_or(self.end());
            if self.set_at(&holder, Part::Password) < Some(set) {
                left.password = most.password.clone();
                left.rights.at_ns = most.rights.at_ns;
                set_since_recovery::set(self.map, &holder, Part::Password, set);
            }
        }

        if left != *now {
            let stored = users::store(self.map, left);
            self.note(holder, stored);
        }
    }

    /// Gateways require no authentication until the first token or password is created. If the old
    /// cluster required it, but the recovered cluster has missed that command, this makes the
    /// gateways require authentication again.
    fn close_gateways(&mut self) {
        if self.lost.is_closed && self.map.tokens.is_empty() && self.concerns(&Holder::Local) {
            self.lock();
            self.note(Holder::Local, Ok(()));
            let doubt = "gateways require authentication again, but their tokens and users \
                         existed only on the lost nodes, and must be created again";
            self.done.doubts.insert(doubt.to_owned());
        }
    }

    /// Adds the lock token, which has no secret and only keeps authentication on.
    fn lock(&mut self) {
        if let Err(at) = self.map.tokens.binary_search_by(|known| known.name.as_str().cmp(LOCK)) {
            self.map.tokens.insert(at, Arc::new(Token::lock()));
        }
    }

    /// Records that `holder` has lost rights, or a message for the operator if the change was
    /// refused.
    fn note(&mut self, holder: Holder, stored: Result<(), ChangeRefusal>) {
        match stored {
            Ok(()) => self.done.holders.insert(holder),
            Err(ChangeRefusal { detail, .. }) => self.done.doubts.insert(format!(
                "{holder} still has access that the lost nodes had revoked ({detail})"
            )),
        };
    }
}
