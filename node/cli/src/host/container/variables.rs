//! Reads the variables of InfluxDB's image that name a database and users. `service` reads those of
//! InfluxDB itself.
//!
//! Invariant: only a start that creates the database and the users reads the files of their names
//! and passwords, because a recreated container may lack those files.

use std::env;

use quorate_client::admin::Access;

use super::{ContainerArgs, configuration::keys::AUTHENTICATION, service::ServicePlan};
use crate::{fail::Fail, host::HostDirectory, secret, tell, tell_with_help};

const DB_VARIABLE: &str = "INFLUXDB_DB";
/// The variables of each user's name and password, and its rights in the database. The admin comes
/// first, and has all rights.
const USER_VARIABLES: [(&str, &str, Option<Access>); 4] = [
    ("INFLUXDB_ADMIN_USER", "INFLUXDB_ADMIN_PASSWORD", None),
    ("INFLUXDB_USER", "INFLUXDB_USER_PASSWORD", Some(Access::ALL)),
    ("INFLUXDB_READ_USER", "INFLUXDB_READ_USER_PASSWORD", Some(Access::READ)),
    ("INFLUXDB_WRITE_USER", "INFLUXDB_WRITE_USER_PASSWORD", Some(Access::WRITE)),
];

/// The variables that count at every start.
pub(super) struct ContainerVariables {
    pub(super) has_users: bool,
    pub(super) service: ServicePlan,
}

/// The database and the users that the variables ask for.
pub(super) struct InitialSetup {
    pub(super) database: Option<String>,
    pub(super) users: Vec<InitialUser>,
}

pub(super) struct InitialUser {
    pub(super) name: String,
    /// The variable of the password, and its value.
    pub(super) password: (&'static str, Option<String>),
    /// `None` for an admin.
    pub(super) access: Option<Access>,
}

impl InitialSetup {
    pub(super) fn read() -> Result<Self, Fail> {
        let mut users = Vec::new();
        for (name, password, access) in USER_VARIABLES {
            if let Some(name) = secret::from_env(name)? {
                let password = (password, secret::from_env(password)?);
                users.push(InitialUser { name, password, access });
            }
        }
        // InfluxDB's image pastes the name into a statement, so a name such as my-db needs quotes
        // there.
        let unquote = |name: String| {
            let inner = name.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
            inner.map(str::to_owned).unwrap_or(name)
        };
        Ok(Self { database: secret::from_env(DB_VARIABLE)?.map(unquote), users })
    }
}

impl ContainerVariables {
    pub(super) fn read(args: &ContainerArgs, host: &HostDirectory) -> Result<Self, Fail> {
        for (name, password, _) in USER_VARIABLES {
            // A stored password stays as it is, because senders that share the variable may send
            // the line break too.
            let has_line_break =
                env::var(password).is_ok_and(|value| value.ends_with(['\r', '\n']));
            if has_line_break && secret::is_set(name) {
                let user = env::var(name).unwrap_or_else(|_| "its user".to_owned());
                let user = user.trim_end();
                tell_with_help(
                    &format!(
                        "note: the line break at the end of {password} is not part of the password"
                    ),
                    &[&format!(
                        "versions up to 0.1.6 stored the line break, so if {user} cannot log in, \
                         run SET PASSWORD in 'quorate ql'"
                    )],
                );
            }
        }

        let has_users = USER_VARIABLES.iter().any(|(name, ..)| secret::is_set(name));
        let known = USER_VARIABLES.iter().flat_map(|(name, password, _)| [*name, *password]);
        let known: Vec<_> = known.chain([DB_VARIABLE]).collect();
        let service =
            ServicePlan::read(args, host, |name| known.contains(&name.trim_end_matches("_FILE")))?;
        if has_users && !service.has_chosen_logins() {
            tell(&format!(
                "note: unlike InfluxDB, Quorate checks passwords unless {AUTHENTICATION} is false"
            ));
        }

        Ok(Self { has_users, service })
    }

    /// Says why this start creates nothing that the variables name.
    pub(super) fn note_that_they_are_unused(&self, why: &str) {
        if self.has_users || secret::is_set(DB_VARIABLE) {
            tell_with_help(
                &format!(
                    "note: {why}, so {DB_VARIABLE} and the variables of users and passwords change \
                     nothing"
                ),
                &["use CREATE DATABASE, CREATE USER or SET PASSWORD in 'quorate ql'"],
            );
        }
    }
}

pub(super) fn nobody_can_log_in() -> Fail {
    Fail::usage("there is no user and no token, so nobody could log in")
        .help("set INFLUXDB_ADMIN_USER and INFLUXDB_ADMIN_PASSWORD")
        .help(format!(
            "or set {AUTHENTICATION}=false to let everybody who reaches the port do everything"
        ))
}
