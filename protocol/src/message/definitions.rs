//! Requests for the definitions of users, continuous queries and subscriptions. Any node answers
//! them.
//!
//! Invariant: no answer contains a password hash. A gateway asks a node to check the password
//! instead.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for the definitions that concern the asking client. Op `0x002d`, since minor 4, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListDefinitions {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
    /// The edition of the list that the requester already has, or 0 if it has none.
    pub edition: u64,
}

impl ListDefinitions {
    /// The first minor version of the protocol that has this op and [`CheckPassword`].
    pub const MINOR: u16 = 4;
}

/// The payload is the postcard encoding of [`Runs`](crate::definition::Runs), and then of a list of
/// [`Definition`](crate::definition::Definition) unless the requester has this edition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionList {
    /// The index of the map that the answer is based on.
    pub index: MetaIndex,
    /// A number that identifies the content of the list, like an ETag. It is never 0.
    pub edition: u64,
    /// The cluster's time, in ns since the Unix epoch.
    pub now_ns: u64,
    /// Whether the requester has the role admin. It then gets all definitions, and may run them.
    pub is_admin: bool,
}

/// Asks whether the payload is the password of a user. Op `0x002e`, since minor 4, on its own stream.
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
    /// The stamp that identifies the user's current password, or `None` if the payload is not that
    /// password.
    pub stamp: Option<[u8; 32]>,
}
