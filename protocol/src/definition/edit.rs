//! The changes of users, continuous queries and subscriptions.
//!
//! Invariant: repeating an edit changes nothing more, so a client may send it again after a lost answer.

use serde::{Deserialize, Serialize};

use super::{Certificate, PasswordHash};
use crate::grant::Access;

/// One change of the definitions. Variants and fields are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Edit {
    /// Creates a user without rights in any database. A password closes the gateways, as the first token does.
    CreateUser {
        /// Its name.
        name: String,
        /// Without a password, the user is locked.
        password: Option<PasswordHash>,
        /// Whether it may do everything.
        admin: bool,
    },
    /// Gives a user another password, or its first one.
    SetPassword {
        /// The user.
        name: String,
        /// The password.
        password: PasswordHash,
    },
    /// Makes a user an admin, or an ordinary user. Its rights in single databases stay.
    SetAdmin {
        /// The user.
        name: String,
        /// Whether it may do everything.
        admin: bool,
    },
    /// Changes what a user may do in a database.
    SetAccess {
        /// The user.
        name: String,
        /// The database.
        database: String,
        /// The rights that the user loses first.
        removed: Access,
        /// The rights that the user then gets.
        added: Access,
    },
    /// Removes a user. The gateways stay closed.
    DropUser {
        /// The user.
        name: String,
    },
    /// Creates a continuous query. It is no error if one has this name and this text, whatever the case of its letters.
    CreateQuery {
        /// Its database.
        database: String,
        /// Its name.
        name: String,
        /// See [`ContinuousQuery::text`](super::ContinuousQuery::text).
        text: String,
        /// When its first run is due, in ns.
        due: i64,
        /// The start of its first window, in ns.
        from: i64,
    },
    /// Asks for past windows of a continuous query. The same range continues an earlier backfill, and another replaces it.
    Backfill {
        /// Its database.
        database: String,
        /// Its name.
        name: String,
        /// The first time, in ns.
        from: i64,
        /// The end of the times, exclusive.
        to: i64,
    },
    /// Removes a continuous query, if there is one.
    DropQuery {
        /// Its database.
        database: String,
        /// Its name.
        name: String,
    },
    /// Creates a subscription.
    CreateSubscription {
        /// Its database.
        database: String,
        /// Its policy.
        policy: String,
        /// Its name.
        name: String,
        /// Whether each write goes to every destination.
        to_all: bool,
        /// The URLs.
        destinations: Vec<String>,
    },
    /// Removes a subscription, if there is one.
    DropSubscription {
        /// Its database.
        database: String,
        /// Its policy.
        policy: String,
        /// Its name.
        name: String,
    },
    /// Notes that a statement has named the number of copies of a policy.
    StateCopies {
        /// The database.
        database: String,
        /// The policy.
        policy: String,
    },
    /// Records a certificate. A revoked one stays revoked, and one that has a name keeps it.
    RecordCertificate(Certificate),
}
