//! Lists the access tokens for gateways, and ensures that revoking the last token does not open the
//! gateways to everyone.
//!
//! Invariants: nodes and admins get every token in full. Any other client gets only the tokens that
//! allow something which it may do itself, and only that part of them. So a gateway can check its
//! senders, and a stolen certificate reveals nothing about other databases. Only a client that may
//! read and write all databases learns the names of tokens. The cluster does not store the secrets.
//! No token is revoked before the [lock](LOCK) exists.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::{Identity, Role};
use quorate_protocol::{
    change::Change,
    code::Code,
    cold::ColdSort,
    grant::Access,
    map::ClusterMap,
    message::{Failure, Propose, TokenList, Tokens},
    token::{LOCK, Token, create_lock},
};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::Core;
use crate::{meta::limits, proposals, session::Peer};

/// How long a revocation waits for the newest map.
const CATCH_UP: Duration = Duration::from_secs(1);

impl Core {
    /// The tokens that concern a peer, unless it has this list already.
    pub(crate) async fn token_list(
        &self,
        peer: &Peer,
        request: Tokens,
    ) -> Result<(TokenList, Bytes), Failure> {
        let snapshot = self.cx.snapshot_for(request.meta_index).await;
        let map = &snapshot.map_err(|code| self.cx.failure(code, ""))?.map;
        let list = postcard::to_allocvec(&concerning(map, &peer.identity));
        let list = list.map_err(|why| self.cx.failure(Code::Internal, why.to_string()))?;
        // Edition 0 means that the peer has no list.
        let edition = xxh3_64(&list).max(1);
        let answer = TokenList { index: map.index, edition, any: !map.tokens.is_empty() };
        let known = edition == request.edition;
        Ok((answer, if known { Bytes::new() } else { list.into() }))
    }

    /// Creates the lock if this change revokes a token. That is done for every token, and not only for the last one,
    /// because two requests may revoke the last two at the same time.
    pub(super) async fn lock_before(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<(), Failure> {
        match change {
            Change::CreateToken { name, .. } if name == LOCK && *change != create_lock() => {
                Err(self.cx.failure(Code::Invalid, "this name is reserved; take another name"))
            }
            Change::RevokeToken { name } if name != LOCK => {
                // An older map could lack the token, or have a lock that was revoked since. If this node cannot catch up,
                // the leader still checks.
                let _ = self.membership.catch_up(deadline.min(Instant::now() + CATCH_UP)).await;
                let map = self.cx.meta.map();
                // A mistyped name must not close a cluster that has never had a token.
                let exists = map.tokens.iter().any(|token| token.name == *name);
                if exists && !map.tokens.iter().any(|token| token.is_lock()) {
                    let request = Propose { deadline_ms: 0, forwarded: false, after: map.index };
                    // The lock is refused only if no further token fits, and then this token is not the last one.
                    proposals::submit(&self.cx, request, create_lock(), deadline).await?;
                }
                Ok(())
            }
            Change::RevokeToken { .. } => {
                let map = self.cx.meta.map();
                if map
                    .definitions
                    .iter()
                    .filter_map(|definition| definition.as_user())
                    .all(|user| user.is_locked())
                {
                    return Ok(());
                }
                let detail = "gateways require a password while a user has one; SHOW USERS lists them, and DROP USER removes one";
                Err(self.cx.failure(Code::AlreadyExists, detail))
            }
            _ => Ok(()),
        }
    }
}

/// The part of a map's tokens that a peer may know.
fn concerning(map: &ClusterMap, who: &Identity) -> Vec<Arc<Token>> {
    let tokens = map.tokens.iter().filter(|token| !token.is_lock());
    if who.permits(Role::Admin) {
        return tokens.cloned().collect();
    }
    let roles = Access { read: who.permits(Role::Read), write: who.permits(Role::Write) };
    let limits = limits(map, who);
    let mut shared: Vec<Token> = tokens.filter_map(|token| token.within(roles, limits)).collect();
    if roles.and(limits.map_or(Access::ALL, |limits| limits.all)) != Access::ALL {
        // A gateway still needs a label for its messages and metrics, which an admin can find in the full list.
        shared.iter_mut().for_each(|token| token.name = format!("created@{}", token.at_ns));
        shared.cold_sort_by(|one, other| (&one.name, one.hash).cmp(&(&other.name, other.hash)));
    }
    shared.into_iter().map(Arc::new).collect()
}

#[cfg(test)]
mod tests {
    use quorate_certs::Roles;
    use quorate_protocol::{grant::ClientGrants, id::DatabaseId};

    use super::*;

    fn token(name: &str, admin: bool, single: &[(u32, Access)]) -> Arc<Token> {
        let name = name.to_owned();
        let all = if admin { Access::ALL } else { Access::NONE };
        let at_ns = name.len() as u64;
        let mut token = Token { name, hash: [1; 32], at_ns, admin, all, databases: Vec::new() };
        single.iter().for_each(|(id, access)| token.set(DatabaseId(*id), *access));
        Arc::new(token)
    }

    #[test]
    fn who_may_write_to_a_database_learns_of_the_tokens_that_may_and_of_no_others() {
        let mut gate = ClientGrants::nothing("gate");
        gate.set(DatabaseId(1), Access::ALL);
        let map = ClusterMap {
            tokens: vec![
                token("boss", true, &[]),
                token("dash", false, &[(1, Access::READ)]),
                token("tel", false, &[(1, Access::WRITE), (2, Access::WRITE)]),
                token("theirs", false, &[(2, Access::ALL)]),
            ],
            grants: vec![gate.into()],
            ..ClusterMap::default()
        };
        let client = |name: &str, role| Identity::client("c", name, Roles::from(role)).unwrap();
        let learns = |who: &Identity| -> Vec<(String, bool, [Access; 2])> {
            let list = concerning(&map, who);
            let access = |token: &Token| [1, 2].map(|id| token.access(DatabaseId(id)));
            list.iter().map(|token| (token.name.clone(), token.admin, access(token))).collect()
        };
        let none = Access::NONE;
        let write = Access::WRITE;
        let expected = [("created@3", [write, none]), ("created@4", [write, none])];
        let expected = expected.map(|(name, access)| (name.to_owned(), false, access));
        assert_eq!(learns(&client("gate", Role::Write)), expected);
        let names =
            |who: &Identity| learns(who).into_iter().map(|(name, ..)| name).collect::<Vec<_>>();
        assert_eq!(names(&client("free", Role::Write)), ["created@3", "created@4", "created@6"]);
        let both = |name| Identity::client("c", name, Roles::from_iter([Role::Read, Role::Write]));
        assert_eq!(names(&both("free").unwrap()), ["boss", "dash", "tel", "theirs"]);
        assert_eq!(names(&both("gate").unwrap()), ["created@3", "created@4", "created@4"]);
        for who in [client("gate", Role::Admin), Identity::node("c", "n1").unwrap()] {
            assert_eq!(concerning(&map, &who), map.tokens, "{who}");
        }
    }
}
