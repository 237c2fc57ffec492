//! The values that describe a request to the store: the rows that a read wants, how long it may
//! work, and the rows that a scan returns or an ingest takes.
//!
//! Invariant: nothing here knows the state of a shard, so both the memtable's index and the read
//! path can use it.
//!
//! A caller gives a [`filter`], which the read turns into a [`scope`]. It works for one
//! [`time_slice`] at a time.

pub(super) mod filter;
pub(super) mod scope;
pub(super) mod time_slice;

use bytes::Bytes;
use quorate_protocol::rows::Rows;

/// Some rows of a series. A large series comes in several of these, in the order of time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeriesRows {
    /// The canonical key.
    pub key: Bytes,
    /// The rows. Rows with the same time are never split over two items.
    pub rows: Rows,
}

impl SeriesRows {
    /// The approximate memory that the key and the rows take, in bytes.
    #[must_use]
    pub fn approximate_bytes(&self) -> usize {
        self.key.len() + self.rows.approximate_bytes()
    }
}
