//! The read path: scans, selections and lists of names, and the digests that build on them.
//!
//! A batch is *fresh* while it is only in memory, as in a memtable, and a *fold* flushes such
//! batches to a sorted *run*. A read works in *steps* of at most one LMDB transaction, and returns
//! its results in *pages*. Between two steps, the shard's file may be closed and rewritten. Series
//! ids and run ids are therefore valid only within one *opening* of the file.
//!
//! Invariant: a read looks at fresh batches first and at stored runs afterwards. Folds move rows in
//! the same direction, so the read misses none.
//!
//! - Every read has a [scope](crate::request::scope), reaches its shard through [`access`], and
//!   returns its results through [`paged`].
//! - A query takes a [seat](admission) in the [`memory`] of all reads, and works one
//!   [time slice](crate::request::time_slice) at a time. A read of many cold shards works on
//!   several at once, through [`concurrent`].
//! - The [`scanner`] merges [`fresh_rows`] with [`stored`] rows. The memtable's
//!   [index](crate::memtable::index), [`fresh_search`], [`walk`], [`active_series`] and [`slicing`]
//!   find the series, [`seek`] finds their stored rows, and [`fresh_join`] copies fresh ones
//!   together. [`block_cache`] keeps shared blocks, and [`selections`] keeps what the tag index has
//!   found for later pages.
//! - A [`scan`] returns the scanner's rows for a [filter](crate::request::filter). [`digest`] and
//!   [`repair_scan`] build on scans, and [`fold_first`].
//! - [`evaluate`] feeds the scanner's rows to an evaluator, or a [`field_summary`] in their place.
//!   [`window_cache`] keeps what selections have computed from blocks.
//! - [`list`] reads only [`fresh_keys`], stored keys and the tag index, and [`time_range`] only the
//!   state record. [`first_key`] reports where a read of a shard would begin, mostly from memory.
//!   [`usage`] reads keys and the headers of blocks.

pub(super) mod access;
mod active_series;
pub(super) mod admission;
pub(super) mod block_cache;
mod concurrent;
pub(super) mod digest;
pub(super) mod evaluate;
mod field_summary;
mod fields;
mod first_key;
pub(super) mod first_pages;
pub(super) mod fold_first;
mod fresh_join;
mod fresh_keys;
pub(super) mod fresh_rows;
pub(super) mod fresh_search;
pub(super) mod list;
pub(super) mod memory;
pub(super) mod paged;
pub(super) mod repair_scan;
pub(super) mod repair_worker;
pub(super) mod scan;
pub(super) mod scanner;
pub(super) mod seek;
mod selections;
pub(super) mod slicing;
pub(super) mod stored;
pub(super) mod time_range;
mod usage;
pub(super) mod walk;
pub(super) mod window_cache;
