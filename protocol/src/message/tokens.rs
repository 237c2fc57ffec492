//! The tokens that gateways check, from any node.
//!
//! Invariants: a client learns of a token only what it may do itself ([`Token::within`](crate::token::Token::within)).
//! Nodes answer from their own map. A list that the requester has already is not sent again.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for the tokens of the cluster, as far as they concern the asking client. Op `0x0025`, since minor 2, on its own
/// stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    /// The answer is of a map at or beyond this index.
    pub meta_index: MetaIndex,
    /// The edition of the list that the requester has; 0 for none.
    pub edition: u64,
}

impl Tokens {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 2;
}

/// The payload is the postcard of a list of [`Token`](crate::token::Token), ascending by name; none if the requester has
/// this edition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenList {
    /// The index of the map.
    pub index: MetaIndex,
    /// Stands for what is in the list; not 0. A list with other content has another one.
    pub edition: u64,
    /// Whether the cluster has any token, even if none of them concerns the requester.
    pub any: bool,
}
