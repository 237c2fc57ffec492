//! Creates a database with its first retention policy, and drops databases.
//!
//! Invariant: a name refers to one database at a time. Ids are never reused, so a database that is
//! created again under its old name shares nothing with the dropped one.

use std::sync::Arc;

use quorate_protocol::{
    change::{Outcome, PolicySpec},
    code::Code,
    id::{DatabaseId, PolicyId},
    map::{ClusterMap, Database},
};

use super::{
    ChangeRefusal, check_database_name, grants, policies, refuse, restore, take_id, tokens,
};

pub(super) fn create(
    map: &mut ClusterMap,
    name: &str,
    spec: &PolicySpec,
) -> Result<Outcome, ChangeRefusal> {
    check_database_name(map, "database", name)?;
    let spec = policies::normal(map, spec)?;
    restore::check_unreserved(map, name)?;

    if let Some(database) = map.database_named(name) {
        let same = database
            .policy(database.default_policy)
            .is_some_and(|policy| policies::is_as_specified(policy, &spec));
        if same {
            return Ok(Outcome::Database(database.id));
        }
        return Err(refuse(
            Code::AlreadyExists,
            format!("database {name} exists with another policy"),
        ));
    }

    let mut ids = map.next;
    let policy = PolicyId(take_id!(ids.policy)?);
    let id = DatabaseId(take_id!(ids.database)?);
    map.next = ids;
    map.databases.push(Arc::new(Database {
        id,
        name: name.to_owned(),
        default_policy: policy,
        policies: vec![Arc::new(policies::new(policy, spec))],
        measurements: Vec::new(),
    }));
    Ok(Outcome::Database(id))
}

pub(super) fn drop(map: &mut ClusterMap, name: &str) -> Result<Outcome, ChangeRefusal> {
    let Some(id) = map.database_named(name).map(|database| database.id) else {
        return Err(refuse(Code::DatabaseNotFound, "no database has this name"));
    };
    map.databases.retain(|database| database.id != id);
    map.deletions.retain(|set| set.database() != id);
    grants::gone(map, id);
    tokens::gone(map, id);
    Ok(Outcome::Done)
}
