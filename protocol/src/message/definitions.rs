//! Requests for the definitions of users, continuous queries and subscriptions. Any node answers
//! them.
//!
//! Invariant: no answer contains a password hash. A gateway asks a node to check the password
//! instead.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for the users, continuous queries and subscriptions that concern the asking client.
/// Op `0x002d`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListDefinitions {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
    /// The `edition` from the last answer, which identifies the list that the requester already
    /// has, like an ETag. It is 0 if the requester has none.
    pub edition: u64,
}

/// The answer to `ListDefinitions`. The payload begins with a postcard-encoded
/// [`Runs`](crate::definition::Runs). A list of [`Definition`](crate::definition::Definition)
/// follows, unless the request's `edition` shows that the requester has that list already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionList {
    /// The index of the map that the answer is based on.
    pub index: MetaIndex,
    /// A number that identifies the content of the list, like an ETag. It is never 0.
    pub edition: u64,
    /// The cluster's time, in ns since the Unix epoch.
    pub now_ns: u64,
    /// Whether the requester has the role admin. It then gets all definitions, and may run the
    /// continuous queries and subscriptions.
    pub is_admin: bool,
}

/// Asks whether the payload is the password of a user. Op `0x002e`, on its own stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckPassword {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
    /// The user.
    pub name: String,
}

/// The answer to [`CheckPassword`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordChecked {
    /// A random value that identifies the user's current password, and changes with it. It is
    /// `None` if the password in the request was wrong.
    pub stamp: Option<[u8; 32]>,
}
