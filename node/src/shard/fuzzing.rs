//! The decoder of blocks, for the fuzz targets in `tests/harness/fuzz`. Applications must not use this module, because it
//! can change with any version.
//!
//! Invariant: a block is decoded as that of an uploaded image is, which anybody with a backup's directory can have changed.

use quorate_protocol::id::Version;

use super::format::block::{VersionTable, View};

/// Decodes some bytes as a version table and as a block. Returns the number of the block's rows.
#[must_use]
pub fn block(bytes: &[u8]) -> Option<usize> {
    drop(VersionTable::decode(bytes));
    let view = View::parse(bytes).ok()?;
    drop((view.presence(), view.end_row(view.time_range().0, &|_| true)));
    let table = VersionTable::new([5, 6, 9].map(Version).into());
    view.decode(Some(&table), &|_| true).ok().map(|group| group.times.len())
}
