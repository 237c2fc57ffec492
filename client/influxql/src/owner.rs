//! Stores and checks the *owner* of a continuous query: the user who created it, if that user is
//! not an admin. The query runs with the rights of its owner.
//!
//! The owner is stored in a separate line before the statement. It therefore travels with the
//! query, even through the nodes and backups of earlier versions. Gateways of those versions would
//! run the query with all rights, but they cannot parse that line, so they do not run it.
//!
//! Invariants: no statement can name an owner. A user that is dropped and created again owns none
//! of the earlier queries.

use quorate_client::admin::{ClusterMap, Definitions, Token};

use crate::{
    error::Error,
    rights::{Need, Role},
};

/// The prefix of the owner's line. The user's creation time and name follow it.
const OWNER_PREFIX: &str = "OWNED_BY_USER ";

/// The user with whose rights a continuous query runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    name: String,
    /// When the user was created. This distinguishes the user from earlier users with the same
    /// name.
    created_ns: u64,
}

impl Owner {
    /// Returns the owner that stands for this user.
    #[must_use]
    pub fn new(user: &Token) -> Self {
        Self { name: user.name.clone(), created_ns: user.at_ns }
    }

    /// The name of the user.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Divides the stored text of a continuous query into its owner, if it has one, and its
    /// statement.
    #[must_use]
    pub fn split(text: &str) -> (Option<Self>, &str) {
        let owned = || {
            let (line, statement) = text.strip_prefix(OWNER_PREFIX)?.split_once('\n')?;
            let (created_ns, name) = line.split_once(' ')?;
            let owner = Self { name: name.to_owned(), created_ns: created_ns.parse().ok()? };
            Some((Some(owner), statement))
        };
        owned().unwrap_or((None, text))
    }

    /// The text to store for a statement of this owner. The name of a user has no line break.
    pub(crate) fn join(&self, statement: &str) -> String {
        format!("{OWNER_PREFIX}{} {}\n{statement}", self.created_ns, self.name)
    }

    /// Checks that the user still exists, and has the rights that the query needs.
    pub(crate) fn check(
        &self,
        needs: &[Need],
        known: &Definitions,
        map: &ClusterMap,
    ) -> Result<(), Error> {
        let name = &self.name;
        let mut users = known.users().map(|user| &user.rights);
        let Some(user) = users.find(|user| user.name == *name && user.at_ns == self.created_ns)
        else {
            return Err(Error::statement(format!(
                "its owner, user {name:?}, no longer exists; drop the query, and create it again"
            )));
        };
        needs.iter().try_for_each(|Need { role, database }| {
            let access =
                map.database_named(database).map_or(user.all, |database| user.access(database.id));
            let (may, what) = match role {
                Role::Read => (access.read, "read"),
                _ => (access.write, "write to"),
            };
            may.then_some(()).ok_or_else(|| {
                Error::statement(format!(
                    "its owner, user {name:?}, may no longer {what} database {database:?}; grant \
                     the privilege again, or drop the query"
                ))
            })
        })
    }
}
