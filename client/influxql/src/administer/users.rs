//! Creates, changes and drops users.
//!
//! Invariant: setting the first password turns on authentication, so it is refused unless an admin
//! can log in afterwards. The check is skipped if the engine's callers need no credentials.

use std::time::Duration;

use quorate_client::admin::Definitions;
use quorate_protocol::{definition::Edit, grant::Access};

use super::edit_definitions;
use crate::{admin::UserAction, engine::Engine, error::Error, manage::fresh_map, source};

/// How long a node may take to list the tokens.
const TOKEN_LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for checking a password. A busy machine needs seconds for one hash, and logins may
/// be queued ahead of the check.
const HASH_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn not_found() -> Error {
    Error::statement("user not found")
}

impl Engine {
    pub(super) async fn change_user(&self, name: &str, action: &UserAction) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::statement("username required"));
        }

        let client = self.cluster()?;
        let admin = client.admin();
        let name = name.to_owned();
        let known = admin.definitions().await?;
        let user = known.users().find(|user| user.rights.name == name);

        let edit = match (action, user) {
            // Nobody can log in with an empty password, so such a user is locked.
            (UserAction::Create { password, admin }, _) if password.0.is_empty() => {
                Edit::CreateUser { name, password: None, admin: *admin }
            }
            // Creating an identical user again succeeds, because scripts create their users at
            // every start.
            (UserAction::Create { password, admin: is_admin }, Some(user)) => {
                let is_same = user.rights.admin == *is_admin
                    && admin.check_password(&name, &password.0, HASH_TIMEOUT).await?.is_some();
                return if is_same { Ok(()) } else { Err(Error::statement("user already exists")) };
            }
            (UserAction::Create { password, admin: is_admin }, None) => {
                self.check_admin_remains(&known, *is_admin).await?;
                Edit::CreateUser {
                    name,
                    password: Some(admin.hash_password(&password.0).await?),
                    admin: *is_admin,
                }
            }
            (_, None) => return Err(not_found()),
            (UserAction::SetPassword(password), Some(user)) => {
                self.check_admin_remains(&known, user.rights.admin || !user.is_locked()).await?;
                Edit::SetPassword { name, password: admin.hash_password(&password.0).await? }
            }
            (UserAction::Grant(_, None), _) => Edit::SetAdmin { name, admin: true },
            (UserAction::Revoke(_, None), _) => Edit::SetAdmin { name, admin: false },
            (
                UserAction::Grant(access, Some(database))
                | UserAction::Revoke(access, Some(database)),
                _,
            ) => {
                let database =
                    source::database(&*fresh_map(client).await?, Some(database))?.name.clone();

                // As in InfluxDB, a grant replaces the user's earlier grant on the database.
                let is_grant = matches!(action, UserAction::Grant(..));
                let (removed, added) =
                    if is_grant { (Access::ALL, *access) } else { (*access, Access::NONE) };
                Edit::SetAccess { name, database, removed, added }
            }
            (UserAction::Drop, _) => Edit::DropUser { name },
        };

        edit_definitions(client, edit).await
    }

    /// Refuses a first password if it would turn on authentication while no admin can log in.
    async fn check_admin_remains(
        &self,
        known: &Definitions,
        is_harmless: bool,
    ) -> Result<(), Error> {
        if is_harmless || self.is_open || known.users().any(|user| !user.is_locked()) {
            return Ok(());
        }
        if self.cluster()?.admin().tokens(TOKEN_LIST_TIMEOUT).await?.iter().any(|token| token.admin)
        {
            return Ok(());
        }
        Err(Error::statement(
            "create admin user first: the first password turns on authentication at the gateways, \
             so the first user needs WITH ALL PRIVILEGES",
        ))
    }
}
