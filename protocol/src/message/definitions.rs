//! Users, continuous queries and subscriptions, from any node.
//!
//! Invariant: no answer has the hash of a password. A gateway has a node compare a password with it instead.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for the definitions that concern the asking client. Op `0x002d`, since minor 4, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListDefinitions {
    /// The answer is of a map at or beyond this index.
    pub meta_index: MetaIndex,
    /// The edition of the list that the requester has; 0 for none.
    pub edition: u64,
}

impl ListDefinitions {
    /// The minor version that this op and [`CheckPassword`] came with.
    pub const MINOR: u16 = 4;
}

/// The payload is the postcard of [`Runs`](crate::definition::Runs), and then of a list of
/// [`Definition`](crate::definition::Definition) unless the requester has this edition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionList {
    /// The index of the map.
    pub index: MetaIndex,
    /// Stands for what is in the list; not 0.
    pub edition: u64,
    /// The cluster's time, in ns since the Unix epoch.
    pub now_ns: u64,
    /// Whether the requester has the role admin. It then gets all definitions, and may run them.
    pub is_admin: bool,
}

/// Asks whether the payload is the password of a user. Op `0x002e`, since minor 4, on its own stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckPassword {
    /// The answer is of a map at or beyond this index.
    pub meta_index: MetaIndex,
    /// The user.
    pub name: String,
}

/// The answer to [`CheckPassword`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordChecked {
    /// The stamp of the user's password, if the payload is that password.
    pub stamp: Option<[u8; 32]>,
}
