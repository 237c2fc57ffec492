//! The hashes that identify a series and a *column*, which is one field of one series, on both
//! sides of an import.
//!
//! Invariant: they never change, because the keys in the state file depend on them.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Identifies a series by its key in Quorate.
pub(crate) fn series(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// Identifies one field of a series, by the field's name in InfluxDB.
pub(crate) fn column(series: u64, field: &[u8]) -> u64 {
    xxh3_64_with_seed(field, series)
}
