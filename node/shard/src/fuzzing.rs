//! The decoder of blocks, for the fuzz targets in `tests/harness/fuzz`. Applications must not use
//! this module, because it can change with any version.
//!
//! Invariant: a block is decoded in the same way as a block of an uploaded image, which is
//! untrusted because anybody with access to a backup can change it.

use quorate_protocol::id::Version;

use super::format::{
    block::{BlockView, MAX_CELLS, VersionTable, version_page},
    packed::{PREFIX, PackedPage},
};

/// Decodes some bytes as a version table, as both kinds of pages and as a block. Returns the number
/// of the block's rows.
#[must_use]
pub fn block(bytes: &[u8]) -> Option<usize> {
    drop(VersionTable::decode(bytes));
    drop(PackedPage::decode_content(&PREFIX, bytes.get(4..).unwrap_or_default()));
    let _ = version_page::VersionPage::decode(bytes).map(|page| page.find(Version(5)));
    let view = BlockView::parse(bytes).ok()?.within(MAX_CELLS).ok()?;
    drop((view.presence(), view.end_row(view.time_range().0, &|_| true)));
    let table = VersionTable::new([5, 6, 9].map(Version).into());
    view.groups(Some(&table).into()).ok().map(|_| view.rows())
}
