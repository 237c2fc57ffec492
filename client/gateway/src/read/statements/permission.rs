//! Decides whether a caller may run a statement.
//!
//! Invariants:
//!
//! - A statement needs the role read in every database that it reads. In every other database that
//!   it touches, it needs the role for that kind of change.
//! - Having all rights in a database replaces the role admin only for a user, and only in the
//!   statements that InfluxDB allows such a user.
//! - A link or an image on a web page cannot destroy or hide anything, because a browser must send
//!   such statements by POST.

use hyper::{HeaderMap, Method};
use quorate_client::admin::ClusterMap;
use quorate_influxql::{
    Command, Need, Role, Statement,
    admin::Admin,
    ast::{Action, Manage},
};

use crate::{
    access::{CallerIdentity, is_browser},
    http::{parameters::RequestParameters, refusal::HttpRefusal},
    store::FIRST_POLICY,
};

/// Checks the caller's rights, and the promise of `read_only=true`.
pub(super) fn check(
    statement: &Command,
    caller: &CallerIdentity,
    parameters: &RequestParameters,
    map: &ClusterMap,
) -> Result<(), HttpRefusal> {
    // A foreign web page may not run statements that reveal, hide or delete data.
    if super::reads_data(statement)
        || statement.as_statement().is_none()
        || statement.needs_post()
        || replaces_default_policy(statement)
    {
        caller.may_query()?;
    }

    if statement.changes() && parameters.get("read_only").is_some_and(|value| value != "false") {
        return Err(HttpRefusal::forbidden(
            "a statement would change something, and the request has read_only=true; send it without that parameter",
        ));
    }

    // Creating an existing database needs no right to create, because Telegraf does it at every
    // start.
    if let Some(Statement::Manage(Manage { database, action: Action::CreateDatabase { .. } })) =
        statement.as_statement()
        && map.database_named(database).is_some()
        && caller.may_see(database)
    {
        return Ok(());
    }

    let needs = match (statement.managed_database(parameters.get("db")), statement) {
        (Some(database), Command::Admin(Admin::CreateQuery(query))) => {
            caller.may_manage(database)?;
            query.needs()
        }
        (Some(database), _) => return caller.may_manage(database),
        (None, _) => statement.needs(parameters.get("db")),
    };
    needs.iter().try_for_each(|Need { role, database }| match role {
        Role::Read => caller.may_read(database),
        Role::Write => caller.may_write(database),
        Role::Create | Role::Admin => caller.may_create(),
    })
}

/// Whether a statement makes a change that requires the admin role. Creating a database or a policy
/// does not count.
pub(super) fn is_admin_change(statement: &Command, parameters: &RequestParameters) -> bool {
    statement.changes()
        && statement.needs(parameters.get("db")).iter().any(|need| need.role == Role::Admin)
}

/// Checks that the caller may send a query that is costly to parse. A caller who may read nothing
/// can run only short statements.
pub(super) fn check_long(caller: &CallerIdentity) -> Result<(), HttpRefusal> {
    match caller {
        CallerIdentity::Holder { token, .. }
            if !token.all.read && !token.databases.iter().any(|grant| grant.access.read) =>
        {
            Err(caller.forbidden(
                "read any database",
                "'quorate token grant' with --role read allows it",
                "GRANT READ",
            ))
        }
        _ => caller.may_query(),
    }
}

/// Checks that the statement may come with this method.
pub(super) fn check_method(
    statement: &Command,
    method: &Method,
    headers: &HeaderMap,
) -> Result<(), HttpRefusal> {
    // InfluxDB's clients for Python and Node send every statement by GET.
    if method == Method::POST || (method == Method::GET && !is_browser(method, headers)) {
        return Ok(());
    }
    if statement.needs_post() {
        return Err(HttpRefusal::needs_post(
            "INTO, DELETE, DROP and ALTER need a POST request from a browser; retry with POST",
        ));
    }
    if replaces_default_policy(statement) {
        return Err(HttpRefusal::needs_post(
            "a policy that replaces the default one needs a POST request; retry with POST",
        ));
    }
    Ok(())
}

/// Whether a statement creates a policy that takes over the queries and writes of another one, and
/// so hides its points. The name `autogen` stands for the default policy until a policy has that
/// name.
fn replaces_default_policy(statement: &Command) -> bool {
    matches!(statement.as_statement(), Some(Statement::Manage(Manage { action: Action::CreatePolicy(policy), .. }))
        if policy.default || policy.name == FIRST_POLICY)
}
