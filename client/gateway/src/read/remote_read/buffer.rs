//! A buffer for the encoded bytes of a response.
//!
//! Invariant: a buffer counts as memory of its query before it grows, and until its last byte has
//! been passed on.

use bytes::Bytes;
use prost::Message;
use quorate_influxql::{Budget, Error, Held};

/// The most bytes of the key and the length that begin a field.
const MAX_FIELD_HEAD_BYTES: usize = 11;

#[derive(Debug)]
pub(super) struct ResponseBuffer {
    bytes: Vec<u8>,
    held: Held,
}

impl ResponseBuffer {
    pub(super) fn new(budget: &Budget) -> Self {
        Self { bytes: Vec::new(), held: budget.hold() }
    }

    /// Reserves capacity for `more` bytes.
    pub(super) async fn reserve(&mut self, more: usize) -> Result<(), Error> {
        let needed = self.bytes.len() + more;
        let old = self.bytes.capacity();
        if needed > old {
            let capacity = needed.max(old + old / 2);
            self.held.reserve(old + capacity).await?;
            self.bytes.reserve_exact(capacity - self.bytes.len());
            self.held.set(capacity)?;
        }
        Ok(())
    }

    pub(super) async fn push(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.reserve(bytes.len()).await?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Appends the fields of a message. In protobuf, concatenated messages form one message with
    /// the fields of all.
    pub(super) async fn encode(&mut self, message: &impl Message) -> Result<(), Error> {
        self.reserve(message.encoded_len()).await?;
        // Encoding into a vector cannot fail.
        let _ = message.encode(&mut self.bytes);
        Ok(())
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
    }

    pub(super) fn into_bytes(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for ResponseBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The bytes that begin field 1 of a message, if its value has `length` bytes.
pub(super) fn first_field(length: usize) -> Vec<u8> {
    let mut head = Vec::with_capacity(MAX_FIELD_HEAD_BYTES);
    // The protobuf key of field 1 with wire type 2, which is length-delimited.
    head.push(1 << 3 | 2);
    head.extend(varint(length as u64));
    head
}

/// Encodes a number as a protobuf varint: seven bits in each byte, lowest first.
pub(super) fn varint(number: u64) -> impl Iterator<Item = u8> {
    let rests = std::iter::successors(Some(number), |rest| (*rest >= 0x80).then_some(rest >> 7));
    rests.map(|rest| if rest >= 0x80 { rest as u8 | 0x80 } else { rest as u8 })
}
