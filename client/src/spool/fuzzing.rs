//! The reader of a spool's records, for the fuzz targets in `tests/harness/fuzz`. Applications must
//! not use this module, because it can change with any version.
//!
//! Invariant: nothing here touches a file.

use bytes::Bytes;

use super::SpoolEntry;

/// Decodes the payload of a record, parses its lines, and encodes it again.
#[must_use]
pub fn record(payload: &Bytes) -> Option<Vec<u8>> {
    let (entry, before) = SpoolEntry::decode(payload)?;
    drop((entry.batch(), before.with(&entry)));
    Some(entry.encode(before))
}
