//! Grants and revokes the access rights of clients.
//!
//! Invariants: a client's entry stays when its last grant is revoked, and then allows nothing. Only
//! `ForgetGrants` removes it. A grant names an existing database, and is removed with it. A
//! database that is created later under the same name starts without grants.

use std::sync::Arc;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    grant::{Access, ClientGrants, GrantScope, MAX_CLIENTS, MAX_GRANTS, OTHERS},
    id::DatabaseId,
    map::ClusterMap,
};

use super::{ChangeRefusal, check_name, refuse};

pub(super) fn grant(
    map: &mut ClusterMap,
    client: &str,
    database: Option<&str>,
    access: Access,
) -> Result<Outcome, ChangeRefusal> {
    check(client, access)?;
    let database = database.map(|name| database_id(map, name)).transpose()?;
    let known = map.grants_of(client);
    let mut grants =
        known.map_or_else(|| ClientGrants::nothing(client), |grants| grants.as_ref().clone());
    match database {
        None => grants.all = grants.all.with(access),
        Some(database) => {
            grants.set(database, grants.single(database).with(access));
        }
    }
    put(map, grants)
}

pub(super) fn revoke(
    map: &mut ClusterMap,
    client: &str,
    scope: &GrantScope,
    access: Access,
) -> Result<Outcome, ChangeRefusal> {
    check(client, access)?;
    let known = map.grants_of(client).map(|grants| grants.as_ref().clone());
    let none = || {
        let detail = format!(
            "client {client} has only the rights of its certificate; help: grant it the rights \
             that it should keep, or revoke everything"
        );
        refuse(Code::Invalid, detail)
    };

    let grants = match scope {
        GrantScope::Everything => {
            // A client without an entry starts from the rights that it has had so far: those of the
            // default entry, or all that its certificate allows.
            let otherwise = || match map.limits(client) {
                Some(others) => {
                    ClientGrants { client: client.to_owned(), ..others.as_ref().clone() }
                }
                None => ClientGrants { all: Access::ALL, ..ClientGrants::nothing(client) },
            };
            let mut grants = known.unwrap_or_else(otherwise);
            grants.all = grants.all.without(access);
            for grant in std::mem::take(&mut grants.databases) {
                grants.set(grant.database, grant.access.without(access));
            }
            grants
        }
        GrantScope::AllDatabases => {
            let mut grants = known.ok_or_else(none)?;
            grants.all = grants.all.without(access);
            grants
        }
        GrantScope::Database(name) => {
            let database = database_id(map, name)?;
            let mut grants = known.ok_or_else(none)?;
            if !grants.all.and(access).is_none() {
                let detail = format!(
                    "client {client} has a grant for all databases; help: grant it those that it \
                     should keep, then revoke the grant for all"
                );
                return Err(refuse(Code::Invalid, detail));
            }
            grants.set(database, grants.single(database).without(access));
            grants
        }
        _ => {
            return Err(refuse(
                Code::Unsupported,
                "this version does not implement the scope of the grant",
            ));
        }
    };

    put(map, grants)
}

pub(super) fn forget(map: &mut ClusterMap, client: &str) -> Result<Outcome, ChangeRefusal> {
    check(client, Access::ALL)?;
    map.grants.retain(|known| known.client != client);
    Ok(Outcome::Done)
}

/// Takes a database that is gone out of all entries.
pub(super) fn gone(map: &mut ClusterMap, database: DatabaseId) {
    for grants in &mut map.grants {
        if !grants.single(database).is_none() {
            Arc::make_mut(grants).set(database, Access::NONE);
        }
    }
}

fn check(client: &str, access: Access) -> Result<(), ChangeRefusal> {
    if access.is_none() {
        return Err(refuse(Code::Invalid, "the grant allows neither reading nor writing"));
    }
    check_client(client)
}

pub(super) fn check_client(client: &str) -> Result<(), ChangeRefusal> {
    if client == OTHERS { Ok(()) } else { check_name("client", client) }
}

fn database_id(map: &ClusterMap, name: &str) -> Result<DatabaseId, ChangeRefusal> {
    let database = map.database_named(name).map(|database| database.id);
    database.ok_or_else(|| refuse(Code::DatabaseNotFound, "no database has this name"))
}

/// Stores a client's entry, unless that would exceed a limit. The entries stay sorted by client.
pub(super) fn put(map: &mut ClusterMap, grants: ClientGrants) -> Result<Outcome, ChangeRefusal> {
    let known = map.grants_of(&grants.client);
    if known.is_none() && map.grants.len() >= MAX_CLIENTS {
        let detail = format!(
            "the limit of {MAX_CLIENTS} clients with grants is reached; help: remove the grants of some"
        );
        return Err(refuse(Code::LimitExceeded, detail));
    }
    let before = known.map_or(0, |grants| grants.databases.len());
    let all: usize = map.grants.iter().map(|grants| grants.databases.len()).sum();
    if grants.databases.len() > before && all - before + grants.databases.len() > MAX_GRANTS {
        let detail = format!(
            "the limit of {MAX_GRANTS} grants for single databases is reached; help: grant all \
             databases, or revoke some"
        );
        return Err(refuse(Code::LimitExceeded, detail));
    }
    let at = map.grants.partition_point(|known| known.client < grants.client);
    match map.grants.get_mut(at) {
        Some(known) if known.client == grants.client => *known = Arc::new(grants),
        _ => map.grants.insert(at, Arc::new(grants)),
    }
    Ok(Outcome::Done)
}
