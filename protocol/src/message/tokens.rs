//! The request by which a gateway fetches the tokens (API keys) that it checks HTTP requests
//! against. Any node answers it.
//!
//! Invariants: a client sees only those rights of a token that it has itself
//! ([`Token::within`](crate::token::Token::within)). Nodes answer from their own map. A list that
//! the requester has already is not sent again.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for the tokens of the cluster, as far as they concern the asking client. Op `0x0025`, on
/// its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
    /// The `edition` from the last answer, which identifies the list that the requester already
    /// has, like an ETag. It is 0 if the requester has none.
    pub edition: u64,
}

/// The answer to `Tokens`. The payload is a postcard-encoded list of
/// [`Token`](crate::token::Token), ascending by name. It is empty if the request's `edition` shows
/// that the requester has this list already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenList {
    /// The index of the map that the answer is based on.
    pub index: MetaIndex,
    /// A number that identifies the content of the list, like an ETag. It is never 0.
    pub edition: u64,
    /// Whether the cluster has any token, even if none of them concerns the requester.
    pub any: bool,
}
