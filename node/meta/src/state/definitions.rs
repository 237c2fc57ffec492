//! Applies the changes to the map's *definitions*: continuous queries, subscriptions, users and the
//! records of certificates. [`super::users`] has the rules for users, and [`super::turn`] stores
//! the progress of queries and subscriptions.
//!
//! Invariants: dropping a database removes its definitions, and dropping a policy removes its
//! subscriptions. A continuous query outlives the policies that it names, as in InfluxDB.

use std::sync::Arc;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    definition::{
        Backfill, Certificate, ContinuousQuery, Definition, DefinitionKey, Edit, Subscription, User,
    },
    grant::granted,
    id::{DatabaseId, PolicyId},
    map::ClusterMap,
    name,
    restore::{is_new, is_restoring},
};

use super::{ChangeRefusal, policies, refuse, turn, users};

/// The most continuous queries and subscriptions that a cluster may have, counted together.
pub(super) const MAX_JOBS: usize = 2_000;
/// The most bytes of query texts and subscription destinations: first for the whole cluster, then
/// for a single query or subscription.
pub(super) const MAX_BYTES: (usize, usize) = (4 << 20, 64 << 10);
const MAX_DESTINATIONS: usize = 16;
pub(super) const MAX_CERTIFICATES: usize = 10_000;

/// Applies one edit. `index` and `at_ns` are the log index and the time of its command.
pub(super) fn edit(
    map: &mut ClusterMap,
    index: u64,
    at_ns: u64,
    edit: &Edit,
) -> Result<(), ChangeRefusal> {
    match edit {
        Edit::CreateUser { name, password, admin } => {
            users::create(map, at_ns, name, *admin, password.as_ref())?
        }
        Edit::SetPassword { name, password } => {
            users::change(map, name, |user| user.password = Some(password.clone()))?
        }
        Edit::SetAdmin { name, admin } => {
            users::change(map, name, |user| user.rights.admin = *admin)?
        }
        Edit::SetAccess { name, database, removed, added } => {
            let id = database_id(map, database)?;
            users::change(map, name, |User { rights, .. }| {
                rights.set(id, granted(&rights.databases, id).without(*removed).with(*added));
            })?;
        }
        Edit::DropUser { name } => users::drop(map, name),
        Edit::CreateQuery { database, name, text, due, from } => {
            let database = database_id(map, database)?;
            let name = name.clone();
            let text = text.clone();
            let query = ContinuousQuery {
                database,
                name,
                text,
                due: *due,
                from: *from,
                ..Default::default()
            };
            add(map, index, at_ns, Definition::Query(query))?;
        }
        Edit::Backfill { database, name, from, to } => {
            let query = query_named(map, database_id(map, database)?, name);
            let mut query =
                query.ok_or_else(|| refuse(Code::Invalid, "continuous query not found"))?.clone();
            if from >= to {
                return Err(refuse(
                    Code::Invalid,
                    "the time range is empty: its start must be before its end",
                ));
            }

            // Repeating the request for a backfill that is still running must not restart it.
            let is_running = map.runs.backfilled(&query).is_some_and(|done| done < *to);
            if !is_running
                || query
                    .backfill
                    .is_none_or(|backfill| (backfill.from, backfill.to) != (*from, *to))
            {
                query.backfill = Some(Backfill { id: index, from: *from, to: *to });
                map.define(Definition::Query(query));
            }
        }
        Edit::DropQuery { database, name } => {
            let id = database_id(map, database).ok();
            retain(map, |definition| {
                definition
                    .as_query()
                    .is_none_or(|query| Some(query.database) != id || query.name != *name)
            });
        }
        Edit::CreateSubscription { database, policy, name, to_all, destinations } => {
            let (database, policy) = policy_id(map, database, policy)?;
            let to_all = *to_all;
            let name = name.clone();
            let destinations = destinations.clone();
            let new =
                Subscription { database, policy, name, to_all, destinations, ..Default::default() };
            add(map, index, at_ns, Definition::Subscription(new))?;
        }
        Edit::DropSubscription { database, policy, name } => {
            let (_, id) = policy_id(map, database, policy)?;
            retain(map, |definition| {
                definition.as_subscription().is_none_or(|subscription| {
                    subscription.policy != id || subscription.name != *name
                })
            });
        }
        Edit::StateCopies { database, policy } => {
            let (database, policy) = policy_id(map, database, policy)?;
            map.define(Definition::StatedCopies { database, policy });
        }
        Edit::RecordCertificate(certificate) => record(map, certificate.clone())?,
        _ => {
            return Err(refuse(
                Code::Unsupported,
                "this version does not support the requested change of a definition",
            ));
        }
    }
    Ok(())
}

/// Records a certificate. A revocation is never undone, and a known name is never replaced.
fn record(map: &mut ClusterMap, mut new: Certificate) -> Result<(), ChangeRefusal> {
    let is_serial = new.serial.len() <= 20 && new.serial.first().is_some_and(|byte| *byte > 0);
    if !is_serial || !(new.name.is_empty() || name::is_plain(&new.name)) {
        return Err(refuse(
            Code::Invalid,
            "a certificate needs a serial number of 1 to 20 bytes and a valid name",
        ));
    }
    let known = map.definition(&DefinitionKey::Certificate(new.serial.clone()));
    let recorded = map.definitions.iter().filter_map(|definition| definition.as_certificate());
    if let Some(known) = known.and_then(Definition::as_certificate) {
        new.is_revoked |= known.is_revoked;
        if !known.name.is_empty() {
            new.name.clone_from(&known.name);
        }
    } else if recorded.count() >= MAX_CERTIFICATES {
        let detail = format!(
            "a cluster records at most {MAX_CERTIFICATES} certificates; help: revoke further ones \
             with 'quorate certs revoke --dir'"
        );
        return Err(refuse(Code::LimitExceeded, detail));
    }
    map.define(Definition::Certificate(new));
    Ok(())
}

fn database_id(map: &ClusterMap, name: &str) -> Result<DatabaseId, ChangeRefusal> {
    let id = map.database_named(name).map(|database| database.id);
    id.ok_or_else(|| refuse(Code::DatabaseNotFound, "no database has this name"))
}

fn policy_id(
    map: &ClusterMap,
    database: &str,
    name: &str,
) -> Result<(DatabaseId, PolicyId), ChangeRefusal> {
    let id = database_id(map, database)?;
    let policy = map.database(id).and_then(|database| database.policy_named(Some(name)));
    Ok((id, policy.ok_or_else(policies::no_policy)?.id))
}

pub(super) fn query_named<'m>(
    map: &'m ClusterMap,
    database: DatabaseId,
    name: &str,
) -> Option<&'m ContinuousQuery> {
    let mut queries = map.definitions.iter().filter_map(|definition| definition.as_query());
    queries.find(|query| query.database == database && query.name == name)
}

/// The id of a continuous query or a subscription, and the length of its text or destinations in
/// bytes. Returns `None` for any other definition.
pub(super) fn job(definition: &Definition) -> Option<(u64, usize)> {
    match definition {
        Definition::Query(query) => Some((query.id, query.text.len())),
        Definition::Subscription(subscription) => {
            Some((subscription.id, subscription.destinations.iter().map(String::len).sum()))
        }
        _ => None,
    }
}

/// Adds a continuous query or a subscription under a new id. Does nothing if an identical one
/// exists.
fn add(
    map: &mut ClusterMap,
    index: u64,
    now: u64,
    mut new: Definition,
) -> Result<(), ChangeRefusal> {
    let jobs: Vec<_> = map.definitions.iter().filter_map(|definition| job(definition)).collect();
    let bytes = job(&new).map_or(0, |(_, bytes)| bytes);

    // Look for one with the same name, and otherwise borrow the fields that both kinds have.
    let (name, id, at_ns) = match &mut new {
        Definition::Query(new) => match query_named(map, new.database, &new.name) {
            Some(known) if known.text.eq_ignore_ascii_case(&new.text) => return Ok(()),
            Some(_) => return Err(refuse(Code::AlreadyExists, "continuous query already exists")),
            None => (&new.name, &mut new.id, &mut new.at_ns),
        },
        Definition::Subscription(new) => {
            let mut known =
                map.definitions.iter().filter_map(|definition| definition.as_subscription());
            match known.find(|existing| existing.policy == new.policy && existing.name == new.name)
            {
                Some(existing)
                    if (existing.to_all, &existing.destinations)
                        == (new.to_all, &new.destinations) =>
                {
                    return Ok(());
                }
                Some(_) => return Err(refuse(Code::AlreadyExists, "subscription already exists")),
                None if (1..=MAX_DESTINATIONS).contains(&new.destinations.len()) => {
                    (&new.name, &mut new.id, &mut new.at_ns)
                }
                None => {
                    return Err(refuse(
                        Code::Invalid,
                        format!("a subscription has 1 to {MAX_DESTINATIONS} destinations"),
                    ));
                }
            }
        }
        _ => {
            return Err(refuse(
                Code::Invalid,
                "the definition is neither a continuous query nor a subscription",
            ));
        }
    };

    if !name::is_label(name) {
        return Err(refuse(Code::Invalid, "the name must be 1 to 255 bytes of printable text"));
    }
    let total = bytes + jobs.iter().map(|(_, bytes)| bytes).sum::<usize>();
    if jobs.len() >= MAX_JOBS || total > MAX_BYTES.0 || bytes > MAX_BYTES.1 {
        let detail = format!(
            "a cluster may have {MAX_JOBS} continuous queries and subscriptions, of 64 KiB each and 4 MiB together"
        );
        return Err(refuse(Code::LimitExceeded, detail));
    }

    // The id is derived from the command's Raft log index. One command, such as a restore, can add
    // many queries and subscriptions, so each log index has a range of `MAX_JOBS` ids.
    let after = jobs.last().map_or(0, |(id, _)| id.saturating_add(1));
    *id = index.saturating_mul(MAX_JOBS as u64).max(after);
    *at_ns = now;
    map.define(new);
    Ok(())
}

/// Removes the definitions that `stays` rejects, together with their recorded progress.
fn retain(map: &mut ClusterMap, stays: impl Fn(&Definition) -> bool) {
    map.definitions.retain(|definition| stays(definition));
    turn::forget_gone(map);
}

/// Whether the database and the policy that a definition belongs to still exist. This is true if it
/// belongs to no database.
fn has_place(map: &ClusterMap, definition: &Definition) -> bool {
    let Some(database) = definition.database() else { return true };
    map.database(database).is_some_and(|database| match definition {
        Definition::Subscription(Subscription { policy, .. })
        | Definition::StatedCopies { policy, .. }
        | Definition::Growth { policy, .. } => database.policy(*policy).is_some(),
        _ => true,
    })
}

/// Removes the definitions of dropped databases and policies, and the rights of users on dropped
/// databases.
pub(super) fn forget_gone(map: &mut ClusterMap) {
    let known = map.clone();
    retain(map, |definition| has_place(&known, definition));
    for definition in &mut map.definitions {
        let Some(user) = definition.as_user() else { continue };
        let mut user = user.clone();
        user.rights.databases.retain(|grant| known.database(grant.database).is_some());
        *definition = Arc::new(Definition::User(user));
    }
}

/// Adds the definitions of a backup to the databases that are being restored, all or none.
pub(super) fn restore(
    map: &mut ClusterMap,
    index: u64,
    at_ns: u64,
    wanted: &[Definition],
) -> Result<Outcome, ChangeRefusal> {
    // The command works on a copy, so that a refusal half-way changes nothing.
    let mut next = map.clone();
    for definition in wanted {
        if !definition.database().is_none_or(|id| is_restoring(map, id))
            || !has_place(map, definition)
        {
            return Err(super::restore::ended());
        }
        match definition {
            Definition::User(user) => restore_user(&mut next, user)?,
            Definition::StatedCopies { .. } => next.define(definition.clone()),
            _ => add(&mut next, index, at_ns, definition.clone())?,
        }
    }
    *map = next;
    Ok(Outcome::Done)
}

/// Restores a user's rights on the databases that are being restored. A missing user is created
/// only in a new cluster, because an older cluster may have dropped that user on purpose. An
/// existing user with the same name but another password counts as a different user, and is left
/// unchanged.
fn restore_user(map: &mut ClusterMap, wanted: &User) -> Result<(), ChangeRefusal> {
    let mut user = match map.user(&wanted.rights.name) {
        Some(known) if known.password == wanted.password => known.clone(),
        None if is_new(map) => {
            let mut user = wanted.clone();
            user.rights.databases.clear();
            user
        }
        _ => return Ok(()),
    };
    for grant in wanted.rights.databases.iter().filter(|grant| is_restoring(map, grant.database)) {
        user.rights.set(grant.database, grant.access);
    }
    users::store(map, user)
}
