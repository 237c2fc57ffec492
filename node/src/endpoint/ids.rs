//! Generates the QUIC connection ids, by which the node finds the connection that a packet belongs
//! to.
//!
//! Invariant: a node recognises the ids that were made with its key, even by an earlier process.
//!
//! quinn does not check whether the id in a Retry packet is in use. If it is, the new peer's
//! packets go to the other connection, and its handshake hangs. With the three random bytes of
//! quinn's own ids, a node with 4,096 connections would do that to about one retry in a thousand.

use std::time::Duration;

use aws_lc_rs::hmac;
use quinn_proto::{ConnectionId, ConnectionIdGenerator, InvalidCid, RandomConnectionIdGenerator};

const RANDOM_BYTES: usize = 5;
/// The rest of an id is a signature. The length is that of quinn's ids, because a packet does not
/// state it.
const ID_BYTES: usize = 8;

/// Makes and recognises the ids of one key.
#[derive(Clone)]
pub(super) struct ConnectionIds {
    key: hmac::Key,
}

impl ConnectionIds {
    pub(super) fn new(key: &[u8]) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, key) }
    }

    /// Builds an id from `random` and a truncated signature. Reset tokens sign whole ids with the
    /// same key, so the signature of a shorter input reveals nothing about them.
    fn signed(&self, random: &[u8]) -> ConnectionId {
        let mut id = [0; ID_BYTES];
        let signature = hmac::sign(&self.key, random);
        for (to, byte) in id.iter_mut().zip(random.iter().chain(signature.as_ref())) {
            *to = *byte;
        }
        ConnectionId::new(&id)
    }
}

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        self.signed(&RandomConnectionIdGenerator::new(RANDOM_BYTES).generate_cid())
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let is_signed = id.len() == ID_BYTES && self.signed(&id[..RANDOM_BYTES]) == *id;
        if is_signed { Ok(()) } else { Err(InvalidCid) }
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const KEY: [u8; 64] = [7; 64];

    /// quinn's own ids repeat about 75 times here. These repeat three times in fewer than one of a
    /// billion runs.
    #[test]
    fn ids_hardly_ever_repeat() {
        let mut ids = ConnectionIds::new(&KEY);
        let count = 50_000;
        let distinct: HashSet<ConnectionId> = (0..count).map(|_| ids.generate_cid()).collect();
        assert!(count - distinct.len() < 3, "{}", distinct.len());
    }

    #[test]
    fn the_ids_of_earlier_processes_are_recognised_and_no_others() {
        let ids = ConnectionIds::new(&KEY);
        assert!(ids.validate(&ConnectionIds::new(&KEY).generate_cid()).is_ok());
        assert!(ids.validate(&ConnectionIds::new(&[8; 64]).signed(b"12345")).is_err());
        assert!(ids.validate(&ConnectionId::new(b"12")).is_err());
    }
}
