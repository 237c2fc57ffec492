//! Tells gateways which tokens exist.
//!
//! Invariants: nodes and admins get every token in full. Any other client gets only the tokens that allow something
//! which it may do itself, and only that part of them. So a gateway can check its senders, and a stolen certificate
//! reveals nothing about other databases. The cluster does not store the secrets.

use std::sync::Arc;

use bytes::Bytes;
use quorate_certs::{Identity, Role};
use quorate_protocol::{
    code::Code,
    grant::Access,
    map::ClusterMap,
    message::{Failure, TokenList, Tokens},
    token::Token,
};
use xxhash_rust::xxh3::xxh3_64;

use super::{Core, grants::limits};
use crate::session::Peer;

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
}

/// The part of a map's tokens that a peer may know.
fn concerning(map: &ClusterMap, who: &Identity) -> Vec<Arc<Token>> {
    if who.permits(Role::Admin) {
        return map.tokens.clone();
    }
    let roles = Access { read: who.permits(Role::Read), write: who.permits(Role::Write) };
    let limits = limits(map, who);
    map.tokens.iter().filter_map(|token| token.within(roles, limits)).map(Arc::new).collect()
}

#[cfg(test)]
mod tests {
    use quorate_certs::Roles;
    use quorate_protocol::{grant::ClientGrants, id::DatabaseId};

    use super::*;

    fn token(name: &str, admin: bool, single: &[(u32, Access)]) -> Arc<Token> {
        let (name, all) = (name.to_owned(), if admin { Access::ALL } else { Access::NONE });
        let mut token = Token { name, hash: [1; 32], at_ns: 1, admin, all, databases: Vec::new() };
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
            list.iter().map(|it| (it.name.clone(), it.admin, access(it))).collect()
        };
        let (none, write) = (Access::NONE, Access::WRITE);
        let expected = [("boss", [write, none]), ("tel", [write, none])];
        let expected = expected.map(|(name, access)| (name.to_owned(), false, access));
        assert_eq!(learns(&client("gate", Role::Write)), expected);
        let free = learns(&client("free", Role::Write));
        assert_eq!(free.iter().map(|it| &it.0[..]).collect::<Vec<_>>(), ["boss", "tel", "theirs"]);
        for who in [client("gate", Role::Admin), Identity::node("c", "n1").unwrap()] {
            assert_eq!(concerning(&map, &who), map.tokens, "{who}");
        }
    }
}
