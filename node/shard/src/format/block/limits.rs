//! The limits of a block, for its writers and its readers.
//!
//! Invariant: no new block, and no block of a received file, exceeds them. Release 0.1.5 could
//! store too many cells in a block of one series. Such an *oversized* block is read until
//! [`crate::compact::oversized`] or a compaction has rewritten it.

use quorate_protocol::schema::MAX_FIELDS;

/// The maximum number of rows in a block.
pub(crate) const MAX_ROWS: usize = 1 << 17;
/// The maximum number of cells (rows times columns) in a block, unless it may be one point. It
/// bounds the memory for decoding: 8 bytes for each cell, or 32 for a string.
pub(crate) const MAX_CELLS: usize = quorate_protocol::batch::MAX_CELLS;

/// Whether a single point may explain why a block exceeds [`MAX_CELLS`]. The rows of a time stay in
/// one block, and each field of a point may come from a write of its own, which makes a row. Twice
/// the limit on fields allows for dropped fields and other times.
pub(super) const fn may_be_one_point(rows: usize, columns: usize) -> bool {
    columns <= 2 * MAX_FIELDS && rows <= 2 * columns
}
