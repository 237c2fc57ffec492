//! Lists the access tokens with which gateways authenticate HTTP requests, and keeps authentication
//! on when the last token is revoked.
//!
//! Gateways are open to everyone while the cluster has no token. So before a token is revoked, the
//! node creates the [lock](LOCK), a placeholder token that no secret matches.
//!
//! Invariants: nodes and admins get every token with all its rights. Any other client gets only the
//! tokens that share a right with its certificate, and sees only the shared rights. So a gateway
//! can check the requests that it could serve, and a stolen certificate reveals nothing about other
//! databases. Only a client that may read and write all databases learns the names of tokens. The
//! cluster does not store the secrets of tokens. No token is revoked before the placeholder exists.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::{Identity, Role};
use quorate_protocol::{
    change::Change,
    code::Code,
    encoding,
    grant::Access,
    map::ClusterMap,
    message::{Failure, Propose, TokenList, Tokens},
    token::{LOCK, Token, create_lock},
};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::NodeServices;
use crate::{meta::limits, proposals, session::Peer};

/// How long a revocation waits for the newest map.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeServices {
    /// Lists the tokens that a peer may know. The body of the answer is empty if the peer has the
    /// same list already.
    pub(crate) async fn token_list(
        &self,
        peer: &Peer,
        request: Tokens,
    ) -> Result<(TokenList, Bytes), Failure> {
        let snapshot = self.cx.snapshot_for(request.meta_index).await;
        let map = &snapshot.map_err(|code| self.cx.failure(code, ""))?.map;
        let list = encoding::to_vec(&visible_tokens(map, &peer.identity));
        let list = list.map_err(|why| self.cx.failure(Code::Internal, why.to_string()))?;
        // The edition is a hash of the list. It is never 0, because a peer sends 0 when it has no
        // list.
        let edition = xxh3_64(&list).max(1);
        let answer = TokenList { index: map.index, edition, any: !map.tokens.is_empty() };
        let known = edition == request.edition;
        Ok((answer, if known { Bytes::new() } else { list.into() }))
    }

    /// Before a change revokes a token, creates the placeholder token `LOCK`, which keeps gateways
    /// requiring authentication. That is done for every token, and not only for the last one,
    /// because two requests may revoke the last two at the same time.
    pub(super) async fn lock_before(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<(), Failure> {
        match change {
            Change::CreateToken { name, .. } if name == LOCK && *change != create_lock() => {
                Err(self
                    .cx
                    .failure(Code::Invalid, "this name is reserved; help: choose another name"))
            }
            Change::RevokeToken { name } if name != LOCK => {
                // Catch up first. An older map could lack the token, or still have a placeholder
                // token that was revoked since. If this node cannot catch up, the leader still
                // checks.
                let _ =
                    self.membership.catch_up(deadline.min(Instant::now() + CATCH_UP_TIMEOUT)).await;
                let map = self.cx.meta.map();

                // Create the placeholder only if the token exists. Otherwise a mistyped name would
                // turn authentication on in a cluster that has never had a token.
                let exists = map.tokens.iter().any(|token| token.name == *name);
                if exists && !map.tokens.iter().any(|token| token.is_lock()) {
                    let request = Propose { deadline_ms: 0, forwarded: false, after: map.index };
                    // The outcome is ignored. The placeholder is refused only if the cluster has
                    // the maximum number of tokens, and then the revoked token is not the last one.
                    proposals::submit(&self.cx, request, create_lock(), deadline).await?;
                }
                Ok(())
            }
            // Revoking the placeholder itself would open the gateways, which is refused while a
            // user has a password.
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
                let detail = "gateways require a password while a user has one; help: SHOW USERS lists them, and DROP USER removes one";
                Err(self.cx.failure(Code::AlreadyExists, detail))
            }
            _ => Ok(()),
        }
    }
}

/// The tokens that the peer `who` may know, each reduced to the rights that the peer has too.
fn visible_tokens(map: &ClusterMap, who: &Identity) -> Vec<Arc<Token>> {
    let tokens = map.tokens.iter().filter(|token| !token.is_lock());
    if who.permits(Role::Admin) {
        return tokens.cloned().collect();
    }
    let roles = Access { read: who.permits(Role::Read), write: who.permits(Role::Write) };
    let limits = limits(map, who);
    let mut shared: Vec<Token> = tokens.filter_map(|token| token.within(roles, limits)).collect();
    if roles.and(limits.map_or(Access::ALL, |limits| limits.all)) != Access::ALL {
        // This peer may not learn the names, but a gateway needs a label for its messages and
        // metrics. The creation time serves as that label, and an admin can look it up in the full
        // list.
        for token in &mut shared {
            token.name = format!("created@{}", token.at_ns);
        }
        shared.sort_by(|one, other| (&one.name, one.hash).cmp(&(&other.name, other.hash)));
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
        for (id, access) in single {
            token.set(DatabaseId(*id), *access);
        }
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
            let list = visible_tokens(&map, who);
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
            assert_eq!(visible_tokens(&map, &who), map.tokens, "{who}");
        }
    }
}
