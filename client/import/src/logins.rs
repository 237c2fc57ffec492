//! Compares the logins of InfluxDB's users with those in Quorate.
//!
//! Invariant: a password is known here only by the salt of its hash. InfluxDB draws a new salt for
//! each password, so the salt identifies the password and reveals nothing about it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_influx_files::{Meta, User as InfluxUser};
use quorate_protocol::{
    definition::{Definition, HashKind, User},
    grant::Access,
    map::Database,
    name,
};
use serde::{Deserialize, Serialize};

use crate::{names::INTERNAL_DATABASE, passwords};

/// The users of an InfluxDB, without their passwords.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Logins {
    users: BTreeMap<String, ComparableLogin>,
    /// The databases whose grants count, with their names in Quorate.
    pub(crate) databases: Vec<String>,
    /// Whether all users and databases count. Otherwise InfluxDB's admins and dropped users do
    /// not.
    pub(crate) is_whole: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct ComparableLogin {
    pub(crate) is_admin: bool,
    grants: BTreeMap<String, Access>,
    /// `None` if InfluxDB reveals no hash, or has one of an unknown form.
    salt: Option<[u8; 16]>,
}

impl ComparableLogin {
    pub(crate) fn access(&self, database: &str) -> Access {
        self.grants.get(database).copied().unwrap_or(Access::NONE)
    }

    /// Whether the password is the one of this hash.
    pub(crate) fn has_hash(&self, hash: &str) -> bool {
        self.salt == passwords::salt(hash)
    }
}

impl Logins {
    /// The logins that an import of all of InfluxDB's files would give.
    #[must_use]
    pub fn of_files(meta: &Meta) -> Self {
        let names = meta.databases.iter().map(|database| &database.name);
        let names = names.filter(|name| *name != INTERNAL_DATABASE && name::is_valid(name));
        let databases: Vec<_> = names.map(|name| (name.as_str(), name.as_str())).collect();
        Self::new(&meta.users, &databases, true)
    }

    /// `databases` has the name of each imported database in InfluxDB and in Quorate.
    pub(crate) fn new(users: &[InfluxUser], databases: &[(&str, &str)], is_whole: bool) -> Self {
        let login = |user: &InfluxUser| {
            let mut grants = BTreeMap::new();
            for grant in &user.grants {
                if let Some((_, name)) =
                    databases.iter().find(|(source, _)| *source == grant.database)
                {
                    grants.insert(
                        (*name).to_owned(),
                        Access { read: grant.read, write: grant.write },
                    );
                }
            }
            ComparableLogin { is_admin: user.is_admin, grants, salt: passwords::salt(&user.hash) }
        };

        Self {
            users: users.iter().map(|user| (user.name.clone(), login(user))).collect(),
            databases: databases.iter().map(|(_, name)| (*name).to_owned()).collect(),
            is_whole,
        }
    }

    /// Whether no user of any cluster can differ.
    pub(crate) fn is_empty(&self) -> bool {
        self.users.is_empty() && !self.is_whole
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.users.contains_key(name)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&ComparableLogin> {
        self.users.get(name)
    }

    /// Whether InfluxDB lacks this user, who has come from an import. `imported` names such users,
    /// because one who has got a new password in Quorate does not show it.
    pub(crate) fn has_dropped(&self, user: &User, imported: &[String]) -> bool {
        let name = &user.rights.name;
        self.is_whole
            && !self.has(name)
            && (imported_salt(user).is_some() || imported.contains(name))
    }

    /// A line for each of the cluster's users whose login differs from InfluxDB's. The definitions
    /// must have their password hashes.
    #[must_use]
    pub fn differences(
        &self,
        definitions: &[Arc<Definition>],
        databases: &[Arc<Database>],
        imported: &[String],
    ) -> Vec<String> {
        let mut lines = Vec::new();
        for user in definitions.iter().filter_map(|definition| definition.as_user()) {
            let name = &user.rights.name;
            if self.has_dropped(user, imported) {
                lines.push(format!(
                    "{name:?} was imported earlier, but this InfluxDB has no such user now"
                ));
            }

            // A locked user cannot log in, and an import gives it InfluxDB's grants.
            let Some(login) = self.users.get(name).filter(|_| !user.is_locked()) else { continue };
            let mut findings = Vec::new();
            match (login.salt, imported_salt(user)) {
                (Some(theirs), Some(ours)) if theirs != ours => {
                    findings.push("another password in InfluxDB")
                }
                (Some(_), None) => findings.push("a password that was set in Quorate"),
                _ => {}
            }
            if self.rights_differ(login, user, databases) {
                findings.push("other grants in InfluxDB");
            }

            if !findings.is_empty() {
                lines.push(format!("{name:?} has {}", findings.join(" and ")));
            }
        }
        lines
    }

    /// The names of all users.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.users.keys()
    }

    /// The users whom InfluxDB has created, dropped, or given another password or other rights.
    /// Its admins come first, because a cluster must not be left without one.
    #[must_use]
    pub fn changed_since(&self, earlier: &Self) -> Vec<String> {
        let names: BTreeSet<_> = self.names().chain(earlier.names()).collect();
        let changed =
            names.into_iter().filter(|name| self.users.get(*name) != earlier.users.get(*name));

        let is_admin = |name: &String| self.users.get(name).is_some_and(|login| login.is_admin);
        let (mut admins, others): (Vec<_>, Vec<_>) = changed.cloned().partition(is_admin);
        admins.extend(others);
        admins
    }

    /// Adds the earlier grants on databases that InfluxDB has dropped. Quorate still has both, so
    /// such a grant counts as revoked only once InfluxDB has the database again.
    pub fn keep_vanished_grants(&mut self, earlier: &Self) {
        for (name, login) in &mut self.users {
            let Some(earlier) = earlier.users.get(name) else { continue };
            let mut vanished = earlier.grants.clone();
            vanished.retain(|database, _| !self.databases.contains(database));
            login.grants.extend(vanished);
        }
    }

    /// Makes these users as they are in `later`, which may have dropped them.
    pub fn take_from(&mut self, later: &Self, names: &[String]) {
        for name in names {
            match later.users.get(name) {
                Some(login) => self.users.insert(name.clone(), login.clone()),
                None => self.users.remove(name),
            };
        }
    }

    fn rights_differ(
        &self,
        login: &ComparableLogin,
        user: &User,
        databases: &[Arc<Database>],
    ) -> bool {
        if login.is_admin {
            return self.is_whole && !user.rights.admin;
        }
        if user.rights.admin {
            return true;
        }

        self.databases.iter().any(|name| {
            let database = databases.iter().find(|database| database.name == *name);
            let ours = database.map_or(Access::NONE, |database| user.rights.access(database.id));
            ours != login.access(name)
        })
    }
}

/// The salt of a password that has come from InfluxDB. Quorate itself never uses bcrypt.
fn imported_salt(user: &User) -> Option<[u8; 16]> {
    let hash = user.password.as_ref()?;
    matches!(hash.kind(), HashKind::Bcrypt { .. }).then_some(hash.salt)
}
