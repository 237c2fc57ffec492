//! Creates and drops users, and sets their passwords and rights.
//!
//! Invariant: once any password is set, the cluster has the lock token, which has no secret and
//! only keeps authentication on. Gateways of every release therefore ask for credentials, also
//! after the last user is dropped.

use std::sync::Arc;

use quorate_protocol::{
    code::Code,
    definition::{Definition, DefinitionKey, PasswordHash, User},
    grant::{Access, MAX_GRANTS},
    map::ClusterMap,
    name,
    token::{LOCK, MAX_TOKENS, Token},
};

use super::{ChangeRefusal, refuse};

fn not_found() -> ChangeRefusal {
    refuse(Code::Invalid, "user not found")
}

pub(super) fn create(
    map: &mut ClusterMap,
    at_ns: u64,
    name: &str,
    admin: bool,
    password: Option<&PasswordHash>,
) -> Result<(), ChangeRefusal> {
    match map.user(name) {
        Some(known) if known.password.as_ref() == password && known.rights.admin == admin => Ok(()),
        Some(_) => Err(refuse(Code::AlreadyExists, "user already exists")),
        None => {
            let rights = Token { name: name.to_owned(), at_ns, admin, ..Token::lock() };
            store(map, User { rights, password: password.cloned() })
        }
    }
}

pub(super) fn change(
    map: &mut ClusterMap,
    name: &str,
    change: impl FnOnce(&mut User),
) -> Result<(), ChangeRefusal> {
    let mut user = map.user(name).ok_or_else(not_found)?.clone();
    change(&mut user);
    store(map, user)
}

/// A user that does not exist is no error here, because the command may be a repetition. Gateways
/// check the name before.
pub(super) fn drop(map: &mut ClusterMap, name: &str) {
    let key = DefinitionKey::User(name.to_owned());
    map.definitions.retain(|known| known.key() != key);
}

/// Validates a user, derives the fields that depend on its password and its admin flag, and stores
/// it.
pub(super) fn store(map: &mut ClusterMap, mut user: User) -> Result<(), ChangeRefusal> {
    if !name::is_label(&user.rights.name) {
        return Err(refuse(
            Code::Invalid,
            "a user's name must be 1 to 255 bytes of printable text",
        ));
    }
    if user
        .password
        .as_ref()
        .is_some_and(|hash| !(1..=PasswordHash::MAX_ROUNDS).contains(&hash.rounds))
    {
        return Err(refuse(
            Code::Invalid,
            "the iteration count of the password hash is outside the supported range",
        ));
    }

    let others = map.definitions.iter().filter_map(|definition| definition.as_user());
    let others = others.filter(|existing| existing.rights.name != user.rights.name);
    let (users, grants) = others
        .chain([&user])
        .fold((0, 0), |(users, grants), user| (users + 1, grants + user.rights.databases.len()));
    if users > MAX_TOKENS || grants > MAX_GRANTS {
        let detail = format!(
            "a cluster may have {MAX_TOKENS} users with {MAX_GRANTS} grants; help: drop some"
        );
        return Err(refuse(Code::LimitExceeded, detail));
    }

    user.rights.all = if user.rights.admin { Access::ALL } else { Access::NONE };
    user.rights.hash = user.password.as_ref().map_or([0; 32], |password| password.stamp);
    if user.password.is_some()
        && let Err(at) = map.tokens.binary_search_by(|known| known.name.as_str().cmp(LOCK))
    {
        map.tokens.insert(at, Arc::new(Token::lock()));
    }
    map.define(Definition::User(user));
    Ok(())
}
