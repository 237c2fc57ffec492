//! Restores the grants and tokens of a backup.
//!
//! Invariants: tokens and clients' entries of grants are created only in a new cluster, which
//! cannot have revoked any of them. Those that exist gain rights only in the restored databases.
//! Tokens and entries that allow nothing are created too, because gateways without any token, and
//! clients without an entry, are not limited at all.

use std::{collections::BTreeSet, sync::Arc};

use quorate_protocol::{
    code::Code,
    grant::{ClientGrants, DatabaseGrant, MAX_GRANTS},
    id::DatabaseId,
    map::ClusterMap,
    token::{MAX_TOKENS, Token},
};

use crate::state::{ChangeRefusal, check_name, grants, refuse};

/// The rights in the restored databases.
fn rights<'a>(
    all: &'a [DatabaseGrant],
    restored: &'a BTreeSet<DatabaseId>,
) -> impl Iterator<Item = &'a DatabaseGrant> {
    all.iter().filter(|grant| restored.contains(&grant.database))
}

pub(super) fn restore_grants(
    map: &mut ClusterMap,
    wanted: &[ClientGrants],
    restored: &BTreeSet<DatabaseId>,
    is_new: bool,
) -> Result<(), ChangeRefusal> {
    // Beside the cluster's own entries, a new entry could lift the limits that hold for clients
    // without one.
    let creates = is_new && map.grants.is_empty();
    for wanted in wanted {
        let mut entry = match map.grants_of(&wanted.client) {
            Some(known) => ClientGrants::clone(known),
            None if creates => {
                grants::check_client(&wanted.client)?;
                ClientGrants { all: wanted.all, ..ClientGrants::nothing(&wanted.client) }
            }
            None => continue,
        };
        rights(&wanted.databases, restored)
            .for_each(|grant| entry.set(grant.database, grant.access));
        grants::put(map, entry)?;
    }
    Ok(())
}

pub(super) fn restore_tokens(
    map: &mut ClusterMap,
    wanted: &[Token],
    restored: &BTreeSet<DatabaseId>,
    is_new: bool,
) -> Result<(), ChangeRefusal> {
    for wanted in wanted {
        let at = match map.tokens.binary_search_by(|known| known.name.cmp(&wanted.name)) {
            Ok(at) => at,
            Err(at) if is_new && map.tokens.iter().all(|known| known.hash != wanted.hash) => {
                check_name("token", &wanted.name)?;
                map.tokens.insert(at, Arc::new(Token { databases: Vec::new(), ..wanted.clone() }));
                at
            }
            Err(_) => continue,
        };

        // Another secret under the same name is another token.
        if let Some(token) = map.tokens.get_mut(at).filter(|known| known.hash == wanted.hash) {
            let token = Arc::make_mut(token);
            for grant in rights(&wanted.databases, restored) {
                token.set(grant.database, grant.access.without(token.all));
            }
        }
    }

    let named: usize = map.tokens.iter().map(|token| token.databases.len()).sum();
    if map.tokens.len() > MAX_TOKENS || named > MAX_GRANTS {
        let detail = format!("a cluster may have {MAX_TOKENS} tokens for {MAX_GRANTS} databases");
        return Err(refuse(Code::LimitExceeded, detail));
    }
    Ok(())
}
