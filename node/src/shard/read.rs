//! The read path: scans, and the aggregates and digests that are computed from them.
//!
//! Invariant: a read looks at fresh batches first and at stored runs afterwards. Folds move rows in the same direction,
//! so the read misses none.
//!
//! - A [`scan`] takes a [`filter`] and merges [`fresh_rows`] with [`stored`] rows. [`walk`] and [`slicing`] choose the
//!   series, [`block_cache`] keeps shared blocks, and [`fold_first`] bounds the memory for fresh rows.
//! - [`aggregate`], [`digest`] and [`repair_scan`] build on scans. [`time_range`] reads only the state record.

pub(super) mod aggregate;
pub(super) mod block_cache;
pub(super) mod digest;
pub(super) mod filter;
pub(super) mod fold_first;
pub(super) mod fresh_rows;
pub(super) mod repair_scan;
pub(super) mod scan;
pub(super) mod slicing;
pub(super) mod stored;
pub(super) mod time_range;
pub(super) mod walk;
