//! Copies the users of InfluxDB with their grants.
//!
//! Invariant: a user is copied without a password, because InfluxDB does not reveal the hashes. So
//! the user is locked, and does not make the cluster require logins. A user who has a password in
//! Quorate is not changed.

use quorate_influxql::Name;
use quorate_protocol::{cold::ColdSort, definition::Edit, grant::Access};

use crate::{
    error::Error,
    influx::{Token, quote},
    options::Event,
    plan::Plan,
    tasks::Sides,
};

#[derive(Debug)]
pub(crate) struct User {
    name: String,
    admin: bool,
    /// Whether InfluxDB's admin is none in Quorate.
    is_demoted: bool,
    /// By the names of the databases in Quorate.
    grants: Vec<(String, Access)>,
}

/// Reads all users. An import of some databases takes only the users with grants in them, and makes nobody an admin.
pub(crate) async fn read(sides: &Sides, plan: &Plan) -> Result<Vec<User>, Error> {
    let takes_all = sides.options.databases.is_empty();
    let mut answer = sides.influx.query("", "SHOW USERS").await?;
    let mut users = Vec::new();
    while let Some(row) = answer.next().await? {
        let was_admin = row.cells.get(1) == Some(&Token::Boolean(true));
        let admin = was_admin && takes_all;
        let is_demoted = was_admin && !takes_all;
        users.push(User { name: row.text(0)?, admin, is_demoted, grants: Vec::new() });
    }
    for user in &mut users {
        let mut answer =
            sides.influx.query("", &format!("SHOW GRANTS FOR {}", quote(&user.name))).await?;
        while let Some(row) = answer.next().await? {
            let database = row.text(0)?;
            let privilege = row.text(1)?;
            let has = |word| privilege == word || privilege == "ALL PRIVILEGES";
            let access = Access { read: has("READ"), write: has("WRITE") };
            let schema = plan
                .schemas
                .iter()
                .find(|schema| schema.source == database && access != Access::NONE);
            user.grants.extend(schema.map(|schema| (schema.name.clone(), access)));
        }
    }
    warn_of_losses(sides, &users);
    users.retain(|user| takes_all || !user.grants.is_empty());
    Ok(users)
}

/// Names each user who may do something in InfluxDB that Quorate refuses.
fn warn_of_losses(sides: &Sides, users: &[User]) {
    let mut losses = String::new();
    for User { name, is_demoted, grants, .. } in users.iter().filter(|user| !user.admin) {
        if *is_demoted {
            losses += &format!("\n  {name:?}: the rights of an admin, because of --database");
            continue;
        }
        // With `--database`, such a user is not copied.
        if grants.is_empty() && sides.options.databases.is_empty() {
            losses += &format!("\n  {name:?}: the SHOW ... CARDINALITY statements");
        }
        for (database, access) in grants {
            let lost = match (access.read, access.write) {
                (true, true) => continue,
                (true, false) => "CREATE CONTINUOUS QUERY",
                (false, _) => {
                    "DELETE, DROP SERIES, DROP RETENTION POLICY, DROP CONTINUOUS QUERY and the \
                     SHOW ... CARDINALITY statements"
                }
            };
            losses += &format!("\n  {name:?} on {database:?}: {lost}");
        }
    }
    if !losses.is_empty() {
        sides.options.emit(Event::Warning(&format!(
            "these users lose rights; GRANT ALL gives them back to a user who needs them:{losses}"
        )));
    }
    let readers = users
        .iter()
        .filter(|user| !user.admin && user.grants.iter().any(|(_, access)| access.read));
    let readers = readers.map(|user| format!("{:?}", user.name)).collect::<Vec<_>>().join(", ");
    if !readers.is_empty() {
        sides.options.emit(Event::Note(&format!(
            "only an admin may run SHOW QUERIES, so these users lose it: {readers}"
        )));
    }
}

/// Creates the users, and prints the statements that unlock them. A user whom the cluster refuses is a warning.
pub(crate) async fn create(sides: &Sides, users: &[User]) -> Result<(), Error> {
    if users.is_empty() {
        return Ok(());
    }
    let admin = sides.client.admin();
    let known = sides.retry(|| async { Ok(admin.definitions().await?) }).await?;
    let mut locked = Vec::new();
    for user in users {
        let name = &user.name;
        let present = known.users().find(|existing| existing.rights.name == user.name);
        if present.is_some_and(|existing| !existing.is_locked()) {
            continue;
        }
        let first = present.is_none().then(|| Edit::CreateUser {
            name: name.clone(),
            password: None,
            admin: user.admin,
        });
        let grants = user.grants.iter().cloned().map(|(database, added)| Edit::SetAccess {
            name: name.clone(),
            database,
            removed: Access::NONE,
            added,
        });
        let edits: Vec<_> = first.into_iter().chain(grants).collect();
        let attempt = || async {
            for edit in &edits {
                match admin.define(edit.clone()).await {
                    Err(error) if !error.retryable() && error.blocked().is_none() => {
                        return Ok(Some(error));
                    }
                    outcome => outcome?,
                }
            }
            Ok(None)
        };
        match sides.retry(attempt).await? {
            Some(error) => sides
                .options
                .emit(Event::Warning(&format!("the user {name:?} is not copied: {error}"))),
            None => locked.push(user),
        }
    }
    if !locked.is_empty() {
        // The first password closes the gateways, so it must be that of an admin.
        locked.cold_sort_by_key(|user| !user.admin);
        let statements = locked
            .iter()
            .map(|user| format!("\n  SET PASSWORD FOR {} = <password>", Name(&user.name)));
        sides.options.emit(Event::Note(&format!(
            "InfluxDB hands out no passwords, so its users are locked. Type these in 'quorate ql', with each old \
             password in single quotes. After the first one, gateways without --open ask every sender to log in:{}",
            statements.collect::<String>()
        )));
    }
    Ok(())
}
