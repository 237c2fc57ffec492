//! Copies the users of InfluxDB with their grants.
//!
//! A *locked* user has no password, and so cannot log in.
//!
//! Invariants: a user is locked, and does not make the cluster require logins, unless an import of
//! files was asked to keep the passwords. A user who has a password in Quorate is changed only if
//! the options name it, so the password of any other comes after its grants. Every user whose login
//! still differs is named. No hash appears in a message. If InfluxDB's earlier logins are known,
//! nothing that is the same in them is copied, so whoever was locked out in Quorate stays out.

use std::{fmt, sync::Arc};

use quorate_influxql::Name;
use quorate_protocol::{
    code::Code,
    definition::{Edit, PasswordHash, User},
    grant::{Access, granted},
    map::Database,
    restore::Metadata,
};
use tokio::task::spawn_blocking;

use crate::{
    error::Error,
    logins::{ComparableLogin, Logins},
    options::Event,
    passwords,
    plan::ImportPlan,
    source::InfluxSource,
    tasks::ImportContext,
};

const FIRST_PASSWORD: &str = "--passwords sets the first passwords of this cluster, so all senders \
                              and dashboards must then log in, except at a gateway with --open";
const NO_ADMIN: &str = "; none of these users is an admin, so create one in 'quorate ql' if you need \
                        one over HTTP";

/// The users of InfluxDB.
#[derive(Debug, Default)]
pub(crate) struct InfluxUsers {
    pub(crate) copied: Vec<ImportedUser>,
    /// All of them, for the comparison with the cluster.
    logins: Logins,
    /// The databases that have another name in InfluxDB.
    renamed: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct ImportedUser {
    name: String,
    admin: bool,
    /// Whether the user is an admin in InfluxDB, but does not become an admin in Quorate.
    is_demoted: bool,
    /// The grants, with the names that their databases have in Quorate.
    grants: Vec<(String, Access)>,
    /// Whether the user gets InfluxDB's login even if it has one in Quorate.
    is_replaced: bool,
    /// The hash of the password that the user keeps.
    hash: Option<RedactedHash>,
    /// The login that InfluxDB had at the last import, if that is known.
    earlier: Option<ComparableLogin>,
}

impl ImportedUser {
    /// Whether the user is an admin after it has replaced `present`.
    fn is_admin_after(&self, present: &User) -> bool {
        let was_admin = present.rights.admin;
        if self.earlier.as_ref().is_none_or(|earlier| earlier.is_admin != self.admin) {
            // An import of selected databases makes nobody an admin.
            return self.admin || (self.is_demoted && was_admin);
        }

        // The password of an ordinary user must not become that of an admin.
        was_admin && (self.admin || self.hash.is_none())
    }

    /// The user's access to a database after it has replaced `present`.
    fn access_after(
        &self,
        present: &User,
        name: &str,
        is_renamed: bool,
        databases: &[Arc<Database>],
    ) -> Access {
        let grant = self.grants.iter().find(|(database, _)| database == name);
        let theirs = grant.map_or(Access::NONE, |(_, access)| *access);
        let Some(earlier) = &self.earlier else { return theirs };

        let database = databases.iter().find(|database| database.name == name);
        let ours = database
            .map_or(Access::NONE, |database| granted(&present.rights.databases, database.id));
        if is_renamed {
            // The earlier logins lack the grants on such a database, so nothing is added.
            return Access { read: ours.read && theirs.read, write: ours.write && theirs.write };
        }

        let before = earlier.access(name);
        Access {
            read: if theirs.read == before.read { ours.read } else { theirs.read },
            write: if theirs.write == before.write { ours.write } else { theirs.write },
        }
    }
}

/// A hash in bcrypt's text form, which `{:?}` does not show.
#[derive(Clone)]
struct RedactedHash(String);

impl fmt::Debug for RedactedHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hash").finish_non_exhaustive()
    }
}

/// Reads all users. An import of selected databases takes only the users with grants in them, and
/// makes no user an admin.
pub(crate) async fn read(context: &ImportContext, plan: &ImportPlan) -> Result<InfluxUsers, Error> {
    let takes_all = context.options.databases.is_empty();
    let all = context.source.users().await?;
    let names = plan.schemas.iter().map(|schema| (schema.source.as_str(), schema.name.as_str()));
    // Metadata that is lost or outdated does not show that a user was dropped.
    let recovers =
        matches!(&context.source, InfluxSource::Files(files) if files.source.recovers_shards());
    let logins = Logins::new(&all, &names.collect::<Vec<_>>(), takes_all && !recovers);
    check_replaced(context, &logins).await?;

    let mut users = Vec::new();
    for listed in all {
        let mut grants = Vec::new();
        for grant in &listed.grants {
            let access = Access { read: grant.read, write: grant.write };
            let schema = plan.schemas.iter().find(|schema| schema.source == grant.database);
            if let Some(schema) = schema.filter(|_| access != Access::NONE) {
                grants.push((schema.name.clone(), access));
            }
        }

        let is_replaced = context.options.replaced_users.contains(&listed.name);
        let earlier = context.options.earlier_logins.as_ref();
        let earlier = earlier.and_then(|logins| logins.get(&listed.name)).cloned();
        let takes_password = (context.options.keeps_passwords || is_replaced)
            && earlier.as_ref().is_none_or(|earlier| !earlier.has_hash(&listed.hash));
        users.push(ImportedUser {
            name: listed.name,
            admin: listed.is_admin && takes_all,
            is_demoted: listed.is_admin && !takes_all,
            grants,
            is_replaced,
            hash: takes_password.then_some(RedactedHash(listed.hash)),
            earlier,
        });
    }

    warn_of_losses(context, &users);
    users.retain(|user| takes_all || user.is_replaced || !user.grants.is_empty());
    if users.iter().any(|user| user.hash.is_some()) {
        check_passwords(context, &users).await?;
    }
    let renamed = plan.schemas.iter().filter(|schema| schema.source != schema.name);
    let renamed = renamed.map(|schema| schema.name.clone()).collect();
    Ok(InfluxUsers { copied: users, logins, renamed })
}

/// Refuses to replace a user whom InfluxDB neither has nor has dropped.
async fn check_replaced(context: &ImportContext, logins: &Logins) -> Result<(), Error> {
    let options = &context.options;
    for name in options.replaced_users.iter().filter(|name| !logins.has(name)) {
        let cluster = export_metadata(context).await?;
        let mut users = cluster.definitions.iter().filter_map(|definition| definition.as_user());
        let is_droppable = match users.find(|user| user.rights.name == *name) {
            Some(user) => logins.has_dropped(user, &options.imported_users),
            // The same command may have dropped the user already.
            None => options.imported_users.contains(name),
        };
        if !is_droppable {
            let why = if logins.is_whole {
                "Quorate has imported no user of that name; check the name"
            } else {
                "an import with --database drops no users; leave that flag out"
            };
            return Err(Error::Options(format!(
                "--replace-user {name:?}: InfluxDB has no such user, and {why}, or use DROP USER in 'quorate ql'"
            )));
        }
    }
    Ok(())
}

/// Only the metadata for a backup has the hashes of the passwords.
async fn export_metadata(context: &ImportContext) -> Result<Metadata, Error> {
    let timeout = context.client.options().timeout;
    context.retry(|| async { Ok(context.client.admin().export_metadata(timeout).await?) }).await
}

/// Names each user whose login in Quorate differs from that in InfluxDB.
pub(crate) async fn warn_of_differences(
    context: &ImportContext,
    users: &InfluxUsers,
) -> Result<(), Error> {
    if users.logins.is_empty() {
        return Ok(());
    }
    let mut cluster = match export_metadata(context).await {
        // Such a client changes no user either.
        Err(Error::Client(error)) if error.code() == Code::Unauthorised => {
            return Ok(());
        }
        exported => exported?,
    };

    // A dry run has not replaced these users, but the import will.
    let replaced = &context.options.replaced_users;
    cluster.definitions.retain(|definition| {
        definition.as_user().is_none_or(|user| !replaced.contains(&user.rights.name))
    });

    let imported = &context.options.imported_users;
    let lines = users.logins.differences(&cluster.definitions, &cluster.databases, imported);
    if lines.is_empty() {
        return Ok(());
    }

    let remedy = match context.source {
        InfluxSource::Server(_) => {
            "Use GRANT, REVOKE or DROP USER in 'quorate ql' to follow InfluxDB"
        }
        InfluxSource::Files(_) if context.options.earlier_logins.is_some() => {
            "--replace-user NAME takes only what InfluxDB has changed since the last import"
        }
        InfluxSource::Files(_) => {
            "Add --replace-user NAME for each user who should get InfluxDB's password and grants, \
             or be dropped as in InfluxDB"
        }
    };
    context.options.emit(Event::Warning(&format!(
        "these users keep the logins that they have in Quorate. {remedy}:\n  {}",
        lines.join("\n  ")
    )));
    Ok(())
}

/// Warns if the passwords will make the gateways require logins.
async fn check_passwords(context: &ImportContext, users: &[ImportedUser]) -> Result<(), Error> {
    // At a first start, the container prints its own message about logins.
    let known = context.retry(|| async { Ok(context.client.admin().definitions().await?) }).await?;
    if !context.options.is_first_start && known.users().all(|user| user.is_locked()) {
        let has_admin = users.iter().any(|user| user.admin && user.hash.is_some());
        let further = if has_admin { "" } else { NO_ADMIN };
        context.options.emit(Event::Warning(&format!("{FIRST_PASSWORD}{further}")));
    }
    Ok(())
}

/// Warns of each user who may run a statement in InfluxDB that Quorate would refuse.
fn warn_of_losses(context: &ImportContext, users: &[ImportedUser]) {
    let mut losses = String::new();
    for ImportedUser { name, is_demoted, grants, .. } in users.iter().filter(|user| !user.admin) {
        if *is_demoted {
            losses += &format!("\n  {name:?}: the rights of an admin, because of --database");
            continue;
        }
        // With `--database`, such a user is not copied.
        if grants.is_empty() && context.options.databases.is_empty() {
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
        context.options.emit(Event::Warning(&format!(
            "these users lose rights; GRANT ALL gives them back to a user who needs them:{losses}"
        )));
    }

    let readers = users
        .iter()
        .filter(|user| !user.admin && user.grants.iter().any(|(_, access)| access.read));
    let readers = readers.map(|user| format!("{:?}", user.name)).collect::<Vec<_>>().join(", ");
    if !readers.is_empty() {
        context.options.emit(Event::Note(&format!(
            "only an admin may run SHOW QUERIES, so these users lose it: {readers}"
        )));
    }
}

/// Creates and replaces the users, and names those whose logins still differ.
pub(crate) async fn create(context: &ImportContext, users: &InfluxUsers) -> Result<(), Error> {
    create_missing(context, &users.copied).await?;
    for name in &context.options.replaced_users {
        replace(context, users, name).await?;
    }
    warn_of_differences(context, users).await
}

/// Gives a user InfluxDB's login, or drops it as InfluxDB has. A refusal is an error, because the
/// old password may have leaked.
async fn replace(context: &ImportContext, users: &InfluxUsers, name: &str) -> Result<(), Error> {
    let own = || name.to_owned();
    let drop = Edit::DropUser { name: own() };
    let Some(user) = users.copied.iter().find(|user| user.name == name) else {
        return apply(context, &[drop], &format!("the user {name:?} is dropped, as in InfluxDB"))
            .await;
    };

    let cluster = export_metadata(context).await?;
    let mut known = cluster.definitions.iter().filter_map(|definition| definition.as_user());
    let present = known.find(|present| present.rights.name == name);
    let password = password_of(context, user, false).await?;
    let taken = match (&password, &user.earlier) {
        (Some(_), None) => "password and grants",
        (None, None) => "grants",
        (Some(_), Some(_)) => "new password and changes of rights",
        (None, Some(_)) => "changes of rights",
    };
    let note = format!("the user {name:?} has InfluxDB's {taken} now");
    let Some(present) = present else {
        if user.hash.is_none() {
            let note = format!(
                "the user {name:?} stays out, because Quorate has no such user, and InfluxDB has \
                 not changed its password"
            );
            return apply(context, &[], &note).await;
        }
        return apply(context, &edits(user, true, password), &note).await;
    };

    let admin = user.is_admin_after(present);
    let mut all = Vec::new();
    if password.is_some() || user.hash.is_none() {
        // Neither password is ever an admin's unless it was one before.
        if present.rights.admin && !admin {
            all.push(Edit::SetAdmin { name: own(), admin });
        }
        all.extend(password.map(|password| Edit::SetPassword { name: own(), password }));
        if admin && !present.rights.admin {
            all.push(Edit::SetAdmin { name: own(), admin });
        }
    } else {
        // Only a new user can be without a password, so it needs its other grants again.
        all.extend([drop, Edit::CreateUser { name: own(), password: None, admin }]);
        for database in &cluster.databases {
            let added = granted(&present.rights.databases, database.id);
            if !added.is_none() && !users.logins.databases.contains(&database.name) {
                let database = database.name.clone();
                all.push(Edit::SetAccess { name: own(), database, removed: Access::NONE, added });
            }
        }
    }

    for database in users.logins.databases.iter().cloned() {
        let is_renamed = users.renamed.contains(&database);
        let added = user.access_after(present, &database, is_renamed, &cluster.databases);
        all.push(Edit::SetAccess { name: own(), database, removed: Access::ALL, added });
    }
    apply(context, &all, &note).await
}

/// Applies edits that must succeed, and then says so.
async fn apply(context: &ImportContext, edits: &[Edit], note: &str) -> Result<(), Error> {
    if let Some(refusal) = context.retry(|| apply_until_refused(context, edits)).await? {
        return Err(refusal.into());
    }
    context.options.emit(Event::Note(note));
    Ok(())
}

/// Creates the users, and prints the statements that unlock the users without a password. A user
/// whom the cluster refuses causes a warning.
async fn create_missing(context: &ImportContext, users: &[ImportedUser]) -> Result<(), Error> {
    if users.is_empty() {
        return Ok(());
    }
    let admin = context.client.admin();
    let known = context.retry(|| async { Ok(admin.definitions().await?) }).await?;

    // The first password makes the gateways require logins, so an admin must get it.
    let mut users: Vec<_> =
        users.iter().filter(|user| !user.is_replaced && user.earlier.is_none()).collect();
    users.sort_by_key(|user| !user.admin);

    let mut locked = Vec::new();
    let mut unlocked = Vec::new();
    for user in users {
        let present = known.users().find(|existing| existing.rights.name == user.name);
        if present.is_some_and(|existing| !existing.is_locked()) {
            continue;
        }

        let is_admin_here = present.is_some_and(|existing| existing.rights.admin);
        let password = password_of(context, user, is_admin_here).await?;
        let is_locked = password.is_none();
        let edits = edits(user, present.is_none(), password);
        match context.retry(|| apply_until_refused(context, &edits)).await? {
            Some(error) => {
                let warning = format!("the user {:?} is not copied: {error:#}", user.name);
                context.options.emit(Event::Warning(&warning));
            }
            None if is_locked => locked.push(user),
            None => unlocked.push(format!("{:?}", user.name)),
        }
    }

    if !unlocked.is_empty() {
        let note = format!("these users keep their InfluxDB passwords: {}", unlocked.join(", "));
        context.options.emit(Event::Note(&note));
    }
    if !locked.is_empty() {
        tell_how_to_unlock(context, &locked);
    }
    Ok(())
}

/// Returns the password hash that a user keeps, and warns if it cannot be kept.
async fn password_of(
    context: &ImportContext,
    user: &ImportedUser,
    is_admin_here: bool,
) -> Result<Option<PasswordHash>, Error> {
    let Some(RedactedHash(text)) = user.hash.clone() else { return Ok(None) };
    let mut stamp = [0; 32];
    for half in stamp.as_chunks_mut().0 {
        *half = context.options.env.next_u128().to_le_bytes();
    }

    let parsed = if is_admin_here && !user.admin && !user.is_demoted {
        Err("that user is an admin in Quorate, but was not an admin in InfluxDB")
    } else {
        spawn_blocking(move || passwords::parse(&text, stamp)).await?
    };
    if let Err(why) = &parsed {
        let warning = format!("the user {:?} stays locked, because {why}", user.name);
        context.options.emit(Event::Warning(&warning));
    }
    Ok(parsed.ok())
}

/// Returns the edits that create a user if it is new, add its grants, and set its password last.
fn edits(user: &ImportedUser, is_new: bool, password: Option<PasswordHash>) -> Vec<Edit> {
    let name = || user.name.clone();
    let mut edits = Vec::new();
    if is_new {
        edits.push(Edit::CreateUser { name: name(), password: None, admin: user.admin });
    }
    for (database, added) in user.grants.iter().cloned() {
        edits.push(Edit::SetAccess { name: name(), database, removed: Access::NONE, added });
    }
    if let Some(password) = password {
        edits.push(Edit::SetPassword { name: name(), password });
    }
    edits
}

/// Applies edits, and returns the first final refusal.
async fn apply_until_refused(
    context: &ImportContext,
    edits: &[Edit],
) -> Result<Option<quorate_client::Error>, Error> {
    for edit in edits {
        match context.client.admin().define(edit.clone()).await {
            Err(error) if !error.retryable() && error.blocked().is_none() => {
                return Ok(Some(error));
            }
            outcome => outcome?,
        }
    }
    Ok(None)
}

fn tell_how_to_unlock(context: &ImportContext, locked: &[&ImportedUser]) {
    let lead = match context.source {
        InfluxSource::Server(_) => {
            "InfluxDB reveals no passwords, so its users are locked. Type these in 'quorate ql', \
             with each old password in single quotes"
        }
        InfluxSource::Files(_) if context.options.keeps_passwords => {
            "some users are locked. To unlock them, type these in 'quorate ql', with each password \
             in single quotes"
        }
        InfluxSource::Files(_) => {
            "InfluxDB's users are locked. To give them their old passwords, run the import again \
             with --passwords. Or type these in 'quorate ql', with each password in single quotes"
        }
    };

    let statement =
        |user: &&ImportedUser| format!("\n  SET PASSWORD FOR {} = <password>", Name(&user.name));
    let statements: String = locked.iter().map(statement).collect();
    context.options.emit(Event::Note(&format!(
        "{lead}. Once the first password is set, gateways without --open ask every sender to log \
         in:{statements}"
    )));
}
