//! Requests for the grants of clients. Any node answers them.
//!
//! Invariant: a client without the admin role sees only its own grants. Nodes answer from their own
//! map.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for the grants of all clients. A client that is not an admin gets only its own. Op
/// `0x0024`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grants {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
}

/// The answer to `Grants`. The payload is a postcard-encoded list of
/// [`ClientGrants`](crate::grant::ClientGrants), ascending by client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantList {
    /// The index of the map that the answer is based on.
    pub index: MetaIndex,
}
