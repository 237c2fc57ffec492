//! Quiet connections, on which an idle client exchanges few packets.
//!
//! On other connections both sides send keep-alives several times a second. On a quiet one only the
//! client sends them, and rarely. QUIC fixes these settings before `Hello`, so the client asks for
//! them by a prefix in the connection id of its first packet.
//!
//! Invariants: a dialler that does not ask for a quiet connection gets the listener's keep-alives.
//! A listener that does not know the prefix ignores it, and the connection then works like any
//! other.

use quinn::{ConnectionId, ConnectionIdGenerator, Incoming};
use quinn_proto::RandomConnectionIdGenerator;

/// The beginning of the first connection id of a quiet connection.
const QUIET_ID_PREFIX: &[u8; 8] = b"q-quiet1";
/// The rest of the id. QUIC requires at least eight unpredictable bytes.
const RANDOM_BYTES: usize = 12;

/// A connection id that asks for a quiet connection.
pub(crate) fn first_id() -> ConnectionId {
    let random = RandomConnectionIdGenerator::new(RANDOM_BYTES).generate_cid();
    ConnectionId::new(&[&QUIET_ID_PREFIX[..], &random[..]].concat())
}

/// Whether a dialler asks for a quiet connection.
#[must_use]
pub fn is_wanted(incoming: &Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(QUIET_ID_PREFIX)
}
