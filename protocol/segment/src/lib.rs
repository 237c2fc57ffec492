//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! Durable logs: a replaceable disk, segments of checksummed records, and group commit.
//!
//! A segment is an append-only file. A node's journal (its write-ahead log), its hint queues, their
//! accounts, its repair marks and the spools of clients all consist of segments.
//! `docs/spec/segments.md` describes the format.
//!
//! Invariants: a reader returns exactly the bytes that one writer synced during the current use of
//! the file. Every checksum covers the segment's header, so the old content of a reused file cannot
//! be mistaken for records. Damage to one record does not affect its neighbours. A stored length is
//! checked against the file before anything is read or allocated.
//!
//! Reading order: [`disk`], [`header`], [`record`], [`reader`], [`writer`], [`trailer`],
//! [`commit`]. Then `proof` and `tail` distinguish an unfinished (torn) write from damage. The
//! owner of a directory of segments takes its [`lock`] first.

pub mod commit;
pub mod disk;
pub mod executor;
pub mod header;
pub mod lock;
pub mod name;
mod platform;
#[doc(hidden)]
pub mod proof;
pub mod reader;
pub mod record;
pub mod renew;
#[doc(hidden)]
pub mod tail;
pub mod trailer;
#[cfg(test)]
mod vectors;
pub mod writer;

pub use header::{Header, Kind};
pub use reader::{Damage, Found, Reader};
pub use record::{Record, RecordMeta};
pub use writer::{FlushError, Writer};
